//! A per-peer rate limit for digest bytes. A peer that constantly publishes new large digests would otherwise use up
//! this node's bandwidth and CPU. No I/O.

use std::time::Duration;

use object::digest::UPDATE_BYTES_MAX;
use runtime::token_bucket::TokenBucket;
use tokio::time::Instant;

/// Sustained rate per peer: 2 Mbit/s, which costs 0.1 % of a CPU. The deltas of a peer that stores and evicts ten
/// thousand objects a second stay below it.
const BYTES_PER_S_MAX: f64 = (256 << 10) as f64;
/// Burst size: a digest of the maximum size, and the deltas that accrue meanwhile.
const BURST_BYTES: f64 = UPDATE_BYTES_MAX as f64;

/// The token bucket of one peer.
#[derive(Debug)]
pub(super) struct DigestRateLimit {
    bytes: TokenBucket,
    is_throttled: bool,
}

impl DigestRateLimit {
    /// Creates a full bucket.
    pub(super) fn new(now: Instant) -> Self {
        let mut bytes = TokenBucket::new(BYTES_PER_S_MAX, BURST_BYTES);
        bytes.refill(now);
        Self {
            bytes,
            is_throttled: false,
        }
    }

    /// Charges `bytes`. Returns how long the next pull must wait, and whether the peer has just started to exceed the
    /// limit.
    pub(super) fn spend(&mut self, bytes: usize, now: Instant) -> (Duration, bool) {
        self.bytes.tokens = self.bytes.refill(now) - bytes as f64;
        let wait = Duration::from_secs_f64((-self.bytes.tokens).max(0.0) / BYTES_PER_S_MAX);
        let was_throttled = self.is_throttled;
        let is_calm = self.bytes.tokens >= BURST_BYTES / 2.0;
        self.is_throttled = !wait.is_zero() || was_throttled && !is_calm;
        (wait, self.is_throttled && !was_throttled)
    }

    /// Checks whether the peer has exceeded the limit and has not slowed down since.
    pub(super) fn is_throttled(&self) -> bool {
        self.is_throttled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Simulates a peer that always has a new digest of `bytes` for `seconds`. Returns the bytes received, and how
    /// often the flood is reported.
    fn simulate(bytes: usize, seconds: u32) -> (usize, u32) {
        let begun = Instant::now();
        let mut limit = DigestRateLimit::new(begun);
        let mut now = begun;
        let mut sum = 0;
        let mut reported = 0;
        while now < begun + SECOND * seconds {
            let (wait, is_new) = limit.spend(bytes, now);
            sum += bytes;
            reported += u32::from(is_new);
            now += wait.max(SECOND / 2);
        }
        (sum, reported)
    }

    #[test]
    fn digest_flood_is_limited_and_reported_once() {
        const HOUR: u32 = 3_600;
        for (bytes, is_flood) in [
            (100, false),
            (100_000, false),
            (1 << 20, true),
            (UPDATE_BYTES_MAX, true),
        ] {
            let (sum, reported) = simulate(bytes, HOUR);
            let most = BURST_BYTES + BYTES_PER_S_MAX * f64::from(HOUR) + bytes as f64;
            assert!(sum as f64 <= most, "{bytes}: {sum}");
            assert_eq!(reported, u32::from(is_flood), "{bytes}");
        }
    }

    #[test]
    fn largest_digest_and_its_deltas_stay_within_the_limit() {
        let now = Instant::now();
        let mut limit = DigestRateLimit::new(now);
        assert_eq!(limit.spend(UPDATE_BYTES_MAX, now).0, Duration::ZERO);
        for second in 1..100 {
            let spent = limit.spend(50_000, now + SECOND * second);
            assert_eq!(spent, (Duration::ZERO, false));
        }
    }
}
