//! Uploads over HTTP/2 reach the origin as they do over HTTP/1.1.

use bytes::Bytes;
use harness::{
    clients::wire::{Wire, WireOrigin},
    nodes::cluster::{Cluster, HOST, Plan},
};

use crate::started;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const OK: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
const EXPECT: &[(&str, &str)] = &[("expect", "100-continue"), ("content-length", "5")];

/// Starts an edge, and opens an HTTP/2 connection to it with these settings.
async fn connect(settings: &[u8]) -> (WireOrigin, Cluster, Wire) {
    let origin = WireOrigin::start().await.unwrap();
    let cluster = started(Plan::standalone(&origin.url())).await;
    let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
    client
        .send("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .await
        .unwrap();
    client.send(frame(SETTINGS, 0, 0, settings)).await.unwrap();
    (origin, cluster, client)
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).unwrap();
    [&[0, 0, length, kind, flags, 0, 0, 0, stream], payload].concat()
}

fn request(stream: u8, method: &str, headers: &[(&str, &str)], flags: u8) -> Vec<u8> {
    let pseudo = [
        (":method", method),
        (":scheme", "http"),
        (":authority", HOST),
        (":path", "/"),
    ];
    let mut block = Vec::new();
    for (name, value) in pseudo.iter().chain(headers) {
        block.push(0);
        for text in [name, value] {
            block.push(u8::try_from(text.len()).unwrap());
            block.extend_from_slice(text.as_bytes());
        }
    }
    frame(HEADERS, END_HEADERS | flags, stream, &block)
}

/// Returns the stream and payload of the next frame of this kind.
async fn next(client: &mut Wire, kind: u8) -> (u8, Bytes) {
    loop {
        let header = client.exactly(9).await.unwrap();
        let length = u16::from_be_bytes([header[1], header[2]]);
        let payload = client.exactly(length.into()).await.unwrap();
        if header[3] == kind {
            return (header[8], payload);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn continue_reaches_the_stream_that_expects_it() {
    // The client has no HPACK table, and its first request is malformed, so the service never gets it.
    let (origin, _cluster, mut client) = connect(&[0, 1, 0, 0, 0, 0]).await;
    client
        .send(request(1, "POST", &[("connection", "close")], 0))
        .await
        .unwrap();
    assert_eq!(next(&mut client, RST_STREAM).await.0, 1);
    let length = &EXPECT[1..];
    let requests = [
        request(3, "PUT", length, 0),
        request(7, "POST", EXPECT, 0),
        request(9, "PUT", length, 0),
    ];
    client.send(requests.concat()).await.unwrap();
    let mut others = Vec::new();
    let mut upstream = loop {
        let mut upstream = origin.accept().await.unwrap();
        if upstream.head().await.unwrap().starts_with("POST") {
            break upstream;
        } else {
            others.push(upstream)
        }
    };
    upstream
        .send("HTTP/1.1 100 Continue\r\n\r\n")
        .await
        .unwrap();
    let (stream, block) = next(&mut client, HEADERS).await;
    // A table size of 0, and then `:status` with "100" in Huffman code.
    assert_eq!((stream, &block[..]), (7, &b"\x20\x08\x82\x08\x01"[..]));
    client
        .send(frame(DATA, END_STREAM, 7, b"hello"))
        .await
        .unwrap();
    assert_eq!(upstream.exactly(5).await.unwrap(), "hello");
    upstream.send(OK).await.unwrap();
    assert_eq!(next(&mut client, HEADERS).await.0, 7);
    drop(others);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_upload_has_a_length() {
    let (origin, _cluster, mut client) = connect(&[]).await;
    let with_data = |stream, data| {
        [
            request(stream, "PATCH", &[], 0),
            frame(DATA, END_STREAM, stream, data),
        ]
        .concat()
    };
    for (frames, expected) in [
        (
            request(1, "POST", &[], END_STREAM),
            Some("content-length: 0"),
        ),
        (
            request(3, "PUT", &[], END_STREAM),
            Some("content-length: 0"),
        ),
        (with_data(5, &b""[..]), Some("content-length: 0")),
        (with_data(7, b"hello"), Some("transfer-encoding: chunked")),
        (request(9, "DELETE", &[], END_STREAM), None),
    ] {
        client.send(frames).await.unwrap();
        let mut upstream = origin.accept().await.unwrap();
        let headers = upstream.head().await.unwrap().to_ascii_lowercase();
        let is_framing =
            |line: &&str| line.starts_with("content-length") || line.starts_with("transfer-");
        assert_eq!(headers.lines().find(is_framing), expected, "{headers}");
        if headers.contains("chunked") {
            upstream.until("hello\r\n0\r\n\r\n").await.unwrap();
        }
        upstream.send(OK).await.unwrap();
        next(&mut client, HEADERS).await;
    }
}
