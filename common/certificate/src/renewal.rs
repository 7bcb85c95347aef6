//! Schedules renewals and retries of failed orders. No I/O; times are Unix seconds.

use serde::{Deserialize, Serialize};

/// Minimum time between two certificates for a name, or a sixth of their lifetime if that is less. Otherwise a CA that
/// always returns a window in the past would get an order every second.
const RENEWAL_GAP_S: u64 = 2 * 3600;
/// Delay before the first retry. Let's Encrypt allows five failures an hour per name; with a backoff factor of three,
/// the sixth attempt comes after two hours.
const RETRY_FIRST_S: u64 = 60;
const RETRY_FACTOR: u64 = 3;
/// Maximum retry delay.
const RETRY_S_MAX: u64 = 6 * 3600;
/// Minimum retry delay, even just before the certificate expires.
const RETRY_S_MIN: u64 = 5;
/// Interval between requests for renewal information, unless the CA sends `Retry-After` (RFC 9773 §4.3.3).
const POLL_INTERVAL_S: u64 = 6 * 3600;
/// Minimum and maximum interval between self-checks of a name.
const RECHECK_S: (u64, u64) = (15, 120);
/// Capacity of an [`OrderBudget`], and the time in which it regains one order. Let's Encrypt allows 300 orders, and
/// one more every 36 s.
const BUDGET_ORDERS_MAX: u64 = 16;
const BUDGET_REFILL_S: u64 = 600;

/// A token bucket for orders without a successful self-check. The check can be wrong: the CA may reach a name that this
/// machine cannot, as with split-horizon DNS.
#[derive(Debug, Default)]
pub(super) struct OrderBudget {
    full_at_s: u64,
}

impl OrderBudget {
    /// Takes one order from the budget. Returns `false` if it is empty.
    pub(super) fn take(&mut self, now_s: u64) -> bool {
        let full_at_s = self.full_at_s.max(now_s) + BUDGET_REFILL_S;
        let has_room = full_at_s - now_s <= BUDGET_ORDERS_MAX * BUDGET_REFILL_S;
        if has_room {
            self.full_at_s = full_at_s;
        }
        has_room
    }

    /// Puts back an order that succeeded.
    pub(super) fn refund(&mut self) {
        self.full_at_s = self.full_at_s.saturating_sub(BUDGET_REFILL_S);
    }
}

/// Returns the time of the next self-check of a name that has been waiting since `since_s`.
pub(super) fn rechecks_at(since_s: u64, now_s: u64) -> u64 {
    now_s + (now_s.saturating_sub(since_s) / 20).clamp(RECHECK_S.0, RECHECK_S.1)
}

/// The window in which the CA suggests renewing a certificate (RFC 9773).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// Start of the window.
    pub start_s: u64,
    /// End of the window.
    pub end_s: u64,
}

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// Start of the period.
    pub from_s: u64,
    /// End of the period.
    pub until_s: u64,
}

impl Validity {
    fn lifetime_s(self) -> u64 {
        self.until_s.saturating_sub(self.from_s)
    }

    /// Returns the renewal time: a random point in the CA's window or, without one, after two thirds of the lifetime.
    /// The point depends only on `name` and the certificate, so it is the same after a restart.
    pub fn renews_at(self, window: Option<Window>, name: &str) -> u64 {
        let lifetime = self.lifetime_s();
        let Some(window) = window else {
            return self.from_s + lifetime / 3 * 2;
        };
        let length = window.end_s.saturating_sub(window.start_s);
        let point = window
            .start_s
            .saturating_add(share(length, name, self.until_s));
        // Leave at least a tenth of the lifetime for retries.
        let last = self.until_s - lifetime / 10;
        let first = self.from_s + RENEWAL_GAP_S.min(lifetime / 6);
        point.clamp(first, last)
    }

    /// Returns when to fetch the renewal window again. `retry_at_s` is the CA's `Retry-After`.
    pub(super) fn next_poll_at(self, now_s: u64, retry_at_s: Option<u64>) -> u64 {
        let retry_after_s = retry_at_s.map_or(POLL_INTERVAL_S, |at_s| at_s.saturating_sub(now_s));
        let most = (self.lifetime_s() / 12).clamp(RETRY_S_MIN, 24 * 3600);
        now_s + retry_after_s.clamp(60.min(most), most)
    }
}

/// Returns a pseudo-random fraction of `length` that depends only on `name` and `until_s`.
fn share(length: u64, name: &str, until_s: u64) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(name.as_bytes())
        .update(&until_s.to_le_bytes());
    let mut eight = [0; 8];
    eight.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
    let scaled = u128::from(u64::from_le_bytes(eight)) * u128::from(length);
    u64::try_from(scaled >> 64).unwrap_or(0)
}

/// Returns the time of the next order after `failures` consecutive failures, the last at `failed_s`. If a certificate
/// is valid until `until_s`, the delay leaves room for several attempts before it expires. `retry_after_s` is the CA's
/// `Retry-After`.
pub(super) fn retries_at(
    failures: u32,
    failed_s: u64,
    until_s: Option<u64>,
    retry_after_s: Option<u64>,
) -> u64 {
    let growth = RETRY_FACTOR.saturating_pow(failures.saturating_sub(1));
    let mut pause = RETRY_FIRST_S.saturating_mul(growth).min(RETRY_S_MAX);
    if let Some(left) = until_s.and_then(|until| until.checked_sub(failed_s)) {
        pause = pause.min(left / 6).max(RETRY_S_MIN);
    }
    retry_after_s
        .unwrap_or(0)
        .max(failed_s.saturating_add(pause))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3600;

    fn valid_for(lifetime_s: u64) -> Validity {
        Validity {
            from_s: 1_000_000,
            until_s: 1_000_000 + lifetime_s,
        }
    }

    #[test]
    fn without_a_renewal_window_renewal_is_at_two_thirds_of_the_lifetime() {
        for (lifetime, renews_after) in [
            (90 * DAY, 60 * DAY),
            (45 * DAY, 30 * DAY),
            (6 * DAY, 4 * DAY),
            (300, 200),
            (30, 20),
        ] {
            let at = valid_for(lifetime).renews_at(None, "a.test");
            assert_eq!(at - 1_000_000, renews_after, "{lifetime}");
        }
    }

    #[test]
    fn renewal_times_are_stable_and_spread_over_the_renewal_window() {
        let valid = valid_for(90 * DAY);
        let window = Window {
            start_s: 1_000_000 + 58 * DAY,
            end_s: 1_000_000 + 60 * DAY,
        };
        let points: std::collections::BTreeSet<_> = (0..100)
            .map(|n| valid.renews_at(Some(window), &format!("{n}.test")))
            .collect();
        assert!(points.len() > 90);
        assert!(
            points
                .iter()
                .all(|at| (window.start_s..window.end_s).contains(at))
        );
        let first = points.first().unwrap();
        let last = points.last().unwrap();
        assert!(last - first > DAY);
        assert_eq!(
            valid.renews_at(Some(window), "a.test"),
            valid.renews_at(Some(window), "a.test")
        );
    }

    #[test]
    fn invalid_windows_are_clamped() {
        for (start_s, end_s) in [(0, 0), (0, 1), (u64::MAX, u64::MAX), (1_000_000, 0)] {
            for lifetime in [90 * DAY, 6 * DAY, 300] {
                let valid = valid_for(lifetime);
                let at = valid.renews_at(Some(Window { start_s, end_s }), "a.test");
                assert!(
                    at > valid.from_s && at < valid.until_s,
                    "{start_s} {lifetime}"
                );
            }
        }
    }

    #[test]
    fn retries_back_off_but_fit_before_expiry() {
        let after = |failures, left: Option<u64>| {
            retries_at(failures, 1_000, left.map(|left| 1_000 + left), None) - 1_000
        };
        for (failures, left, pause) in [
            (1, None, 60),
            (2, None, 180),
            (5, None, 4_860),
            (99, None, RETRY_S_MAX),
            (99, Some(30 * DAY), RETRY_S_MAX),
            (99, Some(3_600), 600),
            (1, Some(100), 16),
            (1, Some(1), RETRY_S_MIN),
        ] {
            assert_eq!(after(failures, left), pause, "{failures} {left:?}");
        }
        // A five-minute certificate whose renewal starts after 200 s still gets several attempts.
        let mut at = 200;
        let mut tries = 0;
        while at < 300 {
            tries += 1;
            at = retries_at(tries, at, Some(300), None);
        }
        assert!(tries >= 6, "{tries}");
    }

    #[test]
    fn retry_after_is_honoured() {
        assert_eq!(retries_at(1, 1_000, None, Some(90_000)), 90_000);
        assert_eq!(retries_at(1, 1_000, None, Some(10)), 1_060);
    }

    #[test]
    fn the_window_poll_interval_is_bounded() {
        for (lifetime, retry_after, again) in [
            (90 * DAY, 6 * 3600, 6 * 3600),
            (90 * DAY, 0, 60),
            (90 * DAY, 365 * DAY, DAY),
            (300, 6 * 3600, 25),
            (30, 6 * 3600, RETRY_S_MIN),
        ] {
            assert_eq!(
                valid_for(lifetime).next_poll_at(0, Some(retry_after)),
                again
            );
        }
        assert_eq!(valid_for(90 * DAY).next_poll_at(0, None), 6 * 3600);
    }
}
