//! An origin that uses a different host name than visitors do, or advertises its own alternative services.

use bytes::Bytes;
use harness::{
    clients::{
        client::{Client, get_h2c},
        wire::{Wire, WireOrigin},
    },
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Plan},
        process::free_port,
    },
};
use http::Method;
use site::origin::Origin as SiteOrigin;

use crate::{started, stored};

const BACKEND: &str = "backend.internal";
const ALT_SVC: &str = "Alt-Svc: h3=\":8443\"\r\n";
const CACHEABLE: &str =
    "Date: Mon, 06 Jul 2026 08:00:00 GMT\r\nCache-Control: max-age=2000000000\r\nETag: \"1\"\r\n";

fn plan(origin: &str) -> Plan {
    Plan::standalone(origin).site(|site| site.origin_host = Some(BACKEND.to_owned()))
}

fn request(method: &str, path: &str, headers: &str) -> String {
    format!("{method} {path} HTTP/1.1\r\nHost: {HOST}\r\n{headers}\r\n")
}

/// Sends a response with these `headers` through each code path of an edge, and returns the header blocks that the
/// visitor received.
async fn heads_on_every_path(headers: &str) -> Vec<String> {
    let origin = WireOrigin::start().await.unwrap();
    let mut cluster = started(plan(&origin.url())).await;
    let edge = &mut cluster.edges[0];
    let response = |status: &str, more: &str| {
        format!("HTTP/1.1 {status}\r\n{headers}{more}Content-Length: 0\r\n\r\n")
    };
    let cacheable = response("200 OK", CACHEABLE).replace(": 0\r\n\r\n", ": 2\r\n\r\nok");
    let hints = format!("HTTP/1.1 103 Early Hints\r\n{headers}\r\n");
    let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n";
    let switched = format!("HTTP/1.1 101 Switching Protocols\r\n{headers}{upgrade}\r\n");
    let mut heads = Vec::new();
    let mut upstream = None;
    for (request, response) in [
        (request("GET", "/full", ""), cacheable.clone()),
        (request("GET", "/fast", ""), cacheable),
        (request("POST", "/", ""), response("200 OK", "")),
        (
            request("GET", "/hints", ""),
            hints + &response("200 OK", ""),
        ),
        (request("GET", "/socket", upgrade), switched),
    ] {
        let mut visitor = Wire::open(edge.http).await.unwrap();
        visitor.send(request).await.unwrap();
        let mut connection = match upstream.take() {
            Some(kept) => origin.next(kept).await.unwrap(),
            None => origin.accept().await.unwrap(),
        };
        connection.head().await.unwrap();
        connection.send(&response).await.unwrap();
        for _ in response.matches("HTTP/1.1 ") {
            heads.push(visitor.head().await.unwrap());
        }
        upstream = Some(connection);
    }
    drop(upstream);
    stored(edge, "/fast").await;
    for is_restarted in [false, true] {
        if is_restarted {
            edge.terminate().await.unwrap();
            edge.start().await.unwrap();
        }
        for (headers, status) in [
            ("", 200),
            ("If-None-Match: \"1\"\r\n", 304),
            ("If-Match: \"2\"\r\n", 412),
            ("Range: bytes=0-0\r\n", 206),
            // `max-stale` keeps the request off the fast path.
            ("Cache-Control: max-stale\r\n", 200),
        ] {
            let mut visitor = Wire::open(edge.http).await.unwrap();
            visitor
                .send(request("GET", "/fast", headers))
                .await
                .unwrap();
            let head = visitor.head().await.unwrap();
            assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
            heads.push(head);
        }
        let http2 = get_h2c(edge.http, HOST, "/fast").await.unwrap();
        heads.push(format!("{:?}", http2.headers));
    }
    heads
}

#[tokio::test(flavor = "multi_thread")]
async fn the_alt_svc_of_the_origin_reaches_no_visitor() {
    for head in heads_on_every_path(ALT_SVC).await {
        assert!(!head.to_lowercase().contains("alt-svc"), "{head}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn link_headers_are_rewritten_to_the_site_host() {
    let links = format!(
        "Link: <http://{BACKEND}/a>; rel=next\r\nLink: </b>, <http://{BACKEND}/c>; rel=preload\r\n"
    );
    for head in heads_on_every_path(&links).await {
        for path in ["/a", "/c"] {
            assert!(head.contains(&format!("<http://{HOST}{path}>")), "{head}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn link_headers_in_a_hit_use_the_host_of_the_current_request() {
    let origin = Origin::start().await.unwrap();
    let page = MockResponse::bytes("page").max_age(3_600);
    origin.route("/", page.header("link", format!("<http://{BACKEND}/a>")));
    let cluster = started(plan(&origin.url())).await;
    let edge = &cluster.edges[0];
    stored(edge, "/").await;
    let with_port = format!("{HOST}:{}", edge.http.port());
    for host in [&with_port, HOST, &with_port] {
        let client = Client::new();
        let response = client.get_with(&edge.url("/"), &[("host", host)]).await;
        let link = format!("<http://{host}/a>");
        assert_eq!(response.unwrap().header("link"), Some(&*link));
    }
    assert_eq!(origin.received("/").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn cookies_for_the_origin_are_rewritten_to_the_site() {
    let origin = Origin::start().await.unwrap();
    let cookies = |domain| {
        let other = "b=2; Domain=other.test".to_owned();
        [other, format!("a=1; Domain={domain}; HttpOnly")]
    };
    for (path, cache_control) in [("/private", "private"), ("/public", "public, max-age=60")] {
        let page = MockResponse::bytes("page").header("cache-control", cache_control);
        let set = |page: MockResponse, cookie| page.header("set-cookie", cookie);
        origin.route(path, cookies(BACKEND).into_iter().fold(page, set));
    }
    let cluster = started(plan(&origin.url())).await;
    for path in ["/private", "/public"] {
        let response = cluster.edges[0].get(path).await.unwrap();
        let got: Vec<_> = response.headers.get_all("set-cookie").iter().collect();
        assert_eq!(got, cookies(HOST).each_ref(), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn webdav_urls_name_the_origin_that_gets_the_request() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::status(201));
    let plan = Plan::standalone(&origin.url()).site(|site| {
        let backup = SiteOrigin {
            backup: true,
            host: Some(BACKEND.to_owned()),
            ..origin.url().as_str().into()
        };
        let down = format!("https://127.0.0.1:{}", free_port());
        site.origins = vec![down.as_str().into(), backup];
    });
    let cluster = started(plan).await;
    let destination = format!("https://{HOST}/b");
    let condition = format!("<{destination}> (<urn:uuid:1>)");
    let headers = [
        ("host", HOST),
        ("destination", &destination),
        ("if", &condition),
    ];
    let client = Client::new();
    let url = cluster.edges[0].url("/a");
    let method = Method::from_bytes(b"MOVE").unwrap();
    let moved = client.send(method, &url, &headers, Bytes::new()).await;
    assert_eq!(moved.unwrap().status, 201);
    let seen = &origin.received("/a")[0];
    let own = format!("http://{BACKEND}/b");
    assert_eq!(seen.header("destination"), Some(&*own));
    // Radicale compares these with the destination.
    assert_eq!(seen.header("x-forwarded-host"), Some(BACKEND));
    assert_eq!(seen.header("x-forwarded-port"), Some("80"));
    assert_eq!(seen.header("if"), Some(&*format!("<{own}> (<urn:uuid:1>)")));
}
