//! Checks that the rest of a body is of the same version as its beginning.

use cache::{
    entry::{content_length, growing::BodyError},
    policy::{checked, validator::EntityTag},
};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use object::source_error::SourceError;

/// Headers that identify a version that has only weak validators.
const IDENTIFYING: [HeaderName; 4] = [
    header::ETAG,
    header::LAST_MODIFIED,
    header::CONTENT_TYPE,
    header::CONTENT_ENCODING,
];
/// Headers that may differ between two responses with the same version. Only one of them may declare its length.
const INCIDENTAL: [HeaderName; 4] = [
    header::DATE,
    header::AGE,
    header::EXPIRES,
    header::CONTENT_LENGTH,
];

/// Checks whether the headers that clients already have (`stored`) also describe a body that is sent again with the
/// `resent` headers. Equal first bytes do not prove that: there may be none yet, or two versions may start alike.
pub(crate) fn describes_resent_body(stored: &HeaderMap, resent: &HeaderMap) -> bool {
    let lengths = content_length(stored).zip(content_length(resent));
    if lengths.is_some_and(|(stored, resent)| stored != resent) {
        return false;
    }
    let is_equal = |name: &HeaderName| stored.get_all(name) == resent.get_all(name);
    if stored.contains_key(header::ETAG) || stored.contains_key(header::LAST_MODIFIED) {
        return IDENTIFYING.iter().all(is_equal);
    }
    let names = stored.keys().chain(resent.keys());
    names
        .filter(|name| !INCIDENTAL.contains(name) && **name != checked::MARK)
        .all(is_equal)
}

/// Returns the ETag if it is strong, so that a body can be resumed from the same version.
pub(crate) fn strong_etag(headers: &HeaderMap) -> Option<&HeaderValue> {
    EntityTag::of(headers).filter(|tag| !tag.weak)?;
    headers.get(header::ETAG)
}

/// Checks whether a partial response starts at byte `start` (RFC 9110 §14.4).
pub(crate) fn begins_at(headers: &HeaderMap, start: u64) -> bool {
    headers
        .get(header::CONTENT_RANGE)
        .and_then(|value| value.to_str().ok()?.strip_prefix("bytes ")?.split_once('-'))
        .is_some_and(|(first, _)| first.parse() == Ok(start))
}

/// Returns the error for a body whose object has changed at the origin.
pub(crate) fn changed_error() -> BodyError {
    BodyError::Source(SourceError::Changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resent_body_needs_matching_validators_or_matching_headers() {
        let headers = |text: &str| -> HeaderMap {
            let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
            pairs
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                .collect()
        };
        for (stored, resent, expected) in [
            ("date=1 age=3 link=a", "date=2 link=a", true),
            ("link=a", "link=b", false),
            ("link=a", "link=a link=b", false),
            ("", "content-encoding=gzip", false),
            ("", "content-length=5", true),
            ("content-length=4", "content-length=5", false),
            ("last-modified=1 id=1", "last-modified=1 id=2", true),
            ("last-modified=1", "last-modified=2", false),
            ("last-modified=1", "", false),
            ("etag=W/1 id=1", "etag=W/1 id=2", true),
            ("etag=W/1", "etag=W/1 content-encoding=gzip", false),
        ] {
            let actual = describes_resent_body(&headers(stored), &headers(resent));
            assert_eq!(actual, expected, "{stored} | {resent}");
        }
    }
}
