//! Redirects from a scripted origin to scripted blob storage.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicU32, Ordering},
};

use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::Cluster,
};
use http::Method;
use tokio::net::TcpSocket;

use super::{header_names, send};
use crate::{
    hit,
    http::applications::credentials::{MEMBERS, file, is_member},
    sites::rules::{cluster_with_rules, edge_with_rules},
    unshared,
};

/// Starts an origin, storage at another loopback address, and an edge that follows redirects to that address.
async fn world(rules: &str) -> (Origin, Origin, Cluster) {
    let at = SocketAddr::from(([127, 0, 0, 2], 0));
    let storage = Origin::start_at(at, None).await.unwrap();
    let rules = format!("follow_redirects = ['127.0.0.2']\n{rules}");
    let (origin, cluster) = edge_with_rules(&rules).await;
    (origin, storage, cluster)
}

fn redirect(to: &str) -> MockResponse {
    let page = MockResponse::bytes("<a>Found</a>").header("content-type", "text/html");
    page.with_status(302).header("location", to)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_object_is_cached_under_the_visitors_url_and_storage_gets_no_secret() {
    let (origin, storage, cluster) =
        world("origin_header = { name = 'X-Secret', value = 's' }").await;
    let edge = &cluster.edges[0];
    let to = redirect(&format!("{}/blob?signature=1", storage.url()));
    origin.route("/a", to.header("cache-control", "public, max-age=600"));
    let blob = MockResponse::bytes("object")
        .header("content-type", "application/zip")
        .header("cache-control", "private")
        .header("set-cookie", "storage=1")
        .header("x-amz-request-id", "1");
    storage.route("/blob", blob);
    let secrets = [("cookie", "a=b"), ("authorization", "Bearer a")];
    let miss = edge.get_with("/a", &secrets).await.unwrap();
    for response in [miss, hit(edge, "/a", &[]).await] {
        assert_eq!((response.status, &*response.text()), (200, "object"));
        assert_eq!(response.header("content-type"), Some("application/zip"));
        for name in ["location", "set-cookie", "x-amz-request-id"] {
            assert_eq!(response.header(name), None);
        }
    }
    assert_eq!(
        header_names(&storage, "/blob")[0],
        "cdn-loop host user-agent"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_origin_authorizes_each_visitor_and_no_signed_location_is_reused() {
    let (origin, storage, cluster) = world("").await;
    let edge = &cluster.edges[0];
    for (path, directive) in [("/private", "private"), ("/validated", "no-cache")] {
        let url = storage.url();
        let count = AtomicU32::new(0);
        origin.route_by(path, move |request| {
            if request.header("x-member").is_none() {
                return MockResponse::status(403).into();
            }
            let signature = count.fetch_add(1, Ordering::Relaxed);
            let to = redirect(&format!("{url}{path}?{signature}"));
            to.header("cache-control", directive).into()
        });
        let blob = MockResponse::bytes("object").header("etag", "\"1\"");
        storage.route(path, blob.header("cache-control", "public, max-age=600"));
        for _ in 0..3 {
            let response = unshared(edge, path, &[("x-member", "1")]).await;
            assert_eq!(response.text(), "object");
        }
        assert_eq!(unshared(edge, path, &[]).await.status, 403);
        let requests = storage.received(path);
        assert!(requests.len() >= 3);
        for (n, request) in requests.iter().enumerate() {
            assert_eq!(request.target, format!("{path}?{n}"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_redirect_target_is_shared_only_if_the_redirect_is_cacheable() {
    for rules in [
        "",
        "default_ttl = '1h'",
        "preset = 'static'",
        "[[rule]]\nttl_override = '1h'",
    ] {
        let (origin, storage, cluster) = world(rules).await;
        let edge = &cluster.edges[0];
        let to = format!("{}/blob", storage.url());
        storage.route(
            "/blob",
            file("application/pdf", "object").header("etag", "\"1\""),
        );
        origin.route("/public", redirect(&to));
        origin.route_by("/private", move |request| {
            if is_member(request) {
                redirect(&to).into()
            } else {
                MockResponse::status(403).into()
            }
        });
        for member in MEMBERS {
            let response = edge.get_with("/private", &[member]).await.unwrap();
            assert_eq!(response.text(), "object");
            assert_eq!(response.header("cache-control"), Some("no-cache"));
            assert_eq!(edge.get("/private").await.unwrap().status, 403, "{rules}");
        }
        if rules.contains("ttl_override") {
            assert_eq!(hit(edge, "/public", &[]).await.text(), "object");
            continue;
        }
        // The body is cached, but the origin decides about each request.
        for _ in 0..3 {
            assert_eq!(unshared(edge, "/public", &[]).await.text(), "object");
        }
        let last = storage.received("/blob").pop().unwrap();
        assert_eq!(last.header("if-none-match"), Some("\"1\""), "{rules}");
        origin.route("/public", MockResponse::status(500));
        assert_eq!(unshared(edge, "/public", &[]).await.status, 500, "{rules}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_short_chains_between_listed_hosts_are_followed() {
    let (origin, storage, cluster) = world("").await;
    let edge = &cluster.edges[0];
    let elsewhere = format!("{}/elsewhere", origin.url());
    storage.route("/1", MockResponse::bytes("object"));
    for n in 2..=4 {
        storage.route(&format!("/{n}"), redirect(&format!("/{}", n - 1)));
    }
    storage.route("/away", redirect(&elsewhere));
    storage.route("/expired", MockResponse::bytes("<Error>").with_status(403));
    storage.route("/missing", MockResponse::bytes("<Error>").with_status(404));
    for (path, status) in [
        ("/3", 200),
        ("/4", 502),
        ("/away", 502),
        ("/expired", 502),
        ("/missing", 404),
    ] {
        origin.route(
            path,
            redirect(&format!("{}{path}?signature=1", storage.url())),
        );
        let response = edge.get(path).await.unwrap();
        assert_eq!(response.status, status, "{path}");
        assert!(!response.text().contains("Error>"));
    }
    assert_eq!(storage.received("/1").len(), 1);
    edge.log().wait_for("more than 3 redirects").await.unwrap();
    assert!(edge.log().matching("signature=1").is_empty());

    for (path, to) in [("/unlisted", &*elsewhere), ("/local", "/login")] {
        origin.route(path, redirect(to));
        assert_eq!(edge.get(path).await.unwrap().status, 302);
    }
    assert_eq!(send(edge, Method::POST, "/3").await.status, 302);
    assert!(origin.received("/elsewhere").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn head_works_with_a_url_that_is_signed_for_get() {
    let (origin, storage, cluster) = world("bypass.paths = ['/']").await;
    origin.route("/a", redirect(&format!("{}/blob", storage.url())));
    storage.route_by("/blob", |request| match &*request.method {
        "GET" => MockResponse::bytes("object").into(),
        _ => MockResponse::status(403).into(),
    });
    let response = send(&cluster.edges[0], Method::HEAD, "/a").await;
    assert_eq!(
        (response.status, response.header("content-length")),
        (200, Some("6"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn private_origins_applies_to_the_storage() {
    let (origin, storage, cluster) = world("private_origins = ['127.0.0.1/32']").await;
    let edge = &cluster.edges[0];
    origin.route("/a", redirect(&format!("{}/blob", storage.url())));
    assert_eq!(edge.get("/a").await.unwrap().status, 502);
    edge.log()
        .wait_for("127.0.0.2 is a loopback address")
        .await
        .unwrap();
    assert_eq!((origin.received("/a").len(), storage.requests()), (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_that_is_down_costs_one_origin_request_through_a_shield() {
    let (origin, cluster) = cluster_with_rules("follow_redirects = ['127.0.0.2']").await;
    let storage = TcpSocket::new_v4().unwrap();
    storage.bind(([127, 0, 0, 2], 0).into()).unwrap();
    let to = format!("http://{}/blob", storage.local_addr().unwrap());
    for (n, edge) in cluster.edges.iter().cycle().take(20).enumerate() {
        let path = format!("/object/{n}");
        origin.route(&path, redirect(&to).max_age(600));
        assert_eq!(edge.get(&path).await.unwrap().status, 502);
        assert_eq!(origin.received(&path).len(), 1, "{path}");
    }
}
