//! The manifest of an object: everything that a node needs to verify, store and serve it, except the body.
//!
//! A body is split into pieces of [`PIECE_BYTES`]; the last may be shorter. Each piece has a BLAKE3 hash, so it can be
//! verified whichever node sends it. The [author] of a manifest signs it, and [witnesses] can confirm it.

pub mod author;
pub mod witnesses;

use membership::node::NodeId;
use purge::Position;
use serde::{Deserialize, Serialize};

/// Size of every piece of a body but the last: large enough that a 20 GiB body has a manifest under 1 MiB, small enough
/// that a piece is verified without a noticeable delay.
pub const PIECE_BYTES: usize = 1 << 20;
/// Maximum size of an encoded manifest: 64 KiB of headers plus the piece hashes of a 24 GiB body.
pub const MANIFEST_BYTES_MAX: usize = 896 << 10;
/// Maximum number of headers of an object.
pub const STORED_HEADERS_MAX: usize = 256;

/// The BLAKE3 hash of a piece.
pub type PieceHash = [u8; 32];

/// Returns the length of piece `index` of a body.
pub fn piece_length(body_length: u64, index: u32) -> usize {
    let start = u64::from(index) * PIECE_BYTES as u64;
    body_length.saturating_sub(start).min(PIECE_BYTES as u64) as usize
}

/// Returns the hashes of a body's pieces, in order.
pub fn piece_hashes(body: &[u8]) -> Vec<PieceHash> {
    let pieces = body.chunks(PIECE_BYTES);
    let hashes = pieces.map(|piece| *blake3::hash(piece).as_bytes());
    hashes.collect()
}

/// Returns the BLAKE3 hash of consecutive piece hashes, which identifies their content in any version of an object.
pub fn run_hash<'a>(pieces: impl IntoIterator<Item = &'a PieceHash>) -> PieceHash {
    let mut hasher = blake3::Hasher::new();
    for hash in pieces {
        hasher.update(hash);
    }
    *hasher.finalize().as_bytes()
}

/// An object without its body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Status code of the response.
    pub status: u16,
    /// The stored response headers, in order, without hop-by-hop headers.
    pub fields: Vec<(String, Vec<u8>)>,
    /// The request headers that selected this variant, according to the response's `Vary`: lower-case name and
    /// normalised value (`None` if the header was absent).
    pub selected_by: Vec<(String, Option<Vec<u8>>)>,
    /// Length of the body in bytes.
    pub length: u64,
    /// One hash per piece, in order.
    pub pieces: Vec<PieceHash>,
    /// The edge that fetched the body from the origin.
    pub fetched_by: NodeId,
    /// When an edge last requested the object from the origin, in Unix milliseconds on that edge's clock.
    pub fetched_at: u64,
    /// The position up to which the edge had applied the purge log before it sent the request to the origin.
    pub as_of: Position,
}

/// The reason why a manifest is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadManifest {
    /// Longer than [`MANIFEST_BYTES_MAX`].
    #[error("manifest is larger than {MANIFEST_BYTES_MAX} bytes")]
    TooLarge,
    /// Not the encoding of a manifest.
    #[error("manifest cannot be decoded: {0}")]
    Undecodable(String),
    /// The manifest decodes, but is inconsistent.
    #[error("manifest is inconsistent: {0}")]
    Inconsistent(&'static str),
}

impl Manifest {
    /// Returns the number of pieces in a body of `length` bytes. An empty body has none.
    pub fn piece_count(length: u64) -> u64 {
        length.div_ceil(PIECE_BYTES as u64)
    }

    /// Returns the length of piece `index`.
    pub fn piece_length(&self, index: u32) -> usize {
        piece_length(self.length, index)
    }

    /// Encodes the manifest with postcard.
    ///
    /// # Errors
    ///
    /// [`BadManifest::TooLarge`]: such an object cannot be sent to other nodes.
    pub fn encode(&self) -> Result<Vec<u8>, BadManifest> {
        let bytes =
            postcard::to_stdvec(self).map_err(|e| BadManifest::Undecodable(e.to_string()))?;
        if bytes.len() > MANIFEST_BYTES_MAX {
            Err(BadManifest::TooLarge)
        } else {
            Ok(bytes)
        }
    }

    /// Decodes a manifest from a peer or from disk, and checks that it is consistent.
    ///
    /// # Errors
    ///
    /// The bytes are not the encoding of a consistent manifest.
    pub fn decode(bytes: &[u8]) -> Result<Self, BadManifest> {
        Self::split(bytes).map(|(manifest, _)| manifest)
    }

    /// Decodes a manifest, and also returns the bytes that follow it.
    fn split(bytes: &[u8]) -> Result<(Self, &[u8]), BadManifest> {
        if bytes.len() > MANIFEST_BYTES_MAX {
            return Err(BadManifest::TooLarge);
        }
        let (manifest, rest) = postcard::take_from_bytes::<Self>(bytes)
            .map_err(|e| BadManifest::Undecodable(e.to_string()))?;
        if manifest.pieces.len() as u64 != Self::piece_count(manifest.length) {
            return Err(BadManifest::Inconsistent(
                "the number of pieces does not match the length",
            ));
        }
        if manifest.fields.len() > STORED_HEADERS_MAX {
            return Err(BadManifest::Inconsistent("too many headers"));
        }
        if !(200..=599).contains(&manifest.status) {
            return Err(BadManifest::Inconsistent("status is not final"));
        }
        Ok((manifest, rest))
    }
}

/// Computes the content hash of a body from the [hashes of its pieces](piece_hashes), without reading the body: the
/// BLAKE3 hash of the body if it has one piece, otherwise the BLAKE3 hash of the concatenated piece hashes.
pub fn content_hash(pieces: &[PieceHash]) -> PieceHash {
    match pieces {
        [] => *blake3::hash(b"").as_bytes(),
        [one] => *one,
        many => run_hash(many),
    }
}

/// Computes the [content hash](content_hash) of a body.
pub fn content_hash_of(body: &[u8]) -> PieceHash {
    content_hash(&piece_hashes(body))
}

/// Formats a hash as hex.
pub fn hash_in_hex(hash: &PieceHash) -> String {
    blake3::Hash::from_bytes(*hash).to_hex().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(length: u64, pieces: usize) -> Manifest {
        Manifest {
            status: 200,
            fields: vec![("etag".into(), b"\"a\"".to_vec())],
            selected_by: vec![("accept-encoding".into(), None)],
            length,
            pieces: vec![[7; 32]; pieces],
            fetched_by: "edge-1".parse().unwrap(),
            fetched_at: 1,
            as_of: Position { log: 3, seq: 4 },
        }
    }

    #[test]
    fn a_manifest_round_trips_through_its_encoding() {
        for (length, pieces) in [(0, 0), (1, 1), (1 << 20, 1), ((1 << 20) + 1, 2)] {
            let one = manifest(length, pieces);
            assert_eq!(Manifest::decode(&one.encode().unwrap()).unwrap(), one);
        }
        assert_eq!(manifest((1 << 20) + 1, 2).piece_length(1), 1);
    }

    #[test]
    fn an_inconsistent_manifest_is_rejected() {
        assert!(Manifest::decode(&manifest(5, 2).encode().unwrap()).is_err());
        assert!(
            Manifest::decode(
                &Manifest {
                    status: 100,
                    ..manifest(0, 0)
                }
                .encode()
                .unwrap()
            )
            .is_err()
        );
        assert!(Manifest::decode(b"not a manifest").is_err());
        assert!(Manifest::decode(&vec![0; MANIFEST_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn a_single_piece_body_is_identified_by_its_hash() {
        assert_eq!(content_hash_of(b""), *blake3::hash(b"").as_bytes());
        let one = vec![7; PIECE_BYTES];
        assert_eq!(content_hash_of(&one), *blake3::hash(&one).as_bytes());
        let two = vec![7; PIECE_BYTES + 1];
        let pieces = [
            *blake3::hash(&one).as_bytes(),
            *blake3::hash(&[7]).as_bytes(),
        ];
        assert_eq!(content_hash_of(&two), run_hash(&pieces));
        assert_ne!(content_hash_of(&two), *blake3::hash(&two).as_bytes());
    }
}
