//! With `peer.witnesses = 2`, edges accept an object from peers only if two nodes have fetched it from the origin.

use anyhow::ensure;
use harness::{
    clients::cache_status::Source,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Node, Plan},
        process::eventually,
    },
};

use crate::{heard_of, peers::shield::settled, security::audits::lying_about, stored};

/// The body that the origin sends.
const RIGHT: &str = "as the origin has it";

async fn origin_with(paths: &[&str]) -> Origin {
    let origin = Origin::start().await.unwrap();
    for path in paths {
        let response = MockResponse::bytes(RIGHT).max_age(600);
        origin.route(path, response.header("etag", "\"1\""));
    }
    origin
}

/// Four edges that contact the origin only for visitor requests.
fn plan(origin: &Origin) -> Plan {
    Plan::new(4, &origin.url())
        .edge_setting("peer", "witnesses", 2)
        .edge_setting("peer", "audits", false)
        .edge_setting("cluster", "offers", "0B")
}

/// Requests `path` from `edge`, asserts that the body is the origin's, and returns its source.
async fn source(edge: &Node, path: &str) -> Source {
    let response = edge.get(path).await.unwrap();
    assert_eq!(response.text(), RIGHT, "{path} at {}", edge.id);
    response.cache_status().source()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_with_two_witnesses_comes_from_peers() {
    let origin = origin_with(&["/a"]).await;
    let cluster = settled(plan(&origin)).await;
    let [first, second, others @ ..] = &cluster.edges[..] else {
        panic!("there are four edges");
    };
    stored(first, "/a").await;
    heard_of(second, &first.id, 1).await.unwrap();
    let explained = second.explain("/a").await.unwrap();
    let why = explained["why"].to_string();
    assert!(why.contains("peer.witnesses"), "{why}");
    assert_eq!(source(second, "/a").await, Source::Origin);
    for edge in others {
        for holder in [first, second] {
            heard_of(edge, &holder.id, 1).await.unwrap();
        }
        let source = source(edge, "/a").await;
        assert!(matches!(source, Source::Peer(_)), "{source:?}");
    }
    assert_eq!(origin.received("/a").len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_forged_by_one_node_reaches_no_client() {
    let paths = ["/a", "/b"];
    let origin = origin_with(&paths).await;
    let cluster = settled(plan(&origin)).await;
    let [first, second, third, _] = &cluster.edges[..] else {
        panic!("there are four edges");
    };
    stored(first, "/a").await;
    heard_of(second, &first.id, 1).await.unwrap();
    stored(second, "/a").await;
    for holder in [first, second] {
        heard_of(third, &holder.id, 1).await.unwrap();
    }
    let liar = lying_about(&cluster, &origin, &paths).await;
    // Two honest nodes hold `/a` besides the liar, so it is fetched from one of them.
    match source(third, "/a").await {
        Source::Peer(id) => assert_ne!(id, liar.id),
        source => panic!("{source:?}"),
    }
    // Only the liar holds `/b`.
    for edge in &cluster.edges {
        source(edge, "/b").await;
    }
    assert!(liar.requests() > 0);
    let control = cluster.control.as_ref().unwrap();
    eventually("the liar is in quarantine", async || {
        let nodes = control.get_admin("/v1/nodes").await?.json()?;
        ensure!(nodes["quarantined"][0]["node"] == liar.id, "{nodes}");
        Ok(())
    })
    .await
    .unwrap();
    // The edges' cached copies are correct, so they are kept.
    for edge in &cluster.edges {
        let response = edge.get("/b").await.unwrap();
        assert!(
            response.cache_status().hit,
            "{} dropped the object",
            edge.id
        );
    }
}
