//! The changes that an edge makes to the headers of every response of a site. All paths apply them last, so the cache
//! and other nodes keep the origin's headers. No I/O.

use std::iter;

use cache::policy::{checked, headers, media, rules::SURROGATE_CONTROL};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use purge::TAG_HEADERS;
use serve::visitor::Scheme;
use site::Site;

use super::own_names::{OriginNames, VisitedUrl};

/// The headers to remove from, rewrite in and add to a site's responses.
#[derive(Debug)]
pub struct ResponseEdits {
    removed: Vec<HeaderName>,
    /// The names of the origins, which are replaced by the site's.
    pub origin_names: OriginNames,
    /// `Strict-Transport-Security` for responses over HTTPS, in place of the origin's.
    hsts: Option<HeaderValue>,
}

impl ResponseEdits {
    /// Compiles the edits of `site`, which has been validated. `targets` are its targeted cache headers (RFC 9213).
    pub(super) fn new(site: &Site, targets: &[HeaderName]) -> Self {
        // The origin's alternative services would send visitors past this node, or to a port that it does not have.
        let mut removed = vec![
            header::ALT_SVC,
            headers::FALLBACK,
            headers::BORROWED_LIFETIME,
            checked::MARK.clone(),
            media::MARK.clone(),
        ];
        // A CDN in front may want the targeted headers, but `Surrogate-Control` is for the nearest surrogate only.
        let forwards_targets = site.forward_targets.unwrap_or(true);
        let is_consumed = |target: &&HeaderName| !forwards_targets || **target == SURROGATE_CONTROL;
        removed.extend(targets.iter().filter(is_consumed).cloned());
        // Purge tags can exceed the header limit of a proxy in front.
        if !site.forwards_tags() {
            removed.extend(TAG_HEADERS.map(HeaderName::from_static));
        }
        Self {
            removed,
            origin_names: OriginNames::of(site),
            hsts: site.hsts.and_then(|hsts| hsts.value().parse().ok()),
        }
    }

    /// Edits the headers of a final response. `via` is this node's member of `Via`.
    pub fn apply(&self, headers: &mut HeaderMap, visited: VisitedUrl<'_>, via: &HeaderValue) {
        self.apply_to_interim(headers, visited);
        add_via(headers, via);
        if let Some(hsts) = &self.hsts
            && visited.visitor.scheme == Scheme::Https
        {
            headers.insert(header::STRICT_TRANSPORT_SECURITY, hsts.clone());
        }
    }

    /// Edits the headers of an interim response. No headers are added.
    pub fn apply_to_interim(&self, headers: &mut HeaderMap, visited: VisitedUrl<'_>) {
        headers::remove(headers, |name| self.removed.contains(name));
        self.origin_names.replace(headers, visited);
    }
}

/// Forbids shared caches downstream to store a response, and keeps the directives for browsers. `targets` are the site's
/// targeted cache headers.
pub fn make_private(headers: &mut HeaderMap, targets: &[HeaderName]) {
    let is_kept = |directive: &&str| {
        let name = directive.split('=').next().unwrap_or_default();
        // A quoted list of headers would not survive the split.
        !["", "public", "private", "s-maxage"].contains(&&*name.to_ascii_lowercase())
            && !directive.contains('"')
    };
    let lines = headers.get_all(header::CACHE_CONTROL).iter();
    let sent = lines.flat_map(|line| line.to_str().unwrap_or_default().split(','));
    let directives: Vec<_> = iter::once("private")
        .chain(sent.map(str::trim).filter(is_kept))
        .collect();
    let value =
        HeaderValue::try_from(directives.join(", ")).expect("the parts come from a header value");
    headers::remove(headers, |name| controls_caches(name, targets));
    headers.insert(header::CACHE_CONTROL, value);
}

/// Checks whether a response header can make a shared cache store the response.
pub fn controls_caches(name: &HeaderName, targets: &[HeaderName]) -> bool {
    name.as_str().ends_with("cache-control")
        || ["surrogate-control", "edge-control", "x-accel-expires"].contains(&name.as_str())
        || targets.contains(name)
}

/// Appends this node's member to `Via`, as one line. It is the only edit of a response without a site.
pub fn add_via(headers: &mut HeaderMap, via: &HeaderValue) {
    let mut list = Vec::new();
    for line in headers.get_all(header::VIA) {
        list.extend_from_slice(line.as_bytes());
        list.extend_from_slice(b", ");
    }
    if list.is_empty() {
        headers.insert(header::VIA, via.clone());
        return;
    }
    list.extend_from_slice(via.as_bytes());
    if let Ok(list) = HeaderValue::try_from(list) {
        headers.insert(header::VIA, list);
    }
}

#[cfg(test)]
mod tests {
    use cache::policy::Rules;
    use serve::visitor::Visitor;

    use super::*;

    const SENT: [(&str, &[u8]); 6] = [
        ("Alt-Svc", b"h3=\":443\""),
        ("CDN-Cache-Control", b"max-age=1"),
        ("ETag", b"\"1\""),
        ("Strict-Transport-Security", b"max-age=1"),
        ("Surrogate-Control", b"max-age=1"),
        ("Surrogate-Key", b"a"),
    ];

    fn sorted<'a>(headers: impl Iterator<Item = (&'a str, &'a [u8])>) -> Vec<(String, &'a [u8])> {
        let lower = headers.map(|(name, value)| (name.to_ascii_lowercase(), value));
        let mut headers: Vec<_> = lower.collect();
        headers.sort_unstable();
        headers
    }

    #[test]
    fn edits_are_the_same_with_and_without_a_header_map() {
        let via = HeaderValue::from_static("1.1 edge");
        for (text, expected) in [
            ("", "cdn-cache-control etag strict-transport-security via"),
            (
                "forward_targets = false\nhsts = '1d'",
                "etag strict-transport-security via",
            ),
            (
                "forward_tags = true",
                "cdn-cache-control etag strict-transport-security surrogate-key via",
            ),
        ] {
            let site = format!("name = 'a'\nhosts = ['*']\norigins = ['http://o']\n{text}");
            let site: Site = toml::from_str(&site).unwrap();
            let edits = ResponseEdits::new(&site, &Rules::default().targets);
            for scheme in [Scheme::Http, Scheme::Https] {
                let parsed = SENT.map(|(name, value)| {
                    let name: HeaderName = name.parse().unwrap();
                    (name, HeaderValue::from_bytes(value).unwrap())
                });
                let mut map = HeaderMap::from_iter(parsed);
                let visited = VisitedUrl {
                    visitor: &Visitor::new([192, 0, 2, 1].into(), scheme, "www.test"),
                    target: "/",
                    https_port: 443,
                };
                edits.apply(&mut map, visited, &via);
                let is_replaced = map[header::STRICT_TRANSPORT_SECURITY] != "max-age=1";
                assert_eq!(is_replaced, site.hsts.is_some() && scheme == Scheme::Https);
                let edited = sorted(map.iter().map(|(n, v)| (n.as_str(), v.as_bytes())));
                let names: Vec<_> = edited.iter().map(|(name, _)| &**name).collect();
                assert_eq!(names.join(" "), expected, "{text} {scheme}");
            }
        }
    }
}
