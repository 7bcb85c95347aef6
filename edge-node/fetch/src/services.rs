//! The node's services that the proxy and the fetcher use.

use std::sync::Arc;

use arc_swap::ArcSwap;
use cache::Cache;
use membership::node::NodeId;
use metrics::Metrics;
use pages::Pages;
use popularity::announce::Announcer;
use purge::Position;
use purge_state::Purges;
use rule_engine::{Sites, public_endpoints::PublicEndpoints};
use runtime::clock::Clock;
use upstream::Upstream;

/// The services that the proxy and the fetcher use.
pub struct Services {
    /// This node's ID.
    pub me: NodeId,
    /// The object cache.
    pub cache: Cache,
    /// The clients for origins, peers, shields and control planes.
    pub upstream: Upstream,
    /// The sender of offers for popular objects.
    pub announcer: Announcer,
    /// The files that each page needs.
    pub pages: Pages,
    /// The sites served, in their newest version.
    pub sites: Arc<ArcSwap<Sites>>,
    /// The purges known to this node.
    pub purges: Purges,
    /// The public schemes and ports by which visitors reach this node.
    pub endpoints: PublicEndpoints,
    /// Metrics of the process.
    pub metrics: Arc<Metrics>,
    /// The wall clock.
    pub clock: Clock,
}

impl Services {
    /// Returns the current time in Unix milliseconds.
    pub fn now(&self) -> u64 {
        self.clock.unix_ms()
    }

    /// Returns the current time and purge log position, for an origin request that is about to be sent.
    pub fn moment(&self) -> Moment {
        Moment {
            as_of: self.purges.as_of(),
            ms: self.now(),
        }
    }
}

/// The time and purge log position at which an origin request was sent.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// The time in Unix milliseconds.
    pub ms: u64,
    /// This node's position in the purge log.
    pub as_of: Position,
}

impl Moment {
    /// Creates the `Moment` for a response from a node that does not report its purge log position. Any purge may be
    /// newer than such a response.
    pub fn unknown(ms: u64) -> Self {
        Self {
            ms,
            as_of: Position::default(),
        }
    }
}
