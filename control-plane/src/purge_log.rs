//! The purge log: records persisted in the store and copied to memory by [`mirror`], in order. [`fanout`] sends them
//! to edges; [`receipts`] tracks the acknowledgements.
//!
//! A purge is one item under `purges/`, and the revision of its commit is its sequence number. Sequence numbers
//! increase no matter which control plane accepts the purge, but they have gaps. A control plane learns of records,
//! including its own, only by watching the store, so all control planes see the same records in the same order.
//!
//! The log ID is stored under a separate key. A control plane that finds no ID creates one, so a lost store appears as
//! a new log. If the store was restored to an earlier state, some node has applied records that the store lacks. The
//! log then also gets a new ID, and all nodes apply the whole log again. Pages name the furthest position in the lost log,
//! so that an edge that had not reached it purges its whole cache.

mod completeness;
pub(crate) mod fanout;
pub(crate) mod known_edges;
mod mirror;
pub(crate) mod receipts;
mod retained;

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, Mutex, MutexGuard},
};

use membership::node::NodeId;
use object::key::Key;
use purge::{Position, Purge, Record};
use runtime::{
    clock::{Clock, millis},
    process::memory,
    sync::locked,
};
use tokio::sync::{mpsc, watch};
use wire::{PURGE_PAGE_BYTES_MAX, PURGE_PAGE_MAX, PurgePage};

use self::{
    completeness::{Completeness, LAST_KEY},
    retained::{RetainedLog, StoredPurge},
};
use crate::store::{
    Change, CommitOutcome, Condition, Item, Store, StoreError, VALUE_BYTES_MAX, json,
};

/// Key prefix of all items of the log.
const KEY_PREFIX: &str = "purges/";
/// Key of the log ID, which is stored in decimal.
const LOG_KEY: &str = "purges/log";
/// Key prefix of the records.
const RECORD_PREFIX: &str = "purges/records/";
/// Time allowed for a purge to reach the edges and for gossip to show that they have applied it.
const PROPAGATION_MS: u64 = 10_000;
/// Maximum number of records queued for receipt tracking. The log blocks when the queue is full.
const UPDATES_MAX: usize = 256;

/// The purge log. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PurgeLog(Arc<Inner>);

struct Inner {
    store: Store,
    clock: Clock,
    retained: Mutex<RetainedLog>,
    /// Position of the last record. Its log ID is 0 until the store has been read.
    head: watch::Sender<Position>,
    /// The highest purge log position that any node has reported, and that node.
    farthest_reported: watch::Sender<Option<(NodeId, Position)>>,
    /// The highest position that any node has reported in an earlier log.
    lost: watch::Sender<Option<Position>>,
    completeness: Completeness,
    scopes_max: usize,
}

/// A log update, sent to receipt tracking.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LogUpdate {
    /// A new record.
    Record {
        record: Box<Record>,
        /// Sequence numbers of the records that are now fully superseded.
        superseded: Vec<u64>,
    },
    /// The log has a new ID.
    Log(u64),
}

/// An error from appending a purge to the log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AppendError {
    #[error("{0} bytes, more than {VALUE_BYTES_MAX}: split it into several purges")]
    TooLarge(usize),
    /// The store failed or rejected the record.
    #[error("{}{}", .0, retry_hint(.0))]
    Store(#[from] StoreError),
}

/// Returns the hint for an error after which the purge may or may not be in the log.
fn retry_hint(error: &StoreError) -> &'static str {
    match error {
        StoreError::Failed(_) => {
            "; the purge may still have been stored: retry, purging twice does no harm"
        }
        StoreError::Refused(_) => "",
    }
}

impl PurgeLog {
    /// Creates a handle to the log in `store`. It is empty until [`PurgeLog::run`] has loaded it.
    pub(crate) fn new(store: Store, clock: Clock) -> Self {
        Self(Arc::new(Inner {
            store,
            completeness: Completeness::new(clock.clone()),
            clock,
            retained: Mutex::new(RetainedLog::new(0)),
            head: watch::Sender::new(Position::default()),
            farthest_reported: watch::Sender::new(None),
            lost: watch::Sender::new(None),
            scopes_max: retained::scopes_max(memory::total_bytes()),
        }))
    }

    /// Subscribes to the position of the last record. Its log ID is 0 until the store has been read.
    pub(crate) fn head(&self) -> watch::Receiver<Position> {
        self.0.head.subscribe()
    }

    /// Returns the position of the last record, as the next page would report it.
    pub(crate) fn end(&self) -> Position {
        self.retained().head()
    }

    /// Returns the milliseconds since this copy of the log was last known to be complete. Returns `None` if it is
    /// always complete because no other process writes to the store.
    pub(crate) fn age_ms(&self) -> Option<u64> {
        let is_shared = self.0.store.is_shared();
        is_shared.then(|| match self.0.completeness.age() {
            Some(age) => millis(age),
            None => u64::MAX,
        })
    }

    /// Returns the number of scopes (URLs, prefixes, tags or whole sites) in the purge log.
    pub(crate) fn scopes(&self) -> usize {
        self.retained().scopes()
    }

    /// Appends a purge to the log and returns its position. On success the purge is durable. After a store error, the
    /// purge may still be in the log.
    pub(crate) async fn append(&self, purge: Purge, by: String) -> Result<Position, AppendError> {
        self.append_once(purge, by, None).await
    }

    /// Appends a purge at most once per idempotency key (`name`), even if other control planes receive the same purge.
    pub(crate) async fn append_once(
        &self,
        purge: Purge,
        by: String,
        name: Option<Key>,
    ) -> Result<Position, AppendError> {
        let taken_at = self.0.clock.unix_ms();
        let stored = StoredPurge {
            seq: None,
            purge,
            taken_at,
            by,
        };
        let value = json(&stored);
        if value.len() > VALUE_BYTES_MAX {
            return Err(AppendError::TooLarge(value.len()));
        }
        let key = match name {
            Some(name) => format!("{RECORD_PREFIX}{name}"),
            None => format!(
                "{RECORD_PREFIX}{taken_at:012x}-{:016x}",
                RandomState::new().hash_one(&value)
            ),
        };
        let commit = || {
            let changes = self.with_marker(Change::put(key.clone(), value.clone()));
            self.0
                .store
                .commit(vec![Condition::absent(key.clone())], changes)
        };
        // A commit can succeed although its response is lost; the retry then finds the key. The key also exists if
        // another control plane has appended the purge first.
        let committed = match commit().await {
            Err(StoreError::Failed(_)) => commit().await?,
            other => other?,
        };
        let seq = match committed {
            CommitOutcome::At(revision) => revision,
            CommitOutcome::Conflict => {
                let item = self.0.store.get(&key).await?;
                let seq = item.and_then(|item| seq_of(&item, &stored));
                seq.ok_or_else(|| StoreError::Failed("the purge record no longer exists".into()))?
            }
        };
        let log = self.0.head.borrow().log;
        Ok(Position { log, seq })
    }

    /// Returns the record with sequence number `seq`, if it is retained.
    pub(crate) fn record(&self, seq: u64) -> Option<Record> {
        self.retained().record(seq)
    }

    /// Returns a page of the records after `after`. Starts from the beginning if `log` is not the current log ID.
    pub(crate) fn page(&self, log: Option<u64>, after: u64, limit: usize) -> PurgePage {
        // Read the age first, so that the page is at least as fresh as the age claims.
        let age_ms = self.age_ms();
        let retained = self.retained();
        let head = retained.head();
        let is_another = log.is_some_and(|log| log != head.log);
        let after = if is_another { 0 } else { after };
        let limit = limit.clamp(1, PURGE_PAGE_MAX);
        let (records, through) = retained.page(after, limit, PURGE_PAGE_BYTES_MAX);
        PurgePage {
            log: head.log,
            head: head.seq,
            through: through.min(head.seq),
            records,
            age_ms,
            now_ms: Some(self.0.clock.unix_ms()),
            lost: self.0.lost.borrow().filter(|lost| lost.log < head.log),
            ..PurgePage::default()
        }
    }

    /// Returns the last `count` records in log order, at most [`PURGE_PAGE_MAX`].
    pub(crate) fn last(&self, count: usize) -> PurgePage {
        let count = count.clamp(1, PURGE_PAGE_MAX);
        let after = self.retained().before_last(count);
        self.page(None, after, count)
    }

    /// Returns how many purges a node at position `applied` is missing, and when the oldest of them was accepted.
    /// Purges younger than [`PROPAGATION_MS`] are not counted.
    pub(crate) fn missing(&self, applied: Position) -> (usize, Option<u64>) {
        let until_ms = self.0.clock.unix_ms().saturating_sub(PROPAGATION_MS);
        let retained = self.retained();
        let after = if applied.log == retained.log() {
            applied.seq
        } else {
            0
        };
        retained.missing(after, until_ms, PURGE_PAGE_MAX)
    }

    /// Records that `node` has applied the log up to `position`. Implausible positions are ignored.
    pub(crate) fn report_position(&self, node: &NodeId, position: Position) {
        if (1..self.0.head.borrow().log).contains(&position.log) {
            self.record_lost(position);
        }
        let now_ms = self.0.clock.unix_ms();
        self.0.farthest_reported.send_if_modified(|farthest| {
            let known = farthest.as_ref().map(|(_, known)| *known);
            let is_farther = position > known.unwrap_or_default() && position.is_plausible(now_ms);
            if is_farther {
                *farthest = Some((node.clone(), position));
            }
            is_farther
        });
    }

    /// Records that a node has reached `position` in a log that the store has lost.
    fn record_lost(&self, position: Position) {
        self.0.lost.send_if_modified(|lost| {
            let is_farther = Some(position) > *lost;
            *lost = Some(position).max(*lost);
            is_farther
        });
    }

    /// Watches the store and deletes superseded records from it, until the future is dropped. Sends new records to
    /// `updates`, except those from the initial load.
    pub(crate) async fn run(self, updates: mpsc::Sender<LogUpdate>) {
        let completeness = async {
            if self.0.store.is_shared() {
                self.0.completeness.run(&self.0.store).await;
            }
        };
        tokio::join!(mirror::run(self.clone(), updates), completeness);
    }

    /// Returns `change` plus, on a shared store, the marker that shows other control planes that the log has changed.
    fn with_marker(&self, change: Change) -> Vec<Change> {
        let mark = self.0.store.is_shared().then(|| Change::put(LAST_KEY, ""));
        std::iter::once(change).chain(mark).collect()
    }

    fn retained(&self) -> MutexGuard<'_, RetainedLog> {
        locked(&self.0.retained)
    }
}

runtime::debug_by_name!(PurgeLog);

/// Returns the sequence number of the record in `item` if it matches `purge`. The record may have been rewritten.
fn seq_of(item: &Item, purge: &StoredPurge) -> Option<u64> {
    let known: StoredPurge = serde_json::from_slice(&item.value).ok()?;
    let is_same = (&known.by, &known.purge.site) == (&purge.by, &purge.purge.site);
    is_same.then(|| known.seq.unwrap_or(item.revision))
}

/// Creates the channel for log updates.
pub(crate) fn update_channel() -> (mpsc::Sender<LogUpdate>, mpsc::Receiver<LogUpdate>) {
    mpsc::channel(UPDATES_MAX)
}

#[cfg(test)]
mod tests {
    use purge::Scope;
    use tokio::task::JoinSet;

    use super::*;

    fn purge(tags: &[&str]) -> Purge {
        let tag = |tag: &&str| Scope::Tag((*tag).to_owned());
        Purge {
            site: "www".into(),
            scopes: tags.iter().map(tag).collect(),
            soft: false,
        }
    }

    /// Starts a purge log that watches `store`.
    async fn start_log(
        store: &Store,
        tasks: &mut JoinSet<()>,
    ) -> (PurgeLog, mpsc::Receiver<LogUpdate>) {
        let log = PurgeLog::new(store.clone(), Clock::system());
        let (sender, updates) = update_channel();
        tasks.spawn(log.clone().run(sender));
        log.head().wait_for(|head| head.log != 0).await.unwrap();
        (log, updates)
    }

    async fn next_record(updates: &mut mpsc::Receiver<LogUpdate>) -> (u64, Vec<u64>) {
        match updates.recv().await.unwrap() {
            LogUpdate::Record { record, superseded } => (record.at.seq, superseded),
            LogUpdate::Log(log) => panic!("log {log}"),
        }
    }

    fn numbers(log: &PurgeLog) -> Vec<u64> {
        let page = log.page(None, 0, 100);
        page.records.iter().map(|record| record.at.seq).collect()
    }

    #[tokio::test]
    async fn all_control_planes_see_one_order_and_superseded_records_leave_the_store() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let mut tasks = JoinSet::new();
        let (one, mut first) = start_log(&store, &mut tasks).await;
        let (other, mut second) = start_log(&store, &mut tasks).await;
        assert_eq!(one.head().borrow().log, other.head().borrow().log);
        let mut taken = Vec::new();
        for (log, tags) in [
            (&one, &["a", "b"][..]),
            (&other, &["c"]),
            (&one, &["a", "b"]),
        ] {
            let at = log.append(purge(tags), "me".into()).await.unwrap();
            taken.push(at.seq);
        }
        for updates in [&mut first, &mut second] {
            assert_eq!(next_record(updates).await, (taken[0], vec![]));
            assert_eq!(next_record(updates).await, (taken[1], vec![]));
            assert_eq!(next_record(updates).await, (taken[2], vec![taken[0]]));
        }
        // After cleanup, both logs and the store hold only the records still in effect. A third control plane sees the
        // same records.
        for log in [&one, &other] {
            let mut head = log.head();
            head.wait_for(|head| head.seq == taken[2]).await.unwrap();
            while numbers(log) != taken[1..] {
                tokio::task::yield_now().await;
            }
        }
        loop {
            let page = store.list(RECORD_PREFIX, 10, None).await.unwrap();
            if page.items.len() == 2 {
                break;
            }
            tokio::task::yield_now().await;
        }
        let (third, _) = start_log(&store, &mut tasks).await;
        assert_eq!(numbers(&third), taken[1..]);
        let large = vec!["x"; VALUE_BYTES_MAX];
        let refused = one.append(purge(&large), "me".into()).await;
        assert!(matches!(refused, Err(AppendError::TooLarge(_))));
    }

    /// An edge resends a purge to a second control plane while the first is stalled. The first processes it later.
    #[tokio::test]
    async fn a_purge_submitted_to_two_control_planes_is_logged_once() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let mut tasks = JoinSet::new();
        let (one, _first) = start_log(&store, &mut tasks).await;
        let (other, _second) = start_log(&store, &mut tasks).await;
        let append = async |log: &PurgeLog, by: &str, name| {
            let taken = log.append_once(purge(&["a"]), by.to_owned(), Some(Key(name)));
            taken.await.map(|at| at.seq)
        };
        let seq = append(&other, "edge-1", 7).await.unwrap();
        assert_eq!(append(&one, "edge-1", 7).await.unwrap(), seq);
        // The same content with a new idempotency key is a new purge, and another node cannot reuse a key.
        assert!(append(&one, "edge-1", 8).await.unwrap() > seq);
        assert!(append(&one, "edge-2", 8).await.is_err());
    }

    #[tokio::test]
    async fn the_log_gets_a_new_id_only_when_nodes_are_ahead_of_the_store() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let mut tasks = JoinSet::new();
        let (log, mut updates) = start_log(&store, &mut tasks).await;
        let at = log.append(purge(&["a"]), "me".into()).await.unwrap();
        assert_eq!(next_record(&mut updates).await.0, at.seq);
        let mut head = log.head();
        head.wait_for(|head| *head == at).await.unwrap();
        // A node reports a position beyond the in-memory log, but the store has reached it, so no purge was lost.
        store
            .commit(vec![], vec![Change::put("sites/x", "")])
            .await
            .unwrap();
        let beside = Position {
            seq: at.seq + 1,
            ..at
        };
        let node: NodeId = "edge-1".parse().unwrap();
        log.report_position(&node, beside);
        let next = log.append(purge(&["b"]), "me".into()).await.unwrap();
        assert_eq!(next_record(&mut updates).await.0, next.seq);
        head.wait_for(|head| *head == next).await.unwrap();
        for beyond in [
            Position {
                seq: next.seq + 1_000,
                ..next
            },
            Position {
                log: next.log + 1_000_000_000,
                seq: 1,
            },
        ] {
            log.report_position(&node, beyond);
            let now = *head.wait_for(|head| head.log > beyond.log).await.unwrap();
            assert_eq!(now.seq, next.seq, "the new log keeps the records");
            assert_eq!(updates.recv().await, Some(LogUpdate::Log(now.log)));
            assert_eq!(numbers(&log), [at.seq, next.seq]);
        }
        // A reported position with the maximum log ID is ignored, because no new log ID could be higher.
        let before = *head.borrow();
        let last = Position {
            log: u64::MAX,
            seq: 1,
        };
        log.report_position(&node, last);
        log.append(purge(&["c"]), "me".into()).await.unwrap();
        head.changed().await.unwrap();
        assert_eq!(head.borrow().log, before.log);
    }
}
