//! TLS between clients and one or several edges.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use harness::{
    clients::wire::WireOrigin,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, HOST, Plan},
        process::{eventually, free_port, run},
    },
    pattern::Pattern,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::{Child, Command},
    time::timeout,
};
use toml::{Table, Value};

use crate::installed;

const OTHER: &str = "www.site.test";
const LARGE: u64 = 20 << 20;
const SMALL: u64 = 1 << 10;
/// Response timeout. It is generous because the machine may be busy; no assertion depends on it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Edges with TLS, with one certificate for [`HOST`] and one for [`OTHER`].
struct TlsEdges {
    cluster: Cluster,
    ports: Vec<u16>,
    openssl: PathBuf,
    roots: String,
    dir: tempfile::TempDir,
}

impl TlsEdges {
    /// Starts `edges` edges in front of `origin`, listening on `at`; a single edge runs standalone.
    async fn start(origin: &str, edges: usize, at: &str) -> Self {
        let openssl = installed("openssl");
        let dir = tempfile::tempdir().unwrap();
        let mut roots = String::new();
        let mut tables = Vec::new();
        for name in [HOST, OTHER] {
            let file = |end| {
                dir.path()
                    .join(format!("{name}.{end}"))
                    .display()
                    .to_string()
            };
            let chain = file("pem");
            let key = file("key");
            let make = format!(
                "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN={name} \
                 -addext subjectAltName=DNS:{name} -keyout {key} -out {chain}"
            );
            let args: Vec<_> = make.split(' ').collect();
            let (status, output) = run(&openssl, &args, &[]).await.unwrap();
            assert!(status.success(), "{output}");
            roots += &std::fs::read_to_string(&chain).unwrap();
            let files = [("cert", chain), ("key", key)];
            let table: Table = files
                .map(|(name, file)| (name.to_owned(), file.into()))
                .into_iter()
                .collect();
            tables.push(Value::Table(table));
        }
        let roots_file = dir.path().join("roots.pem").display().to_string();
        std::fs::write(&roots_file, roots).unwrap();

        let mut plan = match edges {
            1 => Plan::standalone(origin),
            _ => Plan::new(edges, origin),
        };
        plan.edge_settings
            .insert("certificate".into(), Value::Array(tables));
        let mut cluster = plan.prepare().await.unwrap();
        if let Some(control) = &mut cluster.control {
            control.start().await.unwrap();
        }
        let mut ports = Vec::new();
        for edge in &mut cluster.edges {
            let port = free_port();
            edge.configure("listen", "https", format!("{at}:{port}"))
                .unwrap();
            edge.start().await.unwrap();
            ports.push(port);
        }
        Self {
            cluster,
            ports,
            openssl,
            roots: roots_file,
            dir,
        }
    }

    fn url(&self, host: &str, path: &str) -> String {
        format!("https://{host}:{}{path}", self.ports[0])
    }

    /// Runs `curl` with these arguments. Returns whether it succeeded, and its output.
    async fn curl(&self, curl: &Path, words: &[&str]) -> (bool, String) {
        let [host, other, unknown] =
            [HOST, OTHER, "unknown.test"].map(|name| format!("{name}:{}:127.0.0.1", self.ports[0]));
        let mut args = vec!["-sS", "--cacert", &self.roots];
        for name in [&host, &other, &unknown] {
            args.extend(["--resolve", name]);
        }
        args.extend(words);
        let (status, output) = run(curl, &args, &[]).await.unwrap();
        (status.success(), output)
    }

    /// Connects to an edge with `openssl s_client`.
    fn connect(&self, edge: usize, words: &[&str]) -> OpensslClient {
        let mut child = Command::new(&self.openssl)
            .args([
                "s_client",
                "-connect",
                &format!("127.0.0.1:{}", self.ports[edge]),
            ])
            .args([
                "-servername",
                HOST,
                "-CAfile",
                &self.roots,
                "-verify_return_error",
            ])
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let input = child.stdin.take().unwrap();
        let output = child.stdout.take().unwrap();
        OpensslClient {
            input,
            output,
            received: Vec::new(),
            _child: child,
        }
    }
}

/// An `openssl s_client` process: its input goes to the edge, and its output is collected.
struct OpensslClient {
    input: tokio::process::ChildStdin,
    output: tokio::process::ChildStdout,
    received: Vec<u8>,
    _child: Child,
}

impl OpensslClient {
    async fn send(&mut self, text: &str) {
        self.input.write_all(text.as_bytes()).await.unwrap();
        self.input.flush().await.unwrap();
    }

    /// Reads until the output so far is `enough`, and returns it.
    async fn read_until(&mut self, enough: impl Fn(&str) -> bool) -> Result<String> {
        loop {
            let received = String::from_utf8_lossy(&self.received).into_owned();
            if enough(&received) {
                return Ok(received);
            }
            let read = timeout(RESPONSE_TIMEOUT, self.output.read_buf(&mut self.received)).await;
            ensure!(
                read.context("read timed out")?? != 0,
                "closed after {received}"
            );
        }
    }
}

async fn origin() -> Origin {
    let origin = Origin::start().await.unwrap();
    for (path, length) in [("/large", LARGE), ("/small", SMALL)] {
        let response = MockResponse::pattern(&Pattern::new(length, length));
        origin.route(path, response.max_age(3_600));
    }
    origin
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl and openssl")]
async fn curl_works_with_every_http_and_tls_version() {
    let origin = origin().await;
    let curl = installed("curl");
    let edge = TlsEdges::start(&origin.url(), 1, "127.0.0.1").await;

    let whole = Pattern::new(LARGE, LARGE).hash();
    for (http, version) in [("--http1.1", "1.1"), ("--http2", "2")] {
        for tls in [&["--tls-max", "1.2"][..], &["--tlsv1.3"]] {
            for host in [HOST, OTHER] {
                let url = edge.url(host, "/large");
                let file = edge.dir.path().join("body");
                let file = file.to_str().unwrap();
                let words = [
                    &[
                        http,
                        "-o",
                        file,
                        "-w",
                        "%{http_version} %{response_code}",
                        &url,
                    ],
                    tls,
                ];
                let (succeeded, output) = edge.curl(&curl, &words.concat()).await;
                assert!(
                    succeeded && output == format!("{version} 200"),
                    "{http} {tls:?}: {output}"
                );
                assert_eq!(blake3::hash(&std::fs::read(file).unwrap()), whole);
            }
        }
    }
    let handshakes = edge.cluster.edges[0].metric("edge_tls_handshakes_total", &["result=\"ok\""]);
    assert!(handshakes.await.unwrap() >= 8.0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl and openssl")]
async fn unknown_names_and_protocol_mismatches_are_reported() {
    let origin = origin().await;
    let curl = installed("curl");
    let edge = TlsEdges::start(&origin.url(), 1, "127.0.0.1").await;

    let logged = async |text: &str| {
        eventually(text, async || {
            let log = edge.cluster.edges[0].log();
            ensure!(log.matching(text).len() == 1);
            Ok(())
        })
        .await
        .unwrap();
    };
    let url = edge.url("unknown.test", "/small");
    for _ in 0..2 {
        let (succeeded, output) = edge.curl(&curl, &[&url]).await;
        assert!(
            !succeeded && output.contains("unrecognized name"),
            "{output}"
        );
    }
    logged("unknown.test").await;

    let url = edge.url(HOST, "/small?a");
    let (_, output) = edge
        .curl(&curl, &["-i", &url.replace("https:", "http:")])
        .await;
    assert!(
        output.starts_with("HTTP/1.1 400 ") && output.contains(&url),
        "{output}"
    );

    let http = edge.cluster.edges[0].http.port();
    let resolve = format!("{HOST}:{http}:127.0.0.1");
    for _ in 0..2 {
        let url = format!("https://{HOST}:{http}/small");
        let (succeeded, output) = edge.curl(&curl, &["--resolve", &resolve, &url]).await;
        assert!(!succeeded && output.contains("(35)"), "{output}");
    }
    logged("TLS handshake on the plain HTTP port").await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs openssl")]
async fn a_session_is_resumed_at_another_edge() {
    let origin = origin().await;
    let edges = TlsEdges::start(&origin.url(), 2, "127.0.0.1").await;
    for version in ["-tls1_2", "-tls1_3"] {
        let file = edges.dir.path().join(version);
        let file = file.to_str().unwrap();
        let get = format!("GET /small HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n");
        let is_whole =
            |received: &str| received.contains("HTTP/1.1 200 ") && received.contains("closed");
        for (edge, ticket, kind) in [(0, "-sess_out", "New, TLS"), (1, "-sess_in", "Reused, TLS")] {
            let mut client = edges.connect(edge, &[version, "-ign_eof", ticket, file]);
            client.send(&get).await;
            let received = client.read_until(is_whole).await.unwrap();
            assert!(received.contains(kind), "{version}: {received}");
        }
    }
    let resumed = ["result=\"ok\"", "resumed=\"yes\""];
    let resumed = edges.cluster.edges[1].metric("edge_tls_handshakes_total", &resumed);
    assert!(resumed.await.unwrap() >= 2.0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs h2load and openssl")]
async fn many_requests_share_a_connection() {
    let origin = origin().await;
    let edge = TlsEdges::start(&origin.url(), 1, "127.0.0.1").await;
    let get = format!("GET /small HTTP/1.1\r\nHost: {HOST}\r\n\r\n");
    let mut client = edge.connect(0, &["-quiet"]);
    let responses = |received: &str| received.matches("HTTP/1.1 200 ").count();
    for sent in 1..=20 {
        client.send(&get).await;
        client
            .read_until(|received| responses(received) == sent)
            .await
            .unwrap();
    }
    // Pipelined requests.
    client.send(&get.repeat(50)).await;
    client
        .read_until(|received| responses(received) == 70)
        .await
        .unwrap();

    let h2load = installed("h2load");
    let url = format!("https://127.0.0.1:{}/small", edge.ports[0]);
    let host = format!(":authority: {HOST}");
    let words = ["-n2000", "-c4", "-m16", "-H", &host, &url];
    let (status, output) = run(&h2load, &words, &[]).await.unwrap();
    assert!(
        status.success() && output.contains("2000 succeeded, 0 failed"),
        "{output}"
    );
    assert!(output.contains("Application protocol: h2"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs openssl")]
async fn a_websocket_works_over_tls() {
    let origin = WireOrigin::start().await.unwrap();
    let edge = TlsEdges::start(&origin.url(), 1, "127.0.0.1").await;
    let mut client = edge.connect(0, &["-quiet"]);
    let upgrade = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Key: a\r\n";
    client
        .send(&format!(
            "GET /chat HTTP/1.1\r\nHost: {HOST}\r\n{upgrade}\r\n"
        ))
        .await;
    let mut server = origin.accept().await.unwrap();
    server.head().await.unwrap();
    let output =
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n";
    server.send(output).await.unwrap();
    client
        .read_until(|received| received.contains("HTTP/1.1 101 "))
        .await
        .unwrap();
    for word in ["one", "two"] {
        client.send(word).await;
        assert_eq!(server.exactly(3).await.unwrap(), word);
        server.send(format!("<{word}>")).await.unwrap();
        let response = format!("<{word}>");
        client
            .read_until(|received| received.ends_with(&response))
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl and openssl")]
async fn ipv4_and_ipv6_reach_a_listener_on_all_addresses() {
    let origin = origin().await;
    let curl = installed("curl");
    // An empty address means all addresses.
    let edge = TlsEdges::start(&origin.url(), 1, "").await;
    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    for address in ["127.0.0.1", "[::1]"]
        .into_iter()
        .take(1 + usize::from(has_ipv6))
    {
        let to = format!("::{address}:{}", edge.ports[0]);
        let words = ["--connect-to", &to, "-o", "/dev/null", "-w", "%{remote_ip}"];
        let url = edge.url(HOST, "/small");
        let (succeeded, output) = edge.curl(&curl, &[&words[..], &[&url]].concat()).await;
        assert!(
            succeeded && address.contains(&output),
            "{address}: {output}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs openssl")]
async fn a_client_that_chose_http2_gets_no_http1_response() {
    let origin = Origin::start().await.unwrap();
    let edges = TlsEdges::start(&origin.url(), 1, "127.0.0.1").await;
    for (protocol, is_answered) in [("http/1.1", true), ("h2", false)] {
        let mut client = edges.connect(0, &["-quiet", "-alpn", protocol]);
        client.send("INVALID CONNECTION PREFACE\r\n\r\n").await;
        let mut received = String::new();
        let reading = client.output.read_to_string(&mut received);
        timeout(RESPONSE_TIMEOUT, reading).await.unwrap().unwrap();
        assert_eq!(
            received.starts_with("HTTP/1.1 400"),
            is_answered,
            "{protocol}: {received}"
        );
    }
}
