//! When a peer's response is late, and how long the peer may then stay silent. No I/O.
//!
//! A peer is late after the 95th percentile of its own response times. Another limit applies if it is lower: the peer's
//! median times the usual ratio of the 95th percentile to the median, over all peers. Without it, a peer that stalls
//! often would be given more time.
//!
//! A peer that sends nothing for longer than that may be hung; [`hang_detection`](super::hang_detection) checks this.

use std::time::Duration;

use wire::timeouts;

/// Number of response times kept per peer, and overall: enough for a percentile, few enough to sort.
const SAMPLES_MAX: usize = 64;
/// Minimum number of samples for a percentile.
const SAMPLES_MIN: usize = 8;
/// No response is late before this multiple of the median.
const MEDIANS_MIN: f64 = 1.5;
/// Round trips until a response arrives on a new connection: for TCP, for TLS and for the request.
const NEW_CONNECTION_ROUND_TRIPS: u32 = 3;
/// Timeout for a peer with variable response times, as a multiple of the time after which it is late.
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

/// Returns the time after which a peer is late. `own` has its response times in milliseconds. `all` has the
/// response times of all peers, each divided by the median of its peer. `None`: too few samples.
pub(super) fn delay(own: &RecentSamples, all: &RecentSamples) -> Option<Duration> {
    let late = own.percentile(0.95)?;
    let median = own.percentile(0.5)?;
    let usual = all.percentile(0.95).map_or(late, |times| median * times);
    let delay = late.min(usual).max(median * MEDIANS_MIN);
    Some(Duration::from_secs_f64(delay.max(0.0) / 1e3))
}

/// Returns how long a request may be unanswered before its peer is probed. `late_after` is its [`delay`],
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

#[cfg(test)]
mod tests {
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
    fn frequent_stalls_do_not_raise_the_delay() {
        let steady = recent((0..64).map(|i| 10.0 + f64::from(i % 4) * 4.0));
        let stalling = recent((0..64).map(|i| if i % 10 == 0 { 1_000.0 } else { 10.0 }));
        let usual = recent((0..64).map(|i| if i % 40 == 0 { 80.0 } else { 1.7 }));
        assert_eq!(delay(&steady, &usual), Some(Duration::from_millis(22)));
        let late = delay(&stalling, &usual).unwrap();
        assert!(late.abs_diff(Duration::from_millis(17)) < Duration::from_millis(1));
        // A peer with constant response times is not late right after its median.
        let even = recent([10.0; 64]);
        assert_eq!(delay(&even, &usual), Some(Duration::from_millis(15)));
        // Without other peers to compare with, the peer's own percentile counts.
        let alone = delay(&stalling, &RecentSamples::default());
        assert_eq!(alone, Some(Duration::from_secs(1)));
        assert_eq!(delay(&RecentSamples::default(), &usual), None);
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
}
