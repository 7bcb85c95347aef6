//! Publishes this node's state to the cluster: load, digest version and origin latencies once a second; measured
//! round-trip times and the coordinate when they are due.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use cache::Cache;
use cluster::{
    geo::coordinates::Coordinate,
    membership::{Membership, node::Load},
};
use runtime::clock::Clock;
use state::metrics::Metrics;
use tokio::time::{Instant, MissedTickBehavior, interval};
use upstream::Upstream;

const INTERVAL: Duration = Duration::from_secs(1);
/// Number of nodes in a cluster that publish their round-trip times per second. These take hundreds of bytes and always
/// change, so the limit keeps each node's traffic at 10 kB/s whatever the cluster's size.
const PUBLISHERS_PER_S: u32 = 16;

/// Runs until the future is dropped.
pub(crate) async fn run(
    cache: Cache,
    upstream: Upstream,
    metrics: Arc<Metrics>,
    clock: Clock,
    membership: Option<Arc<Membership>>,
) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let Some(membership) = membership else {
        // Even without a cluster, expiring objects must be removed from the cache digest.
        loop {
            ticks.tick().await;
            cache.digest().remove_expiring(clock.unix_ms());
        }
    };
    let mut before = (Instant::now(), 0);
    let mut trips_published: Option<Instant> = None;
    let mut coordinate_published: Option<(Coordinate, Instant)> = None;
    loop {
        ticks.tick().await;
        let sent = metrics.sent_bytes.load(Ordering::Relaxed);
        let now = Instant::now();
        let took = (now - before.0).as_secs_f64().max(0.001);
        let load = Load {
            in_flight: u32::try_from(metrics.in_flight().get()).unwrap_or(0),
            bytes_per_s: ((sent - before.1) as f64 / took) as u64,
        };
        before = (now, sent);
        cache.digest().remove_expiring(clock.unix_ms());
        let digest = cache.digest().version();
        let nodes = u32::try_from(upstream.peers.view().len()).unwrap_or(u32::MAX);
        let trips_due =
            trips_published.is_none_or(|published| now - published >= round_trips_interval(nodes));
        let round_trips = trips_due.then(|| upstream.peers.round_trips());
        trips_published = if trips_due {
            Some(now)
        } else {
            trips_published
        };
        let coordinate = upstream.peers.coordinate().filter(|coordinate| {
            coordinate_published
                .is_none_or(|(published, at)| coordinate.should_publish(&published, now - at))
        });
        coordinate_published = coordinate.map(|c| (c, now)).or(coordinate_published);
        let origins = upstream.origins.times();
        membership.update(|me| {
            me.load = load;
            me.digest = Some(digest);
            if let Some(round_trips) = round_trips {
                me.round_trips_ms = round_trips;
            }
            me.coordinate = coordinate.or(me.coordinate);
            me.origins_ms = origins;
        });
    }
}

/// Returns the interval between announcements of the round-trip times, in a cluster of `nodes`.
fn round_trips_interval(nodes: u32) -> Duration {
    INTERVAL.max(INTERVAL * nodes / PUBLISHERS_PER_S)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_clusters_publish_round_trips_less_often() {
        for (nodes, seconds) in [(1, 1.0), (16, 1.0), (40, 2.5), (2_000, 125.0)] {
            assert_eq!(round_trips_interval(nodes).as_secs_f64(), seconds);
        }
        assert!(round_trips_interval(u32::MAX) < Duration::MAX);
    }
}
