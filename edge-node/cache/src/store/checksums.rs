//! The CRCs of bodies on disk that have matched their hash once. A CRC detects corruption as reliably as the disk's own
//! checks, at a fifth of the cost of a hash. The only file that uses crc32fast.
//!
//! The table has a fixed size and no locks. A newer entry may replace that of another body, which is then hashed again.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::table::Location;

/// Log2 of the number of slots, 8 bytes each: as many bodies as a node serves from disk in minutes.
const SLOT_BITS: u32 = 17;
/// The Fibonacci hashing multiplier (2^64 / golden ratio), which maps adjacent locations to distant slots.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// Returns the CRC that detects corruption of a body.
pub fn crc(body: &[u8]) -> u32 {
    crc32fast::hash(body)
}

pub(super) struct VerifiedCrcs(Box<[AtomicU64]>);

impl VerifiedCrcs {
    pub(super) fn new() -> Self {
        Self((0..1 << SLOT_BITS).map(|_| AtomicU64::new(0)).collect())
    }

    /// Checks whether `body`, read at `at`, has the CRC recorded for this location. Otherwise calls `verify_hash`, and
    /// records the CRC if that succeeds.
    pub(super) fn verify(
        &self,
        at: Location,
        body: &[u8],
        verify_hash: impl FnOnce() -> bool,
    ) -> bool {
        let spread = (u64::from(at.segment) << 32 | u64::from(at.offset)).wrapping_mul(SPREAD);
        let slot = &self.0[(spread >> (u64::BITS - SLOT_BITS)) as usize];
        // Locations that share a slot are distinguished by the low half of `spread`, which the slot index ignores.
        let tagged_crc = spread << 32 | u64::from(crc(body));
        // An empty slot looks like a CRC of 0 at the very first location, so 0 is never accepted.
        if tagged_crc != 0 && slot.load(Relaxed) == tagged_crc {
            return true;
        }
        let is_valid = verify_hash();
        if is_valid {
            slot.store(tagged_crc, Relaxed);
        }
        is_valid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verified_body_is_recognized_only_at_its_location() {
        let crcs = VerifiedCrcs::new();
        let at = |offset| Location { segment: 3, offset };
        assert!(!crcs.verify(at(0), b"body", || false));
        assert!(crcs.verify(at(0), b"body", || true));
        assert!(crcs.verify(at(0), b"body", || false), "the CRC is cached");
        assert!(!crcs.verify(at(0), b"bodx", || false));
        assert!(!crcs.verify(at(64), b"body", || false));
        let first = Location {
            segment: 0,
            offset: 0,
        };
        assert!(
            !crcs.verify(first, b"", || false),
            "an empty slot matches nothing"
        );
    }

    #[test]
    fn locations_that_share_a_slot_are_not_confused() {
        let crcs = VerifiedCrcs::new();
        for offset in 0..1 << (SLOT_BITS + 1) {
            let at = Location { segment: 1, offset };
            let verified = (0..2).map(|_| crcs.verify(at, b"x", || offset % 2 == 0));
            assert!(verified.eq([offset % 2 == 0; 2]), "{offset}");
        }
    }
}
