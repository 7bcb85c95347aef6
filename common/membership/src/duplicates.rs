//! Detects duplicate node IDs, which are a mistake unless one process is the predecessor of a restarted node. No I/O.
//!
//! For a few seconds after a restart, both processes of a node count as alive. Only a running process can object to a
//! younger one with its ID. Gossip carries the objection, so all nodes confirm the conflict within a few rounds.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use tokio::time::Instant;

use crate::{node::NodeId, view::DuplicateId};

/// The gossip key with which a process reports that a younger process uses its node ID.
pub(super) const OBJECTION: &str = "twin";

/// A live process that is not shutting down, as seen in gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Process {
    /// The process's start time.
    pub(super) generation: u64,
    pub(super) address: SocketAddr,
    pub(super) is_edge: bool,
    /// Whether the process reports in gossip that a younger process uses its node ID.
    pub(super) objects: bool,
}

impl Process {
    /// Checks whether this process must report an ID conflict with one of `others`. It is still gossiping, so a younger
    /// process is not its successor, even one with the same address from a copied configuration. If two started in the
    /// same millisecond, one of them reports the conflict.
    pub(super) fn must_object(&self, others: &[Self]) -> bool {
        let start = |one: &Self| (one.generation, one.address);
        others.iter().any(|other| start(other) > start(self))
    }
}

/// The IDs that several processes share.
#[derive(Debug, Default)]
pub(super) struct DuplicateTracker {
    /// How long two processes may share a node ID, as after a restart, if neither reports a conflict.
    pub(super) restart_time: Duration,
    since: BTreeMap<NodeId, Instant>,
    /// The IDs already logged.
    logged: BTreeSet<NodeId>,
}

impl DuplicateTracker {
    /// Returns the IDs that several live `processes` share, ignoring ordinary restarts.
    pub(super) fn review(
        &mut self,
        mut processes: BTreeMap<NodeId, Vec<Process>>,
        now: Instant,
    ) -> Vec<DuplicateId> {
        processes.retain(|_, all| all.len() > 1);
        self.since.retain(|id, _| processes.contains_key(id));
        let found = processes.into_iter().filter_map(|(id, all)| {
            let since = *self.since.entry(id.clone()).or_insert(now);
            let is_certain = all.iter().any(|one| one.objects) || now - since > self.restart_time;
            let are_apart = all.iter().any(|one| one.address != all[0].address);
            (is_certain || are_apart).then(|| DuplicateId {
                id,
                addresses: all.iter().map(|one| one.address.to_string()).collect(),
                has_edge: all.iter().any(|one| one.is_edge),
                is_certain,
            })
        });
        found.collect()
    }

    /// Returns the confirmed duplicates that have not been logged yet.
    pub(super) fn unlogged<'a>(&mut self, found: &'a [DuplicateId]) -> Vec<&'a DuplicateId> {
        let certain: Vec<_> = found.iter().filter(|one| one.is_certain).collect();
        self.logged
            .retain(|id| certain.iter().any(|one| one.id == *id));
        let news = certain.into_iter();
        news.filter(|one| self.logged.insert(one.id.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESTART: Duration = Duration::from_secs(24);

    fn process(generation: u64, address: &str, objects: bool) -> Process {
        Process {
            generation,
            address: address.parse().unwrap(),
            is_edge: true,
            objects,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_duplicate_id_is_distinguished_from_a_restart() {
        let here = "10.0.0.1:7946";
        let there = "10.0.0.2:7946";
        for (what, processes, at_once, in_the_end) in [
            ("alone", vec![process(1, here, false)], None, None),
            (
                "restarted at the same address",
                vec![process(1, here, false), process(2, here, false)],
                None,
                Some(true),
            ),
            (
                "moved after a crash, or a duplicate that the first has not seen yet",
                vec![process(1, here, false), process(2, there, false)],
                Some(false),
                Some(true),
            ),
            (
                "a duplicate, reported by the first process",
                vec![process(1, here, true), process(2, there, false)],
                Some(true),
                Some(true),
            ),
        ] {
            let mut tracker = DuplicateTracker {
                restart_time: RESTART,
                ..DuplicateTracker::default()
            };
            let id: NodeId = "a".parse().unwrap();
            let mut review = |now| {
                let processes = BTreeMap::from([(id.clone(), processes.clone())]);
                let found = tracker.review(processes, now);
                let news = tracker.unlogged(&found).len();
                (found.first().map(|one| one.is_certain), news)
            };
            let begun = Instant::now();
            let is_new = usize::from(at_once == Some(true));
            assert_eq!(review(begun), (at_once, is_new), "{what}");
            assert_eq!(review(begun + RESTART), (at_once, 0), "{what}");
            let later = begun + RESTART + Duration::from_secs(1);
            let is_new = usize::from(in_the_end == Some(true)) - is_new;
            assert_eq!(review(later), (in_the_end, is_new), "{what}");
            assert_eq!(review(later), (in_the_end, 0), "{what}: reported once");
        }
    }

    #[test]
    fn only_the_older_of_two_processes_with_one_id_reports_the_conflict() {
        let here = "10.0.0.1:7946";
        let there = "10.0.0.2:7946";
        let me = process(5, here, false);
        for (generation, address, objects) in [
            (6, there, true),
            (4, there, false),
            (6, here, true),
            (4, here, false),
            (5, there, true),
            (5, "10.0.0.0:7946", false),
        ] {
            let other = process(generation, address, false);
            assert_eq!(me.must_object(&[other]), objects, "{other:?}");
        }
        assert!(!me.must_object(&[]));
    }
}
