//! The version of a body, as the headers of the whole response or of any range identify it.

use http::{HeaderMap, HeaderValue, header};
use object::key::Key;

use super::{part::Part, validator::EntityTag};

/// A hash of a body's validator, content coding and length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version(pub Key);

impl Version {
    /// Returns the version of a response, if it declares its length. Different versions mean different bytes.
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let validator = headers
            .get(header::ETAG)
            .or_else(|| headers.get(header::LAST_MODIFIED));
        let coding = headers.get(header::CONTENT_ENCODING);
        let [validator, coding] =
            [validator, coding].map(|value| value.map_or(&[][..], HeaderValue::as_bytes));
        Some(Self(Key::of(&[
            validator,
            coding,
            &whole_length(headers)?.to_le_bytes(),
        ])))
    }

    /// Returns the version of a response with a strong ETag. Then equal versions of a URL also mean equal bytes.
    pub fn strong(headers: &HeaderMap) -> Option<Self> {
        EntityTag::of(headers).filter(|tag| tag.strongly_matches(tag))?;
        Self::of(headers)
    }
}

/// Returns the length of the whole body that a 200 or a 206 with one range declares.
pub fn whole_length(headers: &HeaderMap) -> Option<u64> {
    if headers.contains_key(header::CONTENT_RANGE) {
        return Part::of(headers).map(|part| part.of);
    }
    headers
        .get(header::CONTENT_LENGTH)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strong(lines: &str) -> Option<Version> {
        let lines = lines.split('|').filter_map(|line| line.split_once(": "));
        Version::strong(
            &lines
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                .collect(),
        )
    }

    #[test]
    fn a_range_has_the_version_of_its_object() {
        let whole = strong(r#"etag: "a"|content-length: 9"#).unwrap();
        for (lines, is_same) in [
            (r#"etag: "a"|content-range: bytes 0-0/9"#, Some(true)),
            (r#"etag: "a"|content-range: bytes 0-8/10"#, Some(false)),
            (r#"etag: "b"|content-length: 9"#, Some(false)),
            (
                r#"etag: "a"|content-length: 9|content-encoding: br"#,
                Some(false),
            ),
            (r#"etag: W/"a"|content-length: 9"#, None),
            (r#"etag: "a"|content-range: bytes 0-8/*"#, None),
            ("etag: a|content-length: 9", None),
            ("content-length: 9", None),
        ] {
            assert_eq!(
                strong(lines).map(|other| other == whole),
                is_same,
                "{lines}"
            );
        }
    }
}
