//! Tests of the usage records across years, restarts and crashes, with a simulated clock.

use std::time::{SystemTime, UNIX_EPOCH};

use tempfile::TempDir;
use tokio::time::advance;
use wire::{Share, SiteSummary, UsageResponse};

use super::{calendar::date, *};

const SITES: [&str; 3] = ["shop", "media", ""];
const NODES: [&str; 2] = ["edge-1", "edge-2"];

/// A control plane's usage records, and the traffic that edges have reported to it.
struct Scenario {
    data_dir: Arc<DataDir>,
    clock: Clock,
    usage: Usage,
    /// Reported requests by month.
    reported: BTreeMap<Month, u64>,
    seq: u64,
    _dir: TempDir,
}

impl Scenario {
    /// Starts the scenario at the beginning of `month`.
    fn new(month: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = Arc::new(DataDir::open(dir.path()).unwrap());
        let begin = ms_of(month.parse::<Month>().unwrap().start());
        let clock = Clock::tokio(time(begin));
        Self {
            usage: opened(&data_dir, &clock),
            data_dir,
            clock,
            reported: BTreeMap::new(),
            seq: 0,
            _dir: dir,
        }
    }

    /// Simulates a crash and restart.
    fn crash(&mut self) {
        self.usage = opened(&self.data_dir, &self.clock);
    }

    /// Returns one summary per edge for the last few seconds, with `requests` requests for each site.
    fn summaries(&mut self, requests: u64) -> Vec<Summary> {
        let now_ms = self.clock.unix_ms();
        self.seq += 1;
        let month = Month::of(minute_of(now_ms));
        let all = requests * (SITES.len() * NODES.len()) as u64;
        *self.reported.entry(month).or_default() += all;
        let summary = |node| summary(node, self.seq, now_ms, requests);
        NODES.into_iter().map(summary).collect()
    }

    fn report(&mut self, requests: u64) {
        for summary in self.summaries(requests) {
            let taken = self.usage.add_summaries(&alone(summary));
            assert_eq!(taken.received, self.seq);
        }
    }

    fn query(&self, query: UsageQuery) -> UsageResponse {
        self.usage.build_report(query.rounded()).unwrap()
    }

    /// Checks each month's totals against the reported traffic.
    fn check(&self, months: impl IntoIterator<Item = Month>) {
        for month in months {
            let expected = self.reported.get(&month).copied().unwrap_or(0);
            let of_all = self.query(all_of(month));
            assert_eq!(of_all.total.requests, expected, "{month}");
            assert_eq!(of_all.total.bytes, 1_000 * expected, "{month}");
            let days = of_all.days.iter().map(|day| day.figures.requests);
            assert_eq!(days.sum::<u64>(), expected, "{month}");
            for parts in [&of_all.sites, &of_all.nodes] {
                let parts = parts.iter().map(|part| part.requests);
                assert_eq!(parts.sum::<u64>(), expected, "{month}");
            }
            let of_site = self.query(UsageQuery {
                site: Some("shop".into()),
                ..all_of(month)
            });
            assert_eq!(of_site.total.requests, expected / 3, "{month}");
            let edges = of_site.nodes.iter().map(|part| part.requests);
            assert_eq!(edges.sum::<u64>(), expected / 3, "{month}");
        }
    }
}

fn time(ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms)
}

fn opened(data_dir: &Arc<DataDir>, clock: &Clock) -> Usage {
    let me = "control".parse().unwrap();
    Usage::open(data_dir.clone(), me, clock.clone()).unwrap()
}

fn summary(node: &str, seq: u64, to_ms: u64, requests: u64) -> Summary {
    let site = |name: &str| SiteSummary {
        site: name.into(),
        traffic: Traffic {
            requests,
            hits: requests / 2,
            memory: 1_000 * requests,
            ..Traffic::default()
        },
        urls: vec![Share {
            name: format!("http://{name}/"),
            requests,
            bytes: 0,
        }],
        ..SiteSummary::default()
    };
    Summary {
        node: node.parse().unwrap(),
        run: 1,
        seq,
        from_ms: to_ms,
        to_ms,
        machine: Machine::default(),
        sites: SITES.map(site).into(),
        transfers: vec![],
    }
}

fn alone(summary: Summary) -> Summaries {
    Summaries {
        summaries: vec![summary],
        ..Summaries::default()
    }
}

fn all_of(month: Month) -> UsageQuery {
    UsageQuery {
        site: None,
        node: None,
        month: Some(month),
        from: month.start(),
        to: month.next().start(),
        by: Granularity::Day,
    }
}

fn months(from: &str, count: usize) -> Vec<Month> {
    let first: Month = from.parse().unwrap();
    let months = std::iter::successors(Some(first), |month| Some(month.next()));
    months.take(count).collect()
}

#[tokio::test(start_paused = true)]
async fn two_years_are_kept_exactly_and_in_bounded_space() {
    let mut scenario = Scenario::new("2026-01");
    // The interval between reports is not a whole number of days, so that their time of day varies.
    const STEP: Duration = Duration::from_secs(55 * 3_600 + 17 * 60);
    for step in 0..420 {
        scenario.report(step % 7);
        scenario.usage.write(step % 50 == 0).unwrap();
        if step % 90 == 0 {
            scenario.crash();
        }
        advance(STEP).await;
    }
    scenario.report(1);
    let now = minute_of(scenario.clock.unix_ms());
    assert_eq!(date(now), "2028-08-25");
    scenario.check(months("2026-10", 24));
    let first = scenario.query(all_of("2026-01".parse().unwrap()));
    assert_eq!(
        first.total.requests, 0,
        "the month is past the retention period"
    );
    let names = std::fs::read_dir(scenario.data_dir.subdirectory(DIR)).unwrap();
    let names: Vec<_> = names.map(|entry| entry.unwrap().file_name()).collect();
    assert!(names.len() <= 24 + 2 + 62 + 3, "{names:?}");
    let (bytes, rows) = scenario.usage.size();
    assert!(bytes < 500_000 && rows <= 5, "{bytes} bytes, {rows} rows");
}

#[tokio::test(start_paused = true)]
async fn a_brief_clock_jump_of_years_loses_no_usage() {
    let mut scenario = Scenario::new("2026-12");
    for _ in 0..3 {
        scenario.report(5);
        scenario.usage.write(false).unwrap();
        advance(Duration::from_secs(24 * 3_600)).await;
    }
    let now_ms = scenario.clock.unix_ms();
    scenario.clock = Clock::tokio(time(now_ms + 10 * 365 * 86_400_000));
    scenario.crash();
    scenario.usage.write(false).unwrap();
    scenario.clock = Clock::tokio(time(now_ms));
    scenario.crash();
    scenario.report(1);
    scenario.usage.write(false).unwrap();
    scenario.check(months("2026-12", 1));
}

#[tokio::test(start_paused = true)]
async fn each_summary_counts_once_through_a_crash() {
    let mut scenario = Scenario::new("2026-12");
    let month = "2026-12".parse().unwrap();
    for _ in 0..12 {
        scenario.report(10);
        advance(Duration::from_secs(5)).await;
    }
    scenario.usage.write(false).unwrap();
    let held = scenario.summaries(10);
    for summary in &held {
        let taken = scenario.usage.add_summaries(&alone(summary.clone()));
        assert_eq!((taken.received, taken.kept), (13, 12));
        // The response was lost, so the edge sends the summary again.
        assert_eq!(scenario.usage.add_summaries(&alone(summary.clone())), taken);
    }
    scenario.check([month]);
    scenario.crash();

    // The edge is unaware of the crash, and continues after the lost summary.
    advance(Duration::from_secs(5)).await;
    for (before, next) in held.into_iter().zip(scenario.summaries(10)) {
        let more = |after, summaries| Summaries {
            after,
            summaries,
            ..Summaries::default()
        };
        let refused = scenario.usage.add_summaries(&more(13, vec![next.clone()]));
        assert_eq!((refused.received, refused.kept), (12, 12));
        let taken = scenario.usage.add_summaries(&more(12, vec![before, next]));
        assert_eq!((taken.received, taken.kept), (14, 12));
    }
    scenario.check([month]);
    scenario.usage.write(true).unwrap();
    scenario.crash();
    scenario.check([month]);

    // Summaries addressed to another control plane behind the same URL are not counted.
    let other = Summaries {
        to: Some("other".parse().unwrap()),
        summaries: scenario.summaries(0),
        ..Summaries::default()
    };
    assert_eq!(scenario.usage.add_summaries(&other).received, 0);
}

#[tokio::test(start_paused = true)]
async fn late_summaries_count_towards_their_original_time() {
    let mut scenario = Scenario::new("2026-12");
    scenario.report(5);
    let held = scenario.summaries(7);
    for _ in 0..40 {
        advance(Duration::from_secs(24 * 3_600)).await;
        scenario.report(1);
        scenario.usage.write(false).unwrap();
    }
    for mut summary in held {
        summary.run = 2;
        scenario.usage.add_summaries(&alone(summary));
    }
    scenario.check(months("2026-12", 2));
    scenario.usage.write(false).unwrap();
    scenario.check(months("2026-12", 2));
}

#[tokio::test(start_paused = true)]
async fn recent_usage_is_available_by_hour_and_minute() {
    let mut scenario = Scenario::new("2026-12");
    let begin = minute_of(scenario.clock.unix_ms());
    for _ in 0..(3 * 24 * 2) {
        scenario.report(1);
        scenario.usage.write(false).unwrap();
        advance(Duration::from_secs(1_800)).await;
    }
    let now = minute_of(scenario.clock.unix_ms());
    let by = |by, from, to| UsageQuery {
        month: None,
        by,
        from,
        to,
        ..all_of(Month::of(begin))
    };
    let response = scenario.query(by(Granularity::Hour, begin, now));
    let hours: Vec<_> = response
        .hours
        .iter()
        .map(|hour| hour.figures.requests)
        .collect();
    assert_eq!(hours, [12; 3 * 24]);
    let response = scenario.query(by(Granularity::Minute, now - DAY, now));
    assert_eq!(response.minutes.len(), 48);
    assert!(
        response
            .minutes
            .iter()
            .all(|minute| minute.figures.requests == 6)
    );
    assert_eq!(response.total.requests, 6 * 48);
    let since = scenario
        .query(by(Granularity::Day, begin - 10 * DAY, now))
        .since;
    assert_eq!(since, Some(ms_of(begin)));
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_edge_is_reported_missing_but_a_stopped_one_is_not() {
    let mut scenario = Scenario::new("2026-12");
    let month: Month = "2026-12".parse().unwrap();
    for summary in scenario.summaries(1) {
        let is_end = summary.node.as_str() == "edge-2";
        scenario.usage.add_summaries(&Summaries {
            is_end,
            ..alone(summary)
        });
    }
    assert!(scenario.query(all_of(month)).missing.is_empty());
    advance(Duration::from_secs(300)).await;
    let missing = scenario.query(all_of(month)).missing;
    let missing: Vec<_> = missing.iter().map(|one| one.node.as_str()).collect();
    assert_eq!(missing, ["edge-1"]);
}

#[tokio::test(start_paused = true)]
async fn a_directory_that_vanishes_is_rewritten() {
    let mut scenario = Scenario::new("2026-12");
    let month = "2026-12".parse().unwrap();
    scenario.report(3);
    scenario.usage.write(false).unwrap();
    scenario.report(4);
    std::fs::remove_dir_all(scenario.data_dir.subdirectory("")).unwrap();
    let written = scenario.usage.flush(false).await;
    assert!(written.is_err(), "there is no directory");
    scenario.check([month]);
    let repeated = alone(summary("edge-1", 2, 0, 4));
    assert_eq!(
        scenario.usage.add_summaries(&repeated).kept,
        2,
        "the summary is acknowledged as saved"
    );
    assert_eq!(scenario.data_dir.recreate_if_missing(), Ok(true));
    scenario.usage.flush(false).await.unwrap();
    scenario.crash();
    scenario.check([month]);
}

#[tokio::test(start_paused = true)]
async fn top_lists_cover_minutes_or_days() {
    let mut scenario = Scenario::new("2026-12");
    for _ in 0..(3 * 24 * 6) {
        scenario.report(1);
        scenario.usage.write(false).unwrap();
        advance(Duration::from_secs(600)).await;
    }
    scenario.report(1);
    let urls = |site: Option<&str>, minutes| {
        let found = scenario
            .usage
            .build_top(site.map(str::to_owned), None, minutes);
        let urls = found.unwrap().urls.into_iter();
        urls.map(|url| (url.name, url.requests)).collect::<Vec<_>>()
    };
    assert_eq!(urls(Some("shop"), 30), [("http://shop/".to_owned(), 8)]);
    // The top list counts the requests of three full days, plus those of the current ten-minute bucket.
    let all = urls(Some("shop"), 5 * DAY);
    assert_eq!(all, [("http://shop/".to_owned(), 2 * (3 * 24 * 6 + 1))]);
    let names: Vec<_> = urls(None, 5 * DAY).into_iter().map(|url| url.0).collect();
    assert_eq!(names, ["http:///", "http://media/", "http://shop/"]);
    assert!(urls(Some("other"), 5 * DAY).is_empty());
}
