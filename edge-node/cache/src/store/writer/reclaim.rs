//! Reclaiming space: the oldest segment is evicted when the budget is used up or the disk is full.

use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use runtime::process::directory::{Space, if_exists};
use settings::quantity::Bytes;
use tokio::time::Instant;
use tracing::warn;

use super::{
    AfterWrite, PendingRecord, WRITE_BATCH_BYTES, Writer, encode_record, segment_files_max,
    segment_size, u32_len,
};
use crate::store::{
    admission,
    directory::segments_dir,
    recovery::SealedSegment,
    segment::{Kind, Record, Segment},
    table::Span,
};

/// Maximum bytes copied when a segment is reclaimed (and never more than half a segment): appends wait meanwhile, for a
/// quarter of a second at most.
const REINSERT_BYTES_MAX: u64 = 256 << 20;
/// Interval at which a limit inferred from a failed write is raised by one segment.
const GROW_EVERY: Duration = Duration::from_secs(60);
/// Bytes of large objects that are copied between two batches of appends: as long as the disk has room for these, they do
/// not wait for the copy of a whole object.
const EVACUATION_STEP_BYTES: u64 = 64 << 20;
/// The part of a disk that is kept free for those appends: a batch for each step of the largest object that is copied.
const HEADROOM_PARTS: u64 = 2 * EVACUATION_STEP_BYTES / WRITE_BATCH_BYTES as u64;
/// A smaller disk needs no headroom, because copying its objects takes little time.
const HEADROOM_DISK_BYTES_MIN: u64 = 1 << 30;

impl Writer {
    pub(super) fn reinsert_bytes_max(&self) -> u64 {
        u64::from(self.segment_bytes / 2).min(REINSERT_BYTES_MAX)
    }

    /// Reclaims the oldest segments until there are few enough files and objects, and room on disk for the whole active
    /// segment and for the copies that the next reclaim makes before it frees anything.
    pub(super) fn free_space(&mut self) {
        if self.absent.is_some() {
            self.evacuation = None;
            // Evict nothing while the data directory is missing: it may come back with its segments.
            return;
        }
        self.adapt();
        let limit = self.budget.limit();
        let headroom = if limit < HEADROOM_DISK_BYTES_MIN {
            0
        } else {
            limit / HEADROOM_PARTS
        };
        let mut copied = 0;
        loop {
            let active = self.active.as_ref();
            let active = active.map_or(0, |active| active.end.max(self.segment_bytes));
            let counters = &self.shared.counters;
            let used = self.sealed.iter().map(|sealed| sealed.len).sum::<u64>()
                + u64::from(active)
                + u64::from(self.segment_bytes)
                + counters.index_bytes.load(Relaxed)
                + counters.aside_bytes.load(Relaxed);
            if self.evacuation.is_some() {
                if copied >= EVACUATION_STEP_BYTES && used <= limit {
                    return;
                }
                copied += self.evacuate_next();
                continue;
            }
            let used = used + headroom;
            let files = self.sealed.len() + 1;
            let lacks_memory = self.shared.table.memory_bytes(used) > self.table_bytes_max;
            if used <= limit
                && files <= segment_files_max(self.budget.configured())
                && !lacks_memory
            {
                return;
            }
            if self.index.compact() {
                continue;
            }
            let Some(oldest) = self.sealed.pop_front() else {
                return;
            };
            self.full |= lacks_memory || used > limit;
            if used > limit {
                self.warn_of_low_space();
            } else if lacks_memory && self.warnings.is_due("memory") {
                warn!(
                    dir = %self.shared.dir.display(),
                    objects = self.shared.table.len(),
                    "too many objects for this machine's memory; evicting the oldest although the disk has room"
                );
            }
            let large = self.copy_hot(&oldest.segment);
            if large.is_empty() {
                self.evict(&[oldest]);
            } else {
                self.evacuation = Some((Arc::clone(&oldest.segment), large));
                self.sealed.push_front(oldest);
            }
        }
    }

    /// Adapts the budget and the segment size to the free disk space.
    fn adapt(&mut self) {
        let now = Instant::now();
        if now >= self.grow_due {
            self.grow_due = now + GROW_EVERY;
            self.budget.grow(u64::from(self.segment_bytes));
        }
        let used = self.used_bytes();
        let space = self.space();
        self.budget.adapt(used, space);
        let limit = self.budget.limit();
        self.segment_bytes = segment_size(limit).min(self.file_bytes_max);
        self.shared.counters.limit_bytes.store(limit, Relaxed);
    }

    /// Returns the total and free space of the disk.
    fn space(&self) -> Option<Space> {
        Space::at(&segments_dir(&self.shared.dir))
    }

    fn used_bytes(&self) -> u64 {
        let counters = &self.shared.counters;
        let all = [
            &counters.segment_bytes,
            &counters.index_bytes,
            &counters.aside_bytes,
        ];
        all.iter().map(|bytes| bytes.load(Relaxed)).sum()
    }

    /// Logs, at a limited rate, that the cache is smaller than `cache.disk` for lack of space.
    fn warn_of_low_space(&self) {
        let configured = self.budget.configured();
        let limit = self.budget.limit();
        if limit >= configured || !self.warnings.is_due("space") {
            return;
        }
        let whole_mib = limit >> 20 << 20;
        warn!(
            dir = %self.shared.dir.display(),
            configured = %Bytes(configured),
            fits = %Bytes(whole_mib),
            "cache.disk does not fit on the disk; evicting the oldest objects to free space"
        );
    }

    /// Runs `work`, which needs disk space. While the disk is full, evicts the oldest segment and retries.
    pub(super) fn with_eviction<T>(&mut self, work: impl Fn() -> io::Result<T>) -> io::Result<T> {
        let mut done = work();
        if self.absent.is_some() {
            return done;
        }
        if done.as_ref().is_err_and(is_full) {
            let used = self.used_bytes();
            let space = self.space();
            self.budget.record_disk_full(used, space);
            self.warn_of_low_space();
        }
        while done.as_ref().is_err_and(is_full)
            && let Some(oldest) = self.sealed.pop_front()
        {
            // The disk is full, so evict the segment without copying its popular objects.
            self.evict(&[oldest]);
            done = work();
        }
        done
    }

    /// Copies as many of a segment's objects in use as fit into the active segment, then evicts it.
    pub(super) fn reclaim(&mut self, sealed: SealedSegment) {
        self.copy_hot(&sealed.segment);
        self.evict(&[sealed]);
    }

    /// Copies a segment's objects that are in use to the active segment. Returns the records of large objects that do not
    /// fit, and are worth further segments, last first.
    fn copy_hot(&mut self, segment: &Segment) -> Vec<Span> {
        self.write_out();
        let mut large = Vec::new();
        for hot in self.shared.table.hot(segment.id) {
            let available = self.reinsert_bytes.min(u64::from(self.free_bytes()));
            let credit = (self.budget.limit() / 2).saturating_sub(self.copy_debt);
            if hot.bytes <= available {
                for span in hot.spans {
                    self.copy(segment, span);
                }
                self.reinsert_bytes -= hot.bytes;
                self.copy_debt += hot.bytes;
            } else if hot.rest_bytes.is_some_and(|rest| rest <= credit) {
                self.copy_debt += hot.bytes;
                large.extend(hot.spans);
            }
        }
        self.write_out();
        large.reverse();
        large
    }

    /// Copies the next record of the evacuation, or evicts its segment after the last. Returns the bytes copied.
    fn evacuate_next(&mut self) -> u64 {
        let Some((segment, mut spans)) = self.evacuation.take() else {
            return 0;
        };
        let Some(span) = spans.pop().filter(|span| self.make_room_for_copy(*span)) else {
            // A full or lost disk may have evicted the segment meanwhile.
            let oldest = self
                .sealed
                .pop_front_if(|oldest| oldest.segment.id == segment.id);
            self.evict(oldest.as_slice());
            return 0;
        };
        self.copy(&segment, span);
        self.write_out();
        self.evacuation = Some((segment, spans));
        span.len.get().into()
    }

    /// Writes the buffer, and starts a new segment if the active one has no room for `span`. Returns false if that fails.
    fn make_room_for_copy(&mut self, span: Span) -> bool {
        self.write_out();
        if self.free_bytes() >= span.len.get() {
            return true;
        }
        self.seal();
        self.begin_segment().is_ok()
    }

    /// Evicts the objects in consecutive segments, and removes their files.
    pub(super) fn evict(&mut self, segments: &[SealedSegment]) {
        let Some((first, last)) = segments.first().zip(segments.last()) else {
            return;
        };
        // Objects that were copied to a newer segment are no longer listed in these, so they are not evicted.
        let evicted = self.shared.table.evict(first.segment.id..=last.segment.id);
        if !evicted.is_empty() {
            (self.on_evicted)(&evicted);
        }
        let count = evicted.len() as u64;
        self.shared
            .counters
            .evicted_objects
            .fetch_add(count, Relaxed);
        for SealedSegment { segment, len, .. } in segments {
            self.shared.segments_mut().remove(&segment.id);
            if let Err(error) = if_exists(segment.unlink()) {
                self.report_error(&Arc::new(error));
            }
            self.shared.counters.segment_bytes.fetch_sub(*len, Relaxed);
            self.index.drop_segment(segment.id);
            self.lingering.add(segment, *len);
        }
    }

    fn copy(&mut self, from: &Segment, span: Span) {
        let read = from.read(span.at.offset, span.len.get());
        // Drop an unreadable record.
        let Some(record) = read.ok().and_then(Record::decode) else {
            return;
        };
        let entry = record.entry;
        // At the next start, a copy would bring back an object that has been removed or replaced meanwhile.
        if entry.kind == Kind::Object
            && self
                .shared
                .table
                .slot(entry.key)
                .is_none_or(|slot| slot.span != span)
        {
            return;
        }
        let offset = self
            .active
            .as_ref()
            .map_or(0, |active| active.end + u32_len(&self.buffer));
        encode_record(&entry, &record.meta, &record.body, &mut self.buffer);
        self.pending.push(PendingRecord {
            offset,
            entry,
            then: AfterWrite::Moved(span.at),
        });
        if self.buffer.len() >= WRITE_BATCH_BYTES {
            self.write_out();
        }
    }

    /// Updates whether the store holds back new small objects.
    pub(super) fn update_admission(&self) {
        let oldest = self.sealed.front().filter(|_| self.full);
        let cycle = oldest.and_then(|oldest| Some(oldest.created?.elapsed()));
        let held_back = admission::holds_back(cycle);
        self.shared.holds_back.store(held_back, Relaxed);
    }
}

/// Checks whether an error means a full disk or an exceeded quota.
fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}
