//! Origins behind tunnels, with real connectors.

use std::{
    cell::Cell,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use anyhow::ensure;
use bytes::Bytes;
use futures_util::future::join_all;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin, Script},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::{Process, Release, eventually, free_port, run},
        tunnels::{TUNNEL, start_connector},
    },
    pattern::Pattern,
};
use http::Method;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    expire,
    operations::doctor::{doctor_finds, doctor_prints},
    security::tokens::command,
    stored,
};

/// Starts the cluster of `plan` with its origin behind a tunnel, which the first `connected` edges accept. Returns
/// the token too.
pub(crate) async fn with_tunnel(plan: Plan, connected: usize) -> (Cluster, String) {
    let plan = plan.site(|site| {
        site.shield = None;
        site.connect_timeout.0 = Duration::from_secs(60);
        site.origins[0].tunnel = Some(TUNNEL.to_owned());
    });
    let mut cluster = plan.prepare().await.unwrap();
    cluster.accept_connectors(connected).unwrap();
    cluster.start().await.unwrap();
    if cluster.control.is_some() {
        cluster.settled().await.unwrap();
    }
    let token = cluster.create_tunnel().await.unwrap();
    (cluster, token)
}

/// Waits until each edge knows that all edges reach the origin. Until then, the shield of an object can change.
pub(super) async fn origin_is_measured(cluster: &Cluster) {
    for edge in &cluster.edges {
        eventually(&format!("{} knows all routes", edge.id), async || {
            let shields = &edge.explain("/").await?["homes"]["cluster"];
            let measured = shields.to_string().matches("ms from the origin").count();
            ensure!(measured == cluster.edges.len(), "{shields}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

/// Returns an origin with a private page.
pub(crate) async fn home() -> Origin {
    let origin = Origin::start().await.unwrap();
    let page = MockResponse::bytes("private").header("cache-control", "no-store");
    origin.route("/private", page.head_after(Duration::from_millis(20)));
    origin
}

/// Waits until `edge` responds to a private request with `status` and this `detail`.
pub(super) async fn responds(edge: &Node, status: u16, detail: &str) {
    eventually(&format!("{} responds with {status}", edge.id), async || {
        let response = edge.get("/private").await?;
        let text = response.header("cache-status").unwrap_or_default();
        ensure!(
            response.status == status && text.contains(detail),
            "{} {text}",
            response.status
        );
        Ok(())
    })
    .await
    .unwrap();
}

/// Sends POSTs, which must not be repeated, to `urls` until `changes` ends. All must reach the origin once, and succeed.
pub(crate) async fn loses_no_request(
    origin: &Origin,
    urls: &[String],
    changes: impl Future<Output = ()>,
) {
    let is_done = AtomicBool::new(false);
    let sent = Cell::new(0);
    let before = origin.requests();
    let visitor = async |url: &String| {
        while !is_done.load(Ordering::Relaxed) {
            let client = Client::new();
            let body = Bytes::from_static(b"form");
            let response = client
                .send(Method::POST, url, &[("host", HOST)], body)
                .await
                .unwrap();
            assert_eq!(
                response.status,
                200,
                "{url}: {:?}",
                response.header("cache-status")
            );
            sent.set(sent.get() + 1);
        }
    };
    let changing = async {
        changes.await;
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(join_all(urls.iter().chain(urls).map(visitor)), changing);
    assert_eq!(origin.requests() - before, sent.get());
}

pub(crate) fn private_urls(cluster: &Cluster) -> Vec<String> {
    cluster
        .edges
        .iter()
        .map(|edge| edge.url("/private"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_webdav_and_websockets_work_through_every_edge() {
    let origin = home().await;
    origin.route("/file", MockResponse::status(201));
    origin.route("/socket", Script::Echo);
    let (cluster, token) = with_tunnel(Plan::new(3, &origin.url()), 2).await;
    let _connector = cluster.connect(&token, &origin.url(), 2).await.unwrap();
    let client = Client::new();
    let upload = Pattern::new(1, 12 << 20);
    for edge in &cluster.edges {
        let url = edge.url("/file");
        let last = || origin.received("/file").pop().unwrap();
        let response = client
            .upload(&url, &[("host", HOST)], &upload)
            .await
            .unwrap();
        assert_eq!((response.status, last().body_hash), (201, upload.hash()));

        let headers = [("host", HOST), ("destination", "/moved")];
        let moving = client.send("MOVE".parse().unwrap(), &url, &headers, Bytes::new());
        assert_eq!(
            (moving.await.unwrap().status, &*last().method),
            (201, "MOVE")
        );

        // More sockets than the site has origin slots, all open at once.
        let mut sockets = Vec::new();
        for _ in 0..100 {
            let mut socket = TcpStream::connect(edge.http).await.unwrap();
            let request = format!(
                "GET /socket HTTP/1.1\r\nhost: {HOST}\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"
            );
            socket.write_all(request.as_bytes()).await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(socket.read_u8().await.unwrap());
            }
            assert!(head.starts_with(b"HTTP/1.1 101"), "{}", head.escape_ascii());
            sockets.push(socket);
        }
        for (socket, byte) in sockets.iter_mut().zip(0..) {
            socket.write_u8(byte).await.unwrap();
            assert_eq!(socket.read_u8().await.unwrap(), byte);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_crosses_the_tunnel_once_and_is_served_while_the_connector_is_gone() {
    let origin = home().await;
    origin.route("/page", MockResponse::bytes("page").max_age(120));
    let plan = Plan::new(3, &origin.url()).clock(origin.clock());
    let (cluster, token) = with_tunnel(plan, 2).await;
    let mut connector = cluster.connect(&token, &origin.url(), 2).await.unwrap();
    origin_is_measured(&cluster).await;
    join_all(cluster.edges.iter().map(|edge| stored(edge, "/page"))).await;
    assert_eq!(origin.received("/page").len(), 1);

    connector.kill9().await.unwrap();
    expire(&cluster).await;
    for edge in &cluster.edges {
        responds(edge, 502, "tunnel-not-connected").await;
        assert_eq!(edge.get("/page").await.unwrap().text(), "page");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restarting_one_of_two_connectors_loses_no_request() {
    let origin = home().await;
    let (cluster, token) = with_tunnel(Plan::new(3, &origin.url()), 2).await;
    let connect = async || cluster.connect(&token, &origin.url(), 2).await.unwrap();
    let mut connectors: [Process; 2] = [connect().await, connect().await];
    let restarts = async {
        for at in [0, 1, 0, 1] {
            assert!(connectors[at].terminate().await.unwrap().success());
            assert!(connectors[at].log().matching("drain timeout").is_empty());
            connectors[at] = connect().await;
        }
    };
    loses_no_request(&origin, &private_urls(&cluster), restarts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn when_a_connector_crashes_another_repeats_its_gets_but_not_its_posts() {
    let origin = home().await;
    let hanging = MockResponse::bytes("late").head_after(Duration::from_secs(600));
    origin.route("/slow", hanging);
    // The second edge reaches the tunnel through the first.
    let (cluster, token) = with_tunnel(Plan::new(2, &origin.url()), 1).await;
    let mut first = cluster.connect(&token, &origin.url(), 1).await.unwrap();
    let statuses = async |method: Method| {
        let send = async |edge: &Node| {
            let url = edge.url(&format!("/slow?{}", edge.id));
            let headers = [("host", HOST)];
            let client = Client::new();
            let sending = client.send(method.clone(), &url, &headers, Bytes::new());
            sending.await.unwrap().status
        };
        join_all(cluster.edges.iter().map(send)).await
    };
    let crashing = async {
        eventually("the origin has all requests", async || {
            ensure!(origin.received("/slow").len() == 4);
            Ok(())
        })
        .await
        .unwrap();
        origin.route("/slow", MockResponse::bytes("page"));
        let second = cluster.connect(&token, &origin.url(), 1).await.unwrap();
        first.kill9().await.unwrap();
        second
    };
    let (gets, posts, _second) =
        tokio::join!(statuses(Method::GET), statuses(Method::POST), crashing);
    assert_eq!(gets, [200, 200]);
    assert_eq!(posts, [502, 502]);
    assert_eq!(origin.received("/slow").len(), 6);
    for edge in &cluster.edges {
        eventually("the log names the tunnel", async || {
            ensure!(!edge.log().matching("its tunnel lost a session").is_empty());
            Ok(())
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrading_the_edges_loses_no_request() {
    let origin = home().await;
    let (mut cluster, token) = with_tunnel(Plan::new(2, &origin.url()), 1).await;
    let _connector = cluster.connect(&token, &origin.url(), 1).await.unwrap();
    let urls = private_urls(&cluster);
    let upgrades = async {
        for edge in &mut cluster.edges {
            assert!(
                edge.upgrade()
                    .await
                    .unwrap()
                    .wait()
                    .await
                    .unwrap()
                    .success()
            );
        }
    };
    loses_no_request(&origin, &urls, upgrades).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_outlasts_a_new_cluster_secret_and_reconnects_without_a_control_plane() {
    let origin = home().await;
    let (mut cluster, token) = with_tunnel(Plan::new(1, &origin.url()), 1).await;
    let _connector = cluster.connect(&token, &origin.url(), 1).await.unwrap();
    let (code, output) = command(cluster.control(), &["secret", "rotate"], None).await;
    assert_eq!(code, 0, "{output}");
    let version = cluster
        .control()
        .get_admin("/v1/trust")
        .await
        .unwrap()
        .json()
        .unwrap()["version"]
        .clone();
    let file = cluster.edges[0].data_dir.join("trust.json");
    eventually("the edge has stored the tunnel", async || {
        let list: serde_json::Value = serde_json::from_slice(&std::fs::read(&file)?)?;
        ensure!(list["version"] == version, "{list}");
        Ok(())
    })
    .await
    .unwrap();
    cluster.control().kill9().await.unwrap();
    cluster.edges[0].terminate().await.unwrap();
    cluster.edges[0].start().await.unwrap();
    responds(&cluster.edges[0], 200, "origin").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_explain_name_each_mistake() {
    let origin = home().await;
    let url = origin.url();
    let (cluster, old_token) = with_tunnel(Plan::new(1, &url), 1).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    let both_say = async |words: &str| {
        doctor_finds(control, &[words]).await;
        let explained = edge.explain("/private").await.unwrap().to_string();
        assert!(explained.contains(words), "{explained}");
    };
    both_say("is behind a tunnel without a connector").await;

    let mut elsewhere = cluster
        .connect(&old_token, "http://localhost:1", 1)
        .await
        .unwrap();
    both_say("connector allows only localhost:1").await;
    assert_eq!(
        (
            edge.get("/private").await.unwrap().status,
            origin.requests()
        ),
        (502, 0)
    );

    assert_eq!(
        command(control, &["tunnels", "delete", TUNNEL], None)
            .await
            .0,
        0
    );
    elsewhere
        .log()
        .wait_for("does not know this tunnel")
        .await
        .unwrap();
    both_say("is behind a tunnel that does not exist").await;

    let token = cluster.create_tunnel().await.unwrap();
    elsewhere.log().wait_for("rejects the token").await.unwrap();
    both_say("has a wrong token").await;
    elsewhere.kill9().await.unwrap();

    let _connector = start_connector(&token, &url).await.unwrap();
    responds(edge, 200, "origin").await;
    doctor_prints(control, &[], &["tunnel", "connector"]).await;
    eventually("the list shows the connector", async || {
        let (_, list) = command(control, &["tunnels", "list"], None).await;
        ensure!(list.contains("connected to 1 edge"), "{list}");
        Ok(())
    })
    .await
    .unwrap();

    origin.stop().await.unwrap();
    responds(edge, 502, "origin-unreachable").await;
    both_say("refuses connections").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_asks_for_a_new_token_after_a_revocation() {
    let origin = home().await;
    let (cluster, _) = with_tunnel(Plan::new(2, &origin.url()), 1).await;
    let control = cluster.control.as_ref().unwrap();
    let (code, output) = command(control, &["nodes", "revoke", "edge-2", "--yes"], None).await;
    assert_eq!(code, 0, "{output}");
    let exposed = ["edge-2 knows the token of the tunnel home"];
    doctor_finds(control, &exposed).await;
    command(control, &["tunnels", "delete", TUNNEL], None).await;
    cluster.create_tunnel().await.unwrap();
    doctor_prints(control, &[], &exposed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_edge_has_tunnels_too() {
    let origin = home().await;
    let (cluster, token) = with_tunnel(Plan::standalone(&origin.url()), 1).await;
    let _connector = cluster.connect(&token, &origin.url(), 1).await.unwrap();
    let edge = &cluster.edges[0];
    assert_eq!(edge.get("/private").await.unwrap().text(), "private");
    for (arguments, expected) in [
        (
            ["connect", &token[..60], "--to", "localhost:80"],
            "truncated or corrupt",
        ),
        (
            ["connect", "home", "--to", "localhost:80"],
            "not a tunnel token",
        ),
        (
            ["connect", &token, "--to", "3000"],
            "write http://localhost:3000",
        ),
        (
            ["connect", &token, "--to", "localhost/app"],
            "must not have a path",
        ),
        (
            ["token", "hone", "--config", crate::text(&edge.config)],
            "no origin uses this tunnel",
        ),
    ] {
        let (status, output) = run(&edge.binary, &arguments, &[]).await.unwrap();
        assert!(!status.success() && output.contains(expected), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn an_edge_of_0_2_0_never_dials_the_url_of_a_tunnel() {
    let origin = home().await;
    let plan =
        Plan::new(2, &origin.url()).site(|site| site.origins[0].tunnel = Some(TUNNEL.to_owned()));
    let mut cluster = plan.prepare().await.unwrap();
    cluster.edges[0].run_with(&Release::V0_2.binaries());
    cluster.accept_connectors(2).unwrap();
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    let token = cluster.create_tunnel().await.unwrap();
    let _connector = start_connector(&token, &origin.url()).await.unwrap();
    responds(&cluster.edges[1], 200, "origin").await;
    let before = origin.requests();
    assert_eq!(cluster.edges[0].get("/private").await.unwrap().status, 403);
    assert_eq!(origin.requests(), before);
    doctor_finds(cluster.control(), &["edge-1 denies all requests for site"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_connector_finds_an_edge_that_its_token_lacks() {
    let origin = home().await;
    let (mut cluster, token) = with_tunnel(Plan::new(2, &origin.url()), 1).await;
    let address = format!("127.0.0.1:{}", free_port());
    let newer = &mut cluster.edges[1];
    newer
        .configure("listen", "https", address.as_str())
        .unwrap();
    newer.terminate().await.unwrap();
    newer.start().await.unwrap();
    let url = origin.url();
    let state = cluster.root.join("connector");
    let binary = cluster.edges[0].binary.clone();
    let start = || {
        let env = [("STATE_DIRECTORY", crate::text(&state))];
        Process::start(
            "connector",
            &binary,
            &["connect", &token, "--to", &url],
            &env,
        )
        .unwrap()
    };
    let first = start();
    eventually("the connector has saved the address", async || {
        let mut files = std::fs::read_dir(&state)?.flatten().map(|file| file.path());
        let file = files.find(|path| path.extension() == Some("json".as_ref()));
        ensure!(std::fs::read_to_string(file.unwrap_or_default())?.contains(&address));
        Ok(())
    })
    .await
    .unwrap();
    drop(first);
    cluster.edges[0].terminate().await.unwrap();
    let _second = start();
    responds(&cluster.edges[1], 200, "").await;
}
