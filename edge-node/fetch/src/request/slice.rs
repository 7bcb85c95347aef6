//! Requests for slices. A slice is one piece of a large object under its own key; see [`ranges`](crate::ranges).

use std::ops::Range;

use cache::{
    Cache,
    deliver::range,
    entry::{Entry, Head},
    key,
    policy::{
        CacheControl,
        media::MediaFile,
        part::{Extent, Part},
    },
};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use object::{integrity::CONTENT_DIGEST, key::Key};
use upstream::shield::protocol::Slice;

use super::{SiteRequest, pieces};
use crate::services::Services;

/// Maximum number of slices fetched ahead of the client, equal to the pieces in a peer's first response. A
/// long-distance transfer thus moves 4 MiB per round trip, and a client that disconnects wastes no more than that.
pub(crate) const AHEAD_MAX: usize = 4;

/// The way in which a miss of a range is fetched.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RangeMode {
    /// As the site's `range_miss` says.
    ByRule,
    /// In slices, because a playlist lists the range as a segment.
    Listed,
    /// In slices, because the file is too large to be fetched whole. This applies to downloads too.
    Large,
    /// As the site's `range_miss` says, after slices have failed to serve the request.
    Unsliced,
}

/// The parts of a request that determine its slices.
#[derive(Clone, Copy)]
pub struct SliceInputs<'a> {
    /// The method.
    pub method: &'a Method,
    /// The headers.
    pub headers: &'a HeaderMap,
    /// The request's cache directives.
    pub cache_control: &'a CacheControl,
    /// Whether the request is [authorized](SiteRequest::is_authorized).
    pub is_authorized: bool,
    /// The path and query.
    pub target: &'a str,
    /// Whether a miss of a range fetches the whole object.
    pub fills_whole: bool,
    /// Whether the file is known to be [too large](cache::Cache::is_sliced) to be fetched whole for this request.
    pub is_large: bool,
}

/// Returns the slices that serve a miss of this request, as far as they can be determined from `length`, which may be
/// unknown. Returns `None` if the miss is served another way.
pub fn wanted_slices(request: SliceInputs<'_>, length: Option<u64>) -> Option<Range<u32>> {
    slices_of(request, length).filter(|_| !request.fills_whole)
}

/// Returns the slices that a request wants of an object of `length` bytes, if known. Returns `None` if it cannot use
/// slices, for example because it has `Authorization` or `only-if-cached`.
pub(crate) fn slices_of(request: SliceInputs<'_>, length: Option<u64>) -> Option<Range<u32>> {
    let headers = request.headers;
    if request.is_authorized
        || request.cache_control.only_if_cached
        || request.method != Method::GET
    {
        return None;
    }
    if !headers.contains_key(header::RANGE) {
        return (request.is_large).then(|| pieces::all(length.unwrap_or(u64::MAX)));
    }
    // Browsers start a film with `bytes=0-`, and leave when they have enough. Some players read whole segments that way.
    let slices_all = !request.fills_whole
        && !MediaFile::of(request.target).is_some_and(MediaFile::is_read_whole);
    pieces::sliced(headers, length, slices_all)
}

/// Returns `Extent::Whole` if a response is exactly the requested slice, otherwise `Extent::Unknown`, which is not
/// stored. `bytes_max` is the object size limit.
pub(crate) fn extent(
    piece: u32,
    status: StatusCode,
    headers: &HeaderMap,
    bytes_max: u64,
) -> Extent {
    let part = Part::of(headers).filter(|_| status == StatusCode::PARTIAL_CONTENT);
    match part {
        Some(part) if part.range == bytes_of(piece, part.of) && part.of <= bytes_max => {
            Extent::Whole(Some(part.length()))
        }
        _ => Extent::Unknown,
    }
}

/// Returns the byte range of a piece in a body of `length` bytes.
pub(crate) fn bytes_of(piece: u32, length: u64) -> Range<u64> {
    pieces::bytes_of(&(piece..piece.saturating_add(1)), length)
}

/// Converts the `head` of a whole file of `length` bytes to that of a slice.
pub(crate) fn head_of(mut head: Head, piece: u32, length: u64) -> Head {
    head.headers.remove(CONTENT_DIGEST);
    head.length = Some(describe(&mut head.headers, piece, length));
    head.author = None;
    head
}

/// Builds the 206 with a `piece` of a file of `length` bytes, from the `headers` of a longer response.
pub(crate) fn response_of<B>(
    mut headers: HeaderMap,
    piece: u32,
    length: u64,
    body: B,
) -> Response<B> {
    describe(&mut headers, piece, length);
    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    *response.headers_mut() = headers;
    response
}

/// Makes `headers` describe a `piece` of a file of `length` bytes, and returns the length of the piece.
fn describe(headers: &mut HeaderMap, piece: u32, length: u64) -> u64 {
    let bytes = bytes_of(piece, length);
    let piece_length = bytes.end - bytes.start;
    headers.insert(header::CONTENT_LENGTH, piece_length.into());
    headers.insert(header::CONTENT_RANGE, range::content_range(&bytes, length));
    piece_length
}

impl SiteRequest {
    /// Returns the offset of the requested slice in the object, or 0 if the request is for the whole object.
    pub(crate) fn slice_offset(&self) -> u64 {
        let piece = self.object.slice.map_or(0, |slice| slice.piece);
        bytes_of(piece, u64::MAX).start
    }

    /// Returns the `Range` value for the requested slice or object, starting `from` bytes into it.
    pub(crate) fn range_from(&self, from: u64) -> HeaderValue {
        let end = |slice: Slice| bytes_of(slice.piece, u64::MAX).end;
        let end = self.object.slice.map_or(u64::MAX, end);
        range::header_value(&(self.slice_offset() + from..end), u64::MAX)
    }

    /// Checks whether a miss of a range fetches the whole object.
    pub(crate) fn fills_whole(&self, mode: RangeMode) -> bool {
        self.rules.fills_whole() && matches!(mode, RangeMode::ByRule | RangeMode::Unsliced)
    }

    pub(crate) fn slice_inputs(&self, mode: RangeMode) -> SliceInputs<'_> {
        SliceInputs {
            method: &self.head.method,
            headers: &self.head.headers,
            cache_control: &self.cache_control,
            is_authorized: self.is_authorized() && self.rules.confirmed.is_none(),
            target: self.target(),
            fills_whole: self.fills_whole(mode),
            is_large: mode == RangeMode::Large,
        }
    }

    /// Checks whether a file of `length` bytes is too large to be fetched whole for this request.
    pub(crate) fn is_sliced(&self, length: u64, cache: &Cache) -> bool {
        cache.is_sliced(length, &self.head.headers, &self.rules)
    }

    /// Checks whether this request is to be served from slices that come from the origin.
    pub(crate) fn wants_slices(&self, mode: RangeMode, services: &Services) -> bool {
        wanted_slices(self.slice_inputs(mode), None).is_some()
            && services.upstream.peers.holders(self.object.key).is_empty()
    }

    /// Returns the index of the first slice that the request wants, or `None` if it cannot use slices. `stored` is the
    /// cached entry that lacks the range, if any.
    pub(crate) fn first_slice(&self, mode: RangeMode, stored: Option<&Entry>) -> Option<u32> {
        let pieces = slices_of(self.slice_inputs(mode), stored.and_then(Entry::length))?;
        Some(pieces.start)
    }

    /// Returns the request for one slice of this request's object.
    pub(crate) fn for_slice(&self, piece: u32, services: &Services) -> Self {
        self.for_first_slice(piece..piece, services)
    }

    /// Returns the request for the first of `pieces`, whose reader will want the others too.
    pub(crate) fn for_first_slice(&self, pieces: Range<u32>, services: &Services) -> Self {
        let mut request = self.for_whole(services.now());
        request.select_slice(pieces.start, pieces.end, &services.cache);
        request
    }
}

/// Returns the key of the marker that disables slicing for an object: the key of slice `u32::MAX`, which no real body
/// has.
pub(crate) fn no_slicing_key(whole: Key) -> Key {
    key::slice_key(whole, u32::MAX)
}

#[cfg(test)]
mod tests {
    use http::header;

    use super::*;

    #[test]
    fn slice_is_exactly_one_piece() {
        const MAX: u64 = 10 << 20;
        let whole = |length| Extent::Whole(Some(length));
        for (piece, status, content, expected) in [
            (0, 206, "bytes 0-1048575/3000000", whole(1 << 20)),
            (2, 206, "bytes 2097152-2999999/3000000", whole(902_848)),
            // The whole object fits in this slice.
            (0, 206, "bytes 0-9/10", whole(10)),
            (0, 206, "bytes 0-1048574/3000000", Extent::Unknown),
            (1, 206, "bytes 0-1048575/3000000", Extent::Unknown),
            (0, 206, "bytes 0-2097151/3000000", Extent::Unknown),
            (0, 206, "bytes 0-1048575/*", Extent::Unknown),
            (0, 206, "bytes 0-1048575/10485761", Extent::Unknown),
            (0, 200, "bytes 0-1048575/3000000", Extent::Unknown),
            (0, 206, "", Extent::Unknown),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_RANGE, content.parse().unwrap());
            let status = StatusCode::from_u16(status).unwrap();
            let extent = extent(piece, status, &headers, MAX);
            assert_eq!(extent, expected, "{status} {content}");
        }
    }
}
