//! Sharing: whether a visitor may get a stored response. Pure.
//!
//! Only [`decide`] creates a [`Permit`], and a response cannot be [built](crate::deliver::plan) from an entry without one.
//! [`admit`] is its counterpart for what enters the cache.

mod admission;
#[cfg(test)]
mod tests;

use http::HeaderMap;
use runtime::forwarded::HeaderSource;

pub use self::admission::{Admitted, Renewal, admit, renew};
use crate::{
    Validity,
    entry::Head,
    key::spelling::SpelledUrl,
    policy::{
        Basis, CacheControl, Reuse, Rules, ValidationReason, checked::Doubt, confirmed,
        credentials, media::Mark,
    },
    vary,
};

/// The request that would get a response.
pub struct Recipient<'a, H = HeaderMap> {
    /// The URL, as the visitor spelled it.
    pub url: SpelledUrl<'a>,
    /// The request headers.
    pub headers: &'a H,
    /// Whether the request has `Authorization`, or an identity from an access service.
    pub is_authorized: bool,
    /// The request's cache directives.
    pub cache_control: &'a CacheControl,
    /// The site's rules for the path.
    pub rules: &'a Rules,
}

/// The way in which a request has come to a stored response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// A lookup has selected the response and its variant.
    Lookup,
    /// The response has arrived while the request waited, but the origin made it for another request.
    Arrival,
    /// The origin has sent or confirmed this version for this very request.
    Confirmation,
    /// The origin has failed, so the alternative is an error.
    Failure,
}

/// The decision whether a request gets a stored response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The request gets the response.
    Serve(Permit),
    /// The request gets the response only if the origin confirms it.
    Revalidate(ValidationReason),
    /// The request needs another response.
    Pass(PassReason),
}

/// The proof that [`decide`] has allowed a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permit(ServeReason);

/// Why a response is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServeReason {
    /// The response is fresh.
    Fresh,
    /// The origin has sent or confirmed the response for this request.
    Confirmed,
    /// The response may be served while it is revalidated (RFC 5861 §3).
    StaleWhileRevalidate,
    /// The client accepts a stale response (`max-stale`).
    StaleAccepted,
    /// The response replaces an error (RFC 5861 §4).
    InsteadOfError,
}

/// Why a response is not even revalidated for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassReason {
    /// The response was purged, or an earlier release may have stored it wrongly. No request gets it.
    Gone,
    /// The request selects another variant (RFC 9111 §4.1).
    Variant,
    /// The response may depend on the [spelling](crate::key::spelling) of the URL.
    Spelling,
    /// The request is authorized, and the origin has not allowed sharing with such requests (RFC 9111 §3.5).
    Authorization,
    /// The request has credentials, and the response has no lifetime that holds for such requests.
    Credentials,
    /// The origin must confirm each request, and has not named this version for this one.
    Unconfirmed,
}

/// Decides whether `recipient` may get the `stored` response, whose purge state is `validity`.
pub fn decide(
    recipient: &Recipient<'_, impl HeaderSource>,
    stored: &Head,
    validity: Validity,
    occasion: Occasion,
    now_ms: u64,
) -> Decision {
    let serve = |reason| Decision::Serve(Permit(reason));
    let freshness = &stored.freshness;
    let rules = recipient.rules;
    if occasion != Occasion::Lookup && !vary::matches(&stored.selected_by, recipient.headers) {
        return Decision::Pass(PassReason::Variant);
    }
    if (rules.share_bodies || rules.confirmed.is_some()) && !is_confirmed(stored, rules) {
        return Decision::Pass(PassReason::Unconfirmed);
    }
    if occasion == Occasion::Confirmation {
        return serve(ServeReason::Confirmed);
    }
    let doubt = stored.doubt(rules);
    if validity == Validity::Gone
        || doubt == Some(Doubt::Content)
        || recipient
            .url
            .is_spelling_redirect(stored.status, &stored.headers)
    {
        return Decision::Pass(PassReason::Gone);
    }
    if !recipient.url.shares(stored.status, &stored.headers) {
        return Decision::Pass(PassReason::Spelling);
    }
    if recipient.is_authorized && !freshness.for_everybody {
        return Decision::Pass(PassReason::Authorization);
    }
    // The page that any guest would get is better than an error, but a redirect to the login is not.
    let replaces_error = occasion == Occasion::Failure && stored.status.is_success();
    if !replaces_error && may_depend_on_credentials(recipient, stored) {
        return Decision::Pass(PassReason::Credentials);
    }
    if doubt.is_some() || freshness.basis == Basis::Heuristic && !rules.heuristic {
        return Decision::Revalidate(ValidationReason::EarlierRules);
    }
    let directives = recipient.cache_control;
    if occasion == Occasion::Failure {
        return if validity.may_serve_on_error(freshness, directives, rules, now_ms) {
            serve(ServeReason::InsteadOfError)
        } else {
            Decision::Revalidate(ValidationReason::Stale)
        };
    }
    // A response may be newer than the request that finds it. If it left the origin stale, it was never fresh.
    let now_ms = if occasion == Occasion::Lookup {
        now_ms.max(stored.requested_ms)
    } else {
        now_ms
    };
    match validity.reuse(freshness, directives, rules, now_ms) {
        Reuse::Fresh => serve(ServeReason::Fresh),
        Reuse::StaleWhileRevalidate => serve(ServeReason::StaleWhileRevalidate),
        Reuse::StaleAccepted => serve(ServeReason::StaleAccepted),
        // The short lifetime of a live playlist may end on its way here. Another trip would not bring a newer one sooner.
        Reuse::Validate(ValidationReason::Stale)
            if occasion == Occasion::Arrival && is_shared_live_playlist(stored) =>
        {
            serve(ServeReason::Fresh)
        }
        Reuse::Validate(reason) => Decision::Revalidate(reason),
    }
}

/// Checks whether `stored` is of the version that the origin has confirmed for the request with these `rules`.
fn is_confirmed(stored: &Head, rules: &Rules) -> bool {
    let mut headers = stored.headers.to_map();
    if let Some(part) = &stored.part {
        headers.insert(http::header::CONTENT_LENGTH, part.of.into());
    }
    confirmed::is_body(stored.status, &headers, rules)
}

/// Checks whether the origin may have another response than `stored` for the credentials of `recipient`.
fn may_depend_on_credentials(recipient: &Recipient<'_, impl HeaderSource>, stored: &Head) -> bool {
    let rules = recipient.rules;
    let headers = &stored.headers;
    // Without a lifetime, only a validator would vouch for the response, and personal ones often have the same.
    if stored.freshness.is_shareable()
        && !credentials::is_for_guests(&stored.freshness, stored.status, headers, rules)
    {
        return false;
    }
    let key = recipient.url.rules;
    credentials::any_for_response(
        credentials::in_request(recipient.headers, key, rules),
        || credentials::has_only_page_cookies(recipient.headers, key),
        stored.status,
        headers,
        rules,
    )
}

/// Checks whether `stored` is a live playlist whose lifetime is from the site's rules.
fn is_shared_live_playlist(stored: &Head) -> bool {
    stored.freshness.is_shareable()
        && matches!(stored.freshness.basis, Basis::Rule | Basis::Site)
        && matches!(Mark::of(&stored.headers), Some(Mark::Live(_)))
}

impl Decision {
    /// Returns the permit, if the response is served.
    pub fn permit(self) -> Option<Permit> {
        match self {
            Self::Serve(permit) => Some(permit),
            Self::Revalidate(_) | Self::Pass(_) => None,
        }
    }

    /// Returns the permit, if the response is served because it is fresh.
    pub fn fresh(self) -> Option<Permit> {
        self.permit()
            .filter(|permit| permit.reason() == ServeReason::Fresh)
    }
}

impl Permit {
    /// Returns why the response is served.
    pub fn reason(self) -> ServeReason {
        self.0
    }
}
