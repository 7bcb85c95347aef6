//! The other processes that gossip knows: their descriptions, whether they are alive, and which to contact. No I/O.

use std::{
    collections::{BTreeMap, btree_map},
    net::SocketAddr,
    time::Duration,
};

use chitchat::{ChitchatId, Heartbeat, NodeState};
use rand::{Rng, RngExt as _, seq::IteratorRandom as _};
use tokio::time::Instant;

use super::{
    duplicates::OBJECTION,
    node::{NodeId, NodeInfo},
    pace::{EXCHANGES_MAX, Pace},
};

/// The gossip key with which a process states that it follows the [`Pace`]. Earlier versions lack it.
pub(super) const PACED: &str = "paced";
/// The value of [`PACED`] with which a name server requests direct heartbeats.
pub(super) const WATCHING: &str = "watch";
/// Interval between direct heartbeats.
pub(super) const DIRECT_INTERVAL: Duration = Duration::from_millis(600);
/// Time without a direct heartbeat after which its sender is dead.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(2_700);
/// The keys whose changes are not news: they spread with the next exchanges, at any pace.
const MEASUREMENTS: [&str; 2] = ["rtt", "at"];

/// The processes that gossip knows, sorted by name and generation.
#[derive(Debug, Default)]
pub(super) struct Members {
    all: BTreeMap<ChitchatId, Member>,
    /// Whether a description or the set of live processes has changed since this was last reset.
    pub has_changed: bool,
    /// Whether there is a change to pass on since this was last reset.
    pub has_news: bool,
}

/// One process of another node.
#[derive(Debug)]
pub(super) struct Member {
    /// The process's description, or why it is unreadable; `None` until its keys have arrived.
    pub node: Option<Result<NodeInfo, String>>,
    /// Whether the process reports that a younger one uses its node ID.
    pub objects: bool,
    pub is_alive: bool,
    /// When gossip first listed the process.
    pub listed_at: Instant,
    /// When the heartbeat last increased. The first value proves nothing: other nodes also list dead processes.
    pub heard_at: Option<Instant>,
    heartbeat: Heartbeat,
    /// The version of the newest key in `node`.
    version: u64,
    paced: Option<String>,
    /// When the last direct heartbeat arrived.
    direct_at: Option<Instant>,
    /// When this node last contacted the process because it was silent.
    probed_at: Option<Instant>,
}

impl Members {
    /// Applies the states of all processes, except that of `me`.
    pub(super) fn update(
        &mut self,
        states: &BTreeMap<ChitchatId, NodeState>,
        me: &ChitchatId,
        now: Instant,
    ) {
        for (id, state) in states.iter().filter(|(id, _)| *id != me) {
            let member = match self.all.get_mut(id) {
                Some(member) => member,
                None => self
                    .all
                    .entry(id.clone())
                    .or_insert_with(|| Member::new(state, now)),
            };
            if state.heartbeat() > member.heartbeat {
                (member.heartbeat, member.heard_at) = (state.heartbeat(), Some(now));
            }
            if state.max_version() != member.version {
                self.has_changed = true;
                self.has_news |= has_news(state, member.version);
                member.read(id, state);
            }
        }
        if self.all.len() >= states.len() {
            self.all.retain(|id, _| states.contains_key(id));
        }
    }

    /// Records a direct heartbeat.
    pub(super) fn record_direct(&mut self, id: &ChitchatId, now: Instant) {
        if let Some(member) = self.all.get_mut(id) {
            member.direct_at = Some(now);
        }
    }

    /// Forgets the direct heartbeats: none are expected any more, or this process was too slow to receive them.
    pub(super) fn forget_direct(&mut self) {
        self.all.values_mut().for_each(|one| one.direct_at = None);
    }

    /// Decides which processes are alive. `margin` is added to the timeouts.
    pub(super) fn judge(&mut self, pace: &Pace, margin: Duration, now: Instant) {
        let timeout = pace.timeout + margin;
        for member in self.all.values_mut() {
            let is_heard = member.heard_at.is_some_and(|at| now - at <= timeout);
            // Gossip still carries a dead node's last heartbeats for a while. If they go on for longer, the node runs.
            let missing = DIRECT_TIMEOUT + margin..2 * timeout;
            let is_missing = member
                .direct_at
                .is_some_and(|at| missing.contains(&(now - at)));
            // A smaller cluster has a shorter timeout, and a larger one must not revive the dead.
            member.heard_at.take_if(|_| !is_heard);
            let is_alive = is_heard && !is_missing;
            let has_changed = std::mem::replace(&mut member.is_alive, is_alive) != is_alive;
            self.has_changed |= has_changed;
            self.has_news |= has_changed && is_alive;
        }
    }

    /// Returns the addresses to contact in this round: `count` live processes, sometimes a dead one, which may be new or
    /// have been cut off, and those that will soon count as dead.
    pub(super) fn targets(
        &mut self,
        count: usize,
        pace: &Pace,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Vec<SocketAddr> {
        let addresses = |is_alive| {
            let all = self
                .all
                .iter()
                .filter(move |(_, one)| one.is_alive == is_alive);
            all.map(|(id, _)| id.gossip_advertise_addr)
        };
        let (live, dead) = (addresses(true).count(), addresses(false).count());
        let mut targets = Vec::new();
        if count > 0 {
            targets = addresses(live > 0).sample(rng, count);
            if live > 0 && rng.random_range(0..=live) < dead {
                targets.extend(addresses(false).choose(rng));
            }
        }
        let is_before = |at: Instant, share: f64| now - at > pace.timeout.mul_f64(share);
        let silent = self.all.iter_mut().filter(|(_, one)| {
            one.heard_at.is_some_and(|at| is_before(at, 0.6))
                && one.probed_at.is_none_or(|at| is_before(at, 0.1))
        });
        for (id, member) in silent.sample(rng, EXCHANGES_MAX) {
            member.probed_at = Some(now);
            targets.push(id.gossip_advertise_addr);
        }
        targets
    }

    /// Returns the addresses of the processes that request direct heartbeats.
    pub(super) fn watchers(&self) -> impl Iterator<Item = SocketAddr> {
        let all = self.all.iter().filter(|(_, one)| one.is_alive);
        let watching = all.filter(|(_, one)| one.paced.as_deref() == Some(WATCHING));
        watching.map(|(id, _)| id.gossip_advertise_addr)
    }

    /// Returns all processes, alive or not.
    pub(super) fn iter(&self) -> btree_map::Iter<'_, ChitchatId, Member> {
        self.all.iter()
    }
}

impl Member {
    fn new(state: &NodeState, now: Instant) -> Self {
        Self {
            node: None,
            objects: false,
            is_alive: false,
            listed_at: now,
            heard_at: None,
            heartbeat: state.heartbeat(),
            version: 0,
            paced: None,
            direct_at: None,
            probed_at: None,
        }
    }

    /// Checks whether the process runs a version that does not follow the [`Pace`].
    pub(super) fn is_older(&self) -> bool {
        self.node.is_some() && self.paced.is_none()
    }

    fn read(&mut self, id: &ChitchatId, state: &NodeState) {
        self.version = state.max_version();
        self.objects = state.get(OBJECTION).is_some();
        self.paced = state.get(PACED).map(str::to_owned);
        // chitchat sends keys one after another.
        let is_complete = ["role", "phase", "peer"]
            .iter()
            .all(|key| state.contains_key(key));
        self.node = is_complete.then(|| node_of(id, state));
    }
}

/// Checks whether a key other than the [`MEASUREMENTS`] has changed since `version`.
pub(super) fn has_news(state: &NodeState, version: u64) -> bool {
    let mut keys = state.key_values_including_deleted();
    keys.any(|(key, value)| value.version > version && !MEASUREMENTS.contains(&key))
}

/// Builds a node's description from its chitchat state.
fn node_of(id: &ChitchatId, state: &NodeState) -> Result<NodeInfo, String> {
    let name = id.node_id.parse::<NodeId>().map_err(|e| e.to_string())?;
    let address = id.gossip_advertise_addr.to_string();
    let node = NodeInfo::from_keys(name, address, |key| state.get(key));
    Ok(NodeInfo {
        generation: id.generation_id,
        ..node.map_err(|e| e.to_string())?
    })
}
