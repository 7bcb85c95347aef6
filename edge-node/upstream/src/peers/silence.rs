//! Peers that hang. A stopped process still accepts connections and requests, and says nothing. A request that waits for
//! longer than usual puts its peer *in doubt*, and a *probe* tells, a small request in the background. If that has no
//! answer either, all requests that wait for the peer go elsewhere, and so do the following ones, until it answers.

use std::{pin::pin, time::Duration};

use cluster::{node::NodeId, wire};
use http::HeaderMap;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{info, warn};

use super::{
    PeerClient, PeerError, Peers,
    health::{Doubt, PeerHealth, PeerState, Severity},
    hedging,
};

/// A wait has this many parts. A stall of this process makes its timers late, and counts as one part, whatever its
/// length.
const PARTS: u32 = 16;
/// How often a request to a peer in doubt looks what the probe has found. A peer that has sent anything since the last
/// look is not probed.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The same for the first look at an answer that has begun, and for the time between two probes: the shield of a slow origin
/// may be silent for long, and a crowd wait for it.
const QUIET: Duration = Duration::from_millis(250);
/// A probe is late when at this many looks in a row it had no answer for longer than answers usually take. One may come
/// right after a stall of this process.
const LATE_LOOKS: u32 = 2;
/// Pauses between probes that had no answer at all.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// A wait for a probe is measured in such parts …
const PART: Duration = Duration::from_millis(5);
/// … of which each must end in time, but for the resolution of timers. If this process gets no processor at once, the
/// machine is busy, and perhaps the peer's is the same one.
const PUNCTUAL: Duration = Duration::from_millis(3);

/// The result of `what`, if it comes within `longest`.
pub(crate) async fn within<F: Future>(longest: Duration, what: F) -> Option<F::Output> {
    let mut what = pin!(what);
    // One part more: after a stall of this process, it first has to read what has arrived meanwhile.
    for _ in 0..=PARTS {
        if let Ok(result) = timeout(longest / PARTS, what.as_mut()).await {
            return Some(result);
        }
    }
    None
}

/// The result of `what`, if it comes within `usual`; while this machine is busy, within `longest`.
async fn within_usual<F: Future>(usual: Duration, longest: Duration, what: F) -> Option<F::Output> {
    let mut what = pin!(what);
    let (mut waited, mut calm) = (Duration::ZERO, Duration::ZERO);
    while waited <= longest && calm < usual {
        let due = Instant::now() + PART;
        if let Ok(result) = timeout_at(due, what.as_mut()).await {
            return Some(result);
        }
        waited += PART;
        calm = match due.elapsed() < PUNCTUAL {
            true => calm + PART,
            false => Duration::ZERO,
        };
    }
    None
}

impl Peers {
    /// Whether `peer` is known to hang.
    pub fn hangs(&self, peer: &NodeId) -> bool {
        self.0.health.is_suspected(peer)
    }

    /// `peer` lets a request wait. A probe begins, unless one is under way or something came from the peer `lately`.
    pub(crate) fn put_in_doubt(&self, peer: &NodeId, lately: Duration) {
        // Without an address, no answer could end the doubt.
        let (Some(client), Some(address)) = (&self.0.client, self.address_of(peer)) else {
            return;
        };
        let begins = |health: &mut PeerHealth| health.put_in_doubt(lately, Instant::now());
        if self.0.health.with(peer, begins) {
            let probing = probe_until_answered(self.clone(), client.clone(), peer.clone(), address);
            tokio::spawn(probing);
        }
    }

    /// The address of `peer`, if the view has one.
    fn address_of(&self, peer: &NodeId) -> Option<String> {
        let view = self.view();
        let address = self.address(view.node(peer)?);
        (!address.is_empty()).then(|| address.to_owned())
    }

    /// `peer` has said nothing to a request for as long as only a peer does that hangs. If it still answers probes, the
    /// ejection keeps others from it.
    pub(crate) fn fell_silent(&self, peer: &NodeId) {
        let now = Instant::now();
        let before = self.0.health.with(peer, |health| {
            let before = health.standing(now);
            health.failed(Severity::Failed, "silent", now);
            before
        });
        if let PeerState::Good | PeerState::Busy = before {
            warn!(%peer, "peer does not answer a request; others go elsewhere for a while");
        }
    }

    /// Whether a request that waits for `peer` is to go elsewhere before it is certain that the peer hangs: the probe is late
    /// as well, and the budget allows a hedge. `late_after` is when answers are late, and `looks` counts those in a row at which
    /// the probe was.
    fn goes_past(&self, peer: &NodeId, late_after: Option<Duration>, looks: &mut u32) -> bool {
        let silence = self.0.health.silent_for(peer);
        let is_late = late_after.is_some_and(|late_after| silence > late_after);
        *looks = if is_late { *looks + 1 } else { 0 };
        *looks == LATE_LOOKS && self.may_hedge()
    }

    /// The `answer` of `peer`, or its beginning. It is given up if the peer hangs, and for a hedge, unless another request
    /// `is_beside` it. `late_after` is when it is late, if that is known.
    ///
    /// # Errors
    ///
    /// Those of the answer, or [`PeerError::Timeout`].
    pub(crate) async fn unless_silent<T>(
        &self,
        peer: &NodeId,
        late_after: Option<Duration>,
        is_beside: bool,
        answer: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        let health = &self.0.health;
        let round_trip_ms = health.round_trip_ms(peer);
        let mut answer = pin!(answer);
        let doubtful_after = hedging::doubtful_after(round_trip_ms, late_after);
        if let Ok(answer) = timeout(doubtful_after, answer.as_mut()).await {
            return answer;
        }
        let silence = hedging::silent_after(round_trip_ms, late_after);
        let mut looks = 0;
        for _ in 0..silence.as_millis() / LOOK_EVERY.as_millis() {
            if health.is_suspected(peer)
                || !is_beside && self.goes_past(peer, late_after, &mut looks)
            {
                return Err(PeerError::Timeout);
            }
            self.put_in_doubt(peer, LOOK_EVERY);
            if let Ok(answer) = timeout(LOOK_EVERY, answer.as_mut()).await {
                return answer;
            }
        }
        self.fell_silent(peer);
        Err(PeerError::Timeout)
    }

    /// The next `part` of an answer of `peer` that has begun. While it does not come, probes tell whether the peer is there at
    /// all: a shield may wait for its origin, and a line may be full. `is_lost` decides whether to give the part up, by what the
    /// probes have found and for how long nothing has come.
    ///
    /// # Errors
    ///
    /// Those of the part, or [`PeerError::Stalled`].
    pub(super) async fn hear<T>(
        &self,
        peer: &NodeId,
        is_lost: impl Fn(Doubt, Duration) -> bool,
        part: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        let mut part = pin!(part);
        if let Ok(part) = timeout(QUIET, part.as_mut()).await {
            return part;
        }
        // Counted in looks, because time in which this process stood still does not count.
        let mut quiet = QUIET;
        while !is_lost(self.0.health.doubt(peer), quiet) {
            self.put_in_doubt(peer, QUIET);
            if let Ok(part) = timeout(LOOK_EVERY, part.as_mut()).await {
                return part;
            }
            quiet += LOOK_EVERY;
        }
        Err(PeerError::Stalled)
    }
}

/// Probes `peer` until it answers, has gone, or has left the cluster.
async fn probe_until_answered(peers: Peers, client: PeerClient, peer: NodeId, mut address: String) {
    let (health, fields) = (&client.health, HeaderMap::new());
    let (mut pause, mut is_told) = (PAUSE.0, false);
    while health.doubt(&peer) > Doubt::None {
        // A container that replaces another one has its name, but mostly another address.
        address = peers.address_of(&peer).unwrap_or(address);
        let waits = |long, silent| {
            let now = Instant::now();
            health.with(&peer, |health| health.let_probe_wait(long, silent, now))
        };
        let round_trip_ms = health.round_trip_ms(&peer);
        let usual = hedging::probe_late_after(round_trip_ms);
        let longest = hedging::silent_after(round_trip_ms, None);
        let begun = Instant::now();
        let mut answer = pin!(client.send(&peer, &address, wire::PING, &fields));
        let mut answered = within_usual(usual, longest, answer.as_mut()).await;
        if answered.is_none() {
            // On a busy machine, the wait took that long.
            let doubt = match begun.elapsed() < longest {
                true => Doubt::Hanging,
                false => Doubt::Suspected,
            };
            waits(usual, doubt);
            answered = within(longest, answer.as_mut()).await;
        }
        match &answered {
            Some(Ok(_)) => {
                health.with(&peer, |health| {
                    health.heard(Instant::now());
                    health.end_doubt();
                });
                if is_told {
                    info!(%peer, "peer answers again");
                }
                return;
            }
            // Its process has ended, or does not accept this node. Ejections are for that.
            Some(Err(error)) if !error.is_silence() => {
                return health.with(&peer, |health| {
                    health.failed(Severity::Failed, error.label(), Instant::now());
                    health.end_doubt();
                });
            }
            Some(Err(_)) | None => {}
        }
        if waits(longest, Doubt::Silent) && !is_told {
            is_told = true;
            warn!(%peer, "peer is silent; requests go elsewhere until it answers");
        }
        // A process that was stopped answers as soon as it goes on. Whether it is in time again, the next probe tells.
        if answered.is_none() && answer.await.is_ok() {
            continue;
        }
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE.1);
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, slice, sync::Arc};

    use cluster::{
        key::Key,
        node::{NodeInfo, Role},
        view::ClusterView,
    };
    use http::{Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use tokio::sync::watch;

    use super::*;
    use crate::{
        peers::{FIRST_PIECES, PeerRequest, selection::Candidate},
        scripted::{Scripted, eventually, serving, upstream},
    };

    /// A peer that holds nothing, and says nothing at all while it hangs.
    struct Scene {
        hangs: watch::Sender<bool>,
        peers: Peers,
        peer: Candidate,
        view: watch::Sender<Arc<ClusterView>>,
        _server: Scripted,
    }

    impl Scene {
        async fn new() -> Self {
            let hangs = watch::Sender::new(false);
            let hanging = hangs.subscribe();
            let server = serving(move |_: Request<Incoming>| {
                let mut hanging = hanging.clone();
                async move {
                    let _ = hanging.wait_for(|hangs| !*hangs).await;
                    let answer = Response::builder().status(404);
                    answer.body(Full::default()).unwrap()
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

        /// Why the peer gives no object.
        async fn ask(&self) -> PeerError {
            let (candidates, fields) = (slice::from_ref(&self.peer), HeaderMap::new());
            let asking = self
                .peers
                .ask_first(candidates, Key(7), &fields, 0..FIRST_PIECES);
            asking.await.answer.unwrap_err()
        }
    }

    #[tokio::test]
    async fn one_request_finds_that_a_peer_hangs_and_a_probe_that_it_goes_on() {
        let scene = Scene::new().await;
        assert_eq!(scene.ask().await, PeerError::Miss);
        scene.hangs.send_replace(true);
        assert_eq!(scene.ask().await, PeerError::Timeout);
        for _ in 0..100 {
            assert_eq!(scene.ask().await, PeerError::Ejected);
        }
        scene.hangs.send_replace(false);
        eventually(|| !scene.peers.report()[0].ejected).await;
        assert_eq!(scene.ask().await, PeerError::Miss);
    }

    #[tokio::test]
    async fn a_peer_that_hangs_is_found_again_at_another_address() {
        let (scene, elsewhere) = (Scene::new().await, Scene::new().await);
        assert_eq!(scene.ask().await, PeerError::Miss);
        scene.hangs.send_replace(true);
        assert_eq!(scene.ask().await, PeerError::Timeout);
        eventually(|| scene.peers.hangs(&scene.peer.id)).await;
        let replaced = elsewhere.view.borrow().clone();
        scene.view.send_replace(replaced);
        eventually(|| !scene.peers.hangs(&scene.peer.id)).await;
    }

    #[tokio::test]
    async fn an_answer_that_stops_is_waited_for_while_the_peer_is_there() {
        let scene = Scene::new().await;
        let (_, mut request) = scene.peers.begin(&scene.peer.id).unwrap();
        let late = async {
            sleep(QUIET * 6).await;
            Ok(1)
        };
        assert_eq!(request.hear(late).await, Ok(1));
        scene.hangs.send_replace(true);
        let never = pending::<Result<u32, PeerError>>();
        assert_eq!(request.hear(never).await, Err(PeerError::Stalled));
        let again = scene.peers.begin(&scene.peer.id);
        assert_eq!(again.map(drop).unwrap_err(), PeerError::Ejected);
    }

    #[tokio::test]
    async fn a_peer_whose_line_is_full_of_other_answers_is_busy() {
        let scene = Scene::new().await;
        let begin = || scene.peers.begin_pieces(&scene.peer.id).unwrap().1;
        let timed_out = |request: PeerRequest| {
            let judged = request.judged(PeerError::Timeout);
            let begun = request.begun::<()>(Err(PeerError::Timeout));
            // It has not said that it is busy, so no visitor is turned away for it.
            assert_eq!(begun.map(drop), Err(PeerError::Timeout));
            judged
        };
        let (mut body, waiting) = (begin(), begin());
        let part = async {
            sleep(LOOK_EVERY).await;
            Ok(1)
        };
        assert_eq!(body.hear(part).await, Ok(1));
        assert_eq!(timed_out(waiting), PeerError::Busy);
        assert!(!scene.peers.report()[0].ejected);

        // An answer to a probe does not count: a peer that stalls all objects may give one.
        let waiting = begin();
        scene.peers.put_in_doubt(&scene.peer.id, Duration::ZERO);
        eventually(|| scene.peers.0.health.doubt(&scene.peer.id) == Doubt::None).await;
        assert_eq!(timed_out(waiting), PeerError::Timeout);
        assert!(scene.peers.report()[0].ejected);
    }

    /// The peer is a shield that waits for its origin. Any other source would ask that once more.
    #[tokio::test]
    async fn a_late_probe_ends_no_answer_that_has_begun() {
        let scene = Scene::new().await;
        let id = &scene.peer.id;
        for _ in 0..40 {
            // So it is known when answers are late, and the budget allows a hedge.
            scene.peers.0.health.answered(id, 100.0);
            let _ = scene.peers.hedge_after(id);
        }
        let (_, mut request) = scene.peers.begin(id).unwrap();
        scene.hangs.send_replace(true);
        let result = async {
            // The probe begins after a quarter of a second, and counts as unanswered half a second later.
            sleep(QUIET * 5 / 2).await;
            scene.hangs.send_replace(false);
            sleep(QUIET).await;
            Ok(1)
        };
        assert_eq!(request.hear_result(result).await, Ok(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_has_longer_while_this_machine_is_busy() {
        let longest = QUIET * 4;
        let wait = async || {
            let (begun, never) = (Instant::now(), pending::<()>());
            assert!(within_usual(QUIET, longest, never).await.is_none());
            begun.elapsed()
        };
        let calm = wait().await;
        assert!((QUIET..QUIET * 2).contains(&calm), "{calm:?}");
        let wakes_late = async {
            for _ in 0..1_000 {
                tokio::time::advance(PART * 4).await;
            }
        };
        tokio::select! {
            busy = wait() => assert!(busy > longest, "{busy:?}"),
            () = wakes_late => panic!("it does not end"),
        }
    }
}
