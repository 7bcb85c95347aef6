//! The per-site counters that go into traffic summaries.

use std::{
    array,
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use cache::Source;
use http::StatusCode;
use runtime::sync::locked;
use wire::{LatencyHistogram, Traffic};

use super::{Metrics, RequestOutcome, SiteMetrics, as_i64};

/// Request counts by status class and time to first byte. One counter covers both, because every additional counter
/// slows down each hit.
#[derive(Debug)]
pub(super) struct FirstByteCounts([[AtomicU64; LatencyHistogram::BUCKETS]; 5]);

impl Default for FirstByteCounts {
    fn default() -> Self {
        Self(array::from_fn(|_| array::from_fn(|_| AtomicU64::new(0))))
    }
}

impl FirstByteCounts {
    pub(super) fn count(&self, status: StatusCode, waited: Duration) {
        let class = usize::from(status.as_u16() / 100).clamp(1, self.0.len()) - 1;
        self.0[class][LatencyHistogram::bucket(waited)].fetch_add(1, Ordering::Relaxed);
    }
}

impl Metrics {
    /// Returns the traffic since the last call, for the sites that had any.
    pub fn take_traffic(&self) -> BTreeMap<String, Traffic> {
        let take = |site: &Arc<SiteMetrics>| {
            let total = site.traffic();
            let mut reported = locked(&site.reported);
            let new = total.since(&reported);
            *reported = total;
            (!new.is_empty()).then(|| (site.name.clone(), new))
        };
        locked(&self.sites).values().filter_map(take).collect()
    }

    /// Counts a traffic report by result, such as `taken` if a control plane accepted it.
    pub fn count_summary(&self, result: &'static str) {
        self.cluster.summaries.with_label_values(&[result]).inc();
    }

    /// Sets the number of reports waiting to be sent to control planes.
    pub fn set_summaries_waiting(&self, waiting: usize) {
        self.cluster.summaries_waiting.set(as_i64(waiting));
    }
}

impl SiteMetrics {
    /// Checks whether [`Metrics::take_traffic`] has returned all of the site's traffic.
    pub fn is_reported(&self) -> bool {
        self.traffic().since(&locked(&self.reported)).is_empty()
    }

    /// Returns the number of requests that the cache has served.
    pub fn hits(&self) -> u64 {
        let outcomes = [
            RequestOutcome::Hit,
            RequestOutcome::Stale,
            RequestOutcome::Revalidated,
            RequestOutcome::Collapsed,
        ];
        outcomes
            .map(|outcome| self.requests[outcome as usize].get())
            .iter()
            .sum()
    }

    fn traffic(&self) -> Traffic {
        let requests = |outcome: RequestOutcome| self.requests[outcome as usize].get();
        let bytes = |source: Source| self.bytes[source as usize].get();
        let mut traffic = Traffic {
            requests: RequestOutcome::ALL.into_iter().map(requests).sum(),
            hits: self.hits(),
            broken: self.broken.load(Ordering::Relaxed),
            memory: bytes(Source::Memory),
            disk: bytes(Source::Disk),
            peer: bytes(Source::Peer),
            home: bytes(Source::Shield),
            origin: bytes(Source::Origin),
            origin_bytes: self.origin_bytes.get(),
            ..Traffic::default()
        };
        for (class, waits) in traffic.statuses.iter_mut().zip(&self.first_byte.0) {
            for (sum, count) in traffic.waits.0.iter_mut().zip(waits) {
                let count = count.load(Ordering::Relaxed);
                *class += count;
                *sum += count;
            }
        }
        traffic
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_matches_the_counters() {
        let metrics = Metrics::new();
        let site = metrics.site("a");
        for (outcome, status, ms) in [
            (RequestOutcome::Hit, 200, 0),
            (RequestOutcome::Stale, 304, 1),
            (RequestOutcome::Miss, 206, 40),
            (RequestOutcome::Error, 503, 5_000),
            (RequestOutcome::Aborted, 499, 7),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            site.request(outcome, status, Duration::from_millis(ms));
        }
        site.bytes(Source::Memory, 10);
        site.bytes(Source::Origin, 5);
        site.origin_bytes.inc_by(7);
        let all = metrics.take_traffic();
        let traffic = &all["a"];
        assert_eq!((traffic.requests, traffic.hits), (5, 2));
        assert_eq!(traffic.statuses, [0, 2, 1, 1, 1]);
        assert_eq!((traffic.bytes(), traffic.origin_bytes), (15, 7));
        assert_eq!(traffic.waits.total(), 5);
        assert_eq!(traffic.waits.0[LatencyHistogram::BUCKETS - 1], 1);
        assert!(traffic.since(traffic).is_empty());
        assert!(site.is_reported() && metrics.take_traffic().is_empty());
        site.bytes(Source::Disk, 3);
        assert!(!site.is_reported());
        assert_eq!(metrics.take_traffic()["a"].bytes(), 3);
    }
}
