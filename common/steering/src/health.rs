//! The edges that can take visitors, judged by gossip, by this node's probes and by the [votes] of other edges. Pure,
//! except for [`monitor`].

mod address;
mod edge;
pub mod monitor;
pub mod selection;
#[cfg(test)]
mod tests;
pub mod votes;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use membership::{
    node::{NodeId, NodeInfo, Role},
    steering::FAILING_MAX,
    view::ClusterView,
};
use tokio::time::Instant;
use wire::visit::PADDING_SINCE;

use self::{
    address::{AddressHealth, PROBE_INTERVAL},
    votes::most_fail,
};
pub use self::{
    edge::{Edge, EdgeState, address_in, addresses_of, first_address},
    selection::usable,
};

/// How long an edge that left gossip without notice is remembered. Its address may then belong to someone else.
pub const MEMORY: Duration = Duration::from_secs(3600);
/// How long an edge that left gossip stays in use if it responds to probes. When this node is cut off, its peers
/// disappear one by one within this time.
const ABSENCE_GRACE: Duration = Duration::from_millis(1500);
/// A large cluster has one edge probed in this time, so that the probes' traffic does not grow with it.
const PROBE_TIME: Duration = Duration::from_millis(100);
/// How long after a start this node relies on probes, because gossip has not found the other edges yet.
const START_GRACE: Duration = Duration::from_secs(5);

/// The health of all known edges.
#[derive(Debug)]
pub(crate) struct Health {
    me: NodeId,
    started: Instant,
    edges: BTreeMap<NodeId, TrackedEdge>,
}

#[derive(Debug)]
struct TrackedEdge {
    edge: Edge,
    is_leaving: bool,
    /// Whether the edge responds to a padded request on its first port.
    pads: bool,
    absent_since: Option<Instant>,
    addresses: BTreeMap<IpAddr, AddressHealth>,
}

/// A check of one address of an edge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Probe {
    pub edge: NodeId,
    pub address: IpAddr,
    /// The ports that must accept connections, that of plain HTTP first.
    pub ports: Vec<u16>,
    pub depth: Depth,
}

/// How much a probe tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Depth {
    /// The ports accept connections.
    Connect,
    /// The edge also responds with its name, because gossip does not confirm that it runs.
    Name,
    /// The edge also responds, with a packet of full size in each direction.
    Delivery,
}

impl Health {
    /// Starts with the edges that this node knew in its last run.
    pub(crate) fn new(me: NodeId, remembered: Vec<Edge>, now: Instant) -> Self {
        let track = |edge: Edge| {
            let health =
                |address: &IpAddr| (*address, AddressHealth::new(edge.up.contains(address), now));
            let addresses = edge.addresses.iter().map(health).collect();
            (
                edge.id.clone(),
                TrackedEdge {
                    edge,
                    is_leaving: false,
                    pads: false,
                    absent_since: Some(now),
                    addresses,
                },
            )
        };
        Self {
            me,
            started: now,
            edges: remembered.into_iter().map(track).collect(),
        }
    }

    /// Applies the current view and the probes recorded so far. `untrusted` edges are forgotten.
    pub(crate) fn update(
        &mut self,
        view: &ClusterView,
        untrusted: &BTreeSet<NodeId>,
        now: Instant,
    ) {
        for node in view.nodes().filter(|node| node.role == Role::Edge) {
            self.track(node, now);
        }
        self.edges.retain(|id, tracked| {
            if view.node(id).is_none() && tracked.absent_since.is_none() {
                tracked.absent_since = Some(now);
                tracked
                    .addresses
                    .values_mut()
                    .for_each(|health| health.probe_at(now));
            }
            let is_gone = |since: Instant| tracked.is_leaving || now - since > MEMORY;
            !untrusted.contains(id) && !tracked.absent_since.is_some_and(is_gone)
        });
        let peers = self.edges.iter().filter(|(id, _)| **id != self.me);
        let absent = peers
            .clone()
            .filter(|(_, peer)| peer.absent_since.is_some())
            .count();
        let trusts_probes = 2 * absent > peers.count() || now - self.started < START_GRACE;
        let others = view.peers_of(&self.me).map(|node| &**node);
        let voters: Vec<_> = others.filter(|node| node.steering.is_voter()).collect();
        for (id, tracked) in &mut self.edges {
            for (address, health) in &mut tracked.addresses {
                if voters
                    .iter()
                    .any(|one| one.steering.failing.contains(address))
                {
                    health.probe_soon();
                }
                let is_good = match tracked.absent_since {
                    Some(since) => {
                        health.responds() && (trusts_probes || now - since < ABSENCE_GRACE)
                    }
                    None => !most_fail(id, *address, health.vote(*id == self.me), &voters),
                };
                health.judge(is_good, now);
            }
            let up = tracked
                .addresses
                .iter()
                .filter(|(_, health)| health.is_up());
            tracked.edge.up = up.map(|(address, _)| *address).collect();
        }
    }

    fn track(&mut self, node: &NodeInfo, now: Instant) {
        let edge = Edge::of(node);
        let mut before = self
            .edges
            .remove(&node.id)
            .map(|tracked| tracked.addresses)
            .unwrap_or_default();
        let health = |address: &IpAddr| {
            let known = before.remove(address);
            (
                *address,
                known.unwrap_or_else(|| AddressHealth::new(false, now)),
            )
        };
        let addresses = edge.addresses.iter().map(health).collect();
        let tracked = TrackedEdge {
            edge,
            is_leaving: node.is_leaving(),
            pads: node.site_keys >= PADDING_SINCE && node.http.starts_with("http://"),
            absent_since: None,
            addresses,
        };
        self.edges.insert(node.id.clone(), tracked);
    }

    /// Returns up to `max` probes that are due. The result of each must be [recorded](Self::record).
    pub(crate) fn due_probes(&mut self, max: usize, now: Instant) -> Vec<Probe> {
        let interval = self.probe_interval();
        let mut due = Vec::new();
        for (id, tracked) in &mut self.edges {
            for (address, health) in &mut tracked.addresses {
                if due.len() < max && health.begin_probe(now) {
                    let depth = match tracked.absent_since {
                        Some(_) if now - self.started >= START_GRACE => Depth::Name,
                        None if tracked.pads && health.begin_delivery_test(interval, now) => {
                            Depth::Delivery
                        }
                        _ => Depth::Connect,
                    };
                    let ports = if depth == Depth::Connect && interval == PROBE_INTERVAL {
                        health.next_ports(&tracked.edge.ports)
                    } else {
                        tracked.edge.ports.clone()
                    };
                    due.push(Probe {
                        edge: id.clone(),
                        address: *address,
                        ports,
                        depth,
                    });
                }
            }
        }
        due
    }

    /// Records whether a probe succeeded; `None` if this machine has no route to the address.
    pub(crate) fn record(&mut self, probe: &Probe, succeeded: Option<bool>) {
        let interval = self.probe_interval();
        let tracked = self.edges.get_mut(&probe.edge);
        if let Some(health) = tracked.and_then(|tracked| tracked.addresses.get_mut(&probe.address))
        {
            health.record(succeeded, interval);
        }
    }

    /// Returns the interval between the probes of a working address.
    fn probe_interval(&self) -> Duration {
        PROBE_INTERVAL.max(PROBE_TIME * u32::try_from(self.edges.len()).unwrap_or(u32::MAX))
    }

    /// Returns the addresses of live edges that fail this node's probes, for gossip.
    pub(crate) fn failing(&self) -> Vec<IpAddr> {
        let live = self
            .edges
            .iter()
            .filter(|(_, tracked)| tracked.absent_since.is_none());
        let failing = live.flat_map(|(id, tracked)| {
            let addresses = tracked.addresses.iter();
            addresses.filter(|(_, health)| health.vote(*id == self.me) == Some(false))
        });
        failing
            .map(|(address, _)| *address)
            .take(FAILING_MAX)
            .collect()
    }

    /// Returns all known edges, sorted by name.
    pub(crate) fn edges(&self) -> Vec<Edge> {
        self.edges
            .values()
            .map(|tracked| tracked.edge.clone())
            .collect()
    }
}
