//! Response framing: the body length, and whether the body is an event stream. No I/O.

use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING},
};
use runtime::forwarded::HeaderSource;

/// The media type of server-sent events.
const EVENT_STREAM: &[u8] = b"text/event-stream";

/// Leaves at most one framing header, the one that hyper used (RFC 9112 §6.3). With two, an attacker could smuggle a
/// response to a client that uses the other one. Returns the declared length if hyper ignores it and reads the body
/// until the connection closes.
pub(super) fn normalize_framing(headers: &mut HeaderMap) -> Result<Option<u64>, &'static str> {
    let coded = headers.contains_key(TRANSFER_ENCODING);
    let codings = headers.get_all(TRANSFER_ENCODING).iter();
    let codings = codings.flat_map(|value| value.as_bytes().split(|&b| b == b','));
    let codings: Vec<_> = codings.collect();
    let is_one_of = |coding: &[u8], existing: &[&[u8]]| {
        let coding = coding.trim_ascii();
        existing.iter().any(|one| coding.eq_ignore_ascii_case(one))
    };
    // hyper decodes `chunked` once if it is the last transfer coding. Servers that list it twice have applied it once.
    let is_chunked = (codings.last()).is_some_and(|last| is_one_of(last, &[b"chunked"]));
    // Some servers send `Transfer-Encoding: identity`, or an empty value, for an unencoded body (RFC 2616 §3.6).
    let is_plain = |coding| is_one_of(coding, &[b"identity", b""]);
    if is_chunked
        && codings
            .iter()
            .all(|coding| is_plain(coding) || is_one_of(coding, &[b"chunked"]))
    {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        headers.remove(CONTENT_LENGTH);
        return Ok(None);
    }
    if is_chunked || !codings.iter().all(|coding| is_plain(coding)) {
        // The request allowed no transfer coding but `chunked` (RFC 9112 §6.1). hyper would leave the body encoded, and
        // no header would tell the client.
        return Err("a transfer coding other than chunked");
    }
    let lengths = headers.get_all(CONTENT_LENGTH).iter();
    let mut lengths = lengths.flat_map(|value| value.as_bytes().split(|&b| b == b','));
    let Some(first) = lengths.next().map(<[u8]>::trim_ascii) else {
        headers.remove(TRANSFER_ENCODING);
        return Ok(None);
    };
    if lengths.any(|length| length.trim_ascii() != first) {
        return Err("conflicting Content-Length values");
    }
    let number = std::str::from_utf8(first)
        .ok()
        .filter(|_| first.iter().all(u8::is_ascii_digit));
    let length = number
        .and_then(|number| number.parse::<u64>().ok())
        .ok_or("invalid Content-Length")?;
    let is_normal = headers.get_all(CONTENT_LENGTH).iter().eq([first]) && !first.starts_with(b"0");
    if !is_normal {
        headers.insert(CONTENT_LENGTH, length.into());
    }
    headers.remove(TRANSFER_ENCODING);
    Ok(coded.then_some(length))
}

/// Returns the size of these headers in HTTP/1.1.
pub(super) fn header_bytes(headers: &HeaderMap) -> usize {
    let bytes = |(name, value): (&HeaderName, &HeaderValue)| name.as_str().len() + value.len() + 4;
    headers.iter().map(bytes).sum()
}

/// Checks whether these response headers declare a stream of server-sent events.
pub fn is_event_stream(headers: &HeaderMap) -> bool {
    let media = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let media = media.and_then(|value| value.split(|&b| b == b';').next());
    media.is_some_and(|media| media.trim_ascii().eq_ignore_ascii_case(EVENT_STREAM))
}

/// Checks whether a response with these headers is a stream of messages, which may be idle for any time.
pub fn is_endless(headers: &HeaderMap) -> bool {
    is_event_stream(headers) || crate::http_client::grpc::is_grpc(headers)
}

/// Checks whether a client requests server-sent events, as `EventSource` in browsers does.
pub fn wants_event_stream(headers: &impl HeaderSource) -> bool {
    headers
        .values("accept")
        .any(|value| value.eq_ignore_ascii_case(EVENT_STREAM))
}
