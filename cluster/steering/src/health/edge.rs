//! An edge as steering sees it, and the choice of the edges that get visitors. Pure.

use std::net::IpAddr;

use cluster::{
    geo::GeoPoint,
    membership::node::{NodeId, NodeInfo, Phase},
};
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
    /// The lifecycle phase.
    pub phase: Phase,
    /// The share of its visitors that the edge sheds.
    pub shed_percent: u8,
    /// Whether the edge has used up its traffic allowance.
    pub is_spent: bool,
}

/// The state of an edge. Visitors go to the edges in the first state that any edge has.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum EdgeState {
    /// Healthy and ready.
    Serving,
    /// The traffic allowance is used up.
    Spent,
    /// Drained, or shutting down.
    Draining,
    /// Not ready yet.
    Starting,
    /// Dead or unreachable, or waiting to return after that.
    Down,
}

impl EdgeState {
    /// Returns the name used in JSON.
    pub fn label(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Spent => "spent",
            Self::Draining => "draining",
            Self::Starting => "starting",
            Self::Down => "down",
        }
    }

    /// Describes the state, as a phrase to follow the edge's name.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Serving => "is serving",
            Self::Spent => "has used up its traffic allowance",
            Self::Draining => "is draining",
            Self::Starting => "is starting",
            Self::Down => "is down",
        }
    }
}

impl Edge {
    pub(super) fn of(node: &NodeInfo) -> Self {
        Self {
            id: node.id.clone(),
            location: node.location,
            addresses: addresses_of(node),
            up: Vec::new(),
            ports: [&node.http, &node.https]
                .into_iter()
                .filter_map(|url| port_of(url))
                .collect(),
            phase: node.phase,
            shed_percent: node.steering.shed_percent.min(100),
            is_spent: node.steering.is_spent,
        }
    }

    /// Returns the state of the edge's addresses that pass `filter`.
    pub fn state(&self, filter: impl Fn(&IpAddr) -> bool) -> EdgeState {
        match self.phase {
            _ if !self.up.iter().any(filter) => EdgeState::Down,
            Phase::Starting => EdgeState::Starting,
            Phase::Draining => EdgeState::Draining,
            Phase::Ready if self.is_spent => EdgeState::Spent,
            Phase::Ready => EdgeState::Serving,
        }
    }
}

/// Returns the edges that get the visitors of one address family, each with its addresses. If all edges seem to be down,
/// the probes are more likely wrong, so all are returned. IPv6 is used only if every edge has it, because resolvers share
/// an empty response among all their clients.
pub fn usable(edges: &[Edge], is_ipv6: bool) -> Vec<(&Edge, Vec<IpAddr>)> {
    let in_family = |address: &IpAddr| address.is_ipv6() == is_ipv6;
    let has_family = |edge: &&Edge| edge.addresses.iter().any(in_family);
    let candidates = edges.iter().filter(has_family);
    if is_ipv6 && candidates.clone().count() < edges.len() {
        return Vec::new();
    }
    let best = candidates.clone().map(|edge| edge.state(in_family)).min();
    let chosen = candidates.filter(|edge| Some(edge.state(in_family)) == best);
    let addresses = |edge: &Edge| {
        let offered = if best == Some(EdgeState::Down) {
            &edge.addresses
        } else {
            &edge.up
        };
        offered.iter().copied().filter(in_family).collect()
    };
    chosen.map(|edge| (edge, addresses(edge))).collect()
}

/// Returns the public addresses of an edge. Earlier versions announce none, so the first IP address at which visitors or
/// nodes reach them is used.
pub fn addresses_of(node: &NodeInfo) -> Vec<IpAddr> {
    if !node.steering.addresses.is_empty() {
        return node.steering.addresses.clone();
    }
    let literal = |url: &String| strip_brackets(without_port(authority(url))).parse().ok();
    let urls = [&node.http, &node.https, &node.peer, &node.gossip];
    urls.into_iter().find_map(literal).into_iter().collect()
}

fn port_of(url: &str) -> Option<u16> {
    let default = if url.starts_with("https://") { 443 } else { 80 };
    let port = authority(url)
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok());
    (!url.is_empty()).then(|| port.unwrap_or(default))
}
