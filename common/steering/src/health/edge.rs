//! An edge as steering sees it. Pure.

use std::net::IpAddr;

use geo::GeoPoint;
use membership::node::{NodeId, NodeInfo, Phase};
use runtime::label;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::host::{authority, strip_brackets, without_port};

/// An edge.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Edge {
    /// The edge's name.
    pub id: NodeId,
    /// The configured location.
    pub location: Option<GeoPoint>,
    /// The public addresses.
    pub addresses: Vec<IpAddr>,
    /// The addresses that are healthy.
    pub up: Vec<IpAddr>,
    /// The ports for visitors, that of plain HTTP first.
    pub ports: Vec<u16>,
    /// Whether the edge serves HTTPS for any site; `None` if unknown, as for earlier versions.
    #[serde(default)]
    pub serves_https: Option<bool>,
    /// The lifecycle phase.
    pub phase: Phase,
    /// The share of its visitors that the edge sheds.
    pub shed_percent: u8,
    /// Whether the edge has used up its traffic allowance.
    pub is_spent: bool,
    /// Whether the edge keeps crashing.
    #[serde(default)]
    pub is_unstable: bool,
}

label! {
    /// The state of an edge. Visitors go to the edges in the first state that any edge has.
    #[derive(PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "lowercase")]
    #[schemars(inline)]
    pub enum EdgeState {
        /// Healthy and ready.
        Serving = "serving",
        /// The traffic allowance is used up.
        Spent = "spent",
        /// Drained, or shutting down.
        Draining = "draining",
        /// Running, but crashing, or without a public address, a standard port or a certificate that other edges have.
        Withheld = "withheld",
        /// Not ready yet.
        Starting = "starting",
        /// Dead or unreachable, or waiting to return after that.
        Down = "down",
    }
}

impl EdgeState {
    /// Describes the state, as a phrase to follow the edge's name.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Serving => "is serving",
            Self::Spent => "has used up its traffic allowance",
            Self::Draining => "is draining",
            Self::Withheld => "cannot serve the public; `control-plane doctor` says why",
            Self::Starting => "is starting",
            Self::Down => "is down",
        }
    }
}

impl Edge {
    /// Describes an edge from gossip alone, with all its addresses up.
    pub fn of(node: &NodeInfo) -> Self {
        Self {
            id: node.id.clone(),
            location: node.location,
            addresses: addresses_of(node),
            up: addresses_of(node),
            ports: [&node.http, &node.https]
                .into_iter()
                .filter_map(|url| port_of(url))
                .collect(),
            serves_https: node.steering.serves_https,
            phase: node.phase,
            shed_percent: node.steering.shed_percent.min(100),
            is_spent: node.steering.is_spent,
            is_unstable: node.steering.is_unstable,
        }
    }

    /// Returns the state of the edge's addresses that pass `filter`.
    pub fn state(&self, filter: impl Fn(&IpAddr) -> bool) -> EdgeState {
        match self.phase {
            _ if !self.up.iter().any(filter) => EdgeState::Down,
            Phase::Starting => EdgeState::Starting,
            Phase::Draining => EdgeState::Draining,
            Phase::Ready if self.is_unstable => EdgeState::Withheld,
            Phase::Ready if self.is_spent => EdgeState::Spent,
            Phase::Ready => EdgeState::Serving,
        }
    }
}

/// Returns the public addresses of an edge. Earlier versions announce none, so their [`first_address`] is used.
pub fn addresses_of(node: &NodeInfo) -> Vec<IpAddr> {
    if node.steering.addresses.is_empty() {
        first_address(node).into_iter().collect()
    } else {
        node.steering.addresses.clone()
    }
}

/// Returns the first IP address at which visitors or nodes reach a node.
pub fn first_address(node: &NodeInfo) -> Option<IpAddr> {
    let urls = [&node.http, &node.https, &node.peer, &node.gossip];
    urls.into_iter().find_map(|url| address_in(url))
}

/// Returns the host of a URL or of `host:port`, if it is an IP address.
pub fn address_in(url: &str) -> Option<IpAddr> {
    strip_brackets(without_port(authority(url))).parse().ok()
}

fn port_of(url: &str) -> Option<u16> {
    let default = if url.starts_with("https://") { 443 } else { 80 };
    let port = authority(url)
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok());
    (!url.is_empty()).then(|| port.unwrap_or(default))
}
