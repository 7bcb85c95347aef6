//! The receipts of a single purge. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use membership::node::NodeId;
use purge::{Position, Record};
use runtime::label;
use site::PURGE_LIMIT_DEFAULT;
use tokio::time::Instant;
use wire::{PurgeReceipt, PurgeState, PurgeStatus, PurgeWait};

use super::{
    CompletedPurge, LATE_AFTER, UNREACHABLE_AFTER, WAIT_MAX,
    edges::{Edge, Edges},
};

/// Minimum time that edges serve from cache after their last contact with a control plane, however short the site's
/// `purge_limit` is.
const LIMIT_MIN: Duration = Duration::from_secs(2);
/// Margin added to `purge_limit` for responses in flight.
const IN_FLIGHT_MARGIN: Duration = Duration::from_secs(1);

/// A purge with its receipts.
#[derive(Debug)]
pub(super) struct TrackedPurge {
    pub(super) record: Record,
    /// The sequence number an edge must have applied for the purge to be in effect: that of the purge itself, or of the
    /// purge that superseded it.
    pub(super) required_seq: u64,
    /// Time of each edge's acknowledgement, in milliseconds after the purge was accepted; `None` while pending.
    pub(super) edges: BTreeMap<NodeId, Option<u64>>,
    /// Edges that were silent when the purge was accepted and have not returned. Requests do not wait for them, but the
    /// status lists them.
    pub(super) silent: BTreeSet<NodeId>,
    /// When this control plane learned of the purge.
    since: Instant,
    /// Time after which an edge that missed the purge checks with the origin before responding.
    limit: Duration,
    /// Whether the site sets a `purge_limit`, which also applies to a majority of the edges.
    is_strict: bool,
    /// Whether the list of edges may be incomplete: it was empty when the purge was accepted, or discovery has been in
    /// progress since. If so, the purge also waits for edges that appear later.
    accepts_new_edges: bool,
    /// Whether the purge has been reported as complete.
    is_reported: bool,
}

label! {
    /// The reason a purge is incomplete.
    pub(super) enum IncompleteReason {
        /// Some live edges may not have been discovered yet.
        Discovering = "this control plane is still discovering the edges",
        /// No edge is known.
        NoEdge = "this control plane knows of no edge now",
        /// An edge may still serve purged objects. Its receipt gives the reason.
        Edges = "some edges have not acknowledged it",
    }
}

/// Returns the reason, if any, why no purge can be complete right now, regardless of acknowledgements.
pub(super) fn global_incomplete_reason(edges: &Edges, now: Instant) -> Option<IncompleteReason> {
    if edges.discovery().settles_at(now).is_some() {
        return Some(IncompleteReason::Discovering);
    }
    edges.is_empty().then_some(IncompleteReason::NoEdge)
}

impl TrackedPurge {
    /// Starts tracking a purge, which edges may already have applied. `limit` is the site's `purge_limit`.
    pub(super) fn new(
        record: Record,
        limit: Option<Duration>,
        edges: &Edges,
        now: Instant,
        now_ms: u64,
    ) -> Self {
        let ms = now_ms.saturating_sub(record.taken_at);
        let is_applied = |edge: &Edge| edge.applied.includes(record.at).then_some(ms);
        let counting = edges.counted();
        let receipts = counting.map(|(id, edge)| (id.clone(), is_applied(edge)));
        let receipts: BTreeMap<_, _> = receipts.collect();
        let is_strict = limit.is_some();
        let limit = limit.unwrap_or(PURGE_LIMIT_DEFAULT.0);
        let limit = limit.max(LIMIT_MIN).saturating_add(IN_FLIGHT_MARGIN);
        Self {
            required_seq: record.at.seq,
            accepts_new_edges: receipts.is_empty() || edges.discovery().settles_at(now).is_some(),
            edges: receipts,
            silent: edges.silent(limit, now).cloned().collect(),
            since: now,
            limit,
            is_strict,
            is_reported: false,
            record,
        }
    }

    /// Returns the log position an edge must reach for the purge to be in effect.
    pub(super) fn required_position(&self) -> Position {
        Position {
            log: self.record.at.log,
            seq: self.required_seq,
        }
    }

    /// Handles an edge that has just started to serve. This purge waits for it if it was silent or unknown when the
    /// purge was accepted.
    pub(super) fn add_edge(&mut self, id: &NodeId, applied: Position, now_ms: u64) {
        if self.silent.remove(id) || self.accepts_new_edges {
            let is_applied = applied.includes(self.required_position());
            let ms = now_ms.saturating_sub(self.record.taken_at);
            let receipt = self.edges.entry(id.clone()).or_insert(None);
            if is_applied {
                receipt.get_or_insert(ms);
            }
        }
    }

    /// Makes the purge wait for newly discovered edges again, because this process stalled and may have missed joins.
    pub(super) fn reopen_edges(&mut self) {
        self.accepts_new_edges |= !self.is_reported;
    }

    /// Adds edges that went silent before the purge was accepted but were only discovered now.
    pub(super) fn add_silent(&mut self, edges: &Edges, now: Instant) {
        if self.accepts_new_edges {
            let silent = edges.silent(self.limit, now);
            let missing = silent.filter(|id| !self.edges.contains_key(*id));
            self.silent.extend(missing.cloned());
        }
    }

    /// Stops adding edges to the purge once edge discovery is done: any edge that appears later started after the
    /// purge.
    pub(super) fn close_edges(&mut self) {
        self.accepts_new_edges &= self.edges.is_empty();
    }

    /// Returns the completion event the first time the purge is found complete.
    pub(super) fn complete(&mut self, edges: &Edges, now: Instant) -> Option<CompletedPurge> {
        if self.is_reported || self.incomplete_reason(edges, now).is_some() {
            return None;
        }
        self.is_reported = true;
        self.close_edges();
        Some(CompletedPurge {
            seq: self.record.at.seq,
            elapsed_ms: self.slowest(),
        })
    }

    pub(super) fn acknowledge(&mut self, id: &NodeId, now_ms: u64) {
        let ms = now_ms.saturating_sub(self.record.taken_at);
        let receipt = self.edges.entry(id.clone()).or_insert(None);
        receipt.get_or_insert(ms);
        self.silent.remove(id);
    }

    /// Checks whether the status may still change, for example because a departed edge returns.
    pub(super) fn is_open(&self) -> bool {
        !self.is_reported || self.edges.values().any(Option::is_none) || !self.silent.is_empty()
    }

    /// Checks whether a live edge has not acknowledged the purge.
    pub(super) fn is_awaited(&self, edges: &Edges) -> bool {
        let mut receipts = self.edges.iter();
        receipts.any(|(id, ms)| ms.is_none() && edges.get(id).is_some())
    }

    /// Checks whether no edge can serve the purged objects any more: the purge has completed, or enough time has passed
    /// that an edge that missed it goes to the origin.
    fn is_over(&self, now: Instant) -> bool {
        self.is_reported || now.duration_since(self.since) >= self.limit
    }

    /// Returns how much longer a silent edge may serve the purged objects.
    fn may_serve_for(&self, id: &NodeId, edges: &Edges, now: Instant) -> Option<Duration> {
        let of_purge = self.limit.checked_sub(now.duration_since(self.since))?;
        let of_edge = edges.may_serve_for(id, self.limit, now)?;
        Some(of_purge.min(of_edge)).filter(|left| !left.is_zero())
    }

    /// Checks whether an edge may serve the purged objects without a time limit, as part of a silent majority.
    fn may_keep_serving(&self, id: &NodeId, edges: &Edges, now: Instant) -> bool {
        !self.is_strict && edges.is_silent(id) && edges.has_silent_majority(now)
    }

    /// Returns the reason the purge is incomplete, if it is.
    pub(super) fn incomplete_reason(
        &self,
        edges: &Edges,
        now: Instant,
    ) -> Option<IncompleteReason> {
        if self.accepts_new_edges && edges.discovery().settles_at(now).is_some() {
            return Some(IncompleteReason::Discovering);
        }
        if edges.is_empty() || self.edges.is_empty() {
            return Some(IncompleteReason::NoEdge);
        }
        let missing = self.edges.iter().filter(|(_, ms)| ms.is_none());
        let mut missing = missing.map(|(id, _)| id).chain(&self.silent);
        let is_incomplete = self.is_awaited(edges)
            || missing.any(|id| {
                self.may_keep_serving(id, edges, now)
                    || self.may_serve_for(id, edges, now).is_some()
            })
            || (!edges.duplicate_ids().is_empty() && !self.is_over(now));
        is_incomplete.then_some(IncompleteReason::Edges)
    }

    fn slowest(&self) -> u64 {
        self.edges.values().flatten().copied().max().unwrap_or(0)
    }

    /// Returns when a waiting request must check again, or `None` if there is nothing left to wait for.
    pub(super) fn waits_until(
        &self,
        wait: PurgeWait,
        edges: &Edges,
        now: Instant,
    ) -> Option<Instant> {
        let all = self.edges.len();
        let enough = match wait {
            PurgeWait::All => all,
            PurgeWait::Quorum => all / 2 + 1,
            PurgeWait::None => return None,
        };
        // Until discovery is done, more edges may appear that must acknowledge the purge.
        let settled_at = edges.discovery().settles_at(now);
        let settled_at = settled_at.filter(|_| self.accepts_new_edges);
        // A duplicate ID is soon resolved: either both nodes confirm it, or gossip drops a moved node's old process.
        let is_unclear = wait == PurgeWait::All
            && !self.is_over(now)
            && edges.duplicate_ids().values().any(|one| !one.is_certain);
        let settled_at = settled_at.max(is_unclear.then_some(now + WAIT_MAX));
        if self.edges.values().flatten().count() >= enough.min(all) {
            return settled_at;
        }
        let missing = self.edges.iter().filter(|(_, ms)| ms.is_none());
        let alive = missing.filter_map(|(id, _)| edges.get(id));
        // For each edge, compute until when a purge request waits for its acknowledgement.
        let until = alive.map(|edge| match &edge.failing {
            None => now + WAIT_MAX,
            Some((since, _)) => *since + UNREACHABLE_AFTER,
        });
        until.max().filter(|until| *until > now).max(settled_at)
    }

    pub(super) fn status(&self, edges: &Edges, now: Instant, now_ms: u64) -> PurgeStatus {
        let age_ms = now_ms.saturating_sub(self.record.taken_at);
        let is_late = u128::from(age_ms) >= LATE_AFTER.as_millis();
        let silent = self.silent.iter().map(|id| (id, &None));
        let mut all_edges: BTreeMap<_, _> = silent.chain(&self.edges).collect();
        if !self.is_over(now) {
            for id in edges.duplicate_ids().keys() {
                all_edges.entry(id).or_insert(&None);
            }
        }
        let nodes = all_edges.into_iter().map(|(id, ms)| {
            let (state, reason) = self.state(id, *ms, edges, now, is_late);
            PurgeReceipt {
                node: id.clone(),
                state,
                ms: ms.filter(|_| state == PurgeState::Acknowledged),
                reason,
            }
        });
        let doubt = self.incomplete_reason(edges, now);
        PurgeStatus {
            complete: doubt.is_none(),
            reason: doubt
                .filter(|doubt| *doubt != IncompleteReason::Edges)
                .map(|doubt| doubt.to_string()),
            elapsed_ms: self.slowest(),
            nodes: nodes.collect(),
            ..status_of(&self.record)
        }
    }

    /// Returns the state of the purge on one edge, and the reason if the edge has not acknowledged it.
    fn state(
        &self,
        id: &NodeId,
        ms: Option<u64>,
        edges: &Edges,
        now: Instant,
        is_late: bool,
    ) -> (PurgeState, Option<String>) {
        if let Some(same) = edges.duplicate_ids().get(id).filter(|_| !self.is_over(now)) {
            if !same.is_certain {
                let reason = "has moved, or another node has the same ID".to_owned();
                return (PurgeState::Pending, Some(reason));
            }
            let count = same.addresses.len();
            let reason = format!("this ID is used by {count} nodes: give each its own node.id");
            return (PurgeState::Unreachable, Some(reason));
        }
        let failing = edges.get(id).map(|edge| &edge.failing);
        match (ms, failing) {
            (Some(_), _) => (PurgeState::Acknowledged, None),
            (None, Some(Some((_, reason)))) => (PurgeState::Unreachable, Some(reason.clone())),
            (None, Some(None)) if is_late => {
                (PurgeState::Late, Some("has not responded yet".to_owned()))
            }
            (None, Some(None)) => (PurgeState::Pending, None),
            (None, None) if self.may_keep_serving(id, edges, now) => {
                let reason = "stopped responding with most other edges, which may keep serving \
                              together; if it is gone for good, run `control-plane nodes forget`";
                (PurgeState::Unreachable, Some(reason.to_owned()))
            }
            (None, None) => {
                let reason = match self.may_serve_for(id, edges, now) {
                    Some(left) => {
                        let seconds = left.as_millis().div_ceil(1_000);
                        format!("stopped responding; may serve old objects for {seconds} s")
                    }
                    None => {
                        "stopped responding; it gets the purge before it is ready again".to_owned()
                    }
                };
                (PurgeState::Unreachable, Some(reason))
            }
        }
    }
}

/// Returns the status of a purge without any receipts.
pub(super) fn status_of(record: &Record) -> PurgeStatus {
    PurgeStatus {
        seq: record.at.seq,
        log: record.at.log,
        site: record.purge.site.clone(),
        scopes: record.purge.scopes.clone(),
        soft: record.purge.soft,
        taken_at: record.taken_at,
        by: record.by.clone(),
        complete: false,
        reason: None,
        elapsed_ms: 0,
        nodes: Vec::new(),
    }
}
