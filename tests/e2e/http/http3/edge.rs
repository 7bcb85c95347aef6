//! An edge with HTTP/3, tested with real clients.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use certificate::authority::Authority;
use harness::{
    clients::http3::Http3,
    doubles::origin::{MockResponse, Origin},
    external::browser::headless,
    nodes::{
        cluster::{Cluster, HOST, Plan},
        process::{Process, eventually, free_port, run},
    },
    pattern::Pattern,
};
use http::{Request, StatusCode};
use runtime::clock::Clock;
use tokio::time::timeout;
use toml::{Table, Value};

use crate::{installed, text};

/// An edge with a certificate for [`HOST`] and an origin behind it.
pub(crate) struct Http3Edge {
    pub(crate) origin: Origin,
    pub(crate) cluster: Cluster,
    /// The port for both HTTPS and HTTP/3.
    pub(crate) port: u16,
    root: String,
    dir: tempfile::TempDir,
}

impl Http3Edge {
    pub(crate) async fn start() -> Self {
        Self::with(|_| {}).await
    }

    /// Like [`Self::start`], with `change` applied to the plan.
    pub(crate) async fn with(change: impl FnOnce(&mut Plan)) -> Self {
        let now = Clock::system().now();
        let authority = Authority::generate("test", now);
        let certificate = authority.issue(&[HOST.to_owned()], now).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::write(&path, text).unwrap();
            path.display().to_string()
        };
        file("root.pem", authority.root());
        let files = [
            ("cert", file("chain.pem", certificate.chain())),
            ("key", file("key.pem", certificate.key())),
        ];
        let files = files.map(|(name, file)| (name.to_owned(), file.into()));
        let certificates = Value::Array(vec![Value::Table(Table::from_iter(files))]);
        let origin = Origin::start().await.unwrap();
        let mut plan = Plan::standalone(&origin.url());
        plan.edge_settings
            .insert("certificate".into(), certificates);
        change(&mut plan);
        let mut cluster = plan.prepare().await.unwrap();
        let port = free_port();
        let edge = &cluster.edges[0];
        edge.configure("listen", "https", format!("127.0.0.1:{port}"))
            .unwrap();
        edge.configure("listen", "http3", true).unwrap();
        cluster.start().await.unwrap();
        Self {
            origin,
            cluster,
            port,
            root: authority.root().to_owned(),
            dir,
        }
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("https://{HOST}:{}{path}", self.port)
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) async fn client(&self) -> Http3 {
        let at = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
        Http3::connect(at, HOST, &self.root).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cache_serves_http3_like_other_protocols() {
    let fixture = Http3Edge::start().await;
    let body = Pattern::new(1, 3 << 20);
    let stored = MockResponse::pattern(&body).max_age(3_600);
    fixture
        .origin
        .route("/large", stored.header("etag", "\"v1\""));
    let client = fixture.client().await;
    let url = fixture.url("/large");
    for expected in ["fwd=uri-miss", "hit"] {
        let response = eventually("the object is cached", async || {
            let response = client.get(&url).await?;
            let status = response.head.headers()["cache-status"].to_str()?.to_owned();
            ensure!(status.contains(expected), "{status}");
            Ok(response)
        });
        let response = response.await.unwrap();
        assert!(response.body == body.bytes());
        assert!(
            response.head.headers()["via"]
                .to_str()
                .unwrap()
                .contains("1.1 ")
        );
        assert!(!response.head.headers().contains_key("alt-svc"));
    }
    for (method, name, value, status, length) in [
        ("HEAD", "accept", "*/*", StatusCode::OK, 0),
        (
            "GET",
            "range",
            "bytes=10-19",
            StatusCode::PARTIAL_CONTENT,
            10,
        ),
        (
            "GET",
            "if-none-match",
            "\"v1\"",
            StatusCode::NOT_MODIFIED,
            0,
        ),
    ] {
        let request = Request::builder().method(method).uri(&url);
        let request = request.header(name, value).body(Bytes::new()).unwrap();
        let response = client.send(request).await.unwrap();
        assert_eq!(response.head.status(), status, "{method} {name}");
        assert_eq!(response.body.len(), length, "{method} {name}");
    }
    fixture
        .origin
        .route("/upload", MockResponse::bytes("thanks"));
    let upload = Pattern::new(2, 5 << 20);
    let request = Request::put(fixture.url("/upload")).body(upload.bytes());
    let response = client.send(request.unwrap()).await.unwrap();
    assert_eq!(response.body, "thanks");
    let seen = &fixture.origin.received("/upload")[0];
    assert_eq!(
        (seen.method.as_str(), seen.body_hash),
        ("PUT", upload.hash())
    );
    assert!(seen.header("via").unwrap().starts_with("3 "));
}

/// A client that cancels all its requests is disconnected; other clients are unaffected.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_resets_too_many_requests_is_stopped() {
    let fixture = Http3Edge::start().await;
    fixture
        .origin
        .route("/", MockResponse::bytes("hello").max_age(3_600));
    let flood = fixture.client().await;
    let other = fixture.client().await;
    let resetting = async {
        while let Ok((mut sending, mut receiving)) = flood.connection().open_bi().await {
            // The write fails once the edge has closed the connection.
            let _ = sending.write_all(&[1]).await;
            let _ = (sending.reset(0_u8.into()), receiving.stop(0_u8.into()));
        }
    };
    let stopped = timeout(Duration::from_secs(60), resetting).await;
    assert!(stopped.is_ok(), "the edge does not limit resets");
    let edge = &fixture.cluster.edges[0];
    eventually("the flood is counted", async || {
        let count = edge.metric("edge_flood_total", &["h2-resets"]).await?;
        ensure!((count - 1.0).abs() < 0.5, "{count}");
        Ok(())
    })
    .await
    .unwrap();
    let response = other.get(&fixture.url("/")).await.unwrap();
    assert_eq!(response.body, "hello");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn only_tls_responses_over_tcp_advertise_http3() {
    let fixture = Http3Edge::start().await;
    fixture
        .origin
        .route("/", MockResponse::bytes("hello").max_age(3_600));
    let curl = installed("curl");
    let alt_svc = format!("alt-svc: h3=\":{}\"; ma=3600", fixture.port);
    let root = fixture.file("root.pem");
    let resolve = format!("{HOST}:{}:127.0.0.1", fixture.port);
    let host = format!("Host: {HOST}");
    let plain = fixture.cluster.edges[0].url("/");
    for version in ["--http1.1", "--http2"] {
        // A miss, then hits; the range request goes to either the origin or the cache.
        for range in [&[][..], &[], &[], &["-r", "0-1"]] {
            let url = fixture.url("/");
            let secure = [
                "-sSi",
                version,
                "--cacert",
                text(&root),
                "--resolve",
                &resolve,
                &url,
            ];
            let (_, output) = run(&curl, &[&secure, range].concat(), &[]).await.unwrap();
            assert_eq!(output.matches(&alt_svc).count(), 1, "{output}");
            let (_, output) = run(&curl, &["-sSi", "-H", &host, &plain], &[])
                .await
                .unwrap();
            assert!(!output.contains("alt-svc"), "{output}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs aioquic")]
async fn aioquic_gets_and_sends_every_byte() {
    let python = std::env::var_os("TESTS_PYTHON").unwrap_or_else(|| "/usr/bin/python3".into());
    let python = Path::new(&python);
    let has_it = run(python, &["-c", "import aioquic"], &[]).await;
    assert!(
        has_it.is_ok_and(|(status, _)| status.success()),
        "this test needs aioquic, which {} lacks; set TESTS_PYTHON",
        python.display()
    );
    let fixture = Http3Edge::start().await;
    let mut requests = Vec::new();
    let mut bodies = Vec::new();
    for n in 0..60_u64 {
        let body = Pattern::new(n, if n == 0 { 8 << 20 } else { n * 1_000 });
        let path = format!("/{n}");
        let file = fixture.file(&n.to_string());
        fixture
            .origin
            .route(&path, MockResponse::pattern(&body).max_age(60));
        requests.push(format!("{path}={}", file.display()));
        bodies.push((file, body));
    }
    fixture
        .origin
        .route("/upload", MockResponse::bytes("thanks"));
    let upload = Pattern::new(99, 2 << 20);
    fs::write(fixture.file("upload"), upload.bytes()).unwrap();
    requests.push(format!("/upload<{}", fixture.file("upload").display()));
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/http/http3/client.py");
    let port = fixture.port.to_string();
    let root = fixture.file("root.pem");
    let mut args = vec![script, &port, HOST, text(&root)];
    args.extend(requests.iter().map(String::as_str));
    let mut client = Process::start("aioquic", python, &args, &[]).unwrap();
    // QUIC in Python is slow on a busy machine, so wait for its progress.
    let total: u64 = bodies.iter().map(|(_, body)| body.length()).sum();
    for mib in 1..=total >> 20 {
        let line = format!("received {mib} MiB");
        client.log().wait_for(&line).await.unwrap();
    }
    let status = client.wait().await.unwrap();
    let last = client.log().tail(1);
    assert!(status.success(), "{last:?}");
    assert_eq!(last, [["200"; 61].join(" ")]);
    for (file, body) in bodies {
        assert!(
            fs::read(&file).unwrap() == body.bytes(),
            "{}",
            file.display()
        );
    }
    let seen = &fixture.origin.received("/upload")[0];
    assert_eq!(seen.body_hash, upload.hash());
}

/// Loads a large file and many small ones, and sends back what it got.
const PAGE: &str = r#"<!doctype html><title>test</title><script>
const get = async path => (await fetch(path)).arrayBuffer();
(async () => {
  const large = await get("/large");
  const small = await Promise.all(Array.from({length: 100}, (_, n) => get("/small?" + n)));
  const bytes = small.reduce((sum, one) => sum + one.byteLength, 0);
  const entries = performance.getEntriesByType("resource");
  const protocols = [...new Set(entries.map(entry => entry.nextHopProtocol))].sort();
  await fetch(`/found?${bytes}&${protocols}`, {method: "POST", body: large});
})();
</script>"#;

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs chromium and openssl")]
async fn a_browser_loads_pages_over_http2_and_http3() {
    let chromium = installed("chromium");
    let openssl = installed("openssl");
    let fixture = Http3Edge::start().await;
    let large = Pattern::new(1, 12 << 20);
    let small = Pattern::new(2, 1_000);
    let page = MockResponse::bytes(PAGE).header("content-type", "text/html");
    fixture.origin.route("/", page);
    fixture
        .origin
        .route("/large", MockResponse::pattern(&large).max_age(3_600));
    fixture
        .origin
        .route("/small", MockResponse::pattern(&small).max_age(3_600));
    fixture
        .origin
        .route("/found", MockResponse::bytes("thanks"));
    // Chromium accepts a certificate from an unknown CA if given the hash of its key.
    let hash = format!(
        "{0} x509 -in {1} -noout -pubkey | {0} pkey -pubin -outform der | {0} dgst -sha256 -binary | {0} base64",
        openssl.display(),
        fixture.file("chain.pem").display(),
    );
    let (_, hash) = run(Path::new("/bin/sh"), &["-c", &hash], &[])
        .await
        .unwrap();
    let hash = format!("--ignore-certificate-errors-spki-list={}", hash.trim());
    for (protocol, forced) in [("h2", None), ("h3", Some(()))] {
        let profile = format!("--user-data-dir={}", fixture.file(protocol).display());
        let quic = format!("--origin-to-force-quic-on={HOST}:{}", fixture.port);
        let url = fixture.url("/");
        let quic = match forced {
            Some(()) => &*quic,
            None => "--disable-quic",
        };
        let mut args = headless();
        args.extend([&*profile, &hash, quic, &url]);
        let mut browser = Process::start("chromium", &chromium, &args, &[]).unwrap();
        let expected = format!("/found?100000&{protocol}");
        let found = eventually("the page has loaded", async || {
            let seen = fixture.origin.received("/found");
            let found = seen.iter().find(|seen| seen.target == expected);
            found
                .cloned()
                .context(format!("{:?}", browser.log().tail(5)))
        });
        let found = found.await.unwrap();
        assert_eq!(found.body_hash, large.hash(), "{protocol}");
        browser.terminate().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn alt_svc_names_the_advertised_port() {
    let advertise = |plan: &mut Plan| {
        let https = Table::from_iter([("https".to_owned(), format!("https://{HOST}").into())]);
        plan.edge_settings.insert("advertise".into(), https.into());
    };
    let fixture = Http3Edge::with(advertise).await;
    fixture.origin.route("/", MockResponse::bytes("hello"));
    let url = fixture.url("/");
    let resolve = format!("{HOST}:{}:127.0.0.1", fixture.port);
    let arguments = ["-sSik", "--resolve", &resolve, &url];
    let (_, output) = run(&installed("curl"), &arguments, &[]).await.unwrap();
    assert!(output.contains("alt-svc: h3=\":443\""), "{output}");
}
