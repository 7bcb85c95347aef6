//! Gossip counters.

use std::sync::atomic::{AtomicU64, AtomicUsize};

/// Maximum number of sources and nodes that are logged, once each. Further ones are only counted.
pub(super) const LOGGED_MAX: usize = 256;

/// Gossip counters. All except the numbers of nodes only increase.
#[derive(Debug, Default)]
pub struct GossipStats {
    /// Datagrams sent.
    pub datagrams_sent: AtomicU64,
    /// Bytes sent.
    pub bytes_sent: AtomicU64,
    /// Datagrams that the system refused to send, and messages too long to be sent.
    pub send_failures: AtomicU64,
    /// Datagrams received, including rejected ones.
    pub datagrams_received: AtomicU64,
    /// Bytes received.
    pub bytes_received: AtomicU64,
    /// Received datagrams that were dropped: not encrypted by this cluster, too old, replayed, or rate-limited.
    pub datagrams_rejected: AtomicU64,
    /// Messages dropped because parts of them did not arrive.
    pub messages_expired: AtomicU64,
    /// Live nodes that are not in the view because their description is unreadable.
    pub unreadable_nodes: AtomicU64,
    /// Other edges whose heartbeat has increased in the last third of the time after which they would count as dead.
    pub recent_edges: AtomicUsize,
}
