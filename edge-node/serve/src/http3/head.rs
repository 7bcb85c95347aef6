//! Header rules that are specific to HTTP/3 or that `h3` does not check. No I/O.

use http::{
    HeaderMap, Method, Request, StatusCode,
    header::{CONTENT_LENGTH, TE},
};

use crate::connection::response_headers::{self, is_connection_specific};

/// Checks for malformed requests (RFC 9114 §4.1.2) that `h3` accepts.
///
/// # Errors
///
/// Returns why the request is malformed.
pub(super) fn check(request: &Request<()>) -> Result<(), &'static str> {
    let uri = request.uri();
    let headers = request.headers();
    if request.method() != Method::CONNECT
        && (uri.scheme().is_none() || uri.path_and_query().is_none())
    {
        return Err("missing :scheme or :path");
    }
    if headers.keys().any(is_connection_specific) {
        return Err("connection-specific header");
    }
    let mut codings = headers.get_all(TE).iter();
    if codings.any(|value| !value.as_bytes().eq_ignore_ascii_case(b"trailers")) {
        return Err("TE header with a value other than trailers");
    }
    length(headers).map(drop)
}

/// Returns the value of `Content-Length`, if present.
///
/// # Errors
///
/// Fails if the value is not a number, or there are several.
pub(super) fn length(headers: &HeaderMap) -> Result<Option<u64>, &'static str> {
    let mut values = headers.get_all(CONTENT_LENGTH).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    let digits = value.to_str().unwrap_or_default();
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    match (digits.parse(), values.next()) {
        (Ok(length), None) if is_number => Ok(Some(length)),
        _ => Err("invalid or repeated Content-Length"),
    }
}

/// Checks whether requests with this method usually have no body.
pub(super) fn usually_has_no_body(method: &Method) -> bool {
    ["GET", "HEAD", "DELETE", "OPTIONS", "TRACE", "CONNECT"].contains(&method.as_str())
}

/// Prepares response headers for HTTP/3: removes connection-specific ones, and adds the date and, if known, the length.
pub(super) fn finish(
    headers: &mut HeaderMap,
    status: StatusCode,
    method: &Method,
    length: Option<u64>,
    now_ms: u64,
) {
    let has_content = *method != Method::HEAD
        && !matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    response_headers::finish(headers, length.filter(|_| has_content), || now_ms);
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    fn fields(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let lines = lines.iter().map(|(name, value)| {
            let value = HeaderValue::from_static(value);
            (HeaderName::from_static(name), value)
        });
        let mut headers = HeaderMap::new();
        lines.for_each(|(name, value)| {
            headers.append(name, value);
        });
        headers
    }

    #[test]
    fn malformed_requests_are_detected() {
        // RFC 9114 §4.2, §4.3.1; RFC 9110 §8.6
        for (method, uri, lines, is_valid) in [
            ("GET", "https://a.test/", &[][..], true),
            ("GET", "https://a.test/", &[("te", "trailers")], true),
            ("GET", "https://a.test/", &[("te", "gzip")], false),
            ("GET", "https://a.test/", &[("connection", "close")], false),
            ("GET", "https://a.test/", &[("keep-alive", "5")], false),
            ("GET", "https://a.test/", &[("upgrade", "x")], false),
            (
                "POST",
                "https://a.test/",
                &[("transfer-encoding", "chunked")],
                false,
            ),
            ("POST", "https://a.test/", &[("content-length", "12")], true),
            (
                "POST",
                "https://a.test/",
                &[("content-length", "+12")],
                false,
            ),
            (
                "POST",
                "https://a.test/",
                &[("content-length", "1"), ("content-length", "1")],
                false,
            ),
            ("POST", "https://a.test/", &[("content-length", "")], false),
            ("GET", "a.test", &[], false),
            ("GET", "/", &[], false),
            ("CONNECT", "a.test:443", &[], true),
        ] {
            let mut request = Request::new(());
            *request.method_mut() = method.parse().unwrap();
            *request.uri_mut() = uri.parse().unwrap();
            *request.headers_mut() = fields(lines);
            assert_eq!(
                check(&request).is_ok(),
                is_valid,
                "{method} {uri} {lines:?}"
            );
        }
    }

    #[test]
    fn responses_get_date_and_length_and_lose_connection_headers() {
        let finished = |lines, status, method: Method, length| {
            let mut headers = fields(lines);
            finish(&mut headers, status, &method, length, 784_111_777_000);
            let mut lines: Vec<_> = headers
                .iter()
                .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
                .collect();
            lines.sort_unstable();
            lines.join("\n")
        };
        let date = "date: Sun, 06 Nov 1994 08:49:37 GMT";
        let close = &[("connection", "close"), ("server", "x")][..];
        for (lines, status, method, length, expected) in [
            (
                close,
                StatusCode::OK,
                Method::GET,
                Some(3),
                &format!("content-length: 3\n{date}\nserver: x"),
            ),
            (
                close,
                StatusCode::OK,
                Method::GET,
                None,
                &format!("{date}\nserver: x"),
            ),
            (
                &[("date", "then")],
                StatusCode::NOT_MODIFIED,
                Method::GET,
                Some(0),
                &"date: then".to_owned(),
            ),
            (
                &[("content-length", "9")],
                StatusCode::OK,
                Method::HEAD,
                Some(0),
                &format!("content-length: 9\n{date}"),
            ),
        ] {
            assert_eq!(&finished(lines, status, method, length), expected);
        }
    }
}
