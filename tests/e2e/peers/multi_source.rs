//! Downloads from several holders at once, over links that are slow, delayed, cut or corrupting.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::{StreamExt, TryStreamExt, future::join_all, stream};
use harness::{
    clients::client::{Client, HashedResponse},
    doubles::origin::{MockResponse, Origin},
    links::proxy::Conditions,
    nodes::{
        cluster::{Cluster, EdgeLinks, HOST, Node, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use site::rules::Shield;
use tokio::time::Instant;

use crate::{heard_of, started, stored};

/// The first this many edges hold the objects. The others request them.
const HOLDERS: usize = 4;
const BYTES: u64 = 48 << 20;
/// The bandwidth of each link to a holder: the whole object takes eight seconds.
const LINK_BYTES_PER_S: u64 = 6 << 20;

/// Starts [`HOLDERS`] holders and one more edge in one location, with controllable links between them.
async fn neighbours(origin: &Origin, timing: fn(Plan) -> Plan) -> Cluster {
    let plan = timing(Plan::new(HOLDERS + 1, &origin.url()))
        .links(EdgeLinks::Perfect)
        // Only edges that request an object get it.
        .edge_setting("cluster", "offers", 0)
        .site(|site| site.shield = Some(Shield::None))
        .edge_setting("node", "region", "here")
        .edge_setting("node", "latitude", 50.0)
        .edge_setting("node", "longitude", 8.0);
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    cluster
}

/// Stores `path` on the first `holders` edges, and waits until the requesters know that each holds `objects`
/// objects.
async fn hold(cluster: &Cluster, holders: usize, path: &str, objects: u64) {
    let (holders, others) = cluster.edges.split_at(holders);
    for holder in holders {
        fetch(holder, path).await.unwrap();
        stored(holder, path).await;
    }
    for requester in &others[HOLDERS.saturating_sub(holders.len())..] {
        for holder in holders {
            heard_of(requester, &holder.id, objects).await.unwrap();
        }
    }
}

async fn fetch(edge: &Node, path: &str) -> Result<HashedResponse> {
    Client::new()
        .digest(&edge.url(path), &[("host", HOST)])
        .await
}

/// Returns how long it takes to download `path` from `edge`, and checks the body.
async fn timed(edge: &Node, path: &str, body: &Pattern) -> Duration {
    let begun = Instant::now();
    let response = fetch(edge, path).await.unwrap();
    assert_eq!((response.status, response.hash), (200, body.hash()));
    begun.elapsed()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: compares wall times"]
async fn four_holders_are_faster_than_one_and_a_slow_one_causes_no_delay() {
    let origin = Origin::start().await.unwrap();
    let body = Pattern::new(41, BYTES);
    for path in ["/one", "/four", "/slow"] {
        origin.route(path, MockResponse::pattern(&body).max_age(600));
    }
    let cluster = neighbours(&origin, Plan::production_timing).await;
    let requester = &cluster.edges[HOLDERS];
    hold(&cluster, HOLDERS, "/four", 1).await;
    hold(&cluster, HOLDERS, "/slow", 2).await;
    hold(&cluster, 1, "/one", 3).await;
    let at_origin = origin.requests();
    for holder in 0..HOLDERS {
        cluster
            .link(HOLDERS, holder)
            .set(Conditions::limited(LINK_BYTES_PER_S));
    }
    let one = timed(requester, "/one", &body).await;
    let four = timed(requester, "/four", &body).await;
    cluster
        .link(HOLDERS, 2)
        .set(Conditions::limited(LINK_BYTES_PER_S / 10));
    let slow = timed(requester, "/slow", &body).await;
    println!("from one holder {one:?}, from four {four:?}, with a slow one {slow:?}");
    assert_eq!(origin.requests(), at_origin);
    assert!(four * 2 < one, "{four:?} against {one:?}");
    assert!(slow * 10 < one * 7, "{slow:?} against {one:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn a_holder_that_is_killed_and_one_whose_bytes_are_corrupted_are_replaced_midway() {
    let origin = Origin::start().await.unwrap();
    let body = Pattern::new(42, BYTES);
    origin.route("/big", MockResponse::pattern(&body).max_age(600));
    let measured = |mut plan: Plan| {
        plan.measures_distances = true;
        plan.short_timeouts()
    };
    let mut cluster = neighbours(&origin, measured).await;
    hold(&cluster, HOLDERS, "/big", 1).await;
    let at_origin = origin.requests();
    for holder in 0..HOLDERS {
        let link = cluster.link(HOLDERS, holder);
        link.set(Conditions::limited(LINK_BYTES_PER_S));
    }
    cluster.link(HOLDERS, 2).set(Conditions {
        corrupted: true,
        ..Conditions::limited(LINK_BYTES_PER_S)
    });
    let before = cluster.link(HOLDERS, 1).response_bytes();
    let url = cluster.edges[HOLDERS].url("/big");
    let fetching = tokio::spawn(async move { Client::new().digest(&url, &[("host", HOST)]).await });
    eventually("the holder is sending", async || {
        let bytes = cluster.link(HOLDERS, 1).response_bytes() - before;
        anyhow::ensure!(bytes > 1 << 20, "{bytes}");
        Ok(())
    })
    .await
    .unwrap();
    assert!(!fetching.is_finished());
    cluster.edges[1].kill9().await.unwrap();
    let response = fetching.await.unwrap().unwrap();
    assert_eq!((response.status, response.hash), (200, body.hash()));
    assert_eq!(origin.requests(), at_origin);
    let requester = &cluster.edges[HOLDERS];
    let peers = requester.get_admin("/peers").await.unwrap().json().unwrap();
    let peer = |id: &str| {
        peers["peers"]
            .as_array()
            .unwrap()
            .iter()
            .find(|p| p["id"] == id)
    };
    // Corruption in transit breaks the connection.
    let changed = peer("edge-3").unwrap();
    assert_eq!(changed["last_failure"], "closed_early", "{changed}");
    let honest = peer("edge-1").unwrap();
    assert_eq!(honest["ejected"], false, "{honest}");
    assert!(honest["bytes_per_s"].as_f64().unwrap() > 0.0, "{honest}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: compares wall times"]
async fn a_holder_enforces_its_upload_limit_and_responds_busy_to_others() {
    let origin = Origin::start().await.unwrap();
    let body = Pattern::new(43, 12 << 20);
    origin.route("/big", MockResponse::pattern(&body).max_age(600));
    let mut cluster = neighbours(&origin, Plan::production_timing).await;
    let limited = &mut cluster.edges[0];
    limited.terminate().await.unwrap();
    let rate = limited.configure("peer", "upload_bytes_per_s", "2MiB");
    rate.unwrap();
    limited.start().await.unwrap();
    cluster.settled().await.unwrap();
    hold(&cluster, 1, "/big", 1).await;
    let [limited, other, .., requester] = &cluster.edges[..] else {
        unreachable!()
    };
    heard_of(other, &limited.id, 1).await.unwrap();
    let second = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        timed(other, "/big", &body).await
    };
    let (first, second) = tokio::join!(timed(requester, "/big", &body), second);
    let busy = limited.metric("edge_peer_answers_total", &["answer=\"busy\""]);
    let busy = busy.await.unwrap();
    println!("limited: {first:?}, turned away: {second:?}, busy {busy} times");
    assert!(first >= Duration::from_millis(5_800), "{first:?}");
    assert!(busy >= 1.0 && second < first, "{second:?}");
    // Two origin requests: the holder's own fill, and one from the edge that the busy holder turned away.
    assert_eq!(origin.requests(), 2);
    let peers = requester.get_admin("/peers").await.unwrap().json().unwrap();
    let peers = peers["peers"].as_array().unwrap();
    assert!(peers.iter().all(|p| p["ejected"] == false), "{peers:?}");
}

/// The link has a delay, so that all requests are in flight at once.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: 300 concurrent misses must beat the peer timeouts, so it needs an idle machine"]
async fn concurrent_misses_served_by_a_peer_use_few_connections() {
    const CROWD: usize = 300;
    /// Eight connections for one request at a time, five for the other requests, and some that are replaced
    /// meanwhile.
    const CONNECTIONS_MAX: u64 = 24;
    let origin = Origin::start().await.unwrap();
    let cluster = neighbours(&origin, std::convert::identity).await;
    let holder = &cluster.edges[0];
    let requester = &cluster.edges[HOLDERS];
    let paths: Vec<_> = (0..CROWD).map(|n| format!("/{n}")).collect();
    for path in &paths {
        let body = MockResponse::bytes(format!("this is {path}"));
        origin.route(path, body.max_age(600));
    }
    let fetching = paths.iter().map(|path| holder.get(path));
    let fetched = stream::iter(fetching).buffer_unordered(4);
    fetched.try_collect::<Vec<_>>().await.unwrap();
    heard_of(requester, &holder.id, CROWD as u64).await.unwrap();
    let link = cluster.link(HOLDERS, 0);
    link.set(Conditions::delay(Duration::from_millis(10)));
    let before = link.connections();
    let requests = paths.iter().map(|path| requester.get(path));
    for (path, response) in paths.iter().zip(join_all(requests).await) {
        assert_eq!(response.unwrap().text(), format!("this is {path}"));
    }
    let opened = link.connections() - before;
    let from_peer = requester.metric("edge_peer_requests_total", &["result=\"hit\""]);
    let from_peer = from_peer.await.unwrap();
    println!("{opened} connections for {from_peer} objects of a peer");
    assert!(opened <= CONNECTIONS_MAX, "{opened}");
    // On a busy machine, some misses do not wait for the peer.
    assert!(from_peer * 4.0 > CROWD as f64, "{from_peer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_miss_that_no_peer_holds_waits_for_no_peer() {
    let origin = Origin::start().await.unwrap();
    for path in ["/held", "/late", "/new"] {
        origin.route(path, MockResponse::bytes(path).max_age(600));
    }
    let cluster = neighbours(&origin, Plan::short_timeouts).await;
    hold(&cluster, HOLDERS, "/held", 1).await;
    hold(&cluster, HOLDERS, "/late", 2).await;
    let requester = &cluster.edges[HOLDERS];
    assert_eq!(requester.get("/held").await.unwrap().text(), "/held");
    let requests = || requester.metric("edge_peer_requests_total", &[]);
    let before = eventually("a peer gets a request", async || {
        let requests = requests().await?;
        ensure!(requests > 0.5, "{requests}");
        Ok(requests)
    });
    let before = before.await.unwrap();

    // No peer ever responds, so the origin serves `/new` without a request to one, and `/late` after the timeouts.
    for holder in 0..HOLDERS {
        cluster.link(HOLDERS, holder).set(Conditions {
            stalled: true,
            ..Conditions::default()
        });
    }
    for (path, requests_max) in [("/new", 0.0), ("/late", 2.0)] {
        assert_eq!(requester.get(path).await.unwrap().text(), path);
        // The request may go to a second holder.
        let requests = requests().await.unwrap() - before;
        assert!(requests <= requests_max, "{path}: {requests}");
    }
}
