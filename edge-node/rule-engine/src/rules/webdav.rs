//! The URLs in WebDAV request headers. A server refuses to copy or move to a URL with another scheme or host than its
//! own (RFC 4918 §9.8.5), and ignores lock tokens for such a URL, so the origin gets them under its own name. No I/O.

use http::{HeaderMap, HeaderName};
use serve::visitor::Visitor;
use upstream::origin::OwnUrls;

use super::urls::{Syntax, host_and_port, urls};

const HEADERS: [(&str, Syntax); 2] = [("destination", Syntax::Single), ("if", Syntax::Bracketed)];

/// Returns the `headers` that have a URL on the host that `visitor` requests, if there are any.
pub fn own_urls(headers: &HeaderMap, visitor: &Visitor<'_>) -> Option<OwnUrls> {
    let split = |(name, syntax)| {
        let mut lines = headers.get_all(name).iter();
        // `Destination` and `If` may occur only once. If one is repeated, forward it unchanged.
        let (Some(value), None) = (lines.next(), lines.next()) else {
            return None;
        };
        let value = value.as_bytes();
        let (host, _) = host_and_port(&visitor.host)?;
        let mut parts = Vec::new();
        let mut end = 0;
        for url in urls(value, syntax, visitor.scheme) {
            if url.has_host(host) && (url.has_default_port() || url.port == visitor.port) {
                parts.push(value[end..url.base.start].to_vec());
                end = url.base.end;
            }
        }
        parts.push(value[end..].to_vec());
        (end > 0).then(|| (HeaderName::from_static(name), parts))
    };
    let found: Vec<_> = HEADERS.into_iter().filter_map(split).collect();
    (!found.is_empty()).then_some(OwnUrls(found))
}

#[cfg(test)]
mod tests {
    use serve::visitor::Scheme;

    use super::*;

    #[test]
    fn urls_of_the_site_get_the_scheme_and_host_of_the_origin() {
        let visitor = Visitor::new([192, 0, 2, 1].into(), Scheme::Https, "www.test:8443");
        for (name, value, expected) in [
            ("destination", "https://WWW.test:8443/b", "http://app/b"),
            ("destination", "http://www.test/b%20c", "http://app/b%20c"),
            ("destination", "https://www.test:9/b", ""),
            ("destination", "https://other.test/b", ""),
            ("destination", "/b", ""),
            ("if", "(<https://www.test/token>)", ""),
            (
                "if",
                "<https://www.test/a> (<urn:1>) <https://www.test/b> ([\"2\"])",
                "<http://app/a> (<urn:1>) <http://app/b> ([\"2\"])",
            ),
        ] {
            let mut sent = HeaderMap::new();
            let mut set = HeaderMap::new();
            sent.insert(name, value.parse().unwrap());
            if let Some(urls) = own_urls(&sent, &visitor) {
                urls.set(&"http://10.0.0.1:3000".into(), "app", &mut set);
            }
            let set = set.get(name).map_or("", |set| set.to_str().unwrap());
            assert_eq!(set, expected, "{value}");
        }
    }
}
