//! Misses over a pooled origin connection produce the same responses as other misses.

use harness::{
    clients::wire::{Wire, WireOrigin},
    nodes::{
        cluster::{Cluster, HOST, Plan},
        process::eventually,
    },
};

use crate::{in_flight, started, stored};

/// Headers that make a response cacheable for all clients.
const SHARED: &str = "Date: Mon, 06 Jul 2026 08:00:00 GMT\r\nCache-Control: max-age=2000000000\r\n";

/// A body that occurs in no header.
const BODY: &str = "<body>";

/// Starts one edge and an origin that the test controls. If `kept`, also returns a pooled connection between them,
/// which will carry the next request.
async fn edge_and_origin(kept: bool) -> (WireOrigin, Option<Wire>, Cluster) {
    let origin = WireOrigin::start().await.unwrap();
    let cluster = started(Plan::standalone(&origin.url())).await;
    if !kept {
        return (origin, None, cluster);
    }
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    client.send(raw_request("/before", "")).await.unwrap();
    let mut upstream = origin.accept().await.unwrap();
    upstream.head().await.unwrap();
    upstream.send(raw_response(SHARED, "before")).await.unwrap();
    client.until("before").await.unwrap();
    (origin, Some(upstream), cluster)
}

fn raw_request(target: &str, headers: &str) -> String {
    format!("GET {target} HTTP/1.1\r\n{headers}Host: {HOST}\r\n\r\n")
}

fn raw_response(headers: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 200 OK\r\n{headers}Content-Length: {length}\r\n\r\n{body}")
}

/// Returns the request at the origin, the client's response, and the result of a second request for the same URL,
/// without the parts that vary between runs.
async fn transcript(kept: bool, headers: &str, raw: &str) -> [String; 3] {
    let (origin, upstream, cluster) = edge_and_origin(kept).await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    client.send(raw_request("/it?a=1", headers)).await.unwrap();
    let mut upstream = match upstream {
        // The request must use this connection; otherwise the test would cover the wrong code path.
        Some(upstream) => upstream,
        None => origin.accept().await.unwrap(),
    };
    let request = upstream.head().await.unwrap();
    upstream.send(raw).await.unwrap();
    let first = client.until(BODY).await.unwrap();
    if raw.contains("chunked") {
        // The body has not ended yet; until it has, later requests join the fill.
        stored(&cluster.edges[0], "/it?a=1").await;
    }
    let mut later = Wire::open(cluster.edges[0].http).await.unwrap();
    later.send(raw_request("/it?a=1", headers)).await.unwrap();
    let second = tokio::select! {
        second = later.until(BODY) => second.unwrap(),
        // The response was not cached, so the origin gets another request.
        again = async { origin.next(upstream).await.unwrap().head().await.unwrap() } => again,
    };
    let id = cluster.edges[0].id.to_string();
    [request, first, second].map(|text| normalized(&text, &id))
}

/// Removes the parts of `text` that vary between runs.
fn normalized(text: &str, id: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for line in text.lines() {
        let name = line
            .split(':')
            .next()
            .unwrap_or_default()
            .to_ascii_lowercase();
        if name == "age" {
            continue;
        }
        // Request IDs and trace IDs differ for every request, so keep only the header name.
        if ["x-request-id", "traceparent"].contains(&&*name) {
            lines.push(name);
            continue;
        }
        // A date that the node generated may have advanced to the next second.
        if name == "date" && !SHARED.contains(line) {
            lines.push("date: now".to_owned());
            continue;
        }
        let line = match line.split_once("; ttl=") {
            Some((before, rest)) => {
                let rest = rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == '-');
                format!("{before}{rest}")
            }
            None => line.to_owned(),
        };
        lines.push(line.replace(id, "node"));
    }
    lines.join("\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_and_responses_are_the_same_as_over_a_new_connection() {
    let tag = "ETag: \"1\"\r\nX-Mine: a\r\nx-empty:\r\n";
    let shared = |more: &str| raw_response(&format!("{SHARED}{more}"), BODY);
    for (headers, raw) in [
        ("", shared(tag)),
        (
            "User-Agent: me\r\naccept:\r\nCookie: a=b\r\nX-Mine: 1\r\n",
            shared(tag),
        ),
        // Headers that the edge must parse before it forwards them.
        (
            "X-Forwarded-For: 1.2.3.4\r\nX-Real-IP: 5.6.7.8\r\nVia: 1.1 a\r\n",
            shared(tag),
        ),
        ("If-None-Match: \"2\"\r\n", shared(tag)),
        // Responses that are not stored unchanged.
        ("", shared("Set-Cookie: a=b\r\n")),
        (
            "",
            shared("Age: 7\r\nVia: 1.1 b\r\nCache-Status: b; hit\r\n"),
        ),
        (
            "Accept-Language: de\r\n",
            shared("Vary: Accept-Language\r\n"),
        ),
        (
            "",
            shared("Connection: keep-alive\r\nKeep-Alive: timeout=5\r\n"),
        ),
        ("", shared("Connection: close, X-Hop\r\nX-Hop: 1\r\n")),
        (
            "",
            shared("Surrogate-Control: max-age=5\r\nAccept-Ranges: none\r\n"),
        ),
        (
            "",
            raw_response(
                "Date: Mon, 06 Jul 2026 08:00:00 GMT\r\nETag: \"1\"\r\nX-A: 1\r\n\
                 Cache-Control: no-cache=\"x-a\", max-age=9\r\n",
                BODY,
            ),
        ),
        ("", raw_response("Cache-Control: no-store\r\n", BODY)),
        ("", shared(tag).replace("200 OK", "404 Not Found")),
        (
            "",
            format!(
                "HTTP/1.1 200 OK\r\n{SHARED}Transfer-Encoding: chunked\r\n\r\n6\r\n{BODY}\r\n0\r\n\r\n"
            ),
        ),
        (
            "",
            format!(
                "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n{}",
                shared(tag)
            ),
        ),
    ] {
        let [kept, new] = [
            transcript(true, headers, &raw).await,
            transcript(false, headers, &raw).await,
        ];
        assert_eq!(kept, new, "{headers:?} {raw:?}");
        assert!(kept[1].contains("fwd="), "{}", kept[1]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_that_arrives_in_small_pieces_is_parsed() {
    let (_, upstream, cluster) = edge_and_origin(true).await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    client.send(raw_request("/bits", "")).await.unwrap();
    let mut upstream = upstream.unwrap();
    upstream.head().await.unwrap();
    for bit in raw_response(SHARED, "bits").as_bytes().chunks(11) {
        upstream.send(bit).await.unwrap();
        // Makes it likely that each piece is read separately; the test passes either way.
        tokio::time::sleep(crate::SECOND / 100).await;
    }
    client.until("\r\n\r\nbits").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_was_closed_meanwhile_is_replaced() {
    let (origin, upstream, cluster) = edge_and_origin(true).await;
    let edge = &cluster.edges[0];
    let mut client = Wire::open(edge.http).await.unwrap();
    // The origin closes the pooled connection after it has received the request.
    client.send(raw_request("/closed", "")).await.unwrap();
    let mut upstream = upstream.unwrap();
    upstream.head().await.unwrap();
    drop(upstream);
    let mut upstream = origin.accept().await.unwrap();
    upstream.head().await.unwrap();
    upstream.send(raw_response(SHARED, "again")).await.unwrap();
    client.until("again").await.unwrap();
    // The origin closes the pooled connection before the next request.
    drop(upstream);
    client
        .send(raw_request("/closed-before", ""))
        .await
        .unwrap();
    let mut upstream = origin.accept().await.unwrap();
    upstream.head().await.unwrap();
    upstream
        .send(raw_response(SHARED, "once more"))
        .await
        .unwrap();
    client.until("once more").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_get_the_response_even_if_the_leading_client_leaves() {
    let (origin, upstream, cluster) = edge_and_origin(true).await;
    let edge = &cluster.edges[0];
    let mut leader = Wire::open(edge.http).await.unwrap();
    leader.send(raw_request("/all", "")).await.unwrap();
    let mut upstream = upstream.unwrap();
    upstream.head().await.unwrap();
    let mut others = Vec::new();
    for _ in 0..5 {
        let mut other = Wire::open(edge.http).await.unwrap();
        other.send(raw_request("/all", "")).await.unwrap();
        others.push(other);
    }
    in_flight(edge, 1.0 + others.len() as f64).await;
    drop(leader);
    // Another client's request, which no other request waits for.
    let mut left = Wire::open(edge.http).await.unwrap();
    left.send(raw_request("/left", "")).await.unwrap();
    let mut second = origin.accept().await.unwrap();
    second.head().await.unwrap();
    second.send(raw_response(SHARED, "left")).await.unwrap();
    left.until("left").await.unwrap();
    left.send(raw_request("/left-again", "")).await.unwrap();
    second.head().await.unwrap();
    drop(left);
    // Makes it likely that the edge has noticed the disconnects; the test passes either way.
    tokio::time::sleep(crate::SECOND / 5).await;
    second.send(raw_response(SHARED, "nobody")).await.unwrap();
    // The last byte is held back until all clients have joined the fill.
    let response = raw_response(SHARED, "for all");
    let (start, end) = response.split_at(response.len() - 1);
    upstream.send(start).await.unwrap();
    for other in &mut others {
        let head = other.head().await.unwrap();
        assert!(head.contains("fwd=uri-miss"), "{head}");
        assert!(head.contains("collapsed"), "{head}");
    }
    upstream.send(end).await.unwrap();
    for other in &mut others {
        other.until("for all").await.unwrap();
    }
    eventually("the abandoned response is stored", async || {
        let mut client = Wire::open(edge.http).await?;
        client
            .send(raw_request(
                "/left-again",
                "Cache-Control: only-if-cached\r\n",
            ))
            .await?;
        let head = client.head().await?;
        anyhow::ensure!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
        Ok(())
    })
    .await
    .unwrap();
}
