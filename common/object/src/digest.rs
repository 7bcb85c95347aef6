//! Cache digests: a compact list of the keys that a node holds, at 16 bits per key, updated with deltas.
//!
//! The high bits of a key's upper half select one of `2^bits` buckets. The bucket stores a fingerprint: the low 16 bits
//! of the same half. A snapshot lists the sorted fingerprints of each bucket. With about 32 per bucket, that takes
//! about 2.05 bytes per key, and the false positive rate is about load / 65,536 (1 in 1,365 at the maximum load). A
//! delta lists added and removed entries. Every version carries a checksum, the sum of the hashes of all entries, so a
//! receiver whose copy has diverged notices and requests a snapshot.
//!
//! [`Holdings`] is used by the node that has the keys, and [`Digest`] by its peers. An *era* is a range of versions
//! with the same number of buckets; a delta never spans two eras.

use std::{
    collections::{HashSet, VecDeque},
    mem::size_of,
    sync::Arc,
};

use membership::node::DigestVersion;

use crate::key::{Key, KeyHashes, mix};

/// Maximum number of keys in a digest: 32 MiB of fingerprints. Further keys are cached but not announced.
pub const KEYS_MAX: usize = 1 << 24;
/// Maximum number of changes kept for deltas (1 MiB of memory). A peer that is further behind gets a snapshot.
const CHANGES_MAX: usize = 1 << 16;
/// Maximum response size: [`KEYS_MAX`] fingerprints, plus a byte or more per bucket.
pub const UPDATE_BYTES_MAX: usize = 2 * KEYS_MAX + 3 * (1 << BITS_MAX) + HEADER_BYTES;

/// Maximum number of bits in a bucket index: 16 keys per bucket at [`KEYS_MAX`].
const BITS_MAX: u8 = 20;
/// Maximum average number of keys per bucket after the digest is resized. The actual average is more than half of this.
const LOAD_AT_START: usize = 32;
/// The digest is resized when the average number of keys per bucket leaves this range. Below it, the overhead of
/// buckets dominates; above it, false positives become frequent.
const LOAD_MIN: usize = 10;
const LOAD_MAX: usize = 48;
/// Keys are stored in `2^PARTS_BITS` parts, so that a snapshot can share them and a change copies only one.
const PARTS_BITS: u32 = 10;

const FORMAT: u8 = 1;
const SNAPSHOT: u8 = 0;
const DELTA: u8 = 1;
/// Header size: format, kind and bits, then epoch, seq, previous seq, number of keys and checksum.
const HEADER_BYTES: usize = 3 + 5 * 8;

/// Returns the upper half of a key, from which bucket and fingerprint are derived.
fn half(key: Key) -> u64 {
    (key.0 >> 64) as u64
}

/// Combines bucket and fingerprint into one number, so that entries sort by bucket first.
fn entry(half: u64, bits: u8) -> u64 {
    let bucket = half.checked_shr(64 - u32::from(bits)).unwrap_or(0);
    bucket << 16 | half & 0xffff
}

/// Returns the number of bits in the bucket index for a digest that is resized to hold `len` keys.
fn bits_for(len: usize) -> u8 {
    (0..BITS_MAX)
        .find(|bits| len <= LOAD_AT_START << bits)
        .unwrap_or(BITS_MAX)
}

/// The keys that this node announces to its peers, at 10 to 20 bytes of memory per key. A change takes a few hundred
/// nanoseconds and an [`DigestUpdate`] a few microseconds, regardless of the number of keys.
pub struct Holdings {
    version: DigestVersion,
    parts: Vec<Arc<Part>>,
    len: usize,
    /// The digest's checksum for every possible number of buckets, so that resizing needs no rehashing.
    sums: [u64; BITS_MAX as usize + 1],
    bits: u8,
    /// The changes since the digest was last resized, newest last: whether the key was added, and its upper half.
    changes: VecDeque<(bool, u64)>,
}

/// The upper halves of keys that share their first bits. Unsorted, because every cache miss adds one and a tree lookup
/// stalls on memory at every level. [`DigestUpdate::encode`] sorts them for a snapshot.
type Part = HashSet<u64, KeyHashes>;

impl Holdings {
    /// Creates an empty set. `epoch` is the node's start time in Unix milliseconds.
    pub fn new(epoch: u64) -> Self {
        Self {
            version: DigestVersion { epoch, seq: 0 },
            parts: vec![Arc::default(); 1 << PARTS_BITS],
            len: 0,
            sums: [0; BITS_MAX as usize + 1],
            bits: 0,
            changes: VecDeque::new(),
        }
    }

    /// Adds `key`. Returns whether it was added; keys beyond [`KEYS_MAX`] are not.
    pub fn add(&mut self, key: Key) -> bool {
        let half = half(key);
        if self.len >= KEYS_MAX || !self.part(half).insert(half) {
            return false;
        }
        self.len += 1;
        self.record_change(true, half);
        true
    }

    /// Removes `key`. Returns whether it was present.
    pub fn remove(&mut self, key: Key) -> bool {
        let half = half(key);
        if !self.part(half).remove(&half) {
            return false;
        }
        self.len -= 1;
        self.record_change(false, half);
        true
    }

    /// Returns the current version.
    pub fn version(&self) -> DigestVersion {
        self.version
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Checks whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the update for a peer that has version `since`: a delta, or a snapshot if a delta is impossible or not
    /// smaller. Call this under the lock, and [`DigestUpdate::encode`] outside it.
    pub fn update_since(&self, since: Option<DigestVersion>) -> DigestUpdate {
        let delta = since
            .filter(|since| since.epoch == self.version.epoch)
            .and_then(|since| self.version.seq.checked_sub(since.seq))
            .and_then(|behind| usize::try_from(behind).ok())
            .filter(|behind| *behind <= self.changes.len() && *behind <= self.len / 2 + 16)
            .map(|behind| {
                let known = self.changes.len() - behind;
                self.changes.range(known..).copied().collect()
            });
        DigestUpdate {
            version: self.version,
            bits: self.bits,
            len: self.len,
            sum: self.sums[usize::from(self.bits)],
            content: match delta {
                Some(changes) => Content::Delta(changes),
                None => Content::Snapshot(self.parts.clone()),
            },
        }
    }

    fn part(&mut self, half: u64) -> &mut Part {
        let part = usize::try_from(half >> (64 - PARTS_BITS)).expect("PARTS_BITS is small");
        Arc::make_mut(&mut self.parts[part])
    }

    fn record_change(&mut self, held: bool, half: u64) {
        for (sum, bits) in self.sums.iter_mut().zip(0u8..) {
            let hash = mix(entry(half, bits));
            *sum = if held {
                sum.wrapping_add(hash)
            } else {
                sum.wrapping_sub(hash)
            };
        }
        self.version.seq += 1;
        let sparse = self.bits > 0 && self.len < LOAD_MIN << self.bits;
        let crowded = self.bits < BITS_MAX && self.len > LOAD_MAX << self.bits;
        if sparse || crowded {
            self.bits = bits_for(self.len);
            self.changes.clear();
            return;
        }
        if self.changes.len() == CHANGES_MAX {
            self.changes.pop_front();
        }
        self.changes.push_back((held, half));
    }
}

/// A digest response for a peer. Shares the keys with [`Holdings`] until it is encoded.
pub struct DigestUpdate {
    version: DigestVersion,
    bits: u8,
    len: usize,
    sum: u64,
    content: Content,
}

enum Content {
    Snapshot(Vec<Arc<Part>>),
    Delta(Vec<(bool, u64)>),
}

impl DigestUpdate {
    /// Encodes the response. A large snapshot takes milliseconds, so do not call this on a runtime thread.
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let (kind, before) = match &self.content {
            Content::Snapshot(_) => (SNAPSHOT, 0),
            Content::Delta(changes) => (DELTA, self.version.seq - changes.len() as u64),
        };
        bytes.extend([FORMAT, kind, self.bits]);
        for number in [
            self.version.epoch,
            self.version.seq,
            before,
            self.len as u64,
            self.sum,
        ] {
            bytes.extend(number.to_le_bytes());
        }
        match self.content {
            Content::Snapshot(parts) => {
                bytes.reserve_exact(2 * self.len + (2 << self.bits));
                // Sorting the keys orders the buckets, but not the fingerprints within a bucket.
                let in_order = |part: &Arc<Part>| {
                    let mut halves: Vec<u64> = part.iter().copied().collect();
                    halves.sort_unstable();
                    halves
                };
                let mut entries = parts
                    .iter()
                    .flat_map(in_order)
                    .map(|half| entry(half, self.bits))
                    .peekable();
                let mut fingerprints = Vec::with_capacity(2 * LOAD_MAX);
                for bucket in 0..1u64 << self.bits {
                    fingerprints.clear();
                    while let Some(entry) = entries.next_if(|entry| entry >> 16 == bucket) {
                        fingerprints.push(fingerprint(entry));
                    }
                    fingerprints.sort_unstable();
                    put_number(&mut bytes, fingerprints.len() as u64);
                    bytes.extend(fingerprints.iter().flat_map(|f| f.to_le_bytes()));
                }
            }
            Content::Delta(changes) => {
                for entries in net_changes(changes, self.bits) {
                    put_number(&mut bytes, entries.len() as u64);
                    let mut last = 0;
                    for entry in entries {
                        put_number(&mut bytes, entry - last);
                        last = entry;
                    }
                }
            }
        }
        bytes
    }
}

/// Returns the net added and removed entries, each list sorted. Adds and removes of a key alternate, so a key with an
/// even number of changes is unchanged and is omitted.
fn net_changes(mut changes: Vec<(bool, u64)>, bits: u8) -> [Vec<u64>; 2] {
    let mut added_and_removed = [Vec::new(), Vec::new()];
    changes.sort_by_key(|(_, half)| *half);
    for of_one in changes.chunk_by(|a, b| a.1 == b.1) {
        let (held, half) = of_one[0];
        if of_one.len() % 2 == 1 {
            added_and_removed[usize::from(!held)].push(entry(half, bits));
        }
    }
    for entries in &mut added_and_removed {
        entries.sort_unstable();
    }
    added_and_removed
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "only the low 16 bits are needed"
)]
fn fingerprint(entry: u64) -> u16 {
    entry as u16
}

/// The digest of another node. Uses two bytes of memory per key and four per bucket.
#[derive(Clone, Debug, Default)]
pub struct Digest {
    version: Option<DigestVersion>,
    bits: u8,
    /// The start of each bucket in `fingerprints`, followed by the end of the last.
    starts: Vec<u32>,
    fingerprints: Vec<u16>,
    sum: u64,
}

impl Digest {
    /// Returns an empty digest, for use before the first response.
    pub fn empty() -> Self {
        Self::default()
    }

    /// Checks whether the other node probably has `key`. `false` is certain, as of [`version`](Self::version).
    pub fn contains(&self, key: Key) -> bool {
        let entry = entry(half(key), self.bits);
        usize::try_from(entry >> 16)
            .ok()
            .and_then(|bucket| self.bucket(bucket))
            .is_some_and(|found| found.contains(&fingerprint(entry)))
    }

    /// Returns the version to send in the next request; `None` requests a snapshot.
    pub fn version(&self) -> Option<DigestVersion> {
        self.version
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.fingerprints.len()
    }

    /// Checks whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.fingerprints.is_empty()
    }

    /// Returns the memory in use, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.starts.capacity() * size_of::<u32>()
            + self.fingerprints.capacity() * size_of::<u16>()
    }

    /// Applies a response from the other node. A large one takes milliseconds, so do not call this on a runtime thread.
    ///
    /// # Errors
    ///
    /// The response is invalid or does not match this digest, which is left unchanged. Continue with [`Digest::empty`],
    /// which requests a snapshot. No input causes a panic.
    pub fn apply(&mut self, bytes: &[u8]) -> Result<(), BadDigest> {
        if bytes.len() > UPDATE_BYTES_MAX {
            return Err(BadDigest::TooLarge);
        }
        let (&[format, kind, bits], mut rest) =
            bytes.split_first_chunk().ok_or(BadDigest::Malformed)?;
        let mut number = || {
            let (bytes, after) = rest.split_first_chunk().ok_or(BadDigest::Malformed)?;
            rest = after;
            Ok(u64::from_le_bytes(*bytes))
        };
        let epoch = number()?;
        let seq = number()?;
        let before = number()?;
        let len = number()?;
        let sum = number()?;
        if format != FORMAT || bits > BITS_MAX {
            return Err(BadDigest::Malformed);
        }
        let len = usize::try_from(len)
            .ok()
            .filter(|len| *len <= KEYS_MAX)
            .ok_or(BadDigest::TooLarge)?;
        // Limit the load: with every fingerprint in each bucket, a small digest would match every key.
        if len > LOAD_MAX << bits {
            return Err(BadDigest::Crowded);
        }
        let mut next = match kind {
            SNAPSHOT => Self::from_snapshot(bits, len, rest)?,
            DELTA => {
                let old = DigestVersion { epoch, seq: before };
                if self.version != Some(old) || self.bits != bits {
                    return Err(BadDigest::OtherVersion);
                }
                self.with_delta(len, rest)?
            }
            _ => return Err(BadDigest::Malformed),
        };
        if next.fingerprints.len() != len || next.sum != sum {
            return Err(BadDigest::Diverged);
        }
        next.version = Some(DigestVersion { epoch, seq });
        *self = next;
        Ok(())
    }

    fn from_snapshot(bits: u8, len: usize, mut rest: &[u8]) -> Result<Self, BadDigest> {
        // Checked before memory is allocated for `len` keys.
        let buckets: usize = 1 << bits;
        if rest.len() < buckets + 2 * len {
            return Err(BadDigest::Malformed);
        }
        let mut digest = Self::with_capacity(bits, len);
        for bucket in 0..buckets as u64 {
            let count = take_count(&mut rest)?;
            if count > len - digest.fingerprints.len() || 2 * count > rest.len() {
                return Err(BadDigest::Malformed);
            }
            let (found, after) = rest.split_at(2 * count);
            rest = after;
            for pair in found.chunks_exact(2) {
                let one = u16::from_le_bytes([pair[0], pair[1]]);
                let hash = mix(bucket << 16 | u64::from(one));
                digest.sum = digest.sum.wrapping_add(hash);
                digest.fingerprints.push(one);
            }
            digest.close_bucket();
        }
        rest.is_empty()
            .then_some(digest)
            .ok_or(BadDigest::Malformed)
    }

    /// Returns a copy of this digest with the delta applied, merging the old, added and removed entries in one pass.
    fn with_delta(&self, len: usize, mut rest: &[u8]) -> Result<Self, BadDigest> {
        let added = take_entries(&mut rest)?;
        let removed = take_entries(&mut rest)?;
        if !rest.is_empty() {
            return Err(BadDigest::Malformed);
        }
        if self.fingerprints.len() + added.len() != len + removed.len() {
            return Err(BadDigest::Diverged);
        }
        let sum = added
            .iter()
            .fold(self.sum, |sum, e| sum.wrapping_add(mix(*e)));
        let sum = removed.iter().fold(sum, |sum, e| sum.wrapping_sub(mix(*e)));
        let mut digest = Self::with_capacity(self.bits, len);
        let mut added = added.into_iter().peekable();
        let mut removed = removed.into_iter().peekable();
        for (bucket, found) in (0u64..).zip(self.buckets()) {
            let untouched = |next: Option<&u64>| next.is_none_or(|entry| entry >> 16 != bucket);
            if untouched(added.peek()) && untouched(removed.peek()) {
                digest.fingerprints.extend_from_slice(found);
                digest.close_bucket();
                continue;
            }
            for old in found {
                let old_entry = bucket << 16 | u64::from(*old);
                while let Some(new) = added.next_if(|new| *new <= old_entry) {
                    digest.fingerprints.push(fingerprint(new));
                }
                if removed.next_if_eq(&old_entry).is_none() {
                    digest.fingerprints.push(*old);
                }
            }
            while let Some(new) = added.next_if(|new| new >> 16 == bucket) {
                digest.fingerprints.push(fingerprint(new));
            }
            digest.close_bucket();
        }
        // The delta removes an entry that does not exist, or has an entry outside all buckets.
        if added.next().is_some() || removed.next().is_some() {
            return Err(BadDigest::Diverged);
        }
        digest.sum = sum;
        Ok(digest)
    }

    fn with_capacity(bits: u8, len: usize) -> Self {
        let mut starts = Vec::with_capacity((1 << bits) + 1);
        starts.push(0);
        Self {
            version: None,
            bits,
            starts,
            fingerprints: Vec::with_capacity(len),
            sum: 0,
        }
    }

    fn close_bucket(&mut self) {
        let end = u32::try_from(self.fingerprints.len()).expect("at most KEYS_MAX");
        self.starts.push(end);
    }

    fn bucket(&self, bucket: usize) -> Option<&[u16]> {
        let start = self.starts.get(bucket)?;
        let end = self.starts.get(bucket + 1)?;
        self.fingerprints.get(*start as usize..*end as usize)
    }

    fn buckets(&self) -> impl Iterator<Item = &[u16]> {
        (0..self.starts.len().saturating_sub(1)).filter_map(|bucket| self.bucket(bucket))
    }
}

/// The reason why a digest response cannot be applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadDigest {
    /// More than [`UPDATE_BYTES_MAX`] bytes or [`KEYS_MAX`] keys.
    #[error("the digest is too large")]
    TooLarge,
    /// More keys per bucket than an honest node lists, which would cause many false positives.
    #[error("the digest has too many keys per bucket")]
    Crowded,
    /// The bytes are not a valid digest encoding.
    #[error("the digest cannot be decoded")]
    Malformed,
    /// The delta is based on another version.
    #[error("the delta is based on another version")]
    OtherVersion,
    /// The checksum does not match, so this digest has diverged from the other node's.
    #[error("the digest's checksum does not match")]
    Diverged,
}

/// Writes a number in as few groups of 7 bits as it needs, low groups first (LEB128).
fn put_number(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(0x80 | (number & 0x7f) as u8);
        number >>= 7;
    }
    bytes.push(number as u8);
}

fn take_number(rest: &mut &[u8]) -> Result<u64, BadDigest> {
    let mut number = 0;
    for shift in (0..63).step_by(7) {
        let (&byte, after) = rest.split_first().ok_or(BadDigest::Malformed)?;
        *rest = after;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(BadDigest::Malformed)
}

fn take_count(rest: &mut &[u8]) -> Result<usize, BadDigest> {
    usize::try_from(take_number(rest)?)
        .ok()
        .filter(|count| *count <= KEYS_MAX)
        .ok_or(BadDigest::TooLarge)
}

/// Reads a sorted list of entries as [`DigestUpdate::encode`] writes it.
fn take_entries(rest: &mut &[u8]) -> Result<Vec<u64>, BadDigest> {
    let count = take_count(rest)?;
    if count > CHANGES_MAX {
        return Err(BadDigest::TooLarge);
    }
    let mut entries = Vec::with_capacity(count.min(rest.len()));
    let mut last = 0u64;
    for _ in 0..count {
        last = last
            .checked_add(take_number(rest)?)
            .ok_or(BadDigest::Malformed)?;
        entries.push(last);
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    fn key(n: u64) -> Key {
        Key::of(&[&n.to_le_bytes()])
    }

    fn full(n: u64) -> Holdings {
        let mut holdings = Holdings::new(7);
        for i in 0..n {
            assert!(holdings.add(key(i)));
        }
        holdings
    }

    fn pull(holdings: &Holdings, digest: &mut Digest) -> usize {
        let bytes = holdings.update_since(digest.version()).encode();
        digest.apply(&bytes).unwrap();
        assert_eq!(digest.version(), Some(holdings.version()));
        assert_eq!(digest.len(), holdings.len());
        bytes.len()
    }

    #[test]
    fn size_and_false_positives_are_bounded_at_every_scale() {
        // The digest is resized at 48 keys per bucket, so test the sizes around that limit as well as round numbers.
        for n in [1_000, 1_536, 1_537, 10_000, 98_304, 98_305, 1_000_000] {
            let holdings = full(n);
            let mut digest = Digest::empty();
            let wire = pull(&holdings, &mut digest) as f64 / n as f64;
            let memory = digest.memory_bytes() as f64 / n as f64;
            assert!(
                (0..n).all(|i| digest.contains(key(i))),
                "the digest contains every held key"
            );
            let lookups = 100_000;
            let wrong = (n..n + lookups)
                .filter(|i| digest.contains(key(*i)))
                .count();
            let rate = wrong as f64 / lookups as f64;
            println!("{n}: {wire:.3} B on the wire, {memory:.3} B in memory, {rate:.5} false");
            assert!(wire <= 2.5 && memory <= 2.5, "{n}: {wire} {memory}");
            assert!(rate < 1.0 / 1_000.0, "{n}: {rate}");
        }
    }

    #[test]
    fn false_positives_with_100_000_keys_are_under_1_in_1_000() {
        let mut digest = Digest::empty();
        pull(&full(100_000), &mut digest);
        let wrong = (100_000..1_100_000)
            .filter(|i| digest.contains(key(*i)))
            .count();
        assert!(wrong < 1_000, "{wrong} of a million");
    }

    #[test]
    fn a_few_changes_travel_as_a_small_delta() {
        let mut holdings = full(100_000);
        let mut digest = Digest::empty();
        pull(&holdings, &mut digest);
        for i in 0..500 {
            assert!(holdings.remove(key(i)));
            assert!(holdings.add(key(1_000_000 + i)));
            // Added and removed between two pulls, so the delta leaves it out.
            assert!(holdings.add(key(2_000_000 + i)));
            assert!(holdings.remove(key(2_000_000 + i)));
        }
        assert!(pull(&holdings, &mut digest) < 1000 * 6);
        assert!((500..100_000).all(|i| digest.contains(key(i))));
        assert!((0..500).all(|i| digest.contains(key(1_000_000 + i))));
        assert!((0..500).filter(|i| digest.contains(key(*i))).count() < 10);
        assert!(
            pull(&holdings, &mut digest) < 64,
            "an empty delta is only a header"
        );
    }

    #[test]
    fn a_receiver_that_is_too_far_behind_or_in_another_epoch_gets_a_snapshot() {
        let mut holdings = full(300_000);
        let mut digest = Digest::empty();
        pull(&holdings, &mut digest);
        for i in 0..CHANGES_MAX as u64 + 1 {
            holdings.remove(key(i));
        }
        assert!(pull(&holdings, &mut digest) > 400_000);

        let restarted = Holdings::new(8);
        pull(&restarted, &mut digest);
        assert!(digest.is_empty() && !digest.contains(key(299_999)));
        let ahead = DigestVersion { epoch: 8, seq: 5 };
        assert!(matches!(
            restarted.update_since(Some(ahead)).content,
            Content::Snapshot(_)
        ));
    }

    #[test]
    fn repeated_changes_are_harmless() {
        let mut holdings = full(100);
        let version = holdings.version();
        assert!(!holdings.add(key(5)) && !holdings.remove(key(1_000)));
        assert_eq!(holdings.version(), version);
    }

    #[test]
    fn updates_are_immutable_and_apply_only_in_order() {
        let mut holdings = full(1_000);
        let early = holdings.update_since(None);
        holdings.remove(key(1));
        let late = holdings.update_since(Some(early.version)).encode();
        holdings.remove(key(2));
        let later = holdings
            .update_since(Some(DigestVersion {
                epoch: 7,
                seq: 1_001,
            }))
            .encode();
        let mut digest = Digest::empty();
        assert_eq!(digest.apply(&late), Err(BadDigest::OtherVersion));
        digest.apply(&early.encode()).unwrap();
        assert!(digest.contains(key(1)));
        assert_eq!(digest.apply(&later), Err(BadDigest::OtherVersion));
        assert!(digest.contains(key(1)));
        digest.apply(&late).unwrap();
        digest.apply(&later).unwrap();
        assert_eq!(digest.len(), 998);
    }

    #[test]
    fn a_digest_that_matches_every_key_is_rejected() {
        let mut all = vec![FORMAT, SNAPSHOT, 0];
        let sum = (0..=0xffff_u64).fold(0_u64, |sum, entry| sum.wrapping_add(mix(entry)));
        for number in [7, 1, 0, 0x1_0000, sum] {
            all.extend(number.to_le_bytes());
        }
        put_number(&mut all, 0x1_0000);
        all.extend((0..=u16::MAX).flat_map(u16::to_le_bytes));
        let mut digest = Digest::empty();
        assert_eq!(digest.apply(&all), Err(BadDigest::Crowded));
        assert!(!digest.contains(key(1)));
    }

    #[test]
    fn a_delta_for_a_diverged_digest_is_rejected() {
        let mut ours = full(1_000);
        let mut theirs = Holdings::new(7);
        for i in 5_000..6_000 {
            theirs.add(key(i));
        }
        let mut digest = Digest::empty();
        pull(&theirs, &mut digest);
        ours.add(key(7_000));
        let delta = ours.update_since(Some(theirs.version())).encode();
        assert_eq!(digest.apply(&delta), Err(BadDigest::Diverged));
    }

    #[derive(Clone, Debug)]
    enum Step {
        Add(u64, u64),
        Remove(u64, u64),
        Pull,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let one = prop_oneof![
            4 => (0..3_000u64, 1..400u64).prop_map(|(at, n)| Step::Add(at, n)),
            3 => (0..3_000u64, 1..400u64).prop_map(|(at, n)| Step::Remove(at, n)),
            2 => Just(Step::Pull),
        ];
        proptest::collection::vec(one, 1..60)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_receivers_digest_matches_the_holders_after_every_pull(steps in steps()) {
            let mut holdings = Holdings::new(1);
            let mut held = HashSet::new();
            let mut digest = Digest::empty();
            for step in steps.into_iter().chain([Step::Pull]) {
                match step {
                    Step::Add(at, n) => for i in at..at + n {
                        prop_assert_eq!(holdings.add(key(i)), held.insert(i));
                    },
                    Step::Remove(at, n) => for i in at..at + n {
                        prop_assert_eq!(holdings.remove(key(i)), held.remove(&i));
                    },
                    Step::Pull => {
                        pull(&holdings, &mut digest);
                        prop_assert!(held.iter().all(|i| digest.contains(key(*i))));
                        let mut fresh = Digest::empty();
                        pull(&holdings, &mut fresh);
                        prop_assert_eq!(&digest.starts, &fresh.starts);
                        prop_assert_eq!(&digest.fingerprints, &fresh.fingerprints);
                    }
                }
            }
        }

        #[test]
        fn corrupt_bytes_are_refused_or_harmless(
            at in any::<proptest::sample::Index>(),
            to in any::<u8>(),
            cut in any::<proptest::sample::Index>(),
            noise in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            let mut holdings = full(300);
            let mut digest = Digest::empty();
            let snapshot = holdings.update_since(None).encode();
            digest.apply(&snapshot).unwrap();
            holdings.add(key(900));
            holdings.remove(key(3));
            let delta = holdings.update_since(digest.version()).encode();
            for good in [snapshot, delta] {
                let mut bad = good.clone();
                let at = at.index(bad.len());
                bad[at] = to;
                let _ = digest.clone().apply(&bad);
                let _ = digest.clone().apply(&good[..cut.index(good.len())]);
                let _ = digest.clone().apply(&[&good[..HEADER_BYTES], &noise].concat());
            }
            let _ = digest.clone().apply(&noise);
            for kind in [SNAPSHOT, DELTA] {
                let _ = digest.clone().apply(&[&[FORMAT, kind, 2], &noise[..]].concat());
            }
        }
    }
}
