//! A small real cluster: a control plane and two edges as processes. The other end-to-end tests are in `tests/e2e`.

#![cfg(test)]

use anyhow::{Context, Result, ensure};
use harness::{
    clients::cache_status::Source,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Node, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use http::Method;
use serde_json::json;
use site::rules::Shield;

#[tokio::test(flavor = "multi_thread")]
async fn a_miss_is_served_by_a_peer_until_the_object_is_purged() -> Result<()> {
    let origin = Origin::start().await?;
    let old = Pattern::new(1, 100_000);
    let new = Pattern::new(2, 100_000);
    origin.route("/file", MockResponse::pattern(&old).max_age(600));
    // Audits would add to the origin's request count.
    let cluster = Plan::new(2, &origin.url())
        .site(|site| site.shield = Some(Shield::None))
        .edge_setting("peer", "audits", false)
        .start()
        .await?;
    cluster.settled().await?;
    let first = &cluster.edges[0];
    let second = &cluster.edges[1];

    let response = first.get("/file").await?;
    assert_eq!(response.cache_status().source(), Source::Origin);
    wait_for_digest(second).await?;
    let response = second.get("/file").await?;
    let source = response.cache_status().source();
    assert_eq!(source, Source::Peer(first.id.clone()));
    assert_eq!(response.body, old.bytes());
    assert_eq!(origin.received("/file").len(), 1);

    origin.route("/file", MockResponse::pattern(&new).max_age(600));
    let control = cluster.control.as_ref().context("no control plane")?;
    let purge = json!({"site": "site", "urls": ["/file"], "wait": "all"});
    let receipt = control
        .send(Method::POST, "/v1/purges", &[], &purge)
        .await?;
    assert_eq!(receipt.status, 200, "{}", receipt.text());
    for edge in [second, first] {
        assert_eq!(edge.get("/file").await?.body, new.bytes(), "{}", edge.id);
    }
    Ok(())
}

/// Waits until `edge` has its only peer's digest with an object in it.
async fn wait_for_digest(edge: &Node) -> Result<()> {
    eventually("the peer's digest lists an object", async || {
        let status = edge.get_admin("/peers").await?.json()?;
        ensure!(status["peers"][0]["digest"]["objects"] == 1, "{status}");
        Ok(())
    })
    .await
}
