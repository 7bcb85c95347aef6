//! Chooses the *shields* of a key (`home` on the wire): the nodes that fetch it for the others. No I/O.
//!
//! Uses weighted rendezvous hashing: every node has a score for every key, and the highest score is the first shield.
//! All nodes with the same view compute the same order. A leaving node gives up only its own keys, and a joining node
//! moves only the keys that it takes over. A region's shields are chosen from its own nodes, and the cluster's from
//! those [near the origin](near_origin). Both use the same scores. So if all nodes of a region are near the origin, a
//! cluster shield there is also the region's shield, and no request passes through two of its nodes.
//!
//! With `shield = "auto"`, the candidates are the nodes on the fastest [routes] to the origin.

pub mod routes;

use std::borrow::Cow;

use membership::{
    node::{NodeInfo, UNREACHABLE_MS},
    view::ClusterView,
};
use object::key::{Key, mix};
use site::{Site, rules::Shield};

/// Maximum number of shields tried in turn for a key. The second covers for one that has just died. A third would delay
/// the client more than going to the origin.
pub const SHIELDS_TRIED_MAX: usize = 2;
/// Maximum number of nodes that share the role of cluster shield for one site. When one is lost, its keys move to the
/// others, and the next nearest node takes over the same number of keys. Each carries a share of the requests from all
/// regions. The number is small enough that connections to them stay open.
const NEAR_ORIGIN_MAX: usize = 16;
/// A node whose origin latency exceeds the lowest by more than this factor is not near the origin.
const NEAR_ORIGIN_FACTOR: f64 = 2.0;
/// A node whose origin latency is within this many milliseconds of the lowest always counts as near.
const NEAR_ORIGIN_MS: f64 = 10.0;
/// An uplink is slow below this percentage of the fastest.
const UPLINK_PERCENT_MIN: u64 = 40;
/// Capacity assumed for a node that publishes none: the default cache size of an edge.
const CAPACITY_DEFAULT: u64 = 10 << 30;

/// Returns the nodes that can be shields or relays of `site`: those that know the keys of its
/// [`generation`](Site::required_generation). Edges without traffic allowance are left out while another edge reaches
/// the origin.
pub fn nodes_for<'a>(
    view: &'a ClusterView,
    site: &Site,
    generation: u32,
) -> impl Iterator<Item = &'a NodeInfo> + use<'a> {
    let nodes = move || view.nodes().map(|node| &**node);
    let knowing = move || nodes().filter(move |node| node.site_keys >= generation);
    let spares_spent = knowing().any(|node| node.steering.is_spent) && {
        let label = origin_label(site).unwrap_or_default();
        let reaches = |node: &NodeInfo| {
            let ms = node.origins_ms.get(&*label);
            ms.is_none_or(|ms| *ms < UNREACHABLE_MS)
        };
        knowing().any(|node| node.serves_peers() && reaches(node))
    };
    knowing().filter(move |node| !(spares_spent && node.steering.is_spent))
}

/// Returns the shields of `key` in `region`, in order of preference. Nodes without a region form one region together.
pub fn region_shields<'a>(
    key: Key,
    region: &str,
    nodes: impl IntoIterator<Item = &'a NodeInfo>,
) -> Vec<&'a NodeInfo> {
    let of_region = |node: &&NodeInfo| node.is_serving_edge() && node.region == region;
    order(key, nodes.into_iter().filter(of_region).collect())
}

/// Returns the cluster-wide shields for `key` of `site`, in order of preference.
pub fn cluster_shields<'a>(
    key: Key,
    site: &str,
    nodes: impl IntoIterator<Item = &'a NodeInfo>,
) -> Vec<&'a NodeInfo> {
    order(key, near_origin(site, nodes))
}

/// Returns the serving nodes that may be cluster-wide shields: those nearest to the origin by their own measurements. A
/// node without a published measurement counts as near. Every node measures before it serves, so the site must be new,
/// and this way all nodes agree from the start. A node drops out when it finds the origin far or
/// [unreachable](UNREACHABLE_MS).
pub fn near_origin<'a>(
    site: &str,
    nodes: impl IntoIterator<Item = &'a NodeInfo>,
) -> Vec<&'a NodeInfo> {
    let serving = nodes.into_iter().filter(|node| node.is_serving_edge());
    let serving: Vec<&NodeInfo> = serving.collect();
    let time = |node: &&'a NodeInfo| node.origins_ms.get(site).copied();
    let Some(best) = serving.iter().filter_map(time).min_by(f64::total_cmp) else {
        return serving;
    };
    let limit = near_origin_limit(best);
    let times = serving
        .iter()
        .map(|node| (time(node).unwrap_or(best), *node));
    let mut near: Vec<(f64, &NodeInfo)> = times.filter(|(ms, _)| *ms <= limit).collect();
    near.sort_by(|a, b| a.0.total_cmp(&b.0).then_with(|| a.1.id.cmp(&b.1.id)));
    let nearest = near.into_iter().take(NEAR_ORIGIN_MAX);
    nearest.map(|(_, node)| node).collect()
}

/// Returns the highest origin latency that counts as near, if the lowest is `best_ms`.
fn near_origin_limit(best_ms: f64) -> f64 {
    (best_ms * NEAR_ORIGIN_FACTOR).max(best_ms + NEAR_ORIGIN_MS)
}

/// Returns the name under which nodes publish their latency to the origins of `site`; `None` if its shields do not
/// depend on that. With `shield = "auto"` it is a hash of the origins, so sites that share them share one measurement,
/// and it sorts after the site names that earlier versions read.
pub fn origin_label(site: &Site) -> Option<Cow<'_, str>> {
    let origins = site.main_origins();
    match site.shield() {
        Shield::None | Shield::Region => None,
        _ if origins.is_empty() => None,
        Shield::Cluster => Some(Cow::Borrowed(&site.name)),
        Shield::Auto => {
            let urls = origins
                .iter()
                .flat_map(|origin| origin.tunnel.iter().chain([&origin.url]));
            let hash = urls.fold(0, |all, url| hash(Key(all.into()), url));
            Some(Cow::Owned(format!("~{:08x}", hash as u32)))
        }
    }
}

/// Sorts `nodes` into their order as shields of `key`, highest score first. Those with a slow uplink come last, because the
/// size of an object is not known before its shield is chosen.
pub fn order(key: Key, nodes: Vec<&NodeInfo>) -> Vec<&NodeInfo> {
    let fastest = nodes.iter().map(|node| node.compared_uplink()).max();
    let is_slow =
        |node: &NodeInfo| node.compared_uplink() * 100 < fastest.unwrap_or(0) * UPLINK_PERCENT_MIN;
    let scored = nodes.into_iter().map(|node| (score(key, node), node));
    let mut scored: Vec<(f64, &NodeInfo)> = scored.collect();
    scored.sort_by(|a, b| b.0.total_cmp(&a.0).then_with(|| a.1.id.cmp(&b.1.id)));
    scored.sort_by_key(|(_, node)| is_slow(node));
    scored.into_iter().map(|(_, node)| node).collect()
}

/// Returns the score of `node` for `key`; the highest score is the first shield. With `-w / ln h` and `h` uniform in
/// (0, 1), each node gets a share of the keys proportional to its weight.
pub fn score(key: Key, node: &NodeInfo) -> f64 {
    let weight = match node.capacity_bytes {
        0 => CAPACITY_DEFAULT,
        bytes => bytes,
    };
    share(key, node.id.as_str(), weight as f64)
}

/// Returns the score for `key` of a candidate with this name and weight.
pub fn share(key: Key, name: &str, weight: f64) -> f64 {
    let hash = hash(key, name);
    // A float has 53 bits; adding a half keeps the result away from 0 and 1.
    let uniform = ((hash >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
    weight / -uniform.ln()
}

/// Hashes the name with FNV-1a and mixes it with the key. Must never change between versions, because all nodes must
/// compute the same order. Runs for every node of the region on each miss, so it must take nanoseconds.
fn hash(key: Key, id: &str) -> u64 {
    let name = id.bytes().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    let low = key.0 as u64;
    let high = (key.0 >> 64) as u64;
    mix(mix(name ^ low) ^ high)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashMap};

    use proptest::prelude::*;

    use super::*;
    use membership::node::{Phase, Role, UNREACHABLE_MS};

    fn node(name: &str) -> NodeInfo {
        let mut node = NodeInfo::new(name.parse().unwrap(), Role::Edge);
        node.phase = Phase::Ready;
        node
    }

    fn edges(count: usize) -> Vec<NodeInfo> {
        (0..count).map(|i| node(&format!("edge-{i}"))).collect()
    }

    fn key(number: u64) -> Key {
        Key::of(&[&number.to_le_bytes()])
    }

    fn shields(number: u64, nodes: &[NodeInfo]) -> Vec<&str> {
        let shields = region_shields(key(number), "", nodes);
        shields.iter().map(|node| node.id.as_str()).collect()
    }

    #[test]
    fn a_spent_edge_is_a_shield_only_if_no_other_reaches_the_origin() {
        let site = Site::new("www", &["www.test"], &["http://origin.test"]);
        let label = origin_label(&site).unwrap().into_owned();
        for (other_ms, expected) in [(200.0, 1), (UNREACHABLE_MS, 2)] {
            let view = ClusterView::new([("spent", 1.0), ("other", other_ms)].map(|(id, ms)| {
                let mut node = NodeInfo::new(id.parse().unwrap(), Role::Edge);
                node.set_ready();
                node.steering.is_spent = id == "spent";
                node.origins_ms.insert(label.clone(), ms);
                node
            }));
            assert_eq!(nodes_for(&view, &site, 1).count(), expected);
        }
    }

    #[test]
    fn only_serving_edges_of_the_region_are_shields() {
        let mut nodes = edges(6);
        nodes[0].phase = Phase::Draining;
        nodes[1].phase = Phase::Starting;
        nodes[2].role = Role::Control;
        nodes[3].region = "eu".into();
        let mut found = shields(1, &nodes);
        found.sort_unstable();
        assert_eq!(found, ["edge-4", "edge-5"]);
        assert_eq!(
            region_shields(key(1), "eu", &nodes)[0].id.as_str(),
            "edge-3"
        );
        assert!(region_shields(key(1), "us", &nodes).is_empty());
        assert_eq!(cluster_shields(key(1), "www", &nodes).len(), 3);
    }

    /// If the order changed between versions, every key would have two shields during an upgrade.
    #[test]
    fn the_order_is_stable_across_versions() {
        let nodes = edges(5);
        let first: Vec<&str> = (0..12).map(|number| shields(number, &nodes)[0]).collect();
        assert_eq!(
            first.join(" ").replace("edge-", ""),
            "4 4 0 0 0 4 1 0 3 0 4 4"
        );
    }

    #[test]
    fn keys_are_distributed_by_weight() {
        let mut nodes = edges(5);
        nodes[0].capacity_bytes = 3 * CAPACITY_DEFAULT;
        nodes[1].capacity_bytes = CAPACITY_DEFAULT / 2;
        let mut counts = HashMap::<&str, f64>::new();
        let rounds = 20_000;
        for number in 0..rounds {
            *counts.entry(shields(number, &nodes)[0]).or_default() += 1.0;
        }
        for (node, weight) in nodes.iter().zip([3.0, 0.5, 1.0, 1.0, 1.0]) {
            let share = counts[node.id.as_str()] / rounds as f64;
            let expected = weight / 6.5;
            assert!(
                (share - expected).abs() < 0.1 * expected,
                "{}: {share:.3}, expected {expected:.3}",
                node.id
            );
        }
    }

    #[test]
    fn edges_with_a_slow_uplink_are_shields_last() {
        for (mbits, fast) in [
            ([0, 200, 20, 100], 2),
            ([40, 20, 13, 7], 2),
            ([10_000, 1_000, 0, 150], 4),
            ([5, 5, 5, 5], 4),
        ] {
            let mut nodes = edges(4);
            for (node, mbit) in nodes.iter_mut().zip(mbits) {
                node.uplink_bytes_per_s = mbit * 125_000;
            }
            let first = BTreeSet::from_iter((0..100).map(|number| shields(number, &nodes)[0]));
            let expected = BTreeSet::from_iter(nodes[..fast].iter().map(|node| node.id.as_str()));
            assert_eq!(first, expected, "{mbits:?}");
        }
    }

    /// Otherwise nodes with different gossip would disagree.
    #[test]
    fn the_order_does_not_depend_on_load() {
        let mut nodes = edges(4);
        let before: Vec<String> = shields(7, &nodes).iter().map(|&n| n.to_owned()).collect();
        for node in nodes
            .iter_mut()
            .filter(|node| node.id.as_str() == before[0])
        {
            node.load.in_flight = 900;
        }
        assert_eq!(shields(7, &nodes), before);
    }

    #[test]
    fn cluster_shields_are_near_the_origin() {
        let mut nodes = edges(8);
        assert_eq!(
            near_origin("www", &nodes).len(),
            8,
            "no node has measured the origin"
        );
        for (node, ms) in nodes.iter_mut().zip([80.0, 20.0, 12.0, 14.0, 200.0, 21.0]) {
            node.origins_ms.insert("www".into(), ms);
        }
        let names = |site: &str| {
            let mut names: Vec<&str> = near_origin(site, &nodes)
                .iter()
                .map(|node| node.id.as_str())
                .collect();
            names.sort_unstable();
            names
        };
        // Two nodes are too far away, and two have published no latency.
        let near = ["edge-1", "edge-2", "edge-3", "edge-5", "edge-6", "edge-7"];
        assert_eq!(names("www"), near);
        assert_eq!(names("other").len(), 8);
        nodes[6].origins_ms.insert("www".into(), UNREACHABLE_MS);
        assert!(!near_origin("www", &nodes).contains(&&nodes[6]));
        for node in &mut nodes {
            node.origins_ms.insert("www".into(), UNREACHABLE_MS);
        }
        assert_eq!(
            near_origin("www", &nodes).len(),
            8,
            "no node can reach the origin"
        );
    }

    #[test]
    fn the_number_of_cluster_shields_is_bounded() {
        let mut nodes = edges(3 * NEAR_ORIGIN_MAX);
        for (number, node) in nodes.iter_mut().enumerate() {
            node.origins_ms
                .insert("www".into(), 5.0 + 0.1 * number as f64);
        }
        let near = near_origin("www", &nodes);
        assert_eq!(near.len(), NEAR_ORIGIN_MAX);
        assert!(
            near.iter()
                .all(|node| node.origins_ms["www"] < 5.0 + 0.1 * 16.0)
        );
    }

    proptest! {
        /// All nodes compute the same order, in whatever order they learn of each other.
        #[test]
        fn all_nodes_compute_the_same_order(number: u64, mut nodes in Just(edges(12)), swaps in prop::collection::vec((0..12_usize, 0..12_usize), 0..30)) {
            let before: Vec<String> = shields(number, &nodes).iter().map(|&n| n.to_owned()).collect();
            swaps.iter().for_each(|&(a, b)| nodes.swap(a, b));
            prop_assert_eq!(shields(number, &nodes), before);
        }

        /// Removing a node leaves the order of the others unchanged. By symmetry, so does adding one.
        #[test]
        fn removing_a_node_keeps_the_order_of_the_others(number: u64, count in 2..20_usize, left in 0..20_usize) {
            let mut nodes = edges(count);
            let mut expected: Vec<String> = shields(number, &nodes).iter().map(|&n| n.to_owned()).collect();
            let gone = nodes.remove(left % count);
            expected.retain(|name| name != gone.id.as_str());
            prop_assert_eq!(shields(number, &nodes), expected);
        }

    }
}
