//! Ten edges request one large object at once, over uplinks as slow as the origin's. No single edge could send it
//! to all others in time, so each sends a share.

use std::{sync::LazyLock, time::Duration};

use anyhow::ensure;
use futures_util::future::join_all;
use harness::nodes::process::eventually;
use harness::{
    clients::client::{Client, HashedResponse},
    doubles::origin::{MockResponse, Origin},
    links::{
        proxy::{Conditions, Proxy},
        region::REGIONS,
    },
    nodes::cluster::{Cluster, EdgeLinks, HOST, Node, Plan},
    pattern::Pattern,
};
use tokio::{
    sync::{Mutex, MutexGuard},
    task::JoinHandle,
    time::Instant,
};

use crate::{heard_of, peers::shield, stored};

const EDGES: usize = 10;

/// The object's size; `SWARM_BYTES` overrides it.
static BYTES: LazyLock<u64> =
    LazyLock::new(|| crate::number_from_env("SWARM_BYTES").unwrap_or(64 << 20));
/// Bytes per second of each edge's uplink, and of the origin's: the whole object takes thirteen seconds.
/// `SWARM_LINE` overrides it; choose a rate at which the machine is not the bottleneck.
static LINK_RATE: LazyLock<u64> =
    LazyLock::new(|| crate::number_from_env("SWARM_LINE").unwrap_or(5 << 20));

/// Only one swarm runs at a time. The links must be the bottleneck, and thirty edges with their links need more
/// than two cores.
static TURN: Mutex<()> = Mutex::const_new(());

/// Returns `percent` of the time for one transfer over one link.
fn share_of_transfer(percent: u64) -> Duration {
    Duration::from_millis(*BYTES * 10 * percent / *LINK_RATE)
}

struct Fixture {
    origin: Origin,
    link: Proxy,
    cluster: Cluster,
    body: Pattern,
    _turn: MutexGuard<'static, ()>,
}

impl Fixture {
    async fn new(seed: u64) -> Self {
        let turn = TURN.lock().await;
        let origin = Origin::start().await.unwrap();
        let link = Proxy::start(
            &origin.address().to_string(),
            Conditions::limited(*LINK_RATE),
        )
        .await
        .unwrap();
        let url = format!("http://{}", link.address());
        let mut plan = Plan::new(EDGES, &url)
            .links(EdgeLinks::Uplinks)
            .short_timeouts();
        plan.regions = vec![REGIONS[0]; EDGES];
        let cluster = shield::settled(plan).await;
        let body = Pattern::new(seed, *BYTES);
        let fixture = Self {
            origin,
            link,
            cluster,
            body,
            _turn: turn,
        };
        fixture.limit(Conditions::limited(*LINK_RATE));
        fixture
    }

    /// Applies `conditions` to all links.
    fn limit(&self, conditions: Conditions) {
        self.link.set(conditions);
        for edge in 0..EDGES {
            self.cluster.uplink(edge).set(conditions);
        }
    }

    /// Routes a path at the origin whose shield is the first edge, and returns it.
    async fn path(&self, name: &str) -> String {
        let path = shield::path_at(&self.cluster.edges[0], name).await;
        let response = MockResponse::pattern(&self.body)
            .max_age(600)
            .header("etag", "\"1\"");
        self.origin.route(&path, response);
        path
    }

    /// Measures one transfer over one link.
    async fn direct(&self) -> Duration {
        let response = MockResponse::pattern(&self.body);
        self.origin.route("/direct", response);
        let url = format!("http://{}/direct", self.link.address());
        self.took(fetch(&url).await, 200)
    }

    fn took(&self, (took, response): (Duration, HashedResponse), status: u16) -> Duration {
        assert_eq!((response.status, response.hash), (status, self.body.hash()));
        took
    }

    /// Returns the time until every edge has all of `path`, and how many copies the origin sent.
    async fn everybody(&self, path: &str) -> (Duration, f64) {
        let before = self.origin.body_bytes();
        let fetching = self.cluster.edges.iter().map(|edge| begin(edge, path));
        let (took, copies) = self.fetched(fetching.collect(), before).await;
        println!("{path}: {took:.1?}");
        (took.into_iter().max().unwrap(), copies)
    }

    /// Checks that all edges finished within `percent` of the time for one transfer. A busy machine may add the
    /// time that the same run takes without limits.
    async fn check_time(&self, took: Duration, percent: u32, direct: Duration) {
        let most = direct * percent / 100;
        if took <= most {
            return;
        }
        self.limit(Conditions::default());
        let path = self.path(&format!("unlimited-{percent}")).await;
        let (machine, _) = self.everybody(&path).await;
        self.limit(Conditions::limited(*LINK_RATE));
        assert!(took <= most + machine, "{took:?} of {most:?} + {machine:?}");
    }

    /// Waits for the downloads and checks their bodies. Returns their times, and how many copies the origin has
    /// sent beyond its first `before` bytes.
    async fn fetched(&self, fetching: Vec<Download>, before: u64) -> (Vec<Duration>, f64) {
        let fetched = join_all(fetching).await.into_iter();
        let took = fetched.map(|fetched| self.took(fetched.unwrap(), 200));
        let took = took.collect();
        let copies = (self.origin.body_bytes() - before) as f64 / *BYTES as f64;
        (took, copies)
    }

    /// Returns how many peer requests the edges have served with this result.
    async fn peer_responses(&self, result: &str) -> f64 {
        let label = format!("answer=\"{result}\"");
        let mut sum = 0.0;
        for edge in &self.cluster.edges {
            let counted = edge.metric("edge_peer_answers_total", &[&label]).await;
            // An edge that was killed has no metrics.
            sum += counted.unwrap_or(0.0);
        }
        sum
    }

    /// Returns how many bytes from `source` the edges have sent to clients.
    async fn sent(&self, source: &str) -> f64 {
        let label = format!("source=\"{source}\"");
        let mut sum = 0.0;
        for edge in &self.cluster.edges {
            let sent = edge.metric("edge_response_bytes_total", &[&label]).await;
            sum += sent.unwrap();
        }
        sum
    }
}

async fn fetch(url: &str) -> (Duration, HashedResponse) {
    let begun = Instant::now();
    let response = Client::new().digest(url, &[("host", HOST)]).await.unwrap();
    (begun.elapsed(), response)
}

type Download = JoinHandle<(Duration, HashedResponse)>;

fn begin(edge: &Node, path: &str) -> Download {
    let url = edge.url(path);
    tokio::spawn(async move { fetch(&url).await })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a swarm of edges"]
async fn ten_edges_share_pieces_of_an_object_while_it_is_being_fetched() {
    let fixture = Fixture::new(61).await;
    let direct = fixture.direct().await;
    let path = fixture.path("equal").await;
    let (equal, copies) = fixture.everybody(&path).await;
    let pieces = fixture.peer_responses("piece").await;
    println!("direct {direct:.1?}, ten edges {equal:.1?}, {copies:.3} copies, {pieces} pieces");
    assert!((1.0..=1.1).contains(&copies), "{copies}");
    // Eight edges get each piece from another than the shield.
    assert!(pieces >= (*BYTES >> 20) as f64 * 7.0, "{pieces}");
    // Each of nine edges gets eight ninths of the object from peers; only those bytes count under the source `peer`.
    let from_peers = fixture.sent("peer").await;
    let least = *BYTES as f64 * 7.0;
    let most = *BYTES as f64 * 8.1;
    assert!((least..most).contains(&from_peers), "{from_peers}");
    fixture.check_time(equal, 180, direct).await;

    let path = fixture.path("slow").await;
    fixture
        .cluster
        .uplink(4)
        .set(Conditions::limited(*LINK_RATE / 10));
    let (slow, copies) = fixture.everybody(&path).await;

    println!("with a slow one {slow:.1?}, {copies:.3} copies");
    assert!((1.0..=1.1).contains(&copies), "{copies}");
    fixture.check_time(slow, 220, direct).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a swarm of edges"]
async fn a_killed_edge_and_a_corrupting_link_do_not_affect_other_edges() {
    let mut fixture = Fixture::new(62).await;
    let path = fixture.path("broken").await;
    fixture.cluster.uplink(3).set(Conditions {
        corrupted: true,
        ..Conditions::limited(*LINK_RATE)
    });
    let before = fixture.origin.body_bytes();
    let edges = fixture.cluster.edges.iter();
    let mut fetching: Vec<_> = edges.map(|edge| begin(edge, &path)).collect();
    tokio::time::sleep(share_of_transfer(40)).await;
    let victim = fetching.remove(6);
    assert!(!victim.is_finished());
    victim.abort();
    fixture.cluster.edges[6].kill9().await.unwrap();
    let (took, copies) = fixture.fetched(fetching, before).await;
    println!("{took:.1?}, {copies:.3} copies");
    assert!((1.0..=1.1).contains(&copies), "{copies}");
    let mut noticed = 0;
    for edge in &fixture.cluster.edges {
        // Skip the edge that was killed.
        let Ok(peers) = edge.get_admin("/peers").await else {
            continue;
        };
        let peers = peers.json().unwrap();
        let peers = peers["peers"].as_array().unwrap();
        let liar = peers.iter().find(|peer| peer["id"] == "edge-4");
        let has_failed = liar.is_some_and(|liar| !liar["last_failure"].is_null());
        noticed += usize::from(has_failed);
    }
    // Corruption in transit breaks connections, and no corrupted data is used.
    assert!(noticed > 0);
}

/// The shield dies while it distributes the object; every edge resumes from the pieces that it has.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a swarm of edges"]
async fn a_shield_is_killed_midway_and_no_client_notices() {
    let mut fixture = Fixture::new(63).await;
    let path = fixture.path("orphaned").await;
    let before = fixture.origin.body_bytes();
    let edges = fixture.cluster.edges[1..].iter();
    let fetching: Vec<_> = edges.map(|edge| begin(edge, &path)).collect();
    tokio::time::sleep(share_of_transfer(47)).await;
    assert!(fetching.iter().all(|fetching| !fetching.is_finished()));
    let pieces = fixture.peer_responses("piece").await;
    assert!(pieces > 8.0, "too few pieces were shared: {pieces}");
    fixture.cluster.edges[0].kill9().await.unwrap();
    // Speed up the link to the origin, so that the test does not take a minute.
    fixture.link.set(Conditions::limited(*LINK_RATE * 8));
    let (took, copies) = fixture.fetched(fetching, before).await;
    println!("home killed after {pieces} pieces: {took:.1?}, {copies:.3} copies");
    // The origin sends what the shield had, and the rest once for the next shield, but not once per edge.
    assert!(copies < 3.0, "{copies}");
}

/// One edge already has the whole object, and all others request it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a swarm of edges"]
async fn edges_share_pieces_of_an_object_that_only_one_edge_holds() {
    let fixture = Fixture::new(64).await;
    let path = fixture.path("held").await;
    fixture.link.set(Conditions::default());
    let (holder, others) = fixture.cluster.edges.split_first().unwrap();
    fixture.took(begin(holder, &path).await.unwrap(), 200);
    stored(holder, &path).await;
    for edge in others {
        heard_of(edge, &holder.id, 1).await.unwrap();
    }
    fixture.link.set(Conditions::limited(*LINK_RATE));
    let before = fixture.origin.body_bytes();
    let fetching = others.iter().map(|edge| begin(edge, &path));
    let (took, copies) = fixture.fetched(fetching.collect(), before).await;
    println!("held: {took:.1?}, {copies:.3} copies");
    let sent = |edge| fixture.cluster.uplink(edge).response_bytes() as f64 / *BYTES as f64;
    let sent: Vec<_> = (0..EDGES).map(sent).collect();
    println!("copies sent by each: {sent:.2?}");
    assert!(copies < 0.1, "{copies}");
    // Without sharing, the holder's link would have carried nine copies.
    assert!(sent[0] < 4.0, "{sent:?}");
    let last = took.into_iter().max().unwrap();
    assert!(last < share_of_transfer(400), "{last:?}");
}

/// Four edges without limits, so that the usual tests cover the protocol.
#[tokio::test(flavor = "multi_thread")]
async fn edges_get_pieces_from_each_other() {
    let origin = Origin::start().await.unwrap();
    let link = Proxy::start(&origin.address().to_string(), Conditions::limited(1 << 16))
        .await
        .unwrap();
    let mut plan =
        Plan::new(4, &format!("http://{}", link.address())).edge_setting("peer", "audits", 0);
    plan.regions = vec![REGIONS[0]; 4];
    let cluster = shield::settled(plan).await;
    let (home, others) = cluster.edges.split_first().unwrap();
    let path = shield::path_at(home, "shared").await;
    let body = Pattern::new(65, (13 << 20) + 1_000);
    origin.route(&path, MockResponse::pattern(&body).max_age(600));
    let downloads: Vec<_> = others.iter().map(|edge| begin(edge, &path)).collect();
    eventually("all edges have reached the shield", async || {
        ensure!(
            home.metric("edge_peer_answers_total", &["answer=\"fill\""])
                .await?
                >= 3.0
        );
        Ok(())
    })
    .await
    .unwrap();
    link.set(Conditions::default());
    for download in downloads {
        assert_eq!(download.await.unwrap().1.hash, body.hash());
    }
    let mut pieces = 0.0;
    for edge in others {
        stored(edge, &path).await;
        pieces += edge
            .metric("edge_peer_answers_total", &["answer=\"piece\""])
            .await
            .unwrap_or(0.0);
    }
    assert!(pieces > 0.0);
    assert_eq!(origin.received(&path).len(), 1);
}
