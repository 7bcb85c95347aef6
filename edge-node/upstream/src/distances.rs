//! The source of the distances by which a node chooses holders, shields and routes. Every measurement passes through it.

use std::{collections::BTreeMap, time::Duration};

use membership::node::NodeId;
use runtime::process::test_variable;
use serde::{Deserialize, Serialize};

/// The environment variable with which tests fix the distances of a node: [`Distances`] as JSON.
pub const TEST_DISTANCES: &str = "CDN_TEST_DISTANCES";

/// The fixed round trip to a peer that is not listed, in milliseconds: that of a local network.
const UNLISTED_MS: f64 = 0.2;

/// The source of round-trip times.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub enum Distances {
    /// The times that connections and requests take.
    #[default]
    Measured,
    /// The same times on any machine, in milliseconds. Transfer rates and the costs of sources then stay unknown.
    Fixed {
        /// The round trip to each peer.
        peers_ms: BTreeMap<NodeId, f64>,
        /// The round trip to all origins.
        origin_ms: f64,
    },
}

impl Distances {
    /// Returns the source of this process: measurements, unless [`TEST_DISTANCES`] is set.
    pub fn system() -> Self {
        let json = test_variable::read(TEST_DISTANCES).unwrap_or_default();
        serde_json::from_slice(json.as_encoded_bytes()).unwrap_or_default()
    }

    /// Checks whether the time that a request takes says anything about its source.
    pub(crate) fn are_measured(&self) -> bool {
        matches!(self, Self::Measured)
    }

    /// Returns the round trip to `peer` in milliseconds, after one that `took` this long.
    pub(crate) fn peer_ms(&self, peer: &NodeId, took: Duration) -> f64 {
        match self {
            Self::Measured => took.as_secs_f64() * 1e3,
            Self::Fixed { peers_ms, .. } => peers_ms.get(peer).copied().unwrap_or(UNLISTED_MS),
        }
    }

    /// Returns the round trip to an origin in milliseconds, after one that `took` this long.
    pub(crate) fn origin_ms(&self, took: Duration) -> f64 {
        match self {
            Self::Measured => took.as_secs_f64() * 1e3,
            Self::Fixed { origin_ms, .. } => *origin_ms,
        }
    }
}
