//! Responses that depend on how a URL is spelled. Pure.
//!
//! A cache key stands for several spellings of a URL (`/p?fbclid=1` and `/p`, `/%7Ea` and `/~a`), but the origin gets
//! the one that the client sent. It may redirect one spelling to another, copy the query into a redirect, or reject one
//! spelling. So spellings share only successful responses. Any other response is stored for, and served to, requests
//! with the *normal* spelling, which is the one in the key.

use http::{StatusCode, header};
use runtime::forwarded::Scheme;

use super::{KeyRules, normalized_target};
use crate::headers::HeaderLines;

/// The query parameters that name a version.
const VERSION_PARAMETERS: [&str; 4] = ["v", "ver", "version", "dpl"];
/// The prefixes of query parameters that identify a campaign or a click.
const TRACKING_PREFIXES: [&str; 8] = [
    "utm_", "mtm_", "pk_", "mc_", "_ga", "_gl", "gbraid", "wbraid",
];

/// The URL of a request as the client spelled it, and the rules that normalise it.
#[derive(Clone, Copy, Debug)]
pub struct SpelledUrl<'a> {
    /// The scheme of the request.
    pub scheme: Scheme,
    /// The host as sent, with its port if it has one.
    pub host: &'a str,
    /// Path and query.
    pub target: &'a str,
    /// The site's rules for cache keys.
    pub rules: &'a KeyRules,
}

impl SpelledUrl<'_> {
    /// Checks whether this is the spelling in the cache key.
    pub fn is_normal(&self) -> bool {
        self.rules.is_normal(self.target)
    }

    /// Checks whether the cache key has a query that may be a signature or a token.
    pub fn has_opaque_query(&self) -> bool {
        self.target.split_once('?').is_some_and(|(_, query)| {
            !str::from_utf8(&self.rules.query_of(query)).is_ok_and(is_version)
        })
    }

    /// Checks whether the cache key lacks a parameter that may be a signature or a token.
    pub fn has_opaque_ignored_parameter(&self) -> bool {
        let (_, query) = self.target.split_once('?').unwrap_or_default();
        let mut parameters = query.split('&').filter(|parameter| !parameter.is_empty());
        parameters.any(|parameter| {
            let (name, _) = parameter.split_once('=').unwrap_or((parameter, ""));
            !is_tracking(name) && self.rules.query_of(parameter).is_empty()
        })
    }

    /// Checks whether such a response may be stored under the URL's key, or served from there, for this spelling.
    pub fn shares(&self, status: StatusCode, headers: &impl HeaderLines) -> bool {
        // `Refresh: 0; url=/p` is a redirect; `Refresh: 30` is not.
        let has_url = |value: &[u8]| value.iter().any(|b| matches!(b, b';' | b','));
        let is_page = status.is_success() && !headers.lines(&header::REFRESH).any(has_url);
        is_page || self.is_normal()
    }

    /// Checks whether a response is a redirect that looks made for another spelling: it leads back to the same key, or
    /// carries a parameter from `query.ignore`. Stored responses do not record their request's spelling, so this is how
    /// such copies from older releases are recognised.
    pub fn is_spelling_redirect(&self, status: StatusCode, headers: &impl HeaderLines) -> bool {
        let leads_back = |location: &str| {
            self.own_target(location).is_some_and(|target| {
                normalized_target(target, self.rules) == normalized_target(self.target, self.rules)
            })
        };
        let name = header::LOCATION;
        status.is_redirection()
            && headers
                .lines(&name)
                .filter_map(|value| str::from_utf8(value).ok())
                .any(|location| self.rules.ignores_part_of(location) || leads_back(location))
    }

    /// Returns path and query of `location`, unless it names another host or leads from HTTP to HTTPS.
    fn own_target<'l>(&self, location: &'l str) -> Option<&'l str> {
        let url = match location.strip_prefix("https:") {
            Some(_) if self.scheme == Scheme::Http => return None,
            Some(url) => url,
            None => location.strip_prefix("http:").unwrap_or(location),
        };
        let Some(url) = url.strip_prefix("//") else {
            return url.starts_with('/').then_some(url);
        };
        let (host, target) = url.split_at(url.find(['/', '?', '#']).unwrap_or(url.len()));
        host.eq_ignore_ascii_case(self.host).then_some(target)
    }
}

/// Checks whether a query parameter identifies a campaign or a click, and selects no content.
pub fn is_tracking(name: &str) -> bool {
    name.ends_with("clid") || (TRACKING_PREFIXES.iter()).any(|prefix| name.starts_with(prefix))
}

/// Checks whether a query is empty or names a version, so that it holds no signature or token.
pub fn is_version(query: &str) -> bool {
    let is_number = |text: &str| (text.bytes()).all(|byte| byte.is_ascii_digit() || byte == b'.');
    match query.split_once('=') {
        // Roundcube and others append the time of the file.
        Some(("s" | "t", time)) => is_number(time),
        Some((name, value)) => VERSION_PARAMETERS.contains(&name) && !value.contains(['&', ';']),
        None => is_number(query),
    }
}

#[cfg(test)]
mod tests {
    use site::Site;

    use super::*;
    use crate::policy::tests::map;

    fn rules() -> KeyRules {
        let mut site = Site::new("a", &["*"], &["http://o"]);
        site.query = toml::from_str("ignore = ['fbclid']\nsort = true").unwrap();
        KeyRules::of(&site)
    }

    fn url<'a>(target: &'a str, rules: &'a KeyRules) -> SpelledUrl<'a> {
        SpelledUrl {
            scheme: Scheme::Http,
            host: "a.test",
            target,
            rules,
        }
    }

    #[test]
    fn equivalent_urls_share_only_successful_responses() {
        let rules = rules();
        for (status, refresh, is_page) in [
            (200, None, true),
            (204, None, true),
            (200, Some("30"), true),
            (200, Some("0; url=/p"), false),
            (301, None, false),
            (400, None, false),
            (404, None, false),
            (503, None, false),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let headers = map(refresh.map(|value| ("refresh", value)).as_slice());
            for target in ["/p", "/~p", "/%2F", "/p?a=1&b=2", "/p?"] {
                assert!(url(target, &rules).shares(status, &headers), "{target}");
            }
            for target in ["/p?fbclid=1", "/%7Ep", "/%2f", "/p?b=2&a=1"] {
                let shares = url(target, &rules).shares(status, &headers);
                assert_eq!(shares, is_page, "{status} {refresh:?} {target}");
            }
        }
    }

    #[test]
    fn a_redirect_made_for_another_spelling_is_recognised() {
        let rules = rules();
        for (target, location, expected) in [
            ("/p", "/p", true),
            ("/p", "/p#top", true),
            ("/p", "http://A.test/p", true),
            ("/", "//a.test", true),
            ("/~p", "/%7Ep", true),
            ("/p?a=1&b=2", "/p?b=2&a=1", true),
            ("/p", "/p/?fbclid=1", true),
            ("/p", "https://www.a.test/p?a=1&fbclid=1", true),
            ("/p", "/p/", false),
            ("/p", "/q?b=2&a=1", false),
            ("/p", "/q#?fbclid=1", false),
            ("/p", "https://a.test/p", false),
            ("/p", "http://www.a.test/p", false),
            ("/p", "http://a.test:81/p", false),
        ] {
            let url = url(target, &rules);
            let headers = map(&[("location", location)]);
            let found = url.is_spelling_redirect(StatusCode::MOVED_PERMANENTLY, &headers);
            assert_eq!(found, expected, "{target} {location}");
            assert!(!url.is_spelling_redirect(StatusCode::OK, &headers));
        }
    }
}
