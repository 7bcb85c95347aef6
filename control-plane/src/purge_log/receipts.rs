//! Purge receipts: which edges have acknowledged each purge. Receipts are kept for the last [`TRACKED_MAX`] purges; for
//! older purges only each edge's position in the log is known.
//!
//! A purge is complete when no edge serves the purged objects any more. Live edges acknowledge it. An edge that stopped
//! responding may only be partitioned, and may serve from its cache for the site's `purge_limit`, or without
//! limit if most edges are silent. The purge is incomplete until then, but purge requests do not wait for that.

mod discovery;
mod edges;
mod gossip;
mod newcomers;
#[cfg(test)]
mod tests;
mod tracked;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use membership::node::NodeId;
use purge::{Position, Record};
use runtime::{
    clock::{Clock, Moment},
    sync::locked,
};
use site::PURGE_LIMIT_DEFAULT;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout_at},
};
use wire::{Join, PurgeReceipt, PurgeState, PurgeStatus, PurgeWait};

pub(crate) use self::gossip::{Gossip, GossipEdge};
use self::{discovery::Discovery, edges::Edges, tracked::TrackedPurge};

/// Maximum number of purges with receipts. The oldest are dropped first.
pub(crate) const TRACKED_MAX: usize = 1_000;
/// Maximum time a purge request waits for edges.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(10);
/// Time without an acknowledgement after which an edge is reported as late. Slightly less than [`WAIT_MAX`], so that
/// the response to the purge request shows it.
const LATE_AFTER: Duration = Duration::from_secs(9);
/// Purge requests stop waiting for an edge once pushes to it have been failing for this long.
pub(crate) const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);

/// The receipts of all recent purges.
#[derive(Debug)]
pub(crate) struct Receipts {
    clock: Clock,
    state: Mutex<ReceiptState>,
    /// Update counter that wakes waiting requests.
    updates: watch::Sender<u64>,
    /// Notified when an edge has joined.
    joined: Notify,
}

#[derive(Debug)]
struct ReceiptState {
    purges: BTreeMap<u64, TrackedPurge>,
    /// Sequence numbers of the purges that some edge has not acknowledged.
    open: BTreeSet<u64>,
    edges: Edges,
}

/// A purge that has just completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CompletedPurge {
    pub seq: u64,
    /// Time the slowest edge took to acknowledge the purge, in milliseconds.
    pub elapsed_ms: u64,
}

impl ReceiptState {
    /// Records a heartbeat of this process. After a stall, its list of edges may be incomplete.
    fn heartbeat(&mut self, now: Moment) {
        if self.edges.heartbeat(now) {
            self.purges
                .values_mut()
                .for_each(TrackedPurge::reopen_edges);
        }
    }

    /// Makes purges wait for `edges`. An open purge also waits for any of them that was absent when it was accepted.
    fn count_edges(&mut self, edges: &[NodeId], now_ms: u64) {
        for seq in &self.open {
            let Some(tracked) = self.purges.get_mut(seq) else {
                continue;
            };
            for id in edges {
                let applied = self.edges.get(id).map(|edge| edge.applied);
                tracked.add_edge(id, applied.unwrap_or_default(), now_ms);
            }
        }
    }

    /// Returns the newly completed purges. Each purge is returned only once.
    fn completed(&mut self, now: Instant) -> Vec<CompletedPurge> {
        let Self {
            purges,
            open,
            edges,
        } = self;
        let mut complete = Vec::new();
        open.retain(|seq| {
            let Some(tracked) = purges.get_mut(seq) else {
                return false;
            };
            complete.extend(tracked.complete(edges, now));
            tracked.is_open()
        });
        complete
    }
}

impl Receipts {
    /// Creates an empty set of receipts. `clock` must be the purge log's clock. Gossip is assumed to start now, with
    /// one round per `interval`.
    pub(crate) fn new(clock: Clock, interval: Duration) -> Self {
        let discovery = Discovery::new(interval, clock.moment());
        Self::with_discovery(clock, discovery)
    }

    fn with_discovery(clock: Clock, discovery: Discovery) -> Self {
        Self {
            clock,
            state: Mutex::new(ReceiptState {
                purges: BTreeMap::new(),
                open: BTreeSet::new(),
                edges: Edges::new(discovery),
            }),
            updates: watch::Sender::new(0),
            joined: Notify::new(),
        }
    }

    /// Starts tracking `record`, which edges may already have applied. `limit` is the site's `purge_limit`, and
    /// `superseded` are the purges that the record fully supersedes. Returns the purge if it is already complete.
    pub(crate) fn track(
        &self,
        record: Record,
        superseded: &[u64],
        limit: Option<Duration>,
    ) -> Option<CompletedPurge> {
        let now_ms = self.clock.unix_ms();
        let now = Instant::now();
        let mut state = self.state();
        let seq = record.at.seq;
        for old in superseded {
            if let Some(old) = state.purges.get_mut(old) {
                old.required_seq = old.required_seq.max(seq);
            }
        }
        let mut tracked = TrackedPurge::new(record, limit, &state.edges, now, now_ms);
        let complete = tracked.complete(&state.edges, now);
        state.purges.insert(seq, tracked);
        state.open.insert(seq);
        while state.purges.len() > TRACKED_MAX {
            let oldest = state.purges.pop_first();
            if let Some((seq, _)) = oldest {
                state.open.remove(&seq);
            }
        }
        drop(state);
        self.notify();
        complete
    }

    /// Switches to a new log ID, under which every edge applies the whole log again.
    pub(crate) fn set_log(&self, log: u64) {
        for tracked in self.state().purges.values_mut() {
            tracked.record.at.log = log;
        }
    }

    /// Updates the edges from gossip. Returns the edges that have joined but are not in gossip yet.
    pub(crate) fn update_from_gossip(&self, gossip: Gossip) -> Vec<(NodeId, Join)> {
        let now = Instant::now();
        let now_ms = self.clock.unix_ms();
        let mut state = self.state();
        let newly_counted = state.edges.update_from_gossip(gossip, now);
        state.count_edges(&newly_counted, now_ms);
        let ReceiptState { purges, edges, .. } = &mut *state;
        let is_settled = edges.discovery().settles_at(now).is_none();
        for tracked in purges.values_mut() {
            tracked.add_silent(edges, now);
            if is_settled {
                tracked.close_edges();
            }
        }
        let newcomers = state.edges.newcomers();
        drop(state);
        self.notify();
        newcomers
    }

    /// Registers an edge that is about to serve from its cache. Purges wait for it from now on.
    pub(crate) fn join(&self, node: &NodeId, join: Join) {
        let now_ms = self.clock.unix_ms();
        let mut state = self.state();
        if state.edges.join(node, join, Instant::now()) {
            state.count_edges(std::slice::from_ref(node), now_ms);
        }
        drop(state);
        self.notify();
        self.joined.notify_one();
    }

    /// Returns the edges that have joined and keep sending requests, but that gossip does not show as serving.
    pub(crate) fn joined_edges(&self) -> Vec<(NodeId, Join)> {
        self.state().edges.newcomers()
    }

    /// Waits until an edge has joined.
    pub(crate) async fn joined(&self) {
        self.joined.notified().await;
    }

    /// Records a direct request from an edge, which shows that it may be serving. Returns whether purges wait for it.
    pub(crate) fn record_contact(&self, node: &NodeId) -> bool {
        self.state().edges.record_contact(node, Instant::now())
    }

    /// Returns the number of edges that purges account for, live or silent.
    pub(crate) fn edge_count(&self) -> usize {
        self.state().edges.count()
    }

    /// Returns when all live edges will be known after a start or a stall, or `None` if they already are.
    pub(crate) fn settles_at(&self) -> Option<Instant> {
        self.state().edges.discovery().settles_at(Instant::now())
    }

    /// Returns the maximum interval between two calls of [`Receipts::heartbeat`].
    pub(crate) fn heartbeat_interval(&self) -> Duration {
        self.state().edges.discovery().heartbeat_interval()
    }

    /// Records a heartbeat of this process. Returns the newly completed purges, each only once.
    pub(crate) fn heartbeat(&self) -> Vec<CompletedPurge> {
        let now = Instant::now();
        self.state().completed(now)
    }

    /// Records that an edge has acknowledged `pushed` and has applied the log up to `applied`. Returns the newly
    /// completed purges, each only once.
    pub(crate) fn acknowledged(
        &self,
        node: &NodeId,
        pushed: &[u64],
        applied: Position,
    ) -> Vec<CompletedPurge> {
        let now = Instant::now();
        let now_ms = self.clock.unix_ms();
        let mut state = self.state();
        if let Some(edge) = state.edges.get_mut(node) {
            edge.failing = None;
            edge.applied = applied;
        }
        let ReceiptState { purges, open, .. } = &mut *state;
        for seq in open.iter() {
            if let Some(tracked) = purges.get_mut(seq)
                && applied.log == tracked.record.at.log
                && (pushed.contains(seq) || applied.includes(tracked.required_position()))
            {
                tracked.acknowledge(node, now_ms);
            }
        }
        let complete = state.completed(now);
        drop(state);
        self.notify();
        complete
    }

    /// Records a failed push to an edge.
    pub(crate) fn failed(&self, node: &NodeId, reason: String) {
        if let Some(edge) = self.state().edges.get_mut(node) {
            let since = edge.failing.take();
            let since = since.map_or_else(Instant::now, |(since, _)| since);
            edge.failing = Some((since, reason));
        }
        self.notify();
    }

    /// Returns the status of a purge, or `None` if its receipts are not kept.
    pub(crate) fn status(&self, seq: u64) -> Option<PurgeStatus> {
        let state = self.state();
        let tracked = state.purges.get(&seq)?;
        Some(tracked.status(&state.edges, Instant::now(), self.clock.unix_ms()))
    }

    /// Returns a receiver that is notified whenever a receipt changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.updates.subscribe()
    }

    /// Returns the status of the last `count` purges that have receipts, in log order.
    pub(crate) fn last(&self, count: usize) -> Vec<PurgeStatus> {
        let state = self.state();
        let now = Instant::now();
        let now_ms = self.clock.unix_ms();
        let newest = state.purges.values().rev().take(count);
        let mut statuses: Vec<_> = newest
            .map(|tracked| tracked.status(&state.edges, now, now_ms))
            .collect();
        statuses.reverse();
        statuses
    }

    /// Derives the status of a purge that has no receipts from each edge's position in the log.
    pub(crate) fn untracked_status(&self, record: &Record) -> PurgeStatus {
        let now = Instant::now();
        let state = self.state();
        let nodes = state.edges.counted().map(|(id, edge)| PurgeReceipt {
            node: id.clone(),
            state: if edge.applied.includes(record.at) {
                PurgeState::Acknowledged
            } else {
                PurgeState::Late
            },
            ms: None,
            reason: None,
        });
        let nodes: Vec<_> = nodes.collect();
        let is_acknowledged = |node: &PurgeReceipt| node.state == PurgeState::Acknowledged;
        let age_ms = self.clock.unix_ms().saturating_sub(record.taken_at);
        let limit = PURGE_LIMIT_DEFAULT.0;
        let is_over = u128::from(age_ms) >= limit.as_millis();
        let mut silent = state.edges.silent(limit, now).peekable();
        let is_split = silent.peek().is_some() && state.edges.has_silent_majority(now);
        let may_serve = !state.edges.duplicate_ids().is_empty()
            || silent.any(|id| state.edges.may_serve_for(id, limit, now).is_some());
        let reason = tracked::global_incomplete_reason(&state.edges, now);
        let complete = reason.is_none()
            && !nodes.is_empty()
            && nodes.iter().all(is_acknowledged)
            && (is_over || !may_serve)
            && !is_split;
        PurgeStatus {
            complete,
            reason: reason.map(|doubt| doubt.to_string()),
            nodes,
            ..tracked::status_of(record)
        }
    }

    /// Waits until enough edges have acknowledged the purge or have been failing for too long, or until `deadline`.
    pub(crate) async fn wait_for(&self, seq: u64, wait: PurgeWait, deadline: Instant) {
        let mut updates = self.updates.subscribe();
        loop {
            updates.mark_unchanged();
            let Some(next) = self.waits_until(seq, wait) else {
                return;
            };
            let until = next.min(deadline);
            if timeout_at(until, updates.changed()).await.is_err() && until == deadline {
                return;
            }
        }
    }

    /// Returns when a waiting purge request must check the receipts again, or `None` if there is nothing left to wait
    /// for.
    fn waits_until(&self, seq: u64, wait: PurgeWait) -> Option<Instant> {
        let now = Instant::now();
        let state = self.state();
        match state.purges.get(&seq) {
            // Keep waiting: the store watch has not delivered the purge's record yet.
            None => Some(now + WAIT_MAX),
            Some(tracked) => tracked.waits_until(wait, &state.edges, now),
        }
    }

    /// Returns the age of the oldest purge that a live edge has not acknowledged, or zero if there is none.
    pub(crate) fn oldest_open(&self) -> Duration {
        let state = self.state();
        let mut open = state.open.iter().filter_map(|seq| state.purges.get(seq));
        let oldest = open.find(|tracked| tracked.is_awaited(&state.edges));
        oldest.map_or(Duration::ZERO, |tracked| {
            let age_ms = self.clock.unix_ms().saturating_sub(tracked.record.taken_at);
            Duration::from_millis(age_ms)
        })
    }

    /// Counts the receipts of all tracked purges by state.
    pub(crate) fn states(&self) -> [(&'static str, usize); 4] {
        let state = self.state();
        let mut acknowledged = 0;
        let mut pending = 0;
        let mut unreachable = 0;
        let mut departed = 0;
        for tracked in state.purges.values() {
            departed += tracked.silent.len();
            for (id, ms) in &tracked.edges {
                match (ms, state.edges.get(id)) {
                    (Some(_), _) => acknowledged += 1,
                    (None, None) => departed += 1,
                    (None, Some(edge)) if edge.failing.is_some() => unreachable += 1,
                    (None, Some(_)) => pending += 1,
                }
            }
        }
        [
            ("acknowledged", acknowledged),
            ("pending", pending),
            ("unreachable", unreachable),
            ("departed", departed),
        ]
    }

    fn notify(&self) {
        self.updates.send_modify(|count| *count += 1);
    }

    /// Locks the state. Every call also counts as a heartbeat of this process.
    fn state(&self) -> MutexGuard<'_, ReceiptState> {
        let mut state = locked(&self.state);
        state.heartbeat(self.clock.moment());
        state
    }
}

/// Counts the edges that have acknowledged a purge.
pub(crate) fn acknowledged(status: &PurgeStatus) -> usize {
    let is_done = |node: &&PurgeReceipt| node.state == PurgeState::Acknowledged;
    status.nodes.iter().filter(is_done).count()
}

/// Checks whether a status has times. After a restart, a control plane knows which edges have acknowledged a purge,
/// but not when.
pub(crate) fn is_timed(status: &PurgeStatus) -> bool {
    status.elapsed_ms > 0 || status.nodes.iter().any(|node| node.ms.is_some())
}
