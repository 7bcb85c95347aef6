//! Which edges have acknowledged a purge, which have not and why, and how long it took.

use std::time::Duration;

use anyhow::{Context, ensure};
use harness::{
    external::etcd::Etcd,
    links::{proxy::Conditions, region::REGIONS},
    nodes::{
        cluster::{EdgeLinks, HOST},
        process::eventually,
    },
};
use serde_json::json;
use wire::{PurgeState, PurgeStatus};

use super::{Fixture, PAGES, log, post, state, status, version};
use crate::{installed, security::tokens::command};

#[tokio::test(flavor = "multi_thread")]
async fn purged_objects_are_gone_everywhere_when_the_response_arrives() {
    let fixture = Fixture::new(3).await;
    let control = fixture.control();
    let mut last = 0;
    for (request, gone) in [
        (json!({"urls": ["/a"]}), &["/a"][..]),
        (json!({"urls": [format!("https://{HOST}/b#x")]}), &["/b"]),
        (json!({"urls": ["/img/*"]}), &["/img/1", "/img/2"]),
        (
            json!({"prefixes": [format!("http://{HOST}/img/1")]}),
            &["/img/1"],
        ),
        (json!({"tags": ["b", "img-2"]}), &["/b", "/img/2"]),
        (json!({"tags": ["nobody-has-it"]}), &[]),
        (json!({"all": true}), &PAGES),
    ] {
        fixture.clean().await;
        fixture.old_everywhere().await;
        let mut request = request;
        request["site"] = json!("site");
        let status = fixture.purge(request.clone()).await;
        assert!(status.complete && status.nodes.len() == 3, "{status:?}");
        for node in &status.nodes {
            assert_eq!(node.state, PurgeState::Acknowledged, "{status:?}");
            assert!(
                node.ms.is_some_and(|ms| ms <= status.elapsed_ms),
                "{status:?}"
            );
        }
        assert!(status.seq > last && status.by == "loopback", "{status:?}");
        last = status.seq;
        assert_eq!(fixture.purged_pages().await, gone, "{request}");
    }
    // A purge of the whole site supersedes all earlier ones.
    let page = log(control).await.unwrap();
    let numbers: Vec<_> = page.records.iter().map(|record| record.at.seq).collect();
    assert_eq!((numbers, page.head), (vec![last], last));
    for link in [
        "control_plane_purges_total{outcome=\"complete\"} 14".to_owned(),
        format!("control_plane_purge_log_head {last}"),
        "control_plane_purge_scopes 1".to_owned(),
        "control_plane_purge_duration_seconds_count 14".to_owned(),
        "control_plane_purge_receipts{state=\"acknowledged\"} 42".to_owned(),
    ] {
        eventually("the last purge is counted", async || {
            let scrape = control.get_admin("/metrics").await?.text();
            ensure!(scrape.lines().any(|l| l == link), "{link}\n{scrape}");
            Ok(())
        })
        .await
        .unwrap();
    }
    let nodes = control
        .get_admin("/v1/nodes")
        .await
        .unwrap()
        .json()
        .unwrap();
    eventually("gossip shows the applied purges", async || {
        let nodes = control.get_admin("/v1/nodes").await?.text();
        let applied = nodes.matches(&format!("\"purge_seq\":{last}")).count();
        ensure!(applied == 4, "{nodes}");
        Ok(())
    })
    .await
    .unwrap_or_else(|error| panic!("{error:#}: {nodes}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_that_is_down_is_reported_and_applies_the_purge_before_serving() {
    let mut fixture = Fixture::new(3).await;
    fixture.old_everywhere().await;
    fixture.cluster.edges[2].kill9().await.unwrap();
    let result = fixture
        .purge(json!({"site": "site", "tags": ["all"]}))
        .await;
    assert!(!result.complete, "{result:?}");
    for (node, expected) in [
        ("edge-1", PurgeState::Acknowledged),
        ("edge-2", PurgeState::Acknowledged),
        ("edge-3", PurgeState::Unreachable),
    ] {
        assert_eq!(state(&result, node), expected, "{result:?}");
    }
    let reason = result.nodes[2].reason.clone().unwrap_or_default();
    assert!(reason.contains("cannot be reached"), "{result:?}");

    // From the command line: the output and the exit code.
    let purge = [
        "purge", "--site", "site", "--url", "/a", "--prefix", "/img/",
    ];
    let (code, output) = command(fixture.control(), &purge, None).await;
    // The command reports the edge as unreachable, unless gossip has meanwhile noticed that it is gone.
    if code != 0 {
        assert_eq!(code, 3, "{output}");
        assert!(
            output.contains("edge-3") && output.contains("unreachable"),
            "{output}"
        );
        assert!(
            output.contains("1 of 3 edges have not acknowledged it yet"),
            "{output}"
        );
    }
    for edge in &fixture.cluster.edges[..2] {
        assert_eq!(version(edge, "/b").await, 2);
    }
    fixture.cluster.edges[2].start().await.unwrap();
    assert_eq!(version(&fixture.cluster.edges[2], "/b").await, 2);
    let control = fixture.control();
    eventually("the edge's receipt arrives", async || {
        let now = status(control, result.seq).await?;
        ensure!(
            now.complete && state(&now, "edge-3") == PurgeState::Acknowledged,
            "{now:?}"
        );
        Ok(())
    })
    .await
    .unwrap();
}

/// An edge that was declared dead before the purge is reported too: it may still serve purged objects, so the purge
/// is not complete.
#[tokio::test(flavor = "multi_thread")]
async fn an_edge_that_stopped_responding_before_a_purge_is_reported() {
    let mut fixture = Fixture::new(2).await;
    fixture.old_everywhere().await;
    fixture.cluster.edges[1].kill9().await.unwrap();
    eventually("the edge is declared dead", async || {
        let nodes = fixture.control().get_admin("/v1/nodes").await?.json()?;
        let nodes = nodes["nodes"].as_array().context("no list")?.clone();
        let gone = nodes.iter().filter(|node| node["alive"] == false);
        ensure!(gone.count() == 1, "{nodes:?}");
        Ok(())
    })
    .await
    .unwrap();
    let result = fixture
        .purge(json!({"site": "site", "tags": ["all"]}))
        .await;
    assert_eq!(
        state(&result, "edge-2"),
        PurgeState::Unreachable,
        "the dead edge is listed"
    );
    assert!(
        !result.complete && state(&result, "edge-1") == PurgeState::Acknowledged,
        "{result:?}"
    );
    let seq = result.seq.to_string();
    let show = ["purges", "show", &seq];
    let (code, output) = command(fixture.control(), &show, None).await;
    assert_eq!(code, 0, "{output}");
    assert!(
        output.contains("acknowledged by 1 of 2 edges") && output.contains("stopped responding"),
        "{output}"
    );
    fixture.cluster.edges[1].start().await.unwrap();
    assert_eq!(version(&fixture.cluster.edges[1], "/b").await, 2);
    let control = fixture.control();
    eventually("the edge's receipt arrives", async || {
        let now = status(control, result.seq).await?;
        ensure!(state(&now, "edge-2") == PurgeState::Acknowledged, "{now:?}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_receipt_says_why_an_edge_has_not_acknowledged_a_purge() {
    let fixture = Fixture::new(1).await;
    let data_dir = &fixture.cluster.edges[0].data_dir;
    // If `purges.log` is missing, the edge first writes all purges to `purges.new`. A directory there makes that fail.
    std::fs::create_dir(data_dir.join("purges.new")).unwrap();
    std::fs::remove_file(data_dir.join("purges.log")).unwrap();
    let result = fixture.purge(json!({"site": "site", "urls": ["/a"]})).await;
    let reason = result.nodes[0].reason.clone().unwrap_or_default();
    assert!(
        !result.complete && reason.contains("purges could not be written"),
        "{result:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn either_control_plane_accepts_purges_and_both_report_them() {
    let binary = installed("etcd");
    let etcd = Etcd::start(&binary, 1).await.unwrap();
    let mut fixture = Fixture::with(2, |plan| {
        let mut plan = plan.store(etcd.url());
        plan.doubled = true;
        plan
    })
    .await;
    let mut seqs = Vec::new();
    for n in 0..6 {
        fixture.old_everywhere().await;
        let controls: Vec<_> = fixture.controls().collect();
        let response = post(controls[n % 2], &json!({"site": "site", "all": true})).await;
        let result: PurgeStatus = serde_json::from_slice(&response.body).unwrap();
        assert!(result.complete && result.nodes.len() == 2, "{result:?}");
        assert_eq!(fixture.purged_pages().await, PAGES);
        seqs.push(result.seq);
        let other = controls[(n + 1) % 2];
        eventually("the other control plane agrees", async || {
            let there = status(other, result.seq).await?;
            ensure!(there.complete && there.nodes.len() == 2, "{there:?}");
            Ok(())
        })
        .await
        .unwrap();
    }
    assert!(seqs.is_sorted(), "{seqs:?}");
    fixture.cluster.control().kill9().await.unwrap();
    fixture.old_everywhere().await;
    let second = fixture.cluster.second.as_ref().unwrap();
    let response = post(second, &json!({"site": "site", "all": true})).await;
    let result: PurgeStatus = serde_json::from_slice(&response.body).unwrap();
    assert!(result.complete, "{result:?}");
    assert_eq!(fixture.purged_pages().await, PAGES);
}

/// Twenty edges with round trips of up to a second, so that a busy machine does not add as much as another one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: compares wall times"]
async fn twenty_edges_acknowledge_each_purge_in_one_round_trip() {
    const EDGES: u64 = 20;
    const SLOWEST_MS: u64 = 1_000;
    let fixture = Fixture::with(1, |mut plan| {
        plan.regions = vec![REGIONS[0]; EDGES as usize];
        plan.links(EdgeLinks::Uplinks)
    })
    .await;
    for edge in 0..EDGES {
        let round_trip = Duration::from_millis(10 + edge * (SLOWEST_MS - 10) / (EDGES - 1));
        let link = fixture.cluster.uplink(edge as usize);
        link.set(Conditions::delay(round_trip / 2));
    }
    fixture.clean().await;
    for n in 0..10 {
        let status = fixture
            .purge(json!({"site": "site", "tags": [format!("t{n}")]}))
            .await;
        assert!(status.complete, "{status:?}");
        assert_eq!(status.nodes.len(), EDGES as usize);
        // The purge did cross the slowest link, whose delay is rounded down to whole milliseconds each way.
        let one_round_trip = SLOWEST_MS - 2..2 * SLOWEST_MS - 4;
        assert!(one_round_trip.contains(&status.elapsed_ms), "{status:?}");
    }
}
