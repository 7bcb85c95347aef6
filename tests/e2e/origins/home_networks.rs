//! Connectors on the machines and lines that homes have.

use std::{fs, path::Path};

use anyhow::ensure;
use harness::{
    doubles::origin::{MockResponse, Script},
    nodes::{
        cluster::{HOST, Plan},
        process::{Process, eventually, free_port},
    },
};
use tokio::{
    io::{
        AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional,
    },
    net::{TcpListener, TcpStream, UnixListener},
};

use super::tunnels::{home, loses_no_request, private_urls, responds, with_tunnel};
use crate::{SECOND, text};

fn connector(program: &Path, token: &str, to: &str, env: &[(&str, &str)]) -> Process {
    let env = [&[("RUST_LOG", "info")], env].concat();
    Process::start("connector", program, &["connect", token, "--to", to], &env).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_connector_serves_every_edge_while_it_waits_for_a_websocket() {
    let origin = home().await;
    origin.route("/socket", Script::Echo);
    let (cluster, token) = with_tunnel(Plan::new(3, &origin.url()), 2).await;
    let mut connector = cluster.connect(&token, &origin.url(), 2).await.unwrap();
    let mut socket = TcpStream::connect(cluster.edges[0].http).await.unwrap();
    let request = format!(
        "GET /socket HTTP/1.1\r\nhost: {HOST}\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    socket.read_u8().await.unwrap();
    let draining = async {
        connector.signal_terminate();
        connector.log().wait_for("draining").await.unwrap();
        // Real time: without the WebSocket, the connector would exit after a second.
        tokio::time::sleep(2 * SECOND).await;
        // Few requests, because a busy machine must complete them within the drain timeout.
        let before = origin.requests();
        let has_served = async || {
            ensure!(origin.requests() > before + 12);
            Ok(())
        };
        eventually("the edges have sent more requests", has_served)
            .await
            .unwrap();
    };
    loses_no_request(&origin, &private_urls(&cluster), draining).await;
    drop(socket);
    assert!(connector.wait().await.unwrap().success());
    assert!(connector.log().matching("drain timeout").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connector_follows_its_file_of_origins() {
    let origin = home().await;
    let (cluster, token) = with_tunnel(Plan::new(1, &origin.url()), 1).await;
    let edge = &cluster.edges[0];
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("origins");
    fs::write(&file, "localhost:1").unwrap();
    let connector = connector(&edge.binary, &token, &format!("@{}", text(&file)), &[]);
    connector
        .log()
        .wait_for(" connected tunnel=")
        .await
        .unwrap();
    assert_eq!(edge.get("/private").await.unwrap().status, 502);
    fs::write(&file, origin.url()).unwrap();
    responds(edge, 200, "origin").await;
    // Replace the file in one step, because an empty file allows no origin.
    let replace = |content: &str| {
        let new = file.with_extension("new");
        fs::write(&new, content).unwrap();
        fs::rename(&new, &file).unwrap();
    };
    let changes = async {
        replace("3000");
        connector
            .log()
            .wait_for("line 1: write http://localhost:3000")
            .await
            .unwrap();
        replace(&format!("localhost:2\n{}", origin.url()));
        connector.log().wait_for("localhost:2").await.unwrap();
    };
    loses_no_request(&origin, &private_urls(&cluster), changes).await;
    fs::write(&file, "localhost:3").unwrap();
    connector.log().wait_for("localhost:3\"").await.unwrap();
    responds(edge, 502, "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_unix_socket_is_an_origin() {
    let origin = home().await;
    origin.route("/private", MockResponse::bytes("from the socket"));
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("App.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let address = origin.address();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = TcpStream::connect(address).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut near, &mut far).await });
        }
    });
    let url = format!("unix:{}", text(&path));
    let (cluster, token) = with_tunnel(Plan::new(2, &url), 1).await;
    let _connector = cluster.connect(&token, &url, 1).await.unwrap();
    for edge in &cluster.edges {
        assert_eq!(
            edge.get("/private").await.unwrap().text(),
            "from the socket"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connector_uses_https_proxy_and_says_so_if_that_fails() {
    let origin = home().await;
    let (cluster, token) = with_tunnel(Plan::new(1, &origin.url()), 1).await;
    let edge = &cluster.edges[0];
    let start = |proxy: &str| {
        let env = [("HTTPS_PROXY", proxy), ("NO_PROXY", "example.com")];
        connector(&edge.binary, &token, &origin.url(), &env)
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let through_proxy = start(&format!(
        "http://me:secret@{}",
        listener.local_addr().unwrap()
    ));
    let mut near = BufReader::new(listener.accept().await.unwrap().0);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(near.read_line(&mut head).await.unwrap() > 0);
    }
    assert!(
        head.contains("Proxy-Authorization: Basic bWU6c2VjcmV0"),
        "{head}"
    );
    let mut far = TcpStream::connect(head.split(' ').nth(1).unwrap())
        .await
        .unwrap();
    near.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
    tokio::spawn(async move { copy_bidirectional(&mut near, &mut far).await });
    responds(edge, 200, "origin").await;
    drop(through_proxy);

    let direct = start(&format!("http://me:secret@127.0.0.1:{}", free_port()));
    let warnings = direct
        .log()
        .wait_for("connected without the proxy")
        .await
        .unwrap();
    assert!(!warnings.concat().contains("secret"), "{warnings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_shows_a_lost_tunnel() {
    let origin = home().await;
    let (cluster, token) = with_tunnel(Plan::new(1, &origin.url()), 1).await;
    let control = cluster.control.as_ref().unwrap();
    let shows = async |edges: u8| {
        let line = format!("control_plane_tunnel_edges{{tunnel=\"home\"}} {edges}");
        let is_shown = async || {
            ensure!(control.get_admin("/metrics").await?.text().contains(&line));
            Ok(())
        };
        eventually(&line, is_shown).await.unwrap();
    };
    let connector = cluster.connect(&token, &origin.url(), 1).await.unwrap();
    shows(1).await;
    drop(connector);
    shows(0).await;
}
