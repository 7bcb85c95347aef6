//! Nodes that recently stopped responding.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use runtime::sync::locked;
use tokio::time::Instant;

use crate::{
    node::{NodeId, NodeInfo},
    view::ClusterView,
};

/// How long a departed node is remembered, here and by chitchat. Dead nodes enlarge every gossip message, so a longer
/// time would cost traffic.
pub(super) const DEPARTED_TIME: Duration = Duration::from_secs(600);
/// Maximum number of departed nodes remembered. The one that left first is dropped first.
const DEPARTED_MAX: usize = 256;

/// Nodes that stopped responding, and when. Clones share the list.
#[derive(Clone, Debug, Default)]
pub(super) struct DepartedNodes(Arc<Mutex<BTreeMap<NodeId, (NodeInfo, Instant)>>>);

impl DepartedNodes {
    /// Records the nodes that are in `before` but not in `now`, and forgets those that returned or expired.
    pub(super) fn note(&self, before: &ClusterView, now: &BTreeMap<NodeId, Arc<NodeInfo>>) {
        let mut gone = locked(&self.0);
        for node in before.nodes().filter(|node| !now.contains_key(&node.id)) {
            gone.insert(node.id.clone(), (NodeInfo::clone(node), Instant::now()));
        }
        gone.retain(|id, (_, since)| !now.contains_key(id) && since.elapsed() < DEPARTED_TIME);
        while gone.len() > DEPARTED_MAX {
            let longest = gone.iter().min_by_key(|(_, (_, since))| *since);
            if let Some(id) = longest.map(|(id, _)| id.clone()) {
                gone.remove(&id);
            }
        }
    }

    /// Lists a node that only other nodes have seen as departed, unless it is listed already or the list is full. Returns
    /// whether it was added.
    pub(super) fn add(&self, node: &NodeInfo) -> bool {
        let mut gone = locked(&self.0);
        let is_new = gone.len() < DEPARTED_MAX && !gone.contains_key(&node.id);
        if is_new {
            gone.insert(node.id.clone(), (node.clone(), Instant::now()));
        }
        is_new
    }

    pub(super) fn list(&self) -> Vec<NodeInfo> {
        let gone = locked(&self.0);
        gone.values()
            .filter(|(_, since)| since.elapsed() < DEPARTED_TIME)
            .map(|(node, _)| node.clone())
            .collect()
    }
}
