//! Which edges a purge waits for, including those that have just started. Also covers duplicate node IDs, and a
//! control plane that lacks part of the purge log.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    external::etcd::Etcd,
    links::proxy::{Conditions, Proxy},
    nodes::{
        cluster::{Cluster, EdgeLinks, HOST, Node, Plan},
        process::eventually,
    },
};
use http::Method;
use serde_json::json;
use tokio::{task::JoinSet, time::sleep};
use wire::{PurgeState, PurgeStatus};

use crate::{
    SECOND, installed,
    security::tokens::{call, command},
    started, stored,
};

/// Number of edge restarts.
const RESTARTS: usize = 12;
/// Pause between two requests of a reader.
const READ_EVERY: Duration = Duration::from_millis(2);
/// The message that a node logs if another node has its ID.
const SAME_ID: &str = "two live nodes have the same id";

/// Starts an origin whose page contains its version number.
async fn numbered() -> (Origin, Arc<AtomicU64>) {
    let origin = Origin::start().await.unwrap();
    let version = Arc::new(AtomicU64::new(1));
    let now = version.clone();
    origin.route_by("/a", move |_| {
        let text = now.load(Ordering::SeqCst).to_string();
        MockResponse::bytes(text).max_age(600).into()
    });
    (origin, version)
}

pub(crate) async fn purge(control: &Node) -> PurgeStatus {
    let request_body = json!({"site": "site", "urls": ["/a"]});
    let response = call(control, Method::POST, "/v1/purges", None, &request_body).await;
    assert_eq!(response.status, 200, "{}", response.text());
    serde_json::from_slice(&response.body).unwrap()
}

/// A control plane, and edges under continuous read load.
struct Fixture {
    _origin: Origin,
    version: Arc<AtomicU64>,
    cluster: Cluster,
    /// The version at the last complete purge. No client may get an older one afterwards.
    due: Arc<AtomicU64>,
    /// Responses that were older than `due`.
    old: Arc<Mutex<Vec<String>>>,
    _readers: JoinSet<()>,
}

impl Fixture {
    async fn new(change: fn(Plan) -> Plan) -> Self {
        let (origin, version) = numbered().await;
        let cluster = started(change(Plan::new(3, &origin.url()))).await;
        cluster.settled().await.unwrap();
        let due = Arc::default();
        let old = Arc::default();
        let mut readers = JoinSet::new();
        for edge in &cluster.edges {
            stored(edge, "/a").await;
            readers.spawn(read(edge.url("/a"), Arc::clone(&due), Arc::clone(&old)));
        }
        Self {
            _origin: origin,
            version,
            cluster,
            due,
            old,
            _readers: readers,
        }
    }

    /// Changes the page at the origin, and purges it through the control plane.
    async fn purge(&self) -> PurgeStatus {
        let version = self.version.fetch_add(1, Ordering::SeqCst) + 1;
        let status = purge(self.cluster.control.as_ref().unwrap()).await;
        if status.complete {
            self.due.store(version, Ordering::SeqCst);
        }
        status
    }

    /// Lets the readers run for a moment, and checks that none got an old version.
    async fn nothing_old_is_read(&self, when: &str) {
        sleep(SECOND).await;
        let old = self.old.lock().unwrap();
        assert!(old.is_empty(), "{when}: {old:?}");
    }
}

async fn read(url: String, due: Arc<AtomicU64>, old: Arc<Mutex<Vec<String>>>) {
    let client = Client::new();
    loop {
        let due = due.load(Ordering::SeqCst);
        // Requests fail while the edge is restarting.
        if let Ok(response) = client.get_with(&url, &[("host", HOST)]).await
            && let Ok(version) = response.text().parse::<u64>()
            && version < due
        {
            let text = format!("{url}: version {version}, expected {due}");
            old.lock().unwrap().push(text);
        }
        sleep(READ_EVERY).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_includes_an_edge_as_soon_as_it_is_ready() {
    let mut fixture = Fixture::new(|plan| plan).await;
    let mut complete = 0;
    for round in 0..RESTARTS {
        let edge = &mut fixture.cluster.edges[round % 3];
        edge.terminate().await.unwrap();
        edge.start().await.unwrap();
        let status = fixture.purge().await;
        assert_eq!(status.nodes.len(), 3, "{status:?}");
        complete += usize::from(status.complete);
        fixture.nothing_old_is_read(&format!("{status:?}")).await;
    }
    assert!(
        complete > 0,
        "no purge completed, so the test proves nothing"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_waits_to_rediscover_the_edges_after_a_short_outage() {
    let mut fixture = Fixture::new(Plan::short_timeouts).await;
    let control = fixture.cluster.control().process();
    control.freeze();
    // Real time: gossip must declare the nodes dead.
    sleep(SECOND * 15).await;
    control.thaw();
    let status = fixture.purge().await;
    assert!(status.complete && status.nodes.len() == 3, "{status:?}");
    fixture.nothing_old_is_read("after a stop").await;

    fixture.cluster.control().kill9().await.unwrap();
    fixture.cluster.control().start().await.unwrap();
    let status = fixture.purge().await;
    assert!(status.complete && status.nodes.len() == 3, "{status:?}");
    fixture.nothing_old_is_read("after a restart").await;

    fixture.cluster.control().process().signal_reload();
    for _ in 0..2 {
        let status = fixture.purge().await;
        assert!(status.complete && status.nodes.len() == 3, "{status:?}");
        fixture.nothing_old_is_read("after a reload").await;
    }
}

/// Only gossip fails to reach the second edge.
#[tokio::test(flavor = "multi_thread")]
async fn an_edge_missing_from_gossip_still_counts() {
    let (origin, _) = numbered().await;
    let mut cluster = Plan::new(2, &origin.url()).prepare().await.unwrap();
    let nobody = vec![toml::Value::from("127.0.0.1:9")];
    cluster.edges[1]
        .configure("cluster", "seeds", nobody)
        .unwrap();
    cluster.control().start().await.unwrap();
    for edge in &mut cluster.edges {
        edge.start().await.unwrap();
    }
    let status = purge(cluster.control.as_ref().unwrap()).await;
    assert!(status.complete && status.nodes.len() == 2, "{status:?}");
    // After the control plane restarts, the edges notice that purges do not wait for them yet, and register again.
    cluster.control().kill9().await.unwrap();
    cluster.control().start().await.unwrap();
    let status = purge(cluster.control.as_ref().unwrap()).await;
    assert!(status.complete && status.nodes.len() == 2, "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_absent_edge_is_remembered_across_restarts_until_it_is_forgotten() {
    let (origin, _) = numbered().await;
    let plan = Plan::new(3, &origin.url());
    let plan = plan.site(|site| site.purge_limit = Some("10m".parse().unwrap()));
    let mut cluster = started(plan).await;
    cluster.settled().await.unwrap();
    let wait_for_known = async |control: &Node, expected: &[&str]| {
        eventually("the store lists the edges", async || {
            let backup = control.get_admin("/v1/backup").await?.json()?;
            let items = backup["items"].as_object().context("no items")?;
            let known: Vec<_> = (items.iter())
                .filter(|(_, edge)| {
                    edge.as_str()
                        .is_some_and(|edge| !edge.contains("stopped_at"))
                })
                .filter_map(|(key, _)| key.strip_prefix("edges/"))
                .collect();
            ensure!(known == expected, "{known:?}");
            Ok(())
        })
        .await
        .unwrap();
    };
    wait_for_known(cluster.control(), &["edge-1", "edge-2", "edge-3"]).await;
    // An edge that shuts down cleanly is forgotten automatically.
    cluster.edges[2].terminate().await.unwrap();
    wait_for_known(cluster.control(), &["edge-1", "edge-2"]).await;
    cluster.control().kill9().await.unwrap();
    for edge in &mut cluster.edges[..2] {
        edge.kill9().await.unwrap();
    }
    cluster.control().start().await.unwrap();
    cluster.edges[0].start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(1).await.unwrap();

    let status = purge(control).await;
    assert!(!status.complete && status.nodes.len() == 2, "{status:?}");
    assert_eq!(status.nodes[1].state, PurgeState::Unreachable);
    let (_, report) = command(control, &["doctor"], None).await;
    assert!(report.contains("edge-2 has stopped responding"), "{report}");
    let (code, output) = command(control, &["nodes", "forget", "edge-1"], None).await;
    assert!(code == 1 && output.contains("still running"), "{output}");
    let (code, output) = command(control, &["nodes", "forget", "edge-2"], None).await;
    assert_eq!(code, 0, "{output}");
    let (_, table) = command(control, &["nodes"], None).await;
    assert!(!table.contains("edge-2"), "{table}");
    eventually("purges ignore the forgotten edge", async || {
        let status = purge(control).await;
        ensure!(status.complete && status.nodes.len() == 1, "{status:?}");
        Ok(())
    })
    .await
    .unwrap();
}

/// A permanently dead edge does not leave purges incomplete forever.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_edge_counts_until_its_purge_limit_has_passed() {
    let (origin, _) = numbered().await;
    let plan = Plan::new(2, &origin.url());
    let plan = plan.site(|site| site.purge_limit = Some("4s".parse().unwrap()));
    let mut cluster = started(plan).await;
    cluster.settled().await.unwrap();
    cluster.edges[1].kill9().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let status = purge(control).await;
    assert!(!status.complete, "{status:?}");
    eventually("the purge completes", async || {
        let path = format!("/v1/purges/{}", status.seq);
        let now: PurgeStatus = serde_json::from_slice(&control.get_admin(&path).await?.body)?;
        ensure!(now.complete, "{now:?}");
        let dead = now.nodes.iter().find(|node| node.node.as_str() == "edge-2");
        let dead = dead.context("the dead edge is not listed")?;
        ensure!(dead.state == PurgeState::Unreachable, "{now:?}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_node_ids_are_reported_and_one_receipt_does_not_count_for_both() {
    let (origin, _) = numbered().await;
    let mut cluster = Plan::new(4, &origin.url()).prepare().await.unwrap();
    // One edge has a copy of the first edge's file, and another has the control plane's ID.
    for (edge, id) in [(1, "edge-1"), (2, "control")] {
        cluster.edges[edge].configure("node", "id", id).unwrap();
    }
    cluster.control().start().await.unwrap();
    for edge in &mut cluster.edges {
        edge.start().await.unwrap();
    }
    let status = purge(cluster.control.as_ref().unwrap()).await;
    assert!(!status.complete, "{status:?}");
    let control = cluster.control.as_ref().unwrap();
    for node in cluster.edges[..3].iter().chain([control]) {
        let log = node.log();
        eventually(&format!("{} logs the duplicate", node.id), async || {
            let output = log.matching(SAME_ID);
            ensure!(
                output.iter().any(|line| line.contains("node.id")),
                "{output:?}"
            );
            Ok(())
        })
        .await
        .unwrap();
    }
    eventually("both ids are listed", async || {
        let nodes = control.get_admin("/v1/nodes").await?.json()?;
        let ids = nodes["same_id"].as_array().context("none")?.iter();
        let ids: Vec<_> = ids.filter_map(|same| same["node"].as_str()).collect();
        ensure!(ids == ["control", "edge-1"], "{nodes}");
        Ok(())
    })
    .await
    .unwrap();
    let (code, table) = command(control, &["nodes"], None).await;
    assert_eq!(code, 0, "{table}");
    for id in ["control", "edge-1"] {
        let named = format!("id: {id} is the id of several nodes");
        assert!(table.contains(&named), "{table}");
    }
    let status = purge(control).await;
    assert!(!status.complete, "{status:?}");
    for receipt in status
        .nodes
        .iter()
        .filter(|node| node.node.as_str() != "edge-4")
    {
        let reason = receipt.reason.clone().unwrap_or_default();
        assert!(reason.contains("node.id"), "{status:?}");
    }

    // A restarted edge is not mistaken for a duplicate, however it was stopped.
    cluster.edges[3].kill9().await.unwrap();
    cluster.edges[3].start().await.unwrap();
    // Real time: a duplicate would be reported within this time.
    sleep(SECOND * 10).await;
    for node in cluster.nodes() {
        let output = node.log().matching(SAME_ID);
        assert!(
            !output.iter().any(|line| line.contains("edge-4")),
            "{output:?}"
        );
    }
}

/// The edge can only reach a control plane that itself receives no purges.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn a_control_plane_cut_off_from_its_store_does_not_confirm_the_log() {
    let binary = installed("etcd");
    let etcd = Etcd::start(&binary, 1).await.unwrap();
    let to_etcd = Proxy::start(&etcd.members()[0], Conditions::default())
        .await
        .unwrap();
    let (origin, version) = numbered().await;
    let plan = Plan::new(1, &origin.url()).links(EdgeLinks::Uplinks);
    let mut plan = plan.store(etcd.url());
    plan.site.purge_limit = Some("6s".parse().unwrap());
    plan.doubled = true;
    let mut cluster = plan.prepare().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let mut config = control.read_config().unwrap();
    let through_link = format!("etcd://{}", to_etcd.address());
    config.insert("store".into(), through_link.into());
    control.write_config(&config).unwrap();
    let control_urls = vec![toml::Value::from(control.url(""))];
    cluster.edges[0]
        .configure("cluster", "control_plane", control_urls)
        .unwrap();
    for control in cluster.control.iter_mut().chain(&mut cluster.second) {
        control.start().await.unwrap();
    }
    cluster.edges[0].start().await.unwrap();
    cluster.settled().await.unwrap();
    let edge = &cluster.edges[0];
    stored(edge, "/a").await;

    let cut = Conditions {
        cut: true,
        ..Conditions::default()
    };
    to_etcd.set(cut);
    cluster.uplink(0).set(cut);
    version.store(2, Ordering::SeqCst);
    let told = purge(cluster.second.as_ref().unwrap()).await;
    assert!(!told.complete, "{told:?}");
    // Real time: the edge's purge checks must keep failing to confirm that it is up to date, until `purge_limit` has
    // passed.
    sleep(SECOND * 9).await;
    assert_eq!(edge.get("/a").await.unwrap().text(), "2");

    // An edge of the previous release would assume that the log is complete, so it gets an error. Operators still
    // get the log.
    let log = cluster.control.as_ref().unwrap().url("/v1/purges");
    for (headers, status) in [(&[("cdn-node", "edge-1")][..], 503), (&[], 200)] {
        let response = Client::new().get_with(&log, headers).await.unwrap();
        assert_eq!(response.status, status, "{}", response.text());
    }

    // The control plane reaches its store again.
    to_etcd.set(Conditions::default());
    stored(edge, "/a").await;
    assert_eq!(edge.get("/a").await.unwrap().text(), "2");
}
