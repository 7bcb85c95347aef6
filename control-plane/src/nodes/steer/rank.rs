//! Ranks peers for an edge, and edges for a client, by the expected cost of a request in milliseconds
//! ([`membership::proximity`]). No I/O.

use geo::GeoPoint;
use membership::{
    node::{NodeId, NodeInfo},
    proximity::{NetworkPath, distance_km, load_factor, same_region},
};
use settings::network::is_private;
use steering::health::{address_in, selection::remove_unless_all};
use wire::{RankedEdge, RankedPeer};

/// A node and its location.
#[derive(Clone, Copy, Debug)]
pub struct PlacedNode<'a> {
    /// The node's most recent self-description.
    pub node: &'a NodeInfo,
    /// The node's coordinates, if known.
    pub point: Option<GeoPoint>,
    /// The node's region; empty if unknown.
    pub region: &'a str,
}

/// The location of a client. There are no latency measurements for clients.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClientLocation<'a> {
    /// The client's coordinates, if known.
    pub point: Option<GeoPoint>,
    /// The client's region; empty if unknown.
    pub region: &'a str,
    /// Whether the client has a public address, and so cannot reach a private one.
    pub is_public: bool,
}

/// Returns up to `limit` peers of `me` that accept requests, best first.
pub fn peers_for<'a>(
    me: &PlacedNode<'_>,
    others: impl Iterator<Item = PlacedNode<'a>>,
    limit: usize,
) -> Vec<RankedPeer> {
    let peers = others
        .filter(|other| other.node.is_serving_edge() && other.node.id != me.node.id)
        .map(|other| {
            let path = NetworkPath {
                distance_km: distance_km(me.point, other.point),
                same_region: same_region(me.region, other.region),
                ..NetworkPath::between(me.node, other.node)
            };
            RankedPeer {
                id: other.node.id.clone(),
                region: other.region.to_owned(),
                peer_addr: other.node.peer.clone(),
                distance_km: path.distance_km,
                rtt_ms: path.rtt_ms(),
                load: other.node.load,
                score: path.cost().0 * (1.0 + load_factor(other.node)),
                why: path.explain(),
            }
        });
    best_first(peers.collect(), limit, |peer| (peer.score, &peer.id))
}

/// Returns up to `limit` edges for a client at `client`, best first.
pub(crate) fn edges_for<'a>(
    client: ClientLocation<'_>,
    nodes: impl Iterator<Item = PlacedNode<'a>>,
    limit: usize,
) -> Vec<RankedEdge> {
    let mut nodes: Vec<_> = nodes
        .filter(|placed| placed.node.is_serving_edge() && placed.node.http.contains("://"))
        .collect();
    remove_unless_all(&mut nodes, |placed| {
        client.is_public && address_in(&placed.node.http).is_some_and(is_private)
    });
    remove_unless_all(&mut nodes, |placed| placed.node.steering.is_spent);
    let edges = nodes.into_iter().map(|placed| {
        let path = NetworkPath {
            distance_km: distance_km(client.point, placed.point),
            same_region: same_region(client.region, placed.region),
            ..NetworkPath::default()
        };
        RankedEdge {
            id: placed.node.id.clone(),
            region: placed.region.to_owned(),
            http: placed.node.http.clone(),
            https: placed.node.https_url().unwrap_or_default().to_owned(),
            distance_km: path.distance_km,
            load: placed.node.load,
            score: path.cost().0 * (1.0 + load_factor(placed.node)),
        }
    });
    best_first(edges.collect(), limit, |edge| (edge.score, &edge.id))
}

fn best_first<T>(mut all: Vec<T>, limit: usize, key: impl Fn(&T) -> (f64, &NodeId)) -> Vec<T> {
    all.sort_by(|a, b| {
        let (score_a, id_a) = key(a);
        let (score_b, id_b) = key(b);
        score_a.total_cmp(&score_b).then_with(|| id_a.cmp(id_b))
    });
    all.truncate(limit);
    all
}

#[cfg(test)]
mod tests {
    use membership::node::{Load, Phase, Role};
    use proptest::prelude::*;

    use super::*;

    const FRANKFURT: (f64, f64) = (50.11, 8.68);
    const PARIS: (f64, f64) = (48.86, 2.35);
    const VIRGINIA: (f64, f64) = (39.04, -77.49);
    const SINGAPORE: (f64, f64) = (1.35, 103.82);

    fn edge(id: &str) -> NodeInfo {
        let mut node = NodeInfo::new(id.parse().unwrap(), Role::Edge);
        node.phase = Phase::Ready;
        node.peer = format!("{id}:7947");
        node.http = format!("http://{id}:8080");
        node
    }

    fn placed(node: &NodeInfo, location: Option<(f64, f64)>) -> PlacedNode<'_> {
        PlacedNode {
            node,
            point: location.and_then(|(lat, lon)| GeoPoint::new(lat, lon)),
            region: &node.region,
        }
    }

    fn order(me: &PlacedNode<'_>, others: &[PlacedNode<'_>]) -> Vec<String> {
        let ranked = peers_for(me, others.iter().copied(), 100);
        ranked.into_iter().map(|p| p.id.to_string()).collect()
    }

    #[test]
    fn peers_are_ranked_by_distance_until_round_trips_are_measured() {
        let [mut me, near, far] = ["me", "near", "far"].map(edge);
        let placed_nodes = [placed(&near, Some(PARIS)), placed(&far, Some(SINGAPORE))];
        assert_eq!(
            order(&placed(&me, Some(FRANKFURT)), &placed_nodes),
            ["near", "far"]
        );
        // The edge's own measurements show a slow path to the near peer.
        me.round_trips_ms.insert("near".parse().unwrap(), 300.0);
        me.round_trips_ms.insert("far".parse().unwrap(), 160.0);
        assert_eq!(
            order(&placed(&me, Some(FRANKFURT)), &placed_nodes),
            ["far", "near"]
        );
        // Round trips faster than light mean that the locations are simulated, so peers are ranked by distance.
        me.round_trips_ms.insert("near".parse().unwrap(), 2.0);
        me.round_trips_ms.insert("far".parse().unwrap(), 1.0);
        assert_eq!(
            order(&placed(&me, Some(FRANKFURT)), &placed_nodes),
            ["near", "far"]
        );
        me.round_trips_ms.clear();
        // If the edge has not measured the round trip to a peer, it uses the peer's measurement.
        let mut measuring = near.clone();
        measuring.round_trips_ms.insert("me".parse().unwrap(), 1.0);
        let placed_nodes = [placed(&measuring, Some(PARIS)), placed_nodes[1]];
        assert_eq!(
            order(&placed(&me, Some(FRANKFURT)), &placed_nodes),
            ["near", "far"]
        );
        let ranked = peers_for(&placed(&me, Some(FRANKFURT)), placed_nodes.into_iter(), 1);
        assert_eq!(ranked.len(), 1);
        assert_eq!(ranked[0].rtt_ms, Some(1.0));
        assert_eq!(ranked[0].why, "1.0 ms reported, 478 km");
        assert_eq!(ranked[0].peer_addr, "near:7947");
        assert!((ranked[0].distance_km.unwrap() - 479.0).abs() < 10.0);
    }

    #[test]
    fn without_locations_peers_are_ranked_by_region_and_then_name() {
        let mut nodes = ["me", "z", "a", "b"].map(edge);
        nodes[0].region = "eu".into();
        nodes[1].region = "eu".into();
        let placed_nodes: Vec<_> = nodes.iter().map(|n| placed(n, None)).collect();
        assert_eq!(order(&placed_nodes[0], &placed_nodes), ["z", "a", "b"]);
        // Two nodes without a region label are not in the same region.
        assert_eq!(order(&placed_nodes[2], &placed_nodes), ["b", "me", "z"]);
    }

    #[test]
    fn an_idle_node_outranks_a_slightly_nearer_busy_one() {
        let [me, mut busy, idle] = ["me", "busy", "idle"].map(edge);
        busy.load.in_flight = 400;
        let at = |n| placed(n, Some(FRANKFURT));
        let placed_nodes = [at(&busy), placed(&idle, Some(PARIS)), at(&me)];
        assert_eq!(order(&at(&me), &placed_nodes), ["idle", "busy"]);
        let swamped = NodeInfo {
            load: Load {
                in_flight: u32::MAX,
                bytes_per_s: u64::MAX,
            },
            ..busy.clone()
        };
        let placed_nodes = [at(&swamped), placed(&idle, Some(SINGAPORE))];
        assert_eq!(
            order(&at(&me), &placed_nodes),
            ["busy", "idle"],
            "load is bounded"
        );
    }

    #[test]
    fn only_serving_edges_are_ranked() {
        let [me, mut starting, mut draining, mut control] =
            ["me", "starting", "draining", "control"].map(edge);
        starting.phase = Phase::Starting;
        draining.phase = Phase::Draining;
        control.role = Role::Control;
        let placed_nodes = [&me, &starting, &draining, &control].map(|n| placed(n, None));
        assert!(order(&placed_nodes[0], &placed_nodes).is_empty());
        let edges = edges_for(ClientLocation::default(), placed_nodes.into_iter(), 9);
        assert_eq!(edges.len(), 1);
        let mut unreachable = me.clone();
        unreachable.http = String::new();
        let placed_nodes = [placed(&unreachable, None)];
        assert!(edges_for(ClientLocation::default(), placed_nodes.into_iter(), 9).is_empty());
    }

    #[test]
    fn clients_are_not_redirected_to_spent_or_unreachable_edges() {
        let [good, mut private, mut spent] = ["good", "private", "spent"].map(edge);
        private.http = "http://10.0.0.1:80".to_owned();
        spent.steering.is_spent = true;
        for (nodes, is_public, expected) in [
            (&[&good, &private, &spent][..], true, &["good"][..]),
            (&[&good, &private, &spent], false, &["good", "private"]),
            (&[&private, &spent], true, &["spent"]),
        ] {
            let client = ClientLocation {
                is_public,
                ..ClientLocation::default()
            };
            let ranked = edges_for(client, nodes.iter().map(|node| placed(node, None)), 9);
            assert_eq!(
                Vec::from_iter(ranked.iter().map(|edge| edge.id.as_str())),
                expected
            );
        }
    }

    #[test]
    fn clients_get_the_nearest_edge() {
        let nodes = ["fra", "iad", "sin"].map(edge);
        let places = [FRANKFURT, VIRGINIA, SINGAPORE];
        let placed_nodes: Vec<_> = nodes
            .iter()
            .zip(places)
            .map(|(n, p)| placed(n, Some(p)))
            .collect();
        for ((lat, lon), first) in [
            ((52.37, 4.90), "fra"),    // Amsterdam
            ((45.50, -73.57), "iad"),  // Montreal
            ((-6.21, 106.85), "sin"),  // Jakarta
            ((-33.87, 151.21), "sin"), // Sydney
        ] {
            let client = ClientLocation {
                point: GeoPoint::new(lat, lon),
                ..ClientLocation::default()
            };
            let ranked = edges_for(client, placed_nodes.iter().copied(), 9);
            assert_eq!(ranked[0].id.as_str(), first);
        }
    }

    proptest! {
        /// Scores are finite, positive and sorted, whatever nodes report about themselves.
        #[test]
        fn scores_are_finite_and_sorted(
            facts in proptest::collection::vec(
                (any::<u32>(), any::<u64>(), proptest::option::of((-90.0..=90.0, -180.0..=180.0)),
                 proptest::option::of(0.0..1e9f64)),
                0..12,
            )
        ) {
            let me = edge("me");
            let nodes: Vec<_> = facts.iter().enumerate().map(|(i, (in_flight, bytes_per_s, location, rtt))| {
                let mut node = edge(&format!("n{i}"));
                node.load = Load { in_flight: *in_flight, bytes_per_s: *bytes_per_s };
                if let Some(rtt) = rtt {
                    node.round_trips_ms.insert(me.id.clone(), *rtt);
                }
                (node, *location)
            }).collect();
            let placed_nodes = nodes.iter().map(|(n, p)| placed(n, *p));
            let ranked = peers_for(&placed(&me, Some(PARIS)), placed_nodes, 100);
            prop_assert_eq!(ranked.len(), facts.len());
            prop_assert!(ranked.iter().all(|p| p.score.is_finite() && p.score > 0.0));
            prop_assert!(ranked.is_sorted_by(|a, b| a.score <= b.score));
        }

        /// All else being equal, more load or distance never improves a node's score.
        #[test]
        fn cost_grows_with_load_and_distance(km in 0.0..20_000f64, more in 0.0..1_000f64, n in any::<u32>()) {
            let cost = |km| NetworkPath { distance_km: Some(km), ..NetworkPath::default() }.cost().0;
            prop_assert!(cost(km) <= cost(km + more));
            let load = |in_flight| load_factor(&NodeInfo {
                load: Load { in_flight, bytes_per_s: 0 },
                ..NodeInfo::new("edge".parse().unwrap(), Role::Edge)
            });
            prop_assert!(load(n) <= load(n.saturating_add(1)));
        }
    }
}
