//! The queue of summaries for control planes. No I/O.
//!
//! Each summary is kept until every control plane has it on disk. While one is down, summaries that no control plane
//! needs separately are merged: by minute at first, later by hour, day or month. A summary that may have been delivered
//! is never changed, so that the control plane can tell it from new ones.

use std::collections::{BTreeMap, VecDeque};

use membership::node::NodeId;
use runtime::clock::{day_start_ms, utc};
use serde::{Deserialize, Serialize};
use wire::{SHARES_MAX, Share, SiteSummary, Summaries, SummariesAck, Summary, top_k::TopNames};

/// Maximum number of site rows per request: 2 MB.
const ROWS_SENT_MAX: usize = 5_000;
/// Number of queued per-site rows (10 MB) above which summaries are merged over longer periods.
const ROWS_MAX: usize = 20_000;
/// Number of queued summaries above which they are merged over longer periods.
const SUMMARIES_MAX: usize = 500;

/// The summaries of one process of this node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Outbox {
    /// When the process started, in Unix milliseconds.
    pub run: u64,
    /// Whether the process has ended, so that no more summaries follow.
    pub has_ended: bool,
    /// Whether the outbox comes from another process. A control plane may have received more than was recorded, so
    /// nothing is merged.
    #[serde(skip, default = "yes")]
    is_inherited: bool,
    /// The number of the last summary.
    last: u64,
    waiting: VecDeque<Summary>,
    planes: BTreeMap<NodeId, Cursor>,
}

/// The numbers of the last summaries that were sent to a control plane, that it received, and that it has on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Cursor {
    sent: u64,
    received: u64,
    kept: u64,
}

impl Outbox {
    /// Creates the outbox of the process that started at `run`.
    pub(super) fn new(run: u64) -> Self {
        Self {
            run,
            has_ended: false,
            is_inherited: false,
            last: 0,
            waiting: VecDeque::new(),
            planes: BTreeMap::new(),
        }
    }

    /// Numbers a summary and queues it.
    pub(super) fn push(&mut self, summary: Summary) {
        self.last += 1;
        self.waiting.push_back(Summary {
            run: self.run,
            seq: self.last,
            ..summary
        });
        self.merge();
    }

    /// Checks whether no summary is queued.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns how many summaries at least one control plane has not confirmed.
    pub(super) fn unconfirmed(&self) -> usize {
        let received = self.planes.values().map(|cursor| cursor.received).min();
        let received = received.unwrap_or(0);
        self.waiting.iter().filter(|one| one.seq > received).count()
    }

    /// Returns the next summaries to send to a control plane.
    pub(super) fn next(&mut self, plane: &NodeId) -> Option<Summaries> {
        let cursor = self.planes.entry(plane.clone()).or_default();
        let begin = self
            .waiting
            .partition_point(|one| one.seq <= cursor.received);
        let mut rows = 0;
        let fits = |one: &&Summary| {
            rows += 1 + one.sites.len();
            if cursor.sent > cursor.received {
                // Resend exactly the same batch, because it may have arrived.
                one.seq <= cursor.sent
            } else {
                rows <= ROWS_SENT_MAX || rows == 1 + one.sites.len()
            }
        };
        let summaries: Vec<_> = self
            .waiting
            .range(begin..)
            .take_while(fits)
            .cloned()
            .collect();
        let last = summaries.last()?.seq;
        cursor.sent = cursor.sent.max(last);
        let before = begin.checked_sub(1);
        Some(Summaries {
            to: Some(plane.clone()),
            after: before.map_or(0, |before| self.waiting[before].seq),
            is_end: self.has_ended && last == self.last,
            summaries,
        })
    }

    /// Processes a control plane's acknowledgement.
    pub(super) fn acknowledge(&mut self, ack: &SummariesAck) {
        let cursor = self.planes.entry(ack.node.clone()).or_default();
        cursor.received = ack.received;
        cursor.kept = ack.kept;
        let retained = self.planes.values().map(|cursor| cursor.kept).min();
        while self
            .waiting
            .front()
            .is_some_and(|one| Some(one.seq) <= retained)
        {
            self.waiting.pop_front();
        }
        self.merge();
    }

    /// Resends the summaries not confirmed to be on disk, to learn whether they are by now.
    pub(super) fn resend_unsaved(&mut self) {
        for cursor in self.planes.values_mut() {
            cursor.received = cursor.kept;
        }
    }

    /// Stops keeping summaries for this control plane.
    pub(super) fn forget(&mut self, plane: &NodeId) {
        self.planes.remove(plane);
    }

    /// Merges the summaries of each minute, and those of longer periods if there are too many.
    fn merge(&mut self) {
        if self.is_inherited {
            return;
        }
        self.merge_by(minute, |_| false);
        for period in [hour, day, month] {
            self.merge_by(period, |waiting| {
                let rows: usize = waiting.iter().map(|one| one.sites.len()).sum();
                rows <= ROWS_MAX && waiting.len() <= SUMMARIES_MAX
            });
        }
    }

    fn merge_by(
        &mut self,
        period: impl Fn(u64) -> u64,
        is_enough: impl Fn(&VecDeque<Summary>) -> bool,
    ) {
        let mut at = 0;
        while at + 1 < self.waiting.len() && !is_enough(&self.waiting) {
            let [one, next] = [&self.waiting[at], &self.waiting[at + 1]];
            let may_merge = |cursor: &Cursor| cursor.kept >= next.seq || cursor.sent < one.seq;
            let are_close = period(one.from_ms) == period(next.from_ms);
            if are_close && self.planes.values().all(may_merge) {
                if let Some(next) = self.waiting.remove(at + 1) {
                    add(&mut self.waiting[at], next);
                }
            } else {
                at += 1;
            }
        }
    }
}

fn yes() -> bool {
    true
}

fn minute(ms: u64) -> u64 {
    ms / 60_000
}

fn hour(ms: u64) -> u64 {
    ms / 3_600_000
}

fn day(ms: u64) -> u64 {
    ms / 86_400_000
}

fn month(ms: u64) -> u64 {
    day_start_ms(utc(ms).date().first_of_month())
}

/// Merges `next` into `one`.
fn add(one: &mut Summary, next: Summary) {
    one.seq = next.seq;
    one.to_ms = next.to_ms;
    // Machine usage and the transfer sample describe the current state, so the newer values win.
    one.machine = next.machine;
    one.transfers = next.transfers;
    let mut sites: BTreeMap<String, SiteSummary> = BTreeMap::new();
    for site in one.sites.drain(..).chain(next.sites) {
        if let Some(sum) = sites.get_mut(&site.site) {
            sum.traffic.add(&site.traffic);
            add_shares(&mut sum.countries, site.countries);
            add_shares(&mut sum.urls, site.urls);
            add_shares(&mut sum.referrers, site.referrers);
            add_shares(&mut sum.errors, site.errors);
        } else {
            sites.insert(site.site.clone(), site);
        }
    }
    one.sites = sites.into_values().collect();
}

fn add_shares(shares: &mut Vec<Share>, more: Vec<Share>) {
    if more.is_empty() {
        return;
    }
    let mut sum = TopNames::new(2 * SHARES_MAX);
    sum.extend(std::mem::take(shares));
    sum.extend(more);
    *shares = sum.largest(SHARES_MAX);
}

#[cfg(test)]
mod tests {
    use wire::{Machine, Traffic};

    use super::*;

    const NOW: u64 = 1_797_584_700_000;

    fn summary(at_ms: u64, requests: u64, sites: usize) -> Summary {
        let site = |n| SiteSummary {
            site: format!("site-{n}"),
            traffic: Traffic {
                requests,
                ..Traffic::default()
            },
            // Top lists are slow to merge, so leave them out for many sites.
            urls: if sites < 10 {
                vec![Share {
                    name: "/a".into(),
                    requests,
                    bytes: 0,
                }]
            } else {
                Vec::new()
            },
            ..SiteSummary::default()
        };
        Summary {
            node: "edge-1".parse().unwrap(),
            run: 0,
            seq: 0,
            from_ms: at_ms,
            to_ms: at_ms + 5_000,
            machine: Machine::default(),
            sites: (0..sites).map(site).collect(),
            transfers: Vec::new(),
        }
    }

    /// A fake control plane that persists its summaries once a minute, and counts them as the real one does.
    #[derive(Default)]
    struct Plane {
        seq: u64,
        kept: (u64, u64),
        requests: u64,
    }

    impl Plane {
        fn take(&mut self, name: &str, sent: &Summaries) -> SummariesAck {
            if sent.after <= self.seq {
                for summary in &sent.summaries {
                    if summary.seq > self.seq {
                        let sites = summary.sites.iter().map(|site| site.traffic.requests);
                        (self.seq, self.requests) =
                            (summary.seq, self.requests + sites.sum::<u64>());
                    }
                }
            }
            SummariesAck {
                node: name.parse().unwrap(),
                received: self.seq,
                kept: self.kept.0,
            }
        }

        fn save(&mut self) {
            self.kept = (self.seq, self.requests);
        }

        fn crash(&mut self) {
            (self.seq, self.requests) = self.kept;
        }
    }

    #[test]
    fn two_control_planes_reach_the_same_totals_despite_outages() {
        let mut outbox = Outbox::new(7);
        let mut planes = [("a", Plane::default()), ("b", Plane::default())];
        let mut sum = 0;
        for n in 0..10_000_u64 {
            outbox.push(summary(NOW + n * 5_000, n % 10, 3));
            sum += 3 * (n % 10);
            for (name, plane) in &mut planes {
                // Now and then each control plane is down for an hour, loses its response, or crashes.
                let is_second = *name == "b";
                let is_away = (n / 720) % 3 == 1 + u64::from(is_second);
                if !is_away && let Some(sent) = outbox.next(&name.parse().unwrap()) {
                    let ack = plane.take(name, &sent);
                    if n % 17 != 3 {
                        outbox.acknowledge(&ack);
                    }
                }
                if n % 12 == 0 {
                    plane.save();
                }
                if n % 500 == 100 {
                    plane.crash();
                }
            }
            assert!(outbox.waiting.len() < 130, "{n}: {}", outbox.waiting.len());
        }
        outbox.has_ended = true;
        for (name, plane) in &mut planes {
            while let Some(sent) = outbox.next(&name.parse().unwrap()) {
                assert_eq!(sent.summaries[0].run, 7);
                outbox.acknowledge(&plane.take(name, &sent));
            }
            plane.save();
            assert_eq!(plane.requests, sum, "{name}");
        }
        outbox.resend_unsaved();
        for (name, plane) in &mut planes {
            if let Some(sent) = outbox.next(&name.parse().unwrap()) {
                assert!(sent.is_end);
                outbox.acknowledge(&plane.take(name, &sent));
            }
        }
        assert!(outbox.is_empty());
    }

    #[test]
    fn undelivered_summaries_are_merged_only_within_a_month() {
        let mut outbox = Outbox::new(1);
        let mut by_month: BTreeMap<u64, u64> = BTreeMap::new();
        // One summary every six hours, for about three months.
        for n in 0..400_u64 {
            let at_ms = NOW + n * 6 * 3_600_000;
            outbox.push(summary(at_ms, 1, 500));
            *by_month.entry(month(at_ms)).or_default() += 500;
            let rows: usize = outbox.waiting.iter().map(|one| one.sites.len()).sum();
            assert!(rows <= ROWS_MAX + 500, "{rows}");
        }
        let mut found: BTreeMap<u64, u64> = BTreeMap::new();
        let plane = "late".parse().unwrap();
        while let Some(sent) = outbox.next(&plane) {
            for summary in &sent.summaries {
                let requests = summary.sites.iter().map(|site| site.traffic.requests);
                *found.entry(month(summary.from_ms)).or_default() += requests.sum::<u64>();
                assert_eq!(month(summary.from_ms), month(summary.to_ms - 5_000));
            }
            let received = sent.summaries.last().unwrap().seq;
            outbox.acknowledge(&SummariesAck {
                node: plane.clone(),
                received,
                kept: received,
            });
        }
        assert_eq!(found, by_month);
    }

    #[test]
    fn next_process_sends_leftovers_with_their_sequence_numbers() {
        let mut outbox = Outbox::new(1);
        for n in 0..3 {
            outbox.push(summary(NOW + n * 5_000, 1, 1));
        }
        // The summaries were merged.
        assert_eq!((outbox.waiting.len(), outbox.last), (1, 3));
        let plane = "a".parse().unwrap();
        outbox.next(&plane);
        for n in 3..5 {
            outbox.push(summary(NOW + n * 5_000, 1, 1));
        }
        outbox.has_ended = true;
        let written = serde_json::to_vec(&outbox).unwrap();
        let mut next: Outbox = serde_json::from_slice(&written).unwrap();
        let sent = next.next(&plane).unwrap();
        assert_eq!(
            (sent.after, sent.summaries[0].seq, sent.is_end),
            (0, 3, false)
        );
        next.acknowledge(&SummariesAck {
            node: plane.clone(),
            received: 3,
            kept: 3,
        });
        let sent = next.next(&plane).unwrap();
        assert_eq!(
            (sent.after, sent.summaries[0].seq, sent.is_end),
            (0, 5, true)
        );
    }

    #[test]
    fn a_forgotten_control_plane_does_not_block_the_outbox() {
        let mut outbox = Outbox::new(1);
        let [a, b] = ["a", "b"].map(|name| name.parse::<NodeId>().unwrap());
        outbox.push(summary(NOW, 1, 1));
        assert!(outbox.next(&a).is_some() && outbox.next(&b).is_some());
        let ack = SummariesAck {
            node: a,
            received: 1,
            kept: 1,
        };
        outbox.acknowledge(&ack);
        assert_eq!((outbox.is_empty(), outbox.unconfirmed()), (false, 1));
        outbox.forget(&b);
        outbox.acknowledge(&ack);
        assert!(outbox.is_empty());
    }
}
