//! How much of its disk the cache may use: `cache.disk`, or less where that does not fit. Pure.
//!
//! The limit includes the disk's free space, minus a reserve for purges, the index and certificates. So the cache
//! yields space to other programs, and takes it back when it is free again. The OS does not report quotas: under one, a
//! failed write shows how much fits, and the limit is raised a little from time to time.

use runtime::process::directory::Space;

/// The cache leaves 1/`RESERVE_SHARE` of the disk free.
const RESERVE_SHARE: u64 = 50;
/// The lower and upper bounds of the free reserve.
const RESERVE_BYTES_MIN: u64 = 1 << 20;
const RESERVE_BYTES_MAX: u64 = 256 << 20;

/// A write that fails for lack of space although more than this is free has hit a quota.
const WRITE_BYTES_MAX: u64 = 8 << 20;

/// The disk space limit of a cache.
#[derive(Debug)]
pub(super) struct DiskBudget {
    /// The value of `cache.disk`.
    configured: u64,
    /// The limit inferred when a write hit a quota.
    quota_limit: u64,
    limit: u64,
}

impl DiskBudget {
    pub(super) fn new(configured: u64) -> Self {
        Self {
            configured,
            quota_limit: u64::MAX,
            limit: configured,
        }
    }

    /// Returns the value of `cache.disk`.
    pub(super) fn configured(&self) -> u64 {
        self.configured
    }

    /// Returns the current size limit.
    pub(super) fn limit(&self) -> u64 {
        self.limit
    }

    /// Adapts the limit to the disk, of which the cache uses `used` bytes. `space` is `None` if the OS reports nothing.
    pub(super) fn adapt(&mut self, used: u64, space: Option<Space>) {
        let available = space.map_or(u64::MAX, |space| {
            let all = used.saturating_add(space.free);
            all.saturating_sub(reserve(space.total))
        });
        self.limit = self.configured.min(self.quota_limit).min(available);
    }

    /// Records that a write failed for lack of space while the cache used `used` bytes.
    pub(super) fn record_disk_full(&mut self, used: u64, space: Option<Space>) {
        if space.is_none_or(|space| space.free > WRITE_BYTES_MAX) {
            self.quota_limit = used.saturating_sub(reserve(used));
        }
        self.adapt(used, space);
    }

    /// Raises the limit inferred from a quota by `bytes`, to probe whether more fits now.
    pub(super) fn grow(&mut self, bytes: u64) {
        self.quota_limit = self.quota_limit.saturating_add(bytes);
    }
}

fn reserve(total: u64) -> u64 {
    (total / RESERVE_SHARE).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    #[test]
    fn limit_follows_the_free_space() {
        for (what, configured, used, total, free, limit) in [
            ("plenty", 10 * GIB, 0, 100 * GIB, 90 * GIB, 10 * GIB),
            ("a smaller disk", 10 * GIB, 0, GIB, GIB, GIB - GIB / 50),
            (
                "other files fill the disk",
                10 * GIB,
                4 * GIB,
                20 * GIB,
                0,
                4 * GIB - 256 * MIB,
            ),
            (
                "the other files are deleted",
                10 * GIB,
                4 * GIB,
                20 * GIB,
                9 * GIB,
                10 * GIB,
            ),
            ("a tiny disk", GIB, 0, 24 * MIB, 16 * MIB, 15 * MIB),
            ("no room at all", GIB, 0, 24 * MIB, 0, 0),
        ] {
            let mut budget = DiskBudget::new(configured);
            let is_read_only = false;
            budget.adapt(
                used,
                Some(Space {
                    total,
                    free,
                    is_read_only,
                }),
            );
            assert_eq!(budget.limit(), limit, "{what}");
            budget.adapt(used, None);
            assert_eq!(budget.limit(), configured, "{what}");
        }
    }

    #[test]
    fn a_disk_quota_is_detected_from_failed_writes_and_probed_again() {
        let mut budget = DiskBudget::new(10 * GIB);
        let full = Space {
            total: 20 * GIB,
            free: MIB,
            is_read_only: false,
        };
        budget.record_disk_full(5 * GIB, Some(full));
        assert_eq!(budget.limit(), 5 * GIB + MIB - 256 * MIB);
        budget.adapt(5 * GIB, None);
        assert_eq!(budget.limit(), 10 * GIB, "a full disk is not a quota");
        budget.record_disk_full(GIB, None);
        let quota_limit = GIB - GIB / 50;
        assert_eq!(budget.limit(), quota_limit);
        budget.adapt(quota_limit, None);
        assert_eq!(budget.limit(), quota_limit);
        budget.grow(64 * MIB);
        budget.adapt(quota_limit, None);
        assert_eq!(budget.limit(), quota_limit + 64 * MIB);
        for _ in 0..200 {
            budget.grow(64 * MIB);
        }
        budget.adapt(quota_limit, None);
        assert_eq!(budget.limit(), 10 * GIB);
    }
}
