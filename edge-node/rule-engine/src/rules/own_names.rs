//! Replaces the names of origins in response headers: a redirect to `http://localhost:3000/login` becomes one to the
//! site's own `/login`, and a cookie for `localhost` becomes one for the site. No I/O.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue, header};
use serve::visitor::{Scheme, Visitor};
use site::{Site, origin::Origin};

use super::urls::{Syntax, Url, host_and_port, urls};

/// The response headers with URLs for the visitor.
const URL_HEADERS: [(&str, Syntax); 4] = [
    ("location", Syntax::Single),
    ("content-location", Syntax::Single),
    ("refresh", Syntax::Refresh),
    ("link", Syntax::Bracketed),
];

/// The names of a site's origins.
#[derive(Debug)]
pub struct OriginNames(Vec<OriginName>);

/// The names that one origin may use for itself.
#[derive(Debug)]
struct OriginName {
    /// The scheme of the origin's URL.
    scheme: Scheme,
    host: String,
    port: u16,
    /// The `Host` of requests to the origin, with its port if there is one; `None`: the visitor's host.
    host_header: Option<(String, Option<u16>)>,
}

/// The URL of a request.
#[derive(Clone, Copy, Debug)]
pub struct VisitedUrl<'a> {
    /// The visitor.
    pub visitor: &'a Visitor<'a>,
    /// Path and query.
    pub target: &'a str,
    /// The port to which visitors are sent for HTTPS.
    pub https_port: u16,
}

impl OriginNames {
    /// Collects the names of the origins of `site`, which has been validated.
    pub(crate) fn of(site: &Site) -> Self {
        let name = |origin: &Origin| {
            let (host, port) = origin.address()?;
            let host_header = origin.host.as_deref().or(site.origin_host.as_deref());
            Some(OriginName {
                scheme: if origin.url.starts_with("https:") {
                    Scheme::Https
                } else {
                    Scheme::Http
                },
                host,
                port,
                host_header: host_header
                    .and_then(host_and_port)
                    .map(|(host, port)| (host.to_owned(), port)),
            })
        };
        Self(site.all_origins().filter_map(name).collect())
    }

    /// Replaces the names of origins in `headers` by the name of the site.
    pub(crate) fn replace(&self, headers: &mut HeaderMap, visited: VisitedUrl<'_>) {
        for (name, value) in headers.iter_mut() {
            let public = if *name == header::SET_COOKIE {
                self.public_cookie(value.as_bytes(), visited.visitor)
            } else {
                self.public_urls(name, value.as_bytes(), visited)
            };
            if let Some(Ok(public)) = public.map(HeaderValue::try_from) {
                *value = public;
            }
        }
    }

    /// Returns `Location` and `Content-Location` of `headers`, after [`OriginNames::replace`].
    pub fn replaced(&self, headers: &HeaderMap, visited: VisitedUrl<'_>) -> HeaderMap {
        let there = |name: HeaderName| Some((name.clone(), headers.get(name)?.clone()));
        let names = [header::LOCATION, header::CONTENT_LOCATION];
        let mut locations = names.into_iter().filter_map(there).collect();
        self.replace(&mut locations, visited);
        locations
    }

    /// Checks whether [`OriginNames::replace`] may change a URL in a header, for a visitor of `host` over `scheme`. The
    /// name may be in any case. Allocates nothing.
    pub fn may_replace(&self, name: &str, value: &[u8], scheme: Scheme, host: &str) -> bool {
        let Some(syntax) = syntax_of(name) else {
            return false;
        };
        let Some((host, _)) = host_and_port(host) else {
            return false;
        };
        urls(value, syntax, scheme).any(|url| {
            let is_upgraded = (scheme, url.scheme) == (Scheme::Https, Scheme::Http);
            if url.has_host(host) {
                is_upgraded || !url.has_default_port() && self.has(&url, host)
            } else {
                self.has(&url, host)
            }
        })
    }

    /// Returns a header's value with the site's name in its URLs; `None` if it stays unchanged.
    fn public_urls(
        &self,
        name: &HeaderName,
        value: &[u8],
        visited: VisitedUrl<'_>,
    ) -> Option<Vec<u8>> {
        let mut public = Vec::new();
        let mut end = 0;
        for url in urls(value, syntax_of(name.as_str())?, visited.visitor.scheme) {
            let is_self_redirect =
                redirects(name) && is_target(&value[url.base.end..], visited.target);
            if let Some(base) = self.public_base(&url, is_self_redirect, visited) {
                public.extend_from_slice(&value[end..url.base.start]);
                public.extend_from_slice(base.as_bytes());
                end = url.base.end;
            }
        }
        (end > 0).then(|| [&public, &value[end..]].concat())
    }

    /// Returns the site's scheme, host and port for `url`; `None` if it stays unchanged. `is_self_redirect` is true for
    /// a redirect to the path and query of the request.
    fn public_base(
        &self,
        url: &Url<'_>,
        is_self_redirect: bool,
        visited: VisitedUrl<'_>,
    ) -> Option<String> {
        let visitor = visited.visitor;
        let (host, _) = host_and_port(&visitor.host)?;
        let is_public = url.has_host(host) && (url.has_default_port() || url.port == visitor.port);
        let scheme = match (visitor.scheme, url.scheme) {
            // An application that ignores `X-Forwarded-Proto` writes `http:` for visitors over HTTPS. But a redirect
            // from this very URL to plain HTTP is intended.
            (Scheme::Https, Scheme::Http) if is_public && !is_self_redirect => Scheme::Https,
            _ if is_public => return None,
            _ if !self.has(url, host) => return None,
            (Scheme::Https, _) => Scheme::Https,
            (Scheme::Http, Scheme::Http) => Scheme::Http,
            // An origin that serves HTTPS writes `https:` for itself. But a redirect from this very URL to HTTPS is
            // intended.
            (Scheme::Http, Scheme::Https) if !is_self_redirect && self.serves_https(url) => {
                Scheme::Http
            }
            (Scheme::Http, Scheme::Https) => Scheme::Https,
        };
        let host: Cow<'_, str> = if scheme == visitor.scheme {
            Cow::Borrowed(&*visitor.host)
        } else {
            Cow::Owned(with_port(&visitor.host, visited.https_port))
        };
        Some(format!("{scheme}://{host}"))
    }

    /// Returns a `Set-Cookie` with the visitor's host as its `Domain`, if the domain covers an origin and not that
    /// host: browsers would reject the cookie (RFC 6265 §5.3). `None` if it stays unchanged.
    fn public_cookie(&self, cookie: &[u8], visitor: &Visitor<'_>) -> Option<Vec<u8>> {
        let (host, _) = host_and_port(&visitor.host)?;
        let is_foreign = |attribute: &[u8]| {
            cookie_domain(attribute).is_some_and(|domain| {
                let mut names = self.0.iter().flat_map(OriginName::hosts);
                !is_within(host, domain) && names.any(|name| is_within(name, domain))
            })
        };
        let mut parts = cookie.split(|byte| *byte == b';');
        let name_and_value = parts.next()?;
        parts.clone().any(is_foreign).then(|| {
            let mut public = name_and_value.to_vec();
            for attribute in parts {
                if is_foreign(attribute) {
                    public.extend(b"; Domain=".iter().chain(host.as_bytes()))
                } else {
                    public.extend(b";".iter().chain(attribute))
                }
            }
            public
        })
    }

    /// Checks whether a URL names an origin, for a visitor of host `visited`.
    pub(super) fn has(&self, url: &Url<'_>, visited: &str) -> bool {
        self.0.iter().any(|own| {
            let is_address =
                (url.scheme, url.port) == (own.scheme, own.port) && url.has_host(&own.host);
            let (host_header, port) = match &own.host_header {
                Some((host, port)) => (host.as_str(), *port),
                None => (visited, None),
            };
            // Servers append their own port to the host of the request.
            let is_port =
                || url.has_default_port() || url.port == own.port || Some(url.port) == port;
            is_address || url.has_host(host_header) && is_port()
        })
    }

    /// Checks whether a URL may name an origin that serves HTTPS.
    fn serves_https(&self, url: &Url<'_>) -> bool {
        self.0.iter().any(|own| {
            own.scheme == Scheme::Https
                && (own.host_header.is_none() || own.hosts().any(|host| url.has_host(host)))
        })
    }
}

impl OriginName {
    /// Returns the host in the origin's URL, and the `Host` header configured for that origin.
    fn hosts(&self) -> impl Iterator<Item = &str> {
        let host_header = self.host_header.as_ref().map(|(host, _)| host.as_str());
        std::iter::once(self.host.as_str()).chain(host_header)
    }
}

/// Checks whether a header sends the visitor to its URL. Then its replacement depends on the request's path and query.
pub fn redirects(name: &HeaderName) -> bool {
    *name == header::LOCATION || *name == header::REFRESH
}

fn syntax_of(name: &str) -> Option<Syntax> {
    let mut headers = URL_HEADERS.into_iter();
    headers.find_map(|(header, syntax)| name.eq_ignore_ascii_case(header).then_some(syntax))
}

/// Checks whether `rest`, a header value from the path of its URL on, is the request's `target`.
fn is_target(rest: &[u8], target: &str) -> bool {
    let rest = String::from_utf8_lossy(rest);
    let url = rest.trim_end_matches(['"', '\'', ' ']);
    let path = url.split('#').next().unwrap_or_default();
    if path.starts_with('/') {
        path == target
    } else {
        target.strip_prefix('/') == Some(path)
    }
}

/// Returns the domain of a cookie attribute, if it is `Domain`. Some applications copy the port of `Host` into it.
fn cookie_domain(attribute: &[u8]) -> Option<&str> {
    let (name, value) = std::str::from_utf8(attribute).ok()?.split_once('=')?;
    let (domain, _) = host_and_port(value.trim().trim_start_matches('.'))?;
    name.trim().eq_ignore_ascii_case("domain").then_some(domain)
}

/// Checks whether `host` is `domain` or one of its subdomains.
fn is_within(host: &str, domain: &str) -> bool {
    let mut labels = host.rsplit('.');
    let is_next = |label: &str| {
        labels
            .next()
            .is_some_and(|own| own.eq_ignore_ascii_case(label))
    };
    domain.rsplit('.').all(is_next)
}

/// Returns `host`, as the visitor sent it, with the HTTPS port, which is omitted if it is 443.
pub fn with_port(host: &str, https_port: u16) -> String {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if !port.ends_with(']') => name,
        _ => host,
    };
    if https_port == Scheme::Https.default_port() {
        name.to_owned()
    } else {
        format!("{name}:{https_port}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rewritten value of `Location` for a visitor of this URL.
    fn location(origins: &str, visited: &str, value: &str) -> String {
        rewritten(header::LOCATION, origins, visited, value)
    }

    fn rewritten(name: HeaderName, origins: &str, visited: &str, value: &str) -> String {
        let base = "name = 'a'\nhosts = ['*']\n";
        let site: Site = toml::from_str(&format!("{base}{origins}")).unwrap();
        site.check().unwrap();
        let url: http::Uri = visited.parse().unwrap();
        let scheme = match url.scheme_str() {
            Some("https") => Scheme::Https,
            _ => Scheme::Http,
        };
        let visitor = Visitor::new(
            [192, 0, 2, 1].into(),
            scheme,
            url.authority().unwrap().as_str(),
        );
        let request = VisitedUrl {
            visitor: &visitor,
            target: url.path_and_query().unwrap().as_str(),
            https_port: 8443,
        };
        let mut headers = HeaderMap::new();
        headers.insert(name.clone(), value.parse().unwrap());
        let names = OriginNames::of(&site);
        names.replace(&mut headers, request);
        let replaced = String::from_utf8(headers[&name].as_bytes().to_vec()).unwrap();
        // The fast path relies on `may_replace` being true for every header that is rewritten. `Set-Cookie` is exempt,
        // because the fast path never handles a response with it.
        let is_announced =
            names.may_replace(name.as_str(), value.as_bytes(), scheme, &visitor.host);
        assert!(
            is_announced || replaced == value || name == header::SET_COOKIE,
            "{value}"
        );
        replaced
    }

    const LOCAL: &str = "origins = ['http://localhost:3000']";

    #[test]
    fn origin_urls_are_rewritten_to_the_site() {
        for (visited, value, expected) in [
            (
                "http://www.test/a",
                "http://localhost:3000/login?x#y",
                "http://www.test/login?x#y",
            ),
            (
                "http://www.test:8080/a",
                "http://localhost:3000/login",
                "http://www.test:8080/login",
            ),
            (
                "https://www.test/a",
                "HTTP://LocalHost:3000/login",
                "https://www.test/login",
            ),
            (
                "https://www.test:8443/a",
                "http://localhost:3000",
                "https://www.test:8443",
            ),
            (
                "https://www.test/a",
                "//localhost:3000/b",
                "//localhost:3000/b",
            ),
            (
                "http://www.test/a",
                "//localhost:3000/b",
                "http://www.test/b",
            ),
            // A server that appends its own port to the requested host.
            (
                "http://www.test/a",
                "http://www.test:3000/a/",
                "http://www.test/a/",
            ),
            (
                "https://www.test/a",
                "http://www.test:3000/a/",
                "https://www.test/a/",
            ),
            (
                "http://localhost:8081/a",
                "http://localhost:3000/b",
                "http://localhost:8081/b",
            ),
            // A page may redirect to its own URL, for example to set a cookie.
            (
                "https://www.test/a",
                "http://localhost:3000/a",
                "https://www.test/a",
            ),
        ] {
            assert_eq!(
                location(LOCAL, visited, value),
                expected,
                "{visited} {value}"
            );
        }
    }

    #[test]
    fn other_locations_are_not_rewritten() {
        for value in [
            "/login",
            "login",
            "",
            "http://localhost/login",
            "http://localhost:3001/login",
            "https://localhost:3000/login",
            "http://other.test/login",
            "http://www.test/login",
            "http://www.test:80/login",
            "https://www.test/login",
            "http://user@localhost:3000/",
            "ftp://localhost:3000/",
            "http://",
            "/to?http://localhost:3000/",
        ] {
            assert_eq!(location(LOCAL, "http://www.test/a", value), value);
        }
    }

    #[test]
    fn origin_host_counts_as_a_name_of_the_origin() {
        let site = "origins = ['http://10.0.0.1:3000']\norigin_host = 'app.internal'";
        let one = "origins = [{ url = 'https://10.0.0.1', host = 'app.internal:81' }]";
        for (origins, visited, value, expected) in [
            (
                site,
                "http://www.test/a",
                "http://app.internal/b",
                "http://www.test/b",
            ),
            (
                site,
                "http://www.test/a",
                "http://app.internal:3000/b",
                "http://www.test/b",
            ),
            (
                site,
                "http://www.test/a",
                "http://app.internal:81/b",
                "http://app.internal:81/b",
            ),
            (
                site,
                "https://www.test/a",
                "https://app.internal/b",
                "https://www.test/b",
            ),
            // The origin was told that the visitor uses plain HTTP, and insists on HTTPS.
            (
                site,
                "http://www.test:8080/a",
                "https://app.internal/a",
                "https://www.test:8443/a",
            ),
            (
                one,
                "http://www.test/a",
                "https://app.internal/b",
                "http://www.test/b",
            ),
            (
                one,
                "http://www.test/a",
                "https://app.internal/a",
                "https://www.test:8443/a",
            ),
            (
                one,
                "http://www.test/a",
                "http://app.internal:81/b",
                "http://www.test/b",
            ),
        ] {
            assert_eq!(
                location(origins, visited, value),
                expected,
                "{visited} {value}"
            );
        }
    }

    /// A rewritten redirect must not send a visitor to the same URL in an endless loop.
    #[test]
    fn an_origin_with_the_public_name_makes_no_loop() {
        let http = "origins = ['http://www.test']";
        let https = "origins = ['https://www.test']";
        for (origins, visited, value, expected) in [
            // The origin insists on HTTPS, or on plain HTTP.
            (
                https,
                "http://www.test/a",
                "https://www.test/a",
                "https://www.test/a",
            ),
            (
                http,
                "http://www.test/a",
                "https://www.test/a",
                "https://www.test/a",
            ),
            (
                http,
                "https://www.test/a",
                "http://www.test/a",
                "http://www.test/a",
            ),
            (
                https,
                "http://www.test/",
                "https://www.test",
                "https://www.test",
            ),
            // The origin does not know that the visitor uses HTTPS.
            (
                http,
                "https://www.test/a",
                "http://www.test/a/",
                "https://www.test/a/",
            ),
            (
                http,
                "https://www.test/a",
                "http://www.test/b",
                "https://www.test/b",
            ),
            // A canonical URL without the port stays unchanged.
            (
                http,
                "http://www.test:8080/a",
                "http://www.test/a",
                "http://www.test/a",
            ),
        ] {
            assert_eq!(
                location(origins, visited, value),
                expected,
                "{visited} {value}"
            );
        }
    }

    #[test]
    fn content_location_and_refresh_are_rewritten() {
        let visited = "https://www.test/a";
        let url = "http://localhost:3000/b";
        let content = rewritten(header::CONTENT_LOCATION, LOCAL, visited, url);
        assert_eq!(content, "https://www.test/b");
        for (value, expected) in [
            (
                "5; url=http://localhost:3000/b",
                "5; url=https://www.test/b",
            ),
            (
                "0;URL='http://localhost:3000/b'",
                "0;URL='https://www.test/b'",
            ),
            ("5; url=/b", "5; url=/b"),
            ("5", "5"),
        ] {
            assert_eq!(rewritten(header::REFRESH, LOCAL, visited, value), expected);
        }
    }

    #[test]
    fn every_url_in_a_link_header_is_rewritten() {
        for (value, expected) in [
            (
                "<http://localhost:3000/é>; rel=next, <//cdn.test/b>, <http://localhost:3000>",
                "<https://www.test/é>; rel=next, <//cdn.test/b>, <https://www.test>",
            ),
            // A link to the page itself is not a redirect to plain HTTP.
            (
                "<http://www.test/a>; rel=canonical",
                "<https://www.test/a>; rel=canonical",
            ),
        ] {
            assert_eq!(
                rewritten(header::LINK, LOCAL, "https://www.test/a", value),
                expected
            );
        }
    }

    #[test]
    fn cookies_for_the_origin_are_rewritten_to_the_site() {
        let site = "origins = ['http://localhost:3000']\norigin_host = 'app.lan.site.test:81'";
        let cookie = |value| {
            rewritten(
                header::SET_COOKIE,
                site,
                "https://www.site.test:8443/",
                value,
            )
        };
        for value in [
            "a=é; Domain=app.lan.site.test; Secure",
            "a=é;domain = .LAN.site.test ; Secure",
            "a=é; Domain=app.lan.site.test:81; Secure",
            "a=é; Domain=localhost; Secure",
        ] {
            assert_eq!(cookie(value), "a=é; Domain=www.site.test; Secure");
        }
        for value in [
            "a=1",
            "domain=localhost",
            "a=1; Path=localhost; Domain=",
            "a=1; Domain=.site.test",
            "a=1; Domain=an.site.test",
            "a=1; Domain=other.test",
        ] {
            assert_eq!(cookie(value), value);
        }
    }
}
