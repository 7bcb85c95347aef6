//! Decides whether a peer's digest is trusted. No I/O.
//!
//! Some listed objects are always missing: objects are evicted, a digest is a few seconds old, and it has a false
//! positive for one in a few thousand absent objects. But a peer that lacks most of what it lists wastes a round trip
//! on each miss. So its digest is ignored for a period that doubles each time. The peer is still used as a shield.
//!
//! Stale objects, and objects of which the peer has other variants, do not count. After a purge or a restart, an honest
//! digest may list nothing else.

use std::time::Duration;

use runtime::label;
use tokio::time::Instant;

/// Minimum number of false claims (objects that a peer's digest lists but the peer lacks) before the digest is
/// distrusted. A bulk eviction must not trigger that.
const FALSE_CLAIMS_MIN: u32 = 16;
/// Minimum number of false claims for a digest that was distrusted before.
const FALSE_CLAIMS_REPEAT_MIN: u32 = 4;
/// Weight, in false claims, of an old version that the peer claims to have fetched after its purge; no honest node does
/// that. A single case proves nothing, because one of the origin's servers may have lagged.
const BACKDATED_WEIGHT: u32 = 4;
/// Minimum ratio of false to true claims for distrust. Below it, the hits outweigh the wasted round trips.
const FALSE_PER_TRUE_MIN: u32 = 2;
/// The counts of a digest's true and false claims are halved when their sum exceeds this, so that recent claims decide.
const CLAIMS_MAX: u32 = 128;
/// One false claim is tolerated per this many lookups. A digest's false positive rate is at most 1 in 1,365.
const LOOKUPS_PER_FALSE_POSITIVE: u64 = 500;
/// Length of the first period of distrust.
const DISTRUSTED_MIN: Duration = Duration::from_secs(60);
/// Longest period of distrust. A lying peer then costs only a few requests an hour.
const DISTRUSTED_MAX: Duration = Duration::from_secs(3600);
/// Minimum size of an object on disk: its record header and the shortest metadata.
const OBJECT_BYTES_MIN: u64 = 128;
/// Extra objects that a digest may list beyond the cache's capacity, because the cache may have just been shrunk.
const OBJECTS_SLACK: u64 = 1 << 16;

/// The way in which a digest's claim to have an object turned out false.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FalseClaim {
    /// The peer does not have the object.
    Absent,
    /// The peer has a purged version.
    Purged,
    /// The peer has a purged version, and claims to have fetched it after the purge.
    Backdated,
}

impl FalseClaim {
    fn weight(self) -> u32 {
        match self {
            Self::Absent | Self::Purged => 1,
            Self::Backdated => BACKDATED_WEIGHT,
        }
    }

    fn reason(self) -> DistrustReason {
        match self {
            Self::Absent => DistrustReason::Missing,
            Self::Purged | Self::Backdated => DistrustReason::Purged,
        }
    }
}

label! {
    /// The reason why a digest is distrusted.
    pub enum DistrustReason {
        /// Most listed objects are missing.
        Missing = "missing",
        /// The digest lists purged versions.
        Purged = "purged",
        /// The digest lists more objects than the node can hold.
        Impossible = "impossible",
    }
}

impl DistrustReason {
    /// Returns the reason as text.
    pub fn description(self) -> &'static str {
        match self {
            Self::Missing => "most objects that it lists are missing",
            Self::Purged => "it lists versions that were purged",
            Self::Impossible => "it lists more objects than the node can hold",
        }
    }
}

/// A period during which a digest is distrusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Distrust {
    /// The reason.
    pub reason: DistrustReason,
    /// The end of the period.
    pub until: Instant,
}

impl Distrust {
    /// Returns the seconds that remain after `now`, rounded up.
    pub fn seconds_left(&self, now: Instant) -> u128 {
        let left = self.until.saturating_duration_since(now);
        left.as_millis().div_ceil(1_000)
    }
}

/// The counts of true and false claims in a peer's digest.
#[derive(Clone, Debug, Default)]
pub struct DigestAccuracy {
    true_claims: u32,
    false_claims: u32,
    /// This node's total of digest lookups when it began to count this peer's true and false claims.
    since: Option<u64>,
    /// How often the digest has been distrusted.
    times: u32,
    distrust: Option<Distrust>,
}

impl DigestAccuracy {
    /// Returns the distrust that is in effect at `now`, if any.
    pub fn distrust(&self, now: Instant) -> Option<Distrust> {
        self.distrust.filter(|distrust| now < distrust.until)
    }

    /// Records that the peer had an object that its digest lists. `lookups` is this node's total of digest lookups.
    pub fn record_true(&mut self, lookups: u64) {
        self.true_claims += 1;
        if self.decay(lookups) && self.true_claims > self.false_claims {
            self.times = self.times.saturating_sub(1);
        }
    }

    /// Records that the peer lacked an object that its digest lists. Returns the distrust if this starts one.
    pub fn record_false(
        &mut self,
        how: FalseClaim,
        lookups: u64,
        now: Instant,
    ) -> Option<Distrust> {
        // Ignore the miss: its request was sent before the digest became distrusted.
        if self.distrust(now).is_some() {
            return None;
        }
        // The peer's response was counted as a hit before the object turned out to be purged. Undo that.
        if how.reason() == DistrustReason::Purged {
            self.true_claims = self.true_claims.saturating_sub(1);
        }
        self.false_claims += how.weight();
        self.decay(lookups);
        let since = self.since.unwrap_or(lookups);
        let by_chance = lookups.saturating_sub(since) / LOOKUPS_PER_FALSE_POSITIVE;
        let threshold = match self.times {
            0 => FALSE_CLAIMS_MIN,
            _ => FALSE_CLAIMS_REPEAT_MIN,
        };
        let is_inaccurate = self.false_claims >= threshold
            && self.false_claims > self.true_claims.saturating_mul(FALSE_PER_TRUE_MIN)
            && u64::from(self.false_claims) > by_chance;
        is_inaccurate.then(|| self.start_distrust(how.reason(), now))
    }

    /// Starts a period of distrust.
    pub fn start_distrust(&mut self, reason: DistrustReason, now: Instant) -> Distrust {
        let length = DISTRUSTED_MIN.saturating_mul(1 << self.times.min(16));
        let distrust = Distrust {
            reason,
            until: now + length.min(DISTRUSTED_MAX),
        };
        *self = Self {
            times: self.times.saturating_add(1),
            distrust: Some(distrust),
            ..Self::default()
        };
        distrust
    }

    /// Halves the counts when there are many claims. Returns whether it did.
    fn decay(&mut self, lookups: u64) -> bool {
        let since = self.since.get_or_insert(lookups);
        let is_full = self.true_claims + self.false_claims > CLAIMS_MAX;
        if is_full {
            *since += lookups.saturating_sub(*since) / 2;
            self.true_claims /= 2;
            self.false_claims /= 2;
        }
        is_full
    }
}

/// Checks whether a cache of `capacity_bytes` can hold this many `objects`. A capacity of 0 means unknown.
pub fn can_hold(capacity_bytes: u64, objects: usize) -> bool {
    let most = (capacity_bytes / OBJECT_BYTES_MIN).saturating_add(OBJECTS_SLACK);
    capacity_bytes == 0 || objects as u64 <= most
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates `claims` claims, `lookups` apart, of which one in `one_in` is true and the rest fail as `how`. Returns
    /// the number of claims after which the digest is distrusted.
    fn caught_after(claims: u32, one_in: u32, how: FalseClaim, lookups: u64) -> Option<u32> {
        let mut accuracy = DigestAccuracy::default();
        let now = Instant::now();
        (1..=claims).find(|claim| {
            let looked = 1_000_000 + u64::from(*claim) * lookups;
            if claim.is_multiple_of(one_in) {
                accuracy.record_true(looked);
                return false;
            }
            accuracy.record_false(how, looked, now).is_some()
        })
    }

    #[test]
    fn digest_is_trusted_until_most_claims_are_false() {
        use FalseClaim::{Absent, Backdated, Purged};
        for (one_in, how, lookups, expected) in [
            // The peer has a valid copy of none of the objects that its digest lists.
            (u32::MAX, Absent, 1, Some(16)),
            (u32::MAX, Purged, 1, Some(16)),
            (u32::MAX, Backdated, 1, Some(4)),
            // The peer has a quarter of the objects that its digest lists; in the next case, half.
            (4, Absent, 1, Some(21)),
            (2, Absent, 1, None),
            // The peer holds nothing that is requested here, so all claims are false positives.
            (u32::MAX, Absent, 1_365, None),
        ] {
            let caught = caught_after(10_000, one_in, how, lookups);
            assert_eq!(caught, expected, "{how:?}, one in {one_in} kept, {lookups}");
        }
    }

    #[test]
    fn repeat_offender_is_distrusted_sooner_and_for_longer() {
        let mut accuracy = DigestAccuracy::default();
        let mut now = Instant::now();
        for (claims, minutes) in [(16, 1), (4, 2), (4, 4), (4, 8), (4, 16), (4, 32), (4, 60)] {
            let caught = (1..).find_map(|claim| {
                let distrust = accuracy.record_false(FalseClaim::Absent, 0, now)?;
                Some((claim, distrust.until - now))
            });
            let expected = (claims, Duration::from_secs(60) * minutes);
            assert_eq!(caught, Some(expected));
            assert_eq!(
                accuracy.record_false(FalseClaim::Absent, 0, now),
                None,
                "already distrusted"
            );
            now += Duration::from_secs(60) * minutes;
            assert_eq!(accuracy.distrust(now), None);
        }
        // The peer has become honest, and its earlier record no longer counts.
        (0..10_000).for_each(|_| accuracy.record_true(0));
        assert_eq!(accuracy.times, 0);
    }

    #[test]
    fn a_digest_cannot_list_more_than_the_disk_holds() {
        for (capacity_bytes, objects, expected) in [
            (0, 1 << 24, true),
            (10 << 30, 1 << 24, true),
            (64 << 20, 500_000, true),
            (64 << 20, 1 << 24, false),
        ] {
            assert_eq!(can_hold(capacity_bytes, objects), expected, "{objects}");
        }
    }
}
