//! Edges without a control plane: they keep serving from their caches, unless a site sets a `purge_limit`.

use std::time::Duration;

use anyhow::ensure;
use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::eventually,
    },
};

use crate::{SECOND, started, stored};

const PAGES: [&str; 2] = ["/plain", "/must-revalidate"];
const OUTAGE: &str = "edge_control_plane_outage";

/// Starts a cluster whose edges have all pages, and kills its origin and control plane.
async fn after_the_outage_began(edges: usize, purge_limit: Option<&str>) -> Cluster {
    let origin = Origin::start().await.unwrap();
    for (page, rule) in PAGES.iter().zip(["", ", must-revalidate"]) {
        let lifetime = format!("max-age=3600{rule}");
        origin.route(
            page,
            MockResponse::bytes(*page).header("cache-control", &lifetime),
        );
    }
    let plan = Plan::new(edges, &origin.url()).clock(origin.clock());
    let plan = plan.site(|site| site.purge_limit = purge_limit.map(|limit| limit.parse().unwrap()));
    let mut cluster = started(plan).await;
    cluster.settled().await.unwrap();
    for edge in &cluster.edges {
        for page in PAGES {
            stored(edge, page).await;
        }
    }
    // Every edge saves its last contact and the number of edges.
    cluster.advance_clock(10 * SECOND).await.unwrap();
    cluster.control().kill9().await.unwrap();
    cluster
}

/// Waits until `edge` reports this value of [`OUTAGE`], and checks that it serves every page.
async fn serves_all(edge: &Node, state: f64, is_hit: bool) {
    eventually("the edge reports the outage", async || {
        let reported = edge.metric(OUTAGE, &[]).await?;
        ensure!((reported - state).abs() < 0.5, "{reported}");
        for page in PAGES {
            let response = edge.get(page).await?;
            ensure!(response.text() == page, "{page}: {}", response.status);
            ensure!(
                !is_hit || response.cache_status().hit,
                "{page} is not a hit"
            );
        }
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_cached_page_is_served_after_ten_minutes_without_control_plane_and_origin() {
    let mut cluster = after_the_outage_began(3, None).await;
    cluster
        .advance_clock(Duration::from_secs(600))
        .await
        .unwrap();
    for edge in &cluster.edges {
        serves_all(edge, 1.0, true).await;
        let warning = "serving from cache while most edges are reachable";
        edge.log().wait_for(warning).await.unwrap();
    }
    // Two of three edges are still a majority.
    cluster.edges[2].kill9().await.unwrap();
    cluster.advance_clock(60 * SECOND).await.unwrap();
    serves_all(&cluster.edges[0], 1.0, true).await;
    // The last one asks the origin first, also after a restart, and serves its copies when that fails.
    cluster.edges[1].kill9().await.unwrap();
    cluster.edges[0].terminate().await.unwrap();
    cluster.edges[0].start().await.unwrap();
    serves_all(&cluster.edges[0], 2.0, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_with_a_purge_limit_prefers_an_error() {
    let cluster = after_the_outage_began(1, Some("30s")).await;
    cluster.advance_clock(60 * SECOND).await.unwrap();
    let edge = &cluster.edges[0];
    assert_eq!(edge.get(PAGES[0]).await.unwrap().status, 502);
}
