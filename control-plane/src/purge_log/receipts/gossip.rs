//! The edges as gossip shows them: the input for tracking which edges a purge must reach.

use std::collections::{BTreeMap, BTreeSet};

use membership::{
    node::{NodeId, Phase},
    view::DuplicateId,
};

/// A live edge, as gossip shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GossipEdge {
    pub generation: u64,
    pub phase: Phase,
    /// Address of the edge's peer listener.
    pub peer: String,
}

/// All edges, as gossip shows them.
#[derive(Debug, Default)]
pub(crate) struct Gossip {
    pub live: BTreeMap<NodeId, GossipEdge>,
    /// Edges that stopped responding without announcing a shutdown.
    pub silent: Vec<NodeId>,
    /// Edges that the store lists. Those that are not live count as silent, however long they have been absent.
    pub known: BTreeSet<NodeId>,
    /// Edges that were forgotten or revoked. They do not count as silent.
    pub dismissed: BTreeSet<NodeId>,
    /// Node IDs used by several live nodes, at least one of which is an edge.
    pub duplicate_ids: BTreeMap<NodeId, DuplicateId>,
}
