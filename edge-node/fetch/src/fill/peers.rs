//! Fills from peers that hold an object: all of it, or the pieces that a range needs. Each piece is verified against
//! the manifest before a client gets it. A piece that no peer can send comes from the origin.

use std::{ops::Range, time::Duration};

use cache::{
    BodyWriter, Filler, Validity,
    entry::{self, Head, Provenance},
    sharing::{self, Admitted, Occasion},
};
use cluster::{
    membership::node::NodeId,
    object::{
        integrity::Check,
        manifest::{Manifest, PIECE_BYTES},
    },
    purge::Position,
    timeouts,
};
use http::Method;
use runtime::request_error::{Kind, ServeError};
use tokio::time::timeout;
use tracing::debug;
use upstream::{
    peers::{
        FIRST_PIECES, NO_PIECES, PeerError, PeerObject, PieceStream,
        digest_accuracy::FalseClaim,
        selection::{Candidate, HOLDERS_TRIED_BY_SHIELD_MAX, HOLDERS_TRIED_MAX},
    },
    shield::{protocol, route::Level},
};

use super::{
    Fetcher,
    from_nodes::{headers_with_age, trusted},
    peer_copy::{PeerCopy, WITNESS_QUERIES_MAX},
    pieces,
    resumable_fill::RESUME_LEVEL,
    version::strong_etag,
};
use crate::request::SiteRequest;

impl Fetcher {
    /// Fills from the holders, best first. Returns the filler as the error if none could help. For a range request,
    /// only the pieces of that range are stored, as slices.
    pub(crate) async fn fill_from_peers(
        &self,
        mut filler: Filler,
        request: &SiteRequest,
        candidates: &[Candidate],
    ) -> Result<(), Filler> {
        let mut copy = match self.find_peer_copy(request, candidates).await {
            Ok(Some(copy)) => copy,
            Ok(None) => return Err(filler),
            Err(error) => {
                filler.fail(error);
                return Ok(());
            }
        };
        let length = copy.object.manifest.length;
        if copy.pieces != pieces::all(length) {
            let is_large = request.is_sliced(length, &self.services.cache);
            // A takedown by hash can be checked only on the whole body.
            if request.can_use_slices_of(&copy.head, length)
                && (is_large || !request.site.takedowns.has_hashes())
            {
                self.use_for_slices(request, request, copy).await;
                filler.retry_lookups();
                return Ok(());
            }
            if is_large {
                return Err(filler);
            }
            copy.pieces = pieces::all(length);
        }
        let from = Provenance::Peer(copy.holders[0].id.clone());
        let mut small = None;
        if copy.pieces.len() == 1
            && let Some(Ok(bytes)) = copy.object.pieces.next().await
        {
            // Check the digest before any client gets the body, so that the next source can still send the right one.
            if let Some(check) = Check::of(&copy.head.headers) {
                let matches = self.matches_digest(request, &copy.head, &from, check, &bytes);
                if !matches.await {
                    filler.supersede(self.services.now()).await;
                    return Err(filler);
                }
            }
            small = Some(bytes);
        }
        let manifest = &copy.object.manifest;
        if copy.holders.len() == 1 && self.should_swarm(&copy.head, manifest, &copy.pieces) {
            filler.set_body_reach(RESUME_LEVEL as u8);
        }
        let audits = &self.audits;
        let holder = &copy.holders[0].id;
        let to_audit = audits.sample(request, &copy.head, holder, Some(&copy.object));
        if let Some(bytes) = small {
            filler.share_complete(copy.head, from, bytes).await;
            audits.add(to_audit);
            return Ok(());
        }
        let is_duplicate =
            self.duplicates
                .skips(&self.services, request, &filler, &copy.head, holder);
        let mut writing = filler.share(copy.head, from);
        if is_duplicate {
            writing.stop_storing();
        }
        writing.use_memory_of_source();
        writing.start_digest_check();
        let filling =
            self.fill_from_pieces(writing, request, copy.object, copy.holders, copy.pieces);
        Box::pin(filling).await;
        audits.add(to_audit);
        Ok(())
    }

    /// Returns the first copy among `candidates` that can serve this request. If [witnesses](super::peer_copy) are
    /// required, two nodes must have fetched it.
    ///
    /// # Errors
    ///
    /// Fails if the object is taken down.
    pub(crate) async fn find_peer_copy(
        &self,
        request: &SiteRequest,
        candidates: &[Candidate],
    ) -> Result<Option<PeerCopy>, ServeError> {
        let Ok(headers) =
            protocol::request_headers(request.anonymous_request(&request.head.headers))
        else {
            return Ok(None);
        };
        let distrust = self.services.cache.distrusted();
        let trusted = trusted(candidates, distrust, self.services.now());
        let candidates = &*trusted;
        let upstream = &self.services.upstream;
        let queries_max = candidates.len().min(self.queries_max(request));
        let range = (request.requester.level == Level::Client
            && request.head.method == Method::GET)
            .then(|| pieces::initial_pieces(&request.head.headers))
            .flatten();
        let first = range.clone().unwrap_or(0..FIRST_PIECES);
        let purge_position = self.services.purges.as_of();
        let mut tried = 0;
        let mut copies = Vec::new();
        let mut copy = None;
        while tried < queries_max && copy.is_none() {
            let remaining = &candidates[tried..queries_max];
            // Request body pieces only until one holder is sending them; further holders send just their manifest.
            let wanted = if copies.is_empty() {
                first.clone()
            } else {
                NO_PIECES
            };
            // Boxed to keep the future small for the majority of fills, which query no peer.
            let pending =
                upstream
                    .peers
                    .fetch_hedged(remaining, request.object.key, &headers, wanted);
            let result = Box::pin(pending).await;
            let responder = &remaining[result.candidate_index];
            tried += result.tried;
            let object = match result.result {
                Ok(object) => object,
                Err(PeerError::TakenDown) => {
                    let detail = format!("taken down according to peer {}", responder.id);
                    return Err(ServeError::new(Kind::Blocked, detail));
                }
                Err(error) => {
                    debug!(peer = %responder.id, %error, "peer request failed");
                    continue;
                }
            };
            let position = purge_position;
            let is_range = range.is_some();
            let checking =
                self.check_peer_copy(request, responder, candidates, object, position, is_range);
            copy = Box::pin(checking).await?;
            if upstream.two_witnesses {
                copy = copy.and_then(|copy| self.add_witness(&mut copies, copy));
            }
        }
        request.reject_copies(&copies);
        Ok(copy)
    }

    /// Returns the maximum number of holders to query for `request`.
    fn queries_max(&self, request: &SiteRequest) -> usize {
        match request.requester.level {
            _ if self.services.upstream.two_witnesses => WITNESS_QUERIES_MAX,
            Level::Client => HOLDERS_TRIED_MAX,
            _ => HOLDERS_TRIED_BY_SHIELD_MAX,
        }
    }

    /// Returns the `object` of `holder` if it can serve this request, which may be for a range. `purge_position` is
    /// this node's position in the purge log before it queried the holder.
    ///
    /// # Errors
    ///
    /// Fails if the object is taken down.
    async fn check_peer_copy(
        &self,
        request: &SiteRequest,
        holder: &Candidate,
        candidates: &[Candidate],
        mut object: PeerObject,
        purge_position: Position,
        may_be_range: bool,
    ) -> Result<Option<PeerCopy>, ServeError> {
        let takedowns = &self.takedowns;
        takedowns.check_manifest(request, &object.manifest)?;
        let Some(head) = self.usable_head(request, &holder.id, &object) else {
            debug!(peer = %holder.id, "peer's object cannot serve this request");
            return Ok(None);
        };
        // Clone the object's author, because a later audit needs it too.
        let author = object.author.clone();
        let head = head.map(|head| {
            head.clamp_dates(purge_position, self.services.now())
                .with_author(&holder.id, &self.services.me, &object.manifest, author)
        });
        let length = object.manifest.length;
        let pieces = if may_be_range {
            pieces::pieces(&request.head.headers, &head.headers, length)
        } else {
            pieces::all(length)
        };
        let memory = if length > PIECE_BYTES as u64 {
            let bytes = pieces.len().min(FIRST_PIECES as usize) * PIECE_BYTES;
            self.services
                .cache
                .budget()
                .fills
                .admit(bytes as u64, async {})
                .await
        } else {
            None
        };
        let wait_max = timeouts::FIRST_PIECE.get();
        if let Err(error) = verify_first_piece(&mut object.pieces, &pieces, wait_max).await {
            debug!(peer = %holder.id, %error, "cannot verify peer's object against its manifest");
            return Ok(None);
        }
        let others = candidates.iter().filter(|other| other.id != holder.id);
        Ok(Some(PeerCopy {
            holders: [holder].into_iter().chain(others).cloned().collect(),
            object,
            head,
            pieces,
            _memory: memory,
        }))
    }

    /// Returns the `Head` of the object from `peer`, if that object may serve this request.
    fn usable_head(
        &self,
        request: &SiteRequest,
        peer: &NodeId,
        object: &PeerObject,
    ) -> Option<Admitted<Head>> {
        let now_ms = self.services.clock.unix_ms();
        let facts = request.facts().for_copy();
        let rules = &*request.rules;
        let distrust = self.services.cache.distrusted();
        let (headers, then_ms) = headers_with_age(&object.manifest, object.age, now_ms);
        let status = entry::status_of(&object.manifest);
        let admitted = sharing::admit(&facts, status, &headers, rules, then_ms).ok()?;
        let head = admitted
            .map(|freshness| Head::from_manifest(&object.manifest, headers, freshness, then_ms));
        // Purges are checked below, by the position that the peer reports.
        sharing::decide(
            &request.recipient(),
            &head,
            Validity::Good,
            Occasion::Lookup,
            now_ms,
        )
        .fresh()?;
        let fits = self.is_usable_here(request, &head)
            && self.is_unchanged(request, &head)
            && !distrust.has_signed(&head.fetched_by, object.author.as_ref(), now_ms);
        if !fits {
            return None;
        }
        let is_newer = self.is_newer(request, &head.headers, head.as_of, "peer");
        if !is_newer {
            let peers = &self.services.upstream.peers;
            peers.record_false_claim(peer, FalseClaim::Purged);
        }
        is_newer.then_some(head)
    }

    /// Writes the `wanted` pieces from peers, after verifying them. The first of `holders`, which is already sending
    /// `object`, is tried first. If no holder is left, the rest comes from the origin or from a node that has it by
    /// then.
    async fn fill_from_pieces(
        &self,
        mut writing: BodyWriter,
        request: &SiteRequest,
        object: PeerObject,
        holders: Vec<Candidate>,
        wanted: Range<u32>,
    ) {
        let manifest = object.manifest;
        let mut in_progress = stream_in_progress(object.pieces, &wanted);
        if wanted.len() == 1
            && let Some(pieces) = &mut in_progress
            && let Some(Ok(bytes)) = pieces.next().await
        {
            // A single piece arrives with the first response and needs no task.
            return writing.commit_with(bytes).await;
        }
        if let (Some(started), [holder]) = (&mut in_progress, &holders[..])
            && self.should_swarm(&writing.entry().head, &manifest, &wanted)
        {
            // Read just one piece here, and have the holder distribute the rest in a swarm. It would otherwise send the
            // first pieces to every requesting node separately.
            if let Some(Ok(bytes)) = started.next().await {
                writing.count_peer_bytes(bytes.len() as u64);
                if let Err(error) = writing.write(bytes).await {
                    return writing.fail(error);
                }
            }
            drop(in_progress);
            return Box::pin(self.resume_from_holder(writing, request, manifest, holder)).await;
        }
        // Discard the holder's open stream if it does not reach the wanted pieces, as after it failed at its only
        // piece.
        let in_progress = in_progress.filter(|pieces| pieces.end() > wanted.start);
        let gathered = self.gather(writing, request, manifest, wanted, in_progress, holders);
        gathered.await;
    }

    /// Writes the `wanted` pieces from several holders. The first holder is already sending those in `in_progress`.
    async fn gather(
        &self,
        mut writing: BodyWriter,
        request: &SiteRequest,
        manifest: Manifest,
        wanted: Range<u32>,
        in_progress: Option<PieceStream>,
        holders: Vec<Candidate>,
    ) {
        let has_strong_etag = strong_etag(&writing.entry().head.headers).is_some();
        let mut fetch = self.fetch_pieces(
            request,
            manifest,
            wanted,
            in_progress,
            holders,
            has_strong_etag,
        );
        while let Some(piece) = fetch.next(self, request).await {
            let written = match piece {
                Ok(bytes) => writing.write(bytes).await,
                Err(error) => Err(error),
            };
            if let Err(error) = written {
                return writing.fail(error);
            }
        }
        // End the peer transfer before committing the body, so that the next request finds the measured peer rates and
        // a free slot.
        drop(fetch);
        self.verify_and_commit(request, writing).await;
    }

    /// Checks whether the only holder should distribute this object among the nodes that request it (a swarm). The
    /// object must be large, be wanted in full, and have a strong validator so that a transfer can resume with the same
    /// version. The holder then acts as a shield, and shields are not used for objects that need two witnesses.
    fn should_swarm(&self, head: &Head, manifest: &Manifest, wanted: &Range<u32>) -> bool {
        !self.services.upstream.two_witnesses
            && strong_etag(&head.headers).is_some()
            && *wanted == pieces::all(manifest.length)
            && wanted.len() as u64 >= pieces::SWARM_PIECES_MIN
    }
}

/// Waits for the first of the `wanted` pieces and verifies it, because the manifest may be forged. Another source can
/// then be tried before any waiter sees a response. For a large object the wait ends at `wait_max`, because the first piece
/// may be slow and other holders can help.
async fn verify_first_piece(
    sent: &mut PieceStream,
    wanted: &Range<u32>,
    wait_max: Duration,
) -> Result<(), PeerError> {
    if sent.position() != wanted.start {
        return Ok(());
    }
    match wanted.len() {
        1 => sent.verify_next().await,
        _ => {
            let proof = timeout(wait_max, sent.verify_next()).await;
            proof.unwrap_or(Ok(()))
        }
    }
}

/// Returns the stream that a holder is already sending, if it starts with the first of the `wanted` pieces.
fn stream_in_progress(sent: PieceStream, wanted: &Range<u32>) -> Option<PieceStream> {
    (sent.position() == wanted.start && sent.end() > wanted.start).then_some(sent)
}
