//! Requests for slices. A slice is one piece of a large object under its own key; see [`ranges`](crate::ranges).

use std::ops::Range;
use std::sync::atomic::Ordering;

use cache::{
    Cache,
    deliver::range,
    entry::{Entry, Head},
    key,
    policy::{
        CacheControl,
        media::MediaFile,
        part::{Extent, Part},
        validator,
        version::whole_length,
    },
};
use cluster::object::{integrity::CONTENT_DIGEST, key::Key};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use state::Services;
use upstream::shield::protocol::Slice;

use super::{Fetcher, pieces};
use crate::request::SiteRequest;

/// Maximum number of slices fetched ahead of the client, equal to the pieces in a peer's first response. A
/// long-distance transfer thus moves 4 MiB per round trip, and a client that disconnects wastes no more than that.
pub(crate) const AHEAD_MAX: usize = 4;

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
    let bytes = bytes_of(piece, length);
    head.headers.remove(CONTENT_DIGEST);
    head.headers
        .insert(header::CONTENT_LENGTH, (bytes.end - bytes.start).into());
    head.headers
        .insert(header::CONTENT_RANGE, range::content_range(&bytes, length));
    head.length = Some(bytes.end - bytes.start);
    head.author = None;
    head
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

    pub(crate) fn slice_inputs(&self) -> SliceInputs<'_> {
        SliceInputs {
            method: &self.head.method,
            headers: &self.head.headers,
            cache_control: &self.cache_control,
            is_authorized: self.is_authorized() && self.rules.confirmed.is_none(),
            target: self.target(),
            fills_whole: self.fills_whole(),
            is_large: self.progress.is_large.load(Ordering::Relaxed),
        }
    }

    /// Checks whether a file of `length` bytes is too large to be fetched whole for this request.
    pub(crate) fn is_sliced(&self, length: u64, cache: &Cache) -> bool {
        cache.is_sliced(length, &self.head.headers, &self.rules)
    }

    /// Checks whether this request is to be served from slices that come from the origin.
    pub(crate) fn wants_slices(&self, services: &Services) -> bool {
        wanted_slices(self.slice_inputs(), None).is_some()
            && services.upstream.peers.holders(self.object.key).is_empty()
    }

    /// Returns the index of the first slice that the request wants, or `None` if it cannot use slices. `stored` is the
    /// cached entry that lacks the range, if any.
    pub fn first_slice(&self, stored: Option<&Entry>) -> Option<u32> {
        let pieces = slices_of(self.slice_inputs(), stored.and_then(Entry::length))?;
        Some(pieces.start)
    }

    /// Returns the request for one slice of this request's object.
    pub(crate) fn for_slice(&self, piece: u32, services: &Services) -> Self {
        let mut request = self.for_whole(services.now());
        request.select_slice(piece, &services.cache);
        request.progress.peer_file = self.peer_file().clone().into();
        request
    }
}

/// Returns the key of the marker that disables slicing for an object: the key of slice `u32::MAX`, which no real body
/// has.
pub(super) fn no_slicing_key(whole: Key) -> Key {
    key::slice_key(whole, u32::MAX)
}

impl Fetcher {
    /// Checks whether a miss of this request is served from slices. That needs a URL that is known to be cacheable, or
    /// a slice that is stored here or at a peer.
    pub(crate) fn prefers_slices(&self, request: &SiteRequest) -> bool {
        if !request.head.headers.contains_key(header::RANGE) {
            return self.downloads_in_slices(request);
        }
        let services = &*self.services;
        let whole = request.object.key;
        let mut inputs = request.slice_inputs();
        inputs.fills_whole = false;
        let Some(pieces) = slices_of(inputs, None) else {
            return false;
        };
        if !services.upstream.peers.holders(whole).is_empty() {
            // The first request fetches the manifest, which shows whether the file is large.
            let length = services.cache.recorded_length(whole);
            let is_part = |length| {
                pieces::sliced(&request.head.headers, Some(length), false)
                    .is_none_or(|wanted| !pieces::is_most(&wanted, length))
            };
            let is_whole = request.single_range() == Some(0..u64::MAX);
            return request.peer_file().get().is_some() || !is_whole && length.is_some_and(is_part);
        }
        let first = key::slice_key(whole, pieces.start);
        if !request.fills_whole() && !request.progress.is_large.load(Ordering::Relaxed) {
            return self.is_known_cacheable(request) || self.is_in_cluster(first);
        }
        let is_large = match services.cache.version_record(whole) {
            Some(record) => {
                self.is_recorded_as_large(request, &record, first)
                    || pieces.len() <= AHEAD_MAX && services.cache.has_page(first)
            }
            None => request.rules.whole_bytes_max < u64::MAX && self.is_in_cluster(first),
        };
        request.progress.is_large.store(is_large, Ordering::Relaxed);
        is_large
    }

    /// Checks whether a request without a range is served from slices, because the file does not fit on the disk.
    fn downloads_in_slices(&self, request: &SiteRequest) -> bool {
        let whole = request.object.key;
        let Some(record) = self.services.cache.version_record(whole) else {
            return false;
        };
        let is_large = self.is_recorded_as_large(request, &record, key::slice_key(whole, 0))
            && validator::range_condition(&record.head.headers).is_some()
            && !request.may_expire();
        request.progress.is_large.store(is_large, Ordering::Relaxed);
        request.first_slice(None).is_some()
    }

    /// Checks whether the file with this version `record` is too large to be fetched whole for `request`, and its slice
    /// `first` may be requested.
    fn is_recorded_as_large(&self, request: &SiteRequest, record: &Entry, first: Key) -> bool {
        if request.is_hit(record, self.services.now()) {
            self.record_cacheable(request, record);
        }
        whole_length(&record.head.headers)
            .is_some_and(|length| request.is_sliced(length, &self.services.cache))
            && (self.is_known_cacheable(request) || self.is_in_cluster(first))
    }

    /// Checks whether this edge or a peer has the slice with this key.
    fn is_in_cluster(&self, slice: Key) -> bool {
        self.services.cache.has_page(slice) || self.services.upstream.peers.is_listed(slice)
    }

    /// Checks whether the request is for a slice of an object for which slicing is currently disabled.
    pub(crate) fn is_slicing_disabled(&self, request: &SiteRequest) -> bool {
        let cache = &self.services.cache;
        let slice = request.object.slice;
        slice.is_some_and(|slice| cache.is_hit_for_pass(no_slicing_key(slice.whole)))
    }

    /// Disables slicing of `whole` for a while, because the origin does not send shareable slices of it.
    pub(crate) fn disable_slicing(&self, whole: Key) {
        let cache = &self.services.cache;
        cache.start_hit_for_pass(no_slicing_key(whole));
    }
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
