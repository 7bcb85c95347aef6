//! Slices from peers that hold the whole file. Each is verified against the file's manifest.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use cache::{
    deliver::range::{self, Ranges},
    entry::{Head, Provenance},
    memory::budget::Share,
    policy::validator,
};
use http::{StatusCode, header};
use membership::node::NodeId;
use object::manifest::{PIECE_BYTES, PieceHash};
use runtime::{request_error::ServeError, sync::locked};
use tokio::sync::oneshot;
use upstream::peers::{
    PieceStream,
    selection::{Candidate, HOLDERS_TRIED_MAX},
};

use super::{
    End, Fill,
    peer_copy::PeerCopy,
    store::{Object, ObjectBody},
};
use crate::{
    fetcher::from_nodes::trusted,
    request::{
        SiteRequest,
        peer_file::{ArrivingPieces, PeerFile},
        slice::{self, RangeMode},
    },
};

/// Holders take turns if their round trips exceed the best one's by at most this much.
const NEAR_MS: f64 = 25.0;

/// The piece that a holder has sent with the manifest.
struct FirstPiece {
    holder: NodeId,
    hash: PieceHash,
    bytes: Bytes,
}

impl Fill {
    /// Checks whether slices of the file with this `head` can serve the request's range.
    pub(super) fn can_use_slices_of(&self, head: &Head, length: u64) -> bool {
        let mode = self.miss.range_mode;
        let ranges = range::requested(&self.request.head.headers, &head.headers, length);
        matches!(ranges, Ranges::One(_) | Ranges::Unsatisfiable)
            && head.status == StatusCode::OK
            && validator::range_condition(&head.headers).is_some()
            && self.request.first_slice(mode, None).is_some()
            && mode != RangeMode::Unsliced
            && self.miss.peer_file.is_some()
    }

    pub(super) fn peer_file(&self) -> Option<&PeerFile> {
        self.miss.peer_file.as_ref()?.get()
    }

    /// Makes `copy` the source of the leader's slices. `whole` is the request that has found it.
    pub(super) async fn use_for_slices(&self, whole: &SiteRequest, mut copy: PeerCopy) {
        let Some(peer_file) = &self.miss.peer_file else {
            return;
        };
        let cache = &self.fetcher.services.cache;
        let sender = copy.holders[0].id.clone();
        let audits = &self.fetcher.audits;
        audits.add(audits.sample(whole, &copy.head, &sender, Some(&copy.object)));
        // The author has signed the whole file, and no slice of it.
        copy.head = copy.head.map(|head| {
            head.with_author(
                &sender,
                &self.fetcher.services.me,
                &copy.object.manifest,
                None,
            )
        });
        cache.mark_cacheable(whole.object.key);
        let mut record = Head::clone(&copy.head);
        record
            .headers
            .insert(header::CONTENT_LENGTH, copy.object.manifest.length.into());
        cache.adopt_version(whole.object.key, &record).await;

        let _ = peer_file.set(PeerFile {
            head: copy.head,
            manifest: Arc::new(copy.object.manifest),
            sender,
            arriving: Mutex::new(read_ahead(copy.object.pieces, &cache.budget().slices)),
        });
    }

    /// Requests the slice of `piece` from the holders of its whole file. Returns `None` if none can help.
    ///
    /// # Errors
    ///
    /// Fails if the file is taken down.
    pub(super) async fn slice_from_holders(
        &mut self,
        piece: u32,
        holders: &[Candidate],
    ) -> Result<Option<End>, ServeError> {
        let first = match self.peer_file() {
            Some(_) => None,
            None => self.find_peer_file(piece, holders).await?,
        };
        let Some(file) = self.peer_file().filter(|file| self.is_current(&file.head)) else {
            return Ok(None);
        };
        let Some(hash) = file.manifest.pieces.get(piece as usize) else {
            return Ok(None);
        };
        // The fill of another slice may have found another version meanwhile.
        let found = match first.filter(|first| first.hash == *hash) {
            Some(first) => Some((first.holder, first.bytes)),
            None => self.piece_of(file, piece, holders).await,
        };
        Ok(found.map(|(holder, bytes)| {
            let length = file.manifest.length;
            let head = (file.head.clone()).map(|whole| slice::head_of(whole, piece, length));
            let body = ObjectBody::UnsignedSlice(bytes);
            End::Store(Object::new(head, Provenance::Peer(holder), body))
        }))
    }

    /// Looks for a copy of the whole file, and makes it the source of slices. Returns `piece` if that came with it.
    async fn find_peer_file(
        &mut self,
        piece: u32,
        holders: &[Candidate],
    ) -> Result<Option<FirstPiece>, ServeError> {
        let bytes = slice::bytes_of(piece, u64::MAX);
        let whole = whole_request(&self.request, bytes, self.fetcher.services.now());
        let copy = self.find_peer_copy(&whole, holders).await?;
        let Some(mut copy) = copy.filter(|copy| copy.head.status == StatusCode::OK) else {
            return Ok(None);
        };
        let position = copy.object.pieces.position() as usize;
        let hash = copy.object.manifest.pieces.get(position).copied();
        let bytes = copy.object.pieces.next().await.and_then(Result::ok);
        let holder = copy.holders[0].id.clone();
        self.use_for_slices(&whole, copy).await;
        Ok(hash.zip(bytes).map(|(hash, bytes)| FirstPiece {
            holder,
            hash,
            bytes,
        }))
    }

    /// Checks whether a copy that was accepted at the start of a long response may still be stored.
    fn is_current(&self, head: &Head) -> bool {
        let request = &self.request;
        head.freshness.is_fresh(self.fetcher.services.now())
            && self.fetcher.is_usable_here(request, head)
            && self.fetcher.is_unchanged(request, head)
            && self
                .fetcher
                .is_newer(request, &head.headers, head.as_of, "peer")
    }

    /// Returns a piece and its sender: one that is already arriving, or else from a holder.
    async fn piece_of(
        &self,
        file: &PeerFile,
        piece: u32,
        holders: &[Candidate],
    ) -> Option<(NodeId, Bytes)> {
        let arriving = locked(&file.arriving).remove(&piece);
        if let Some((arriving, _memory)) = arriving
            && let Ok(bytes) = arriving.await
        {
            return Some((file.sender.clone(), bytes));
        }
        let services = &self.fetcher.services;
        let holders = trusted(holders, services.cache.distrusted(), services.now());
        for holder in in_turn(piece, holders.into_owned()) {
            let id = holder.id.clone();
            let mut fetch = services.upstream.transfers.gather(
                self.request.object_key(),
                &self.request.head.headers,
                file.manifest.clone(),
                piece..piece + 1,
                None,
                vec![holder],
            );
            if let Some(Ok(bytes)) = fetch.next().await {
                return Some((id, bytes));
            }
        }
        None
    }
}

/// Receives the pieces of `stream` in the background, as many as `budget` has memory for.
fn read_ahead(mut stream: PieceStream, budget: &Share) -> ArrivingPieces {
    let mut senders = Vec::new();
    let mut arriving = ArrivingPieces::new();
    for piece in stream.position()..stream.end() {
        let Some(memory) = budget.reserve(PIECE_BYTES as u64) else {
            break;
        };
        let (sender, receiver) = oneshot::channel();
        senders.push(sender);
        arriving.insert(piece, (receiver, memory));
    }
    tokio::spawn(async move {
        for sender in senders {
            sender.send(stream.next().await?.ok()?).ok()?;
        }
        Some(())
    });
    arriving
}

/// Returns the holders to try for `piece`. The nearest ones take turns at being the first.
fn in_turn(piece: u32, mut holders: Vec<Candidate>) -> Vec<Candidate> {
    let near_ms = holders.first().map_or(0.0, |best| best.round_trip_ms) + NEAR_MS;
    let near = holders
        .iter()
        .take_while(|holder| holder.round_trip_ms <= near_ms)
        .count();
    holders[..near].rotate_left(piece as usize % near.max(1));
    holders.truncate(HOLDERS_TRIED_MAX);
    holders
}

/// Returns the request for these `bytes` of the file that `slice` belongs to.
fn whole_request(slice: &SiteRequest, bytes: Range<u64>, now_ms: u64) -> SiteRequest {
    let mut whole = slice.for_whole(now_ms);
    whole.object.key = slice.object_key();
    whole.object.slice = None;
    whole
        .head
        .headers
        .insert(header::RANGE, range::header_value(&bytes, u64::MAX));
    whole
}
