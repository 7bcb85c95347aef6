//! The node's services that every layer of the proxy uses.

use std::sync::Arc;

use arc_swap::ArcSwap;
use cache::Cache;
use cluster::membership::node::NodeId;
use runtime::clock::Clock;
use upstream::Upstream;

use super::guard::AccessGuard;
use crate::{
    popularity::announce::Announcer,
    purges::Purges,
    sites::{Sites, public_endpoints::PublicEndpoints},
    telemetry::metrics::Metrics,
};

/// The services that every layer of the proxy uses.
pub(crate) struct Services {
    /// This node's ID.
    pub me: NodeId,
    /// The object cache.
    pub cache: Cache,
    /// The clients for origins, peers, shields and control planes.
    pub upstream: Upstream,
    /// The sender of offers for popular objects.
    pub announcer: Announcer,
    /// The sites served, in their newest version.
    pub sites: Arc<ArcSwap<Sites>>,
    /// The purges known to this node.
    pub purges: Purges,
    /// The public schemes and ports by which visitors reach this node.
    pub endpoints: PublicEndpoints,
    /// The counters and keys of access rules.
    pub guard: AccessGuard,
    /// Metrics of the process.
    pub metrics: Arc<Metrics>,
    /// The wall clock.
    pub clock: Clock,
}

impl Services {
    /// Returns the current time in Unix milliseconds.
    pub(super) fn now(&self) -> u64 {
        self.clock.unix_ms()
    }
}
