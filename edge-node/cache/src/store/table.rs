//! The table in RAM: the location on disk of every object and every piece.
//!
//! The table is derived from the records in write order: [`ObjectTable::apply`] follows the writer, and replays the log
//! at startup. Pure: no disk, no clock, and no lock is held longer than it takes to walk one shard.
//!
//! Locks are taken in the order shard, large; never two shards at once.

use std::{
    collections::HashMap,
    hash::{BuildHasher, Hash, Hasher},
    num::NonZeroU32,
    ops::{Range, RangeInclusive},
    sync::{Mutex, MutexGuard},
};

use object::key::{Key, KeyHashes};

use super::segment::{Entry, Kind};

pub(super) use runtime::sync::locked;

/// Shards of the table: enough that no lookup waits long for a walk over one of them (1/64 of a
/// million objects is 0.1 ms).
const SHARDS: usize = 64;
/// Maximum number of segment evictions that a popular object survives after its last hit. With one instead of three,
/// the hit ratio is one percentage point lower.
const HITS_MAX: u8 = 3;
/// Memory for one object: 1.6 slots of 33 bytes, and its part of the digest.
const OBJECT_BYTES: u64 = 56;
/// Maximum number of pieces of one object: a body of 64 GiB in pieces of 1 MiB.
pub(super) const PIECES_MAX: u32 = 1 << 16;

/// The start of a record on disk. Later records compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    pub(super) segment: u32,
    pub(super) offset: u32,
}

/// The location and length of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) at: Location,
    pub(super) len: NonZeroU32,
}

impl Span {
    pub(super) fn new(at: Location, len: u32) -> Self {
        let len = NonZeroU32::new(len).expect("a record has a header");
        Self { at, len }
    }
}

/// The table entry of one object: 16 bytes besides its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    pub(super) span: Span,
    pub(super) flags: u8,
    /// Whether the body is stored in pieces.
    pub(super) large: bool,
    /// Hit credits, at most [`HITS_MAX`]: each lets the object be copied forward once when its segment is evicted.
    pub(super) hits: u8,
}

/// The records that one object has in a segment, if the object has had hits and is to be copied before eviction.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HotObject {
    pub(super) bytes: u64,
    pub(super) spans: Vec<Span>,
    /// For a large object, the bytes in all segments that must still be copied for it to survive this turn of the ring.
    pub(super) rest_bytes: Option<u64>,
}

/// Keys as bytes: a `u128` would be aligned to 16 and cost a third more memory.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Bytes([u8; 16]);

impl Hash for Bytes {
    fn hash<H: Hasher>(&self, to: &mut H) {
        to.write_u128(u128::from_le_bytes(self.0));
    }
}

type Shard = HashMap<Bytes, Slot, KeyHashes>;

pub(super) struct ObjectTable {
    shards: Box<[Mutex<Shard>]>,
    large: Mutex<LargeObjects>,
    /// Clients influence keys, so a hash with a secret seed selects the shard.
    hasher: KeyHashes,
}

/// Objects with bodies in pieces.
#[derive(Default)]
struct LargeObjects {
    objects: HashMap<u64, Pieces>,
    of_key: HashMap<Bytes, u64, KeyHashes>,
}

/// The pieces of one object that are on disk.
#[derive(Default)]
struct Pieces {
    /// The object's key and piece count; `None` while it is being filled.
    head: Option<(Key, u32)>,
    spans: Vec<Option<Span>>,
    /// The segment of the first piece that was written. No piece is in an older one, so most objects of a large disk need
    /// no search when a segment is evicted.
    first_segment: u32,
}

impl Pieces {
    fn is_complete(&self, count: u32) -> bool {
        self.spans
            .get(..count as usize)
            .is_some_and(|spans| spans.iter().all(Option::is_some))
    }

    /// Returns the pieces that are in these segments.
    fn spans_in(&self, segments: RangeInclusive<u32>) -> impl Iterator<Item = Span> {
        let spans = (self.first_segment <= *segments.end()).then_some(&self.spans);
        let spans = spans.into_iter().flatten().flatten().copied();
        spans.filter(move |span| segments.contains(&span.at.segment))
    }
}

impl LargeObjects {
    /// Removes the large object under `key` and its pieces, unless its ID is `except`.
    fn forget_key(&mut self, key: Key, except: Option<u64>) {
        if let Some(object) = self.of_key.get(&bytes(key)).copied()
            && Some(object) != except
        {
            self.of_key.remove(&bytes(key));
            self.objects.remove(&object);
        }
    }
}

impl ObjectTable {
    pub(super) fn new() -> Self {
        Self {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            large: Mutex::default(),
            hasher: KeyHashes::default(),
        }
    }

    pub(super) fn slot(&self, key: Key) -> Option<Slot> {
        self.shard(key).get(&bytes(key)).copied()
    }

    /// Changes the slot of `key`, if there is one.
    fn change(&self, key: Key, change: impl FnOnce(&mut Slot)) {
        if let Some(slot) = self.shard(key).get_mut(&bytes(key)) {
            change(slot);
        }
    }

    /// Credits the object of `key`, if there is one, with a hit.
    pub(super) fn touch(&self, key: Key) {
        self.change(key, |slot| slot.hits = (slot.hits + 1).min(HITS_MAX));
    }

    /// Returns the locations of these pieces of `object`, if all of them exist.
    pub(super) fn pieces(&self, object: u64, numbers: Range<u32>) -> Option<Vec<Span>> {
        let large = self.large();
        let spans = &large.objects.get(&object)?.spans;
        let spans = spans.get(numbers.start as usize..numbers.end as usize)?;
        spans.iter().copied().collect()
    }

    pub(super) fn is_complete(&self, object: u64, count: u32) -> bool {
        let large = self.large();
        large
            .objects
            .get(&object)
            .is_some_and(|p| p.is_complete(count))
    }

    /// Applies the record at `at`. Records must come in the order in which they were written.
    ///
    /// A large object is added even if pieces are missing; see [`ObjectTable::drop_torn`].
    pub(super) fn apply(&self, at: Location, entry: &Entry) {
        let span = Span::new(at, entry.len);
        match entry.kind {
            Kind::Object => self.install(span, entry),
            Kind::Piece if entry.index < PIECES_MAX => {
                let mut large = self.large();
                let pieces = large.objects.entry(entry.object).or_default();
                if pieces.spans.is_empty() {
                    pieces.first_segment = at.segment;
                }
                let spans = &mut pieces.spans;
                let index = entry.index as usize;
                if spans.len() <= index {
                    spans.resize(index + 1, None);
                }
                spans[index] = Some(span);
            }
            Kind::Piece => {}
            Kind::Tombstone => self.remove(entry.key),
        }
    }

    fn install(&self, span: Span, entry: &Entry) {
        let key = entry.key;
        let object = entry.object;
        let mut shard = self.shard(key);
        let mut slot = Slot {
            span,
            flags: entry.flags,
            large: entry.index > 0,
            hits: 0,
        };
        if slot.large {
            let mut large = self.large();
            large.forget_key(key, Some(object));
            let pieces = large.objects.entry(object).or_default();
            match pieces.head {
                // Object IDs are unique; if two ever collide, the second object is ignored.
                Some((other, _)) if other != key => return,
                // An object whose metadata is rewritten for the same pieces keeps its hit credits.
                Some(_) => slot.hits = shard.get(&bytes(key)).map_or(0, |old| old.hits),
                None => {}
            }
            pieces.head = Some((key, entry.index));
            large.of_key.insert(bytes(key), object);
        } else if shard.get(&bytes(key)).is_some_and(|old| old.large) {
            self.large().forget_key(key, None);
        }
        shard.insert(bytes(key), slot);
    }

    /// Removes the object of `key` and its pieces.
    pub(super) fn remove(&self, key: Key) {
        let mut shard = self.shard(key);
        if shard.remove(&bytes(key)).is_some_and(|slot| slot.large) {
            self.large().forget_key(key, None);
        }
    }

    /// Discards the pieces of an object that was never committed. Pieces of a stored object stay.
    pub(super) fn forget_pieces(&self, object: u64) {
        let mut large = self.large();
        if large.objects.get(&object).is_some_and(|p| p.head.is_none()) {
            large.objects.remove(&object);
        }
    }

    /// Points an object or piece at its copy `to`, unless it is no longer at `from`. The copy costs an object one hit
    /// credit.
    pub(super) fn moved(&self, from: Location, to: Span, entry: &Entry) {
        match entry.kind {
            Kind::Object => {
                self.change(entry.key, |slot| {
                    if slot.span.at == from {
                        slot.span = to;
                        slot.hits = slot.hits.saturating_sub(1);
                    }
                });
            }
            Kind::Piece => {
                let mut large = self.large();
                if let Some(pieces) = large.objects.get_mut(&entry.object)
                    && let Some(Some(span)) = pieces.spans.get_mut(entry.index as usize)
                    && span.at == from
                {
                    *span = to;
                }
            }
            Kind::Tombstone => {}
        }
    }

    /// Returns the objects in `segment` that have hits, smallest first, which preserves the most objects.
    pub(super) fn hot(&self, segment: u32) -> Vec<HotObject> {
        let mut hot = Vec::new();
        let mut large_heads = Vec::new();
        for shard in &self.shards {
            for (key, slot) in &*locked(shard) {
                if slot.hits > 0 && slot.large {
                    large_heads.push((*key, slot.span));
                } else if slot.hits > 0 && slot.span.at.segment == segment {
                    hot.push(HotObject {
                        bytes: u64::from(slot.span.len.get()),
                        spans: vec![slot.span],
                        rest_bytes: None,
                    });
                }
            }
        }
        let large = self.large();
        for (key, head) in large_heads {
            let pieces = large.of_key.get(&key).and_then(|o| large.objects.get(o));
            let Some(pieces) = pieces else { continue };
            // The head is written and copied last.
            let rest = pieces.spans_in(segment..=head.at.segment);
            let head = Some(head).filter(|head| head.at.segment == segment);
            let spans: Vec<_> = pieces.spans_in(segment..=segment).chain(head).collect();
            if !spans.is_empty() {
                hot.push(HotObject {
                    bytes: spans.iter().map(|s| u64::from(s.len.get())).sum(),
                    spans,
                    rest_bytes: Some(rest.map(|s| u64::from(s.len.get())).sum()),
                });
            }
        }
        hot.sort_by_key(|hot| hot.bytes);
        hot
    }

    /// Removes every object that has any record in `segments`, and returns their keys.
    pub(super) fn evict(&self, segments: RangeInclusive<u32>) -> Vec<Key> {
        let mut evicted = self.retain(|span| !segments.contains(&span.at.segment));
        let is_affected = |pieces: &Pieces| pieces.spans_in(segments.clone()).next().is_some();
        self.evict_large(is_affected, &mut evicted);
        evicted
    }

    /// Removes large objects that lack a piece, and orphaned pieces. Called at the end of a replay.
    pub(super) fn drop_torn(&self) -> usize {
        let mut torn = Vec::new();
        self.evict_large(
            |pieces| {
                !pieces
                    .head
                    .is_some_and(|(_, count)| pieces.is_complete(count))
            },
            &mut torn,
        );
        torn.len()
    }

    /// Removes objects and pieces that are in no segment, or beyond the end of one.
    pub(super) fn drop_lost(&self, exists: impl Fn(Span) -> bool) {
        self.retain(&exists);
        for pieces in self.large().objects.values_mut() {
            for span in &mut pieces.spans {
                *span = span.filter(|span| exists(*span));
            }
        }
    }

    /// Keeps each object if its own record `stays`, and returns the keys of the others.
    fn retain(&self, stays: impl Fn(Span) -> bool) -> Vec<Key> {
        let mut gone = Vec::new();
        for shard in &self.shards {
            locked(shard).retain(|key, slot| {
                let stays = stays(slot.span);
                if !stays {
                    gone.push(key_of(*key));
                    if slot.large {
                        self.large().forget_key(key_of(*key), None);
                    }
                }
                stays
            });
        }
        gone
    }

    fn evict_large(&self, gone: impl Fn(&Pieces) -> bool, evicted: &mut Vec<Key>) {
        let mut heads = Vec::new();
        self.large().objects.retain(|object, pieces| {
            if !gone(pieces) {
                return true;
            }
            heads.extend(pieces.head.map(|(key, _)| (key, *object)));
            pieces.head.is_some()
        });
        for (key, object) in heads {
            // A newer object may have been stored under this key in the meantime.
            let mut shard = self.shard(key);
            let mut large = self.large();
            if large.of_key.get(&bytes(key)) == Some(&object) {
                large.forget_key(key, None);
                shard.remove(&bytes(key));
                evicted.push(key);
            } else {
                large.objects.remove(&object);
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.shards.iter().map(|shard| locked(shard).len()).sum()
    }

    /// Estimates the memory that the table takes for a cache of `disk_bytes`, if all of them are in pieces.
    pub(super) fn memory_bytes(&self, disk_bytes: u64) -> u64 {
        self.len() as u64 * OBJECT_BYTES + (disk_bytes >> 20) * size_of::<Option<Span>>() as u64
    }

    /// Returns the keys of the objects that match.
    pub(super) fn keys(&self, matches: impl Fn(Key, &Slot) -> bool) -> Vec<Key> {
        let mut keys = Vec::new();
        for shard in &self.shards {
            let shard = locked(shard);
            let with = shard
                .iter()
                .filter(|(key, slot)| matches(key_of(**key), slot));
            keys.extend(with.map(|(key, _)| key_of(*key)));
        }
        keys
    }

    fn shard(&self, key: Key) -> MutexGuard<'_, Shard> {
        locked(&self.shards[shard_of(self.hasher.hash_one(key))])
    }

    fn large(&self) -> MutexGuard<'_, LargeObjects> {
        locked(&self.large)
    }
}

/// Returns the shard of a hash. Shard sizes grow geometrically, and the last is twice the first. A map doubles when it
/// is full; if all shards did so at once, the table would take twice the memory it needs, and all lookups would wait at
/// the same time. This way it takes 1.6 slots per object at any size, and grows one shard at a time.
fn shard_of(hash: u64) -> usize {
    // The top 32 bits of the hash convert to `f64` exactly. They give a fraction x in 0..1, and log2(1 + x) is in 0..1
    // too.
    let at = (1.0 + (hash >> 32) as f64 / 2f64.powi(32)).log2();
    ((at * SHARDS as f64) as usize).min(SHARDS - 1)
}

fn bytes(key: Key) -> Bytes {
    Bytes(key.0.to_le_bytes())
}

fn key_of(Bytes(bytes): Bytes) -> Key {
    Key(u128::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(segment: u32) -> Location {
        Location { segment, offset: 0 }
    }

    fn entry(kind: Kind, object: u64, index: u32) -> Entry {
        Entry {
            kind,
            flags: 0,
            key: Key(1),
            object,
            index,
            len: 100,
        }
    }

    /// Builds a table with one large object (ID 7): its two pieces are in segments 1 and 2, its metadata in segment 2.
    fn large() -> ObjectTable {
        let table = ObjectTable::new();
        table.apply(at(1), &entry(Kind::Piece, 7, 0));
        table.apply(at(2), &entry(Kind::Piece, 7, 1));
        table.apply(at(2), &entry(Kind::Object, 7, 2));
        table
    }

    #[test]
    fn copy_of_a_replaced_record_is_ignored() {
        let object = entry(Kind::Object, 1, 0);
        let copy = Span::new(at(9), 100);
        let table = ObjectTable::new();
        table.apply(at(1), &object);
        for _ in 0..2 * HITS_MAX {
            table.touch(Key(1));
        }
        assert_eq!(table.hot(1).len(), 1);
        table.moved(at(1), copy, &object);
        assert_eq!(
            table.slot(Key(1)).map(|slot| (slot.span, slot.hits)),
            Some((copy, HITS_MAX - 1))
        );
        table.apply(at(10), &object);
        table.moved(at(9), Span::new(at(11), 100), &object);
        assert_eq!(table.slot(Key(1)).unwrap().span.at, at(10));
        table.remove(Key(1));
        table.moved(at(10), copy, &object);
        assert_eq!(table.slot(Key(1)), None);
    }

    #[test]
    fn evicting_any_piece_evicts_the_object() {
        for segment in [1, 2] {
            let table = large();
            assert_eq!(table.pieces(7, 0..2).unwrap().len(), 2);
            assert_eq!(table.evict(segment..=segment), [Key(1)]);
            assert_eq!((table.len(), table.pieces(7, 0..1)), (0, None));
        }
        let table = large();
        assert_eq!(table.evict(3..=3), []);
        table.touch(Key(1));
        assert_eq!(table.hot(1)[0].spans.len(), 1);
        assert_eq!(table.hot(2)[0].bytes, 200);
    }

    #[test]
    fn replay_drops_incomplete_objects_and_orphaned_pieces() {
        let table = large();
        table.apply(at(3), &entry(Kind::Piece, 8, 0));
        table.drop_lost(|span| span.at.segment != 1);
        assert_eq!(table.drop_torn(), 1);
        assert_eq!(
            (table.len(), table.pieces(7, 0..1), table.pieces(8, 0..1)),
            (0, None, None)
        );
        let table = large();
        table.apply(at(4), &entry(Kind::Object, 8, 3));
        assert!(table.pieces(7, 0..1).is_none(), "the object was replaced");
        assert_eq!(table.drop_torn(), 1);
        assert_eq!(table.len(), 0);
    }

    #[test]
    fn duplicate_object_id_is_ignored() {
        let table = large();
        let mut other = entry(Kind::Object, 7, 2);
        other.key = Key(2);
        table.apply(at(3), &other);
        assert!(table.slot(Key(2)).is_none() && table.pieces(7, 0..2).is_some());
    }

    #[test]
    fn shard_sizes_are_staggered() {
        assert_eq!((shard_of(0), shard_of(u64::MAX)), (0, SHARDS - 1));
        let mut sizes = [0_u32; SHARDS];
        for n in 0..1_u64 << 20 {
            sizes[shard_of(n << 44)] += 1;
        }
        // Each shard is larger than the previous one by a factor of 2^(1/64), and the last is twice the first.
        for (one, next) in sizes.iter().zip(&sizes[1..]) {
            let grows = f64::from(*next) / f64::from(*one);
            assert!((1.005..1.017).contains(&grows), "{sizes:?}");
        }
        let all = f64::from(sizes[SHARDS - 1]) / f64::from(sizes[0]);
        assert!((1.95..2.0).contains(&all), "{all}");
    }

    #[test]
    fn an_index_slot_takes_32_bytes() {
        assert_eq!(size_of::<(Bytes, Slot)>(), 32);
        assert_eq!(size_of::<Option<Span>>(), 12);
    }
}
