//! Publishes this node's state to the cluster: load, digest version and origin latencies once a second; measured
//! round-trip times when they are due.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use cache::Cache;
use membership::{
    Membership,
    node::{Load, NodeId},
};
use metrics::Metrics;
use runtime::clock::Clock;
use tokio::time::{Instant, MissedTickBehavior, interval};
use upstream::Upstream;

const INTERVAL: Duration = Duration::from_secs(1);
/// Round-trip times take hundreds of bytes, which every node receives. In a cluster of this size, each node may publish
/// its own once per [`INTERVAL`]; in larger ones, the cluster as a whole does so less and less often.
const SMALL_CLUSTER: u32 = 10;
/// A round-trip time is worth publishing when it differs by this share and this many milliseconds.
const CHANGE_SHARE: f64 = 0.1;
const CHANGE_MS: f64 = 1.0;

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
    let mut before = (Instant::now(), 0);
    let mut trips_published: Option<Instant> = None;
    loop {
        ticks.tick().await;
        // Even without a cluster, expiring objects must be removed from the cache digest.
        cache.digest().remove_expiring(clock.unix_ms());
        let Some(membership) = &membership else {
            continue;
        };
        let sent = metrics.sent_bytes.load(Ordering::Relaxed);
        let now = Instant::now();
        let took = (now - before.0).as_secs_f64().max(0.001);
        let load = Load {
            in_flight: u32::try_from(metrics.in_flight().get()).unwrap_or(0),
            bytes_per_s: ((sent - before.1) as f64 / took) as u64,
        };
        before = (now, sent);
        let digest = cache.digest().version();
        let nodes = u32::try_from(upstream.peers.view().len()).unwrap_or(u32::MAX);
        let is_due = |published| now - published >= round_trips_interval(nodes);
        let round_trips = trips_published
            .is_none_or(is_due)
            .then(|| upstream.peers.round_trips());
        let origins = upstream.origins.times();
        membership.update(|me| {
            me.load = load;
            me.digest = Some(digest);
            if let Some(new) = round_trips.filter(|new| have_changed(new, &me.round_trips_ms)) {
                me.round_trips_ms = new;
                trips_published = Some(now);
            }
            me.origins_ms = origins;
        });
    }
}

/// Returns the interval between announcements of the round-trip times, in a cluster of `nodes`.
fn round_trips_interval(nodes: u32) -> Duration {
    INTERVAL.max(INTERVAL * nodes.saturating_pow(2) / SMALL_CLUSTER.pow(2))
}

/// Checks whether round-trip times differ enough from the `published` ones.
fn have_changed(new: &BTreeMap<NodeId, f64>, published: &BTreeMap<NodeId, f64>) -> bool {
    let is_near = |new: f64, old: f64| (new - old).abs() < CHANGE_MS.max(CHANGE_SHARE * old);
    let mut pairs = new.values().zip(published.values());
    !new.keys().eq(published.keys()) || !pairs.all(|(new, old)| is_near(*new, *old))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_clusters_publish_round_trips_less_often() {
        for (nodes, seconds) in [(1, 1), (10, 1), (30, 9), (200, 400)] {
            assert_eq!(round_trips_interval(nodes).as_secs(), seconds);
        }
        assert!(round_trips_interval(u32::MAX) < Duration::MAX);
    }

    #[test]
    fn small_changes_of_round_trips_are_not_published() {
        let times = |times: &[(&str, f64)]| {
            let times = times.iter().map(|(id, ms)| (id.parse().unwrap(), *ms));
            times.collect::<BTreeMap<NodeId, f64>>()
        };
        let published = times(&[("far", 100.0), ("near", 0.2)]);
        for (new, expected) in [
            (&[("far", 109.0), ("near", 1.1)][..], false),
            (&[("far", 111.0), ("near", 0.2)], true),
            (&[("far", 100.0), ("near", 1.3)], true),
            (&[("far", 100.0)], true),
            (&[("far", 100.0), ("other", 0.2)], true),
        ] {
            assert_eq!(have_changed(&times(new), &published), expected, "{new:?}");
        }
    }
}
