//! Changes in what the cache shares, and between whom. Pure.

use std::collections::HashMap;

use cache::{
    headers::{HeaderLines as _, cookie::cookies},
    key::{KeyRules, spelling},
    policy::credentials::{self, is_credential},
};
use http::{HeaderMap, StatusCode, header};
use metrics::RequestOutcome;

use super::change::{Change, Finding};
use crate::admin::replay::{Exchange, Handling};

/// A response to a guest, by host and target.
pub(super) type GuestResponses<'a> = HashMap<(&'a str, &'a str), &'a Exchange>;

pub(super) fn guest_responses(changes: &[Change]) -> GuestResponses<'_> {
    let of_guests = changes
        .iter()
        .filter(|change| change.exchange.status == StatusCode::OK && !has_credentials(change));
    of_guests
        .map(|change| {
            (
                (&*change.sample().host, &*change.sample().target),
                &change.exchange,
            )
        })
        .collect()
}

/// Compares the caching of a request that is served before and after the change.
pub(super) fn compare(change: &Change, guests: &GuestResponses<'_>) -> Option<Finding> {
    let sample = change.sample();
    if !sample.is_read() {
        return None;
    }
    let own = &change.exchange;
    if own.is_dynamic() && sample.is_fetched() && has_credentials(change) {
        let is_newly_shared =
            |response| is_shared(&change.after, response) && !is_shared(&change.before, response);
        if is_newly_shared(own) {
            let result = "be cached for everybody, although they have cookies or credentials";
            return Some(Finding::harmful(result));
        }
        let of_guest = guests.get(&(&*sample.host, &*sample.target));
        if of_guest.is_some_and(|response| is_newly_shared(response)) {
            let result = "get a guest's cached page, although they have cookies or credentials";
            return Some(Finding::harmful(result));
        }
    }
    let stays_cached = is_cached(&change.after, own);
    if let Some(name) = dropped_parameter(change).filter(|_| stays_cached && own.is_dynamic()) {
        let result = format!("share one cached response, whatever their parameter {name} says");
        return Some(Finding::harmful(result));
    }
    let was_hit = matches!(sample.outcome, RequestOutcome::Hit | RequestOutcome::Stale);
    (was_hit && !stays_cached && is_cached(&change.before, own))
        .then(|| Finding::notable("go to the origin instead of the cache"))
}

/// Checks whether a request has a cookie or a header that may be a login, by the current site's list.
fn has_credentials(change: &Change) -> bool {
    let key = &change.before.site.key;
    let headers = &change.exchange.headers;
    let mut names = headers.keys().filter(|name| *name != "cookie");
    names.any(|name| is_credential(name.as_str(), key))
        || key.has_unkeyed_cookie(headers)
        || has_keyed_cookie(key, headers)
}

fn has_keyed_cookie(key: &KeyRules, headers: &HeaderMap) -> bool {
    cookies(headers).any(|(name, _)| key.has_cookie(name))
}

/// Checks whether the cache has one copy of `response` for guests and for this request, which has credentials.
fn is_shared(handling: &Handling, response: &Exchange) -> bool {
    let site = &handling.site;
    let rules = &handling.settings.rules;
    let sent = &handling.forwarded;
    let is_keyed = |name: &http::HeaderName| {
        sent.contains_key(name) && is_credential(name.as_str(), &site.key)
    };
    if handling.bypass.is_some()
        || has_keyed_cookie(&site.key, sent)
        || site.key.headers().iter().any(is_keyed)
    {
        return false;
    }
    let Ok(freshness) = handling.storable(&HeaderMap::new(), response) else {
        return false;
    };
    let headers = &response.response;
    let names = site.credentials(rules, sent);
    let is_in_vary = |name: &String| headers.lists(&header::VARY, name.as_bytes());
    let is_kept_apart = !names.is_empty()
        && (names.iter().all(is_in_vary)
            || credentials::is_for_guests(&freshness, response.status, headers, rules));
    let is_authorized = sent.contains_key("authorization");
    freshness.is_shareable() && !is_kept_apart && (freshness.for_everybody || !is_authorized)
}

fn is_cached(handling: &Handling, exchange: &Exchange) -> bool {
    let stored = || handling.storable(&HeaderMap::new(), exchange);
    handling.bypass.is_none()
        && exchange.sample.bytes <= handling.settings.rules.object_bytes_max
        && stored().is_ok_and(|freshness| freshness.is_shareable())
}

/// Returns a parameter of the request that leaves the cache key, and that may select content.
fn dropped_parameter(change: &Change) -> Option<&str> {
    let is_in_key = |handling: &Handling, pair| !handling.site.key.query_of(pair).is_empty();
    let is_tracking = |name: &str| {
        spelling::is_tracking(name)
            // In an API, `ref` usually is a branch.
            || matches!(name, "ref" | "referrer") && change.exchange.is_page()
    };
    let pairs = change.sample().query()?.split('&');
    pairs
        .filter(|pair| is_in_key(&change.before, pair) && !is_in_key(&change.after, pair))
        .map(|pair| pair.trim_end_matches('='))
        .find(|name| !is_tracking(name))
}
