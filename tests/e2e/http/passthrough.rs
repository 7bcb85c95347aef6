//! Forwarding through an edge, byte by byte. Each test acts as both the client and the origin, so a step happens
//! only after the other end has seen the previous one.

mod framing;
mod interim;
mod upgrades;

use std::time::Duration;

use bytes::Bytes;
use harness::{
    clients::{
        client::post_h2c,
        wire::{Wire, WireOrigin},
    },
    doubles::origin::MockResponse,
    nodes::cluster::{Cluster, HOST, Plan},
};
use http::HeaderMap;
use tokio::time::sleep;

use crate::{alone, sites::rules::apply_rules, started, stored};

/// Starts one edge, and an origin that the test controls.
async fn edge_and_origin() -> (WireOrigin, Cluster) {
    let origin = WireOrigin::start().await.expect("a free port");
    let cluster = started(Plan::standalone(&origin.url())).await;
    (origin, cluster)
}

/// Returns a request without a body.
fn raw_request(method: &str, target: &str, headers: &str) -> String {
    format!("{method} {target} HTTP/1.1\r\nHost: {HOST}\r\n{headers}\r\n")
}

/// Returns a response with a length and `Connection: close`, so that the next request always uses a new connection.
fn raw_response(headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 200 OK\r\n{headers}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )
}

fn hints(link: &str) -> String {
    format!("HTTP/1.1 103 Early Hints\r\nlink: {link}\r\n\r\n")
}

const FOREVER: &str = "Cache-Control: max-age=600\r\n";
const NEVER: &str = "Cache-Control: no-store\r\n";

/// Returns a chunked response with trailers, in two parts that can be sent separately.
fn with_trailers(kind: &str) -> [String; 2] {
    let head = format!(
        "HTTP/1.1 200 OK\r\n{kind}Trailer: grpc-status, x-hop\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nbody\r\n"
    );
    let end = "0\r\nGrpc-Status: 0\r\nConnection: x-hop\r\nX-Hop: 1\r\n\r\n";
    [head, end.to_owned()]
}

#[tokio::test(flavor = "multi_thread")]
async fn compression_does_not_drop_trailers() {
    let (origin, cluster) = edge_and_origin().await;
    for (path, lifetime) in [
        ("/private", "Cache-Control: private\r\n"),
        ("/public", FOREVER),
    ] {
        let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
        let headers = "TE: trailers\r\nConnection: te\r\nAccept-Encoding: gzip\r\n";
        client
            .send(raw_request("GET", path, headers))
            .await
            .unwrap();
        let mut upstream = origin.accept().await.unwrap();
        upstream.head().await.unwrap();
        let [head, end] = with_trailers(&format!(
            "{lifetime}Content-Type: text/html\r\nConnection: close\r\n"
        ));
        upstream.send(head).await.unwrap();
        let head = client.head().await.unwrap().to_ascii_lowercase();
        assert!(head.contains("\r\ntrailer: grpc-status"), "{head}");
        upstream.send(end).await.unwrap();
        let body = client.until("0\r\n").await.unwrap() + &client.head().await.unwrap();
        assert_eq!(
            body.to_ascii_lowercase(),
            "4\r\nbody\r\n0\r\ngrpc-status: 0\r\n\r\n"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn trailers_go_through_in_both_directions() {
    // RFC 9110 §6.5, RFC 9112 §7.1.2
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    let headers =
        "TE: trailers\r\nConnection: te\r\nTrailer: X-Sum\r\nTransfer-Encoding: chunked\r\n";
    client
        .send(raw_request("POST", "/", headers))
        .await
        .unwrap();
    client
        .send("5\r\nhello\r\n0\r\nX-Sum: 7\r\n\r\n")
        .await
        .unwrap();
    let mut upstream = origin.accept().await.unwrap();
    let head = upstream.head().await.unwrap().to_ascii_lowercase();
    for field in ["te: trailers", "connection: te", "trailer: x-sum"] {
        assert!(
            head.contains(&format!("\r\n{field}\r\n")),
            "{field}: {head}"
        );
    }
    let body = upstream.until("0\r\n").await.unwrap() + &upstream.head().await.unwrap();
    assert_eq!(
        body.to_ascii_lowercase(),
        "5\r\nhello\r\n0\r\nx-sum: 7\r\n\r\n"
    );
    upstream.send(with_trailers("").concat()).await.unwrap();
    let head = client.head().await.unwrap().to_ascii_lowercase();
    assert!(
        head.contains("\r\ntrailer: grpc-status, x-hop\r\n"),
        "{head}"
    );
    let body = client.until("0\r\n").await.unwrap() + &client.head().await.unwrap();
    assert_eq!(
        body.to_ascii_lowercase(),
        "4\r\nbody\r\n0\r\ngrpc-status: 0\r\n\r\n"
    );

    // A client without `TE: trailers` gets no trailers, and the edge does not request them from the origin.
    client.send(raw_request("DELETE", "/", "")).await.unwrap();
    let mut upstream = origin.next(upstream).await.unwrap();
    let head = upstream.head().await.unwrap().to_ascii_lowercase();
    assert!(!head.contains("\r\nte:"), "{head}");
    upstream.send(with_trailers("").concat()).await.unwrap();
    client.head().await.unwrap();
    assert_eq!(
        client.until("0\r\n\r\n").await.unwrap(),
        "4\r\nbody\r\n0\r\n\r\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trailer_cannot_replace_a_header_that_the_edge_sets_checks_or_withholds() {
    let rules = "request_headers = { X-Tier = 'free', X-Debug = false }\nprivacy.referer = false\n\
                 [[access]]\naction = 'check'\npaths = ['/private/']\nservice = 'http://127.0.0.1:9/check'\n\
                 copy = ['Remote-User']\n";
    let origin = WireOrigin::start().await.unwrap();
    let cluster =
        started(Plan::standalone(&origin.url()).site(|site| apply_rules(site, rules))).await;
    let names = "x-sum, remote-user, remote_user, x-tier, x-debug, referer, x-forwarded-for, x-forwarded-port, \
                 x-real-ip, cookie";
    let headers = format!("Cookie: a=1\r\nTrailer: {names}\r\nTransfer-Encoding: chunked\r\n");
    let trailers = String::from_iter(names.split(", ").map(|name| format!("{name}: 7\r\n")));
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    let head = raw_request("POST", "/", &headers);
    let request = format!("{head}5\r\nhello\r\n0\r\n{trailers}\r\n");
    client.send(request).await.unwrap();
    let mut upstream = origin.accept().await.unwrap();
    upstream.until("hello\r\n0\r\n").await.unwrap();
    let trailers = upstream.head().await.unwrap().to_ascii_lowercase();
    assert_eq!(trailers, "x-sum: 7\r\n\r\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn trailers_of_a_cacheable_response_reach_the_clients_of_its_fill() {
    let (origin, cluster) = edge_and_origin().await;
    let edge = &cluster.edges[0];
    let request = raw_request("GET", "/", "TE: trailers\r\nConnection: te\r\n");
    let [head, end] = with_trailers(FOREVER);
    let mut upstream = None;
    let mut clients = Vec::new();
    for _ in 0..2 {
        let mut client = Wire::open(edge.http).await.unwrap();
        client.send(&request).await.unwrap();
        if upstream.is_none() {
            let mut wire = origin.accept().await.unwrap();
            wire.head().await.unwrap();
            wire.send(&head).await.unwrap();
            upstream = Some(wire);
        }
        let head = client.head().await.unwrap().to_ascii_lowercase();
        assert!(
            head.contains("\r\ntrailer: grpc-status, x-hop\r\n"),
            "{head}"
        );
        clients.push(client);
    }
    upstream.unwrap().send(end).await.unwrap();
    for mut client in clients {
        let body = client.until("0\r\n").await.unwrap() + &client.head().await.unwrap();
        assert_eq!(body, "4\r\nbody\r\n0\r\ngrpc-status: 0\r\n\r\n");
    }
    stored(edge, "/").await;
    let mut client = Wire::open(edge.http).await.unwrap();
    client.send(&request).await.unwrap();
    let head = client.head().await.unwrap().to_ascii_lowercase();
    assert!(
        head.contains("\r\ncontent-length: 4\r\n") && !head.contains("trailer"),
        "{head}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grpc_client_gets_its_status_from_an_http_1_origin() {
    let (origin, cluster) = edge_and_origin().await;
    let edge = cluster.edges[0].http;
    let calling = tokio::spawn(async move {
        let body = "\0\0\0\0\u{5}hello".into();
        let headers = [("te", "trailers"), ("content-type", "application/grpc")];
        post_h2c(edge, HOST, "/greeter/hello", &headers, body).await
    });
    let mut upstream = origin.accept().await.unwrap();
    let head = upstream.head().await.unwrap();
    assert!(
        head.starts_with("POST /greeter/hello HTTP/1.1\r\n"),
        "{head}"
    );
    assert!(head.contains("te: trailers\r\n"), "{head}");
    assert!(
        upstream
            .until("hello")
            .await
            .unwrap()
            .ends_with("\0\0\0\0\u{5}hello")
    );
    // gRPC servers do not announce their trailers, and HTTP/2 does not require it.
    let raw = with_trailers("Content-Type: application/grpc\r\n").concat();
    let raw = raw.replace("Trailer: grpc-status, x-hop\r\n", "");
    upstream.send(raw).await.unwrap();
    let (parts, body, trailers) = calling.await.unwrap().unwrap();
    assert_eq!((parts.status.as_u16(), &body[..]), (200, &b"body"[..]));
    assert_eq!(parts.headers["content-type"], "application/grpc");
    assert_eq!(trailers["grpc-status"], "0");
    assert_eq!(trailers.len(), 1, "{trailers:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_target_goes_through_byte_for_byte() {
    // RFC 9112 §3.2.1, RFC 9110 §7.1
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    let absolute = format!("http://{HOST}");
    let bare = format!("{absolute}?q");
    for (method, sent, seen) in [
        ("GET", "/", "/"),
        ("GET", "//a//b/../c", "//a//b/../c"),
        ("GET", "/a/./b", "/a/./b"),
        ("GET", "/%2F%2f%7e%7E~", "/%2F%2f%7e%7E~"),
        ("GET", "/%", "/%"),
        ("GET", "/%zz", "/%zz"),
        ("GET", "/?a=%20+b&&c", "/?a=%20+b&&c"),
        ("GET", "/a;x=1;y,z", "/a;x=1;y,z"),
        ("GET", "/trailing?", "/trailing?"),
        ("GET", "/??", "/??"),
        ("GET", "/:@!$&'()*+,=", "/:@!$&'()*+,="),
        ("GET", "/|\"{}[]^\\", "/|\"{}[]^\\"),
        ("GET", "/?|{}[]^`\\", "/?|{}[]^`\\"),
        ("GET", "/ä", "/ä"),
        ("POST", "/%41?%41", "/%41?%41"),
        // Request targets in absolute form (RFC 9112 §3.2.2).
        ("GET", &format!("{absolute}/x?y"), "/x?y"),
        ("GET", &format!("HTTP://{HOST}/x"), "/x"),
        ("GET", &absolute, "/"),
        ("GET", &bare, "/?q"),
        // The request target `*` (RFC 9112 §3.2.4).
        ("OPTIONS", "*", "*"),
        ("OPTIONS", "/", "/"),
    ] {
        client.send(raw_request(method, sent, "")).await.unwrap();
        let mut upstream = tokio::select! {
            upstream = origin.accept() => upstream.unwrap(),
            refused = client.head() => panic!("{sent}: {refused:?}"),
        };
        let head = upstream.head().await.unwrap();
        let line = head.lines().next().unwrap();
        assert_eq!(line, format!("{method} {seen} HTTP/1.1"), "{sent}");
        upstream.send(raw_response(NEVER, "ok")).await.unwrap();
        client.until("\r\n\r\nok").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_host_in_the_target_overrides_the_host_header() {
    // RFC 9112 §3.2.2
    let (origin, cluster) = edge_and_origin().await;
    let edge = cluster.edges[0].http;
    let mut client = Wire::open(edge).await.unwrap();
    let request = format!("GET http://{HOST}/ HTTP/1.1\r\nHost: elsewhere.test\r\n\r\n");
    client.send(request).await.unwrap();
    let mut upstream = origin.accept().await.unwrap();
    let head = upstream.head().await.unwrap().to_ascii_lowercase();
    assert!(head.contains(&format!("\r\nhost: {HOST}\r\n")), "{head}");
    assert_eq!(head.matches("\r\nhost:").count(), 1, "{head}");
    assert!(!head.contains("elsewhere"), "{head}");
    let request = format!("GET http://elsewhere.test/ HTTP/1.1\r\nHost: {HOST}\r\n\r\n");
    let mut client = Wire::open(edge).await.unwrap();
    client.send(request).await.unwrap();
    let head = client.head().await.unwrap();
    assert!(head.starts_with("HTTP/1.1 421 "), "{head}");
}

#[tokio::test(flavor = "multi_thread")]
async fn max_forwards_is_decremented_and_zero_is_not_forwarded() {
    // RFC 9110 §7.6.2
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    for (method, sent, seen) in [
        ("OPTIONS", "5", Some("4")),
        ("TRACE", "1", Some("0")),
        ("OPTIONS", "x", Some("x")),
        ("GET", "0", Some("0")),
    ] {
        let field = format!("Max-Forwards: {sent}\r\n");
        client.send(raw_request(method, "/", &field)).await.unwrap();
        let mut upstream = origin.accept().await.unwrap();
        let head = upstream.head().await.unwrap();
        let found = head.lines().find_map(|line| {
            line.to_ascii_lowercase()
                .strip_prefix("max-forwards: ")
                .map(str::to_owned)
        });
        assert_eq!(found.as_deref(), seen, "{method} {sent}");
        upstream.send(raw_response(NEVER, "ok")).await.unwrap();
        client.until("\r\n\r\nok").await.unwrap();
    }
    for (method, status) in [("OPTIONS", 200), ("TRACE", 405)] {
        let headers = "Max-Forwards: 0\r\nCookie: secret\r\n";
        client
            .send(raw_request(method, "/", headers))
            .await
            .unwrap();
        let head = client.head().await.unwrap();
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
        assert!(head.contains("\r\nallow: GET, HEAD, "), "{head}");
        assert!(!head.contains("secret"), "{head}");
        let length = head
            .lines()
            .find_map(|l| l.strip_prefix("content-length: "));
        let body = client
            .exactly(length.unwrap().parse().unwrap())
            .await
            .unwrap();
        assert!(!body.windows(6).any(|w| w == b"secret"));
    }
}

/// Returns the header lines of a message, in their original case.
fn header_lines(head: &str) -> Vec<&str> {
    let (_, headers) = head.trim_end().split_once("\r\n").unwrap_or_default();
    headers.split("\r\n").collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_keep_their_case_and_order() {
    // RFC 9110 §5.3: the order of headers with the same name matters, and some servers depend on the order of
    // others.
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    let sent = "X-One: 1\r\nConnection: keep-alive, x-hop\r\nACCEPT: a\r\nx-hop: 1\r\nIf-Range: \"a\"\r\nx-TWO: b\r\nX-Two: a\r\nx-empty:\r\nUser-agent: me\r\n";
    for (method, target, kind) in [
        ("DELETE", "/pass", NEVER),
        ("GET", "/private", NEVER),
        ("GET", "/fill", FOREVER),
    ] {
        client
            .send(raw_request(method, target, sent))
            .await
            .unwrap();
        let mut upstream = origin.accept().await.unwrap();
        let head = upstream.head().await.unwrap();
        let expected = [
            "Host: site.test",
            "X-One: 1",
            "ACCEPT: a",
            "If-Range: \"a\"",
            "x-TWO: b",
            "X-Two: a",
            "x-empty:",
            "User-agent: me",
        ];
        assert_eq!(header_lines(&head)[..expected.len()], expected, "{target}");
        let raw = "X-A: 1\r\nKeep-Alive: timeout=5\r\nSet-Cookie: a\r\nx-b: 2\r\nSET-COOKIE: b\r\nWWW-authenticate: Basic\r\n";
        upstream
            .send(raw_response(&format!("{raw}{kind}"), "ok"))
            .await
            .unwrap();
        let head = client.head().await.unwrap();
        client.exactly(2).await.unwrap();
        if kind == NEVER {
            let expected = [
                "X-A: 1",
                "Set-Cookie: a",
                "SET-COOKIE: b",
                "x-b: 2",
                "WWW-authenticate: Basic",
                "Cache-Control: no-store",
                "Content-Length: 2",
            ];
            let seen = header_lines(&head);
            assert_eq!(seen[..expected.len()], expected, "{target}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_of_get_requests_keep_their_case_and_order() {
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    let sent = "X-One: 1\r\nACCEPT: a\r\nx-TWO: b\r\nX-Two: a\r\nx-empty:\r\nUser-agent: me\r\n";
    for (target, kind) in [("/private", NEVER), ("/fill", FOREVER), ("/private", NEVER)] {
        client.send(raw_request("GET", target, sent)).await.unwrap();
        let mut upstream = origin.accept().await.unwrap();
        let head = upstream.head().await.unwrap();
        let expected = [
            "Host: site.test",
            "X-One: 1",
            "ACCEPT: a",
            "x-TWO: b",
            "X-Two: a",
            "x-empty:",
            "User-agent: me",
        ];
        assert_eq!(header_lines(&head)[..expected.len()], expected, "{target}");
        let raw = "X-A: 1\r\nKeep-Alive: timeout=5\r\nx-b: 2\r\nSet-Cookie: a\r\nSET-COOKIE: b\r\nWWW-authenticate: Basic\r\n";
        let raw = raw_response(&format!("{raw}{kind}"), "ok").replace("200 OK", "200 Fine");
        upstream.send(raw).await.unwrap();
        let head = client.head().await.unwrap();
        client.exactly(2).await.unwrap();
        if kind == NEVER {
            assert!(head.starts_with("HTTP/1.1 200 Fine\r\n"), "{head}");
            let expected = [
                "X-A: 1",
                "x-b: 2",
                "Set-Cookie: a",
                "SET-COOKIE: b",
                "WWW-authenticate: Basic",
                "Cache-Control: no-store",
                "Content-Length: 2",
            ];
            assert_eq!(header_lines(&head)[..expected.len()], expected, "{target}");
            assert!(head.contains("\r\ndate: "), "{head}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_miss_in_progress_completes_during_shutdown() {
    let (origin, mut cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    client.send(raw_request("GET", "/", "")).await.unwrap();
    let mut upstream = origin.accept().await.unwrap();
    upstream.head().await.unwrap();
    let address = cluster.edges[0].http;
    let late = async {
        // Wait until the node stops accepting connections.
        while Wire::open(address).await.is_ok() {
            sleep(Duration::from_millis(10)).await;
        }
        upstream.send(raw_response(FOREVER, "late")).await.unwrap();
        let head = client.head().await.unwrap();
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
        assert_eq!(client.exactly(4).await.unwrap(), "late");
    };
    let (ended, ()) = tokio::join!(cluster.edges[0].terminate(), late);
    assert!(ended.unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn every_status_and_reason_goes_through() {
    // RFC 9110 §15, RFC 9112 §4
    let (origin, cluster) = edge_and_origin().await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    for method in ["GET", "POST"] {
        for line in [
            "200 Fine by me",
            "299 Just So",
            "226 IM Used",
            "300 Multiple Choices",
            "399 ",
            "418 I'm a teapot",
            "451 Gone \"dark\"",
            "499 Client Closed",
            "520 Web Server Returned an Unknown Error",
            "599 Tab\there",
            "600 Beyond",
            "799 Far Beyond",
            "999 Request denied",
        ] {
            client.send(raw_request(method, "/", "")).await.unwrap();
            let mut upstream = origin.accept().await.unwrap();
            upstream.head().await.unwrap();
            let raw = raw_response(NEVER, "body").replace("200 OK", line);
            upstream.send(raw).await.unwrap();
            let head = client.head().await.unwrap();
            let expected = format!("HTTP/1.1 {line}");
            assert_eq!(head.lines().next(), Some(&*expected), "{method}");
            assert_eq!(&client.exactly(4).await.unwrap()[..], b"body");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cookies_split_by_http_2_reach_the_origin_as_one_header() {
    // RFC 9113 §8.2.3
    let (origin, cluster) = alone().await;
    origin.route("/", MockResponse::bytes("done"));
    let cookies = [("cookie", "a=1"), ("cookie", "b=2; c=3"), ("cookie", "d=4")];
    let edge = cluster.edges[0].http;
    let (head, body, trailers) = post_h2c(edge, HOST, "/", &cookies, Bytes::from_static(b"x"))
        .await
        .unwrap();
    assert_eq!((head.status.as_u16(), &body[..]), (200, &b"done"[..]));
    assert_eq!(trailers, HeaderMap::new());
    let seen = origin
        .received("/")
        .pop()
        .expect("the origin got the request");
    let headers = seen.headers.iter().filter(|(name, _)| name == "cookie");
    let values: Vec<_> = headers.map(|(_, value)| value.as_str()).collect();
    assert_eq!(values, ["a=1; b=2; c=3; d=4"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_visitor_chooses_neither_its_address_nor_the_target_at_the_origin() {
    let names = "X-Real-IP X_Real_IP True-Client-IP CF-Connecting-IP X-Forwarded-For X_Forwarded_For Forwarded \
                 X-Forwarded-User X-Original-URL X-Scheme X_Tier";
    let forged = String::from_iter(names.split(' ').map(|name| format!("{name}: 10.6.6.6\r\n")));
    for rules in ["", "request_headers.X-Tier = 'free'"] {
        let (origin, cluster) = crate::sites::rules::edge_with_rules(rules).await;
        for (method, own) in [
            ("GET", ""),
            ("GET", "Accept: text/event-stream\r\n"),
            ("GET", "Connection: upgrade\r\nUpgrade: websocket\r\n"),
            ("HEAD", ""),
            ("POST", "Content-Length: 0\r\n"),
        ] {
            let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
            client
                .send(raw_request(method, "/", &format!("{own}{forged}")))
                .await
                .unwrap();
            client.head().await.unwrap();
            let seen = origin.received("/").pop().unwrap();
            let is_forged = |(name, value): &(String, String)| {
                value.contains("10.6.6.6") && (name != "x_tier" || !rules.is_empty())
            };
            assert!(
                seen.method == method && !seen.headers.iter().any(is_forged),
                "{seen:?}"
            );
            assert_eq!(seen.header("x-forwarded-for"), Some("127.0.0.1"));
        }
    }
}
