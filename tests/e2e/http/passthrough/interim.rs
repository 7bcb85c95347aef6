//! Interim responses, such as early hints, and request bodies that wait for `100 Continue`.

use harness::{
    clients::wire::WireOrigin,
    clients::{client::get_h2c, wire::Wire},
    clock::TestClock,
    nodes::cluster::HOST,
    nodes::cluster::Plan,
};

use super::{FOREVER, NEVER, edge_and_origin, hints, raw_request, raw_response};
use crate::{expire, stored};

#[tokio::test(flavor = "multi_thread")]
async fn interim_responses_reach_the_client_before_the_final_one() {
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    // A fill, a pass because of the method, and a fill that turns out to be uncacheable.
    for (request, kind) in [
        (raw_request("GET", "/fill", ""), FOREVER),
        (raw_request("DELETE", "/pass", ""), FOREVER),
        (raw_request("GET", "/private", ""), NEVER),
    ] {
        client.send(&request).await.unwrap();
        let mut upstream = origin.accept().await.unwrap();
        upstream.head().await.unwrap();
        upstream
            .send("HTTP/1.1 102 Processing\r\n\r\n")
            .await
            .unwrap();
        let processing = client.head().await.unwrap();
        assert_eq!(processing, "HTTP/1.1 102 Processing\r\n\r\n");
        // RFC 9110 §7.6.1: hop-by-hop headers are removed.
        let raw = "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\nConnection: x-hop\r\nX-Hop: 1\r\nContent-Length: 3\r\n\r\n";
        upstream.send(raw).await.unwrap();
        assert_eq!(client.head().await.unwrap(), hints("</a>"));
        // The 103 and the final response arrive in one packet, and neither is lost.
        let both = hints("</b>") + &raw_response(kind, "done");
        upstream.send(both).await.unwrap();
        assert_eq!(client.head().await.unwrap(), hints("</b>"));
        let head = client.head().await.unwrap();
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
        assert!(!head.to_ascii_lowercase().contains("link:"), "{head}");
        assert_eq!(&client.exactly(4).await.unwrap()[..], b"done");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cached_response_has_no_interim_responses() {
    let origin = WireOrigin::start().await.unwrap();
    let clock = TestClock::new().unwrap();
    let cluster = crate::started(Plan::standalone(&origin.url()).clock(&clock)).await;
    let edge = &cluster.edges[0];
    let mut client = Wire::open(edge.http).await.unwrap();
    client.send(raw_request("GET", "/", "")).await.unwrap();
    let mut upstream = origin.accept().await.unwrap();
    upstream.head().await.unwrap();
    let stale = "ETag: \"a\"\r\nCache-Control: max-age=120, stale-while-revalidate=600\r\n";
    upstream
        .send(hints("</a>") + &raw_response(stale, "body"))
        .await
        .unwrap();
    assert_eq!(client.head().await.unwrap(), hints("</a>"));
    client.until("body").await.unwrap();
    stored(edge, "/").await;
    expire(&cluster).await;

    // Served stale and revalidated in the background: no client gets the revalidation's interim responses.
    client.send(raw_request("GET", "/", "")).await.unwrap();
    let mut upstream = origin.accept().await.unwrap();
    upstream.head().await.unwrap();
    upstream.send(hints("</b>")).await.unwrap();
    let head = client.head().await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
    client.until("body").await.unwrap();
    // The client's next request on this connection does not get the revalidation's interim responses either.
    client.send(raw_request("DELETE", "/", "")).await.unwrap();
    let mut other = origin.accept().await.unwrap();
    other.head().await.unwrap();
    upstream.send(hints("</c>")).await.unwrap();
    upstream
        .send("HTTP/1.1 304 Not Modified\r\n\r\n")
        .await
        .unwrap();
    other.send(raw_response("", "deleted")).await.unwrap();
    let head = client.head().await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
}

#[tokio::test(flavor = "multi_thread")]
async fn interim_responses_keep_their_position_among_pipelined_responses() {
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open_narrow(cluster.edges[0].http).await.unwrap();
    // A large response that the client does not read yet, and two more requests.
    let long = "x".repeat(8 << 20);
    let requests = ["/1", "/2", "/3"].map(|target| raw_request("DELETE", target, ""));
    client.send(requests.concat()).await.unwrap();
    // More hints than the sockets between edge and client hold.
    let many: String = (0..16).map(|n| hints(&format!("</{n:04000}>"))).collect();
    let first = many.clone() + &raw_response("", &long);
    let origin_task = tokio::spawn(async move {
        let others =
            [2, 3].map(|n| hints(&format!("</{n}>")) + &raw_response("", &format!("answer {n}")));
        let [second, third] = others;
        for (n, raw) in [(1, first), (2, second), (3, third)] {
            let mut upstream = origin.accept().await.unwrap();
            let head = upstream.head().await.unwrap();
            assert!(head.starts_with(&format!("DELETE /{n} ")), "{head}");
            upstream.send(raw).await.unwrap();
        }
    });
    assert_eq!(
        &client.exactly(many.len()).await.unwrap()[..],
        many.as_bytes()
    );
    let head = client.head().await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
    assert!(client.exactly(long.len()).await.unwrap() == long.as_bytes());
    for n in [2, 3] {
        assert_eq!(client.head().await.unwrap(), hints(&format!("</{n}>")));
        let head = client.head().await.unwrap();
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
        let body = format!("answer {n}");
        assert_eq!(client.exactly(body.len()).await.unwrap(), body.as_bytes());
    }
    origin_task.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_http_1_0_client_gets_no_interim_responses() {
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    let request = format!("GET / HTTP/1.0\r\nHost: {HOST}\r\n\r\n");
    client.send(request).await.unwrap();
    let mut upstream = origin.accept().await.unwrap();
    upstream.head().await.unwrap();
    let raw = hints("</a>") + &raw_response(NEVER, "old");
    upstream.send(raw).await.unwrap();
    let all = client.rest().await.unwrap();
    assert!(all.starts_with("HTTP/1.0 200 OK\r\n"), "{all}");
    assert!(all.ends_with("\r\n\r\nold"), "{all}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_http_2_client_gets_only_the_final_response() {
    let (origin, cluster) = edge_and_origin().await;
    let edge = cluster.edges[0].http;
    let client_task = tokio::spawn(async move { get_h2c(edge, HOST, "/").await });
    let mut upstream = origin.accept().await.unwrap();
    upstream.head().await.unwrap();
    upstream
        .send(hints("</a>") + &raw_response(NEVER, "final"))
        .await
        .unwrap();
    let response = client_task.await.unwrap().unwrap();
    assert_eq!((response.status, response.bytes), (200, 5));
    assert!(
        !response.headers.contains_key("link"),
        "{:?}",
        response.headers
    );
}

/// Returns a request that waits for `100 Continue` before sending its body.
fn expecting(method: &str, target: &str) -> String {
    raw_request(
        method,
        target,
        "Content-Length: 5\r\nExpect: 100-continue\r\n",
    )
}

const CONTINUE: &str = "HTTP/1.1 100 Continue\r\n\r\n";

#[tokio::test(flavor = "multi_thread")]
async fn the_client_gets_100_continue_when_the_origin_sends_it() {
    // RFC 9110 §10.1.1
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    client.send(expecting("POST", "/")).await.unwrap();
    let mut upstream = origin.accept().await.unwrap();
    let head = upstream.head().await.unwrap().to_ascii_lowercase();
    assert!(head.contains("\r\nexpect: 100-continue\r\n"), "{head}");
    upstream.send(hints("</a>")).await.unwrap();
    assert_eq!(client.head().await.unwrap(), hints("</a>"));
    upstream.send(CONTINUE).await.unwrap();
    assert_eq!(client.head().await.unwrap(), CONTINUE);
    client.send("hello").await.unwrap();
    assert_eq!(&upstream.exactly(5).await.unwrap()[..], b"hello");
    upstream.send(raw_response("", "thanks")).await.unwrap();
    let head = client.head().await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
    client.until("thanks").await.unwrap();
    // The client's connection remains usable.
    client.send(raw_request("DELETE", "/", "")).await.unwrap();
    let mut upstream = origin.accept().await.unwrap();
    let head = upstream.head().await.unwrap();
    assert!(head.starts_with("DELETE / "), "{head}");
    assert!(!head.to_ascii_lowercase().contains("expect"), "{head}");
}

#[tokio::test(flavor = "multi_thread")]
async fn expect_is_dropped_without_a_body_and_over_http_1_0() {
    // RFC 9110 §10.1.1
    let (origin, cluster) = edge_and_origin().await;
    let edge = cluster.edges[0].http;
    let old = format!(
        "POST / HTTP/1.0\r\nHost: {HOST}\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\nhi"
    );
    for request in [
        raw_request("GET", "/", "Expect: 100-continue\r\n"),
        raw_request("POST", "/", "Expect: 100-continue\r\n"),
        old,
    ] {
        let mut client = Wire::open(edge).await.unwrap();
        client.send(&request).await.unwrap();
        let mut upstream = origin.accept().await.unwrap();
        let head = upstream.head().await.unwrap().to_ascii_lowercase();
        assert!(!head.contains("expect"), "{request}: {head}");
        upstream.send(raw_response(NEVER, "ok")).await.unwrap();
        let head = client.head().await.unwrap();
        assert!(head.contains(" 200 OK\r\n"), "{request}: {head}");
    }
}
