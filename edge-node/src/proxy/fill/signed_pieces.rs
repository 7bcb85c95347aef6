//! A body that arrives in blocks although its manifest is known: the blocks are gathered into pieces, and each piece is
//! compared with the manifest before it is used. Pure.

use std::{mem, sync::Arc};

use bytes::Bytes;
use cluster::manifest::{Manifest, PieceHash};
use upstream::peers::PeerError;

/// The pieces of a manifest, as they come from one source after the other.
pub(super) struct SignedPieces {
    manifest: Arc<Manifest>,
    /// The number of the next piece …
    next: u32,
    /// … and its beginning.
    begun: Vec<u8>,
}

impl SignedPieces {
    pub(super) fn new(manifest: Arc<Manifest>) -> Self {
        Self {
            manifest,
            next: 0,
            begun: Vec::new(),
        }
    }

    /// Another source goes on behind `written` bytes, which are whole pieces.
    pub(super) fn go_on(&mut self, written: u64) {
        self.next = u32::try_from(Manifest::piece_count(written)).unwrap_or(u32::MAX);
        self.begun.clear();
    }

    /// The hashes of all pieces.
    pub(super) fn hashes(&self) -> &[PieceHash] {
        &self.manifest.pieces
    }

    /// Takes from `bytes` what belongs to the next piece. Returns its number, its bytes and its hash once it is whole.
    ///
    /// # Errors
    ///
    /// The manifest has another piece there, or none.
    pub(super) fn take(
        &mut self,
        bytes: &mut Bytes,
    ) -> Result<Option<(u32, Bytes, PieceHash)>, PeerError> {
        let index = self.next;
        let length = self.manifest.piece_length(index);
        let missing = length - self.begun.len();
        let part = bytes.split_to(missing.min(bytes.len()));
        let piece = if part.len() == length {
            part
        } else {
            self.begun.reserve_exact(missing);
            self.begun.extend_from_slice(&part);
            if self.begun.len() < length {
                return Ok(None);
            }
            Bytes::from(mem::take(&mut self.begun))
        };
        let hash = *blake3::hash(&piece).as_bytes();
        self.check(index, &hash)?;
        self.next += 1;
        Ok(Some((index, piece, hash)))
    }

    /// Compares the hash of a piece that has come whole.
    ///
    /// # Errors
    ///
    /// The manifest has another piece there, or none.
    pub(super) fn check(&self, index: u32, hash: &PieceHash) -> Result<(), PeerError> {
        match self.hashes().get(index as usize) == Some(hash) {
            true => Ok(()),
            false => Err(PeerError::Corrupt { piece: index }),
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster::{
        manifest::{PIECE_BYTES, piece_hashes},
        purge::Position,
    };

    use super::*;

    #[test]
    fn only_whole_pieces_of_the_manifest_go_on() {
        let body: Bytes = (0..PIECE_BYTES + 9).map(|at| (at % 251) as u8).collect();
        let mut signed = SignedPieces::new(Arc::new(Manifest {
            status: 200,
            fields: Vec::new(),
            selected_by: Vec::new(),
            length: body.len() as u64,
            pieces: piece_hashes(&body),
            fetched_by: "edge-1".parse().unwrap(),
            fetched_at: 1,
            as_of: Position::default(),
        }));
        assert_eq!(signed.take(&mut Bytes::from("lost")), Ok(None));
        signed.go_on(0);
        assert_eq!(signed.take(&mut body.slice(..5)), Ok(None));
        let mut rest = body.slice(5..);
        let (index, first, _) = signed.take(&mut rest).unwrap().unwrap();
        assert!(index == 0 && first == body[..PIECE_BYTES] && rest.len() == 9);

        let corrupt = |piece| Err(PeerError::Corrupt { piece });
        assert_eq!(signed.take(&mut Bytes::from("123456789")), corrupt(1));
        signed.go_on(PIECE_BYTES as u64);
        let (index, last, _) = signed.take(&mut rest).unwrap().unwrap();
        assert!(index == 1 && last == body[PIECE_BYTES..]);
        assert_eq!(signed.take(&mut Bytes::from("more")), corrupt(2));
    }
}
