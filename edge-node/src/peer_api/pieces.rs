//! Selection of the pieces of a stored object that a peer requested. No I/O.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use cache::entry::Entry;
use object::manifest::{Manifest, PIECE_BYTES, author::Author, run_hash};
use upstream::peers;

/// Returns the response's prefix and the body range that follows it, or a one-word reason for refusal. `sign` supplies
/// the object's author if the manifest is sent.
pub(super) fn select(
    entry: &Entry,
    wanted: &peers::WantedPieces,
    sign: impl FnOnce(&Manifest) -> Result<Option<Arc<Author>>, &'static str>,
) -> Result<(Bytes, Range<u64>), &'static str> {
    let manifest = entry.manifest().ok_or("miss")?;
    let head = if wanted.hash.is_some() {
        Bytes::new()
    } else {
        let author = sign(&manifest)?;
        let signed = manifest.encode_signed(author.as_deref());
        peers::encode_manifest_prefix(&signed.map_err(|_| "miss")?)
    };
    let length = manifest.length;
    let count = u32::try_from(manifest.pieces.len()).unwrap_or(u32::MAX);
    let pieces = wanted.pieces.start.min(count)..wanted.pieces.end.min(count);
    if let Some(hash) = wanted.hash
        && run_hash(&manifest.pieces[pieces.start as usize..pieces.end as usize]) != hash
    {
        return Err("other");
    }
    let at = |piece: u32| (u64::from(piece) * PIECE_BYTES as u64).min(length);
    Ok((head, at(pieces.start)..at(pieces.end)))
}

#[cfg(test)]
mod tests {
    use cache::{
        entry::{Body, Head, Provenance},
        policy::{Freshness, Rules, part::Part},
    };
    use http::{HeaderMap, StatusCode};
    use purge::Position;

    use super::*;

    fn head(part: Option<Range<u64>>, of: u64) -> Head {
        let status = StatusCode::OK;
        let headers = HeaderMap::new();
        Head {
            freshness: Freshness::of(status, &headers, &Rules::default(), 0),
            status,
            headers: headers.into(),
            requested_ms: 0,
            selected_by: Vec::new(),
            length: Some(of),
            part: part.map(|range| Part { range, of }),
            fetched_by: "edge-1".parse().unwrap(),
            fetched_at: 0,
            as_of: Position::default(),
            author: None,
        }
    }

    #[test]
    fn only_a_whole_object_serves_pieces_and_only_those_with_the_hash() {
        const PIECE: u64 = PIECE_BYTES as u64;
        let body: Vec<u8> = (0..5 * PIECE_BYTES / 2).map(|i| (i % 251) as u8).collect();
        let hashes: Vec<_> = body.chunks(PIECE_BYTES).map(blake3::hash).collect();
        let hash = |pieces: Range<usize>| {
            let pieces: Vec<_> = hashes[pieces].iter().map(|hash| *hash.as_bytes()).collect();
            Some(run_hash(&pieces))
        };
        let entry = |range: Range<u64>| {
            let at = |position: u64| usize::try_from(position).unwrap();
            let bytes = Bytes::copy_from_slice(&body[at(range.start)..at(range.end)]);
            let part = (range != (0..body.len() as u64)).then_some(range);
            let head = head(part, body.len() as u64);
            Entry::new(
                object::key::Key(1),
                1,
                head,
                Body::Whole(bytes),
                Provenance::Origin,
            )
        };
        let length = body.len() as u64;
        let whole = entry(0..length);
        let middle = entry(PIECE..2 * PIECE);
        for (entry, pieces, hash, expected) in [
            (&whole, 0..1, hash(0..1), Ok(0..PIECE)),
            (&whole, 1..9, hash(1..3), Ok(PIECE..length)),
            (&whole, 1..2, hash(0..1), Err("other")),
            (&middle, 1..2, hash(1..2), Err("miss")),
            (&middle, 1..2, None, Err("miss")),
        ] {
            let wanted = peers::WantedPieces { pieces, hash };
            let response = select(entry, &wanted, |_| Ok(None)).map(|(_, range)| range);
            assert_eq!(response, expected, "{wanted:?}");
        }
        let all = peers::WantedPieces {
            pieces: 0..1,
            hash: None,
        };
        let (head, range) = select(&whole, &all, |_| Ok(None)).unwrap();
        assert!(!head.is_empty() && range == (0..PIECE));
        assert_eq!(select(&whole, &all, |_| Err("stale")), Err("stale"));
    }
}
