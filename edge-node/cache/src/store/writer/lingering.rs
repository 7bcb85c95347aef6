//! Evicted segments that are still being read. A body that has started can be read to its end, so the OS frees a
//! segment's space only when its last reader is gone. A client may take days for a large object, and thousands may do
//! so, hence the limits: beyond them, the earliest evicted segments are truncated, and responses that need them
//! continue from upstream.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::Instant;
use tracing::warn;

use crate::store::segment::Segment;

/// Evicted segments may take up to 1/`SHARE` of the cache's budget.
const SHARE: u64 = 4;
/// Minimum allowance for evicted segments: for large downloads from a small cache.
const BYTES_MIN: u64 = 1 << 30;
/// Maximum time that an evicted segment may linger, however small it is.
const AGE_MAX: Duration = Duration::from_hours(24);

/// Evicted segments, oldest first.
#[derive(Default)]
pub(super) struct LingeringSegments(VecDeque<EvictedSegment>);

struct EvictedSegment {
    segment: Weak<Segment>,
    bytes: u64,
    at: Instant,
}

impl LingeringSegments {
    /// Records that a segment of `bytes` was evicted.
    pub(super) fn add(&mut self, segment: &Arc<Segment>, bytes: u64) {
        self.0.push_back(EvictedSegment {
            segment: Arc::downgrade(segment),
            bytes,
            at: Instant::now(),
        });
    }

    /// Enforces the limits for a cache with this `budget`.
    pub(super) fn limit(&mut self, budget: u64) {
        self.0.retain(|evicted| evicted.segment.strong_count() > 0);
        let mut bytes: u64 = self.0.iter().map(|evicted| evicted.bytes).sum();
        let bytes_max = (budget / SHARE).max(BYTES_MIN);
        while let Some(oldest) = self
            .0
            .pop_front_if(|oldest| bytes > bytes_max || oldest.at.elapsed() > AGE_MAX)
        {
            bytes -= oldest.bytes;
            let Some(segment) = oldest.segment.upgrade() else {
                continue;
            };
            if let Err(error) = segment.truncate(0) {
                warn!(segment = segment.id, %error, "cannot truncate evicted segment");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_segments_stay_readable_within_a_limit() {
        let dir = tempfile::tempdir().unwrap();
        let create = |id| Arc::new(Segment::create(dir.path(), id).unwrap());
        let mut segments: Vec<_> = (0..4).map(create).collect();
        let mut lingering = LingeringSegments::default();
        for segment in &segments {
            segment.write(0, b"read").unwrap();
            lingering.add(segment, BYTES_MIN / 3 + 1);
        }
        // The last reader of one segment is gone.
        segments.truncate(3);
        for (budget, readable) in [(BYTES_MIN * SHARE * 2, [true; 3]), (0, [false, true, true])] {
            lingering.limit(budget);
            let read: Vec<_> = segments.iter().map(|s| s.read(0, 4).is_ok()).collect();
            assert_eq!(read, readable, "{budget}");
        }
        assert_eq!(lingering.0.len(), 2);
    }
}
