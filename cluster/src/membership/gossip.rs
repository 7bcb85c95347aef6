//! Starts and stops chitchat.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState, spawn_chitchat,
};
use runtime::{conditions::Condition, debug_by_name};
use tokio::time::timeout;
use tracing::error;

use super::{
    config::{MembershipConfig, MembershipError},
    departed::DEPARTED_TIME,
    socket::{OpenSocket, SealedSocket},
};

/// How long chitchat remembers that a key was deleted.
const DELETED_KEY_TIME: Duration = Duration::from_secs(60);
/// Timeout for stopping chitchat.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// chitchat's handle. Clones share it.
#[derive(Clone)]
pub(super) struct Gossip(pub(super) Arc<ChitchatHandle>);

impl Gossip {
    /// Starts chitchat as the node `id`, with `published` as its initial keys.
    pub(super) async fn start(
        config: &MembershipConfig,
        id: ChitchatId,
        published: &BTreeMap<&'static str, String>,
        socket: SealedSocket,
    ) -> Result<Self, MembershipError> {
        let config = ChitchatConfig {
            chitchat_id: id,
            cluster_id: config.cluster_name.clone(),
            gossip_interval: config.interval,
            listen_addr: config.listen,
            seed_nodes: Vec::new(),
            failure_detector_config: detector(config.interval, config.margin),
            marked_for_deletion_grace_period: DELETED_KEY_TIME,
            catchup_callback: None,
            extra_liveness_predicate: Some(Box::new(describes_itself)),
        };
        let keys = published
            .iter()
            .map(|(key, value)| ((*key).to_owned(), value.clone()))
            .collect();
        let started = spawn_chitchat(config, keys, &OpenSocket::new(socket)).await;
        let handle = started.map_err(|e| MembershipError::Gossip(e.to_string()))?;
        Ok(Self(Arc::new(handle)))
    }

    /// Sends the list of known nodes to `address`, which may respond with others.
    pub(super) fn contact(&self, address: SocketAddr) {
        // Fails only after gossip has stopped, which `Membership` logs.
        let _ = self.0.gossip(address);
    }

    /// Waits until gossip stops, and logs an error if it failed.
    pub(super) async fn log_failure(self) {
        if let Err(reason) = self.0.termination_watcher().await {
            Condition::Run.set("gossip", Some(&reason));
            error!(%reason, "gossip has stopped; the view of the cluster is frozen");
        }
    }

    /// Closes the socket.
    pub(super) async fn stop(&self) {
        let stopped = self.0.termination_watcher();
        if self.0.initiate_shutdown().is_ok() && timeout(STOP_TIMEOUT, stopped).await.is_err() {
            self.0.abort();
        }
    }
}

debug_by_name!(Gossip);

/// Configures the failure detector to declare a node dead about ten to twelve intervals after its last heartbeat,
/// plus `margin`, regardless of its uptime.
///
/// chitchat divides the time since the last heartbeat by the mean of recent heartbeat intervals, smoothed with five
/// assumed intervals. Heartbeats arrive through several nodes, so the measured mean is far below the gossip interval.
/// With a large sampling window, a long-running node would be declared dead after a stall of a few hundred
/// milliseconds. With a long assumed interval, a new node would be declared dead only after half a minute. A window as
/// small as the number of assumed intervals avoids both: at 200 ms, a node is declared dead after 1.6 s (long-running)
/// to 4 s (killed in its first second). Intervals longer than `max_interval` are not sampled, which bounds the wait at
/// 77 intervals on the worst links.
fn detector(gossip_interval: Duration, margin: Duration) -> FailureDetectorConfig {
    FailureDetectorConfig {
        phi_threshold: 8.0,
        sampling_window_size: 5,
        max_interval: gossip_interval * 10,
        // The assumed intervals are half of the mean, which the threshold multiplies by eight.
        initial_interval: gossip_interval * 2 + margin / 4,
        dead_node_grace_period: DEPARTED_TIME,
    }
}

/// Checks whether the keys that a view needs have arrived; chitchat sends keys one after another.
fn describes_itself(state: &NodeState) -> bool {
    ["role", "phase", "peer"]
        .iter()
        .all(|key| state.get(key).is_some())
}
