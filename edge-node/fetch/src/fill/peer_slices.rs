//! Slices from peers that hold the whole file. Each is verified against the file's manifest.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex, atomic::Ordering},
};

use bytes::Bytes;
use cache::{
    Filler,
    deliver::range::{self, Ranges},
    entry::{Head, Provenance},
    policy::validator,
};
use cluster::{membership::node::NodeId, object::manifest::PIECE_BYTES};
use http::{StatusCode, header};
use runtime::sync::locked;
use tokio::sync::oneshot;
use upstream::peers::selection::{Candidate, HOLDERS_TRIED_MAX};

use super::{Fetcher, from_nodes::trusted, peer_copy::PeerCopy, slice};
use crate::request::{SiteRequest, peer_file::PeerFile};

/// Holders take turns if their round trips exceed the best one's by at most this much.
const NEAR_MS: f64 = 25.0;

impl SiteRequest {
    /// Checks whether slices of the file with this `head` can serve the request's range.
    pub(super) fn can_use_slices_of(&self, head: &Head, length: u64) -> bool {
        let ranges = range::requested(&self.head.headers, &head.headers, length);
        matches!(ranges, Ranges::One(_) | Ranges::Unsatisfiable)
            && head.status == StatusCode::OK
            && validator::range_condition(&head.headers).is_some()
            && self.first_slice(None).is_some()
            && !self.progress.has_tried_slices.load(Ordering::Relaxed)
    }
}

impl Fetcher {
    /// Makes `copy` the source of the slices for `request`. `whole` is the request that has found it.
    pub(super) async fn use_for_slices(
        &self,
        request: &SiteRequest,
        whole: &SiteRequest,
        mut copy: PeerCopy,
    ) {
        let cache = &self.services.cache;
        let sender = copy.holders[0].id.clone();
        self.audits.add(
            self.audits
                .sample(whole, &copy.head, &sender, Some(&copy.object)),
        );
        // The author has signed the whole file, and no slice of it.
        copy.head = copy
            .head
            .map(|head| head.with_author(&sender, &self.services.me, &copy.object.manifest, None));
        cache.mark_cacheable(whole.object.key);
        let mut record = Head::clone(&copy.head);
        record
            .headers
            .insert(header::CONTENT_LENGTH, copy.object.manifest.length.into());
        cache.adopt_version(whole.object.key, &record).await;

        let mut stream = copy.object.pieces;
        let mut senders = Vec::new();
        let mut arriving = BTreeMap::new();
        for piece in stream.position()..stream.end() {
            let Some(memory) = cache.budget().slices.reserve(PIECE_BYTES as u64) else {
                break;
            };
            let (sender, receiver) = oneshot::channel();
            senders.push(sender);
            arriving.insert(piece, (receiver, memory));
        }
        let _ = request.peer_file().set(PeerFile {
            head: copy.head,
            manifest: Arc::new(copy.object.manifest),
            sender,
            arriving: Mutex::new(arriving),
        });
        tokio::spawn(async move {
            for sender in senders {
                sender.send(stream.next().await?.ok()?).ok()?;
            }
            Some(())
        });
    }

    /// Fills the slice of `piece` from the holders of its whole file. Returns the filler as the error if none could help.
    pub(super) async fn fill_slice_from_peers(
        &self,
        filler: Filler,
        request: &SiteRequest,
        piece: u32,
        holders: &[Candidate],
    ) -> Result<(), Filler> {
        let services = &self.services;
        let mut first = None;
        let mut first_hash = None;
        if request.peer_file().get().is_none() {
            let whole = whole_request(request, slice::bytes_of(piece, u64::MAX), services.now());
            match self.find_peer_copy(&whole, holders).await {
                Ok(Some(mut copy)) if copy.head.status == StatusCode::OK => {
                    let position = copy.object.pieces.position() as usize;
                    first_hash = copy.object.manifest.pieces.get(position).copied();
                    let bytes = copy.object.pieces.next().await.and_then(Result::ok);
                    first = bytes.map(|bytes| (copy.holders[0].id.clone(), bytes));
                    self.use_for_slices(request, &whole, copy).await;
                }
                Ok(_) => return Err(filler),
                Err(error) => {
                    filler.fail(error);
                    return Ok(());
                }
            }
        }
        let Some(file) = request
            .peer_file()
            .get()
            .filter(|file| self.is_current(request, &file.head))
        else {
            return Err(filler);
        };
        // Another slice may have found another version meanwhile.
        let hash = file.manifest.pieces.get(piece as usize);
        let found = match first.filter(|_| first_hash.as_ref() == hash) {
            None if hash.is_some() => self.piece_of(file, request, piece, holders).await,
            first => first,
        };
        let Some((holder, bytes)) = found else {
            return Err(filler);
        };
        let head =
            (file.head.clone()).map(|whole| slice::head_of(whole, piece, file.manifest.length));
        filler
            .share_complete(head, Provenance::Peer(holder), bytes)
            .await;
        // Peers accept no object without a signature.
        services.cache.digest().remove(request.object.key);
        Ok(())
    }

    /// Checks whether a copy that was accepted at the start of a long response may still be stored.
    fn is_current(&self, request: &SiteRequest, head: &Head) -> bool {
        head.freshness.is_fresh(self.services.now())
            && self.is_usable_here(request, head)
            && self.is_unchanged(request, head)
            && self.is_newer(request, &head.headers, head.as_of, "peer")
    }

    async fn piece_of(
        &self,
        file: &PeerFile,
        request: &SiteRequest,
        piece: u32,
        holders: &[Candidate],
    ) -> Option<(NodeId, Bytes)> {
        let arriving = locked(&file.arriving).remove(&piece);
        if let Some((arriving, _memory)) = arriving
            && let Ok(bytes) = arriving.await
        {
            return Some((file.sender.clone(), bytes));
        }
        let services = &self.services;
        let mut holders =
            trusted(holders, services.cache.distrusted(), services.now()).into_owned();
        let near_ms = holders.first()?.round_trip_ms + NEAR_MS;
        let near = holders
            .iter()
            .take_while(|holder| holder.round_trip_ms <= near_ms)
            .count();
        holders[..near].rotate_left((piece as usize).checked_rem(near)?);
        for holder in holders.into_iter().take(HOLDERS_TRIED_MAX) {
            let id = holder.id.clone();
            let mut fetch = services.upstream.transfers.gather(
                request.object_key(),
                &request.head.headers,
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
