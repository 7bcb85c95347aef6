//! The known edges: every edge that has served, until it shuts down cleanly, is revoked or is forgotten. Gossip forgets
//! an absent edge after ten minutes, or when the other nodes restart, but that edge may still be serving.
//!
//! The store holds `edges/NAME` for each. Every control plane adds the edges that it sees.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use membership::{
    NODES_MAX,
    node::{NodeId, Phase},
};
use runtime::clock::Clock;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::sleep};
use tracing::{debug, warn};
use wire::Trust;

use super::receipts::Receipts;
use crate::{
    journal::{Entry, add_to_commit},
    nodes::topology::Topology,
    store::{
        COMMIT_MAX, Change, Store, StoreError, json,
        mirror::{self, Mirror, wait_until},
    },
};

pub(crate) const KEY_PREFIX: &str = "edges/";
/// How long an edge that has shut down is remembered, in case it was meant to restart.
const STOPPED_MS_MAX: u64 = 24 * 3_600_000;
/// Interval between comparisons of the known edges with the live ones.
const RECORD_INTERVAL: Duration = Duration::from_millis(500);

/// An edge in the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KnownEdge {
    /// The start time of the edge's last known process.
    pub generation: u64,
    /// The `host:port` of the edge's peer listener.
    pub peer: String,
    /// Whether an operator has forgotten the edge. The record stays until the edge returns or the list is full, because
    /// other nodes may still gossip about the edge to a control plane that has just started.
    pub is_forgotten: bool,
    /// When the edge shut down cleanly, in Unix milliseconds. It counts as forgotten then, except for the doctor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopped_at: Option<u64>,
}

/// The records, by edge.
pub(crate) type EdgeRecords = BTreeMap<NodeId, KnownEdge>;

/// A handle to the known edges. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct KnownEdges {
    store: Store,
    records: watch::Sender<Arc<EdgeRecords>>,
}

impl KnownEdges {
    /// Loads the known edges from the store.
    pub(crate) async fn open(store: Store) -> Result<Self, StoreError> {
        let records = watch::Sender::default();
        let known = Self { store, records };
        known.load().await?;
        Ok(known)
    }

    /// Returns the current records, including those of forgotten edges.
    pub(crate) fn snapshot(&self) -> Arc<EdgeRecords> {
        self.records.borrow().clone()
    }

    /// Subscribes to the records.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<EdgeRecords>> {
        self.records.subscribe()
    }

    /// Returns the known edges, without those that were forgotten or that `topology` shows as shut down.
    pub(crate) fn current(&self, topology: &Topology) -> EdgeRecords {
        let mut known = EdgeRecords::clone(&self.snapshot());
        for (node, _) in topology
            .nodes()
            .filter(|(node, is_alive)| !is_alive && node.is_leaving())
        {
            if known
                .get(&node.id)
                .is_some_and(|edge| edge.generation <= node.generation)
            {
                known.remove(&node.id);
            }
        }
        known.retain(|_, edge| !edge.is_forgotten);
        known
    }

    /// Checks whether an operator has forgotten this edge.
    pub(crate) fn is_forgotten(&self, id: &NodeId) -> bool {
        self.snapshot()
            .get(id)
            .is_some_and(|edge| edge.is_forgotten && edge.stopped_at.is_none())
    }

    /// Returns the edges that have shut down cleanly, each with the time.
    pub(crate) fn stopped(&self) -> BTreeMap<NodeId, u64> {
        let records = self.snapshot();
        let stopped = records
            .iter()
            .filter_map(|(id, edge)| Some((id.clone(), edge.stopped_at?)));
        stopped.collect()
    }

    /// Forgets an edge until it is seen again, and journals `entry`.
    pub(crate) async fn forget(&self, id: &NodeId, entry: Entry) -> Result<(), StoreError> {
        let record = KnownEdge {
            is_forgotten: true,
            ..KnownEdge::default()
        };
        let mut changes = vec![Change::put(format!("{KEY_PREFIX}{id}"), json(&record))];
        add_to_commit(&mut changes, &[entry]);
        self.store.commit(Vec::new(), changes).await?;
        // The change is committed even if the wait times out.
        wait_until(self.subscribe(), |now| {
            now.get(id)
                .is_none_or(|edge| edge.is_forgotten && edge.stopped_at.is_none())
        })
        .await;
        Ok(())
    }

    /// Watches the store and records the live edges in it, until the future is dropped.
    pub(crate) async fn run(
        self,
        topology: watch::Receiver<Arc<Topology>>,
        trust: watch::Receiver<Arc<Trust>>,
        receipts: Arc<Receipts>,
        clock: Clock,
    ) {
        let recording = async {
            loop {
                sleep(RECORD_INTERVAL).await;
                let nodes = topology.borrow().clone();
                let list = trust.borrow().clone();
                let changes = self.changes(&nodes, &list, &receipts, clock.unix_ms());
                if !changes.is_empty()
                    && let Err(error) = self.store.commit(Vec::new(), changes).await
                {
                    debug!(%error, "cannot store the known edges; will retry");
                }
            }
        };
        tokio::join!(mirror::run(self.store.clone(), self.clone()), recording);
    }

    /// Returns the next changes that bring the store up to date.
    fn changes(
        &self,
        topology: &Topology,
        trust: &Trust,
        receipts: &Receipts,
        now_ms: u64,
    ) -> Vec<Change> {
        let records = self.snapshot();
        let current = self.current(topology);
        let is_revoked = |id: &NodeId| trust.revoked.iter().any(|one| one.node == *id);
        let joined = receipts.joined_edges().into_iter();
        let joined = joined.map(|(id, join)| (id, (join.generation, join.peer)));
        let serving = topology.live_edges().filter(|node| {
            node.phase != Phase::Starting && !node.is_leaving() && !node.peer.is_empty()
        });
        let serving = serving.map(|node| (node.id.clone(), (node.generation, node.peer.clone())));
        let live = serving.chain(joined).filter(|(id, _)| !is_revoked(id));
        let live: BTreeMap<_, _> = live.collect();
        let mut changes = Vec::new();
        let stays_forgotten = |id: &NodeId| {
            let listed = topology.nodes().find(|(node, _)| node.id == *id);
            listed.map_or(records.len() < NODES_MAX, |(_, is_alive)| !is_alive)
        };
        for (id, edge) in records.iter().filter(|(id, _)| !live.contains_key(*id)) {
            let key = format!("{KEY_PREFIX}{id}");
            let is_over = match edge.stopped_at {
                Some(at_ms) => {
                    at_ms.abs_diff(now_ms) > STOPPED_MS_MAX || records.len() >= NODES_MAX
                }
                None => edge.is_forgotten && !stays_forgotten(id),
            };
            if is_over || is_revoked(id) {
                changes.push(Change::delete(key));
            } else if !edge.is_forgotten && !current.contains_key(id) {
                let stopped = KnownEdge {
                    is_forgotten: true,
                    stopped_at: Some(now_ms),
                    ..KnownEdge::default()
                };
                changes.push(Change::put(key, json(&stopped)));
            }
        }
        for (id, (generation, peer)) in live {
            let is_new = |known: &KnownEdge| known.is_forgotten || known.generation != generation;
            if records.get(&id).map_or(records.len() < NODES_MAX, is_new) {
                let record = KnownEdge {
                    generation,
                    peer,
                    ..KnownEdge::default()
                };
                changes.push(Change::put(format!("{KEY_PREFIX}{id}"), json(&record)));
            }
        }
        changes.truncate(COMMIT_MAX);
        changes
    }
}

impl Mirror for KnownEdges {
    const KEY_PREFIX: &str = KEY_PREFIX;
    type State = ();
    type Error = StoreError;

    async fn load(&self) -> Result<((), u64), StoreError> {
        let (items, revision) = self.store.list_all(KEY_PREFIX).await?;
        let records = items.iter().filter_map(|item| {
            let id = item.key.strip_prefix(KEY_PREFIX)?.parse().ok()?;
            Some((id, serde_json::from_slice(&item.value).ok()?))
        });
        self.records.send_replace(Arc::new(records.collect()));
        Ok(((), revision))
    }

    /// Loads all records again. They are small, and change only when an edge starts or stops.
    async fn apply(&self, (): &mut (), _: u64, _: Vec<Change>) -> Result<(), StoreError> {
        self.load().await.map(drop)
    }

    async fn recover(&mut self, error: Option<StoreError>) {
        if let Some(error) = error {
            warn!(%error, "cannot watch the known edges in the store");
        }
        sleep(mirror::RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use membership::{
        node::{NodeInfo, Role},
        view::ClusterView,
    };

    use super::*;
    use crate::nodes::topology::geolocation::Geolocator;

    #[tokio::test]
    async fn an_edge_stays_forgotten_after_a_restart_until_it_returns() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let record = br#"{"is_forgotten": true}"#.to_vec();
        store
            .commit(Vec::new(), vec![Change::put("edges/fra", record)])
            .await
            .unwrap();
        let known = KnownEdges::open(store).await.unwrap();
        let edge = NodeInfo::new("fra".parse().unwrap(), Role::Edge);
        let receipts = Receipts::new(Clock::system(), RECORD_INTERVAL);
        let places = Geolocator::new(Vec::new(), None);
        // Right after a start, gossip has not reported the departed edge yet.
        for (live, departed, changes) in [
            (vec![], vec![], 0),
            (vec![], vec![edge.clone()], 0),
            (vec![edge], vec![], 1),
        ] {
            let topology = Topology::new(&ClusterView::new(live), departed, &places, |_| None);
            assert_eq!(
                known
                    .changes(&topology, &Trust::default(), &receipts, 0)
                    .len(),
                changes
            );
        }
    }
}
