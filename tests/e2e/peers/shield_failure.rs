//! Unresponsive, overloaded or dead shields: the other edges keep serving, and the origin is still protected.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use anyhow::ensure;
use bytes::Bytes;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, HOST},
        process::eventually,
    },
};
use http::Method;
use settings::quantity::Span;
use site::rules::Shield;
use tokio::{sync::watch, task::JoinSet};

use crate::{
    SECOND, expire, heard_of,
    peers::shield::{one_region, path_at, settled},
    stored,
};

/// Warms up `edge`, so that it has a connection to the shield and knows its response time.
async fn warm_up(cluster: &Cluster, origin: &Origin, edge: usize) {
    for n in 0..10 {
        let path = path_at(&cluster.edges[0], &format!("before-{n}")).await;
        origin.route(&path, MockResponse::bytes("before").max_age(600));
        let response = cluster.edges[edge].get(&path).await.unwrap();
        assert_eq!(response.text(), "before");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shield_that_waits_for_the_origin_is_not_bypassed() {
    let origin = Origin::start().await.unwrap();
    let plan = one_region(3, &origin.url(), Shield::Region);
    // Longer than a shield may be silent.
    let delay = plan.timeout_slack + SECOND * 4;
    let cluster = settled(plan).await;
    warm_up(&cluster, &origin, 1).await;
    let slow = path_at(&cluster.edges[0], "slow").await;
    origin.route(
        &slow,
        MockResponse::bytes("slow").max_age(600).head_after(delay),
    );
    let response = cluster.edges[1].get(&slow).await.unwrap();
    assert_eq!(response.text(), "slow");
    assert_eq!(origin.received(&slow).len(), 1);
}

/// `tests/sim/timing.rs` checks how long the requests wait.
#[tokio::test(flavor = "multi_thread")]
async fn an_unresponsive_shield_is_bypassed() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = settled(one_region(3, &origin.url(), Shield::Region).short_timeouts()).await;
    warm_up(&cluster, &origin, 1).await;
    let mut paths = Vec::new();
    for n in 0..5 {
        let path = path_at(&cluster.edges[0], &format!("silent-{n}")).await;
        origin.route(&path, MockResponse::bytes("there").max_age(600));
        paths.push(path);
    }
    cluster.edges[0].process().freeze();
    for path in &paths {
        assert_eq!(cluster.edges[1].get(path).await.unwrap().text(), "there");
        assert_eq!(origin.received(path).len(), 1, "{path}");
    }
    cluster.edges[0].process().thaw();
    let mut requested = 0;
    eventually("the shield is used again", async || {
        requested += 1;
        let path = path_at(&cluster.edges[0], &format!("after-{requested}")).await;
        origin.route(&path, MockResponse::bytes("after").max_age(600));
        let response = cluster.edges[1].get(&path).await?;
        let detail = response.cache_status().detail;
        let shield = format!("home:{}", cluster.edges[0].id);
        ensure!(detail.as_deref() == Some(&shield), "{detail:?}");
        Ok(())
    })
    .await
    .unwrap();
}

/// The shield's origin slots and queue are full. It tells the other edges so, and they do not go to the origin
/// instead.
#[tokio::test(flavor = "multi_thread")]
async fn an_overloaded_shield_is_not_bypassed() {
    const AT_ONCE: u32 = 2;
    const IN_LINE: u32 = 3;
    const CROWD: usize = 24;
    let origin = Origin::start().await.unwrap();
    let plan = one_region(4, &origin.url(), Shield::Region)
        .clock(origin.clock())
        .site(|site| {
            site.origin_concurrency = Some(AT_ONCE);
            site.origin_queue = Some(IN_LINE);
            site.origin_queue_timeout = Some(Span(SECOND * 300));
            site.first_byte_timeout = Span(SECOND * 300);
        });
    let cluster = settled(plan).await;
    let shield = &cluster.edges[0];
    let hot = path_at(shield, "hot").await;
    let old = path_at(shield, "old").await;
    origin.route(&hot, MockResponse::bytes("hot").max_age(600));
    let brief =
        MockResponse::bytes("old").header("cache-control", "max-age=120, stale-if-error=600");
    origin.route(&old, brief);
    for edge in &cluster.edges[1..] {
        stored(edge, &hot).await;
        edge.get(&old).await.unwrap();
    }
    expire(&cluster).await;

    let (open, held) = watch::channel(false);
    let mut crowd = JoinSet::new();
    let mut paths = Vec::new();
    for n in 0..CROWD {
        let path = path_at(shield, &format!("crowd-{n}")).await;
        let response = MockResponse::bytes("at last")
            .max_age(600)
            .held(held.clone());
        origin.route(&path, response);
        let url = cluster.edges[1 + n % 3].url(&path);
        crowd.spawn(async move { Client::new().get_with(&url, &[("host", HOST)]).await });
        paths.push(path);
    }
    let taken = (AT_ONCE + IN_LINE) as usize;
    for _ in taken..CROWD {
        let response = crowd.join_next().await.unwrap().unwrap().unwrap();
        let detail = response.cache_status().detail;
        assert_eq!(response.status, 503, "{response:?}");
        assert_eq!(response.header("retry-after"), Some("5"), "{response:?}");
        assert_eq!(detail.as_deref(), Some("overloaded"));
    }
    let requests =
        |paths: &[String]| -> usize { paths.iter().map(|p| origin.received(p).len()).sum() };
    eventually("the first requests reach the origin", async || {
        let requests = requests(&paths);
        ensure!(requests == AT_ONCE as usize, "{requests}");
        Ok(())
    })
    .await
    .unwrap();
    for edge in &cluster.edges[1..] {
        let response = edge.get(&hot).await.unwrap();
        assert!(response.status == 200 && response.cache_status().hit);
        let response = edge.get(&old).await.unwrap();
        assert_eq!((response.status, response.text().as_str()), (200, "old"));
        let shed = edge.metric("edge_shed_total", &["reason=\"home\""]).await;
        assert!(shed.unwrap() > 0.5);
    }
    open.send_replace(true);
    for response in crowd.join_all().await {
        assert_eq!(response.unwrap().text(), "at last");
    }
    assert_eq!(requests(&paths), taken);
    assert_eq!(origin.pending_max(), u64::from(AT_ONCE));
    // The shield is not marked as failing, so it is used as before.
    let path = path_at(shield, "after").await;
    origin.route(&path, MockResponse::bytes("after").max_age(600));
    let response = cluster.edges[1].get(&path).await.unwrap();
    let detail = response.cache_status().detail;
    assert_eq!(detail, Some(format!("home:{}", shield.id)));
}

/// After a change through one edge, neither the shield nor another holder brings the old version back.
#[tokio::test(flavor = "multi_thread")]
async fn a_change_through_one_edge_invalidates_the_object_everywhere() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(one_region(3, &origin.url(), Shield::Region)).await;
    let [shield, one, two] = &cluster.edges[..] else {
        unreachable!()
    };
    let path = path_at(shield, "thing").await;
    let version = Arc::new(AtomicU32::new(1));
    let current = version.clone();
    origin.route_by(&path, move |seen| {
        if seen.method == "PUT" {
            current.fetch_add(1, Ordering::SeqCst);
            return MockResponse::status(204).into();
        }
        let text = format!("version {}", current.load(Ordering::SeqCst));
        MockResponse::bytes(text).max_age(600).into()
    });
    for round in 1..=3 {
        for edge in [one, two, shield] {
            let response = edge.get(&path).await.unwrap();
            assert_eq!(response.text(), format!("version {round}"), "{}", edge.id);
        }
        for (edge, holder) in [(one, two), (one, shield), (two, one), (two, shield)] {
            heard_of(edge, &holder.id, 1).await.unwrap();
        }
        let requests = origin.received(&path).len();
        let url = one.url(&path);
        let client = Client::new();
        let put = client.send(Method::PUT, &url, &[("host", HOST)], Bytes::new());
        assert_eq!(put.await.unwrap().status, 204);
        let after = format!("version {}", round + 1);
        for edge in [two, one, shield] {
            let response = edge.get(&path).await.unwrap();
            assert_eq!(response.text(), after, "{} in round {round}", edge.id);
        }
        // The change itself, and one fetch for all edges.
        assert_eq!(origin.received(&path).len(), requests + 2);
    }
    let reported = one
        .metric("edge_changes_told_total", &["result=\"told\""])
        .await;
    assert!((reported.unwrap() - 6.0).abs() < 0.5);
}
