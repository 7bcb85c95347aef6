//! Which edge signs an object that travels between edges, and bodies that do not match their digest header.

use bytes::Bytes;
use harness::{
    clients::{cache_status::Source, client::Client},
    doubles::origin::{Framing, MockResponse, Origin},
    nodes::cluster::{Cluster, HOST, Node, Plan},
};
use http::Method;
use site::rules::Shield;

use crate::{
    SECOND, alone, heard_of,
    peers::shield::{one_region, path_at, settled},
    started, stored,
};

/// Returns a body that spans several pieces.
fn large() -> Bytes {
    vec![b'a'; 3 << 20].into()
}

/// SHA-256 of [`large`].
const OF_LARGE: &str = "sha-256=:b4ULyUrm994UKXwBYWw21xLSKGRJeyimO4HXdrA15lY=:";
/// SHA-256 of `hello`.
const OF_HELLO: &str = "sha-256=:LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=:";

/// Restarts edge `again`, so that it only knows what it has on disk. Then stops edge `gone` and restarts edge
/// `last`, so that `last` has never seen `gone`. The arguments are indices.
async fn restart_and_replace(cluster: &mut Cluster, again: usize, gone: usize, last: usize) {
    cluster.edges[again].terminate().await.unwrap();
    cluster.edges[again].start().await.unwrap();
    cluster.settled().await.unwrap();
    cluster.edges[gone].terminate().await.unwrap();
    cluster.edges[last].terminate().await.unwrap();
    cluster.settled().await.unwrap();
    cluster.edges[last].start().await.unwrap();
    cluster.settled().await.unwrap();
}

/// Returns how many manifests from peers the edge has rejected.
async fn rejected_manifests(edge: &Node) -> f64 {
    let mut sum = 0.0;
    for result in ["result=\"forged\"", "result=\"unproven\""] {
        let labels = [result];
        let count = edge.metric("edge_peer_requests_total", &labels);
        sum += count.await.unwrap();
    }
    sum
}

/// Returns the edge that fetched the object from the origin, as recorded by `edge`.
async fn fetched_by(edge: &Node, path: &str) -> String {
    let reported = edge.explain(path).await.unwrap();
    let by = reported["stored"]["fetched_by"].as_str();
    by.unwrap_or_else(|| panic!("{reported}")).to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_is_still_shared_after_the_edge_that_fetched_it_has_left() {
    let origin = Origin::start().await.unwrap();
    let objects = [("/small", Bytes::from("hello")), ("/large", large())];
    for (path, body) in &objects {
        origin.route(path, MockResponse::bytes(body.clone()).max_age(3600));
    }
    let plan = Plan::new(3, &origin.url()).site(|site| site.shield = Some(Shield::None));
    let mut cluster = started(plan).await;
    cluster.settled().await.unwrap();
    for (path, _) in &objects {
        cluster.edges[0].get(path).await.unwrap();
        stored(&cluster.edges[0], path).await;
    }
    for (from, to) in [(0, 1), (1, 2)] {
        if from == 1 {
            restart_and_replace(&mut cluster, 1, 0, 2).await;
        }
        let holder = &cluster.edges[from].id;
        let edge = &cluster.edges[to];
        heard_of(edge, holder, objects.len() as u64).await.unwrap();
        for (path, body) in &objects {
            let response = edge.get(path).await.unwrap();
            let source = response.cache_status().source();
            assert_eq!(source, Source::Peer(holder.clone()), "{path}");
            assert!(response.body == body, "{path} of {}", edge.id);
            stored(edge, path).await;
            assert_eq!(fetched_by(edge, path).await, "edge-1");
        }
        assert!(rejected_manifests(edge).await < 0.5);
    }
    assert_eq!(origin.requests(), objects.len() as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_from_a_shield_is_still_shared_after_the_shield_has_left() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = settled(one_region(3, &origin.url(), Shield::Region)).await;
    let [one, shield, _] = &cluster.edges[..] else {
        unreachable!()
    };
    let mut forwarded = Vec::new();
    for (name, body, framing) in [
        ("small", Bytes::from("hello"), Framing::Length),
        ("large", large(), Framing::Length),
        ("unknown-length", large(), Framing::Chunked),
    ] {
        let path = path_at(shield, name).await;
        let response = MockResponse::bytes(body.clone())
            .max_age(3600)
            .framing(framing);
        origin.route(&path, response.header("etag", "\"v\""));
        let response = one.get(&path).await.unwrap();
        assert!(response.body == body, "{path}");
        let source = response.cache_status().source();
        assert_eq!(source, Source::Shield("edge-2".into()), "{path}");
        stored(one, &path).await;
        forwarded.push((path, body));
    }
    assert!(rejected_manifests(one).await < 0.5);
    restart_and_replace(&mut cluster, 0, 1, 2).await;

    let last = &cluster.edges[2];
    heard_of(last, "edge-1", forwarded.len() as u64)
        .await
        .unwrap();
    for (path, body) in &forwarded {
        let response = last.get(path).await.unwrap();
        assert!(response.body == body, "{path}");
        assert_eq!(
            origin.received(path).len(),
            1,
            "{:?}",
            response.cache_status()
        );
        stored(last, path).await;
        assert_eq!(fetched_by(last, path).await, "edge-2");
    }
    assert!(rejected_manifests(last).await < 0.5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_does_not_match_its_digest_is_neither_stored_nor_forwarded() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let hello = || MockResponse::bytes("hello").max_age(600);
    let many = || MockResponse::bytes(large()).max_age(600);
    let chunked = Framing::Chunked;
    for (path, response) in [
        ("/small", hello().header("repr-digest", OF_LARGE)),
        ("/content", hello().header("content-digest", OF_LARGE)),
        ("/large", many().header("repr-digest", OF_HELLO)),
        (
            "/unknown-length",
            many().header("repr-digest", OF_HELLO).framing(chunked),
        ),
        // This digest is of the uncompressed body.
        (
            "/coded",
            MockResponse::bytes(GZIPPED)
                .max_age(600)
                .header("content-encoding", "gzip")
                .header("repr-digest", OF_HELLO),
        ),
    ] {
        origin.route(path, response);
        for _ in 0..2 {
            let accepted = [("accept-encoding", "gzip")];
            if let Ok(response) = edge.get_with(path, &accepted).await {
                assert_eq!(response.status, 502, "{path}: {}", response.text());
            }
        }
        assert_eq!(origin.received(path).len(), 2, "{path} is not stored");
        let reported = edge.explain(path).await.unwrap();
        let trouble = reported["origins"][0]["trouble"]
            .as_str()
            .unwrap_or_default();
        let is_named = trouble.contains("sends another body than its head says (sha-256 in ");
        assert!(is_named, "{reported}");
    }
    let counted = edge.metric("edge_contradictions_total", &["from=\"origin\""]);
    assert!((counted.await.unwrap() - 10.0).abs() < 0.5);
    let log = edge.log();
    let lines = log
        .wait_for("origin response discarded: digest mismatch")
        .await;
    let lines = lines.unwrap();
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert!(lines[0].contains("/small"), "{lines:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_body_with_a_wrong_digest_is_an_error_however_slowly_it_arrives() {
    let (origin, cluster) = alone().await;
    for (path, digest, status) in [("/wrong", OF_LARGE, 502), ("/right", OF_HELLO, 200)] {
        let response = MockResponse::bytes("hello").header("repr-digest", digest);
        origin.route(path, response.max_age(600).slowly(2, SECOND / 20));
        let response = cluster.edges[0].get(path).await.unwrap();
        assert_eq!(response.status, status, "{}", response.text());
        assert_eq!(response.text() == "hello", status == 200);
    }
}

/// `hello` in gzip.
const GZIPPED: &[u8] = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x02\x03\xcbH\xcd\xc9\xc9\x07\x00\x86\xa6\x106\x05\x00\x00\x00";

#[tokio::test(flavor = "multi_thread")]
async fn a_digest_is_checked_against_and_sent_with_only_the_content_it_covers() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let both = |response: MockResponse, digest: &str| {
        let response = response.max_age(600).header("etag", "\"v\"");
        let response = response.header("repr-digest", digest);
        response.header("content-digest", digest)
    };
    origin.route("/hello", both(MockResponse::bytes("hello"), OF_HELLO));
    let response = edge.get("/hello").await.unwrap();
    assert_eq!((response.status, &*response.text()), (200, "hello"));
    stored(edge, "/hello").await;
    let whole = edge.get("/hello").await.unwrap();
    let part = edge.get_with("/hello", &[("range", "bytes=1-2")]).await;
    let part = part.unwrap();
    assert_eq!((part.status, &*part.text()), (206, "el"));
    for (response, of_content) in [(&whole, Some(OF_HELLO)), (&part, None)] {
        assert_eq!(response.header("repr-digest"), Some(OF_HELLO));
        assert_eq!(response.header("content-digest"), of_content);
    }

    // The origin's response to HEAD has a digest but no body.
    origin.route("/head", both(MockResponse::bytes("hello"), OF_HELLO));
    let url = edge.url("/head");
    let headed = Client::new()
        .send(Method::HEAD, &url, &[("host", HOST)], Bytes::new())
        .await;
    assert_eq!(headed.unwrap().status, 200);

    // A partial response has the digest of the whole object, which is checked once the object is complete.
    let response = MockResponse::bytes(large())
        .max_age(600)
        .header("etag", "\"v\"");
    origin.route("/parts", response.header("repr-digest", OF_LARGE));
    let range = [("range", "bytes=1000000-1999999")];
    let part = edge.get_with("/parts", &range).await.unwrap();
    assert_eq!((part.status, part.body.len()), (206, 1_000_000));
    let whole = edge.get("/parts").await.unwrap();
    assert!(whole.status == 200 && whole.body == large());

    let coded = MockResponse::bytes(GZIPPED).header("content-encoding", "gzip");
    let of_coded = "sha-256=:wyWHmA5xJm391351PDFVTvzKTL7klgqnOe4a3leIu9A=:";
    origin.route("/coded", both(coded, of_coded));
    let accepted = [("accept-encoding", "gzip")];
    let response = edge.get_with("/coded", &accepted).await.unwrap();
    assert!(response.status == 200 && response.body == GZIPPED);

    // A response that the edge compresses is a different representation.
    let text = MockResponse::bytes("text ".repeat(800)).header("content-type", "text/html");
    let of_text = "sha-256=:QoUCyud3WrQBZSB/xtzyf8FSmcYzhL1ivdxunqgQ7x8=:";
    origin.route("/text", both(text, of_text));
    for (accepted, coding, digest) in [
        ("identity", None, Some(of_text)),
        ("gzip", Some("gzip"), None),
        ("gzip", Some("gzip"), None),
    ] {
        let accepted = [("accept-encoding", accepted)];
        let response = edge.get_with("/text", &accepted).await.unwrap();
        assert_eq!(response.header("content-encoding"), coding);
        assert_eq!(response.header("repr-digest"), digest, "{coding:?}");
        assert_eq!(response.header("content-digest"), digest, "{coding:?}");
    }
}
