//! Live statistics: the last minute's traffic by site and edge, per-minute totals for the last two hours, and the
//! edges' machine statistics. In memory only.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use membership::node::NodeId;
use wire::{Machine, SUMMARY_INTERVAL, Summary, Traffic};

use super::calendar::{DAY, HOUR, minute_of, ms_of};

/// Length of the sliding window of live traffic.
const WINDOW_MS: u64 = 60_000;
/// Length of one bucket of the window. Buckets expire one at a time.
const BUCKET_MS: u64 = SUMMARY_INTERVAL.as_millis() as u64;
/// Age beyond which a summary is a delayed report and not live traffic. Includes a margin for clock skew.
const LATE_MS: u64 = WINDOW_MS + 30_000;
/// Number of per-minute totals kept.
pub(super) const MINUTES_MAX: u32 = 2 * HOUR;
/// How long an edge's machine statistics are kept.
const MACHINES_KEPT_MS: u64 = 24 * 3_600_000;
/// Time allowed for the last summary of a minute to arrive.
const SETTLED_MS: u64 = 10_000;

/// The traffic of the last minute.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Pulse {
    /// The current time, in Unix milliseconds.
    pub at_ms: u64,
    /// The number of seconds covered: less than 60 until the edges have reported a full minute.
    pub seconds: f64,
    /// The total for all sites and edges.
    pub all: Traffic,
    /// Traffic by site. Requests for hosts that match no site are under the empty name.
    pub sites: BTreeMap<Arc<str>, Traffic>,
    /// Traffic by edge.
    pub nodes: BTreeMap<NodeId, Traffic>,
    /// The total for all sites and edges since midnight UTC.
    pub today: Traffic,
}

/// The bandwidth served to visitors during one minute, in bits per second, by source.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Minute {
    /// The start of the minute, in Unix milliseconds.
    pub at_ms: u64,
    pub memory: f64,
    pub disk: f64,
    pub peer: f64,
    /// Bandwidth served from shields.
    pub shield: f64,
    pub origin: f64,
}

impl Minute {
    fn of(at_ms: u64, traffic: &Traffic) -> Self {
        let bits_per_s = |bytes: u64| bytes as f64 * 8.0 / 60.0;
        Self {
            at_ms,
            memory: bits_per_s(traffic.memory),
            disk: bits_per_s(traffic.disk),
            peer: bits_per_s(traffic.peer),
            shield: bits_per_s(traffic.home),
            origin: bits_per_s(traffic.origin),
        }
    }
}

/// Totals of the most recent summaries.
#[derive(Debug, Default)]
pub(super) struct Recent {
    buckets: VecDeque<Bucket>,
    minutes: BTreeMap<u32, Traffic>,
    /// The first minute of today, and the traffic since then.
    today: (u32, Traffic),
    /// The latest statistics of each machine, and when they were sent.
    machines: BTreeMap<NodeId, (u64, Machine)>,
}

/// One bucket of the window: the traffic reported within [`BUCKET_MS`].
#[derive(Debug)]
struct Bucket {
    begin_ms: u64,
    sites: BTreeMap<Arc<str>, Traffic>,
    nodes: BTreeMap<NodeId, EdgeTraffic>,
}

/// The traffic that one edge reported within a bucket.
#[derive(Debug, Default)]
struct EdgeTraffic {
    /// The length of time that the reports cover.
    span_ms: u64,
    traffic: Traffic,
}

impl Recent {
    /// Adds the traffic of a minute or an hour to today's total, if it belongs to today.
    pub(super) fn add_to_today(&mut self, minute: u32, traffic: &Traffic, now: u32) {
        let midnight = now / DAY * DAY;
        if self.today.0 != midnight {
            self.today = (midnight, Traffic::default());
        }
        if minute >= midnight {
            self.today.1.add(traffic);
        }
    }

    /// Adds traffic to the total of a minute.
    pub(super) fn add_to_minute(&mut self, minute: u32, traffic: &Traffic) {
        self.minutes.entry(minute).or_default().add(traffic);
    }

    /// Adds a summary for `minute`. `sites` are the interned names of its sites, and `sum` is its total traffic.
    pub(super) fn add_summary(
        &mut self,
        summary: &Summary,
        minute: u32,
        sites: &[Arc<str>],
        sum: &Traffic,
        now_ms: u64,
    ) {
        let now = minute_of(now_ms);
        self.add_to_today(minute, sum, now);
        self.add_to_minute(minute, sum);
        self.minutes = self.minutes.split_off(&now.saturating_sub(MINUTES_MAX));
        let known = self.machines.get(&summary.node);
        if known.is_none_or(|(at_ms, _)| *at_ms <= summary.to_ms) {
            let state = (summary.to_ms, summary.machine.clone());
            self.machines.insert(summary.node.clone(), state);
        }
        let oldest_ms = now_ms.saturating_sub(MACHINES_KEPT_MS);
        self.machines.retain(|_, (at_ms, _)| *at_ms >= oldest_ms);
        if summary.to_ms + LATE_MS < now_ms {
            return;
        }
        let bucket = self.current_bucket(now_ms);
        let reported = bucket.nodes.entry(summary.node.clone()).or_default();
        reported.span_ms += summary.to_ms.saturating_sub(summary.from_ms);
        reported.traffic.add(sum);
        for (name, site) in sites.iter().zip(&summary.sites) {
            let before = bucket.sites.entry(name.clone()).or_default();
            before.add(&site.traffic);
        }
    }

    /// Returns the traffic by site that was reported since `from_ms`, within the window.
    pub(super) fn sites_since(&self, from_ms: u64) -> BTreeMap<Arc<str>, Traffic> {
        let mut sites = BTreeMap::<_, Traffic>::new();
        let buckets = self.buckets.iter().filter(|one| one.begin_ms >= from_ms);
        for (name, traffic) in buckets.flat_map(|bucket| &bucket.sites) {
            sites.entry(name.clone()).or_default().add(traffic);
        }
        sites
    }

    /// Returns the current bucket, and drops the buckets that have left the window.
    fn current_bucket(&mut self, now_ms: u64) -> &mut Bucket {
        let begin_ms = now_ms / BUCKET_MS * BUCKET_MS;
        self.buckets.retain(|bucket| is_in_window(bucket, now_ms));
        if self
            .buckets
            .back()
            .is_none_or(|bucket| bucket.begin_ms != begin_ms)
        {
            self.buckets.push_back(Bucket {
                begin_ms,
                sites: BTreeMap::new(),
                nodes: BTreeMap::new(),
            });
        }
        self.buckets
            .back_mut()
            .expect("the current bucket was just found or added")
    }

    /// Returns the traffic of the last minute.
    pub(super) fn pulse(&self, now_ms: u64) -> Pulse {
        let mut pulse = Pulse {
            at_ms: now_ms,
            ..Pulse::default()
        };
        let mut spans_ms: BTreeMap<&NodeId, u64> = BTreeMap::new();
        for bucket in self
            .buckets
            .iter()
            .filter(|bucket| is_in_window(bucket, now_ms))
        {
            for (name, traffic) in &bucket.sites {
                pulse.sites.entry(name.clone()).or_default().add(traffic);
            }
            for (node, reported) in &bucket.nodes {
                *spans_ms.entry(node).or_default() += reported.span_ms;
                let before = pulse.nodes.entry(node.clone()).or_default();
                before.add(&reported.traffic);
                pulse.all.add(&reported.traffic);
            }
        }
        let span_ms = spans_ms.into_values().max().unwrap_or(WINDOW_MS);
        pulse.seconds = span_ms.clamp(BUCKET_MS, WINDOW_MS) as f64 / 1000.0;
        if self.today.0 == minute_of(now_ms) / DAY * DAY {
            pulse.today.clone_from(&self.today.1);
        }
        pulse
    }

    /// Returns the last `count` complete minutes, oldest first.
    pub(super) fn minutes(&self, count: usize, now_ms: u64) -> Vec<Minute> {
        let end = minute_of(now_ms.saturating_sub(SETTLED_MS));
        let count = u32::try_from(count).unwrap_or(MINUTES_MAX);
        let count = count.min(MINUTES_MAX).min(end);
        let none = Traffic::default();
        let minute = |minute| {
            let traffic = self.minutes.get(&minute).unwrap_or(&none);
            Minute::of(ms_of(minute), traffic)
        };
        (end - count..end).map(minute).collect()
    }

    /// Returns the latest statistics of each machine.
    pub(super) fn machines(&self) -> BTreeMap<NodeId, Machine> {
        let machines = self.machines.iter();
        let machines = machines.map(|(node, (_, machine))| (node.clone(), machine.clone()));
        machines.collect()
    }
}

fn is_in_window(bucket: &Bucket, now_ms: u64) -> bool {
    // Use the absolute difference, so that buckets also expire if the clock is set back.
    now_ms.abs_diff(bucket.begin_ms) < WINDOW_MS
}

#[cfg(test)]
mod tests {
    use wire::SiteSummary;

    use super::*;

    const NOW: u64 = 1_800_000_000_000;
    const MINUTE_MS: u64 = 60_000;

    fn summary(node: &str, to_ms: u64, requests: u64) -> Summary {
        Summary {
            node: node.parse().unwrap(),
            run: 1,
            seq: 1,
            from_ms: to_ms - BUCKET_MS,
            to_ms,
            machine: Machine {
                in_flight: requests,
                ..Machine::default()
            },
            sites: vec![SiteSummary {
                site: "shop".into(),
                traffic: Traffic {
                    requests,
                    memory: 75 * requests,
                    ..Traffic::default()
                },
                ..SiteSummary::default()
            }],
            transfers: vec![],
        }
    }

    fn add_summary(recent: &mut Recent, summary: &Summary, now_ms: u64) {
        let sum = summary.sites[0].traffic.clone();
        let minute = minute_of(summary.from_ms);
        recent.add_summary(summary, minute, &["shop".into()], &sum, now_ms);
    }

    #[test]
    fn the_window_slides_with_time() {
        let mut recent = Recent::default();
        assert_eq!(recent.pulse(NOW).seconds, 60.0);
        for n in 1..=100 {
            let now_ms = NOW + n * BUCKET_MS;
            for node in ["a", "b"] {
                add_summary(&mut recent, &summary(node, now_ms, 10), now_ms + 900);
            }
            let pulse = recent.pulse(now_ms + 1_000);
            let parts = n.min(12);
            assert_eq!(pulse.all.requests, 20 * parts);
            assert_eq!(pulse.seconds, 5.0 * parts as f64);
            assert_eq!(pulse.sites["shop"].requests, 20 * parts);
            assert_eq!(pulse.nodes[&"a".parse().unwrap()].requests, 10 * parts);
            assert_eq!(pulse.today.requests, 20 * n);
        }
        assert!(recent.buckets.len() <= 12);
        let later = recent.pulse(NOW + 100 * BUCKET_MS + WINDOW_MS + 900);
        assert_eq!((later.all.requests, later.today.requests), (0, 2_000));
        let tomorrow = recent.pulse(NOW + ms_of(DAY));
        assert_eq!(tomorrow.today.requests, 0);
    }

    #[test]
    fn late_summaries_count_towards_their_minute_but_not_live_traffic() {
        let mut recent = Recent::default();
        add_summary(&mut recent, &summary("a", NOW - 300_000, 60), NOW);
        assert_eq!(recent.pulse(NOW).all.requests, 0);
        let minutes = recent.minutes(61, NOW);
        assert_eq!(minutes.len(), 61);
        assert_eq!(minutes[60].at_ms, NOW - 2 * MINUTE_MS);
        // 60 requests of 75 bytes in a minute.
        let busy: Vec<_> = minutes.iter().filter(|one| one.memory > 0.0).collect();
        assert_eq!(busy.len(), 1);
        assert_eq!((busy[0].at_ms, busy[0].memory), (NOW - 360_000, 600.0));
        assert_eq!(recent.minutes(usize::MAX, NOW).len(), 120);
        for n in 0..10_000 {
            let now_ms = NOW + n * MINUTE_MS;
            add_summary(&mut recent, &summary("a", now_ms, 1), now_ms);
        }
        assert!(recent.minutes.len() <= 121);
    }

    #[test]
    fn the_newest_machine_state_wins() {
        let mut recent = Recent::default();
        for (to_ms, requests) in [(NOW, 7), (NOW - 60_000, 3)] {
            add_summary(&mut recent, &summary("a", to_ms, requests), NOW);
        }
        let machines = recent.machines();
        assert_eq!(machines[&"a".parse().unwrap()].in_flight, 7);
    }
}
