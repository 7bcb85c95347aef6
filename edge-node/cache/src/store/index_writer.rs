//! Index updates, batched after the records are written. An index that fails is closed and reopened later.

use std::{
    fs, mem,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use runtime::process::directory::if_exists;
use tokio::time::Instant;
use tracing::warn;

use super::{
    directory::{index_dir, open_index},
    index::{ENTRIES_PER_VALUE, Index, IndexError, bytes_on_disk},
    segment::Entry,
    shared::StoreState,
    table::Location,
};

/// Number of records after which the index size is measured, before it has grown much: 8192 entries are 280 kB, or
/// about 550 kB in sled.
const MEASURE_EVERY: usize = 8192;
/// Retry interval after the index has failed.
const INDEX_RETRY: Duration = Duration::from_secs(60);

/// The writer of the index.
pub(super) struct IndexWriter {
    shared: Arc<StoreState>,
    /// The index; `None` while it is broken.
    index: Option<Index>,
    failed: Option<Instant>,
    unindexed: PendingEntries,
    /// Records added since the index size was last measured.
    unmeasured: usize,
}

/// Entries of consecutive records that the index does not have yet.
#[derive(Default)]
struct PendingEntries {
    from: Option<Location>,
    entries: Vec<Entry>,
}

impl PendingEntries {
    /// Takes the oldest entries, as many as fill whole index values, and the location of their first record.
    fn take_full_values(&mut self) -> Option<(Location, Vec<Entry>)> {
        let full = self.entries.len() - self.entries.len() % ENTRIES_PER_VALUE;
        let from = self.from.filter(|_| full > 0)?;
        let rest = self.entries.split_off(full);
        let full = mem::replace(&mut self.entries, rest);
        let bytes: u32 = full.iter().map(|entry| entry.len).sum();
        self.from = (!self.entries.is_empty()).then_some(Location {
            offset: from.offset + bytes,
            ..from
        });
        Some((from, full))
    }
}

impl IndexWriter {
    pub(super) fn new(shared: Arc<StoreState>, index: Option<Index>) -> Self {
        Self {
            shared,
            failed: index.is_none().then(Instant::now),
            index,
            unindexed: PendingEntries::default(),
            unmeasured: 0,
        }
    }

    /// Notes that records were written starting at the disk location `at`. Their index entries must be added next.
    pub(super) fn continue_at(&mut self, at: Location) {
        self.unindexed.from.get_or_insert(at);
    }

    /// Adds the entry of the next record.
    pub(super) fn add(&mut self, entry: Entry) {
        self.unindexed.entries.push(entry);
        self.unmeasured += 1;
    }

    /// Writes as many entries as fill whole index values. Each value takes a few microseconds; writing half a second's
    /// entries at once would delay requests for milliseconds.
    pub(super) fn write_full_values(&mut self) {
        if let Some((at, entries)) = self.unindexed.take_full_values() {
            self.call(|index| index.append(at.segment, at.offset, &entries));
        }
    }

    /// Writes all pending entries to the index.
    pub(super) fn write_all(&mut self, flush: bool) {
        self.reopen();
        let PendingEntries { from, entries } = mem::take(&mut self.unindexed);
        let Some(at) = from else { return };
        self.call(|index| {
            index.append(at.segment, at.offset, &entries)?;
            if flush { index.flush() } else { Ok(()) }
        });
        self.measure();
    }

    pub(super) fn drop_segment(&mut self, segment: u32) {
        self.call(|index| index.drop_segment(segment));
        self.measure();
    }

    /// Compacts the index if needed; returns whether it got smaller.
    pub(super) fn compact(&mut self) -> bool {
        let is_smaller = self.call(Index::compact) == Some(true);
        if is_smaller {
            self.measure();
        }
        is_smaller
    }

    /// Measures the index size if enough records were added; returns whether it did.
    pub(super) fn measure_if_due(&mut self) -> bool {
        let is_due = self.unmeasured >= MEASURE_EVERY;
        if is_due {
            self.measure();
        }
        is_due
    }

    pub(super) fn close(&mut self) {
        self.write_all(true);
        self.index = None;
    }

    /// Calls the index, if there is one; if the call fails, continues without an index.
    fn call<T>(&mut self, call: impl FnOnce(&mut Index) -> Result<T, IndexError>) -> Option<T> {
        match call(self.index.as_mut()?) {
            Ok(result) => Some(result),
            Err(error) => {
                warn!(%error, retry_s = INDEX_RETRY.as_secs(), "index failed; the next startup will scan the segments");
                self.shared.counters.write_errors.fetch_add(1, Relaxed);
                self.index = None;
                self.failed = Some(Instant::now());
                None
            }
        }
    }

    /// Creates an empty index, because the directory of the previous one is gone.
    pub(super) fn recreate(&mut self) {
        self.index = None;
        if let Err(error) = if_exists(fs::remove_dir_all(index_dir(&self.shared.dir))) {
            warn!(%error, "cannot remove the index of another cache");
        }
        self.open();
    }

    fn reopen(&mut self) {
        if self.failed.is_some_and(|at| at.elapsed() >= INDEX_RETRY) {
            self.open();
        }
    }

    fn open(&mut self) {
        self.failed = None;
        match open_index(&self.shared.dir, &self.shared.counters) {
            Ok(index) => self.index = Some(index),
            Err(error) => {
                self.failed = Some(Instant::now());
                warn!(%error, "cannot open index");
            }
        }
    }

    fn measure(&mut self) {
        self.unmeasured = 0;
        let bytes = bytes_on_disk(&index_dir(&self.shared.dir));
        self.shared.counters.index_bytes.store(bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use object::key::Key;

    use super::{super::segment::Kind, *};

    #[test]
    fn pending_entries_are_taken_only_in_full_batches() {
        let entry = |len| Entry {
            kind: Kind::Object,
            flags: 0,
            key: Key(1),
            object: 0,
            index: 0,
            len,
        };
        let at = |offset| Location { segment: 7, offset };
        let mut unindexed = PendingEntries::default();
        assert!(unindexed.take_full_values().is_none());
        unindexed.from = Some(at(100));
        unindexed.entries = vec![entry(10); 2 * ENTRIES_PER_VALUE + 3];
        let (from, full) = unindexed.take_full_values().unwrap();
        assert_eq!((from, full.len()), (at(100), 2 * ENTRIES_PER_VALUE));
        let behind = 100 + 20 * u32::try_from(ENTRIES_PER_VALUE).unwrap();
        assert_eq!(
            (unindexed.from, unindexed.entries.len()),
            (Some(at(behind)), 3)
        );
        assert!(unindexed.take_full_values().is_none());
        unindexed.entries = vec![entry(10); ENTRIES_PER_VALUE];
        assert_eq!(unindexed.take_full_values().unwrap().0, at(behind));
        assert_eq!(unindexed.from, None);
    }
}
