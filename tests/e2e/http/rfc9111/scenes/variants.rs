//! Responses with `Vary`: which variant a request gets.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::{HOST, Plan},
};
use http::Method;
use site::rules::Shield;
use tokio::task::JoinSet;

use super::{request_counts, route_with, stale};
use crate::{
    SECOND, hit,
    http::rfc9111::setup::{Setup, in_both_setups},
    peers::shield,
    unshared,
};

in_both_setups!(
    concurrent_requests_each_get_their_own_variant,
    a_304_that_adds_vary_splits_the_response_into_variants,
    vary_on_a_header_that_the_edge_sets_prevents_sharing,
    a_request_that_accepts_no_coding_gets_none,
    constantly_changing_variants_do_not_crash_the_edge,
);

/// RFC 9111 §4.1: a waiter contacts the origin itself if `Vary` shows that the response is for other request
/// headers.
async fn concurrent_requests_each_get_their_own_variant(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    origin.route_by("/page", |seen| {
        let value = seen.header("viewport-width").unwrap_or_default().to_owned();
        let response = MockResponse::bytes(value)
            .max_age(60)
            .header("vary", "Viewport-Width");
        response.head_after(SECOND / 2).into()
    });
    const VARIANTS: usize = 20;
    for _ in 0..2 {
        let visits = (0..3 * VARIANTS).map(|n| {
            let url = edge.url("/page");
            tokio::spawn(async move {
                let value = (n % VARIANTS).to_string();
                let headers = [("host", HOST), ("viewport-width", value.as_str())];
                let response = Client::new().get_with(&url, &headers).await.unwrap();
                assert_eq!(response.text(), value);
            })
        });
        for visit in Vec::from_iter(visits) {
            visit.await.unwrap();
        }
        // Each variant was fetched once, however many waited for it.
        assert_eq!(origin.received("/page").len(), VARIANTS);
        for value in 0..VARIANTS {
            hit(edge, "/page", &[("viewport-width", &value.to_string())]).await;
        }
    }
}

async fn a_304_that_adds_vary_splits_the_response_into_variants(setup: Setup) {
    // RFC 9111 §4.1
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    let varies = AtomicBool::new(false);
    route_with(&origin, "/", move |seen, validates| {
        let tone = seen.header("x-tone").unwrap_or("none").to_owned();
        match (varies.swap(true, Ordering::SeqCst), validates) {
            (false, _) => stale(MockResponse::bytes(tone)).header("etag", "\"none\""),
            (true, true) if tone == "none" => MockResponse::status(304)
                .max_age(600)
                .header("etag", "\"none\"")
                .header("vary", "x-tone"),
            (true, _) => MockResponse::bytes(tone.clone())
                .max_age(600)
                .header("etag", format!("\"{tone}\""))
                .header("vary", "x-tone"),
        }
    });
    for _ in 0..2 {
        assert_eq!(unshared(edge, "/", &[]).await.text(), "none");
    }
    let loud = [("x-tone", "loud")];
    assert_eq!(unshared(edge, "/", &loud).await.text(), "loud");
    assert_eq!(hit(edge, "/", &[]).await.text(), "none");
    assert_eq!(hit(edge, "/", &loud).await.text(), "loud");
}

async fn vary_on_a_header_that_the_edge_sets_prevents_sharing(setup: Setup) {
    // RFC 9111 §4.1: the value that the origin saw is not in the next client's request.
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    for name in ["X-Forwarded-For", "Forwarded", "Via", "X-Real-IP"] {
        let path = format!("/{name}");
        let response = MockResponse::bytes("for you")
            .max_age(600)
            .header("vary", name);
        origin.route(&path, response);
        for times in 1..=3 {
            let response = edge.get(&path).await.unwrap();
            assert!(!response.cache_status().hit, "{name}: {response:?}");
            assert_eq!(request_counts(&origin, &path), (times, 0), "{name}");
        }
    }
}

/// nginx weakens the ETag of a compressed file, and responds 304 to it even if the request accepts no coding. Other
/// origins use one weak ETag for both forms. Either way, this request does not select the stored response.
async fn a_request_that_accepts_no_coding_gets_none(setup: Setup) {
    // RFC 9111 §4.3.4, RFC 9110 §12.5.3
    for etag in ["\"x\"", "W/\"x\""] {
        let (origin, cluster) = setup.start().await;
        let edge = &cluster.edges[0];
        route_with(&origin, "/", move |seen, validates| {
            let zips = seen.header("accept-encoding") == Some("gzip");
            let response = match (validates, zips) {
                (true, _) => MockResponse::status(304).header("etag", etag),
                (false, true) => MockResponse::bytes("zipped")
                    .header("content-encoding", "gzip")
                    .header("etag", "W/\"x\""),
                (false, false) => MockResponse::bytes("plain").header("etag", etag),
            };
            response
                .max_age(600)
                .header("vary", "accept-encoding")
                .header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        });
        let gzip = [("accept-encoding", "gzip")];
        assert_eq!(unshared(edge, "/", &gzip).await.text(), "zipped");
        for accepted in ["", "identity", "br", "identity;q=1, *;q=0"] {
            let headers = [("accept-encoding", accepted)];
            assert_eq!(
                unshared(edge, "/", &headers).await.text(),
                "plain",
                "{accepted}"
            );
        }
        assert_eq!(unshared(edge, "/", &[]).await.text(), "plain");
        assert_eq!(hit(edge, "/", &gzip).await.text(), "zipped");
    }
}

/// Each variant costs one request for the whole cluster, and an entity tag of one is not offered for another.
#[tokio::test(flavor = "multi_thread")]
async fn each_variant_is_fetched_once_through_the_shield() {
    let origin = Origin::start().await.unwrap();
    route_with(&origin, "/", |_, validates| {
        let response = if validates {
            MockResponse::status(304)
        } else {
            MockResponse::bytes("for all")
        };
        response
            .max_age(600)
            .header("etag", "\"1\"")
            .header("vary", "accept-encoding")
    });
    let plan = Plan::new(3, &origin.url()).site(|site| site.shield = Some(Shield::Cluster));
    let cluster = shield::settled(plan).await;
    for (encoding, counts) in [("gzip", (1, 0)), ("br", (2, 0)), ("gzip, br", (3, 0))] {
        for edge in &cluster.edges {
            let headers = [("accept-encoding", encoding)];
            assert_eq!(
                edge.get_with("/", &headers).await.unwrap().text(),
                "for all"
            );
        }
        assert_eq!(request_counts(&origin, "/"), counts, "{encoding}");
    }
}

/// If all variants are deleted while one is being written, a marker without variants remains. The process must
/// survive that.
async fn constantly_changing_variants_do_not_crash_the_edge(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    origin.route_by("/", |_| {
        let response = MockResponse::bytes(vec![b'x'; 4_000]).max_age(600);
        response.header("vary", "x-device").into()
    });
    let url = edge.url("/");
    let until = tokio::time::Instant::now() + 2 * SECOND;
    let mut clients = JoinSet::new();
    for client in 0..6 {
        let url = url.clone();
        clients.spawn(async move {
            for n in client.. {
                if tokio::time::Instant::now() > until {
                    break;
                }
                let device = (n % 7).to_string();
                let headers = [("host", HOST), ("x-device", &*device)];
                let method = match n % 4 {
                    0 => Method::PUT,
                    _ => Method::GET,
                };
                let sent = Client::new()
                    .send(method, &url, &headers, Bytes::new())
                    .await;
                assert_eq!(sent.unwrap().status, 200);
            }
        });
    }
    clients.join_all().await;
    assert!(edge.log().matching("panicked").is_empty());
}
