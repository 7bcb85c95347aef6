//! Confirmed bodies: the origin admits a visitor and names a [version](Version), and the bytes come from the cache.
//!
//! Such a body is an object whose key includes its version. It has none of any visitor's headers and never changes, so it
//! is fetched, shared and sliced like a public file.

use http::{HeaderMap, HeaderValue, StatusCode, header};
use object::{integrity::CONTENT_DIGEST, key::Key};
use purge::TAG_HEADERS;

use super::{Rules, headers, version::Version};

/// The headers that describe the bytes of a body.
const BODY_HEADERS: [&str; 7] = [
    "content-digest",
    "content-encoding",
    "content-length",
    "content-range",
    "content-type",
    "etag",
    "repr-digest",
];
/// The directives of a stored body. Visitors never get them.
const STORED: HeaderValue = HeaderValue::from_static("public, max-age=31536000, no-transform");

/// Returns the key of one `version` of the object `key`.
pub fn key(key: Key, version: Version) -> Key {
    Key::of(&[
        b"confirmed",
        &key.0.to_le_bytes(),
        &version.0.0.to_le_bytes(),
    ])
}

/// Returns the rules for the body of `version`, on a path with these `rules`. Lifetimes do not apply to it.
pub fn rules(rules: &Rules, version: Version) -> Rules {
    Rules {
        confirmed: Some(version),
        share_bodies: rules.share_bodies,
        honour_client: false,
        object_bytes_max: rules.object_bytes_max,
        whole_bytes_max: 0,
        forwards_credentials: rules.forwards_credentials,
        replaced_headers: rules.replaced_headers.clone(),
        ..Rules::default()
    }
}

/// Reduces the `received` headers to those of the confirmed body of `rules`. Any other response becomes unstorable.
pub fn reduce(status: StatusCode, received: &mut HeaderMap, rules: &Rules) {
    let is_body = is_body(status, received, rules);
    headers::remove(received, |name| {
        let is_kept = BODY_HEADERS.contains(&name.as_str()) || TAG_HEADERS.contains(&name.as_str())
            // Only the owner may say that an ETag means the same in all variants.
            || name == header::VARY && !rules.share_bodies;
        !is_kept
    });
    // A 304 renews the stored body if it has the same ETag.
    let directives = if is_body || status == StatusCode::NOT_MODIFIED {
        STORED
    } else {
        HeaderValue::from_static("no-store")
    };
    received.insert(header::CACHE_CONTROL, directives);
}

/// Checks whether a response has the confirmed body of `rules`, or a range of it.
pub fn is_body(status: StatusCode, headers: &HeaderMap, rules: &Rules) -> bool {
    matches!(status, StatusCode::OK | StatusCode::PARTIAL_CONTENT)
        && Version::strong(headers).is_some_and(|version| Some(version) == rules.confirmed)
}

/// Returns the visitor's `own` headers, with the length and range from those of the `body`.
pub fn with_framing(mut own: HeaderMap, body: &HeaderMap) -> HeaderMap {
    headers::strip_hop_by_hop(&mut own);
    for name in [
        header::CONTENT_LENGTH,
        header::CONTENT_RANGE,
        http::HeaderName::from_static(CONTENT_DIGEST),
        http::HeaderName::from_static("content-md5"),
        header::TRAILER,
    ] {
        match body.get(&name) {
            Some(value) => own.insert(name, value.clone()),
            None => own.remove(name),
        };
    }
    own
}

/// Returns the headers of a 304 that override the stored ones for the visitor who received it.
pub fn own_headers(mut not_modified: HeaderMap) -> HeaderMap {
    headers::strip_hop_by_hop(&mut not_modified);
    headers::remove(&mut not_modified, |name| {
        BODY_HEADERS.contains(&name.as_str())
    });
    not_modified
}
