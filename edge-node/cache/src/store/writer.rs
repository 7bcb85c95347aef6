//! The writer: one thread that appends records, [reclaims](reclaim) space, limits evicted segments that
//! [linger](lingering), maintains the [directory](repair), and updates the index.

mod lingering;
mod reclaim;
mod repair;

use std::{
    collections::VecDeque,
    fs, io, mem,
    sync::{
        Arc,
        atomic::Ordering::Relaxed,
        mpsc::{Receiver, RecvTimeoutError},
    },
    thread::{self, Thread},
    time::Duration,
};

use bytes::Bytes;
use object::key::Key;
use runtime::{conditions::Condition, log_limit::LogLimit, process::directory::LockedDir};
use tokio::{
    sync::{OwnedSemaphorePermit, oneshot},
    time::Instant,
};
use tracing::error;

use self::lingering::LingeringSegments;
use super::{
    directory::segments_dir,
    disk_budget::DiskBudget,
    index::Index,
    index_writer::IndexWriter,
    recovery::SealedSegment,
    segment::{Entry, Kind, OPEN_FILES_MAX, Segment, encode_record, record_len},
    shared::{AppendError, OnEvicted, PieceRef, StoreState},
    table::{Location, Span},
};

/// Size of a segment, unless the budget is small or very large.
const SEGMENT_BYTES: u64 = 64 << 20;
/// Smallest segment: twice the largest record.
const SEGMENT_BYTES_MIN: u64 = 4 << 20;
/// Largest segment: offsets are 32 bits wide.
const SEGMENT_BYTES_MAX: u64 = 1 << 31;
/// A small budget is cut into this many segments, so that reclaiming one is a small loss.
const SEGMENTS_MIN: u64 = 16;
/// A large budget is cut into this many segments, unless they would be too large: each eviction walks the whole table.
const SEGMENTS_MAX: u64 = 512;
/// Number of segment files beyond those that fill the budget, after which the oldest are evicted, full or not. Every
/// startup creates a segment, however little the previous process wrote.
const SPARE_SEGMENTS: u64 = 128;

/// Batch size of one write: large enough that system call overhead is negligible.
const WRITE_BATCH_BYTES: usize = 4 << 20;
/// How long a batch collects records while no append is awaited. Waking this thread for each object would cost a miss
/// more than the write itself. A crash of this process loses at most the objects queued in this interval.
const BATCH_WINDOW: Duration = Duration::from_millis(10);
/// How long the index may lag behind the segments. After a crash, startup reads that much from the segments.
const INDEX_INTERVAL: Duration = Duration::from_millis(500);
/// Sync interval of the active segment. Syncing a full segment at once takes a CPU tens of milliseconds, during which
/// requests wait if there is no other CPU.
const SYNC_INTERVAL: Duration = Duration::from_millis(100);
/// A slow disk is synced less often: the pause between two syncs is this many times as long as a sync takes.
const SYNC_PAUSE_FACTOR: u32 = 20;
/// How often a failing disk is reported.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A queued write, with the permit for its space in the write queue, which is held until it is written.
pub(super) struct Job {
    pub(super) work: Work,
    pub(super) permit: OwnedSemaphorePermit,
}

pub(super) type Reply<T> = oneshot::Sender<Result<T, AppendError>>;

pub(super) enum Work {
    /// Appends a record with this `meta` and body, then runs the given follow-up action. The writer sets the entry's
    /// length.
    Append(Entry, Bytes, Bytes, AfterWrite),
    Close(Reply<()>),
    /// Stalls the writer until the sender is dropped.
    #[cfg(test)]
    Stall(Receiver<()>),
}

/// A record in the write buffer, and the action to take once it is on disk.
struct PendingRecord {
    offset: u32,
    entry: Entry,
    then: AfterWrite,
}

pub(super) enum AfterWrite {
    Piece(Reply<PieceRef>),
    Object(Reply<()>),
    /// An object of [`super::Store::append_in_background`]: the caller does not wait.
    Background(Key),
    Removed(Reply<()>),
    /// The record is a copy of the one at this location, whose segment is being evicted.
    Moved(Location),
}

pub(super) struct Writer {
    shared: Arc<StoreState>,
    on_evicted: OnEvicted,
    budget: DiskBudget,
    table_bytes_max: u64,
    /// When to next raise a limit that was inferred from a failed write.
    grow_due: Instant,
    /// Limits the warnings that `cache.disk` does not fit.
    warnings: LogLimit,
    segment_bytes: u32,
    /// The OS limit on file size, as far as failed writes have revealed it.
    file_bytes_max: u32,
    index: IndexWriter,
    next_segment: u32,
    /// The reason why the data directory is missing, if it is.
    absent: Option<String>,
    /// Full segments, oldest first.
    sealed: VecDeque<SealedSegment>,
    lingering: LingeringSegments,
    active: Option<ActiveSegment>,
    buffer: Vec<u8>,
    pending: Vec<PendingRecord>,
    sync_due: Instant,
    index_due: Instant,
    error_logged_at: Option<Instant>,
    /// How many more bytes of popular objects may be copied from evicted segments into the active one.
    reinsert_bytes: u64,
    /// The bytes that were copied, less half a segment for each that appends have started.
    copy_debt: u64,
    /// The segment whose large objects are being copied, and their remaining records, last first.
    evacuation: Option<(Arc<Segment>, Vec<Span>)>,
    /// Whether the disk budget has been used up, so that the age of the oldest segment shows how fast objects are
    /// evicted.
    full: bool,
    /// The index of the full segment whose file was last checked for existence.
    checked_index: usize,
    /// Keeps other processes out of the directory for as long as this one writes.
    _release: LockGuard,
}

/// A guard that unlocks the directory when it is dropped.
struct LockGuard(Arc<LockedDir>);

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.0.release();
    }
}

/// The segment that is being written, and its current length.
struct ActiveSegment {
    segment: Arc<Segment>,
    end: u32,
    created: Instant,
}

impl Writer {
    /// Creates a writer that continues after the `sealed` segments, and keeps everything within the limits of `config`.
    pub(super) fn new(
        shared: Arc<StoreState>,
        on_evicted: OnEvicted,
        config: &super::StoreConfig,
        sealed: Vec<SealedSegment>,
        next_segment: u32,
        index: Option<Index>,
    ) -> Self {
        let now = Instant::now();
        Self {
            _release: LockGuard(Arc::clone(&shared.directory_lock)),
            index: IndexWriter::new(Arc::clone(&shared), index),
            shared,
            on_evicted,
            budget: DiskBudget::new(config.disk_bytes_max),
            table_bytes_max: config.table_bytes_max,
            grow_due: now,
            warnings: LogLimit::default(),
            segment_bytes: segment_size(config.disk_bytes_max),
            file_bytes_max: u32::MAX,
            next_segment,
            absent: None,
            sealed: sealed.into(),
            lingering: LingeringSegments::default(),
            active: None,
            buffer: Vec::new(),
            pending: Vec::new(),
            sync_due: now,
            index_due: now,
            error_logged_at: None,
            reinsert_bytes: 0,
            copy_debt: 0,
            evacuation: None,
            full: false,
            checked_index: 0,
        }
    }

    /// Processes `queue` on a dedicated thread, until the store is closed or every handle is dropped. The store unparks
    /// this thread after it has queued awaited work, because the thread may be collecting a batch.
    ///
    /// # Errors
    ///
    /// The thread could not be spawned.
    pub(super) fn start(self, queue: Receiver<Job>) -> io::Result<Thread> {
        let name = thread::Builder::new().name("store-writer".into());
        let writer = name.spawn(move || self.run(&queue))?;
        Ok(writer.thread().clone())
    }

    fn run(mut self, queue: &Receiver<Job>) {
        self.free_space();
        loop {
            let wait = if self.evacuation.is_some() {
                Duration::ZERO
            } else {
                self.index_due.saturating_duration_since(Instant::now())
            };
            match queue.recv_timeout(wait) {
                Ok(job) => {
                    let mut permits = Vec::new();
                    let mut gathers = true;
                    let mut next = Some(job);
                    while let Some(Job { work, permit }) = next {
                        self.shared.progress.step();
                        permits.push(permit);
                        match work {
                            Work::Append(entry, meta, body, then) => {
                                gathers &= matches!(then, AfterWrite::Background(_));
                                self.append(entry, &meta, &body, then);
                            }
                            Work::Close(reply) => {
                                self.close();
                                drop(self);
                                let _ = reply.send(Ok(()));
                                return;
                            }
                            #[cfg(test)]
                            Work::Stall(until) => {
                                let _ = until.recv();
                            }
                        }
                        if self.buffer.len() >= WRITE_BATCH_BYTES {
                            break;
                        }
                        next = queue.try_recv().ok().or_else(|| {
                            if !mem::take(&mut gathers) {
                                return None;
                            }
                            thread::park_timeout(BATCH_WINDOW);
                            queue.try_recv().ok()
                        });
                    }
                    self.write_out();
                    self.index.write_full_values();
                    self.sync_some();
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return self.close(),
            }
            if Instant::now() >= self.index_due {
                self.index_due = Instant::now() + INDEX_INTERVAL;
                if self.ensure_directory().is_ok() {
                    self.index.write_all(true);
                    self.drop_lost_segments();
                    self.check_recovery();
                }
                self.free_space();
                self.lingering.limit(self.budget.limit());
                self.update_admission();
            } else if self.index.measure_if_due() || self.evacuation.is_some() {
                self.free_space();
            }
        }
    }

    fn close(&mut self) {
        self.write_out();
        self.seal();
        self.index.close();
    }

    /// Reports that a record was not written. The caller may have stopped waiting.
    fn failed(&self, then: AfterWrite, error: AppendError) {
        match then {
            AfterWrite::Piece(reply) => drop(reply.send(Err(error))),
            AfterWrite::Object(reply) | AfterWrite::Removed(reply) => drop(reply.send(Err(error))),
            AfterWrite::Background(key) => {
                self.shared
                    .counters
                    .lost_background_writes
                    .fetch_add(1, Relaxed);
                (self.on_evicted)(&[key]);
            }
            AfterWrite::Moved(_) => {}
        }
    }

    fn append(&mut self, mut entry: Entry, meta: &[u8], body: &[u8], then: AfterWrite) {
        entry.len = u32::try_from(record_len(meta.len(), body.len()))
            .expect("RECORD_BYTES_MAX is far below 4 GiB");
        if let Err(error) = self.make_active(entry.len) {
            self.report_error(&error);
            return self.failed(then, AppendError::from(&error));
        }
        // Pieces enter the table only once they are written, and this object's may still be in the buffer.
        if entry.kind == Kind::Object && entry.index > 0 {
            self.write_out();
            if !self.shared.table.is_complete(entry.object, entry.index) {
                return self.failed(then, AppendError::Torn);
            }
        }
        let Some(active) = &self.active else {
            return self.failed(then, AppendError::Closed);
        };
        let offset = active.end + u32_len(&self.buffer);
        encode_record(&entry, meta, body, &mut self.buffer);
        self.pending.push(PendingRecord {
            offset,
            entry,
            then,
        });
    }

    /// Writes the buffer and reports the result for each record.
    fn write_out(&mut self) {
        let pending = mem::take(&mut self.pending);
        let Some(active) = self.active.as_ref().filter(|_| !pending.is_empty()) else {
            return;
        };
        let segment = Arc::clone(&active.segment);
        let end = active.end;
        let mut buffer = mem::take(&mut self.buffer);
        let written = self.with_eviction(|| segment.write(end, &buffer));
        self.shared.progress.step();
        let written = written.map_err(Arc::new);
        let len = u32_len(&buffer);
        buffer.clear();
        self.buffer = buffer;
        match &written {
            Ok(()) => {
                let at = Location {
                    segment: segment.id,
                    offset: end,
                };
                self.index.continue_at(at);
                if let Some(active) = &mut self.active {
                    active.end = end + len;
                }
                let counters = &self.shared.counters;
                counters.segment_bytes.fetch_add(u64::from(len), Relaxed);
                counters.appended_bytes.fetch_add(u64::from(len), Relaxed);
            }
            Err(error) => {
                if error.kind() == io::ErrorKind::FileTooLarge {
                    // The write hit the OS file size limit, so keep later segments below the size reached.
                    self.file_bytes_max = end.max(segment_size(0));
                    self.segment_bytes = self.segment_bytes.min(self.file_bytes_max);
                }
                self.report_error(error);
            }
        }
        for record in pending {
            match &written {
                Ok(()) => self.written(&segment, record),
                Err(error) => self.failed(record.then, AppendError::from(error)),
            }
        }
    }

    fn written(&mut self, segment: &Arc<Segment>, record: PendingRecord) {
        let offset = record.offset;
        let entry = record.entry;
        self.index.add(entry);
        let table = &self.shared.table;
        let at = Location {
            segment: segment.id,
            offset,
        };
        let span = Span::new(at, entry.len);
        // The caller may have stopped waiting; the record stays.
        match record.then {
            AfterWrite::Moved(from) => {
                table.moved(from, span, &entry);
                self.shared.counters.reinserted.fetch_add(1, Relaxed);
            }
            AfterWrite::Piece(reply) => {
                // If the caller has stopped waiting, the piece belongs to no object.
                if !reply.is_closed() {
                    table.apply(at, &entry);
                }
                drop(reply.send(Ok(PieceRef {
                    segment: Arc::clone(segment),
                    span,
                    object: entry.object,
                    index: entry.index,
                })));
            }
            AfterWrite::Object(reply) => {
                table.apply(at, &entry);
                let torn = entry.index > 0 && !table.is_complete(entry.object, entry.index);
                if torn {
                    // The object lacks pieces. Its record has already replaced any older object on disk, so remove the
                    // key.
                    table.remove(entry.key);
                }
                let done = if torn { Err(AppendError::Torn) } else { Ok(()) };
                drop(reply.send(done));
            }
            // The whole object is in this record.
            AfterWrite::Background(_) => table.apply(at, &entry),
            AfterWrite::Removed(reply) => {
                table.apply(at, &entry);
                drop(reply.send(Ok(())));
            }
        }
    }

    /// Ensures that the active segment has room for `len` bytes, starting a new one if needed.
    fn make_active(&mut self, len: u32) -> Result<(), Arc<io::Error>> {
        if self.free_bytes() >= len {
            return Ok(());
        }
        self.write_out();
        if self.free_bytes() >= len {
            return Ok(());
        }
        self.seal();
        self.begin_segment()?;
        self.copy_debt = self
            .copy_debt
            .saturating_sub(u64::from(self.segment_bytes / 2));
        self.free_space();
        self.update_admission();
        // Copies of large objects may have filled the new segment. `copy_debt` limits how often they can.
        self.make_active(len)
    }

    fn free_bytes(&self) -> u32 {
        let used = |active: &ActiveSegment| active.end + u32_len(&self.buffer);
        self.active
            .as_ref()
            .map_or(0, |active| self.segment_bytes.saturating_sub(used(active)))
    }

    fn begin_segment(&mut self) -> Result<(), Arc<io::Error>> {
        // Create segments only in the directory that the next startup will read.
        self.ensure_directory().map_err(io::Error::other)?;
        let dir = segments_dir(&self.shared.dir);
        match fs::create_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => made?,
        }
        let id = self.next_segment;
        let segment = Arc::new(self.with_eviction(|| Segment::create(&dir, id))?);
        self.next_segment += 1;
        self.shared
            .segments_mut()
            .insert(segment.id, Arc::clone(&segment));
        self.reinsert_bytes = self.reinsert_bytes_max();

        self.active = Some(ActiveSegment {
            segment,
            end: 0,
            created: Instant::now(),
        });
        Ok(())
    }

    fn seal(&mut self) {
        if let Some(active) = self.active.take() {
            if let Err(error) = active.segment.sync() {
                self.report_error(&Arc::new(error));
            }
            // Pending index entries must all belong to one segment.
            self.index.write_all(false);
            self.sealed.push_back(SealedSegment {
                segment: active.segment,
                len: u64::from(active.end),
                created: Some(active.created),
            });
            if let Some(old) = self.sealed.iter().nth_back(OPEN_FILES_MAX) {
                old.segment.close();
            }
        }
    }

    /// Syncs the active segment, if a sync is due.
    fn sync_some(&mut self) {
        let started = Instant::now();
        let Some(active) = self.active.as_ref().filter(|_| started >= self.sync_due) else {
            return;
        };
        if let Err(error) = active.segment.sync() {
            self.report_error(&Arc::new(error));
        }
        let pause = SYNC_INTERVAL.max(started.elapsed() * SYNC_PAUSE_FACTOR);
        self.sync_due = Instant::now() + pause;
    }

    fn report_error(&mut self, error: &Arc<io::Error>) {
        self.shared.counters.write_errors.fetch_add(1, Relaxed);
        if let AppendError::Io(_) = error.into() {
            self.shared.counters.is_failing.store(true, Relaxed);
        }
        if self
            .error_logged_at
            .is_none_or(|at| at.elapsed() >= ERROR_LOG_INTERVAL)
        {
            self.error_logged_at = Some(Instant::now());
            Condition::Write.occur("the disk cache", error);
            error!(dir = %self.shared.dir.display(), %error, "cannot write to the disk cache; still serving stored objects");
        }
    }
}

/// Returns the maximum number of segment files for a budget.
pub(super) fn segment_files_max(budget: u64) -> usize {
    let full = (budget / SEGMENT_BYTES_MAX).max(SEGMENTS_MAX);
    usize::try_from(full + SPARE_SEGMENTS).unwrap_or(usize::MAX)
}

/// Returns the segment size for a budget.
fn segment_size(budget: u64) -> u32 {
    let size = (budget / SEGMENTS_MIN)
        .min(SEGMENT_BYTES)
        .max(budget / SEGMENTS_MAX)
        .clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
    u32::try_from(size).expect("at most SEGMENT_BYTES_MAX")
}

fn u32_len(buffer: &[u8]) -> u32 {
    u32::try_from(buffer.len()).expect("a buffer is shorter than a segment")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_size_scales_with_the_disk_budget() {
        let mib = 1_u64 << 20;
        for (budget, size) in [
            (16 * mib, 4 * mib),
            (256 * mib, 16 * mib),
            (10_240 * mib, 64 * mib),
            (1024 * 1024 * mib, 2048 * mib),
            (8 * 1024 * 1024 * mib, 2048 * mib),
        ] {
            assert_eq!(u64::from(segment_size(budget)), size, "{budget}");
        }
    }
}
