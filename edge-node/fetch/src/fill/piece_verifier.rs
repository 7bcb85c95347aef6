//! Verifies a body that arrives in blocks against a known manifest. Blocks are collected into pieces, and each piece is
//! checked before it is used. Does no I/O.

use std::{mem, sync::Arc};

use bytes::Bytes;
use object::manifest::{Manifest, PieceHash};
use upstream::peers::PeerError;

/// A verifier for the pieces of one manifest, which may come from several sources in turn.
pub(super) struct PieceVerifier {
    manifest: Arc<Manifest>,
    /// The index of the next piece.
    next: u32,
    /// The bytes of the next piece received so far.
    buffer: Vec<u8>,
}

impl PieceVerifier {
    pub(super) fn new(manifest: Arc<Manifest>) -> Self {
        Self {
            manifest,
            next: 0,
            buffer: Vec::new(),
        }
    }

    /// Restarts for a new source after `written` bytes, which must end at a piece boundary.
    pub(super) fn resume_at(&mut self, written: u64) {
        self.next = u32::try_from(Manifest::piece_count(written)).unwrap_or(u32::MAX);
        self.buffer.clear();
    }

    /// Returns the hashes of all pieces.
    pub(super) fn hashes(&self) -> &[PieceHash] {
        &self.manifest.pieces
    }

    /// Consumes the bytes that belong to the next piece. Returns its index, bytes and hash once it is complete.
    ///
    /// # Errors
    ///
    /// Fails if the piece does not match the manifest or lies beyond its end.
    pub(super) fn take(
        &mut self,
        bytes: &mut Bytes,
    ) -> Result<Option<(u32, Bytes, PieceHash)>, PeerError> {
        let index = self.next;
        let length = self.manifest.piece_length(index);
        let missing = length - self.buffer.len();
        let part = bytes.split_to(missing.min(bytes.len()));
        let piece = if part.len() == length {
            part
        } else {
            self.buffer.reserve_exact(missing);
            self.buffer.extend_from_slice(&part);
            if self.buffer.len() < length {
                return Ok(None);
            }
            Bytes::from(mem::take(&mut self.buffer))
        };
        let hash = *blake3::hash(&piece).as_bytes();
        self.check(index, &hash)?;
        self.next += 1;
        Ok(Some((index, piece, hash)))
    }

    /// Checks the hash of a complete piece against the manifest.
    ///
    /// # Errors
    ///
    /// Fails if the piece does not match the manifest or lies beyond its end.
    pub(super) fn check(&self, index: u32, hash: &PieceHash) -> Result<(), PeerError> {
        if self.hashes().get(index as usize) == Some(hash) {
            Ok(())
        } else {
            Err(PeerError::Corrupt { piece: index })
        }
    }
}

#[cfg(test)]
mod tests {
    use object::manifest::{PIECE_BYTES, piece_hashes};
    use purge::Position;

    use super::*;

    #[test]
    fn only_complete_verified_pieces_are_returned() {
        let body: Bytes = (0..PIECE_BYTES + 9).map(|at| (at % 251) as u8).collect();
        let mut verifier = PieceVerifier::new(Arc::new(Manifest {
            status: 200,
            fields: Vec::new(),
            selected_by: Vec::new(),
            length: body.len() as u64,
            pieces: piece_hashes(&body),
            fetched_by: "edge-1".parse().unwrap(),
            fetched_at: 1,
            as_of: Position::default(),
        }));
        assert_eq!(verifier.take(&mut Bytes::from("lost")), Ok(None));
        verifier.resume_at(0);
        assert_eq!(verifier.take(&mut body.slice(..5)), Ok(None));
        let mut rest = body.slice(5..);
        let (index, first, _) = verifier.take(&mut rest).unwrap().unwrap();
        assert!(index == 0 && first == body[..PIECE_BYTES] && rest.len() == 9);

        let corrupt = |piece| Err(PeerError::Corrupt { piece });
        assert_eq!(verifier.take(&mut Bytes::from("123456789")), corrupt(1));
        verifier.resume_at(PIECE_BYTES as u64);
        let (index, last, _) = verifier.take(&mut rest).unwrap().unwrap();
        assert!(index == 1 && last == body[PIECE_BYTES..]);
        assert_eq!(verifier.take(&mut Bytes::from("more")), corrupt(2));
    }
}
