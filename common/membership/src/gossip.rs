//! Starts and stops chitchat.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, spawn_chitchat};
use runtime::{conditions::Condition, debug_by_name};
use tokio::time::timeout;
use tracing::error;

use super::{
    config::{MembershipConfig, MembershipError},
    departed::DEPARTED_TIME,
    socket::{OpenSocket, SealedSocket},
};

/// Interval of chitchat's own rounds, which forget dead nodes and deleted keys. Their rate cannot change, so all other
/// exchanges are started with [`Gossip::contact`].
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(60);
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
            gossip_interval: HOUSEKEEPING_INTERVAL,
            listen_addr: config.listen,
            seed_nodes: Vec::new(),
            failure_detector_config: detector(),
            marked_for_deletion_grace_period: DELETED_KEY_TIME,
            catchup_callback: None,
            extra_liveness_predicate: None,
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

/// Configures chitchat's own failure detector, which only decides when a dead node is forgotten. It notices one after
/// two to three minutes, lists it in messages for half of the grace period, and drops it before [`DEPARTED_TIME`] ends.
fn detector() -> FailureDetectorConfig {
    FailureDetectorConfig {
        phi_threshold: 8.0,
        sampling_window_size: 5,
        max_interval: 2 * HOUSEKEEPING_INTERVAL,
        initial_interval: HOUSEKEEPING_INTERVAL / 2,
        dead_node_grace_period: DEPARTED_TIME - 4 * HOUSEKEEPING_INTERVAL,
    }
}
