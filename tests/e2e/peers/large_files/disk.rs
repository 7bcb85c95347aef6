//! Files that exceed the disk, and pieces that the disk has damaged.

use std::fs;

use harness::{
    clients::client::{Client, digest},
    nodes::cluster::HOST,
};
use http_body_util::BodyExt as _;

use super::*;

fn small_disks(plan: Plan) -> Plan {
    plan.edge_setting("cache", "disk", "32MiB")
        .edge_setting("cache", "memory", "256MiB")
}

#[tokio::test(flavor = "multi_thread")]
async fn downloads_of_a_file_that_exceeds_the_disks_share_its_pieces() {
    let fixture = Fixture::new(40 * MIB, public, small_disks).await;
    for edge in [0, 0, 1, 2, 1] {
        fixture.download(edge).await;
    }
    fixture.read(2, 30 * MIB..31 * MIB).await;
    assert_eq!(fixture.origin.received(PATH).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_range_of_a_film_that_exceeds_the_disk_is_cached() {
    let fixture = Fixture::new(40 * MIB, public, small_disks).await;
    for edge in [0, 0, 1] {
        let headers = [("range", "bytes=0-")];
        let response = fixture.edge(edge).get_with(PATH, &headers).await.unwrap();
        fixture.verify(&response, Some(&(0..40 * MIB)));
    }
    assert_eq!(fixture.origin.received(PATH).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_that_another_overtakes_continues_with_its_pieces() {
    const LENGTH: u64 = 80 * MIB;
    let fixture = Fixture::new(LENGTH, public, |plan| small_disks(without_shields(plan))).await;
    let client = Client::new();
    let url = fixture.edge(0).url(PATH);
    let (head, body) = client.begin_get(&url, &[("host", HOST)]).await.unwrap();
    fixture.download(0).await;
    let paused = digest(head, body).await.unwrap();
    assert_eq!(paused.hash, Pattern::new(0, LENGTH).hash());
    // What the paused response had in its socket buffers was sent twice.
    let sent = fixture.origin.body_bytes();
    assert!(sent < LENGTH * 3 / 2, "{sent}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_completes_if_the_origin_only_claims_to_support_ranges() {
    let without_ranges = |response| public(response).without_ranges();
    let plan = |plan| small_disks(without_shields(plan));
    let fixture = Fixture::new(40 * MIB, without_ranges, plan).await;
    let client = Client::new();
    let url = fixture.edge(0).url(PATH);
    let (_, mut body) = client.begin_get(&url, &[("host", HOST)]).await.unwrap();
    let mut received = 0;
    while received < 3 * MIB {
        let frame = body.frame().await.unwrap().unwrap();
        received += frame.data_ref().unwrap().len() as u64;
    }
    drop(body);
    let response = fixture.request(0, None, None).await.unwrap();
    fixture.verify(&response, None);
    assert!(response.cache_status().hit, "it starts with cached pieces");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_continues_from_a_peer_after_a_damaged_piece() {
    let mut fixture = Fixture::new(8 * MIB, public, without_shields).await;
    fixture.download(2).await;
    let holder = fixture.edge(2).id.clone();
    // The fast path declines the second request because of its directive.
    let range = 100..8 * MIB - 100;
    let wanted = format!("bytes={}-{}", range.start, range.end - 1);
    let directives = [("range", &*wanted), ("cache-control", "max-stale")];
    for (number, headers) in [(0, &directives[..1]), (1, &directives[..])] {
        crate::heard_of(fixture.edge(number), &holder, 1)
            .await
            .unwrap();
        crate::stored(fixture.edge(number), PATH).await;
        let edge = &mut fixture.cluster.edges[number as usize];
        edge.terminate().await.unwrap();
        damage_a_piece(edge);
        edge.start().await.unwrap();
        crate::heard_of(edge, &holder, 1).await.unwrap();
        let response = edge.get_with(PATH, headers).await.unwrap();
        edge.log()
            .wait_for("cannot read stored piece")
            .await
            .unwrap();
        fixture.verify(&response, Some(&range));
    }
    assert_eq!(fixture.origin.received(PATH).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_continues_from_the_origin_if_no_peer_has_a_damaged_piece() {
    let mut fixture = Fixture::new(8 * MIB, public, without_shields).await;
    crate::stored(fixture.edge(0), PATH).await;
    let edge = &mut fixture.cluster.edges[0];
    edge.terminate().await.unwrap();
    damage_a_piece(edge);
    edge.start().await.unwrap();
    fixture.download(0).await;
    let received = fixture.origin.received(PATH);
    assert_eq!(received[1].header("range"), Some("bytes=3145728-"));
}

/// An edge truncates evicted segments when slow downloads hold too many of them.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_miss_continues_from_the_origin_after_its_segments_are_truncated() {
    const LENGTH: u64 = 48 * MIB;
    let plan = |plan| without_shields(plan).edge_setting("cache", "memory", "16MiB");
    let fixture = Fixture::new(LENGTH, public, plan).await;
    let edge = fixture.edge(0);
    let client = Client::new();
    let url = edge.url(PATH);
    let (head, body) = client.begin_get(&url, &[("host", HOST)]).await.unwrap();
    crate::stored(edge, PATH).await;
    for segment in fs::read_dir(edge.data_dir.join("segments")).unwrap() {
        fs::write(segment.unwrap().path(), "").unwrap();
    }
    let paused = digest(head, body).await.unwrap();
    assert_eq!(paused.hash, Pattern::new(0, LENGTH).hash());
    assert_eq!(fixture.origin.received(PATH).len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shield_fetches_a_piece_again_that_its_disk_has_evicted() {
    let plan = |plan| small_disks(plan).edge_setting("cache", "memory", "16MiB");
    let fixture = Fixture::new(48 * MIB, public, plan).await;
    for edge in 0..3 {
        fixture.download(edge).await;
    }
    for request in &fixture.origin.received(PATH)[1..] {
        let range = request.header("range").unwrap();
        let is_at_piece = |piece| range.starts_with(&format!("bytes={}-", piece * MIB));
        assert!((0..48).any(is_at_piece), "{range}");
    }
}

/// Flips a bit of the stored file in the middle of its fourth piece.
fn damage_a_piece(edge: &Node) {
    let marker = Pattern::new(0, 8 * MIB).chunk(3 * MIB + MIB / 2, 64);
    for segment in fs::read_dir(edge.data_dir.join("segments")).unwrap() {
        let path = segment.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(64).position(|window| window == marker) {
            bytes[at] ^= 1;
            fs::write(&path, bytes).unwrap();
        }
    }
}
