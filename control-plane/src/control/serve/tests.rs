//! Tests of the listener, with a node connected over a real link.

use std::collections::HashMap;

use axum::routing::get;
use bytes::Bytes;
use crypto::{identity::NodeKey, secret::ClusterSecret};
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http2;
use link::{LinksParts, PlainLinks};
use runtime::net::{Net as _, SystemNet};

use super::*;
use crate::metrics::Metrics;

fn links(name: &str) -> Links {
    Links::new(LinksParts {
        me: name.parse().unwrap(),
        key: NodeKey::generate(),
        secret: ClusterSecret::from_bytes(b"0123456789abcdef").unwrap(),
        plain: PlainLinks::Older,
        view: watch::Sender::new(Arc::default()).subscribe(),
        reach: HashMap::new(),
    })
}

#[tokio::test]
async fn a_node_sends_many_requests_at_once_over_one_link() {
    let listener = SystemNet.listen(([127, 0, 0, 1], 0).into()).await.unwrap();
    let address = listener.local_addr().to_string();
    let version = |request: Request<Body>| async move { format!("{:?}", request.version()) };
    let server = Server {
        name: "test",
        listener,
        tls: None,
        links: Some(links("control")),
        router: Router::new().route("/", get(version)),
        connections_max: 1,
        limiter: ClientLimiter::new(0, Vec::new(), Arc::new(Metrics::new())),
        drain_time: Duration::from_secs(5),
    };
    let (stop, stopped) = watch::channel(false);
    let serving = runtime::spawn(server.run(stopped));
    let stream = SystemNet.connect(&address).await.unwrap();
    let stream = links("edge").secure(stream, &address).await.unwrap();
    let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
    let (sender, connection) = handshake.unwrap();
    runtime::spawn(connection);
    let requests = (0..20).map(|_| {
        let mut sender = sender.clone();
        async move {
            let request = Request::get("/").header("host", "control");
            let request = request.body(Empty::<Bytes>::new()).unwrap();
            let response = sender.send_request(request).await.unwrap();
            response.into_body().collect().await.unwrap().to_bytes()
        }
    });
    let responses = join_all(requests).await;
    assert!(
        responses.iter().all(|response| response == "HTTP/2.0"),
        "{responses:?}"
    );
    stop.send_replace(true);
    serving.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_busy_connection_is_not_closed_without_notice() {
    let (client, server) = tokio::io::duplex(4_096);
    let router = Router::new().route("/", get(async || "ok"));
    let (_stop, stopped) = watch::channel(false);
    let from = ([127, 0, 0, 1], 1).into();
    let drain_time = Duration::from_secs(5);
    runtime::spawn(connection(
        Box::new(server),
        from,
        router,
        stopped,
        drain_time,
        None,
        None,
    ));
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(client)).await;
    let (mut sender, connection) = handshake.unwrap();
    runtime::spawn(connection);
    loop {
        let request = Request::get("/").body(Empty::<Bytes>::new()).unwrap();
        let response = sender.send_request(request).await.unwrap();
        if response.headers().contains_key(header::CONNECTION) {
            break;
        }
        response.into_body().collect().await.unwrap();
        sleep(HEAD_TIMEOUT - Duration::from_secs(1)).await;
    }
}
