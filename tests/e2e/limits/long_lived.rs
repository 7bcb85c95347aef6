//! Responses that stay open, such as event streams. They must not use up the slots for a site's other requests.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use harness::{
    doubles::origin::{MockResponse, Origin, Script},
    nodes::cluster::{HOST, Node},
};
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Empty};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use tokio::net::TcpStream;

use super::many_connections::descriptors;
use crate::sites::rules::{cluster_with_rules, edge_with_rules};

pub(crate) const EVENTS: &str = "text/event-stream";
/// Streams per HTTP/2 connection, and streams that are being opened at once.
const STREAMS_PER_CONNECTION: usize = 100;

/// Opens `count` responses of this media type that send one message and then stay idle, and checks that a form and an
/// uncached page still work. Returns the responses.
pub(crate) async fn open_idle(
    origin: &Origin,
    edge: &Node,
    [accept, media_type]: [&str; 2],
    count: usize,
) -> Vec<Response<Incoming>> {
    let start = format!(
        "HTTP/1.1 200 OK\r\ncontent-type: {media_type}\r\ncache-control: no-store\r\n\
         transfer-encoding: chunked\r\n\r\n1\r\n1\r\n"
    );
    origin.route(
        "/events",
        Script::Parts(vec![(Duration::ZERO, start.into())]),
    );
    origin.route("/form", MockResponse::bytes("sent"));
    let mut open = Vec::new();
    while open.len() < count {
        let socket = TokioIo::new(TcpStream::connect(edge.http).await.unwrap());
        let (sender, connection) = http2::handshake(TokioExecutor::new(), socket)
            .await
            .unwrap();
        tokio::spawn(connection);
        let opening = (0..STREAMS_PER_CONNECTION.min(count - open.len())).map(|_| async {
            let request = Request::get(format!("http://{HOST}/events")).header("accept", accept);
            let request = request.body(Empty::<Bytes>::new()).unwrap();
            let mut response = sender.clone().send_request(request).await.unwrap();
            assert_eq!(response.status(), 200, "{:?}", response.headers());
            response.body_mut().frame().await.unwrap().unwrap();
            response
        });
        open.extend(
            stream::iter(opening)
                .buffer_unordered(STREAMS_PER_CONNECTION)
                .collect::<Vec<_>>()
                .await,
        );
    }
    for method in [Method::POST, Method::GET] {
        let response = edge
            .send(method, "/form", &[("host", HOST)], &json!(null))
            .await;
        assert_eq!(response.unwrap().text(), "sent");
    }
    open
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_streams_do_not_keep_origin_slots() {
    let rules =
        "origin_concurrency = 2\norigin_queue_timeout = '50s'\nbetween_bytes_timeout = '1h'";
    let (origin, cluster) = cluster_with_rules(rules).await;
    let mut open = Vec::new();
    for (edge, (types, count)) in cluster.edges.iter().zip([
        ([EVENTS, EVENTS], 20),
        (["*/*", EVENTS], 20),
        (["*/*", "application/x-ndjson"], 3),
    ]) {
        open.push(open_idle(&origin, edge, types, count).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: thousands of clients"]
async fn ten_thousand_idle_event_streams_leave_the_site_working() {
    assert!(descriptors() > 11_000, "raise the limit on open files");
    let (origin, cluster) = edge_with_rules("").await;
    let _open = open_idle(&origin, &cluster.edges[0], [EVENTS; 2], 10_000).await;
    let in_flight = cluster.edges[0]
        .metric("edge_requests_in_flight", &[])
        .await;
    assert!(in_flight.unwrap() <= 2.0, "idle streams count as load");
}
