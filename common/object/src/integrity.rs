//! Verifies a response body against its `Repr-Digest` and `Content-Digest` headers (RFC 9530).
//!
//! - `Content-Digest` covers the bytes in this response, even if they are only a range of the object.
//! - `Repr-Digest` covers the whole object, in its content coding. It is not checked for a partial response (one with a
//!   partial `Content-Range`, or with multiple ranges).
//!
//! Responses without a body (HEAD, 304) can have these headers too; they are not checked. Malformed headers and
//! algorithms other than SHA-256 and SHA-512 are ignored. So are trailers, which arrive too late. No I/O.

use std::fmt;

use aws_lc_rs::digest::{Algorithm, Context, SHA256, SHA512};
use http::{HeaderMap, header};
use sfv::{BareItem, Dictionary, ListEntry, Parser};

/// The header with the digest of the bytes in a response.
pub const CONTENT_DIGEST: &str = "content-digest";
/// The header with the digest of the whole object.
pub const REPR_DIGEST: &str = "repr-digest";

/// Each header's lower-case name and display name.
const DIGEST_HEADERS: [(&str, &str); 2] = [
    (CONTENT_DIGEST, "Content-Digest"),
    (REPR_DIGEST, "Repr-Digest"),
];
/// The content type of a response with multiple ranges (RFC 9110 §14.6).
const MULTIPART_RANGES: &[u8] = b"multipart/byteranges";
/// The supported algorithms (RFC 9530 §5).
const ALGORITHMS: [(&str, &Algorithm); 2] = [("sha-256", &SHA256), ("sha-512", &SHA512)];

/// A streaming check of a body against the digests in its headers.
#[derive(Clone)]
pub struct Check {
    expected: Vec<ExpectedDigest>,
    /// One hasher per entry of [`ALGORITHMS`]; `None` if no digest uses that algorithm.
    contexts: [Option<Context>; ALGORITHMS.len()],
}

#[derive(Clone)]
struct ExpectedDigest {
    field: &'static str,
    /// The index in [`ALGORITHMS`].
    algorithm: usize,
    digest: Vec<u8>,
}

/// A digest that does not match the body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestMismatch {
    /// The header that contains the digest.
    pub field: &'static str,
    /// The digest's algorithm.
    pub algorithm: &'static str,
}

impl fmt::Display for DigestMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.algorithm, self.field)
    }
}

impl Check {
    /// Creates a check for the body of a response with these headers, or `None` if they have no usable digest. Boxed,
    /// because few bodies need one.
    pub fn of(headers: &HeaderMap) -> Option<Box<Self>> {
        // Nearly all responses return here.
        if !DIGEST_HEADERS
            .iter()
            .any(|(name, _)| headers.contains_key(*name))
        {
            return None;
        }
        let kind = headers.get(header::CONTENT_TYPE);
        let kind = kind.and_then(|kind| kind.as_bytes().get(..MULTIPART_RANGES.len()));
        let range = headers.get(header::CONTENT_RANGE);
        let is_part = range.is_some_and(|range| !is_all(range.as_bytes()))
            || kind.is_some_and(|kind| kind.eq_ignore_ascii_case(MULTIPART_RANGES));
        let named = DIGEST_HEADERS
            .iter()
            .filter(|(name, _)| !is_part || *name != REPR_DIGEST);
        let expected: Vec<_> = named
            .flat_map(|(name, field)| digests(headers, name, field))
            .collect();
        let contexts = [0, 1].map(|algorithm| {
            let is_used = expected.iter().any(|one| one.algorithm == algorithm);
            is_used.then(|| Context::new(ALGORITHMS[algorithm].1))
        });
        (!expected.is_empty()).then(|| Box::new(Self { expected, contexts }))
    }

    /// Hashes the next bytes of the body. Takes a few hundred microseconds per 64 KiB on a CPU without SHA
    /// instructions.
    pub fn add(&mut self, bytes: &[u8]) {
        for context in self.contexts.iter_mut().flatten() {
            context.update(bytes);
        }
    }

    /// Finishes the check at the end of the body.
    ///
    /// # Errors
    ///
    /// The body does not match a digest in its headers.
    pub fn end(self) -> Result<(), DigestMismatch> {
        let Self { expected, contexts } = self;
        let found = contexts.map(|context| context.map(Context::finish));
        let wrong = expected.iter().find(|one| {
            let found = found[one.algorithm].as_ref().map(AsRef::as_ref);
            found != Some(&one.digest[..])
        });
        match wrong {
            None => Ok(()),
            Some(one) => Err(DigestMismatch {
                field: one.field,
                algorithm: ALGORITHMS[one.algorithm].0,
            }),
        }
    }
}

/// Checks whether a `Content-Range` covers the whole object. Media players request that with `bytes=0-`.
fn is_all(range: &[u8]) -> bool {
    let numbers = || {
        let (_unit, range) = str::from_utf8(range).ok()?.split_once(' ')?;
        let (last, length) = range.trim().strip_prefix("0-")?.split_once('/')?;
        Some((last.parse::<u64>().ok()?, length.parse::<u64>().ok()?))
    };
    numbers().is_some_and(|(last, length)| last.checked_add(1) == Some(length))
}

/// Parses the digests with a supported algorithm from a header.
fn digests(headers: &HeaderMap, name: &str, field: &'static str) -> Vec<ExpectedDigest> {
    let lines = headers.get_all(name).iter();
    let lines: Vec<_> = lines.map(|line| line.as_bytes()).collect();
    let joined = lines.join(&b", "[..]); // RFC 9651 §4.2
    let Ok(dictionary) = Parser::new(&joined).parse::<Dictionary>() else {
        return Vec::new();
    };
    let known = dictionary.iter().filter_map(|(name, value)| {
        let is_it = |(algorithm, _): &(&str, &Algorithm)| *algorithm == name.as_str();
        let algorithm = ALGORITHMS.iter().position(is_it)?;
        let ListEntry::Item(item) = value else {
            return None;
        };
        let BareItem::ByteSequence(digest) = &item.bare_item else {
            return None;
        };
        // Ignore a value whose length is wrong for the algorithm.
        let is_one = digest.len() == ALGORITHMS[algorithm].1.output_len();
        is_one.then(|| ExpectedDigest {
            field,
            algorithm,
            digest: digest.clone(),
        })
    });
    known.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHA256_OF_HELLO: &str = "sha-256=:LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=:";
    const SHA512_OF_HELLO: &str = "sha-512=:m3HSJL1i83hdltRq0+o9czGb+8KJDKra4t/3JRlnPKcjI8PZm6XBHXx6zG4UuMXaDEZjR1wuXDre9G9zvN7AQw==:";
    const OF_ANOTHER: &str = "sha-256=:X48E9qOokqqrvdts8nOJRJN3OWDUoyWxBf7kbu9DBPE=:";

    fn map(headers: &[(&'static str, &str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, value.parse().unwrap());
        }
        map
    }

    #[test]
    fn a_body_is_checked_against_the_digests_that_apply() {
        let wrong = |field, algorithm| Some(Err(DigestMismatch { field, algorithm }));
        let both = format!("{SHA512_OF_HELLO}, {SHA256_OF_HELLO};q=1");
        let one_wrong = format!("{SHA512_OF_HELLO}, {OF_ANOTHER}");
        let part = ("content-range", "bytes 0-4/9");
        let parts = ("content-type", "multipart/byteranges; boundary=a");
        for (headers, expected) in [
            (vec![], None),
            (
                vec![
                    ("repr-digest", OF_ANOTHER),
                    ("content-range", "bytes 0-4/5"),
                ],
                wrong("Repr-Digest", "sha-256"),
            ),
            (vec![("repr-digest", SHA256_OF_HELLO)], Some(Ok(()))),
            (vec![("content-digest", SHA512_OF_HELLO)], Some(Ok(()))),
            (vec![("repr-digest", &*both)], Some(Ok(()))),
            (
                vec![("repr-digest", OF_ANOTHER)],
                wrong("Repr-Digest", "sha-256"),
            ),
            (
                vec![("content-digest", &*one_wrong)],
                wrong("Content-Digest", "sha-256"),
            ),
            (
                vec![
                    ("content-digest", SHA512_OF_HELLO),
                    ("content-digest", OF_ANOTHER),
                ],
                wrong("Content-Digest", "sha-256"),
            ),
            // Only `Content-Digest` applies to a partial response.
            (vec![("repr-digest", OF_ANOTHER), part], None),
            (vec![("repr-digest", OF_ANOTHER), parts], None),
            (
                vec![("content-digest", OF_ANOTHER), part],
                wrong("Content-Digest", "sha-256"),
            ),
            // Unknown algorithms and malformed digests are ignored.
            (
                vec![("repr-digest", "md5=:XUFAKrxLKna5cZ2REBfFkg==:")],
                None,
            ),
            (
                vec![("repr-digest", "sha-256=:XUFAKrxLKna5cZ2REBfFkg==:")],
                None,
            ),
            (vec![("repr-digest", "sha-256=abc")], None),
            (vec![("repr-digest", "sha-256=(:AA==:)")], None),
            (vec![("repr-digest", "SHA-256=47DEQ")], None),
        ] {
            let found = Check::of(&map(&headers)).map(|mut check| {
                check.add(b"hel");
                check.add(b"lo");
                check.end()
            });
            assert_eq!(found, expected, "{headers:?}");
        }
    }
}
