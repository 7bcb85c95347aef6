//! The position of an MP4 file's index (ISO/IEC 14496-12). Pure.

use std::ops::Range;

use object::manifest::PIECE_BYTES;

/// How much of the file's start is read.
pub(crate) const START_BYTES: usize = 1 << 10;

/// Returns the bytes at the end of a file of `length` bytes that a player needs before the first frame; `None` if the
/// `start` of the file has the index. If it shows neither the index nor the media data, the end is the best guess.
pub(crate) fn index_at_end(start: &[u8], length: u64) -> Option<Range<u64>> {
    let mut at = 0_u64;
    while let Some((kind, size)) = start.get(at as usize..).and_then(box_header) {
        at = at.saturating_add(size);
        match kind {
            b"moov" => return None,
            b"mdat" => return (at < length).then_some(at..length),
            _ => {}
        }
    }
    Some(length.saturating_sub(PIECE_BYTES as u64)..length)
}

/// Returns the type and the size of the box at the start of `bytes`.
fn box_header(bytes: &[u8]) -> Option<(&[u8; 4], u64)> {
    let (size, rest) = bytes.split_first_chunk()?;
    let (kind, rest) = rest.split_first_chunk()?;
    let size = match u32::from_be_bytes(*size) {
        // The box reaches to the end of the file.
        0 => u64::MAX,
        1 => u64::from_be_bytes(*rest.first_chunk()?),
        size => size.into(),
    };
    Some((kind, size.max(8)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_is_found_behind_the_media_data() {
        const LENGTH: u64 = 1 << 33;
        let file_type = b"\0\0\0\x10ftypisom\0\0\0\0\0\0\0\x08free";
        for (rest, expected) in [
            (&b"\0\0\x10\0moov"[..], None),
            (b"\0\x10\0\0mdat", Some(24 + (1 << 20))),
            (b"\0\0\0\x01mdat\0\0\0\x01\0\0\0\0", Some(24 + (1 << 32))),
            (b"\0\0\0\0mdat", None),
            (b"\0\x10\0\0uuid", Some(LENGTH - (1 << 20))),
        ] {
            let index = index_at_end(&[file_type, rest].concat(), LENGTH);
            assert_eq!(index, expected.map(|start| start..LENGTH), "{rest:?}");
        }
    }
}
