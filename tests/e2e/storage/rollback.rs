//! A control plane whose store has returned to an earlier state, as after damage or a restored snapshot.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::ensure;
use harness::{
    doubles::origin::MockResponse,
    nodes::{
        cluster::{Cluster, Node},
        process::{eventually, free_port, run},
    },
};
use http::Method;
use serde_json::{Value, json};

use super::lost_store::{
    add_certificate, add_site, change, cluster, lose_disk, status, wait_for_certificates,
    wait_for_file, wait_for_site,
};
use crate::{
    operations::{
        doctor::{doctor_finds, doctor_prints},
        reload::reload,
    },
    security::tokens::{call, command, create_token},
    stored, text,
};

const ROLLED_BACK: &str = "The store has lost changes";

/// Replaces the file or directory `to` with a copy of `from`.
pub(super) async fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    let arguments = ["-a", "--sparse=always", text(from), text(to)];
    let (status, output) = run(Path::new("cp"), &arguments, &[]).await.unwrap();
    assert!(status.success(), "{output}");
}

/// Stops the control plane, copies its data directory, and starts it again.
async fn snapshot(cluster: &mut Cluster) -> PathBuf {
    let path = cluster.root.join("snapshot");
    let control = cluster.control();
    control.terminate().await.unwrap();
    copy(&control.data_dir, &path).await;
    control.start().await.unwrap();
    cluster.settled().await.unwrap();
    path
}

/// Restarts the control plane with a zone that has these `records`, and returns its file.
async fn with_zone(cluster: &mut Cluster, records: &str) -> PathBuf {
    let zone_file = cluster.root.join("zone");
    fs::write(&zone_file, records).unwrap();
    let control = cluster.control();
    let dns = format!(
        "zone = 'cdn.test'\nname_servers = ['ns.test']\nresolver = '127.0.0.1:{}'\nzone_file = {zone_file:?}",
        free_port()
    );
    let mut config = control.read_config().unwrap();
    config.insert("dns".to_owned(), dns.parse::<toml::Table>().unwrap().into());
    control.write_config(&config).unwrap();
    control.terminate().await.unwrap();
    control.start().await.unwrap();
    zone_file
}

async fn roll_back(control: &mut Node, snapshot: &Path) {
    control.kill9().await.unwrap();
    copy(snapshot, &control.data_dir).await;
    control.start().await.unwrap();
}

async fn succeeds(control: &Node, line: &str, token: Option<&str>) -> String {
    let (code, output) = command(control, &Vec::from_iter(line.split(' ')), token).await;
    assert_eq!(code, 0, "{line}: {output}");
    output
}

#[tokio::test(flavor = "multi_thread")]
async fn edges_keep_later_sites_certificates_and_tunnels_until_the_store_is_recovered() {
    let (origin, mut cluster) = cluster(1).await;
    cluster.accept_connectors(1).unwrap();
    cluster.edges[0].terminate().await.unwrap();
    cluster.edges[0].start().await.unwrap();
    let control = cluster.control();
    add_site(control, &origin, "deleted", None).await;
    add_certificate(control, "shop").await;
    control.wait_for_edges(1).await.unwrap();
    succeeds(control, "tunnels create deleted", None).await;
    let snapshot = snapshot(&mut cluster).await;

    let control = cluster.control.as_mut().unwrap();
    let edge = &cluster.edges[0];
    let delete = (Method::DELETE, "/v1/sites/deleted");
    change(control, delete.0, delete.1, None, Value::Null).await;
    add_site(control, &origin, "later", None).await;
    add_certificate(control, "shop").await;
    let path = "/v1/tunnels/deleted";
    change(control, Method::DELETE, path, None, Value::Null).await;
    succeeds(control, "tunnels create later", None).await;
    wait_for_site(edge, "later", true).await;
    wait_for_file(edge, "trust.json", "later").await;
    wait_for_certificates(control, edge).await;
    let certificate = async |control: &Node| {
        let response = control.get_admin("/v1/certificates/shop").await.unwrap();
        response.json().unwrap()["issuer"].clone()
    };
    let renewed = certificate(control).await;
    assert!(renewed.is_string());

    roll_back(control, &snapshot).await;
    doctor_finds(control, &[ROLLED_BACK, "restore --from-edges"]).await;
    for refused in [
        &["secret", "rotate"][..],
        &["sites", "maintenance", "site"],
        &["tunnels", "create", "later"],
    ] {
        let (code, output) = command(control, refused, None).await;
        assert!(
            code == 1 && output.contains("first recover the store"),
            "{output}"
        );
    }
    // The owner can still add a site.
    add_site(control, &origin, "new", None).await;
    wait_for_site(edge, "new", true).await;
    assert_eq!(status(edge, "later").await.unwrap(), 200);
    assert_eq!(status(edge, "deleted").await.unwrap(), 421);
    let trust = wait_for_file(edge, "trust.json", "later").await;
    assert!(!trust.contains("\"deleted\""), "{trust}");
    assert_ne!(certificate(control).await, renewed);

    succeeds(control, "restore --from-edge edge-1", None).await;
    doctor_prints(control, &[], &[ROLLED_BACK]).await;
    assert_eq!(certificate(control).await, renewed);
    for list in ["sites list", "tunnels list"] {
        let names = succeeds(control, list, None).await;
        assert!(
            names.contains("later") && !names.contains("deleted"),
            "{names}"
        );
    }
    change(
        control,
        Method::DELETE,
        "/v1/sites/later",
        None,
        Value::Null,
    )
    .await;
    wait_for_site(edge, "later", false).await;
    assert_eq!(status(edge, "new").await.unwrap(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_before_any_edge_has_seen_the_rollback_does_not_hide_it() {
    let (origin, mut cluster) = cluster(1).await;
    // A burst of changes must not lead to versions that the store would use again.
    for number in 0..60 {
        add_site(cluster.control(), &origin, &format!("s{number}"), None).await;
    }
    let snapshot = snapshot(&mut cluster).await;
    let control = cluster.control.as_mut().unwrap();
    let edge = &mut cluster.edges[0];
    add_site(control, &origin, "later", None).await;
    wait_for_file(edge, "sites.json", "later.test").await;
    edge.terminate().await.unwrap();

    roll_back(control, &snapshot).await;
    add_site(control, &origin, "new", None).await;
    control.terminate().await.unwrap();
    control.start().await.unwrap();
    edge.start().await.unwrap();
    wait_for_site(edge, "new", true).await;
    assert_eq!(status(edge, "later").await.unwrap(), 200);
    doctor_finds(control, &[ROLLED_BACK]).await;
    succeeds(control, "restore --discard", None).await;
    wait_for_site(edge, "later", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_and_a_revoked_node_stay_invalid() {
    let (_origin, mut cluster) = cluster(2).await;
    let control = cluster.control();
    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let admin = Some(admin.as_str());
    let leaked = create_token(control, &["--name", "leaked", "--role", "admin"], admin).await;
    let snapshot = snapshot(&mut cluster).await;
    let control = cluster.control.as_mut().unwrap();
    let edge = &cluster.edges[0];
    let id = leaked.split('_').nth(1).unwrap();
    succeeds(control, &format!("tokens revoke {id}"), admin).await;
    wait_for_file(edge, "trust.json", "withdrawn").await;
    succeeds(control, "nodes revoke edge-2 --yes", admin).await;
    wait_for_file(edge, "trust.json", "edge-2").await;

    // The revocation has also replaced the cluster secret, which is outside the store.
    control.kill9().await.unwrap();
    copy(&snapshot.join("store"), &control.data_dir.join("store")).await;
    control.start().await.unwrap();
    let list_tokens = async |token| {
        let response = call(control, Method::GET, "/v1/tokens", token, &Value::Null);
        response.await.status
    };
    eventually("the revoked token is refused", async || {
        ensure!(list_tokens(Some(&leaked)).await == 401);
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(list_tokens(admin).await, 200);
    doctor_finds(control, &[ROLLED_BACK]).await;
    wait_for_file(edge, "trust.json", "edge-2").await;
    let output = succeeds(control, "restore --from-edge edge-1", admin).await;
    assert!(output.contains("untrusted nodes: 1"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_that_was_offline_does_not_miss_a_purge_that_the_store_has_lost() {
    for is_disk_lost in [false, true] {
        let (origin, mut cluster) = cluster(2).await;
        let snapshot = snapshot(&mut cluster).await;
        let control = cluster.control.as_mut().unwrap();
        let [online, offline] = &mut cluster.edges[..] else {
            unreachable!()
        };
        let purge = |url| json!({"site": "site", "urls": [url]});
        change(control, Method::POST, "/v1/purges", None, purge("/b")).await;
        stored(offline, "/a").await;
        offline.terminate().await.unwrap();
        origin.route("/a", MockResponse::bytes("corrected").max_age(600));
        change(control, Method::POST, "/v1/purges", None, purge("/a")).await;

        if is_disk_lost {
            lose_disk(control).await;
            control.start().await.unwrap();
        } else {
            roll_back(control, &snapshot).await;
        }
        eventually("the control plane knows what it has lost", async || {
            let page = control.get_admin("/v1/purges").await?.json()?;
            ensure!(!page["lost"].is_null(), "{page}");
            Ok(())
        })
        .await
        .unwrap();
        online.terminate().await.unwrap();
        offline.start().await.unwrap();
        assert_eq!(offline.get("/a").await.unwrap().text(), "corrected");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_configuration_file_does_not_replace_newer_sites_and_records() {
    let (_origin, mut cluster) = cluster(1).await;
    let zone_file = with_zone(&mut cluster, "old TXT a\n").await;
    let config = cluster.control().read_config().unwrap();
    let snapshot = snapshot(&mut cluster).await;
    let control = cluster.control.as_mut().unwrap();
    let edge = &cluster.edges[0];
    let mut newer = config.clone();
    let site = newer["site"][0].as_table_mut().unwrap();
    site.extend(
        "access = [{ action = 'deny' }]"
            .parse::<toml::Table>()
            .unwrap(),
    );
    let records = "old TXT a\nnew TXT b\n";
    fs::write(&zone_file, records).unwrap();
    control.write_config(&newer).unwrap();
    control.process().signal_reload();
    wait_for_site(edge, "site", false).await;
    wait_for_file(edge, "certificates/handed-out.json", "new.cdn.test").await;

    fs::write(&zone_file, "old TXT a\n").unwrap();
    control.write_config(&config).unwrap();
    roll_back(control, &snapshot).await;
    doctor_finds(control, &[ROLLED_BACK]).await;
    assert!(
        wait_for_certificates(control, edge)
            .await
            .contains("new.cdn.test")
    );
    let restore = ["restore", "--from-edge", "edge-1"];
    let (_, output) = command(control, &restore, None).await;
    assert!(output.contains("record of new.cdn.test"), "{output}");
    // Until it has the recovered sites, the edge takes every older definition for an outdated file.
    eventually("the edge has the recovered sites", async || {
        let recovered = control.metric("control_plane_sites_version", &[]).await?;
        ensure!(edge.metric("edge_sites_version", &[]).await? == recovered);
        Ok(())
    })
    .await
    .unwrap();
    fs::write(&zone_file, records).unwrap();
    control.terminate().await.unwrap();
    control.start().await.unwrap();
    control.wait_for_edges(1).await.unwrap();
    let outdated = "outdated definition of site";
    doctor_prints(control, &[outdated], &[ROLLED_BACK]).await;
    assert_eq!(status(edge, "site").await.unwrap(), 403);

    // Once the file is up to date, it governs the site again.
    control.write_config(&newer).unwrap();
    control.process().signal_reload();
    doctor_prints(control, &["Checked"], &[outdated]).await;
    control.write_config(&config).unwrap();
    control.process().signal_reload();
    wait_for_site(edge, "site", true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_does_not_bring_back_a_deleted_record() {
    let (_origin, mut cluster) = cluster(1).await;
    let records = "kept TXT a\ndeleted TXT b\nremoved TXT c\n";
    let newer = "kept TXT a\nadded TXT d\n";
    let zone_file = with_zone(&mut cluster, records).await;
    let snapshot = snapshot(&mut cluster).await;
    let control = cluster.control.as_mut().unwrap();
    let edge = &cluster.edges[0];
    fs::write(&zone_file, newer).unwrap();
    reload(control).await;
    wait_for_certificates(control, edge).await;

    fs::write(&zone_file, records).unwrap();
    roll_back(control, &snapshot).await;
    doctor_finds(control, &[ROLLED_BACK]).await;
    let (_, output) = command(control, &["restore", "--from-edges"], None).await;
    for step in [
        "deleted DNS record of deleted.cdn.test: remove it",
        "deleted DNS record of removed.cdn.test: remove it",
        "record of added.cdn.test that the zone file lacks: add it",
    ] {
        assert!(output.contains(step), "{output}");
    }
    assert!(
        !wait_for_certificates(control, edge)
            .await
            .contains("deleted.cdn.test")
    );
    fs::write(&zone_file, newer).unwrap();
    reload(control).await;
    doctor_prints(control, &[], &[ROLLED_BACK]).await;
}
