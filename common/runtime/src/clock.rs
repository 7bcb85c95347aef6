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

use jiff::{
    Timestamp,
    civil::{Date, DateTime},
    tz::Offset,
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
        millis(since)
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

/// Returns a duration in whole milliseconds, or the largest number if it does not fit.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts Unix milliseconds to a date and time in UTC. Later times than the year 9999 count as its end.
pub fn utc(unix_ms: u64) -> DateTime {
    let time = Timestamp::UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms));
    Offset::UTC.to_datetime(time.unwrap_or(Timestamp::MAX))
}

/// Returns the start of a day in UTC, in Unix milliseconds. Days before 1970 start at 0.
pub fn day_start_ms(date: Date) -> u64 {
    let since_epoch = date.duration_since(Date::constant(1970, 1, 1));
    u64::try_from(since_epoch.as_millis()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[test]
    fn times_outside_the_calendar_are_clamped() {
        assert_eq!(utc(u64::MAX).year(), 9999);
        assert_eq!(day_start_ms(Date::constant(1969, 12, 1)), 0);
        assert_eq!(day_start_ms(utc(951_825_600_000).date()), 951_782_400_000);
    }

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
