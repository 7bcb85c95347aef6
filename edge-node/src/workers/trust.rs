//! Follows the list of untrusted nodes: pulls each new version that control planes announce, directly or through
//! gossip, applies it immediately, and stores it on disk.

use std::sync::Arc;

use membership::Membership;
use runtime::{conditions::Condition, process::write_behind::WriteBehind};
use tokio::sync::watch;
use tracing::{debug, warn};
use upstream::Upstream;
use wire::CopyVersion;

use super::follow::Follower;
use crate::trust::TrustState;

/// Runs until the future is dropped.
pub(crate) async fn follow(upstream: Upstream, trust: TrustState, membership: Arc<Membership>) {
    let mut follower = Follower::new(membership.view(), |node| node.trust_version);
    let mut announced = trust.announced();
    let store = trust.clone();
    let copy = WriteBehind::new("the list of untrusted nodes", move || store.write());
    loop {
        let current_version = trust.current().version;
        let version_min = tokio::select! {
            gossiped = follower.wait_for_version(current_version) => gossiped,
            reported = wait_for_announcement(&mut announced, current_version) => reported,
        };
        let Some(version_min) = version_min else {
            // Gossip has ended, because the node stops.
            return std::future::pending().await;
        };
        let planes = &upstream.control_planes;
        let own = CopyVersion {
            store: trust.current().store,
            version: current_version,
        };
        match planes.trust(version_min, own).await {
            Ok(list) => {
                Condition::Fetch.end("the revocations");
                let version = list.version;
                if version != current_version {
                    trust.apply(list);
                    copy.changed();
                }
                follower.pause(version != current_version).await;
            }
            Err(error) => {
                Condition::Fetch.occur("the revocations", &error);
                let log = |failures| match failures {
                    1 => {
                        warn!(%error, "cannot pull the list of untrusted nodes; keeping the current one");
                    }
                    _ => debug!(%error, failures, "cannot pull the list of untrusted nodes"),
                };
                follower.back_off(log).await;
            }
        }
    }
}

/// Waits until a control plane announces a later version than `current_version`.
async fn wait_for_announcement(
    announced: &mut watch::Receiver<u64>,
    current_version: u64,
) -> Option<u64> {
    loop {
        announced.changed().await.ok()?;
        let version = *announced.borrow_and_update();
        if version > current_version {
            return Some(version);
        }
    }
}

#[cfg(test)]
mod tests {
    use membership::{
        node::{NodeInfo, Role},
        view::ClusterView,
    };

    use super::*;

    #[tokio::test]
    async fn the_newest_trust_version_among_control_planes_is_used() {
        let node = |id: &str, role, version| {
            let mut node = NodeInfo::new(id.parse().unwrap(), role);
            node.trust_version = version;
            node
        };
        let view = ClusterView::new([
            node("a", Role::Control, 3),
            node("b", Role::Control, 5),
            // Edges only repeat the version that they have.
            node("c", Role::Edge, 9),
        ]);
        let (_sender, view) = watch::channel(Arc::new(view));
        let mut follower = Follower::new(view, |node| node.trust_version);
        for current_version in [0, 3, 7] {
            assert_eq!(follower.wait_for_version(current_version).await, Some(5));
        }
        let (sender, mut announced) = watch::channel(0);
        sender.send_replace(6);
        assert_eq!(wait_for_announcement(&mut announced, 5).await, Some(6));
    }
}
