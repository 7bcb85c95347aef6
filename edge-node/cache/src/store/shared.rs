//! The state that the store's writer and readers share: object locations and counters.

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use object::key::Key;
use runtime::process::directory::LockedDir;
use tokio::sync::watch;

use super::{
    checksums::VerifiedCrcs,
    progress::Progress,
    segment::Segment,
    table::{ObjectTable, Span},
};

/// The locations of all objects, and the counters.
pub(super) struct StoreState {
    pub(super) table: ObjectTable,
    pub(super) verified_crcs: VerifiedCrcs,
    pub(super) segments: RwLock<BTreeMap<u32, Arc<Segment>>>,
    pub(super) dir: PathBuf,
    /// The lock on the directory, held for as long as this process writes there.
    pub(super) directory_lock: Arc<LockedDir>,
    /// How often the directory was recreated.
    pub(super) recreations: watch::Sender<u64>,
    /// Whether new small objects are written only after a second request.
    pub(super) holds_back: AtomicBool,
    /// The writer's progress.
    pub(super) progress: Progress,
    pub(super) counters: Counters,
}

impl StoreState {
    pub(super) fn new(
        dir: PathBuf,
        directory_lock: Arc<LockedDir>,
        table: ObjectTable,
        segments: impl Iterator<Item = Arc<Segment>>,
        counters: Counters,
    ) -> Self {
        let segments = segments.map(|segment| (segment.id, segment)).collect();
        Self {
            table,
            verified_crcs: VerifiedCrcs::new(),
            segments: RwLock::new(segments),
            dir,
            directory_lock,
            recreations: watch::Sender::new(0),
            holds_back: AtomicBool::new(false),
            progress: Progress::new(),
            counters,
        }
    }

    pub(super) fn segment(&self, id: u32) -> Option<Arc<Segment>> {
        self.segments().get(&id).cloned()
    }

    pub(super) fn segments(&self) -> RwLockReadGuard<'_, BTreeMap<u32, Arc<Segment>>> {
        self.segments.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn segments_mut(&self) -> RwLockWriteGuard<'_, BTreeMap<u32, Arc<Segment>>> {
        self.segments
            .write()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn stats(&self) -> StoreStats {
        let counters = &self.counters;
        let index_bytes = counters.index_bytes.load(Relaxed);
        StoreStats {
            limit_bytes: counters.limit_bytes.load(Relaxed),
            is_absent: counters.is_absent.load(Relaxed),
            is_stalled: self.progress.is_stalled(),
            recreations_total: *self.recreations.borrow(),
            disk_bytes: counters.segment_bytes.load(Relaxed)
                + index_bytes
                + counters.aside_bytes.load(Relaxed),
            index_bytes,
            objects: self.table.len() as u64,
            segments: self.segments().len() as u64,
            evicted_objects_total: counters.evicted_objects.load(Relaxed),
            reinserted_total: counters.reinserted.load(Relaxed),
            rebuilds_total: counters.rebuilds.load(Relaxed),
            lost_segments_total: counters.lost_segments.load(Relaxed),
            checksum_failures_total: counters.checksum_failures.load(Relaxed),
            write_errors_total: counters.write_errors.load(Relaxed),
            lost_background_writes_total: counters.lost_background_writes.load(Relaxed),
            appended_bytes_total: counters.appended_bytes.load(Relaxed),
            read_bytes_total: counters.read_bytes.load(Relaxed),
            read_aheads_total: counters.read_aheads.load(Relaxed),
        }
    }
}

#[derive(Default)]
pub(super) struct Counters {
    pub(super) limit_bytes: AtomicU64,
    pub(super) is_absent: AtomicBool,
    /// Whether a read or a write has failed, and no test write has succeeded since.
    pub(super) is_failing: AtomicBool,
    pub(super) segment_bytes: AtomicU64,
    pub(super) index_bytes: AtomicU64,
    pub(super) aside_bytes: AtomicU64,
    pub(super) evicted_objects: AtomicU64,
    pub(super) reinserted: AtomicU64,
    pub(super) rebuilds: AtomicU64,
    pub(super) lost_segments: AtomicU64,
    pub(super) checksum_failures: AtomicU64,
    pub(super) write_errors: AtomicU64,
    pub(super) lost_background_writes: AtomicU64,
    pub(super) appended_bytes: AtomicU64,
    pub(super) read_bytes: AtomicU64,
    pub(super) read_aheads: AtomicU64,
}

/// The store's statistics. Counters start when the store is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// The current size limit: less than configured if that does not fit on the disk.
    pub limit_bytes: u64,
    /// Whether the data directory is gone.
    pub is_absent: bool,
    /// Whether the disk is stalled: writes neither finish nor fail.
    pub is_stalled: bool,
    /// Times the data directory was recreated.
    pub recreations_total: u64,
    /// Bytes of segments, index and damaged files.
    pub disk_bytes: u64,
    /// Bytes of the index alone.
    pub index_bytes: u64,
    /// Objects stored.
    pub objects: u64,
    /// Segment files.
    pub segments: u64,
    /// Objects evicted with their segment.
    pub evicted_objects_total: u64,
    /// Records copied to a newer segment because they were hit.
    pub reinserted_total: u64,
    /// Times a damaged index was set aside.
    pub rebuilds_total: u64,
    /// Segments that were lost because their files were gone.
    pub lost_segments_total: u64,
    /// Reads of damaged records.
    pub checksum_failures_total: u64,
    /// Failed writes, of segments or index.
    pub write_errors_total: u64,
    /// Objects of [`Store::append_in_background`](super::Store::append_in_background) that could not be written.
    pub lost_background_writes_total: u64,
    /// Bytes of records written, copies included.
    pub appended_bytes_total: u64,
    /// Bytes of records read to be served.
    pub read_bytes_total: u64,
    /// Read-aheads after a small object that was not in the page cache.
    pub read_aheads_total: u64,
}

impl StoreStats {
    /// Adds the amounts of another disk.
    pub(crate) fn add(&mut self, other: &Self) {
        self.disk_bytes += other.disk_bytes;
        self.index_bytes += other.index_bytes;
        self.objects += other.objects;
        self.segments += other.segments;
        self.evicted_objects_total += other.evicted_objects_total;
        self.reinserted_total += other.reinserted_total;
        self.rebuilds_total += other.rebuilds_total;
        self.lost_segments_total += other.lost_segments_total;
        self.checksum_failures_total += other.checksum_failures_total;
        self.write_errors_total += other.write_errors_total;
        self.lost_background_writes_total += other.lost_background_writes_total;
        self.appended_bytes_total += other.appended_bytes_total;
        self.read_bytes_total += other.read_bytes_total;
        self.read_aheads_total += other.read_aheads_total;
    }
}

/// The body of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// The whole body, in one record with its metadata.
    Inline(Bytes),
    /// The number of pieces (at least one), which are stored before the object's own record.
    Pieces(u32),
}

/// A handle on one piece on disk. The piece stays readable while this is held, even after an eviction.
#[derive(Clone, Debug)]
pub struct PieceRef {
    pub(super) segment: Arc<Segment>,
    pub(super) span: Span,
    pub(super) object: u64,
    pub(super) index: u32,
}

impl PieceRef {
    /// Returns the object ID and the piece number.
    pub fn name(&self) -> (u64, u32) {
        (self.object, self.index)
    }
}

/// The reason why an append failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AppendError {
    /// The disk is full, or a quota or the file size limit is reached.
    #[error("the disk is full")]
    DiskFull,
    /// The disk failed.
    #[error("the disk failed: {0}")]
    Io(Arc<io::Error>),
    /// The disk is stalled. The record may still be stored if it recovers.
    #[error("the disk is stalled")]
    Stalled,
    /// Larger than [`RECORD_BYTES_MAX`](super::segment::RECORD_BYTES_MAX), or more than 65536 pieces.
    #[error("too large to be stored")]
    TooLarge,
    /// Pieces of the object are missing: never stored, discarded, or evicted before it was complete.
    #[error("pieces of the object are missing")]
    Torn,
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl From<&Arc<io::Error>> for AppendError {
    fn from(error: &Arc<io::Error>) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull
            | io::ErrorKind::QuotaExceeded
            | io::ErrorKind::FileTooLarge => Self::DiskFull,
            _ => Self::Io(Arc::clone(error)),
        }
    }
}

/// A callback for the keys of objects that were evicted with their segment, or that
/// [`Store::append_in_background`](super::Store::append_in_background) could not write. It runs on the writer's thread
/// and must not block. Objects that were replaced or removed are not reported.
pub type OnEvicted = Arc<dyn Fn(&[Key]) + Send + Sync>;
