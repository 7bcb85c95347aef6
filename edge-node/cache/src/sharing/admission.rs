//! Admission: what a response may store or renew. Pure.
//!
//! A request with credentials may read the cache, but its response enters it only with an
//! [explicit lifetime](credentials::has_explicit_lifetime). Only [`admit`] creates an [`Admitted`], and a
//! [`Filler`](crate::Filler) writes nothing else.

#[cfg(test)]
mod tests;

use std::ops::Deref;

use http::{HeaderMap, HeaderName, StatusCode, header};

use crate::{
    entry::Head,
    headers::HeaderLines,
    policy::{self, Freshness, RequestFacts, Rules, UnstorableReason, credentials},
    vary,
};

/// The headers of a site's security policy. A final `*` matches any ending.
#[rustfmt::skip]
const POLICY_HEADERS: &[&str] = &[
    "access-control-*", "content-security-policy*", "cross-origin-*", "permissions-policy", "referrer-policy",
    "strict-transport-security", "x-content-type-options", "x-frame-options", "x-robots-tag",
];

/// A response, or its freshness, that [`admit`] has allowed into the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Admitted<T>(T);

/// The effect of a 304, or of a matching response to HEAD, on a stored response.
#[derive(Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The stored response gets these headers and this freshness.
    Shared(Admitted<(HeaderMap, Freshness)>),
    /// Only this request gets the stored body, with these headers.
    Own(HeaderMap, UnstorableReason),
    /// The origin may have another body for this request.
    Unconfirmed,
}

/// Decides whether the response to `request`, which was sent at `requested_ms`, may enter the cache. `headers` are those
/// received, before anything is stripped.
///
/// # Errors
///
/// Returns the first rule that forbids storing the response.
pub fn admit(
    request: &RequestFacts<'_>,
    status: StatusCode,
    headers: &impl HeaderLines,
    rules: &Rules,
    requested_ms: u64,
) -> Result<Admitted<Freshness>, UnstorableReason> {
    let freshness = policy::storable(request, status, headers, rules, requested_ms)?;
    let has_lifetime = credentials::has_explicit_lifetime(&freshness, rules)
        && (!request.has_identity
            || policy::has_own_lifetime(status, headers, rules, requested_ms));
    if !has_lifetime && request.has_credentials_for(status, headers, rules) {
        return Err(UnstorableReason::Credentials);
    }
    if request.may_have_ignored_signature {
        return Err(UnstorableReason::Spelling);
    }
    Ok(Admitted(freshness))
}

/// Applies [`admit`] to the `received` headers with which the origin has validated the `stored` response for `request`.
///
/// Personal responses often have the same validators for all visitors. So for a request with credentials, the `received`
/// headers need a lifetime of their own, and only that lifetime is stored.
pub fn renew(
    request: &RequestFacts<'_>,
    stored: &Head,
    received: &HeaderMap,
    rules: &Rules,
    requested_ms: u64,
) -> Renewal {
    let freshen = |headers: &HeaderMap, received: &HeaderMap| {
        let fresh = policy::freshen(headers, received, &rules.targets, requested_ms)?;
        // The stored response is only known to match the request headers that selected it.
        vary::with_stored_vary(headers, fresh)
    };
    let judge = |headers: &HeaderMap| admit(request, stored.status, headers, rules, requested_ms);
    let share = |headers: HeaderMap| match judge(&headers) {
        Ok(admitted) => Renewal::Shared(admitted.map(|freshness| (headers, freshness))),
        Err(reason) => Renewal::Own(headers, reason),
    };
    let Some(merged) = freshen(&stored.headers, received) else {
        return Renewal::Unconfirmed;
    };
    if !request.has_credentials_for(stored.status, &merged, rules) {
        return share(merged);
    }

    let sets_lifetime = |name: &HeaderName| {
        name == header::CACHE_CONTROL || name == header::EXPIRES || rules.targets.contains(name)
    };
    let mut own = merged.clone();
    policy::headers::remove(&mut own, |name| {
        sets_lifetime(name) && !received.contains_key(name)
    });
    let Err(reason) = judge(&own) else {
        if changes_policy(&stored.headers, received) {
            return Renewal::Own(merged, UnstorableReason::Credentials);
        }
        let mut lifetime = received.clone();
        policy::headers::remove(&mut lifetime, |name| {
            !sets_lifetime(name) && name != header::DATE && name != header::AGE
        });
        return freshen(&stored.headers, &lifetime).map_or(Renewal::Unconfirmed, share);
    };
    // The request would have got the stored response while it was fresh, and the origin does not object to that.
    let is_unchanged = !received.keys().any(sets_lifetime)
        || reason == UnstorableReason::Credentials
            && credentials::is_guess(&stored.freshness, rules);
    if is_unchanged {
        Renewal::Own(merged, UnstorableReason::Credentials)
    } else {
        Renewal::Unconfirmed
    }
}

/// Checks whether the `received` headers have another security policy than the `stored` ones. If only requests with
/// credentials renewed the response, it would keep the old policy for good.
fn changes_policy(stored: &HeaderMap, received: &HeaderMap) -> bool {
    received.keys().any(|name| {
        credentials::is_listed(name.as_str().as_bytes(), POLICY_HEADERS)
            && stored.get_all(name) != received.get_all(name)
    })
}

impl<T> Admitted<T> {
    /// Adds to the response, or converts it to another form.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Admitted<U> {
        Admitted(convert(self.0))
    }

    /// Returns the response without its admission.
    pub fn into_inner(self) -> T {
        self.0
    }
}

impl<T> Deref for Admitted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}
