//! A data directory that disappears while a node runs, and a full disk. Changes that a control plane acknowledged
//! survive a restart; an edge keeps serving and resumes caching.

use std::{fs, path::Path};

use anyhow::ensure;
use crypto::secret::ClusterSecret;
use harness::{
    clients::client::Response,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Node, Plan},
        process::eventually,
    },
};
use http::Method;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::json;

use crate::{SECOND, security::tokens::call, sites::registry, stored};

/// Puts a site over the API.
async fn put(control: &Node, name: &str, origin: &Origin) -> Response {
    let site = json!({"hosts": [format!("{name}.test")], "origins": [origin.url()]});
    let path = format!("/v1/sites/{name}");
    call(control, Method::PUT, &path, None, &site).await
}

async fn ready(node: &Node) {
    eventually("the node is ready", async || {
        let response = node.get_admin("/readyz").await?;
        ensure!(response.status == 200, "{}", response.text());
        Ok(())
    })
    .await
    .unwrap();
}

/// Waits until a control plane reports that it is not ready, for a reason that contains this text.
async fn not_ready(node: &Node, reason: &str) {
    eventually("the node is not ready", async || {
        let response = node.get_admin("/readyz").await?;
        let text = response.text();
        ensure!(response.status == 503 && text.contains(reason), "{text}");
        Ok(())
    })
    .await
    .unwrap();
}

async fn has_sites(control: &Node, names: &[String]) {
    let sites = control.get_admin("/v1/sites").await.unwrap().text();
    for name in names {
        assert!(sites.contains(&format!("{name}.test")), "{name}: {sites}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_whose_directory_vanishes_loses_nothing_that_it_acknowledged() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = registry::cluster(1, &origin).await;
    let control = cluster.control();
    let elsewhere = control.data_dir.with_extension("elsewhere");
    let mut number = 0;
    let mut acknowledged = Vec::new();
    for is_removed in [false, true] {
        fs::rename(&control.data_dir, &elsewhere).unwrap();
        if is_removed {
            fs::remove_dir_all(&elsewhere).unwrap();
        }
        eventually("changes are accepted again", async || {
            number += 1;
            let name = format!("site-{number}");
            let response = put(control, &name, &origin).await;
            let text = response.text();
            ensure!(matches!(response.status, 200 | 201), "{text}");
            acknowledged.push(name);
            Ok(())
        })
        .await
        .unwrap();
        ready(control).await;
        let purge = json!({"site": "site", "all": true});
        let purged = call(control, Method::POST, "/v1/purges", None, &purge).await;
        assert_eq!(purged.status, 200, "{}", purged.text());
        let _ = fs::remove_dir_all(&elsewhere);
    }
    let purges = control
        .get_admin("/v1/purges")
        .await
        .unwrap()
        .json()
        .unwrap();
    control.kill9().await.unwrap();
    control.start().await.unwrap();
    has_sites(control, &acknowledged).await;
    let kept = control
        .get_admin("/v1/purges")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(
        [&kept["log"], &kept["head"]],
        [&purges["log"], &purges["head"]]
    );
}

/// A node rewrites a deleted cluster secret file. Otherwise a restarted control plane would create a new secret and
/// lock out all edges, and an edge would need a new token.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_loses_only_the_secret_writes_it_again() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = Plan::new(1, &origin.url()).prepare().await.unwrap();
    let names = |file: &Path| ClusterSecret::load(file).unwrap().key_ids();
    let before = names(&cluster.secret);
    let written = cluster.secret.clone();
    for node in cluster.control.iter_mut().chain(&mut cluster.edges) {
        let secret = node.data_dir.join("secret");
        fs::create_dir_all(&node.data_dir).unwrap();
        fs::copy(&written, &secret).unwrap();
        let path = secret.display().to_string();
        node.configure("cluster", "secret_file", path).unwrap();
        node.start().await.unwrap();
        fs::remove_file(&secret).unwrap();
        eventually("the secret file is restored", async || {
            ensure!(secret.exists());
            Ok(())
        })
        .await
        .unwrap();
        assert_eq!(names(&secret), before);
        eventually("the missing secret is logged", async || {
            let lines = node.log().matching("the cluster secret was missing");
            ensure!(lines.len() == 1, "{lines:?}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_without_a_directory_refuses_changes_with_the_reason() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = registry::cluster(1, &origin).await;
    let control = cluster.control();
    assert_eq!(put(control, "before", &origin).await.status, 201);
    let dir = control.data_dir.clone();
    let elsewhere = control.data_dir.with_extension("elsewhere");
    // With a file in its place, no directory can be made.
    fs::rename(&dir, &elsewhere).unwrap();
    while fs::write(&dir, "").is_err() {
        let _ = fs::remove_dir_all(&dir);
    }
    not_ready(control, "no longer exists").await;
    let refused = put(control, "refused", &origin).await;
    assert_eq!(refused.status, 503, "{}", refused.text());
    assert!(refused.text().contains("no longer exists"));
    let purge = json!({"site": "site", "all": true});
    let refused = call(control, Method::POST, "/v1/purges", None, &purge).await;
    assert_eq!(refused.status, 503, "{}", refused.text());
    let up = control.metric("control_plane_store_up", &[]).await.unwrap();
    assert!(up < 0.5, "{up}");
    // A reload is refused, because it would lose the state that now exists only in this process.
    control.process().signal_reload();
    eventually("the reload is refused", async || {
        let lines = control.log().matching("reload failed");
        ensure!(lines.len() == 1, "{lines:?}");
        Ok(())
    })
    .await
    .unwrap();
    has_sites(control, &["before".into()]).await;

    // The same directory returns, in one step: if the path were missing, the control plane would create its own.
    renameat_with(CWD, &elsewhere, CWD, &dir, RenameFlags::EXCHANGE).unwrap();
    ready(control).await;
    assert_eq!(put(control, "after", &origin).await.status, 201);
    control.kill9().await.unwrap();
    control.start().await.unwrap();
    has_sites(control, &["before".into(), "after".into()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_whose_directory_vanishes_stores_again_and_undoes_no_purge() {
    const PAGES: usize = 20;
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("old").max_age(600));
    for n in 0..PAGES {
        let page = MockResponse::bytes(format!("page {n}")).max_age(600);
        origin.route(&format!("/{n}"), page);
    }
    let mut cluster = registry::cluster(1, &origin).await;
    let edge = &cluster.edges[0];
    edge.get("/page").await.unwrap();
    stored(edge, "/page").await;
    let elsewhere = edge.data_dir.with_extension("elsewhere");
    fs::rename(&edge.data_dir, &elsewhere).unwrap();
    fs::remove_dir_all(&elsewhere).unwrap();
    assert_eq!(edge.get("/page").await.unwrap().text(), "old");
    origin.route("/page", MockResponse::bytes("new").max_age(600));
    let purge = json!({"site": "site", "urls": ["/page"]});
    let control = cluster.control.as_ref().unwrap();
    let purged = call(control, Method::POST, "/v1/purges", None, &purge).await;
    assert_eq!(purged.status, 200, "{}", purged.text());
    let seq = purged.json().unwrap()["seq"].clone();
    assert_eq!(edge.get("/page").await.unwrap().text(), "new");
    eventually("the edge acknowledges the purge", async || {
        let status = control
            .get_admin(&format!("/v1/purges/{seq}"))
            .await?
            .json()?;
        ensure!(status["complete"] == true, "{status}");
        Ok(())
    })
    .await
    .unwrap();

    eventually("the new directory is counted", async || {
        ensure!(edge.metric("edge_data_dir_renewals_total", &[]).await? >= 1.0);
        Ok(())
    })
    .await
    .unwrap();
    let log = edge.log();
    let lines = log.wait_for("data directory was missing").await.unwrap();
    assert_eq!(lines.len(), 1, "{lines:?}");
    eventually("all pages are on disk", async || {
        for n in 0..PAGES {
            edge.get(&format!("/{n}")).await?;
        }
        let tier = ["tier=\"disk\""];
        let count = edge.metric("edge_cache_objects", &tier).await?;
        ensure!(count >= PAGES as f64, "{count} objects");
        for file in ["sites.json", "purges.log", "LOCK", "VERSION"] {
            ensure!(edge.data_dir.join(file).exists(), "no {file}");
        }
        Ok(())
    })
    .await
    .unwrap();

    // Stop the control plane, so that the edge has only its own disk for sites and purges.
    tokio::time::sleep(SECOND).await;
    cluster.control().kill9().await.unwrap();
    let edge = &mut cluster.edges[0];
    edge.kill9().await.unwrap();
    edge.start().await.unwrap();
    assert_eq!(edge.get("/page").await.unwrap().text(), "new");
    let tier = ["tier=\"disk\""];
    let count = edge.metric("edge_cache_objects", &tier).await.unwrap();
    assert!(count >= PAGES as f64, "{count} objects");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: mounts a file system"]
async fn a_control_plane_on_a_full_disk_refuses_changes_until_space_is_freed() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::new(1, &origin.url()).control_setting("origins", "allow_private", true);
    let mut cluster = plan.prepare().await.unwrap();
    let control = cluster.control();
    let process = control.start_on_small_disk().await.unwrap();
    assert_eq!(put(control, "before", &origin).await.status, 201);
    // Access its disk through its mount namespace.
    let root = format!("/proc/{}/root", process.id().unwrap());
    let ballast = format!("{root}{}", control.data_dir.join("ballast").display());
    let written = fs::write(&ballast, vec![1; 32 << 20]);
    assert!(written.is_err(), "the disk is small");
    assert!(
        Path::new(&ballast).exists(),
        "this test needs access to the node's disk through /proc: {written:?}"
    );
    not_ready(control, "is full: free some space").await;
    let refused = put(control, "refused", &origin).await;
    assert_eq!(refused.status, 503, "{}", refused.text());
    assert!(refused.text().contains("is full: free some space"));
    has_sites(control, &["before".into()]).await;
    fs::remove_file(&ballast).unwrap();
    ready(control).await;
    assert_eq!(put(control, "after", &origin).await.status, 201);
    has_sites(control, &["before".into(), "after".into()]).await;
}
