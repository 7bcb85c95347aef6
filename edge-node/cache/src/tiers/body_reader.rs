//! Reading the body of an entry: from memory, from disk, or while it grows.

use std::{
    convert::identity,
    ops::Range,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt as _, stream};
use object::{
    key::Key,
    manifest::{PIECE_BYTES, PieceHash},
};

use super::Cache;
use crate::{
    Source,
    entry::{
        Body, Entry,
        growing::{BodyError, Chunk, Follower},
    },
    memory::budget::Reservation,
    store::{PieceRef, crc},
};

/// Number of pieces read ahead for a client: one is read from disk while one is sent. A slow client holds at most this
/// many pieces of [`PIECE_BYTES`].
const READ_AHEAD: usize = 2;
/// The memory that a reader of whole pieces reserves: for those read ahead, and the one that is being sent.
const READER_BYTES: u64 = ((READ_AHEAD + 1) * PIECE_BYTES) as u64;
/// Chunk size for a client that may stop reading, and for all clients while memory is short.
const PART_BYTES: usize = 64 << 10;

/// An opened body.
pub enum BodyReader {
    /// The whole range, in memory.
    Whole(Bytes),
    /// A stream of chunks.
    Stream(BodyStream),
}

/// A stream of body chunks.
pub type BodyStream = Pin<Box<dyn Stream<Item = Result<Bytes, BodyError>> + Send>>;

impl BodyReader {
    /// Converts the body to a stream, even if all of it is in memory.
    pub fn into_stream(self) -> BodyStream {
        match self {
            Self::Whole(bytes) => Box::pin(stream::once(std::future::ready(Ok(bytes)))),
            Self::Stream(stream) => stream,
        }
    }
}

/// Returns the bytes of `body` that are in `range`. Reads none of it beyond that.
pub fn trim(body: BodyStream, range: Range<u64>) -> BodyStream {
    let next = async |(mut body, mut range): (BodyStream, Range<u64>)| {
        while !range.is_empty()
            && let Some(bytes) = body.try_next().await?
        {
            let length = bytes.len() as u64;
            let part =
                bytes.slice(range.start.min(length) as usize..range.end.min(length) as usize);
            range = range.start.saturating_sub(length)..range.end.saturating_sub(length);
            if !part.is_empty() {
                return Ok(Some((part, (body, range))));
            }
        }
        Ok(None)
    };
    Box::pin(stream::try_unfold((body, range), next))
}

impl Entry {
    /// Opens `range` of the whole body for reading.
    ///
    /// # Errors
    ///
    /// [`BodyError::Gone`]: part of the range is not stored, or has been evicted; the reader treats this as a miss.
    pub fn open(&self, range: Range<u64>, cache: &Cache) -> Result<BodyReader, BodyError> {
        self.open_counted(range, cache, &Arc::default())
    }

    /// Opens `range` for reading, and adds the bytes that come from disk to `from_disk` as they are read.
    ///
    /// # Errors
    ///
    /// As [`Entry::open`].
    pub fn open_counted(
        &self,
        range: Range<u64>,
        cache: &Cache,
        from_disk: &Arc<AtomicU64>,
    ) -> Result<BodyReader, BodyError> {
        self.open_as(range, cache, from_disk, false)
    }

    /// Opens `range` to be read on demand in small chunks: for one of many bodies that a client may leave unread.
    ///
    /// # Errors
    ///
    /// As [`Entry::open`].
    pub fn open_on_demand(
        &self,
        range: Range<u64>,
        cache: &Cache,
        from_disk: &Arc<AtomicU64>,
    ) -> Result<BodyReader, BodyError> {
        self.open_as(range, cache, from_disk, true)
    }

    fn open_as(
        &self,
        range: Range<u64>,
        cache: &Cache,
        from_disk: &Arc<AtomicU64>,
        is_on_demand: bool,
    ) -> Result<BodyReader, BodyError> {
        let offset = self.offset();
        if range.start < offset {
            return Err(BodyError::Gone);
        }
        let range = range.start - offset..range.end.saturating_sub(offset);
        let reserve = || (!is_on_demand).then(|| cache.budget().readers.reserve(READER_BYTES))?;
        let reader = |from_disk| PieceReader {
            key: self.key,
            cache: cache.clone(),
            from_disk,
        };
        match &self.body {
            Body::Whole(bytes) => {
                let length = bytes.len() as u64;
                let within = |at: u64| usize::try_from(at.min(length)).unwrap_or(bytes.len());
                let start = within(range.start);
                let end = within(range.end);
                Ok(BodyReader::Whole(bytes.slice(start..end.max(start))))
            }
            Body::Pieces { hashes, .. } => {
                let numbers = piece_numbers(&range).ok_or(BodyError::Gone)?;
                // A range within one piece needs no disk access if the piece is in memory.
                if numbers.len() == 1
                    && !is_on_demand
                    && let Some(piece) = cache.shared.memory.piece(self.object, numbers.start)
                {
                    let part = part_of(&piece, numbers.start, &range).ok_or(BodyError::Gone)?;
                    return Ok(BodyReader::Whole(part));
                }
                let pieces = cache.shared.store.pieces(self.object, numbers.clone());
                let pieces = pieces.ok_or(BodyError::Gone)?;
                let reader = reader(from_disk.clone());
                let hashes = hashes.iter().copied().skip(numbers.start as usize);
                let pieces = pieces.into_iter().zip(hashes).collect();
                Ok(BodyReader::Stream(match reserve() {
                    None => reader.read_on_demand(pieces, range),
                    Some(memory) => reader.read(pieces, range, memory),
                }))
            }
            Body::DiskBacked(_) => Err(BodyError::Gone),
            Body::Growing(growing) => {
                let follower = growing.follow(range.start)?;
                Ok(BodyReader::Stream(match reserve() {
                    // These bytes count for the source of the fill, even if they are read back from disk.
                    None => reader(Arc::default()).follow_on_demand(follower, range),
                    Some(memory) => Box::pin(follow(follower, range, cache.clone(), memory)),
                }))
            }
        }
    }
}

/// A reader for the pieces of a body, in memory or on disk.
#[derive(Clone)]
struct PieceReader {
    key: Key,
    cache: Cache,
    /// Counts the bytes that do not come from memory.
    from_disk: Arc<AtomicU64>,
}

/// A piece on disk, with its hash.
type HashedPiece = (PieceRef, PieceHash);

impl PieceReader {
    /// Reads the `pieces` that overlap `range`: without waiting if they are in memory, otherwise with a read-ahead of
    /// up to [`READ_AHEAD`] pieces.
    fn read(self, pieces: Vec<HashedPiece>, range: Range<u64>, memory: Reservation) -> BodyStream {
        let read = move |piece| {
            let _held = &memory;
            self.clone().part(piece, range.clone(), identity)
        };
        Box::pin(stream::iter(pieces).map(read).buffered(READ_AHEAD))
    }

    /// Reads the pieces on demand, in chunks of [`PART_BYTES`]. The chunks are copies, so that they do not keep whole
    /// pieces in memory.
    fn read_on_demand(self, pieces: Vec<HashedPiece>, range: Range<u64>) -> BodyStream {
        let open = move |piece| self.clone().chunks(piece, range.clone());
        Box::pin(stream::iter(pieces).then(open).try_flatten())
    }

    /// Reads `range` of a growing body in the same way.
    fn follow_on_demand(self, mut follower: Follower, range: Range<u64>) -> BodyStream {
        follower.part_max = PART_BYTES;
        let next = async |(reader, mut follower): (Self, Follower)| {
            let chunks = match follower.next().await.transpose()? {
                None => return Ok::<_, BodyError>(None),
                Some(Chunk::Memory(bytes)) => {
                    stream::iter([Ok(Bytes::copy_from_slice(&bytes))]).left_stream()
                }
                Some(Chunk::Stored(piece, hash, part)) => {
                    let start = u64::from(piece.name().1) * PIECE_BYTES as u64;
                    let part = start + part.start as u64..start + part.end as u64;
                    let chunks = reader.clone().chunks((piece, hash), part).await?;
                    chunks.right_stream()
                }
            };
            Ok(Some((chunks, (reader, follower))))
        };
        let chunks = stream::try_unfold((self, follower), next).try_flatten();
        trim(Box::pin(chunks), 0..range.end - range.start)
    }

    /// Verifies a piece, and returns the chunks of its part in `range`. Each is read again when it is needed, and
    /// checked against the checksum that it had then.
    async fn chunks(
        self,
        (piece, hash): HashedPiece,
        range: Range<u64>,
    ) -> Result<impl Stream<Item = Result<Bytes, BodyError>>, BodyError> {
        let checksums_of = |verified: Bytes| Vec::from_iter(verified.chunks(PART_BYTES).map(crc));
        let checksums = self
            .clone()
            .part((piece.clone(), hash), range.clone(), checksums_of)
            .await?;
        let parts = parts_of(piece.name().1, &range).zip(checksums);
        Ok(stream::iter(parts).then(move |(part, checksum)| {
            let cache = self.cache.clone();
            let key = self.key;
            let piece = piece.clone();
            async move {
                match cache.read_part(&piece, part, checksum).await {
                    Ok(bytes) => Ok(bytes),
                    Err(error) => Err(cache.handle_read_error(key, &error).await),
                }
            }
        }))
    }

    /// Reads the part of a piece that is in `range`, and returns what `keep` makes of it.
    async fn part<T: Send + 'static>(
        self,
        (piece, hash): HashedPiece,
        range: Range<u64>,
        keep: fn(Bytes) -> T,
    ) -> Result<T, BodyError> {
        let (_, index) = piece.name();
        let keep_part =
            move |bytes| part_of(&bytes, index, &range).map(|part| (part.len() as u64, keep(part)));
        match self.cache.read_piece(&piece, &hash, keep_part).await {
            Ok((part, source)) => {
                let (length, kept) = part.ok_or(BodyError::Gone)?;
                if source == Source::Disk {
                    self.from_disk.fetch_add(length, Ordering::Relaxed);
                }
                Ok(kept)
            }
            Err(error) => Err(self.cache.handle_read_error(self.key, &error).await),
        }
    }
}

/// Returns the numbers of the pieces that overlap `range`.
fn piece_numbers(range: &Range<u64>) -> Option<Range<u32>> {
    let size = PIECE_BYTES as u64;
    let start = range.start / size;
    let end = range.end.div_ceil(size);
    Some(u32::try_from(start).ok()?..u32::try_from(end).ok()?)
}

/// Returns the part of piece `index` that is in `range`; `None` if the piece is too short.
fn part_of(piece: &Bytes, index: u32, range: &Range<u64>) -> Option<Bytes> {
    let start = u64::from(index) * PIECE_BYTES as u64;
    let from = usize::try_from(range.start.saturating_sub(start)).ok()?;
    let to = usize::try_from((range.end - start).min(PIECE_BYTES as u64)).ok()?;
    (from <= to && to <= piece.len()).then(|| piece.slice(from..to))
}

/// Splits the overlap of `range` and piece `index` into ranges of [`PART_BYTES`], counted from the start of the piece.
fn parts_of(index: u32, range: &Range<u64>) -> impl Iterator<Item = Range<u32>> + use<> {
    let start = u64::from(index) * PIECE_BYTES as u64;
    let within = |at: u64| at.saturating_sub(start).min(PIECE_BYTES as u64) as u32;
    let end = within(range.end);
    let starts = (within(range.start)..end).step_by(PART_BYTES);
    starts.map(move |at| at..end.min(at + PART_BYTES as u32))
}

/// Reads `range` of a growing body, with reserved `memory` for whole pieces.
fn follow(
    follower: Follower,
    range: Range<u64>,
    cache: Cache,
    memory: Reservation,
) -> impl Stream<Item = Result<Bytes, BodyError>> + Send {
    let left = range.end - range.start;
    stream::unfold(
        (Some((follower, memory)), cache, left),
        move |(reading, cache, left)| async move {
            let (mut follower, memory) = reading?;
            if left == 0 {
                return None;
            }
            let next = match follower.next().await? {
                Ok(chunk) => cache.bytes_of(chunk).await,
                Err(error) => Err(error),
            };
            match next {
                Ok(mut bytes) => {
                    let take = usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len());
                    bytes.truncate(take);
                    let rest = (Some((follower, memory)), cache, left - take as u64);
                    Some((Ok(bytes), rest))
                }
                Err(error) => Some((Err(error), (None, cache, 0))),
            }
        },
    )
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    #[tokio::test]
    async fn a_trimmed_body_has_the_bytes_of_its_range_and_is_read_no_further() {
        const BODY: &str = "0123456789";
        for start in 0..BODY.len() {
            for end in start..=BODY.len() {
                let chunks = ["012", "", "3", "456789"].map(|chunk| Ok(Bytes::from(chunk)));
                let body = stream::iter(chunks).chain(stream::iter([Err(BodyError::Gone)]));
                let trimmed = trim(Box::pin(body), start as u64..end as u64);
                let bytes: BytesMut = trimmed.try_collect().await.unwrap();
                assert_eq!(bytes, BODY[start..end], "{start}..{end}");
            }
        }
    }
}
