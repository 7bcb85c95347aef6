//! Routes to an origin by measured latency, for `shield = "auto"`. No I/O.
//!
//! Links between edges are warm, and cost one round trip. An origin's TCP cannot be tuned, so the *last hop* to it
//! should be short. Among routes that are about equally fast, the key's hash decides, so that edges agree on one shield.

use membership::node::{NodeId, NodeInfo};
use object::key::Key;

use super::{NEAR_ORIGIN_MAX, near_origin_limit, order};

/// Round trips that a response from an origin takes on average, with handshakes and slow start.
pub const ORIGIN_ROUND_TRIPS: f64 = 2.0;
/// A route may be this much slower than the fastest and still be used, in milliseconds. Without a tolerance, edges with
/// slightly different measurements would each fetch the same object from the origin.
pub const TOLERANCE_MS: f64 = 25.0;
/// Maximum detour through a shield on the way, and minimum gain for sending uncacheable requests over a link.
const DETOUR_MS: f64 = 10.0;
/// Edges are ranked by their distance to the origin in steps of this size. If noise decided which of many edges in one
/// city are last hops, all other edges would keep warming new links.
const RANK_STEP_MS: f64 = 5.0;
/// The routes to edges within this distance of each other count as equally fast. A larger difference than
/// [`TOLERANCE_MS`] usually comes from a busy machine, and each edge would exclude different last hops because of it.
const NEIGHBOUR_KM: f64 = 500.0;

/// An edge that a route may pass through.
#[derive(Clone, Copy, Debug)]
pub struct Hop<'a> {
    /// The edge.
    pub node: &'a NodeInfo,
    /// The round trip from this node to the edge, in milliseconds.
    pub peer_ms: f64,
    /// The round trip from the edge to the origin, in milliseconds.
    pub origin_ms: f64,
    /// Whether both round trips were measured.
    pub is_measured: bool,
}

impl Hop<'_> {
    /// Returns the expected time of a request for which this edge makes the last hop.
    pub fn cost_ms(&self) -> f64 {
        self.peer_ms + ORIGIN_ROUND_TRIPS * self.origin_ms
    }

    /// Checks whether the edges are close together, if both have locations.
    fn is_neighbour_of(&self, other: &Self) -> Option<bool> {
        let locations = self.node.location.zip(other.node.location);
        locations.map(|(here, there)| here.distance_km(there) <= NEIGHBOUR_KM)
    }
}

/// The routes from one node to one origin.
#[derive(Clone, Debug)]
pub struct Routes<'a> {
    /// The node itself.
    direct: Hop<'a>,
    /// All serving edges.
    hops: Vec<Hop<'a>>,
    /// Whether the origin is behind a tunnel.
    has_tunnel: bool,
}

impl<'a> Routes<'a> {
    /// Collects the routes from `me` to the origin with this [label](super::origin_label). `distance_ms` returns the
    /// measured round trip to a peer.
    ///
    /// An edge without a published origin latency counts as being as far from the origin as `me`. An unknown round trip
    /// counts as the shortest that is possible, so that nodes agree on shields from the start.
    pub fn new(
        me: &'a NodeInfo,
        nodes: impl IntoIterator<Item = &'a NodeInfo>,
        label: &str,
        distance_ms: impl Fn(&NodeId) -> Option<f64>,
    ) -> Self {
        let own_ms = me.origins_ms.get(label).copied();
        let hop = |node: &'a NodeInfo| {
            let measured = (node.id == me.id)
                .then_some(0.0)
                .or_else(|| distance_ms(&node.id));
            let published = node.origins_ms.get(label).copied();
            let origin_ms = published.or(own_ms).unwrap_or(0.0);
            Hop {
                node,
                peer_ms: measured
                    .unwrap_or_else(|| own_ms.map_or(0.0, |own| (own - origin_ms).abs())),
                origin_ms,
                is_measured: measured.is_some() && published.is_some(),
            }
        };
        let serving = nodes.into_iter().filter(|node| node.is_serving_edge());
        let hops = serving.map(hop).collect();
        Self {
            direct: hop(me),
            hops,
            has_tunnel: false,
        }
    }

    /// Sets whether the origin is behind a tunnel. An object must then cross its uplink only once, so all edges use the
    /// same last hops, whatever that costs each of them. A tunnel is as warm as a link, so there are no relays.
    #[must_use]
    pub fn with_tunnel(self, has_tunnel: bool) -> Self {
        Self { has_tunnel, ..self }
    }

    /// Returns the route without another edge.
    pub fn direct(&self) -> Hop<'a> {
        self.direct
    }

    /// Returns the measurements of the edge `id`.
    pub fn hop(&self, id: &NodeId) -> Option<Hop<'a>> {
        self.hops.iter().find(|hop| hop.node.id == *id).copied()
    }

    /// Returns the edges that may make the last hop: of the fastest routes, those that end nearest to the origin.
    pub fn last_hops(&self) -> Vec<Hop<'a>> {
        let costs = self.hops.iter().map(Hop::cost_ms);
        let limit = costs.fold(self.direct.cost_ms(), f64::min) + TOLERANCE_MS;
        let is_fast = |hop: &Hop<'_>| self.has_tunnel || hop.cost_ms() <= limit;
        let ends = self.hops.iter().copied().filter(is_fast);
        let Some(nearest) = ends.min_by(|a, b| a.origin_ms.total_cmp(&b.origin_ms)) else {
            return Vec::new();
        };
        let mut fast = self.hops.clone();
        fast.retain(|hop| hop.origin_ms <= near_origin_limit(nearest.origin_ms));
        // An edge in another city is fast only for some of the others, who would then have a shield of their own.
        let is_as_near =
            |hop: &Hop<'_>| self.has_tunnel || hop.origin_ms <= nearest.origin_ms + RANK_STEP_MS;
        fast.retain(|hop| match hop.is_neighbour_of(&nearest) {
            Some(is_neighbour) => is_neighbour || is_fast(hop) && is_as_near(hop),
            None => is_fast(hop),
        });
        let distances = fast.iter().map(|hop| hop.origin_ms);
        let near_ms = near_origin_limit(distances.fold(f64::INFINITY, f64::min));
        fast.retain(|hop| hop.origin_ms <= near_ms);
        fast.sort_by_key(|hop| ((hop.origin_ms / RANK_STEP_MS) as u64, &hop.node.id));
        fast.truncate(NEAR_ORIGIN_MAX);
        fast
    }

    /// Returns the shields of `key` in order of preference: those on the way, and those that make the last hop. A shield
    /// on the way is near this node, and merges the requests of its neighbours before the long haul.
    pub fn shields(&self, key: Key) -> [Vec<&'a NodeInfo>; 2] {
        let last = order(key, self.last_hops().iter().map(|hop| hop.node).collect());
        let Some(end) = last.first().and_then(|node| self.hop(&node.id)) else {
            return [Vec::new(), last];
        };
        let on_the_way = self.hops.iter().filter(|hop| {
            hop.is_measured
                && hop.origin_ms > end.origin_ms + TOLERANCE_MS
                && hop.peer_ms + hop.origin_ms
                    <= self.direct.origin_ms.min(end.peer_ms + end.origin_ms) + DETOUR_MS
                && hop.peer_ms <= TOLERANCE_MS
        });
        [order(key, on_the_way.map(|hop| hop.node).collect()), last]
    }

    /// Checks whether this node is clearly nearer to the origin than the edge `id`.
    pub fn is_relay_for(&self, id: &NodeId) -> bool {
        self.hop(id)
            .is_some_and(|hop| hop.origin_ms > self.direct.origin_ms + DETOUR_MS)
    }

    /// Returns the edges through which an uncacheable request is faster than directly, fastest first.
    pub fn relays(&self) -> Vec<Hop<'a>> {
        let mut relays = self.last_hops();
        relays.retain(|hop| {
            !self.has_tunnel && hop.is_measured && hop.cost_ms() + DETOUR_MS < self.direct.cost_ms()
        });
        relays.sort_by(|a, b| a.cost_ms().total_cmp(&b.cost_ms()));
        relays
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use geo::GeoPoint;
    use membership::node::{Role, UNREACHABLE_MS};

    /// Edges with their names and their positions in a plane, in milliseconds. The origin is at 0, 0.
    type Fleet<'a> = &'a [(&'a str, f64, f64)];

    fn nodes(fleet: Fleet<'_>) -> Vec<NodeInfo> {
        let node = |(name, x, y): &(&str, f64, f64)| {
            let mut node = NodeInfo::new(name.parse().unwrap(), Role::Edge);
            node.peer = "peer:1".to_owned();
            node.set_ready();
            node.origins_ms.insert("o".to_owned(), x.hypot(*y));
            node
        };
        fleet.iter().map(node).collect()
    }

    /// Returns the first edge's first shields on the way, its first last hops for many keys, and its best relay.
    fn chosen(fleet: Fleet<'_>, nodes: &[NodeInfo]) -> [String; 3] {
        let routes = Routes::new(&nodes[0], nodes, "o", |id| {
            let (_, x, y) = fleet.iter().find(|(name, ..)| *name == id.as_str())?;
            Some((x - fleet[0].1).hypot(y - fleet[0].2))
        });
        let [on_the_way, last] = [0, 1].map(|level| {
            let first = |key| Some(routes.shields(Key(key))[level].first()?.id.as_str());
            let firsts: BTreeSet<_> = (0..200).filter_map(first).collect();
            Vec::from_iter(firsts).join(" ")
        });
        let relay = routes.relays().first().map(|hop| hop.node.id.to_string());
        [on_the_way, last, relay.unwrap_or_default()]
    }

    #[test]
    fn all_edges_use_the_same_last_hops_for_an_origin_behind_a_tunnel() {
        let nodes = nodes(&[("east", 100., 0.), ("west", -110., 0.), ("far", 0., 400.)]);
        let last_hops = |me, has_tunnel| {
            let routes = Routes::new(me, &nodes, "o", |_| Some(210.)).with_tunnel(has_tunnel);
            assert!(!has_tunnel || routes.relays().is_empty());
            Vec::from_iter(routes.last_hops().iter().map(|hop| hop.node.id.to_string()))
        };
        assert_ne!(last_hops(&nodes[0], false), last_hops(&nodes[1], false));
        for me in &nodes {
            assert_eq!(last_hops(me, true), ["east", "west"]);
        }
    }

    #[test]
    fn a_route_ends_near_the_origin_and_makes_no_detour() {
        let cases: [(&str, Fleet<'_>, [&str; 3]); 6] = [
            (
                "all edges in one data centre",
                &[("a", 0.2, 0.), ("b", 0.3, 0.), ("c", 4., 0.)],
                ["", "a b c", ""],
            ),
            (
                "an edge near the origin",
                &[("me", 200., 0.), ("near", 0., 10.), ("behind", 300., 0.)],
                ["me", "near", "near"],
            ),
            (
                "an edge on the way",
                &[
                    ("me", 200., 0.),
                    ("near", 0., 10.),
                    ("mid", 185., 5.),
                    ("behind", 220., 0.),
                    ("halfway", 100., 0.),
                ],
                ["me mid", "near", "near"],
            ),
            (
                "two edges near the origin",
                &[("me", 90., 0.), ("a", 5., 0.), ("b", 0., 8.)],
                ["me", "a b", "a"],
            ),
            (
                "the nearest edge is on the other side",
                &[("me", 90., 0.), ("other", -65., 0.)],
                ["", "me", ""],
            ),
            (
                "this edge is the nearest",
                &[("me", 10., 0.), ("far", 80., 0.)],
                ["", "me", ""],
            ),
        ];
        for (case, fleet, expected) in cases {
            assert_eq!(chosen(fleet, &nodes(fleet)), expected, "{case}");
        }
    }

    #[test]
    fn noise_does_not_change_which_of_many_near_edges_are_last_hops() {
        let names = Vec::from_iter((10..40).map(|number| format!("edge-{number}")));
        let last_hops = |noise: fn(f64) -> f64| {
            let near = (names.iter().zip(0..)).map(|(name, n)| (&**name, noise(n.into()), 0.));
            let fleet = Vec::from_iter([("me", 200., 0.)].into_iter().chain(near));
            let [_, last, _] = chosen(&fleet, &nodes(&fleet));
            last
        };
        let first = last_hops(|n| 1.0 + n / 10.0);
        assert_eq!(first.split(' ').count(), NEAR_ORIGIN_MAX);
        assert_eq!(first, last_hops(|n| 4.0 - n / 10.0));
    }

    #[test]
    fn an_edge_without_a_measured_path_to_the_origin_is_not_a_last_hop() {
        let fleet = [("me", 200., 0.), ("near", 10., 0.)];
        let mut nodes = nodes(&fleet);
        nodes[1].origins_ms.insert("o".to_owned(), UNREACHABLE_MS);
        assert_eq!(chosen(&fleet, &nodes), ["", "me", ""]);
        nodes[1].origins_ms.clear();
        assert_eq!(chosen(&fleet, &nodes), ["", "me", ""]);
    }

    #[test]
    fn a_slow_measurement_excludes_a_last_hop_only_if_it_is_in_another_place() {
        let mut nodes = nodes(&[("me", 90., 0.), ("a", 9., 0.), ("b", 9., 0.)]);
        nodes[1].location = GeoPoint::new(50.1, 8.7);
        for (case, location, expected) in [
            ("the same city", GeoPoint::new(50.1, 8.7), "a b"),
            ("a nearby city", GeoPoint::new(52.4, 4.9), "a b"),
            ("near a second origin", GeoPoint::new(1.4, 103.8), "a"),
            ("no location", None, "a"),
        ] {
            nodes[2].location = location;
            let distance_ms = |id: &NodeId| Some(if id.as_str() == "a" { 85. } else { 200. });
            let hops = Routes::new(&nodes[0], &nodes, "o", distance_ms).last_hops();
            let ids = Vec::from_iter(hops.iter().map(|hop| hop.node.id.as_str()));
            assert_eq!(ids.join(" "), expected, "{case}");
        }
    }

    #[test]
    fn edges_on_both_sides_of_the_origin_agree_on_the_last_hop() {
        let mut fleet = [
            ("west", -90., 0.),
            ("east", 90., 0.),
            ("near", 0., 12.),
            ("town", -24., 0.),
        ];
        for _ in 0..fleet.len() {
            fleet.rotate_left(1);
            let mut nodes = nodes(&fleet);
            for (node, (_, x, y)) in nodes.iter_mut().zip(fleet) {
                node.location = Some(GeoPoint::new(y / 2., x / 2.).unwrap());
            }
            assert_eq!(chosen(&fleet, &nodes)[1], "near", "{}", fleet[0].0);
        }
    }
}
