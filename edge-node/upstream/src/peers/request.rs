//! A request to a peer, and what its result says about that peer.

use std::time::Duration;

use cluster::node::NodeId;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{
    Inner, PeerClient, PeerError, Peers,
    health::{Doubt, PeerHealth, PeerState, Severity},
};

/// How often a part of an answer is noted as a sign of life. A probe waits for longer.
const HEARD_EVERY: Duration = Duration::from_millis(25);
/// A body from a peer that hangs stands still when nothing has come for so long …
const STANDS_STILL: Duration = Duration::from_millis(500);
/// … and for this many times its longest gap.
const GAPS: u32 = 4;

/// A request that is under way. If it is dropped before its end, it counts as abandoned.
pub(crate) struct PeerRequest {
    peers: Peers,
    peer: NodeId,
    answered: bool,
    /// When a sign of life was last noted.
    heard_at: Instant,
    /// The longest wait for a part of the body so far.
    gap: Duration,
}

impl Peers {
    /// Begins a request to `peer` for an object, unless that is ejected or lets a probe wait.
    pub(crate) fn begin(&self, peer: &NodeId) -> Result<(&PeerClient, PeerRequest), PeerError> {
        self.begin_if(peer, |health, now| {
            health.doubt() < Doubt::Suspected && health.admit(now)
        })
    }

    /// The same for pieces of an object that is under way. A peer whose line is full of them lets a probe wait.
    pub(super) fn begin_pieces(
        &self,
        peer: &NodeId,
    ) -> Result<(&PeerClient, PeerRequest), PeerError> {
        self.begin_if(peer, |health, now| {
            health.doubt() < Doubt::Silent && health.admit_pieces(now)
        })
    }

    /// An answer of `peer` that had ended well was wrong after all.
    pub fn caught(&self, peer: &NodeId, error: &PeerError) {
        let request = PeerRequest {
            peers: self.clone(),
            peer: peer.clone(),
            answered: false,
            heard_at: Instant::now(),
            gap: Duration::ZERO,
        };
        request.end_as("", Err(error));
    }

    /// Begins a request, if the health of `peer` `admits` it.
    fn begin_if(
        &self,
        peer: &NodeId,
        admits: impl FnOnce(&mut PeerHealth, Instant) -> bool,
    ) -> Result<(&PeerClient, PeerRequest), PeerError> {
        let (client, now) = (self.client()?, Instant::now());
        if !self.0.health.with(peer, |health| admits(health, now)) {
            self.0.events.peer_result(peer, PeerError::Ejected.label());
            return Err(PeerError::Ejected);
        }
        let request = PeerRequest {
            peers: self.clone(),
            peer: peer.clone(),
            answered: false,
            heard_at: now,
            gap: Duration::ZERO,
        };
        Ok((client, request))
    }
}

impl PeerRequest {
    /// The beginning of the answer, if there is one. An error ends the request, and counts as it is [judged](Self::judged).
    /// It is returned as it came: visitors are turned away if their shield is busy, and only the shield can say that.
    pub(crate) fn begun<T>(mut self, answer: Result<T, PeerError>) -> Result<(T, Self), PeerError> {
        match answer {
            Ok(answer) => {
                self.heard();
                Ok((answer, self))
            }
            Err(error) => {
                let judged = self.judged(error.clone());
                self.end_as("hit", Err(&judged));
                Err(error)
            }
        }
    }

    /// What an `error` before the answer says of the peer. One that lets a request time out while it sends other answers is
    /// [busy](PeerError::Busy): its line is full, and an ejection would end the transfers that fill it.
    pub(super) fn judged(&self, error: PeerError) -> PeerError {
        let (health, asked) = (&self.peers.0.health, self.heard_at);
        let is_busy = error.is_silence() && health.with(&self.peer, |peer| peer.is_sending(asked));
        if is_busy { PeerError::Busy } else { error }
    }

    /// The `result` for which a shield that has begun to answer waits. Another one may bring it sooner if this one lets a
    /// probe wait. A late probe is not enough, because each source that is asked as well asks the origin once more.
    pub(crate) async fn hear_result<T>(
        &mut self,
        result: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        let is_lost = |doubt: Doubt, _| doubt >= Doubt::Suspected;
        self.peers.hear(&self.peer, is_lost, result).await
    }

    /// The next `part` of a body, however small. A peer that hangs is not waited for.
    pub(crate) async fn hear<T>(
        &mut self,
        part: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        let asked = Instant::now();
        let patience = self.gap.saturating_mul(GAPS).max(STANDS_STILL);
        let is_lost = |doubt: Doubt, quiet| doubt.ends_body(quiet, patience);
        let part = self.peers.hear(&self.peer, is_lost, part).await;
        if part.is_ok() {
            self.gap = self.gap.max(asked.elapsed());
            if self.heard_at.elapsed() >= HEARD_EVERY {
                self.heard();
            }
        }
        part
    }

    fn heard(&mut self) {
        let now = Instant::now();
        self.heard_at = now;
        let health = &self.peers.0.health;
        health.with(&self.peer, |health| health.delivered(now));
    }

    /// Ends with this result. `success` is its label, unless it is an error.
    pub(crate) fn end_as(mut self, success: &'static str, result: Result<(), &PeerError>) {
        self.answered = true;
        let (peer, now) = (&self.peer, Instant::now());
        let Inner { health, events, .. } = &*self.peers.0;
        events.peer_result(peer, result.map_or_else(PeerError::label, |()| success));
        if result == Err(&PeerError::Miss) {
            events.digest_false_hit(peer);
        }
        let (before, after) = health.with(peer, |health| {
            let before = health.standing(now);
            match result {
                Ok(())
                | Err(
                    PeerError::Stale
                    | PeerError::Other
                    | PeerError::TakenDown
                    | PeerError::NotYet
                    | PeerError::Elsewhere(_)
                    | PeerError::Unproven,
                ) => health.succeeded(now),
                Err(PeerError::Miss) => health.missed(now),
                Err(PeerError::Busy) => health.refused(now),
                Err(error @ (PeerError::Corrupt { .. } | PeerError::Forged)) => {
                    health.failed(Severity::Lied, error.label(), now);
                }
                // The probe tells when it answers again.
                Err(error) if error.is_silence() && health.is_suspected() => health.abandoned(),
                Err(error) => health.failed(Severity::Failed, error.label(), now),
            }
            (before, health.standing(now))
        });
        if result.is_err_and(PeerError::is_silence) {
            self.peers.put_in_doubt(peer, Duration::ZERO);
        }
        match (result, before, after) {
            (Err(error), PeerState::Good | PeerState::Busy, PeerState::Ejected) => {
                warn!(%peer, %error, "peer ejected");
            }
            (_, PeerState::Ejected | PeerState::HalfOpen, PeerState::Good | PeerState::Busy) => {
                info!(%peer, "peer is back");
            }
            _ => {}
        }
    }
}

impl Drop for PeerRequest {
    fn drop(&mut self) {
        if !self.answered {
            let Inner { health, events, .. } = &*self.peers.0;
            events.peer_result(&self.peer, "abandoned");
            health.with(&self.peer, PeerHealth::abandoned);
        }
    }
}
