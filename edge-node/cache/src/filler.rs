//! The fetching side of a fill: a [`Filler`] must deliver an outcome to all waiters.
//!
//! An object is stored [`whole`], or piece by piece through a [`body_writer`], at its [`pace`]. Its [`compressed`] copies are objects of
//! their own.

pub(crate) mod body_writer;
pub mod compressed;
mod pace;
mod whole;

use std::sync::Arc;

use bytes::Bytes;
use object::key::Key;
use runtime::request_error::ServeError;

use super::{
    entry::{Body, Entry, Head, Provenance},
    key,
    memory::Item,
    sharing::Admitted,
    store::{self, IN_DIGEST},
    tiers::{Cache, CacheState},
    vary::{self, Vary},
};
use crate::{
    entry::{
        meta::Meta,
        variants::{Variant, Variants},
    },
    memory::transfers::TransferMemory,
    tiers::fill::{Fill, FillObserver, FillOutcome, FillWaiter, abandoned},
};

/// The exclusive right to fetch a missing object. If it is dropped without an outcome, all waiters get an error.
pub struct Filler {
    pub(super) cache: Cache,
    pub(super) primary: Key,
    /// The key under which this fill is registered, so that other requests can find and join it.
    pub(super) claimed: Key,
    /// A variant key under which other requests also find this fill.
    pub(super) variant: Option<Key>,
    pub(super) variants: Option<Arc<Variants>>,
    /// Variants that were evicted to make room for this one.
    dropped: Vec<Variant>,
    pub(super) fill: Arc<Fill>,
    /// The fill level of the body once it is shared, which decides which requests may wait for it; see
    /// [`set_reach`](crate::entry::growing::GrowingBody::set_reach).
    pub(super) body_reach: u8,
    /// The memory for the body while it arrives.
    memory: Option<TransferMemory>,
    concluded: bool,
}

impl Filler {
    pub(super) fn new(
        cache: &Cache,
        key: Key,
        variants: Option<Arc<Variants>>,
        fill: Arc<Fill>,
    ) -> Self {
        Self {
            cache: cache.clone(),
            primary: fill.primary,
            claimed: key,
            variant: None,
            variants,
            dropped: Vec::new(),
            fill,
            body_reach: 0,
            memory: None,
            concluded: false,
        }
    }

    /// Waits for the outcome of this fill, like any other request.
    pub fn follow(&self) -> FillWaiter {
        self.fill.follow()
    }

    /// Sets the fill level: the highest shield level (region, cluster, origin) that this fill may fetch from. Call when
    /// the fill begins and when its level drops. A request checks the level before it waits ([`FillWaiter::reach`]), so
    /// that two fills never wait for each other.
    pub fn set_reach(&self, reach: u8) {
        self.fill.set_reach(reach);
    }

    /// Sets the fill level of the [shared](Filler::share) body, which decides which requests may wait for it; see
    /// [`set_reach`](crate::entry::growing::GrowingBody::set_reach). By default the body waits for no other fill.
    pub fn set_body_reach(&mut self, reach: u8) {
        self.body_reach = reach;
    }

    /// Holds `memory` for as long as the body needs it.
    pub fn hold(&mut self, memory: Option<TransferMemory>) {
        self.memory = memory;
    }

    /// Returns an observer of this fill's outcome that does not count as a waiter.
    pub fn observe(&self) -> FillObserver {
        FillObserver(self.fill.clone())
    }

    /// Returns the number of requests that wait for this fill, including the one that leads it.
    pub fn waiter_count(&self) -> usize {
        self.fill.waiter_count()
    }

    /// Returns once this fill has no waiters.
    pub async fn no_waiters(&self) {
        self.fill.no_waiters().await;
    }

    /// Checks whether the URL has variants, none of which matches the request.
    pub fn varies(&self) -> bool {
        self.variants.is_some()
    }

    /// Checks whether a page is stored for this fill's variant.
    pub fn replaces_page(&self) -> bool {
        self.cache.has_page(self.claimed)
    }

    /// Updates the revalidated `entry` with a new `head`, whose source is `from`.
    pub async fn refresh(mut self, entry: &Entry, head: Admitted<Head>, from: Provenance) {
        let head = head.into_inner();
        let object = entry.object;
        let key = entry.key;
        let body = entry.body.clone();
        let fresh = Arc::new(Entry::new(key, object, head, body, from));
        let shared = self.cache.shared.clone();
        let CacheState { memory, store, .. } = &*shared;
        let fits = memory.accepts(&fresh.body);
        // The origin confirmed the entry before it was invalidated, so do not bring it back.
        if !self.is_current()
            || fits && !self.insert_if_current(fresh.key, Item::Entry(fresh.clone()))
        {
            return self.conclude(FillOutcome::Retry);
        }
        self.conclude(FillOutcome::Refreshed(fresh.clone()));
        self.cache.digest().list(self.primary, &fresh.head);
        if let (Some(manifest), Some(body)) = (fresh.manifest(), stored_body(&fresh.body)) {
            let claimed = fresh.key == self.primary;
            let store = store.target(fresh.key, 0);
            let flags = store
                .flags(fresh.key)
                .unwrap_or(if claimed { IN_DIGEST } else { 0 });
            let length = manifest.length;
            let hashes = &manifest.pieces;
            if let Some(meta) = Meta::encode_object(&fresh.head, length, hashes)
                && let Err(error) = store
                    .append_object(fresh.key, object, flags, meta, body)
                    .await
            {
                self.cache.store_failed(&error);
            }
        }
        if !self.is_current() {
            self.cache.forget(fresh.key).await;
        }
    }

    /// Puts `item` into memory, unless this fill was cancelled. `forget` takes the same lock first, so a removed item
    /// cannot reappear.
    pub(super) fn insert_if_current(&self, key: Key, item: Item) -> bool {
        let _fills = self.cache.fills();
        let current = self.is_current();
        if current {
            self.cache.shared.memory.insert(key, item);
        }
        current
    }

    /// Returns the key of the URL.
    pub fn primary(&self) -> Key {
        self.primary
    }

    /// Invalidates all variants of the URL stored up to `before_ms`. This fill's own object stays valid.
    pub async fn supersede(&mut self, before_ms: u64) {
        self.cache.shared.changes.record(self.primary, before_ms);
        self.cache
            .cancel_fills(|_, fill| fill.primary == self.primary && !Arc::ptr_eq(fill, &self.fill));
        self.variants = None;
        for key in [self.primary, self.claimed] {
            self.cache.remove(key).await;
        }
    }

    /// Ends the fill with a response that cannot be shared. With `remember`, the key becomes hit-for-pass for a few
    /// seconds.
    pub fn not_shared(mut self, remember: bool) {
        if remember {
            let taken = self.fill.start.at.elapsed();
            self.cache.start_hit_for_pass_after(self.primary, taken);
        }
        self.release();
        self.conclude(FillOutcome::NotShared);
    }

    /// Removes the stored object, because the origin has a newer version.
    pub async fn forget_stored(&self) {
        let CacheState { memory, store, .. } = &*self.cache.shared;
        // A replaced fill may still be writing. Most private URLs were never stored, and need no record on disk.
        if memory.peek(self.claimed).is_some()
            || store.contains(self.claimed)
            || self.fill.with_replaced().count() > 1
        {
            self.cache.remove(self.claimed).await;
        }
    }

    /// Ends the fill with a response that does not apply to the waiters, so they repeat their lookup.
    pub fn retry_lookups(mut self) {
        // A waiter that woke before the release would join this fill again, and use up its lookups.
        self.release();
        self.conclude(FillOutcome::Retry);
    }

    /// Fails the fill. All waiters get the error.
    pub fn fail(mut self, error: ServeError) {
        self.conclude(FillOutcome::Failed(error));
    }

    pub(super) fn conclude(&mut self, outcome: FillOutcome) {
        self.concluded = true;
        self.fill.end(outcome);
    }

    /// Returns the key for a response with this head, and records the variant if the response has `Vary`.
    pub(super) fn storage_key(&mut self, head: &Head) -> Key {
        let Vary::Headers(names) = vary::selecting_headers(&head.headers) else {
            self.variants = None;
            return self.primary;
        };
        let spec = names.iter().map(|name| name.as_str().to_owned()).collect();
        let mut variants = self.newest_variants().with(spec);
        let key = key::variant_key(self.primary, variants.salt, &head.selected_by);
        self.dropped.extend(variants.add(key));
        let variants = Arc::new(variants);
        self.variants = Some(variants.clone());
        self.insert_if_current(self.primary, Item::Variants(variants));
        key
    }

    /// Returns the current variants: other fills may have added some, or an invalidation may have removed them all.
    fn newest_variants(&self) -> Variants {
        match self.cache.shared.memory.find(self.primary) {
            Some(Item::Variants(newest)) => (*newest).clone(),
            _ => match self.variants.as_ref().filter(|_| self.is_current()) {
                Some(known) => (**known).clone(),
                None => Variants {
                    salt: store::new_object_id(),
                    specs: Vec::new(),
                    known: Vec::new(),
                },
            },
        }
    }

    /// Writes the list of variants to disk, and removes the variants that no longer fit.
    pub(super) async fn store_marker(&mut self) -> Result<(), store::AppendError> {
        let store = self.cache.shared.store.target(self.primary, 0);
        if let Some(meta) = Meta::encode_variants(&self.newest_variants()) {
            let marker = store::new_object_id();
            let empty = store::Body::Inline(Bytes::new());
            store
                .append_object(self.primary, marker, IN_DIGEST, meta, empty)
                .await?;
        }
        for dropped in std::mem::take(&mut self.dropped) {
            self.cache.forget(dropped.key).await;
        }
        Ok(())
    }

    /// Checks whether the result of this fill is still wanted; a purge or an invalidation cancels it.
    pub(super) fn is_current(&self) -> bool {
        !self.fill.is_cancelled()
    }

    /// Checks that no other fill has replaced this one.
    pub(super) fn is_newest(&self) -> bool {
        let fills = self.cache.fills();
        let newest = fills.get(&self.claimed);
        newest.is_some_and(|fill| Arc::ptr_eq(fill, &self.fill))
    }

    pub(super) fn release(&self) {
        let is_own = |fill: &Arc<Fill>| Arc::ptr_eq(fill, &self.fill);
        let mut fills = self.cache.fills();
        for key in [Some(self.claimed), self.variant].into_iter().flatten() {
            if fills.get(&key).is_some_and(is_own) {
                fills.remove(&key);
            }
        }
    }
}

impl Drop for Filler {
    fn drop(&mut self) {
        if !self.concluded {
            // Before the fill begins, the filler belongs to a request, whose client may have disconnected.
            let has_begun = self.fill.has_begun();
            self.conclude(if has_begun {
                abandoned()
            } else {
                FillOutcome::Retry
            });
        }
        self.release();
    }
}

/// Converts a body to the store's form; `None` if it is growing or only on disk.
pub(super) fn stored_body(body: &Body) -> Option<store::Body> {
    match body {
        Body::Whole(bytes) => Some(store::Body::Inline(bytes.clone())),
        Body::Pieces { hashes, .. } => {
            let count = u32::try_from(hashes.len()).unwrap_or(u32::MAX);
            Some(store::Body::Pieces(count))
        }
        Body::DiskBacked(_) | Body::Growing(_) => None,
    }
}
