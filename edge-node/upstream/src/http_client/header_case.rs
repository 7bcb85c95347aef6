//! Carries the case of header names across a link, where HTTP/2 would lose it.

use bytes::Bytes;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use hyper::ext::HeaderCaseMap;
use wire::HEADER_COUNT_MAX;

/// The header that lists a message's header names in their original case, separated by commas.
const CASE_HEADER: HeaderName = HeaderName::from_static("cdn-case");

/// Adds `cdn-case` to the `headers` of a message that hyper has parsed, if any name has an upper-case letter.
pub fn pack(headers: &mut HeaderMap, extensions: &Extensions) {
    headers.remove(CASE_HEADER);
    let Some(HeaderCaseMap(spellings)) = extensions.get() else {
        return;
    };
    let names = headers.keys().flat_map(|name| spellings.get_all(name));
    let names = Vec::from_iter(names.map(|name| &name[..])).join(&b',');
    if names.iter().any(u8::is_ascii_uppercase)
        && let Ok(names) = HeaderValue::try_from(names)
    {
        headers.insert(CASE_HEADER, names);
    }
}

/// Removes `cdn-case` from `headers`, and adds the extension that makes hyper write the names in that case.
pub fn unpack(headers: &mut HeaderMap, extensions: &mut Extensions) {
    let Some(names) = headers.remove(CASE_HEADER) else {
        return;
    };
    let names = Bytes::copy_from_slice(names.as_bytes());
    let mut spellings = HeaderMap::with_capacity(headers.len());
    for spelling in names.split(|byte| *byte == b',').take(HEADER_COUNT_MAX) {
        if let Ok(name) = HeaderName::from_bytes(spelling) {
            spellings.append(name, names.slice_ref(spelling));
        }
    }
    extensions.insert(HeaderCaseMap(spellings));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_spellings_of_present_headers_cross_a_link() {
        for (received, sent) in [
            ("ETag,X-a,x-A", Some("ETag,X-a,x-A")),
            ("X-A,Connection,,x-a: 1", Some("X-A")),
            ("etag,x-a", None),
        ] {
            let headers = [("etag", "1"), ("x-a", "2"), ("cdn-case", received)];
            let parse =
                |(name, value): (&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
            let mut headers: HeaderMap = HeaderMap::from_iter(headers.map(parse));
            let mut extensions = Extensions::new();
            unpack(&mut headers, &mut extensions);
            assert!(!headers.contains_key(CASE_HEADER));
            pack(&mut headers, &extensions);
            let packed = headers
                .get(CASE_HEADER)
                .map(|names| names.to_str().unwrap());
            assert_eq!(packed, sent, "{received}");
        }
    }
}
