//! Pure functions that map byte ranges to the pieces of an object.

use std::ops::Range;

use cache::{
    deliver::range::{self, Ranges},
    policy::validator::single_value,
};
use http::{HeaderMap, header};
use object::manifest::PIECE_BYTES;
use upstream::peers::FIRST_PIECES;

/// Minimum number of pieces for swarm distribution. Smaller objects are forwarded whole to every node: they finish before
/// a swarm would pay off, and their first byte does not wait for a full piece.
pub(crate) const SWARM_PIECES_MIN: u64 = 12;

/// Checks whether a body of `length` bytes is large enough for swarm distribution.
pub(crate) fn is_swarm_sized(length: u64) -> bool {
    length >= SWARM_PIECES_MIN * PIECE_BYTES as u64
}

/// Returns all pieces of a body of `length` bytes.
pub(crate) fn all(length: u64) -> Range<u32> {
    0..number(length.div_ceil(PIECE_BYTES as u64))
}

/// Returns the byte range that `pieces` cover in a body of `length` bytes.
pub(crate) fn bytes_of(pieces: &Range<u32>, length: u64) -> Range<u64> {
    let at = |piece: u32| (u64::from(piece) * PIECE_BYTES as u64).min(length);
    at(pieces.start)..at(pieces.end)
}

/// Returns the pieces to request for a range before the body length is known: the first ones it needs, as many as fit
/// in a peer's first response. Returns `None` if the request has no usable range.
pub(crate) fn initial_pieces(request: &HeaderMap) -> Option<Range<u32>> {
    let wanted = single_value(request, &header::RANGE)?;
    // Parse against the largest possible length, so that a suffix range starts beyond the end of any real body.
    let range = match range::parse(wanted.as_bytes(), u64::MAX) {
        Ranges::One(range) => range,
        Ranges::Many(ranges) => hull(&ranges)?,
        Ranges::Whole | Ranges::Unsatisfiable => return None,
    };
    let pieces = touched(&range);
    // Keep the first piece index below `u32::MAX`, so that the range of pieces is not empty.
    let start = pieces.start.min(u32::MAX - 1);
    let end = pieces.end.min(start.saturating_add(FIRST_PIECES));
    Some(start..end.max(start + 1))
}

/// Returns the pieces that the request needs of a body of `length` bytes with the `stored` headers: those of its range,
/// or all of them if the range starts in the first piece and covers most of the body.
pub(crate) fn pieces(request: &HeaderMap, stored: &HeaderMap, length: u64) -> Range<u32> {
    let all = all(length);
    let wanted = match range::requested(request, stored, length) {
        Ranges::Whole => return all,
        Ranges::One(range) => range,
        Ranges::Many(ranges) => match hull(&ranges) {
            Some(hull) => hull,
            None => return all,
        },
        // A 416 needs only the length, which the first slice has.
        Ranges::Unsatisfiable => 0..1,
    };
    let pieces = touched(&wanted);
    if is_most(&pieces, length) {
        all
    } else {
        pieces.start..pieces.end.min(all.end)
    }
}

/// Checks whether `pieces` are the start of a body of `length` bytes, and more than half of it.
pub(crate) fn is_most(pieces: &Range<u32>, length: u64) -> bool {
    pieces.start == 0 && pieces.len() * 2 > all(length).len()
}

/// Returns the pieces that the request's single range touches in a body of `length` bytes. For a suffix range with
/// unknown length, returns the first piece, which reveals the length. Returns `None` if the request is for several
/// ranges, or for the whole body without `slices_all`.
pub(crate) fn sliced(
    request: &HeaderMap,
    length: Option<u64>,
    slices_all: bool,
) -> Option<Range<u32>> {
    let wanted = single_value(request, &header::RANGE)?;
    let length_max = length.unwrap_or(u64::MAX);
    match range::parse(wanted.as_bytes(), length_max) {
        Ranges::One(range) if range == (0..length_max) && !slices_all => None,
        Ranges::One(range) => {
            let pieces = touched(&range);
            let is_known = pieces.start < u32::MAX - 1;
            Some(if is_known { pieces } else { 0..1 })
        }
        _ => None,
    }
}

/// Returns the pieces that a byte range touches.
pub(crate) fn touched(range: &Range<u64>) -> Range<u32> {
    let piece = PIECE_BYTES as u64;
    number(range.start / piece)..number(range.end.div_ceil(piece))
}

fn hull(ranges: &[Range<u64>]) -> Option<Range<u64>> {
    let start = ranges.iter().map(|range| range.start).min()?;
    let end = ranges.iter().map(|range| range.end).max()?;
    Some(start..end)
}

fn number(pieces: u64) -> u32 {
    u32::try_from(pieces).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = PIECE_BYTES as u64;

    fn request(range: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if !range.is_empty() {
            headers.insert(header::RANGE, range.parse().unwrap());
        }
        headers
    }

    #[test]
    fn a_range_maps_to_the_pieces_that_it_overlaps() {
        let last = u32::MAX - 1..u32::MAX;
        for (range, at_first, of_ten_and_a_half) in [
            ("", None, 0..11),
            ("bytes=0-65535", Some(0..1), 0..1),
            ("bytes=1048575-1048576", Some(0..2), 0..2),
            ("bytes=5242880-5308415", Some(5..6), 5..6),
            ("bytes=2097152-8388607", Some(2..6), 2..8),
            // A range that starts at 0 and covers most of the body fetches all of it.
            ("bytes=0-", Some(0..4), 0..11),
            ("bytes=0-6291456", Some(0..4), 0..11),
            ("bytes=1048576-", Some(1..5), 1..11),
            ("bytes=-65536", Some(last.clone()), 10..11),
            ("bytes=-2097152", Some(last), 8..11),
            ("bytes=99999999-", Some(95..99), 0..1),
            ("bytes=1048576-1048577,3145728-3145729", Some(1..4), 1..4),
            ("bytes=0-1,-1", Some(0..4), 0..11),
            ("pages=0-1", None, 0..11),
        ] {
            let request = request(range);
            let first = initial_pieces(&request);
            assert_eq!(first, at_first, "{range}");
            let length = 10 * MIB + MIB / 2;
            let pieces = pieces(&request, &HeaderMap::new(), length);
            assert_eq!(pieces, of_ten_and_a_half, "{range}");
        }
    }

    #[test]
    fn single_partial_range_is_served_from_slices() {
        for (range, unknown, of_ten) in [
            ("", None, None),
            ("bytes=0-", None, None),
            ("bytes=0-10485759", Some(0..10), None),
            ("bytes=0-1048575", Some(0..1), Some(0..1)),
            ("bytes=1048575-1048576", Some(0..2), Some(0..2)),
            ("bytes=3145728-", Some(3..u32::MAX), Some(3..10)),
            ("bytes=-1", Some(0..1), Some(9..10)),
            ("bytes=-1048577", Some(0..1), Some(8..10)),
            ("bytes=99999999-", Some(95..u32::MAX), None),
            ("bytes=0-1,3-4", None, None),
            ("pages=1-2", None, None),
        ] {
            let request = request(range);
            assert_eq!(sliced(&request, None, false), unknown, "{range}");
            assert_eq!(sliced(&request, Some(10 * MIB), false), of_ten, "{range}");
        }
    }

    #[test]
    fn if_range_mismatch_needs_all_pieces() {
        let mut request = request("bytes=1048576-1048577");
        request.insert(header::IF_RANGE, "\"old\"".parse().unwrap());
        let mut stored = HeaderMap::new();
        stored.insert(header::ETAG, "\"new\"".parse().unwrap());
        assert_eq!(pieces(&request, &stored, 4 * MIB), 0..4);
        stored.insert(header::ETAG, "\"old\"".parse().unwrap());
        assert_eq!(pieces(&request, &stored, 4 * MIB), 1..2);
    }

    proptest! {
        /// The requested range lies within the pieces, and the pieces lie within the body.
        #[test]
        fn pieces_cover_the_requested_range(
            start in 0..40 * MIB,
            more in 0..40 * MIB,
            length in 1..40 * MIB,
        ) {
            let request = request(&format!("bytes={start}-{}", start + more));
            let pieces = pieces(&request, &HeaderMap::new(), length);
            prop_assert!(!pieces.is_empty() && pieces.end <= all(length).end);
            let bytes = bytes_of(&pieces, length);
            if start < length {
                prop_assert!(bytes.start <= start && (start + more + 1).min(length) <= bytes.end);
            }
            prop_assert_eq!(bytes_of(&all(length), length), 0..length);
            let first = initial_pieces(&request).unwrap();
            prop_assert!(!first.is_empty() && first.len() <= FIRST_PIECES as usize);
        }
    }
}
