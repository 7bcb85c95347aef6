//! The last changes to the headers of a response over HTTP/2 or HTTP/3. No I/O.

use std::time::{Duration, UNIX_EPOCH};

use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{CONTENT_LENGTH, DATE, TE},
};

/// Checks whether HTTP/2 and HTTP/3 forbid a header (RFC 9113 §8.2.2, RFC 9114 §4.2).
pub(crate) fn is_connection_specific(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection" | "keep-alive" | "proxy-connection" | "transfer-encoding" | "upgrade"
    )
}

/// Removes the connection-specific headers, and adds the date and the body's `length` if they are missing.
pub(crate) fn finish(headers: &mut HeaderMap, length: Option<u64>, now_ms: impl FnOnce() -> u64) {
    let forbidden = headers
        .keys()
        .filter(|name| is_connection_specific(name) || **name == TE);
    for name in Vec::from_iter(forbidden.cloned()) {
        headers.remove(name);
    }
    if !headers.contains_key(DATE) {
        let now = UNIX_EPOCH + Duration::from_millis(now_ms());
        if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(now)) {
            headers.insert(DATE, date);
        }
    }
    if let Some(length) = length.filter(|_| !headers.contains_key(CONTENT_LENGTH)) {
        headers.insert(CONTENT_LENGTH, length.into());
    }
}
