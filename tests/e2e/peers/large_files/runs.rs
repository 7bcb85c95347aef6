//! A file that is cached in pieces costs the origin no more requests than one that is cached whole.

use std::time::Duration;

use harness::{clients::wire::Wire, nodes::cluster::HOST};
use tokio::sync::watch;

use super::*;

const LENGTH: u64 = 40 * MIB;

/// Returns a fixture whose first edge has all pieces of the file.
async fn in_pieces(plan: impl FnOnce(Plan) -> Plan) -> Fixture {
    let fixture = Fixture::new(LENGTH, public, plan).await;
    fixture.read(0, 0..100).await;
    fixture.read(0, 0..LENGTH).await;
    fixture
}

/// Starts to download the file from byte `start`, and checks that the response is a 206.
async fn resume(edge: &Node, path: &str, start: u64) -> Wire {
    let mut client = Wire::open(edge.http).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: {HOST}\r\nRange: bytes={start}-\r\n\r\n");
    client.send(request).await.unwrap();
    assert!(client.head().await.unwrap().starts_with("HTTP/1.1 206"));
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_of_missing_pieces_is_one_request_and_of_one_version() {
    let fixture = Fixture::new(LENGTH, public, without_shields).await;
    fixture.read(0, 0..100).await;
    let mut client = resume(fixture.edge(0), PATH, 3_000_000).await;
    fixture.file.version.store(1, SeqCst);
    let body = client.exactly(LENGTH as usize - 3_000_000).await.unwrap();
    assert!(body == Pattern::new(0, LENGTH).bytes_of(3_000_000, LENGTH));
    assert_eq!(fixture.origin.received(PATH).len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_download_of_a_file_in_pieces_is_a_hit() {
    let fixture = in_pieces(|plan| plan).await;
    let requests = fixture.origin.received(PATH).len();
    fixture.file.is_down.store(true, SeqCst);
    assert_eq!(fixture.download(0).await, 0);
    assert_eq!(fixture.origin.received(PATH).len(), requests);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_304_renews_all_pieces() {
    let fixture = in_pieces(|plan| plan).await;
    let requests = fixture.origin.received(PATH).len();
    fixture
        .cluster
        .advance_clock(Duration::from_secs(601))
        .await
        .unwrap();
    fixture.read(0, 0..LENGTH).await;
    assert_eq!(fixture.origin.received(PATH).len(), requests + 1);
    assert_eq!(fixture.sent_mib(), 40);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_download_survives_a_crash_of_the_shield() {
    let origin = Origin::start().await.unwrap();
    let mut plan = Plan::new(2, &origin.url());
    plan.regions[1] = plan.regions[0];
    let mut cluster = shield::settled(plan).await;
    let path = shield::path_at(&cluster.edges[1], "film").await;
    let file = Pattern::new(0, LENGTH);
    let response = public(MockResponse::pattern(&file)).header("etag", "\"0\"");
    let (_never, end) = watch::channel(false);
    origin.route(&path, response.clone().end_held(end));
    let mut client = resume(&cluster.edges[0], &path, 3_000_000).await;
    origin.route(&path, response);
    cluster.edges[1].process().kill9().await.unwrap();
    let body = client.exactly(LENGTH as usize - 3_000_000).await.unwrap();
    assert!(body == file.bytes_of(3_000_000, LENGTH));
}
