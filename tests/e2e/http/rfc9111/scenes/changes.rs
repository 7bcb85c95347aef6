//! Objects that clients change through an edge.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use anyhow::ensure;
use bytes::Bytes;
use harness::{
    clients::client::{Client, Response, digest},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Node, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use http::Method;

use super::{request_counts, route_with, stale};
use crate::{
    SECOND, heard_of,
    http::rfc9111::setup::{Setup, in_both_setups},
    started, unshared,
};

in_both_setups!(
    a_fill_invalidated_by_post_is_not_stored,
    a_late_304_does_not_restore_an_invalidated_response,
    a_move_or_copy_invalidates_its_destination,
);

async fn a_move_or_copy_invalidates_its_destination(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    for (method, status, expected) in [
        ("MOVE", 204, "new"),
        ("COPY", 201, "new"),
        ("MOVE", 200, "old"),
        ("POST", 204, "old"),
    ] {
        let path = format!("/{method}-{status}");
        origin.route(&path, MockResponse::bytes("old").max_age(600));
        assert_eq!(edge.get(&path).await.unwrap().text(), "old");
        origin.route(&path, MockResponse::bytes("new").max_age(600));
        origin.route("/draft", MockResponse::status(status));
        let destination = format!("http://{HOST}{path}");
        let headers = [("host", HOST), ("destination", &destination)];
        let url = edge.url("/draft");
        let client = Client::new();
        let sent = client.send(method.parse().unwrap(), &url, &headers, Bytes::new());
        assert_eq!(sent.await.unwrap().status, status);
        assert_eq!(edge.get(&path).await.unwrap().text(), expected, "{path}");
    }
}

/// RFC 9111 §4.4: a fill that was in progress when its URL was invalidated serves no later request.
async fn a_fill_invalidated_by_post_is_not_stored(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    let old = Pattern::new(1, 1 << 20);
    let new = Pattern::new(2, 1 << 20);
    let slow = |body: &Pattern| {
        MockResponse::pattern(body)
            .max_age(60)
            .slowly(64 << 10, SECOND / 16)
    };
    origin.route("/page", slow(&old));
    let url = edge.url("/page");
    let host = [("host", HOST)];
    let (parts, first) = Client::new().begin_get(&url, &host).await.unwrap();
    origin.route_by("/page", move |seen| match seen.method.as_str() {
        "POST" => MockResponse::status(204).into(),
        _ => slow(&new).into(),
    });
    let posted = Client::new()
        .send(Method::POST, &url, &host, "x".into())
        .await;
    assert_eq!(posted.unwrap().status, 204);
    let new = Pattern::new(2, 1 << 20);
    let second = Client::new().digest(&url, &host).await.unwrap();
    assert_eq!(second.hash, new.hash());
    // The first client, from before the POST, still gets all of the old version, which ends meanwhile.
    assert_eq!(digest(parts, first).await.unwrap().hash, old.hash());
    let third = Client::new().digest(&url, &host).await.unwrap();
    assert_eq!(third.hash, new.hash());
}

/// RFC 9111 §4.4: after a change through an edge, that edge does not take the old version from a peer.
#[tokio::test(flavor = "multi_thread")]
async fn an_object_invalidated_by_post_does_not_come_back_from_a_peer() {
    let origin = Origin::start().await.unwrap();
    let cluster = started(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let [one, two] = &cluster.edges[..] else {
        unreachable!()
    };
    origin.route("/page", MockResponse::bytes("old").max_age(600));
    assert_eq!(one.get("/page").await.unwrap().text(), "old");
    heard_of(two, "edge-1", 1).await.unwrap();
    origin.route("/page", MockResponse::bytes("new").max_age(600));
    let url = two.url("/page");
    let host = [("host", HOST)];
    let posted = Client::new()
        .send(Method::POST, &url, &host, "x".into())
        .await;
    assert_eq!(posted.unwrap().status, 200);
    assert_eq!(two.get("/page").await.unwrap().text(), "new");
}

async fn post(edge: &Node, path: &str) -> Response {
    let client = Client::new();
    let url = edge.url(path);
    let sent = client.send(Method::POST, &url, &[("host", HOST)], Bytes::new());
    sent.await.expect("a response")
}

async fn a_late_304_does_not_restore_an_invalidated_response(setup: Setup) {
    // RFC 9111 §4.4
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    let changed = Arc::new(AtomicBool::new(false));
    let (open, held) = tokio::sync::watch::channel(false);
    route_with(&origin, "/", move |seen, validates| {
        if seen.method == "POST" {
            changed.store(true, Ordering::SeqCst);
            return MockResponse::bytes("done");
        }
        match (changed.load(Ordering::SeqCst), validates) {
            (true, _) => MockResponse::bytes("new")
                .max_age(600)
                .header("etag", "\"new\""),
            (false, false) => stale(MockResponse::bytes("old")).header("etag", "\"old\""),
            (false, true) => MockResponse::status(304)
                .max_age(600)
                .header("etag", "\"old\"")
                .held(held.clone()),
        }
    });
    assert_eq!(edge.get("/").await.unwrap().text(), "old");
    let meanwhile = async {
        eventually("the origin gets the revalidation", async || {
            ensure!(request_counts(&origin, "/").1 == 1);
            Ok(())
        })
        .await
        .expect("the revalidation arrives");
        assert_eq!(post(edge, "/").await.status, 200);
        open.send(true).expect("the origin is waiting");
    };
    tokio::join!(unshared(edge, "/", &[]), meanwhile);
    assert_eq!(unshared(edge, "/", &[]).await.text(), "new");
}
