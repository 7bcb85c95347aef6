//! Request validation: the form of the target, a single host (RFC 9112 §3.2), and unambiguous message framing (§6).
//! Does no I/O.

use http::{HeaderMap, Method, Request, Uri, Version, header};
use runtime::request_error::{Kind, ServeError};
use serve::{connection::framing::Flaw, visitor::is_host};
use wire::purge_dialects::is_purge_method;

/// Returns the request's host, from the target or else from `Host`. It is empty for an HTTP/1.0 request without one.
///
/// # Errors
///
/// Fails if the target's form is not allowed for the method, or if there is not exactly one valid host.
pub(in crate::proxy) fn host_of<B>(request: &Request<B>) -> Result<String, ServeError> {
    let uri = request.uri();
    let version = request.version();
    if !is_target_allowed(request.method(), uri, version) {
        return Err(ServeError::new(Kind::BadTarget, uri));
    }
    let bad = |detail: &str| ServeError::new(Kind::NoHost, detail);
    let mut headers = request.headers().get_all(header::HOST).iter();
    let host_header = match (headers.next(), headers.next()) {
        (Some(one), None) => {
            let host_header = one.to_str().ok().and_then(host);
            Some(host_header.ok_or_else(|| bad("invalid Host header"))?)
        }
        (None, _) => None,
        (Some(_), Some(_)) => return Err(bad("multiple Host headers")),
    };
    let target = uri.authority().map(|authority| {
        let target = host(authority.as_str());
        target.ok_or_else(|| bad("the target's host is invalid"))
    });
    let target = target.transpose()?;
    match (target, host_header) {
        (None, None) if version == Version::HTTP_10 => Ok(String::new()),
        (None, None) => Err(bad("missing Host header")),
        // HTTP/1.1 requires `Host` even if the target has a host.
        (Some(_), None) if version == Version::HTTP_11 => Err(bad("missing Host header")),
        // RFC 9113 §8.3.1, RFC 9114 §4.3.1: if both are present, they must match.
        (Some(target), Some(host_header))
            if version >= Version::HTTP_2 && !target.eq_ignore_ascii_case(host_header) =>
        {
            Err(bad("Host and :authority differ"))
        }
        // §3.2.2: a host in the target takes precedence.
        (Some(host), _) | (None, Some(host)) => Ok(host.to_owned()),
    }
}

/// Rejects a request if another server might disagree about where it ends.
///
/// # Errors
///
/// Fails on any `flaw` that the scanner found, and on transfer codings other than a single `chunked`: hyper would
/// decode that one, and the others would be forwarded undeclared.
pub(in crate::proxy) fn check_framing(
    flaw: Option<Flaw>,
    headers: &HeaderMap,
) -> Result<(), ServeError> {
    match flaw {
        Some(Flaw::TwoLengths) => return Err(ServeError::new(Kind::AmbiguousLength, "")),
        Some(Flaw::Fragment) => {
            return Err(ServeError::new(
                Kind::BadTarget,
                "the target has a fragment",
            ));
        }
        Some(Flaw::TooLarge) => return Err(ServeError::new(Kind::HeadTooLarge, "")),
        Some(Flaw::LongLine) => return Err(ServeError::new(Kind::TargetTooLong, "")),
        None => {}
    }
    let mut chunked = 0;
    for value in headers.get_all(header::TRANSFER_ENCODING) {
        for coding in value.as_bytes().split(|&b| b == b',') {
            if !coding.trim_ascii().eq_ignore_ascii_case(b"chunked") {
                let detail = String::from_utf8_lossy(coding);
                return Err(ServeError::new(Kind::UnknownCoding, detail));
            }
            chunked += 1;
        }
    }
    match chunked {
        0 | 1 => Ok(()),
        _ => Err(ServeError::new(Kind::AmbiguousLength, "chunked twice")),
    }
}

/// Rejects a request with more than `headers_max` headers. On HTTP/1.1, hyper enforces this. In HTTP/2 and HTTP/3, each
/// cookie may be a separate header (RFC 9113 §8.2.3); together they count as one.
///
/// # Errors
///
/// Fails if there are too many headers.
pub(in crate::proxy) fn check_header_count(
    headers: &HeaderMap,
    headers_max: usize,
) -> Result<(), ServeError> {
    if headers.len() <= headers_max {
        return Ok(());
    }
    let cookies = headers.get_all(header::COOKIE).iter().count();
    if headers.len() - cookies.saturating_sub(1) <= headers_max {
        Ok(())
    } else {
        Err(ServeError::new(Kind::HeadTooLarge, "too many headers"))
    }
}

/// Returns `text` if it is a valid host with an optional port.
pub(in crate::proxy) fn host(text: &str) -> Option<&str> {
    is_host(text).then_some(text)
}

/// Checks whether the target's form is allowed for `method`. `CONNECT` is handled separately.
fn is_target_allowed(method: &Method, uri: &Uri, version: Version) -> bool {
    match (uri.scheme_str(), uri.authority()) {
        (Some(scheme), _) => matches!(scheme, "http" | "https"),
        (None, Some(_)) => version >= Version::HTTP_2,
        (None, None) => {
            uri.path() != "*" || method == Method::OPTIONS || is_purge_method(method.as_str())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(version: Version, line: &str, hosts: &[&str]) -> Result<String, Kind> {
        let (method, target) = line.split_once(' ').unwrap();
        let mut request = Request::builder()
            .method(method)
            .uri(target)
            .version(version);
        for host in hosts {
            request = request.header("host", *host);
        }
        host_of(&request.body(()).unwrap()).map_err(|error| error.kind)
    }

    #[test]
    fn only_a_single_chunked_coding_is_accepted() {
        // RFC 9112 §6.1
        for (values, expected) in [
            (&[][..], Ok(())),
            (&["chunked"], Ok(())),
            (&["Chunked "], Ok(())),
            (&["chunked, chunked"], Err(Kind::AmbiguousLength)),
            (&["chunked", "chunked"], Err(Kind::AmbiguousLength)),
            (&["gzip, chunked"], Err(Kind::UnknownCoding)),
            (&["gzip", "chunked"], Err(Kind::UnknownCoding)),
            (&["chunked;x=1"], Err(Kind::UnknownCoding)),
            (&[""], Err(Kind::UnknownCoding)),
        ] {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(header::TRANSFER_ENCODING, value.parse().unwrap());
            }
            let found = check_framing(None, &headers).map_err(|error| error.kind);
            assert_eq!(found, expected, "{values:?}");
        }
    }

    #[test]
    fn cookies_count_as_one_header() {
        for (cookies, others, fits) in [(0, 5, true), (0, 6, false), (9, 4, true), (9, 5, false)] {
            let mut headers = HeaderMap::new();
            let names = [("cookie", cookies), ("accept", others)];
            for (name, count) in names {
                (0..count).for_each(|_| {
                    headers.append(name, "a=b".parse().unwrap());
                });
            }
            let found = check_header_count(&headers, 5);
            assert_eq!(found.is_ok(), fits, "{cookies} {others}");
        }
    }

    #[test]
    fn a_request_must_have_exactly_one_host() {
        let old = Version::HTTP_10;
        let one = Version::HTTP_11;
        let two = Version::HTTP_2;
        let three = Version::HTTP_3;
        for (version, line, hosts, expected) in [
            // RFC 9112 §3.2
            (one, "GET /", &["a.test"][..], Ok("a.test")),
            (one, "GET /", &["a.test:8080"], Ok("a.test:8080")),
            (one, "GET /", &["[2001:db8::1]:80"], Ok("[2001:db8::1]:80")),
            (one, "GET /", &[], Err(Kind::NoHost)),
            (old, "GET /", &[], Ok("")),
            (one, "GET /", &["a.test", "a.test"], Err(Kind::NoHost)),
            (one, "GET /", &[""], Err(Kind::NoHost)),
            (one, "GET /", &["user@a.test"], Err(Kind::NoHost)),
            (one, "GET /", &["a.test/path"], Err(Kind::NoHost)),
            (one, "GET /", &["a.test b.test"], Err(Kind::NoHost)),
            (one, "GET /", &["a.test, b.test"], Err(Kind::NoHost)),
            (one, "GET /", &["http://a.test"], Err(Kind::NoHost)),
            (one, "GET /", &["a.test?q"], Err(Kind::NoHost)),
            (one, "GET /", &[":80"], Err(Kind::NoHost)),
            (one, "GET /", &["a.test:"], Ok("a.test:")),
            (one, "GET /", &["a.test:abc"], Err(Kind::NoHost)),
            (one, "GET /", &["[2001:db8::1]x"], Err(Kind::NoHost)),
            // §3.2.2
            (one, "GET http://a.test/x", &["b.test"], Ok("a.test")),
            (one, "GET HTTPS://a.test/", &["a.test"], Ok("a.test")),
            (one, "GET http://a.test/", &[], Err(Kind::NoHost)),
            (one, "GET http://a.test/", &["b.test/"], Err(Kind::NoHost)),
            (
                one,
                "GET http://a.test/",
                &["b", "a.test"],
                Err(Kind::NoHost),
            ),
            (
                one,
                "GET http://u:p@a.test/",
                &["a.test"],
                Err(Kind::NoHost),
            ),
            (old, "GET http://a.test/", &[], Ok("a.test")),
            (one, "GET ftp://a.test/", &["a.test"], Err(Kind::BadTarget)),
            // §3.2.3
            (one, "GET a.test", &["a.test"], Err(Kind::BadTarget)),
            (one, "GET a.test:80", &["a.test"], Err(Kind::BadTarget)),
            // §3.2.4
            (one, "OPTIONS *", &["a.test"], Ok("a.test")),
            (one, "GET *", &["a.test"], Err(Kind::BadTarget)),
            // In Varnish's `BAN`, the target is a pattern, and `*` matches everything.
            (one, "BAN *", &["a.test"], Ok("a.test")),
            // RFC 9113 §8.3.1
            (two, "GET http://a.test/", &[], Ok("a.test")),
            (two, "GET http://a.test/", &["A.test"], Ok("a.test")),
            (two, "GET http://a.test/", &["b.test"], Err(Kind::NoHost)),
            // RFC 9114 §4.3.1
            (three, "GET https://a.test/", &[], Ok("a.test")),
            (three, "GET https://a.test/", &["A.test"], Ok("a.test")),
            (three, "GET https://a.test/", &["b.test"], Err(Kind::NoHost)),
        ] {
            assert_eq!(
                host(version, line, hosts),
                expected.map(str::to_owned),
                "{version:?} {line} {hosts:?}"
            );
        }
    }
}
