//! The steps shared by workers that follow a versioned document of the control planes: wait for a version, and pause or
//! back off after pulling it. The workers pull and apply their documents themselves.

use std::{sync::Arc, time::Duration};

use membership::{
    node::{NodeInfo, Role},
    view::ClusterView,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use upstream::control_plane::retry_after;

/// Minimum interval between pulls, so that a burst of changes is pulled together.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Minimum interval after a pull that did not return the announced version; control planes may briefly differ.
const INTERVAL_IDLE: Duration = Duration::from_secs(5);

/// The schedule of the pulls of one document.
pub(super) struct Follower {
    view: watch::Receiver<Arc<ClusterView>>,
    version_of: fn(&NodeInfo) -> u64,
    failures: u32,
}

impl Follower {
    /// Creates a follower. `version_of` returns the version of the document that a node announces in gossip.
    pub(super) fn new(
        view: watch::Receiver<Arc<ClusterView>>,
        version_of: fn(&NodeInfo) -> u64,
    ) -> Self {
        Self {
            view,
            version_of,
            failures: 0,
        }
    }

    /// Waits until the newest version of all control planes is neither 0 nor `current`, and returns it. An older one
    /// means that an operator has restored a backup. Returns `None` when gossip has ended, because the node stops.
    pub(super) async fn wait_for_version(&mut self, current: u64) -> Option<u64> {
        let newest = |view: &ClusterView| newest_version(view, self.version_of);
        let differs = |view: &Arc<ClusterView>| ![0, current].contains(&newest(view));
        let view = self.view.wait_for(differs).await.ok()?;
        Some(newest(&view))
    }

    /// Waits until gossip has caught up with a pulled version, for at most [`INTERVAL_IDLE`]. Until then, the announced
    /// version looks like that of a restored backup.
    pub(super) async fn wait_for_gossip(&mut self, pulled: u64) {
        let has_caught_up =
            |view: &Arc<ClusterView>| newest_version(view, self.version_of) >= pulled;
        let _ = timeout(INTERVAL_IDLE, self.view.wait_for(has_caught_up)).await;
    }

    /// Pauses after a successful pull; for longer unless it returned the expected version.
    pub(super) async fn pause(&mut self, is_expected: bool) {
        self.failures = 0;
        if is_expected {
            sleep(INTERVAL_MIN).await
        } else {
            sleep(INTERVAL_IDLE).await
        }
    }

    /// Backs off after a failed pull. First calls `log` with the number of consecutive failures.
    pub(super) async fn back_off(&mut self, log: impl FnOnce(u32)) {
        self.failures += 1;
        log(self.failures);
        sleep(retry_after(self.failures)).await;
    }
}

/// Returns the newest version that a control plane announces, or 0.
fn newest_version(view: &ClusterView, version_of: fn(&NodeInfo) -> u64) -> u64 {
    let planes = view.nodes().filter(|node| node.role == Role::Control);
    planes.map(|node| version_of(node)).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_gossip_ends_when_it_announces_the_pulled_version() {
        let announcing = |certificates_version| {
            let control = NodeInfo::new("control".parse().unwrap(), Role::Control);
            Arc::new(ClusterView::new([NodeInfo {
                certificates_version,
                ..control
            }]))
        };
        let (gossip, view) = watch::channel(announcing(1));
        let mut follower = Follower::new(view, |node| node.certificates_version);
        let started = tokio::time::Instant::now();
        follower.wait_for_gossip(2).await;
        assert_eq!(started.elapsed(), INTERVAL_IDLE);
        gossip.send_replace(announcing(2));
        follower.wait_for_gossip(2).await;
        assert_eq!(started.elapsed(), INTERVAL_IDLE);
    }
}
