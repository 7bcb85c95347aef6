//! Config reloads and binary upgrades, which clients should not notice.

use std::{
    net::SocketAddr,
    os::{fd::OwnedFd, unix::net::UnixDatagram},
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use harness::{
    clients::client::{Client, digest},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Node, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use http::{Request, header};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UnixStream},
    task::JoinSet,
};

use crate::{alone, started, stored};

/// The number of objects that clients request. They have different lengths.
const PAGES: u64 = 24;

fn page(n: u64) -> Pattern {
    Pattern::new(n, n * n * 300)
}

/// The number of consecutive upgrades: 4, or the value of `UPGRADES`.
fn upgrades() -> usize {
    let wanted = std::env::var_os("UPGRADES").and_then(|text| text.into_string().ok());
    wanted.and_then(|text| text.parse().ok()).unwrap_or(4)
}

/// A keep-alive connection that sends sequential requests and never retries.
pub(crate) struct KeepAliveConnection {
    sender: SendRequest<Empty<Bytes>>,
}

impl KeepAliveConnection {
    pub(crate) async fn open(to: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(to).await.context("refused")?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self { sender })
    }

    /// The body, and whether the connection is to be closed.
    pub(crate) async fn get(&mut self, path: &str) -> Result<(Bytes, bool)> {
        let request = Request::get(path).header(header::HOST, HOST);
        let response = self
            .sender
            .send_request(request.body(Empty::new())?)
            .await?;
        let (head, body) = response.into_parts();
        ensure!(head.status == 200, "{}", head.status);
        let closes = head.headers.get(header::CONNECTION);
        let closes = closes.is_some_and(|value| value == "close");
        Ok((body.collect().await?.to_bytes(), closes))
    }
}

/// Requests pages until `stop` is set, on a keep-alive connection or on a new one each time.
async fn request_pages(
    to: SocketAddr,
    first: u64,
    keep_alive: bool,
    stop: Arc<AtomicBool>,
    request_count: Arc<AtomicU64>,
) -> Result<()> {
    let mut connection = KeepAliveConnection::open(to).await?;
    for n in first.. {
        let n = n % PAGES;
        let (body, closes) = connection
            .get(&format!("/{n}"))
            .await
            .with_context(|| format!("/{n}"))?;
        ensure!(body == page(n).bytes(), "/{n}: wrong bytes");
        request_count.fetch_add(1, Ordering::Relaxed);
        if stop.load(Ordering::Relaxed) {
            return Ok(());
        }
        if closes || !keep_alive {
            connection = KeepAliveConnection::open(to).await?;
        }
    }
    Ok(())
}

/// The test takes the place of an old process that hands a connection over.
#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_is_replaced_serves_a_connection_that_it_has_taken_over() {
    let (origin, mut cluster) = alone().await;
    origin.route("/", MockResponse::bytes("page"));
    let edge = &mut cluster.edges[0];
    let mut stream = UnixStream::connect(edge.data_dir.join("requests.sock"))
        .await
        .unwrap();
    let info = json!({"from": "127.0.0.1:1", "to": edge.http, "is_tls": false}).to_string();
    stream.write_u16(info.len() as u16).await.unwrap();
    stream.write_all(info.as_bytes()).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), b'+');

    let mut old = edge.upgrade().await.unwrap();
    let request = format!("GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("page"), "{response}");
    drop(stream);
    assert!(old.wait().await.unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_upgrades_cause_no_client_errors() {
    let (origin, mut cluster) = alone().await;
    for n in 0..PAGES {
        // Some are uncacheable, so they are fetched every time.
        let response = MockResponse::pattern(&page(n));
        let response = if n % 6 == 5 {
            response
        } else {
            response.max_age(600)
        };
        origin.route(&format!("/{n}"), response);
    }
    let large = Pattern::new(1, 64 << 20);
    origin.route("/large", MockResponse::pattern(&large).max_age(600));
    let edge = &mut cluster.edges[0];
    let stop = Arc::new(AtomicBool::new(false));
    let request_count = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();
    for n in 0..8 {
        clients.spawn(request_pages(
            edge.http,
            n * 3,
            n % 4 != 0,
            stop.clone(),
            request_count.clone(),
        ));
    }
    let url = edge.url("/large");
    let (head, mut slow) = Client::new()
        .begin_get(&url, &[("host", HOST)])
        .await
        .unwrap();
    let mut hasher = blake3::Hasher::new();

    let mut old = Vec::new();
    for number in 0..upgrades() {
        let before = request_count.load(Ordering::Relaxed);
        old.push(edge.upgrade().await.unwrap());
        // The slow client reads a little.
        let taken = slow.frame().await.unwrap().unwrap().into_data().unwrap();
        hasher.update(&taken);
        eventually("requests keep succeeding", async || {
            ensure!(request_count.load(Ordering::Relaxed) >= before + 100);
            Ok(())
        })
        .await
        .unwrap_or_else(|error| panic!("upgrade {number}: {error}"));
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(client) = clients.join_next().await {
        client.unwrap().unwrap();
    }
    println!(
        "{} requests over {} upgrades",
        request_count.load(Ordering::Relaxed),
        old.len()
    );

    let first = old.remove(0);
    assert!(first.log().matching("all transfers finished").is_empty());
    for mut process in old {
        assert!(process.wait().await.unwrap().success());
    }
    let rest = digest(head, slow).await.unwrap();
    assert_eq!(rest.status, 200);
    // The start was hashed above, so compare the rest with the pattern from that offset.
    let taken = large.length() - rest.bytes;
    assert_eq!(rest.hash, large.hash_of(taken, large.length()));
    assert_eq!(hasher.finalize(), large.hash_of(0, taken));
    let mut first = first;
    assert!(first.wait().await.unwrap().success());
    assert!(edge.get("/0").await.unwrap().cache_status().hit);
}

/// The old process gets no more updates. Clients that are still connected to it must not see stale content.
#[tokio::test(flavor = "multi_thread")]
async fn a_keep_alive_connection_gets_current_content_after_an_upgrade() {
    let (origin, mut cluster) = alone().await;
    let edge = &mut cluster.edges[0];
    origin.route("/page", MockResponse::bytes("before").max_age(600));
    stored(edge, "/page").await;
    let mut connection = KeepAliveConnection::open(edge.http).await.unwrap();
    assert_eq!(
        connection.get("/page").await.unwrap(),
        (Bytes::from("before"), false)
    );
    let mut old = edge.upgrade().await.unwrap();
    origin.route("/page", MockResponse::bytes("after").max_age(600));
    let url = edge.url("/page");
    let changed = Client::new()
        .send(http::Method::POST, &url, &[("host", HOST)], "x".into())
        .await;
    assert_eq!(changed.unwrap().status, 200);
    assert_eq!(
        connection.get("/page").await.unwrap(),
        (Bytes::from("after"), true)
    );
    // The old process has no connections left, so it exits.
    assert!(old.wait().await.unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgraded_node_stays_in_the_cluster() {
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("page").max_age(600));
    let mut cluster = started(Plan::new(3, &origin.url())).await;
    cluster.settled().await.unwrap();
    stored(&cluster.edges[0], "/page").await;
    let mut old = Vec::new();
    for _ in 0..3 {
        old.push(cluster.edges[0].upgrade().await.unwrap());
        cluster.settled().await.unwrap();
    }
    for mut process in old {
        assert!(process.wait().await.unwrap().success());
    }
    // Peers still find its cached objects.
    crate::heard_of(&cluster.edges[1], "edge-1", 1)
        .await
        .unwrap();
    let before = origin.requests();
    assert_eq!(cluster.edges[1].get("/page").await.unwrap().text(), "page");
    assert_eq!(origin.requests(), before);
    for other in cluster.nodes().filter(|node| node.id != "edge-1") {
        assert_eq!(
            other.log().matching("node stopped responding"),
            Vec::<String>::new(),
            "{}",
            other.id
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_process_that_fails_changes_nothing() {
    let (origin, mut cluster) = alone().await;
    let edge = &mut cluster.edges[0];
    origin.route("/page", MockResponse::bytes("page").max_age(600));
    stored(edge, "/page").await;

    let good = edge.read_config().unwrap();
    edge.configure("cache", "disk", "1KiB").unwrap();
    let error = format!("{:#}", edge.upgrade().await.err().unwrap());
    assert!(error.contains("cache.disk"), "{error}");
    edge.write_config(&good).unwrap();
    assert!(edge.get("/page").await.unwrap().cache_status().hit);

    // A new process that fails only after it has taken over the data directory.
    let version = edge.data_dir.join("VERSION");
    let known = std::fs::read(&version).unwrap();
    std::fs::write(&version, "99").unwrap();
    let error = format!("{:#}", edge.upgrade().await.err().unwrap());
    assert!(error.contains("99"), "{error}");
    std::fs::write(&version, known).unwrap();
    eventually("the old process serves hits again", async || {
        let response = edge.get("/page").await?;
        ensure!(response.cache_status().hit, "{:?}", response.cache_status());
        Ok(())
    })
    .await
    .unwrap();
    edge.log()
        .wait_for("resuming service in this one")
        .await
        .unwrap();
    // A later upgrade still works.
    let mut old = edge.upgrade().await.unwrap();
    assert!(edge.get("/page").await.unwrap().cache_status().hit);
    assert!(old.wait().await.unwrap().success());
}

/// Upgrades `edge` by SIGUSR2. Returns the new process, and a download that keeps the old one alive.
async fn upgraded_by_signal(
    origin: &Origin,
    edge: &mut Node,
) -> (rustix::process::Pid, impl Sized + use<>) {
    origin.route("/page", MockResponse::bytes("page").max_age(600));
    stored(edge, "/page").await;
    // A client that stops reading keeps the first process alive.
    let large = MockResponse::pattern(&Pattern::new(1, 64 << 20));
    origin.route("/large", large.max_age(600));
    let headers = [("host", HOST)];
    let slow = Client::new().begin_get(&edge.url("/large"), &headers).await;
    edge.process().signal_upgrade();
    let log = edge.log();
    log.wait_for("new process has taken over").await.unwrap();
    assert!(edge.get("/page").await.unwrap().cache_status().hit);
    let mut started = log.wait_for("started a new process").await.unwrap();
    let started = started.remove(0);
    let id = started.split("process=").nth(1).unwrap().trim();
    let id = id.split(|c: char| !c.is_ascii_digit()).next().unwrap();
    let id = rustix::process::Pid::from_raw(id.parse().unwrap()).unwrap();
    (id, slow)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_process_exits_if_the_new_one_crashes() {
    let (origin, mut cluster) = alone().await;
    let edge = &mut cluster.edges[0];
    let (id, _slow) = upgraded_by_signal(&origin, edge).await;
    rustix::process::kill_process(id, rustix::process::Signal::KILL).unwrap();
    assert_eq!(edge.process().wait().await.unwrap().code(), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn sigusr2_starts_a_new_process() {
    let (origin, mut cluster) = alone().await;
    let edge = &mut cluster.edges[0];
    let (id, slow) = upgraded_by_signal(&origin, edge).await;
    let log = edge.log();
    rustix::process::kill_process(id, rustix::process::Signal::TERM).unwrap();
    eventually("the listener is closed", async || {
        ensure!(TcpStream::connect(edge.http).await.is_err());
        Ok(())
    })
    .await
    .unwrap();
    assert!(log.matching("all transfers finished").is_empty());
    drop(slow);
    assert!(edge.process().wait().await.unwrap().success());
}

/// Makes a node reload its configuration, and waits for the result.
pub(crate) async fn reload(edge: &mut Node) {
    let log = edge.log();
    let read = |word: &str| log.matching(word).len();
    let done = || read("configuration reloaded") + read("reload failed");
    let before = done();
    edge.process().signal_reload();
    eventually("the reload has finished", async || {
        ensure!(done() > before);
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_reloads_the_configuration() {
    let (origin, mut cluster) = alone().await;
    origin.route("/secret/page", MockResponse::bytes("page").max_age(600));
    let edge = &mut cluster.edges[0];
    assert_eq!(edge.get("/secret/page").await.unwrap().status, 200);

    let good = edge.read_config().unwrap();
    let mut config = good.clone();
    let site = config["site"].as_array_mut().unwrap()[0]
        .as_table_mut()
        .unwrap();
    let rule: toml::Table = "action = \"deny\"\npaths = [\"/secret/\"]".parse().unwrap();
    site.insert("access".into(), vec![toml::Value::from(rule)].into());
    harness::nodes::cluster::set(&mut config, "cache", "memory", "65MiB");
    edge.write_config(&config).unwrap();
    reload(edge).await;
    assert_eq!(edge.get("/secret/page").await.unwrap().status, 403);
    let named = edge.log().wait_for("needs a restart").await.unwrap();
    assert!(
        named.len() == 1 && named[0].contains("cache.memory"),
        "{named:?}"
    );

    for bad in ["this is no TOML", "[limits]\nhead = \"1KiB\""] {
        std::fs::write(&edge.config, bad).unwrap();
        reload(edge).await;
        assert_eq!(edge.get("/secret/page").await.unwrap().status, 403);
    }
    let refused = edge.log().matching("reload failed");
    assert!(
        refused.len() == 2 && refused[1].contains("limits.head"),
        "{refused:?}"
    );
    // `RUST_LOG=edge_node=info` selects by the module that logs.
    assert!(refused[1].contains("edge_node::"), "{refused:?}");
    edge.write_config(&good).unwrap();
    reload(edge).await;
    assert_eq!(edge.get("/secret/page").await.unwrap().status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_reports_a_reload_only_if_it_took_effect() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = started(Plan::new(1, &origin.url())).await;
    let control = cluster.control();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    control.configure("listen", "steer", address).unwrap();
    reload(control).await;
    let reloaded = control.log().matching("configuration reloaded");
    assert!(reloaded.is_empty(), "{reloaded:?}");
    control.wait_for_edges(1).await.unwrap();
}

/// Rotates the cluster secret as the manual describes, using only signals. Nodes can communicate at every step, and at
/// the end none accepts the old secret.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_secret_is_applied_without_a_restart() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = started(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let old = std::fs::read_to_string(&cluster.secret).unwrap();
    let new = "a secret that nobody has guessed yet\n";
    for lines in [[&old, new].concat(), [new, &old].concat(), new.to_owned()] {
        std::fs::write(&cluster.secret, lines).unwrap();
        reload(cluster.control()).await;
        for edge in &mut cluster.edges {
            reload(edge).await;
        }
        // A datagram from before this step must not wait in the socket until its secret is gone.
        gossip_is_read(cluster.control()).await;
    }
    for edge in &cluster.edges {
        let restarts = edge.log().matching("needs a restart");
        assert!(restarts.is_empty(), "{restarts:?}");
    }
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let [first, second] = &cluster.edges[..] else {
        unreachable!()
    };
    assert_eq!(first.get("/a").await.unwrap().status, 200);
    crate::heard_of(second, &first.id, 1).await.unwrap();
    assert_eq!(second.get("/a").await.unwrap().status, 200);
    assert_eq!(origin.received("/a").len(), 1);
    let refused = cluster.control().log().matching("another secret");
    assert!(refused.is_empty(), "{refused:?}");
}

/// Waits until no datagram is queued in the node's gossip socket.
async fn gossip_is_read(node: &Node) {
    let port = format!(":{:04X}", node.gossip.unwrap().port());
    eventually("the gossip socket is empty", async || {
        let sockets = std::fs::read_to_string("/proc/net/udp")?;
        let mut rows = sockets
            .lines()
            .map(|line| Vec::from_iter(line.split_whitespace()));
        ensure!(rows.any(|row| row[1].ends_with(&port) && row[4].ends_with(":00000000")));
        Ok(())
    })
    .await
    .unwrap();
}

/// Starts a program as systemd does: with listening sockets from descriptor 3 on, and a notification socket.
fn activate(
    program: &std::path::Path,
    arguments: &[&str],
    sockets: [OwnedFd; 2],
    names: &str,
    notify: &std::path::Path,
) -> tokio::process::Child {
    let [first, second] = sockets;
    let script = "LISTEN_PID=$$ LISTEN_FDS=2 exec \"$0\" \"$@\" 3<&0 4<&1 </dev/null >/dev/null";
    tokio::process::Command::new("/bin/sh")
        .args(["-c", script])
        .arg(program)
        .args(arguments)
        .env("LISTEN_FDNAMES", names)
        .env("NOTIFY_SOCKET", notify)
        .stdin(Stdio::from(first))
        .stdout(Stdio::from(second))
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn systemd_socket_activation_and_notifications_work() {
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("page").max_age(600));
    let cluster = Plan::standalone(&origin.url()).prepare().await.unwrap();
    let edge = &cluster.edges[0];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let notify = UnixDatagram::bind(&path).unwrap();
    notify
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    let wait_for_notification = |word: &str| {
        let mut bytes = [0; 512];
        loop {
            let length = notify.recv(&mut bytes).unwrap();
            let text = String::from_utf8_lossy(&bytes[..length]).into_owned();
            if text.contains(word) {
                return text;
            }
        }
    };
    // The HTTP socket is not at the configured address. No connection is refused before the program runs.
    let http = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let admin = std::net::TcpListener::bind(edge.admin).unwrap();
    let address = http.local_addr().unwrap();
    let early =
        tokio::spawn(async move { KeepAliveConnection::open(address).await?.get("/page").await });
    let config = edge.config.to_string_lossy();
    let arguments = ["--config", &config];
    let sockets = [http.into(), admin.into()];
    let mut child = activate(&edge.binary, &arguments, sockets, "http:admin", &path);
    let ready = wait_for_notification("READY=1");
    assert!(
        ready.contains(&format!("MAINPID={}", child.id().unwrap())),
        "{ready}"
    );
    assert_eq!(early.await.unwrap().unwrap().0, "page");
    let id = rustix::process::Pid::from_raw(child.id().unwrap().cast_signed()).unwrap();
    let signal = |signal| rustix::process::kill_process(id, signal).unwrap();
    signal(rustix::process::Signal::HUP);
    wait_for_notification("RELOADING=1");
    wait_for_notification("READY=1");
    signal(rustix::process::Signal::TERM);
    wait_for_notification("STOPPING=1");
    assert!(child.wait().await.unwrap().success());
}
