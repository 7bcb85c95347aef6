//! Decides which process owns a node name. Any member can gossip under any name with its own key, so a name belongs to
//! the first key seen with it, for as long as a process with that key is alive. No I/O.
//!
//! A restarted node keeps its key. A node that has lost its data directory comes back with a new key, and gets the name
//! once its old process is declared dead. An announcement that the old process is leaving is not enough, because any
//! member can forge one. If the first key returns within ten minutes, it gets the name back.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crypto::identity::PublicKey;
use tokio::time::Instant;

use super::{config::NODES_MAX, departed::DEPARTED_TIME};
use crate::{
    node::{NodeId, NodeInfo},
    view::Claim,
};

/// The period after startup in which a node cannot tell which of two keys came first. Among keys seen in this period,
/// the older process's key counts as the first.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of public keys remembered per node name. A process with a further key gets the name only if no
/// process has one of these.
const KEYS_MAX: usize = 4;
/// Maximum number of node names whose public keys are remembered.
const NAMES_MAX: usize = 4 * NODES_MAX;

/// A live process.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Candidate {
    /// The process's own description.
    pub(super) node: Arc<NodeInfo>,
    /// Whether the process reports in gossip that a younger process uses its node name.
    pub(super) objects: bool,
}

/// The public keys seen in gossip for each node name.
#[derive(Debug)]
pub(super) struct NameOwners {
    /// The end of the startup period. Public keys first seen before this time count as seen at the same time.
    settles_at: Instant,
    /// The public keys by node name, oldest first.
    keys: BTreeMap<NodeId, Vec<KeyRecord>>,
}

/// A public key that a node name has used in gossip.
#[derive(Debug)]
struct KeyRecord {
    key: PublicKey,
    since: Instant,
    /// The start time of the first process with this key.
    first: u64,
    seen_at: Instant,
    /// The start time and address of the last process that owned the name with this key.
    generation: u64,
    gossip: String,
}

impl NameOwners {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            settles_at: now + STARTUP_PERIOD,
            keys: BTreeMap::new(),
        }
    }

    /// Returns the owner of a name among the live processes that use it, and the claims of those with other keys. `all`
    /// is sorted oldest first.
    pub(super) fn owner(
        &mut self,
        mut all: Vec<Candidate>,
        now: Instant,
    ) -> Option<(Arc<NodeInfo>, Vec<Claim>)> {
        let name = &all.first()?.node.id;
        let has_capacity = self.keys.len() < NAMES_MAX || self.keys.contains_key(name);
        let mut untracked = Vec::new();
        let keys = if has_capacity {
            self.keys.entry(name.clone()).or_default()
        } else {
            &mut untracked
        };
        keys.retain(|record| now - record.seen_at < DEPARTED_TIME);
        for one in &mut all {
            record_key(&mut one.node, keys, now, self.settles_at);
        }
        let rank = |one: &Candidate| {
            let position = keys
                .iter()
                .position(|record| Some(record.key) == one.node.key);
            (position.unwrap_or(KEYS_MAX), one.node.is_leaving())
        };
        let best = all.iter().map(rank).min()?;
        let is_best = |one: &Candidate| rank(one) == best;
        // Of two processes with the same key, the younger replaces the older, unless the older reports a conflict.
        let objecting = all.iter().position(|one| one.objects && is_best(one));
        let at = objecting.or_else(|| all.iter().rposition(is_best))?;
        let Candidate { node, objects } = all.remove(at);
        let record = keys.iter_mut().find(|record| Some(record.key) == node.key);
        if let Some(record) = record
            && (record.generation, &record.gossip) != (node.generation, &node.gossip)
        {
            record.generation = node.generation;
            record.gossip = node.gossip.clone();
        }
        let claims = all.into_iter().filter_map(|other| {
            let key = other.node.key.filter(|key| Some(*key) != node.key)?;
            let is_younger = other.node.generation > node.generation;
            Some(Claim {
                node: other.node.id.clone(),
                key,
                may_succeed: is_younger && !objects,
            })
        });
        let claims = claims.collect();
        Some((node, claims))
    }

    /// Forgets names that have not been seen recently.
    pub(super) fn forget(&mut self, now: Instant) {
        self.keys.retain(|_, keys| {
            let mut keys = keys.iter();
            keys.any(|record| now - record.seen_at < DEPARTED_TIME)
        });
    }
}

/// Records a process's key, or restores the recorded one: a process never changes its key, but any member can alter
/// what gossip says about it.
fn record_key(
    node: &mut Arc<NodeInfo>,
    keys: &mut Vec<KeyRecord>,
    now: Instant,
    settles_at: Instant,
) {
    let is_its = |record: &&KeyRecord| {
        (record.generation, &record.gossip) == (node.generation, &node.gossip)
    };
    if let Some(record) = keys.iter().find(is_its)
        && node.key != Some(record.key)
    {
        Arc::make_mut(node).key = Some(record.key);
    }
    let Some(key) = node.key else {
        return;
    };
    if let Some(record) = keys.iter_mut().find(|record| record.key == key) {
        record.seen_at = now;
    } else if keys.len() < KEYS_MAX {
        keys.push(KeyRecord {
            key,
            since: now.max(settles_at),
            first: node.generation,
            seen_at: now,
            generation: node.generation,
            gossip: node.gossip.clone(),
        });
        keys.sort_by_key(|record| (record.since, record.first));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::node::{Phase, Role};
    use crypto::identity::NodeKey;

    /// A process of the node `edge` with key number `key`, started at `generation` and gossiping at `at`.
    #[derive(Clone, Copy, Debug)]
    struct TestProcess {
        key: Option<usize>,
        generation: u64,
        at: &'static str,
        phase: Phase,
        objects: bool,
    }

    const fn seen(key: usize, generation: u64, at: &'static str) -> TestProcess {
        TestProcess {
            key: Some(key),
            generation,
            at,
            phase: Phase::Ready,
            objects: false,
        }
    }

    const fn objecting(one: TestProcess) -> TestProcess {
        TestProcess {
            objects: true,
            ..one
        }
    }

    const fn leaving(one: TestProcess) -> TestProcess {
        TestProcess {
            phase: Phase::Draining,
            ..one
        }
    }

    const fn without_key(one: TestProcess) -> TestProcess {
        TestProcess { key: None, ..one }
    }

    /// A sequence of observations, each with the expected owner of the name (by start time) and the number of possible
    /// successors.
    type Case = (
        &'static str,
        &'static [(Duration, &'static [TestProcess], u64, usize)],
    );

    const SOON: Duration = Duration::from_secs(30);
    const LATE: Duration = Duration::from_secs(900);
    const OWN: TestProcess = seen(0, 5, "a:1");
    const OTHER: TestProcess = seen(1, 7, "b:1");

    const CASES: [Case; 13] = [
        (
            "restarted with its key",
            &[
                (SOON, &[OWN], 5, 0),
                (SOON, &[OWN, seen(0, 9, "a:1")], 9, 0),
                (SOON, &[seen(0, 9, "a:1")], 9, 0),
            ],
        ),
        (
            "stopped cleanly, and restarted with its key",
            &[
                (SOON, &[OWN], 5, 0),
                (SOON, &[objecting(leaving(OWN)), seen(0, 9, "a:1")], 9, 0),
            ],
        ),
        (
            "restarted without its data directory",
            &[
                (SOON, &[OWN], 5, 0),
                // The restarted process counts as a possible successor at once, so its TLS links are accepted.
                (SOON, &[OWN, seen(1, 9, "a:1")], 5, 1),
                (SOON, &[seen(1, 9, "a:1")], 9, 0),
            ],
        ),
        (
            "stopped cleanly, and restarted without its data directory",
            &[
                (SOON, &[OWN], 5, 0),
                (SOON, &[leaving(OWN), seen(1, 9, "a:1")], 5, 1),
                (SOON, &[seen(1, 9, "a:1")], 9, 0),
            ],
        ),
        (
            "an impostor gossips that the owner is leaving",
            &[
                (SOON, &[OWN], 5, 0),
                (SOON, &[objecting(leaving(OWN)), OTHER], 5, 0),
            ],
        ),
        (
            "a younger or older impostor",
            &[
                (SOON, &[OWN], 5, 0),
                (SOON, &[objecting(OWN), OTHER], 5, 0),
                (SOON, &[seen(2, 1, "c:1"), objecting(OWN), OTHER], 5, 0),
            ],
        ),
        (
            "an impostor joins while the owner restarts",
            &[
                (SOON, &[OWN], 5, 0),
                (SOON, &[OTHER], 7, 0),
                (SOON, &[OTHER, seen(0, 9, "a:1")], 9, 0),
            ],
        ),
        (
            "another key has held the name for a long time",
            &[
                (SOON, &[OWN], 5, 0),
                (SOON, &[OTHER], 7, 0),
                (LATE, &[OTHER], 7, 0),
                (SOON, &[objecting(OTHER), seen(0, 9, "a:1")], 7, 0),
            ],
        ),
        (
            "both are seen at the same time",
            &[(Duration::ZERO, &[OWN, OTHER], 5, 1)],
        ),
        (
            "the younger process is seen first",
            &[
                (Duration::ZERO, &[OTHER], 7, 0),
                (Duration::ZERO, &[OWN, OTHER], 5, 1),
            ],
        ),
        (
            "gossip shows another key for the owner",
            &[
                (SOON, &[OWN], 5, 0),
                (SOON, &[seen(1, 5, "a:1"), OTHER], 5, 1),
            ],
        ),
        (
            "upgraded from a version without keys",
            &[
                (SOON, &[without_key(OWN)], 5, 0),
                (SOON, &[without_key(OWN), seen(0, 9, "a:1")], 9, 0),
            ],
        ),
        (
            "an impostor without a key",
            &[
                (SOON, &[OWN], 5, 0),
                (SOON, &[OWN, without_key(OTHER)], 5, 0),
            ],
        ),
    ];

    #[tokio::test(start_paused = true)]
    async fn a_node_name_belongs_to_the_first_key_that_used_it() {
        let keys = [(); 3].map(|()| NodeKey::generate().public());
        let candidate = |one: &TestProcess| Candidate {
            node: Arc::new(NodeInfo {
                key: one.key.map(|number| keys[number]),
                generation: one.generation,
                gossip: one.at.to_owned(),
                phase: one.phase,
                ..NodeInfo::new("edge".parse().unwrap(), Role::Edge)
            }),
            objects: one.objects,
        };
        for (what, steps) in CASES {
            let mut names = NameOwners::new(Instant::now());
            for (after, processes, expected, next) in steps {
                advance(*after).await;
                let all = processes.iter().map(candidate).collect();
                let found = names.owner(all, Instant::now());
                let (owner, claims) = found.unwrap();
                assert_eq!(owner.generation, *expected, "{what}: {processes:?}");
                let succeeding = claims.iter().filter(|claim| claim.may_succeed);
                assert_eq!(succeeding.count(), *next, "{what}: {claims:?}");
                names.forget(Instant::now());
            }
        }
    }
}
