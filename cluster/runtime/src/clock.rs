//! An injectable wall clock, modelled on rustls' `TimeProvider`.
//!
//! Only comparisons with timestamps from other machines (freshness, request authentication) need a [`Clock`]. Measure
//! intervals with `tokio::time::Instant`, or with a [`Moment`] to include time while the machine is suspended.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::time::Instant;

use crate::{debug_by_name, process::test_variable};

/// The environment variable with which tests move the clock of a running node. It names a file whose length is the
/// offset in milliseconds, because a length changes atomically.
pub const TEST_OFFSET: &str = "CDN_TEST_CLOCK_OFFSET";

/// A source of wall-clock time.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> SystemTime + Send + Sync>);

impl Clock {
    /// Returns the system clock, moved forward if [`TEST_OFFSET`] is set.
    #[expect(
        clippy::disallowed_methods,
        reason = "this is the one place that reads the clock"
    )]
    pub fn system() -> Self {
        let Some(path) = test_variable::read(TEST_OFFSET) else {
            return Self(Arc::new(SystemTime::now));
        };
        Self(Arc::new(move || {
            let offset_ms = fs::metadata(&path).map_or(0, |file| file.len());
            SystemTime::now() + Duration::from_millis(offset_ms)
        }))
    }

    /// Returns a clock that starts at `start` and advances with tokio's time, which a test may pause.
    pub fn tokio(start: SystemTime) -> Self {
        let origin = Instant::now();
        Self(Arc::new(move || start + origin.elapsed()))
    }

    /// Returns a clock that always reads `at`.
    pub fn fixed(at: SystemTime) -> Self {
        Self(Arc::new(move || at))
    }

    /// Returns a clock that is ahead of this one by the current value of `ahead_s`, in seconds.
    #[must_use]
    pub fn shifted(self, ahead_s: Arc<AtomicI64>) -> Self {
        Self(Arc::new(move || {
            let now = self.now();
            let ahead_s = ahead_s.load(Ordering::Relaxed);
            let by = Duration::from_secs(ahead_s.unsigned_abs());
            let shifted = if ahead_s < 0 {
                now.checked_sub(by)
            } else {
                now.checked_add(by)
            };
            shifted.unwrap_or(now)
        }))
    }

    /// Returns the current time.
    pub fn now(&self) -> SystemTime {
        (self.0)()
    }

    /// Returns the current time in milliseconds since the Unix epoch, or 0 if it is earlier than that.
    pub fn unix_ms(&self) -> u64 {
        let since = self
            .now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or(Duration::ZERO);
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the current time on both the wall clock and the monotonic clock.
    pub fn moment(&self) -> Moment {
        Moment {
            instant: Instant::now(),
            unix_ms: self.unix_ms(),
        }
    }
}

debug_by_name!(Clock);

/// A point in time on two clocks. The monotonic clock stops while the machine is suspended, and the wall clock can be
/// set back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    instant: Instant,
    unix_ms: u64,
}

impl Moment {
    /// Returns the reading of the monotonic clock.
    pub fn instant(self) -> Instant {
        self.instant
    }

    /// Returns the time since `earlier`, on whichever clock advanced more.
    pub fn since(self, earlier: Self) -> Duration {
        let by_wall = Duration::from_millis(self.unix_ms.saturating_sub(earlier.unix_ms));
        self.instant.duration_since(earlier.instant).max(by_wall)
    }
}

/// Converts days since 1970-01-01 to year, month and day (Howard Hinnant's `civil_from_days`).
pub fn civil_date(days: u64) -> (u64, u64, u64) {
    let days = days + 719_468;
    let era_day = days % 146_097;
    let era_year = (era_day - era_day / 1_460 + era_day / 36_524 - era_day / 146_096) / 365;
    let year_day = era_day - (365 * era_year + era_year / 4 - era_year / 100);
    let shifted = (5 * year_day + 2) / 153;
    let month = (shifted + 2) % 12 + 1;
    let year = days / 146_097 * 400 + era_year + u64::from(month <= 2);
    (year, month, year_day - (153 * shifted + 2) / 5 + 1)
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn elapsed_time_includes_a_suspend_and_ignores_a_clock_set_back() {
        let at = |second| Clock::fixed(UNIX_EPOCH + Duration::from_secs(second));
        let before = at(100).moment();
        advance(Duration::from_secs(2)).await;
        for (second, passed) in [(102, 2), (100, 2), (5, 2), (160, 60)] {
            let passed = Duration::from_secs(passed);
            assert_eq!(at(second).moment().since(before), passed, "{second}");
        }
    }
}
