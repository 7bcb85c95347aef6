//! Pieces of large bodies, in memory and on disk.
//!
//! A piece is hashed once: by the fill that wrote it, or by the reading thread when it comes from disk. Pieces in
//! memory are verified already.
//!
//! The disk is authoritative: an object that has lost a piece on disk is gone, even if some of it is still in memory,
//! so that a body that starts can also finish. The one exception is a range within a single piece: it is read in one
//! step, and cannot be truncated.

use std::{convert::identity, ops::Range, sync::Arc};

use bytes::Bytes;
use object::{key::Key, manifest::PieceHash};
use tracing::warn;

use super::{Cache, CacheState};
use crate::{
    Source,
    entry::{
        Body, Entry,
        growing::{BodyError, Chunk, GrowingBody},
    },
    store::{PieceRef, ReadError},
};

/// All pieces of a stored body. They stay readable while this handle is held, even after an eviction, within the limits
/// on evicted data that lingers on disk ([`store`](crate::store)).
pub struct PinnedPieces {
    cache: Cache,
    key: Key,
    pieces: Vec<PieceRef>,
    hashes: Arc<[PieceHash]>,
}

impl PinnedPieces {
    /// Returns the hash of piece `index`; `None` if the body has no such piece.
    pub fn hash(&self, index: u32) -> Option<PieceHash> {
        self.hashes.get(index as usize).copied()
    }

    /// Reads piece `index`.
    ///
    /// # Errors
    ///
    /// The read failed, or the piece is corrupt.
    pub async fn read(&self, index: u32) -> Result<Bytes, BodyError> {
        let piece = self.pieces.get(index as usize);
        let hash = self.hash(index);
        let (piece, hash) = piece.zip(hash).ok_or(BodyError::Gone)?;
        match self.cache.read_piece(piece, &hash, identity).await {
            Ok((bytes, _)) => Ok(bytes),
            Err(error) => Err(self.cache.handle_read_error(self.key, &error).await),
        }
    }
}

impl Cache {
    /// Checks whether the disk has evicted the pieces of `entry`, whose headers may still be in memory.
    pub fn has_lost_pieces(&self, entry: &Entry) -> bool {
        let CacheState { memory, store, .. } = &*self.shared;
        let Body::Pieces { hashes, .. } = &entry.body else {
            return false;
        };
        let is_in_memory = || hashes.len() == 1 && memory.piece(entry.object, 0).is_some();
        !store.contains(entry.key) && !is_in_memory()
    }

    /// Returns a handle on the pieces of `entry`; `None` if they are not on disk.
    pub fn pin_pieces(&self, entry: &Entry) -> Option<PinnedPieces> {
        let Body::Pieces { hashes, .. } = &entry.body else {
            return None;
        };
        let count = u32::try_from(hashes.len()).ok()?;
        Some(PinnedPieces {
            cache: self.clone(),
            key: entry.key,
            pieces: self.shared.store.pieces(entry.object, 0..count)?,
            hashes: hashes.clone(),
        })
    }

    /// Returns what `keep` makes of a piece, and the tier that had it. A piece that is not in memory is read from disk,
    /// verified, and kept in memory.
    ///
    /// # Errors
    ///
    /// As [`Store::read_piece`](crate::store::Store::read_piece).
    pub(crate) async fn read_piece<T: Send + 'static>(
        &self,
        piece: &PieceRef,
        hash: &PieceHash,
        keep: impl FnOnce(Bytes) -> T + Send + 'static,
    ) -> Result<(T, Source), ReadError> {
        let CacheState { memory, store, .. } = &*self.shared;
        let (object, index) = piece.name();
        if let Some(bytes) = memory.piece(object, index) {
            return Ok((keep(bytes), Source::Memory));
        }
        let memory = memory.clone();
        let cache_and_keep = move |bytes: Bytes| {
            memory.insert_piece(object, index, bytes.clone());
            (keep(bytes), Source::Disk)
        };
        store
            .owner(piece)
            .read_piece(piece, hash, cache_and_keep)
            .await
    }

    /// Returns a copy of a part of a piece, which has this `checksum`. It does not keep the whole piece in memory.
    pub(super) async fn read_part(
        &self,
        piece: &PieceRef,
        part: Range<u32>,
        checksum: u32,
    ) -> Result<Bytes, ReadError> {
        let CacheState { memory, store, .. } = &*self.shared;
        let (object, index) = piece.name();
        let copy = |bytes: Bytes| {
            let part = bytes.get(part.start as usize..part.end as usize)?;
            Some(Bytes::copy_from_slice(part))
        };
        match memory.piece(object, index).and_then(copy) {
            Some(bytes) => Ok(bytes),
            None => store.owner(piece).read_part(piece, part, checksum).await,
        }
    }

    /// Maps a failed piece read to a body error. Unless the piece was merely evicted, drops the object under `key`.
    pub(super) async fn handle_read_error(&self, key: Key, error: &ReadError) -> BodyError {
        if let ReadError::Evicted = error {
            return BodyError::Gone;
        }
        warn!(%key, %error, "cannot read piece from disk; dropping its object");
        self.forget(key).await;
        BodyError::other(error)
    }

    /// Returns the bytes of a chunk of a growing body.
    pub(crate) async fn bytes_of(&self, chunk: Chunk) -> Result<Bytes, BodyError> {
        match chunk {
            Chunk::Memory(bytes) => Ok(bytes),
            Chunk::Stored(piece, hash, part) => {
                let read = self.read_piece(&piece, &hash, move |bytes| bytes.slice(part));
                Ok(read.await.map_err(BodyError::other)?.0)
            }
        }
    }

    /// Returns piece `index` of a growing body, if it [has arrived](GrowingBody::piece_hash).
    ///
    /// # Errors
    ///
    /// The piece is no longer available, or cannot be read back.
    pub async fn piece_of(&self, body: &GrowingBody, index: u32) -> Result<Bytes, BodyError> {
        self.bytes_of(body.piece(index)?).await
    }

    /// Discards up to `count` pieces of an object that will not be committed.
    pub(crate) fn forget_pieces(&self, object: u64, count: usize) {
        self.shared.store.forget_pieces(object);
        self.shared.memory.forget_pieces(object, count);
    }
}
