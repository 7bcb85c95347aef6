//! HEAD requests, header size limits, and the headers of cached responses.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use harness::{
    clients::client::{Client, Response, get_h2c},
    doubles::origin::{MockResponse, Origin, ReceivedRequest, Script},
    nodes::{
        cluster::{HOST, Node, Plan},
        process::run,
    },
};
use http::Method;
use site::rules::Shield;

use crate::{SECOND, alone, installed, peers::shield, started, stored};

pub(crate) async fn head(edge: &Node, path: &str, headers: &[(&str, &str)]) -> Response {
    let mut all = vec![("host", HOST)];
    all.extend(headers);
    let client = Client::new();
    let url = edge.url(path);
    let sent = client.send(Method::HEAD, &url, &all, Bytes::new());
    sent.await.unwrap()
}

fn methods(origin: &Origin, path: &str) -> Vec<String> {
    let method = |seen: ReceivedRequest| seen.method;
    origin.received(path).into_iter().map(method).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_head_request_is_forwarded_as_head_and_fetches_no_body() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let body = Bytes::from(vec![b'x'; 3 << 20]);
    origin.route("/big", MockResponse::bytes(body.clone()).max_age(600));
    // As with S3, the signature covers the method.
    origin.route_by("/signed", |seen| {
        let signed = format!("signed for {}", seen.method);
        let fits = seen.header("authorization") == Some(&*signed);
        MockResponse::status(if fits { 200 } else { 403 }).into()
    });
    for _ in 0..3 {
        let response = head(edge, "/big", &[]).await;
        assert_eq!(
            (response.status, response.header("content-length")),
            (200, Some("3145728"))
        );
        let signed = head(edge, "/signed", &[("authorization", "signed for HEAD")]).await;
        assert_eq!(signed.status, 200);
    }
    assert_eq!(methods(&origin, "/big"), ["HEAD"; 3]);
    assert_eq!(methods(&origin, "/signed"), ["HEAD"; 3]);
    assert_eq!(origin.body_bytes(), 0);
    assert!(edge.get("/big").await.unwrap().body == body);
    stored(edge, "/big").await;
    let response = head(edge, "/big", &[]).await;
    assert!(response.cache_status().hit);
    assert_eq!(response.header("content-length"), Some("3145728"));
    assert_eq!(methods(&origin, "/big"), ["HEAD", "HEAD", "HEAD", "GET"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shield_does_not_turn_head_into_get() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::new(3, &origin.url()).site(|site| site.shield = Some(Shield::Cluster));
    let cluster = shield::settled(plan).await;
    origin.route("/new", MockResponse::bytes("new").max_age(600));
    // Stale on arrival, with a new version for every request.
    let version = AtomicU64::new(0);
    origin.route_by("/old", move |_| {
        let version = version.fetch_add(1, Ordering::Relaxed);
        let response = MockResponse::bytes("old").max_age(60).header("age", "60");
        response.header("etag", format!("\"{version}\"")).into()
    });
    for edge in &cluster.edges {
        assert_eq!(head(edge, "/new", &[]).await.status, 200);
        assert_eq!(edge.get("/old").await.unwrap().status, 200);
    }
    let gets = methods(&origin, "/old").len();
    for edge in &cluster.edges {
        assert_eq!(head(edge, "/old", &[]).await.status, 200);
    }
    assert_eq!(methods(&origin, "/new"), ["HEAD"; 3]);
    let later = &methods(&origin, "/old")[gets..];
    assert!(later.iter().all(|method| method == "HEAD"), "{later:?}");
}

/// Header blocks between 64 and 100 KB must not pass or fail depending on how they arrive.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn one_header_size_limit_applies_everywhere() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let curl = installed("curl");
    let dir = tempfile::tempdir().unwrap();
    // As many headers as shops send, in lines short enough for curl.
    let filled = |name: &str, kib: usize| -> Vec<(String, String)> {
        let line = |n| {
            (
                format!("{name}-{n}"),
                "v".repeat((1 << 10) - name.len() - 8),
            )
        };
        (0..kib).map(line).collect()
    };
    let host = format!("host: {HOST}");
    for kib in [40, 63, 64, 70, 80, 96, 110, 140, 150, 170, 240] {
        let path = format!("/{kib}");
        let response = filled("x-answer", kib).into_iter().fold(
            MockResponse::bytes("whole").max_age(600),
            |response, (name, value)| response.header(&name, value),
        );
        origin.route(&path, response);
        origin.route(
            "/",
            MockResponse::bytes("whole").header("cache-control", "no-store"),
        );
        let fits = kib <= 110;
        let headers = filled("x-asked", kib);
        let lines: Vec<_> = headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}"))
            .collect();
        let file = dir.path().join("fields");
        std::fs::write(&file, lines.join("\n")).unwrap();
        let headers = format!("@{}", file.display());
        for version in ["--http1.1", "--http2-prior-knowledge"] {
            let status = async |path: &str, headers: &[&str]| {
                let url = edge.url(path);
                let mut args = vec![
                    "-sS",
                    "-o",
                    "/dev/null",
                    "-w",
                    "%{http_code}",
                    version,
                    "-H",
                    &host,
                ];
                args.extend(headers);
                args.push(&url);
                run(&curl, &args, &[]).await.unwrap().1
            };
            let expected = if fits { "200" } else { "502" };
            for turn in 0..3 {
                let got = status(&path, &[]).await;
                assert!(
                    got.contains(expected),
                    "response of {kib} KiB, {version}, {turn}: {got}"
                );
            }
            // curl itself sends no more than 64 KiB over HTTP/2.
            if version == "--http1.1" || kib < 60 {
                let expected = if fits { "200" } else { "431" };
                let got = status("/", &["-H", &headers]).await;
                assert!(
                    got.contains(expected),
                    "request of {kib} KiB, {version}: {got}"
                );
            }
        }
    }
}

/// Large request headers are also accepted over HTTP/2.
#[tokio::test(flavor = "multi_thread")]
async fn large_requests_pass_over_http2() {
    let origin = Origin::start().await.unwrap();
    let cluster = started(Plan::standalone(&origin.url())).await;
    origin.route(
        "/",
        MockResponse::bytes("whole").header("cache-control", "no-store"),
    );
    for (kib, status) in [(60, 200), (96, 200), (120, 200), (200, 431)] {
        let cookie = "c".repeat(kib << 10);
        let headers = [("cookie", &*cookie)];
        let to = cluster.edges[0].http;
        let requests = harness::clients::client::post_h2c(to, HOST, "/", &headers, Bytes::new());
        let (response, ..) = tokio::time::timeout(SECOND * 30, requests)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(response.status, status, "{kib} KiB");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cached_204_has_no_content_length() {
    // RFC 9110 §8.6
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    origin.route("/", MockResponse::status(204).max_age(600));
    edge.get("/").await.unwrap();
    stored(edge, "/").await;
    let plain = edge.get("/").await.unwrap();
    assert_eq!((plain.status, plain.header("content-length")), (204, None));
    // A conditional request takes a different code path.
    let tagged = [("if-none-match", "\"other\"")];
    let requests = edge.get_with("/", &tagged).await.unwrap();
    assert_eq!(
        (requests.status, requests.header("content-length")),
        (204, None)
    );
    let over_h2 = get_h2c(edge.http, HOST, "/").await.unwrap();
    assert_eq!(over_h2.status, 204);
    assert!(!over_h2.headers.contains_key("content-length"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hit_announces_no_trailers() {
    // RFC 9110 §6.6.2: the announced trailers were not stored.
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let response = "HTTP/1.1 200 OK\r\nConnection: close\r\nCache-Control: max-age=600\r\nETag: \"a\"\r\nTrailer: x-sum\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nbody\r\n0\r\nx-sum: 1\r\n\r\n";
    origin.route("/", Script::Raw(response.into()));
    edge.get("/").await.unwrap();
    stored(edge, "/").await;
    for (headers, status) in [
        (&[][..], 200),
        (&[("range", "bytes=1-2")], 206),
        (&[("if-none-match", "\"a\"")], 304),
        (&[("if-none-match", "\"b\"")], 200),
    ] {
        let hit = edge.get_with("/", headers).await.unwrap();
        assert_eq!((hit.status, hit.header("trailer")), (status, None));
    }
    let over_h2 = get_h2c(edge.http, HOST, "/").await.unwrap();
    assert!(over_h2.cache_status().hit);
    assert!(!over_h2.headers.contains_key("trailer"));
}
