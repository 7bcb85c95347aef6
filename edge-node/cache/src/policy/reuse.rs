//! Reuse: whether a stored response may be served fresh, stale, or instead of an error (RFC 9111 §4, RFC 5861).

use std::time::Duration;

use http::StatusCode;

use super::{
    directives::{CacheControl, SECONDS_MAX},
    freshness::{Freshness, secs},
    rules::Rules,
};

/// How long a stale response may be served instead of an error, if neither the origin nor the site sets a window.
pub(super) const STALE_IF_ERROR_DEFAULT: Duration = site::STALE_IF_ERROR_DEFAULT.0;

/// The decision whether a stored response may be served for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reuse {
    /// The response is fresh: serve it.
    Fresh,
    /// The response is stale: serve it, and revalidate it in the background (RFC 5861 §3).
    StaleWhileRevalidate,
    /// The response is stale, and the client accepts that (`max-stale`).
    StaleAccepted,
    /// The response must be revalidated first.
    Validate(ValidationReason),
}

/// Why a stored response must be validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValidationReason {
    /// The response is stale.
    Stale,
    /// The response has `no-cache`.
    NoCache,
    /// The response is fresh, but the request's directives require validation.
    Request,
    /// The response was stored under rules that no longer apply.
    EarlierRules,
}

/// Decides whether `stored` may be served for a request with the directives `request` (RFC 9111 §4).
///
/// `no-store` in a request does not matter here (§5.2.1.5). Nor does `only-if-cached`, which the lookup applies.
pub(crate) fn reuse(
    stored: &Freshness,
    request: &CacheControl,
    rules: &Rules,
    now_ms: u64,
) -> Reuse {
    let fresh = stored.is_fresh(now_ms);
    if stored.no_cache {
        return Reuse::Validate(ValidationReason::NoCache);
    }
    if rules.honour_client && is_refused(stored, request, now_ms) {
        return Reuse::Validate(if fresh {
            ValidationReason::Request
        } else {
            ValidationReason::Stale
        });
    }
    if fresh {
        return Reuse::Fresh;
    }
    if stored.must_revalidate || !stored.is_ever_reusable() {
        return Reuse::Validate(ValidationReason::Stale);
    }
    if stored.is_within(stored.stale_while_revalidate, now_ms) {
        return Reuse::StaleWhileRevalidate;
    }
    let accepted = request.max_stale.filter(|_| rules.honour_client);
    let stale_for = stored.age(now_ms).saturating_sub(stored.lifetime);
    if accepted.is_some_and(|max| max == SECONDS_MAX || stale_for <= secs(max)) {
        return Reuse::StaleAccepted;
    }
    Reuse::Validate(ValidationReason::Stale)
}

/// Checks whether the client refuses `stored` without validation (RFC 9111 §5.2.1).
fn is_refused(stored: &Freshness, request: &CacheControl, now_ms: u64) -> bool {
    let age = stored.age(now_ms);
    let fresh = stored.is_fresh(now_ms);
    // RFC 8246 §2: a reload of an immutable response is not forwarded, unless it is forced.
    let max_age = request.max_age.filter(|_| !(fresh && stored.immutable));
    request.no_cache
        || max_age.is_some_and(|max| age > secs(max))
        // §5.2.1.1: a request with `max-age` wants nothing stale, unless it says `max-stale` too.
        || (max_age.is_some() && !fresh && request.max_stale.is_none())
        || request.min_fresh.is_some_and(|min| stored.lifetime < age + secs(min))
}

/// Checks whether `stored` may be served instead of an error: the origin is unreachable, or [`is_error`] (RFC 5861 §4).
/// The window is the larger of the response's own and, if the site honours client directives, the request's.
///
/// A fresh response may always be used, even if the client requested validation: that is a preference (RFC 9111
/// §5.2.1.4). A response with `no-cache` is never used, and a stale one that must be revalidated is not either.
pub(crate) fn may_serve_on_error(
    stored: &Freshness,
    request: &CacheControl,
    rules: &Rules,
    now_ms: u64,
) -> bool {
    let window = stale_if_error(stored, request, rules);
    !stored.no_cache && stored.is_within(window, now_ms)
}

/// Returns how long past its lifetime `stored` may be served instead of an error. If neither origin nor site sets a
/// window, it is [`STALE_IF_ERROR_DEFAULT`], so that a site stays up while its origin is down. A response without a
/// lifetime gets no such default.
pub fn stale_if_error(stored: &Freshness, request: &CacheControl, rules: &Rules) -> Duration {
    let default_window = match stored.stale_if_error {
        _ if stored.must_revalidate => Duration::ZERO,
        Duration::ZERO if stored.lifetime.is_zero() => stored.stale_while_revalidate,
        Duration::ZERO => rules.stale_if_error.unwrap_or(STALE_IF_ERROR_DEFAULT),
        _ => Duration::ZERO,
    };
    explicit_stale_if_error(stored, request, rules).max(default_window)
}

/// Returns the stale-if-error window that the origin, the site or the client has set explicitly.
pub(crate) fn explicit_stale_if_error(
    stored: &Freshness,
    request: &CacheControl,
    rules: &Rules,
) -> Duration {
    if stored.must_revalidate || !stored.is_ever_reusable() {
        return Duration::ZERO;
    }
    let requested = request.stale_if_error.filter(|_| rules.honour_client);
    secs(requested.unwrap_or(0)).max(stored.explicit_window())
}

/// Checks whether a status counts as an origin failure for `stale-if-error` (RFC 5861 §4). 501 does not: it reports an
/// unimplemented feature, and may be cached (RFC 9110 §15.6.2). 429 does: it says nothing about the resource.
pub fn is_error(status: StatusCode) -> bool {
    status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED
        || status == StatusCode::TOO_MANY_REQUESTS
}
