//! Protocol upgrades, and upgrade requests that must not be honoured.

use anyhow::ensure;
use harness::{
    clients::wire::{Wire, WireOrigin},
    doubles::origin::{MockResponse, Script},
    nodes::{cluster::Plan, process::eventually},
};

use super::{edge_and_origin, hints, raw_request};
use crate::{alone, hit, sites::rules::edge_with_rules, started};

const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: tcp\r\n";

#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_starts_after_interim_responses_and_keeps_header_case() {
    // RFC 9110 §7.8
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    let upgrade = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Key: a\r\n";
    client.send(raw_request("GET", "/", upgrade)).await.unwrap();
    let mut upstream = origin.accept().await.unwrap();
    let head = upstream.head().await.unwrap();
    assert!(head.contains("\r\nSec-WebSocket-Key: a\r\n"), "{head}");
    let raw = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: b\r\n\r\n";
    upstream.send(hints("</a>") + raw + "first").await.unwrap();
    assert_eq!(client.head().await.unwrap(), hints("</a>"));
    let head = client.head().await.unwrap();
    assert!(
        head.starts_with("HTTP/1.1 101 Switching Protocols\r\n"),
        "{head}"
    );
    assert!(head.contains("\r\nSec-WebSocket-Accept: b\r\n"), "{head}");
    assert_eq!(&client.exactly(5).await.unwrap()[..], b"first");
    // Bytes that look like a request are not parsed inside the tunnel, and either end may half-close.
    let bytes = raw_request("POST", "/#", "Content-Length: 9\r\n");
    client.send(&bytes).await.unwrap();
    assert_eq!(
        upstream.exactly(bytes.len()).await.unwrap(),
        bytes.as_bytes()
    );
    upstream.end().await.unwrap();
    assert_eq!(client.rest().await.unwrap(), "");
    client.send("last words").await.unwrap();
    client.end().await.unwrap();
    assert_eq!(upstream.rest().await.unwrap(), "last words");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_keeps_sending_to_a_closed_origin_is_disconnected() {
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    client.send(raw_request("GET", "/", UPGRADE)).await.unwrap();
    let mut upstream = origin.accept().await.unwrap();
    upstream.head().await.unwrap();
    let response = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n");
    upstream.send(response).await.unwrap();
    client.head().await.unwrap();
    drop(upstream);
    assert_eq!(client.rest().await.unwrap(), "");
    eventually("the edge closes the connection", async || {
        ensure!(client.send("more").await.is_err());
        Ok(())
    })
    .await
    .unwrap();
}

/// Tailscale and Docker upgrade a POST.
#[tokio::test(flavor = "multi_thread")]
async fn a_post_without_content_is_upgraded() {
    let (origin, cluster) = edge_and_origin().await;
    for length in ["", "Content-Length: 0\r\n"] {
        let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
        let request = raw_request("POST", "/", &format!("{UPGRADE}{length}"));
        client.send(request).await.unwrap();
        let mut upstream = origin.accept().await.unwrap();
        let head = upstream.head().await.unwrap().to_ascii_lowercase();
        assert!(head.contains("\r\nupgrade: tcp\r\n"), "{head}");
        let response = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n");
        upstream.send(response).await.unwrap();
        let head = client.head().await.unwrap();
        assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
        client.send("ping").await.unwrap();
        assert_eq!(&upstream.exactly(4).await.unwrap()[..], b"ping");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_post_whose_upgrade_is_declined_invalidates_its_url() {
    let (origin, cluster) = edge_with_rules("").await;
    let edge = &cluster.edges[0];
    origin.route("/a", MockResponse::bytes("old").max_age(600));
    assert_eq!(hit(edge, "/a", &[]).await.text(), "old");
    origin.route("/a", MockResponse::bytes("new").max_age(600));
    let mut client = Wire::open(edge.http).await.unwrap();
    let request = raw_request("POST", "/a", UPGRADE);
    client.send(request).await.unwrap();
    client.until("new").await.unwrap();
    assert_eq!(edge.get("/a").await.unwrap().text(), "new");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_with_a_body_does_not_consume_the_next_request() {
    // RFC 9110 §7.8: the body comes first, still in HTTP.
    let origin = WireOrigin::start().await.unwrap();
    let cluster = started(Plan::standalone(&origin.url())).await;
    let edge = &cluster.edges[0];
    for (method, next) in [("POST", "/after-post"), ("GET", "/after-get")] {
        let content = raw_request("GET", "/smuggled", "");
        let length = content.len();
        let headers =
            format!("Connection: Upgrade\r\nUpgrade: foo\r\nContent-Length: {length}\r\n");
        let mut client = Wire::open(edge.http).await.unwrap();
        let request = raw_request(method, "/", &headers) + &content;
        client.send(request).await.unwrap();
        let mut upstream = origin.accept().await.unwrap();
        let head = upstream.head().await.unwrap().to_ascii_lowercase();
        assert!(!head.contains("\r\nupgrade:"), "{head}");
        let sent = upstream.exactly(length).await.unwrap();
        assert_eq!(&sent[..], content.as_bytes(), "{method}");
        let response = |body: &str, headers: &str| {
            let length = body.len();
            let fixed = "HTTP/1.1 200 OK\r\nCache-Control: max-age=600\r\n";
            format!("{fixed}{headers}Content-Length: {length}\r\n\r\n{body}")
        };
        upstream.send(response("thanks", "")).await.unwrap();
        client.until("thanks").await.unwrap();

        let mut other = Wire::open(edge.http).await.unwrap();
        other.send(raw_request("GET", next, "")).await.unwrap();
        let mut upstream = origin.next(upstream).await.unwrap();
        let head = upstream.head().await.unwrap();
        assert!(head.starts_with(&format!("GET {next} ")), "{head}");
        upstream
            .send(response("next", "Connection: close\r\n"))
            .await
            .unwrap();
        other.until("next").await.unwrap();
        assert_eq!(hit(edge, next, &[]).await.text(), "next", "{method}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_to_h2c_cannot_bypass_the_rules() {
    // RFC 9110 §7.8, RFC 7540 §3.2.1: the upgrade applies to the next hop only.
    let (origin, cluster) = alone().await;
    for (path, upgrade) in [
        ("/first", "Upgrade: h2c, x\r\n"),
        ("/last", "Upgrade: x, H2C\r\n"),
        ("/two", "Upgrade: x\r\nUpgrade: h2c\r\n"),
    ] {
        origin.route_by(path, |seen| match seen.header("upgrade") {
            Some(_) => Script::Echo,
            None => MockResponse::bytes("in HTTP/1.1").into(),
        });
        let headers = "Connection: Upgrade, HTTP2-Settings\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n";
        let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
        let request = raw_request("GET", path, &format!("{headers}{upgrade}"));
        client.send(request).await.unwrap();
        let head = client.head().await.unwrap();
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{upgrade}: {head}");
        client.until("in HTTP/1.1").await.unwrap();
        let seen = origin.received(path);
        assert_eq!(seen.len(), 1, "{upgrade}");
        for name in ["upgrade", "http2-settings"] {
            assert_eq!(seen[0].header(name), None, "{upgrade}");
        }
        let connection = seen[0].header("connection").unwrap_or_default();
        assert!(!connection.contains("pgrade"), "{upgrade}: {connection}");
    }
}
