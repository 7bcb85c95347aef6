//! Which responses this node compresses, in which coding, and with which headers (RFC 9110 §8.4, §12.5.3). Pure.

use http::{HeaderMap, HeaderValue, StatusCode, header};
use runtime::headers::HeaderText as _;
use site::compression::{Coding, Compression};

use super::etag;
use crate::{
    headers::{HeaderLines, members},
    vary::{coding_is, weighted},
};

/// Response headers that describe the bytes as the origin sent them.
const BODY_HEADERS: [&str; 5] = [
    "content-digest",
    "content-length",
    "content-md5",
    "digest",
    "repr-digest",
];

/// The media type assumed for a response without one, if it varies by `Accept-Encoding`.
const TEXT: &str = "text/plain";

/// Selects the coding with the greatest weight in these `Accept-Encoding` lines; `offered` is in order of preference.
/// Returns `None` if the visitor accepts none of them, or prefers the uncompressed body.
pub fn coding_for<'a>(
    accepted: impl Iterator<Item = &'a [u8]>,
    offered: &[Coding],
) -> Option<Coding> {
    let mut weights = [None; Coding::ALL.len()];
    let mut others = None;
    let mut identity = None;
    for (coding, weight) in accepted.flat_map(members).filter_map(weighted) {
        let named = Coding::ALL
            .into_iter()
            .find(|c| coding_is(coding, c.label()));
        let slot = match named {
            Some(named) => &mut weights[named as usize],
            None if coding == b"*" => &mut others,
            None if coding_is(coding, "identity") => &mut identity,
            None => continue,
        };
        slot.get_or_insert(weight);
    }
    let others = others.unwrap_or(0);
    let identity = identity.unwrap_or(0);
    let mut best = None;
    let mut best_weight = 0;
    for coding in offered {
        let weight = weights[*coding as usize].unwrap_or(others);
        if weight > best_weight {
            best = Some(*coding);
            best_weight = weight;
        }
    }
    best.filter(|_| best_weight >= identity)
}

/// Checks whether a response with this status, these headers and a body of `length` bytes (if known) is compressed for
/// visitors that accept it. If so, it varies by `Accept-Encoding`.
pub fn is_compressible(
    compression: &Compression,
    status: StatusCode,
    headers: &impl HeaderLines,
    length: Option<u64>,
) -> bool {
    let has_body = !status.is_informational()
        && !matches!(
            status,
            StatusCode::NO_CONTENT
                | StatusCode::RESET_CONTENT
                | StatusCode::PARTIAL_CONTENT
                | StatusCode::NOT_MODIFIED
                | StatusCode::RANGE_NOT_SATISFIABLE
        );
    let media = || {
        let value = headers.lines(&header::CONTENT_TYPE).next()?;
        std::str::from_utf8(value).ok()
    };
    compression.is_on()
        && has_body
        && !headers.has(&header::CONTENT_ENCODING)
        && !headers.has(&header::CONTENT_RANGE)
        && match media() {
            Some(media) => compression.covers(media, length),
            // Without a media type, rely on `Vary`: it shows that the origin compresses this response on demand.
            None => varies_by_coding(headers) && compression.covers(TEXT, length),
        }
        && !has_no_transform(headers)
}

/// Checks whether the origin compressed a response whose media type is usually compressed on demand.
pub fn is_compressed_by_origin(compression: &Compression, headers: &HeaderMap) -> bool {
    let media = headers.text(header::CONTENT_TYPE);
    headers.contains_key(header::CONTENT_ENCODING)
        && media.is_some_and(|media| compression.covers(media, None))
}

/// Checks whether a response's `Vary` lists `Accept-Encoding`.
fn varies_by_coding(headers: &impl HeaderLines) -> bool {
    headers.lists(&header::VARY, b"accept-encoding")
}

/// Checks whether a message has `no-transform` (RFC 9111 §5.2.1.6, §5.2.2.6).
pub fn has_no_transform(headers: &impl HeaderLines) -> bool {
    headers.lists(&header::CACHE_CONTROL, b"no-transform")
}

/// Adds `Accept-Encoding` to a response's `Vary`, unless that already covers it.
pub fn vary(headers: &mut HeaderMap) {
    if !varies_by_coding(headers) && !headers.lists(&header::VARY, b"*") {
        headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
    }
}

/// Rewrites a response's headers for a body compressed in `coding`. The ETag becomes weak, because the bytes differ and
/// the meaning does not (RFC 9110 §8.8.1). Ranges of the compressed bytes are not served, because another node may have
/// compressed them differently.
pub fn set_coding_headers(headers: &mut HeaderMap, coding: Coding) {
    for name in BODY_HEADERS {
        headers.remove(name);
    }
    headers.insert(
        header::CONTENT_ENCODING,
        HeaderValue::from_static(coding.label()),
    );
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("none"));
    etag::weaken(headers);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::tests::map;

    #[test]
    fn a_visitor_gets_the_coding_that_it_prefers() {
        use Coding::{Br, Gzip, Zstd};
        let all = &Coding::ALL[..];
        for (accepted, offered, expected) in [
            (&["gzip, deflate, br, zstd"][..], all, Some(Br)),
            (&["gzip, deflate, br, zstd"], &[Gzip, Br][..], Some(Gzip)),
            (&["gzip;q=1.0, br;q=0.5"], all, Some(Gzip)),
            (&["gzip;q=0.5", "zstd"], all, Some(Zstd)),
            (&["X-GZip"], all, Some(Gzip)),
            (&["gzip"], &[Br], None),
            (&["deflate, compress"], all, None),
            (&[], all, None),
            (&[""], all, None),
            (&["*"], all, Some(Br)),
            (&["br;q=0, *"], all, Some(Zstd)),
            (&["gzip;q=0"], all, None),
            (&["identity"], all, None),
            (&["identity, gzip;q=0.5"], all, None),
            (&["identity;q=0.5, gzip"], all, Some(Gzip)),
            (&["gzip nonsense, br"], all, Some(Br)),
            (&["gzip"], &[], None),
        ] {
            let lines = accepted.iter().map(|line| line.as_bytes());
            assert_eq!(coding_for(lines, offered), expected, "{accepted:?}");
        }
    }

    #[test]
    fn compressed_and_no_transform_responses_are_not_compressed() {
        let html = ("content-type", "text/html");
        for (status, headers, length, expected) in [
            (200, vec![html], Some(1000), true),
            (200, vec![html], None, true),
            (404, vec![html], Some(1000), true),
            (200, vec![html], Some(10), false),
            (206, vec![html], Some(1000), false),
            (204, vec![html], None, false),
            (200, vec![], Some(1000), false),
            (200, vec![("vary", "Accept-Encoding")], Some(1000), true),
            (
                200,
                vec![html, ("content-encoding", "gzip")],
                Some(1000),
                false,
            ),
            (
                200,
                vec![html, ("cache-control", "max-age=9, No-Transform")],
                None,
                false,
            ),
            (200, vec![("content-type", "image/png")], Some(1000), false),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let map = map(&headers);
            let coded = is_compressible(&Compression::default(), status, &map, length);
            assert_eq!(coded, expected, "{status} {headers:?}");
        }
    }

    #[test]
    fn headers_describe_the_compressed_body() {
        let mut headers = map(&[
            ("etag", "\"a\""),
            ("content-length", "9"),
            ("repr-digest", "x"),
            ("vary", "Cookie"),
        ]);
        vary(&mut headers);
        vary(&mut headers);
        set_coding_headers(&mut headers, Coding::Br);
        let expected = map(&[
            ("etag", "W/\"a-geo-cdn\""),
            ("vary", "Cookie"),
            ("vary", "accept-encoding"),
            ("content-encoding", "br"),
            ("accept-ranges", "none"),
        ]);
        assert_eq!(headers, expected);
    }
}
