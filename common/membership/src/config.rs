//! Gossip configuration and startup errors.

use std::{io, net::SocketAddr, time::Duration};

use crypto::secret::ClusterSecret;

use crate::node::{NodeInfo, VALUE_BYTES_MAX};

/// Minimum gossip interval. With a shorter one, gossip would take most of a node's time.
pub(super) const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Maximum number of seeds. One responding seed is enough.
pub const SEEDS_MAX: usize = 64;

/// Maximum number of nodes that gossip supports. A message lists all nodes, at 41 bytes plus the name each, and
/// chitchat limits messages to 65,507 bytes. That is enough for this many nodes with 20-character names, or for 620
/// with the longest names. Longer messages are not sent (`send_failures`).
pub const NODES_MAX: usize = 1_000;

/// The configuration for joining gossip.
#[derive(Debug)]
pub struct MembershipConfig {
    /// Name of the cluster. Messages of a cluster with another name are dropped.
    pub cluster_name: String,
    /// This node's initial description.
    pub me: NodeInfo,
    /// The process start time in Unix milliseconds, which is different for every start of the node.
    pub generation: u64,
    /// The address to listen on for gossip; port 0 picks a free port.
    pub listen: SocketAddr,
    /// The `host:port` at which other nodes reach [`listen`](Self::listen); empty if it is the same address.
    pub advertise: String,
    /// `host:port` of nodes to contact first. Names need not resolve yet; this node may be among them.
    pub seeds: Vec<String>,
    /// The cluster's secret.
    pub secret: ClusterSecret,
    /// Time between two gossip rounds.
    pub interval: Duration,
    /// The margin before a silent node is declared dead.
    pub margin: Duration,
}

impl MembershipConfig {
    pub(super) fn check(&self) -> Result<(), MembershipError> {
        if self.interval < INTERVAL_MIN {
            return Err(MembershipError::Interval(self.interval));
        }
        if self.seeds.len() > SEEDS_MAX {
            return Err(MembershipError::TooManySeeds(self.seeds.len()));
        }
        let mut keys = self.me.to_keys().into_iter();
        match keys.find(|(_, value)| value.len() > VALUE_BYTES_MAX) {
            Some((key, _)) => Err(MembershipError::ValueTooLong { key }),
            None => Ok(()),
        }
    }
}

/// The reason why a node cannot join gossip. All of these need a fix by the operator.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The interval is too short.
    #[error("a gossip interval of {0:?} is shorter than {INTERVAL_MIN:?}")]
    Interval(Duration),
    /// There are more than [`SEEDS_MAX`] seeds.
    #[error("{0} gossip seeds, at most {SEEDS_MAX}")]
    TooManySeeds(usize),
    /// A part of the node's description is too long.
    #[error("this node's {key:?} is longer than {VALUE_BYTES_MAX} bytes")]
    ValueTooLong {
        /// The gossip key of that part.
        key: &'static str,
    },
    /// The gossip address is in use, belongs to another machine, or is not permitted.
    #[error("cannot listen for gossip at {at}: {source}")]
    Bind {
        /// The address.
        at: SocketAddr,
        /// The OS error.
        source: io::Error,
    },
    /// The advertised name does not resolve.
    #[error("the advertised gossip address {name:?} does not resolve: {reason}")]
    Advertise {
        /// The configured name.
        name: String,
        /// The resolver's error.
        reason: String,
    },
    /// The node listens on all addresses, and cannot determine one that other nodes can reach.
    #[error(
        "cannot determine which address other nodes can use for gossip ({0}): set advertise.gossip"
    )]
    NoOutwardAddress(io::Error),
    /// chitchat failed to start.
    #[error("cannot start gossip: {0}")]
    Gossip(String),
}
