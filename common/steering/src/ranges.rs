//! Maps from IP address ranges to numbers. Pure.
//!
//! Both address families share one space of keys: IPv4 first, then the first 56 bits of IPv6.

mod packed;

use std::{iter, net::IpAddr, ops::Range};

pub(crate) use self::packed::PackedMap;

/// Bits of an address that a key holds.
const KEY_BITS: u8 = 56;
/// The first key of IPv6.
pub(crate) const IPV6_START: u64 = 1 << KEY_BITS;
const END: u64 = 2 * IPV6_START;
/// The value of addresses that a map does not cover.
pub(crate) const NONE: u32 = 0;

/// Returns the key of an address.
pub(crate) fn key(address: IpAddr) -> u64 {
    match address.to_canonical() {
        IpAddr::V4(address) => u64::from(address.to_bits()) << (KEY_BITS - 32),
        IpAddr::V6(address) => IPV6_START | (address.to_bits() >> (128 - KEY_BITS)) as u64,
    }
}

/// Returns the keys that share their first `prefix` bits with `key`.
pub(crate) fn block(key: u64, prefix: u8) -> Range<u64> {
    let size = 1 << KEY_BITS.saturating_sub(prefix);
    let start = key & !(size - 1);
    start..start + size
}

/// Returns the prefix length of a *network*, the unit that is shed or moved to a faster edge.
pub(crate) fn network_prefix(key: u64) -> u8 {
    if key < IPV6_START { 20 } else { 40 }
}

/// Returns the keys of the network of `key`.
pub(crate) fn network(key: u64) -> Range<u64> {
    block(key, network_prefix(key))
}

/// Returns the prefix length of the longest client subnets that resolvers send (RFC 7871 §11.1).
pub(crate) fn subnet_prefix(key: u64) -> u8 {
    if key < IPV6_START { 24 } else { 56 }
}

/// Returns the shortest prefix of `key` that lies within `range`.
pub(crate) fn widest_prefix(key: u64, range: &Range<u64>) -> u8 {
    // A prefix excludes a key if it includes the first bit in which the two differ.
    let excluding =
        |other: u64| ((key ^ other).leading_zeros() as u8 + 1).saturating_sub(64 - KEY_BITS);
    excluding(range.start.wrapping_sub(1)).max(excluding(range.end))
}

/// Scrambles a number (the finalizer of SplitMix64). All nodes and versions must agree on the result.
pub(crate) fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// A value for every key, in a few ranges. Adjacent ranges have different values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RangeMap {
    starts: Vec<u64>,
    values: Vec<u32>,
}

impl Default for RangeMap {
    fn default() -> Self {
        Self {
            starts: vec![0],
            values: vec![NONE],
        }
    }
}

impl RangeMap {
    /// Returns the value of `key`, and the whole range that has it.
    pub(crate) fn get(&self, key: u64) -> (u32, Range<u64>) {
        self.entry(self.starts.partition_point(|start| *start <= key) - 1)
    }

    fn entry(&self, index: usize) -> (u32, Range<u64>) {
        let end = self.starts.get(index + 1).copied().unwrap_or(END);
        (self.values[index], self.starts[index]..end)
    }

    /// Returns all ranges in order, with their values.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, Range<u64>)> {
        (0..self.starts.len()).map(|index| self.entry(index))
    }

    /// Sets the value of a range. Takes constant time if ranges are set in ascending order.
    pub(crate) fn set(&mut self, range: Range<u64>, value: u32) {
        let mut rest = Vec::new();
        let mut after = None;
        while let Some(&start) = self.starts.last() {
            let old = self.values[self.starts.len() - 1];
            if start > range.end {
                rest.push((start, old))
            } else {
                after = after.or(Some(old));
            }
            if start < range.start {
                break;
            }
            self.starts.pop();
            self.values.pop();
        }
        self.push(range.start, value);
        self.push(range.end, after.unwrap_or(NONE));
        for (start, value) in rest.into_iter().rev() {
            self.push(start, value);
        }
    }

    /// Sets the value of all keys from `start` on, which must be greater than all earlier starts.
    fn push(&mut self, start: u64, value: u32) {
        if start < END && self.values.last() != Some(&value) {
            self.starts.push(start);
            self.values.push(value);
        }
    }

    /// Returns the ranges of `below`, which cover all keys, with the values of this map wherever those are not [`NONE`].
    pub(crate) fn over(
        &self,
        mut below: impl Iterator<Item = (u32, Range<u64>)>,
    ) -> impl Iterator<Item = (u32, Range<u64>)> {
        let mut own = self.iter();
        let mut top = (NONE, 0..0);
        let mut bottom = (NONE, 0..0);
        iter::from_fn(move || {
            if top.1.is_empty() {
                top = own.next()?;
            }
            if bottom.1.is_empty() {
                bottom = below.next()?;
            }
            let part = top.1.start..top.1.end.min(bottom.1.end);
            top.1.start = part.end;
            bottom.1.start = part.end;
            Some((if top.0 == NONE { bottom.0 } else { top.0 }, part))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn built(ranges: &[(u64, u64, u32)]) -> (RangeMap, [u32; 48]) {
        let mut map = RangeMap::default();
        let mut model = [NONE; 48];
        for &(start, length, value) in ranges {
            map.set(start..start + length, value);
            model[start as usize..(start + length) as usize].fill(value);
        }
        (map, model)
    }

    proptest! {
        #[test]
        fn range_maps_agree_with_an_array_model(
            below in vec((0..32u64, 1..12u64, 0..4u32), 0..12),
            top in vec((0..32u64, 1..12u64, 0..4u32), 0..4),
        ) {
            let ((below, below_model), (top, top_model)) = (built(&below), built(&top));
            let renamed = [3, 1, 1, 0];
            let new = below.iter().map(|(value, range)| (renamed[value as usize], range));
            let merged: PackedMap = top.over(new).collect();
            for at in 0..48 {
                prop_assert_eq!(below.get(at as u64).0, below_model[at]);
                let expected = match top_model[at] {
                    NONE => renamed[below_model[at] as usize],
                    value => value,
                };
                prop_assert_eq!(merged.get(at as u64).0, expected);
            }
            for ranges in [below.iter().collect::<Vec<_>>(), merged.iter().collect()] {
                prop_assert!(ranges.windows(2).all(|pair| pair[0].0 != pair[1].0));
                prop_assert!(ranges.iter().all(|(_, range)| !range.is_empty()));
            }
        }
    }

    #[test]
    fn the_widest_prefix_stays_within_the_range() {
        let at = |text: &str| key(text.parse().unwrap());
        let range = at("10.0.1.0")..at("10.4.0.0");
        for (address, prefix) in [
            ("10.0.1.9", 24),
            ("10.0.2.0", 23),
            ("10.1.2.3", 16),
            ("10.3.0.0", 15),
        ] {
            assert_eq!(widest_prefix(at(address), &range), prefix, "{address}");
        }
        assert_eq!(
            widest_prefix(at("2001:db8::1"), &block(at("2001:db8::"), 32)),
            32
        );
    }
}
