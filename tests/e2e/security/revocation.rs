//! Revoking trust while visitors are served: rotating the cluster secret, and revoking nodes.

use std::{
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use anyhow::{Context as _, Result, ensure};
use crypto::{identity::NodeKey, secret::ClusterSecret};
use harness::{
    clients::{cache_status::Source, client::Client},
    doubles::origin::{MockResponse, Origin},
    external::etcd::Etcd,
    nodes::{
        cluster::{HOST, Node, Plan},
        process::{eventually, free_port, run},
    },
};
use http::Method;
use link::auth::Signer;
use runtime::clock::Clock;
use rustix::fs::{CWD, Mode, mkfifoat};
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    SECOND, heard_of, installed,
    operations::reload::KeepAliveConnection,
    security::{
        node_tls::{links_of, refusals, response_over},
        tokens::{call, command},
    },
    started, stored,
};

/// Starts an origin where the body of each page is its path.
async fn origin_of_paths() -> Origin {
    let page = |path: &str| {
        let page = MockResponse::bytes(path.to_owned()).max_age(600);
        // An origin that is as fast as the peers would be tried before them.
        if path.starts_with("/shared") {
            page.head_after(SECOND / 4)
        } else {
            page
        }
    };
    let by = Origin::start_by(([127, 0, 0, 1], 0).into(), move |seen| {
        page(seen.path()).into()
    });
    by.await.unwrap()
}

/// Visitors that keep requesting new pages, so that edges constantly fetch from each other.
struct Visitors {
    stop: Arc<AtomicBool>,
    /// The number of pages that each visitor has received.
    pages: Vec<Arc<AtomicU64>>,
    all: JoinSet<Result<u64>>,
}

impl Visitors {
    fn of(edges: &[Node]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut all = JoinSet::new();
        let mut pages = Vec::new();
        for edge in edges {
            for keeps in [true, false] {
                let count = Arc::<AtomicU64>::default();
                all.spawn(visit(edge.http, keeps, stop.clone(), count.clone()));
                pages.push(count);
            }
        }
        Self { stop, pages, all }
    }

    /// Waits until each visitor has received another 60 pages. Panics if one fails.
    async fn progress(&mut self) {
        let pages = || self.pages.iter().map(|count| count.load(Ordering::Relaxed));
        let before: Vec<_> = pages().collect();
        eventually("all visitors get pages", async || {
            if let Some(ended) = self.all.try_join_next() {
                panic!("a visitor failed: {ended:?}");
            }
            ensure!(pages().zip(&before).all(|(now, before)| now > before + 60));
            Ok(())
        })
        .await
        .unwrap();
    }

    /// Stops the visitors, and checks that each got every page on the first attempt.
    async fn assert_all_served(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(visitor) = self.all.join_next().await {
            let pages = visitor.unwrap().unwrap();
            assert!(pages > 100, "only {pages}");
        }
    }
}

async fn visit(
    to: SocketAddr,
    keeps: bool,
    stop: Arc<AtomicBool>,
    pages: Arc<AtomicU64>,
) -> Result<u64> {
    let mut connection = KeepAliveConnection::open(to).await?;
    for n in 0_u64.. {
        let path = format!("/{n}");
        let (body, closes) = connection.get(&path).await.with_context(|| path.clone())?;
        ensure!(body == path, "{path}: {body:?}");
        pages.store(n, Ordering::Relaxed);
        if stop.load(Ordering::Relaxed) {
            return Ok(n);
        }
        if closes || !keeps {
            connection = KeepAliveConnection::open(to).await?;
        }
        sleep(SECOND / 200).await;
    }
    Ok(0)
}

/// Requests the private keys as a node with the secret in this file, and returns the status.
async fn request_keys(control: &Node, secret: &Path, id: &str) -> u16 {
    let signer = Signer::new(ClusterSecret::load(secret).unwrap(), id.parse().unwrap());
    let path = format!("{}?since=0", wire::SEALED_CERTIFICATES);
    let to = wire::CONTROL_PLANES.parse().unwrap();
    let signed = signer.sign(&to, "GET", &path, Clock::system().unix_ms());
    let headers = signed.iter().map(|(name, value)| (*name, value.as_str()));
    let headers: Vec<_> = headers.collect();
    let response = Client::new().get_with(&control.url(&path), &headers).await;
    response.unwrap().status
}

/// Returns the change log entries of this kind, newest first, as actor, action and subject.
async fn changes(control: &Node, kind: &str) -> Vec<String> {
    let all = control
        .get_admin("/v1/changes")
        .await
        .unwrap()
        .json()
        .unwrap();
    let all = all.as_array().unwrap().iter();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    all.filter(|one| one["kind"] == kind)
        .map(|one| ["by", "what", "subject"].map(|name| text(&one[name])))
        .map(|words| words.join(" "))
        .collect()
}

/// Checks that one edge fetches a new page from the other.
async fn share(edges: [&Node; 2], mark: &str) {
    let path = format!("/shared-{mark}");
    assert_eq!(edges[0].get(&path).await.unwrap().text(), path);
    eventually("the other edge lists the holder", async || {
        let reported = edges[1].explain(&path).await?;
        let mut holders = reported["holders"].as_array().into_iter().flatten();
        ensure!(
            holders.any(|holder| holder["id"] == *edges[0].id),
            "{reported}"
        );
        Ok(())
    })
    .await
    .unwrap();
    let second = edges[1].get(&path).await.unwrap();
    assert_eq!(second.text(), path);
    assert_eq!(
        second.cache_status().source(),
        Source::Peer(edges[0].id.clone())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_is_rotated_without_a_failed_request_and_persists() {
    let origin = origin_of_paths().await;
    let mut cluster = started(Plan::new(3, &origin.url())).await;
    cluster.settled().await.unwrap();
    let secret = cluster.secret.clone();
    let control = cluster.control.as_ref().unwrap();
    assert_eq!(request_keys(control, &secret, "edge-1").await, 200);

    let mut visitors = Visitors::of(&cluster.edges);
    visitors.progress().await;
    for _ in 0..2 {
        let (code, output) = command(control, &["secret", "rotate"], None).await;
        assert!(code == 0 && !output.contains("left behind"), "{output}");
        assert!(output.contains("all nodes have the new secret"), "{output}");
    }
    visitors.progress().await;
    visitors.assert_all_served().await;
    let journal = eventually("the journal has both rotations", async || {
        let journal = changes(control, "secret").await;
        ensure!(journal.len() >= 4, "{journal:?}");
        Ok(journal)
    });
    assert_eq!(
        journal.await.unwrap(),
        [
            "loopback changed the cluster's secret",
            "loopback began to change the cluster's secret",
            "loopback changed the cluster's secret",
            "loopback began to change the cluster's secret"
        ]
    );
    for node in cluster.nodes() {
        let refused = node.log().matching("does not know the cluster secret");
        assert!(refused.is_empty(), "{}: {refused:?}", node.id);
    }

    // The old secret, which is still in the operator's file, is no longer accepted.
    let control = cluster.control.as_ref().unwrap();
    assert_eq!(request_keys(control, &secret, "edge-1").await, 401);
    for node in cluster.nodes() {
        let kept = node.data_dir.join("secret");
        let mode = std::fs::metadata(&kept).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{}", node.id);
        let config = node.config.to_str().unwrap();
        let (_, output) = run(&node.binary, &["check", "--config", config], &[])
            .await
            .unwrap();
        assert!(output.contains("delivered by a control plane"), "{output}");
        let secret = std::fs::read_to_string(&kept).unwrap();
        let secret = secret.lines().last().unwrap();
        assert!(!output.contains(secret), "{output}");
    }

    cluster.control().terminate().await.unwrap();
    cluster.control().start().await.unwrap();
    for edge in &mut cluster.edges {
        edge.terminate().await.unwrap();
        edge.start().await.unwrap();
    }
    cluster.settled().await.unwrap();
    let [first, second, _] = &cluster.edges[..] else {
        panic!("three edges");
    };
    share([first, second], "after").await;

    // A node that was down during the rotation cannot rejoin, and its log explains the fix.
    let late = &mut cluster.edges[2];
    late.terminate().await.unwrap();
    std::fs::remove_file(late.data_dir.join("secret")).unwrap();
    late.start().await.unwrap();
    let log = late.log();
    eventually("the log has a hint", async || {
        ensure!(!log.matching("edge-node join TOKEN").is_empty());
        Ok(())
    })
    .await
    .unwrap();
    eventually("the edge that left is no longer a peer", async || {
        ensure!(cluster.edges[0].peers().await? == ["edge-2"]);
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(cluster.edges[2].get("/late").await.unwrap().text(), "/late");
}

/// Checks whether the control plane lists a node as alive.
async fn is_alive(control: &Node, id: &str) -> Result<bool> {
    let nodes = control.get_admin("/v1/nodes").await?.json()?;
    let nodes = nodes["nodes"].as_array().context("no nodes")?;
    Ok(nodes
        .iter()
        .any(|node| node["id"] == id && node["alive"] == true))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_edge_is_excluded_and_the_others_keep_serving() {
    let origin = origin_of_paths().await;
    let mut cluster = started(Plan::new(3, &origin.url())).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let (code, output) = command(control, &["nodes", "revoke", "edge-9", "--yes"], None).await;
    assert!(code != 0, "{output}");
    assert!(
        output.contains("known nodes: control, edge-1, edge-2, edge-3"),
        "{output}"
    );
    let (code, output) = command(control, &["nodes", "revoke", "edge-3"], None).await;
    assert!(code != 0 && output.contains("--yes"), "{output}");

    stored(&cluster.edges[2], "/shared-its").await;
    heard_of(&cluster.edges[0], "edge-3", 1).await.unwrap();
    stored(&cluster.edges[0], "/shared-its").await;
    let mut visitors = Visitors::of(&cluster.edges[..2]);
    visitors.progress().await;
    let path = "/v1/nodes/edge-3/revoke";
    let revoked = call(control, Method::POST, path, None, &Value::Null).await;
    assert_eq!(revoked.status, 200, "{}", revoked.text());
    // The revocation applies immediately, before the other nodes have a new secret.
    assert!(!is_alive(control, "edge-3").await.unwrap());
    assert_eq!(request_keys(control, &cluster.secret, "edge-3").await, 401);
    eventually("the revoked edge is not a peer", async || {
        for (edge, peer) in [(0, "edge-2"), (1, "edge-1")] {
            let peers = cluster.edges[edge].peers().await?;
            ensure!(peers == [peer], "{peers:?}");
        }
        Ok(())
    })
    .await
    .unwrap();
    let steer = format!("http://{}/a", control.steer.unwrap());
    let port = format!(":{}/", cluster.edges[2].http.port());
    for _ in 0..6 {
        let steered = Client::new().get_with(&steer, &[("host", HOST)]).await;
        let steered = steered.unwrap();
        let to = steered.header("location").unwrap_or_default();
        assert!(steered.status == 307 && !to.contains(&port), "{to}");
    }
    eventually("the other nodes have a new secret", async || {
        let state = control.get_admin("/v1/secret/rotate").await?.json()?;
        ensure!(state["state"] == "done", "{state}");
        ensure!(state["left_behind"].is_null(), "{state}");
        Ok(())
    })
    .await
    .unwrap();
    visitors.progress().await;
    visitors.assert_all_served().await;

    let why = cluster.edges[0].explain("/shared-its").await.unwrap()["why"].to_string();
    assert!(why.contains("by edge-3, which is revoked"), "{why}");

    // The revoked edge still serves its own visitors, but no other node communicates with it.
    assert_eq!(cluster.edges[2].get("/own").await.unwrap().text(), "/own");
    // The other nodes log the revoked edge by name, although it lacks the new secret.
    let key = NodeKey::open(&cluster.edges[2].data_dir).unwrap();
    let links = links_of("edge-3", key, &cluster.secret);
    let edge = &cluster.edges[0];
    for (node, at) in [(control, control.http), (edge, edge.peer.unwrap())] {
        assert_eq!(response_over(&links, at).await, b"", "{}", node.id);
        eventually("the revoked edge is refused", async || {
            ensure!(refusals(node, "127.0.0.1", "edge-3 was revoked") > 0);
            Ok(())
        })
        .await
        .unwrap();
    }
    let (_, table) = command(control, &["nodes"], None).await;
    assert!(table.contains("revoked: edge-3, by loopback"), "{table}");
    let (_, problems) = command(control, &["doctor"], None).await;
    assert!(!problems.contains("has stopped responding"), "{problems}");
    assert_eq!(changes(control, "node").await, ["loopback revoked edge-3"]);
    let secret = changes(control, "secret").await;
    assert_eq!(secret[0], "loopback changed the cluster's secret");

    // The revocation survives restarts.
    cluster.control().terminate().await.unwrap();
    cluster.control().start().await.unwrap();
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    edge.start().await.unwrap();
    let [first, second, _] = &cluster.edges[..] else {
        panic!("three edges");
    };
    share([first, second], "after").await;
    // Gossip may not have reached the restarted edge yet, although the other one knows it.
    heard_of(first, "edge-2", 0).await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    assert!(!is_alive(control, "edge-3").await.unwrap());
    assert_eq!(first.peers().await.unwrap(), ["edge-2"]);
    let (code, output) = command(control, &["nodes", "readmit", "edge-3"], None).await;
    assert!(code == 0 && output.contains("invite it again"), "{output}");
    let (_, table) = command(control, &["nodes"], None).await;
    assert!(!table.contains("revoked:"), "{table}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_without_gossip_delays_the_rotation_after_a_revocation() {
    let origin = origin_of_paths().await;
    let mut cluster = Plan::new(2, &origin.url()).prepare().await.unwrap();
    let with_gossip = cluster.edges[1].read_config().unwrap();
    let nobody = vec![format!("127.0.0.1:{}", free_port())];
    cluster.edges[1]
        .configure("cluster", "seeds", nobody)
        .unwrap();
    cluster.control().start().await.unwrap();
    for edge in &mut cluster.edges {
        edge.start().await.unwrap();
    }
    let control = cluster.control.as_ref().unwrap();
    let reports = async |control: &Node, problem: &str, is_found: bool| {
        eventually(problem, async || {
            let (_, report) = command(control, &["doctor"], None).await;
            ensure!(report.contains(problem) == is_found, "{report}");
            Ok(())
        })
        .await
        .unwrap();
    };
    reports(control, "edge-2 is running, but missing from gossip", true).await;
    let (_, table) = command(control, &["nodes"], None).await;
    let is_its_row = |row: &str| row.starts_with("edge-2") && row.contains("no-udp");
    assert!(table.lines().any(is_its_row), "{table}");
    for line in [
        &["secret", "rotate"][..],
        &["nodes", "revoke", "edge-1", "--yes"],
    ] {
        let (code, output) = command(control, line, None).await;
        assert!(
            code == 1 && output.contains("lock them out: edge-2"),
            "{output}"
        );
    }

    // The warning and the retry survive a restart.
    cluster.edges[0].kill9().await.unwrap();
    cluster.control().terminate().await.unwrap();
    cluster.control().start().await.unwrap();
    let exposed = "edge-1 still knows the cluster secret";
    reports(cluster.control(), exposed, true).await;
    cluster.edges[1].terminate().await.unwrap();
    cluster.edges[1].write_config(&with_gossip).unwrap();
    cluster.edges[1].start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    eventually("the rotation is retried", async || {
        let state = control.get_admin("/v1/secret/rotate").await?.json()?;
        ensure!(
            state["state"] == "done" && state["left_behind"].is_null(),
            "{state}"
        );
        Ok(())
    })
    .await
    .unwrap();
    reports(control, exposed, false).await;
    assert_eq!(request_keys(control, &cluster.secret, "edge-9").await, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_applies_each_revocation_while_its_disk_is_stalled() {
    let origin = origin_of_paths().await;
    let cluster = started(Plan::new(3, &origin.url())).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    // Stall the edge's write of `trust.new`: writing to a FIFO without a reader blocks.
    let disk = edge.data_dir.join("trust.new");
    eventually("the edge is not writing its first list", async || {
        Ok(mkfifoat(CWD, disk.as_path(), Mode::RUSR | Mode::WUSR)?)
    })
    .await
    .unwrap();
    let revoked = ["edge-2", "edge-3"];
    for (n, name) in revoked.into_iter().enumerate() {
        let path = format!("/v1/nodes/{name}/revoke");
        let response = call(control, Method::POST, &path, None, &Value::Null).await;
        assert_eq!(response.status, 200, "{}", response.text());
        eventually("the edge has the new list", async || {
            let log = edge.log();
            let changes = log.matching("the list of untrusted nodes has changed");
            ensure!(changes.len() > n, "{changes:?}");
            Ok(())
        })
        .await
        .unwrap();
    }

    let aside = edge.data_dir.join("aside");
    std::fs::rename(&disk, &aside).unwrap();
    let mut options = std::fs::OpenOptions::new();
    drop(options.read(true).write(true).open(&aside));
    eventually("the newest list is on disk", async || {
        let list = std::fs::read_to_string(edge.data_dir.join("trust.json"))?;
        ensure!(revoked.iter().all(|name| list.contains(name)), "{list}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn two_control_planes_agree_on_a_secret_although_one_is_killed() {
    let binary = installed("etcd");
    let etcd = Etcd::start(&binary, 1).await.unwrap();
    let origin = origin_of_paths().await;
    let mut plan = Plan::new(2, &origin.url()).store(etcd.url());
    plan.doubled = true;
    let mut cluster = started(plan).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let path = "/v1/secret/rotate";
    let begun = call(control, Method::POST, path, None, &Value::Null).await;
    assert_eq!(begun.status, 202, "{}", begun.text());
    cluster.control().kill9().await.unwrap();
    cluster.control().start().await.unwrap();
    let controls = [&cluster.control, &cluster.second].map(|one| one.as_ref().unwrap());
    for control in controls {
        eventually("the change is done", async || {
            let state = control.get_admin(path).await?.json()?;
            ensure!(state["state"] == "done", "{state}");
            ensure!(state["left_behind"].is_null(), "{state}");
            Ok(())
        })
        .await
        .unwrap();
    }
    // Either control plane reaches all edges.
    cluster.settled().await.unwrap();
    for (n, control) in controls.into_iter().enumerate() {
        assert_eq!(request_keys(control, &cluster.secret, "edge-1").await, 401);
        eventually("a purge reaches all edges", async || {
            let purge = json!({"site": "site", "urls": [format!("/{n}")]});
            let purged = call(control, Method::POST, "/v1/purges", None, &purge).await;
            let purged = purged.json()?;
            ensure!(purged["complete"] == true, "{purged}");
            ensure!(
                purged["nodes"].as_array().map(Vec::len) == Some(2),
                "{purged}"
            );
            Ok(())
        })
        .await
        .unwrap();
    }

    // A revoked control plane can still read the store, but must neither revoke others nor readmit itself.
    let [first, second] = controls;
    let (code, output) = command(first, &["nodes", "revoke", &second.id, "--yes"], None).await;
    assert_eq!(code, 0, "{output}");
    for line in [
        &["nodes", "revoke", first.id.as_str(), "--yes"][..],
        &["secret", "rotate"],
        &["nodes", "invite"],
        &["nodes", "readmit", second.id.as_str()],
    ] {
        let (code, output) = command(second, line, None).await;
        assert!(
            code != 0 && output.contains("was revoked: use another"),
            "{output}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: waits until the edge is left behind"]
async fn an_edge_that_accepts_no_connections_does_not_block_a_rotation() {
    let origin = origin_of_paths().await;
    let mut cluster = Plan::new(2, &origin.url()).prepare().await.unwrap();
    let closed = format!("127.0.0.1:{}", free_port());
    cluster.edges[1]
        .configure("advertise", "peer", closed)
        .unwrap();
    cluster.start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(2).await.unwrap();
    let (_, output) = command(control, &["secret", "rotate"], None).await;
    assert!(
        output.contains("edge-2") && output.contains("cannot be reached"),
        "{output}"
    );
    let status = control
        .get_admin("/v1/secret/rotate")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(status["state"], "done", "{status}");
}
