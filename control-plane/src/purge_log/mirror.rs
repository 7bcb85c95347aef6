//! Copies the stored purge log into memory, removes superseded records from the store, and detects a store that was
//! restored to an earlier state.

use std::time::Duration;

use membership::node::NodeId;
use purge::{Position, Record};
use runtime::{clock::Moment, sync::publish};
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use tracing::{error, info, warn};

use super::{
    KEY_PREFIX, LOG_KEY, LogUpdate, PurgeLog, RECORD_PREFIX,
    retained::{Cleanup, RetainedLog, StoredPurge},
};
use crate::store::{
    COMMIT_MAX, Change, CommitOutcome, Condition, Item, PAGE_MAX, StoreError, Watch, WatchEvent,
    json,
    mirror::{self, Mirror},
};

/// Initial retry delay after a store failure; doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// The store key of the furthest position in a lost log. It is outside the log's prefix, which earlier versions read.
const LOST_KEY: &str = "recovery/purges";

/// Keeps `log` up to date until the future is dropped.
pub(super) async fn run(log: PurgeLog, updates: mpsc::Sender<LogUpdate>) {
    let store = log.0.store.clone();
    let head_before = *log.0.head.borrow();
    let task = LogMirror {
        log,
        updates,
        delay: RETRY_MIN,
        head_before,
    };
    mirror::run(store, task).await;
}

/// The task that copies the stored records into a [`PurgeLog`].
struct LogMirror {
    log: PurgeLog,
    updates: mpsc::Sender<LogUpdate>,
    /// The delay before the next reload. It doubles until the log advances.
    delay: Duration,
    /// The position of the last purge record before the log was last reloaded from the store.
    head_before: Position,
}

/// The state of one watch on the log.
struct LogWatch {
    /// When loading the purge log from the store started, and the store revision that was loaded.
    loaded: (Moment, u64),
    farthest_reported: watch::Receiver<Option<(NodeId, Position)>>,
    lost: watch::Receiver<Option<Position>>,
}

impl Mirror for LogMirror {
    const KEY_PREFIX: &str = KEY_PREFIX;
    type State = LogWatch;
    type Error = StoreError;

    async fn load(&self) -> Result<(LogWatch, u64), StoreError> {
        let Self { log, updates, .. } = self;
        let started = log.0.clock.moment();
        let log_id = log.log_id().await?;
        let lost = log.0.store.get(LOST_KEY).await?;
        if let Some(lost) = lost.and_then(|item| serde_json::from_slice(&item.value).ok()) {
            log.record_lost(lost);
        }
        let known = log.0.head.borrow().seq;
        let (retained, from) = log.read(log_id.log).await?;
        // Collect the purge records that were added while the store was not being watched.
        let missed = retained.page(known, usize::MAX, usize::MAX).0;
        let was_read = std::mem::replace(&mut *log.retained(), retained).log() != 0;
        log.publish();
        if was_read {
            // The purge log's ID may also have changed while the store was not being watched.
            let _ = updates.send(LogUpdate::Log(log_id.log)).await;
            for record in missed {
                send_record(updates, record, Vec::new()).await;
            }
        }
        let state = LogWatch {
            loaded: (started, from),
            farthest_reported: log.0.farthest_reported.subscribe(),
            lost: log.0.lost.subscribe(),
        };
        Ok((state, from))
    }

    async fn start(&self, state: &mut LogWatch) -> Result<(), StoreError> {
        let (started, from) = state.loaded;
        self.log.0.completeness.set_watched_revision(Some(from));
        self.log.0.completeness.confirm(started);
        state.farthest_reported.mark_changed();
        let head = *self.log.0.head.borrow();
        info!(
            log = head.log,
            head = head.seq,
            scopes = self.log.scopes(),
            "purge log loaded"
        );
        self.log.compact().await
    }

    /// Between commits, checks for a rollback of the store whenever a node is ahead of the log.
    async fn next(
        &self,
        state: &mut LogWatch,
        watch: &mut Watch,
    ) -> Result<WatchEvent, StoreError> {
        loop {
            tokio::select! {
                event = watch.next() => return Ok(event),
                Ok(()) = state.farthest_reported.changed() => {}
                Ok(()) = state.lost.changed() => {
                    let lost = json(&*state.lost.borrow_and_update());
                    self.log.0.store.put(LOST_KEY, lost).await?;
                }
            }
            let farthest = state.farthest_reported.borrow_and_update().clone();
            let head = *self.log.0.head.borrow();
            if let Some((node, position)) = farthest.filter(|(_, position)| *position > head) {
                self.log.check_rollback(&node, position).await?;
            }
        }
    }

    async fn apply(
        &self,
        _: &mut LogWatch,
        revision: u64,
        changes: Vec<Change>,
    ) -> Result<(), StoreError> {
        for change in changes {
            self.log.apply(revision, change, &self.updates).await;
        }
        self.log.0.completeness.set_watched_revision(Some(revision));
        self.log.compact().await
    }

    async fn recover(&mut self, error: Option<StoreError>) {
        match error {
            Some(error) => warn!(%error, "cannot watch the purge log"),
            None => info!("reloading the purge log"),
        }
        self.log.0.completeness.set_watched_revision(None);
        let head = *self.log.0.head.borrow();
        if std::mem::replace(&mut self.head_before, head) != head {
            self.delay = RETRY_MIN;
        }
        sleep(self.delay).await;
        self.delay = (self.delay * 2).min(RETRY_MAX);
    }
}

impl PurgeLog {
    /// Reads all records of log `log`. Also returns the revision to watch from.
    async fn read(&self, log: u64) -> Result<(RetainedLog, u64), StoreError> {
        let mut retained = RetainedLog::new(log);
        let mut first = None;
        let mut after = 0;
        loop {
            let page = self.0.store.since(RECORD_PREFIX, after, PAGE_MAX).await?;
            let from = *first.get_or_insert(page.revision);
            after = page.items.last().map_or(after, |item| item.revision);
            for item in page.items {
                add_item(&mut retained, item);
            }
            if !page.more {
                return Ok((retained, from));
            }
        }
    }

    async fn apply(&self, revision: u64, change: Change, updates: &mpsc::Sender<LogUpdate>) {
        match change {
            Change::Put { key, value } if key == LOG_KEY => {
                let Some(log) = parse_number(&value) else {
                    return error!("the purge log ID is not a number");
                };
                self.retained().set_log(log);
                self.publish();
                // Ignore a send error: the receipt tracker that reads log updates lives as long as this process.
                let _ = updates.send(LogUpdate::Log(log)).await;
            }
            Change::Put { key, value } => {
                let item = Item {
                    key,
                    value,
                    revision,
                };
                let arrived = {
                    let mut retained = self.retained();
                    let head = retained.head().seq;
                    add_item(&mut retained, item)
                        // Do not report an existing purge record as new when compaction rewrites it.
                        .filter(|(seq, _)| *seq > head)
                        .and_then(|(seq, ended)| Some((retained.record(seq)?, ended)))
                };
                if let Some((record, ended)) = arrived {
                    send_record(updates, record, ended).await;
                }
                self.publish();
            }
            Change::Delete { key } => self.retained().delete(&key),
        }
    }

    /// Returns the log ID, creating one if there is none.
    async fn log_id(&self) -> Result<LogId, StoreError> {
        loop {
            if let Some(item) = self.0.store.get(LOG_KEY).await? {
                let log = parse_number(&item.value).ok_or_else(|| {
                    StoreError::Failed(format!("{LOG_KEY} does not hold a number"))
                })?;
                let revision = item.revision;
                return Ok(LogId { log, revision });
            }
            let log = self.0.clock.unix_ms().max(1);
            let begun = self.with_marker(Change::put(LOG_KEY, log.to_string()));
            self.0
                .store
                .commit(vec![Condition::absent(LOG_KEY)], begun)
                .await?;
            info!(log, "purge log created");
        }
    }

    /// Handles a `node` that is ahead of this control plane's log. Either the watch is lagging, or the store was
    /// restored to an earlier state. In the second case the log gets a new ID.
    async fn check_rollback(&self, node: &NodeId, farthest: Position) -> Result<(), StoreError> {
        let log_id = self.log_id().await?;
        // The last record is never deleted. The store's own revision proves nothing, because other commits raise it too.
        let before = farthest.seq.saturating_sub(1);
        let later = self.0.store.since(RECORD_PREFIX, before, 1).await?;
        let has_record = farthest.seq == 0 || !later.items.is_empty();
        if log_id.log > farthest.log || log_id.log == farthest.log && has_record {
            return Ok(());
        }
        self.record_lost(farthest);
        let log = self.0.clock.unix_ms().max(farthest.log + 1);
        let condition = vec![Condition::at(LOG_KEY, log_id.revision)];
        let begun = self.with_marker(Change::put(LOG_KEY, log.to_string()));
        // Another control plane may write a new log ID first. Either way, the watch delivers the new ID.
        self.0.store.commit(condition, begun).await?;
        warn!(
            log,
            %node,
            ?farthest,
            "nodes have applied purges that are missing from the store; starting a new purge log"
        );
        Ok(())
    }

    /// Deletes superseded records from the store, and rewrites those that are mostly superseded.
    async fn compact(&self) -> Result<(), StoreError> {
        let mut cleanups = self.retained().take_cleanups(self.0.scopes_max);
        let mut is_uncontended = true;
        while is_uncontended && !cleanups.is_empty() {
            let mut deleted = Vec::new();
            for task in std::mem::take(&mut cleanups) {
                match task {
                    Cleanup::Delete { key, .. } => deleted.push(key),
                    Cleanup::Rewrite {
                        key,
                        revision,
                        stored,
                    } => is_uncontended &= self.rewrite(key, revision, stored).await?,
                }
            }
            // A superseded record stays superseded, so it is deleted without conditions.
            for batch in deleted.chunks(COMMIT_MAX) {
                let changes = batch.iter().cloned().map(Change::delete).collect();
                self.0.store.commit(Vec::new(), changes).await?;
                let mut retained = self.retained();
                batch.iter().for_each(|key| retained.delete(key));
            }
            if is_uncontended {
                cleanups = self.retained().take_cleanups(self.0.scopes_max);
            }
        }
        Ok(())
    }

    /// Rewrites a record. Returns false if another control plane changed it first; the watch delivers that change.
    async fn rewrite(
        &self,
        key: String,
        revision: u64,
        stored: StoredPurge,
    ) -> Result<bool, StoreError> {
        let condition = vec![Condition::at(key.clone(), revision)];
        let change = vec![Change::put(key.clone(), json(&stored))];
        match self.0.store.commit(condition, change).await? {
            CommitOutcome::At(revision) => {
                self.retained().put(key, revision, stored);
                Ok(true)
            }
            CommitOutcome::Conflict => Ok(false),
        }
    }

    fn publish(&self) {
        let head = self.retained().head();
        publish(&self.0.head, head);
    }
}

/// The log ID and the revision at which it was written.
#[derive(Clone, Copy, Debug)]
struct LogId {
    log: u64,
    revision: u64,
}

fn add_item(retained: &mut RetainedLog, item: Item) -> Option<(u64, Vec<u64>)> {
    match serde_json::from_slice(&item.value) {
        Ok(stored) => Some(retained.put(item.key, item.revision, stored)),
        Err(error) => {
            error!(key = item.key, %error, "skipping an unreadable purge log record");
            None
        }
    }
}

async fn send_record(updates: &mpsc::Sender<LogUpdate>, record: Record, superseded: Vec<u64>) {
    let record = Box::new(record);
    // Ignore a send error: the receipt tracker that reads log updates lives as long as this process.
    let _ = updates.send(LogUpdate::Record { record, superseded }).await;
}

fn parse_number(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok()
}
