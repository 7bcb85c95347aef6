//! Limits on uploads to peers: their number and their total rate. A request that would have to wait long is refused
//! immediately, so that the peer tries another node.

use std::{
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use runtime::{sync::locked, token_bucket::TokenBucket};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, Sleep, sleep_until},
};

/// Maximum backlog of running uploads. Beyond it, new requests are refused, because another node would be faster.
const BACKLOG_MAX: Duration = Duration::from_secs(1);
/// With a rate limit, uploads take turns sending parts of this size.
const PART_BYTES: usize = 64 << 10;
/// Burst allowance: after an idle period, uploads may send this much time's worth of bytes at once.
const BURST: Duration = Duration::from_millis(20);
/// Maximum number of concurrent `fill` requests: each may wait for the origin, and holds at most two 64 KiB blocks.
const FILLS_MAX: usize = 1024;
/// Maximum number of concurrent `pass` requests. They have their own limit, because tunnels keep their slots for long.
const PASSES_MAX: usize = 2048;

/// The uploads of this node. A cloneable handle.
#[derive(Clone, Debug)]
pub(crate) struct Uploads {
    slots: Arc<Semaphore>,
    fills: Arc<Semaphore>,
    passes: Arc<Semaphore>,
    rate_limit: Option<Arc<RateLimit>>,
}

#[derive(Debug)]
struct RateLimit {
    bytes_per_s: u64,
    /// Bytes of running uploads that are not sent yet.
    backlog: AtomicU64,
    bucket: Mutex<TokenBucket>,
}

/// Takes `bytes` from the `bucket` of a rate limit, and returns when to send them, if they are ready at `now`.
fn turn(bucket: &mut TokenBucket, bytes: usize, bytes_per_s: u64, now: Instant) -> Instant {
    let debt = -bucket.refill(now).min(0.0);
    bucket.tokens -= bytes as f64;
    now + Duration::from_secs_f64(debt / bytes_per_s as f64)
}

/// Checks whether a backlog of `backlog` bytes is too large to accept a new request.
fn is_behind(backlog: u64, bytes_per_s: u64) -> bool {
    backlog as f64 > bytes_per_s as f64 * BACKLOG_MAX.as_secs_f64()
}

impl Uploads {
    /// Allows at most `slots` concurrent uploads at a total rate of `bytes_per_s`; a rate of 0 means no limit.
    pub(crate) fn new(slots: usize, bytes_per_s: u64) -> Self {
        let rate = bytes_per_s as f64;
        let rate_limit = RateLimit {
            bytes_per_s,
            backlog: AtomicU64::new(0),
            bucket: Mutex::new(TokenBucket::new(rate, rate * BURST.as_secs_f64())),
        };
        Self {
            slots: Arc::new(Semaphore::new(slots.min(Semaphore::MAX_PERMITS))),
            fills: Arc::new(Semaphore::new(FILLS_MAX)),
            passes: Arc::new(Semaphore::new(PASSES_MAX)),
            rate_limit: (bytes_per_s > 0).then(|| Arc::new(rate_limit)),
        }
    }

    /// Checks whether the total rate is limited.
    pub(super) fn has_rate_limit(&self) -> bool {
        self.rate_limit.is_some()
    }

    /// Acquires an upload slot. Returns `None` if this node is busy.
    pub(super) fn begin(&self) -> Option<Upload> {
        let behind = |rate_limit: &Arc<RateLimit>| {
            is_behind(rate_limit.backlog.load(Relaxed), rate_limit.bytes_per_s)
        };
        if self.rate_limit.as_ref().is_some_and(behind) {
            return None;
        }
        self.upload(&self.slots)
    }

    /// Acquires a slot for a `fill` request, or returns `None` if there are too many. The request shares the rate
    /// limit, but is not refused because of the backlog: another node would then have to contact the origin.
    pub(super) fn fill(&self) -> Option<Upload> {
        self.upload(&self.fills)
    }

    /// Acquires a slot for a `pass` request, like [`Self::fill`].
    pub(super) fn pass(&self) -> Option<Upload> {
        self.upload(&self.passes)
    }

    fn upload(&self, slots: &Arc<Semaphore>) -> Option<Upload> {
        Some(Upload {
            _slot: slots.clone().try_acquire_owned().ok()?,
            rate_limit: self.rate_limit.clone(),
            backlog: 0,
            turn: None,
        })
    }
}

/// One upload. Dropping it frees its slot and its share of the backlog.
#[derive(Debug)]
pub(super) struct Upload {
    _slot: OwnedSemaphorePermit,
    rate_limit: Option<Arc<RateLimit>>,
    backlog: u64,
    /// The timer for the next part, and that part's size.
    turn: Option<(Pin<Box<Sleep>>, usize)>,
}

impl Upload {
    /// Adds `bytes` to the backlog.
    pub(super) fn add_backlog(&mut self, bytes: u64) {
        if let Some(rate_limit) = &self.rate_limit {
            rate_limit.backlog.fetch_add(bytes, Relaxed);
            self.backlog += bytes;
        }
    }

    /// Waits for the turn of this upload; returns how many of the bytes `available` to send now.
    pub(super) fn poll_turn(&mut self, context: &mut Context<'_>, available: usize) -> Poll<usize> {
        let Some(rate_limit) = &self.rate_limit else {
            return Poll::Ready(available);
        };
        let (wait, bytes) = self.turn.get_or_insert_with(|| {
            let bytes = available.min(PART_BYTES);
            let mut bucket = locked(&rate_limit.bucket);
            let turn = turn(&mut bucket, bytes, rate_limit.bytes_per_s, Instant::now());
            (Box::pin(sleep_until(turn)), bytes)
        });
        ready!(wait.as_mut().poll(context));
        let bytes = *bytes;
        self.turn = None;
        let sent = self.backlog.min(bytes as u64);
        rate_limit.backlog.fetch_sub(sent, Relaxed);
        self.backlog -= sent;
        Poll::Ready(bytes)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(rate_limit) = &self.rate_limit {
            rate_limit.backlog.fetch_sub(self.backlog, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use proptest::prelude::*;

    use super::*;

    const RATE: u64 = 1 << 20;

    async fn send(upload: &mut Upload, bytes: usize) {
        upload.add_backlog(bytes as u64);
        let mut left = bytes;
        while left > 0 {
            left -= poll_fn(|context| upload.poll_turn(context, left)).await;
        }
    }

    #[tokio::test]
    async fn uploads_share_the_rate_limit() {
        let uploads = Uploads::new(8, 16 * RATE);
        let begun = Instant::now();
        let transfers = (0..4).map(|_| {
            let mut upload = uploads.begin().unwrap();
            async move { send(&mut upload, 1 << 20).await }
        });
        futures_util::future::join_all(transfers).await;
        let took = begun.elapsed();
        assert!(took >= Duration::from_millis(225), "{took:?}");
    }

    #[tokio::test]
    async fn an_upload_with_a_long_wait_is_refused_at_once() {
        let uploads = Uploads::new(8, RATE);
        let mut first = uploads.begin().unwrap();
        first.add_backlog(RATE);
        let mut second = uploads.begin().expect("a backlog of one second is allowed");
        second.add_backlog(1);
        assert!(uploads.begin().is_none());
        drop(first);
        assert!(
            uploads.begin().is_some(),
            "a dropped upload leaves the backlog"
        );
        assert!(Uploads::new(8, 0).rate_limit.is_none());
    }

    #[test]
    fn slots_are_released() {
        let uploads = Uploads::new(1, 0);
        let first = uploads.begin().unwrap();
        assert!(uploads.begin().is_none());
        drop(first);
        assert!(uploads.begin().is_some());
    }

    proptest! {
        /// In any period, the bytes sent exceed the rate by at most one burst and one part.
        #[test]
        fn the_rate_is_never_exceeded(
            parts in prop::collection::vec((0..400_u64, 1..PART_BYTES), 1..200),
        ) {
            let begun = Instant::now();
            let mut bucket = TokenBucket::new(RATE as f64, RATE as f64 * BURST.as_secs_f64());
            let (mut now, mut sent) = (begun, Vec::new());
            for (pause_ms, bytes) in parts {
                now += Duration::from_millis(pause_ms);
                let turn = turn(&mut bucket, bytes, RATE, now);
                sent.push((turn, bytes));
            }
            for (i, (from, _)) in sent.iter().enumerate() {
                for (j, (until, _)) in sent.iter().enumerate().skip(i) {
                    let bytes: usize = sent[i..=j].iter().map(|(_, bytes)| bytes).sum();
                    let seconds = (*until - *from + BURST).as_secs_f64();
                    prop_assert!(bytes as f64 <= seconds * RATE as f64 + PART_BYTES as f64 + 1.0);
                }
            }
        }
    }
}
