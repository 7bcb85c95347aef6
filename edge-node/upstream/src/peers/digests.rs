//! The digests of the objects that peers hold, pulled whenever gossip announces a change. Readers on the request path
//! never wait.

pub mod wanted;

use std::{collections::HashMap, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use http::{HeaderMap, StatusCode};
use membership::{
    node::{DigestVersion, NodeId, NodeInfo},
    view::ClusterView,
};
use object::digest::{BadDigest, Digest, UPDATE_BYTES_MAX};
use runtime::process::memory;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until},
};
use tracing::{debug, warn};
use wire::timeouts;

use self::wanted::WantedDigests;
use super::{
    PeerClient, PeerError,
    allowance::DigestRateLimit,
    digest_accuracy::{Distrust, DistrustReason, can_hold},
    health::{PeerHealth, Severity},
};
use crate::{
    control_plane::retry_after,
    events::Events,
    http_client::{Fault, RequestTimeouts, SendError},
};

/// Maximum number of concurrent pulls, because a snapshot may take tens of megabytes while it is read.
const PULLS_MAX: usize = 4;
/// Shortest time between two pulls from a peer. If a peer changes all the time, each delta is then worth its request.
/// Digests are seconds old at most.
const PULL_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Longest time for a pull: a snapshot of the largest size takes this long at ten megabits per second.
const PULL_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes charged for a truncated response, whose real size is unknown.
const TRUNCATED_CHARGE_BYTES: usize = UPDATE_BYTES_MAX / 8;
/// How long the digest of a peer that left the view is kept, because the peer may come back.
const RETENTION: Duration = Duration::from_secs(30);

/// Time until the next pull of a digest that did not fit into memory.
const NO_ROOM_PAUSE: Duration = Duration::from_hours(1);

/// Returns the memory for all digests: a sixteenth of the machine's. Blocks briefly.
pub(super) fn memory_share() -> usize {
    let bytes = memory::total_bytes().and_then(|total| usize::try_from(total / 16).ok());
    bytes.unwrap_or(usize::MAX)
}

/// The digests of all peers. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Digests(Arc<ArcSwap<HashMap<NodeId, Arc<Digest>>>>);

impl Digests {
    /// Returns a snapshot of all digests.
    pub(super) fn load(&self) -> Arc<HashMap<NodeId, Arc<Digest>>> {
        self.0.load_full()
    }

    /// Drops the digest of `peer`, which is now distrusted.
    pub(super) fn distrust(&self, peer: &NodeId, distrust: Distrust, events: &dyn Events) {
        self.change(|all| drop(all.remove(peer)));
        let why = distrust.reason.description();
        let seconds = distrust.seconds_left(Instant::now());
        warn!(%peer, why, seconds, "peer digest distrusted");
        events.digest_distrusted(peer, distrust.reason.label());
    }

    fn change(&self, change: impl Fn(&mut HashMap<NodeId, Arc<Digest>>)) {
        self.0.rcu(|all| {
            let mut all = HashMap::clone(all);
            change(&mut all);
            all
        });
    }
}

/// The task that keeps [`Digests`] current. Only one may run.
pub(super) struct DigestPuller {
    /// Where the digests are published.
    pub(super) digests: Digests,
    /// The client for pulls. Its health table records round trips and unreachable peers.
    pub(super) client: PeerClient,
    /// This node, which pulls nothing from itself.
    pub(super) me: NodeId,
    /// The nodes of the cluster, and the versions of their digests.
    pub(super) view: watch::Receiver<Arc<ClusterView>>,
    /// Every other edge, the nearest first.
    pub(super) nearest: Arc<dyn Fn() -> Vec<NodeId> + Send + Sync>,
    /// Addresses of peer listeners that differ from those in the view.
    pub(super) address_overrides: Arc<HashMap<NodeId, String>>,
    /// The memory for all digests. A peer whose digest does not fit is treated like a distant one.
    pub(super) bytes_max: usize,
    /// The receiver of pull metrics.
    pub(super) events: Arc<dyn Events>,
}

/// The state of the pulls from one peer.
struct Subscription {
    pulling: bool,
    failures: u32,
    not_before: Instant,
    last_seen: Instant,
    rate_limit: DigestRateLimit,
}

/// The result of a pull, and the bytes received even if it failed.
struct PullOutcome {
    peer: NodeId,
    bytes: usize,
    result: Result<PulledDigest, PullError>,
}

struct PulledDigest {
    digest: Arc<Digest>,
    /// The time to the response headers, if the response was small.
    round_trip: Option<Duration>,
    kind: &'static str,
}

impl DigestPuller {
    /// Runs until it is dropped or gossip ends.
    pub(super) async fn run(mut self) {
        let mut subscriptions: HashMap<NodeId, Subscription> = HashMap::new();
        let mut pulls: JoinSet<PullOutcome> = JoinSet::new();
        let mut wanted = WantedDigests::default();
        loop {
            let view = self.view.borrow_and_update().clone();
            let others = view.peers_of(&self.me).count();
            wanted.update(others, &*self.nearest, Instant::now());
            let wake = self.start_due_pulls(&view, &mut wanted, &mut subscriptions, &mut pulls);
            tokio::select! {
                changed = self.view.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                Some(done) = pulls.join_next() => match done {
                    Ok(end) => self.finish_pull(end, &mut subscriptions),
                    Err(error) => {
                        warn!(%error, "digest pull task failed");
                        // The error does not say which digest pull failed, so reset all peers with a pull in progress.
                        subscriptions.retain(|_, s| !s.pulling);
                    }
                },
                () = sleep_until(wake) => {}
            }
        }
    }

    /// Starts the pulls that are due, forgets peers that left long ago, and returns when to run again.
    fn start_due_pulls(
        &self,
        view: &ClusterView,
        wanted: &mut WantedDigests,
        subscriptions: &mut HashMap<NodeId, Subscription>,
        pulls: &mut JoinSet<PullOutcome>,
    ) -> Instant {
        let now = Instant::now();
        let digests = self.digests.load();
        let health = &self.client.health;
        let mut wake = now + RETENTION;
        let mut peers = Vec::from_iter(view.peers_of(&self.me));
        peers.sort_by_cached_key(|peer| wanted.rank(&peer.id));
        for peer in peers {
            let subscription =
                subscriptions
                    .entry(peer.id.clone())
                    .or_insert_with(|| Subscription {
                        pulling: false,
                        failures: 0,
                        not_before: now,
                        last_seen: now,
                        rate_limit: DigestRateLimit::new(now),
                    });
            subscription.last_seen = now;
            let mine = digests.get(&peer.id);
            let version = mine.and_then(|digest| digest.version());
            let due = peer.digest.is_some_and(|theirs| is_behind(version, theirs))
                && wanted.is_worth_pulling(peer, mine.is_some());
            if !due
                || subscription.pulling
                || peer.peer.is_empty()
                || !health.trusts_digest(&peer.id)
            {
                continue;
            }
            let not_before = subscription.not_before;
            if not_before > now {
                wake = wake.min(not_before);
            } else if pulls.len() < PULLS_MAX {
                if let Err(later) = wanted.start_pull(mine.map(|_| not_before), now) {
                    wake = wake.min(later);
                    continue;
                }
                subscription.pulling = true;
                pulls.spawn(self.pull(peer, mine.cloned()));
            }
        }
        subscriptions.retain(|_, s| s.pulling || now < s.last_seen + RETENTION);
        let keep = |id: &NodeId| {
            subscriptions.contains_key(id) && wanted.rank(id).is_some() && health.trusts_digest(id)
        };
        if !digests.keys().all(keep) {
            self.digests.change(|all| all.retain(|id, _| keep(id)));
        }
        health.retain(|id| subscriptions.contains_key(id));
        wake
    }

    fn finish_pull(&self, end: PullOutcome, subscriptions: &mut HashMap<NodeId, Subscription>) {
        let peer = &end.peer;
        let now = Instant::now();
        let Some(subscription) = subscriptions.get_mut(peer) else {
            return;
        };
        subscription.pulling = false;
        let (wait, is_new) = subscription.rate_limit.spend(end.bytes, now);
        if is_new {
            let seconds = wait.as_secs();
            warn!(%peer, seconds, "peer digest changes too often; pulling it less often");
            self.events.digest_distrusted(peer, "flood");
        }
        let is_throttled = subscription.rate_limit.is_throttled();
        self.client
            .health
            .with(peer, |h| h.is_digest_throttled = is_throttled);
        let room = self.room_for(peer);
        let fitting = |pulled: PulledDigest| {
            if pulled.digest.memory_bytes() <= room {
                Ok(pulled)
            } else {
                Err(PullError::NoRoom)
            }
        };
        match end.result.and_then(fitting) {
            Err(error @ PullError::NoRoom) => {
                warn!(%peer, %error, "cannot pull peer digest");
                subscription.not_before = now + NO_ROOM_PAUSE;
                self.digests.change(|all| drop(all.remove(peer)));
            }
            Ok(pulled) => {
                self.events.digest_pulled(peer, pulled.kind);
                subscription.failures = 0;
                subscription.not_before = now + wait.max(PULL_INTERVAL_MIN);
                if let Some(round_trip) = pulled.round_trip {
                    self.client.health.record_round_trip(peer, round_trip);
                }
                self.digests
                    .change(|all| drop(all.insert(peer.clone(), pulled.digest.clone())));
            }
            Err(error) => {
                self.events.digest_pulled(peer, "failed");
                subscription.failures += 1;
                subscription.not_before = now + wait.max(retry_after(subscription.failures));
                if let PullError::Peer(PeerError::Connect(..)) = error {
                    self.client
                        .health
                        .with(peer, |h| h.failed(Severity::Failed, "connect", now));
                }
                if let PullError::Impossible | PullError::Invalid(BadDigest::Crowded) = error {
                    let start_distrust = |h: &mut PeerHealth| {
                        h.digest_accuracy
                            .start_distrust(DistrustReason::Impossible, now)
                    };
                    let distrust = self.client.health.with(peer, start_distrust);
                    return self.digests.distrust(peer, distrust, &*self.events);
                }
                match subscription.failures {
                    1 => warn!(%peer, %error, "cannot pull peer digest"),
                    failures => debug!(%peer, %error, failures, "cannot pull peer digest"),
                }
            }
        }
    }

    /// Returns the memory that the other peers' digests leave for that of `peer`.
    fn room_for(&self, peer: &NodeId) -> usize {
        let all = self.digests.load();
        let others = all.iter().filter(|(id, _)| *id != peer);
        let used = others.map(|(_, digest)| digest.memory_bytes()).sum();
        self.bytes_max.saturating_sub(used)
    }

    fn pull(
        &self,
        peer: &NodeInfo,
        mine: Option<Arc<Digest>>,
    ) -> impl Future<Output = PullOutcome> + Send + 'static {
        let client = self.client.clone();
        let room = self.room_for(&peer.id);
        let id = peer.id.clone();
        let capacity_bytes = peer.capacity_bytes;
        let addr = self
            .address_overrides
            .get(&peer.id)
            .unwrap_or(&peer.peer)
            .clone();
        async move {
            let current = mine.unwrap_or_default();
            let mut bytes = 0;
            let result = match pull_once(&client, &id, &addr, &current, room, &mut bytes).await {
                // The delta does not apply to the local copy of the digest. Pull a snapshot instead.
                Err(PullError::Invalid(error)) if current.version().is_some() => {
                    debug!(peer = %id, %error, "digest delta does not apply; pulling a snapshot");
                    pull_once(&client, &id, &addr, &Arc::default(), room, &mut bytes).await
                }
                result => result,
            };
            let result = match result {
                Ok(pulled) if !can_hold(capacity_bytes, pulled.digest.len()) => {
                    Err(PullError::Impossible)
                }
                result => result,
            };
            PullOutcome {
                peer: id,
                bytes,
                result,
            }
        }
    }
}

/// Checks whether gossip announces a newer digest than ours. Gossip may also lag behind what was pulled.
fn is_behind(mine: Option<DigestVersion>, theirs: DigestVersion) -> bool {
    mine.is_none_or(|mine| mine.epoch != theirs.epoch || mine.seq < theirs.seq)
}

#[derive(Debug, thiserror::Error)]
enum PullError {
    #[error("{0}")]
    Peer(#[from] PeerError),
    #[error("responded with {0}")]
    Status(StatusCode),
    #[error(transparent)]
    Invalid(#[from] BadDigest),
    #[error("the digest lists more objects than the node can hold")]
    Impossible,
    #[error("the digest is too large for this machine's memory")]
    NoRoom,
    #[error("cannot decode the digest: {0}")]
    Task(#[from] tokio::task::JoinError),
}

impl From<SendError> for PullError {
    fn from(error: SendError) -> Self {
        match error.fault {
            Fault::TooLarge => Self::NoRoom,
            _ => Self::Peer(error.into()),
        }
    }
}

/// Updates the digest `current` with one pull of at most `room` bytes. Adds the number of bytes received to `bytes`.
async fn pull_once(
    client: &PeerClient,
    peer: &NodeId,
    addr: &str,
    current: &Arc<Digest>,
    room: usize,
    bytes: &mut usize,
) -> Result<PulledDigest, PullError> {
    let (path, kind) = match current.version() {
        Some(DigestVersion { epoch, seq }) => {
            (format!("{}?since={epoch},{seq}", wire::DIGEST), "delta")
        }
        None => (wire::DIGEST.to_owned(), "snapshot"),
    };
    let request = || Ok(client.request(peer, addr, &path, HeaderMap::new())?);
    let timeouts = RequestTimeouts {
        connect: timeouts::CONNECT_MAX.get(),
        head: timeouts::DIGEST_HEAD.get(),
    };
    let deadline = Instant::now() + PULL_TIMEOUT;
    let response = client
        .pool
        .document(request, timeouts, UPDATE_BYTES_MAX.min(room), deadline)
        .await;
    if let Err(PullError::Peer(
        PeerError::Stalled | PeerError::ClosedEarly | PeerError::InvalidResponse(_),
    )) = response
    {
        *bytes += TRUNCATED_CHARGE_BYTES;
    }
    let response = response?;
    *bytes += response.body.len();
    if response.head.status != StatusCode::OK {
        return Err(PullError::Status(response.head.status));
    }
    let mut digest = Digest::clone(current);
    let body = response.body;
    // A large digest takes milliseconds, so do not read it on a runtime thread.
    let digest =
        runtime::task::spawn_blocking(move || digest.apply(&body).map(|()| Arc::new(digest)))
            .await??;
    let round_trip = response.round_trip.filter(|_| kind == "delta");
    Ok(PulledDigest {
        digest,
        round_trip,
        kind,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use bytes::Bytes;
    use crypto::secret::ClusterSecret;
    use http::{Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use link::auth::{Signer, Verifier};
    use membership::node::Role;
    use object::{digest::Holdings, key::Key};
    use runtime::{clock::Clock, net::SystemNet};

    use super::*;
    use crate::{
        http_client::{KeepAliveLimits, Pool},
        peers::health::{Health, PeerState},
        scripted::{RecordedEvents, ScriptedServer, eventually, serving},
    };

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn key(n: u32) -> Key {
        Key::of(&[&n.to_le_bytes()])
    }

    fn secret() -> ClusterSecret {
        ClusterSecret::from_bytes(b"0123456789abcdef0123456789abcdef").unwrap()
    }

    /// Starts a peer with a real digest. With `garble`, it sends an invalid response to `?since=`.
    async fn peer(holdings: Arc<Mutex<Holdings>>, garble: bool) -> ScriptedServer {
        let verifier = Arc::new(Verifier::new(secret(), id("peer")));
        serving(move |request: Request<Incoming>| {
            let field = |name: &str| request.headers().get(name)?.to_str().ok();
            let target = request.uri().path_and_query().unwrap().as_str();
            verifier
                .verify("GET", target, field, Clock::system().unix_ms())
                .unwrap();
            let since = request.uri().query().map(|query| {
                let (epoch, seq) = query
                    .strip_prefix("since=")
                    .unwrap()
                    .split_once(',')
                    .unwrap();
                DigestVersion {
                    epoch: epoch.parse().unwrap(),
                    seq: seq.parse().unwrap(),
                }
            });
            let body = match since {
                Some(_) if garble => b"no digest".to_vec(),
                since => holdings.lock().unwrap().update_since(since).encode(),
            };
            async move { Response::new(Full::from(Bytes::from(body))) }
        })
        .await
    }

    struct Fixture {
        digests: Digests,
        health: Arc<Health>,
        events: Arc<RecordedEvents>,
        view: watch::Sender<Arc<ClusterView>>,
        addr: String,
    }

    impl Fixture {
        fn puller(addr: String) -> (Self, DigestPuller) {
            let fixture = Self {
                digests: Digests::default(),
                health: Arc::default(),
                events: Arc::default(),
                view: watch::Sender::new(Arc::default()),
                addr,
            };
            let puller = DigestPuller {
                digests: fixture.digests.clone(),
                client: PeerClient {
                    pool: Pool::new(Arc::new(SystemNet), KeepAliveLimits::NODES),
                    signer: Signer::new(secret(), id("me")),
                    clock: Clock::system(),
                    health: fixture.health.clone(),
                    shares_headers: true,
                },
                me: id("me"),
                view: fixture.view.subscribe(),
                nearest: Arc::new(Vec::new),
                address_overrides: Arc::default(),
                bytes_max: usize::MAX,
                events: fixture.events.clone(),
            };
            (fixture, puller)
        }

        /// Announces this version of the peer's digest.
        fn gossip(&self, version: DigestVersion) {
            let mut peer = NodeInfo::new(id("peer"), Role::Edge);
            peer.peer.clone_from(&self.addr);
            peer.digest = Some(version);
            let mut me = NodeInfo::new(id("me"), Role::Edge);
            me.digest = Some(version);
            self.view
                .send_replace(Arc::new(ClusterView::new([me, peer])));
        }

        fn claims(&self, key: Key) -> bool {
            self.digests
                .load()
                .get(&id("peer"))
                .is_some_and(|digest| digest.contains(key))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_nearest_peers_digests_are_pulled_and_kept() {
        let holdings = Arc::new(Mutex::new(Holdings::new(7)));
        holdings.lock().unwrap().add(key(1));
        let server = peer(holdings.clone(), false).await;
        let (fixture, mut puller) = Fixture::puller(server.address());
        let crowd = |i: usize| id(&format!("edge-{i:03}"));
        puller.nearest = Arc::new(move || {
            std::iter::once(id("peer"))
                .chain((0..200).map(crowd))
                .collect()
        });
        let version = holdings.lock().unwrap().version();
        let node = |name: NodeId, addr: &str| {
            let mut node = NodeInfo::new(name, Role::Edge);
            node.peer = addr.to_owned();
            node.digest = Some(version);
            node
        };
        // The digest of the farthest peer is here already, as if the cluster had been small.
        let stranger = node(crowd(199), &fixture.addr);
        fixture
            .digests
            .change(|all| drop(all.insert(crowd(199), Arc::default())));
        let mut all = vec![node(id("peer"), &fixture.addr), stranger];
        all.extend((0..199).map(|i| node(crowd(i), "")));
        fixture.view.send_replace(Arc::new(ClusterView::new(all)));
        let running = runtime::spawn(puller.run());
        eventually(|| fixture.claims(key(1))).await;
        eventually(|| !fixture.digests.load().contains_key(&crowd(199))).await;
        assert_eq!(fixture.events.all(), ["peer digest snapshot"]);
        running.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn digest_is_pulled_when_gossip_announces_a_change() {
        let holdings = Arc::new(Mutex::new(Holdings::new(7)));
        for n in 0..1000 {
            holdings.lock().unwrap().add(key(n));
        }
        let server = peer(holdings.clone(), false).await;
        let (fixture, puller) = Fixture::puller(server.address());
        let running = runtime::spawn(puller.run());
        fixture.gossip(holdings.lock().unwrap().version());
        eventually(|| fixture.claims(key(999))).await;
        assert!(!fixture.claims(key(1000)) && !fixture.digests.load().contains_key(&id("me")));

        let changed = {
            let mut holdings = holdings.lock().unwrap();
            holdings.add(key(1000));
            holdings.remove(key(0));
            holdings.version()
        };
        fixture.gossip(changed);
        eventually(|| fixture.claims(key(1000)) && !fixture.claims(key(0))).await;
        assert_eq!(
            fixture.events.all(),
            ["peer digest snapshot", "peer digest delta"]
        );
        // The delta pull has a small response, so it yields a round-trip measurement.
        assert!(fixture.health.of(&id("peer")).round_trip_ms().is_some());

        // The peer restarts: a new epoch, and no objects.
        *holdings.lock().unwrap() = Holdings::new(8);
        fixture.gossip(DigestVersion { epoch: 8, seq: 0 });
        eventually(|| !fixture.claims(key(1000))).await;
        running.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn a_digest_that_outgrows_the_memory_share_is_dropped() {
        let holdings = Arc::new(Mutex::new(Holdings::new(7)));
        holdings.lock().unwrap().add(key(0));
        let server = peer(holdings.clone(), false).await;
        let (fixture, mut puller) = Fixture::puller(server.address());
        puller.bytes_max = 100_000;
        let running = runtime::spawn(puller.run());
        fixture.gossip(holdings.lock().unwrap().version());
        eventually(|| fixture.claims(key(0))).await;

        for n in 1..60_000 {
            holdings.lock().unwrap().add(key(n));
        }
        fixture.gossip(holdings.lock().unwrap().version());
        eventually(|| fixture.digests.load().is_empty()).await;
        assert!(fixture.health.trusts_digest(&id("peer")));
        running.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn an_inapplicable_delta_is_followed_by_a_snapshot() {
        let holdings = Arc::new(Mutex::new(Holdings::new(7)));
        holdings.lock().unwrap().add(key(1));
        let server = peer(holdings.clone(), true).await;
        let (fixture, puller) = Fixture::puller(server.address());
        let running = runtime::spawn(puller.run());
        fixture.gossip(holdings.lock().unwrap().version());
        eventually(|| fixture.claims(key(1))).await;
        holdings.lock().unwrap().add(key(2));
        fixture.gossip(holdings.lock().unwrap().version());
        eventually(|| fixture.claims(key(2))).await;
        assert_eq!(fixture.events.of("peer digest snapshot"), 2);
        running.abort();
    }

    /// A crafted digest of 131 kB with every fingerprint in a single bucket would match every key, so it is distrusted.
    #[tokio::test(start_paused = true)]
    async fn impossible_digest_is_distrusted() {
        let mut body = vec![1, 0, 0];
        for number in [7_u64, 1, 0, 1 << 16, 0] {
            body.extend(number.to_le_bytes());
        }
        let server = serving(move |_: Request<Incoming>| {
            let body = body.clone();
            async move { Response::new(Full::from(Bytes::from(body))) }
        })
        .await;
        let (fixture, puller) = Fixture::puller(server.address());
        let running = runtime::spawn(puller.run());
        fixture.gossip(DigestVersion { epoch: 7, seq: 1 });
        eventually(|| fixture.events.of("peer distrusted impossible") == 1).await;
        assert!(!fixture.claims(key(1)) && !fixture.health.trusts_digest(&id("peer")));
        // No more digests are pulled from the peer.
        let pulled = fixture.events.of("peer digest failed");
        fixture.gossip(DigestVersion { epoch: 8, seq: 1 });
        tokio::time::sleep(PULL_INTERVAL_MIN * 2).await;
        assert_eq!(fixture.events.of("peer digest failed"), pulled);
        running.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_peer_is_ejected_and_retried() {
        let holdings = Arc::new(Mutex::new(Holdings::new(7)));
        holdings.lock().unwrap().add(key(1));
        let empty = ScriptedServer::refusing().await;
        let (mut fixture, puller) = Fixture::puller(empty.trim_start_matches("http://").into());
        let running = runtime::spawn(puller.run());
        fixture.gossip(holdings.lock().unwrap().version());
        eventually(|| fixture.events.of("peer digest failed") > 0).await;
        assert_eq!(
            fixture.health.of(&id("peer")).last_failure(),
            Some("connect")
        );
        assert_ne!(
            fixture.health.of(&id("peer")).state(Instant::now()),
            PeerState::Good
        );
        let server = peer(holdings.clone(), false).await;
        fixture.addr = server.address();
        fixture.gossip(holdings.lock().unwrap().version());
        eventually(|| fixture.claims(key(1))).await;
        running.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn digest_of_a_departed_peer_is_kept_briefly() {
        let (fixture, puller) = Fixture::puller(String::new());
        fixture
            .digests
            .change(|all| drop(all.insert(id("peer"), Arc::default())));
        let mut subscriptions = HashMap::new();
        let mut wanted = WantedDigests::default();
        let mut pulls = JoinSet::new();
        fixture.gossip(DigestVersion::default());
        let view = fixture.view.borrow().clone();
        puller.start_due_pulls(&view, &mut wanted, &mut subscriptions, &mut pulls);
        let empty = ClusterView::default();
        puller.start_due_pulls(&empty, &mut wanted, &mut subscriptions, &mut pulls);
        assert_eq!(fixture.digests.load().len(), 1);
        subscriptions.get_mut(&id("peer")).unwrap().last_seen -= RETENTION;
        puller.start_due_pulls(&empty, &mut wanted, &mut subscriptions, &mut pulls);
        assert!(fixture.digests.load().is_empty() && subscriptions.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_cluster_opens_connections_for_digests_slowly_and_nearest_first() {
        let (_fixture, puller) = Fixture::puller(String::new());
        let view = ClusterView::new([("a", 1), ("b", 1), ("c", 0)].map(|(name, seq)| NodeInfo {
            peer: "127.0.0.1:9".to_owned(),
            digest: Some(DigestVersion { epoch: 1, seq }),
            ..NodeInfo::new(id(name), Role::Edge)
        }));
        let mut wanted = WantedDigests::default();
        wanted.update(200, || ["c", "b", "a"].map(id).into(), Instant::now());
        let mut subscriptions = HashMap::new();
        let mut pulls = JoinSet::new();
        for expected in [
            [false, true, false],
            [true, true, false],
            [true, true, false],
        ] {
            puller.start_due_pulls(&view, &mut wanted, &mut subscriptions, &mut pulls);
            let pulling = ["a", "b", "c"].map(|name| subscriptions[&id(name)].pulling);
            assert_eq!(pulling, expected);
            pulls.abort_all();
            tokio::time::advance(wanted::COLD_PULL_INTERVAL).await;
        }
    }

    #[test]
    fn a_digest_is_behind_if_gossip_has_a_newer_version_or_another_epoch() {
        let v = |epoch, seq| DigestVersion { epoch, seq };
        for (mine, theirs, behind) in [
            (None, v(7, 0), true),
            (Some(v(7, 3)), v(7, 3), false),
            (Some(v(7, 3)), v(7, 4), true),
            (Some(v(7, 4)), v(7, 3), false),
            (Some(v(7, 4)), v(8, 0), true),
            // The peer restarted with a clock that was set back.
            (Some(v(7, 4)), v(6, 0), true),
        ] {
            assert_eq!(is_behind(mine, theirs), behind, "{mine:?} {theirs:?}");
        }
    }
}
