//! Requests to the holders of an object: which peers to try, and for which pieces.

use std::{ops::Range, sync::atomic::Ordering};

use http::HeaderMap;
use membership::node::NodeId;
use object::{key::Key, manifest::PIECE_BYTES};
use tokio::time::Instant;

use super::{
    PeerError, PeerObject, Peers, PieceRun, PieceStream,
    digest_accuracy::FalseClaim,
    health::{PeerHealth, PeerState, Suspicion},
    ranking::PeerDistance,
    selection::{self, Candidate, Claim},
};
use crate::locked;

/// Pieces in the first request to the first holder, before the size of the object is known: most objects fit, and
/// larger ones continue with all holders.
pub const FIRST_PIECES: u32 = 4;
/// A piece range that no object has; requesting it returns only the manifest.
pub const NO_PIECES: Range<u32> = u32::MAX - 1..u32::MAX;
/// Weight of the newest object in the average length.
const AVERAGE_BYTES_ALPHA: f64 = 0.05;

impl Peers {
    /// Returns the peers whose digests list `key`, best first. This is a local lookup; it sends no request.
    pub fn holders(&self, key: Key) -> Vec<Candidate> {
        if !self.is_enabled() || !self.is_listed(key) {
            return Vec::new();
        }
        let digests = self.digests();
        let now = Instant::now();
        let peer = self.ranked_holders(&digests, key);
        let claims = peer.iter().map(|peer| {
            let health = self.0.health.of(&peer.node.id);
            self.claim(peer, &health, now)
        });
        let claims: Vec<Claim<'_>> = claims.collect();
        selection::choose(&claims, self.average_bytes(), &mut rand::rng())
    }

    /// Collects the inputs of peer selection for one peer.
    pub(super) fn claim<'a>(
        &'a self,
        peer: &'a PeerDistance,
        health: &PeerHealth,
        now: Instant,
    ) -> Claim<'a> {
        let state = if health.is_suspected() {
            PeerState::Ejected
        } else {
            health.state(now)
        };
        Claim {
            distance: peer,
            addr: self.address(&peer.node),
            state,
            errors: health.errors(now),
            bytes_per_s: health.bytes_per_s(),
        }
    }

    /// Requests `key` from `holder`. `headers` are the client's headers; those that identify the client are not sent. The
    /// object comes with the pieces in `wanted`, about [`FIRST_PIECES`]; a transfer gets the rest.
    ///
    /// # Errors
    ///
    /// The holder lacks the object, fails or hangs.
    pub async fn fetch(
        &self,
        holder: &Candidate,
        key: Key,
        headers: &HeaderMap,
        wanted: Range<u32>,
    ) -> Result<PeerObject, PeerError> {
        let response = self.fetch_from(holder, key, headers, &wanted);
        let late_after = self.0.health.late_after(&holder.id);
        self.await_unless_hung(&holder.id, late_after, response)
            .await
    }

    pub(crate) async fn fetch_from(
        &self,
        candidate: &Candidate,
        key: Key,
        headers: &HeaderMap,
        wanted: &Range<u32>,
    ) -> Result<PeerObject, PeerError> {
        let (client, request) = self.begin_request(&candidate.id)?;
        let result = client
            .fetch_object(&candidate.id, &candidate.addr, key, headers, wanted.clone())
            .await;
        // Verify the author's signature before the object is used. This takes about 50 µs, once per stored object.
        let result = result.and_then(|(mut object, round_trip)| {
            let author = object.author.take();
            object.author = self.verify_author(&candidate.id, key, &object.manifest, author)?;
            Ok((object, round_trip))
        });
        match &result {
            Ok(_) => self.record_true_claim(&candidate.id),
            // Nodes of the first preview release, which sign nothing, also report a miss when they have other variants.
            Err(PeerError::Miss) if self.0.authors.signs(&candidate.id) => {
                self.record_false_claim(&candidate.id, FalseClaim::Absent);
            }
            Err(_) => {}
        }
        let ((mut object, round_trip), request) = request.on_response(result)?;
        if let Some(took) = round_trip {
            self.0.health.record_response_time(&candidate.id, took);
        }
        self.record_size(object.manifest.length);
        object.pieces.report_to(request);
        Ok(object)
    }

    /// Records that `peer` had an object that its digest lists.
    fn record_true_claim(&self, peer: &NodeId) {
        let lookups = self.0.lookups.load(Ordering::Relaxed);
        let health = &self.0.health;
        health.with(peer, |health| health.digest_accuracy.record_true(lookups));
    }

    /// Records that `peer` lacked an object that its digest lists. If that happens too often, its digest is distrusted
    /// for a while.
    pub fn record_false_claim(&self, peer: &NodeId, how: FalseClaim) {
        let lookups = self.0.lookups.load(Ordering::Relaxed);
        let now = Instant::now();
        let health = &self.0.health;
        let distrust = health.with(peer, |health| {
            health.digest_accuracy.record_false(how, lookups, now)
        });
        if let Some(distrust) = distrust {
            self.0.digests.distrust(peer, distrust, &*self.0.events);
        }
    }

    /// Requests just these pieces of `key` from one holder. A peer that fails, now or while it sends them, is ejected.
    pub(crate) async fn fetch_pieces(
        &self,
        candidate: &Candidate,
        key: Key,
        headers: &HeaderMap,
        run: PieceRun,
    ) -> Result<PieceStream, PeerError> {
        let (client, request) = self.begin_pieces(&candidate.id)?;
        let sent = client.fetch_pieces(&candidate.id, &candidate.addr, key, headers, run);
        // The request may be queued behind others on a saturated link.
        let is_lost = |doubt: Suspicion, _| doubt == Suspicion::Unresponsive;
        let sent = self.await_part(&candidate.id, is_lost, sent).await;
        // A busy holder is retried later.
        let sent = sent.map_err(|error| request.classify(error));
        let (mut pieces, request) = request.on_response(sent)?;
        pieces.report_to(request);
        Ok(pieces)
    }

    /// Returns the average size in bytes of a peer's response to the first request for an object.
    pub(super) fn average_bytes(&self) -> f64 {
        *locked(&self.0.average_bytes)
    }

    fn record_size(&self, length: u64) {
        let first = u64::from(FIRST_PIECES) * PIECE_BYTES as u64;
        let length = length.min(first) as f64;
        let mut average = locked(&self.0.average_bytes);
        *average += AVERAGE_BYTES_ALPHA * (length - *average);
    }
}
