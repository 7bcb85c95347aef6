//! Hit-for-pass: keys whose responses cannot be shared, so requests for them are not coalesced. Pure.

use std::time::Duration;

use object::key::Key;
use tokio::time::Instant;

use crate::key::recent::RecentMap;

/// How long a key stays hit-for-pass after a response that could not be shared.
pub(crate) const HIT_FOR_PASS_TTL: Duration = Duration::from_secs(10);
/// After a slow response it stays so for this many times as long as the response took, up to the maximum. A long poll
/// would otherwise outlast the marker, and new polls would wait for each other.
const RESPONSE_TIMES: u32 = 10;
const TTL_MAX: Duration = Duration::from_secs(120);
/// The number of later keys after which a key may be dropped early.
const KEYS_KEPT: usize = 28_000;

/// The keys that are hit-for-pass.
#[derive(Default)]
pub(crate) struct HitForPass {
    until: RecentMap<Instant, KEYS_KEPT>,
}

impl HitForPass {
    pub(crate) fn is_passing(&self, key: Key, now: Instant) -> bool {
        self.until.get(key).is_some_and(|until| *until > now)
    }

    /// Marks `key`, whose response has `taken` this long.
    pub(crate) fn add(&mut self, key: Key, taken: Duration, now: Instant) {
        let until = now + (taken * RESPONSE_TIMES).clamp(HIT_FOR_PASS_TTL, TTL_MAX);
        let earlier = self.until.get(key).copied();
        self.until
            .insert(key, earlier.map_or(until, |earlier| earlier.max(until)));
    }

    pub(super) fn stop(&mut self, key: Key) {
        self.until.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marker_lasts_longer_after_a_slow_response() {
        let now = Instant::now();
        let after = |seconds| now + Duration::from_secs(seconds);
        for (taken_s, ttl_s) in [(0, 10), (1, 10), (5, 50), (25, 120)] {
            let mut keys = HitForPass::default();
            keys.add(Key(1), Duration::from_secs(taken_s), now);
            keys.add(Key(1), Duration::ZERO, now);
            assert!(keys.is_passing(Key(1), after(ttl_s - 1)), "{taken_s}");
            assert!(!keys.is_passing(Key(1), after(ttl_s)), "{taken_s}");
        }
    }
}
