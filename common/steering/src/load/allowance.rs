//! A monthly traffic allowance, and the share of visitors to shed so that it lasts. Pure.

use std::ops::Range;

use jiff::ToSpan as _;
use runtime::clock::{day_start_ms, utc};

/// The part of the allowance after which the edge gets no more visitors. The rest covers packet headers, which are not
/// counted, peers, and visitors who are slow to leave.
const USABLE: f64 = 0.95;
/// The ratio of the remaining allowance to the remaining time at which the edge sheds everything, and nothing. The share
/// depends only on totals, so daily peaks and restarts do not disturb it.
const RESERVE: Range<f64> = 0.6..0.9;

/// A traffic allowance.
#[derive(Clone, Copy, Debug)]
pub struct Allowance {
    /// Bytes per month.
    pub bytes: u64,
    /// The day of the month on which the count starts again, at 00:00 UTC. In shorter months, their last day.
    pub reset_day: u8,
}

impl Allowance {
    /// Returns the billing month that contains `now_ms`, in Unix milliseconds.
    pub fn month(self, now_ms: u64) -> Range<u64> {
        let this_month = utc(now_ms).date().first_of_month();
        let reset = |months_ahead: i32| {
            let first = this_month.saturating_add(months_ahead.months());
            let day = first.saturating_add((i32::from(self.reset_day) - 1).days());
            day_start_ms(day.min(first.last_of_month()))
        };
        if reset(0) <= now_ms {
            reset(0)..reset(1)
        } else {
            reset(-1)..reset(0)
        }
    }

    /// Checks whether the edge must get no more visitors after `used` bytes.
    pub fn is_spent(self, used: u64) -> bool {
        self.left(used) <= 0.0
    }

    /// Returns the share of visitors to shed after `used` bytes.
    pub fn share_to_shed(self, used: u64, now_ms: u64) -> f64 {
        let month = self.month(now_ms);
        let time_left = (month.end - now_ms) as f64 / (month.end - month.start) as f64;
        let reserve = self.left(used) / time_left;
        ((RESERVE.end - reserve) / (RESERVE.end - RESERVE.start)).clamp(0.0, 1.0)
    }

    fn left(self, used: u64) -> f64 {
        1.0 - used as f64 / (USABLE * self.bytes as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Shedder;

    const DAY_MS: u64 = 86_400_000;
    /// 2026-01-01.
    const NEW_YEAR_MS: u64 = 20_454 * DAY_MS;

    #[test]
    fn months_start_on_the_reset_day() {
        // The reset day, then today and the month's bounds in days since New Year.
        for (reset_day, today, month) in [
            (1, 0, 0..31),
            (1, 30, 0..31),
            (15, 20, 14..45),
            (31, 40, 30..58),
            (31, 58, 58..89),
        ] {
            let found = Allowance {
                bytes: 1,
                reset_day,
            }
            .month(NEW_YEAR_MS + today * DAY_MS + 5);
            let day = |ms| (ms - NEW_YEAR_MS) / DAY_MS;
            assert_eq!(day(found.start)..day(found.end), month);
        }
    }

    #[test]
    fn shedding_spreads_the_traffic_allowance_over_the_month() {
        let allowance = Allowance {
            bytes: 1 << 40,
            reset_day: 1,
        };
        let steps = 31 * 17_280;
        for demand in [0.7, 1.5, 4.0, 20.0] {
            let mut used = 0;
            let mut share = 0.0;
            let mut shedder = Shedder::new(0.0);
            for step in 0..steps {
                let now_ms = NEW_YEAR_MS + step * 5_000;
                let daily = 1.0 + 0.8 * (step as f64 / 17_280.0 * std::f64::consts::TAU).sin();
                used +=
                    (allowance.bytes as f64 / steps as f64 * demand * daily * (1.0 - share)) as u64;
                share = shedder.step(0.1, allowance.share_to_shed(used, now_ms));
                assert!(
                    !allowance.is_spent(used) || step > steps - 120,
                    "spent at step {step}"
                );
                assert!(demand > 1.0 || share == 0.0);
            }
            let used = used as f64 / allowance.bytes as f64;
            assert!(
                used < 0.96 && used > demand.min(0.94) - 0.01,
                "{used} at demand {demand}"
            );
        }
    }
}
