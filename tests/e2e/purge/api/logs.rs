//! The purge log when a control plane is killed or loses it, and when an edge pulls it over a slow link.

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
};

use anyhow::{Context, ensure};
use harness::{
    links::proxy::{Conditions, Proxy},
    nodes::{
        cluster::{EdgeLinks, Node},
        process::eventually,
    },
};
use http::Method;
use serde_json::json;
use wire::{PurgePage, PurgeStatus};

use super::{Fixture, log, post, status};

/// Purges one tag after another until the control plane is gone. Counts the acknowledged purges in `count`, and
/// returns their sequence numbers.
async fn purge_until_killed(control: &Node, from: u64, count: &AtomicUsize) -> Vec<u64> {
    let mut taken = Vec::new();
    for n in from.. {
        let body = json!({"site": "site", "tags": [format!("n{n}")], "wait": "none"}).to_string();
        let client = harness::clients::client::Client::new();
        let url = control.url("/v1/purges");
        let sent = client.send(Method::POST, &url, &[], body.into());
        match sent.await {
            Ok(response) if response.status == 200 => {
                let status: PurgeStatus = serde_json::from_slice(&response.body).unwrap();
                taken.push(status.seq);
                count.store(taken.len(), Ordering::Relaxed);
            }
            _ => break,
        }
    }
    taken
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_control_plane_loses_no_accepted_purge() {
    let mut fixture = Fixture::new(2).await;
    let mut all = Vec::new();
    for round in 0..3 {
        let identity = fixture.cluster.control().process().id().unwrap();
        let control = fixture.control();
        let count = AtomicUsize::new(0);
        let killed = async {
            eventually("some purges are accepted", async || {
                let count = count.load(Ordering::Relaxed);
                ensure!(count > 10, "{count}");
                Ok(())
            })
            .await
            .unwrap();
            kill(identity);
        };
        let purging = purge_until_killed(control, round * 100_000, &count);
        let (taken, ()) = tokio::join!(purging, killed);
        all.extend(taken);
        fixture.cluster.control().kill9().await.unwrap();
        fixture.cluster.control().start().await.unwrap();
    }
    let control = fixture.control();
    let mut known = Vec::new();
    loop {
        let after = known.last().copied().unwrap_or(0);
        let page = control
            .get_admin(&format!("/v1/purges?after={after}"))
            .await
            .unwrap();
        let page: PurgePage = serde_json::from_slice(&page.body).unwrap();
        known.extend(page.records.iter().map(|record| record.at.seq));
        if page.through == page.head {
            break;
        }
    }
    let lost: Vec<_> = all.iter().filter(|seq| !known.contains(seq)).collect();
    assert!(lost.is_empty(), "{lost:?}");
    assert!(known.is_sorted());
    fixture.known_to(control).await;
    eventually("both edges have all purges", async || {
        let last = status(control, *known.last().context("none")?).await?;
        ensure!(last.complete && last.nodes.len() == 2, "{last:?}");
        Ok(())
    })
    .await
    .unwrap();
}

fn kill(process: u32) {
    let pid = rustix::process::Pid::from_raw(i32::try_from(process).unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_log_is_replaced_and_its_purges_are_not_mistaken_for_old_ones() {
    let mut fixture = Fixture::new(2).await;
    for n in 0..20 {
        let status = fixture
            .purge(json!({"site": "site", "tags": [format!("n{n}")]}))
            .await;
        assert!(status.complete, "{status:?}");
    }
    let before = log(fixture.control()).await.unwrap();
    // First an older copy is restored, as from a backup; then the whole log is lost.
    let (saved, store) = {
        let data = &fixture.control().data_dir;
        (data.join("saved"), data.join("store"))
    };
    fixture.cluster.control().kill9().await.unwrap();
    copy(&store, &saved).unwrap();
    fixture.cluster.control().start().await.unwrap();
    fixture.known_to(fixture.control()).await;
    for n in 20..40 {
        fixture
            .purge(json!({"site": "site", "tags": [format!("n{n}")]}))
            .await;
    }
    for lost in [false, true] {
        fixture.cluster.control().kill9().await.unwrap();
        fs::remove_dir_all(&store).unwrap();
        if !lost {
            copy(&saved, &store).unwrap();
        }
        fixture.cluster.control().start().await.unwrap();
        let control = fixture.control();
        fixture.known_to(control).await;
        eventually("a new log has started", async || {
            let now = log(control).await?;
            ensure!(now.log > before.log, "{now:?}");
            Ok(())
        })
        .await
        .unwrap();
        fixture.clean().await;
        fixture.old_everywhere().await;
        let status = fixture.purge(json!({"site": "site", "urls": ["/a"]})).await;
        assert!(status.complete && status.nodes.len() == 2, "{status:?}");
        let gone = fixture.purged_pages().await;
        assert!(gone.contains(&"/a"), "{gone:?}");
    }
}

fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

/// The link is so slow that a single page takes seconds. The pull must not time out and start over.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: waits for a slow link"]
async fn a_page_that_takes_seconds_to_pull_does_not_time_out() {
    pulled_over_a_slow_link(9, 1 << 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn a_log_larger_than_a_page_is_pulled_over_a_slow_link() {
    pulled_over_a_slow_link(48, 5 << 20).await;
}

/// Restarts an edge after `purges` purges of 0.5 MB each. A log page holds 4 MB, and pushes cannot reach the edge.
async fn pulled_over_a_slow_link(purges: usize, bytes_per_s: u64) {
    let mut fixture = Fixture::with(1, |plan| plan.links(EdgeLinks::Uplinks)).await;
    fixture.old_everywhere().await;
    let at = fixture.control().http.to_string();
    let link = Proxy::start(&at, Conditions::default()).await.unwrap();
    let edge = &mut fixture.cluster.edges[0];
    edge.terminate().await.unwrap();
    let url = toml::Value::from(format!("http://{}", link.address()));
    edge.configure("cluster", "control_plane", vec![url])
        .unwrap();
    fixture.cluster.uplink(0).set(Conditions {
        cut: true,
        ..Conditions::default()
    });
    let long = "x".repeat(1_900);
    for n in 0..purges {
        let urls: Vec<_> = (0..250).map(|m| format!("/{n}/{m}/{long}")).collect();
        let request_body = json!({"site": "site", "urls": urls, "wait": "none"});
        assert_eq!(post(fixture.control(), &request_body).await.status, 200);
    }
    let last = json!({"site": "site", "tags": ["a"], "wait": "none"});
    assert_eq!(post(fixture.control(), &last).await.status, 200);
    let head = log(fixture.control()).await.unwrap().head;
    link.set(Conditions::limited(bytes_per_s));
    fixture.cluster.edges[0].launch().unwrap();
    eventually("the edge has all purges", async || {
        let applied = fixture.cluster.edges[0].metric("edge_purge_seq_applied", &[]);
        let applied = applied.await?;
        ensure!(applied == head as f64, "{applied} of {head}");
        Ok(())
    })
    .await
    .unwrap();
    eventually("the edge trusts its cache", async || {
        let explained = fixture.cluster.edges[0].explain("/b").await?;
        ensure!(explained["purges"]["doubt"].is_null(), "{explained}");
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(fixture.purged_pages().await, ["/a"]);
    // Nothing was transferred twice, except for interrupted pages.
    println!("{} bytes came over the line", link.response_bytes());
    assert!(
        link.response_bytes() < 80 << 20,
        "{}",
        link.response_bytes()
    );
}
