//! The edges that purges must account for: those in gossip, those that have joined but are not in gossip yet, and
//! silent edges, which stopped responding but may still be serving. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use membership::{
    NODES_MAX,
    node::{NodeId, Phase},
    view::DuplicateId,
};
use purge::{Position, is_majority};
use runtime::clock::Moment;
use site::PURGE_LIMIT_DEFAULT;
use tokio::time::Instant;
use wire::Join;

use super::{discovery::Discovery, gossip::Gossip, newcomers::Newcomers};

/// How long a silent edge stays listed even if it can no longer serve, unless the store lists it.
const LISTED_FOR: Duration = Duration::from_secs(600);
/// How long a silent edge is remembered, even for sites with a longer `purge_limit`.
const SILENT_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// The purge state of a live edge.
#[derive(Debug, Default)]
pub(super) struct Edge {
    pub(super) applied: Position,
    /// When pushes to the edge started failing, and why.
    pub(super) failing: Option<(Instant, String)>,
    /// Whether purges wait for the edge. A starting edge counts once it has joined. Before that it has to apply the
    /// whole log and serves nothing from its cache.
    pub(super) is_counted: bool,
}

#[derive(Debug)]
pub(super) struct Edges {
    live: BTreeMap<NodeId, Edge>,
    /// Edges that stopped responding and have not returned, with the time they went silent.
    silent: BTreeMap<NodeId, Instant>,
    /// Edges that the store lists.
    known: BTreeSet<NodeId>,
    /// When the silent edges were last known to be a majority.
    silent_majority_at: Option<Instant>,
    duplicate_ids: BTreeMap<NodeId, DuplicateId>,
    newcomers: Newcomers,
    discovery: Discovery,
}

impl Edges {
    pub(super) fn new(discovery: Discovery) -> Self {
        Self {
            live: BTreeMap::new(),
            silent: BTreeMap::new(),
            known: BTreeSet::new(),
            silent_majority_at: None,
            duplicate_ids: BTreeMap::new(),
            newcomers: Newcomers::default(),
            discovery,
        }
    }

    /// Updates the edges from gossip. Returns the edges that purges wait for from now on.
    pub(super) fn update_from_gossip(&mut self, gossip: Gossip, now: Instant) -> Vec<NodeId> {
        self.record_silent_majority(now);
        for (id, last_contact) in self.newcomers.prune(&gossip.live, now) {
            self.silent.entry(id).or_insert(last_contact);
        }
        self.duplicate_ids = gossip.duplicate_ids;
        let live = gossip.live.into_iter();
        let mut live: BTreeMap<_, _> = live.map(|(id, shown)| (id, Some(shown))).collect();
        for (id, join) in self.newcomers.all() {
            let shown = live.insert(id.clone(), None).flatten();
            let shown = shown.filter(|shown| shown.phase != Phase::Draining);
            if let Some(other) = shown.filter(|shown| shown.peer != join.peer) {
                let of_both = || DuplicateId {
                    id: id.clone(),
                    addresses: vec![other.peer, join.peer.clone()],
                    has_edge: true,
                    is_certain: false,
                };
                self.duplicate_ids.entry(id.clone()).or_insert_with(of_both);
            }
        }
        if self.live.is_empty() && !live.is_empty() {
            self.discovery.first_edge_seen(now);
        }
        let mut before = std::mem::take(&mut self.live);
        let mut newly_counted = Vec::new();
        for (id, shown) in live {
            let mut edge = before.remove(&id).unwrap_or_default();
            let counts = shown.is_none_or(|shown| shown.phase != Phase::Starting);
            if counts && !edge.is_counted {
                newly_counted.push(id.clone());
            }
            edge.is_counted = counts;
            self.live.insert(id, edge);
        }
        // An edge that is no longer known has shut down cleanly, or was forgotten.
        for id in self.known.difference(&gossip.known) {
            self.silent.remove(id);
        }
        self.known = gossip.known;
        for id in gossip.silent.into_iter().chain(self.known.iter().cloned()) {
            if self.silent.len() < NODES_MAX {
                self.silent.entry(id).or_insert(now);
            }
        }
        self.silent.retain(|id, since| {
            let is_remembered =
                self.known.contains(id) || now.duration_since(*since) < SILENT_RETENTION;
            is_remembered && !self.live.contains_key(id) && !gossip.dismissed.contains(id)
        });
        newly_counted
    }

    /// Registers an edge that is about to serve from its cache. Returns true if purges did not wait for it before.
    pub(super) fn join(&mut self, id: &NodeId, join: Join, now: Instant) -> bool {
        if self.live.is_empty() {
            self.discovery.first_edge_seen(now);
        }
        self.record_silent_majority(now);
        self.silent.remove(id);
        let edge = self.live.entry(id.clone()).or_default();
        let begins = !edge.is_counted;
        *edge = Edge {
            applied: join.applied,
            failing: None,
            is_counted: true,
        };
        self.newcomers.add(id.clone(), join, now);
        begins
    }

    /// Returns the edges that have joined but are not in gossip yet.
    pub(super) fn newcomers(&self) -> Vec<(NodeId, Join)> {
        let all = self.newcomers.all();
        all.map(|(id, join)| (id.clone(), join.clone())).collect()
    }

    /// Records a direct request from an edge, which shows that it may be serving. Returns whether purges wait for it.
    pub(super) fn record_contact(&mut self, id: &NodeId, now: Instant) -> bool {
        self.newcomers.record_contact(id, now);
        if let Some(since) = self.silent.get_mut(id) {
            *since = now;
        }
        self.get(id).is_some_and(|edge| edge.is_counted)
    }

    pub(super) fn get(&self, id: &NodeId) -> Option<&Edge> {
        self.live.get(id)
    }

    pub(super) fn get_mut(&mut self, id: &NodeId) -> Option<&mut Edge> {
        self.live.get_mut(id)
    }

    /// Checks whether there are no live edges.
    pub(super) fn is_empty(&self) -> bool {
        self.live.is_empty()
    }

    /// Returns the edges that purges wait for.
    pub(super) fn counted(&self) -> impl Iterator<Item = (&NodeId, &Edge)> {
        self.live.iter().filter(|(_, edge)| edge.is_counted)
    }

    /// Returns the number of edges that purges account for, live or silent.
    pub(super) fn count(&self) -> usize {
        self.counted().count() + self.silent.len()
    }

    /// Checks whether silent edges may be serving from their caches however long they have been silent: they are a
    /// majority, or were one so recently that they may not have noticed its end.
    pub(super) fn has_silent_majority(&self, now: Instant) -> bool {
        let is_recent = |at| now.duration_since(at) < PURGE_LIMIT_DEFAULT.0;
        is_majority(self.silent.len(), self.count())
            || self.silent_majority_at.is_some_and(is_recent)
    }

    fn record_silent_majority(&mut self, now: Instant) {
        if is_majority(self.silent.len(), self.count()) {
            self.silent_majority_at = Some(now);
        }
    }

    /// Checks whether this edge is silent.
    pub(super) fn is_silent(&self, id: &NodeId) -> bool {
        self.silent.contains_key(id)
    }

    /// Returns the silent edges to list in the status of a purge. `limit` is the site's `purge_limit`.
    pub(super) fn silent(&self, limit: Duration, now: Instant) -> impl Iterator<Item = &NodeId> {
        let listed = if self.has_silent_majority(now) {
            Duration::MAX
        } else {
            LISTED_FOR.max(limit)
        };
        let silent = self.silent.iter();
        let silent = silent.filter(move |(id, since)| {
            self.known.contains(*id) || now.duration_since(**since) < listed
        });
        silent.map(|(id, _)| id)
    }

    /// Returns how much longer a silent edge may serve from its cache. `limit` is the site's `purge_limit`.
    pub(super) fn may_serve_for(
        &self,
        id: &NodeId,
        limit: Duration,
        now: Instant,
    ) -> Option<Duration> {
        let since = self.silent.get(id)?;
        let left = limit.checked_sub(now.duration_since(*since))?;
        (!left.is_zero()).then_some(left)
    }

    /// Returns the IDs used by several nodes. One acknowledgement does not cover all nodes with such an ID.
    pub(super) fn duplicate_ids(&self) -> &BTreeMap<NodeId, DuplicateId> {
        &self.duplicate_ids
    }

    /// Returns the state of edge discovery: whether all live edges are known, or when they will be.
    pub(super) fn discovery(&self) -> &Discovery {
        &self.discovery
    }

    /// Records a heartbeat of this process. Returns true if the process was stalled.
    pub(super) fn heartbeat(&mut self, now: Moment) -> bool {
        self.discovery.heartbeat(now)
    }
}
