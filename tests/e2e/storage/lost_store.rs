//! A control plane that has lost its disk: what edges keep, and how the store is restored.

use std::{fs, net::SocketAddr, os::unix::fs::PermissionsExt as _};

use anyhow::{Result, ensure};
use certificate::authority::Authority;
use harness::{
    clients::client::Client,
    clock::TestClock,
    doubles::origin::{MockResponse, Origin},
    external::pebble::get_over_tls,
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::{Binaries, Process, Release, eventually, free_port},
    },
};
use http::Method;
use runtime::clock::Clock;
use serde_json::{Value, json};

use crate::{
    operations::{doctor::doctor_prints, reload::reload},
    security::tokens::{call, command, create_token},
    started, text,
};

/// The doctor's finding about a lost store.
const LOST: &str = "lacks sites, certificates or revocations";

pub(super) async fn cluster(edges: usize) -> (Origin, Cluster) {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let plan = Plan::new(edges, &origin.url()).control_setting("origins", "allow_private", true);
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    (origin, cluster)
}

pub(super) async fn change(
    control: &Node,
    method: Method,
    path: &str,
    token: Option<&str>,
    body: Value,
) {
    let response = call(control, method, path, token, &body).await;
    assert!(response.status < 300, "{path}: {}", response.text());
}

pub(super) async fn add_site(control: &Node, origin: &Origin, name: &str, token: Option<&str>) {
    let site = json!({"hosts": [format!("{name}.test")], "origins": [origin.url()]});
    change(
        control,
        Method::PUT,
        &format!("/v1/sites/{name}"),
        token,
        site,
    )
    .await;
}

pub(super) async fn add_certificate(control: &Node, name: &str) {
    let now = Clock::system().now();
    let issued = Authority::generate(&format!("CA {}", rand::random::<u32>()), now)
        .issue(&[format!("{name}.test")], now)
        .unwrap();
    let body = json!({"certificate": issued.chain(), "key": issued.key()});
    change(
        control,
        Method::PUT,
        &format!("/v1/certificates/{name}"),
        None,
        body,
    )
    .await;
}

pub(super) async fn status(edge: &Node, site: &str) -> Result<u16> {
    Ok(edge
        .get_with("/a", &[("host", &format!("{site}.test"))])
        .await?
        .status)
}

pub(super) async fn wait_for_site(edge: &Node, site: &str, is_served: bool) {
    eventually(&format!("{site} is served: {is_served}"), async || {
        ensure!((status(edge, site).await? == 200) == is_served);
        Ok(())
    })
    .await
    .unwrap();
}

/// Waits until a file in the edge's data directory contains `part`, and returns the file.
pub(super) async fn wait_for_file(edge: &Node, name: &str, part: &str) -> String {
    eventually(&format!("{name} has {part}"), async || {
        let content = fs::read_to_string(edge.data_dir.join(name))?;
        ensure!(content.contains(part), "{content}");
        Ok(content)
    })
    .await
    .unwrap()
}

/// Waits until the edge has stored the control plane's version of the certificates, and returns that record.
pub(super) async fn wait_for_certificates(control: &Node, edge: &Node) -> String {
    let all = control
        .get_admin("/v1/certificates")
        .await
        .unwrap()
        .json()
        .unwrap();
    wait_for_file(
        edge,
        "certificates/handed-out.json",
        &format!("\"version\":{}", all["version"]),
    )
    .await
}

async fn wait_for_finding(control: &Node, is_found: bool) {
    eventually(
        &format!("the doctor reports the lost store: {is_found}"),
        async || {
            let (_, report) = command(control, &["doctor"], None).await;
            let report = Vec::from_iter(report.split_whitespace()).join(" ");
            ensure!(report.contains(LOST) == is_found, "{report}");
            Ok(())
        },
    )
    .await
    .unwrap();
}

pub(super) async fn lose_disk(control: &mut Node) {
    control.kill9().await.unwrap();
    fs::remove_dir_all(&control.data_dir).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_store_removes_nothing_and_is_recovered_from_an_edge() {
    let (origin, mut cluster) = cluster(2).await;
    let without_zone = cluster.control().read_config().unwrap();
    let control = cluster.control();
    control.configure("dns", "zone", "cdn.test").unwrap();
    control
        .configure("dns", "name_servers", vec!["ns.test"])
        .unwrap();
    let resolver = format!("127.0.0.1:{}", free_port());
    control.configure("dns", "resolver", resolver).unwrap();
    let with_zone = control.read_config().unwrap();
    control.terminate().await.unwrap();
    control.start().await.unwrap();
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    let (code, output) = command(control, &["nodes", "revoke", "edge-2", "--yes"], None).await;
    assert_eq!(code, 0, "{output}");
    add_site(control, &origin, "shop", None).await;
    add_certificate(control, "shop").await;
    wait_for_file(edge, "sites.json", "shop.test").await;
    wait_for_file(edge, "trust.json", "edge-2").await;
    wait_for_certificates(control, edge).await;

    // The new machine has the current secret, and a configuration without the zone.
    let secret = fs::read(edge.data_dir.join("secret")).unwrap();
    cluster.edges[1].kill9().await.unwrap();
    lose_disk(cluster.control()).await;
    fs::write(&cluster.secret, secret).unwrap();
    cluster.control().write_config(&without_zone).unwrap();
    cluster.control().start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    add_site(control, &origin, "blog", None).await;
    add_certificate(control, "blog").await;
    wait_for_site(edge, "blog", true).await;
    assert_eq!(status(edge, "shop").await.unwrap(), 200);
    assert!(
        wait_for_certificates(control, edge)
            .await
            .contains("cdn.test")
    );
    let list = control
        .get_admin("/v1/trust")
        .await
        .unwrap()
        .json()
        .unwrap();
    let list = wait_for_file(
        edge,
        "trust.json",
        &list["control_planes"][0]["key"].to_string(),
    )
    .await;
    assert!(list.contains("edge-2"), "{list}");
    wait_for_finding(control, true).await;
    let counts = "sites: 1, certificates: 1, untrusted nodes: 1";
    let (_, output) = command(control, &["restore", "--from-edges", "--dry-run"], None).await;
    assert!(
        output.contains(counts) && output.contains("shop.test"),
        "{output}"
    );
    let restore = ["restore", "--from-edge", "edge-1"];
    let (code, output) = command(control, &restore, None).await;
    assert!(
        code == 1 && output.contains(counts) && output.contains("dns.zone = \"cdn.test\""),
        "{output}"
    );

    cluster.control().terminate().await.unwrap();
    cluster.control().write_config(&with_zone).unwrap();
    cluster.control().start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    control.wait_for_edges(1).await.unwrap();
    let (_, output) = command(control, &restore, None).await;
    assert!(
        output.contains("sites: 0, certificates: 0, untrusted nodes: 0"),
        "{output}"
    );
    wait_for_finding(control, false).await;
    change(control, Method::DELETE, "/v1/sites/shop", None, Value::Null).await;
    wait_for_site(edge, "shop", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_restored_and_edges_keep_later_sites_until_they_are_discarded() {
    let (origin, mut cluster) = cluster(1).await;
    let file = cluster.root.join("backup.json");
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    add_site(control, &origin, "shop", None).await;
    add_certificate(control, "shop").await;
    let token = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let token = Some(token.as_str());
    let (code, output) = command(control, &["backup", text(&file)], None).await;
    assert!(
        code == 1 && output.contains("a token is needed"),
        "{output}"
    );
    let (code, output) = command(control, &["backup", text(&file)], token).await;
    assert_eq!(code, 0, "{output}");
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    assert!(!fs::read_to_string(&file).unwrap().contains("PRIVATE KEY"));
    add_site(control, &origin, "later", token).await;
    wait_for_site(edge, "later", true).await;

    let config = control.config.clone();
    let restore = ["restore", text(&file), "--config", text(&config)];
    let (code, output) = command(control, &restore, None).await;
    assert!(
        code == 1 && output.contains("used by another process"),
        "{output}"
    );
    // The control plane has already started once on the empty disk.
    lose_disk(cluster.control()).await;
    cluster.control().start().await.unwrap();
    cluster.control().terminate().await.unwrap();
    let (code, output) = command(cluster.control(), &restore, None).await;
    assert!(code == 1 && output.contains("--replace"), "{output}");
    let (code, output) = command(
        cluster.control(),
        &[&restore[..], &["--replace"]].concat(),
        None,
    )
    .await;
    assert_eq!(code, 0, "{output}");
    cluster.control().start().await.unwrap();

    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    for path in ["/v1/sites/shop", "/v1/certificates/shop"] {
        assert_eq!(control.get_admin(path).await.unwrap().status, 200, "{path}");
    }
    add_site(control, &origin, "blog", token).await;
    wait_for_site(edge, "blog", true).await;
    assert_eq!(status(edge, "later").await.unwrap(), 200);
    wait_for_finding(control, true).await;
    let (code, output) = command(control, &["restore", "--discard"], token).await;
    assert_eq!(code, 0, "{output}");
    wait_for_site(edge, "later", false).await;
    assert_eq!(status(edge, "shop").await.unwrap(), 200);
}

/// Restores the backup `file` on an empty disk, and starts the control plane on other ports, without seeds.
async fn restore_elsewhere(control: &mut Node, file: &str) {
    lose_disk(control).await;
    control.http.set_port(free_port());
    control.admin = control.http;
    control
        .configure("listen", "http", control.http.to_string())
        .unwrap();
    control
        .configure("listen", "gossip", format!("127.0.0.1:{}", free_port()))
        .unwrap();
    control
        .configure("cluster", "seeds", Vec::<String>::new())
        .unwrap();
    let restore = ["restore", file, "--config", text(&control.config)];
    assert_eq!(command(control, &restore, None).await.0, 0);
    control.start().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_owner_of_a_backup_can_point_the_edges_to_a_new_address() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let plan = Plan::new(1, &origin.url()).control_setting("origins", "allow_private", true);
    let mut cluster = started(plan.edge_setting("cache", "disk", "64MiB").short_timeouts()).await;
    let control = cluster.control.as_mut().unwrap();
    let edge = &mut cluster.edges[0];
    let file = cluster.root.join("backup");
    let forged = cluster.root.join("forged");
    wait_for_file(edge, "trust.json", "\"control\"").await;
    let backup = eventually("the backup lists the edge", async || {
        command(control, &["backup", text(&file)], None).await;
        let backup = fs::read_to_string(&file)?;
        ensure!(backup.contains("edges/edge-1"));
        Ok(backup)
    });
    // Any member has the cluster secret, and can make up all items but the key.
    fs::write(
        &forged,
        backup
            .await
            .unwrap()
            .replace("recovery/key", "recovery/none"),
    )
    .unwrap();
    restore_elsewhere(control, text(&forged)).await;
    let advice = ["edge-1 is running, but", "`control-plane nodes adopt`"];
    doctor_prints(control, &advice, &["no visitors", "--discard"]).await;
    let (code, output) = command(control, &["nodes", "adopt"], None).await;
    assert!(code == 1 && output.contains("not a backup"), "{output}");

    restore_elsewhere(control, text(&file)).await;
    let (code, output) = command(control, &["nodes", "adopt"], None).await;
    assert_eq!(code, 0, "{output}");
    add_site(control, &origin, "shop", None).await;
    wait_for_site(edge, "shop", true).await;
    let (code, output) = command(control, &["nodes", "adopt"], None).await;
    assert_eq!(code, 0, "a repeated adoption: {output}");
    edge.terminate().await.unwrap();
    edge.start().await.unwrap();
    add_site(control, &origin, "blog", None).await;
    wait_for_site(edge, "blog", true).await;
    doctor_prints(control, &["No problems found"], &[]).await;
    let (code, output) = command(control, &["secret", "rotate"], None).await;
    assert_eq!(code, 0, "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_store_replaces_no_internal_certificate_until_the_owner_decides() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a"));
    let https = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let plan = Plan::new(1, &origin.url())
        .site(|site| site.tls = Some("internal".to_owned()))
        .edge_setting("listen", "https", https.to_string());
    let mut cluster = started(plan).await;
    let control = cluster.control.as_mut().unwrap();
    let edge = &cluster.edges[0];
    let read_root = async |control: &Node| {
        let root = eventually("there is an internal CA", async || {
            let root = control.get_admin("/v1/certificate-authority").await?;
            ensure!(root.status == 200);
            Ok(root.body)
        });
        root.await.unwrap()
    };
    let visit = async |root: &[u8]| get_over_tls(https, HOST, "/a", root).await;
    let old_root = read_root(control).await;
    eventually("HTTPS works", async || visit(&old_root).await)
        .await
        .unwrap();

    lose_disk(control).await;
    control.start().await.unwrap();
    let new_root = read_root(control).await;
    wait_for_finding(control, true).await;
    wait_for_certificates(control, edge).await;
    visit(&old_root).await.unwrap();
    let (code, output) = command(control, &["restore", "--discard"], None).await;
    assert_eq!(code, 0, "{output}");
    eventually("the new CA is used", async || visit(&new_root).await)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_can_have_a_plain_file_name() {
    let (_origin, cluster) = cluster(1).await;
    let control = cluster.control.as_ref().unwrap();
    let output = tokio::process::Command::new(&control.binary)
        .args(["backup", "b.json"])
        .env("CONTROL_PLANE_API", control.url(""))
        .current_dir(&cluster.root)
        .output()
        .await
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(cluster.root.join("b.json").is_file());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nightly_backup_after_a_loss_keeps_the_last_good_one() {
    let (_origin, mut cluster) = cluster(1).await;
    let file = cluster.root.join("backup.json");
    let backup = ["backup", text(&file)];
    assert_eq!(command(cluster.control(), &backup, None).await.0, 0);
    let good = fs::read(&file).unwrap();
    lose_disk(cluster.control()).await;
    cluster.control().start().await.unwrap();
    for _ in 0..2 {
        assert_eq!(command(cluster.control(), &backup, None).await.0, 0);
    }
    let mut files = fs::read_dir(&cluster.root).unwrap();
    assert!(
        files.any(|entry| fs::read(entry.unwrap().path()).is_ok_and(|content| content == good))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_from_a_start_with_a_wrong_clock_are_replaced() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a"));
    let https = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let plan = Plan::new(1, &origin.url())
        .site(|site| site.tls = Some("internal".to_owned()))
        .edge_setting("listen", "https", https.to_string());
    let mut cluster = plan.prepare().await.unwrap();
    let control = cluster.control();
    let clock = TestClock::new().unwrap();
    clock.advance(7 * 86_400 * crate::SECOND);
    let (name, value) = clock.variable();
    let arguments = ["serve", "--config", text(&control.config)];
    let mut ahead =
        Process::start("ahead", &control.binary, &arguments, &[(&name, &value)]).unwrap();
    ahead.log().wait_for("certificate changed").await.unwrap();
    ahead.terminate().await.unwrap();

    cluster.start().await.unwrap();
    let root = cluster
        .control()
        .get_admin("/v1/certificate-authority")
        .await
        .unwrap()
        .body;
    eventually("HTTPS works", async || {
        get_over_tls(https, HOST, "/a", &root).await
    })
    .await
    .unwrap();
}

/// Runs `restore --from-edges` with further `options`, once the only edge has appeared.
async fn recover(control: &Node, options: &[&str]) {
    control.wait_for_edges(1).await.unwrap();
    let (code, output) = command(
        control,
        &[&["restore", "--from-edges"], options].concat(),
        None,
    )
    .await;
    assert_eq!(code, 0, "{output}");
}

/// Removes the sites of a stopped edge, as if it were to join for the first time.
pub(super) fn forget_sites(edge: &Node) {
    for name in ["sites.json", "sites-changes.json"] {
        fs::remove_file(edge.data_dir.join(name)).unwrap();
    }
}

async fn close_shop(control: &Node, origin: &Origin) {
    let site =
        json!({"hosts": ["shop.test"], "origins": [origin.url()], "access": [{"action": "deny"}]});
    change(control, Method::PUT, "/v1/sites/shop", None, site).await;
}

async fn is_shop_closed(control: &Node) -> bool {
    control
        .get_admin("/v1/sites/shop")
        .await
        .unwrap()
        .text()
        .contains("deny")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn a_rule_on_an_edge_of_0_3_0_wins_over_an_older_backup() {
    let (origin, mut cluster) = cluster(1).await;
    let file = cluster.root.join("backup.json");
    let control = cluster.control.as_mut().unwrap();
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    edge.run_with(&Release::V0_3.binaries());
    edge.start().await.unwrap();
    add_site(control, &origin, "shop", None).await;
    assert_eq!(command(control, &["backup", text(&file)], None).await.0, 0);
    close_shop(control, &origin).await;
    wait_for_file(edge, "sites.json", "\"deny\"").await;

    lose_disk(control).await;
    control.start().await.unwrap();
    wait_for_finding(control, true).await;
    recover(control, &["--backup", text(&file)]).await;
    assert!(is_shop_closed(control).await);
    assert_eq!(status(edge, "shop").await.unwrap(), 403);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn an_edge_of_0_3_0_does_not_replace_settings_that_it_never_got() {
    recover_newer_settings(&Release::V0_3.binaries()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn an_edge_upgraded_after_a_loss_does_not_replace_settings_that_it_never_got() {
    recover_newer_settings(Binaries::find().await.unwrap()).await;
}

/// Recovers sites with newer keys from a backup and an edge of 0.3.0, which runs `programs` after the loss.
async fn recover_newer_settings(programs: &Binaries) {
    let (origin, mut cluster) = cluster(1).await;
    let file = cluster.root.join("backup.json");
    let control = cluster.control.as_mut().unwrap();
    let edge = &mut cluster.edges[0];
    // That edge gets the first site without its key, and a placeholder for the second one.
    let sites = [
        ("blog", "origin_workers", json!(4)),
        ("shop", "body_max", json!("1KiB")),
    ];
    for (name, key, value) in &sites {
        let hosts = [format!("{name}.test")];
        let site = json!({"hosts": hosts, "origins": [origin.url()], *key: value});
        change(
            control,
            Method::PUT,
            &format!("/v1/sites/{name}"),
            None,
            site,
        )
        .await;
    }
    edge.terminate().await.unwrap();
    edge.run_with(&Release::V0_3.binaries());
    forget_sites(edge);
    edge.start().await.unwrap();
    wait_for_file(edge, "sites.json", "\"deny\"").await;
    assert_eq!(command(control, &["backup", text(&file)], None).await.0, 0);

    lose_disk(control).await;
    control.start().await.unwrap();
    edge.terminate().await.unwrap();
    edge.run_with(programs);
    edge.start().await.unwrap();
    wait_for_finding(control, true).await;
    let (_, output) = command(control, &["restore", "--from-edges", "--dry-run"], None).await;
    assert!(output.contains("site shop is NOT recovered"), "{output}");
    for options in [&["--backup", text(&file)][..], &[]] {
        recover(control, options).await;
        for (name, key, _) in &sites {
            let (_, shown) = command(control, &["sites", "show", name], None).await;
            assert!(shown.contains(key), "{options:?}: {shown}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_adopted_site_stays_adopted_after_a_loss() {
    for is_changed in [false, true] {
        let (origin, mut cluster) = cluster(1).await;
        let control = cluster.control.as_mut().unwrap();
        let edge = &mut cluster.edges[0];
        // The edge joins afterwards, so it has never seen the file's definition replaced.
        edge.terminate().await.unwrap();
        forget_sites(edge);
        let adopted = command(control, &["sites", "adopt", "site"], None).await;
        assert_eq!(adopted.0, 0, "{}", adopted.1);
        if is_changed {
            let access = json!([{"action": "deny"}]);
            let site = json!({"hosts": [HOST], "origins": [origin.url()], "access": access});
            change(control, Method::PUT, "/v1/sites/site", None, site).await;
        }
        edge.start().await.unwrap();
        wait_for_file(edge, "sites-changes.json", "is_adopted").await;

        lose_disk(control).await;
        control.start().await.unwrap();
        wait_for_finding(control, true).await;
        let expected = if is_changed { 403 } else { 200 };
        assert_eq!(edge.get("/a").await.unwrap().status, expected);
        recover(control, &[]).await;
        wait_for_finding(control, false).await;
        let (_, findings) = command(control, &["doctor"], None).await;
        assert!(findings.contains("still defines"), "{findings}");

        let mut config = control.read_config().unwrap();
        config["site"][0]["name"] = "other".into();
        config["site"][0]["hosts"] = vec!["other.test"].into();
        control.write_config(&config).unwrap();
        reload(control).await;
        wait_for_site(edge, "other", true).await;
        assert_eq!(edge.get("/a").await.unwrap().status, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_with_only_a_revoked_token_does_not_leave_the_api_open() {
    let (_origin, mut cluster) = cluster(1).await;
    let file = cluster.root.join("backup.json");
    let control = cluster.control.as_mut().unwrap();
    let old = create_token(control, &["--name", "old", "--role", "admin"], None).await;
    assert_eq!(
        command(control, &["backup", text(&file)], Some(&old))
            .await
            .0,
        0
    );
    let new = create_token(control, &["--name", "new", "--role", "admin"], Some(&old)).await;
    let revoke = ["tokens", "revoke", old.split('_').nth(1).unwrap()];
    assert_eq!(command(control, &revoke, Some(&new)).await.0, 0);
    wait_for_file(&cluster.edges[0], "trust.json", "withdrawn").await;

    lose_disk(control).await;
    control.start().await.unwrap();
    recover(control, &["--backup", text(&file)]).await;
    for token in [None, Some(old.as_str())] {
        assert_eq!(
            call(control, Method::GET, "/v1/tokens", token, &Value::Null)
                .await
                .status,
            401
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_after_the_loss_wins_over_one_that_a_wrong_clock_has_dated_later() {
    let (origin, mut cluster) = cluster(1).await;
    let control = cluster.control.as_mut().unwrap();
    let edge = &cluster.edges[0];
    control.terminate().await.unwrap();
    let clock = TestClock::new().unwrap();
    clock.advance(7 * 86_400 * crate::SECOND);
    let (name, value) = clock.variable();
    let arguments = ["serve", "--config", text(&control.config)];
    let mut ahead =
        Process::start("ahead", &control.binary, &arguments, &[(&name, &value)]).unwrap();
    eventually("the API responds", async || {
        control.get_admin("/v1/sites").await
    })
    .await
    .unwrap();
    add_site(control, &origin, "shop", None).await;
    ahead.terminate().await.unwrap();
    control.start().await.unwrap();
    wait_for_site(edge, "shop", true).await;

    lose_disk(control).await;
    control.start().await.unwrap();
    close_shop(control, &origin).await;
    wait_for_finding(control, true).await;
    recover(control, &[]).await;
    assert!(is_shop_closed(control).await);
    wait_for_site(edge, "shop", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_control_plane_that_runs_again_confirms_no_purge() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let mut cluster = started(Plan::new(1, &origin.url()).short_timeouts()).await;
    let control = cluster.control.as_mut().unwrap();
    let edge = &cluster.edges[0];
    let file = cluster.root.join("backup");
    wait_for_file(edge, "trust.json", "\"control\"").await;
    eventually("the backup lists the edge", async || {
        command(control, &["backup", text(&file)], None).await;
        ensure!(fs::read_to_string(&file)?.contains("edges/edge-1"));
        Ok(())
    })
    .await
    .unwrap();
    control.kill9().await.unwrap();
    let old_api = control.url("");
    let old_config = cluster.root.join("old.toml");
    let old_dir = cluster.root.join("old");
    fs::copy(&control.config, &old_config).unwrap();
    super::rollback::copy(&control.data_dir, &old_dir).await;
    control.configure("node", "id", "successor").unwrap();
    control
        .configure("listen", "steer", format!("127.0.0.1:{}", free_port()))
        .unwrap();
    control.start().await.unwrap();
    restore_elsewhere(control, text(&file)).await;
    let purge = ["purge", "http://site.test/a"];
    for arguments in [&["nodes", "adopt"], &purge] {
        let (code, output) = command(control, arguments, None).await;
        assert_eq!(code, 0, "{output}");
    }

    let serve = [
        "serve",
        "--config",
        text(&old_config),
        "--data-dir",
        text(&old_dir),
    ];
    let _old = Process::start("old", &control.binary, &serve, &[]).unwrap();
    doctor_prints(
        control,
        &["two stores: those of successor and control"],
        &[],
    )
    .await;
    crate::stored(edge, "/a").await;
    let (code, output) = command(control, &[&purge[..], &["--api", &old_api]].concat(), None).await;
    let is_purged = !edge.get("/a").await.unwrap().cache_status().hit;
    assert!(output.contains("of 1 edge"), "{output}");
    assert!(code != 0 || is_purged, "{output}");

    let site = "name = 'late'\nhosts = ['late.test']\norigins = ['http://origin.test']";
    fs::write(&file, site).unwrap();
    let apply = ["sites", "apply", "-f", text(&file), "--api", &old_api];
    eventually("the old control plane warns of a change", async || {
        let (_, output) = command(control, &apply, None).await;
        ensure!(output.contains("successor has another store"), "{output}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_file_undoes_no_change_that_the_edge_has_not_seen_happen() {
    let (_origin, mut cluster) = cluster(1).await;
    let control = cluster.control.as_mut().unwrap();
    let edge = &mut cluster.edges[0];
    let mut old = control.read_config().unwrap();
    let mut new = old.clone();
    let mut closed = old["site"][0].clone();
    closed["name"] = "closed".into();
    closed["hosts"] = vec!["closed.test"].into();
    old["site"].as_array_mut().unwrap().push(closed);
    let denial = "access = [{ action = 'deny' }]"
        .parse::<toml::Table>()
        .unwrap();
    new["site"][0].as_table_mut().unwrap().extend(denial);
    edge.terminate().await.unwrap();
    forget_sites(edge);
    for config in [&old, &new] {
        control.write_config(config).unwrap();
        reload(control).await;
    }
    edge.start().await.unwrap();
    wait_for_file(edge, "sites-changes.json", "closed").await;

    lose_disk(control).await;
    control.write_config(&old).unwrap();
    control.start().await.unwrap();
    wait_for_finding(control, true).await;
    recover(control, &[]).await;
    wait_for_finding(control, false).await;
    assert_eq!(status(edge, "site").await.unwrap(), 403);
    assert_eq!(status(edge, "closed").await.unwrap(), 421);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_with_millions_of_items_is_refused() {
    let mut cluster = started(Plan::new(0, "http://origin.test")).await;
    let body = format!(
        r#"{{"backup":{{"format":1,"items":{{{}"":""}}}}}}"#,
        r#""":"","#.repeat(2_100_000)
    );
    let url = cluster.control().url("/v1/recovery");
    let headers = [("content-type", "application/json")];
    let response = Client::new()
        .send(Method::POST, &url, &headers, body.into())
        .await
        .unwrap();
    assert_eq!(response.status, 413, "{}", response.text());
}
