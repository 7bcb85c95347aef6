//! Freshness: how long a response may be used, from its headers and the site's rules (RFC 9111 §4.2).

use std::time::Duration;

use http::{HeaderMap, StatusCode, header};
use runtime::label;
use serde::{Deserialize, Serialize};

use super::{
    directives::{CacheControl, SECONDS_MAX, seconds},
    headers::BORROWED_LIFETIME,
    media::{self, Mark, STREAM_GUESS_MAX},
    rules::Rules,
    targeted::GoverningDirectives,
    validator::{date, date_of},
};
use crate::{
    headers::{HeaderLines, members},
    key::spelling::SpelledUrl,
};

/// The heuristic lifetime, as a percentage of the time from `Last-Modified` to `Date`: the 10 % that RFC 9111 §4.2.2
/// calls typical.
const HEURISTIC_PERCENT: u32 = 10;
/// Maximum heuristic lifetime: the origin has promised nothing, so the response is revalidated within a day.
const HEURISTIC_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Represents an explicit window of zero in [`Freshness::stale_if_error`], where zero means "not specified".
const NO_WINDOW: Duration = Duration::from_nanos(1);

/// The freshness of a stored response, and how it may be used once it is stale. Computed once, when it is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freshness {
    /// The time at which the response's age was 0, in Unix milliseconds.
    pub(super) born_ms: i64,
    /// The age at which the response becomes stale.
    pub lifetime: Duration,
    /// Where the lifetime comes from.
    pub basis: Basis,
    /// How long the response may be served stale while it is revalidated (RFC 5861 §3).
    pub stale_while_revalidate: Duration,
    /// How long the response may be served stale instead of an error (RFC 5861 §4), as set by the origin or the site.
    /// Zero: neither sets it ([`stale_if_error`](super::stale_if_error)).
    pub(super) stale_if_error: Duration,
    /// The response must not be used without validation (RFC 9111 §5.2.2.4).
    pub no_cache: bool,
    /// The response must not be served stale: `must-revalidate`, `proxy-revalidate`, or `s-maxage`, which implies the
    /// latter (RFC 9111 §4.2.4, §5.2.2.10) unless the origin or the site sets a stale window. An origin that sends one
    /// with `s-maxage`, as Next.js does, intends it.
    pub must_revalidate: bool,
    /// The response does not change while it is fresh (RFC 8246).
    pub immutable: bool,
    /// The response may be served for a request with `Authorization` (§3.5).
    pub for_everybody: bool,
}

impl Freshness {
    /// Computes the freshness of a response, whatever its request. Stored headers give the same result as the received
    /// ones.
    pub fn of(
        status: StatusCode,
        headers: &impl HeaderLines,
        rules: &Rules,
        requested_ms: u64,
    ) -> Self {
        let governing = GoverningDirectives::of(headers, &rules.targets);
        Self::from_parts(None, &governing, status, headers, rules, requested_ms)
    }

    pub(super) fn from_parts(
        url: Option<SpelledUrl<'_>>,
        governing: &GoverningDirectives,
        status: StatusCode,
        headers: &impl HeaderLines,
        rules: &Rules,
        requested_ms: u64,
    ) -> Self {
        let directives = &governing.directives;
        let (lifetime, basis) = lifetime(url, governing, status, headers, rules, requested_ms);
        let lifetime = lifetime.min(rules.ttl_max);
        let is_borrowed = basis.is_explicit() && headers.has(&BORROWED_LIFETIME);
        let basis = if is_borrowed { Basis::Site } else { basis };
        let (while_revalidate, if_error) = if lifetime.is_zero() {
            (
                rules.stale_while_revalidate_without_lifetime,
                rules.stale_if_error_without_lifetime,
            )
        } else {
            (rules.stale_while_revalidate, rules.stale_if_error)
        };
        let stale_while_revalidate = directives
            .stale_while_revalidate
            .map_or(while_revalidate, secs);
        // A site that allows no lifetime and no stale response wants the origin to decide about every request.
        let is_strict = rules.ttl_max.is_zero() && if_error == Some(Duration::ZERO);
        let of_origin = directives.stale_if_error.filter(|_| !is_strict);
        let stale_if_error = of_origin.map(secs).or(if_error);
        let has_window =
            !stale_while_revalidate.is_zero() || stale_if_error.is_some_and(|w| !w.is_zero());
        let mut freshness = Self {
            born_ms: born_ms(headers, requested_ms),
            lifetime,
            basis,
            stale_while_revalidate: stale_while_revalidate.min(rules.ttl_max),
            stale_if_error: match stale_if_error {
                None => Duration::ZERO,
                Some(Duration::ZERO) => NO_WINDOW,
                Some(window) => window,
            },
            no_cache: directives.no_cache && basis != Basis::Rule,
            must_revalidate: directives.must_revalidate
                || directives.proxy_revalidate
                || directives.s_maxage.is_some() && !has_window,
            immutable: directives.immutable,
            for_everybody: allows_authorized(directives, basis),
        };
        if !basis.is_explicit()
            && let Some(Mark::Live(reload_time)) = Mark::of(headers)
        {
            freshness.lifetime = freshness.lifetime.min(reload_time);
            freshness.stale_while_revalidate = Duration::ZERO;
        }
        freshness
    }

    /// Applies the exact `age` that another node reports. `Date` has whole seconds, so a short transfer can add one.
    #[must_use]
    pub fn with_exact_age(self, age: Duration, now_ms: u64) -> Self {
        let age_ms = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
        let born_ms = clamp(now_ms).saturating_sub(age_ms);
        Self {
            born_ms: born_ms.min(self.born_ms.saturating_add(1000)),
            ..self
        }
    }

    /// Returns the response's age (RFC 9111 §4.2.3).
    pub fn age(&self, now_ms: u64) -> Duration {
        let age_ms = clamp(now_ms).saturating_sub(self.born_ms);
        Duration::from_millis(u64::try_from(age_ms).unwrap_or(0))
    }

    /// Returns the age in whole seconds, for the `Age` header (§5.1).
    pub fn age_s(&self, now_ms: u64) -> u64 {
        self.age(now_ms).as_secs().min(SECONDS_MAX.into())
    }

    /// Returns the remaining TTL in seconds; negative if the response is stale (RFC 9211 §2.5).
    pub fn ttl_s(&self, now_ms: u64) -> i64 {
        let lifetime = clamp(self.lifetime.as_secs());
        lifetime.saturating_sub(clamp(self.age(now_ms).as_secs()))
    }

    /// Checks whether the response is fresh (§4.2).
    pub fn is_fresh(&self, now_ms: u64) -> bool {
        self.age(now_ms) < self.lifetime
    }

    /// Checks whether the response is fresh, or has been stale for less than `window`.
    pub(super) fn is_within(&self, window: Duration, now_ms: u64) -> bool {
        self.age(now_ms) < self.lifetime.saturating_add(window)
    }

    /// Corrects a freshness read from disk, using the stored headers. Earlier versions treated `s-maxage` as
    /// `must-revalidate` regardless of other directives.
    pub fn upgraded_with(mut self, headers: &HeaderMap) -> Self {
        let has_window =
            !self.stale_while_revalidate.is_zero() || !self.explicit_window().is_zero();
        if self.must_revalidate && self.basis == Basis::SMaxage && has_window {
            // The site's config, unknown here, selects `Cache-Control` or a targeted header, so check all of them for a
            // directive that forbids serving stale.
            let controls = headers
                .iter()
                .filter(|(name, _)| name.as_str().ends_with("-control"));
            let forbids = |directives: CacheControl| {
                directives.must_revalidate || directives.proxy_revalidate
            };
            self.must_revalidate = controls
                .map(|(_, value)| CacheControl::parse([value.as_bytes()]))
                .any(forbids);
        }
        self
    }

    /// Checks whether the response can serve other visitors without a request to the origin, which makes its URL
    /// *cacheable*. The edge may modify or repeat a client's request only for such URLs.
    pub fn is_shareable(&self) -> bool {
        !self.no_cache && !self.lifetime.is_zero()
    }

    /// Returns the stale-if-error window that the origin or the site has set.
    pub(super) fn explicit_window(&self) -> Duration {
        match self.stale_if_error {
            NO_WINDOW => Duration::ZERO,
            window => window,
        }
    }

    /// Checks whether the response can ever be used without validation. If not, it may have been made for one request.
    pub fn is_ever_reusable(&self) -> bool {
        let stale = self.stale_while_revalidate.max(self.explicit_window());
        let stale = if self.must_revalidate {
            Duration::ZERO
        } else {
            stale
        };
        !self.no_cache && !(self.lifetime + stale).is_zero()
    }
}

label! {
    /// The source of a lifetime.
    #[derive(Hash, Serialize, Deserialize)]
    pub enum Basis {
        /// The site's rule, overriding the origin.
        Rule = "ttl-rule",
        /// `s-maxage`.
        SMaxage = "s-maxage",
        /// `max-age`.
        MaxAge = "max-age",
        /// `Expires` minus `Date`.
        Expires = "expires",
        /// A heuristic lifetime: a fraction of the time since `Last-Modified`.
        Heuristic = "last-modified",
        /// The site's rule or default, or the lifetime of a substitute, when the origin sets none for the URL.
        Site = "default-ttl",
        /// Neither the origin nor the site gives a lifetime: the response is stale at once.
        Nothing = "nothing",
    }
}

impl Basis {
    /// Checks whether the origin set the lifetime explicitly.
    pub const fn is_explicit(self) -> bool {
        matches!(self, Self::SMaxage | Self::MaxAge | Self::Expires)
    }
}

/// Checks whether a response may be shared although the request had `Authorization` (RFC 9111 §3.5). `must-revalidate`
/// and `s-maxage=0` allow that only because the origin keeps deciding, which an override would end.
fn allows_authorized(directives: &CacheControl, basis: Basis) -> bool {
    if basis == Basis::Rule {
        directives.public
            || directives.s_maxage.is_some_and(|seconds| seconds > 0) && !directives.no_cache
    } else {
        directives.public || directives.must_revalidate || directives.s_maxage.is_some()
    }
}

/// Returns the freshness lifetime from the first source that is present (RFC 9111 §4.2.1, §4.2.2), unless a site rule
/// overrides it.
fn lifetime(
    url: Option<SpelledUrl<'_>>,
    governing: &GoverningDirectives,
    status: StatusCode,
    headers: &impl HeaderLines,
    rules: &Rules,
    requested_ms: u64,
) -> (Duration, Basis) {
    let directives = &governing.directives;
    let ttl = rules.ttl(status);
    if let Some(ttl) = ttl.filter(|ttl| ttl.overrides) {
        return (ttl.lifetime, Basis::Rule);
    }
    if let Some(s) = directives.s_maxage {
        return (secs(s), Basis::SMaxage);
    }
    if let Some(s) = directives.max_age {
        return (secs(s), Basis::MaxAge);
    }
    let sent = date_of(headers, &header::DATE).unwrap_or(requested_ms / 1000);
    // §5.3: an invalid date is in the past; of several dates, the earliest applies (§4.2.1).
    let name = header::EXPIRES;
    let expires = headers.lines(&name).filter(|_| !governing.is_targeted());
    if let Some(expires) = expires.map(|value| date(value).unwrap_or(0)).min() {
        let seconds = expires.saturating_sub(sent).min(SECONDS_MAX.into());
        return (Duration::from_secs(seconds), Basis::Expires);
    }
    if let Some(ttl) = ttl {
        return (ttl.lifetime, Basis::Site);
    }
    if !allows_heuristic(directives, status) {
        return (Duration::ZERO, Basis::Nothing);
    }
    if rules.heuristic
        && let Some(guess) = heuristic_lifetime(url, headers, sent)
    {
        return (guess, Basis::Heuristic);
    }
    if rules.default_ttl.is_zero() {
        (Duration::ZERO, Basis::Nothing)
    } else {
        (rules.default_ttl.min(secs(SECONDS_MAX)), Basis::Site)
    }
}

/// Guesses a lifetime from `Last-Modified`, for a response that was sent at `sent_s`.
fn heuristic_lifetime(
    url: Option<SpelledUrl<'_>>,
    headers: &impl HeaderLines,
    sent_s: u64,
) -> Option<Duration> {
    let unchanged_s = sent_s.checked_sub(date_of(headers, &header::LAST_MODIFIED)?)?;
    // The age of a file says nothing about when a signed link expires.
    if url.is_some_and(|url| url.has_opaque_query()) {
        return None;
    }
    let guess = Duration::from_secs(unchanged_s) / 100 * HEURISTIC_PERCENT;
    Some(if Mark::of(headers) == Some(Mark::Segment) {
        STREAM_GUESS_MAX
    } else if url.is_some_and(|url| media::may_be_in_stream(url.target, headers)) {
        guess.min(STREAM_GUESS_MAX)
    } else {
        guess.min(HEURISTIC_MAX)
    })
}

/// Checks whether a heuristic lifetime is allowed (RFC 9111 §4.2.2): the status is heuristically cacheable (RFC 9110
/// §15.1), or the response is marked as cacheable.
pub(super) fn allows_heuristic(directives: &CacheControl, status: StatusCode) -> bool {
    directives.public
        || matches!(
            status.as_u16(),
            200 | 203 | 204 | 300 | 301 | 308 | 404 | 405 | 410 | 414 | 501
        )
}

/// Returns the time at which the age of a response was 0.
///
/// RFC 9111 §4.2.3 defines the age as the time since the response arrived, plus the greater of
/// `max(0, response_time − Date)` and `Age + (response_time − request_time)`. In the sum, `response_time` cancels out
/// (and the 0 never matters, because the second term is then greater): `max(now − Date, Age + now − request_time)`. So
/// the age was 0 at the earlier of `Date` and `request_time − Age`. `Date` is compared in whole seconds, which is its
/// resolution; otherwise every response would seem half a second old.
fn born_ms(headers: &impl HeaderLines, requested_ms: u64) -> i64 {
    let requested = clamp(requested_ms);
    // §5.1: the first of several values applies, and a value that is not a number is ignored.
    let name = header::AGE;
    let age = headers.lines(&name).next();
    let age = age.and_then(|value| members(value).next());
    let age_s = age.and_then(seconds).unwrap_or(0);
    let by_age = requested.saturating_sub(i64::from(age_s) * 1000);
    let sent_s = date_of(headers, &header::DATE);
    let by_date = sent_s.map_or(requested, |s| clamp(s) * 1000 + requested % 1000);
    by_age.min(by_date)
}

fn clamp(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(super) const fn secs(seconds: u32) -> Duration {
    Duration::from_secs(seconds as u64)
}
