//! The metadata block of a record on disk: the head of an object, or the variants of a key.
//!
//! An object's head is followed by its author, if it came with one. The first preview release stops reading after the
//! head, and the blocks that it wrote end there.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use object::manifest::{Manifest, PieceHash, author::Author};
use serde::{Deserialize, Serialize};

use super::{
    Head, headers_of,
    packed::{PackedHeaders, SerializedHeaders},
    variants::Variants,
};
use crate::{
    policy::{Freshness, part::Part},
    store::crc,
};

/// First byte of every stored meta block: its kind and encoding.
const META_OBJECT: u8 = 6;
const META_VARIANTS: u8 = 4;
/// An object whose body is in the same record. The body's CRC precedes the head.
const META_SMALL: u8 = 7;
/// Initial capacity of a meta block, enough for most objects: one allocation instead of several.
const META_CAPACITY: usize = 512;

/// The metadata block of a record on disk: the head of an object, or the variants of a key.
pub(crate) enum Meta {
    /// An object.
    Object(Box<Head>, Manifest),
    /// The list of variants of a key whose responses have `Vary`.
    Variants(Variants),
}

/// A complete small object: its head, and its record for the store.
pub struct SmallObject {
    /// The head, whose packed headers point into `meta`.
    pub head: Head,
    /// The meta block; `None` if the head cannot be encoded.
    pub meta: Option<Bytes>,
    /// The object's body.
    pub body: Bytes,
}

/// An object's metadata as it is decoded from a disk record; [`encode_head`] writes it.
#[derive(Deserialize)]
struct StoredHead {
    manifest: Manifest,
    asked_ms: u64,
    freshness: Freshness,
    part: Option<Part>,
}

/// Returns the members of a [`StoredHead`] after the headers, in order, and the author. A tuple encodes like a struct.
fn after_headers(head: &Head, length: u64, pieces: &[PieceHash]) -> impl Serialize {
    (
        (&head.selected_by, length, pieces),
        (&head.fetched_by, head.fetched_at, head.as_of),
        (head.requested_ms, head.freshness, &head.part),
        &head.author,
    )
}

/// Appends a [`StoredHead`] to `block` without building a manifest first; also returns the byte range of the headers.
fn encode_head(
    head: &Head,
    length: u64,
    pieces: &[PieceHash],
    block: Vec<u8>,
) -> Option<(Vec<u8>, Range<usize>)> {
    let block = postcard::to_extend(&head.status.as_u16(), block).ok()?;
    let from = block.len();
    let block = postcard::to_extend(&SerializedHeaders(&head.headers), block).ok()?;
    let headers = from..block.len();
    let tail = after_headers(head, length, pieces);
    Some((postcard::to_extend(&tail, block).ok()?, headers))
}

impl SmallObject {
    /// Builds the record of an object with its `body` inline. A CRC is enough to detect corruption on the local disk.
    /// Peers need a hash, which is computed only when one of them requests the object.
    pub fn new(mut head: Head, body: Bytes) -> Self {
        let meta = encode_small(&head, &body).map(|(block, headers)| {
            let meta = Bytes::copy_from_slice(&block);
            head.headers = PackedHeaders::new(meta.slice(headers));
            meta
        });
        Self { head, meta, body }
    }
}

fn encode_small(head: &Head, body: &[u8]) -> Option<(Vec<u8>, Range<usize>)> {
    let mut block = Vec::with_capacity(META_CAPACITY);
    block.push(META_SMALL);
    block.extend_from_slice(&crc(body).to_le_bytes());
    encode_head(head, body.len() as u64, &[], block)
}

impl Meta {
    /// Encodes the meta block of an object with this `head` and a body of `length` bytes. `pieces` are the piece
    /// hashes.
    pub(crate) fn encode_object(head: &Head, length: u64, pieces: &[PieceHash]) -> Option<Bytes> {
        let mut block = Vec::with_capacity(META_CAPACITY);
        block.push(META_OBJECT);
        let (block, _) = encode_head(head, length, pieces, block)?;
        Some(block.into())
    }

    /// Encodes the meta block of an object with its `body` inline, as in [`SmallObject`].
    pub(crate) fn encode_small(head: &Head, body: &[u8]) -> Option<Bytes> {
        let (block, _) = encode_small(head, body)?;
        Some(block.into())
    }

    /// Checks whether the inline `body` matches the checksum in the meta block `bytes`.
    pub(crate) fn matches_body(bytes: &[u8], body: &[u8]) -> bool {
        if let Some((&META_SMALL, rest)) = bytes.split_first() {
            return rest.first_chunk().copied().map(u32::from_le_bytes) == Some(crc(body));
        }
        match Self::decode(bytes) {
            Some(Self::Object(_, manifest)) => match manifest.pieces.first() {
                Some(hash) => blake3::hash(body) == *hash,
                None => body.is_empty(),
            },
            Some(Self::Variants(_)) => true,
            None => false,
        }
    }

    /// Encodes the meta block that lists a key's variants.
    pub(crate) fn encode_variants(variants: &Variants) -> Option<Bytes> {
        // All variants have just been invalidated, so there is nothing for a request to select.
        if variants.specs.is_empty() {
            return None;
        }
        let block = vec![META_VARIANTS];
        postcard::to_extend(variants, block).ok().map(Bytes::from)
    }

    /// Decodes a meta block; `None` if it is invalid or of another version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (tag, rest) = bytes.split_first()?;
        match *tag {
            META_OBJECT | META_SMALL => {
                let rest = match *tag {
                    META_SMALL => rest.get(size_of::<u32>()..)?,
                    _ => rest,
                };
                let (stored, rest) = postcard::take_from_bytes::<StoredHead>(rest).ok()?;
                let author = match rest {
                    [] => None,
                    rest => postcard::from_bytes::<Option<Author>>(rest).ok()?,
                };
                let headers = headers_of(&stored.manifest);
                let requested_ms = stored.asked_ms;
                let freshness = stored.freshness.upgraded_with(&headers);
                let mut head =
                    Head::from_manifest(&stored.manifest, headers, freshness, requested_ms);
                head.part = stored.part;
                head.author = author.map(Arc::new);
                Some(Self::Object(Box::new(head), stored.manifest))
            }
            META_VARIANTS => postcard::from_bytes(rest).ok().map(Self::Variants),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use crypto::identity::NodeKey;
    use http::{HeaderMap, StatusCode};
    use object::key::Key;
    use purge::Position;

    use super::*;
    use crate::policy::{Rules, tests::map};

    #[test]
    fn single_allocation_encodes_the_same_record() {
        const NOW: u64 = 1_790_000_000_000;
        for (status, value) in [
            (200, "x".repeat(3)),
            (200, "x".repeat(300)),
            (404, String::new()),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("cache-control", "max-age=60".parse().unwrap());
            headers.insert("x-a", value.parse().unwrap());
            let status = StatusCode::from_u16(status).unwrap();
            let head = Head {
                status,
                freshness: Freshness::of(status, &headers, &Rules::default(), NOW),
                headers: headers.clone().into(),
                requested_ms: NOW,
                selected_by: Vec::new(),
                length: Some(2),
                part: None,
                fetched_by: "a".parse().unwrap(),
                fetched_at: NOW,
                as_of: Position { log: NOW, seq: 7 },
                author: None,
            };
            let small = SmallObject::new(head, Bytes::from_static(b"hi"));
            assert_eq!(small.head.headers.to_map(), headers);
            let meta = small.meta.unwrap();
            assert!(Meta::matches_body(&meta, b"hi"));
            let Some(Meta::Object(read, _)) = Meta::decode(&meta) else {
                panic!("expected an object")
            };
            assert_eq!((&*read.headers, read.status), (&headers, status));
            assert_eq!((read.as_of.seq, read.freshness), (7, small.head.freshness));
        }
    }

    #[test]
    fn author_is_appended_compatibly_with_the_first_preview() {
        let status = StatusCode::OK;
        let headers = map(&[("x-a", "1"), ("etag", "\"a\""), ("x-a", "2")]);
        let mut head = Head {
            status,
            freshness: Freshness::of(status, &headers, &Rules::default(), 1),
            headers: headers.into(),
            requested_ms: 1,
            selected_by: Vec::new(),
            length: Some(0),
            part: None,
            fetched_by: "a".parse().unwrap(),
            fetched_at: 1,
            as_of: Position::default(),
            author: None,
        };
        let manifest = head.manifest(0, Vec::new());
        let author = Author::sign(&NodeKey::generate(), Key(7), &manifest);
        let unsigned = Meta::encode_object(&head, 0, &[]).unwrap();
        head.author = Some(Arc::new(author));
        let signed = Meta::encode_object(&head, 0, &[]).unwrap();
        let first_preview = |block: &[u8]| {
            // The first preview release ignores everything after the head.
            let read: StoredHead = postcard::from_bytes(&block[1..]).unwrap();
            (read.manifest, read.asked_ms, read.part)
        };
        assert_eq!(first_preview(&signed), first_preview(&unsigned));
        // The blocks of the first preview release end after the head.
        let (_, rest) = postcard::take_from_bytes::<StoredHead>(&unsigned[1..]).unwrap();
        let old = &unsigned[..unsigned.len() - rest.len()];
        let author_in = |block: &[u8]| match Meta::decode(block) {
            Some(Meta::Object(read, _)) => {
                assert_eq!(read.manifest(0, Vec::new()), manifest);
                read.author
            }
            _ => panic!("expected an object"),
        };
        assert_eq!(author_in(&signed), head.author);
        assert_eq!((author_in(&unsigned), author_in(old)), (None, None));
    }
}
