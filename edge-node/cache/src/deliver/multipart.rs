//! Several ranges of a stored body in one response (RFC 9110 §14.6, §15.3.7). Pure.

use std::ops::Range;

use bytes::Bytes;
use http::HeaderValue;

use super::range::{RANGES_MAX, Ranges, content_range_text, parse};

/// The layout of a multipart/byteranges response (RFC 9110 §14.6): for each part its `head`, then the bytes of its
/// `range`; after the last part, `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Multipart {
    /// The response's `Content-Type`, which replaces the stored one. The response has no `Content-Range`.
    pub content_type: HeaderValue,
    /// The response's `Content-Length`.
    pub length: u64,
    /// The parts.
    pub parts: Vec<Part>,
    /// The closing boundary.
    pub end: Bytes,
}

/// One part of a [`Multipart`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The boundary and headers that precede the bytes.
    pub head: Bytes,
    /// The byte range of the stored body.
    pub range: Range<u64>,
}

impl Multipart {
    /// Lays out `ranges` (those of [`Ranges::Many`]) of a stored body of `length` bytes and this `Content-Type`. The
    /// author of the body must not be able to guess `boundary`, so that it cannot occur there: 128 random bits.
    pub fn new(
        ranges: Vec<Range<u64>>,
        content_type: Option<&HeaderValue>,
        length: u64,
        boundary: u128,
    ) -> Self {
        let mut parts: Vec<Part> = Vec::with_capacity(ranges.len());
        for range in ranges {
            // The first line break is optional (RFC 2046 §5.1.1), but zsync needs it.
            let mut head = format!("\r\n--{boundary:032x}\r\n").into_bytes();
            if let Some(content_type) = content_type {
                head.extend_from_slice(b"Content-Type: ");
                head.extend_from_slice(content_type.as_bytes());
                head.extend_from_slice(b"\r\n");
            }
            let range_text = content_range_text(&range, length);
            head.extend_from_slice(format!("Content-Range: {range_text}\r\n\r\n").as_bytes());
            let head = head.into();
            parts.push(Part { head, range });
        }
        let end = Bytes::from(format!("\r\n--{boundary:032x}--\r\n"));
        let bodies = parts
            .iter()
            .map(|p| p.head.len() as u64 + p.range.end - p.range.start);
        let length = bodies.fold(end.len() as u64, u64::saturating_add);
        let content_type = format!("multipart/byteranges; boundary={boundary:032x}");
        Self {
            content_type: HeaderValue::try_from(content_type).expect("the value is visible ASCII"),
            length,
            parts,
            end,
        }
    }
}

/// Parses arbitrary bytes as a body length (the first eight) and a `Range` header, and checks the invariants. For
/// fuzzing; panics on a defect.
#[doc(hidden)]
pub fn fuzz_range(data: &[u8]) {
    let Some((length, value)) = data.split_first_chunk() else {
        return;
    };
    let length = u64::from_le_bytes(*length);
    let within = |r: &Range<u64>| r.start < r.end && r.end <= length;
    match parse(value, length) {
        Ranges::Whole => {}
        Ranges::One(range) => assert!(within(&range)),
        Ranges::Many(ranges) => {
            assert!((2..=RANGES_MAX).contains(&ranges.len()));
            assert!(ranges.iter().all(within));
            assert!(ranges.iter().map(|r| r.end - r.start).sum::<u64>() <= length);
            let parts = Multipart::new(ranges, None, length, 0);
            assert!(parts.parts.iter().all(|p| within(&p.range)));
        }
        Ranges::Unsatisfiable => assert!(length > 0),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{
        super::range::{content_range, unsatisfied_range},
        *,
    };

    #[test]
    fn parts_are_laid_out_as_multipart() {
        // The multipart/byteranges format is defined in RFC 9110 §14.6 and RFC 2046 §5.1.1.
        let kind = HeaderValue::from_static("text/plain");
        let multipart = Multipart::new(vec![0..2, 8..10], Some(&kind), 10, 0xab);
        let body = b"0123456789";
        let mut text = Vec::new();
        for part in &multipart.parts {
            text.extend_from_slice(&part.head);
            let range = usize::try_from(part.range.start).unwrap()
                ..usize::try_from(part.range.end).unwrap();
            text.extend_from_slice(&body[range]);
        }
        text.extend_from_slice(&multipart.end);
        let b = "000000000000000000000000000000ab";
        let expected = format!(
            "\r\n--{b}\r\nContent-Type: text/plain\r\nContent-Range: bytes 0-1/10\r\n\r\n01\r\n\
             --{b}\r\nContent-Type: text/plain\r\nContent-Range: bytes 8-9/10\r\n\r\n89\r\n\
             --{b}--\r\n"
        );
        assert_eq!(String::from_utf8(text).unwrap(), expected);
        assert_eq!(multipart.length, expected.len() as u64);
        assert_eq!(
            multipart.content_type,
            format!("multipart/byteranges; boundary={b}")
        );
        assert_eq!(content_range(&(0..2), 10), "bytes 0-1/10");
        assert_eq!(unsatisfied_range(10), "bytes */10");
    }

    proptest! {
        #[test]
        fn arbitrary_range_headers_do_not_panic(data: Vec<u8>) {
            fuzz_range(&data);
        }

        #[test]
        fn ranges_stay_within_the_body(
            length in prop_oneof![0u64..40, any::<u64>()],
            value in r"bytes=([0-9]{0,3}-([0-9]{0,3}|[0-9]{19,21})[, ]{0,2}){0,5}",
        ) {
            fuzz_range(&[&length.to_le_bytes(), value.as_bytes()].concat());
        }
    }
}
