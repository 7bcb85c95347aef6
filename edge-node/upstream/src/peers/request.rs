//! A request to a peer, and how its result affects that peer's health.

use std::time::Duration;

use membership::node::NodeId;
use tokio::time::Instant;
use tracing::{info, warn};
use wire::timeouts;

use super::{
    Inner, PeerClient, PeerError, Peers,
    health::{PeerHealth, PeerState, Severity, Suspicion},
};

/// Minimum interval for recording response data as a sign of life. A probe's timeout is longer.
const ACTIVITY_INTERVAL: Duration = Duration::from_millis(25);
/// Time without data before a body counts as stalled, as a multiple of its longest gap so far.
const STALL_GAP_FACTOR: u32 = 4;

/// A request in flight. If it is dropped before it ends, it counts as abandoned.
pub(crate) struct PeerRequest {
    peers: Peers,
    peer: NodeId,
    has_ended: bool,
    /// When response data was last recorded as a sign that the peer is alive.
    last_activity_at: Instant,
    /// The longest wait for a part of the body so far.
    gap: Duration,
}

impl Peers {
    /// Starts an object request to `peer`, unless the peer is ejected or a probe of it is overdue.
    pub(crate) fn begin_request(
        &self,
        peer: &NodeId,
    ) -> Result<(&PeerClient, PeerRequest), PeerError> {
        self.begin_if(peer, |health, now| {
            health.suspicion() < Suspicion::Suspected && health.admit(now)
        })
    }

    /// Starts a request for more pieces of an object in transfer. An overdue probe is tolerated, because pieces may
    /// saturate the link.
    pub(super) fn begin_pieces(
        &self,
        peer: &NodeId,
    ) -> Result<(&PeerClient, PeerRequest), PeerError> {
        self.begin_if(peer, |health, now| {
            health.suspicion() < Suspicion::Unresponsive && health.admit_pieces(now)
        })
    }

    /// Records that a response of `peer` which completed normally later proved wrong.
    pub fn report_bad_response(&self, peer: &NodeId, error: &PeerError) {
        let request = PeerRequest {
            peers: self.clone(),
            peer: peer.clone(),
            has_ended: false,
            last_activity_at: Instant::now(),
            gap: Duration::ZERO,
        };
        request.finish("", Err(error));
    }

    /// Starts a request, if `admits` accepts the health of `peer`.
    fn begin_if(
        &self,
        peer: &NodeId,
        admits: impl FnOnce(&mut PeerHealth, Instant) -> bool,
    ) -> Result<(&PeerClient, PeerRequest), PeerError> {
        let client = self.client()?;
        let now = Instant::now();
        if !self.0.health.with(peer, |health| admits(health, now)) {
            self.0.events.peer_result(peer, PeerError::Ejected.label());
            return Err(PeerError::Ejected);
        }
        let request = PeerRequest {
            peers: self.clone(),
            peer: peer.clone(),
            has_ended: false,
            last_activity_at: now,
            gap: Duration::ZERO,
        };
        Ok((client, request))
    }
}

impl PeerRequest {
    /// Handles the start of the response. An error ends the request, and counts as it is [classified](Self::classify).
    /// The error is returned unchanged: visitors are rejected if their shield is busy, and only the shield may report
    /// that.
    pub(crate) fn on_response<T>(
        mut self,
        result: Result<T, PeerError>,
    ) -> Result<(T, Self), PeerError> {
        match result {
            Ok(result) => {
                self.record_activity();
                Ok((result, self))
            }
            Err(error) => {
                let judged = self.classify(error.clone());
                self.finish("hit", Err(&judged));
                Err(error)
            }
        }
    }

    /// Interprets an `error` that came before the response. A peer that times out while it sends other responses is
    /// [busy](PeerError::Busy): its link is saturated, and an ejection would end the transfers that use it.
    pub(super) fn classify(&self, error: PeerError) -> PeerError {
        let health = &self.peers.0.health;
        let waiting_since = self.last_activity_at;
        let is_busy = error.is_unresponsive()
            && health.with(&self.peer, |peer| peer.is_sending(waiting_since));
        if is_busy { PeerError::Busy } else { error }
    }

    /// Waits for the `result` of a shield that has begun to respond. Gives up once the shield is suspected of hanging.
    /// A probe that is merely late is not enough, because each additional source sends another request to the origin.
    pub(crate) async fn await_result<T>(
        &mut self,
        result: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        let should_abort = |suspicion: Suspicion, _| suspicion >= Suspicion::Suspected;
        self.peers
            .await_part(&self.peer, should_abort, result)
            .await
    }

    /// Waits for the next `part` of a body, however small. Gives up if the peer hangs.
    pub(crate) async fn await_part<T>(
        &mut self,
        part: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        let waiting_since = Instant::now();
        let gap_max = (self.gap * STALL_GAP_FACTOR).max(timeouts::STALLED_BODY.get());
        let should_abort = |level: Suspicion, quiet| level.aborts_body(quiet, gap_max);
        let part = self.peers.await_part(&self.peer, should_abort, part).await;
        if part.is_ok() {
            self.gap = self.gap.max(waiting_since.elapsed());
            if self.last_activity_at.elapsed() >= ACTIVITY_INTERVAL {
                self.record_activity();
            }
        }
        part
    }

    fn record_activity(&mut self) {
        let now = Instant::now();
        self.last_activity_at = now;
        let health = &self.peers.0.health;
        health.with(&self.peer, |health| health.record_data(now));
    }

    /// Ends the request with `result`. `success` is the metric label if there is no error.
    pub(crate) fn finish(mut self, success: &'static str, result: Result<(), &PeerError>) {
        self.has_ended = true;
        let peer = &self.peer;
        let now = Instant::now();
        let Inner { health, events, .. } = &*self.peers.0;
        events.peer_result(peer, result.map_or_else(PeerError::label, |()| success));
        if result == Err(&PeerError::Miss) {
            events.digest_false_hit(peer);
        }
        let (before, after) = health.with(peer, |health| {
            let before = health.state(now);
            match result {
                Ok(())
                | Err(
                    PeerError::Stale
                    | PeerError::OtherVersion
                    | PeerError::TakenDown
                    | PeerError::NotYet
                    | PeerError::UnknownAuthor,
                ) => health.succeeded(now),
                Err(PeerError::Miss) => health.missed(now),
                Err(PeerError::Busy) => health.refused(now),
                Err(error @ (PeerError::Corrupt { .. } | PeerError::Forged)) => {
                    health.failed(Severity::Corrupt, error.label(), now);
                }
                // Do not eject a peer that is suspected of hanging: the running probe detects when it responds again.
                Err(error) if error.is_unresponsive() && health.is_suspected() => {
                    health.abandoned()
                }
                Err(error) => health.failed(Severity::Failed, error.label(), now),
            }
            (before, health.state(now))
        });
        if result.is_err_and(PeerError::is_unresponsive) {
            self.peers.start_probe(peer, Duration::ZERO);
        }
        match (result, before, after) {
            (Err(error), PeerState::Good | PeerState::Busy, PeerState::Ejected) => {
                warn!(%peer, %error, "peer ejected");
            }
            (_, PeerState::Ejected | PeerState::HalfOpen, PeerState::Good | PeerState::Busy) => {
                info!(%peer, "peer recovered");
            }
            _ => {}
        }
    }
}

impl Drop for PeerRequest {
    fn drop(&mut self) {
        if !self.has_ended {
            let Inner { health, events, .. } = &*self.peers.0;
            events.peer_result(&self.peer, "abandoned");
            health.with(&self.peer, PeerHealth::abandoned);
        }
    }
}
