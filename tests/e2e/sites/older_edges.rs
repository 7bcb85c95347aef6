//! Edges of the previous release and sites with keys that they do not know: the edges fail closed.

use ::site::rules::Shield;
use anyhow::ensure;
use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::Cluster,
        process::{Binaries, Release, eventually},
    },
};
use http::Method;
use serde_json::{Value, json};

use super::{
    registry::{self, all_respond, put, site},
    switches::{responds, succeeds},
};
use crate::{
    operations::doctor::doctor_finds,
    peers::shield::one_region,
    security::tokens::{call, command},
};

/// Number of objects requested. With two edges, the chance that one is the shield for none of them is 2^-24.
const OBJECTS: usize = 24;

/// Prepares two edges in one region, of which `edge-1` runs the previous release.
async fn mixed(origin: &Origin, shield: Shield) -> Cluster {
    let plan =
        one_region(2, &origin.url(), shield).control_setting("origins", "allow_private", true);
    let mut cluster = plan.prepare().await.unwrap();
    cluster.edges[0].run_with(&Release::V0_1.binaries());
    cluster
}

fn with(mut site: Value, key: &str, value: Value) -> Value {
    site[key] = value;
    site
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn new_keys_are_refused_until_the_older_edge_is_upgraded() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a"));
    let mut cluster = mixed(&origin, Shield::Region).await;
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(2).await.unwrap();
    put(control, "api", &site(&origin)).await;
    let changed = |key, value| with(site(&origin), key, value);
    for (path, body, named) in [
        ("api", changed("preset", json!("static")), "preset"),
        (
            "api/check",
            changed("redirects", json!("/a /b")),
            "redirects",
        ),
        (
            "api",
            changed("access", json!([{"action": "challenge"}])),
            "access.action",
        ),
        (
            "api",
            changed("access", json!([{"action": "deny", "agents": ["@ai"]}])),
            "access.agents",
        ),
        (
            "api",
            changed("bypass", json!({"paths": ["*.php"]})),
            "path patterns",
        ),
        ("api/maintenance", json!({}), "maintenance"),
        ("site/develop", json!({}), "develop_until_ms"),
    ] {
        let method = if path.ends_with("check") {
            Method::POST
        } else {
            Method::PUT
        };
        let response = call(control, method, &format!("/v1/sites/{path}"), None, &body).await;
        let reason = format!(
            "would use {named}, which the older release on edge-1 does not support; upgrade"
        );
        assert_eq!(response.status, 409, "{}", response.text());
        assert!(response.text().contains(&reason), "{}", response.text());
    }
    all_respond(&cluster, "/a", 200).await;

    upgrade(&mut cluster).await;
    let control = cluster.control.as_ref().unwrap();
    eventually("the switch is accepted", async || {
        let (code, output) = command(control, &["sites", "maintenance", "api"], None).await;
        ensure!(code == 0, "{output}");
        Ok(())
    })
    .await
    .unwrap();
    all_respond(&cluster, "/a", 503).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn an_older_edge_that_joins_later_denies_the_site_and_never_fetches_it() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a"));
    let mut cluster = mixed(&origin, Shield::Region).await;
    cluster.control().start().await.unwrap();
    let rewritten = with(
        site(&origin),
        "rule",
        json!([{"path": "/*", "rewrite": "/v2/:splat"}]),
    );
    put(cluster.control(), "api", &rewritten).await;
    for edge in &mut cluster.edges {
        edge.start().await.unwrap();
    }
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let old = &cluster.edges[0];
    let new = &cluster.edges[1];
    responds(old, "/a", 200).await;

    // A site that is denied already can still be changed.
    for shield in ["region", "cluster", "auto"] {
        let changed = put(
            control,
            "api",
            &with(rewritten.clone(), "shield", json!(shield)),
        )
        .await;
        eventually("the new edge has the site", async || {
            ensure!(new.metric("edge_sites_version", &[]).await? >= changed.set_version as f64);
            Ok(())
        })
        .await
        .unwrap();
        for path in (0..OBJECTS).map(|n| format!("/{shield}-{n}")) {
            origin.route(
                &format!("/v2{path}"),
                MockResponse::bytes("v2").max_age(600),
            );
            assert_eq!(registry::get(old, &path).await.status, 403, "{path}");
            let response = registry::get(new, &path).await;
            assert_eq!(response.text(), "v2", "{path}");
            assert!(origin.received(&path).is_empty(), "{path}");
            let explain = format!("/explain?url=http://{}{path}", registry::HOST);
            let shields =
                new.get_admin(&explain).await.unwrap().json().unwrap()["homes"].to_string();
            assert!(
                shields.contains("edge-2") && !shields.contains("edge-1"),
                "{shields}"
            );
        }
    }
    let (code, report) = command(control, &["doctor"], None).await;
    assert!(
        code == 1 && report.contains("edge-1 denies all requests for api"),
        "{report}"
    );

    upgrade(&mut cluster).await;
    all_respond(&cluster, "/auto-0", 200).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn a_config_file_with_new_keys_starts_and_older_edges_deny_the_site() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let mut cluster = mixed(&origin, Shield::None).await;
    cluster.start().await.unwrap();
    crate::stored(&cluster.edges[0], "/a").await;
    let control = cluster.control.as_mut().unwrap();
    let plain = control.read_config().unwrap();
    let mut config = plain.clone();
    let rule: toml::Table = "access = [{ action = 'challenge', paths = ['/a'] }]"
        .parse()
        .unwrap();
    config["site"][0].as_table_mut().unwrap().extend(rule);
    for (config, status) in [(config, 403), (plain, 200)] {
        control.write_config(&config).unwrap();
        control.process().signal_reload();
        responds(&cluster.edges[0], "/a", status).await;
    }
    succeeds(control, &["healthy"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn an_edge_that_does_not_know_checks_denies_the_site() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    origin.route("/check", MockResponse::status(204));
    let mut cluster = mixed(&origin, Shield::Region).await;
    cluster.edges[0].run_with(&Release::V0_2.binaries());
    cluster.start().await.unwrap();
    crate::stored(&cluster.edges[0], "/a").await;
    let control = cluster.control.as_mut().unwrap();
    let mut config = control.read_config().unwrap();
    let rule = format!(
        "access = [{{ action = 'check', service = '{}/check' }}]",
        origin.url()
    );
    (config["site"][0].as_table_mut().unwrap()).extend(rule.parse::<toml::Table>().unwrap());
    control.write_config(&config).unwrap();
    control.process().signal_reload();
    responds(&cluster.edges[0], "/a", 403).await;
    responds(&cluster.edges[1], "/a", 200).await;
    doctor_finds(control, &["edge-1 denies all requests", "access.service"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn an_edge_that_does_not_know_responses_conditions_or_limits_denies_the_site() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let plan = one_region(2, &origin.url(), Shield::Region);
    let mut cluster = plan.prepare().await.unwrap();
    cluster.edges[0].run_with(&Release::V0_3.binaries());
    cluster.start().await.unwrap();
    let control = cluster.control.as_mut().unwrap();
    let plain = control.read_config().unwrap();
    for (keys, status) in [
        ("body_max = '1MiB'", 200),
        ("origins = []\nrespond.status = 202", 202),
        ("origins = []\nredirects = '/a /b 302!'", 302),
        ("rule = [{ first_byte_timeout = '5m' }]", 200),
        (
            "rule = [{ when.methods = ['GET'], respond.status = 202 }]",
            202,
        ),
    ] {
        let mut config = plain.clone();
        (config["site"][0].as_table_mut().unwrap()).extend(keys.parse::<toml::Table>().unwrap());
        for (config, statuses) in [(&config, [403, status]), (&plain, [200, 200])] {
            control.write_config(config).unwrap();
            control.process().signal_reload();
            for (edge, status) in cluster.edges.iter().zip(statuses) {
                responds(edge, "/a", status).await;
            }
        }
    }
}

/// Restarts `edge-1` with the current release.
async fn upgrade(cluster: &mut Cluster) {
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    edge.run_with(Binaries::find().await.unwrap());
    edge.start().await.unwrap();
}
