//! Whether a small object goes to disk at once, or only after a second request. Pure.
//!
//! About three quarters of the objects that a CDN fetches are never requested again. Writing all of them costs nothing
//! while the ring of segments turns slowly, and has advantages: objects survive a crash, a restart is warm, and the
//! digest can list them. When the ring turns fast, the same writes wear the disk and evict objects that are in use. So
//! once evicted segments are younger than `RING_CYCLE_MIN`, a new small object is held back in memory until its next
//! request. An object that is evicted from memory before that was a one-hit wonder and is never written. That slows the
//! ring down again.
//!
//! **An object that is held back is not committed:** the digest does not list it, and a crash loses it. Never held back
//! are large bodies (they do not fit in memory), variants (their marker is useless without them), and objects that
//! replace or refresh an object on disk.

use std::time::Duration;

/// Minimum time for one turn of the ring: read-optimized SSDs are rated for about one full drive write per day.
const RING_CYCLE_MIN: Duration = Duration::from_hours(24);

/// Checks whether new small objects are held back. `cycle` is the age of the oldest segment in a full ring; `None` if
/// the ring is not full, or that segment predates this process.
pub(super) fn holds_back(cycle: Option<Duration>) -> bool {
    cycle.is_some_and(|cycle| cycle < RING_CYCLE_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admission_is_restricted_if_the_disk_ring_wraps_within_a_day() {
        for (cycle, held) in [
            (None, false),
            (Some(Duration::ZERO), true),
            (Some(RING_CYCLE_MIN - Duration::from_nanos(1)), true),
            (Some(RING_CYCLE_MIN), false),
        ] {
            assert_eq!(holds_back(cycle), held, "{cycle:?}");
        }
    }
}
