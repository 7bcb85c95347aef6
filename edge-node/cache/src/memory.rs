//! The memory tier: objects, and pieces of large ones, that can be served without touching the disk. The only file that
//! uses quick_cache.
//!
//! Small objects and pieces share one budget, so that it goes to whichever are requested. A new item starts on
//! probation and is promoted by a second use: a scan of a file larger than the tier evicts its own pieces, not hot
//! objects.

pub mod budget;
pub mod transfers;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
};

use bytes::Bytes;
use object::{key::Key, manifest::PIECE_BYTES};
use quick_cache::{DefaultHashBuilder, Lifecycle, OptionsBuilder, Weighter, sync};

use self::budget::Budget;
use super::entry::{Body, Entry};
use crate::{TierUsage, entry::variants::Variants};

/// One object or piece may take at most 1/`ITEM_SHARE` of the tier. A larger one stays on disk, where the page cache
/// serves it, because it would evict everything else.
const ITEM_SHARE: u64 = 16;
/// The tier's bookkeeping overhead per item, in bytes.
const ITEM_OVERHEAD: u64 = 128;
/// The object size assumed when reserving table capacity, which takes no memory until it is used. A table that grows
/// under load stalls every request for milliseconds.
const SMALL_BYTES: u64 = 1024;
/// Maximum number of reserved table slots, each a few hundred bytes of address space.
const RESERVED_MAX: u64 = 1 << 22;
/// Number of ghost entries (keys of evicted items) per 4 KiB of capacity, so one per 20 KiB. An item with a ghost entry
/// skips probation when it is inserted again. More ghosts also protect rarely used items: with 2.5 times as many,
/// periodic scans lowered the hit ratio by 17 percentage points (`tests/bench/tiers.rs`).
const GHOST_SHARE: f64 = 0.2;
/// Minimum capacity of a shard, in pieces. Each shard has its own lock and budget, and must be large enough that the
/// distribution of keys does not decide what is evicted.
const SHARD_PIECES_MIN: u64 = 32;
/// Maximum number of shards per CPU: enough to make lock contention rare.
const SHARDS_PER_CPU: usize = 4;

/// The value that the memory tier holds under a cache key.
#[derive(Clone)]
pub enum Item {
    /// A cached response.
    Entry(Arc<Entry>),
    /// The list of the key's variants, each stored under a key of its own.
    Variants(Arc<Variants>),
}

/// The memory tier. A clone-able handle.
#[derive(Clone)]
pub struct Memory {
    items: Arc<sync::Cache<TierKey, Value, ByteWeighter, DefaultHashBuilder, Counts>>,
    counts: Counts,
    item_bytes_max: u64,
    /// The memory besides the tier; at first in proportion to it.
    pub budget: Budget,
}

/// The internal key of an item. Object IDs are never reused, so a piece that outlives its object is never found.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum TierKey {
    Item(Key),
    Piece { object: u64, index: u32 },
}

#[derive(Clone)]
enum Value {
    Item(Item),
    Piece(Bytes),
}

impl Memory {
    /// Creates a tier of at most `bytes_max` bytes.
    pub fn new(bytes_max: u64) -> Self {
        // Estimate the item count from an average of 4 KiB. The tier is limited by bytes, not by this count.
        let estimate = usize::try_from(bytes_max / 4096)
            .unwrap_or(usize::MAX)
            .max(64);
        let cpus = thread::available_parallelism().map_or(1, usize::from);
        let shards = usize::try_from(bytes_max / (SHARD_PIECES_MIN * PIECE_BYTES as u64))
            .unwrap_or(usize::MAX)
            .clamp(1, cpus * SHARDS_PER_CPU);
        let options = OptionsBuilder::new()
            .estimated_items_capacity(estimate)
            .weight_capacity(bytes_max)
            .ghost_allocation(GHOST_SHARE)
            .shards(shards)
            .build()
            .expect("both capacities are set");
        let counts = Counts::default();
        let items = sync::Cache::with_options(
            options,
            ByteWeighter,
            DefaultHashBuilder::default(),
            counts.clone(),
        );
        let reserved = (bytes_max / SMALL_BYTES).min(RESERVED_MAX);
        items.reserve(usize::try_from(reserved).unwrap_or(0));
        Self {
            items: Arc::new(items),
            counts,
            item_bytes_max: (bytes_max / ITEM_SHARE).min(PIECE_BYTES as u64),
            budget: Budget::new(bytes_max),
        }
    }

    /// Returns the item under `key`.
    pub fn find(&self, key: Key) -> Option<Item> {
        match self.items.get(&TierKey::Item(key))? {
            Value::Item(item) => Some(item),
            Value::Piece(_) => None,
        }
    }

    /// Removes all items.
    pub fn clear(&self) {
        self.items.clear();
    }

    /// Checks whether `bytes` more fit without an eviction.
    pub fn has_space(&self, bytes: u64) -> bool {
        self.items.weight() + ITEM_OVERHEAD + bytes <= self.items.capacity()
    }

    /// Returns the item under `key`, without counting this as a use.
    pub fn peek(&self, key: Key) -> Option<Item> {
        match self.items.peek(&TierKey::Item(key))? {
            Value::Item(item) => Some(item),
            Value::Piece(_) => None,
        }
    }

    /// Puts `item` under `key`, in place of an older one.
    pub fn insert(&self, key: Key, item: Item) {
        let name = TierKey::Item(key);
        let new = object_of(&item);
        if let Some(Value::Item(old)) = self.items.peek(&name)
            && object_of(&old) != new
        {
            self.forget_pieces_of(&old);
        }
        self.items
            .insert_with_lifecycle(name, Value::Item(item), &mut Some(name));
    }

    /// Removes `key` and the pieces of its object.
    pub fn remove(&self, key: Key) {
        if let Some((_, Value::Item(item))) = self.items.remove(&TierKey::Item(key)) {
            self.forget_pieces_of(&item);
        }
    }

    /// Returns piece `index` of `object`.
    pub fn piece(&self, object: u64, index: u32) -> Option<Bytes> {
        match self.items.get(&TierKey::Piece { object, index })? {
            Value::Piece(bytes) => Some(bytes),
            Value::Item(_) => None,
        }
    }

    /// Keeps a piece, which must have been verified: it is not verified again when it is read from here.
    pub fn insert_piece(&self, object: u64, index: u32, bytes: Bytes) {
        if bytes.len() as u64 <= self.item_bytes_max {
            self.counts.pieces.fetch_add(1, Relaxed);
            let name = TierKey::Piece { object, index };
            self.items.insert(name, Value::Piece(bytes));
        }
    }

    /// Removes the first `count` pieces of `object`.
    pub fn forget_pieces(&self, object: u64, count: usize) {
        for index in (0..).take(count) {
            if self
                .items
                .remove(&TierKey::Piece { object, index })
                .is_some()
            {
                self.counts.pieces.fetch_sub(1, Relaxed);
            }
        }
    }

    fn forget_pieces_of(&self, item: &Item) {
        if let Item::Entry(entry) = item
            && let Body::Pieces { hashes, .. } = &entry.body
        {
            self.forget_pieces(entry.object, hashes.len());
        }
    }

    /// Checks whether a body is small enough for this tier; a body in pieces always is.
    pub fn accepts(&self, body: &Body) -> bool {
        !matches!(body, Body::Whole(bytes) if bytes.len() as u64 > self.item_bytes_max)
    }

    /// Returns the maximum size of a body that is kept as a single item.
    pub fn object_bytes_max(&self) -> u64 {
        self.item_bytes_max
    }

    /// Returns the tier's usage; pieces do not count as objects.
    pub fn usage(&self) -> TierUsage {
        let pieces = self.counts.pieces.load(Relaxed);
        TierUsage {
            bytes: self.items.weight(),
            objects: (self.items.len() as u64).saturating_sub(pieces),
            evicted: self.counts.evicted.load(Relaxed),
        }
    }
}

/// Returns the ID of the object in `item`; `None` for a list of variants.
fn object_of(item: &Item) -> Option<u64> {
    match item {
        Item::Entry(entry) => Some(entry.object),
        Item::Variants(_) => None,
    }
}

#[derive(Clone)]
struct ByteWeighter;

impl Weighter<TierKey, Value> for ByteWeighter {
    fn weight(&self, _: &TierKey, value: &Value) -> u64 {
        ITEM_OVERHEAD
            + match value {
                Value::Item(Item::Entry(entry)) => entry.memory_bytes(),
                Value::Item(Item::Variants(variants)) => variants.memory_bytes(),
                Value::Piece(bytes) => bytes.len() as u64,
            }
    }
}

/// Counters of the memory tier: pieces currently held, and objects evicted since startup.
#[derive(Clone, Default)]
struct Counts {
    pieces: Arc<AtomicU64>,
    evicted: Arc<AtomicU64>,
}

impl Lifecycle<TierKey, Value> for Counts {
    /// The item that is being inserted. Its earlier value is replaced, not evicted.
    type RequestState = Option<TierKey>;

    fn on_evict(&self, inserted: &mut Option<TierKey>, name: TierKey, _: Value) {
        match name {
            TierKey::Item(_) if *inserted == Some(name) => return,
            TierKey::Item(_) => self.evicted.fetch_add(1, Relaxed),
            TierKey::Piece { .. } => self.pieces.fetch_sub(1, Relaxed),
        };
    }
}

/// A bounded set of keys that evicts rarely used ones.
pub(super) struct RecentKeys(sync::Cache<Key, ()>);

impl RecentKeys {
    pub(super) fn new(keys_max: usize) -> Self {
        Self(sync::Cache::new(keys_max))
    }

    pub(super) fn insert(&self, key: Key) {
        self.0.insert(key, ());
    }

    pub(super) fn remove(&self, key: Key) {
        self.0.remove(&key);
    }

    pub(super) fn contains(&self, key: Key) -> bool {
        self.0.get(&key).is_some()
    }
}
