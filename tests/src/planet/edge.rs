//! A simulated edge: its objects, and its knowledge of other edges.

use std::collections::{BTreeMap, HashMap, VecDeque};

use geo::GeoPoint;
use membership::node::{NodeInfo, Phase, Role};
use object::{digest::Holdings, key::Key};
use upstream::peers::health::PeerHealth;

/// The index of a fetch in its run.
pub(super) type FetchId = usize;

/// The state of an object at an edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The object is being fetched.
    Filling(FetchId),
    /// The object is in the cache.
    Cached,
}

/// One edge.
pub(super) struct Edge {
    /// The description that the edge publishes about itself.
    pub(super) info: NodeInfo,
    pub(super) alive: bool,
    pub(super) holdings: Holdings,
    pub(super) health: BTreeMap<usize, PeerHealth>,
    /// The peers whose digests it has, nearest first.
    pub(super) neighbours: Vec<usize>,
    /// When the edge's uplink will have finished its current transfers, in milliseconds.
    pub(super) uplink_free_ms: f64,
    /// Bytes sent to other nodes: in total, and as of the last gossip round.
    pub(super) sent_bytes: u64,
    pub(super) gossiped_bytes: u64,
    states: HashMap<u32, State>,
    /// Held objects, the oldest first.
    ring: VecDeque<(u32, Key, u64)>,
    ring_bytes: u64,
    ring_bytes_max: u64,
}

impl Edge {
    pub(super) fn new(number: usize, region: &str, point: GeoPoint, store_bytes: u64) -> Self {
        let id = format!("edge-{number:04}");
        let mut info = NodeInfo::new(id.parse().expect("a node's name"), Role::Edge);
        info.phase = Phase::Ready;
        info.region = region.to_owned();
        info.location = Some(point);
        info.peer = format!("{id}:7947");
        info.capacity_bytes = store_bytes;
        Self {
            info,
            alive: true,
            holdings: Holdings::new(1),
            health: BTreeMap::new(),
            neighbours: Vec::new(),
            uplink_free_ms: 0.0,
            sent_bytes: 0,
            gossiped_bytes: 0,
            states: HashMap::new(),
            ring: VecDeque::new(),
            ring_bytes: 0,
            ring_bytes_max: store_bytes,
        }
    }

    pub(super) fn state(&self, object: u32) -> Option<State> {
        self.states.get(&object).copied()
    }

    pub(super) fn begin(&mut self, object: u32, fetch: FetchId) {
        self.states.insert(object, State::Filling(fetch));
    }

    /// Stores a complete object. The oldest objects are evicted, as in the disk ring.
    pub(super) fn commit(&mut self, object: u32, key: Key, bytes: u64) {
        self.states.insert(object, State::Cached);
        self.holdings.add(key);
        self.ring.push_back((object, key, bytes));
        self.ring_bytes += bytes;
        while self.ring_bytes > self.ring_bytes_max
            && let Some((object, key, bytes)) = self.ring.pop_front()
        {
            self.ring_bytes -= bytes;
            self.states.remove(&object);
            self.holdings.remove(key);
        }
    }

    /// Kills the edge. Returns the fetches that were in progress, in order.
    pub(super) fn die(&mut self) -> Vec<FetchId> {
        self.alive = false;
        let filling = self.states.values().filter_map(|state| match state {
            State::Filling(fetch) => Some(*fetch),
            State::Cached => None,
        });
        let mut lost: Vec<FetchId> = filling.collect();
        lost.sort_unstable();
        self.states.retain(|_, state| *state == State::Cached);
        lost
    }

    /// Restarts the edge with the contents of its disk and a new digest epoch.
    pub(super) fn restart(&mut self, epoch: u64) {
        self.alive = true;
        self.health.clear();
        self.holdings = Holdings::new(epoch);
        for (_, key, _) in &self.ring {
            self.holdings.add(*key);
        }
    }
}
