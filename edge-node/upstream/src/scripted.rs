//! Scripted servers for tests, controlled byte by byte.

use std::{
    collections::HashMap,
    convert::Infallible,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use crypto::secret::ClusterSecret;
use http::{HeaderMap, Request, Response};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use membership::{node::NodeId, view::ClusterView};
use object::{key::Key, manifest::Manifest};
use purge::Position;
use runtime::{clock::Clock, forwarded::Scheme, net::SystemNet};
use tokio::{
    io::AsyncReadExt as _,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep},
};

use crate::{
    Upstream, UpstreamConfig,
    events::Events,
    shield::{
        protocol::{ShieldHead, ShieldRequest},
        route::{Level, ShieldTarget},
    },
};

pub(super) use std::future::pending;

/// Returns an upstream config for `me`: the real network and clock, a secret, and no saved state.
pub(super) fn config(
    me: NodeId,
    view: watch::Receiver<Arc<ClusterView>>,
    events: Arc<RecordedEvents>,
) -> UpstreamConfig {
    let secret = b"0123456789abcdef0123456789abcdef";
    UpstreamConfig {
        me,
        secret: Some(ClusterSecret::from_bytes(secret).unwrap()),
        net: Arc::new(SystemNet),
        links: None,
        clock: Clock::system(),
        distances: Default::default(),
        view,
        control_planes: vec![],
        sites_version: wire::CopyVersion::default(),
        data_dir: PathBuf::new(),
        reach: HashMap::new(),
        certificates: Arc::new(|_| None),
        link_window: u32::MAX,
        window_budget: 64 << 20,
        two_witnesses: false,
        shares_headers: true,
        events,
    }
}

/// Creates the upstream of `me` with the test config.
pub(super) fn upstream(
    me: NodeId,
    view: watch::Receiver<Arc<ClusterView>>,
    events: Arc<RecordedEvents>,
) -> Upstream {
    Upstream::new(config(me, view, events))
}

/// Builds a shield request for a whole object that the requesting edge does not have.
pub(super) fn shield_request(headers: &HeaderMap) -> ShieldRequest<'_> {
    ShieldRequest {
        key: Key(7),
        site: "www",
        host: "www.test",
        scheme: Scheme::Http,
        port: None,
        target: "/",
        slice: None,
        confirmed: None,
        headers,
        forwarded: None,
        is_repeatable: true,
        visitor: [192, 0, 2, 1].into(),
        etag: None,
        first_piece: 0,
        allows_swarm: false,
        purge_position: Position::default(),
    }
}

/// Returns the metadata that a shield forwards for an object of unknown length.
pub(super) fn shield_head() -> ShieldHead {
    ShieldHead {
        about: Manifest {
            status: 200,
            fields: vec![("etag".into(), b"\"a\"".to_vec())],
            selected_by: vec![],
            length: 0,
            pieces: vec![],
            fetched_by: "edge-1".parse().unwrap(),
            fetched_at: 1,
            as_of: Position::default(),
        },
        length: None,
        age_ms: 5,
        asked_for_you: true,
        failure: None,
        from: 0,
        author: None,
        own_headers: None,
    }
}

/// A server on loopback that runs a script per connection. Dropping it closes all of them.
pub(super) struct ScriptedServer {
    address: SocketAddr,
    connections: Arc<AtomicUsize>,
    accepting: JoinHandle<()>,
}

impl ScriptedServer {
    /// Runs `script` for each connection, with its number from 0.
    pub(super) async fn start<S, F>(script: S) -> Self
    where
        S: Fn(usize, TcpStream) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connections = Arc::new(AtomicUsize::new(0));
        let counter = connections.clone();
        let accepting = runtime::spawn(async move {
            let mut running = JoinSet::new();
            running.spawn(limit_jumps_of_a_paused_clock());
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                running.spawn(script(counter.fetch_add(1, Ordering::SeqCst), stream));
            }
        });
        Self {
            address,
            connections,
            accepting,
        }
    }

    /// Returns a base URL on which nothing listens.
    pub(super) async fn refusing() -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        format!("http://{}", listener.local_addr().unwrap())
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(super) fn address(&self) -> String {
        self.address.to_string()
    }

    /// Describes this server as a regional shield.
    pub(super) fn as_shield(&self, name: &str) -> ShieldTarget {
        ShieldTarget {
            id: name.parse().unwrap(),
            addr: self.address(),
            level: Level::Region,
        }
    }

    pub(super) fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }
}

impl Drop for ScriptedServer {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

/// A paused clock jumps to the next timer whenever the runtime waits, also for a socket. With this timer, each message over
/// loopback takes a millisecond, however busy the machine is.
async fn limit_jumps_of_a_paused_clock() {
    loop {
        sleep(Duration::from_millis(1)).await;
    }
}

/// Starts an HTTP/1.1 server on loopback that responds with `handler`.
pub(super) async fn serving<H, F>(handler: H) -> ScriptedServer
where
    H: Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    F: Future<Output = Response<Full<Bytes>>> + Send + 'static,
{
    ScriptedServer::start(move |_, stream| {
        let handler = handler.clone();
        async move {
            let response = service_fn(move |request| {
                let response = handler(request);
                async move { Ok::<_, Infallible>(response.await) }
            });
            // Some tests have clients that disconnect early.
            let _ = http1::Builder::new()
                .serve_connection(TokioIo::new(stream), response)
                .await;
        }
    })
    .await
}

/// A recorder of metric events.
#[derive(Default)]
pub(super) struct RecordedEvents(Mutex<Vec<String>>);

impl RecordedEvents {
    pub(super) fn all(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    pub(super) fn of(&self, what: &str) -> usize {
        self.all().iter().filter(|counted| *counted == what).count()
    }

    fn count(&self, what: String) {
        self.0.lock().unwrap().push(what);
    }
}

impl Events for RecordedEvents {
    fn origin_attempt(&self, site: &str) {
        self.count(format!("origin {site}"));
    }

    fn origin_bytes(&self, site: &str, _origin: &str, bytes: u64) {
        self.count(format!("{bytes} bytes for {site}"));
    }

    fn peer_result(&self, peer: &NodeId, result: &'static str) {
        self.count(format!("{peer} {result}"));
    }

    fn digest_false_hit(&self, peer: &NodeId) {
        self.count(format!("{peer} false hit"));
    }

    fn digest_pulled(&self, peer: &NodeId, result: &'static str) {
        self.count(format!("{peer} digest {result}"));
    }

    fn body_digest_mismatch(&self, from: &'static str) {
        self.count(format!("{from} contradicted"));
    }

    fn digest_distrusted(&self, peer: &NodeId, why: &'static str) {
        self.count(format!("{peer} distrusted {why}"));
    }

    fn first_source_chosen(&self, site: &str, first: &'static str) {
        self.count(format!("{site} {first} first"));
    }
}

/// Reads a header block; returns the partial data if the other end closes first.
pub(super) async fn read_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        match stream.read_u8().await {
            Ok(byte) => head.push(byte),
            Err(_) => break,
        }
    }
    String::from_utf8_lossy(&head).into_owned()
}

/// Waits until `holds` returns true, with a timeout long enough for a busy machine.
pub(super) async fn eventually(holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting for the condition"
        );
        sleep(Duration::from_millis(5)).await;
    }
}
