//! Audits that compare objects from peers with the origin, and quarantine of nodes that sign forged content.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, ensure};
use harness::{
    clients::{cache_status::Source, client::Client},
    doubles::{
        liar::{Liar, Lie, ObjectCopy},
        origin::{MockResponse, Origin},
    },
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::eventually,
    },
};
use serde_json::Value;
use site::rules::Shield;
use tokio::sync::watch;

use crate::{heard_of, security::tokens::command, started, stored};

/// The body that the origin sends.
const GENUINE: &str = "as the origin has it";

fn tagged(body: &'static str, tag: &str) -> MockResponse {
    let response = MockResponse::bytes(body).max_age(600);
    response.header("etag", format!("\"{tag}\""))
}

/// Returns the plan for a cluster that audits every object.
fn plan(edges: usize, origin: &Origin) -> Plan {
    Plan::new(edges, &origin.url()).edge_setting("peer", "audits", true)
}

/// Waits until `edge` has counted `count` audits with this result.
async fn audited(edge: &Node, result: &str, count: f64) -> Result<()> {
    let label = format!("result=\"{result}\"");
    eventually(&format!("{} has audited", edge.id), async || {
        let found = edge.metric("edge_audits_total", &[&label]).await?;
        ensure!(found >= count, "{found} of {count} are {result}");
        Ok(())
    })
    .await
}

/// Starts a member that serves forged bodies for `paths`, and waits until all edges know that it holds them.
pub(crate) async fn lying_about(cluster: &Cluster, origin: &Origin, paths: &[&str]) -> Liar {
    let liar = Liar::join(cluster, Lie::Invents).await.unwrap();
    let mut objects = Vec::new();
    for path in paths {
        let url = format!("{}{path}", origin.url());
        let sent = Client::new().get(&url).await.unwrap();
        let explained = cluster.edges[0].explain(path).await.unwrap();
        let key = explained["key"].as_str().unwrap().parse().unwrap();
        objects.push((key, ObjectCopy::of(&sent)));
    }
    liar.advertise(objects);
    for edge in &cluster.edges {
        heard_of(edge, &liar.id, paths.len() as u64).await.unwrap();
    }
    liar
}

/// Returns the reasons that the edge's `/explain` gives for `path`.
async fn reasons(edge: &Node, path: &str) -> String {
    edge.explain(path).await.unwrap()["why"].to_string()
}

/// Returns the control plane's node list.
async fn nodes(control: &Node) -> Result<Value> {
    control.get_admin("/v1/nodes").await?.json()
}

/// Waits until `liar` is quarantined for its response for `path`.
async fn in_quarantine(control: &Node, liar: &Liar, path: &str) -> Result<()> {
    eventually("the liar is quarantined", async || {
        let nodes = nodes(control).await?;
        let one = &nodes["quarantined"][0];
        ensure!(one["node"] == liar.id, "{nodes}");
        let reason = one["reason"].as_str().unwrap_or_default();
        ensure!(reason.contains(path), "{reason}");
        Ok(())
    })
    .await
}

/// Waits until `doctor` reports the problem `id`.
async fn doctor_reports(control: &Node, id: &str) -> Result<()> {
    eventually(&format!("the doctor finds {id}"), async || {
        let report = control.get_admin("/v1/doctor").await?.json()?;
        let mut problems = report["problems"].as_array().into_iter().flatten();
        ensure!(problems.any(|problem| problem["id"] == id), "{report}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn origins_that_change_or_fail_cause_no_misbehaviour_reports() {
    let origin = Origin::start().await.unwrap();
    for path in ["/same", "/new", "/fails"] {
        origin.route(path, tagged(GENUINE, "1"));
    }
    for (path, tag) in [("/dynamic", None), ("/careless", Some("\"1\""))] {
        let requests = AtomicU64::new(0);
        origin.route_by(path, move |_| {
            let body = requests.fetch_add(1, Ordering::Relaxed).to_string();
            let response = MockResponse::bytes(body).max_age(600);
            match tag {
                Some(tag) => response.header("etag", tag).into(),
                None => response.into(),
            }
        });
    }
    let cluster = started(plan(3, &origin)).await;
    cluster.settled().await.unwrap();
    let holder = &cluster.edges[0];
    let edge = &cluster.edges[1];
    let all = ["/same", "/new", "/dynamic", "/careless", "/fails"];
    for path in all {
        holder.get(path).await.unwrap();
        stored(holder, path).await;
    }
    heard_of(edge, &holder.id, all.len() as u64).await.unwrap();

    origin.route("/new", tagged("something newer", "2"));
    origin.route("/fails", MockResponse::status(503));
    let get = async |path: &str| {
        let response = edge.get(path).await.unwrap();
        let source = response.cache_status().source();
        assert!(matches!(source, Source::Peer(_)), "{path}: {source:?}");
    };
    for path in all.into_iter().take(4) {
        get(path).await;
    }
    for (result, count) in [("same", 1.0), ("changed", 1.0), ("unclear", 2.0)] {
        audited(edge, result, count).await.unwrap();
    }
    // Request the failing path last, because audits are suspended while the origin is failing.
    get("/fails").await;
    audited(edge, "failed", 1.0).await.unwrap();

    for path in all {
        let response = edge.get(path).await.unwrap();
        assert!(response.cache_status().hit, "{path} is still cached");
    }
    for result in ["result=\"lie\"", "result=\"suspicion\""] {
        let found = edge.metric("edge_audits_total", &[result]).await;
        assert_eq!(found.unwrap(), 0.0, "{result}");
    }
    let control = cluster.control.as_ref().unwrap();
    let accused = control.metric("control_plane_accusations_total", &[]).await;
    assert_eq!(accused.unwrap(), 0.0);
    let nodes = nodes(control).await.unwrap();
    assert!(nodes["quarantined"].is_null(), "{nodes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn origins_that_differ_from_each_other_cause_no_misbehaviour_reports() {
    let origins = [
        Origin::start().await.unwrap(),
        Origin::start().await.unwrap(),
    ];
    let paths = Vec::from_iter((0..16).map(|number| format!("/page/{number}")));
    for path in &paths {
        origins[0].route(path, tagged("served by a", "1"));
        origins[1].route(path, tagged("served by b", "1"));
    }
    let plan =
        plan(2, &origins[0]).site(|site| site.origins.push(origins[1].url().as_str().into()));
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    let holder = &cluster.edges[0];
    let edge = &cluster.edges[1];
    for path in &paths {
        stored(holder, path).await;
    }
    heard_of(edge, &holder.id, paths.len() as u64)
        .await
        .unwrap();
    for (done, path) in (1_u32..).zip(&paths) {
        edge.get(path).await.unwrap();
        let ended = eventually("the audit has ended", async || {
            ensure!(edge.metric("edge_audits_total", &[]).await? >= done.into());
            Ok(())
        });
        ended.await.unwrap();
        let lies = edge.metric("edge_audits_total", &["result=\"lie\""]).await;
        assert_eq!(lies.unwrap(), 0.0);
    }
}

/// The origin delays its response to the audit.
#[tokio::test(flavor = "multi_thread")]
async fn no_visitor_waits_for_an_audit() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", tagged(GENUINE, "1"));
    let cluster = started(plan(3, &origin)).await;
    cluster.settled().await.unwrap();
    let holder = &cluster.edges[0];
    let edge = &cluster.edges[1];
    stored(holder, "/a").await;
    heard_of(edge, &holder.id, 1).await.unwrap();

    let open = watch::Sender::new(false);
    origin.route("/a", tagged(GENUINE, "1").held(open.subscribe()));
    let response = edge.get("/a").await.unwrap();
    let source = response.cache_status().source();
    assert!(matches!(source, Source::Peer(_)), "{source:?}");
    assert_eq!(response.text(), GENUINE);
    eventually("the audit reaches the origin", async || {
        ensure!(origin.received("/a").len() == 2);
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(edge.get("/a").await.unwrap().text(), GENUINE);
    let audits = edge.metric("edge_audits_total", &[]).await.unwrap();
    assert_eq!(audits, 0.0, "the audit is still running");
    open.send_replace(true);
    audited(edge, "same", 1.0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lying_node_is_quarantined_until_an_operator_readmits_it() {
    let origin = Origin::start().await.unwrap();
    let paths = ["/a", "/b"];
    for path in paths {
        origin.route(path, tagged(GENUINE, "1"));
    }
    let mut cluster = plan(3, &origin).prepare().await.unwrap();
    // With audits off, this edge cannot detect a forgery itself.
    let trusting = &cluster.edges[1];
    trusting.configure("peer", "audits", false).unwrap();
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    let liar = lying_about(&cluster, &origin, &paths).await;
    let finder = &cluster.edges[0];
    let trusting = &cluster.edges[1];
    let control = cluster.control.as_ref().unwrap();

    stored(trusting, "/b").await;
    assert_ne!(trusting.get("/b").await.unwrap().text(), GENUINE);
    assert_ne!(finder.get("/a").await.unwrap().text(), GENUINE);
    in_quarantine(control, &liar, "/a").await.unwrap();
    for edge in &cluster.edges {
        eventually("the edge drops the liar", async || {
            let peers = edge.peers().await?;
            ensure!(!peers.contains(&liar.id), "{}: {peers:?}", edge.id);
            Ok(())
        })
        .await
        .unwrap();
    }
    eventually("the liar's objects are not used", async || {
        let why = reasons(trusting, "/b").await;
        ensure!(why.contains("which is in quarantine"), "{why}");
        Ok(())
    })
    .await
    .unwrap();

    for edge in &cluster.edges {
        for path in paths {
            let response = edge.get(path).await.unwrap();
            assert_eq!(response.text(), GENUINE, "{path} at {}", edge.id);
        }
    }
    // The ETag also came from the liar, so it must not be used for revalidation.
    let requests = origin.received("/b");
    let mut tags = requests.iter().map(|seen| seen.header("if-none-match"));
    assert!(tags.all(|tag| tag.is_none()), "{requests:?}");
    let why = reasons(finder, "/a").await;
    assert!(why.contains("audit against the origin"), "{why}");
    doctor_reports(control, "quarantine-liar").await.unwrap();

    let (code, output) = command(control, &["nodes", "readmit", &liar.id], None).await;
    assert_eq!(code, 0, "{output}");
    for edge in &cluster.edges {
        eventually("the node is readmitted", async || {
            let peers = edge.peers().await?;
            ensure!(peers.contains(&liar.id), "{}: {peers:?}", edge.id);
            Ok(())
        })
        .await
        .unwrap();
    }
    let nodes = nodes(control).await.unwrap();
    assert!(nodes["quarantined"].is_null(), "{nodes}");
}

/// The origin sent different bytes to one edge, which signed them in good faith.
#[tokio::test(flavor = "multi_thread")]
async fn objects_of_a_quarantined_node_are_not_reused_even_by_that_node() {
    let origin = Origin::start().await.unwrap();
    let paths = ["/a", "/b", "/c"];
    let plan = plan(3, &origin).site(|site| site.shield = Some(Shield::None));
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    let deceived = &cluster.edges[0];
    let finder = &cluster.edges[1];
    for path in paths {
        origin.route(path, tagged("damaged on the way", "1"));
        stored(deceived, path).await;
        origin.route(path, tagged(GENUINE, "1"));
    }
    heard_of(finder, &deceived.id, 3).await.unwrap();
    finder.get("/a").await.unwrap();
    let log = deceived.log();
    log.wait_for("this node is in quarantine").await.unwrap();
    let is_ready = async |wanted: bool| {
        let ready = eventually("/readyz is updated", async || {
            ensure!((deceived.get_admin("/readyz").await?.status == 200) == wanted);
            Ok(())
        });
        ready.await.unwrap();
    };
    is_ready(false).await;
    assert_eq!(deceived.get("/b").await.unwrap().text(), GENUINE);

    let control = cluster.control.as_ref().unwrap();
    let (code, output) = command(control, &["nodes", "readmit", &deceived.id], None).await;
    assert_eq!(code, 0, "{output}");
    is_ready(true).await;
    cluster.settled().await.unwrap();
    for edge in cluster.edges.iter().rev() {
        assert_eq!(edge.get("/c").await.unwrap().text(), GENUINE, "{}", edge.id);
    }
}

/// The edge avoids the node afterwards, so it finds no second forgery to report.
#[tokio::test(flavor = "multi_thread")]
async fn a_forgery_found_while_the_control_plane_is_down_is_reported_later() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", tagged(GENUINE, "1"));
    let mut cluster = started(plan(3, &origin)).await;
    cluster.settled().await.unwrap();
    let liar = lying_about(&cluster, &origin, &["/a"]).await;
    let finder = &cluster.edges[0];
    let control = cluster.control.as_mut().unwrap();
    control.kill9().await.unwrap();
    assert_ne!(finder.get("/a").await.unwrap().text(), GENUINE);
    audited(finder, "lie", 1.0).await.unwrap();
    control.start().await.unwrap();
    in_quarantine(control, &liar, "/a").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn quarantine_needs_confirmation_by_a_third_edge() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", tagged(GENUINE, "1"));
    let cluster = started(plan(1, &origin)).await;
    cluster.settled().await.unwrap();
    let _liar = lying_about(&cluster, &origin, &["/a"]).await;
    let edge = &cluster.edges[0];
    let control = cluster.control.as_ref().unwrap();
    assert_ne!(edge.get("/a").await.unwrap().text(), GENUINE);
    eventually("the edge replaces the forgery", async || {
        let response = edge.get("/a").await?;
        ensure!(response.text() == GENUINE, "{}", response.text());
        Ok(())
    })
    .await
    .unwrap();
    doctor_reports(control, "accused-liar").await.unwrap();
    let nodes = nodes(control).await.unwrap();
    assert!(nodes["quarantined"].is_null(), "{nodes}");
}
