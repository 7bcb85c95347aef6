//! An immutable range map that takes about four bytes per range, for the millions of a geo database. Pure.

use std::{iter, ops::Range};

use super::{END, NONE};

/// Number of ranges that a lookup decodes at most.
const BLOCK_RANGES: usize = 16;

/// A value for every key. Adjacent ranges have different values.
#[derive(Debug)]
pub(crate) struct PackedMap {
    /// The first key of each block of ranges, and the block's offset in `bytes`.
    blocks: Vec<(u64, usize)>,
    /// The value and the length of each range, as varints. A length is stored as an odd number and a shift.
    bytes: Vec<u8>,
}

impl PackedMap {
    /// Returns the value of `key`, and the whole range that has it.
    pub(crate) fn get(&self, key: u64) -> (u32, Range<u64>) {
        let block = self.blocks.partition_point(|(start, _)| *start <= key) - 1;
        let found = self.decode(block).find(|(_, range)| key < range.end);
        found.expect("the ranges cover all keys")
    }

    /// Returns all ranges in order, with their values.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, Range<u64>)> {
        self.decode(0)
    }

    /// Returns the ranges from the start of a block on.
    fn decode(&self, block: usize) -> impl Iterator<Item = (u32, Range<u64>)> {
        let (mut end, offset) = self.blocks[block];
        let mut bytes = self.bytes[offset..].iter();
        iter::from_fn(move || {
            let value = read_varint(&mut bytes)?;
            let length = read_varint(&mut bytes)?;
            let start = end;
            end += (length >> 5 | 1) << (length & 63);
            Some((value as u32, start..end))
        })
    }
}

/// Builds a map from ascending ranges that do not overlap. Keys between them get [`NONE`].
impl FromIterator<(u32, Range<u64>)> for PackedMap {
    fn from_iter<I: IntoIterator<Item = (u32, Range<u64>)>>(ranges: I) -> Self {
        let mut blocks = Vec::new();
        let mut bytes = Vec::new();
        let mut count = 0_usize;
        let mut write = |(value, range): &(u32, Range<u64>)| {
            if range.is_empty() {
                return;
            }
            if count.is_multiple_of(BLOCK_RANGES) {
                blocks.push((range.start, bytes.len()));
            }
            count += 1;
            let length = range.end - range.start;
            let shift = u64::from(length.trailing_zeros());
            write_varint(u64::from(*value), &mut bytes);
            write_varint(length >> shift >> 1 << 6 | shift, &mut bytes);
        };
        let mut last = (NONE, 0..0);
        for (value, range) in ranges.into_iter().chain([(NONE, END..END)]) {
            for next in [(NONE, last.1.end..range.start), (value, range)] {
                if next.0 == last.0 {
                    last.1.end = next.1.end;
                } else if !next.1.is_empty() {
                    write(&std::mem::replace(&mut last, next));
                }
            }
        }
        write(&last);
        blocks.shrink_to_fit();
        bytes.shrink_to_fit();
        Self { blocks, bytes }
    }
}

fn write_varint(mut number: u64, to: &mut Vec<u8>) {
    while number >= 0x80 {
        to.push(number as u8 | 0x80);
        number >>= 7;
    }
    to.push(number as u8);
}

fn read_varint<'a>(bytes: impl Iterator<Item = &'a u8>) -> Option<u64> {
    let mut number = 0;
    for (byte, shift) in bytes.zip((0..u64::BITS).step_by(7)) {
        number |= u64::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::{super::RangeMap, *};

    proptest! {
        #[test]
        fn a_packed_map_agrees_with_a_plain_one(
            steps in vec((0..3u64, 1..300u64, 0..40u32, prop_oneof![0..3u32, any::<u32>()]), 0..100),
        ) {
            let (mut plain, mut ranges, mut end) = (RangeMap::default(), Vec::new(), 0);
            for (gap, length, shift, value) in steps {
                let range = end + gap..end + gap + (length << shift);
                end = range.end;
                plain.set(range.clone(), value);
                ranges.push((value, range));
            }
            let packed: PackedMap = ranges.into_iter().collect();
            prop_assert!(packed.iter().eq(plain.iter()));
            for (value, range) in plain.iter() {
                for key in [range.start, range.end - 1] {
                    prop_assert_eq!(packed.get(key), (value, range.clone()));
                }
            }
        }
    }
}
