//! The pieces of a body that other nodes fetch one by one.

use std::sync::Arc;

use bytes::Bytes;
use cache::{
    Cache, PinnedPieces,
    entry::{
        Body, Entry,
        growing::{BodyError, GrowingBody},
    },
};
use futures_util::FutureExt as _;
use object::manifest::{PieceHash, run_hash};

/// A body that is distributed in a swarm. It stays readable while this value is held, even if the object leaves the
/// cache during a transfer to a slow node.
pub enum SwarmBody {
    /// A body that was still arriving when this value was created.
    Growing(Arc<GrowingBody>, Cache),
    /// A body that was completely stored.
    Stored(PinnedPieces),
}

impl SwarmBody {
    /// Returns the body of `entry`, or `None` if it is not stored in pieces or has been evicted.
    pub(super) fn of(entry: &Entry, cache: &Cache) -> Option<Self> {
        match &entry.body {
            Body::Growing(growing) => Some(Self::Growing(growing.clone(), cache.clone())),
            _ => cache.pin_pieces(entry).map(Self::Stored),
        }
    }

    /// Waits for a piece and returns its hash.
    ///
    /// # Errors
    ///
    /// Fails if the body ends before that piece.
    pub async fn piece_hash(&self, index: u32) -> Result<PieceHash, BodyError> {
        match self {
            Self::Growing(growing, _) => growing.piece_hash(index).await,
            Self::Stored(pieces) => pieces.hash(index).ok_or(BodyError::Gone),
        }
    }

    /// Returns the hash of a piece, if that is available.
    pub(super) fn known_hash(&self, index: u32) -> Option<PieceHash> {
        self.piece_hash(index).now_or_never()?.ok()
    }

    /// Checks whether piece `index` is available and has this [`run_hash`].
    pub fn has(&self, index: u32, run: PieceHash) -> bool {
        self.known_hash(index)
            .is_some_and(|hash| run_hash([&hash]) == run)
    }

    /// Reads a piece that is available.
    ///
    /// # Errors
    ///
    /// Fails if the piece cannot be read.
    pub async fn read_piece(&self, index: u32) -> Result<Bytes, BodyError> {
        match self {
            Self::Growing(growing, cache) => cache.piece_of(growing, index).await,
            Self::Stored(pieces) => pieces.read(index).await,
        }
    }
}
