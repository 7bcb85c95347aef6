//! The state of the cache: memory, disk and digest, and the fills that change them.
//!
//! - Reading: [`search`] finds an entry, [`body_reader`] opens its body, and [`pieces`] reads large bodies. Other nodes
//!   do not wait for a disk that [`stalls`].
//! - Fetching: each [`fill`] in progress, and the keys whose requests are not coalesced ([`hit_for_pass`]).
//! - Invalidation: [`changes`] made by clients, their [marker](crate::dirty_marker) on disk, and untrusted nodes ([`distrust`]).
//! - The pieces of a file belong to the newest of its [`versions`].
//! - The [`digest`] lists the objects that this node advertises to peers.
//!
//! **Locks:** all are held for a few instructions and never across an await. Objects enter memory under the `fills`
//! lock, which an invalidation takes first, so that no fill brings an invalidated object back.

pub mod body_reader;
pub mod changes;
mod digest;
pub mod distrust;
pub(crate) mod fill;
pub(crate) mod hit_for_pass;
pub(crate) mod pieces;
pub(crate) mod search;
mod stalls;
pub mod versions;

use std::{
    fmt::Display,
    io,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use object::{
    digest::Holdings,
    key::{Key, KeyMap},
    manifest::{PieceHash, author::Author},
};
use runtime::task::spawn_blocking;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};
use tracing::debug;

use self::{
    changes::Changes,
    digest::Digest,
    distrust::Distrust,
    fill::{Fill, FillOutcome},
    hit_for_pass::HitForPass,
    stalls::StallDetector,
};
use super::{
    disks::Disks,
    entry::{Body, Entry},
    locked,
    memory::{Item, Memory, RecentKeys, budget::Budget},
    store::{Pool, StoreStats},
};
use crate::{TierUsage, entry::growing::GrowingBody};

/// Pieces up to this size are hashed inline, larger ones on the pool, because a runtime thread must not be blocked for
/// more than about 100 µs.
const HASH_INLINE_MAX: usize = 128 << 10;
/// How long hashing waits for the pool, whose threads may all be blocked on a stalled disk.
const HASH_WAIT_MAX: Duration = Duration::from_millis(100);
/// How long a removal is awaited. A request, possibly from another node, must not wait for a stalled disk.
const REMOVAL_WAIT_MAX: Duration = Duration::from_millis(100);
/// Maximum number of removals written in the background. Beyond it, the caller waits: a disk may be slow for long.
pub(super) const BACKGROUND_REMOVALS_MAX: usize = 4_096;
/// Maximum number of objects being written to disk after a second request. Beyond it, an object waits for yet another
/// request.
pub(super) const ADMISSIONS_MAX: usize = 64;
/// Maximum number of keys that are remembered as [cacheable](Cache::is_cacheable).
const CACHEABLE_MAX: usize = 16_384;

/// The object cache. A clone-able handle.
#[derive(Clone)]
pub struct Cache {
    pub(super) shared: Arc<CacheState>,
}

/// The state behind the handle.
pub(super) struct CacheState {
    pub(super) memory: Memory,
    pub(super) store: Disks,
    pub(super) fills: Mutex<KeyMap<Arc<Fill>>>,
    pub(super) hit_for_pass: Mutex<HitForPass>,
    cacheable: RecentKeys,
    pub(super) changes: Changes,
    pub(super) digest: Digest,
    pub(super) distrust: Distrust,
    pub(super) object_bytes_max: u64,
    pub(super) store_failures: AtomicU64,
    pub(super) held_back: AtomicU64,
    pub(super) admission_slots: Arc<Semaphore>,
    pub(super) removal_slots: Arc<Semaphore>,
    pub(super) stalls: Mutex<StallDetector>,
}

impl Cache {
    /// Creates a cache of two tiers. `holdings` are the keys in this node's digest; the caller makes the store report
    /// evictions to it.
    pub fn new(
        memory: Memory,
        store: impl Into<Disks>,
        holdings: Arc<Mutex<Holdings>>,
        object_bytes_max: u64,
    ) -> Self {
        let store = store.into();
        Self {
            shared: Arc::new(CacheState {
                memory,
                changes: Changes::open(store.data_dir().dir()),
                digest: Digest::new(holdings, store.digest_keys()),
                distrust: Distrust::default(),
                store,
                fills: Mutex::default(),
                hit_for_pass: Mutex::default(),
                cacheable: RecentKeys::new(CACHEABLE_MAX),
                object_bytes_max,
                store_failures: AtomicU64::new(0),
                held_back: AtomicU64::new(0),
                admission_slots: Arc::new(Semaphore::new(ADMISSIONS_MAX)),
                removal_slots: Arc::new(Semaphore::new(BACKGROUND_REMOVALS_MAX)),
                stalls: Mutex::default(),
            }),
        }
    }

    /// Returns the object that a fill is currently fetching for `key`.
    pub fn growing_entry(&self, key: Key) -> Option<(Arc<Entry>, Arc<GrowingBody>)> {
        let fill = self.fills().get(&key).cloned()?;
        let FillOutcome::Shared(entry) = fill.outcome()? else {
            return None;
        };
        match &entry.body {
            Body::Growing(growing) => {
                let growing = growing.clone();
                Some((entry, growing))
            }
            _ => None,
        }
    }

    /// Removes everything under `key`, and cancels its fills, including those of variants.
    pub async fn forget(&self, key: Key) {
        self.cancel_fills(|at, fill| at == key || fill.primary == key);
        self.remove(key).await;
    }

    /// Cancels the fills in progress for which `is_hit` is true: their objects are not stored.
    pub(super) fn cancel_fills(&self, is_hit: impl Fn(Key, &Arc<Fill>) -> bool) {
        self.fills().retain(|at, fill| {
            let is_hit = is_hit(*at, fill);
            if is_hit {
                fill.cancel();
            }
            !is_hit
        });
    }

    /// Removes the item under `key` from both tiers. If the disk is stalled, the removal is written later.
    pub(super) async fn remove(&self, key: Key) {
        // Remove from disk first, so that a concurrent disk read does not put the item back into memory.
        let removal = self.shared.store.remove(key);
        self.shared.memory.remove(key);
        self.shared.digest.remove(key);
        let mut writing = Box::pin(async move {
            if let Err(error) = removal.await {
                debug!(%key, %error, "cannot write removal to disk");
            }
        });
        if timeout(REMOVAL_WAIT_MAX, writing.as_mut()).await.is_ok() {
            return;
        }
        let Ok(slot) = self.shared.removal_slots.clone().try_acquire_owned() else {
            return writing.await;
        };
        runtime::spawn(async move {
            writing.await;
            drop(slot);
        });
    }

    /// Removes `key` because a client has modified the object. The change is remembered for a while, because copies on
    /// other nodes predate it ([`Cache::predates_invalidation`]). The fact that something changed survives a restart.
    pub async fn invalidate(&self, key: Key, now_ms: u64) {
        self.shared.store.note_change();
        self.shared.changes.marker.set(now_ms).await;
        self.outdate(key, now_ms).await;
    }

    /// Recreates the deleted marker file that records when clients last modified objects.
    pub async fn write_changes(&self) -> io::Result<()> {
        self.shared.changes.marker.rewrite().await
    }

    /// Removes `key` because the origin has a newer version. This need not survive a restart, because the node would
    /// detect it again.
    pub async fn outdate(&self, key: Key, now_ms: u64) {
        self.shared.changes.record(key, now_ms);
        self.forget(key).await;
    }

    /// Returns the keys invalidated on this node at `from_ms` (Unix milliseconds) or later.
    pub fn changed_since(&self, from_ms: u64) -> Vec<Key> {
        self.shared.changes.since(from_ms)
    }

    /// Replaces `entry` with the result of `change`, if it is still in memory.
    pub(super) fn replace(&self, entry: &Entry, change: impl FnOnce(&Entry) -> Option<Entry>) {
        let _fills = self.fills();
        let memory = &self.shared.memory;
        if let Some(Item::Entry(current)) = memory.peek(entry.key)
            && current.object == entry.object
            && let Some(changed) = change(&current)
        {
            memory.insert(entry.key, Item::Entry(Arc::new(changed)));
        }
    }

    /// Caches a signature with `entry` for the next peer request, for as long as the entry stays in memory.
    pub fn cache_author(&self, entry: &Entry, author: Arc<Author>) {
        self.replace(entry, |current| {
            // The entry may have been revalidated in the meantime.
            let is_same = current.head.requested_ms == entry.head.requested_ms;
            is_same.then(|| current.signed(author))
        });
    }

    /// Frees the memory tier, because another process has taken over with its own.
    pub fn clear_memory(&self) {
        self.shared.memory.clear();
    }

    /// Returns when `key` was last invalidated on this node, in Unix milliseconds; `None` if never, or no longer known.
    pub fn changed_ms(&self, key: Key) -> Option<u64> {
        self.shared.changes.at_ms(key)
    }

    /// Returns the times up to which fetched objects may predate an invalidation that this node no longer remembers.
    pub fn doubts(&self, now_ms: u64) -> changes::Doubts {
        self.shared
            .changes
            .doubts(self.shared.store.doubtful_ms(), now_ms)
    }

    /// Checks whether an object fetched from the origin at `fetched_ms` predates an invalidation on this node.
    pub fn predates_invalidation(&self, key: Key, fetched_ms: u64) -> bool {
        self.changed_ms(key)
            .is_some_and(|at_ms| fetched_ms <= at_ms)
    }

    /// Checks whether `key` is hit-for-pass: its last response could not be shared, so its requests are not coalesced.
    pub fn is_hit_for_pass(&self, key: Key) -> bool {
        self.hit_for_pass().is_passing(key, Instant::now())
    }

    /// Makes `key` hit-for-pass for a while.
    pub fn start_hit_for_pass(&self, key: Key) {
        self.start_hit_for_pass_after(key, Duration::ZERO);
    }

    /// Makes `key` hit-for-pass after a response that has `taken` this long.
    pub fn start_hit_for_pass_after(&self, key: Key, taken: Duration) {
        self.hit_for_pass().add(key, taken, Instant::now());
        self.shared.cacheable.remove(key);
    }

    /// Ends hit-for-pass for `key`, because a response can be shared again.
    pub fn stop_hit_for_pass(&self, key: Key) {
        self.hit_for_pass().stop(key);
    }

    /// Remembers that responses for `key` may be shared, although no fresh one is stored whole. Storing an object
    /// does not mark it.
    pub fn mark_cacheable(&self, key: Key) {
        self.shared.cacheable.insert(key);
    }

    /// Checks whether `key` was [marked](Self::mark_cacheable), and has not been hit-for-pass since.
    pub fn is_cacheable(&self, key: Key) -> bool {
        self.shared.cacheable.contains(key)
    }

    /// Returns the disk tier.
    pub fn store(&self) -> &Disks {
        &self.shared.store
    }

    /// Returns a pool of threads for work that blocks.
    pub fn pool(&self) -> &Pool {
        self.shared.store.data_dir().pool()
    }

    /// Returns this node's digest.
    pub fn digest(&self) -> &Digest {
        &self.shared.digest
    }

    /// Returns the memory budget for work in progress.
    pub fn budget(&self) -> &Budget {
        &self.shared.memory.budget
    }

    /// Returns the usage of the memory tier.
    pub fn memory_usage(&self) -> TierUsage {
        self.shared.memory.usage()
    }

    /// Returns the statistics of the disk tier.
    pub fn disk_stats(&self) -> StoreStats {
        self.shared.store.stats()
    }

    /// Returns the number of objects that could not be written to disk since startup.
    pub fn store_failures(&self) -> u64 {
        let background = self.shared.store.stats().lost_background_writes_total;
        self.shared.store_failures.load(Ordering::Relaxed) + background
    }

    /// Returns the number of objects held back from the disk until a second request, whether or not one came.
    pub fn held_back(&self) -> u64 {
        self.shared.held_back.load(Ordering::Relaxed)
    }

    /// Returns the maximum size of a stored body.
    pub fn object_bytes_max(&self) -> u64 {
        let fits = self.shared.store.object_bytes_max();
        self.shared.object_bytes_max.min(fits)
    }

    /// Returns the maximum size of an object whose slices are stored. It may exceed the disk.
    pub fn sliced_bytes_max(&self) -> u64 {
        self.shared.object_bytes_max
    }

    /// Checks whether a body of this size is stored in one step; see
    /// [`Filler::share_complete`](super::Filler::share_complete).
    pub fn fits_one_step(&self, bytes: usize) -> bool {
        let fits = self.shared.memory.object_bytes_max();
        bytes <= HASH_INLINE_MAX && bytes as u64 <= fits.min(self.shared.object_bytes_max)
    }

    /// Returns the number of keys that are being fetched, revalidated or stored.
    pub fn fill_count(&self) -> usize {
        self.fills().len()
    }

    pub(super) fn fills(&self) -> MutexGuard<'_, KeyMap<Arc<Fill>>> {
        locked(&self.shared.fills)
    }

    pub(super) fn hit_for_pass(&self) -> MutexGuard<'_, HitForPass> {
        locked(&self.shared.hit_for_pass)
    }

    pub(super) async fn hash(&self, bytes: Bytes) -> PieceHash {
        let hash = |bytes: &Bytes| *blake3::hash(bytes).as_bytes();
        if bytes.len() <= HASH_INLINE_MAX {
            return hash(&bytes);
        }
        let hashed = bytes.clone();
        let hashing = self.pool().run(move || hash(&hashed));
        if let Ok(Ok(done)) = timeout(HASH_WAIT_MAX, hashing).await {
            return done;
        }
        let hashed = bytes.clone();
        let done = spawn_blocking(move || hash(&hashed)).await;
        // The blocking task fails only when the process is shutting down; hash on this thread then.
        done.unwrap_or_else(|_| hash(&bytes))
    }

    pub(super) fn store_failed(&self, error: &dyn Display) {
        self.shared.store_failures.fetch_add(1, Ordering::Relaxed);
        debug!(%error, "cannot write object to disk");
    }
}
