mod failover;
mod http2;
mod responses;

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use crypto::tunnel::TunnelSecret;
use futures_util::FutureExt as _;
use http::header::CONTENT_LENGTH;
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper_util::rt::TokioIo;
use runtime::{clock::Clock, net::SystemNet};
use settings::quantity::Span;
use site::credentials::OriginHeader;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    sync::mpsc,
};
use wire::{HEAD_BYTES_MAX, HEADER_COUNT_MAX};

use super::*;
use crate::scripted::{RecordedEvents, ScriptedServer, pending, read_head};

const KEY: Key = Key(7);

struct Fixture {
    origins: Origins,
    events: Arc<RecordedEvents>,
    site: Site,
}

impl Fixture {
    fn new(urls: &[&str]) -> Self {
        Self::over(Arc::new(SystemNet), urls)
    }

    fn over(net: Arc<dyn Net>, urls: &[&str]) -> Self {
        let events = Arc::new(RecordedEvents::default());
        let credentials = Credentials::new(None, Arc::new(|_| None), Clock::system());
        let mut site = Site::new("www", &["*"], urls);
        site.connect_timeout = Span(Duration::from_secs(20));
        site.first_byte_timeout = Span(Duration::from_secs(20));
        site.between_bytes_timeout = Span(Duration::from_secs(20));
        Self {
            origins: Origins::new(
                net,
                Tunnels::new(&"edge".parse().unwrap(), WindowBudget::default()),
                WindowBudget::new(64 << 20),
                events.clone(),
                credentials,
                Distances::Measured,
                Protection::default(),
            ),
            events,
            site,
        }
    }

    async fn send(&self, request: Request<Body>) -> Result<Response<OriginBody>, OriginError> {
        let slot = self
            .origins
            .acquire_slot(&self.site, None, None)
            .await
            .unwrap();
        self.origins
            .fetch(
                &SiteOrigins::new(Arc::new(self.site.clone())),
                KEY,
                "www.example.com",
                request,
                slot,
            )
            .await
    }

    /// Returns the whole body, or the error in the headers or the body.
    async fn whole(&self, request: Request<Body>) -> Result<Bytes, OriginError> {
        Ok(self
            .send(request)
            .await?
            .into_body()
            .collect()
            .await?
            .to_bytes())
    }

    fn attempts(&self) -> usize {
        self.events.of("origin www")
    }
}

fn get(path: &str) -> Request<Body> {
    Request::get(path).body(empty()).unwrap()
}

fn post(body: &'static str) -> Request<Body> {
    let body = Full::from(body)
        .map_err(|never| match never {})
        .boxed_unsync();
    Request::post("/").body(body).unwrap()
}

fn backup(fixture: &mut Fixture, n: usize) {
    fixture.site.origins[n].backup = true;
}

async fn respond(mut stream: TcpStream, text: &str) {
    read_head(&mut stream).await;
    stream.write_all(text.as_bytes()).await.ok();
    stream.flush().await.ok();
    stream.shutdown().await.ok();
    // Drain what the client still sends; otherwise closing would reset the connection and lose the response.
    let mut rest = [0; 1024];
    while matches!(stream.read(&mut rest).await, Ok(n) if n > 0) {}
}

async fn responding(text: &'static str) -> ScriptedServer {
    ScriptedServer::start(move |_, stream| respond(stream, text)).await
}

/// Starts an origin that responds with `text`. Also returns a channel with the request headers that it receives.
async fn recording(text: &'static str) -> (ScriptedServer, mpsc::Receiver<String>) {
    let (seen, heads) = mpsc::channel(2);
    let origin = ScriptedServer::start(move |_, mut stream| {
        let seen = seen.clone();
        async move {
            seen.send(read_head(&mut stream).await).await.unwrap();
            stream.write_all(text.as_bytes()).await.unwrap();
        }
    })
    .await;
    (origin, heads)
}

#[tokio::test]
async fn idle_origin_is_probed() {
    // Nothing listens on this port yet.
    let slot = TcpSocket::new_v4().unwrap();
    slot.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let fixture = Fixture::new(&[&format!("http://{}", slot.local_addr().unwrap())]);
    let found = async |all| {
        fixture
            .origins
            .probe([&fixture.site].into_iter(), all)
            .await;
        let found = fixture.origins.failing().into_iter();
        found.map(|failure| failure.what).collect::<Vec<_>>()
    };
    assert!(found(false).await.is_empty(), "no failure is known yet");
    assert_eq!(found(true).await, ["refuses connections"]);
    assert_eq!(found(false).await, ["refuses connections"]);
    let _listener = slot.listen(8).unwrap();
    assert!(found(false).await.is_empty());
}

#[tokio::test]
async fn origin_receives_path_headers_and_configured_host() {
    let (origin, mut heads) =
        recording("HTTP/1.1 200 OK\r\ncontent-length: 2\r\nx: y\r\n\r\nhi").await;
    let mut fixture = Fixture::new(&[&origin.url()]);
    let mut request = get("http://client.said/a/b?c=d");
    request
        .headers_mut()
        .insert("via", "1.1 edge".try_into().unwrap());
    let response = fixture.send(request).await.unwrap();
    assert_eq!(response.headers()["x"], "y");
    assert_eq!(
        response.into_body().collect().await.unwrap().to_bytes(),
        "hi"
    );
    let head = heads.recv().await.unwrap();
    assert!(head.starts_with("GET /a/b?c=d HTTP/1.1\r\n"), "{head}");
    assert!(
        head.contains("host: www.example.com\r\n") && head.contains("via: 1.1 edge\r\n"),
        "{head}"
    );

    fixture.site.origin_host = Some("backend.test".into());
    fixture.whole(get("/")).await.unwrap();
    assert!(
        heads
            .recv()
            .await
            .unwrap()
            .contains("host: backend.test\r\n")
    );
}

#[tokio::test]
async fn origin_failures_are_classified() {
    for (text, kind) in [
        ("SSH-2.0-OpenSSH_9.2\r\n\r\n", Fault::InvalidHttp),
        ("HTTP/1.1 2x0 OK\r\n\r\n", Fault::InvalidHttp),
        (
            "HTTP/1.1 200 OK\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\nxx",
            Fault::Framing,
        ),
        (
            "HTTP/1.1 200 OK\r\ntransfer-encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
            Fault::Framing,
        ),
        (
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked, identity\r\n\r\n0\r\n\r\n",
            Fault::Framing,
        ),
        (
            "HTTP/1.1 200 OK\r\ntransfer-encoding: identity\r\ncontent-length: 3\r\n\r\nxx",
            Fault::ClosedEarly,
        ),
        // A 101 is invalid if the request asked for no upgrade (RFC 9110 §15.2.2).
        (
            "HTTP/1.1 101 Switching Protocols\r\nupgrade: x\r\n\r\n",
            Fault::InvalidHttp,
        ),
        ("", Fault::ClosedEarly),
        ("HTTP/1.1 200 OK\r\ncontent-le", Fault::ClosedEarly),
        (
            "HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nshort",
            Fault::ClosedEarly,
        ),
        (
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nshort\r\n",
            Fault::ClosedEarly,
        ),
    ] {
        let origin = responding(text).await;
        let fixture = Fixture::new(&[&origin.url()]);
        let error = fixture.whole(get("/")).await.unwrap_err();
        assert_eq!(
            (error.kind, &error.origin),
            (kind, &origin.url()),
            "{text:?}: {error}"
        );
        assert_eq!(fixture.attempts(), 1, "{text:?}");
    }
}

#[tokio::test]
async fn a_banner_before_any_request_is_not_http() {
    let origin = ScriptedServer::start(|_, mut stream| async move {
        stream.write_all(b"220 mail.test ESMTP\r\n").await.unwrap();
        read_head(&mut stream).await;
    })
    .await;
    let error = Fixture::new(&[&origin.url()])
        .whole(get("/"))
        .await
        .unwrap_err();
    assert_eq!(error.kind, Fault::InvalidHttp, "{error}");
}

#[tokio::test]
async fn an_unreachable_origin_is_reported_with_the_cause() {
    let gone = ScriptedServer::refusing().await;
    let plain = ScriptedServer::start(|_, mut stream| async move {
        stream
            .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            .await
            .ok();
        read_head(&mut stream).await;
    })
    .await;
    for (url, kind) in [
        (gone.clone(), Fault::Refused),
        ("http://no-such-host.invalid".into(), Fault::NoSuchName),
        (plain.url().replace("http:", "https:"), Fault::Tls),
    ] {
        let error = Fixture::new(&[&url]).whole(get("/")).await.unwrap_err();
        assert_eq!(error.kind, kind, "{error}");
    }
}

#[tokio::test]
async fn every_phase_has_a_timeout() {
    let short = Span(Duration::from_millis(100));
    let silent = ScriptedServer::start(|_, mut stream| async move {
        read_head(&mut stream).await;
        pending::<()>().await;
    })
    .await;
    let halting = ScriptedServer::start(|_, mut stream| async move {
        read_head(&mut stream).await;
        stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nhalf")
            .await
            .unwrap();
        pending::<()>().await;
    })
    .await;

    let mut fixture = Fixture::new(&[&silent.url()]);
    fixture.site.first_byte_timeout = short;
    assert_eq!(
        fixture.whole(get("/")).await.unwrap_err().kind,
        Fault::HeadTimeout
    );
    assert_eq!(
        fixture.whole(post("all of it")).await.unwrap_err().kind,
        Fault::HeadTimeout
    );

    let mut fixture = Fixture::new(&[&halting.url()]);
    fixture.site.between_bytes_timeout = short;
    let mut body = fixture.send(get("/")).await.unwrap().into_body();
    assert_eq!(
        body.frame().await.unwrap().unwrap().into_data().unwrap(),
        "half"
    );
    assert_eq!(
        body.frame().await.unwrap().unwrap_err().kind,
        Fault::BodyTimeout
    );

    // A busy server starts the TLS handshake late, so only `first_byte_timeout` ends it.
    let mut fixture = Fixture::new(&[&silent.url().replace("http:", "https:")]);
    fixture.site.connect_timeout = short;
    assert!(
        tokio::time::timeout(5 * short.0, fixture.whole(get("/")))
            .await
            .is_err()
    );
    fixture.site.first_byte_timeout = short;
    assert_eq!(
        fixture.whole(get("/")).await.unwrap_err().kind,
        Fault::ConnectTimeout
    );
    let mut fixture = Fixture::over(Arc::new(BlackHole), &["http://origin.test"]);
    fixture.site.connect_timeout = short;
    assert_eq!(
        fixture.whole(get("/")).await.unwrap_err().kind,
        Fault::ConnectTimeout
    );
}

/// A network on which connecting never completes.
struct BlackHole;

#[async_trait]
impl Net for BlackHole {
    async fn listen(
        &self,
        _: std::net::SocketAddr,
    ) -> std::io::Result<Box<dyn runtime::net::Listener>> {
        pending().await
    }
    async fn connect(&self, _: &str) -> std::io::Result<runtime::net::BoxStream> {
        pending().await
    }
    async fn datagrams(
        &self,
        _: std::net::SocketAddr,
    ) -> std::io::Result<Arc<dyn runtime::net::Datagrams>> {
        pending().await
    }
    async fn resolve(&self, _: &str) -> std::io::Result<Vec<std::net::SocketAddr>> {
        pending().await
    }
}

#[tokio::test]
async fn origin_host_overrides_site_host() {
    let (origin, mut heads) = recording("HTTP/1.1 204 No Content\r\n\r\n").await;
    let mut fixture = Fixture::new(&[&origin.url()]);
    fixture.site.origin_host = Some("site.test".into());
    fixture.site.origins[0].host = Some("own.test:81".into());
    fixture.whole(get("/")).await.unwrap();
    let head = heads.recv().await.unwrap();
    assert!(head.contains("host: own.test:81\r\n"), "{head}");
}

#[tokio::test]
async fn a_slow_client_does_not_use_up_the_origins_time() {
    let origin = ScriptedServer::start(|_, mut stream| async move {
        read_head(&mut stream).await;
        let mut body = vec![0; 12];
        stream.read_exact(&mut body).await.unwrap();
        stream
            .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
            .await
            .unwrap();
    })
    .await;
    let mut fixture = Fixture::new(&[&origin.url()]);
    fixture.site.first_byte_timeout = Span(Duration::from_millis(300));
    let slow = trickle(vec!["ab", "cd"], Duration::from_millis(800));
    let response = fixture
        .send(Request::post("/").body(slow).unwrap())
        .await
        .unwrap();
    assert_eq!(response.status(), 204);
}

/// Returns a chunked body with a pause of `gap` before each part.
fn trickle(parts: Vec<&'static str>, gap: Duration) -> Body {
    let (tx, mut rx) = mpsc::channel(1);
    runtime::spawn(async move {
        for part in parts {
            tokio::time::sleep(gap).await;
            tx.send(Ok(Frame::data(Bytes::from(part)))).await.ok();
        }
    });
    StreamBody::new(futures_util::stream::poll_fn(move |cx| rx.poll_recv(cx))).boxed_unsync()
}

#[tokio::test]
async fn an_aborted_request_body_is_the_clients_fault() {
    let origin = ScriptedServer::start(|_, mut stream| async move {
        read_head(&mut stream).await;
        read_head(&mut stream).await;
    })
    .await;
    let broken = futures_util::stream::iter([
        Ok(Frame::data(Bytes::from("ab"))),
        Err("the client went away".into()),
    ]);
    let request = Request::post("/")
        .body(StreamBody::new(broken).boxed_unsync())
        .unwrap();
    let error = Fixture::new(&[&origin.url()])
        .whole(request)
        .await
        .unwrap_err();
    assert_eq!(error.kind, Fault::RequestBody, "{error}");
}

#[tokio::test]
async fn an_upgraded_connection_is_handed_over() {
    let origin = ScriptedServer::start(|_, mut stream| async move {
        let head = read_head(&mut stream).await;
        assert!(head.contains("upgrade: echo\r\n"), "{head}");
        let accept =
            b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";
        stream.write_all(accept).await.unwrap();
        let (mut from, mut to) = stream.split();
        tokio::io::copy(&mut from, &mut to).await.unwrap();
    })
    .await;
    let mut request = get("/");
    request
        .headers_mut()
        .insert("connection", "upgrade".try_into().unwrap());
    request
        .headers_mut()
        .insert("upgrade", "echo".try_into().unwrap());
    let response = Fixture::new(&[&origin.url()]).send(request).await.unwrap();
    assert_eq!(response.status(), 101);
    let mut tunnel = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    tunnel.write_all(b"ping").await.unwrap();
    let mut echo = [0; 4];
    tunnel.read_exact(&mut echo).await.unwrap();
    assert_eq!(&echo, b"ping");
}

/// Many visitors may share one address. Slow uploads by one of them must yield to the others.
#[tokio::test]
async fn requests_queued_by_their_client_limit_count_as_congestion() {
    let mut fixture = Fixture::new(&["http://origin.test"]);
    fixture.site.origin_concurrency = Some(4);
    let client = Some(IpAddr::from([192, 0, 2, 1]));
    let mut slots = Vec::new();
    for _ in 0..3 {
        slots.push(
            fixture
                .origins
                .acquire_slot(&fixture.site, client, None)
                .await
                .unwrap(),
        );
    }
    assert!(!fixture.origins.has_queued_requests("www"));
    let mut next = Box::pin(fixture.origins.acquire_slot(&fixture.site, client, None));
    assert!((&mut next).now_or_never().is_none());
    assert!(fixture.origins.has_queued_requests("www"));
}

#[tokio::test(start_paused = true)]
async fn timeout_while_a_new_edge_waits_for_a_connector_names_the_tunnel() {
    let mut fixture = Fixture::new(&["http://localhost:3000"]);
    fixture.site.connect_timeout = Span(Duration::from_secs(3));
    fixture.site.origins[0].tunnel = Some("home".to_owned());
    let secrets = [("home".to_owned(), TunnelSecret::generate())];
    fixture.origins.tunnels().set(&secrets.into());
    let error = fixture.whole(get("/")).await.unwrap_err();
    assert_eq!(error.kind, Fault::NoConnector);
    assert_eq!(error.detail, "the tunnel home is not connected");

    let site = &fixture.site;
    let client = [192, 0, 2, 1].into();
    let timeout = Duration::from_secs(3);
    let checking = (fixture.origins).send_to_service(
        site,
        &site.origins[0],
        Request::default(),
        client,
        timeout,
    );
    let error = checking.await.unwrap_err();
    assert!(
        matches!(error, CheckError::Failed(Fault::NoConnector, _)),
        "{error:?}"
    );
}
