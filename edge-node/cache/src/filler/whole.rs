//! Objects whose body is already complete when they are shared, and which are stored in one step.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use object::{key::Key, manifest::MANIFEST_BYTES_MAX};
use tracing::warn;

use super::Filler;
use crate::{
    entry::{Body, Entry, Head, Provenance, meta::SmallObject},
    memory::Item,
    sharing::Admitted,
    store::{self, IN_DIGEST, QueueSlot, Store},
    tiers::fill::FillOutcome,
    vary::{self, Vary},
};

impl Filler {
    /// Shares and stores a complete body: in one step if possible, otherwise on the streaming path.
    pub async fn share_complete(self, head: Admitted<Head>, from: Provenance, bytes: Bytes) {
        if !self.is_one_step(&head, bytes.len()) {
            // Boxed, because this future is large and rarely needed.
            return Box::pin(self.share(head, from).commit_with(bytes)).await;
        }
        // Copy the bytes, which would otherwise keep their whole read buffer alive.
        let own = Bytes::copy_from_slice(&bytes);
        self.share_in_one_step(head, from, own).await;
    }

    /// Checks whether an object with a body of `length` bytes can be stored in one step.
    fn is_one_step(&self, head: &Head, length: usize) -> bool {
        self.cache.fits_one_step(length)
            && vary::selecting_headers(&head.headers) == Vary::None
            && self.claimed == self.primary
    }

    async fn share_in_one_step(mut self, head: Admitted<Head>, from: Provenance, bytes: Bytes) {
        let mut head = head.into_inner();
        self.variants = None;
        head.length = Some(bytes.len() as u64);
        let SmallObject { head, meta, body } = SmallObject::new(head, bytes);
        let entry = self.entry_of(head, body.clone(), from);
        self.store_small(Arc::new(entry), storable(meta), body)
            .await;
    }

    fn entry_of(&self, head: Head, body: Bytes, from: Provenance) -> Entry {
        let object = store::new_object_id();
        Entry::new(self.primary, object, head, Body::Whole(body), from)
    }

    async fn store_small(mut self, entry: Arc<Entry>, meta: Option<Bytes>, body: Bytes) {
        let remaining = match meta {
            Some(meta) => self.store_whole(entry.clone(), meta, body).await,
            None => RemainingWork::Done,
        };
        self.conclude(FillOutcome::Shared(entry));
        self.finish(remaining).await;
    }

    /// Stores a complete body that fits in memory: in memory at once, and on disk in the background
    /// ([`store::Store::append_in_background`]). If the disk is too far behind, or evicts objects quickly, the write is
    /// deferred until a second request.
    pub(super) async fn store_whole(
        &self,
        entry: Arc<Entry>,
        meta: Bytes,
        bytes: Bytes,
    ) -> RemainingWork {
        let slot = if self.holds_back(&entry) {
            None
        } else {
            self.disk(entry.key).reserve(meta.len() + bytes.len()).await
        };
        self.store_with_slot(&entry, slot, meta, bytes)
    }

    /// Returns the disk for a small object.
    fn disk(&self, key: Key) -> &Store {
        self.cache.shared.store.target(key, 0)
    }

    /// Decides whether an entry is held back from disk until its second request, and marks it if so.
    fn holds_back(&self, entry: &Entry) -> bool {
        let store = self.disk(entry.key);
        let holds = store.holds_back() && !store.contains(entry.key);
        if holds {
            entry.held_back.store(true, Ordering::Relaxed);
        }
        holds
    }

    /// Stores `entry` in memory, and queues it for the disk if there is a write queue slot (`slot`).
    fn store_with_slot(
        &self,
        entry: &Arc<Entry>,
        slot: Option<QueueSlot>,
        meta: Bytes,
        bytes: Bytes,
    ) -> RemainingWork {
        let store = self.disk(entry.key);
        let held_back = &self.cache.shared.held_back;
        let key = entry.key;
        let object = entry.object;
        let is_kept = self.insert_if_current(key, Item::Entry(entry.clone()));
        let mut remaining = RemainingWork::Done;
        if is_kept && !entry.held_back.load(Ordering::Relaxed) {
            // Add the key to the digest before queueing the write, because a failed write removes it again.
            self.cache.digest().list(key, &entry.head);
            if store.contains(key) {
                // The disk has an older object under this key, which must be replaced so that it is not served again.
                remaining = RemainingWork::Replace(entry.clone(), meta, bytes);
            } else if !slot.is_some_and(|slot| {
                store.append_in_background(slot, key, object, IN_DIGEST, meta, bytes)
            }) {
                self.cache.digest().remove(key);
                entry.held_back.store(true, Ordering::Relaxed);
            }
        }
        if entry.held_back.load(Ordering::Relaxed) {
            held_back.fetch_add(1, Ordering::Relaxed);
        }
        // An object that was invalidated while it was being stored must be removed again.
        if self.is_current() {
            remaining
        } else {
            RemainingWork::Invalid(key)
        }
    }

    /// Does the remaining work after a small object was stored in memory.
    pub(super) async fn finish(&self, remaining: RemainingWork) {
        match remaining {
            RemainingWork::Done => {}
            RemainingWork::Invalid(key) => self.cache.forget(key).await,
            RemainingWork::Replace(entry, meta, bytes) => {
                let store = self.disk(entry.key);
                let key = entry.key;
                let object = entry.object;
                let body = store::Body::Inline(bytes);
                if let Err(error) = store
                    .append_object(key, object, IN_DIGEST, meta, body)
                    .await
                {
                    self.cache.store_failed(&error);
                }
                if !self.is_current() {
                    self.cache.forget(key).await;
                }
            }
        }
    }
}

/// The work that remains after a small object was stored in memory.
#[must_use]
pub(super) enum RemainingWork {
    Done,
    /// The object was invalidated in the meantime, and must be removed again.
    Invalid(Key),
    /// The object must be written with this meta block and body: until then, the disk has an older object under
    /// its key.
    Replace(Arc<Entry>, Bytes, Bytes),
}

/// Returns `meta` if it exists and is small enough to store; otherwise logs a warning.
pub(crate) fn storable(meta: Option<Bytes>) -> Option<Bytes> {
    let meta = meta.filter(|meta| meta.len() <= MANIFEST_BYTES_MAX);
    if meta.is_none() {
        warn!("response headers are too large to be stored");
    }
    meta
}
