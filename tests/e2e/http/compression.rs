//! Responses that an edge compresses, and responses that arrive compressed from the origin.

use std::fs;

use anyhow::{Result, ensure};
use bytes::Bytes;
use harness::{
    clients::client::{Client, Response},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Node, Plan},
        process::{Process, eventually, free_port, run},
    },
};
use http::Method;
use site::compression::Coding;

use crate::{alone, heard_of, installed, started, stored};

/// Returns a page of about `bytes` bytes in which all lines differ.
fn page(bytes: usize) -> Bytes {
    let mut page = String::with_capacity(bytes + 100);
    let mut n: u64 = 7;
    while page.len() < bytes {
        n = n.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        page.push_str(&format!(
            "<li class=\"item\"><a href=\"/{n:x}\">{n}</a></li>\n"
        ));
    }
    page.into()
}

fn html(body: &Bytes) -> MockResponse {
    let response = MockResponse::bytes(body.clone()).max_age(600);
    response
        .header("content-type", "text/html")
        .header("etag", "\"v1\"")
}

/// Fetches `path` with curl, and returns the decoded body and its content coding.
async fn decoded(
    edge: &Node,
    path: &str,
    accepted: &str,
    more: &[&str],
) -> Result<(Vec<u8>, String)> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("body");
    let head = dir.path().join("head");
    let accept = format!("Accept-Encoding: {accepted}");
    let url = edge.url(path);
    let out = file.to_string_lossy().into_owned();
    let heads = head.to_string_lossy().into_owned();
    let host = format!("Host: {HOST}");
    let mut args = vec![
        "-fsS",
        "-m",
        "60",
        "--compressed",
        "-H",
        &host,
        "-H",
        &accept,
        "-o",
        &out,
        "-D",
        &heads,
    ];
    args.extend(more);
    args.push(&url);
    let (status, output) = run(&installed("curl"), &args, &[]).await?;
    ensure!(status.success(), "{output}");
    let head = fs::read_to_string(head)?.to_ascii_lowercase();
    let coding = head
        .lines()
        .find_map(|line| line.strip_prefix("content-encoding: "));
    Ok((fs::read(file)?, coding.unwrap_or("identity").to_owned()))
}

async fn compressed(edge: &Node, coding: Coding, effort: &str) -> f64 {
    let coding = format!("coding=\"{coding}\"");
    let effort = format!("effort=\"{effort}\"");
    let labels = [&*coding, &*effort];
    edge.metric("edge_compressed_total", &labels)
        .await
        .unwrap_or(0.0)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn a_page_is_compressed_once_as_each_visitor_prefers() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let body = page(60_000);
    origin.route("/page", html(&body));
    // The page may still be incomplete while the first visitor receives it.
    stored(edge, "/page").await;
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        for (accepted, expected) in [
            ("gzip, deflate, br, zstd", "br"),
            ("gzip;q=0.5, zstd", "zstd"),
            ("gzip", "gzip"),
            ("identity", "identity"),
        ] {
            for _ in 0..3 {
                let (got, coding) = decoded(edge, "/page", accepted, &[version]).await.unwrap();
                assert_eq!(coding, expected, "{accepted} {version}");
                assert!(got == body, "{accepted} {version}: {} bytes", got.len());
            }
        }
    }
    assert_eq!(origin.requests(), 1);
    for coding in Coding::ALL {
        assert_eq!(compressed(edge, coding, "kept").await, 1.0, "{coding}");
        assert_eq!(compressed(edge, coding, "passing").await, 0.0, "{coding}");
    }
    let br = [("accept-encoding", "br")];
    let hit = edge.get_with("/page", &br).await.unwrap();
    assert_eq!(hit.cache_status().fwd, None);
    assert_eq!(
        hit.header("content-length"),
        Some(&*hit.body.len().to_string())
    );
    assert!(hit.body.len() * 2 < body.len(), "{}", hit.body.len());
    let plain = edge.get("/page").await.unwrap();
    for (response, tag) in [(&hit, "W/\"v1-geo-cdn\""), (&plain, "\"v1\"")] {
        assert_eq!(response.header("etag"), Some(tag));
        assert_eq!(response.header("vary"), Some("accept-encoding"));
    }
    // The ETag of either representation validates the page.
    for (headers, status) in [
        ([br[0], ("if-none-match", "W/\"v1-geo-cdn\"")], 304),
        ([br[0], ("if-none-match", "\"v1\"")], 304),
        ([br[0], ("if-none-match", "\"v0\"")], 200),
    ] {
        let response = edge.get_with("/page", &headers).await.unwrap();
        assert_eq!(response.status, status, "{headers:?}");
        assert_eq!(
            response.header("etag"),
            Some("W/\"v1-geo-cdn\""),
            "{headers:?}"
        );
        assert_eq!(
            response.header("vary"),
            Some("accept-encoding"),
            "{headers:?}"
        );
    }
    // Ranges refer to the uncompressed page, so a compressed download cannot be resumed.
    let part = edge
        .get_with("/page", &[br[0], ("range", "bytes=100-199")])
        .await
        .unwrap();
    assert_eq!((part.status, &part.body[..]), (206, &body[100..200]));
    assert_eq!(part.header("content-encoding"), None);
    let resumed = [
        br[0],
        ("range", "bytes=100-"),
        ("if-range", "W/\"v1-geo-cdn\""),
    ];
    assert_eq!(edge.get_with("/page", &resumed).await.unwrap().status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn incompressible_and_no_transform_responses_stay_unchanged() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let body = page(20_000);
    let noise: Vec<u8> = (0..20_000).map(|_| rand::random()).collect();
    let small = body.slice(..100);
    for (path, response, expected) in [
        (
            "/no-transform",
            html(&body).header("cache-control", "no-transform"),
            &body,
        ),
        (
            "/image",
            MockResponse::bytes(body.clone()).header("content-type", "image/png"),
            &body,
        ),
        ("/small", html(&small), &small),
        ("/noise", html(&noise.clone().into()), &noise.into()),
    ] {
        origin.route(path, response.max_age(60));
        if path == "/noise" {
            // Only a complete body shows that it is incompressible, so the first response may have either form.
            let (first, _) = decoded(edge, path, "gzip, br", &[]).await.unwrap();
            assert!(first == *expected);
            stored(edge, path).await;
        }
        for _ in 0..3 {
            let response = edge
                .get_with(path, &[("accept-encoding", "gzip, br")])
                .await
                .unwrap();
            assert_eq!(response.header("content-encoding"), None, "{path}");
            assert!(response.body == expected, "{path}");
        }
    }
    origin.route("/page", html(&body));
    let request_body = [("accept-encoding", "br"), ("cache-control", "no-transform")];
    for _ in 0..2 {
        let response = edge.get_with("/page", &request_body).await.unwrap();
        assert_eq!(response.header("content-encoding"), None);
    }
    let off =
        Plan::standalone(&origin.url()).site(|site| site.compression.codings = Some(Vec::new()));
    let off = started(off).await;
    let response = off.edges[0]
        .get_with("/page", &request_body[..1])
        .await
        .unwrap();
    assert_eq!(
        (response.header("content-encoding"), response.header("vary")),
        (None, None)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn a_private_response_is_compressed_on_the_fly() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let body = page(300_000);
    origin.route("/account", html(&body).header("cache-control", "private"));
    for accepted in ["br", "zstd", "gzip"] {
        let (got, coding) = decoded(edge, "/account", accepted, &[]).await.unwrap();
        assert_eq!(coding, accepted);
        assert!(got == body, "{accepted}: {} bytes", got.len());
    }
    let events =
        MockResponse::bytes("data: 1\n\n".repeat(100)).header("content-type", "text/event-stream");
    origin.route("/events", events.header("cache-control", "no-store"));
    let response = edge
        .get_with("/events", &[("accept-encoding", "gzip")])
        .await
        .unwrap();
    assert_eq!(response.header("content-encoding"), None);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn a_large_object_is_compressed_in_the_background() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let body = page(3 << 20);
    origin.route(
        "/large.json",
        html(&body).header("content-type", "application/json"),
    );
    let gzip = [("accept-encoding", "gzip")];
    eventually("the compressed copy is cached", async || {
        let (got, coding) = decoded(edge, "/large.json", "gzip", &[]).await?;
        assert!(
            got == body && coding == "gzip",
            "{coding}: {} bytes",
            got.len()
        );
        let response = edge.get_with("/large.json", &gzip).await?;
        ensure!(
            response.header("content-length").is_some(),
            "still streamed"
        );
        Ok(())
    })
    .await
    .unwrap();
    let (got, _) = decoded(edge, "/large.json", "gzip", &[]).await.unwrap();
    assert!(got == body, "{} bytes", got.len());
    assert_eq!(compressed(edge, Coding::Gzip, "kept").await, 1.0);
    assert_eq!(origin.requests(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_without_a_body_is_not_compressed() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let body = page(3 << 20);
    origin.route("/large", html(&body));
    assert_eq!(edge.get("/large").await.unwrap().body, body);
    // The first request that accepts gzip.
    let headers = [("accept-encoding", "gzip"), ("if-match", "\"v0\"")];
    let failed = edge.get_with("/large", &headers).await.unwrap();
    assert_eq!(failed.status, 412);
    assert_eq!(failed.header("content-encoding"), None);
    assert_eq!(failed.header("content-length"), Some("0"));
    let headers = [("accept-encoding", "zstd"), ("host", HOST)];
    let client = Client::new();
    let url = edge.url("/large");
    let head = client.send(Method::HEAD, &url, &headers, Bytes::new());
    let head = head.await.unwrap();
    assert_eq!(head.header("content-encoding"), None);
    for coding in [Coding::Gzip, Coding::Zstd] {
        assert_eq!(compressed(edge, coding, "passing").await, 0.0, "{coding}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compressed_copy_is_reused_after_a_restart_and_by_peers() {
    let origin = Origin::start().await.unwrap();
    // Large enough that fetching it from a nearby peer is faster than compressing it again.
    let body = page(110_000);
    origin.route("/page", html(&body));
    let mut cluster = started(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let br = [("accept-encoding", "br")];
    let holder = &cluster.edges[0];
    let other = &cluster.edges[1];
    // The page may still be incomplete while the first visitor receives it.
    stored(holder, "/page").await;
    let first = holder.get_with("/page", &br).await.unwrap();
    assert_eq!(first.header("content-encoding"), Some("br"));
    assert_eq!(compressed(holder, Coding::Br, "kept").await, 1.0);
    // Two objects: the page, and its compressed copy, which is only fetched from a nearby peer.
    heard_of(other, &holder.id, 2).await.unwrap();
    // Fetch from the peer before checking the RTT, because the first fetch over a new connection inflates it.
    stored(other, "/page").await;
    eventually("the peer's round trip is measured", async || {
        let peers = other.get_admin("/peers").await?.json()?;
        let trip = peers["peers"][0]["rtt_ms"].as_f64();
        ensure!(trip.is_some_and(|ms| ms < 4.5), "{peers}");
        Ok(())
    })
    .await
    .unwrap();
    let same = |response: Response| {
        response.header("content-encoding") == Some("br") && response.body == first.body
    };
    cluster.edges[1].get_with("/page", &br).await.unwrap();
    assert!(same(cluster.edges[1].get_with("/page", &br).await.unwrap()));
    assert_eq!(compressed(&cluster.edges[1], Coding::Br, "kept").await, 0.0);
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    edge.start().await.unwrap();
    assert!(same(edge.get_with("/page", &br).await.unwrap()));
    assert_eq!(compressed(edge, Coding::Br, "kept").await, 0.0);
}

/// Starts nginx with these compression settings, serving `page`.
async fn nginx(settings: &str, page: &Bytes) -> (u16, Process, tempfile::TempDir) {
    let binary = installed("nginx");
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let at = dir.path().to_str().unwrap();
    fs::write(dir.path().join("page.html"), page).unwrap();
    let config = format!(
        "daemon off;\nmaster_process off;\npid {at}/pid;\nerror_log stderr;\nevents {{}}\nhttp {{\naccess_log off;\n\
         types {{ text/html html; }}\n{settings}\nclient_body_temp_path {at}/b;\nproxy_temp_path {at}/p;\n\
         fastcgi_temp_path {at}/f;\nuwsgi_temp_path {at}/u;\nscgi_temp_path {at}/s;\nserver {{\n\
         listen 127.0.0.1:{port};\nroot {at};\nexpires 1h;\n}}\n}}\n"
    );
    let file = dir.path().join("conf");
    fs::write(&file, config).unwrap();
    let args = ["-c", file.to_str().unwrap(), "-p", at];
    let process = Process::start("nginx", &binary, &args, &[]).unwrap();
    eventually("nginx listens", async || {
        tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
        Ok(())
    })
    .await
    .unwrap();
    (port, process, dir)
}

/// nginx compares ETags before it compresses, so for a visitor that accepts gzip it would validate the plain page
/// that another visitor got. Without `gzip_vary`, it does not announce that there are two variants.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs nginx and curl")]
async fn a_visitor_gets_an_accepted_coding_whatever_earlier_visitors_got() {
    let body = page(40_000);
    for (settings, by_nginx) in [
        ("gzip on;", false),
        ("gzip on;\ngzip_vary on;", false),
        ("gzip on;\ngzip_proxied any;\ngzip_vary on;", true),
        ("gzip on;\ngzip_proxied any;", false),
    ] {
        for order in [["identity", "gzip"], ["gzip", "identity"]] {
            let (port, _nginx, _dir) = nginx(settings, &body).await;
            let cluster = started(Plan::standalone(&format!("http://127.0.0.1:{port}"))).await;
            let edge = &cluster.edges[0];
            for accepted in order.repeat(3) {
                let (got, coding) = decoded(edge, "/page.html", accepted, &[]).await.unwrap();
                assert_eq!(coding, accepted, "{settings} {order:?}");
                assert!(got == body, "{settings} {order:?}");
            }
            let own = compressed(edge, Coding::Gzip, "kept").await;
            assert_eq!(own == 0.0, by_nginx, "{settings} {order:?}");
        }
    }
}
