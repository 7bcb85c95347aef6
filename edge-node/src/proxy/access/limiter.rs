//! Rate limit counters: the generic cell rate algorithm (GCRA) in a table of fixed size, without locks.
//!
//! A counter is the time at which its requests so far will have been paid for. A new counter replaces the one in its
//! bucket with the earliest time, so that a flood of new addresses does not free those that are furthest over their
//! limit.

use std::{
    hash::{BuildHasher, Hash, RandomState},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use site::access::Rate;
use tokio::time::Instant;

/// Number of buckets. The table takes 16 MiB from its first use, and holds a million counters with few evictions.
const BUCKETS: usize = 1 << 18;
/// Number of counters in a bucket: one cache line.
const BUCKET_COUNTERS: usize = 8;
/// A counter has its time in microseconds in these low bits, enough for 35 years, and a part of its hash above.
const TIME_BITS: u32 = 50;
const TIME_MASK: u64 = (1 << TIME_BITS) - 1;
/// Longest time for which requests can be counted ahead, in microseconds: a year.
const BURST_TIME_MAX: u64 = 365 * 86_400 * 1_000_000;

/// A rate and a burst, in microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quota {
    interval: u64,
    tolerance: u64,
}

impl Quota {
    /// Creates a quota. Without a `burst`, the requests of one period may come at once.
    pub(super) fn new(rate: Rate, burst: Option<u32>) -> Self {
        let period = u64::try_from(rate.period.as_micros()).unwrap_or(TIME_MASK);
        let interval = period / u64::from(rate.requests);
        let ahead = burst.unwrap_or(rate.requests).saturating_sub(1);
        Self {
            interval,
            tolerance: interval.saturating_mul(ahead.into()).min(BURST_TIME_MAX),
        }
    }
}

/// The counters of all limits on this node.
pub(super) struct Limiter {
    buckets: OnceLock<Box<[[AtomicU64; BUCKET_COUNTERS]]>>,
    /// Keyed, so that visitors cannot choose a bucket.
    hasher: RandomState,
    started: Instant,
}

/// One counter, with the quota that applies to it.
pub(super) struct Counter<'a> {
    slot: &'a AtomicU64,
    tag: u64,
    quota: Quota,
    started: Instant,
}

impl Limiter {
    pub(super) fn new() -> Self {
        Self {
            buckets: OnceLock::new(),
            hasher: RandomState::new(),
            started: Instant::now(),
        }
    }

    /// Returns the counter for `key`.
    pub(super) fn counter(&self, key: impl Hash, quota: Quota) -> Counter<'_> {
        let buckets =
            (self.buckets).get_or_init(|| (0..BUCKETS).map(|_| Default::default()).collect());
        let hash = self.hasher.hash_one(key);
        let bucket = &buckets[hash as usize % BUCKETS];
        let tag = hash & !TIME_MASK;
        let own = bucket
            .iter()
            .find(|slot| slot.load(Relaxed) & !TIME_MASK == tag);
        let earliest = || {
            bucket
                .iter()
                .min_by_key(|slot| slot.load(Relaxed) & TIME_MASK)
        };
        Counter {
            slot: own.or_else(earliest).unwrap_or(&bucket[0]),
            tag,
            quota,
            started: self.started,
        }
    }
}

impl Counter<'_> {
    /// Checks whether a request would be allowed, without counting it. The error is the time to wait.
    pub(super) fn check(&self) -> Result<(), Duration> {
        self.next(self.slot.load(Relaxed)).map(drop)
    }

    /// Counts a request, if it is allowed. The error is the time to wait.
    pub(super) fn take(&self) -> Result<(), Duration> {
        let mut result = Ok(());
        let _ = self.slot.fetch_update(Relaxed, Relaxed, |value| {
            let next = self.next(value);
            result = next.map(drop);
            next.ok()
        });
        result
    }

    /// Takes back a counted request.
    pub(super) fn give_back(&self) {
        let is_own =
            |value: u64| value & !TIME_MASK == self.tag && value & TIME_MASK >= self.quota.interval;
        // A counter that has been replaced needs no correction.
        let _ = (self.slot).fetch_update(Relaxed, Relaxed, |value| {
            is_own(value).then(|| value - self.quota.interval)
        });
    }

    fn next(&self, value: u64) -> Result<u64, Duration> {
        let paid_at = if value & !TIME_MASK == self.tag {
            value & TIME_MASK
        } else {
            0
        };
        // The clock is read after the counter. Otherwise the requests of other threads in between would seem to be ahead.
        let now = self.started.elapsed().as_micros() as u64;
        match paid_at.saturating_sub(now + self.quota.tolerance) {
            0 => Ok(self.tag | (paid_at.max(now) + self.quota.interval) & TIME_MASK),
            wait => Err(Duration::from_micros(wait)),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn quota(rate: &str, burst: Option<u32>) -> Quota {
        Quota::new(rate.to_owned().try_into().unwrap(), burst)
    }

    #[tokio::test(start_paused = true)]
    async fn burst_is_followed_by_the_rate() {
        let limiter = Limiter::new();
        let quota = quota("10/s", Some(3));
        let wait = |ms| Err(Duration::from_millis(ms));
        for (ms, expected) in [
            (0, &[Ok(()), Ok(()), Ok(()), wait(100)][..]),
            (40, &[wait(60)]),
            (60, &[Ok(()), wait(100)]),
            (60_000, &[Ok(()), Ok(()), Ok(()), wait(100)]),
        ] {
            advance(Duration::from_millis(ms)).await;
            for expected in expected {
                assert_eq!(limiter.counter(1, quota).take(), *expected, "{ms}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_not_refused_because_its_thread_paused() {
        let limiter = Limiter::new();
        let quota = quota("1000/s", None);
        let paused = limiter.counter(1, quota);
        advance(Duration::from_secs(2)).await;
        assert_eq!(limiter.counter(1, quota).take(), Ok(()));
        assert_eq!(paused.take(), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_million_addresses_do_not_evict_a_rate_limited_client() {
        let limiter = Limiter::new();
        let quota = quota("2/h", None);
        let take = |key: u32| limiter.counter(key, quota).take().is_ok();
        assert_eq!([0; 3].map(take), [true, true, false]);
        let refused = (1..=1_000_000).filter(|key| !take(*key)).count();
        assert!(refused < 10, "{refused}");
        assert!(!take(0));
        let forgotten = (1..=10_000).filter(|key| take(*key) && take(*key)).count();
        assert!(forgotten < 500, "{forgotten}");
        assert_eq!(size_of_val(&**limiter.buckets.get().unwrap()), 16 << 20);
    }
}
