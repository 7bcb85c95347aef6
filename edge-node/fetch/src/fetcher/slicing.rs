//! Decides whether a miss is served from [slices](crate::request::slice), or needs a confirmation first.

use std::ops::Range;

use cache::{
    entry::Entry,
    key,
    policy::{validator, version::whole_length},
};
use http::header;
use object::key::Key;

use super::Fetcher;
use crate::request::{
    SiteRequest,
    miss::Miss,
    pieces,
    slice::{AHEAD_MAX, RangeMode, no_slicing_key, slices_of},
};

/// Maximum number of slices that are looked for to judge whether a range is cached.
const CHECKED_SLICES_MAX: usize = 256;

impl Fetcher {
    /// Returns the mode in which slices serve this `miss`; `None` if they do not. They need a URL that is known to be
    /// cacheable, or a slice that is stored here or at a peer.
    pub(crate) fn slicing_mode(&self, request: &SiteRequest, miss: &Miss) -> Option<RangeMode> {
        let mode = miss.range_mode;
        if mode == RangeMode::Unsliced {
            return None;
        }
        if !request.head.headers.contains_key(header::RANGE) {
            return self
                .downloads_in_slices(request)
                .then_some(RangeMode::Large);
        }
        let services = &*self.services;
        let whole = request.object.key;
        let mut inputs = request.slice_inputs(mode);
        inputs.fills_whole = false;
        let pieces = slices_of(inputs, None)?;
        if !services.upstream.peers.holders(whole).is_empty() {
            // The first request fetches the manifest, which shows whether the file is large.
            let length = services.cache.recorded_length(whole);
            let is_part = |length| {
                pieces::sliced(&request.head.headers, Some(length), false)
                    .is_none_or(|wanted| !pieces::is_most(&wanted, length))
            };
            let is_whole = request.single_range() == Some(0..u64::MAX);
            let has_file = miss
                .peer_file
                .as_ref()
                .is_some_and(|file| file.get().is_some());
            return (has_file || !is_whole && length.is_some_and(is_part)).then_some(mode);
        }
        let first = key::slice_key(whole, pieces.start);
        if !request.fills_whole(mode) && mode != RangeMode::Large {
            return (self.is_known_cacheable(request) || self.is_in_cluster(first)).then_some(mode);
        }
        let is_large = match services.cache.version_record(whole) {
            Some(record) => {
                self.is_recorded_as_large(request, &record, first)
                    || pieces.len() <= AHEAD_MAX && services.cache.has_page(first)
            }
            None => request.rules.whole_bytes_max < u64::MAX && self.is_in_cluster(first),
        };
        is_large.then_some(RangeMode::Large)
    }

    /// Checks whether a request without a range is served from slices, because this edge has all of them, or the file
    /// does not fit on the disk.
    fn downloads_in_slices(&self, request: &SiteRequest) -> bool {
        let whole = request.object.key;
        let Some(record) = self.services.cache.version_record(whole) else {
            return false;
        };
        let headers = &record.head.headers;
        let exceeds_disk = self.is_recorded_as_large(request, &record, key::slice_key(whole, 0));
        // A takedown by hash can be checked only on the whole body.
        let is_cached = |length| {
            let pieces = pieces::all(length);
            pieces.len() > 1
                && !request.site.takedowns.has_hashes()
                && self.has_slices(whole, pieces)
        };
        validator::range_condition(headers).is_some()
            && request.first_slice(RangeMode::Large, None).is_some()
            && (exceeds_disk && !request.may_expire()
                || whole_length(headers).is_some_and(is_cached))
    }

    /// Checks whether this edge has the slices of all these `pieces` of the file `whole`, as far as it is worth looking.
    pub(crate) fn has_slices(&self, whole: Key, pieces: Range<u32>) -> bool {
        let step = pieces.len().div_ceil(CHECKED_SLICES_MAX).max(1);
        let cache = &self.services.cache;
        pieces
            .rev()
            .step_by(step)
            .all(|piece| !cache.is_absent(key::slice_key(whole, piece)))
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

    /// Checks whether the cache serves `request` only after a confirmation. Without `share_bodies`, that is so for guests' ranges
    /// of an uncached file which HTTP allows to share after a revalidation.
    pub(crate) fn needs_confirmation(&self, request: &SiteRequest) -> bool {
        let cache = &self.services.cache;
        let is_marked_range = || {
            request.head.headers.contains_key(header::RANGE)
                && cache.is_cacheable(request.confirmed_ranges_marker())
                && !self.is_known_cacheable(request)
                && cache.is_absent(request.object.key)
                && !request.may_expire()
        };
        request.rules.confirmed.is_none() && (request.rules.share_bodies || is_marked_range())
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
