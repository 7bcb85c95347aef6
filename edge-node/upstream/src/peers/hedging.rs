//! Hedging: how late a response must be before a second peer gets the request, and how often that may happen. No I/O.
//!
//! A peer is late after the 95th percentile of its own response times. Another limit applies if it is lower: the peer's
//! median times the usual ratio of the 95th percentile to the median, over all peers. Without it, a peer that stalls
//! often would be given more time.
//!
//! A peer that sends nothing for longer than that may be hung; [`hang_detection`](super::hang_detection) checks this.

use std::time::Duration;

use cluster::timeouts;

/// Number of response times kept per peer, and overall: enough for a percentile, few enough to sort.
const SAMPLES_MAX: usize = 64;
/// Minimum number of samples for a percentile.
const SAMPLES_MIN: usize = 8;
/// Minimum hedge delay as a multiple of the median. An earlier hedge gains too little.
const MEDIANS_MIN: f64 = 1.5;
/// The hedge budget: the maximum fraction of requests that may be hedged.
pub(super) const SHARE_MAX: f64 = 0.05;
/// Maximum number of hedges that the budget can save up for a burst.
const SAVED_MAX: f64 = 10.0;
/// Round trips until a response arrives on a new connection: for TCP, for TLS and for the request.
const NEW_CONNECTION_ROUND_TRIPS: u32 = 3;
/// Timeout for a peer with variable response times, as a multiple of its hedge delay.
const LATE_FACTOR: u32 = 2;

/// The last values of a series, and their percentiles.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentSamples {
    values: Vec<f32>,
    at: usize,
}

impl RecentSamples {
    /// Adds a value, replacing the oldest when full.
    pub(super) fn push(&mut self, value: f64) {
        let value = value as f32;
        if self.values.len() < SAMPLES_MAX {
            self.values.push(value);
        } else {
            self.values[self.at] = value;
        }
        self.at = (self.at + 1) % SAMPLES_MAX;
    }

    /// Returns the percentile at `share`, from 0 to 1; `None` while there are too few values.
    pub(super) fn percentile(&self, share: f64) -> Option<f64> {
        if self.values.len() < SAMPLES_MIN {
            return None;
        }
        let mut buffer = [0.0; SAMPLES_MAX];
        let values = &mut buffer[..self.values.len()];
        values.copy_from_slice(&self.values);
        let rank = (values.len() as f64 * share).ceil() as usize;
        let index = rank.saturating_sub(1).min(values.len() - 1);
        let (_, value, _) = values.select_nth_unstable_by(index, f32::total_cmp);
        Some(f64::from(*value))
    }
}

/// Returns how long to wait for a peer before hedging. `own` has its response times in milliseconds. `all` has the
/// response times of all peers, each divided by the median of its peer. `None`: too few samples, do not hedge.
pub(super) fn delay(own: &RecentSamples, all: &RecentSamples) -> Option<Duration> {
    let late = own.percentile(0.95)?;
    let median = own.percentile(0.5)?;
    let usual = all.percentile(0.95).map_or(late, |times| median * times);
    let delay = late.min(usual).max(median * MEDIANS_MIN);
    let delay = Duration::from_secs_f64(delay.max(0.0) / 1e3);
    Some(delay.max(timeouts::HEDGE_MIN.get()))
}

/// Returns how long a request may be unanswered before its peer is probed. `late_after` is the hedge delay,
/// which is measured on open connections. Without it, the connect timeout applies.
pub(crate) fn probe_after(round_trip_ms: Option<f64>, late_after: Option<Duration>) -> Duration {
    let Some(late) = late_after else {
        return timeouts::connect(round_trip_ms);
    };
    let round_trip = Duration::from_secs_f64(round_trip_ms.unwrap_or_default().max(0.0) / 1e3);
    let on_new_connection = round_trip.saturating_mul(NEW_CONNECTION_ROUND_TRIPS);
    let usual = (late + late / 2).max(on_new_connection);
    (usual + timeouts::LATE_MARGIN.get()).min(timeouts::CONNECT_MAX.get())
}

/// Returns how long a peer may send nothing at all after a request: its connect timeout (several round trips plus the
/// noise of a busy machine), or more if it is often late. `late_after` is the 95th percentile of its response times.
pub(crate) fn unresponsive_after(
    round_trip_ms: Option<f64>,
    late_after: Option<Duration>,
) -> Duration {
    let late = late_after.unwrap_or_default().saturating_mul(LATE_FACTOR);
    let usual = timeouts::connect(round_trip_ms).max(late);
    usual.clamp(
        timeouts::UNRESPONSIVE_MIN.get(),
        timeouts::CONNECT_MAX.get(),
    )
}

/// The budget of hedged requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HedgeBudget {
    saved: f64,
}

impl HedgeBudget {
    /// Counts a request, which earns a share of a hedge.
    pub(super) fn earn(&mut self) {
        self.saved = (self.saved + SHARE_MAX).min(SAVED_MAX);
    }

    /// Takes one hedge from the budget, if there is one.
    pub(super) fn spend(&mut self) -> bool {
        let is_allowed = self.saved >= 1.0;
        if is_allowed {
            self.saved -= 1.0;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn recent(values: impl IntoIterator<Item = f64>) -> RecentSamples {
        let mut recent = RecentSamples::default();
        values.into_iter().for_each(|v| recent.push(v));
        recent
    }

    #[test]
    fn percentiles_use_only_the_newest_samples() {
        assert_eq!(recent([1.0; 7]).percentile(0.95), None);
        let hundred = recent((1..=100).map(f64::from));
        assert_eq!(hundred.percentile(0.0), Some(37.0));
        assert_eq!(hundred.percentile(0.5), Some(68.0));
        assert_eq!(hundred.percentile(0.95), Some(97.0));
        assert_eq!(hundred.percentile(1.0), Some(100.0));
    }

    #[test]
    fn frequent_stalls_do_not_raise_the_hedge_delay() {
        let steady = recent((0..64).map(|i| 10.0 + f64::from(i % 4) * 4.0));
        let stalling = recent((0..64).map(|i| if i % 10 == 0 { 1_000.0 } else { 10.0 }));
        let usual = recent((0..64).map(|i| if i % 40 == 0 { 80.0 } else { 1.7 }));
        assert_eq!(delay(&steady, &usual), Some(Duration::from_millis(22)));
        let hedge_delay = delay(&stalling, &usual).unwrap();
        assert!(hedge_delay.abs_diff(Duration::from_millis(17)) < Duration::from_millis(1));
        // A peer with constant response times is not late right after its median.
        let even = recent([10.0; 64]);
        assert_eq!(delay(&even, &usual), Some(Duration::from_millis(15)));
        // Without other peers to compare with, the peer's own percentile counts.
        let alone = delay(&stalling, &RecentSamples::default());
        assert_eq!(alone, Some(Duration::from_secs(1)));
        assert_eq!(delay(&RecentSamples::default(), &usual), None);
        assert_eq!(
            delay(&recent([0.1; 20]), &usual),
            Some(timeouts::HEDGE_MIN.get())
        );
    }

    #[test]
    fn timeouts_grow_with_response_times() {
        let ms = Duration::from_millis;
        for (round_trip_ms, late_after_ms, expected_ms) in [
            (None, None, 1_000),
            (Some(0.2), None, 800),
            (Some(0.2), Some(2), 800),
            (Some(30.0), Some(40), 800),
            // A peer that is often late gets a longer timeout.
            (Some(1.0), Some(450), 900),
            (Some(1.0), Some(3_000), 1_000),
            (Some(400.0), Some(10), 1_000),
        ] {
            let silence = unresponsive_after(round_trip_ms, late_after_ms.map(ms));
            let off = silence.abs_diff(ms(expected_ms));
            assert!(
                off < ms(1),
                "{round_trip_ms:?} {late_after_ms:?}: {silence:?}"
            );
        }
        for (late_after_ms, expected_ms) in [
            (Some(2), 53),
            (Some(20), 80),
            (Some(160), 290),
            (Some(3_000), 1_000),
            (None, 504),
        ] {
            let probe_delay = probe_after(Some(1.0), late_after_ms.map(ms));
            assert_eq!(probe_delay, ms(expected_ms), "{late_after_ms:?}");
        }
        // The first response of a distant peer over a new connection must not trigger a probe.
        for (round_trip_ms, expected_ms) in [(20.0, 110), (100.0, 350), (300.0, 950)] {
            let late = Duration::from_secs_f64(round_trip_ms * 1.5 / 1e3);
            let probe_delay = probe_after(Some(round_trip_ms), Some(late));
            assert_eq!(probe_delay.as_millis(), expected_ms, "{round_trip_ms}");
        }
    }

    proptest! {
        /// Hedges never exceed their share of the requests.
        #[test]
        fn hedged_requests_stay_within_the_budget(wanted in prop::collection::vec(any::<bool>(), 0..2_000)) {
            let mut budget = HedgeBudget::default();
            let mut spent = 0;
            for wants in &wanted {
                budget.earn();
                spent += u32::from(*wants && budget.spend());
            }
            prop_assert!(f64::from(spent) <= SHARE_MAX * wanted.len() as f64 + 1e-6);
        }
    }
}
