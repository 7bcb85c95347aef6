//! The log, `doctor` and `/explain` report what actually happens.

use anyhow::ensure;
use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Plan},
        process::eventually,
    },
};
use http::Method;
use serde_json::json;
use site::rules::Shield;

use crate::{
    operations::doctor::{doctor_finds, run_doctor},
    peers::shield,
    security::tokens::call,
    stored,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_redirect_loop_is_reported_with_its_fix() {
    let origin = Origin::start().await.unwrap();
    let redirect = MockResponse::status(301).header("location", format!("https://{HOST}/page"));
    origin.route("/page", redirect);
    origin.route("/logo", MockResponse::bytes("logo"));
    let plan = Plan::new(2, &origin.url())
        .edge_setting("listen", "trusted_proxies", vec!["127.0.0.1"])
        .site(|site| site.shield = Some(Shield::Cluster));
    let cluster = shield::settled(plan).await;
    let control = cluster.control.as_ref().unwrap();
    let https = [
        ("x-forwarded-proto", "https"),
        ("x-forwarded-for", "192.0.2.7"),
    ];
    for edge in &cluster.edges {
        assert_eq!(edge.get_with("/page", &https).await.unwrap().status, 301);
        assert_eq!(edge.get_with("/logo", &https).await.unwrap().status, 200);
    }
    doctor_finds(control, &["in an endless loop", "https:// in"]).await;
    eventually("an edge logs the loop", async || {
        let mut lines = cluster
            .edges
            .iter()
            .flat_map(|edge| edge.log().matching("origin is misconfigured"));
        ensure!(lines.any(|line| line.contains("use https:// in `origins`")));
        Ok(())
    })
    .await
    .unwrap();
    origin.route("/page", MockResponse::bytes("page"));
    eventually("doctor notices the fix", async || {
        for edge in &cluster.edges {
            edge.get_with("/page", &https).await?;
        }
        let (_, report) = run_doctor(control).await?;
        ensure!(!report.contains("endless loop"), "{report}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_does_not_call_a_purged_object_fresh() {
    let origin = Origin::start().await.unwrap();
    let cluster = shield::settled(Plan::new(1, &origin.url())).await;
    let edge = &cluster.edges[0];
    let control = cluster.control.as_ref().unwrap();
    for (path, soft, then) in [
        (
            "/hard",
            false,
            "fetched from the origin: no peer advertises it",
        ),
        ("/soft", true, "revalidated with the origin"),
    ] {
        origin.route(path, MockResponse::bytes("page").max_age(600));
        stored(edge, path).await;
        assert_eq!(edge.explain(path).await.unwrap()["stored"]["fresh"], true);
        let purge = json!({"site": "site", "urls": [path], "soft": soft});
        call(control, Method::POST, "/v1/purges", None, &purge).await;
        let explained = eventually("the edge has the purge", async || {
            let explained = edge.explain(path).await?;
            ensure!(explained["purges"]["verdict"] != "good", "{explained}");
            Ok(explained)
        })
        .await
        .unwrap();
        assert_eq!(explained["then"], then, "{explained}");
        assert_eq!(explained["stored"]["fresh"], false, "{explained}");
        assert_eq!(explained["stored"]["ttl_s"], 0, "{explained}");
        let why = explained["why"].to_string();
        assert!(why.contains("purge") && !why.contains("fresh"), "{why}");
    }
}
