//! Downloads from several holders at once, over links that are slow, delayed, cut or corrupting; and hedged
//! requests to a second holder when the first is late.

use std::time::Duration;

use anyhow::{Result, ensure};
use cluster::site::rules::Shield;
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
use tokio::time::Instant;

use crate::{SECOND, heard_of, started, stored};

/// The first this many edges hold the objects. The others request them.
const HOLDERS: usize = 4;
const BYTES: u64 = 48 << 20;
/// The bandwidth of each link to a holder: the whole object takes eight seconds.
const LINK_BYTES_PER_S: u64 = 6 << 20;

/// Starts [`HOLDERS`] holders and `requesters` more edges in one location, with controllable links between them.
async fn neighbours(requesters: usize, origin: &Origin, shield: Shield) -> Cluster {
    let plan = Plan::new(HOLDERS + requesters, &origin.url())
        .links(EdgeLinks::Perfect)
        // Only edges that request an object get it.
        .edge_setting("cluster", "offers", 0)
        .site(move |site| site.shield = Some(shield))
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
    let cluster = neighbours(1, &origin, Shield::None).await;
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
    let mut cluster = neighbours(1, &origin, Shield::None).await;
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
    let mut cluster = neighbours(1, &origin, Shield::None).await;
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

/// Returns the `share` quantile of sorted latencies.
fn percentile(sorted: &[Duration], share: f64) -> Duration {
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted[rank.clamp(1, sorted.len()) - 1]
}

/// Latencies are only comparable on a quiet machine, so a round counts only if concurrent hits took at most
/// `NOISE_MAX`. One passing round is enough, because several stalls in a row make late responses look normal for a
/// while. A round in which other late responses used up the hedge budget does not count either. Assertions that do
/// not depend on timing apply to every round.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: compares wall times"]
async fn a_request_is_hedged_to_a_second_holder_when_the_first_is_late() {
    const LEARNING: usize = 80;
    const MEASURED: usize = 400;
    const STALL: Duration = Duration::from_secs(1);
    const STALLING: usize = 1;
    const STALLING_HAS_ONE_IN: usize = 3;
    /// Requests that stall in a round.
    const STALLS: f64 = MEASURED as f64 / 30.0;
    /// Limit for the p99 of hits: a tenth of the measured latency, which involves five times as many processes.
    const NOISE_MAX: Duration = Duration::from_millis(20);
    /// Enough to outlast other tests that load the machine: a round takes ten seconds, or a minute under load.
    const ROUNDS_MAX: usize = 5;
    let origin = Origin::start().await.unwrap();
    // Without a shield, the edge would go to the origin first, and the origin is never late.
    let mut cluster = neighbours(2, &origin, Shield::Region).await;
    let without = &mut cluster.edges[HOLDERS + 1];
    without.terminate().await.unwrap();
    without.configure("peer", "hedge", false).unwrap();
    without.start().await.unwrap();
    cluster.settled().await.unwrap();
    let (holders, requesters) = cluster.edges.split_at(HOLDERS);
    // The nearest holder delays every tenth request by a second, and has every third object. It is tried first for
    // those, whatever delay the machine adds. The two requesters are too far apart to help each other.
    for (requester, other) in [(HOLDERS, HOLDERS + 1), (HOLDERS + 1, HOLDERS)] {
        let far = Conditions::delay(Duration::from_millis(100));
        cluster.link(requester, other).set(far);
        for holder in 0..HOLDERS {
            let conditions = match holder {
                STALLING => Conditions {
                    hiccup: Some((10, STALL)),
                    ..Conditions::delay(Duration::from_millis(5))
                },
                _ => Conditions::delay(Duration::from_millis(15)),
            };
            cluster.link(requester, holder).set(conditions);
        }
    }
    let (mut requests, mut held, mut was_conclusive) = (0, [0; HOLDERS], false);
    let (mut hedged, mut denied) = (0.0, 0.0);
    for _ in 0..ROUNDS_MAX {
        let learning = if requests == 0 { LEARNING } else { 0 };
        let paths = requests..requests + learning + MEASURED;
        requests = paths.end;
        let paths: Vec<_> = paths.map(|n| format!("/{n}")).collect();
        for path in &paths {
            let body = MockResponse::bytes(format!("this is {path}"));
            origin.route(path, body.max_age(600));
        }
        for (at, holder) in holders.iter().enumerate() {
            let every = if at == STALLING {
                STALLING_HAS_ONE_IN
            } else {
                1
            };
            let fetching = paths.iter().step_by(every).map(|path| holder.get(path));
            let fetched = stream::iter(fetching).buffer_unordered(4);
            held[at] += fetched.try_collect::<Vec<_>>().await.unwrap().len() as u64;
            for requester in requesters {
                heard_of(requester, &holder.id, held[at]).await.unwrap();
            }
        }
        let measure = async |edge: &Node| {
            let mut took = Vec::new();
            for (n, path) in paths.iter().enumerate() {
                let begun = Instant::now();
                let response = edge.get(path).await.unwrap();
                assert_eq!(response.text(), format!("this is {path}"));
                if n >= learning {
                    took.push(begun.elapsed());
                }
            }
            took.sort();
            took
        };
        let [one, two] = [0, 1].map(|requester| measure(&requesters[requester]));
        let mut hits = Vec::new();
        let hitting = async {
            for path in paths.iter().cycle() {
                let begun = Instant::now();
                holders[0].get(path).await.unwrap();
                hits.push(begun.elapsed());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let (with, without) = tokio::select! {
            measured = async { tokio::join!(one, two) } => measured,
            () = hitting => unreachable!("the loop never ends"),
        };
        hits.sort();
        let [with, without, noise] = [with, without, hits].map(|took| percentile(&took, 0.99));
        let hedges = hedges(&requesters[0]).await.unwrap();
        println!(
            "p99 {with:?}, with {hedges} hedges so far, {without:?} without, {noise:?} for hits"
        );
        assert!(hedges <= 0.05 * requests as f64, "{hedges} of {requests}");
        assert_eq!(self::hedges(&requesters[1]).await.unwrap(), 0.0);
        assert!(without >= STALL, "{without:?}");
        if noise <= NOISE_MAX && with * 5 <= without {
            return;
        }
        let label = ["result=\"denied\""];
        let denials = requesters[0].metric("edge_hedges_total", &label).await;
        let denials = denials.unwrap();
        let is_used_up = denials > denied && hedges - hedged >= STALLS;
        (hedged, denied) = (hedges, denials);
        was_conclusive |= noise <= NOISE_MAX && !is_used_up;
    }
    assert!(!was_conclusive, "p99 did not fall to a fifth in any round");
    panic!("the machine was too busy to compare latencies in all {ROUNDS_MAX} rounds");
}

/// Returns the number of hedged requests.
async fn hedges(requester: &Node) -> Result<f64> {
    let mut sum = 0.0;
    for result in ["won", "lost", "failed"] {
        let label = format!("result=\"{result}\"");
        sum += requester.metric("edge_hedges_total", &[&label]).await?;
    }
    Ok(sum)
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
    let cluster = neighbours(1, &origin, Shield::None).await;
    let (holder, requester) = (&cluster.edges[0], &cluster.edges[HOLDERS]);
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
    let cluster = neighbours(1, &origin, Shield::None).await;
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

    // With this delay, waiting for a peer would be noticeable on any machine.
    for holder in 0..HOLDERS {
        let link = cluster.link(HOLDERS, holder);
        link.set(Conditions::delay(SECOND * 10));
    }
    for (path, requests_max) in [("/new", 0.0), ("/late", 2.0)] {
        let begun = Instant::now();
        assert_eq!(requester.get(path).await.unwrap().text(), path);
        let took = begun.elapsed();
        assert!(took < SECOND * 5, "{path}: {took:?}");
        // All links are slow at once, so the request may be hedged to a second holder.
        let requests = requests().await.unwrap() - before;
        assert!(requests <= requests_max, "{path}: {requests}");
    }
}
