//! A body that is still arriving: one fill appends to it, many readers follow.
//!
//! **One writer:** only the task with the [`Filler`](crate::Filler) appends; a body goes from growing to ended only
//! once. Readers hold a position and are woken by a `watch`; they never poll.
//!
//! **Where the bytes are:** the growing piece is in memory, as the chunks that arrived. A finished piece is held until
//! the store has it ([`UNWRITTEN_PIECES_MAX`] at most), and is then read from the tier that has it
//! ([`pieces`](crate::tiers::pieces)). When nothing can be stored (disk full, body over the limit), pieces stay in
//! memory until the slowest reader has passed them, and the fill waits for that reader ([`WINDOW_PIECES`]); such a body
//! accepts no new readers.
//!
//! **Other nodes** can fetch each piece as soon as its hash is known. When a body arrives from several nodes at once,
//! out-of-order pieces wait in memory. The code that fetches them limits their number.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use http::HeaderMap;
use object::{
    manifest::{PIECE_BYTES, PieceHash, author::Author},
    source_error::SourceError,
};
use tokio::{
    sync::{Notify, watch},
    time::{Duration, timeout},
};

use crate::{locked, store::PieceRef};

/// Finished pieces that may wait for the disk, per fill: enough to hide one slow write.
pub(crate) const UNWRITTEN_PIECES_MAX: usize = 4;
/// Pieces kept in memory for readers of a body that is not stored; only one while memory is short.
pub(crate) const WINDOW_PIECES: usize = 4;
/// How long a reader of such a body may hold up the others.
const STALL_MAX: Duration = Duration::from_secs(5);

/// The reason why a body ended prematurely, as reported to its readers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    /// The source failed.
    #[error("the body's source failed: {0}")]
    Source(SourceError),
    /// A part of the body that a reader still needed is no longer in memory or on disk.
    #[error("part of the body is no longer available")]
    Gone,
    /// The fill's task ended without a result.
    #[error("the fill was abandoned")]
    Abandoned,
}

impl BodyError {
    /// Creates a failure of the source that is known only by its message.
    pub fn other(message: impl ToString) -> Self {
        Self::Source(SourceError::other(message))
    }
}

impl From<BodyError> for SourceError {
    fn from(error: BodyError) -> Self {
        match error {
            BodyError::Source(error) => error,
            other => Self::other(other),
        }
    }
}

/// A body that is growing, or has just ended.
pub struct GrowingBody {
    state: Mutex<State>,
    /// Signalled on every change that a reader could wait for.
    changed: watch::Sender<()>,
    /// Notified when a reader moves on or leaves; a fill without storage waits for it.
    reader_advanced: Notify,
    trailers: OnceLock<HeaderMap>,
    author: OnceLock<Option<Arc<Author>>>,
    /// The number of body bytes received from peers, even if the entry's main source is the shield or the origin.
    from_peers: Arc<AtomicU64>,
    /// The fill level, which decides which requests may wait for this body; see [`GrowingBody::set_reach`].
    reach: AtomicU8,
}

#[derive(Default)]
struct State {
    done: Vec<Piece>,
    /// Hashes of the finished pieces; the last piece may not have one yet.
    hashes: Vec<PieceHash>,
    /// Pieces that arrived out of order.
    out_of_order: BTreeMap<u32, (Bytes, PieceHash)>,
    tail: Vec<Bytes>,
    tail_bytes: usize,
    end: Option<Result<(), BodyError>>,
    /// The position of each reader, by reader ID.
    followers: HashMap<u64, u64>,
    next_follower: u64,
    /// Set once finished pieces no longer go to the store.
    window: Option<Window>,
    /// The offset from which bytes are withheld from readers until the body ends successfully.
    withheld: Option<u64>,
}

/// The pieces of a body that is not stored, as far as they wait for readers.
pub(crate) struct Window {
    pub(crate) pieces: usize,
    /// The guard for their memory, because they may outlast the fill.
    pub(crate) _memory: Box<dyn Send>,
}

impl State {
    fn window_pieces(&self) -> usize {
        (self.window.as_ref()).map_or(WINDOW_PIECES, |window| window.pieces)
    }

    /// Returns how many bytes a reader at `position` may read before it reaches the withheld ones.
    fn allowed_from(&self, position: u64) -> usize {
        let withheld = self.withheld.filter(|_| self.end != Some(Ok(())));
        let allowed = withheld.map_or(u64::MAX, |from| from.saturating_sub(position));
        usize::try_from(allowed).unwrap_or(usize::MAX)
    }

    /// Checks whether `piece` starts with the bytes received so far for the growing piece.
    fn is_prefix_of(&self, piece: &[u8]) -> bool {
        let mut left = Some(piece);
        for chunk in &self.tail {
            left = left.and_then(|left| left.strip_prefix(&chunk[..]));
        }
        left.is_some()
    }
}

/// A chunk of a body.
pub(crate) enum Chunk {
    /// Bytes in memory.
    Memory(Bytes),
    /// A byte range of a piece on disk, with the piece's hash.
    Stored(PieceRef, PieceHash, Range<usize>),
}

enum Piece {
    Memory(Bytes),
    Disk(PieceRef, PieceHash, usize),
    Gone,
}

impl GrowingBody {
    /// Creates an empty body with the fill level `reach`; see [`GrowingBody::set_reach`].
    pub(crate) fn new(reach: u8) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            changed: watch::Sender::new(()),
            reader_advanced: Notify::new(),
            trailers: OnceLock::new(),
            author: OnceLock::new(),
            from_peers: Arc::default(),
            reach: AtomicU8::new(reach),
        })
    }

    /// Returns a reader that starts at `position`.
    ///
    /// # Errors
    ///
    /// [`BodyError::Gone`] when the body is not stored and that part has been dropped already.
    pub fn follow(self: &Arc<Self>, position: u64) -> Result<Follower, BodyError> {
        let mut state = locked(&self.state);
        let index = piece_index(position);
        if matches!(state.done.get(index), Some(Piece::Gone)) {
            return Err(BodyError::Gone);
        }
        let number = state.next_follower;
        state.next_follower += 1;
        state.followers.insert(number, position);
        drop(state);
        self.reader_advanced.notify_one();
        Ok(Follower {
            body: self.clone(),
            number,
            position,
            part_max: usize::MAX,
            cursor: (0, 0, 0),
            changed: self.changed.subscribe(),
        })
    }

    /// Appends a chunk of the piece that is growing; `chunk` must not reach beyond its end.
    pub fn push(&self, chunk: Bytes) {
        let mut state = locked(&self.state);
        debug_assert!(state.end.is_none() && state.tail_bytes + chunk.len() <= PIECE_BYTES);
        state.tail_bytes += chunk.len();
        state.tail.push(chunk);
        drop(state);
        self.changed.send_replace(());
    }

    /// Withholds the last of `length` bytes until the body ends successfully, so that readers never mistake a bad body
    /// for a complete one.
    pub(crate) fn withhold_end(&self, length: u64) {
        locked(&self.state).withheld = length.checked_sub(1);
    }

    /// Returns how many more bytes fit into the growing piece.
    pub fn piece_space(&self) -> usize {
        PIECE_BYTES - locked(&self.state).tail_bytes
    }

    /// Returns the number of bytes received so far.
    pub fn length(&self) -> u64 {
        let state = locked(&self.state);
        let (last, before) = match state.done.split_last() {
            Some((Piece::Memory(last), before)) => (last.len(), before),
            // Only the body's last piece may be shorter than the others.
            Some((Piece::Disk(_, _, length), before)) => (*length, before),
            Some((Piece::Gone, before)) => (PIECE_BYTES, before),
            None => (0, &[][..]),
        };
        (before.len() * PIECE_BYTES + last + state.tail_bytes) as u64
    }

    /// Checks whether `piece` matches the growing piece: it must start with all bytes received so far.
    pub fn matches_partial_piece(&self, piece: &[u8]) -> bool {
        locked(&self.state).is_prefix_of(piece)
    }

    /// Returns the chunks received so far for the growing piece.
    pub(crate) fn tail(&self) -> Vec<Bytes> {
        locked(&self.state).tail.clone()
    }

    /// Checks whether all finished pieces have gone to the store.
    pub fn is_stored(&self) -> bool {
        locked(&self.state).window.is_none()
    }

    /// Returns the hashes of all pieces, if the body has ended successfully.
    pub fn hashes(&self) -> Option<Vec<PieceHash>> {
        let state = locked(&self.state);
        matches!(state.end, Some(Ok(()))).then(|| state.hashes.clone())
    }

    /// Closes the growing piece and returns its number and bytes; `None` when it is empty.
    pub fn finish_piece(&self) -> Option<(u32, Bytes)> {
        let mut state = locked(&self.state);
        if state.tail_bytes == 0 {
            return None;
        }
        // Always a copy: a chunk is a slice of a read buffer many times its size, which it would
        // keep alive for as long as the object stays in memory.
        let whole: Vec<u8> = state.tail.concat();
        let bytes = Bytes::from(whole);
        let index = u32::try_from(state.done.len()).expect("object_max keeps pieces under 2^32");
        // The piece may also have arrived out of order, from a source that has since failed.
        state.out_of_order.remove(&index);
        state.done.push(Piece::Memory(bytes.clone()));
        state.tail.clear();
        state.tail_bytes = 0;
        Some((index, bytes))
    }

    /// Adds `bytes` to the body bytes received from peers, even if the entry's main source is the shield or the origin.
    pub fn count_peer_bytes(&self, bytes: u64) {
        self.from_peers.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the peers' share of this body, which has the declared `length`.
    pub fn peer_share(&self, length: Option<u64>) -> PeerShare {
        PeerShare {
            from_peers: self.from_peers.clone(),
            length,
        }
    }

    /// Records the hash of the first finished piece that has no hash yet.
    pub fn add_hash(&self, hash: PieceHash) {
        locked(&self.state).hashes.push(hash);
        self.changed.send_replace(());
    }

    /// Adds piece `index`, which arrived out of order, with its hash.
    pub fn put_out_of_order(&self, index: u32, bytes: Bytes, hash: PieceHash) {
        let mut state = locked(&self.state);
        // Another source may have sent the piece before failing.
        if index as usize >= state.done.len() {
            state.out_of_order.insert(index, (bytes, hash));
        }
        drop(state);
        self.changed.send_replace(());
    }

    /// Closes the next piece if it arrived out of order, and returns its number, bytes and hash. It replaces the
    /// partial piece from another source if it [starts with the same bytes](Self::matches_partial_piece). A short
    /// piece, which is the last, becomes the growing piece instead and is closed like any other.
    pub fn finish_out_of_order(&self) -> Option<(u32, Bytes, PieceHash)> {
        let mut state = locked(&self.state);
        let index = u32::try_from(state.done.len()).ok()?;
        let (bytes, hash) = state.out_of_order.remove(&index)?;
        if !state.is_prefix_of(&bytes) {
            return None;
        }
        debug_assert!(state.hashes.len() == state.done.len());
        let is_full = bytes.len() == PIECE_BYTES;
        if is_full {
            state.done.push(Piece::Memory(bytes.clone()));
            state.hashes.push(hash);
            state.tail.clear();
            state.tail_bytes = 0;
        } else {
            // Append only the missing bytes as a new chunk: readers track their position by counting the existing
            // chunks.
            let rest = bytes.slice(state.tail_bytes..);
            state.tail_bytes = bytes.len();
            state.tail.push(rest);
        }
        drop(state);
        self.changed.send_replace(());
        is_full.then_some((index, bytes, hash))
    }

    /// Waits until piece `index` has arrived, in order or not, and returns its hash.
    ///
    /// # Errors
    ///
    /// The body ended before the piece arrived.
    pub async fn piece_hash(&self, index: u32) -> Result<PieceHash, BodyError> {
        let mut changed = self.changed.subscribe();
        loop {
            changed.mark_unchanged();
            {
                let state = locked(&self.state);
                let ahead = || state.out_of_order.get(&index).map(|(_, hash)| hash);
                if let Some(hash) = state.hashes.get(index as usize).or_else(ahead) {
                    return Ok(*hash);
                }
                match &state.end {
                    Some(Err(error)) => return Err(error.clone()),
                    Some(Ok(())) => return Err(BodyError::Gone),
                    None => {}
                }
            }
            if changed.changed().await.is_err() {
                return Err(BodyError::Abandoned);
            }
        }
    }

    /// Returns a piece that [has arrived](GrowingBody::piece_hash).
    ///
    /// # Errors
    ///
    /// The piece is no longer available.
    pub(crate) fn piece(&self, index: u32) -> Result<Chunk, BodyError> {
        let state = locked(&self.state);
        if let Some((bytes, _)) = state.out_of_order.get(&index) {
            return Ok(Chunk::Memory(bytes.clone()));
        }
        match state.done.get(index as usize) {
            Some(Piece::Memory(bytes)) => Ok(Chunk::Memory(bytes.clone())),
            Some(Piece::Disk(piece, hash, length)) => {
                Ok(Chunk::Stored(piece.clone(), *hash, 0..*length))
            }
            Some(Piece::Gone) | None => Err(BodyError::Gone),
        }
    }

    /// Records that piece `index` can now be read from the store.
    pub fn mark_stored(&self, index: u32, piece: PieceRef, hash: PieceHash) {
        if let Some(slot) = locked(&self.state).done.get_mut(index as usize)
            && let Piece::Memory(bytes) = slot
        {
            *slot = Piece::Disk(piece, hash, bytes.len());
        }
    }

    /// Stops storing: from now on, finished pieces stay in memory only until all readers have passed them.
    pub(crate) fn stop_storing(&self, window: Window) {
        locked(&self.state).window.get_or_insert(window);
    }

    /// Returns how many bytes have arrived beyond the position of the furthest reader.
    pub(crate) fn lead(&self) -> u64 {
        let first = locked(&self.state).followers.values().max().copied();
        self.length().saturating_sub(first.unwrap_or(0))
    }

    /// Waits until the body has had a reader.
    pub(crate) async fn wait_for_first_reader(&self) {
        while locked(&self.state).next_follower == 0 {
            self.reader_advanced.notified().await;
        }
    }

    /// Waits until there is room in memory for another piece of a body that is not stored. `false` when no readers are
    /// left. Readers that keep another waiting are left behind.
    pub async fn wait_for_window(&self) -> bool {
        loop {
            if let Ok(has_readers) = timeout(STALL_MAX, self.wait_for_slowest_reader()).await {
                return has_readers;
            }
            let length = self.length();
            let mut state = locked(&self.state);
            let readable = length.min(state.withheld.unwrap_or(length));
            let window = state.window_pieces();
            let followers = &mut state.followers;
            if followers.values().any(|position| *position >= readable) {
                followers
                    .retain(|_, position| piece_index(*position) + window > piece_index(length));
            }
        }
    }

    async fn wait_for_slowest_reader(&self) -> bool {
        loop {
            let advanced = self.reader_advanced.notified();
            {
                let mut state = locked(&self.state);
                let Some(slowest) = state.followers.values().min().copied() else {
                    return false;
                };
                let read_pieces = piece_index(slowest).min(state.done.len());
                for piece in &mut state.done[..read_pieces] {
                    if matches!(piece, Piece::Memory(_)) {
                        *piece = Piece::Gone;
                    }
                }
                let kept = state.done[read_pieces..]
                    .iter()
                    .filter(|p| matches!(p, Piece::Memory(_)))
                    .count();
                if kept < state.window_pieces() {
                    return true;
                }
            }
            advanced.await;
        }
    }

    /// Sets the trailers; call before the body ends.
    ///
    /// Only readers that are attached at the end get them. They are not stored: a cached body has a length, and
    /// HTTP/1.1 allows no trailers with `Content-Length` (RFC 9110 §6.5.1 lets them be discarded).
    pub fn set_trailers(&self, trailers: HeaderMap) {
        // A body has one trailer section.
        let _ = self.trailers.set(trailers);
    }

    /// Returns the trailers, if the body has ended with any.
    pub fn trailers(&self) -> Option<&HeaderMap> {
        self.trailers.get()
    }

    /// Sets the body's author, if that was not yet known when the headers arrived; call before the body ends.
    pub(crate) fn set_author(&self, author: Option<Arc<Author>>) {
        // The author is set only once.
        let _ = self.author.set(author);
    }

    /// Returns the author that was set while the body arrived; `None` if the author in the entry's head still applies.
    pub fn author(&self) -> Option<&Option<Arc<Author>>> {
        self.author.get()
    }

    /// Sets the fill level of the rest of this body: the highest shield level that it may still be fetched from. Levels
    /// prevent deadlocks between nodes; see [`Filler::set_reach`](crate::Filler::set_reach).
    pub fn set_reach(&self, reach: u8) {
        self.reach.store(reach, Ordering::SeqCst);
    }

    /// Returns the fill level set by [`GrowingBody::set_reach`]; `None` if the body has ended.
    pub fn reach(&self) -> Option<u8> {
        let is_growing = locked(&self.state).end.is_none();
        is_growing.then(|| self.reach.load(Ordering::SeqCst))
    }

    /// Waits for the end of the body and returns its result. The caller is not a reader, so it never slows the fill.
    ///
    /// # Errors
    ///
    /// The body ended prematurely.
    pub async fn ended(&self) -> Result<(), BodyError> {
        let mut changed = self.changed.subscribe();
        loop {
            if let Some(result) = &locked(&self.state).end {
                return result.clone();
            }
            // This cannot fail: the `watch` sender lives as long as `self`.
            let _ = changed.changed().await;
        }
    }

    /// Ends the body; only the first call counts.
    pub fn end(&self, result: Result<(), BodyError>) {
        let mut state = locked(&self.state);
        if state.end.is_none() {
            state.end = Some(result);
        }
        drop(state);
        self.changed.send_replace(());
    }
}

/// The share of a growing body that peers have sent. It keeps none of the body in memory.
pub struct PeerShare {
    from_peers: Arc<AtomicU64>,
    length: Option<u64>,
}

impl PeerShare {
    /// Returns how many of the `sent` bytes to report as served by peers.
    pub fn of(&self, sent: u64) -> u64 {
        let from_peers = self.from_peers.load(Ordering::Relaxed);
        let part = u128::from(sent) * u128::from(from_peers)
            / u128::from(self.length.unwrap_or(sent).max(1));
        u64::try_from(part).map_or(sent, |part| part.min(sent))
    }
}

fn piece_index(position: u64) -> usize {
    usize::try_from(position / PIECE_BYTES as u64).unwrap_or(usize::MAX)
}

/// A reader of a growing body, with its own position. Dropping it notifies the fill that the reader has left.
pub struct Follower {
    body: Arc<GrowingBody>,
    number: u64,
    position: u64,
    /// Maximum number of bytes of a finished piece in memory returned at once.
    pub(crate) part_max: usize,
    /// How far this reader has scanned the piece that is still arriving: piece index, chunks passed and bytes passed.
    cursor: (usize, usize, usize),
    changed: watch::Receiver<()>,
}

enum Next {
    Chunk(Chunk),
    End(Result<(), BodyError>),
    Wait,
}

impl Follower {
    /// Returns the next chunk, as large as possible without copying (one chunk as it arrived, or the rest of a piece);
    /// `None` at the end.
    ///
    /// # Errors
    ///
    /// The body ended early.
    pub(crate) async fn next(&mut self) -> Option<Result<Chunk, BodyError>> {
        loop {
            self.changed.mark_unchanged();
            match self.next_available() {
                Next::Chunk(chunk) => {
                    let length = match &chunk {
                        Chunk::Memory(bytes) => bytes.len(),
                        Chunk::Stored(_, _, part) => part.len(),
                    };
                    self.advance_to(self.position + length as u64);
                    return Some(Ok(chunk));
                }
                Next::End(Ok(())) => return None,
                Next::End(Err(error)) => return Some(Err(error)),
                Next::Wait => {
                    if self.changed.changed().await.is_err() {
                        return Some(Err(BodyError::Abandoned));
                    }
                }
            }
        }
    }

    /// Records that this reader no longer needs the bytes before `position`.
    pub fn advance_to(&mut self, position: u64) {
        self.position = position;
        // A reader that was left behind holds the body up no longer.
        if let Some(known) = locked(&self.body.state).followers.get_mut(&self.number) {
            *known = position;
        }
        self.body.reader_advanced.notify_one();
    }

    fn next_available(&mut self) -> Next {
        let body = self.body.clone();
        let state = locked(&body.state);
        let allowed = state.allowed_from(self.position);
        if allowed == 0 {
            return state.end.clone().map_or(Next::Wait, Next::End);
        }
        let index = piece_index(self.position);
        let mut offset = usize::try_from(self.position % PIECE_BYTES as u64).unwrap_or(0);
        if let Some(piece) = state.done.get(index) {
            let end = offset.saturating_add(allowed);
            match piece {
                Piece::Memory(bytes) if offset < bytes.len() => {
                    let end = end.min(offset.saturating_add(self.part_max));
                    let part = offset..end.min(bytes.len());
                    return Next::Chunk(Chunk::Memory(bytes.slice(part)));
                }
                Piece::Disk(piece, hash, length) if offset < *length => {
                    let part = offset..end.min(*length);
                    let stored = Chunk::Stored(piece.clone(), *hash, part);
                    return Next::Chunk(stored);
                }
                Piece::Gone => return Next::End(Err(BodyError::Gone)),
                // The reader has reached the end of the body's last piece.
                Piece::Memory(_) | Piece::Disk(..) => {}
            }
        } else if index == state.done.len() {
            // Resume where the last scan ended: a body may arrive in a million chunks.
            let (piece, chunks, bytes) = self.cursor;
            let mut chunks = if piece == index { chunks } else { 0 };
            offset -= if piece == index { bytes } else { 0 };
            let mut skipped = if piece == index { bytes } else { 0 };
            while let Some(chunk) = state.tail.get(chunks) {
                if offset < chunk.len() {
                    self.cursor = (index, chunks, skipped);
                    let end = offset.saturating_add(allowed).min(chunk.len());
                    return Next::Chunk(Chunk::Memory(chunk.slice(offset..end)));
                }
                offset -= chunk.len();
                skipped += chunk.len();
                chunks += 1;
            }
            self.cursor = (index, chunks, skipped);
        }
        state.end.clone().map_or(Next::Wait, Next::End)
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let mut state = locked(&self.body.state);
        state.followers.remove(&self.number);
        if state.window.is_some() && state.followers.is_empty() && state.end.is_none() {
            // A closed response may refer to this body for long, for its trailers.
            state.done.fill_with(|| Piece::Gone);
        }
        drop(state);
        self.body.reader_advanced.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_reader_is_left_behind_only_if_another_waits() {
        let body = GrowingBody::new(0);
        let mut stalled = body.follow(0).unwrap();
        let mut other = body.follow(0).unwrap();
        for _ in 0..WINDOW_PIECES {
            body.push(vec![0; PIECE_BYTES].into());
            body.finish_piece();
        }
        assert!(
            timeout(STALL_MAX * 3, body.wait_for_window())
                .await
                .is_err()
        );
        other.advance_to(body.length());
        assert_eq!(
            timeout(STALL_MAX * 3, body.wait_for_window()).await,
            Ok(true)
        );
        assert!(matches!(stalled.next().await, Some(Err(BodyError::Gone))));
    }

    /// A source fails in the middle of a piece, and the next one sends whole pieces.
    #[tokio::test]
    async fn whole_piece_replaces_a_partial_one() {
        let bytes: Vec<u8> = (0..PIECE_BYTES + 10).map(|i| (i % 251) as u8).collect();
        let bytes = Bytes::from(bytes);
        let body = GrowingBody::new(0);
        let mut reader = body.follow(0).unwrap();
        let mut read = Vec::new();
        for (index, partial_bytes) in [(0, 1_000), (1, 4)] {
            let piece =
                bytes.slice(index * PIECE_BYTES..bytes.len().min((index + 1) * PIECE_BYTES));
            let number = u32::try_from(index).unwrap();
            body.push(piece.slice(..partial_bytes));
            let Some(Ok(Chunk::Memory(chunk))) = reader.next().await else {
                panic!("expected a chunk in memory");
            };
            read.extend_from_slice(&chunk);
            let other = Bytes::from(vec![255; piece.len()]);
            assert!(!body.matches_partial_piece(&other) && body.matches_partial_piece(&piece));
            body.put_out_of_order(number, other, [1; 32]);
            assert!(
                body.finish_out_of_order().is_none(),
                "the piece is from another version"
            );
            body.put_out_of_order(number, piece.clone(), [2; 32]);
            let finished = body.finish_out_of_order().map(|(index, ..)| index);
            assert_eq!(finished, (piece.len() == PIECE_BYTES).then_some(number));
            let Some(Ok(Chunk::Memory(chunk))) = reader.next().await else {
                panic!("expected a chunk in memory");
            };
            read.extend_from_slice(&chunk);
        }
        assert!(read == bytes && body.length() == bytes.len() as u64);
    }
}
