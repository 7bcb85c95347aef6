//! The search for a stored object, in memory and then on disk, under a key and its variants. An object that is read
//! from disk, or requested again, moves between the tiers.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use http::{HeaderMap, HeaderName};
use object::key::Key;
use tracing::warn;

use super::{Cache, CacheState};
use crate::{
    Source,
    entry::{Body, Entry, Provenance, disk_backed::DiskBackedBody, meta::Meta, variants::Variants},
    key,
    memory::Item,
    policy,
    store::{self, IN_DIGEST, NONBLOCKING_BYTES_MAX, StoredObject},
    vary,
};

impl Cache {
    /// Returns the stored response for a key, if it is in memory or can be read without blocking; its body may be
    /// disk-backed ([`Cache::body`]). `vary_headers` returns the request headers with the given names. Holds a lock for
    /// a few instructions only.
    pub fn find_nonblocking(
        &self,
        key: Key,
        vary_headers: impl Fn(&[HeaderName]) -> HeaderMap,
        now_ms: u64,
    ) -> Option<Arc<Entry>> {
        let store = &self.shared.store;
        let entry = match self.item_nonblocking(key)? {
            Item::Entry(entry) => entry,
            Item::Variants(variants) => variants.specs.iter().find_map(|spec| {
                let names = names(spec);
                let values = vary::normal_values(&names, &vary_headers(&names));
                let variant = key::variant_key(key, variants.salt, &values);
                match self.item_nonblocking(variant)? {
                    Item::Entry(entry) => Some(entry),
                    Item::Variants(_) => None,
                }
            })?,
        };
        if entry.is_touch_due(now_ms) {
            store.touch(key);
            if entry.key != key {
                store.touch(entry.key);
            }
        }
        self.admit(&entry);
        Some(entry)
    }

    /// Returns the body of an entry from [`Cache::find_nonblocking`] and its tier, if it is small and can be read
    /// without blocking.
    pub fn body(&self, entry: &Entry) -> Option<(Bytes, Source)> {
        let disk_backed = match &entry.body {
            Body::Whole(bytes) => return Some((bytes.clone(), entry.source)),
            Body::DiskBacked(disk_backed) => disk_backed,
            Body::Pieces { .. } | Body::Growing(_) => return None,
        };
        let disk = self.shared.store.holder(entry.key);
        let stored = disk.read_object_nonblocking(entry.key, is_intact)?;
        let bytes = match stored.body {
            store::Body::Inline(bytes) if stored.object == entry.object => bytes,
            _ => return None,
        };
        if disk_backed.is_worth_keeping() {
            let whole = entry.with_body(Body::Whole(bytes.clone()));
            self.promote(entry.key, Item::Entry(Arc::new(whole)), true);
        }
        Some((bytes, Source::Disk))
    }

    /// Checks whether the responses stored for a key vary by this request header, as far as that can be read without
    /// blocking.
    pub fn varies_by(&self, key: Key, header_name: &HeaderName) -> bool {
        match self.item_nonblocking(key) {
            Some(Item::Variants(variants)) => {
                let mut names = variants.specs.iter().flatten();
                names.any(|name| name == header_name.as_str())
            }
            _ => false,
        }
    }

    /// Checks whether a page is stored for a key, fresh or not, rather than only an error such as 404.
    pub fn has_page(&self, key: Key) -> bool {
        let is_page = |item: &Item| match item {
            Item::Entry(entry) => policy::withdrawal(entry.head.status).is_none(),
            Item::Variants(_) => false,
        };
        let is_there = |key: Key, item: Option<Item>| match item {
            Some(item) => is_page(&item),
            // The item would have to be read from disk, which is not worth the wait.
            None => self.shared.store.contains(key),
        };
        match self.item_nonblocking(key) {
            Some(Item::Variants(variants)) => {
                let mut known = variants.known.iter();
                known.any(|variant| is_there(variant.key, self.item_nonblocking(variant.key)))
            }
            item => is_there(key, item),
        }
    }

    /// Returns the stored response for a key and these request headers, fresh or not, without fetching.
    pub async fn stored(&self, key: Key, headers: &HeaderMap) -> Option<Arc<Entry>> {
        self.find(key, headers).await.entry
    }

    pub(crate) async fn find(&self, key: Key, headers: &HeaderMap) -> StoredMatch {
        match self.item(key).await {
            None => StoredMatch::new(None, vec![key], None),
            Some(Item::Entry(entry)) => StoredMatch::new(Some(entry), vec![key], None),
            // Data from older releases may contain an empty list of variants.
            Some(Item::Variants(variants)) if variants.specs.is_empty() => {
                StoredMatch::new(None, vec![key], None)
            }
            Some(Item::Variants(variants)) => {
                let mut candidates = Vec::with_capacity(variants.specs.len());
                for spec in &variants.specs {
                    let values = vary::normal_values(&names(spec), headers);
                    let variant = key::variant_key(key, variants.salt, &values);
                    candidates.push(variant);
                    if let Some(Item::Entry(entry)) = self.item(variant).await {
                        return StoredMatch::new(Some(entry), vec![variant], Some(variants));
                    }
                }
                StoredMatch::new(None, candidates, Some(variants))
            }
        }
    }

    /// Returns the item under `key`, if it is in memory or can be read without blocking.
    pub(super) fn item_nonblocking(&self, key: Key) -> Option<Item> {
        if let Some(item) = self.shared.memory.find(key) {
            return Some(item);
        }
        self.read_nonblocking(key)
    }

    /// Returns the item under `key`. Does not block, count a use, or load the item into the memory tier.
    pub(super) fn peek(&self, key: Key) -> Option<Item> {
        let CacheState { memory, store, .. } = &*self.shared;
        let read = || {
            item_of(
                key,
                store.holder(key).read_object_nonblocking(key, is_intact)?,
            )
        };
        memory.peek(key).or_else(read)
    }

    fn read_nonblocking(&self, key: Key) -> Option<Item> {
        let disk = self.shared.store.holder(key);
        let stored = disk.read_object_nonblocking(key, is_intact)?;
        let item = item_of(key, stored)?;
        self.promote(key, item.clone(), false);
        Some(item)
    }

    /// Puts an item that was read from disk into memory. A body that is in the page cache anyway is kept only if there
    /// is room, or if it `is_wanted`.
    fn promote(&self, key: Key, item: Item, is_wanted: bool) {
        let CacheState { memory, store, .. } = &*self.shared;
        let kept = match &item {
            Item::Entry(entry) => match &entry.body {
                Body::Whole(bytes) => {
                    let fits = bytes.len() as u64 <= memory.object_bytes_max();
                    let wanted = is_wanted || memory.has_space(entry.memory_bytes());
                    let disk_backed =
                        DiskBackedBody::new(bytes.len() as u64).filter(|_| !(fits && wanted));
                    let body = match disk_backed {
                        Some(disk_backed) => Body::DiskBacked(Arc::new(disk_backed)),
                        None if !fits => return,
                        // Copy the body: its buffer may be larger, and must go back to the pool.
                        None if bytes.len() < NONBLOCKING_BYTES_MAX as usize => {
                            Body::Whole(Bytes::copy_from_slice(bytes))
                        }
                        None => Body::Whole(bytes.clone()),
                    };
                    Item::Entry(Arc::new(entry.with_body(body)))
                }
                _ => item,
            },
            Item::Variants(_) => item,
        };
        // Do not overwrite an insertion or removal that happened while this item was read from disk.
        let _fills = self.fills();
        let is_newest = match (memory.peek(key), &kept) {
            (None, _) => store.contains(key),
            (Some(Item::Entry(current)), Item::Entry(kept)) => {
                current.object == kept.object
                    && matches!(current.body, Body::DiskBacked(_))
                    && !matches!(kept.body, Body::DiskBacked(_))
            }
            _ => false,
        };
        if is_newest {
            memory.insert(key, kept);
        }
    }

    /// Returns the item under `key`, from memory or else from disk, with its body if that is small.
    pub(crate) async fn item(&self, key: Key) -> Option<Item> {
        let CacheState { memory, store, .. } = &*self.shared;
        let is_disk_backed =
            |item: &Item| matches!(item, Item::Entry(e) if matches!(e.body, Body::DiskBacked(_)));
        if let Some(item) = memory.find(key).filter(|item| !is_disk_backed(item)) {
            store.touch(key);
            if let Item::Entry(entry) = &item {
                self.admit(entry);
            }
            return Some(item);
        }
        if !store.contains(key) {
            return None;
        }
        if let Some(item) = self.read_nonblocking(key) {
            store.touch(key);
            return Some(item);
        }
        let prove = move |stored| is_intact(&stored).then(|| item_of(key, stored))?;
        let item = match store.holder(key).read_object(key, prove).await {
            Ok(item) => item?,
            Err(error) => {
                warn!(%key, %error, "cannot read object from disk; dropping it");
                self.forget(key).await;
                return None;
            }
        };
        store.touch(key);
        self.promote(key, item.clone(), true);
        Some(item)
    }

    /// Writes a held-back entry to disk, because it was requested again.
    fn admit(&self, entry: &Arc<Entry>) {
        if !entry.held_back.load(Ordering::Relaxed) {
            return;
        }
        let Ok(slot) = self.shared.admission_slots.clone().try_acquire_owned() else {
            return;
        };
        // If several requests come at once, only one writes.
        if !entry.held_back.swap(false, Ordering::Relaxed) {
            return;
        }
        let cache = self.clone();
        let entry = entry.clone();
        runtime::spawn(async move {
            let _slot = slot;
            let Body::Whole(bytes) = &entry.body else {
                return;
            };
            let Some(meta) = Meta::encode_small(&entry.head, bytes) else {
                return;
            };
            let CacheState { memory, store, .. } = &*cache.shared;
            let key = entry.key;
            let body = store::Body::Inline(bytes.clone());
            let written = store
                .target(key, 0)
                .append_object(key, entry.object, IN_DIGEST, meta, body)
                .await;
            // An entry that was invalidated or replaced while it was written must not come back. (If memory has evicted
            // it meanwhile, that looks the same, and costs a miss.)
            match (written, memory.find(key)) {
                (Err(error), _) => cache.store_failed(&error),
                (Ok(()), Some(Item::Entry(current))) if current.object == entry.object => {
                    cache.digest().list(key, &entry.head);
                }
                // The newer entry stays in memory. On disk, either may have been written last, so remove the key there.
                (Ok(()), Some(_)) => {
                    if let Err(error) = store.remove(key).await {
                        cache.store_failed(&error);
                    }
                }
                (Ok(()), None) => cache.forget(key).await,
            }
        });
    }
}

/// Checks whether the body of a record on disk matches its checksum.
fn is_intact(stored: &StoredObject) -> bool {
    let store::Body::Inline(bytes) = &stored.body else {
        return true;
    };
    Meta::matches_body(&stored.meta, bytes)
}

/// Decodes the item in a record on disk.
fn item_of(key: Key, stored: StoredObject) -> Option<Item> {
    let (head, manifest) = match Meta::decode(&stored.meta)? {
        Meta::Variants(variants) => return Some(Item::Variants(Arc::new(variants))),
        Meta::Object(head, manifest) => (head, manifest),
    };
    let body = match stored.body {
        store::Body::Inline(bytes) => Body::Whole(bytes),
        store::Body::Pieces(_) => Body::Pieces {
            hashes: manifest.pieces.into(),
            length: manifest.length,
        },
    };
    let mut entry = Entry::new(key, stored.object, *head, body, Provenance::Store);
    entry.source = Source::Disk;
    Some(Item::Entry(Arc::new(entry)))
}

fn names(spec: &[String]) -> Vec<HeaderName> {
    spec.iter()
        .filter_map(|name| HeaderName::from_bytes(name.as_bytes()).ok())
        .collect()
}

pub(crate) struct StoredMatch {
    pub(crate) entry: Option<Arc<Entry>>,
    /// The keys under which the entry could be stored, the likeliest first; never empty.
    pub(crate) candidates: Vec<Key>,
    pub(crate) variants: Option<Arc<Variants>>,
}

impl StoredMatch {
    fn new(
        entry: Option<Arc<Entry>>,
        candidates: Vec<Key>,
        variants: Option<Arc<Variants>>,
    ) -> Self {
        Self {
            entry,
            candidates,
            variants,
        }
    }

    /// Checks whether `entry` is the object that was found, and has not been revalidated since.
    pub(crate) fn is_up_to_date_with(&self, entry: &Entry) -> bool {
        self.entry.as_ref().is_some_and(|found| {
            entry.object == found.object && entry.head.fetched_at <= found.head.fetched_at
        })
    }
}
