//! Runs the cases in batches and rounds on one movable clock, so that no result depends on the machine's speed.
//!
//! In each round, every case of a batch that is not pausing runs its next exchange. The edges then finish their
//! background work. When all remaining cases are pausing, the clock moves to the end of the earliest pause.

use std::time::Duration;

use anyhow::ensure;
use futures_util::future::join_all;
use harness::{
    clients::client::Client,
    doubles::origin::Origin,
    nodes::{cluster::Cluster, process::eventually},
};

use super::{row::Case, stage::CaseRun};

/// Maximum number of concurrent cases. With many more requests in flight, a shield would count as overloaded and
/// redirect to the next one, which has no copy to revalidate.
const BATCH_MAX: usize = 40;

/// Runs `cases`, and returns the title of each and why it failed, if it did.
pub(super) async fn run(
    cases: Vec<Case>,
    origin: &Origin,
    cluster: &Cluster,
) -> Vec<(String, Option<String>)> {
    let cases = cases.into_iter().enumerate();
    // The clock must not move while a case without pauses is running.
    let (pausing, others): (Vec<_>, Vec<_>) = cases.partition(|(_, case)| case.has_pause());
    let client = Client::new();
    let mut results = Vec::new();
    for batch in others.chunks(BATCH_MAX).chain(pausing.chunks(BATCH_MAX)) {
        let runs = batch.iter().map(|(number, case)| {
            CaseRun::new(case, *number, origin, cluster.edges.len() as u64 - 1)
        });
        let mut runs: Vec<_> = runs.collect();
        run_batch(&mut runs, &client, cluster).await;
        results.extend(runs.into_iter().map(CaseRun::into_result));
    }
    results
}

async fn run_batch(runs: &mut [CaseRun], client: &Client, cluster: &Cluster) {
    let edge = cluster.edges[0].url("");
    while let Some(pause) = runs.iter().filter_map(CaseRun::pause_left).min() {
        if !pause.is_zero() {
            cluster.advance_clock(pause).await.unwrap();
            runs.iter_mut().for_each(|run| run.shorten_pause(pause));
        }
        let due = runs
            .iter_mut()
            .filter(|run| run.pause_left() == Some(Duration::ZERO));
        join_all(due.map(|run| run.step(client, &edge))).await;
        wait_until_idle(cluster).await;
    }
}

/// Waits until no edge has a request or a fill in progress. Otherwise, the next request could join that fill instead
/// of finding the stored response; separate scenarios test that.
async fn wait_until_idle(cluster: &Cluster) {
    // Responses travel from the last edge to the first.
    for edge in cluster.edges.iter().rev() {
        let is_idle = eventually("the edge is idle", async || {
            for gauge in [
                "edge_origin_requests_in_flight",
                "edge_requests_in_flight",
                "edge_cache_fills",
            ] {
                let count = edge.metric(gauge, &[]).await?;
                ensure!(count == 0.0, "{}: {gauge} is {count}", edge.id);
            }
            Ok(())
        });
        is_idle.await.unwrap();
    }
}
