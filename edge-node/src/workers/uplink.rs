//! Publishes this edge's uplink: `traffic.bytes_per_s`, or else a measurement. An edge measures only after it has sent
//! slowly for a while, so fast and idle edges spend nothing.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use arc_swap::ArcSwap;
use membership::{Membership, node::FAST_UPLINK};
use metrics::Metrics;
use tokio::time::{Instant, sleep};
use tracing::info;
use upstream::peers::Peers;

use crate::config::Config;

const INTERVAL: Duration = Duration::from_secs(1);
/// The bytes per interval at which the uplink may be what limits the edge, and the intervals for which that must last.
const SLOW_RATES: Range<u64> = 200_000..FAST_UPLINK;
const SLOW_INTERVALS_MIN: u32 = 3;
/// The time after which a measurement may be repeated.
const MEASUREMENT_TTL: Duration = Duration::from_hours(6);
/// A new measurement is published if it differs by this factor. Each change may move keys to other shields.
const CHANGE_FACTOR: f64 = 1.5;

/// Runs until the future is dropped.
pub(crate) async fn run(
    config: Arc<ArcSwap<Config>>,
    peers: Peers,
    metrics: Arc<Metrics>,
    membership: Arc<Membership>,
) {
    let mut sending = Sending::default();
    let mut measured = 0;
    let mut due = Instant::now();
    let sent_bytes = || metrics.sent_bytes.load(Ordering::Relaxed);
    loop {
        let declared = config.load().traffic.bytes_per_s.0;
        membership
            .update(|me| me.uplink_bytes_per_s = if declared > 0 { declared } else { measured });
        let before = sent_bytes();
        sleep(INTERVAL).await;
        let should_measure =
            sending.should_measure(sent_bytes() - before, metrics.in_flight().get());
        if should_measure && declared == 0 && due <= Instant::now() {
            due = Instant::now() + MEASUREMENT_TTL;
            let rate = peers.measure_uplink(sent_bytes).await;
            if let Some(rate) = rate.filter(|rate| differs(*rate, measured)) {
                info!(
                    bytes_per_s = rate,
                    "uplink measured; traffic.bytes_per_s would replace this"
                );
                measured = rate;
            }
        }
    }
}

/// The recent traffic of this edge. Pure.
#[derive(Default)]
struct Sending {
    slow_intervals: u32,
}

impl Sending {
    /// Records the `bytes` of one interval, and the requests `in_flight` at its end. Returns whether the edge has sent
    /// slowly for a while, and a measurement would delay at most one transfer.
    fn should_measure(&mut self, bytes: u64, in_flight: i64) -> bool {
        if SLOW_RATES.contains(&bytes) {
            self.slow_intervals = self.slow_intervals.saturating_add(1);
        } else if bytes >= SLOW_RATES.end || self.slow_intervals < SLOW_INTERVALS_MIN {
            self.slow_intervals = 0;
        }
        let is_due = self.slow_intervals >= SLOW_INTERVALS_MIN && in_flight <= 1;
        if is_due {
            self.slow_intervals = 0;
        }
        is_due
    }
}

fn differs(one: u64, other: u64) -> bool {
    one.max(other) as f64 > one.min(other) as f64 * CHANGE_FACTOR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edge_measures_after_sending_slowly_when_it_has_little_to_do() {
        for (megabytes_and_requests, expected) in [
            (&[(2, 1), (2, 1), (2, 1)][..], true),
            (&[(2, 5), (2, 5), (2, 5), (2, 5)], false),
            (&[(2, 5), (2, 5), (2, 5), (0, 5), (0, 0)], true),
            (&[(2, 1), (2, 1), (0, 0), (2, 1)], false),
            (&[(2, 5), (2, 5), (2, 5), (100, 5), (0, 0)], false),
        ] {
            let mut sending = Sending::default();
            let measures = (megabytes_and_requests.iter()).any(|(megabytes, requests)| {
                sending.should_measure(megabytes * 1_000_000, *requests)
            });
            assert_eq!(measures, expected, "{megabytes_and_requests:?}");
        }
    }
}
