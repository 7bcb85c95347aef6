//! The other processes that gossip knows: their descriptions, whether they are alive, and which to contact. No I/O.

use std::{
    collections::{BTreeMap, btree_map},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use chitchat::{ChitchatId, Heartbeat, NodeState};
use rand::{Rng, RngExt as _, seq::IteratorRandom as _};
use tokio::time::Instant;

use super::{
    duplicates::OBJECTION,
    node::{NodeId, NodeInfo, Role},
    pace::{EXCHANGES_MAX, Pace, slowdown},
};

/// The gossip key with which a process states that it follows the [`Pace`]. Earlier versions lack it.
pub(super) const PACED: &str = "paced";
/// The value of [`PACED`] with which a name server requests direct heartbeats.
pub(super) const WATCHING: &str = "watch";
/// Interval between direct heartbeats.
pub(super) const DIRECT_INTERVAL: Duration = Duration::from_millis(600);
/// Time without a direct heartbeat after which its sender is dead.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(2_700);
/// A round that starts later than this shows a machine that is too overloaded to handle direct heartbeats.
const DIRECT_LATENESS_MAX: Duration = Duration::from_millis(50);
/// The keys whose changes are not news: they spread with the next exchanges, at any pace. Only 0.4.0 and earlier send `at`.
const MEASUREMENTS: [&str; 3] = ["rtt", "at", "load"];
/// The key that is no news in a large cluster either, where it changes on some edge all the time.
const DIGEST: &str = "digest";

/// The processes that gossip knows, sorted by name and generation.
#[derive(Debug, Default)]
pub(super) struct Members {
    all: BTreeMap<ChitchatId, Member>,
    /// Whether a description or the set of live processes has changed since this was last reset.
    pub has_changed: bool,
    /// Whether a process has died or been excluded since this was last reset.
    pub has_lost: bool,
    /// Whether there is a change to pass on since this was last reset.
    pub has_news: bool,
}

/// One process of another node.
#[derive(Debug)]
pub(super) struct Member {
    /// The process's description, or why it is unreadable; `None` until its keys have arrived.
    pub node: Option<Result<Arc<NodeInfo>, String>>,
    /// Whether the process reports that a younger one uses its node ID.
    pub objects: bool,
    pub is_alive: bool,
    pub is_edge: bool,
    /// When gossip first listed the process.
    pub listed_at: Instant,
    /// When the heartbeat last increased. The first value proves nothing: other nodes also list dead processes.
    pub heard_at: Option<Instant>,
    heartbeat: Heartbeat,
    /// The version of the newest key in `node`.
    version: u64,
    /// Whether the process runs a version that does not follow the [`Pace`].
    pub is_older: bool,
    /// Whether the process requests direct heartbeats.
    is_watching: bool,
    /// The time since `heard_at`, and since the last direct heartbeat. Both are counted in this node's rounds, so that
    /// a node that is too slow to receive heartbeats does not blame their senders.
    silence: Duration,
    direct_silence: Option<Duration>,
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
        let others = || states.iter().filter(|(id, _)| *id != me);
        if !self.all.keys().eq(others().map(|(id, _)| id)) {
            self.all.retain(|id, _| states.contains_key(id));
            for (id, state) in others() {
                let member = self.all.entry(id.clone());
                member.or_insert_with(|| Member::new(state.heartbeat(), now));
            }
        }
        for (member, (id, state)) in self.all.values_mut().zip(others()) {
            if state.heartbeat() > member.heartbeat {
                member.heartbeat = state.heartbeat();
                member.heard_at = Some(now);
                member.silence = Duration::ZERO;
            }
            if state.max_version() != member.version {
                // In a large cluster, measurements wait for the next review.
                self.has_changed |=
                    slowdown(states.len()) == 1 || changes(state, member.version).next().is_some();
                self.has_news |= has_news(state, member.version, states.len());
                member.read(id, state);
            }
        }
    }

    /// Records a direct heartbeat.
    pub(super) fn record_direct(&mut self, id: &ChitchatId) {
        if let Some(member) = self.all.get_mut(id) {
            member.direct_silence = Some(Duration::ZERO);
        }
    }

    /// Forgets the direct heartbeats, because none are expected any more.
    pub(super) fn forget_direct(&mut self) {
        let all = self.all.values_mut();
        all.for_each(|one| one.direct_silence = None);
    }

    /// Decides which processes are alive, once in each `round`, which has started with this `lateness`. `margin` is
    /// added to the timeouts.
    pub(super) fn judge(
        &mut self,
        pace: &Pace,
        margin: Duration,
        round: Duration,
        lateness: Duration,
    ) {
        let timeout = pace.timeout + margin;
        // If most direct heartbeats are late, the fault is here.
        let alive = self.all.values().filter(|one| one.is_alive);
        let (late, on_time): (Vec<_>, Vec<_>) = (alive.filter_map(|one| one.direct_silence))
            .partition(|silence| *silence > 2 * DIRECT_INTERVAL);
        let direct_round = if late.len() > on_time.len().max(1) || lateness > DIRECT_LATENESS_MAX {
            Duration::ZERO
        } else {
            round
        };
        for member in self.all.values_mut() {
            // A smaller cluster has a shorter timeout, and a larger one must not revive the dead.
            member.heard_at.take_if(|_| member.silence > timeout);
            // Gossip still carries a dead node's last heartbeats for a while. If they go on for longer, the node runs.
            let missing = DIRECT_TIMEOUT + margin..2 * timeout;
            let is_missing = (member.direct_silence).is_some_and(|time| missing.contains(&time));
            let is_alive = member.heard_at.is_some() && !is_missing;
            let was_alive = std::mem::replace(&mut member.is_alive, is_alive);
            self.has_changed |= is_alive != was_alive;
            self.has_lost |= was_alive && !is_alive;
            self.has_news |= is_alive && !was_alive;
            member.silence += round;
            member.direct_silence = member.direct_silence.map(|time| time + direct_round);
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
        let live = addresses(true).count();
        let dead = addresses(false).count();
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
        let all = self.all.iter();
        let watching = all.filter(|(_, one)| one.is_alive && one.is_watching);
        watching.map(|(id, _)| id.gossip_advertise_addr)
    }

    /// Returns all processes, alive or not.
    pub(super) fn iter(&self) -> btree_map::Iter<'_, ChitchatId, Member> {
        self.all.iter()
    }
}

impl Member {
    fn new(heartbeat: Heartbeat, now: Instant) -> Self {
        Self {
            node: None,
            objects: false,
            is_alive: false,
            is_edge: false,
            listed_at: now,
            heard_at: None,
            heartbeat,
            version: 0,
            is_older: false,
            is_watching: false,
            silence: Duration::ZERO,
            direct_silence: None,
            probed_at: None,
        }
    }

    fn read(&mut self, id: &ChitchatId, state: &NodeState) {
        self.version = state.max_version();
        self.objects = state.get(OBJECTION).is_some();
        self.is_watching = state.get(PACED) == Some(WATCHING);
        // chitchat sends keys one after another.
        let is_complete = ["role", "phase", "peer"]
            .iter()
            .all(|key| state.contains_key(key));
        self.is_older = is_complete && !state.contains_key(PACED);
        self.node = is_complete.then(|| node_of(id, state).map(Arc::new));
        self.is_edge = matches!(&self.node, Some(Ok(node)) if node.role == Role::Edge);
    }
}

/// Returns the keys that have changed since `version`, except the [`MEASUREMENTS`].
fn changes(state: &NodeState, version: u64) -> impl Iterator<Item = &str> {
    let keys = state.key_values_including_deleted();
    let changed = keys.filter_map(move |(key, value)| (value.version > version).then_some(key));
    changed.filter(|key| !MEASUREMENTS.contains(key))
}

/// Checks whether a change since `version` is worth faster gossip in a cluster of `nodes`.
pub(super) fn has_news(state: &NodeState, version: u64, nodes: usize) -> bool {
    changes(state, version).any(|key| key != DIGEST || slowdown(nodes) == 1)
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

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(300);

    /// Returns the number of rounds after which the first of ten processes counts as dead, in a cluster of 200. All
    /// were just heard, and the first `silent` send no further direct heartbeat.
    fn rounds_until_dead(is_watching: bool, silent: usize, lateness_ms: u64) -> usize {
        let mut members = Members::default();
        let now = Instant::now();
        let id = |number| ChitchatId::new("edge", number, SocketAddr::from(([192, 0, 2, 1], 7946)));
        let ids: Vec<_> = (0..10).map(id).collect();
        for id in &ids {
            let mut member = Member::new(Heartbeat::default(), now);
            member.heard_at = Some(now);
            members.all.insert(id.clone(), member);
        }
        let is_lost = |round| {
            let senders = ids.iter().skip(if round == 0 { 0 } else { silent });
            senders
                .filter(|_| is_watching)
                .for_each(|id| members.record_direct(id));
            members.judge(
                &Pace::of(200, ROUND),
                Duration::ZERO,
                ROUND,
                Duration::from_millis(lateness_ms),
            );
            members.has_lost
        };
        (0..1_000).position(is_lost).unwrap()
    }

    #[test]
    fn a_digest_is_news_only_in_a_small_cluster() {
        for (key, expected) in [
            ("load", [false, false]),
            ("digest", [true, false]),
            ("phase", [true, true]),
        ] {
            let mut state = NodeState::for_test();
            state.set(key, "1");
            let found = [3, 200].map(|nodes| has_news(&state, 0, nodes));
            assert_eq!(found, expected, "{key}");
        }
    }

    #[test]
    fn silence_is_counted_in_the_rounds_of_this_node() {
        assert_eq!(rounds_until_dead(false, 0, 0), 64);
    }

    #[test]
    fn an_overloaded_name_server_relies_on_gossip() {
        assert_eq!([20, 100].map(|ms| rounds_until_dead(true, 1, ms)), [9, 64]);
    }

    #[test]
    fn missing_direct_heartbeats_count_unless_most_are_missing() {
        assert_eq!(
            [1, 5, 6].map(|silent| rounds_until_dead(true, silent, 0)),
            [9, 9, 64]
        );
    }
}
