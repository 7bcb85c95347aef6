//! Fills from peers that hold an object: all of it, or the pieces that a range needs. Each piece is verified against
//! the manifest before a client gets it. A piece that no peer can send comes from the origin.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use cache::{
    Validity,
    entry::{self, Head, Provenance},
    sharing::{self, Admitted, Occasion},
};
use http::Method;
use membership::node::NodeId;
use object::integrity::Check;
use purge::Position;
use runtime::request_error::{Kind, ServeError};
use site::rules::Shield;
use tokio::time::timeout;
use tracing::debug;
use upstream::{
    peers::{
        FIRST_PIECES, NO_PIECES, PeerError, PeerObject, PieceStream,
        digest_accuracy::FalseClaim,
        order::Order,
        selection::{Candidate, HOLDERS_TRIED_BY_SHIELD_MAX, HOLDERS_TRIED_MAX},
    },
    shield::{
        protocol::{self, Slice},
        route::Level,
    },
};
use wire::timeouts;

use super::{
    End, Fill,
    peer_copy::{PeerCopy, WITNESS_QUERIES_MAX},
    store::{Object, ObjectBody},
};
use crate::{
    fetcher::from_nodes::{headers_with_age, trusted},
    request::{SiteRequest, pieces},
};

/// The peers whose digests list an object, best first.
pub(super) struct Holders {
    pub(super) nodes: Vec<Candidate>,
    /// The slice that the fill is for, if the peers hold its whole file.
    pub(super) slice: Option<Slice>,
}

impl Fill {
    /// Returns the holders, if there are any. A visitor's slice comes from the whole file if peers have that.
    pub(super) fn find_holders(&self) -> Option<Holders> {
        let request = &self.request;
        let peers = &self.fetcher.services.upstream.peers;
        let of = |key, slice| {
            let nodes = peers.holders(key);
            (!nodes.is_empty()).then_some(Holders { nodes, slice })
        };
        let slice = (request.object.slice).filter(|_| request.requester.level == Level::Client);
        let of_file = slice.and_then(|slice| of(slice.whole, Some(slice)));
        of_file.or_else(|| of(request.object.key, None))
    }

    /// Decides whether `holders` are tried before the origin.
    pub(super) fn order(&self, holders: &Holders) -> Order {
        let site = self.request.site();
        let peers = &self.fetcher.services.upstream.peers;
        if self.is_just_purged() {
            return Order::OriginFirst;
        }
        let keeps_to_peers = if self.is_own_miss() {
            // The slices of one response come from one file.
            holders.slice.is_some() && self.peer_file().is_some()
        } else {
            // With the other modes, a shield spares the origin whatever that costs.
            site.shield() != Shield::Auto
        };
        let order = if keeps_to_peers {
            Order::PeersFirst
        } else {
            peers.compare(site, &holders.nodes).order
        };
        if self.is_own_miss() {
            peers.record_order(site, order);
        }
        order
    }

    /// Requests the object from `holders`. Returns `None` if none can help. For a range, only its pieces are stored, as
    /// slices.
    ///
    /// # Errors
    ///
    /// Fails if the object is taken down.
    pub(super) async fn object_from_holders(
        &mut self,
        holders: &[Candidate],
    ) -> Result<Option<End>, ServeError> {
        let fetcher = self.fetcher.clone();
        let request = self.request.clone();
        let Some(mut copy) = self.find_peer_copy(&request, holders).await? else {
            return Ok(None);
        };
        let length = copy.object.manifest.length;
        if copy.pieces != pieces::all(length) {
            let is_large = request.is_sliced(length, &fetcher.services.cache);
            // A takedown by hash can be checked only on the whole body.
            if self.can_use_slices_of(&copy.head, length)
                && (is_large || !request.site.takedowns.has_hashes())
            {
                self.use_for_slices(&request, copy).await;
                return Ok(Some(End::Retry));
            }
            if is_large {
                return Ok(None);
            }
            copy.pieces = pieces::all(length);
        }
        let holder = copy.holders[0].id.clone();
        let from = Provenance::Peer(holder.clone());
        let to_audit = (fetcher.audits).sample(&request, &copy.head, &holder, Some(&copy.object));
        let mut object = if copy.pieces.len() == 1
            && let Some(Ok(bytes)) = copy.object.pieces.next().await
        {
            if !self.matches_digest(&copy.head, &from, &bytes).await {
                return Ok(None);
            }
            Object::new(copy.head, from, ObjectBody::Whole(bytes))
        } else {
            Object::new(copy.head.clone(), from, ObjectBody::Holders(Box::new(copy)))
        };
        object.to_audit = to_audit;
        Ok(Some(End::Store(object)))
    }

    /// Checks a small `body` from another node against the digests in its headers. No client has seen it yet, so if it
    /// is wrong, the next source can still send the right one.
    pub(super) async fn matches_digest(
        &mut self,
        head: &Head,
        from: &Provenance,
        body: &Bytes,
    ) -> bool {
        let Some(check) = Check::of(&head.headers) else {
            return true;
        };
        let matching = (self.fetcher).matches_digest(&self.request, head, from, check, body);
        let is_match = matching.await;
        if !is_match {
            self.filler.supersede(self.fetcher.services.now()).await;
        }
        is_match
    }

    /// Returns the first copy among `candidates` that can serve this request. If [witnesses](super::peer_copy) are
    /// required, two nodes must have fetched it.
    ///
    /// # Errors
    ///
    /// Fails if the object is taken down.
    pub(super) async fn find_peer_copy(
        &mut self,
        request: &SiteRequest,
        candidates: &[Candidate],
    ) -> Result<Option<PeerCopy>, ServeError> {
        let Ok(headers) =
            protocol::request_headers(request.anonymous_request(&request.head.headers))
        else {
            return Ok(None);
        };
        let distrust = self.fetcher.services.cache.distrusted();
        let trusted = trusted(candidates, distrust, self.fetcher.services.now());
        let candidates = &*trusted;
        let upstream = &self.fetcher.services.upstream;
        let range = (request.requester.level == Level::Client
            && request.head.method == Method::GET)
            .then(|| pieces::initial_pieces(&request.head.headers))
            .flatten();
        let first = range.clone().unwrap_or(0..FIRST_PIECES);
        let purge_position = self.fetcher.services.purges.as_of();
        let mut copies = Vec::new();
        let mut copy = None;
        for responder in candidates.iter().take(self.queries_max(request)) {
            // Request body pieces only until one holder is sending them; further holders send just their manifest.
            let wanted = if copies.is_empty() {
                first.clone()
            } else {
                NO_PIECES
            };
            // Boxed to keep the future small for the majority of fills, which query no peer.
            let pending = (upstream.peers).fetch(responder, request.object.key, &headers, wanted);
            let object = match Box::pin(pending).await {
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
            if copy.is_some() {
                break;
            }
        }
        self.reject_copies(request, &copies);
        Ok(copy)
    }

    /// Returns the maximum number of holders to query for `request`.
    fn queries_max(&self, request: &SiteRequest) -> usize {
        match request.requester.level {
            _ if self.fetcher.services.upstream.two_witnesses => WITNESS_QUERIES_MAX,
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
        let takedowns = &self.fetcher.takedowns;
        takedowns.check_manifest(request, &object.manifest)?;
        let Some(head) = self.usable_head(request, &holder.id, &object) else {
            debug!(peer = %holder.id, "peer's object cannot serve this request");
            return Ok(None);
        };
        // Clone the object's author, because a later audit needs it too.
        let author = object.author.clone();
        let head = head.map(|head| {
            head.clamp_dates(purge_position, self.fetcher.services.now())
                .with_author(
                    &holder.id,
                    &self.fetcher.services.me,
                    &object.manifest,
                    author,
                )
        });
        let length = object.manifest.length;
        let pieces = if may_be_range {
            pieces::pieces(&request.head.headers, &head.headers, length)
        } else {
            pieces::all(length)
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
        }))
    }

    /// Returns the `Head` of the object from `peer`, if that object may serve this request.
    fn usable_head(
        &self,
        request: &SiteRequest,
        peer: &NodeId,
        object: &PeerObject,
    ) -> Option<Admitted<Head>> {
        let now_ms = self.fetcher.services.clock.unix_ms();
        let facts = request.facts().for_copy();
        let rules = &*request.rules;
        let distrust = self.fetcher.services.cache.distrusted();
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
        let fits = self.fetcher.is_usable_here(request, &head)
            && self.fetcher.is_unchanged(request, &head)
            && !distrust.has_signed(&head.fetched_by, object.author.as_ref(), now_ms);
        if !fits {
            return None;
        }
        let is_newer = self
            .fetcher
            .is_newer(request, &head.headers, head.as_of, "peer");
        if !is_newer {
            let peers = &self.fetcher.services.upstream.peers;
            peers.record_false_claim(peer, FalseClaim::Purged);
        }
        is_newer.then_some(head)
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
