//! Priorities and flow control over HTTP/2.

use std::{
    net::SocketAddr,
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;
use futures_util::future::{join_all, select};
use harness::{
    doubles::origin::MockResponse,
    links::proxy::{Conditions, Proxy},
    nodes::cluster::HOST,
    pattern::Pattern,
};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Empty};
use hyper::{
    body::Incoming,
    client::conn::http2::{Builder, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use super::slow_origins::over_http2;
use crate::alone;

const MIB: usize = 1 << 20;

async fn get(
    sender: &mut SendRequest<Empty<Bytes>>,
    path: &str,
    priority: Option<&str>,
) -> Response<Incoming> {
    let request = Request::get(format!("http://{HOST}{path}"));
    let request = priority
        .into_iter()
        .fold(request, |request, value| request.header("priority", value));
    sender
        .send_request(request.body(Empty::new()).unwrap())
        .await
        .unwrap()
}

/// Connects with curl's window for the connection. A pause of this process could use up a smaller one, and h2 then shares
/// it equally among the streams.
async fn connect_with_large_window(edge: SocketAddr) -> SendRequest<Empty<Bytes>> {
    let stream = TokioIo::new(TcpStream::connect(edge).await.unwrap());
    let mut builder = Builder::new(TokioExecutor::new());
    builder.initial_connection_window_size(1_000 << 20);
    let (sender, connection) = builder.handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

/// Without priorities, each of the 32 images would get as many bytes as the urgent file: 64 MiB in all.
#[tokio::test(flavor = "multi_thread")]
async fn an_urgent_response_overtakes_images() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    for (path, content_type, bytes) in [
        ("/image", "image/png", 4 * MIB),
        ("/style", "text/css", 2 * MIB),
        ("/hero", "image/png", 2 * MIB),
    ] {
        let response = MockResponse::pattern(&Pattern::new(1, bytes as u64)).max_age(600);
        origin.route(path, response.header("content-type", content_type));
        edge.get(path).await.unwrap();
    }
    for (path, priority) in [("/style", None), ("/hero", Some("u=0"))] {
        let line = Proxy::start(&edge.http.to_string(), Conditions::limited(20 * MIB as u64)).await;
        let line = line.unwrap();
        let mut sender = connect_with_large_window(line.address()).await;
        let image_bytes = AtomicUsize::new(0);
        let images = [(); 32].map(|()| sender.clone()).map(async |mut sender| {
            let mut body = get(&mut sender, "/image", None).await.into_body();
            while let Some(Ok(frame)) = body.frame().await {
                image_bytes.fetch_add(frame.data_ref().map_or(0, Bytes::len), Relaxed);
            }
        });
        let urgent = async {
            let body = get(&mut sender, path, priority).await.into_body();
            assert_eq!(body.collect().await.unwrap().to_bytes().len(), 2 * MIB);
        };
        // One task reads all responses, so that a busy machine cannot pause only the reader of the urgent one.
        select(pin!(join_all(images)), pin!(urgent)).await;
        let before = image_bytes.load(Relaxed);
        assert!(
            before < 32 * MIB,
            "{before} bytes of images came before {path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_urgent_response_that_is_not_read_blocks_no_other() {
    let (origin, cluster) = alone().await;
    origin.route(
        "/file",
        MockResponse::pattern(&Pattern::new(1, 8 * MIB as u64)).max_age(600),
    );
    let mut sender = over_http2(cluster.edges[0].http).await;
    let unread = get(&mut sender, "/file", Some("u=0")).await;
    for response in [get(&mut sender, "/file", Some("u=7")).await, unread] {
        let body = response.into_body().collect().await.unwrap();
        assert_eq!(body.to_bytes().len(), 8 * MIB);
    }
}
