//! Detection of hung peers. A stopped process still accepts connections and requests, but never responds. A request
//! that waits longer than usual makes its peer a *suspect*, which starts a *probe*, a small background request. If that
//! is unanswered too, all waiting and new requests go elsewhere until the peer responds.

use std::{pin::pin, time::Duration};

use http::HeaderMap;
use membership::node::NodeId;
use runtime::timer::timeout_excluding_stalls;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::{info, warn};
use wire::timeouts;

use super::{
    PeerClient, PeerError, Peers,
    health::{PeerHealth, PeerState, Severity, Suspicion},
    lateness,
};
use crate::locked;

/// How often a request to a suspect peer checks the probe's result. A peer that has sent anything since the last check
/// is not probed.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before the first check on a response that has begun, and the time between two probes: the shield of a slow
/// origin may send nothing for long, while many requests wait for it.
const QUIET_PERIOD: Duration = Duration::from_millis(250);
/// Minimum and maximum backoff between unanswered probes.
const PROBE_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// The wait for a probe's response is split into sleeps of this length, to detect when this machine is busy.
const SLICE: Duration = Duration::from_millis(5);
/// How much a short sleep may overrun, given timer resolution. Beyond that, this process is waiting for a CPU: the
/// machine is busy, and the peer may run on the same one.
const TIMER_SLACK: Duration = Duration::from_millis(3);

/// Waits up to `usual` for `future`, or up to `longest` while this machine is busy.
async fn adaptive_timeout<F: Future>(
    usual: Duration,
    longest: Duration,
    future: F,
) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut waited = Duration::ZERO;
    let mut calm = Duration::ZERO;
    while waited <= longest && calm < usual {
        let due = Instant::now() + SLICE;
        if let Ok(result) = timeout_at(due, future.as_mut()).await {
            return Some(result);
        }
        waited += SLICE;
        calm = if due.elapsed() < TIMER_SLACK {
            calm + SLICE
        } else {
            Duration::ZERO
        };
    }
    None
}

impl Peers {
    /// Checks whether `peer` is known to hang.
    pub fn is_hung(&self, peer: &NodeId) -> bool {
        self.0.health.is_suspected(peer)
    }

    /// Starts a probe of `peer` after an overdue request, unless one is running or the peer sent something
    /// within `recent_window`.
    pub(crate) fn start_probe(&self, peer: &NodeId, recent_window: Duration) {
        // Without an address there can be no probe, and nothing could clear the suspicion.
        let (Some(client), Some(address)) = (&self.0.client, self.address_of(peer)) else {
            return;
        };
        let begins = |health: &mut PeerHealth| health.start_probe(recent_window, Instant::now());
        if self.0.health.with(peer, begins) {
            let probing =
                probe_until_responsive(self.clone(), client.clone(), peer.clone(), address);
            runtime::spawn(probing);
        }
    }

    /// Returns the address of `peer`, if the view has one.
    pub(super) fn address_of(&self, peer: &NodeId) -> Option<String> {
        let view = self.view();
        let address = self.address(view.node(peer)?);
        (!address.is_empty()).then(|| address.to_owned())
    }

    /// Ejects `peer` because it sent nothing for so long that it must be hung. The ejection keeps requests away even if
    /// it still responds to probes.
    pub(crate) fn eject_unresponsive(&self, peer: &NodeId) {
        let now = Instant::now();
        let before = self.0.health.with(peer, |health| {
            let before = health.state(now);
            health.failed(Severity::Failed, "silent", now);
            before
        });
        if let PeerState::Good | PeerState::Busy = before {
            warn!(%peer, "peer did not respond to a request; ejecting it temporarily");
        }
    }

    /// Waits for the `response` of `peer`, or for its start. Gives up if the peer hangs. `late_after` is the time
    /// after which it is late, if known.
    ///
    /// # Errors
    ///
    /// The error of `response`, or [`PeerError::Timeout`].
    pub(crate) async fn await_unless_hung<T>(
        &self,
        peer: &NodeId,
        late_after: Option<Duration>,
        response: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        let health = &self.0.health;
        let round_trip_ms = health.round_trip_ms(peer);
        let mut response = pin!(response);
        let probe_after = lateness::probe_after(round_trip_ms, late_after);
        if let Ok(response) = timeout(probe_after, response.as_mut()).await {
            return response;
        }
        let silence = lateness::unresponsive_after(round_trip_ms, late_after);
        for _ in 0..silence.as_millis() / CHECK_INTERVAL.as_millis() {
            if health.is_suspected(peer) {
                return Err(PeerError::Timeout);
            }
            self.start_probe(peer, CHECK_INTERVAL);
            if let Ok(response) = timeout(CHECK_INTERVAL, response.as_mut()).await {
                return response;
            }
        }
        self.eject_unresponsive(peer);
        Err(PeerError::Timeout)
    }

    /// Probes `peer` for as long as it is awaited, and returns once the peer is suspected of hanging.
    pub(crate) async fn until_suspected(&self, peer: &NodeId) -> PeerError {
        if !self.is_hung(peer) {
            sleep(QUIET_PERIOD).await;
            self.await_suspicion(peer).await;
        }
        PeerError::Stalled
    }

    /// Waits until `peer` is suspected of hanging, and returns how long that took, without stalls of this process. One
    /// task probes the peer for all callers, so a waiting request has no timer.
    async fn await_suspicion(&self, peer: &NodeId) -> Duration {
        let start = |peer: &NodeId| {
            runtime::spawn(watch_until_suspected(self.clone(), peer.clone()));
            watch::Sender::default()
        };
        let mut watched_for = locked(&self.0.watched)
            .entry(peer.clone())
            .or_insert_with_key(start)
            .subscribe();
        let before = *watched_for.borrow();
        // The task ends the wait by closing the channel.
        let _ = watched_for.changed().await;
        *watched_for.borrow() - before
    }

    /// Waits for the next `part` of a response that `peer` has begun. Meanwhile, probes check that the peer is alive: a
    /// shield may be waiting for its origin, or a link may be saturated. Once the peer is suspected, `should_abort`
    /// decides whether to give up, from the probe state and the time without data.
    ///
    /// # Errors
    ///
    /// The error of `part`, or [`PeerError::Stalled`].
    pub(super) async fn await_part<T>(
        &self,
        peer: &NodeId,
        should_abort: impl Fn(Suspicion, Duration) -> bool,
        part: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        let mut part = pin!(part);
        if let Ok(part) = timeout(QUIET_PERIOD, part.as_mut()).await {
            return part;
        }
        // Count check intervals instead of wall time, so that stalls of this process do not count.
        let mut quiet = QUIET_PERIOD;
        while !should_abort(self.0.health.suspicion(peer), quiet) {
            let check = async {
                if self.is_hung(peer) {
                    sleep(CHECK_INTERVAL).await;
                    CHECK_INTERVAL
                } else {
                    self.await_suspicion(peer).await
                }
            };
            tokio::select! {
                biased;
                part = part.as_mut() => return part,
                waited = check => quiet += waited,
            }
        }
        Err(PeerError::Stalled)
    }
}

/// Probes `peer` whenever it has been quiet, until it is suspected of hanging or no request waits for it.
async fn watch_until_suspected(peers: Peers, peer: NodeId) {
    loop {
        peers.start_probe(&peer, QUIET_PERIOD);
        sleep(CHECK_INTERVAL).await;
        let is_hung = peers.is_hung(&peer);
        let mut watched = locked(&peers.0.watched);
        let Some(watched_for) = watched
            .get(&peer)
            .filter(|sender| !is_hung && !sender.is_closed())
        else {
            watched.remove(&peer);
            return;
        };
        watched_for.send_if_modified(|time| {
            *time += CHECK_INTERVAL;
            false
        });
    }
}

/// Probes `peer` until it responds, is down, or has left the cluster.
async fn probe_until_responsive(peers: Peers, client: PeerClient, peer: NodeId, mut addr: String) {
    let health = &client.health;
    let headers = HeaderMap::new();
    let mut pause = PROBE_BACKOFF.0;
    let mut is_logged = false;
    while health.suspicion(&peer) > Suspicion::None {
        // A replacement container has the same name, but usually another address.
        addr = peers.address_of(&peer).unwrap_or(addr);
        let escalate = |long, silent| {
            let now = Instant::now();
            health.with(&peer, |health| health.escalate_suspicion(long, silent, now))
        };
        let round_trip_ms = health.round_trip_ms(&peer);
        let usual = timeouts::probe(round_trip_ms);
        let longest = lateness::unresponsive_after(round_trip_ms, None);
        let begun = Instant::now();
        let mut response = pin!(client.send(&peer, &addr, wire::PING, &headers));
        let mut result = adaptive_timeout(usual, longest, response.as_mut()).await;
        if result.is_none() {
            // The wait lasts until `longest` only on a busy machine.
            let suspicion = if begun.elapsed() < longest {
                Suspicion::Hanging
            } else {
                Suspicion::Suspected
            };
            escalate(usual, suspicion);
            result = timeout_excluding_stalls(longest, response.as_mut()).await;
        }
        match &result {
            Some(Ok(_)) => {
                health.with(&peer, |health| {
                    health.record_activity(Instant::now());
                    health.clear_suspicion();
                });
                if is_logged {
                    info!(%peer, "peer is responding again");
                }
                return;
            }
            // The peer's process has ended, or rejects this node. It is not hung, so eject it and stop probing.
            Some(Err(error)) if !error.is_unresponsive() => {
                return health.with(&peer, |health| {
                    health.failed(Severity::Failed, error.label(), Instant::now());
                    health.clear_suspicion();
                });
            }
            Some(Err(_)) | None => {}
        }
        if escalate(longest, Suspicion::Unresponsive) && !is_logged {
            is_logged = true;
            warn!(%peer, "peer stopped responding; sending requests elsewhere until it recovers");
        }
        // A stopped process responds as soon as it resumes. The next probe shows whether it responds in time again.
        if result.is_none() && response.await.is_ok() {
            continue;
        }
        sleep(pause).await;
        pause = (pause * 2).min(PROBE_BACKOFF.1);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::{pending, poll_fn},
        sync::Arc,
    };

    use http::{Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use membership::{
        node::{NodeInfo, Role},
        view::ClusterView,
    };
    use object::key::Key;

    use super::*;
    use crate::{
        peers::{FIRST_PIECES, PeerRequest, selection::Candidate},
        scripted::{ScriptedServer, eventually, serving, upstream},
    };

    /// A fixture with a peer that holds nothing, and sends nothing while it hangs.
    struct Fixture {
        hangs: watch::Sender<bool>,
        peers: Peers,
        peer: Candidate,
        view: watch::Sender<Arc<ClusterView>>,
        _server: ScriptedServer,
    }

    impl Fixture {
        async fn new() -> Self {
            let hangs = watch::Sender::new(false);
            let hanging = hangs.subscribe();
            let server = serving(move |_: Request<Incoming>| {
                let mut hanging = hanging.clone();
                async move {
                    let _ = hanging.wait_for(|hangs| !*hangs).await;
                    let response = Response::builder().status(404);
                    response.body(Full::default()).unwrap()
                }
            })
            .await;
            let mut node = NodeInfo::new("edge-1".parse().unwrap(), Role::Edge);
            node.peer = server.address();
            let peer = Candidate {
                id: node.id.clone(),
                region: String::new(),
                addr: server.address(),
                score: 1.0,
                round_trip_ms: 1.0,
                why: String::new(),
            };
            let view = watch::Sender::new(Arc::new(ClusterView::new([node])));
            let peers = upstream("me".parse().unwrap(), view.subscribe(), Arc::default()).peers;
            Self {
                hangs,
                peers,
                peer,
                view,
                _server: server,
            }
        }

        /// Requests an object, and returns the error.
        async fn fetch(&self) -> PeerError {
            let headers = HeaderMap::new();
            let pending = (self.peers).fetch(&self.peer, Key(7), &headers, 0..FIRST_PIECES);
            pending.await.unwrap_err()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_detects_a_hung_peer_and_a_probe_detects_recovery() {
        let fixture = Fixture::new().await;
        assert_eq!(fixture.fetch().await, PeerError::Miss);
        fixture.hangs.send_replace(true);
        assert_eq!(fixture.fetch().await, PeerError::Timeout);
        for _ in 0..100 {
            assert_eq!(fixture.fetch().await, PeerError::Ejected);
        }
        fixture.hangs.send_replace(false);
        eventually(|| !fixture.peers.report()[0].ejected).await;
        assert_eq!(fixture.fetch().await, PeerError::Miss);
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_peer_recovers_at_a_new_address() {
        let fixture = Fixture::new().await;
        let elsewhere = Fixture::new().await;
        assert_eq!(fixture.fetch().await, PeerError::Miss);
        fixture.hangs.send_replace(true);
        assert_eq!(fixture.fetch().await, PeerError::Timeout);
        eventually(|| fixture.peers.is_hung(&fixture.peer.id)).await;
        let replaced = elsewhere.view.borrow().clone();
        fixture.view.send_replace(replaced);
        eventually(|| !fixture.peers.is_hung(&fixture.peer.id)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn paused_response_is_awaited_while_the_peer_is_alive() {
        let fixture = Fixture::new().await;
        let (_, mut request) = fixture.peers.begin_request(&fixture.peer.id).unwrap();
        let late = async {
            sleep(QUIET_PERIOD * 6).await;
            Ok(1)
        };
        assert_eq!(request.await_part(late).await, Ok(1));
        fixture.hangs.send_replace(true);
        let never = pending::<Result<u32, PeerError>>();
        assert_eq!(request.await_part(never).await, Err(PeerError::Stalled));
        let again = fixture.peers.begin_request(&fixture.peer.id);
        assert_eq!(again.map(drop).unwrap_err(), PeerError::Ejected);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_waits_for_a_live_peer_is_not_woken() {
        let fixture = Fixture::new().await;
        let id = &fixture.peer.id;
        let (_, mut request) = fixture.peers.begin_request(id).unwrap();
        let mut polls = 0;
        let mut late = pin!(sleep(QUIET_PERIOD * 40));
        let result = poll_fn(|context| {
            polls += 1;
            late.as_mut().poll(context).map(Ok)
        });
        assert_eq!(request.await_result(result).await, Ok(()));
        // Three polls are for the quiet period, and one for the result.
        assert_eq!(polls, 4);
        eventually(|| locked(&fixture.peers.0.watched).is_empty()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn peer_with_a_saturated_link_counts_as_busy() {
        let fixture = Fixture::new().await;
        let begin = || fixture.peers.begin_pieces(&fixture.peer.id).unwrap().1;
        let timed_out = |request: PeerRequest| {
            let judged = request.classify(PeerError::Timeout);
            let begun = request.on_response::<()>(Err(PeerError::Timeout));
            // The peer has not reported being busy, so no visitor is rejected because of it.
            assert_eq!(begun.map(drop), Err(PeerError::Timeout));
            judged
        };
        let mut body = begin();
        let waiting = begin();
        let part = async {
            sleep(CHECK_INTERVAL).await;
            Ok(1)
        };
        assert_eq!(body.await_part(part).await, Ok(1));
        assert_eq!(timed_out(waiting), PeerError::Busy);
        assert!(!fixture.peers.report()[0].ejected);

        // A response to a probe does not prevent the ejection: a peer that stalls all objects may still send one.
        let waiting = begin();
        fixture.peers.start_probe(&fixture.peer.id, Duration::ZERO);
        eventually(|| fixture.peers.0.health.suspicion(&fixture.peer.id) == Suspicion::None).await;
        assert_eq!(timed_out(waiting), PeerError::Timeout);
        assert!(fixture.peers.report()[0].ejected);
    }

    /// A late probe does not abort the response of a shield that waits for its origin: switching to another source
    /// would send a second origin request.
    #[tokio::test(start_paused = true)]
    async fn late_probe_does_not_abort_a_started_response() {
        let fixture = Fixture::new().await;
        let id = &fixture.peer.id;
        for _ in 0..40 {
            // Establish the usual response time.
            fixture
                .peers
                .0
                .health
                .record_response_time(id, Duration::from_millis(100));
        }
        let (_, mut request) = fixture.peers.begin_request(id).unwrap();
        fixture.hangs.send_replace(true);
        let result = async {
            // The probe begins after a quarter of a second, and counts as unanswered half a second later.
            sleep(QUIET_PERIOD * 5 / 2).await;
            fixture.hangs.send_replace(false);
            sleep(QUIET_PERIOD).await;
            Ok(1)
        };
        assert_eq!(request.await_result(result).await, Ok(1));
    }

    #[tokio::test(start_paused = true)]
    async fn the_probe_timeout_is_extended_while_this_machine_is_busy() {
        let longest = QUIET_PERIOD * 4;
        let wait = async || {
            let begun = Instant::now();
            let never = pending::<()>();
            assert!(
                adaptive_timeout(QUIET_PERIOD, longest, never)
                    .await
                    .is_none()
            );
            begun.elapsed()
        };
        let calm = wait().await;
        assert!((QUIET_PERIOD..QUIET_PERIOD * 2).contains(&calm), "{calm:?}");
        let wakes_late = async {
            for _ in 0..1_000 {
                tokio::time::advance(SLICE * 4).await;
            }
        };
        tokio::select! {
            busy = wait() => assert!(busy > longest, "{busy:?}"),
            () = wakes_late => panic!("the wait did not end"),
        }
    }
}
