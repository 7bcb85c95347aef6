//! Detection of stalled writes. Fills wait for a slow disk, which throttles them to its speed. They do not wait for a
//! disk that makes no progress at all, because their visitors would wait with them.

use std::{
    future::Future,
    pin::pin,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::FutureExt as _;
use runtime::{sync::locked, timer::TimeLimit};
use tokio::time::{Instant, timeout};
use tracing::warn;

/// The disk counts as stalled if the writer makes no progress for this long while work is waiting. Syncing a busy disk
/// takes less.
const STALL_TIMEOUT: TimeLimit = TimeLimit::from_secs(3);
/// Interval at which a waiter checks the writer's progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A counter that the disk writer thread increments as it works, to detect a stalled disk.
pub(super) struct Progress {
    steps: AtomicU64,
    /// The value of the progress counter when the disk was found stalled.
    stalled_at: AtomicU64,
    /// The value of the progress counter when the write queue was last found full, and since when it has been full.
    full_at: Mutex<Option<(u64, Instant)>>,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self {
            steps: AtomicU64::new(0),
            stalled_at: AtomicU64::new(u64::MAX),
            full_at: Mutex::default(),
        }
    }

    /// Records that the writer has made progress.
    pub(super) fn step(&self) {
        self.steps.fetch_add(1, Relaxed);
    }

    /// Checks whether the disk is known to be stalled.
    pub(super) fn is_stalled(&self) -> bool {
        self.stalled_at.load(Relaxed) == self.steps.load(Relaxed)
    }

    /// Waits for the write `done`. Returns `None` if the disk is stalled; once that is known, nothing waits until the
    /// writer resumes.
    pub(super) async fn wait<T>(&self, done: impl Future<Output = T>) -> Option<T> {
        self.wait_for(STALL_TIMEOUT.get(), done).await
    }

    /// Waits for the write `done`; gives up if the writer thread makes no progress for `limit`.
    pub(super) async fn wait_for<T>(
        &self,
        limit: Duration,
        done: impl Future<Output = T>,
    ) -> Option<T> {
        let mut done = pin!(done);
        // Count polls rather than elapsed time, so that time in which this process was suspended is ignored.
        let mut steps = self.steps.load(Relaxed);
        let mut waited = Duration::ZERO;
        while !self.is_stalled() && waited < limit {
            if let Ok(done) = timeout(CHECK_INTERVAL, &mut done).await {
                return Some(done);
            }
            let now = self.steps.load(Relaxed);
            waited = if now == steps {
                waited + CHECK_INTERVAL
            } else {
                Duration::ZERO
            };
            steps = now;
            if waited >= STALL_TIMEOUT.get() {
                self.mark_stalled(steps);
            }
        }
        done.now_or_never()
    }

    /// Records that an object timed out waiting for a queue slot. If all objects are small, this is the only sign of a
    /// stalled disk.
    pub(super) fn record_queue_full(&self) {
        let steps = self.steps.load(Relaxed);
        let since = {
            let mut full_at = locked(&self.full_at);
            match *full_at {
                Some((at, since)) if at == steps => since,
                _ => full_at.insert((steps, Instant::now())).1,
            }
        };
        if since.elapsed() >= STALL_TIMEOUT.get() {
            self.mark_stalled(steps);
        }
    }

    /// Marks the disk as stalled while the progress counter stays at `steps`, and logs that once.
    fn mark_stalled(&self, steps: u64) {
        if self.stalled_at.swap(steps, Relaxed) != steps {
            warn!("cache disk stalled; not storing new objects until it recovers");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_slow_disk_but_not_a_stalled_one() {
        let progress = Progress::new();
        let slow = async {
            for _ in 0..5 {
                sleep(STALL_TIMEOUT.get() / 2).await;
                progress.step();
            }
        };
        assert_eq!(progress.wait(slow).await, Some(()));

        let started = Instant::now();
        assert_eq!(progress.wait(pending::<()>()).await, None);
        assert!(progress.is_stalled() && started.elapsed() >= STALL_TIMEOUT.get());
        let started = Instant::now();
        assert_eq!(progress.wait(pending::<()>()).await, None);
        assert_eq!(progress.wait(async { 7 }).await, Some(7));
        assert_eq!(
            started.elapsed(),
            Duration::ZERO,
            "the stall is already known"
        );

        progress.step();
        assert!(!progress.is_stalled());
        assert_eq!(
            progress.wait(sleep(STALL_TIMEOUT.get() / 2)).await,
            Some(())
        );

        // The writer may make progress one last time just after a wait has begun, and then stall.
        let started = Instant::now();
        let last = async {
            sleep(CHECK_INTERVAL / 2).await;
            progress.step();
        };
        let (waited, ()) = tokio::join!(progress.wait(pending::<()>()), last);
        assert_eq!(waited, None);
        assert!(started.elapsed() < STALL_TIMEOUT.get() + CHECK_INTERVAL * 2);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_with_readers_wait_only_while_the_disk_makes_progress() {
        const MOST: Duration = Duration::from_secs(1);
        let progress = Progress::new();
        let slow = async {
            for _ in 0..5 {
                sleep(MOST / 2).await;
                progress.step();
            }
        };
        assert_eq!(progress.wait_for(MOST, slow).await, Some(()));
        let started = Instant::now();
        assert_eq!(progress.wait_for(MOST, pending::<()>()).await, None);
        assert!((MOST..MOST + CHECK_INTERVAL).contains(&started.elapsed()));
        assert!(!progress.is_stalled(), "one timeout does not mean a stall");
    }

    #[tokio::test(start_paused = true)]
    async fn a_queue_that_stays_full_shows_a_stalled_disk() {
        let progress = Progress::new();
        for is_stalled in [false, false, true] {
            progress.record_queue_full();
            assert_eq!(progress.is_stalled(), is_stalled);
            sleep(STALL_TIMEOUT.get() / 2).await;
        }
        progress.step();
        progress.record_queue_full();
        assert!(!progress.is_stalled());
    }
}
