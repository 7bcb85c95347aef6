//! Keys that clients have modified, and when, so that older copies are no longer served. If one URL has many objects
//! (slices, or objects keyed by headers or cookies), only this table shows that they are outdated.
//!
//! The table is in memory. Only a marker survives a restart: the latest time at which a change may have happened. Older
//! objects may be outdated, so each is checked with the origin once.

use std::{
    path::Path,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use object::key::{Key, KeyMap};
use runtime::sync::locked;

use crate::dirty_marker::{CHANGES_FILE, DirtyMarker};

/// Maximum number of keys in the table. When it is full, the older half is dropped.
const KEYS_MAX: usize = 65_536;

/// The table of modified keys.
pub(crate) struct Changes {
    /// When keys were changed, in Unix milliseconds.
    changed_at: Mutex<KeyMap<u64>>,
    /// The on-disk marker with the latest time at which a client may have modified an object.
    pub(super) marker: DirtyMarker,
    /// The time of the first request: all objects that this process fetched are newer.
    first_request_ms: OnceLock<u64>,
    /// The time of the newest change that was dropped from the table.
    forgotten_ms: AtomicU64,
}

/// The times up to which fetched objects must be checked with the origin once, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Doubts {
    any_ms: u64,
    many_objects_ms: u64,
}

impl Doubts {
    /// Checks whether an object may predate a change. If its URL has only one object, a change removes that, so it can
    /// remain only on a volume that was out.
    pub fn cover(self, fetched_ms: u64, has_many_objects: bool) -> bool {
        fetched_ms <= self.any_ms || has_many_objects && fetched_ms <= self.many_objects_ms
    }
}

impl Changes {
    /// Reads the marker that an earlier process left in `dir`.
    pub(crate) fn open(dir: &Path) -> Self {
        Self {
            changed_at: Mutex::default(),
            marker: DirtyMarker::open(dir.join(CHANGES_FILE)),
            first_request_ms: OnceLock::new(),
            forgotten_ms: AtomicU64::new(0),
        }
    }

    /// Records that a client has modified `key`.
    pub(crate) fn record(&self, key: Key, now_ms: u64) {
        let mut changed_at = locked(&self.changed_at);
        if changed_at.len() >= KEYS_MAX {
            let mut times: Vec<u64> = changed_at.values().copied().collect();
            let middle = times.len() / 2;
            let forgotten_ms = *times.select_nth_unstable(middle).1;
            changed_at.retain(|_, at_ms| *at_ms > forgotten_ms);
            self.forgotten_ms.fetch_max(forgotten_ms, Ordering::Relaxed);
        }
        changed_at.insert(key, now_ms);
    }

    /// Returns when `key` was last modified; `None` if it is not in the table.
    pub(crate) fn at_ms(&self, key: Key) -> Option<u64> {
        let changed_at = locked(&self.changed_at);
        changed_at.get(&key).copied()
    }

    /// Returns the keys in the table that were modified at `from_ms` or later.
    pub(crate) fn since(&self, from_ms: u64) -> Vec<Key> {
        let changed_at = locked(&self.changed_at);
        let changed = changed_at.iter().filter(|(_, at_ms)| **at_ms >= from_ms);
        changed.map(|(key, _)| *key).collect()
    }

    /// Returns the doubtful times. `volumes_ms` is that of the volumes that were out.
    pub(super) fn doubts(&self, volumes_ms: u64, now_ms: u64) -> Doubts {
        Doubts {
            any_ms: volumes_ms.min(self.first_request_ms(now_ms)),
            many_objects_ms: self.unknown_ms(now_ms),
        }
    }

    fn first_request_ms(&self, now_ms: u64) -> u64 {
        // Subtract 1 ms, because the first request's object may be fetched in the same millisecond.
        *self
            .first_request_ms
            .get_or_init(|| now_ms.saturating_sub(1))
    }

    /// Returns a cutoff time: an object fetched up to then may predate a modification that is no longer in the table.
    fn unknown_ms(&self, now_ms: u64) -> u64 {
        let first_request_ms = self.first_request_ms(now_ms);
        let forgotten_ms = self.forgotten_ms.load(Ordering::Relaxed);
        self.marker
            .inherited_ms()
            .min(first_request_ms)
            .max(forgotten_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: usize) -> Key {
        Key::of(&[&n.to_le_bytes()])
    }

    #[test]
    fn dropped_keys_do_not_count_as_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let changes = Changes::open(dir.path());
        assert_eq!(changes.unknown_ms(500), 0);
        let at_ms = |n: usize| 1_000 + n as u64;
        for n in 0..KEYS_MAX {
            changes.record(key(n), at_ms(n));
        }
        assert_eq!(changes.at_ms(key(7)), Some(at_ms(7)));
        changes.record(key(KEYS_MAX), at_ms(KEYS_MAX));
        let half = KEYS_MAX / 2;
        assert_eq!(changes.unknown_ms(at_ms(KEYS_MAX)), at_ms(half));
        for (n, changed_at) in [
            (7, false),
            (half, false),
            (half + 1, true),
            (KEYS_MAX, true),
        ] {
            assert_eq!(changes.at_ms(key(n)), changed_at.then_some(at_ms(n)), "{n}");
        }
    }

    #[test]
    fn a_dirty_marker_from_an_earlier_process_is_capped_at_the_first_request() {
        let dir = tempfile::tempdir().unwrap();
        for (text, unknown_ms) in [("5000", 5_000), ("65000", 9_999), ("soon", 9_999)] {
            std::fs::write(dir.path().join(CHANGES_FILE), text).unwrap();
            let changes = Changes::open(dir.path());
            let found = [10_000, 90_000].map(|now| changes.unknown_ms(now));
            assert_eq!(found, [unknown_ms; 2], "{text}");
        }
    }
}
