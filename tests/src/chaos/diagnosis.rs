//! Checks that `doctor` does not report a healthy cluster while visitors fail.

use std::time::Duration;

use tokio::time::sleep;

use super::{
    scene::Scene,
    schedule::{EDGES, Fault},
};
use crate::nodes::cluster::Node;

/// Time within which `doctor` must report a problem.
const DEADLINE: Duration = Duration::from_secs(60);
/// Interval between two runs of `doctor`.
const INTERVAL: Duration = Duration::from_secs(1);
/// Visitors count as failing if at least one of this many requests fails.
const REQUESTS_PER_FAILURE: u64 = 10;

/// Prolongs the `faults` while visitors fail and `doctor` passes. Records a finding if that lasts until [`DEADLINE`].
pub(super) async fn check(control: &Node, faults: &[Fault], scene: &Scene) {
    if !control.is_started() || faults.contains(&Fault::ControlFrozen) {
        return;
    }
    let begun = scene.now();
    while do_visitors_fail(faults, scene) && !reports_failure(control).await {
        let now = scene.now();
        if now >= begun + DEADLINE {
            let what = format!(
                "{:.1} s: visitors fail, and doctor reports nothing bad",
                now.as_secs_f64()
            );
            return scene.ledger().add_finding(begun, now, &what);
        }
        sleep(INTERVAL).await;
    }
}

fn do_visitors_fail(faults: &[Fault], scene: &Scene) -> bool {
    let tallies = scene.ledger().tallies;
    // No DNS record leads to an edge that has left the cluster; only the visitors of this run still try it.
    let edges = (0..EDGES).filter(|edge| !faults.contains(&Fault::EdgeRestarted(*edge)));
    let requests: u64 = edges.clone().map(|edge| tallies[edge].requests).sum();
    let failures: u64 = edges.map(|edge| tallies[edge].failures).sum();
    // The requests to a frozen edge have not ended yet.
    let is_down = |fault: &Fault| matches!(fault, Fault::EdgeFrozen(_) | Fault::EdgeKilled(_));
    faults.iter().any(is_down) || failures > 0 && failures * REQUESTS_PER_FAILURE >= requests
}

async fn reports_failure(control: &Node) -> bool {
    let response = control.get_admin("/v1/doctor").await;
    let report = response.and_then(|response| response.json());
    // The worst problem comes first.
    report.is_ok_and(|report| report["problems"][0]["kind"] == "bad")
}
