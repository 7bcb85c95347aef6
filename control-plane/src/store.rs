//! The store: a small transactional key-value map with a revision counter, which holds the control plane's state. It is
//! modelled on the etcd v3 API, so that etcd can replace the embedded store.
//!
//! Every commit that changes something gets the next *revision*, and each item records the revision of its last change.
//! A commit is on disk before it is acknowledged. Keys are strings of the form `family/rest`, such as `purges/…` and
//! `sites/…`. Each family is written by only one component, except for the [journal](crate::journal).
//!
//! To keep a copy of a family in memory, list it, note the revision of the *first* page, and watch from that revision.
//! [`mirror`] runs that loop.

pub(crate) mod backup;
pub(crate) mod data_dir;
mod embedded;
mod etcd;
pub(crate) mod mirror;
pub(crate) mod versions;

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use runtime::{net::Net, task::spawn_blocking};
use serde::Serialize;
use tokio::sync::mpsc;

pub(crate) use self::etcd::Database;
pub use self::etcd::EtcdConfig;

/// Maximum number of attempts at an operation that conflicts with concurrent changes.
const ATTEMPTS_MAX: usize = 64;
/// Maximum key length, in bytes.
const KEY_BYTES_MAX: usize = 512;
/// Maximum value size, in bytes. etcd limits requests to 1.5 MiB.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of conditions, and of changes, per commit. etcd allows 128; one is used for the commit marker.
pub const COMMIT_MAX: usize = 127;
/// Maximum total size of the keys and values in a commit.
pub(crate) const COMMIT_BYTES_MAX: usize = VALUE_BYTES_MAX + (VALUE_BYTES_MAX >> 2);
/// Maximum number of items per page.
pub(crate) const PAGE_MAX: usize = 1_000;
/// Maximum size of a page, in bytes.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of events queued for a watcher. A watcher that falls further behind gets [`WatchEvent::Reset`].
pub const WATCH_QUEUE_MAX: usize = 1_024;

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The key.
    pub key: String,
    /// The value.
    pub value: Bytes,
    /// The revision of the commit that last wrote the item.
    pub revision: u64,
}

/// One page of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The items, in the requested order.
    pub items: Vec<Item>,
    /// The store revision at which the page was read. The page reflects all commits up to it and none after it.
    pub revision: u64,
    /// Whether there are further items.
    pub more: bool,
}

/// A change of one key in a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets the value of a key.
    Put {
        /// The key.
        key: String,
        /// The new value.
        value: Bytes,
    },
    /// Deletes a key. Has no effect if the key does not exist.
    Delete {
        /// The key.
        key: String,
    },
}

impl Change {
    /// Sets `key` to `value`.
    pub fn put(key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self::Put {
            key: key.into(),
            value: value.into(),
        }
    }

    /// Deletes `key`.
    pub fn delete(key: impl Into<String>) -> Self {
        Self::Delete { key: key.into() }
    }

    /// Returns the size that counts towards the store's limits.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Put { key, value } => key.len() + value.len(),
            Self::Delete { key } => key.len(),
        }
    }

    /// Returns the item that this change writes at `revision`, or `None` for a deletion.
    pub(crate) fn into_item(self, revision: u64) -> Option<Item> {
        match self {
            Self::Put { key, value } => Some(Item {
                key,
                value,
                revision,
            }),
            Self::Delete { .. } => None,
        }
    }

    /// Returns the affected key.
    pub fn key(&self) -> &str {
        match self {
            Self::Put { key, .. } | Self::Delete { key } => key,
        }
    }
}

/// A precondition of a commit: the key was last written at the given revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The key.
    pub key: String,
    /// The expected revision; 0 means that the key must not exist.
    pub revision: u64,
}

impl Condition {
    /// Requires that `key` was last written at `revision`, or that it does not exist if `revision` is 0.
    pub fn at(key: impl Into<String>, revision: u64) -> Self {
        Self {
            key: key.into(),
            revision,
        }
    }

    /// Requires that `key` does not exist.
    pub fn absent(key: impl Into<String>) -> Self {
        Self::at(key, 0)
    }
}

/// The outcome of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitOutcome {
    /// The commit is on disk, with this revision. A commit that changes nothing creates no revision, and returns the
    /// store's current one.
    At(u64),
    /// A condition does not hold; nothing was changed.
    Conflict,
}

/// A watch event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// The changes of one commit under the watched prefix, in order. May include deletions of absent keys.
    Commit {
        /// The commit's revision.
        revision: u64,
        /// The changes; never empty.
        changes: Vec<Change>,
    },
    /// The watch missed a commit and has ended. List the keys again and start a new watch.
    Reset,
}

/// A watch on the commits under a prefix. Dropping it cancels the watch.
#[derive(Debug)]
pub struct Watch(mpsc::Receiver<WatchEvent>);

impl Watch {
    /// Returns the next event, in revision order, or [`WatchEvent::Reset`] if the store is closed. Cancel-safe.
    pub async fn next(&mut self) -> WatchEvent {
        self.0.recv().await.unwrap_or(WatchEvent::Reset)
    }

    /// Checks whether the store has ended the watch. Events that are already queued can still be read.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.is_closed()
    }
}

/// An error from a store request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The request exceeds a limit or has an invalid key. Nothing was changed.
    #[error("the store rejected the request: {0}")]
    Refused(String),
    /// The store is unreachable or its disk failed. A commit may or may not have been applied.
    #[error("the store failed: {0}")]
    Failed(String),
}

/// A handle to the store. Cheap to clone; clones refer to the same store.
#[derive(Clone)]
pub struct Store {
    kind: Kind,
    /// Whether the last request failed.
    is_unavailable: Arc<AtomicBool>,
    is_behind_edges: Arc<AtomicBool>,
}

#[derive(Clone)]
enum Kind {
    Embedded(embedded::Embedded),
    Etcd(etcd::Etcd),
}

impl Store {
    /// Connects to a store in etcd.
    ///
    /// # Errors
    ///
    /// Fails if etcd rejects the login or does not respond within 30 seconds.
    pub async fn etcd(config: EtcdConfig, net: Arc<dyn Net>) -> Result<Self, StoreError> {
        let is_unavailable = Arc::default();
        let etcd = etcd::Etcd::open(config, net, Arc::clone(&is_unavailable)).await?;
        Ok(Self {
            kind: Kind::Etcd(etcd),
            is_unavailable,
            is_behind_edges: Arc::default(),
        })
    }

    /// Checks that etcd responds and accepts the login.
    ///
    /// # Errors
    ///
    /// Fails if etcd rejects the request or does not respond within a few seconds.
    pub(crate) async fn check_etcd(
        config: &EtcdConfig,
        net: Arc<dyn Net>,
    ) -> Result<(), StoreError> {
        etcd::Etcd::check(config, net).await
    }

    /// Opens the embedded store in `dir`, creating it if needed. A damaged store is moved aside. Blocks.
    ///
    /// # Errors
    ///
    /// Fails on a disk error, or if another process is using the store.
    pub fn embedded(dir: &Path) -> io::Result<Self> {
        Ok(Self {
            kind: Kind::Embedded(embedded::Embedded::open(dir)?),
            is_unavailable: Arc::default(),
            is_behind_edges: Arc::default(),
        })
    }

    /// Checks whether other control planes may use the same store.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.kind, Kind::Etcd(_))
    }

    /// Checks whether the last request failed or the next write would fail.
    pub fn is_unavailable(&self) -> bool {
        let is_full = matches!(&self.kind, Kind::Etcd(store) if store.is_full());
        is_full
            || self.is_unavailable.load(Ordering::Relaxed)
            || self.embedded_write_error().is_some()
    }

    /// Returns the database sizes of the etcd members; empty for the embedded store.
    pub(crate) fn databases(&self) -> Vec<Database> {
        match &self.kind {
            Kind::Embedded(_) => Vec::new(),
            Kind::Etcd(store) => store.databases(),
        }
    }

    /// Returns the reason, if any, why the embedded store cannot accept writes right now.
    pub(crate) fn embedded_write_error(&self) -> Option<String> {
        match &self.kind {
            Kind::Embedded(store) => store.write_error(),
            Kind::Etcd(_) => None,
        }
    }

    /// Returns the reason, if one is known, why the store cannot accept writes. Covers both etcd and the embedded
    /// store.
    pub(crate) fn write_error(&self) -> Option<String> {
        match &self.kind {
            Kind::Embedded(store) => store.write_error(),
            Kind::Etcd(store) => store.write_error(),
        }
    }

    /// Checks whether the embedded store can accept writes, and rewrites it if its files are gone. `lost` is the reason
    /// the data directory is unavailable, if it is.
    pub(crate) async fn check_files(&self, lost: Option<String>) {
        if let Kind::Embedded(store) = &self.kind {
            // Ignore the error: the store thread fails to respond only when the process is about to exit.
            let _ = store.check_files(lost).await;
        }
    }

    fn track_availability<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        let is_unavailable = matches!(result, Err(StoreError::Failed(_)));
        self.is_unavailable.store(is_unavailable, Ordering::Relaxed);
        result
    }

    /// Returns the item stored under `key`.
    ///
    /// # Errors
    ///
    /// Fails if the key is invalid or the store fails.
    pub async fn get(&self, key: &str) -> Result<Option<Item>, StoreError> {
        check_key(key)?;
        self.track_availability(match &self.kind {
            Kind::Embedded(store) => store.get(key).await,
            Kind::Etcd(store) => store.get(key).await,
        })
    }

    /// Returns the items under `prefix` (`family/…`) in key order, starting after the key `after`. Returns at most
    /// `limit` items, capped at [`PAGE_MAX`]. Consecutive pages may be read at different revisions.
    ///
    /// # Errors
    ///
    /// Fails if the prefix is invalid or the store fails.
    pub async fn list(
        &self,
        prefix: &str,
        limit: usize,
        after: Option<&str>,
    ) -> Result<Page, StoreError> {
        check_key(prefix)?;
        let limit = limit.clamp(1, PAGE_MAX);
        self.track_availability(match &self.kind {
            Kind::Embedded(store) => store.list(prefix, limit, after).await,
            Kind::Etcd(store) => store.list(prefix, limit, after).await,
        })
    }

    /// Returns all items under `prefix`, and the revision to watch from.
    pub(crate) async fn list_all(&self, prefix: &str) -> Result<(Vec<Item>, u64), StoreError> {
        let mut items: Vec<Item> = Vec::new();
        let mut revision = None;
        loop {
            let after = items.last().map(|item| item.key.clone());
            let page = self.list(prefix, PAGE_MAX, after.as_deref()).await?;
            let revision = *revision.get_or_insert(page.revision);
            let is_last = !page.more || page.items.is_empty();
            items.extend(page.items);
            if is_last {
                return Ok((items, revision));
            }
        }
    }

    /// Returns the item `head`, a consistent view of all items under `prefix`, and the revision to watch from. Every
    /// change to those items must also write `head`. Returns `None` if all attempts raced with a change.
    pub(crate) async fn list_with_head(
        &self,
        prefix: &str,
        head: &str,
    ) -> Result<Option<(Option<Item>, Vec<Item>, u64)>, StoreError> {
        for _ in 0..ATTEMPTS_MAX {
            let found = self.get(head).await?;
            let (items, revision) = self.list_all(prefix).await?;
            // If `head` changed, the pages may belong to different versions.
            if self.get(head).await? == found {
                return Ok(Some((found, items, revision)));
            }
        }
        Ok(None)
    }

    /// Returns the items under `prefix` written after `revision`, ordered by revision and then by key. Returns at most
    /// `limit` items, capped at [`PAGE_MAX`], except that a commit is never split. Deletions are not included.
    ///
    /// # Errors
    ///
    /// Fails if the prefix is invalid or the store fails.
    pub async fn since(
        &self,
        prefix: &str,
        revision: u64,
        limit: usize,
    ) -> Result<Page, StoreError> {
        check_key(prefix)?;
        let limit = limit.clamp(1, PAGE_MAX);
        self.track_availability(match &self.kind {
            Kind::Embedded(store) => store.since(prefix, revision, limit).await,
            Kind::Etcd(store) => store.since(prefix, revision, limit).await,
        })
    }

    /// Applies all `changes` atomically if all `conditions` hold. The commit is on disk when this returns. A commit may
    /// change each key only once.
    ///
    /// # Errors
    ///
    /// Fails if the commit exceeds a limit or the store fails.
    pub async fn commit(
        &self,
        conditions: Vec<Condition>,
        changes: Vec<Change>,
    ) -> Result<CommitOutcome, StoreError> {
        check_commit(&conditions, &changes)?;
        self.track_availability(match &self.kind {
            Kind::Embedded(store) => store.commit(conditions, changes).await,
            Kind::Etcd(store) => store.commit(conditions, changes).await,
        })
    }

    /// Writes one value, without conditions.
    pub(crate) async fn put(&self, key: &str, value: Bytes) -> Result<(), StoreError> {
        self.commit(Vec::new(), vec![Change::put(key, value)])
            .await?;
        Ok(())
    }

    /// Watches the commits after revision `from` that change keys under `prefix`.
    ///
    /// # Errors
    ///
    /// Fails if the prefix is invalid or the store fails.
    pub async fn watch(&self, prefix: &str, from: u64) -> Result<Watch, StoreError> {
        check_key(prefix)?;
        self.track_availability(match &self.kind {
            Kind::Embedded(store) => store.watch(prefix, from).await.map(Watch),
            Kind::Etcd(store) => store.watch(prefix, from).await.map(Watch),
        })
    }
}

runtime::debug_by_name!(Store);

/// Changes documents that other control planes may change at the same time. `attempt` reads them, and commits its change
/// on the condition that they are still the same. It returns `None` after a conflict, and then runs again.
///
/// Fails with `busy` after [`ATTEMPTS_MAX`] conflicts.
pub(crate) async fn update<T, E, F>(busy: E, attempt: impl Fn() -> F) -> Result<T, E>
where
    F: Future<Output = Result<Option<T>, E>>,
{
    for _ in 0..ATTEMPTS_MAX {
        if let Some(done) = attempt().await? {
            return Ok(done);
        }
    }
    Err(busy)
}

/// Runs a slow step of a change on a blocking thread. A failed task counts as a failure of the store.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StoreError> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| StoreError::Failed(error.to_string()))
}

/// Queues an event for a watch, and returns whether the watch continues. The last slot is kept for a reset.
fn deliver(events: &mpsc::Sender<WatchEvent>, event: WatchEvent) -> bool {
    let is_last_slot = events.capacity() <= 1;
    let event = if is_last_slot {
        WatchEvent::Reset
    } else {
        event
    };
    events.try_send(event).is_ok() && !is_last_slot
}

/// Returns a key's family, including the slash. The store indexes recent changes by family.
fn family(key: &str) -> &str {
    key.split_inclusive('/').next().unwrap_or_default()
}

/// Serializes a value as JSON, for a store item or a message.
pub(crate) fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value)
        .expect("records are plain data with text keys")
        .into()
}

/// The remaining capacity of a page. The first item always fits.
struct PageBudget {
    items: usize,
    bytes: usize,
    is_empty: bool,
}

impl PageBudget {
    fn new(items: usize) -> Self {
        Self {
            items,
            bytes: PAGE_BYTES_MAX,
            is_empty: true,
        }
    }

    fn try_add(&mut self, item: &Item) -> bool {
        let bytes = item.key.len() + item.value.len();
        let fits = self.is_empty || (self.items > 0 && bytes <= self.bytes);
        self.is_empty = false;
        if fits {
            self.items = self.items.saturating_sub(1);
            self.bytes = self.bytes.saturating_sub(bytes);
        }
        fits
    }
}

fn check_key(key: &str) -> Result<(), StoreError> {
    let family = family(key);
    let named = family
        .strip_suffix('/')
        .is_some_and(|name| !name.is_empty());
    if key.len() <= KEY_BYTES_MAX && named && !key.contains('\0') {
        return Ok(());
    }
    let shown: String = key.chars().take(80).collect();
    Err(StoreError::Refused(format!(
        "a key must have the form family/rest and at most {KEY_BYTES_MAX} bytes, not {shown:?}"
    )))
}

fn check_commit(conditions: &[Condition], changes: &[Change]) -> Result<(), StoreError> {
    let refused = |reason: String| Err(StoreError::Refused(reason));
    if conditions.len() > COMMIT_MAX || changes.len() > COMMIT_MAX {
        return refused(format!(
            "at most {COMMIT_MAX} conditions and {COMMIT_MAX} changes"
        ));
    }
    let mut bytes = 0;
    for condition in conditions {
        check_key(&condition.key)?;
        bytes += condition.key.len();
    }
    for (n, change) in changes.iter().enumerate() {
        check_key(change.key())?;
        bytes += change.bytes();
        if let Change::Put { key, value } = change
            && value.len() > VALUE_BYTES_MAX
        {
            return refused(format!(
                "{key:?} would hold {} bytes, more than {VALUE_BYTES_MAX}",
                value.len()
            ));
        }
        if changes[..n].iter().any(|other| other.key() == change.key()) {
            return refused(format!("{:?} is changed twice", change.key()));
        }
    }
    if bytes > COMMIT_BYTES_MAX {
        refused(format!("{bytes} bytes, more than {COMMIT_BYTES_MAX}"))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
