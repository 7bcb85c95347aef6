//! Gossip datagrams: a message is compressed, split into parts that fit any network path, and encrypted (sealed).
//!
//! ```text
//! version 1 | key id 8 | nonce 24 | XChaCha20-Poly1305 of:
//!     session 8 | message 8 | sent, Unix ms 8 | index 1 | count 1 | part of the zstd-compressed message
//! ```
//!
//! The version, key ID and cluster name are authenticated with every datagram, so a datagram from another cluster fails
//! to decrypt even if the secret is the same. A session is one run of one sender. Its messages are numbered, and a
//! receiver accepts each number only once, and only with a recent timestamp.
//!
//! This module does no I/O: callers own the sockets and pass in the time.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crypto::{
    aead::{self, NONCE_BYTES},
    secret::ClusterSecret,
};
use runtime::{clock::millis, sync::locked};
use zstd::bulk::{Compressor, Decompressor};

/// Maximum datagram size. With IP and UDP headers it stays under the minimum IPv6 MTU of 1,280 bytes, so the network
/// never fragments it.
pub(crate) const DATAGRAM_BYTES_MAX: usize = 1200;
/// Maximum message size before compression. chitchat aims at 65,507 bytes, but does not count a few bytes of its own
/// header when it fills a message.
pub const MESSAGE_BYTES_MAX: usize = 65_536;
/// Maximum clock skew between a sender and this node, in either direction. Older datagrams may be replays.
const TIME_WINDOW: Duration = Duration::from_secs(30);
/// Timeout for reassembling a message. Parts are never retransmitted, and the network delivers or loses them within
/// seconds.
const REASSEMBLY_TIME: Duration = Duration::from_secs(5);
/// Maximum number of incomplete messages per source address. A new one evicts the oldest.
const INCOMPLETE_PER_SOURCE_MAX: usize = 8;
/// Maximum total number of incomplete messages: up to 18 MiB. Only nodes that know the secret can use this memory.
const INCOMPLETE_MAX: usize = 256;
/// Maximum number of tracked sessions. Each restart of a node adds one; the old one is kept for [`TIME_WINDOW`].
const SESSIONS_MAX: usize = 4096;

const VERSION: u8 = 1;
const KEY_ID_BYTES: usize = 8;
const TAG_BYTES: usize = 16;
const OUTER_BYTES: usize = 1 + KEY_ID_BYTES + NONCE_BYTES;
const INNER_BYTES: usize = 8 + 8 + 8 + 1 + 1;
const PART_BYTES_MAX: usize = DATAGRAM_BYTES_MAX - OUTER_BYTES - TAG_BYTES - INNER_BYTES;
/// Maximum number of parts: enough for an incompressible message.
const PARTS_MAX: usize = 60;
/// A fast level is enough, because gossip is repetitive: idle traffic shrinks to an eighth.
const ZSTD_LEVEL: i32 = 1;

/// Turns the messages of one sender into encrypted datagrams.
pub struct Sealer {
    secret: ClusterSecret,
    cluster_name: String,
    session: u64,
    next_message: AtomicU64,
    compressor: Mutex<Compressor<'static>>,
}

impl Sealer {
    /// Creates a sender with a new session in the cluster `cluster_name`.
    pub fn new(secret: &ClusterSecret, cluster_name: &str) -> Self {
        Self {
            secret: secret.clone(),
            cluster_name: cluster_name.to_owned(),
            session: rand::random(),
            next_message: AtomicU64::new(1),
            compressor: Mutex::new(Compressor::new(ZSTD_LEVEL).expect("the level is valid")),
        }
    }

    /// Returns the datagrams that carry `message`, each at most [`DATAGRAM_BYTES_MAX`] long. `now_ms` is in Unix
    /// milliseconds.
    ///
    /// # Errors
    ///
    /// The message is longer than [`MESSAGE_BYTES_MAX`].
    pub fn seal(&self, message: &[u8], now_ms: u64) -> Result<Vec<Vec<u8>>, MessageTooLong> {
        if message.len() > MESSAGE_BYTES_MAX {
            return Err(MessageTooLong(message.len()));
        }
        let compressed = locked(&self.compressor)
            .compress(message)
            .expect("the bulk compressor sizes its own buffer");
        let parts: Vec<&[u8]> = compressed.chunks(PART_BYTES_MAX).collect();
        debug_assert!((1..=PARTS_MAX).contains(&parts.len()));
        let count = u8::try_from(parts.len()).expect("PARTS_MAX fits");
        let id = self.next_message.fetch_add(1, Ordering::Relaxed);
        let (key, associated) = self.key();
        let datagrams = parts.into_iter().zip(0u8..).map(|(part, index)| {
            let mut plain = Vec::with_capacity(INNER_BYTES + part.len());
            plain.extend(self.session.to_le_bytes());
            plain.extend(id.to_le_bytes());
            plain.extend(now_ms.to_le_bytes());
            plain.extend([index, count]);
            plain.extend(part);
            let nonce: [u8; NONCE_BYTES] = rand::random();
            let sealed = aead::encrypt(&key, &nonce, &associated, &plain);
            let mut datagram = Vec::with_capacity(OUTER_BYTES + sealed.len());
            datagram.extend(&associated[..=KEY_ID_BYTES]);
            datagram.extend(nonce);
            datagram.extend(sealed);
            datagram
        });
        Ok(datagrams.collect())
    }

    /// Returns the encryption key and the associated data for datagrams.
    fn key(&self) -> ([u8; 32], Vec<u8>) {
        let keys = self.secret.sending();
        (keys.gossip, associated(keys.gossip_id, &self.cluster_name))
    }
}

/// A message that is too long for any receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a gossip message of {0} bytes is longer than {MESSAGE_BYTES_MAX}")]
pub struct MessageTooLong(pub usize);

/// Decrypts datagrams and reassembles messages. Never panics on any input; the constants in this file bound its memory.
pub struct Opener {
    secret: ClusterSecret,
    cluster_name: String,
    sessions: HashMap<u64, Session>,
    incomplete: HashMap<(SocketAddr, u64, u64), PartialMessage>,
    decompressor: Decompressor<'static>,
    swept_ms: u64,
    expired: u64,
}

impl Opener {
    /// Creates a receiver in the cluster `cluster_name`.
    pub fn new(secret: &ClusterSecret, cluster_name: &str) -> Self {
        Self {
            secret: secret.clone(),
            cluster_name: cluster_name.to_owned(),
            sessions: HashMap::new(),
            incomplete: HashMap::new(),
            decompressor: Decompressor::default(),
            swept_ms: 0,
            expired: 0,
        }
    }

    /// Processes one datagram received from `from` at `now_ms` (Unix milliseconds). Returns the message that it
    /// completes, or `None` while parts are missing.
    ///
    /// # Errors
    ///
    /// The datagram is rejected.
    pub fn open(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
        now_ms: u64,
    ) -> Result<Option<Vec<u8>>, DatagramError> {
        self.sweep(now_ms);
        let plain = self.decrypt(datagram)?;
        let part = Part::read(&plain)?;
        let apart_ms = now_ms.abs_diff(part.sent_ms);
        if apart_ms > millis(TIME_WINDOW) {
            return Err(DatagramError::WrongTime { apart_ms });
        }
        if !self.sessions.contains_key(&part.session) && self.sessions.len() >= SESSIONS_MAX {
            return Err(DatagramError::Full);
        }
        let session = self.sessions.entry(part.session).or_default();
        if session.has(part.message) {
            return Err(DatagramError::Replayed);
        }
        session.newest_ms = session.newest_ms.max(part.sent_ms);

        let id = part.session;
        let message = part.message;
        let Some(compressed) = self.assemble(from, &part, now_ms)? else {
            return Ok(None);
        };
        if let Some(session) = self.sessions.get_mut(&id) {
            session.mark(message);
        }
        self.decompressor
            .decompress(&compressed, MESSAGE_BYTES_MAX)
            .map(Some)
            .map_err(|_| DatagramError::Malformed)
    }

    /// Returns the number of messages dropped because parts were missing.
    pub fn expired(&self) -> u64 {
        self.expired
    }

    fn decrypt(&self, datagram: &[u8]) -> Result<Vec<u8>, DatagramError> {
        if datagram.len() > DATAGRAM_BYTES_MAX {
            return Err(DatagramError::Malformed);
        }
        let (&version, rest) = datagram.split_first().ok_or(DatagramError::Malformed)?;
        let (key_id, rest) = rest.split_first_chunk().ok_or(DatagramError::Malformed)?;
        let (nonce, sealed) = rest
            .split_first_chunk::<NONCE_BYTES>()
            .ok_or(DatagramError::Malformed)?;
        if version != VERSION {
            return Err(DatagramError::Malformed);
        }
        let accepted = self.secret.accepted();
        let keys = accepted
            .iter()
            .find(|keys| keys.gossip_id == *key_id)
            .ok_or(DatagramError::OtherSecret)?;
        let associated = associated(*key_id, &self.cluster_name);
        aead::decrypt(&keys.gossip, nonce, &associated, sealed).ok_or(DatagramError::NotAuthentic)
    }

    /// Stores `part`, and returns the whole compressed message if no more parts are missing.
    fn assemble(
        &mut self,
        from: SocketAddr,
        part: &Part<'_>,
        now_ms: u64,
    ) -> Result<Option<Vec<u8>>, DatagramError> {
        if part.count == 1 {
            return Ok(Some(part.bytes.to_vec()));
        }
        let key = (from, part.session, part.message);
        if !self.incomplete.contains_key(&key) {
            self.make_room(from)?;
        }
        let unfinished = self
            .incomplete
            .entry(key)
            .or_insert_with(|| PartialMessage {
                parts: vec![Vec::new(); usize::from(part.count)],
                missing: usize::from(part.count),
                since_ms: now_ms,
            });
        let slot = unfinished
            .parts
            .get_mut(usize::from(part.index))
            .ok_or(DatagramError::Malformed)?;
        if !slot.is_empty() {
            return Err(DatagramError::Replayed);
        }
        part.bytes.clone_into(slot);
        unfinished.missing -= 1;
        if unfinished.missing > 0 {
            return Ok(None);
        }
        Ok(self
            .incomplete
            .remove(&key)
            .map(|whole| whole.parts.concat()))
    }

    /// Makes room for one more incomplete message from `from`.
    fn make_room(&mut self, from: SocketAddr) -> Result<(), DatagramError> {
        let of_source = || {
            self.incomplete
                .iter()
                .filter(|((source, ..), _)| *source == from)
        };
        if of_source().count() >= INCOMPLETE_PER_SOURCE_MAX {
            let oldest = of_source().min_by_key(|(_, unfinished)| unfinished.since_ms);
            if let Some(key) = oldest.map(|(key, _)| *key) {
                self.incomplete.remove(&key);
                self.expired += 1;
            }
        } else if self.incomplete.len() >= INCOMPLETE_MAX {
            return Err(DatagramError::Full);
        }
        Ok(())
    }

    /// Drops expired messages and sessions, once a second.
    fn sweep(&mut self, now_ms: u64) {
        if now_ms.abs_diff(self.swept_ms) < 1000 {
            return;
        }
        self.swept_ms = now_ms;
        let before = self.incomplete.len();
        self.incomplete
            .retain(|_, one| now_ms.abs_diff(one.since_ms) < millis(REASSEMBLY_TIME));
        self.expired += (before - self.incomplete.len()) as u64;
        // Replays from an expired session are rejected by their timestamp, so its message numbers are not needed.
        self.sessions
            .retain(|_, session| now_ms <= session.newest_ms.saturating_add(millis(TIME_WINDOW)));
    }
}

/// The reason why a datagram was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DatagramError {
    /// The datagram has another protocol version, or its content is inconsistent.
    #[error("not a gossip datagram of a supported version")]
    Malformed,
    /// The datagram was encrypted with an unknown key.
    #[error("encrypted with another secret")]
    OtherSecret,
    /// The key ID is known, but decryption failed.
    #[error("from another cluster with the same secret, or altered in transit")]
    NotAuthentic,
    /// The clocks are too far apart, or the datagram is too old.
    #[error(
        "its timestamp differs from this node's clock by {apart_ms} ms: one of the two clocks is wrong, or it is a replay"
    )]
    WrongTime {
        /// The time difference, in milliseconds.
        apart_ms: u64,
    },
    /// The message was already received, or is too far behind the sender's newest.
    #[error("already received")]
    Replayed,
    /// The session table or the reassembly buffer is full.
    #[error("too many senders or incomplete messages")]
    Full,
}

struct PartialMessage {
    /// The parts by index. A missing part is empty; a received part never is.
    parts: Vec<Vec<u8>>,
    missing: usize,
    since_ms: u64,
}

/// The content of a datagram.
struct Part<'a> {
    session: u64,
    message: u64,
    sent_ms: u64,
    index: u8,
    count: u8,
    bytes: &'a [u8],
}

impl<'a> Part<'a> {
    fn read(plain: &'a [u8]) -> Result<Self, DatagramError> {
        fn number(from: &[u8]) -> Result<(u64, &[u8]), DatagramError> {
            let (bytes, rest) = from.split_first_chunk().ok_or(DatagramError::Malformed)?;
            Ok((u64::from_le_bytes(*bytes), rest))
        }
        let (session, rest) = number(plain)?;
        let (message, rest) = number(rest)?;
        let (sent_ms, rest) = number(rest)?;
        let [index, count, bytes @ ..] = rest else {
            return Err(DatagramError::Malformed);
        };
        if bytes.is_empty() || index >= count || usize::from(*count) > PARTS_MAX {
            return Err(DatagramError::Malformed);
        }
        Ok(Self {
            session,
            message,
            sent_ms,
            index: *index,
            count: *count,
            bytes,
        })
    }
}

/// The replay window for one sender: the newest message number, and a bitmap of the last 1,024. Datagrams may be
/// slightly reordered; anything older than the window counts as received.
#[derive(Default)]
struct Session {
    newest: u64,
    newest_ms: u64,
    received: [u64; Self::WORDS],
}

impl Session {
    const WORDS: usize = 16;
    const WIDTH: u64 = 64 * Self::WORDS as u64;

    fn bit(message: u64) -> (usize, u64) {
        let at = message % Self::WIDTH;
        let word = usize::try_from(at / 64).expect("smaller than WORDS");
        (word, 1 << (at % 64))
    }

    fn has(&self, message: u64) -> bool {
        if message > self.newest {
            return false;
        }
        let (word, bit) = Self::bit(message);
        self.newest - message >= Self::WIDTH || self.received[word] & bit != 0
    }

    fn mark(&mut self, message: u64) {
        if message > self.newest {
            let ahead = message - self.newest;
            if ahead >= Self::WIDTH {
                self.received = [0; Self::WORDS];
            } else {
                for skipped in self.newest + 1..=message {
                    let (word, bit) = Self::bit(skipped);
                    self.received[word] &= !bit;
                }
            }
            self.newest = message;
        }
        let (word, bit) = Self::bit(message);
        self.received[word] |= bit;
    }
}

fn associated(key_id: [u8; KEY_ID_BYTES], cluster_name: &str) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    bytes.extend(key_id);
    bytes.extend(cluster_name.as_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    const NOW: u64 = 1_700_000_000_000;

    fn from() -> SocketAddr {
        "10.0.0.1:7946".parse().unwrap()
    }

    fn secret() -> ClusterSecret {
        ClusterSecret::from_bytes(b"0123456789abcdef").unwrap()
    }

    fn pair() -> (Sealer, Opener) {
        (
            Sealer::new(&secret(), "test"),
            Opener::new(&secret(), "test"),
        )
    }

    /// Returns incompressible bytes.
    fn noise(len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        bytes
    }

    #[test]
    fn the_largest_message_passes_in_small_datagrams_in_any_order() {
        let (sealer, mut opener) = pair();
        let message = noise(MESSAGE_BYTES_MAX);
        let datagrams = sealer.seal(&message, NOW).unwrap();
        assert_eq!(datagrams.len(), 59);
        assert!(datagrams.iter().all(|d| d.len() <= DATAGRAM_BYTES_MAX));
        for datagram in datagrams[1..].iter().rev() {
            assert_eq!(opener.open(from(), datagram, NOW), Ok(None));
            assert_eq!(
                opener.open(from(), datagram, NOW),
                Err(DatagramError::Replayed)
            );
        }
        assert_eq!(opener.open(from(), &datagrams[0], NOW), Ok(Some(message)));
        for datagram in &datagrams {
            assert_eq!(
                opener.open(from(), datagram, NOW),
                Err(DatagramError::Replayed)
            );
        }
        assert!(opener.incomplete.is_empty());
        assert_eq!(
            sealer.seal(&noise(MESSAGE_BYTES_MAX + 1), NOW),
            Err(MessageTooLong(65_537))
        );
    }

    #[test]
    fn a_wrong_secret_and_a_wrong_cluster_give_different_errors() {
        let (_, mut opener) = pair();
        let other = ClusterSecret::from_bytes(b"fedcba9876543210").unwrap();
        for (sealer, reason) in [
            (Sealer::new(&other, "test"), DatagramError::OtherSecret),
            (Sealer::new(&secret(), "prod"), DatagramError::NotAuthentic),
        ] {
            let datagrams = sealer.seal(b"hello", NOW).unwrap();
            assert_eq!(opener.open(from(), &datagrams[0], NOW), Err(reason));
        }
        let both = ClusterSecret::from_bytes(b"fedcba9876543210\n0123456789abcdef").unwrap();
        let datagrams = Sealer::new(&secret(), "test").seal(b"hello", NOW).unwrap();
        let opened = Opener::new(&both, "test").open(from(), &datagrams[0], NOW);
        assert_eq!(opened, Ok(Some(b"hello".to_vec())));
    }

    #[test]
    fn replayed_and_old_messages_are_rejected() {
        let (sealer, mut opener) = pair();
        let sealed = |i: u64| sealer.seal(&i.to_le_bytes(), NOW).unwrap().remove(0);
        let datagrams: Vec<_> = (0..2000).map(sealed).collect();
        assert!(opener.open(from(), &datagrams[1999], NOW).is_ok());
        assert!(
            opener.open(from(), &datagrams[1990], NOW).is_ok(),
            "reordered, not replayed"
        );
        assert_eq!(
            opener.open(from(), &datagrams[1990], NOW),
            Err(DatagramError::Replayed)
        );
        assert_eq!(
            opener.open(from(), &datagrams[0], NOW),
            Err(DatagramError::Replayed)
        );
        for (now, apart_ms) in [(NOW + 30_001, 30_001), (NOW - 40_000, 40_000)] {
            let rejected = Err(DatagramError::WrongTime { apart_ms });
            assert_eq!(opener.open(from(), &datagrams[1980], now), rejected);
            assert_eq!(opener.open(from(), &datagrams[1999], now), rejected);
        }
    }

    #[test]
    fn memory_is_bounded_and_freed() {
        let (sealer, mut opener) = pair();
        let first = |now| sealer.seal(&noise(5000), now).unwrap().remove(0);
        for port in 1..=100u16 {
            let source = SocketAddr::from(([10, 0, 0, 1], port));
            for _ in 0..10 {
                let _ = opener.open(source, &first(NOW), NOW);
            }
        }
        assert_eq!(opener.incomplete.len(), INCOMPLETE_MAX);
        assert_eq!(
            opener.open(from(), &first(NOW), NOW),
            Err(DatagramError::Full)
        );
        assert_eq!(
            opener.open(from(), &first(NOW + 5000), NOW + 5000),
            Ok(None)
        );
        assert_eq!(opener.incomplete.len(), 1);
        assert_eq!(opener.expired(), 2 * 32 + 256);

        for _ in 0..SESSIONS_MAX {
            let datagrams = Sealer::new(&secret(), "test").seal(b"x", NOW).unwrap();
            let _ = opener.open(from(), &datagrams[0], NOW);
        }
        let newcomer = Sealer::new(&secret(), "test")
            .seal(b"x", NOW + 40_000)
            .unwrap();
        assert_eq!(opener.sessions.len(), SESSIONS_MAX);
        assert!(opener.open(from(), &newcomer[0], NOW + 40_000).is_ok());
        assert_eq!(opener.sessions.len(), 1);
    }

    #[test]
    fn a_small_datagram_cannot_become_a_large_message() {
        let (sealer, mut opener) = pair();
        let bomb = zstd::bulk::compress(&vec![0; 16 << 20], 1).unwrap();
        let mut plain = Vec::new();
        plain.extend([7u64, 1, NOW].iter().flat_map(|n| n.to_le_bytes()));
        plain.extend([0, 1]);
        plain.extend(&bomb[..bomb.len().min(PART_BYTES_MAX)]);
        let (key, associated) = sealer.key();
        let sealed = aead::encrypt(&key, &[1; 24], &associated, &plain);
        let datagram = [&associated[..9], &[1; 24], &sealed].concat();
        assert_eq!(
            opener.open(from(), &datagram, NOW),
            Err(DatagramError::Malformed)
        );
    }

    proptest! {
        #[test]
        fn every_message_arrives_whole_or_not_at_all(
            message in proptest::collection::vec(any::<u8>(), 0..20_000),
            lost in any::<Option<proptest::sample::Index>>(),
            order in any::<u64>(),
        ) {
            let (sealer, mut opener) = pair();
            let mut datagrams = sealer.seal(&message, NOW).unwrap();
            datagrams.sort_by_key(|d| blake3::hash(&[&order.to_le_bytes(), &d[..]].concat()).as_bytes()[0]);
            if let Some(lost) = lost {
                datagrams.remove(lost.index(datagrams.len()));
            }
            let arrived: Vec<_> = datagrams
                .iter()
                .filter_map(|d| opener.open(from(), d, NOW).unwrap())
                .collect();
            prop_assert_eq!(arrived, if lost.is_some() { vec![] } else { vec![message] });
        }

        #[test]
        fn random_bytes_are_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..1500)) {
            let (sealer, mut opener) = pair();
            prop_assert!(opener.open(from(), &bytes, NOW).is_err());
            // Also try the random bytes after a valid header, and as a correctly encrypted payload.
            let (key, associated) = sealer.key();
            let named = [&associated[..9], &bytes].concat();
            prop_assert!(opener.open(from(), &named, NOW).is_err());
            let sealed = aead::encrypt(&key, &[1; 24], &associated, &bytes);
            let _ = opener.open(from(), &[&associated[..9], &[1; 24], &sealed].concat(), NOW);
        }

        #[test]
        fn a_flipped_bit_is_detected(at in any::<proptest::sample::Index>(), bit in 0..8u8) {
            let (sealer, mut opener) = pair();
            let mut datagram = sealer.seal(b"some message", NOW).unwrap().remove(0);
            let at = at.index(datagram.len());
            datagram[at] ^= 1 << bit;
            prop_assert!(opener.open(from(), &datagram, NOW).is_err());
        }

        #[test]
        fn a_session_accepts_each_sequence_number_once(numbers in proptest::collection::vec(0..3000u64, 1..300)) {
            let mut session = Session::default();
            let mut taken = HashSet::from([0]);
            for number in numbers {
                let newest = taken.iter().max().copied().unwrap();
                let expected = taken.contains(&number) || newest >= number + Session::WIDTH;
                if number != 0 {
                    prop_assert_eq!(session.has(number), expected);
                    if !expected {
                        session.mark(number);
                        taken.insert(number);
                    }
                }
            }
        }
    }
}
