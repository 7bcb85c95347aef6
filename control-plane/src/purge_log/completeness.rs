//! Tracks when this control plane's copy of the purge log was last known to be complete. With a shared store, a control
//! plane that is cut off from the store can miss records, and must not assure edges that no purge is missing.
//!
//! Every append also writes [`LAST_KEY`] in the same commit, so one small read returns the revision of the last record.
//! Once the watch has delivered that revision, the local log is complete as of the start of the read.

use std::{sync::Mutex, time::Duration};

use runtime::{
    clock::{Clock, Moment},
    sync::locked,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::store::Store;

/// The key that every append writes. It is not under `purges/`, because older versions parse every item there as a
/// record.
pub(super) const LAST_KEY: &str = "purge-log/last";
/// Delay between two store reads that confirm that the purge log is complete. Edges poll once a second, so the log age
/// that they see stays below the two seconds at which they start to apply stricter checks to each request.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum wait for the watch to catch up after a read, before the store is read again.
const WATCH_LAG_MAX: Duration = Duration::from_secs(2);

/// The completeness state of the local copy of the log.
#[derive(Debug)]
pub(super) struct Completeness {
    /// The revision up to which all records have been received; `None` while the store is not being watched.
    watched_revision: watch::Sender<Option<u64>>,
    /// When the log was last known to be complete.
    confirmed_at: Mutex<Option<Moment>>,
    clock: Clock,
}

impl Completeness {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            watched_revision: watch::Sender::new(None),
            confirmed_at: Mutex::new(None),
            clock,
        }
    }

    /// Sets the revision up to which all records have been received; `None` means that the watch has stopped.
    pub(super) fn set_watched_revision(&self, revision: Option<u64>) {
        self.watched_revision.send_replace(revision);
    }

    /// Records that the log was complete at `at`.
    pub(super) fn confirm(&self, at: Moment) {
        let mut confirmed_at = locked(&self.confirmed_at);
        *confirmed_at = (*confirmed_at).max(Some(at));
    }

    /// Returns the time since the log was last known to be complete, or `None` if it never was.
    pub(super) fn age(&self) -> Option<Duration> {
        let confirmed_at = *locked(&self.confirmed_at);
        confirmed_at.map(|at| self.clock.moment().since(at))
    }

    /// Polls the store to confirm that the log is complete, until the future is dropped.
    pub(super) async fn run(&self, store: &Store) {
        let mut watched = self.watched_revision.subscribe();
        loop {
            let begun = self.clock.moment();
            // A store error needs no handling: the time since the log was last confirmed complete simply keeps growing.
            if let Ok(last) = store.get(LAST_KEY).await {
                let last = last.map_or(0, |item| item.revision);
                let has_arrived =
                    |revision: &Option<u64>| revision.is_some_and(|revision| revision >= last);
                let waited = timeout(WATCH_LAG_MAX, watched.wait_for(has_arrived));
                let is_complete = matches!(waited.await, Ok(Ok(_)));
                if is_complete {
                    self.confirm(begun);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Change;

    #[tokio::test]
    async fn the_log_is_complete_only_after_the_watch_delivers_its_last_record() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let clock = Clock::system();
        let completeness = Completeness::new(clock.clone());
        let put = vec![Change::put(LAST_KEY, "")];
        store.commit(vec![], put).await.unwrap();
        let began = clock.moment();
        let watched = async {
            assert_eq!(completeness.age(), None);
            let last = store.get(LAST_KEY).await.unwrap().unwrap().revision;
            completeness.set_watched_revision(Some(last - 1));
            sleep(POLL_INTERVAL * 2).await;
            assert_eq!(completeness.age(), None, "the last record is missing");
            completeness.set_watched_revision(Some(last));
            while completeness.age().is_none() {
                sleep(POLL_INTERVAL / 10).await;
            }
            assert!(completeness.age() <= Some(clock.moment().since(began)));
            // A late confirmation that the log was complete at an earlier time does not change the log's age.
            let age = completeness.age();
            completeness.confirm(began);
            assert!(completeness.age() < age.map(|age| age + POLL_INTERVAL));
        };
        tokio::select! {
            () = completeness.run(&store) => {}
            () = watched => {}
        }
    }
}
