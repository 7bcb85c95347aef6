//! Compression at the edge does not change lengths and ETags that applications rely on.

use bytes::Bytes;
use harness::{
    clients::client::{Client, Response},
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::{HOST, Node, Plan},
};
use http::Method;

use crate::{alone, hit, started};

const GZIP: (&str, &str) = ("accept-encoding", "gzip");

fn table(etag: &str, cache_control: &str) -> MockResponse {
    MockResponse::bytes("a,b,c\n".repeat(1_000))
        .header("content-type", "text/csv")
        .header("etag", etag)
        .header("cache-control", cache_control)
}

pub(super) async fn send(
    edge: &Node,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
) -> Response {
    let client = Client::new();
    let url = edge.url(path);
    let headers = [&[("host", HOST), GZIP], headers].concat();
    client
        .send(method, &url, &headers, Bytes::new())
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn head_reports_the_uncompressed_length() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    origin.route("/table", table("\"t\"", "max-age=600"));
    // Before and after the compressed copy exists. `Pragma` keeps a request off the fast path.
    for _ in 0..2 {
        for headers in [&[][..], &[("pragma", "x")]] {
            let head = send(edge, Method::HEAD, "/table", headers).await;
            assert_eq!(head.header("content-length"), Some("6000"));
            assert_eq!(head.header("content-encoding"), None);
        }
        let response = hit(edge, "/table", &[GZIP]).await;
        assert_eq!(response.header("content-encoding"), Some("gzip"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_origin_gets_its_own_etags_back_from_any_edge() {
    let origin = Origin::start().await.unwrap();
    let cluster = started(Plan::new(2, &origin.url())).await;
    let reader = &cluster.edges[0];
    let writer = &cluster.edges[1];
    for (path, own) in [("/strong", "\"7\""), ("/weak", "W/\"7\"")] {
        origin.route(path, table(own, "private"));
        let response = send(reader, Method::GET, path, &[]).await;
        assert_eq!(response.header("content-encoding"), Some("gzip"));
        let etag = response.header("etag").unwrap();
        for (name, form) in [
            ("if-match", "{}"),
            ("if-none-match", "\"6\", {}"),
            ("if", "([{}])"),
        ] {
            send(
                writer,
                Method::PUT,
                path,
                &[(name, &form.replace("{}", etag))],
            )
            .await;
            let seen = origin.received(path).pop().unwrap();
            assert_eq!(seen.header(name), Some(&*form.replace("{}", own)));
        }
        for _ in 0..2 {
            let response = send(writer, Method::GET, path, &[("if-none-match", etag)]).await;
            assert_eq!(
                (response.status, response.header("etag")),
                (304, Some(etag))
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn if_match_succeeds_for_a_compressed_hit() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    origin.route("/table", table("\"t\"", "max-age=600"));
    let response = hit(edge, "/table", &[GZIP]).await;
    for etag in ["\"t\"", response.header("etag").unwrap()] {
        let response = send(edge, Method::GET, "/table", &[("if-match", etag)]).await;
        assert_eq!(response.status, 200, "{etag}");
    }
}
