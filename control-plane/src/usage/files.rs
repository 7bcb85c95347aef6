//! The usage files: past traffic, in one file for each day on which it was reported.
//!
//! | file | content |
//! | --- | --- |
//! | `2026-12-18.minutes` | per-minute rows, appended as they are reported, with hourly totals after each hour |
//! | `2026-12-17.hours` | a day whose per-minute rows are older than a day: hourly and daily totals |
//! | `2026-11.days` | a whole month whose hourly totals are older than a month: daily totals |
//!
//! A coarser file is written completely before it gets its name, and only then replaces its source files. So a crash
//! loses at most the frame being written, and nothing is counted twice. Traffic that an edge reports late is in the
//! file of the day on which it arrived.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use runtime::{
    label,
    process::{
        directory::{if_exists, remove_unfinished},
        replace::{Readers, UNFINISHED, replace},
    },
};
use tracing::warn;
use wire::Traffic;

use super::{
    calendar::{DAY, HOUR, Month, date, parse_date},
    frame::{Content, Kind, Pairs, ProgressMap, Rows, Subject, TopLists, add_all, encode, read},
    top_lists,
};

/// Retention of per-minute data, in minutes.
pub(super) const MINUTES_KEPT: u32 = DAY;
/// Minimum retention of hourly data, in minutes.
pub(super) const HOURS_KEPT: u32 = 31 * DAY;
/// Minimum retention of daily data, in minutes.
pub(super) const DAYS_KEPT: u32 = 731 * DAY;
/// Minimum number of months kept regardless of age, so that a clock briefly years ahead does not delete the records.
const MONTHS_KEPT: usize = 24;
const HAS_CURRENT_FILE: &str = "the current file is created before any write";

label! {
    /// The resolution of a file's finest rows. Its label is the file's extension.
    #[derive(PartialOrd, Ord)]
    enum Resolution {
        Minutes = "minutes",
        Hours = "hours",
        Days = "days",
    }
}

/// An open usage file. Clones share the handle, and can still read the file after it has been replaced.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    /// The first minute of the file's day or month.
    start: u32,
    resolution: Resolution,
    file: Arc<File>,
    /// The offset of the end of the last complete frame.
    length: u64,
    /// The write time and end offset of each frame of hourly totals. Minutes after the last one are not totalled yet.
    sums: Vec<(u32, u64)>,
}

impl Segment {
    fn open(path: &Path, begin: u32, resolution: Resolution) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Ok(Self {
            start: begin,
            resolution,
            length: file.metadata()?.len(),
            sums: Vec::new(),
            file: Arc::new(file),
        })
    }

    /// Returns the first minute of the file's day or month.
    pub(super) fn start(&self) -> u32 {
        self.start
    }

    /// Returns the file's size.
    pub(super) fn bytes(&self) -> u64 {
        self.length
    }

    /// Returns the offset just after the last hourly totals.
    fn summed(&self) -> u64 {
        self.sums.last().map_or(0, |(_, position)| *position)
    }

    fn name(&self) -> String {
        name(self.start, self.resolution)
    }

    /// Returns the end of the file's day or month.
    fn end(&self) -> u32 {
        match self.resolution {
            Resolution::Days => Month::of(self.start).next().start(),
            _ => self.start + DAY,
        }
    }

    /// Checks whether the file may hold traffic from `minute` or later. Edge clocks may be up to a day ahead.
    pub(super) fn reaches(&self, minute: u32) -> bool {
        self.end() + DAY > minute
    }

    /// Calls `each` for the file's rows from minute `from` on, and possibly earlier ones. Rows span `step` minutes, or
    /// the file's finest resolution if that is coarser. Blocks.
    pub(super) fn rows(
        &self,
        from: u32,
        step: u32,
        mut each: impl FnMut((u32, Subject), Traffic),
    ) -> io::Result<()> {
        let mut emit = |_: u64, _: Kind, content: Content| {
            content
                .rows
                .into_iter()
                .for_each(|(key, traffic)| each(key, traffic));
        };
        let (kind, begin) = match self.resolution {
            Resolution::Minutes if step < HOUR => {
                let before = self.sums.iter().rfind(|(written, _)| *written < from);
                (Kind::Minutes, before.map_or(0, |(_, position)| *position))
            }
            Resolution::Minutes => {
                read(&self.file, (0, self.summed()), &[Kind::Hours], &mut emit)?;
                (Kind::Minutes, self.summed())
            }
            Resolution::Hours if step < DAY => (Kind::Hours, 0),
            Resolution::Hours | Resolution::Days => (Kind::Days, 0),
        };
        read(&self.file, (begin, self.length), &[kind], emit).map(drop)
    }

    /// Returns the traffic totals per site and edge of a usage file that is no longer appended to. Blocks.
    pub(super) fn pairs(&self) -> io::Result<Pairs> {
        let mut pairs = None;
        let all = (0, self.length);
        // After a crash the file may have two frames with these totals; the last one wins.
        let take = |_: u64, _: Kind, content: Content| pairs = content.pairs;
        read(&self.file, all, &[Kind::Pairs], take)?;
        Ok(pairs.unwrap_or_default())
    }

    /// Calls `each` for the file's top lists. Blocks.
    pub(super) fn tops(&self, mut each: impl FnMut((u32, Subject), TopLists)) -> io::Result<()> {
        let emit = |_: u64, _: Kind, content: Content| {
            content
                .tops
                .into_iter()
                .for_each(|(key, lists)| each(key, lists));
        };
        read(&self.file, (0, self.length), &[Kind::Tops], emit).map(drop)
    }
}

/// The state recovered from the file that the previous process was writing.
#[derive(Debug, Default)]
pub(super) struct RecoveredState {
    pub marks: ProgressMap,
    /// The traffic totals per site and edge in the recovered usage file.
    pub pairs: Pairs,
}

impl RecoveredState {
    /// Scans a file's hourly totals and the frames after the last of them. Truncates a torn final frame.
    fn read(segment: &mut Segment) -> io::Result<Self> {
        let mut recovered = Self::default();
        let all = (0, segment.length);
        read(&segment.file, all, &[Kind::Hours], |end, kind, content| {
            segment.sums.push((content.written, end));
            recovered.apply(kind, content);
        })?;
        let kinds = [Kind::Minutes, Kind::Pairs, Kind::Tops];
        let rest = (segment.summed(), segment.length);
        let end = read(&segment.file, rest, &kinds, |_, kind, content| {
            recovered.apply(kind, content);
        })?;
        if end < segment.length {
            let lost_bytes = segment.length - end;
            warn!(
                lost_bytes,
                "last usage record was truncated; edges will resend it"
            );
            segment.file.set_len(end)?;
            segment.length = end;
        }
        Ok(recovered)
    }

    /// Takes the reporting progress and site-edge totals of a frame, replacing those of earlier frames.
    fn apply(&mut self, kind: Kind, content: Content) {
        if matches!(kind, Kind::Minutes | Kind::Hours) {
            self.marks = content.marks;
        }
        if let Some(pairs) = content.pairs {
            self.pairs = pairs;
        }
    }
}

/// All usage files. The last one is the current file, to which new data is appended.
#[derive(Debug)]
pub(super) struct Files {
    dir: PathBuf,
    segments: Vec<Segment>,
}

impl Files {
    /// Opens the files in `dir` and cleans up after a crash. Creates no files. Blocks.
    pub(super) fn open(dir: PathBuf) -> io::Result<(Self, RecoveredState)> {
        remove_unfinished(&dir, UNFINISHED)?;
        let mut segments = Vec::new();
        for entry in if_exists(fs::read_dir(&dir))?.into_iter().flatten() {
            let path = entry?.path();
            if let Some((begin, resolution)) = parse_name(&path) {
                segments.push(Segment::open(&path, begin, resolution)?);
            }
        }
        let mut files = Self { dir, segments };
        files.drop_replaced()?;
        let mut recovered = RecoveredState::default();
        let written = files.segments.iter_mut();
        for segment in written.filter(|one| one.resolution == Resolution::Minutes) {
            recovered = RecoveredState::read(segment)?;
        }
        Ok((files, recovered))
    }

    /// Starts a file if there is no current one. Blocks.
    pub(super) fn ensure_current(&mut self, now: u32) -> io::Result<()> {
        let last = self.segments.last();
        if last.is_none_or(|last| last.resolution != Resolution::Minutes) {
            fs::create_dir_all(&self.dir)?;
            self.start_day(now, &ProgressMap::new())?;
        }
        Ok(())
    }

    /// Removes files that were replaced by a coarser one but survived because of a crash.
    fn drop_replaced(&mut self) -> io::Result<()> {
        self.segments.sort_by_key(|one| (one.start, one.resolution));
        let replaces = |new: &Segment, old: &Segment| {
            new.resolution > old.resolution && (new.start..new.end()).contains(&old.start)
        };
        let all = self.segments.clone();
        let (old, current): (Vec<_>, Vec<_>) =
            (all.iter().cloned()).partition(|one| all.iter().any(|other| replaces(other, one)));
        self.segments = current;
        old.iter().try_for_each(|one| self.remove(one))
    }

    /// Returns all files, for reading.
    pub(super) fn segments(&self) -> Vec<Segment> {
        self.segments.clone()
    }

    /// Returns the first minute of the current file's day.
    pub(super) fn day(&self) -> u32 {
        self.segments.last().map_or(0, |last| last.start)
    }

    /// Appends frames to the current file, which is left unchanged on an error. Blocks until they are on disk.
    pub(super) fn append(&mut self, frames: &[u8]) -> io::Result<()> {
        self.restore_missing()?;
        let last = self.segments.last_mut().expect(HAS_CURRENT_FILE);
        let written = last.file.write_all_at(frames, last.length);
        if let Err(error) = written.and_then(|()| last.file.sync_data()) {
            // Truncate the partial write, or its tail could remain in the file behind a later, shorter append.
            last.file.set_len(last.length)?;
            return Err(error);
        }
        last.length += frames.len() as u64;
        Ok(())
    }

    /// Appends hourly totals for the minutes not totalled yet, with the reporting progress and site-edge totals of
    /// `newest`. Blocks.
    pub(super) fn append_hourly_totals(&mut self, newest: &Content) -> io::Result<()> {
        let last = self.segments.last().expect(HAS_CURRENT_FILE);
        let mut hours = Rows::new();
        let behind = (last.summed(), last.length);
        read(&last.file, behind, &[Kind::Minutes], |_, _, content| {
            let rows = content.rows.into_iter();
            add_all(
                &mut hours,
                rows.map(|(key, traffic)| (rounded(key, HOUR), traffic)),
            );
        })?;
        let content = Content {
            written: newest.written,
            marks: newest.marks.clone(),
            rows: hours.into_iter().collect(),
            pairs: newest.pairs.clone(),
            tops: Vec::new(),
        };
        self.append(&encode(Kind::Hours, &content))?;
        if let Some(last) = self.segments.last_mut() {
            last.sums.push((newest.written, last.length));
        }
        Ok(())
    }

    /// Starts the file for the day of `now`. Blocks.
    pub(super) fn start_day(&mut self, now: u32, marks: &ProgressMap) -> io::Result<()> {
        let begin = now / DAY * DAY;
        let first = Content {
            written: now,
            marks: marks.clone(),
            ..Content::default()
        };
        let segment = self.create(begin, Resolution::Minutes, &encode(Kind::Minutes, &first))?;
        self.segments.push(segment);
        Ok(())
    }

    /// Writes a file atomically. Blocks until it is on disk.
    fn create(&self, begin: u32, resolution: Resolution, bytes: &[u8]) -> io::Result<Segment> {
        let path = self.dir.join(name(begin, resolution));
        replace(&path, Readers::Umask, bytes)?;
        Segment::open(&path, begin, resolution)
    }

    fn remove(&self, segment: &Segment) -> io::Result<()> {
        if_exists(fs::remove_file(self.dir.join(segment.name()))).map(drop)
    }

    /// Restores all files from their open handles if their directory has disappeared.
    fn restore_missing(&mut self) -> io::Result<()> {
        let is_gone = |one: &Segment| !self.dir.join(one.name()).exists();
        if !self.segments.last().is_some_and(is_gone) {
            return Ok(());
        }
        fs::create_dir_all(&self.dir)?;
        for position in 0..self.segments.len() {
            let old = &self.segments[position];
            let mut bytes = vec![0; usize::try_from(old.length).map_err(io::Error::other)?];
            old.file.read_exact_at(&mut bytes, 0)?;
            let new = self.create(old.start, old.resolution, &bytes)?;
            let sums = old.sums.clone();
            self.segments[position] = Segment { sums, ..new };
        }
        warn!("usage files disappeared from the disk; rewrote them");
        Ok(())
    }

    /// Performs one retention step: downsamples one day's file or one month's files if they are old enough, or deletes
    /// an expired file. Returns false if there was nothing to do. Blocks.
    pub(super) fn apply_retention(&mut self, now: u32) -> io::Result<bool> {
        let Some((_, complete)) = self.segments.split_last() else {
            return Ok(false);
        };
        let is_over = |old: &&Segment| {
            let later = self.segments.iter().filter(|one| one.start > old.start);
            let later: BTreeSet<_> = later.map(|one| Month::of(one.start)).collect();
            old.end() + DAYS_KEPT <= now && later.len() >= MONTHS_KEPT
        };
        if let Some(old) = complete.iter().find(is_over) {
            self.remove(old)?;
            let begin = old.start;
            self.segments.retain(|one| one.start != begin);
            return Ok(true);
        }
        let has_old_minutes = |one: &&Segment| {
            one.resolution == Resolution::Minutes && one.end() + MINUTES_KEPT <= now
        };
        if let Some(day) = complete.iter().find(has_old_minutes).cloned() {
            self.replace(day.start, Resolution::Hours, &[day])?;
            return Ok(true);
        }
        let has_old_hours = |one: &&Segment| {
            let month = Month::of(one.start);
            one.resolution == Resolution::Hours && month.next().start() + HOURS_KEPT <= now
        };
        let Some(first) = complete.iter().find(has_old_hours) else {
            return Ok(false);
        };
        let month = Month::of(first.start);
        let days = complete.iter().filter(|one| Month::of(one.start) == month);
        let days: Vec<_> = days.cloned().collect();
        self.replace(month.start(), Resolution::Days, &days)?;
        Ok(true)
    }

    fn replace(&mut self, begin: u32, resolution: Resolution, old: &[Segment]) -> io::Result<()> {
        let new = self.create(begin, resolution, &summed(resolution, old)?)?;
        let is_old = |one: &Segment| old.iter().any(|old| Arc::ptr_eq(&old.file, &one.file));
        self.segments.retain(|one| !is_old(one));
        let position = self.segments.partition_point(|one| one.start < begin);
        self.segments.insert(position, new);
        old.iter().try_for_each(|one| self.remove(one))
    }
}

/// Returns the frames of a coarser file that replaces the `old` files.
fn summed(resolution: Resolution, old: &[Segment]) -> io::Result<Vec<u8>> {
    let mut hours = Rows::new();
    let mut days = Rows::new();
    let mut pairs = Pairs::new();
    let mut lists = top_lists::TopListSums::default();
    for one in old {
        let finest = if resolution == Resolution::Hours {
            HOUR
        } else {
            DAY
        };
        one.rows(0, finest, |key, traffic| {
            let day = rounded(key.clone(), DAY);
            days.entry(day).or_default().add(&traffic);
            if resolution == Resolution::Hours {
                let hour = rounded(key, HOUR);
                hours.entry(hour).or_default().add(&traffic);
            }
        })?;
        for (key, sums) in one.pairs()? {
            pairs.entry(key).or_default().add(sums);
        }
        let step = |minute| match resolution {
            Resolution::Days => Month::of(minute).start(),
            _ => minute / DAY * DAY,
        };
        one.tops(|(at, of), found| lists.add((step(at), of), found))?;
    }
    let rows = |rows: Rows| Content {
        rows: rows.into_iter().collect(),
        ..Content::default()
    };
    let pairs = Content {
        pairs: Some(pairs),
        ..Content::default()
    };
    let tops = Content {
        tops: lists.largest(),
        ..Content::default()
    };
    let mut frames = Vec::new();
    if resolution == Resolution::Hours {
        frames.extend(encode(Kind::Hours, &rows(hours)));
    }
    frames.extend(encode(Kind::Days, &rows(days)));
    frames.extend(encode(Kind::Pairs, &pairs));
    frames.extend(encode(Kind::Tops, &tops));
    Ok(frames)
}

/// Rounds a key's time down to a multiple of `step`.
fn rounded((at, of): (u32, Subject), step: u32) -> (u32, Subject) {
    (at / step * step, of)
}

/// Returns the name of a file; [`parse_name`] is the inverse.
fn name(begin: u32, resolution: Resolution) -> String {
    let period = match resolution {
        Resolution::Days => Month::of(begin).to_string(),
        _ => date(begin),
    };
    format!("{period}.{resolution}")
}

/// Parses a file name into its start time and resolution. Returns `None` if it is not a usage file.
fn parse_name(path: &Path) -> Option<(u32, Resolution)> {
    let extension = path.extension()?.to_str()?;
    let period = path.file_stem()?.to_str()?;
    let resolution = Resolution::ALL
        .into_iter()
        .find(|resolution| resolution.label() == extension)?;
    let begin = match resolution {
        Resolution::Days => period.parse::<Month>().ok()?.start(),
        _ => parse_date(period)?,
    };
    Some((begin, resolution))
}
