//! Long polls and slow visitors do not keep an origin from serving others.

use anyhow::ensure;
use bytes::Bytes;
use futures_util::future::join_all;
use harness::{
    clients::wire::{Wire, WireOrigin},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, HOST, Plan},
        process::eventually,
    },
};
use tokio::sync::watch;

use super::many_connections::descriptors;
use crate::{
    in_flight, reached,
    sites::rules::{apply_rules, edge_with_rules},
    started,
};

async fn buffering_edge() -> (WireOrigin, Cluster, Wire) {
    let origin = WireOrigin::start().await.unwrap();
    let rules = "body_max = '4MiB'\nbuffer = true\nrule = [{ path = '/live/', buffer = false }]";
    let plan = Plan::standalone(&origin.url()).site(|site| apply_rules(site, rules));
    let cluster = started(plan).await;
    let client = Wire::open(cluster.edges[0].http).await.unwrap();
    (origin, cluster, client)
}

fn chunked_post(path: &str) -> String {
    format!(
        "POST {path} HTTP/1.1\r\nHost: {HOST}\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_are_served_beside_more_than_a_thousand_long_polls() {
    const POLLS: u64 = 1_100;
    assert!(descriptors() > 4_000, "raise the limit on open files");
    let (origin, cluster) = edge_with_rules("").await;
    let edge = &cluster.edges[0];
    let (release, released) = watch::channel(false);
    origin.route("/sync", MockResponse::bytes("news").held(released));
    origin.route("/", MockResponse::bytes("page"));
    let mut polls = Vec::new();
    for number in 0..POLLS {
        let mut poll = Wire::open(edge.http).await.unwrap();
        let request = format!("GET /sync?since={number} HTTP/1.1\r\nHost: {HOST}\r\n\r\n");
        poll.send(request).await.unwrap();
        polls.push(poll);
    }
    let waiting = eventually("all polls are at the origin", async || {
        ensure!(origin.requests() >= POLLS, "{}", origin.requests());
        Ok(())
    });
    waiting.await.unwrap();
    assert_eq!(edge.get("/").await.unwrap().text(), "page");
    release.send_replace(true);
    for head in join_all(polls.iter_mut().map(Wire::head)).await {
        assert!(head.unwrap().starts_with("HTTP/1.1 200"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_polls_wait_for_only_one_response_in_the_whole_cluster() {
    const POLLS: usize = 9;
    let origin = Origin::start().await.unwrap();
    let cluster = started(Plan::new(3, &origin.url())).await;
    cluster.settled().await.unwrap();
    let (release_first, first) = watch::channel(false);
    let (release_rest, rest) = watch::channel(false);
    let message = MockResponse::bytes("news").header("cache-control", "no-store");
    origin.route("/poll", message.clone().held(first));
    let polls = (0..POLLS).map(|number| cluster.edges[number % 3].get("/poll"));
    let respond = async {
        reached(&origin, "/poll", 1).await;
        for edge in &cluster.edges {
            in_flight(edge, 3.0).await;
        }
        origin.route("/poll", message.held(rest));
        release_first.send_replace(true);
        reached(&origin, "/poll", POLLS).await;
        release_rest.send_replace(true);
    };
    let (responses, ()) = tokio::join!(join_all(polls), respond);
    for response in responses {
        assert_eq!(response.unwrap().text(), "news");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_buffered_upload_reaches_the_origin_only_when_it_is_complete() {
    let (origin, cluster, mut client) = buffering_edge().await;
    let edge = &cluster.edges[0];
    client.send(chunked_post("/upload")).await.unwrap();
    in_flight(edge, 1.0).await;
    let mut other = Wire::open(edge.http).await.unwrap();
    other.send(chunked_post("/live/")).await.unwrap();
    let mut live = origin.accept().await.unwrap();
    assert!(live.head().await.unwrap().starts_with("POST /live/ "));

    let rest = "x".repeat(3 << 20);
    client
        .send(format!("300000\r\n{rest}\r\n0\r\n\r\n"))
        .await
        .unwrap();
    let mut upload = origin.accept().await.unwrap();
    let head = upload.head().await.unwrap().to_lowercase();
    let length = 5 + rest.len();
    assert!(
        head.contains(&format!("content-length: {length}\r\n")) && !head.contains("chunked"),
        "{head}"
    );
    assert!(upload.exactly(length).await.unwrap() == format!("first{rest}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_buffered_upload_is_refused_beyond_its_limit() {
    let (_origin, _cluster, mut client) = buffering_edge().await;
    let request = format!(
        "{}3ffffc\r\n{}",
        chunked_post("/upload"),
        "x".repeat(0x3f_fffc)
    );
    client.send(request).await.unwrap();
    assert!(client.head().await.unwrap().starts_with("HTTP/1.1 413"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_response_is_read_before_its_visitor_reads_it() {
    let (origin, _cluster, mut client) = buffering_edge().await;
    // No buffers of sockets hold as much.
    let body = Bytes::from(Vec::from_iter(0..251_u8).repeat(200_000));
    let request = format!("GET /export HTTP/1.1\r\nHost: {HOST}\r\n\r\n");
    client.send(request).await.unwrap();
    let mut worker = origin.accept().await.unwrap();
    worker.head().await.unwrap();
    let length = body.len();
    let head =
        format!("HTTP/1.1 200 OK\r\nCache-Control: private\r\nContent-Length: {length}\r\n\r\n");
    worker.send(head).await.unwrap();
    worker.send(&body).await.unwrap();
    drop(worker);
    assert!(client.head().await.unwrap().starts_with("HTTP/1.1 200"));
    assert!(client.exactly(length).await.unwrap() == body);
}
