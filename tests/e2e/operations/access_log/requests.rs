//! Each request is logged once with its outcome: over every protocol, whether cached, forwarded, rejected or
//! aborted.

use std::net::SocketAddr;

use anyhow::ensure;
use bytes::Bytes;
use harness::{
    clients::client::{Client, get_h2c, raw},
    doubles::origin::{MockResponse, Origin, Script},
    nodes::{
        cluster::{HOST, Plan},
        process::{eventually, run},
    },
    pattern::Pattern,
};
use http::Request;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{LARGE, PLAIN, access, lines, send_request, tunnel, wait_for_lines};
use crate::{
    SECOND,
    http::http3::edge::Http3Edge,
    installed,
    limits::floods::{
        CONTINUATION, END_HEADERS, END_STREAM, HEADERS, PREFACE, SETTINGS, connect_from, frame, get,
    },
    operations::reload::reload,
    started, text,
};

/// A log format with the request and its outcome.
const FORMAT: &str =
    "$request_method $request_uri $server_protocol $status $body_bytes_sent $request_completion";

/// Returns the status and body length of a raw response.
fn measure(response: &[u8]) -> (u16, u64) {
    let end = response.windows(4).position(|four| four == b"\r\n\r\n");
    let body = &response[end.unwrap() + 4..];
    let status = std::str::from_utf8(&response[9..12]).unwrap();
    (status.parse().unwrap(), body.len() as u64)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_is_logged_once_with_its_bytes() {
    let mut fixture = Http3Edge::start().await;
    let log = fixture.file("access.log");
    let edge = &mut fixture.cluster.edges[0];
    edge.configure("log", "access", access(log.display(), FORMAT))
        .unwrap();
    reload(edge).await;

    let origin = &fixture.origin;
    let edge = &fixture.cluster.edges[0];
    let page = MockResponse::bytes("x".repeat(1_000)).max_age(3_600);
    origin.route("/page", page.header("etag", "\"1\""));
    origin.route("/chat", Script::Echo);
    origin.route("/late", MockResponse::bytes("late").head_after(10 * SECOND));
    let large = MockResponse::pattern(&Pattern::new(1, LARGE));
    origin.route("/large", large.max_age(3_600));

    let cut = ["GET /late HTTP/1.1 499 0 -", "GET /slow HTTP/1.1 408 0 -"];
    let mut expected_lines = Vec::from(cut.map(str::to_owned));
    let mut expect = |request: &str, status: u16, bytes: u64| {
        expected_lines.push(format!("{request} {status} {bytes} OK"));
    };
    let client = Client::new();
    let stored = eventually("the page is cached", async || {
        let url = edge.url("/page");
        let response = client.get_with(&url, &[("host", PLAIN)]).await?;
        let bytes = response.body.len() as u64;
        expect("GET /page HTTP/1.1", response.status, bytes);
        ensure!(response.cache_status().hit);
        Ok(())
    });
    stored.await.unwrap();

    for (method, path, host, field) in [
        ("HEAD", "/page", PLAIN, ("accept", "*/*")),
        ("GET", "/page", PLAIN, ("range", "bytes=10-19")),
        ("GET", "/page", PLAIN, ("if-none-match", "\"1\"")),
        // `TE: trailers` keeps this request off the fast path.
        ("GET", "/page", PLAIN, ("te", "trailers")),
        ("GET", "/nothing?a=b", PLAIN, ("accept", "*/*")),
        ("POST", "/nothing", PLAIN, ("accept", "*/*")),
        // Redirected to HTTPS.
        ("GET", "/page", HOST, ("accept", "*/*")),
        ("GET", "/page", "elsewhere.test", ("accept", "*/*")),
        ("HEAD", "/page", "elsewhere.test", ("accept", "*/*")),
        ("PURGE", "/page", PLAIN, ("accept", "*/*")),
    ] {
        let url = edge.url(path);
        let headers = [("host", host), field];
        let sent = client.send(method.parse().unwrap(), &url, &headers, Bytes::new());
        let response = sent.await.unwrap();
        let request = format!("{method} {path} HTTP/1.1");
        expect(&request, response.status, response.body.len() as u64);
    }

    // HTTP/1.0, and rejected headers. A long request line is truncated in the log.
    let long = "x".repeat(140 << 10);
    for (line, headers, logged) in [
        ("GET /page HTTP/1.0", "", "GET /page HTTP/1.0"),
        ("GET /bad HTTP/1.1", "bad name: x\r\n", "GET /bad HTTP/1.1"),
        (
            "GET /wide HTTP/1.1",
            &*format!("x: {long}\r\n"),
            "GET /wide HTTP/1.1",
        ),
        (
            &*format!("GET /{long} HTTP/1.1"),
            "",
            &*format!("GET /{} HTTP/1.1", &long[..251]),
        ),
    ] {
        let request = format!("{line}\r\nhost: {PLAIN}\r\n{headers}\r\n");
        let response = raw(edge.http, request.as_bytes()).await.unwrap();
        let (status, bytes) = measure(&response);
        expect(logged, status, bytes);
    }

    // Without TLS, on the port for HTTPS.
    let https = SocketAddr::from(([127, 0, 0, 1], fixture.port));
    let plain = format!("GET /plain HTTP/1.1\r\nhost: {PLAIN}\r\n\r\n");
    let (status, bytes) = measure(&raw(https, plain.as_bytes()).await.unwrap());
    expect("GET /plain HTTP/1.1", status, bytes);
    let mut slow = TcpStream::connect(https).await.unwrap();
    slow.write_all(b"GET /slow HTTP/1.1\r\n").await.unwrap();

    drop(tunnel(edge.http).await);
    expect("GET /chat HTTP/1.1", 101, 5);

    // Clients that disconnect before the response, and during it.
    let leaves = send_request(edge.http, "/late", "").await;
    let waits = eventually("the request is in flight", async || {
        let in_flight = edge.metric("edge_requests_in_flight", &[]).await?;
        ensure!(in_flight == 1.0, "{in_flight}");
        Ok(())
    });
    waits.await.unwrap();
    drop(leaves);
    let mut leaves = send_request(edge.http, "/large", "").await;
    let mut beginning = vec![0; 100 << 10];
    leaves.read_exact(&mut beginning).await.unwrap();
    drop(leaves);

    for path in ["/page", "/nothing"] {
        let response = get_h2c(edge.http, PLAIN, path).await.unwrap();
        expect(
            &format!("GET {path} HTTP/2.0"),
            response.status,
            response.bytes,
        );
    }
    let http3 = fixture.client().await;
    let url = fixture.url("/page");
    for _ in 0..3 {
        let response = http3.get(&url).await.unwrap();
        let status = response.head.status();
        let bytes = response.body.len() as u64;
        expect("GET /page HTTP/3.0", status.as_u16(), bytes);
    }

    let all = wait_for_lines(&log, expected_lines.len() + 1).await;
    let is_cut = |line: &String| line.starts_with("GET /large ");
    let (cut, mut others): (Vec<_>, Vec<_>) = all.iter().cloned().partition(is_cut);
    others.sort();
    expected_lines.sort();
    assert_eq!(others, expected_lines);
    let sent = |line: &String| line.split(' ').nth(4).unwrap().parse::<f64>().unwrap();
    assert!(cut.len() == 1 && cut[0].ends_with(" -"), "{cut:?}");
    assert!(sent(&cut[0]) < LARGE as f64, "{cut:?}");

    // The metrics agree with the access log.
    let with = |word: &str| all.iter().filter(|line| line.contains(word)).count() as f64;
    let bytes = all.iter().map(sent).sum::<f64>();
    for (name, label, expected) in [
        ("edge_requests_total", "", with("")),
        ("edge_requests_total", "outcome=\"aborted\"", 1.0),
        ("edge_response_bytes_total", "", bytes),
        ("edge_responses_total", "", with("")),
        ("edge_responses_total", "\"HTTP/1.0\"", with("HTTP/1.0")),
        ("edge_responses_total", "\"HTTP/1.1\"", with("HTTP/1.1")),
        ("edge_responses_total", "\"HTTP/2.0\"", with("HTTP/2.0")),
        ("edge_responses_total", "\"HTTP/3.0\"", with("HTTP/3.0")),
        ("edge_responses_total", "class=\"1xx\"", 1.0),
        ("edge_access_log_lines_total", "", with("")),
        ("edge_access_log_dropped_total", "", 0.0),
    ] {
        eventually("the metric agrees with the log", async || {
            let counted = edge.metric(name, &[label]).await?;
            ensure!(
                counted == expected,
                "{name} {label}: {counted}, not {expected}"
            );
            Ok(())
        })
        .await
        .unwrap();
    }
    fixture.cluster.edges[0].terminate().await.unwrap();
    assert_eq!(lines(&log).len(), all.len());
}

/// Some header blocks are incomplete, and others are rejected by the HTTP/2 library, including on a trusted proxy's
/// connection.
#[tokio::test(flavor = "multi_thread")]
async fn requests_that_never_reach_the_service_are_logged_once() {
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("page"));
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("access.log");
    let plan = Plan::standalone(&origin.url())
        .edge_setting("limits", "head_timeout", "3s")
        .edge_setting("listen", "trusted_proxies", vec!["127.0.0.2"])
        .edge_setting("log", "access", access(log.display(), FORMAT));
    let cluster = started(plan).await;
    let edge = &cluster.edges[0];

    let mut leaves = TcpStream::connect(edge.http).await.unwrap();
    leaves
        .write_all(b"GET /half HTTP/1.1\r\nhost: ")
        .await
        .unwrap();
    drop(leaves);
    let mut slow = TcpStream::connect(edge.http).await.unwrap();
    slow.write_all(b"GET /slow HTTP/1.1\r\nhost: ")
        .await
        .unwrap();

    // RFC 9113 §8.2.2 forbids this header.
    let malformed = get(1, "/page", b"\0\x0aconnection\x05close");
    // Nine headers of 16,000 bytes.
    let mut too_large = get(3, "/page", &[]);
    too_large[4] = END_STREAM;
    let field = [&b"\0\x01x\x7f\x81\x7c"[..], &[b'a'; 16_000]].concat();
    for n in 1..=9 {
        let flags = if n == 9 { END_HEADERS } else { 0 };
        too_large.extend(frame(CONTINUATION, flags, 3, &field));
    }
    let settings = frame(SETTINGS, 0, 0, &[]);
    let good = get(5, "/page", &[]);
    let bad_coding = frame(HEADERS, END_STREAM | END_HEADERS, 1, &[0xff; 5]);
    let both = [[malformed, too_large, good].concat(), bad_coding];
    let mut open = Vec::new();
    // Connect as a visitor (127.0.0.1) and as a trusted proxy (127.0.0.2).
    for last in [1, 2] {
        for requests in &both {
            let mut stream = connect_from(last, edge.http).await;
            let all = [PREFACE, &settings, requests].concat();
            stream.write_all(&all).await.unwrap();
            open.push(stream);
        }
    }

    let mut all = wait_for_lines(&log, 10).await;
    all.sort();
    let expected_lines = [
        "- - HTTP/2.0 400 0 -",
        "- - HTTP/2.0 400 0 -",
        "- - HTTP/2.0 400 0 -",
        "- - HTTP/2.0 400 0 -",
        "- - HTTP/2.0 431 0 -",
        "- - HTTP/2.0 431 0 -",
        "GET /half HTTP/1.1 499 0 -",
        "GET /page HTTP/2.0 200 4 OK",
        "GET /page HTTP/2.0 200 4 OK",
        "GET /slow HTTP/1.1 408 0 -",
    ];
    assert_eq!(all, expected_lines);
    let counted = edge.metric("edge_requests_total", &[]).await.unwrap();
    assert_eq!(counted, expected_lines.len() as f64);
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_rejected_over_http3_are_logged() {
    let mut fixture = Http3Edge::start().await;
    let log = fixture.file("access.log");
    let edge = &mut fixture.cluster.edges[0];
    edge.configure("log", "access", access(log.display(), FORMAT))
        .unwrap();
    reload(edge).await;

    let client = fixture.client().await;
    // RFC 9114 §4.2 allows no other value than `trailers`.
    let malformed = Request::get(fixture.url("/page")).header("te", "gzip");
    let refused = client.send(malformed.body(Bytes::new()).unwrap()).await;
    assert!(refused.is_err());
    // A client that cancels its request in the middle of the headers.
    let (mut given_up, _response) = client.connection().open_bi().await.unwrap();
    given_up.write_all(b"\x01\x20").await.unwrap();
    given_up.reset(0_u32.into()).unwrap();
    // HEADERS frames of a GET: one with a 140,000-byte authority, and one that cannot be decoded.
    let long = [
        &b"\x01\x80\x02\x22\xea\0\0\xd1\xd7\xc1\x50\x7f\xe1\xc4\x08"[..],
        &[b'a'; 140_000],
    ];
    for head in [long.concat(), b"\x01\x05\xff\xff\xff\xff\xff".to_vec()] {
        let (mut sending, mut receiving) = client.connection().open_bi().await.unwrap();
        sending.write_all(&head).await.unwrap();
        let _ = sending.finish();
        // There may be no response.
        let _ = receiving.read_to_end(1 << 10).await;
    }
    let mut all = wait_for_lines(&log, 4).await;
    all.sort();
    let expected_lines = [
        "- - HTTP/3.0 400 0 -",
        "- - HTTP/3.0 431 0 -",
        "- - HTTP/3.0 499 0 -",
        "GET /page HTTP/3.0 400 0 -",
    ];
    assert_eq!(all, expected_lines);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn requests_over_tls_are_logged_with_their_protocol() {
    let curl = installed("curl");
    let mut fixture = Http3Edge::start().await;
    let log = fixture.file("access.log");
    let edge = &mut fixture.cluster.edges[0];
    edge.configure("log", "access", access(log.display(), FORMAT))
        .unwrap();
    reload(edge).await;
    fixture.origin.route(
        "/page",
        MockResponse::bytes("x".repeat(1_000)).max_age(3_600),
    );
    let root = fixture.file("root.pem");
    let url = fixture.url("/page");
    let to = ["--connect-to", "::127.0.0.1:", "--cacert", text(&root)];
    let mut expected = Vec::new();
    for (flag, protocol) in [("--http1.1", "HTTP/1.1"), ("--http2", "HTTP/2.0")] {
        // A miss, then hits.
        for _ in 0..2 {
            let args = [&["-sSf", flag, "-o", "/dev/null", &url], &to[..]].concat();
            let (status, output) = run(&curl, &args, &[]).await.unwrap();
            assert!(status.success(), "{output}");
            expected.push(format!("GET /page {protocol} 200 1000 OK"));
        }
    }
    let mut logged = wait_for_lines(&log, expected.len()).await;
    logged.sort();
    assert_eq!(logged, expected);
}
