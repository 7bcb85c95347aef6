//! Recent requests from other nodes, by object and region. No I/O; the time is an argument.

use std::{
    collections::{HashMap, hash_map::DefaultHasher},
    hash::{Hash, Hasher},
    time::Duration,
};

use membership::node::NodeId;
use object::key::Key;
use runtime::token_bucket::TokenBucket;
use tokio::time::Instant;

/// Nodes of a region that must request an object within two windows to make it hot there.
pub(super) const REQUESTERS_HOT: usize = 2;
/// Length of the time window in which requests from peers are counted.
const WINDOW: Duration = Duration::from_secs(30);
/// Maximum number of keys per window, at about 100 bytes each. Further keys wait for the next window, in which a hot
/// one appears early.
const KEYS_MAX: usize = 8_192;
/// Maximum number of nodes remembered per key and window.
const REQUESTERS_MAX: usize = 32;

/// The nodes that requested each key, in the current and the previous window.
#[derive(Debug, Default)]
pub(super) struct Demand {
    current: HashMap<Key, Heat>,
    previous: HashMap<Key, Heat>,
    since: Option<Instant>,
}

/// The nodes that have requested one key. Names and regions are stored as hashes: a collision makes an object hot a
/// little late.
#[derive(Clone, Debug, Default)]
struct Heat {
    requesters: Vec<(u64, u64)>,
    /// The regions in which the key is already known to be hot.
    hot_regions: Vec<u64>,
}

impl Demand {
    /// Counts a request for `key` from `node` in `region`. If that makes the key hot in the region, returns the
    /// [`node_hash`]s of the nodes there that requested it. The key is not reported again until it has cooled down.
    pub(super) fn record_request(
        &mut self,
        key: Key,
        node: &NodeId,
        region: &str,
        now: Instant,
    ) -> Option<Vec<u64>> {
        let since = *self.since.get_or_insert(now);
        let passed = now.saturating_duration_since(since);
        if passed >= WINDOW {
            self.previous = std::mem::take(&mut self.current);
            if passed >= 2 * WINDOW {
                self.previous.clear();
            }
            self.since = Some(now);
        }
        if self.current.len() >= KEYS_MAX && !self.current.contains_key(&key) {
            return None;
        }
        let requester = node_hash(node);
        let region = hash(region);
        let heat = self.current.entry(key).or_default();
        if heat.requesters.len() < REQUESTERS_MAX && !heat.requesters.contains(&(requester, region))
        {
            heat.requesters.push((requester, region));
        }
        let before = self.previous.get(&key);
        let is_hot = |heat: &Heat| heat.hot_regions.contains(&region);
        if is_hot(heat) || before.is_some_and(is_hot) {
            return None;
        }
        let earlier = before.map_or(&[][..], |heat| &heat.requesters);
        let both = heat.requesters.iter().chain(earlier);
        let there = both.filter(|(_, of)| *of == region);
        let mut requesters: Vec<_> = there.map(|(requester, _)| *requester).collect();
        requesters.sort_unstable();
        requesters.dedup();
        if requesters.len() < REQUESTERS_HOT {
            return None;
        }
        heat.hot_regions.push(region);
        Some(requesters)
    }
}

/// Returns the hash of a node ID.
pub(super) fn node_hash(node: &NodeId) -> u64 {
    hash(node.as_str())
}

fn hash(text: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

/// A budget of bytes per second. One object may overdraw it, so that large objects are possible; nothing more is then
/// allowed until the average is back within the budget.
#[derive(Debug)]
pub(super) struct Budget(TokenBucket);

impl Budget {
    /// Creates a budget of `bytes_per_s` on average, which accumulates for at most one second.
    pub(super) fn new(bytes_per_s: u64) -> Self {
        Self(TokenBucket::new(bytes_per_s as f64, bytes_per_s as f64))
    }

    /// Deducts `bytes` and returns true, unless the budget is exhausted.
    pub(super) fn take(&mut self, bytes: u64, now: Instant) -> bool {
        let is_left = self.0.refill(now) > 0.0;
        if is_left {
            self.0.tokens -= bytes as f64;
        }
        is_left
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn key(text: &str) -> Key {
        Key::of(&[text.as_bytes()])
    }

    fn id(text: &str) -> NodeId {
        text.parse().unwrap()
    }

    #[test]
    fn object_requested_by_two_nodes_of_a_region_becomes_hot_once() {
        let mut demand = Demand::default();
        let begun = Instant::now();
        let mut request = |object: &str, node: &str, region: &str, after_s: u32| {
            let now = begun + SECOND * after_s;
            let hot = demand.record_request(key(object), &id(node), region, now);
            hot.map(|requesters| requesters.len())
        };
        assert_eq!(request("a", "eu-1", "eu", 0), None);
        // A repeat from the same node, or a request for another region or object, does not make the object hot.
        assert_eq!(request("a", "eu-1", "eu", 1), None);
        assert_eq!(request("a", "us-1", "us", 1), None);
        assert_eq!(request("b", "eu-2", "eu", 1), None);
        assert_eq!(request("a", "eu-2", "eu", 2), Some(2));
        assert_eq!(request("a", "eu-3", "eu", 3), None);
        // The previous window still counts: its requests add up, and a hot key is not reported twice.
        assert_eq!(request("a", "us-2", "us", 31), Some(2));
        assert_eq!(request("a", "eu-4", "eu", 32), None);
        // After two windows without requests, the key is no longer hot.
        assert_eq!(request("a", "eu-5", "eu", 100), None);
        assert_eq!(request("a", "eu-6", "eu", 101), Some(2));
    }

    #[test]
    fn keys_and_requesters_are_bounded() {
        let mut demand = Demand::default();
        let now = Instant::now();
        for n in 0..KEYS_MAX + 100 {
            demand.record_request(key(&n.to_string()), &id("a"), "eu", now);
        }
        assert_eq!(demand.current.len(), KEYS_MAX);
        for n in 0..REQUESTERS_MAX + 100 {
            demand.record_request(key("0"), &id(&format!("n{n}")), "eu", now);
        }
        assert_eq!(demand.current[&key("0")].requesters.len(), REQUESTERS_MAX);
    }

    #[test]
    fn the_average_rate_stays_within_the_budget() {
        let begun = Instant::now();
        for object in [1, 300, 1_000, 25_000] {
            let mut budget = Budget::new(1_000);
            let mut given = 0;
            for tenth in 0..1_000 {
                if budget.take(object, begun + SECOND / 10 * tenth) {
                    given += object;
                }
            }
            // The total is the budget for 100 seconds, plus at most one object and one second of burst.
            assert!(given <= 100_000 + object + 1_000, "{object}: {given}");
            assert!(object == 1 || given >= 90_000, "{object}: {given}");
        }
        assert!(!Budget::new(0).take(1, begun));
    }
}
