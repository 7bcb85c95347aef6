//! etcd maintenance: every control plane compacts the history of the etcd it uses, and monitors its free space.
//!
//! etcd keeps every version of every key until its history is compacted, and rejects all writes once its file reaches
//! the quota. Only an interrupted watch needs history, to resume; without it, the watcher reloads
//! (`WatchEvent::Reset`). So every control plane compacts history older than the configured time. If another one did so
//! first, etcd returns a harmless error. Less history is kept if half the quota is in use, or if this control plane has
//! itself written a large share of the quota. It counts its own writes, so that it can react before the next periodic
//! check.
//!
//! A watch resumes from the last revision it received. For an idle key family, that revision would soon be compacted.
//! So if anything has changed, one control plane at a time periodically writes a *heartbeat*: a key just after each
//! family, which only watches of whole families see. History is compacted only at heartbeat revisions, because etcd
//! before 3.5.16 can lose a deletion made at the compaction revision.

use std::{
    collections::VecDeque,
    mem,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use runtime::sync::locked;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, warn};

use super::{
    Etcd, Inner,
    database::Database,
    error::GatewayError,
    messages::{TXN, Txn, TxnResponse},
};
use crate::store::COMMIT_MAX;

/// Interval between two checks of etcd. The interval is shorter if less history than this is kept.
const INTERVAL_MAX: Duration = Duration::from_secs(60);
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A control plane checks etcd immediately after writing 1/`CHECK_SHARE` of the quota.
const CHECK_SHARE: u64 = 16;
/// A control plane keeps at most 1/`HISTORY_SHARE` of the quota as history of its own writes.
const HISTORY_SHARE: u64 = 8;
/// etcd's default quota, assumed if the members do not report theirs.
const QUOTA_BYTES: u64 = 2 << 30;
/// Overhead of a commit beyond its keys and values: its marker and the metadata of each version.
const COMMIT_BYTES: u64 = 1 << 10;
/// The heartbeat key. A control plane writes it only if no other has done so since its previous check.
const HEARTBEAT_KEY: &str = "commits/beat";
/// Number of heartbeat revisions remembered per retention period, as candidates for compaction.
const HEARTBEATS_KEPT: u32 = 100;

/// A counter of the bytes this process has written to etcd.
pub(super) struct WriteCounter {
    bytes: AtomicU64,
    /// The total bytes written at which etcd's free space is checked next.
    check_at: AtomicU64,
    check_due: Notify,
}

impl Default for WriteCounter {
    fn default() -> Self {
        Self {
            bytes: AtomicU64::new(0),
            // No byte threshold at first: the first check of etcd runs however much has been written.
            check_at: AtomicU64::new(u64::MAX),
            check_due: Notify::new(),
        }
    }
}

impl WriteCounter {
    /// Counts a commit with `bytes` bytes of keys and values.
    pub(super) fn add(&self, bytes: usize) {
        let added = bytes as u64 + COMMIT_BYTES;
        let all = self.bytes.fetch_add(added, Ordering::Relaxed) + added;
        if all >= self.check_at.load(Ordering::Relaxed) {
            self.check_due.notify_one();
        }
    }

    /// Returns the total written so far, and schedules the next check after `more` bytes.
    fn schedule_check(&self, more: u64) -> u64 {
        let bytes = self.bytes.load(Ordering::Relaxed);
        self.check_at.store(bytes + more, Ordering::Relaxed);
        bytes
    }
}

/// The state of the etcd maintenance task.
pub(super) struct Maintenance {
    written: Arc<WriteCounter>,
    /// The compaction state; `None` if compaction is left to someone else.
    history: Option<History>,
    interval: Duration,
    /// The revision of the last heartbeat; 0 if there is none, `None` before the first read.
    last_heartbeat: Option<u64>,
    is_nearly_full: bool,
    /// Whether etcd refused the last compaction.
    is_refused: bool,
}

impl Maintenance {
    /// Creates a task that keeps `keep` of history. With `None`, it does not compact.
    pub(super) fn new(keep: Option<Duration>, written: Arc<WriteCounter>) -> Self {
        let interval = keep.map_or(INTERVAL_MAX, |keep| keep.clamp(INTERVAL_MIN, INTERVAL_MAX));
        Self {
            written,
            history: keep.map(History::new),
            interval,
            last_heartbeat: None,
            is_nearly_full: false,
            is_refused: false,
        }
    }

    /// Runs maintenance until the last store handle is dropped.
    pub(super) async fn run(mut self, etcd: Weak<Inner>) {
        while let Some(inner) = etcd.upgrade() {
            let checked = self.check(&Etcd(inner)).await;
            if let Err(error) = checked {
                debug!(%error, "etcd maintenance failed");
            }
            sleep(INTERVAL_MIN).await;
            let due = self.written.check_due.notified();
            // Check etcd again after the interval, or earlier if this process has written a lot.
            let _ = timeout(self.interval - INTERVAL_MIN, due).await;
        }
    }

    async fn check(&mut self, etcd: &Etcd) -> Result<(), GatewayError> {
        let databases = etcd.0.gateway.databases().await;
        let quotas = databases.iter().filter_map(|database| database.quota_bytes);
        let quota = quotas.min().unwrap_or(QUOTA_BYTES);
        let written = self.written.schedule_check(quota / CHECK_SHARE);
        self.warn(&databases);
        let is_filling = databases.iter().any(Database::is_filling);
        *locked(&etcd.0.databases) = databases;
        let heartbeat = self.heartbeat(etcd).await;
        if let Some(history) = &mut self.history {
            let now = Checkpoint {
                at: Instant::now(),
                written,
            };
            if let Ok(Some(revision)) = heartbeat {
                history.record(revision, now, quota / CHECK_SHARE);
            }
            let keep = if is_filling {
                history.keep.min(self.interval)
            } else {
                history.keep
            };
            if let Some(revision) = history.compaction_revision(keep, quota / HISTORY_SHARE, now) {
                self.compact(etcd, revision).await?;
            }
        }
        heartbeat.map(drop)
    }

    async fn compact(&mut self, etcd: &Etcd, revision: u64) -> Result<(), GatewayError> {
        let compacted = etcd.compact(revision).await;
        let is_refused = matches!(compacted, Err(GatewayError::Response(_)));
        let was_refused = mem::replace(&mut self.is_refused, is_refused);
        match compacted {
            Ok(()) => debug!(revision, "etcd history compacted"),
            Err(error) if is_refused && !was_refused => {
                warn!(%error, "etcd refuses to compact its history");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn warn(&mut self, databases: &[Database]) {
        let full = databases.iter().find(|database| database.is_nearly_full());
        let was_nearly_full = mem::replace(&mut self.is_nearly_full, full.is_some());
        if let (Some(database), false) = (full, was_nearly_full) {
            warn!(
                member = database.member,
                bytes = database.bytes,
                used_bytes = database.used_bytes,
                quota_bytes = database.quota_bytes,
                mend = "run etcdctl defrag --cluster; if most of it is in use, raise --quota-backend-bytes",
                "etcd is nearly full, and will refuse changes"
            );
        }
    }

    /// Writes a heartbeat if anything has changed since the last one and no other control plane is writing them.
    /// Returns the revision of a heartbeat not seen before.
    async fn heartbeat(&mut self, etcd: &Etcd) -> Result<Option<u64>, GatewayError> {
        let key = etcd.key(HEARTBEAT_KEY);
        let found = etcd.read_key(HEARTBEAT_KEY).await?;
        let last = found
            .kvs
            .first()
            .map_or(0, |heartbeat| heartbeat.mod_revision);
        if self.last_heartbeat.replace(last) != Some(last) {
            return Ok(Some(last));
        }
        // While etcd is full, a heartbeat tests whether it accepts writes again.
        let is_needed = found.header.revision != last || etcd.is_full();
        if !is_needed {
            return Ok(None);
        }
        let mut txn = Txn::default();
        txn.require_revision(key.clone(), last);
        txn.put(key, Bytes::new());
        for family in locked(&etcd.0.watched).iter().take(COMMIT_MAX) {
            txn.put(etcd.key_after(family), Bytes::new());
        }
        let done = etcd.0.gateway.write_hedged(TXN, &txn).await;
        let (done, _): (TxnResponse, bool) = etcd.track_full(done)?;
        if !done.succeeded {
            // Another control plane wrote its heartbeat first; the next check will see it.
            return Ok(None);
        }
        self.last_heartbeat = Some(done.header.revision);
        Ok(self.last_heartbeat)
    }
}

/// A point in time, and the bytes this process had written by then.
#[derive(Clone, Copy, Debug)]
struct Checkpoint {
    at: Instant,
    written: u64,
}

/// Past heartbeat revisions, with the time each was seen.
struct History {
    keep: Duration,
    heartbeats: VecDeque<(Checkpoint, u64)>,
}

impl History {
    const fn new(keep: Duration) -> Self {
        Self {
            keep,
            heartbeats: VecDeque::new(),
        }
    }

    /// Remembers a heartbeat if enough time has passed, or `bytes` were written, since the previous one.
    fn record(&mut self, heartbeat: u64, now: Checkpoint, bytes: u64) {
        let is_next = self.heartbeats.back().is_none_or(|(last, _)| {
            now.at - last.at >= self.keep / HEARTBEATS_KEPT || now.written - last.written >= bytes
        });
        if heartbeat > 0 && is_next {
            self.heartbeats.push_back((now, heartbeat));
        }
    }

    /// Returns the revision to compact to, keeping the last `keep` of history or the last `bytes_max` written,
    /// whichever is less. Time-based compactions are half of `keep` apart.
    fn compaction_revision(
        &mut self,
        keep: Duration,
        bytes_max: u64,
        now: Checkpoint,
    ) -> Option<u64> {
        let (oldest, _) = self.heartbeats.front()?;
        let age = |heartbeat: &Checkpoint| now.at - heartbeat.at;
        let is_much = |heartbeat: &Checkpoint| {
            now.written - heartbeat.written >= bytes_max && age(heartbeat) >= INTERVAL_MIN
        };
        if age(oldest) < keep + keep / 2 && !is_much(oldest) {
            return None;
        }
        let old = (self.heartbeats)
            .partition_point(|(heartbeat, _)| age(heartbeat) >= keep || is_much(heartbeat));
        self.heartbeats
            .drain(..old)
            .next_back()
            .map(|(_, heartbeat)| heartbeat)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const MIB: u64 = 1 << 20;

    #[test]
    fn compaction_keeps_the_configured_duration_of_history() {
        let start = Instant::now();
        let mut history = History::new(60 * MINUTE);
        let mut kept_from = 0;
        let mut cuts = 0;
        let at = |minute: u32| Checkpoint {
            at: start + minute * MINUTE,
            written: 0,
        };
        for minute in 1..=600_u32 {
            // Simulate one etcd revision per minute.
            history.record(minute.into(), at(minute), MIB);
            if let Some(revision) = history.compaction_revision(history.keep, MIB, at(minute)) {
                assert!(revision > kept_from && revision <= u64::from(minute) - 60);
                kept_from = revision;
                cuts += 1;
            }
            assert!(
                u64::from(minute) - kept_from <= 100,
                "{minute}: {kept_from}"
            );
            assert!(history.heartbeats.len() <= 150);
        }
        assert!((15..=20).contains(&cuts), "{cuts}");
        // When space is short, less history is kept.
        let cut = history.compaction_revision(MINUTE, MIB, at(601));
        assert!(cut.is_some_and(|revision| revision > 590), "{cut:?}");
        // Without new changes, nothing is compacted.
        assert_eq!(history.compaction_revision(MINUTE, MIB, at(1_200)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_is_due_after_enough_bytes_are_written() {
        let written = WriteCounter::default();
        let is_due = async || {
            timeout(INTERVAL_MIN, written.check_due.notified())
                .await
                .is_ok()
        };
        written.add(1 << 20);
        assert!(!is_due().await, "the first check has not run yet");
        written.schedule_check(MIB);
        written.add(1 << 10);
        assert!(!is_due().await);
        written.add(1 << 20);
        assert!(is_due().await);
    }

    #[test]
    fn heavy_writes_shorten_the_history() {
        let start = Instant::now();
        let mut history = History::new(60 * MINUTE);
        let mut kept_from = 0;
        for second in 1..=600_u32 {
            // Simulate one etcd revision and one MiB of writes per second.
            let now = Checkpoint {
                at: start + second * INTERVAL_MIN,
                written: u64::from(second) * MIB,
            };
            history.record(second.into(), now, MIB);
            let cut = history.compaction_revision(history.keep, 2 * MIB, now);
            kept_from = cut.unwrap_or(kept_from);
            assert!(u64::from(second) - kept_from <= 3, "{second}: {kept_from}");
            assert!(history.heartbeats.len() <= 3);
        }
    }
}
