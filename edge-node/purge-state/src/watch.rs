//! Whether a node may have missed a purge. No I/O.
//!
//! Control planes push purges, so silence can mean that there are none, or that this node is cut off. A *check* tells
//! the difference: this node requests the end of the log from another, and pulls missing records. A successful check
//! proves that nothing was missing when it began, not when the response arrived, because the response may have waited
//! in a socket while this process was suspended.
//!
//! Only a control plane's confirmation counts. A dishonest peer could claim that nothing is missing while it hides a
//! purge. So a check that reaches only peers shows only that no other node reports newer purges. A control plane with
//! an external store may be cut off from it, so its confirmation is dated to the store's last response.
//!
//! A site without a `purge_limit` prefers availability: it also accepts a check in which this node reached a
//! [majority](purge::is_majority) of the edges and had every purge that they announced.

use std::time::Duration;

use runtime::clock::millis;
use site::PURGE_LIMIT_DEFAULT;
use wire::Outage;

/// Without a successful check for this long, a node counts as cut off, and runs a check before it serves from its
/// cache. Every site tolerates a control plane confirmation of this age.
pub const CUT_OFF: Duration = Duration::from_secs(2);
/// Time between regular checks for missed purges.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time without a control plane after which an outage is reported: longer than a control plane takes to restart.
const OUTAGE_AFTER: Duration = Duration::from_secs(5);

/// The state of the checks for missed purges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncState {
    /// There is no control plane, so no check is needed.
    Off,
    /// No check has succeeded since startup. Holds the time of the last control plane confirmation before it (Unix
    /// milliseconds), which still counts because the purges up to then are on disk.
    CatchingUp(Option<u64>),
    /// A check for missed purges has succeeded since startup.
    Checked(LastCheck),
}

/// The times of the last successful checks for missed purges, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastCheck {
    /// When a control plane last confirmed that no record is missing.
    head_ms: u64,
    /// When the last successful check began, whichever node responded.
    checked_ms: u64,
    /// When the last check began that reached a majority of the edges.
    majority_ms: u64,
}

impl SyncState {
    /// Records a successful check for missed purges that began at `started_ms`. It relies on a control plane's
    /// confirmation that was `age_ms` old at that time. Returns whether it was the first check since startup.
    pub(super) fn record_check(&mut self, started_ms: u64, age_ms: u64, now_ms: u64) -> bool {
        let started_ms = started_ms.min(now_ms);
        let fresh = LastCheck {
            head_ms: started_ms.saturating_sub(age_ms),
            checked_ms: started_ms,
            majority_ms: 0,
        };
        match *self {
            Self::Off => false,
            Self::CatchingUp(_) => {
                *self = Self::Checked(fresh);
                true
            }
            Self::Checked(before) => {
                // After this node's clock was set back, the old times lie in the future and must not count.
                let newer = |before_ms: u64, fresh_ms: u64| {
                    if before_ms > now_ms {
                        fresh_ms
                    } else {
                        before_ms.max(fresh_ms)
                    }
                };
                *self = Self::Checked(LastCheck {
                    head_ms: newer(before.head_ms, fresh.head_ms),
                    checked_ms: newer(before.checked_ms, fresh.checked_ms),
                    majority_ms: newer(before.majority_ms, fresh.majority_ms),
                });
                false
            }
        }
    }

    /// Records a check that reached only peers, which leaves the time of the last control plane confirmation unchanged.
    pub(super) fn record_peer_check(&mut self, started_ms: u64, now_ms: u64) -> bool {
        let Some(head_ms) = self.head_ms() else {
            return false;
        };
        let age_ms = if head_ms > now_ms {
            // The clock was set back after the last control plane confirmation, so its age is unknown.
            u64::MAX
        } else {
            started_ms.saturating_sub(head_ms)
        };
        self.record_check(started_ms, age_ms, now_ms)
    }

    /// Records that the check that began at `started_ms` reached a majority of the edges.
    pub(super) fn record_majority(&mut self, started_ms: u64) {
        if let Self::Checked(last_check) = self {
            last_check.majority_ms = started_ms;
        }
    }

    /// Returns the time (Unix milliseconds) until which the cache can be used for every site.
    pub(super) fn sure_until_ms(self) -> u64 {
        match self {
            Self::Off => u64::MAX,
            Self::CatchingUp(_) => 0,
            Self::Checked(last_check) => last_check.head_ms.saturating_add(millis(CUT_OFF)),
        }
    }

    /// Checks whether the cache can be used for a site with this `purge_limit`.
    pub(super) fn is_sure(self, now_ms: u64, limit: Option<Duration>) -> bool {
        let Self::Checked(last) = self else {
            return self == Self::Off;
        };
        let (since_ms, limit) = match limit {
            Some(limit) => (last.head_ms, limit),
            None => (last.head_ms.max(last.majority_ms), PURGE_LIMIT_DEFAULT.0),
        };
        now_ms < self.sure_until_ms() || now_ms.saturating_sub(since_ms) <= millis(limit)
    }

    /// Returns how this node serves without a control plane; `None` unless it has lacked one for [`OUTAGE_AFTER`].
    pub(super) fn outage(self, now_ms: u64) -> Option<Outage> {
        let is_recent = |age_ms| age_ms < millis(OUTAGE_AFTER);
        match self.is_sure(now_ms, None) {
            false => Some(Outage::Revalidating),
            true if self == Self::Off || self.age_ms(now_ms).is_some_and(is_recent) => None,
            true => Some(Outage::Serving),
        }
    }

    /// Returns whether a request should wait for a check. It should not right after another check, nor once `limit` has
    /// passed: regular checks continue anyway, and requests go to the origin until one succeeds.
    pub(super) fn is_worth_a_check(self, now_ms: u64, limit: Option<Duration>) -> bool {
        self.is_cut_off(now_ms) && self.is_sure(now_ms, limit)
    }

    /// Returns whether the last successful check is too old.
    pub(super) fn is_cut_off(self, now_ms: u64) -> bool {
        match self {
            Self::Off | Self::CatchingUp(_) => false,
            Self::Checked(last_check) => {
                now_ms >= last_check.checked_ms.saturating_add(millis(CUT_OFF))
            }
        }
    }

    /// Returns the age of the last control plane confirmation in milliseconds, for other nodes; `None` if it is
    /// unknown, or if the clock was set back.
    pub(super) fn age_ms(self, now_ms: u64) -> Option<u64> {
        now_ms.checked_sub(self.head_ms()?)
    }

    /// Returns when a control plane last confirmed that no record is missing, in Unix milliseconds.
    pub(super) fn head_ms(self) -> Option<u64> {
        match self {
            Self::Off => None,
            Self::CatchingUp(head_ms) => head_ms,
            Self::Checked(last_check) => Some(last_check.head_ms),
        }
    }

    /// Returns whether a check has succeeded since startup, or none is needed.
    pub(super) fn has_caught_up(self) -> bool {
        !matches!(self, Self::CatchingUp(_))
    }

    /// Returns why this node may have missed a purge; `None` if it is up to date.
    pub(super) fn doubt(self, now_ms: u64) -> Option<&'static str> {
        match self {
            Self::CatchingUp(_) => Some("catching up with purges"),
            _ if now_ms < self.sure_until_ms() => None,
            _ if self.is_cut_off(now_ms) => Some("cut off from the control plane and all peers"),
            _ => {
                Some("cut off from the control plane, or the control plane cannot reach its store")
            }
        }
    }
}

/// Returns by at least how many milliseconds this node's clock is ahead of another one, which showed `other_ms` at some
/// time between `from_ms` and `until_ms`; negative if it is behind.
pub(super) fn clock_ahead_ms(from_ms: u64, until_ms: u64, other_ms: u64) -> i64 {
    let first = from_ms.min(until_ms);
    let last = from_ms.max(until_ms);
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    if other_ms < first {
        signed(first - other_ms)
    } else if other_ms > last {
        -signed(other_ms - last)
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Option<Duration> = Some(Duration::from_secs(30));

    #[test]
    fn a_node_is_up_to_date_while_checks_succeed() {
        let mut watch = SyncState::CatchingUp(None);
        assert!(!watch.is_sure(1_000, LIMIT) && !watch.has_caught_up());
        assert!(!watch.is_worth_a_check(1_000, LIMIT));
        assert_eq!(watch.sure_until_ms(), 0);
        assert!(watch.record_check(1_000, 0, 1_200));
        assert_eq!(watch.sure_until_ms(), 3_000);
        for (now_ms, limit, sure, worth) in [
            (1_200, LIMIT, true, false),
            (2_999, LIMIT, true, false),
            (3_000, LIMIT, true, true),
            (31_000, LIMIT, true, true),
            (31_001, LIMIT, false, false),
            (2_999, Some(Duration::ZERO), true, false),
            (3_000, Some(Duration::ZERO), false, false),
        ] {
            assert_eq!(watch.is_sure(now_ms, limit), sure, "{now_ms}");
            assert_eq!(watch.is_worth_a_check(now_ms, limit), worth, "{now_ms}");
        }
        assert_eq!(watch.doubt(2_999), None);
        assert!(watch.doubt(3_000).is_some());
        // A check counts from when it began, so a late response does not extend the time in which hits are allowed.
        assert!(!watch.record_check(900, 0, 50_000));
        assert_eq!(watch.sure_until_ms(), 3_000);
        assert!(!watch.record_check(50_000, 0, 50_100));
        assert!(watch.is_sure(50_100, Some(Duration::ZERO)));
    }

    #[test]
    fn checks_with_peers_do_not_extend_the_confirmation() {
        let mut watch = SyncState::CatchingUp(None);
        assert!(!watch.record_peer_check(900, 910) && !watch.has_caught_up());
        watch.record_check(1_000, 0, 1_100);
        for now_ms in (2_000..=60_000).step_by(1_000) {
            assert!(!watch.record_peer_check(now_ms - 10, now_ms));
            assert_eq!(watch.age_ms(now_ms), Some(now_ms - 1_000));
            assert_eq!(watch.is_sure(now_ms, LIMIT), now_ms <= 31_000, "{now_ms}");
            // Requests do not wait for another check.
            assert!(!watch.is_worth_a_check(now_ms, LIMIT), "{now_ms}");
        }
        assert!(watch.doubt(60_000).is_some());
        watch.record_check(61_000, 0, 61_010);
        assert!(watch.is_sure(61_020, LIMIT));
    }

    /// No control plane is reachable.
    #[test]
    fn a_confirmation_from_before_a_restart_still_counts() {
        let mut watch = SyncState::CatchingUp(Some(1_000));
        assert!(!watch.is_sure(4_000, LIMIT));
        assert!(watch.record_peer_check(4_000, 4_010));
        for (now_ms, sure) in [(4_010, true), (31_000, true), (31_001, false)] {
            assert_eq!(watch.is_sure(now_ms, LIMIT), sure, "{now_ms}");
        }
    }

    #[test]
    fn setting_the_clock_back_does_not_extend_the_confirmation() {
        let mut watch = SyncState::CatchingUp(None);
        watch.record_check(100_000, 0, 100_000);
        // After the clock is set back, the node reports no confirmation age to other nodes.
        assert_eq!(watch.age_ms(5_100), None);
        assert!(!watch.record_check(5_000, 0, 5_100));
        assert_eq!(watch.sure_until_ms(), 7_000);
        // The age of the last control plane confirmation is no longer known.
        watch.record_check(1_000_000, 0, 1_000_000);
        watch.record_peer_check(500_000, 500_100);
        assert!(!watch.is_sure(500_100, LIMIT));
    }

    #[test]
    fn clock_skew_excludes_the_round_trip_time() {
        for (from_ms, until_ms, other_ms, ahead_ms) in [
            (1_000, 1_300, 1_000, 0),
            (1_000, 1_300, 1_300, 0),
            (1_000, 1_300, 900, 100),
            (1_000, 1_300, 1_350, -50),
            (3_601_000, 3_601_020, 1_010, 3_599_990),
            (5, 5, u64::MAX, -i64::MAX),
        ] {
            let ahead = clock_ahead_ms(from_ms, until_ms, other_ms);
            assert_eq!(ahead, ahead_ms, "{from_ms} {until_ms} {other_ms}");
        }
    }

    #[test]
    fn a_node_without_a_control_plane_is_always_up_to_date() {
        let mut watch = SyncState::Off;
        assert!(!watch.record_check(1, 0, 1));
        assert!(watch.is_sure(u64::MAX - 1, Some(Duration::ZERO)) && watch.has_caught_up());
        assert!(!watch.is_worth_a_check(1, LIMIT));
        assert_eq!(watch.doubt(1), None);
        assert_eq!(watch.age_ms(1), None);
    }

    #[test]
    fn a_majority_keeps_serving_unless_the_site_sets_a_limit() {
        let mut watch = SyncState::CatchingUp(None);
        watch.record_check(1_000, 0, 1_000);
        assert_eq!(watch.outage(2_000), None);
        watch.record_peer_check(600_000, 600_000);
        assert_eq!(watch.outage(600_000), Some(Outage::Revalidating));
        watch.record_majority(600_000);
        watch.record_peer_check(601_000, 601_000);
        assert!(watch.is_sure(630_000, None) && !watch.is_sure(630_000, LIMIT));
        assert_eq!(watch.outage(630_000), Some(Outage::Serving));
        assert_eq!(watch.outage(630_001), Some(Outage::Revalidating));
        assert_eq!(SyncState::Off.outage(630_001), None);
    }
}
