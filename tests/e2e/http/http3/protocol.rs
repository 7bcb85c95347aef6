//! The HTTP/3 listener alone: the server requirements of RFC 9114, limits, and shutdown.

use std::{
    convert::Infallible,
    io,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use certificate::authority::Authority;
use harness::{
    clients::http3::{Http3, read_response},
    nodes::process::eventually,
    pattern::Pattern,
};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body::{Body, Frame};
use http_body_util::{BodyExt as _, StreamBody, combinators::UnsyncBoxBody};
use hyper::service::service_fn;
use runtime::clock::Clock;
use serve::{
    Connection, ConnectionLimits,
    body::RequestBody,
    config::LimitsSection,
    http3::{Endpoint, listen},
};
use tls::{Identities, Identity, accept::Acceptor, quic::QuicTls, tickets::Tickets};
use tokio::{
    sync::{Notify, watch},
    task::{JoinHandle, JoinSet},
    time::timeout,
};

type TestResponse = Response<UnsyncBoxBody<Bytes, io::Error>>;

const NAME: &str = "www.test";

struct SingleIdentity(Identity);

#[async_trait]
impl Identities for SingleIdentity {
    fn find(&self, name: Option<&str>) -> Option<Identity> {
        (name == Some(NAME)).then(|| self.0.clone())
    }

    async fn wait(&self, _: &str) -> Result<Identity, String> {
        Err("there is none".to_owned())
    }
}

/// A server with a handler supplied by the test.
struct Server {
    at: SocketAddr,
    root: String,
    stop: watch::Sender<bool>,
    serving: JoinHandle<()>,
}

impl Server {
    fn start<F, A>(limits: impl FnOnce(&mut LimitsSection), response: F) -> Self
    where
        F: Fn(Request<RequestBody>, Arc<Connection>) -> A + Clone + Send + Sync + 'static,
        A: Future<Output = TestResponse> + Send + 'static,
    {
        let now = Clock::system().now();
        let authority = Authority::generate("test", now);
        let certificate = authority.issue(&[NAME.to_owned()], now).unwrap();
        let clock = Clock::system();
        let identities = Arc::new(SingleIdentity(certificate.identity().clone()));
        let acceptor = Acceptor::new(identities, Tickets::local(clock.clone()), &[]);
        let tls = QuicTls::new(&acceptor, &["h3"]);
        let mut section = LimitsSection::default();
        limits(&mut section);
        let limits = ConnectionLimits::public(&section);
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let endpoint = Endpoint::new(socket, tls, &limits).unwrap();
        let at = endpoint.local_addr().unwrap();
        let (stop, stopping) = watch::channel(false);
        let drain = section.drain.0;
        let service = move |connection: Arc<Connection>| {
            let response = response.clone();
            service_fn(move |request| {
                let answering = response(request, connection.clone());
                async move { Ok::<_, Infallible>(answering.await) }
            })
        };
        let serving = tokio::spawn(listen(endpoint, limits, stopping, drain, clock, service));
        Self {
            at,
            root: authority.root().to_owned(),
            stop,
            serving,
        }
    }

    async fn client(&self) -> Http3 {
        Http3::connect(self.at, NAME, &self.root).await.unwrap()
    }
}

fn whole(body: impl Into<Bytes>) -> TestResponse {
    let body = http_body_util::Full::new(body.into());
    Response::new(body.map_err(|never| match never {}).boxed_unsync())
}

/// Echoes the request's body, trailers, method and URI.
async fn echo(request: Request<RequestBody>, connection: Arc<Connection>) -> TestResponse {
    let (head, body) = request.into_parts();
    let is_empty = body.is_end_stream();
    let mut response = match body.collect().await {
        Ok(collected) => {
            let trailers = collected.trailers().cloned().map(Ok);
            let body = http_body_util::Full::new(collected.to_bytes());
            let body = body.with_trailers(std::future::ready(trailers));
            Response::new(
                body.map_err(|never: Infallible| match never {})
                    .boxed_unsync(),
            )
        }
        Err(error) => {
            let mut response = whole(error.to_string());
            *response.status_mut() = StatusCode::BAD_REQUEST;
            response
        }
    };
    let headers = response.headers_mut();
    headers.insert(
        "asked",
        format!("{} {}", head.method, head.uri).parse().unwrap(),
    );
    headers.insert("from", connection.arrival.from.to_string().parse().unwrap());
    headers.insert("empty", is_empty.to_string().parse().unwrap());
    headers.insert("connection", "close".parse().unwrap());
    response
}

fn post(path: &str) -> http::request::Builder {
    Request::post(format!("https://{NAME}{path}"))
}

fn url(path: &str) -> String {
    format!("https://{NAME}{path}")
}

#[tokio::test(flavor = "multi_thread")]
async fn bodies_of_any_size_go_both_ways_and_many_at_once() {
    let server = Server::start(|_| {}, echo);
    let client = Arc::new(server.client().await);
    let bare = client.get(&url("/a?b")).await.unwrap();
    assert_eq!(bare.head.headers()["asked"], "GET https://www.test/a?b");
    assert_eq!(bare.head.headers()["empty"], "true");
    assert_eq!(bare.head.headers()["content-length"], "0");
    assert!(bare.head.headers().contains_key("date"));
    assert!(!bare.head.headers().contains_key("connection"));
    let mut requests = JoinSet::new();
    for n in 0..300_u64 {
        let client = client.clone();
        requests.spawn(async move {
            let bytes = if n == 0 { 20 << 20 } else { n * n };
            let body = Pattern::new(n, bytes).bytes();
            let request = post("/").body(body.clone()).unwrap();
            let response = client.send(request).await.unwrap();
            assert!(response.body == body, "{n}");
            assert_eq!(response.head.headers()["empty"], (bytes == 0).to_string());
        });
    }
    while let Some(ended) = requests.join_next().await {
        ended.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn trailers_go_both_ways() {
    let server = Server::start(|_| {}, echo);
    let client = server.client().await;
    let mut exchange = client.begin(post("/").body(()).unwrap()).await.unwrap();
    exchange.send_data("body".into()).await.unwrap();
    let mut trailers = HeaderMap::new();
    trailers.insert("checksum", "7".parse().unwrap());
    exchange.send_trailers(trailers.clone()).await.unwrap();
    exchange.finish().await.unwrap();
    let response = read_response(&mut exchange).await.unwrap();
    assert_eq!(response.body, "body");
    assert_eq!(response.trailers, Some(trailers));
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_requests_are_refused_and_others_go_on() {
    let server = Server::start(|limits| limits.head.0 = 4 << 10, echo);
    let client = server.client().await;
    // RFC 9114 §4.2, §4.3.1, §4.1.2
    for (name, value) in [
        ("connection", "keep-alive"),
        ("transfer-encoding", "chunked"),
        ("te", "gzip"),
        ("content-length", "x"),
    ] {
        let request = post("/").header(name, value).body(Bytes::new()).unwrap();
        let refused = client.send(request).await.unwrap_err();
        assert!(
            format!("{refused:?}").contains("H3_MESSAGE_ERROR"),
            "{refused:?}"
        );
    }
    let short = post("/").header("content-length", "9");
    let response = client
        .send(short.body("four".into()).unwrap())
        .await
        .unwrap();
    assert_eq!(response.head.status(), StatusCode::BAD_REQUEST);
    // h3's own client respects the server's header size limit, so this request is built by hand.
    let long = [&[0x50, 0x7f, 0xe1, 0x3e][..], &[b'a'; 8_160]].concat();
    assert_eq!(raw(&client, &head_frame(&long)).await, 431);
    // An endless header block, a valid one, and a body that ends in the middle of a frame.
    let endless = [&[1, 0xbf, 0xff, 0xff, 0xff][..], &[0; 1000]].concat();
    assert_eq!(raw(&client, &endless).await, 0);
    let good = head_frame(b"\x50\x08www.test");
    assert_eq!(raw(&client, &good).await, 200);
    let cut = [&good[..], &[0, 9, 1, 2]].concat();
    assert_eq!(raw(&client, &cut).await, 0);
    assert_eq!(
        client.get(&url("/")).await.unwrap().head.status(),
        StatusCode::OK
    );
}

/// Returns the HEADERS frame of a GET with this encoded `authority`.
fn head_frame(authority: &[u8]) -> Vec<u8> {
    // RFC 9204 §A: GET is 17, https 23, / 1.
    let head = [&[0, 0, 0xd1, 0xd7, 0xc1], authority].concat();
    let length = u16::try_from(head.len()).unwrap() | 0x4000;
    [&[1][..], &length.to_be_bytes(), &head].concat()
}

/// Sends `bytes` as a request, and returns the response status, or 0 if there is no response.
async fn raw(client: &Http3, bytes: &[u8]) -> u16 {
    let (mut sending, mut receiving) = client.connection().open_bi().await.unwrap();
    sending.write_all(bytes).await.unwrap();
    let _ = sending.finish();
    let Ok(response) = receiving.read_to_end(64 << 10).await else {
        return 0;
    };
    // The status follows the frame type, the length and two more bytes. Common ones are in the static table (RFC
    // 9204 §A); others are literals.
    let length_bytes = 1 << (response.get(1).copied().unwrap_or_default() >> 6);
    match response.get(3 + length_bytes..) {
        Some([0xd9, ..]) => 200,
        Some([0xff, 0x04, ..]) => 400,
        Some([0x5f, 0x09, 0x83, 0x69, 0x90, 0xff, ..]) => 431,
        _ => 0,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_may_come_before_the_upload_has_ended() {
    let server = Server::start(
        |_| {},
        async |request: Request<RequestBody>, _| {
            drop(request);
            let mut response = whole(Pattern::new(3, 300_000).bytes());
            *response.status_mut() = StatusCode::PAYLOAD_TOO_LARGE;
            response
        },
    );
    let client = server.client().await;
    let mut exchange = client.begin(post("/").body(()).unwrap()).await.unwrap();
    exchange.send_data(vec![0; 100_000].into()).await.unwrap();
    let reply = read_response(&mut exchange).await.unwrap();
    assert_eq!(reply.head.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert!(reply.body == Pattern::new(3, 300_000).bytes());
    // RFC 9114 §4.1: the server then stops the upload with `H3_NO_ERROR`.
    eventually("the server stops the upload", async || {
        let sent = exchange.send_data(vec![0; 100].into()).await;
        let error = format!("{:?}", sent.err());
        anyhow::ensure!(error.contains("H3_NO_ERROR"), "{error}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_expects_100_continue_gets_it() {
    let server = Server::start(|_| {}, echo);
    let client = server.client().await;
    let request = post("/").header("expect", "100-continue").body(()).unwrap();
    let mut exchange = client.begin(request).await.unwrap();
    let signal = exchange.recv_response().await.unwrap();
    assert_eq!(signal.status(), StatusCode::CONTINUE);
    exchange.send_data("body".into()).await.unwrap();
    exchange.finish().await.unwrap();
    assert_eq!(read_response(&mut exchange).await.unwrap().body, "body");
}

/// A body that fails after its first frame.
struct BrokenBody(bool);

impl Body for BrokenBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        Poll::Ready(Some(if std::mem::replace(&mut self.0, true) {
            Err(io::Error::other("the origin left"))
        } else {
            Ok(Frame::data("half".into()))
        }))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_response_does_not_look_complete() {
    let server = Server::start(
        |_| {},
        async |_, _| Response::new(BrokenBody(false).boxed_unsync()),
    );
    let client = server.client().await;
    let error = client.get(&url("/")).await.unwrap_err();
    assert!(
        format!("{error:?}").contains("H3_INTERNAL_ERROR"),
        "{error:?}"
    );
}

/// Sends a notification when it is dropped.
struct DropSignal(Arc<Notify>);

impl Drop for DropSignal {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_cancelled_by_its_client_ends() {
    let begun = Arc::new(Notify::new());
    let ended = Arc::new(Notify::new());
    let signal = (begun.clone(), ended.clone());
    let server = Server::start(
        |_| {},
        move |_, _| {
            let (begun, ended) = signal.clone();
            async move {
                let _ended = DropSignal(ended);
                begun.notify_one();
                std::future::pending().await
            }
        },
    );
    let client = server.client().await;
    let mut exchange = client
        .begin(Request::get(url("/")).body(()).unwrap())
        .await
        .unwrap();
    exchange.finish().await.unwrap();
    begun.notified().await;
    exchange.stop_sending(h3::error::Code::H3_REQUEST_CANCELLED);
    ended.notified().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_survives_client_address_migration() {
    let server = Server::start(|_| {}, echo);
    let client = server.client().await;
    let before = client.get(&url("/")).await.unwrap().head.headers()["from"].clone();
    let now = client.migrate().unwrap().to_string();
    assert_ne!(before, now);
    eventually("requests come from the new address", async || {
        let response = client.get(&url("/")).await?;
        anyhow::ensure!(response.head.headers()["from"] == now);
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_finishes_running_requests_and_refuses_new_ones() {
    let (go_on, waits) = watch::channel(false);
    let begun = Arc::new(Notify::new());
    let signal = begun.clone();
    let server = Server::start(
        |_| {},
        move |_, _| {
            let begun = signal.clone();
            let mut waits = waits.clone();
            async move {
                begun.notify_one();
                waits.wait_for(|is_open| *is_open).await.unwrap();
                whole(Pattern::new(1, 3 << 20).bytes())
            }
        },
    );
    let client = Arc::new(server.client().await);
    let requester = client.clone();
    let address = server.at;
    let running = tokio::spawn(async move { requester.get(&url("/")).await });
    begun.notified().await;
    server.stop.send_replace(true);
    eventually("requests are refused", async || {
        let requests = timeout(Duration::from_millis(200), client.get(&url("/"))).await;
        anyhow::ensure!(requests?.is_err());
        Ok(())
    })
    .await
    .unwrap();
    let late = Http3::connect(address, NAME, &server.root).await;
    assert!(late.is_err());
    go_on.send_replace(true);
    assert!(running.await.unwrap().unwrap().body == Pattern::new(1, 3 << 20).bytes());
    server.serving.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_does_not_time_out_while_the_client_reads_others() {
    let write_timeout = Duration::from_secs(5);
    let large = Pattern::new(1, 2 << 20).bytes();
    let body = large.clone();
    let server = Server::start(
        |limits| limits.write_timeout.0 = write_timeout,
        move |request, _| {
            let is_large = request.uri().path() == "/large";
            std::future::ready(whole(body.slice(..if is_large { body.len() } else { 1 })))
        },
    );
    let client = server.client().await;
    let request = Request::get(url("/large")).body(()).unwrap();
    let mut waiting = client.begin(request).await.unwrap();
    waiting.finish().await.unwrap();
    let begun = tokio::time::Instant::now();
    while begun.elapsed() < write_timeout * 5 / 2 {
        client.get(&url("/small")).await.unwrap();
        // Real time: the large response must wait for longer than the timeout.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(read_response(&mut waiting).await.unwrap().body == large);
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_and_stalled_readers_are_closed() {
    let has_head = Arc::new(Notify::new());
    let signal = has_head.clone();
    let server = Server::start(
        |limits| {
            limits.head_timeout.0 = Duration::from_secs(10);
            limits.write_timeout.0 = Duration::from_millis(300);
        },
        move |_, _| {
            let has_head = signal.clone();
            // Aborting the stream would discard headers that the client has not read.
            let frames = futures_util::stream::once(async move {
                has_head.notified().await;
                Ok(Frame::data(Pattern::new(1, 30 << 20).bytes()))
            });
            std::future::ready(Response::new(StreamBody::new(frames).boxed_unsync()))
        },
    );
    let mut client = server.client().await;
    let mut exchange = client
        .begin(Request::get(url("/")).body(()).unwrap())
        .await
        .unwrap();
    exchange.finish().await.unwrap();
    exchange.recv_response().await.unwrap();
    has_head.notify_one();
    // One piece at a time, so that the reader stalls again if a busy server has not filled the window yet.
    eventually("the response is aborted", async || {
        // Real time: the reader must stall for longer than the timeout.
        tokio::time::sleep(Duration::from_millis(700)).await;
        let piece = exchange.recv_data().await;
        anyhow::ensure!(piece.is_err(), "the response goes on");
        Ok(())
    })
    .await
    .unwrap();
    drop(exchange);
    let why = client.closed().await.unwrap();
    assert!(why.is_h3_no_error(), "{why:?}");
}
