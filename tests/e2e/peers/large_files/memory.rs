//! Downloads whose clients read nothing.

use anyhow::ensure;
use harness::nodes::{cluster::HOST, process::eventually};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
};

use super::*;

const DOWNLOADS: u64 = 80;

/// Starts an edge with little memory, and downloads of different files with these directives.
async fn stalled_downloads(directives: &str) -> (Origin, Cluster, Vec<TcpStream>) {
    let origin = Origin::start().await.unwrap();
    let cluster =
        crate::started(Plan::standalone(&origin.url()).edge_setting("cache", "memory", "16MiB"))
            .await;
    let address = cluster.edges[0]
        .url("")
        .trim_start_matches("http://")
        .parse()
        .unwrap();
    let file = Pattern::new(1, 3 * MIB).bytes();
    let mut clients = Vec::new();
    for number in 0..DOWNLOADS {
        origin.route(
            &format!("/{number}"),
            MockResponse::bytes(file.clone()).header("cache-control", directives),
        );
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        let mut client = socket.connect(address).await.unwrap();
        client
            .write_all(format!("GET /{number} HTTP/1.1\r\nHost: {HOST}\r\n\r\n").as_bytes())
            .await
            .unwrap();
        clients.push(client);
    }
    (origin, cluster, clients)
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_downloads_hold_little_memory_and_can_continue() {
    let (origin, mut cluster, clients) = stalled_downloads("no-store").await;
    let edge = &mut cluster.edges[0];
    crate::reached(&origin, &format!("/{}", DOWNLOADS - 1), 1).await;
    assert_eq!(edge.get("/0").await.unwrap().body.len() as u64, 3 * MIB);
    let used = edge.process().anonymous_bytes().unwrap();
    assert!(used < 100 * MIB, "{} MiB", used / MIB);
    for client in clients.into_iter().step_by(20) {
        let read = tokio::io::copy(&mut client.take(3 * MIB), &mut tokio::io::sink()).await;
        assert_eq!(read.unwrap(), 3 * MIB);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_fills_reach_the_disk_without_being_held_in_memory() {
    let (origin, mut cluster, _clients) = stalled_downloads("max-age=600").await;
    let edge = &mut cluster.edges[0];
    let mut peak = 0;
    for number in 0..DOWNLOADS {
        eventually("the file is stored", async || {
            peak = peak.max(edge.process().anonymous_bytes()?);
            ensure!(edge.explain(&format!("/{number}")).await?["stored"].is_object());
            Ok(())
        })
        .await
        .unwrap();
    }
    // The tier, the program, and what each fill and its reader were admitted with.
    let admitted = DOWNLOADS * (1_664 + 192) * 1_024;
    assert!(peak < (16 + 100) * MIB + admitted, "{} MiB", peak / MIB);
    assert_eq!(origin.requests(), DOWNLOADS);
}
