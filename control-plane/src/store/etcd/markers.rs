//! Commit markers, which ensure that a change is applied only once, however many members it was sent to.
//!
//! Each change also writes a *marker* to a key that only its sender uses, on the condition that this key was last
//! written by the sender's previous change. A second copy of the change fails that condition however late it arrives,
//! even from a member that resumes after being stopped for an hour. The marker also reveals the revision of the first
//! copy. A sender has several marker keys, because it makes changes concurrently.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::{
        Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use runtime::sync::locked;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::messages::{Txn, TxnResponse};

/// Maximum number of concurrent changes, each with its own marker key. Further changes wait.
const KEYS_MAX: usize = 64;
/// Prefix of the marker keys, which continue with the sender's name.
const KEY_PREFIX: &str = "commits/";

/// The pool of marker keys of one sender.
pub(super) struct MarkerKeys {
    prefix: String,
    /// A random ID that distinguishes this process's markers from those of earlier runs.
    process: u64,
    next_marker: AtomicU64,
    next_key: AtomicUsize,
    free: Mutex<Vec<MarkerKey>>,
    permits: Semaphore,
}

/// A marker key and the last known revision at which it was written; 0 if none.
#[derive(Clone, Copy, Debug)]
struct MarkerKey {
    number: usize,
    last: u64,
}

/// A marker key in use by one change. Dropping it returns the key to the pool.
pub(super) struct MarkerGuard<'a> {
    all: &'a MarkerKeys,
    key: MarkerKey,
    _permit: Option<SemaphorePermit<'a>>,
}

/// The outcome of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MarkedCommit {
    /// The change was applied at this revision.
    Applied(u64),
    /// One of the change's conditions does not hold.
    Conflict,
    /// The change was not and will not be applied, because another process wrote the marker key. Retry with the key's
    /// updated revision.
    Retry,
}

impl MarkerKeys {
    /// Creates the key pool for the sender `name` under `prefix`.
    pub(super) fn new(prefix: &str, name: &str) -> Self {
        Self {
            prefix: format!("{prefix}{KEY_PREFIX}{name}/"),
            process: RandomState::new().hash_one(name),
            next_marker: AtomicU64::new(0),
            next_key: AtomicUsize::new(0),
            free: Mutex::default(),
            permits: Semaphore::new(KEYS_MAX),
        }
    }

    /// Reserves a marker key for one change.
    pub(super) async fn reserve(&self) -> MarkerGuard<'_> {
        // The semaphore is never closed.
        let permit = self.permits.acquire().await.ok();
        let free = locked(&self.free).pop();
        let key = free.unwrap_or_else(|| MarkerKey {
            number: self.next_key.fetch_add(1, Ordering::Relaxed),
            last: 0,
        });
        MarkerGuard {
            all: self,
            key,
            _permit: permit,
        }
    }
}

impl Drop for MarkerGuard<'_> {
    fn drop(&mut self) {
        locked(&self.all.free).push(self.key);
    }
}

impl MarkerGuard<'_> {
    fn key(&self) -> Vec<u8> {
        format!("{}{}", self.all.prefix, self.key.number).into_bytes()
    }

    /// Returns a new unique marker.
    pub(super) fn new_marker(&self) -> String {
        let number = self.all.next_marker.fetch_add(1, Ordering::Relaxed);
        format!("{:016x}-{number}", self.all.process)
    }

    /// Adds the marker and its condition to `change`, so that it is applied only once.
    pub(super) fn once(&self, change: &Txn, marker: &str) -> Txn {
        let mut txn = change.clone();
        txn.require_revision(self.key(), self.key.last);
        txn.put(self.key(), marker.to_owned().into());
        txn.or_else_get(self.key());
        txn
    }

    /// Returns a transaction that overwrites the marker, so that copies still in flight fail their condition.
    pub(super) fn invalidate(&self, marker: &str) -> Txn {
        let mut txn = Txn::default();
        txn.put(self.key(), marker.to_owned().into());
        txn
    }

    /// Interprets the response to a transaction that [`MarkerGuard::once`] built with `marker`.
    pub(super) fn outcome(&mut self, response: &TxnResponse, marker: &str) -> MarkedCommit {
        if response.succeeded {
            self.key.last = response.header.revision;
            return MarkedCommit::Applied(response.header.revision);
        }
        let found = response.found();
        let written_at = found.map_or(0, |found| found.mod_revision);
        if found.is_some_and(|found| found.value == marker.as_bytes()) {
            // Another copy of this change was applied first.
            self.key.last = written_at;
            return MarkedCommit::Applied(written_at);
        }
        if written_at == self.key.last {
            return MarkedCommit::Conflict;
        }
        self.key.last = written_at;
        MarkedCommit::Retry
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use serde_json::json;

    use super::*;

    fn done(succeeded: bool, revision: u64, found: Option<(&str, u64)>) -> TxnResponse {
        let kvs: Vec<_> = found
            .iter()
            .map(|(value, by)| json!({"value": STANDARD.encode(value), "mod_revision": by.to_string()}))
            .collect();
        let responses = if succeeded {
            json!([{"response_put": {"header": {"revision": "9"}}}])
        } else {
            json!([{"response_range": {"header": {"revision": "9"}, "kvs": kvs}}])
        };
        let header = json!({"revision": revision.to_string()});
        let all = json!({"header": header, "succeeded": succeeded, "responses": responses});
        serde_json::from_value(all).unwrap()
    }

    #[tokio::test]
    async fn a_change_is_applied_once_however_many_copies_were_sent() {
        let keys = MarkerKeys::new("p/", "control");
        let mut guard = keys.reserve().await;
        let marker = guard.new_marker();
        // The marker key was written by an earlier run of this process, possibly by a request that arrived late.
        assert_eq!(
            guard.outcome(&done(false, 6, Some(("old", 5))), &marker),
            MarkedCommit::Retry
        );
        assert_eq!(
            guard.outcome(&done(false, 6, Some(("old", 5))), &marker),
            MarkedCommit::Conflict
        );
        assert_eq!(
            guard.outcome(&done(true, 7, None), &marker),
            MarkedCommit::Applied(7)
        );
        // A duplicate of an applied change returns the revision at which the first copy was applied.
        assert_eq!(
            guard.outcome(&done(false, 9, Some((&marker, 7))), &marker),
            MarkedCommit::Applied(7)
        );
        let other = guard.new_marker();
        assert_ne!(marker, other);
        assert_eq!(
            guard.outcome(&done(false, 9, Some((&marker, 7))), &other),
            MarkedCommit::Conflict
        );
        // A reserved marker key is not given to another change.
        let second = keys.reserve().await;
        assert_ne!(guard.key(), second.key());
        let first = guard.key();
        drop(guard);
        assert_eq!(keys.reserve().await.key(), first);
    }
}
