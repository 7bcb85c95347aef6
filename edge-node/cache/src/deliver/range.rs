//! Range requests: which bytes of a stored body a client gets (RFC 9110 §13.1.5, §14). Pure.

use std::{fmt::Display, io::Write, ops::Range};

use http::{HeaderMap, HeaderValue, header};

use crate::{
    headers::{number, split_once},
    policy::validator::{EntityTag, date, single_value, strong_last_modified},
};

/// Maximum number of ranges in one request; with more, the whole body is sent (RFC 9110 §14.2 allows ignoring the
/// header). Clients that know a file's structure request a few dozen at once.
pub(super) const RANGES_MAX: usize = 64;

/// The bytes to send in response to a GET.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ranges {
    /// The whole body (200).
    Whole,
    /// One range (206); never empty, and within the body.
    One(Range<u64>),
    /// Two or more ranges (206, multipart/byteranges), in request order; together at most as long as the body.
    Many(Vec<Range<u64>>),
    /// No satisfiable range (416).
    Unsatisfiable,
}

/// Returns the requested ranges of a stored body of `length` bytes. `request` must be a GET whose other preconditions
/// hold, and the response without `Range` must be a 200 with the headers `stored`; otherwise `Range` does not apply
/// (RFC 9110 §13.2.2, §14.2).
pub fn requested(request: &HeaderMap, stored: &HeaderMap, length: u64) -> Ranges {
    match single_value(request, &header::RANGE) {
        Some(range) if if_range_matches(request, stored) => parse(range.as_bytes(), length),
        _ => Ranges::Whole,
    }
}

/// Checks whether `If-Range` is absent or matches the stored response (RFC 9110 §13.1.5): the same strong ETag, or
/// exactly the same strong modification date.
fn if_range_matches(request: &HeaderMap, stored: &HeaderMap) -> bool {
    if !request.contains_key(header::IF_RANGE) {
        return true;
    }
    let Some(condition) = single_value(request, &header::IF_RANGE) else {
        return false;
    };
    if let Some(tag) = EntityTag::parse(condition.as_bytes()) {
        return EntityTag::of(stored).is_some_and(|own| own.strongly_matches(&tag));
    }
    let requested_date = date(condition.as_bytes());
    requested_date.is_some() && requested_date == strong_last_modified(stored)
}

/// Evaluates the value of a `Range` header against a body of `length` bytes.
///
/// Returns the whole body, as RFC 9110 §14.2 allows, for a unit other than bytes, a syntax error, more than
/// [`RANGES_MAX`] ranges, or overlapping ranges that add up to more than the body. The same goes for any valid range of
/// an empty body, so that clients that always send `bytes=0-` do not get an error.
pub fn parse(value: &[u8], length: u64) -> Ranges {
    let Some(set) = range_set(value) else {
        return Ranges::Whole;
    };
    let mut count = 0;
    let mut total: u64 = 0;
    let mut found: Vec<Range<u64>> = Vec::new();
    for spec in set.split(|b| *b == b',').map(<[u8]>::trim_ascii) {
        if spec.is_empty() {
            continue; // RFC 9110 §5.6.1.2
        }
        count += 1;
        let Some(range) = resolve(spec, length) else {
            return Ranges::Whole;
        };
        if count > RANGES_MAX {
            return Ranges::Whole;
        }
        if !range.is_empty() {
            // A sum that overflows is longer than any body.
            let Some(sum) = total.checked_add(range.end - range.start) else {
                return Ranges::Whole;
            };
            total = sum;
            found.push(range);
        }
    }
    if count == 0 || length == 0 || total > length {
        return Ranges::Whole;
    }
    match found.len() {
        0 => Ranges::Unsatisfiable,
        1 => Ranges::One(found.swap_remove(0)),
        _ => Ranges::Many(found),
    }
}

/// Returns the text after `bytes=`; units are case-insensitive (RFC 9110 §14.1).
fn range_set(value: &[u8]) -> Option<&[u8]> {
    let (unit, set) = value.trim_ascii().split_at_checked(6)?;
    unit.eq_ignore_ascii_case(b"bytes=").then_some(set)
}

/// Resolves one range-spec (RFC 9110 §14.1.2) to a byte range, empty if it is unsatisfiable; `None` if it is malformed.
/// A position that overflows lies beyond the end of any body.
fn resolve(spec: &[u8], length: u64) -> Option<Range<u64>> {
    let (first, last) = split_once(spec, b'-')?;
    if first.is_empty() {
        return Some(length.saturating_sub(number(last)?)..length);
    }
    let first = number(first)?;
    let end = if last.is_empty() {
        length
    } else {
        let last = number(last)?;
        if last < first {
            return None;
        }
        last.saturating_add(1).min(length)
    };
    Some(first.min(end)..end)
}

/// Returns the `Range` value that requests `range` of a body of `length` bytes.
pub fn header_value(range: &Range<u64>, length: u64) -> HeaderValue {
    let last = if range.end < length {
        (range.end - 1).to_string()
    } else {
        String::new()
    };
    HeaderValue::try_from(format!("bytes={}-{last}", range.start))
        .expect("the value is visible ASCII")
}

/// Returns the `Content-Range` value for a non-empty range (RFC 9110 §14.4).
/// Returns the `Content-Range` value for `range` of a body of this `length`.
pub fn content_range(range: &Range<u64>, length: impl Display) -> HeaderValue {
    HeaderValue::try_from(content_range_text(range, length)).expect("the value is visible ASCII")
}

/// Appends the `Content-Range` and `Content-Length` headers of a 206, serialized for HTTP/1.1.
pub fn write_headers(range: &Range<u64>, length: u64, out: &mut Vec<u8>) {
    let part = range.end - range.start;
    let last = range.end - 1;
    let start = range.start;
    // Writing to a vector cannot fail.
    let _ = write!(
        out,
        "content-range: bytes {start}-{last}/{length}\r\ncontent-length: {part}\r\n"
    );
}

/// Returns the `Content-Range` value of a 416 (RFC 9110 §15.5.17).
pub(super) fn unsatisfied_range(length: u64) -> HeaderValue {
    HeaderValue::try_from(format!("bytes */{length}")).expect("the value is visible ASCII")
}

/// Returns the `Content-Range` value for `range` of a body of this `length`.
pub fn content_range_text(range: &Range<u64>, length: impl Display) -> String {
    format!("bytes {}-{}/{length}", range.start, range.end - 1)
}

#[cfg(test)]
mod tests {
    use super::{super::map, *};

    const EARLY: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
    const LATE: &str = "Sun, 06 Nov 1994 08:49:38 GMT";

    #[test]
    fn ranges_are_parsed_per_rfc_9110() {
        use Ranges::{Many, One, Unsatisfiable, Whole};
        for (value, expected) in [
            // The example ranges of RFC 9110 §14.1.2, for a body of 10,000 bytes.
            ("bytes=0-499", One(0..500)),
            ("bytes=500-999", One(500..1000)),
            ("bytes=-500", One(9500..10_000)),
            ("bytes=9500-", One(9500..10_000)),
            ("bytes=0-0,-1", Many(vec![0..1, 9999..10_000])),
            (
                "bytes= 0-999, 4500-5499, -1000",
                Many(vec![0..1000, 4500..5500, 9000..10_000]),
            ),
            ("bytes=500-600,601-999", Many(vec![500..601, 601..1000])),
            ("bytes=500-700,601-999", Many(vec![500..701, 601..1000])),
            // Ranges are clamped to the body's length, and unsatisfiable ones are left out.
            ("bytes=0-", One(0..10_000)),
            ("bytes=9999-10000", One(9999..10_000)),
            ("bytes=0-99999999999999999999999", One(0..10_000)),
            ("bytes=-10001", One(0..10_000)),
            ("bytes=-99999999999999999999999", One(0..10_000)),
            ("bytes=10000-", Unsatisfiable),
            ("bytes=10000-10001", Unsatisfiable),
            ("bytes=99999999999999999999999-", Unsatisfiable),
            ("bytes=-0", Unsatisfiable),
            ("bytes=-0,10000-", Unsatisfiable),
            ("bytes=10000-,5-5", One(5..6)),
            // Range units are case-insensitive (RFC 9110 §14.1), and empty list members are skipped (§5.6.1.2).
            ("BYTES=0-0", One(0..1)),
            ("bytes=,0-0 ,,", One(0..1)),
            // Unknown units and malformed ranges are ignored (§14.2).
            ("", Whole),
            ("bytes", Whole),
            ("bytes=", Whole),
            ("bytes=,", Whole),
            ("bytes=-", Whole),
            ("bytes=1-0", Whole),
            ("bytes=0-1,1-0", Whole),
            ("bytes=a-b", Whole),
            ("bytes=0-1-2", Whole),
            ("bytes=0", Whole),
            ("bytes=+0-1", Whole),
            ("bytes=0 - 1", Whole),
            ("bytes=--1", Whole),
            ("bytes:0-1", Whole),
            ("bytes =0-1", Whole),
            ("items=0-1", Whole),
            // Overlapping ranges that add up to more than the body get the whole body.
            ("bytes=0-,0-", Whole),
            ("bytes=0-5000,4000-", Whole),
        ] {
            assert_eq!(parse(value.as_bytes(), 10_000), expected, "{value}");
        }
        for value in ["bytes=0-", "bytes=0-0", "bytes=-1", "bytes=-0", "bytes=5-"] {
            assert_eq!(parse(value.as_bytes(), 0), Whole, "{value}");
        }
        assert_eq!(parse(b"bytes=0-", u64::MAX), One(0..u64::MAX));
        assert_eq!(
            parse(b"bytes=18446744073709551615-", u64::MAX),
            Unsatisfiable
        );
        let spec = |count: usize| format!("bytes={}", ["0-0"].repeat(count).join(","));
        assert!(matches!(
            parse(spec(RANGES_MAX).as_bytes(), 10_000),
            Many(_)
        ));
        assert_eq!(parse(spec(RANGES_MAX + 1).as_bytes(), 10_000), Whole);
    }

    #[test]
    fn if_range_needs_a_strong_match() {
        // `If-Range` matches only a strong validator (RFC 9110 §13.1.5).
        let stored = map(&[("etag", "\"a\""), ("last-modified", EARLY), ("date", LATE)]);
        let weak = map(&[
            ("etag", "W/\"a\""),
            ("last-modified", EARLY),
            ("date", EARLY),
        ]);
        for (condition, of_stored, of_weak) in [
            ("\"a\"", true, false),
            ("W/\"a\"", false, false),
            ("\"b\"", false, false),
            ("\"a\", \"b\"", false, false),
            (EARLY, true, false),
            ("Sun Nov  6 08:49:37 1994", true, false),
            (LATE, false, false),
            ("*", false, false),
            ("", false, false),
        ] {
            let request = map(&[("if-range", condition), ("range", "bytes=0-0")]);
            assert_eq!(
                if_range_matches(&request, &stored),
                of_stored,
                "{condition}"
            );
            assert_eq!(if_range_matches(&request, &weak), of_weak, "{condition}");
            let expected = if of_stored {
                Ranges::One(0..1)
            } else {
                Ranges::Whole
            };
            assert_eq!(requested(&request, &stored, 9), expected, "{condition}");
        }
        let twice = map(&[("if-range", "\"a\""), ("if-range", "\"a\"")]);
        assert!(!if_range_matches(&twice, &stored));
        let bare = map(&[("range", "bytes=0-0")]);
        assert_eq!(requested(&bare, &HeaderMap::new(), 9), Ranges::One(0..1));
        let two = map(&[("range", "bytes=0-0"), ("range", "bytes=1-1")]);
        assert_eq!(requested(&two, &stored, 9), Ranges::Whole);
        assert_eq!(requested(&HeaderMap::new(), &stored, 9), Ranges::Whole);
    }
}
