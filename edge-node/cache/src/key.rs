//! Cache keys: from a canonical request to the key of its object, and on to the key of a variant.
//!
//! [`percent`] decodes URLs, and [`spelling`] detects responses that depend on how a URL is spelled.

pub mod percent;
pub(crate) mod recent;
pub mod spelling;

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, Method};
use object::{key::Key, manifest::PieceHash};
use purge::CanonicalTarget;
use runtime::forwarded::{HeaderSource, Scheme};
use settings::path::octet;
use site::{Site, compression::Coding, harmless::Harmless, rules::QueryRule, when::When};

use self::percent::{decoded, is_unreserved, is_well_encoded};
use crate::headers::{
    cookie::{self, cookies},
    split_once,
};

/// The start of the parameter with a player's statistics (CTA-5004). It is never part of a key.
const STATISTICS_PARAMETER: &[u8] = b"CMCD=";
/// The start of the parameters with which an HLS player names a version of a playlist. They are always part of the key.
pub const RELOAD_PREFIX: &str = "_HLS_";

/// A site's compiled rules for which parts of a request go into the cache key, besides host and path.
#[derive(Clone, Debug, Default)]
pub struct KeyRules {
    /// The query rule; `None`: the query is used as sent.
    query: Option<QueryRule>,
    headers: Vec<HeaderName>,
    cookies: Vec<Vec<u8>>,
    /// The conditions that select origins by request headers, each with its text.
    conditions: Vec<(When, String)>,
    /// The headers and cookies that need not be in the key, because no response depends on them.
    pub(crate) harmless: Harmless,
}

impl KeyRules {
    /// Checks whether one URL can have several keys, depending on request headers and cookies.
    pub fn splits(&self) -> bool {
        !self.headers.is_empty() || !self.cookies.is_empty() || !self.conditions.is_empty()
    }

    /// Returns these rules without headers and cookies, giving the one key that represents all objects of a URL.
    pub fn unsplit(&self) -> Self {
        Self {
            query: self.query.clone(),
            harmless: self.harmless.clone(),
            ..Self::default()
        }
    }

    /// Returns the part of a query (the text after the `?`) that goes into the key; empty for an empty query.
    pub fn query_of(&self, query: &str) -> Vec<u8> {
        let sent = ["/?", query].concat();
        let target = normalized_target(&sent, self);
        split_once(&target, b'?').map_or_else(Vec::new, |(_, query)| query.to_vec())
    }

    /// Checks whether a path and query are spelled as in their key.
    pub(super) fn is_normal(&self, target: &str) -> bool {
        if target.contains('?') {
            normalized_target(target, self) == target.as_bytes()
        } else {
            canonical(target.as_bytes()) == target.as_bytes()
        }
    }

    /// Checks whether the query of `url` has a parameter that `query.ignore` lists.
    pub(super) fn ignores_part_of(&self, url: &str) -> bool {
        let url = url.split_once('#').map_or(url, |(url, _)| url);
        let (Some(rule), Some((_, query))) = (&self.query, url.split_once('?')) else {
            return false;
        };
        let mut names = query.split('&').map(|sent| name_of(sent.as_bytes()));
        names.any(|name| rule.ignore.iter().any(|pattern| pattern.matches(&name)))
    }

    /// Returns the request headers that are part of the key.
    pub fn headers(&self) -> &[HeaderName] {
        &self.headers
    }

    /// Checks whether the cookie with this name is part of the key.
    pub fn has_cookie(&self, name: &[u8]) -> bool {
        self.cookies.iter().any(|keyed| keyed == name)
    }

    /// Checks whether a request has a cookie that a response may depend on, and that is not part of the key.
    pub fn has_unkeyed_cookie(&self, request: &impl HeaderSource) -> bool {
        self.unkeyed_cookies(request).next().is_some()
    }

    /// Returns the names of [such cookies](Self::has_unkeyed_cookie), with their values.
    pub fn unkeyed_cookies<'a>(
        &'a self,
        request: &'a impl HeaderSource,
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let sent = request.values("cookie").flat_map(cookie::pairs);
        sent.filter(move |(name, _)| {
            !self.has_cookie(name) && !cookie::is_harmless(name) && !self.harmless.has_cookie(name)
        })
    }

    /// Compiles the rules of `site`, which must have been validated.
    pub fn of(site: &Site) -> Self {
        let names = site.key.headers.iter();
        let cookies = site.key.cookies.iter();
        let with_origins = site.rule.iter().filter(|rule| !rule.origins.is_empty());
        let conditions = with_origins.flat_map(|rule| &rule.when);
        let conditions = conditions.filter(|when| when.splits_cache());
        Self {
            conditions: conditions
                .map(|when| (when.clone(), when.to_string()))
                .collect(),
            query: (site.query != QueryRule::default()).then(|| site.query.clone()),
            headers: names.filter_map(|name| name.parse().ok()).collect(),
            cookies: cookies.map(|name| name.as_bytes().to_vec()).collect(),
            harmless: site.harmless.clone(),
        }
    }
}

/// Returns the host as used in keys, if it differs from the plain host of the site map. It includes the scheme for
/// HTTPS, so that a redirect to HTTPS is never served to an HTTPS request, and any port that is not one of the site's
/// own. Plain HTTP keeps the keys of the first preview.
pub fn host_in_key(scheme: Scheme, host: &str, foreign_port: Option<u16>) -> Option<String> {
    match (scheme, foreign_port) {
        (Scheme::Http, None) => None,
        (Scheme::Http, Some(port)) => Some(format!("{host}:{port}")),
        (Scheme::Https, None) => Some(["https://", host].concat()),
        (Scheme::Https, Some(port)) => Some(format!("https://{host}:{port}")),
    }
}

/// Returns the cache key for a GET of `path_and_query` on `site` with these request headers. `host` comes from the site
/// map (lower case, no port) or from [`host_in_key`].
///
/// Path and query are used as sent, except for the equivalences of RFC 3986 §6.2.2: the case of hex digits in
/// percent-encodings and the encoding of unreserved characters; an empty path is `/`, and a fragment is ignored. Dot
/// segments are kept: they go to the origin as sent, and an origin may distinguish `/a/../b` from `/b`. Treating equal
/// URLs as different costs a second copy; treating different ones as equal would serve the wrong object.
pub fn key(
    site: &str,
    host: &str,
    path_and_query: &str,
    headers: &HeaderMap,
    rules: &KeyRules,
) -> Key {
    let target = normalized_target(path_and_query, rules);
    if !rules.splits() {
        return Key::of(&[site.as_bytes(), host.as_bytes(), &target]);
    }
    // Each name is followed by `=` and a value, for each of its values; cookies come after a `;`, and each condition that
    // holds after a `?`. No name equals one of these separators, so the encoding is unambiguous.
    let mut parts = vec![site.as_bytes(), host.as_bytes(), &target];
    for name in &rules.headers {
        parts.push(name.as_str().as_bytes());
        let values = headers.get_all(name).iter();
        parts.extend(values.flat_map(|value| [&b"="[..], value.as_bytes()]));
    }
    parts.push(b";");
    for own in &rules.cookies {
        parts.push(own);
        let values = cookies(headers).filter(|(name, _)| name == own);
        parts.extend(values.flat_map(|(_, value)| [&b"="[..], value]));
    }
    for (when, text) in &rules.conditions {
        if when.matches(&Method::GET, headers) {
            parts.extend([&b"?"[..], text.as_bytes()]);
        }
    }
    Key::of(&parts)
}

/// Returns a path and query in the form used in keys.
pub fn normalized_target<'t>(path_and_query: &'t str, rules: &KeyRules) -> Cow<'t, [u8]> {
    let target = without_statistics(canonical(path_and_query.as_bytes()));
    match &rules.query {
        Some(rule) if !is_unchanged_by(&target, rule) => {
            Cow::Owned(apply_query_rule(&target, rule))
        }
        _ => target,
    }
}

/// Returns a path and query in the form that purges match. `rules` is `None` if the site's rules are not known.
pub fn purge_target(path_and_query: &str, rules: Option<&KeyRules>) -> CanonicalTarget {
    let canonical = without_statistics(canonical(path_and_query.as_bytes())).into_owned();
    match rules.map(|rules| &rules.query) {
        None => CanonicalTarget::Unknown(canonical),
        Some(None) => CanonicalTarget::AsSent(canonical),
        Some(Some(rule)) => CanonicalTarget::Ruled {
            ruled: apply_query_rule(&canonical, rule),
            canonical,
        },
    }
}

/// Returns a canonical target without the statistics that a player adds to each request.
fn without_statistics(target: Cow<'_, [u8]>) -> Cow<'_, [u8]> {
    let is_kept = |parameter: &[u8]| !parameter.starts_with(STATISTICS_PARAMETER);
    match split_once(&target, b'?') {
        Some((path, query)) if !parameters(query).all(is_kept) => Cow::Owned(with_query(
            path,
            parameters(query).filter(|sent| is_kept(sent)),
        )),
        _ => target,
    }
}

fn parameters(query: &[u8]) -> impl Iterator<Item = &[u8]> {
    query.split(|b| *b == b'&')
}

fn with_query<'a>(path: &[u8], parameters: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut target = path.to_vec();
    for (n, parameter) in parameters.enumerate() {
        target.push(if n == 0 { b'?' } else { b'&' });
        target.extend_from_slice(parameter);
    }
    target
}

/// Returns a canonical target with only the parameters that go into the key. Parameters with the same name keep their
/// order, because the origin decides which of them it uses.
fn apply_query_rule(target: &[u8], rule: &QueryRule) -> Vec<u8> {
    let Some((path, query)) = split_once(target, b'?') else {
        return target.to_vec();
    };
    let named = parameters(query).map(|sent| (name_of(sent), sent));
    let mut kept: Vec<_> = named.filter(|(name, _)| is_keyed(name, rule)).collect();
    if rule.sort {
        kept.sort_by(|(a, _), (b, _)| a.cmp(b));
    }
    with_query(path, kept.into_iter().map(|(_, sent)| sent))
}

/// Checks whether all parameters of a canonical target go into the key, in their order.
fn is_unchanged_by(target: &[u8], rule: &QueryRule) -> bool {
    split_once(target, b'?').is_none_or(|(_, query)| {
        let names = || parameters(query).map(name_of);
        names().all(|name| is_keyed(&name, rule)) && (!rule.sort || names().is_sorted())
    })
}

fn is_keyed(name: &[u8], rule: &QueryRule) -> bool {
    let is_listed = match &rule.only {
        Some(only) => only.iter().any(|pattern| pattern.matches(name)),
        None => !rule.ignore.iter().any(|pattern| pattern.matches(name)),
    };
    is_listed || name.starts_with(RELOAD_PREFIX.as_bytes())
}

/// Returns a parameter's name, form-decoded (WHATWG URL §5.1).
fn name_of(parameter: &[u8]) -> Cow<'_, [u8]> {
    let name = split_once(parameter, b'=').map_or(parameter, |(name, _)| name);
    if !name.contains(&b'+') {
        return decoded(name);
    }
    let spaced: Vec<u8> = name
        .iter()
        .map(|b| if *b == b'+' { b' ' } else { *b })
        .collect();
    Cow::Owned(decoded(&spaced).into_owned())
}

/// Returns the key of the variant of `primary` that these values select ([`super::vary::normal_values`]). `salt`
/// separates generations of variants.
pub(super) fn variant_key(primary: Key, salt: u64, headers: &[(String, Option<Vec<u8>>)]) -> Key {
    let primary = primary.0.to_le_bytes();
    let salt = salt.to_le_bytes();
    let mut parts: Vec<&[u8]> = vec![&primary, &salt];
    for (name, value) in headers {
        parts.push(name.as_bytes());
        match value {
            Some(value) => parts.extend([&b"="[..], value]),
            None => parts.push(b""),
        }
    }
    Key::of(&parts)
}

/// Returns the key of a slice: piece number `piece` of `whole`, stored as an object of its own.
pub fn slice_key(whole: Key, piece: u32) -> Key {
    Key::of(&[b"slice", &whole.0.to_le_bytes(), &piece.to_le_bytes()])
}

/// Returns the key of the record of the [current version](crate::tiers::versions) of `whole`.
pub fn version_key(whole: Key) -> Key {
    Key::of(&[b"version", &whole.0.to_le_bytes()])
}

/// Returns the key of an edge-compressed copy of the body with this hash. The key is the same on every node and for
/// every URL that has this body.
pub fn compressed_key(content: &PieceHash, coding: Coding) -> Key {
    Key::of(&[b"coded", content, coding.label().as_bytes()])
}

/// Normalizes a path and query, so that equivalent ones become equal. If any percent sign is not followed by two hex
/// digits, nothing is decoded; otherwise `%%411` would become `%A1`, which is another path.
pub fn canonical(sent: &[u8]) -> Cow<'_, [u8]> {
    let sent = split_once(sent, b'#').map_or(sent, |(target, _)| target);
    let encoded = sent.contains(&b'%') && is_well_encoded(sent);
    let pathless = matches!(sent, [] | [b'?', ..]);
    if !encoded && !pathless {
        return Cow::Borrowed(sent);
    }
    let mut plain = Vec::with_capacity(sent.len() + 1);
    if pathless {
        plain.push(b'/');
    }
    let mut rest = sent;
    while let [first, tail @ ..] = rest {
        rest = tail;
        match (first, tail) {
            (b'%', [high, low, tail @ ..]) if encoded => {
                match octet(*high, *low) {
                    Some(byte) if is_unreserved(byte) => plain.push(byte),
                    _ => plain.extend([b'%', high.to_ascii_uppercase(), low.to_ascii_uppercase()]),
                }
                rest = tail;
            }
            _ => plain.push(*first),
        }
    }
    Cow::Owned(plain)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the key under the default rules.
    fn key(site: &str, host: &str, target: &str) -> Key {
        super::key(site, host, target, &HeaderMap::new(), &KeyRules::default())
    }

    fn rule(text: &str) -> QueryRule {
        toml::from_str(text).unwrap()
    }

    fn ruled(target: &str, rule: &QueryRule) -> String {
        let filtered = apply_query_rule(&canonical(target.as_bytes()), rule);
        String::from_utf8(filtered).unwrap()
    }

    fn rules(text: &str) -> KeyRules {
        let mut site = Site::new("a", &["*"], &["http://o"]);
        site.key = toml::from_str(text).unwrap();
        KeyRules::of(&site)
    }

    fn text(sent: &str) -> String {
        String::from_utf8(canonical(sent.as_bytes()).into_owned()).unwrap()
    }

    #[test]
    fn only_equivalent_spellings_are_normalized() {
        for (sent, canonical) in [
            ("/a/b?c=d", "/a/b?c=d"),
            ("", "/"), // RFC 3986 §6.2.3
            ("?q", "/?q"),
            ("*", "*"),
            ("/a#b", "/a"),
            ("#b", "/"),
            ("/%61%2D%2e%5f%7E", "/a-._~"),     // §6.2.2.2
            ("/%3a%2f%c3%a9", "/%3A%2F%C3%A9"), // §6.2.2.1
            ("/?a=%41&b=%26", "/?a=A&b=%26"),
            ("/A", "/A"),
            ("/a/../b/./c//d", "/a/../b/./c//d"),
            ("/%2541", "/%2541"),
            ("/%%411", "/%%411"),
            ("/%41%4", "/%41%4"),
            ("/%4g%41", "/%4g%41"),
            ("?%41%", "/?%41%"),
            ("/a?", "/a?"),
        ] {
            assert_eq!(text(sent), canonical, "{sent}");
        }
    }

    #[test]
    fn different_requests_have_different_keys() {
        let one = key("www", "a.test", "/x");
        assert_eq!(one, key("www", "a.test", "/%78"));
        for other in [
            key("api", "a.test", "/x"),
            key("www", "b.test", "/x"),
            key("www", "a.test", "/X"),
            key("www", "a.test", "/x?"),
            key("wwwa", ".test", "/x"),
        ] {
            assert_ne!(one, other);
        }
        let field = |name: &str, value: Option<&str>| {
            vec![(name.to_owned(), value.map(|v| v.as_bytes().to_vec()))]
        };
        let variants = [
            variant_key(one, 0, &[]),
            variant_key(one, 1, &[]),
            variant_key(one, 0, &field("a", None)),
            variant_key(one, 0, &field("a", Some(""))),
            variant_key(one, 0, &field("a", Some("b"))),
            variant_key(one, 0, &field("b", Some("b"))),
            variant_key(one, 0, &[field("a", None), field("b", None)].concat()),
            one,
        ];
        for (n, a) in variants.iter().enumerate() {
            assert!(variants[..n].iter().all(|b| a != b), "{n}");
        }
    }

    #[test]
    fn query_rules_select_the_keyed_parameters() {
        let tracking = rule("ignore = ['utm_*', 'fbclid', 'a b']");
        let only = rule("only = ['id', 'page[*']\nsort = true");
        let nothing = rule("only = []");
        let sorted = rule("sort = true");
        for (rule, sent, is_keyed) in [
            (&tracking, "/a", "/a"),
            (&tracking, "/a?utm_source=x", "/a"),
            (&tracking, "/a?utm%5Fsource=x&%66bclid", "/a"),
            (&tracking, "/a?b=1&utm_a=2&c=3&utm_b", "/a?b=1&c=3"),
            (&tracking, "/a?a+b=1&a%20b=2&c=a+b", "/a?c=a+b"),
            (&tracking, "/a?utm=1&UTM_x=2", "/a?utm=1&UTM_x=2"),
            (&tracking, "/a?c=?utm_a=1", "/a?c=?utm_a=1"),
            (&tracking, "/a?", "/a?"),
            (&tracking, "/utm_a=1", "/utm_a=1"),
            (
                &only,
                "/a?x=1&page[2]=b&id=7&page%5B1%5D=a",
                "/a?id=7&page%5B1%5D=a&page[2]=b",
            ),
            (&only, "/a?x", "/a"),
            (&nothing, "/a?b=1&&c", "/a"),
            (&sorted, "/a?b=2&a=1&b=1", "/a?a=1&b=2&b=1"),
            (&sorted, "/a?b=1&a=1&b=2", "/a?a=1&b=1&b=2"),
            (&sorted, "?b&&a", "/?&a&b"),
        ] {
            assert_eq!(ruled(sent, rule), is_keyed, "{sent}");
        }
    }

    #[test]
    fn configured_headers_and_cookies_are_part_of_the_key() {
        let rules = rules("headers = ['X-Device', 'X-Plan']\ncookies = ['currency']");
        let of = |header_map: &[(&'static str, &str)]| {
            let mut headers = HeaderMap::new();
            for (name, value) in header_map {
                headers.append(*name, value.parse().unwrap());
            }
            super::key("a", "a.test", "/x", &headers, &rules)
        };
        let different = [
            of(&[]),
            of(&[("x-device", "")]),
            of(&[("x-device", "tv")]),
            of(&[("x-device", "TV")]),
            of(&[("x-device", "tv"), ("x-device", "tv")]),
            of(&[("x-plan", "tv")]),
            of(&[("cookie", "currency=")]),
            of(&[("cookie", "currency=EUR")]),
            of(&[("cookie", "Currency=EUR; currency=USD")]),
            of(&[("cookie", "currency=EUR; currency=USD")]),
            of(&[("cookie", "currency=EUR"), ("x-device", "tv")]),
        ];
        for (n, a) in different.iter().enumerate() {
            assert!(different[..n].iter().all(|b| a != b), "{n}");
        }
        let same = [("x-other", "1"), ("cookie", "session=9; currency=EUR; b=2")];
        assert_eq!(of(&same), of(&[("cookie", "currency=EUR")]));
    }

    #[test]
    fn cookies_are_unkeyed_unless_they_are_in_the_key_or_for_analytics() {
        for (key, cookie, is_keyed) in [
            ("", "", false),
            ("", "_ga=1; _gid=2", false),
            ("", "_ga=1; id=2", true),
            ("", "nameless", true),
            ("cookies = ['currency']", "currency=EUR; _ga=1", false),
            ("cookies = ['currency']", "currency=EUR; id=2", true),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("cookie", cookie.parse().unwrap());
            let found = rules(key).has_unkeyed_cookie(&headers);
            assert_eq!(found, is_keyed, "{key} {cookie}");
        }
    }

    #[test]
    fn a_cookie_header_in_the_key_is_not_a_credential() {
        use crate::policy::{Rules, credentials};
        let mut headers = HeaderMap::new();
        headers.insert("cookie", "id=2".parse().unwrap());
        for (key, expected) in [("", 1), ("headers = ['Cookie']", 0)] {
            let found = credentials::in_request(&headers, &rules(key), &Rules::default()).count();
            assert_eq!(found, expected, "{key}");
        }
    }

    #[test]
    fn the_key_includes_the_scheme_and_a_nonstandard_port() {
        let hosts = [
            (Scheme::Http, None, None),
            (Scheme::Http, Some(81), Some("a.test:81")),
            (Scheme::Https, None, Some("https://a.test")),
            (Scheme::Https, Some(81), Some("https://a.test:81")),
        ];
        for (scheme, port, expected) in hosts {
            assert_eq!(host_in_key(scheme, "a.test", port).as_deref(), expected);
        }
    }

    #[test]
    fn the_default_key_is_site_host_and_target() {
        let mut headers = HeaderMap::new();
        headers.insert("cookie", "a=b".parse().unwrap());
        let site = Site::new("www", &["*"], &["http://o"]);
        let key = super::key("www", "a.test", "/x?b&a", &headers, &KeyRules::of(&site));
        assert_eq!(key, Key::of(&[b"www", b"a.test", b"/x?b&a"]));
    }

    proptest! {
        /// A query rule keeps a subset of the query: for every kept name, the same parameters in the same order.
        #[test]
        fn requests_that_differ_in_a_kept_parameter_stay_different(
            one in "/a(\\?[ab&=%126+]{0,10})?",
            other in "/a(\\?[ab&=%126+]{0,10})?",
            ignored in "[ab12]?",
            sort: bool,
        ) {
            let ignore = (!ignored.is_empty()).then(|| ignored.clone().try_into().unwrap());
            let rule = QueryRule { ignore: ignore.into_iter().collect(), only: None, sort };
            let kept = |target: &str| {
                let canonical = canonical(target.as_bytes()).into_owned();
                let query = canonical.splitn(2, |b| *b == b'?').nth(1).map(<[u8]>::to_vec);
                let mut by_name = std::collections::BTreeMap::<Vec<u8>, Vec<Vec<u8>>>::new();
                for sent in query.iter().flat_map(|query| query.split(|b| *b == b'&')) {
                    let name = name_of(sent).into_owned();
                    if ignored.is_empty() || name != ignored.as_bytes() {
                        by_name.entry(name).or_default().push(sent.to_vec());
                    }
                }
                by_name
            };
            if ruled(&one, &rule) == ruled(&other, &rule) {
                prop_assert_eq!(kept(&one), kept(&other));
            }
            if sort && kept(&one) == kept(&other) {
                prop_assert_eq!(ruled(&one, &rule), ruled(&other, &rule));
            }
        }

        #[test]
        fn canonicalization_is_idempotent(sent in "[/?#%a-f0-9A-F.]{0,12}") {
            let once = canonical(sent.as_bytes()).into_owned();
            prop_assert_eq!(&*canonical(&once), &once[..]);
        }
    }
}
