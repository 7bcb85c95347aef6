//! Changes of request and response headers that break logins, forms or pages. Pure.

use cache::policy::{CacheControl, credentials::is_credential};
use http::{HeaderMap, HeaderName, header};
use metrics::RequestOutcome;
use rule_engine::rules::headers::Variables;

use super::change::{Change, Finding};
use crate::admin::replay::{Exchange, Handling, header_text, media_type};

/// The response headers without which a response does not work.
const ESSENTIAL: [HeaderName; 4] = [
    header::CONTENT_TYPE,
    header::LOCATION,
    header::SET_COOKIE,
    header::WWW_AUTHENTICATE,
];
/// The longest time for which browsers may keep a page without a warning, in seconds. No purge reaches them.
const PAGE_MAX_AGE_MAX_S: u64 = 86_400;

/// Compares the headers of a request that is served before and after the change.
pub(super) fn compare(change: &Change) -> Vec<Finding> {
    let exchange = &change.exchange;
    let old = edited(&change.before, exchange, exchange.response.clone());
    let new = edited(&change.after, exchange, exchange.response.clone());
    let mut findings = Vec::from_iter(lost_request_header(change));
    if old != new {
        findings.extend(broken_response(exchange, &old, &new).map(Finding::harmful));
        let forbids = |headers| header_text(headers, "x-robots-tag").contains("noindex");
        if exchange.is_page() && forbids(&new) && !forbids(&old) {
            let result = "tell search engines to drop the page";
            findings.push(if exchange.sample.path() == "/" {
                Finding::harmful(result)
            } else {
                Finding::intended(result)
            });
        }
    }
    findings
}

/// Applies a site's header settings to a response.
pub(super) fn edited(
    handling: &Handling,
    exchange: &Exchange,
    mut headers: HeaderMap,
) -> HeaderMap {
    let settings = &handling.settings;
    if settings.rules.strip_cookies && exchange.is_dynamic() {
        headers.remove(header::SET_COOKIE);
    }
    (settings.headers).edit_response(exchange.status, false, &mut headers);
    let variables = Variables::new(&handling.site.config, &exchange.visitor(), None, "");
    for (name, value) in settings.headers.for_request(&exchange.headers, &variables) {
        headers.append(name, value);
    }
    headers
}

/// Finds a credential, or the type of a body, that the origin would no longer get.
fn lost_request_header(change: &Change) -> Option<Finding> {
    let exchange = &change.exchange;
    if exchange.sample.outcome != RequestOutcome::Pass || !exchange.is_dynamic() {
        return None;
    }
    let key = &change.before.site.key;
    let old = &change.before.forwarded;
    let new = &change.after.forwarded;
    let is_lost = |name: &&HeaderName| {
        let sent = exchange.headers.get(*name);
        if *name == header::COOKIE {
            key.unkeyed_cookies(new).count() < key.unkeyed_cookies(old).count()
        } else {
            (is_credential(name.as_str(), key) || *name == header::CONTENT_TYPE)
                && old.get(*name) == sent
                && new.get(*name) != sent
        }
    };
    let name = exchange.headers.keys().find(is_lost)?;
    let result = format!("reach the origin without their {name} header");
    Some(Finding::harmful(result))
}

/// Describes how the `new` headers break a response that works with the `old` ones.
fn broken_response(exchange: &Exchange, old: &HeaderMap, new: &HeaderMap) -> Option<String> {
    let is_lost = |name: &HeaderName| old.contains_key(name) && !new.contains_key(name);
    let is_set = |name: &str| new.contains_key(name) && old.get(name) != new.get(name);
    let says = |name, word: &str| {
        is_set(name) && header_text(new, name).to_ascii_lowercase().contains(word)
    };
    if let Some(name) = ESSENTIAL.iter().find(|name| is_lost(name)) {
        return Some(format!("get a response without its {name} header"));
    }
    let old_type = media_type(old);
    let new_type = media_type(new);
    if is_other_type(&old_type, &new_type) {
        return Some(format!("get {old_type} labelled as {new_type}"));
    }
    let sample = &exchange.sample;
    let origin = header_text(&exchange.headers, "origin");
    let is_cross_origin = !origin.is_empty() && !origin.ends_with(&format!("//{}", sample.host));
    let is_framed = header_text(&exchange.headers, "sec-fetch-dest") == "iframe";
    let is_page = exchange.is_page();
    let breaks = [
        (
            is_cross_origin && is_lost(&header::ACCESS_CONTROL_ALLOW_ORIGIN),
            "be blocked by the browser, because CORS no longer allows their origin",
        ),
        (
            exchange.status.is_redirection() && is_set("location"),
            "be redirected to another location",
        ),
        (
            is_page && says("content-disposition", "attachment"),
            "download the page instead of showing it",
        ),
        (
            is_page && is_set("clear-site-data"),
            "lose the data that the browser keeps for the site",
        ),
        (
            is_framed && says("x-frame-options", "deny"),
            "not be shown in their frame",
        ),
        (
            exchange.is_dynamic() && is_set("cache-control") && is_kept_too_long(old, new),
            "stay in browsers and proxies, although they are private or change",
        ),
    ];
    let (_, result) = breaks.into_iter().find(|(is_broken, _)| *is_broken)?;
    Some(result.to_owned())
}

/// Checks whether a client would treat a response of the `old` media type differently under the `new` one.
pub(super) fn is_other_type(old: &str, new: &str) -> bool {
    let is_generic = matches!(old, "" | "application/octet-stream" | "text/plain");
    let are_both = |end| old.ends_with(end) && new.ends_with(end);
    old != new
        && !is_generic
        && !["javascript", "xml", "json", "icon"]
            .into_iter()
            .any(are_both)
}

fn is_kept_too_long(old: &HeaderMap, new: &HeaderMap) -> bool {
    let is_private = |directives: &CacheControl| directives.private || directives.no_store;
    let was_private = is_private(&CacheControl::of(old)) || old.contains_key(header::SET_COOKIE);
    let directives = CacheControl::of(new);
    let seconds = u64::from(directives.max_age.max(directives.s_maxage).unwrap_or(0));
    let is_reused = seconds > 0 && !directives.no_cache && !directives.no_store;
    is_reused && (was_private || media_type(new) == "text/html" && seconds > PAGE_MAX_AGE_MAX_S)
}
