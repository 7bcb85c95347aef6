//! An immutable snapshot of the live nodes, published through a `watch`.
//!
//! **Invariant:** requests read the latest view and never wait for gossip.

use std::{collections::BTreeMap, sync::Arc};

use crypto::identity::PublicKey;

use crate::node::{NodeId, NodeInfo, Role};

/// The live nodes, including this one.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    members: BTreeMap<NodeId, Arc<NodeInfo>>,
    duplicate_ids: Vec<DuplicateId>,
    claims: Vec<Claim>,
    has_older: bool,
}

/// Several live nodes that share an ID. A view contains only one of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DuplicateId {
    /// The shared ID.
    pub id: NodeId,
    /// Their gossip addresses, starting with that of the node in the view.
    pub addresses: Vec<String>,
    /// Whether an edge is among them.
    pub has_edge: bool,
    /// Whether several are definitely running. If not, one may be the old process of a node that has moved.
    pub is_certain: bool,
}

/// A live process that has the ID of a node in the view, but a different key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The claimed ID.
    pub node: NodeId,
    /// The process's key.
    pub key: PublicKey,
    /// Whether the process may be that node's successor, restarted after losing its data directory.
    pub may_succeed: bool,
}

impl ClusterView {
    /// Creates a view of these nodes.
    pub fn new(members: impl IntoIterator<Item = NodeInfo>) -> Self {
        let members = members.into_iter();
        Self::of(members.map(|n| (n.id.clone(), Arc::new(n))).collect())
    }

    pub(super) fn of(members: BTreeMap<NodeId, Arc<NodeInfo>>) -> Self {
        Self {
            has_older: members.values().any(|node| node.key.is_none()),
            members,
            duplicate_ids: Vec::new(),
            claims: Vec::new(),
        }
    }

    /// Returns the view with these duplicate IDs.
    #[must_use]
    pub fn with_duplicate_ids(self, duplicate_ids: Vec<DuplicateId>) -> Self {
        Self {
            duplicate_ids,
            ..self
        }
    }

    /// Returns the view with these claims.
    #[must_use]
    pub fn with_claims(self, claims: Vec<Claim>) -> Self {
        Self { claims, ..self }
    }

    /// Returns the live processes that have the ID of a node in the view, but a different key.
    pub fn claims(&self) -> &[Claim] {
        &self.claims
    }

    /// Returns the IDs that several live nodes share.
    pub fn duplicate_ids(&self) -> &[DuplicateId] {
        &self.duplicate_ids
    }

    /// Returns the node with this name, if it is alive.
    pub fn node(&self, id: &NodeId) -> Option<&Arc<NodeInfo>> {
        self.members.get(id)
    }

    /// Returns all nodes, sorted by name.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<NodeInfo>> {
        self.members.values()
    }

    /// Returns every edge except `me`, in any phase.
    pub fn peers_of<'a>(&'a self, me: &'a NodeId) -> impl Iterator<Item = &'a Arc<NodeInfo>> {
        self.nodes()
            .filter(move |n| n.role == Role::Edge && n.id != *me)
    }

    /// Returns every edge that accepts new requests.
    pub fn serving_edges(&self) -> impl Iterator<Item = &Arc<NodeInfo>> {
        self.nodes().filter(|n| n.is_serving_edge())
    }

    /// Checks whether any live node lacks support for links.
    pub fn has_older(&self) -> bool {
        self.has_older
    }

    /// Returns the number of live nodes.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns the factor for the intervals of periodic work that goes through all nodes: 1 in a small cluster.
    pub fn slowdown(&self) -> u32 {
        super::pace::slowdown(self.len())
    }

    /// Checks whether there are no live nodes, which happens only before the first gossip round.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
}
