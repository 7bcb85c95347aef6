//! Journal entries for edges that join or leave the cluster, derived from gossip.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use membership::node::NodeId;
use runtime::clock::Clock;
use tokio::{sync::watch, time::Instant};
use wire::Trust;

use super::{Entry, Journal};
use crate::nodes::topology::Topology;

/// Period after startup in which edges that appear are assumed to have been there already, and get no entry.
const STARTUP_GRACE: Duration = Duration::from_secs(10);

/// The live edges.
type LiveEdges = BTreeMap<NodeId, LiveEdge>;

/// A live edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LiveEdge {
    /// Start time of the edge's process.
    generation: u64,
    /// Whether the edge has announced its shutdown.
    is_leaving: bool,
}

impl Journal {
    /// Records edges joining and leaving, until gossip stops. An edge that `trust` lists as untrusted is not recorded
    /// as leaving, because its revocation has its own entry.
    pub(crate) async fn watch_edges(
        self,
        mut topology: watch::Receiver<Arc<Topology>>,
        trust: watch::Receiver<Arc<Trust>>,
        clock: Clock,
    ) {
        let settled = Instant::now() + STARTUP_GRACE;
        let mut before = LiveEdges::new();
        loop {
            let mut now = live_edges(&topology.borrow_and_update());
            for id in trust.borrow().untrusted() {
                now.extend(before.get(id).map(|seen| (id.clone(), *seen)));
            }
            if Instant::now() >= settled {
                self.add_local(entries(&before, &now, clock.unix_ms()));
            }
            before = now;
            if topology.changed().await.is_err() {
                return;
            }
        }
    }
}

fn live_edges(topology: &Topology) -> LiveEdges {
    let seen = topology.live_edges().map(|node| {
        let seen = LiveEdge {
            generation: node.generation,
            is_leaving: node.is_leaving(),
        };
        (node.id.clone(), seen)
    });
    seen.collect()
}

/// Returns an entry for each edge that joined, left or restarted between `before` and `now`.
fn entries(before: &LiveEdges, now: &LiveEdges, at: u64) -> Vec<Entry> {
    let entry = |id: &NodeId, what| Entry::new(at, id.as_str(), "edge", what, "");
    let gone = before.iter().filter(|(id, _)| !now.contains_key(*id));
    let gone = gone.map(|(id, seen)| {
        if seen.is_leaving {
            entry(id, "left the cluster")
        } else {
            entry(id, "stopped responding")
        }
    });
    let joined = now.iter().filter_map(|(id, seen)| match before.get(id) {
        None => Some(entry(id, "joined the cluster")),
        Some(known) if known.generation != seen.generation => Some(entry(id, "restarted")),
        Some(_) => None,
    });
    gone.chain(joined).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_join_or_departure_is_recorded_once() {
        let with = |all: &[(&str, u64, bool)]| -> LiveEdges {
            let seen = all.iter().map(|(id, generation, is_leaving)| {
                let seen = LiveEdge {
                    generation: *generation,
                    is_leaving: *is_leaving,
                };
                (id.parse().unwrap(), seen)
            });
            seen.collect()
        };
        let before = with(&[("a", 1, false), ("b", 1, true), ("c", 1, false)]);
        assert_eq!(entries(&before, &before, 7), []);
        let now = with(&[("c", 2, false), ("d", 3, false)]);
        let reported = entries(&before, &now, 7);
        let reported: Vec<_> = reported.iter().map(|one| (&*one.by, &*one.what)).collect();
        let expected = [
            ("a", "stopped responding"),
            ("b", "left the cluster"),
            ("c", "restarted"),
            ("d", "joined the cluster"),
        ];
        assert_eq!(reported, expected);
    }
}
