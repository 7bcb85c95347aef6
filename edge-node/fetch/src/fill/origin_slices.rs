//! The origin step of a slice's fill. One origin request fetches a [run](crate::fetcher::runs) of missing slices, and one
//! 304 renews all slices of a file.

use std::ops::Range;

use bytes::Bytes;
use cache::{
    FillOutcome, PurgeCheck as _, Validity,
    deliver::{conditional, range},
    entry::{Entry, Head},
    key,
    memory::transfers::{Transfer, TransferKind, TransferMemory, UPSTREAM_BYTES},
    policy::{self, CacheControl, part::Part, validator},
};
use http::{HeaderMap, Method, Response, StatusCode, header};
use object::{integrity::CONTENT_DIGEST, manifest::PIECE_BYTES};
use runtime::request_error::ServeError;
use upstream::{origin::OriginBody, shield::protocol::Slice};

use super::Fill;
use crate::{
    fetcher::{
        origin_request::{Path, UpstreamResponse},
        runs::{Handover, Turn},
    },
    request::{
        pieces,
        slice::{self, bytes_of},
    },
    services::Moment,
};

/// The number of pieces ahead in which a run looks for its end.
const HORIZON_PIECES: usize = 1_024;
/// The memory of a run between two fills: its connection, and the last piece.
const RUN_BYTES: u64 = UPSTREAM_BYTES + PIECE_BYTES as u64;

impl Fill {
    /// Returns the origin's response for the missing `slice`: from a run that has reached it, or else from a new one.
    pub(super) async fn fetch_slice(
        &self,
        slice: Slice,
    ) -> Result<Box<UpstreamResponse>, ServeError> {
        let runs = &self.fetcher.runs;
        let Some((offer, next)) = runs.join(slice.whole, slice.piece, &self.filler).await else {
            let pieces = slice.piece..self.run_end(slice);
            let memory = self.admit_run();
            let next = memory
                .and_then(|memory| runs.begin(slice.whole, pieces.clone(), &self.filler, memory));
            return self.start_run(pieces, next).await;
        };
        if let FillOutcome::Shared(before) = offer.before.outcome().await
            && !offer.turn.is_over()
            && self.would_hit(&before, &CacheControl::default())
            && let Some(Part { of, .. }) = Part::of(&before.head.headers)
        {
            let head = &before.head;
            let message = piece_of(
                HeaderMap::clone(&head.headers),
                slice.piece,
                of,
                offer.turn,
                next,
            );
            return Ok(Box::new(UpstreamResponse::new(message, moment_of(head))));
        }
        // This closes the response of the run that cannot be continued.
        drop(offer.turn);
        self.start_run(slice.piece..offer.end, next).await
    }

    /// Returns the memory for a run, unless that or the origin's slots are in demand. A run keeps its slot between fills.
    fn admit_run(&self) -> Option<TransferMemory> {
        let origins = &self.fetcher.services.upstream.origins;
        origins.acquire_spare_slot(self.request.site())?;
        let transfer = Transfer::new(TransferKind::Cold, RUN_BYTES);
        self.fetcher.admission.transfers.try_admit(transfer)
    }

    /// Returns the end of the wanted pieces from `slice` on that no edge has.
    fn run_end(&self, slice: Slice) -> u32 {
        let services = &self.fetcher.services;
        let record = services.cache.version_record(slice.whole);
        if record.is_some_and(|record| record.head.headers.contains_key(CONTENT_DIGEST)) {
            return slice.piece;
        }
        let is_present = |piece: &u32| {
            let key = key::slice_key(slice.whole, *piece);
            !services.cache.is_absent(key) || services.upstream.peers.is_listed(key)
        };
        let following = slice.piece.saturating_add(1)..slice.wanted_end;
        (following.take(HORIZON_PIECES).find(is_present)).unwrap_or(slice.wanted_end)
    }

    /// Requests `pieces` from the origin, and returns the response for the first of them. Without `next`, only that one
    /// is requested.
    async fn start_run(
        &self,
        pieces: Range<u32>,
        next: Option<Handover>,
    ) -> Result<Box<UpstreamResponse>, ServeError> {
        let single = pieces.start..pieces.start.saturating_add(1);
        let pieces = if next.is_some() {
            pieces
        } else {
            single.clone()
        };
        let mut response = self.request_pieces(&pieces).await?;
        // The origin may limit the connections of a client.
        if policy::is_error(response.status()) && self.fetcher.runs.close_idle() {
            response = self.request_pieces(&pieces).await?;
        }
        let is_run = |part: &Part| {
            let first = bytes_of(pieces.start, part.of);
            response.status() == StatusCode::PARTIAL_CONTENT
                && part.range.start == first.start
                && part.range.end > first.end
        };
        let Some(part) = Part::of(response.headers()).filter(|part| next.is_some() && is_run(part))
        else {
            return Ok(response);
        };
        // The digest of the run could be verified only at its end.
        if response.headers().contains_key(CONTENT_DIGEST) {
            drop((response, next));
            return self.request_pieces(&single).await;
        }
        let (head, body) = response.message.into_parts();
        response.message = piece_of(head.headers, pieces.start, part.of, Turn::first(body), next);
        Ok(response)
    }

    async fn request_pieces(
        &self,
        pieces: &Range<u32>,
    ) -> Result<Box<UpstreamResponse>, ServeError> {
        let fetcher = &self.fetcher;
        let request = &self.request;
        let mut bytes = pieces::bytes_of(pieces, u64::MAX);
        if pieces.end == u32::MAX {
            bytes.end = u64::MAX;
        }
        let mut headers = fetcher.origin_headers(request, fetcher.fill_headers(request));
        headers.insert(header::RANGE, range::header_value(&bytes, u64::MAX));
        self.send(Method::GET, headers, Path::Direct).await
    }

    /// Returns the origin's 304 for another slice of the same file, if it also holds for the `stale` one.
    pub(super) fn earlier_renewal(&self, stale: &Entry) -> Option<Box<UpstreamResponse>> {
        let services = &self.fetcher.services;
        let record = (services.cache).version_record(self.request.object.slice?.whole)?;
        let head = &record.head;
        let applies = head.fetched_by == services.me
            && head.fetched_at > stale.head.fetched_at
            && head.selected_by == stale.head.selected_by
            && validator::same_strong_validator(&head.headers, &stale.head.headers)
            && self.request.validity(&record) == Validity::Good
            && self.would_hit(&record, &self.request.cache_control);
        applies.then(|| {
            let mut message = Response::new(OriginBody::from_node(Bytes::new()));
            *message.status_mut() = StatusCode::NOT_MODIFIED;
            *message.headers_mut() = conditional::not_modified_headers(&head.headers);
            Box::new(UpstreamResponse::new(message, moment_of(head)))
        })
    }

    /// Checks whether `entry`, which is of the same file, would be a hit for the leader with these directives.
    fn would_hit(&self, entry: &Entry, cache_control: &CacheControl) -> bool {
        let services = &self.fetcher.services;
        let decision = (self.request).decide_joined(entry, cache_control, services.now());
        decision.fresh().is_some()
            && !self.request.url().is_outdated(&services.cache, entry)
            && !services
                .cache
                .is_superseded(self.request.object_key(), &entry.head)
    }
}

/// Builds the 206 for a `piece` of a file of `length` bytes, which a run with these `headers` has at its `turn`.
fn piece_of(
    headers: HeaderMap,
    piece: u32,
    length: u64,
    turn: Turn,
    next: Option<Handover>,
) -> Response<OriginBody> {
    let bytes = bytes_of(piece, length);
    let body = turn.read(bytes.end - bytes.start, next);
    slice::response_of(headers, piece, length, body)
}

fn moment_of(head: &Head) -> Moment {
    Moment {
        ms: head.fetched_at,
        as_of: head.as_of,
    }
}
