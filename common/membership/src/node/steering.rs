//! The part of an edge's description that steering by DNS needs.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use settings::is_default;

/// Maximum number of an edge's public addresses, and of its name server's addresses.
pub const ADDRESSES_MAX: usize = 4;
/// Maximum number of failing addresses that a voter reports, so that all fits into one gossip value.
pub const FAILING_MAX: usize = 10;

/// An edge's addresses, load and name server. Earlier versions announce the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SteeringInfo {
    /// The addresses at which visitors reach the edge.
    #[serde(skip_serializing_if = "is_default")]
    pub addresses: Vec<IpAddr>,
    /// Whether the edge serves HTTPS for any site; `None` if unknown, as for earlier versions.
    #[serde(rename = "tls", skip_serializing_if = "is_default")]
    pub serves_https: Option<bool>,
    /// The share of its visitors that the edge sheds.
    #[serde(skip_serializing_if = "is_default")]
    pub shed_percent: u8,
    /// Whether the edge has used up its traffic allowance.
    #[serde(skip_serializing_if = "is_default")]
    pub is_spent: bool,
    /// Whether the edge has crashed several times, and has not run for long enough since.
    #[serde(skip_serializing_if = "is_default")]
    pub is_unstable: bool,
    /// The version of the edge's measurements of visitors; 0 if it has none.
    #[serde(skip_serializing_if = "is_default")]
    pub measured: u64,
    /// The addresses on which the edge responds to DNS queries.
    #[serde(skip_serializing_if = "is_default")]
    pub name_server: Vec<SocketAddr>,
    /// The version of the certificate set whose zone and challenges the name server serves.
    #[serde(skip_serializing_if = "is_default")]
    pub zone_version: u64,
    /// Whether the node probes all edges. Name servers of earlier versions do so without announcing it.
    #[serde(skip_serializing_if = "is_default")]
    pub probes: bool,
    /// The addresses of edges that fail the node's probes.
    #[serde(skip_serializing_if = "is_default")]
    pub failing: Vec<IpAddr>,
}

impl SteeringInfo {
    /// Checks whether the edge is a name server.
    pub fn is_name_server(&self) -> bool {
        !self.name_server.is_empty()
    }

    /// Checks whether the node probes all edges, and so votes on their health.
    pub fn is_voter(&self) -> bool {
        self.probes || self.is_name_server()
    }

    /// Returns the gossip value; empty for the default.
    pub(crate) fn to_text(&self) -> String {
        if is_default(self) {
            String::new()
        } else {
            serde_json::to_string(self).expect("addresses and numbers always serialize")
        }
    }

    /// Parses a gossip value. An unreadable one gives the default, because the node is still usable as a peer.
    pub(crate) fn from_text(text: &str) -> Self {
        let mut info: Self = serde_json::from_str(text).unwrap_or_default();
        info.addresses.truncate(ADDRESSES_MAX);
        info
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::VALUE_BYTES_MAX;

    #[test]
    fn the_longest_description_fits_into_a_gossip_value() {
        let address = IpAddr::from([0xffff_u16; 8]);
        let info = SteeringInfo {
            addresses: vec![address; ADDRESSES_MAX],
            serves_https: Some(false),
            probes: true,
            shed_percent: 100,
            is_spent: true,
            is_unstable: true,
            measured: u64::MAX,
            name_server: vec![SocketAddr::new(address, u16::MAX); ADDRESSES_MAX],
            zone_version: u64::MAX,
            failing: vec![address; FAILING_MAX],
        };
        assert!(info.to_text().len() <= VALUE_BYTES_MAX);
        assert_eq!(SteeringInfo::from_text(&info.to_text()), info);
    }
}
