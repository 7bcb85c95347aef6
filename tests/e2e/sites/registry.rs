//! Creating, changing and deleting sites through the API while edges serve: how fast edges follow, and what is
//! persisted.

use anyhow::{Result, ensure};
use harness::{
    clients::client::{Client, Response},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        capacity,
        cluster::{Cluster, JSON, Node, Plan, set},
        process::eventually,
    },
};
use http::Method;
use serde_json::{Value, json};
use tokio::time::Instant;
use wire::{SiteAction, SiteChangeResponse, SiteHistory};

use crate::{
    SECOND, saved,
    security::tokens::{call, command},
    started,
};

pub(crate) const HOST: &str = "api.test";

/// Starts edges and a control plane that accepts sites with origins on this machine. Its configuration file has the
/// site `site`.
pub(crate) async fn cluster(edges: usize, origin: &Origin) -> Cluster {
    let private = vec!["127.0.0.0/8"];
    let plan = Plan::new(edges, &origin.url()).control_setting("origins", "allow_private", private);
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(edges).await.unwrap();
    cluster
}

pub(crate) async fn put(control: &Node, name: &str, site: &Value) -> SiteChangeResponse {
    let response = call(
        control,
        Method::PUT,
        &format!("/v1/sites/{name}"),
        None,
        site,
    )
    .await;
    assert!(matches!(response.status, 200 | 201), "{}", response.text());
    serde_json::from_slice(&response.body).unwrap()
}

pub(crate) fn site(origin: &Origin) -> Value {
    json!({"hosts": [HOST], "origins": [origin.url()], "default_ttl": "1h"})
}

pub(crate) async fn get(edge: &Node, path: &str) -> Response {
    edge.get_with(path, &[("host", HOST)]).await.unwrap()
}

/// Waits until all edges respond to `path` with `status`.
pub(crate) async fn all_respond(cluster: &Cluster, path: &str, status: u16) {
    let respond = async || {
        for edge in &cluster.edges {
            let found = get(edge, path).await.status;
            ensure!(found == status, "{}: {found}", edge.id);
        }
        Ok(())
    };
    let what = format!("all edges respond with {status}");
    eventually(&what, respond).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_is_not_ready_until_it_has_a_site() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = Plan::new(1, &origin.url()).prepare().await.unwrap();
    let control = cluster.control();
    let mut config = control.read_config().unwrap();
    config.remove("site");
    set(&mut config, "origins", "allow_private", vec!["127.0.0.0/8"]);
    control.write_config(&config).unwrap();
    control.start().await.unwrap();
    cluster.edges[0].launch().unwrap();
    eventually("/readyz gives the reason", async || {
        let reason = cluster.edges[0].get_admin("/readyz").await?.text();
        ensure!(reason.contains("has no sites yet"), "{reason}");
        Ok(())
    })
    .await
    .unwrap();
    put(cluster.control.as_ref().unwrap(), "api", &site(&origin)).await;
    cluster.edges[0].ready().await.unwrap();
}

/// Every edge serves a site after it is created, without a restart. The same goes for each change, a
/// rollback, and the deletion.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_site_is_served_everywhere() {
    let old = Origin::start().await.unwrap();
    let new = Origin::start().await.unwrap();
    for (origin, body) in [(&old, "old"), (&new, "new")] {
        for n in 0..4 {
            origin.route(&format!("/{n}"), MockResponse::bytes(body).max_age(600));
        }
    }
    let mut cluster = cluster(2, &old).await;
    let control = cluster.control.as_ref().unwrap();
    for edge in &cluster.edges {
        assert_eq!(get(edge, "/0").await.status, 421);
    }
    let first = put(control, "api", &site(&old)).await;
    all_respond(&cluster, "/0", 200).await;
    // After many changes in a row, the last one wins.
    for seconds in 1..10 {
        let mut changed = site(&new);
        changed["default_ttl"] = format!("{seconds}s").into();
        put(control, "api", &changed).await;
    }
    let last = put(control, "api", &site(&new)).await;
    let follows = async |edge: &Node| -> Result<()> {
        let version = edge.metric("edge_sites_version", &[]).await?;
        ensure!((version - last.set_version as f64).abs() < 0.5, "{version}");
        Ok(())
    };
    for edge in &cluster.edges {
        eventually("the edge has the change", async || follows(edge).await)
            .await
            .unwrap();
    }
    for edge in &cluster.edges {
        assert_eq!(get(edge, "/1").await.text(), "new");
    }
    let back = json!({"version": first.version});
    let response = call(control, Method::POST, "/v1/sites/api/rollback", None, &back).await;
    assert_eq!(response.status, 200, "{}", response.text());
    let now: SiteChangeResponse = serde_json::from_slice(&response.body).unwrap();
    eventually("the edges have the rollback", async || {
        for edge in &cluster.edges {
            let version = edge.metric("edge_sites_version", &[]).await?;
            ensure!((version - now.set_version as f64).abs() < 0.5, "{version}");
        }
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(get(&cluster.edges[0], "/2").await.text(), "old");

    // The site survives restarts of all nodes: edges keep it on disk, the control plane in its store.
    saved(&cluster.edges[1].data_dir.join("sites.json"), HOST).await;
    cluster.control().kill9().await.unwrap();
    cluster.edges[1].kill9().await.unwrap();
    cluster.edges[1].start().await.unwrap();
    assert_eq!(get(&cluster.edges[1], "/0").await.status, 200);
    cluster.control().start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let shown = control.get_admin("/v1/sites/api").await.unwrap();
    assert_eq!(shown.header("etag"), Some(&*format!("\"{}\"", now.version)));
    assert_eq!(shown.json().unwrap()["origins"], json!([old.url()]));
    let history = control.get_admin("/v1/sites/api/history").await.unwrap();
    let history: SiteHistory = serde_json::from_slice(&history.body).unwrap();
    assert_eq!(history.versions.len(), 12);
    let to = first.version;
    assert_eq!(history.versions[0].action, SiteAction::Rollback { to });
    assert!(history.versions[0].current);
    control.wait_for_edges(2).await.unwrap();
    let response = call(control, Method::DELETE, "/v1/sites/api", None, &json!(null)).await;
    assert_eq!(response.status, 200, "{}", response.text());
    all_respond(&cluster, "/0", 421).await;
    assert_eq!(
        control.get_admin("/v1/sites/api").await.unwrap().status,
        404
    );
    // The site from the configuration file is still there.
    assert!(control.get_admin("/v1/sites/site").await.unwrap().status == 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_site_leaves_no_metric_series_and_no_certificate() {
    let origin = Origin::start().await.unwrap();
    origin.route("/0", MockResponse::bytes("x").max_age(600));
    let cluster = cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    let wait_for_traces = async |expected: [bool; 2]| {
        let check = async || {
            let metrics = edge.get_admin("/metrics").await?.text();
            let certificates = control.get_admin("/v1/certificates").await?.text();
            ensure!(metrics.contains(r#"site="site""#), "{metrics}");
            let found = [
                metrics.contains(r#"site="api""#),
                certificates.contains(HOST),
            ];
            ensure!(found == expected, "series and certificate: {found:?}");
            Ok(())
        };
        eventually("the site's traces", check).await.unwrap();
    };
    let mut site = site(&origin);
    site["tls"] = "internal".into();
    put(control, "api", &site).await;
    eventually("the edge has the site", async || {
        // An open connection keeps the series of its last site, so this client is dropped at once.
        let client = Client::new();
        let response = client.get_with(&edge.url("/0"), &[("host", HOST)]).await?;
        ensure!(response.status != 421);
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(edge.get("/0").await.unwrap().status, 200);
    wait_for_traces([true; 2]).await;

    let response = call(control, Method::DELETE, "/v1/sites/api", None, &Value::Null).await;
    assert_eq!(response.status, 200, "{}", response.text());
    wait_for_traces([false; 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_can_have_the_documented_number_of_takedowns() {
    let origin = Origin::start().await.unwrap();
    let cluster = cluster(1, &origin).await;
    let takedown = |n: usize| {
        let url = format!("/uploads/2026/12/a-film-with-a-rather-long-title-{n}.mp4");
        json!({"url": url, "reason": format!("copyright notice 2026-{n} of 12 December"), "by": "Example Studios Ltd"})
    };
    let takedowns: Vec<_> = (0..5_000).map(takedown).collect();
    let site = json!({"name": "films", "hosts": ["films.test"], "origins": [origin.url()], "takedown": takedowns});
    let file = cluster.root.join("site.json");
    std::fs::write(&file, site.to_string()).unwrap();
    let apply = ["sites", "apply", "-f", file.to_str().unwrap()];
    let (code, output) = command(cluster.control.as_ref().unwrap(), &apply, None).await;
    assert_eq!(code, 0, "{output}");
    let last = takedowns[4_999]["url"].as_str().unwrap();
    eventually("the last takedown applies", async || {
        let response = cluster.edges[0]
            .get_with(last, &[("host", "films.test")])
            .await?;
        ensure!(response.status == 451, "{}", response.status);
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_json_key_is_rejected() {
    let origin = Origin::start().await.unwrap();
    let cluster = cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let site = r#"{"name": "a", "hosts": ["a.test"], "origins": ["http://192.0.2.1"],
        "access": [{"action": "deny", "paths": ["/admin"]}], "access": []}"#;
    let expected = "\"access\" is given twice, again at line 2";
    let client = Client::new();
    let url = control.url("/v1/sites/a");
    let response = client
        .send(Method::PUT, &url, &[JSON], site.into())
        .await
        .unwrap();
    let error = response.json().unwrap()["error"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(
        response.status == 400 && error.contains(expected),
        "{error}"
    );
    let file = cluster.root.join("site.json");
    std::fs::write(&file, site).unwrap();
    let apply = ["sites", "apply", "-f", file.to_str().unwrap()];
    let (code, output) = command(control, &apply, None).await;
    assert!(code == 1 && output.contains(expected), "{output}");
}

/// Changing some sites must not copy and validate all others. Optimised builds take a few seconds.
#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_sites_are_applied_in_seconds() {
    // Unlike most nodes, these two are never idle.
    capacity::reserve(capacity::nodes_max() / 2).await;
    let origin = Origin::start().await.unwrap();
    let cluster = cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let is_optimised = !cfg!(debug_assertions);
    let count = if is_optimised { 9_000 } else { 2_000 };
    let site = |n: usize| {
        let url = origin.url();
        format!("[[site]]\nname = 's{n}'\nhosts = ['s{n}.test']\norigins = ['{url}']\n")
    };
    let file = cluster.root.join("sites.toml");
    std::fs::write(&file, (0..count).map(site).collect::<String>()).unwrap();
    let begun = Instant::now();
    let path = file.to_string_lossy();
    let (code, output) = command(control, &["sites", "apply", "-f", &path], None).await;
    let took = begun.elapsed();
    println!("{count} sites are applied in {took:.1?}");
    let reported = format!("{count} of {count} sites changed; ");
    assert!(code == 0 && output.contains(&reported), "{output}");
    assert!(!is_optimised || took < SECOND * 15, "{took:?}");
}

/// The feedback that the editor shows while a site is being written.
#[tokio::test(flavor = "multi_thread")]
async fn a_check_returns_the_diff_a_description_and_the_line_of_an_error() {
    let origin = Origin::start().await.unwrap();
    let cluster = cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let known = put(control, "api", &site(&origin)).await;
    let check = async |toml: String| {
        let url = control.url("/v1/sites/api/check");
        let kind = "application/toml";
        let headers = [("content-type", kind)];
        let client = Client::new();
        let sent = client.send(Method::POST, &url, &headers, toml.into());
        sent.await.unwrap()
    };
    let at = origin.url();
    let good = format!("hosts = ['{HOST}']\norigins = ['{at}'] # ours\ndefault_ttl = '10m'\n");
    let reported = check(good).await.json().unwrap();
    let differs = json!([{"field": "default_ttl", "removed": "1h", "added": "10m"}]);
    assert_eq!(reported["diff"], differs, "{reported}");
    let means = reported["means"].as_array().unwrap();
    let is_told = |part: &str| means.iter().any(|one| one.as_str().unwrap().contains(part));
    assert!(
        is_told("api.test from http") && is_told("for 10m"),
        "{reported}"
    );
    for (toml, status, line) in [
        (
            format!("hosts = [\n  '{HOST}',\n  'a..b',\n]\norigins = ['{at}']"),
            422,
            3,
        ),
        (format!("hosts = ['{HOST}']\norigin = '{at}'"), 422, 2),
        (
            format!("hosts = ['{HOST}']\norigins = ['{at}']\ndefault_ttl = 10m"),
            400,
            3,
        ),
        (format!("[[site]]\norigins = ['{at}']"), 422, 1),
    ] {
        let refused = check(toml.clone()).await;
        assert_eq!(refused.status, status, "{toml}: {}", refused.text());
        assert_eq!(
            refused.json().unwrap()["line"],
            line,
            "{toml}: {}",
            refused.text()
        );
    }

    let brief = control
        .get_admin("/v1/sites?brief=true")
        .await
        .unwrap()
        .json()
        .unwrap();
    let listed = |name: &str| {
        let mut all = brief["sites"].as_array().unwrap().iter();
        all.find(|site| site["name"] == name).unwrap().clone()
    };
    let api = listed("api");
    assert_eq!(
        (&api["version"], &api["hosts"]),
        (&json!(known.version), &json!([HOST]))
    );
    assert_eq!(listed("site")["in_file_of"], "control");

    // Of two rules for a path, the second is ignored. A warning says so, including on a rollback to such a version.
    let rules = "[[rule]]\nttl = '1m'\n[[rule]]\nttl = '2m'\n";
    let toml = format!("hosts = ['{HOST}']\norigins = ['{at}']\n{rules}");
    let checked = check(toml).await.json().unwrap();
    let mut ruled = site(&origin);
    ruled["rule"] = json!([{"ttl": "1m"}, {"ttl": "2m"}]);
    let ruled = put(control, "api", &ruled).await;
    assert!(ruled.warnings[0].contains("in rule 2 has no effect"));
    assert_eq!(checked["warnings"], json!(ruled.warnings));
    put(control, "api", &site(&origin)).await;
    let back = json!({"version": ruled.version});
    let back = call(control, Method::POST, "/v1/sites/api/rollback", None, &back).await;
    assert_eq!(back.json().unwrap()["warnings"], json!(ruled.warnings));
}

/// If a site is deleted and another is created with its name, the first site's objects are not served again.
#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_site_starts_with_an_empty_cache() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("old").max_age(600));
    let plan = Plan::new(1, &origin.url()).control_setting("origins", "allow_private", true);
    let cluster = started(plan).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    let site = json!({"hosts": ["shop.test"], "origins": [origin.url()]});
    let shop = "/v1/sites/shop";
    let of_shop = async || edge.get_with("/a", &[("host", "shop.test")]).await;
    let served = async |text: &str| {
        eventually("the site is served", async || {
            let response = of_shop().await?;
            ensure!(
                response.status == 200 && response.text() == text,
                "{}",
                response.text()
            );
            Ok(response)
        })
        .await
        .unwrap()
    };
    let put = call(control, Method::PUT, shop, None, &site).await;
    assert_eq!(put.status, 201, "{}", put.text());
    served("old").await;
    eventually("the page is cached", async || {
        ensure!(of_shop().await?.cache_status().hit);
        Ok(())
    })
    .await
    .unwrap();
    let deleted = call(control, Method::DELETE, shop, None, &Value::Null).await;
    assert_eq!(deleted.status, 200, "{}", deleted.text());
    eventually("the site is gone", async || {
        let response = of_shop().await?;
        ensure!(response.status != 200, "{}", response.status);
        Ok(())
    })
    .await
    .unwrap();
    origin.route("/a", MockResponse::bytes("new").max_age(600));
    let put = call(control, Method::PUT, shop, None, &site).await;
    assert_eq!(put.status, 201, "{}", put.text());
    eventually("the site is served", async || {
        let response = of_shop().await?;
        ensure!(response.status == 200, "{}", response.status);
        // Even the first response must be new.
        assert_eq!(response.text(), "new");
        Ok(())
    })
    .await
    .unwrap();
}
