//! Long pauses that are not failures, and responses that arrive before the request is complete.

use std::{fs, net::SocketAddr};

use anyhow::ensure;
use bytes::Bytes;
use futures_util::future::join_all;
use harness::{
    clients::{
        client::{Client, post_h2c, raw, raw_status},
        wire::WireOrigin,
    },
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::{Process, eventually, free_port, run},
    },
};
use http_body_util::Empty;
use hyper_util::rt::{TokioExecutor, TokioIo};
use settings::quantity::Span;
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{SECOND, installed, started};

/// Starts an edge with short origin timeouts.
async fn with_short_timeouts(origin: &str) -> Cluster {
    started(Plan::standalone(origin).site(|site| {
        site.first_byte_timeout = Span(SECOND);
        site.between_bytes_timeout = Span(SECOND);
    }))
    .await
}

pub(crate) async fn over_http2(
    edge: SocketAddr,
) -> hyper::client::conn::http2::SendRequest<Empty<Bytes>> {
    let stream = TcpStream::connect(edge).await.unwrap();
    let connecting =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (sender, connection) = connecting.await.unwrap();
    tokio::spawn(connection);
    sender
}

/// The timeouts can be set by flags, without a config file.
#[tokio::test(flavor = "multi_thread")]
async fn origin_timeouts_can_be_set_by_flags() {
    let origin = Origin::start().await.unwrap();
    let binaries = harness::nodes::process::Binaries::find().await.unwrap();
    let listen = free_port();
    let admin = free_port();
    let dir = tempfile::tempdir().unwrap();
    let addresses = [listen, admin].map(|port| format!("127.0.0.1:{port}"));
    for (timeout, delay, status) in [("500ms", 50, 504), ("30s", 2, 200)] {
        origin.route("/", MockResponse::bytes("late").head_after(SECOND * delay));
        let url = origin.url();
        let dir = dir.path().display().to_string();
        let args = [
            "--origin",
            &url,
            "--listen",
            &addresses[0],
            "--admin",
            &addresses[1],
            "--data-dir",
            &dir,
            "--first-byte-timeout",
            timeout,
            "--between-bytes-timeout",
            "30s",
            "--connect-timeout",
            "2s",
        ];
        let mut edge = Process::start("edge", &binaries.edge_node, &args, &[]).unwrap();
        let response = eventually("the edge responds", async || {
            let request = b"GET / HTTP/1.1\r\nhost: a.test\r\nconnection: close\r\n\r\n";
            raw(([127, 0, 0, 1], listen).into(), request).await
        });
        assert_eq!(
            raw_status(&response.await.unwrap()),
            Some(status),
            "{timeout}"
        );
        edge.terminate().await.unwrap();
    }
}

const UPLOAD_BYTES: usize = 8 << 20;
const TRIES: usize = 20;

/// Uploads repeatedly over each HTTP version, and asserts the response status.
async fn uploads(edge: &Node, path: &str, status: u16) {
    let body = Bytes::from(vec![b'u'; UPLOAD_BYTES]);
    for turn in 0..TRIES {
        let (response, ..) = post_h2c(edge.http, HOST, path, &[], body.clone())
            .await
            .unwrap();
        assert_eq!(response.status, status, "HTTP/2, {turn}");
        let mut request = format!(
            "POST {path} HTTP/1.1\r\nhost: {HOST}\r\ncontent-length: {UPLOAD_BYTES}\r\nconnection: close\r\n\r\n"
        )
        .into_bytes();
        request.extend_from_slice(&body);
        let response = raw(edge.http, &request).await.unwrap();
        assert_eq!(raw_status(&response), Some(status), "HTTP/1.1, {turn}");
    }
}

/// Like [`uploads`], with curl as the client.
async fn uploads_with_curl(edge: &Node, path: &str, status: u16) {
    let curl = installed("curl");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("upload");
    fs::write(&file, vec![b'u'; UPLOAD_BYTES]).unwrap();
    let file = format!("@{}", file.display());
    let host = format!("host: {HOST}");
    let url = edge.url(path);
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        for turn in 0..TRIES {
            let output = [
                "-s",
                version,
                "-H",
                &host,
                "-H",
                "expect:",
                "-w",
                "%{errormsg} %{http_code}",
                "-o",
                "/dev/null",
                "--data-binary",
                &file,
                &url,
            ];
            let (_, output) = run(&curl, &output, &[]).await.unwrap();
            // The status follows curl's message about the aborted upload.
            assert!(
                output.trim_end().ends_with(&status.to_string()),
                "curl {version}, {turn}: {output}"
            );
        }
    }
}

/// Starts an edge in front of an origin that responds with 413 and closes during each upload.
async fn edge_with_refusing_origin() -> Cluster {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut some = vec![0; 16 << 10];
                let _ = stream.read(&mut some).await;
                let response =
                    "HTTP/1.1 413 Payload Too Large\r\ncontent-length: 9\r\n\r\ntoo large";
                let _ = stream.write_all(response.as_bytes()).await;
                // Unread bytes make the system reset the connection.
            });
        }
    });
    started(Plan::standalone(&url)).await
}

/// If the origin responds and closes during an upload, the failed write must not hide its response.
#[tokio::test(flavor = "multi_thread")]
async fn a_response_during_an_upload_reaches_the_client() {
    let cluster = edge_with_refusing_origin().await;
    uploads(&cluster.edges[0], "/", 413).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn a_response_during_an_upload_reaches_curl() {
    let cluster = edge_with_refusing_origin().await;
    uploads_with_curl(&cluster.edges[0], "/", 413).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs nginx and curl")]
async fn a_413_from_nginx_reaches_the_client() {
    let nginx = installed("nginx");
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let root = dir.path().display();
    let config = dir.path().join("nginx.conf");
    let text = format!(
        "daemon off; master_process off; pid {root}/pid; error_log {root}/error.log;\nevents {{}}\nhttp {{ access_log off;\n\
         client_body_temp_path {root}/body; proxy_temp_path {root}/proxy; fastcgi_temp_path {root}/fastcgi;\n\
         uwsgi_temp_path {root}/uwsgi; scgi_temp_path {root}/scgi; client_max_body_size 1m;\n\
         server {{ listen 127.0.0.1:{port}; location / {{ return 200; }} }} }}"
    );
    fs::write(&config, text).unwrap();
    let config = config.display().to_string();
    let _nginx = Process::start("nginx", &nginx, &["-c", &config], &[]).unwrap();
    let origin = SocketAddr::from(([127, 0, 0, 1], port));
    eventually("nginx listens", async || {
        Ok(TcpStream::connect(origin).await?)
    })
    .await
    .unwrap();
    let cluster = started(Plan::standalone(&format!("http://{origin}"))).await;
    uploads(&cluster.edges[0], "/", 413).await;
    uploads_with_curl(&cluster.edges[0], "/", 413).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_over_the_body_limit_gets_413() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::standalone(&origin.url()).edge_setting("limits", "body", "1MiB");
    uploads(&started(plan).await.edges[0], "/", 413).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn an_upload_over_the_body_limit_gets_413_with_curl() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::standalone(&origin.url()).edge_setting("limits", "body", "1MiB");
    let cluster = started(plan).await;
    uploads_with_curl(&cluster.edges[0], "/", 413).await;
}

/// After a suspension, timers may expire before buffered data is read. That must not count as an origin timeout.
#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_node_reads_buffered_data_before_timing_out() {
    let origin = Origin::start().await.unwrap();
    let body = Bytes::from(vec![b'x'; 4 << 20]);
    let plan = Plan::standalone(&origin.url());
    let plan = plan.site(|site| site.between_bytes_timeout = "1s".parse().unwrap());
    let suspension = plan.timeout_slack + SECOND * 3 / 2;
    let mut cluster = started(plan).await;
    let edge = &mut cluster.edges[0];
    let downloads = ["/0", "/1", "/2"].map(|path| {
        let response = MockResponse::bytes(body.clone()).max_age(600);
        origin.route(path, response.slowly(64 << 10, SECOND / 20));
        let url = edge.url(path);
        async move { Client::new().get_with(&url, &[("host", HOST)]).await }
    });
    let suspending = async {
        let is_sending = async || {
            ensure!(origin.requests() >= 3 && origin.body_bytes() > 0);
            Ok(())
        };
        eventually("the downloads run", is_sending).await.unwrap();
        edge.process().freeze();
        // Real time: the timeout must expire while the edge is suspended.
        sleep(suspension).await;
        edge.process().thaw();
    };
    let (responses, ()) = tokio::join!(join_all(downloads), suspending);
    for response in responses {
        assert!(response.unwrap().body == body);
    }
}

/// Sends an endless upload until the edge closes the connection.
async fn upload_until_closed(edge: SocketAddr) {
    use tokio::io::AsyncWriteExt as _;
    let mut stream = TcpStream::connect(edge).await.unwrap();
    let head = format!("POST / HTTP/1.1\r\nhost: {HOST}\r\ncontent-length: 1000000000\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let chunk = vec![b'u'; 1 << 20];
    while stream.write_all(&chunk).await.is_ok() {}
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_that_the_origin_stops_reading_does_not_stay_open() {
    let refusal = "HTTP/1.1 413 Payload Too Large\r\ncontent-length: 0\r\n\r\n";
    // What the origin sends, and whether it then keeps the connection open.
    let endings = [("", false), ("", true), (refusal, false), (refusal, true)];
    let is_closed = endings.map(async |(response, stays_open)| {
        let origin = WireOrigin::start().await.unwrap();
        let cluster = with_short_timeouts(&origin.url()).await;
        let uploading = timeout(60 * SECOND, upload_until_closed(cluster.edges[0].http));
        let ending = async {
            let mut upstream = origin.accept().await.unwrap();
            upstream.head().await.unwrap();
            // Real time: the upload fills the buffers.
            sleep(SECOND / 2).await;
            // On a slow machine, the edge has given up by now.
            let _ = upstream.send(response).await;
            stays_open.then_some(upstream)
        };
        let (closed, _upstream) = tokio::join!(uploading, ending);
        closed.is_ok()
    });
    assert_eq!(join_all(is_closed).await, [true; 4]);
}
