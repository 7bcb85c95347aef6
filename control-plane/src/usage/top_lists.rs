//! Top lists of URLs, referrers, countries and errors, by site and edge. Kept in memory for the last hour in ten-minute
//! buckets, and on disk by hour, day and month.

use std::{collections::BTreeMap, sync::Arc};

use wire::{SHARES_MAX, SiteSummary, top_k::TopNames};

use super::{
    calendar::HOUR,
    frame::{Subject, TopLists},
};

/// Length of a bucket, in minutes.
const BUCKET_MINUTES: u32 = 10;
/// Maximum time buckets stay in memory, even if disk writes fail.
const BUCKET_RETENTION: u32 = 2 * HOUR;
/// Number of names tracked per list.
const NAMES_MAX: usize = 3 * SHARES_MAX;

/// Top lists being accumulated, by time and by site or edge.
#[derive(Debug, Default)]
pub(super) struct TopListSums(BTreeMap<(u32, Subject), [TopNames; 4]>);

impl TopListSums {
    /// Merges `lists` into the lists for `key`.
    pub(super) fn add(&mut self, key: (u32, Subject), lists: TopLists) {
        let sums = self.0.entry(key);
        let sums = sums.or_insert_with(|| [(); 4].map(|()| TopNames::new(NAMES_MAX)));
        for (sum, list) in sums.iter_mut().zip(lists) {
            sum.extend(list);
        }
    }

    /// Returns the top entries of each list.
    pub(super) fn largest(&self) -> Vec<((u32, Subject), TopLists)> {
        let lists = |sums: &[TopNames; 4]| sums.each_ref().map(|sum| sum.largest(SHARES_MAX));
        let all = self.0.iter();
        all.map(|(key, sums)| (key.clone(), lists(sums))).collect()
    }
}

/// The top lists of the last hour.
#[derive(Debug)]
pub(super) struct RecentTopLists {
    /// The lists of the current bucket.
    current: TopListSums,
    /// The first minute of the current bucket.
    bucket: u32,
    finished: BTreeMap<(u32, Subject), TopLists>,
    /// All top lists before this minute are on disk.
    written: u32,
}

impl RecentTopLists {
    /// Starts at `now` with the lists loaded from disk.
    pub(super) fn new(
        now: u32,
        on_disk: impl IntoIterator<Item = ((u32, Subject), TopLists)>,
    ) -> Self {
        let bucket = now / BUCKET_MINUTES * BUCKET_MINUTES;
        let mut recent = TopListSums::default();
        for ((at, of), lists) in on_disk {
            if at + HOUR > bucket {
                // Give the top lists loaded from disk a time before the current bucket, so that they are not written
                // again.
                recent.add((at.min(bucket.saturating_sub(1)), of), lists);
            }
        }
        Self {
            current: TopListSums::default(),
            bucket,
            finished: recent.largest().into_iter().collect(),
            written: bucket,
        }
    }

    /// Adds an edge's lists for one site and `minute`, received at `now`. Lists that arrive after their hour was
    /// written count towards the current hour.
    pub(super) fn add(
        &mut self,
        site: &Arc<str>,
        node: &Arc<str>,
        summary: &SiteSummary,
        minute: u32,
        now: u32,
    ) {
        let bucket = now / BUCKET_MINUTES * BUCKET_MINUTES;
        if bucket != self.bucket {
            self.finish(bucket);
        }
        let lists = [
            &summary.urls,
            &summary.referrers,
            &summary.countries,
            &summary.errors,
        ];
        if lists.iter().all(|list| list.is_empty()) {
            return;
        }
        let at = (minute / BUCKET_MINUTES * BUCKET_MINUTES).clamp(self.written.min(bucket), bucket);
        for of in [Subject::Site(site.clone()), Subject::Node(node.clone())] {
            self.current.add((at, of), lists.map(Clone::clone));
        }
    }

    fn finish(&mut self, bucket: u32) {
        let running = std::mem::take(&mut self.current);
        self.finished.extend(running.largest());
        let is_needed =
            |at: u32| at + HOUR >= bucket || at >= self.written && at + BUCKET_RETENTION >= bucket;
        self.finished.retain(|(at, _), _| is_needed(*at));
        self.bucket = bucket;
    }

    /// Returns all buckets from minute `since` on.
    pub(super) fn since(&self, since: u32) -> Vec<((u32, Subject), TopLists)> {
        let finished = self.finished.iter();
        let finished = finished.map(|(key, lists)| (key.clone(), lists.clone()));
        let all = finished.chain(self.current.largest());
        all.filter(|((at, _), _)| *at >= since).collect()
    }

    /// Returns the minute before which everything is on disk.
    pub(super) fn written(&self) -> u32 {
        self.written
    }

    /// Returns the unwritten lists from before `end`, merged by hour.
    pub(super) fn unwritten(&self, end: u32) -> Vec<((u32, Subject), TopLists)> {
        let mut hours = TopListSums::default();
        for ((at, of), lists) in self.since(self.written) {
            if at < end {
                hours.add((at / HOUR * HOUR, of), lists);
            }
        }
        hours.largest()
    }

    /// Records that everything before `end` has been written.
    pub(super) fn set_written(&mut self, end: u32) {
        self.written = end;
    }
}

#[cfg(test)]
mod tests {
    use wire::Share;

    use super::*;

    fn summary(url: &str, requests: u64) -> SiteSummary {
        SiteSummary {
            urls: vec![Share {
                name: url.into(),
                requests,
                bytes: 0,
            }],
            ..SiteSummary::default()
        }
    }

    fn urls(lists: Vec<((u32, Subject), TopLists)>) -> Vec<(u32, String, u64)> {
        let of_sites = lists
            .into_iter()
            .filter(|((_, of), _)| matches!(of, Subject::Site(_)));
        let urls = of_sites.flat_map(|((at, _), [urls, ..])| {
            urls.into_iter()
                .map(move |url| (at, url.name, url.requests))
        });
        urls.collect()
    }

    #[test]
    fn each_request_is_counted_in_one_time_bucket_and_written_once() {
        let site: Arc<str> = "shop".into();
        let node: Arc<str> = "edge-1".into();
        let begin = 1_000 * HOUR;
        let mut tops = RecentTopLists::new(begin, []);
        let mut written = Vec::new();
        for now in begin..begin + 5 * HOUR {
            if now % HOUR == 0 {
                written.extend(urls(tops.unwritten(now)));
                tops.set_written(now);
            }
            tops.add(&site, &node, &summary("/a", 2), now, now);
            if now > begin + 2 * HOUR {
                let hour: u64 = urls(tops.since(now - HOUR)).iter().map(|url| url.2).sum();
                assert!((100..=122).contains(&hour), "{hour}");
            }
        }
        let hour = |n| (begin + n * HOUR, "/a".to_owned(), 120);
        assert_eq!(written, [hour(0), hour(1), hour(2), hour(3)]);
        assert!(tops.finished.len() <= 2 * 7);
    }

    #[test]
    fn the_last_hour_survives_a_restart_and_is_not_written_twice() {
        let site: Arc<str> = "shop".into();
        let node: Arc<str> = "edge-1".into();
        let now = 1_000 * HOUR + 5;
        let mut before = RecentTopLists::new(now, []);
        before.add(&site, &node, &summary("/a", 2), now, now);
        let left = before.unwritten(u32::MAX);
        let mut tops = RecentTopLists::new(now, left);
        tops.add(&site, &node, &summary("/b", 1), now, now);
        let names = |lists| urls(lists).into_iter().map(|url| url.1).collect::<Vec<_>>();
        assert_eq!(names(tops.since(now - HOUR)), ["/a", "/b"]);
        assert_eq!(names(tops.unwritten(u32::MAX)), ["/b"]);
    }
}
