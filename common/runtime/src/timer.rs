//! Time limits, a timer for deadlines that move, and a timeout that a stall of this process cannot use up.

use std::{
    fmt,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::time::{Instant, Sleep, sleep_until, timeout};

use crate::process::test_variable;

/// The environment variable with which tests lengthen every [`TimeLimit`] of a process, by a number of milliseconds.
pub const TEST_SLACK: &str = "CDN_TEST_TIMEOUT_SLACK";
/// Number of slices that a timeout is split into. A stall of this process, however long, uses up only one slice.
const SLICES: u32 = 16;

/// The time after which another process or a disk counts as late or failed.
#[derive(Clone, Copy)]
pub struct TimeLimit(pub Duration);

impl TimeLimit {
    /// Returns a limit of this many milliseconds.
    pub const fn from_millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    /// Returns a limit of this many seconds.
    pub const fn from_secs(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    /// Returns how long to wait. Tests add [`TEST_SLACK`], so that a busy machine changes no decision.
    #[inline]
    pub fn get(self) -> Duration {
        let slack_ms = test_variable::read(TEST_SLACK).and_then(|ms| ms.to_str()?.parse().ok());
        self.0 + Duration::from_millis(slack_ms.unwrap_or(0))
    }
}

impl fmt::Debug for TimeLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

/// Waits up to `longest` for `future`, not counting stalls of this process.
pub async fn timeout_excluding_stalls<F: Future>(
    longest: Duration,
    future: F,
) -> Option<F::Output> {
    let mut future = pin!(future);
    // One extra slice: after a stall, this process must first read what has arrived in the meantime.
    for _ in 0..=SLICES {
        if let Ok(result) = timeout(longest / SLICES, future.as_mut()).await {
            return Some(result);
        }
    }
    None
}

/// A timer for a deadline that moves with every read, write or request. It registers a new time with the runtime only
/// when the old one expires, so moving the deadline is free.
#[derive(Default)]
pub struct Alarm(Option<Pin<Box<Sleep>>>);

impl Alarm {
    /// Polls for the deadline `until`. Passing a later deadline than before is free; an earlier one resets the timer.
    pub fn poll_at(&mut self, until: Instant, context: &mut Context<'_>) -> Poll<()> {
        let sleep = self.0.get_or_insert_with(|| Box::pin(sleep_until(until)));
        if sleep.deadline() > until {
            sleep.as_mut().reset(until);
        }
        loop {
            ready!(sleep.as_mut().poll(context));
            if sleep.deadline() >= until {
                return Poll::Ready(());
            }
            sleep.as_mut().reset(until);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stall_of_this_process_does_not_use_up_a_timeout() {
        let longest = Duration::from_millis(160);
        let begun = Instant::now();
        let mut waiting = pin!(timeout_excluding_stalls(
            longest,
            std::future::pending::<()>()
        ));
        assert!(waiting.as_mut().now_or_never().is_none());
        tokio::time::advance(10 * longest).await;
        assert_eq!(waiting.await, None);
        assert_eq!(begun.elapsed(), 11 * longest);
    }

    #[tokio::test(start_paused = true)]
    async fn the_deadline_moves_in_both_directions() {
        let begun = Instant::now();
        let mut alarm = Alarm::default();
        for (seconds, waits) in [(5, false), (10, true), (60, false), (20, true)] {
            let until = begun + Duration::from_secs(seconds);
            let at = poll_fn(|context| alarm.poll_at(until, context));
            if waits {
                at.await;
                assert!((until..until + Duration::from_millis(5)).contains(&Instant::now()));
            } else {
                assert!(at.now_or_never().is_none());
            }
        }
    }
}
