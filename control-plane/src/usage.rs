//! Usage records: traffic by site and edge. The last minute is kept in memory; the disk holds per-minute data for a
//! day, hourly data for a month, and daily data for two years. Each control plane has its own copy, because edges
//! report to all of them.
//!
//! An edge numbers its summaries. The control plane writes each edge's last sequence number together with the traffic,
//! and the edge resends whatever is not on disk yet. So nothing is lost or counted twice if either side restarts or
//! crashes.

pub(crate) mod calendar;
mod files;
mod frame;
mod recent;
mod report;
mod top_lists;

use std::{
    collections::{BTreeMap, HashSet},
    io, mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use membership::node::NodeId;
use runtime::{clock::Clock, conditions::Condition, sync::locked, task::spawn_blocking};
use tokio::{sync::Semaphore, time::sleep};
use tracing::{info, warn};
use wire::{Machine, Summaries, SummariesAck, Summary, Traffic};

use self::{
    calendar::{DAY, HOUR, Month, minute_of, ms_of},
    files::{DAYS_KEPT, Files, Segment},
    frame::{
        Content, Kind, Pairs, ProgressMap, ReportProgress, Rows, Subject, Sums, add_all, encode,
    },
    recent::{MINUTES_MAX, Recent},
    top_lists::RecentTopLists,
};
pub(crate) use self::{
    recent::{Minute, Pulse},
    report::{Granularity, UsageQuery, part_of, site_name},
};
use crate::store::data_dir::DataDir;

/// The subdirectory of the data directory that holds the records.
const DIR: &str = "usage";
/// The file that holds the start time of the records.
const SINCE_FILE: &str = "usage-since.json";
/// Delay between the end of a minute and writing it, to allow for summaries in flight.
const WRITE_DELAY: Duration = Duration::from_secs(4);
/// Maximum number of site-edge pairs whose traffic totals are written every minute. With more pairs, they are written
/// hourly.
const PAIRS_EACH_MINUTE_MAX: usize = 2_000;
/// Maximum number of rows buffered while disk writes fail. Beyond that, minutes are merged into hours, then days.
const UNWRITTEN_MAX: usize = 50_000;
/// Maximum number of processes per edge (one per restart) whose reporting progress is remembered.
const RUNS_MAX: usize = 64;
/// How long an edge process that no longer reports is remembered.
const PROGRESS_RETENTION_MS: u64 = 62 * 24 * 3_600_000;
/// Maximum number of reports that read files concurrently.
const READERS_MAX: usize = 2;

/// The cluster's usage records. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Usage(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    me: NodeId,
    clock: Clock,
    dir: Arc<DataDir>,
    /// The start time of the records, in Unix milliseconds.
    since_ms: u64,
    /// Held while files are written. Always lock it before `state`.
    files: Mutex<FileWriter>,
    state: Mutex<State>,
    readers: Arc<Semaphore>,
}

#[derive(Debug)]
struct FileWriter {
    files: Files,
    /// The hour in which hourly totals were last written.
    hour: u32,
}

#[derive(Debug)]
struct State {
    /// Interned site and edge names.
    names: HashSet<Arc<str>>,
    /// Per-minute rows received since the last write.
    pending: Rows,
    /// Rows that are being written, or whose write failed.
    unwritten: Arc<Rows>,
    /// Traffic totals for each pair of site and edge, since the start of the current usage file.
    pairs: Pairs,
    /// Traffic totals per site and edge that still have to be written to the previous day's usage file.
    closed_pairs: Arc<Pairs>,
    marks: ProgressMap,
    /// For each edge process, the sequence number up to which it need not resend summaries.
    acknowledged: BTreeMap<(NodeId, u64), u64>,
    recent: Recent,
    tops: RecentTopLists,
    segments: Vec<Segment>,
}

impl Usage {
    /// Opens the records in the data directory. Blocks.
    pub(crate) fn open(dir: Arc<DataDir>, me: NodeId, clock: Clock) -> io::Result<Self> {
        let now_ms = clock.unix_ms();
        let now = minute_of(now_ms);
        let (files, recovered) = Files::open(dir.subdirectory(DIR))?;
        let segments = files.segments();
        let begun = dir.read(SINCE_FILE)?;
        let begun = begun.and_then(|begun| serde_json::from_slice(&begun).ok());
        let since_ms = begun.unwrap_or_else(|| {
            let first = segments
                .first()
                .map_or(now_ms, |first| ms_of(first.start()));
            if let Err(error) = dir.write(SINCE_FILE, first.to_string().as_bytes()) {
                warn!(%error, "cannot save the start time of the usage records");
            }
            first
        });
        let mut recent = Recent::default();
        let mut tops = Vec::new();
        for segment in segments.iter().filter(|one| one.reaches(now)) {
            segment.rows(0, HOUR, |(at, of), traffic| {
                if matches!(of, Subject::Node(_)) {
                    recent.add_to_today(at, &traffic, now);
                }
            })?;
            let recent_from = now.saturating_sub(MINUTES_MAX);
            segment.rows(recent_from, 1, |(minute, of), traffic| {
                if matches!(of, Subject::Node(_)) && minute >= recent_from {
                    recent.add_to_minute(minute, &traffic);
                }
            })?;
            segment.tops(|key, lists| tops.push((key, lists)))?;
        }
        let kept = recovered
            .marks
            .iter()
            .map(|(run, mark)| (run.clone(), mark.seq));
        let state = State {
            names: HashSet::new(),
            pending: Rows::new(),
            unwritten: Arc::default(),
            pairs: recovered.pairs,
            closed_pairs: Arc::default(),
            acknowledged: kept.collect(),
            marks: recovered.marks,
            recent,
            tops: RecentTopLists::new(now, tops),
            segments,
        };
        Ok(Self(Arc::new(Inner {
            me,
            clock,
            dir,
            since_ms,
            files: Mutex::new(FileWriter {
                files,
                hour: now / HOUR,
            }),
            state: Mutex::new(state),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
        })))
    }

    /// Adds an edge's summaries, skipping those already counted. Blocks for a few milliseconds if there are many.
    pub(crate) fn add_summaries(&self, summaries: &Summaries) -> SummariesAck {
        let nothing = SummariesAck {
            node: self.0.me.clone(),
            received: 0,
            kept: 0,
        };
        let Some(first) = summaries.summaries.first() else {
            return nothing;
        };
        if summaries.to.as_ref().is_some_and(|to| *to != self.0.me) {
            return nothing;
        }
        let run = (first.node.clone(), first.run);
        let is_of_run = |one: &&Summary| (&one.node, one.run) == (&run.0, run.1);
        let is_gapless = summaries.after <= locked(&self.0.state).mark(&run).seq;
        let now_ms = self.0.clock.unix_ms();
        for summary in summaries.summaries.iter().filter(is_of_run) {
            // Take the lock once per summary, so that it is held only briefly: live statistics are read under the same
            // lock.
            let mut state = locked(&self.0.state);
            if is_gapless && summary.seq > state.mark(&run).seq {
                state.count(summary, now_ms);
            }
        }
        let mut state = locked(&self.0.state);
        let received = state.mark(&run).seq;
        let has_all = summaries.summaries.iter().all(|one| one.seq <= received);
        if let Some(mark) = state.marks.get_mut(&run) {
            mark.has_ended |= summaries.is_end && has_all;
        }
        let kept = state.acknowledged.get(&run).copied().unwrap_or(0);
        SummariesAck {
            received,
            kept,
            ..nothing
        }
    }

    /// Writes each minute after it ends. Runs until the future is dropped; [`Usage::shutdown`] writes the rest.
    pub(crate) async fn run(self) {
        let mut is_logged = false;
        loop {
            let into_minute = Duration::from_millis(self.0.clock.unix_ms() % ms_of(1));
            sleep(Duration::from_millis(ms_of(1)) - into_minute + WRITE_DELAY).await;
            let written = self.flush(false).await;
            Condition::Write.set("usage records", written.as_ref().err());
            match written {
                Ok(()) if is_logged => {
                    info!("usage records are being written to disk again");
                    is_logged = false;
                }
                Err(error) if !is_logged => {
                    warn!(%error, "cannot write usage records; keeping them in memory");
                    is_logged = true;
                }
                Ok(()) | Err(_) => {}
            }
        }
    }

    /// Writes all remaining data at shutdown.
    pub(crate) async fn shutdown(&self) {
        if let Err(error) = self.flush(true).await {
            warn!(%error, "cannot write the remaining usage records at shutdown");
        }
    }

    async fn flush(&self, is_end: bool) -> io::Result<()> {
        let usage = self.clone();
        let writing = spawn_blocking(move || {
            let written = usage.write(is_end);
            if written.is_err() {
                // Keep the data in memory, because edges cannot buffer all summaries until the disk recovers.
                locked(&usage.0.state).keep_in_memory();
            }
            written
        });
        writing.await.map_err(io::Error::other)?
    }

    fn write(&self, is_end: bool) -> io::Result<()> {
        self.0.dir.check()?;
        let mut writing = locked(&self.0.files);
        let FileWriter { files, hour } = &mut *writing;
        let now = minute_of(self.0.clock.unix_ms());
        files.ensure_current(now)?;
        // If the clock is set back, do not start a usage file for an earlier day.
        let is_new_day = now / DAY * DAY > files.day();
        let is_new_hour = is_new_day || now / HOUR != *hour;
        let publish = |files: &Files, change: &dyn Fn(&mut State)| {
            let mut state = locked(&self.0.state);
            state.segments = files.segments();
            change(&mut state);
        };

        let content = locked(&self.0.state).begin_writing(now, is_new_day, is_new_hour || is_end);
        files.append(&encode(Kind::Minutes, &content))?;
        publish(files, &|state| state.end_writing(&content.marks));

        if is_new_hour || is_end {
            let end = if is_end { u32::MAX } else { now / HOUR * HOUR };
            let tops = Content {
                tops: locked(&self.0.state).tops.unwritten(end),
                ..Content::default()
            };
            files.append(&encode(Kind::Tops, &tops))?;
            // Mark the top lists as written immediately, so that they are not written twice if a later step fails.
            publish(files, &|state| state.tops.set_written(end));
            files.append_hourly_totals(&content)?;
            *hour = now / HOUR;
            publish(files, &|_| {});
        }
        if is_new_day {
            let pairs = locked(&self.0.state).closed_pairs.clone();
            let pairs = Content {
                pairs: Some(Pairs::clone(&pairs)),
                ..Content::default()
            };
            files.append(&encode(Kind::Pairs, &pairs))?;
            files.start_day(now, &content.marks)?;
            publish(files, &|state| state.closed_pairs = Arc::default());
        }
        while files.apply_retention(now)? {
            publish(files, &|_| {});
        }
        Ok(())
    }

    /// Returns the traffic of the last minute, by site and edge.
    pub(crate) fn pulse(&self) -> Pulse {
        locked(&self.0.state).recent.pulse(self.0.clock.unix_ms())
    }

    /// Returns the traffic by site since `from_ms`, at most a minute ago.
    pub(crate) fn sites_since(&self, from_ms: u64) -> BTreeMap<Arc<str>, Traffic> {
        locked(&self.0.state).recent.sites_since(from_ms)
    }

    /// Returns the last `count` complete minutes, oldest first, covering at most two hours.
    pub(crate) fn minutes(&self, count: usize) -> Vec<Minute> {
        let state = locked(&self.0.state);
        state.recent.minutes(count, self.0.clock.unix_ms())
    }

    /// Returns the machine statistics that each edge last reported.
    pub(crate) fn machines(&self) -> BTreeMap<NodeId, Machine> {
        locked(&self.0.state).recent.machines()
    }

    /// Returns when each edge last reported, in Unix milliseconds.
    pub(crate) fn last_reports(&self) -> BTreeMap<NodeId, u64> {
        let mut last_reports: BTreeMap<_, u64> = BTreeMap::new();
        for ((node, _), mark) in &locked(&self.0.state).marks {
            let last = last_reports.entry(node.clone()).or_default();
            *last = mark.heard_ms.max(*last);
        }
        last_reports
    }

    /// Returns the bytes on disk and the number of unwritten rows.
    pub(crate) fn size(&self) -> (u64, usize) {
        let state = locked(&self.0.state);
        let bytes = state.segments.iter().map(Segment::bytes).sum();
        (bytes, state.pending.len() + state.unwritten.len())
    }
}

impl State {
    fn mark(&self, run: &(NodeId, u64)) -> ReportProgress {
        self.marks.get(run).copied().unwrap_or_default()
    }

    /// Interns a name.
    fn intern(&mut self, name: &str) -> Arc<str> {
        if let Some(known) = self.names.get(name) {
            return known.clone();
        }
        let new: Arc<str> = name.into();
        self.names.insert(new.clone());
        new
    }

    /// Adds a summary to the totals.
    fn count(&mut self, summary: &Summary, now_ms: u64) {
        let now = minute_of(now_ms);
        let minute = minute_of(booking_time(summary.from_ms, now_ms));
        let month = Month::of(minute).start();
        let node = self.intern(summary.node.as_str());
        let mut sum = Traffic::default();
        let mut names = Vec::with_capacity(summary.sites.len());
        for site in &summary.sites {
            let name = self.intern(&site.site);
            let row = self.pending.entry((minute, Subject::Site(name.clone())));
            row.or_default().add(&site.traffic);
            let pair = self.pairs.entry((month, name.clone(), node.clone()));
            pair.or_default().add(Sums::from(&site.traffic));
            self.tops.add(&name, &node, site, minute, now);
            sum.add(&site.traffic);
            names.push(name);
        }
        if !sum.is_empty() {
            let row = self.pending.entry((minute, Subject::Node(node)));
            row.or_default().add(&sum);
        }
        self.recent
            .add_summary(summary, minute, &names, &sum, now_ms);
        let mark = ReportProgress {
            seq: summary.seq,
            until_ms: booking_time(summary.to_ms, now_ms),
            heard_ms: now_ms,
            has_ended: false,
        };
        let run = (summary.node.clone(), summary.run);
        if self.marks.insert(run, mark).is_none() {
            self.forget_runs(&summary.node);
        }
    }

    /// Forgets the least recently seen processes of an edge that has restarted many times.
    fn forget_runs(&mut self, node: &NodeId) {
        let runs = self
            .marks
            .range((node.clone(), 0)..=(node.clone(), u64::MAX));
        let runs = runs.map(|(run, mark)| (mark.heard_ms, run.clone()));
        let mut runs: Vec<_> = runs.collect();
        runs.sort();
        for (_, run) in &runs[..runs.len().saturating_sub(RUNS_MAX)] {
            self.marks.remove(run);
            self.acknowledged.remove(run);
        }
    }

    /// Returns the data to write now. On a new day, also starts collecting site-edge totals for the next file.
    fn begin_writing(&mut self, now: u32, is_new_day: bool, is_due: bool) -> Content {
        let pending = mem::take(&mut self.pending);
        let unwritten = Arc::make_mut(&mut self.unwritten);
        add_all(unwritten, pending);
        let rows = unwritten.iter();
        let rows = rows.map(|(key, traffic)| (key.clone(), traffic.clone()));
        let rows = rows.collect();
        if is_new_day {
            // Merge in the totals of earlier days, which are still in memory if writing them failed.
            let before = mem::replace(&mut self.closed_pairs, Arc::new(mem::take(&mut self.pairs)));
            let closed = Arc::make_mut(&mut self.closed_pairs);
            for (key, sums) in before.iter() {
                closed.entry(key.clone()).or_default().add(*sums);
            }
            self.names.clear();
        }
        let pairs = if is_new_day {
            &*self.closed_pairs
        } else {
            &self.pairs
        };
        let are_due = is_due || pairs.len() <= PAIRS_EACH_MINUTE_MAX;
        Content {
            written: now,
            marks: self.marks.clone(),
            rows,
            pairs: are_due.then(|| pairs.clone()),
            tops: Vec::new(),
        }
    }

    /// Records that the rows and the edges' reporting progress (`marks`) are on disk.
    fn end_writing(&mut self, marks: &ProgressMap) {
        self.unwritten = Arc::default();
        for (run, mark) in marks {
            self.acknowledged.insert(run.clone(), mark.seq);
        }
        let newest_ms = marks.values().map(|mark| mark.heard_ms).max();
        let oldest_ms = newest_ms.unwrap_or(0).saturating_sub(PROGRESS_RETENTION_MS);
        self.marks.retain(|_, mark| mark.heard_ms >= oldest_ms);
        self.acknowledged
            .retain(|run, _| self.marks.contains_key(run));
    }

    /// Keeps the data that could not be written in memory, and acknowledges it so that edges stop resending it.
    fn keep_in_memory(&mut self) {
        for (run, mark) in &self.marks {
            self.acknowledged.insert(run.clone(), mark.seq);
        }
        for step in [HOUR, DAY] {
            if self.unwritten.len() > UNWRITTEN_MAX {
                let rows = mem::take(Arc::make_mut(&mut self.unwritten)).into_iter();
                let rounded = rows.map(|((at, of), traffic)| ((at / step * step, of), traffic));
                add_all(Arc::make_mut(&mut self.unwritten), rounded);
            }
        }
    }
}

/// Returns the time under which a summary is recorded: `ms` if plausible, otherwise now. An edge may start with its
/// clock unset.
fn booking_time(ms: u64, now_ms: u64) -> u64 {
    if (now_ms.saturating_sub(ms_of(DAYS_KEPT))..=now_ms).contains(&ms) {
        ms
    } else {
        now_ms
    }
}

#[cfg(test)]
mod tests;
