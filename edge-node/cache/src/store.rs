//! The disk tier: objects in segment files, a table of them in RAM, and an index that saves reading the segments at the
//! next startup.
//!
//! ```text
//! lookups ─▶ table (RAM) ─▶ pool of reading threads ─▶ segments, by pread
//! appends ─▶ queue bounded by bytes ─▶ one writer thread ─▶ newest segment ─▶ table ─▶ reply
//!                                                        └─▶ index, written behind
//! ```
//!
//! - **Durable:** an acknowledged record has been handed to the OS, so a crash of this process does not lose it. A
//!   segment is synced to disk when it is full. Startup replays the records that the index lacks from the segments. It
//!   drops a truncated record, a large object that lacks a piece, and orphaned pieces.
//! - **Bounded:** segments, index and damaged files stay within the budget, give or take a few MiB, and within the free
//!   space ([`disk_budget`]). Segments form a ring: when the budget is used up, the oldest is evicted. Its objects
//!   with hits are copied to the newest segment at the cost of one hit each, up to half a segment. A large object
//!   may fill further segments, up to half the disk. The speed of the ring decides whether all objects are
//!   written, or only those requested twice ([`admission`]). An evicted segment that is still being read lingers,
//!   within limits of its own.
//! - **Self-repairing:** a data directory that vanishes is recreated. Until then, its open files are still served.
//! - **Verified:** record headers and metadata have a checksum. The caller checks a body against its hash, on the
//!   reading thread. For a while, a body that matched once is checked by its CRC instead. A failed check returns an
//!   error, never data.
//!
//! Deliberately absent: a sync on every append (a power cut may lose the newest objects, but never yields wrong ones),
//! and any eviction order finer than the segment.
//!
//! The files are the [`directory`], each [`segment`] and the [`index`]; [`recovery`] loads them into the [`table`],
//! which is part of the [`shared`] state. Reads use the thread [`pool`], [`buffers`] and [`checksums`]. Writes go
//! through the [`writer`] and the [`index_writer`], and [`progress`] detects when they stall.

mod admission;
mod buffers;
mod checksums;
mod directory;
mod disk_budget;
mod index;
mod index_writer;
mod pool;
mod progress;
mod recovery;
mod segment;
mod shared;
mod table;
#[cfg(test)]
mod tests;
mod writer;

use std::{
    future::Future,
    io,
    ops::{Range, RangeInclusive},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed, mpsc},
    thread::Thread,
    time::Duration,
};

use bytes::Bytes;
use object::key::Key;
use runtime::{process::directory::LockedDir, timer::TimeLimit};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch},
    time::{Instant, timeout},
};
use tracing::info;

pub use self::shared::Body;
use self::{
    buffers::Buffers,
    directory::{index_dir, lock_directory, prune_aside, warn_if_too_large},
    pool::PoolClosed,
    recovery::recover,
    segment::{Entry, HEADER_BYTES, Kind, RECORD_BYTES_MAX, Record, Segment, record_len},
    shared::{Counters, StoreState},
    table::{PIECES_MAX, Slot, Span},
    writer::{AfterWrite, Job, Reply, Work, Writer},
};
pub use self::{
    checksums::crc,
    directory::{DISK_BYTES_MIN, INDEX, OpenError, SEGMENTS},
    pool::Pool,
    shared::{AppendError, OnEvicted, PieceRef, StoreStats},
};

/// Flag of objects that the node's digest lists.
pub const IN_DIGEST: u8 = 1;

/// Maximum size of a record whose disk read triggers a read-ahead. A web page needs many small objects, and one disk
/// read for each is too slow.
const SMALL_RECORD_BYTES: u32 = 64 << 10;
/// A read of a small record that takes longer than this went to the disk itself. The page cache takes a few
/// microseconds, the fastest disks twice this threshold.
const COLD_READ: Duration = Duration::from_micros(50);
/// Read-ahead after a small record that came from the disk. A page and the objects that it refers to were requested,
/// and so stored, one after the other. A disk reads about this much in the time of one seek.
const READ_AHEAD_BYTES: usize = 256 << 10;
/// Maximum number of concurrent read-aheads, so that they do not crowd out other reads.
const READ_AHEADS_MAX: usize = 2;
/// The sizes of the write queue: from two of the largest records to a tenth of a second for a slow disk.
const QUEUE_BYTES: RangeInclusive<usize> = 2 * RECORD_BYTES_MAX..=16 << 20;
/// How long a small object, and the requests for it, may wait for a slot in the write queue: a burst gets written, but
/// a stalled disk does not delay misses.
const SLOT_WAIT_MAX: TimeLimit = TimeLimit::from_millis(100);
/// How long an incoming body, and its readers, may wait for a disk that makes no progress. After that, the body is not
/// stored. A disk that is slow but makes progress is waited for.
const BODY_WAIT_MAX: TimeLimit = TimeLimit::from_secs(1);
/// Largest record that is read from the page cache without the thread pool: copying and hashing it takes about 30 µs,
/// and a runtime thread must not be blocked for more than about 100 µs.
pub(super) const NONBLOCKING_BYTES_MAX: u32 = 128 << 10;
/// Minimum weight of a record in the queue, so that the number of records is bounded too.
const QUEUE_RECORD_BYTES_MIN: usize = 4 << 10;
/// Maximum number of removals that may be queued beyond a full queue while the disk is stalled. Without them, the
/// removed objects would reappear when the disk recovers, or after a restart.
const REMOVALS_MAX: usize = 1024;

/// The location and limits of the store.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The data directory; created if its parent exists.
    pub dir: PathBuf,
    /// Bytes on disk for segments and index together, at least [`DISK_BYTES_MIN`].
    pub disk_bytes_max: u64,
    /// Memory for the table of objects. Beyond it, the oldest objects are evicted although the disk has room.
    pub table_bytes_max: u64,
    /// Memory for the write queue, within [`QUEUE_BYTES`]. When the queue is full, appends wait.
    pub queue_bytes: usize,
    /// Number of reading threads; 0: each read runs on its caller (for simulations).
    pub read_threads: usize,
}

/// The open store. A clone-able handle; appended records are written even if the last handle is dropped.
#[derive(Clone)]
pub struct Store {
    shared: Arc<StoreState>,
    configured_bytes: u64,
    queue: mpsc::SyncSender<Job>,
    /// The writer thread, which processes the write queue.
    writer: Thread,
    queue_bytes: usize,
    queue_space: Arc<Semaphore>,
    /// Extra write queue slots for up to [`REMOVALS_MAX`] removals while the disk is stalled.
    removals: Arc<Semaphore>,
    pool: Pool,
    buffers: Buffers,
    /// The read time above which a read counts as a page cache miss: [`COLD_READ`], except in tests.
    cold_read: Duration,
    read_aheads: Arc<Semaphore>,
}

/// An object read from the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredObject {
    /// The object's ID, which also identifies its pieces.
    pub object: u64,
    /// The caller's metadata, verified by the record's checksum.
    pub meta: Bytes,
    /// The body, not verified.
    pub body: Body,
}

/// The reason why a read failed. The caller may always treat the object as absent.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The data is corrupt: the caller should remove the object.
    #[error("the data on disk is corrupt")]
    Corrupt,
    /// The disk failed.
    #[error("the disk failed: {0}")]
    Io(#[from] io::Error),
    /// The object was evicted long ago, and its space has been reclaimed.
    #[error("the object was evicted")]
    Evicted,
    /// The reading threads are gone.
    #[error(transparent)]
    Closed(#[from] PoolClosed),
}

impl Store {
    /// Returns the path of the data directory.
    pub(super) fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Returns this process's locked handle on the data directory.
    pub fn directory_lock(&self) -> Arc<LockedDir> {
        Arc::clone(&self.shared.directory_lock)
    }

    /// Returns a counter of how often the data directory vanished and was recreated. Other files in it are lost each
    /// time.
    pub fn recreations(&self) -> watch::Receiver<u64> {
        self.shared.recreations.subscribe()
    }

    /// Returns the current size limit: less than configured if that does not fit on the disk.
    pub(super) fn limit_bytes(&self) -> u64 {
        self.shared.counters.limit_bytes.load(Relaxed)
    }

    /// Returns the configured size.
    pub(super) fn configured_bytes(&self) -> u64 {
        self.configured_bytes
    }

    /// Returns the maximum size of a body. A larger one would evict itself and everything else while it is written.
    pub(super) fn object_bytes_max(&self) -> u64 {
        self.limit_bytes().max(DISK_BYTES_MIN) / 4 * 3
    }

    /// Checks whether the disk is mounted, and neither stalled nor failing.
    pub(super) fn is_usable(&self) -> bool {
        let counters = &self.shared.counters;
        !counters.is_absent.load(Relaxed)
            && !counters.is_failing.load(Relaxed)
            && !self.shared.progress.is_stalled()
    }

    /// Opens the store in `config.dir`, or creates it, and fills the table from disk. Blocks, for as long as the index
    /// takes to read (seconds for millions of objects) or, without an index, the segments.
    ///
    /// # Errors
    ///
    /// See [`OpenError`]. Corruption is not an error: damaged files are set aside.
    pub fn open(config: &StoreConfig, on_evicted: OnEvicted) -> Result<Self, OpenError> {
        let dir = &config.dir;
        let disk_bytes_max = config.disk_bytes_max;
        if disk_bytes_max < DISK_BYTES_MIN {
            return Err(OpenError::BudgetTooSmall {
                found: disk_bytes_max,
            });
        }
        let directory_lock = Arc::new(LockedDir::new(dir, lock_directory(dir)?));
        let counters = Counters::default();
        counters.limit_bytes.store(disk_bytes_max, Relaxed);
        let found = recover(dir, &counters)?;
        warn_if_too_large(dir, disk_bytes_max);
        let segment_bytes: u64 = found.sealed.iter().map(|sealed| sealed.len).sum();
        let index_bytes = index::bytes_on_disk(&index_dir(dir));
        let aside_bytes = prune_aside(dir, disk_bytes_max);
        counters.segment_bytes.store(segment_bytes, Relaxed);
        counters.index_bytes.store(index_bytes, Relaxed);
        counters.aside_bytes.store(aside_bytes, Relaxed);
        info!(
            dir = %dir.display(),
            objects = found.table.len(),
            segments = found.sealed.len(),
            bytes = segment_bytes,
            torn = found.torn,
            "disk cache open"
        );
        let sealed = found.sealed.iter();
        let segments = sealed.map(|sealed| Arc::clone(&sealed.segment));
        let shared = StoreState::new(dir.clone(), directory_lock, found.table, segments, counters);
        let shared = Arc::new(shared);
        let no_thread = |source| OpenError::Io {
            path: dir.clone(),
            source,
        };
        let pool = Pool::new("store-read", config.read_threads).map_err(no_thread)?;
        let queue_bytes = (config.queue_bytes).clamp(*QUEUE_BYTES.start(), *QUEUE_BYTES.end());
        let jobs_max = queue_bytes / QUEUE_RECORD_BYTES_MIN + REMOVALS_MAX + 1;
        let (queue, jobs) = mpsc::sync_channel(jobs_max);
        let writer = Writer::new(
            Arc::clone(&shared),
            on_evicted,
            config,
            found.sealed,
            found.next_segment,
            found.index,
        );
        Ok(Self {
            shared,
            configured_bytes: disk_bytes_max,
            queue,
            writer: writer.start(jobs).map_err(no_thread)?,
            queue_bytes,
            queue_space: Arc::new(Semaphore::new(queue_bytes)),
            removals: Arc::new(Semaphore::new(REMOVALS_MAX)),
            pool,
            buffers: Buffers::default(),
            cold_read: COLD_READ,
            read_aheads: Arc::new(Semaphore::new(READ_AHEADS_MAX)),
        })
    }

    /// Checks whether an object with this key is stored. No disk access.
    pub fn contains(&self, key: Key) -> bool {
        self.shared.table.slot(key).is_some()
    }

    /// Counts a hit, so that the object is copied forward when its segment is evicted. Disk reads do not count, because
    /// a read may be a probe, and a hit may be served from memory.
    pub fn touch(&self, key: Key) {
        self.shared.table.touch(key);
    }

    /// Checks whether the disk evicts so quickly that a new small object should be written only after a second request;
    /// see [`admission`].
    pub fn holds_back(&self) -> bool {
        self.shared.holds_back.load(Relaxed)
    }

    /// Returns the hit credits of the object under `key`: how many segment evictions it will survive.
    #[cfg(test)]
    pub(super) fn hits(&self, key: Key) -> Option<u8> {
        self.shared.table.slot(key).map(|slot| slot.hits)
    }

    /// Stalls the disk until the result is dropped.
    #[cfg(test)]
    pub(super) fn stall(&self) -> mpsc::Sender<()> {
        let (resume, until) = mpsc::channel();
        let permit = Arc::clone(&self.queue_space).try_acquire_many_owned(queue_weight(0));
        let work = Work::Stall(until);
        let permit = permit.expect("the queue is empty");
        let queued = self.queue.try_send(Job { work, permit });
        queued.expect("the queue is empty");
        resume
    }

    /// Returns the caller-defined flags of an object.
    pub fn flags(&self, key: Key) -> Option<u8> {
        self.shared.table.slot(key).map(|slot| slot.flags)
    }

    /// Returns the keys of all objects with [`IN_DIGEST`] set.
    pub fn digest_keys(&self) -> Vec<Key> {
        self.shared
            .table
            .keys(|_, slot| slot.flags & IN_DIGEST != 0)
    }

    /// Reads an object: its metadata, and its body if that is inline. `decode` runs on the reading thread; it is the
    /// place to decode `meta` and to verify the body, and returns `None` if they are damaged.
    ///
    /// # Errors
    ///
    /// [`ReadError::Corrupt`] if the record's checksum or `decode` fails.
    pub async fn read_object<T, F>(&self, key: Key, decode: F) -> Result<Option<T>, ReadError>
    where
        F: FnOnce(StoredObject) -> Option<T> + Send + 'static,
        T: Send + 'static,
    {
        let Some((slot, segment)) = self.locate(key) else {
            return Ok(None);
        };
        let cold_read = self.cold_read;
        let read_from = Arc::clone(&segment);
        let read = move || {
            let started = Instant::now();
            let bytes = read_from.read(slot.span.at.offset, slot.span.len.get())?;
            let cold = started.elapsed() >= cold_read;
            let object = object_of(key, bytes).ok_or(ReadError::Corrupt)?;
            Ok((decode(object).ok_or(ReadError::Corrupt)?, cold))
        };
        let (object, cold) = self.counted(self.pool.run(read).await?, slot.span)?;
        if cold && slot.span.len.get() <= SMALL_RECORD_BYTES {
            self.read_ahead(segment, slot.span);
        }
        Ok(Some(object))
    }

    /// Reads an object without blocking, if its record is in the page cache and small enough. `verify` verifies the
    /// body, unless it was verified before. If the object is corrupt, [`Store::read_object`] reports it.
    pub fn read_object_nonblocking(
        &self,
        key: Key,
        verify: impl FnOnce(&StoredObject) -> bool,
    ) -> Option<StoredObject> {
        let (slot, segment) = self.locate(key)?;
        let offset = slot.span.at.offset;
        let len = slot.span.len.get();
        if len > NONBLOCKING_BYTES_MAX {
            return None;
        }
        let record = segment.read_nonblocking(offset, len, &self.buffers)?;
        let object = object_of(key, record)?;
        let counters = &self.shared.counters;
        counters.read_bytes.fetch_add(u64::from(len), Relaxed);
        let is_valid = match &object.body {
            Body::Inline(body) => {
                let verify = || verify(&object);
                self.shared.verified_crcs.verify(slot.span.at, body, verify)
            }
            Body::Pieces(_) => verify(&object),
        };
        is_valid.then_some(object)
    }

    /// Returns the location of the object under `key`.
    fn locate(&self, key: Key) -> Option<(Slot, Arc<Segment>)> {
        // A miss on the segment means that it was just evicted, perhaps after the object was copied out of it. Retry
        // once; after that the object counts as absent.
        (0..2).find_map(|_| {
            let slot = self.shared.table.slot(key)?;
            Some((slot, self.shared.segment(slot.span.at.segment)?))
        })
    }

    /// Reads the records after `span` into the page cache, in the background. They are not loaded into the memory tier:
    /// they may never be requested, and in the page cache they cost no hash and evict no other object.
    fn read_ahead(&self, segment: Arc<Segment>, span: Span) {
        let Ok(slot) = Arc::clone(&self.read_aheads).try_acquire_owned() else {
            return;
        };
        self.shared.counters.read_aheads.fetch_add(1, Relaxed);
        let next_offset = span.at.offset.saturating_add(span.len.get());
        let read = self.pool.run(move || {
            segment.warm(next_offset, READ_AHEAD_BYTES);
            drop(slot);
        });
        runtime::spawn(read);
    }

    /// Returns these pieces of an object, all or none, without disk access. If the object is still being filled, only
    /// the pieces appended so far are available.
    pub fn pieces(&self, object: u64, numbers: Range<u32>) -> Option<Vec<PieceRef>> {
        let spans = self.shared.table.pieces(object, numbers.clone())?;
        let segments = self.shared.segments();
        numbers
            .zip(spans)
            .map(|(index, span)| {
                Some(PieceRef {
                    segment: Arc::clone(segments.get(&span.at.segment)?),
                    span,
                    object,
                    index,
                })
            })
            .collect()
    }

    /// Checks whether a piece is from this store.
    pub(super) fn owns(&self, piece: &PieceRef) -> bool {
        piece.segment.dir().and_then(Path::parent) == Some(self.dir())
    }

    /// Reads a piece, verifies it against its BLAKE3 hash, and returns what `keep` makes of it. All that happens on a reading
    /// thread, because these can be hundreds of pieces ahead of the tasks that wait for them.
    ///
    /// # Errors
    ///
    /// [`ReadError::Corrupt`] if the hash does not match: the caller should remove the object. [`ReadError::Evicted`]:
    /// a newer copy may exist by now.
    pub async fn read_piece<T: Send + 'static>(
        &self,
        piece: &PieceRef,
        hash: &[u8; 32],
        keep: impl FnOnce(Bytes) -> T + Send + 'static,
    ) -> Result<T, ReadError> {
        let span = piece.span;
        let piece = piece.clone();
        let hash = *hash;
        let buffers = self.buffers.clone();
        let shared = Arc::clone(&self.shared);
        let read = move || {
            let bytes = piece
                .segment
                .read_piece(span.at.offset, span.len.get(), &buffers)?;
            let record = Record::decode(bytes).ok_or(ReadError::Corrupt)?;
            let entry = record.entry;
            let right = entry.kind == Kind::Piece
                && (entry.object, entry.index) == (piece.object, piece.index)
                && shared.verified_crcs.verify(span.at, &record.body, || {
                    *blake3::hash(&record.body).as_bytes() == hash
                });
            right.then(|| keep(record.body)).ok_or(ReadError::Corrupt)
        };
        self.read_pinned(span, read).await
    }

    /// Reads a part of a piece, and verifies it against its [CRC](crc).
    pub(super) async fn read_part(
        &self,
        piece: &PieceRef,
        part: Range<u32>,
        checksum: u32,
    ) -> Result<Bytes, ReadError> {
        let segment = Arc::clone(&piece.segment);
        let mut at = piece.span.at;
        at.offset += HEADER_BYTES as u32 + part.start;
        let span = Span::new(at, part.end - part.start);
        let read = move || {
            let bytes = segment.read(span.at.offset, span.len.get())?;
            (crc(&bytes) == checksum)
                .then_some(bytes)
                .ok_or(ReadError::Corrupt)
        };
        self.read_pinned(span, read).await
    }

    /// Runs `read` on a reading thread, for a `span` in a segment that may have been evicted.
    async fn read_pinned<T: Send + 'static>(
        &self,
        span: Span,
        read: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let read = self.pool.run(read).await?;
        if read.is_err() && self.shared.segment(span.at.segment).is_none() {
            return Err(ReadError::Evicted);
        }
        self.counted(read, span)
    }

    /// Waits for a write (`done`) of a body that visitors are reading. Returns `None` if the disk makes no progress.
    pub(super) async fn wait_for_readers<T>(&self, done: impl Future<Output = T>) -> Option<T> {
        self.shared
            .progress
            .wait_for(BODY_WAIT_MAX.get(), done)
            .await
    }

    /// Returns the pool of reading threads, for other work that blocks on the disk.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    fn counted<T>(&self, read: Result<T, ReadError>, span: Span) -> Result<T, ReadError> {
        let counters = &self.shared.counters;
        counters
            .read_bytes
            .fetch_add(u64::from(span.len.get()), Relaxed);
        // A file that ends before its record does is damage, not a failing disk.
        let read = read.map_err(|error| match error {
            ReadError::Io(e) if e.kind() == io::ErrorKind::UnexpectedEof => ReadError::Corrupt,
            other => other,
        });
        match read {
            Err(ReadError::Corrupt) => drop(counters.checksum_failures.fetch_add(1, Relaxed)),
            Err(ReadError::Io(_)) => counters.is_failing.store(true, Relaxed),
            _ => {}
        }
        read
    }

    /// Stores piece `index` of `object`, which the object's own record must follow; otherwise call
    /// [`Store::forget_pieces`]. Waits while the queue is full.
    ///
    /// # Errors
    ///
    /// See [`AppendError`]. The store stays usable; a later append may succeed.
    pub async fn append_piece(
        &self,
        object: u64,
        index: u32,
        body: Bytes,
    ) -> Result<PieceRef, AppendError> {
        if index >= PIECES_MAX {
            return Err(AppendError::TooLarge);
        }
        let entry = Entry::new(Kind::Piece, Key(0), object, index);
        self.append(entry, Bytes::new(), body, AfterWrite::Piece)
            .await
    }

    /// Stores an object, in place of an older one of that key, and returns once it is visible. The
    /// pieces of a large body must have been appended. Giving the same `object` again replaces its
    /// metadata and keeps the pieces.
    ///
    /// # Errors
    ///
    /// See [`AppendError`]; then the older object, if any, is still there.
    pub async fn append_object(
        &self,
        key: Key,
        object: u64,
        flags: u8,
        meta: Bytes,
        body: Body,
    ) -> Result<(), AppendError> {
        let (count, body) = match body {
            Body::Inline(body) => (0, body),
            Body::Pieces(0) => return Err(AppendError::Torn),
            Body::Pieces(PIECES_MAX..) => return Err(AppendError::TooLarge),
            Body::Pieces(count) => (count, Bytes::new()),
        };
        let mut entry = Entry::new(Kind::Object, key, object, count);
        entry.flags = flags;
        self.append(entry, meta, body, AfterWrite::Object).await
    }

    /// Reserves a slot in the write queue for an object of `bytes` in total, usually at once. Returns `None` if the
    /// object is too large, or no slot becomes free within a tenth of a second.
    pub async fn reserve(&self, bytes: usize) -> Option<QueueSlot> {
        if let Some(slot) = self.try_reserve(bytes) {
            return Some(slot);
        }
        if self.shared.progress.is_stalled() {
            return None;
        }
        let weight = slot_weight(bytes)?;
        let queue_space = Arc::clone(&self.queue_space);
        let permit = timeout(SLOT_WAIT_MAX.get(), queue_space.acquire_many_owned(weight)).await;
        if permit.is_err() {
            self.shared.progress.record_queue_full();
        }
        Some(QueueSlot(permit.ok()?.ok()?))
    }

    /// Reserves a slot in the write queue without waiting.
    pub fn try_reserve(&self, bytes: usize) -> Option<QueueSlot> {
        let weight = slot_weight(bytes)?;
        let permit = Arc::clone(&self.queue_space).try_acquire_many_owned(weight);
        Some(QueueSlot(permit.ok()?))
    }

    /// Stores an object with this `body` in the background, because a task and two wake-ups would cost more than the
    /// write. The object becomes visible in order with other appends and removals. If the write fails, that is counted,
    /// and [`OnEvicted`] is called with the key.
    ///
    /// Returns `false` if the store is closed.
    pub fn append_in_background(
        &self,
        QueueSlot(permit): QueueSlot,
        key: Key,
        object: u64,
        flags: u8,
        meta: Bytes,
        body: Bytes,
    ) -> bool {
        let mut entry = Entry::new(Kind::Object, key, object, 0);
        entry.flags = flags;
        let work = Work::Append(entry, meta, body, AfterWrite::Background(key));
        let is_queued = self.queue.try_send(Job { work, permit }).is_ok();
        if self.queue_space.available_permits() < self.queue_bytes / 2 {
            // Wake the writer early, so that there is room for the next objects however large these are.
            self.writer.unpark();
        }
        is_queued
    }

    /// Removes the object under `key`: it is invisible when this returns, and the removal is durable when the future
    /// completes. An append of the same key that has not finished by then may be removed with it.
    ///
    /// # Errors
    ///
    /// The removal could not be written: the object may be back after a restart.
    pub fn remove(&self, key: Key) -> impl Future<Output = Result<(), AppendError>> + Send + use<> {
        self.shared.table.remove(key);
        let store = self.clone();
        async move {
            let entry = Entry::new(Kind::Tombstone, key, 0, 0);
            let none = Bytes::new();
            store
                .append(entry, none.clone(), none, AfterWrite::Removed)
                .await
        }
    }

    /// Makes the object under `key` invisible until the next start.
    pub(super) fn forget(&self, key: Key) {
        self.shared.table.remove(key);
    }

    /// Makes both stores [forget](Self::forget) the keys that they have in common.
    pub(super) fn forget_common(&self, other: &Self) {
        for key in self.shared.table.keys(|key, _| other.contains(key)) {
            self.forget(key);
            other.forget(key);
        }
    }

    /// Discards the pieces of an object that will not be committed; does nothing if it has been.
    pub fn forget_pieces(&self, object: u64) {
        self.shared.table.forget_pieces(object);
    }

    /// Flushes the queue, syncs the disk, and unlocks the directory. Reads still work; further appends are refused.
    pub async fn close(&self) {
        let slot = Arc::clone(&self.queue_space).acquire_many_owned(queue_weight(0));
        // A store that is already closed is not an error.
        if let Ok(permit) = slot.await
            && let Ok(closed) = self.enqueue(permit, Work::Close)
        {
            let _ = closed.await;
        }
    }

    /// [Closes](Self::close) the store, but does not wait for a stalled disk.
    pub(super) async fn close_unless_stalled(&self) {
        self.shared.progress.wait(self.close()).await;
    }

    /// Returns the store's statistics.
    pub fn stats(&self) -> StoreStats {
        self.shared.stats()
    }

    /// Queues a record for the writer and waits until it is on disk, unless the disk [is stalled](progress).
    async fn append<T>(
        &self,
        entry: Entry,
        meta: Bytes,
        body: Bytes,
        then: impl FnOnce(Reply<T>) -> AfterWrite,
    ) -> Result<T, AppendError> {
        let len = record_len(meta.len(), body.len());
        if len > RECORD_BYTES_MAX {
            return Err(AppendError::TooLarge);
        }
        let progress = &self.shared.progress;
        let slot = Arc::clone(&self.queue_space).acquire_many_owned(queue_weight(len));
        let permit = match progress.wait(slot).await {
            Some(permit) => permit.map_err(|_| AppendError::Closed)?,
            None if entry.kind == Kind::Tombstone => {
                let slot = Arc::clone(&self.removals).try_acquire_owned();
                slot.map_err(|_| AppendError::Stalled)?
            }
            None => return Err(AppendError::Stalled),
        };
        let work = |reply| Work::Append(entry, meta, body, then(reply));
        let appended = self.enqueue(permit, work)?;
        let appended = progress.wait(appended).await.ok_or(AppendError::Stalled)?;
        appended.map_err(|_| AppendError::Closed)?
    }

    /// Queues work for the writer, and returns the channel for its reply.
    fn enqueue<T>(
        &self,
        permit: OwnedSemaphorePermit,
        work: impl FnOnce(Reply<T>) -> Work,
    ) -> Result<oneshot::Receiver<Result<T, AppendError>>, AppendError> {
        let (reply, receiver) = oneshot::channel();
        let work = work(reply);
        // The channel is never full: it has more slots than there are permits.
        self.queue
            .try_send(Job { work, permit })
            .map_err(|_| AppendError::Closed)?;
        // Wake the writer thread: the caller awaits this write, so it must not be delayed to collect a batch.
        self.writer.unpark();
        Ok(receiver)
    }
}

/// Returns an ID for a new object: random, so that it is also unique across disks and restarts.
pub fn new_object_id() -> u64 {
    rand::random()
}

/// Decodes the object in `record`, if the record belongs to `key`.
fn object_of(key: Key, record: Bytes) -> Option<StoredObject> {
    let Record { entry, meta, body } = Record::decode(record)?;
    let body = match entry.index {
        0 => Body::Inline(body),
        count => Body::Pieces(count),
    };
    (entry.kind == Kind::Object && entry.key == key).then_some(StoredObject {
        object: entry.object,
        meta,
        body,
    })
}

/// A reserved slot in the write queue.
pub struct QueueSlot(OwnedSemaphorePermit);

/// Returns the queue weight of an object of `bytes` in total; `None` if it is too large.
fn slot_weight(bytes: usize) -> Option<u32> {
    let len = record_len(0, bytes);
    (len <= RECORD_BYTES_MAX).then(|| queue_weight(len))
}

/// Returns the queue weight of a record of `len` bytes.
fn queue_weight(len: usize) -> u32 {
    let weight = len.clamp(QUEUE_RECORD_BYTES_MIN, *QUEUE_BYTES.start());
    u32::try_from(weight).expect("QUEUE_BYTES is far below 4 GiB")
}
