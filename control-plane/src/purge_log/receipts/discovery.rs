//! Edge discovery: whether this control plane knows all live edges. Gossip needs several rounds to report them after a
//! start, and again after a stall, when it considers all other nodes dead. Edges poll the purge log once a second,
//! learn that purges do not wait for them, and register with `POST /v1/join`. No I/O.

use std::time::Duration;

use runtime::clock::Moment;
use tokio::time::Instant;

/// Number of gossip rounds after which every live node is known.
const SETTLING_ROUNDS: u32 = 10;
/// Minimum discovery time, however short a gossip round is. Edges need one second to join, and nodes that were already
/// partitioned before the start are known after two.
const SETTLING_MIN: Duration = Duration::from_secs(3);
/// Discovery time after the first edge appears: the number of gossip rounds, and the minimum duration.
const FIRST_EDGE_ROUNDS: u32 = 5;
const FIRST_EDGE_MIN: Duration = Duration::from_millis(1_500);
/// Maximum discovery time, however long a gossip round is. Less than a purge request [waits](super::WAIT_MAX).
const DISCOVERY_MAX: Duration = Duration::from_secs(9);
/// Number of rounds without a message after which gossip may consider other nodes dead.
const STALL_ROUNDS: u32 = 5;
/// Minimum gap between heartbeats that counts as a stall of this process. Normal scheduling delays are shorter.
const STALL_MIN: Duration = Duration::from_millis(500);
/// Upper limit of the heartbeat gap that counts as a stall of this process. An edge gives up joining after two seconds,
/// so a longer stall could miss the join.
const STALL_MAX: Duration = Duration::from_millis(1_500);

#[derive(Debug)]
pub(super) struct Discovery {
    settling: Duration,
    after_first_edge: Duration,
    stall: Duration,
    /// Time of this process's last heartbeat.
    last_heartbeat: Moment,
    /// The time from which all live edges are known.
    settled_at: Instant,
}

impl Discovery {
    /// Starts discovery at `now`, with one gossip round per `interval`.
    pub(super) fn new(interval: Duration, now: Moment) -> Self {
        let settling = (interval * SETTLING_ROUNDS).clamp(SETTLING_MIN, DISCOVERY_MAX);
        Self {
            settling,
            after_first_edge: (interval * FIRST_EDGE_ROUNDS).clamp(FIRST_EDGE_MIN, DISCOVERY_MAX),
            stall: (interval * STALL_ROUNDS).clamp(STALL_MIN, STALL_MAX),
            last_heartbeat: now,
            settled_at: now.instant() + settling,
        }
    }

    /// Creates a state in which edge discovery is always complete.
    #[cfg(test)]
    pub(super) fn settled(now: Moment) -> Self {
        Self {
            settling: Duration::ZERO,
            after_first_edge: Duration::ZERO,
            stall: Duration::MAX,
            last_heartbeat: now,
            settled_at: now.instant(),
        }
    }

    /// Returns the maximum interval between two calls of [`Discovery::heartbeat`].
    pub(super) fn heartbeat_interval(&self) -> Duration {
        self.stall / 4
    }

    /// Records a heartbeat of this process. Returns true if the process was stalled.
    pub(super) fn heartbeat(&mut self, now: Moment) -> bool {
        let has_stalled = now.since(self.last_heartbeat) > self.stall;
        if has_stalled {
            self.settled_at = now.instant() + self.settling;
        }
        self.last_heartbeat = now;
        has_stalled
    }

    /// Extends discovery because the first edge appeared at `now`.
    pub(super) fn first_edge_seen(&mut self, now: Instant) {
        self.settled_at = self.settled_at.max(now + self.after_first_edge);
    }

    /// Returns when all live edges will be known, or `None` if they already are.
    pub(super) fn settles_at(&self, now: Instant) -> Option<Instant> {
        (self.settled_at > now).then_some(self.settled_at)
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use runtime::clock::Clock;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn edge_discovery_takes_several_gossip_rounds_after_a_start_or_stall() {
        let clock = Clock::tokio(UNIX_EPOCH);
        let begun = Instant::now();
        let mut discovery = Discovery::new(Duration::from_millis(300), clock.moment());
        let at = |ms| begun + Duration::from_millis(ms);
        for (ms, event, settles_ms) in [
            (0, "start", Some(3_000)),
            (1_000, "meets", Some(3_000)),
            (2_500, "", Some(3_000)),
            (3_000, "", None),
            // The first edge appears long after startup, which extends edge discovery.
            (60_000, "meets", Some(61_500)),
            (61_500, "", None),
            // A short stall of this process has no effect; a long one restarts edge discovery.
            (63_000, "stall", None),
            (78_000, "stall", Some(81_000)),
            (80_999, "", Some(81_000)),
            (81_000, "", None),
        ] {
            let every = discovery.heartbeat_interval();
            while event != "stall" && Instant::now() + every < at(ms) {
                advance(every).await;
                assert!(!discovery.heartbeat(clock.moment()));
            }
            advance(at(ms) - Instant::now()).await;
            discovery.heartbeat(clock.moment());
            if event == "meets" {
                discovery.first_edge_seen(at(ms));
            }
            let settles_at = discovery.settles_at(at(ms));
            assert_eq!(settles_at, settles_ms.map(at), "{ms} {event}");
        }
    }

    /// While a machine is suspended, the monotonic clock stops too.
    #[tokio::test(start_paused = true)]
    async fn a_suspend_counts_as_a_stall() {
        let at = |second| Clock::fixed(UNIX_EPOCH + Duration::from_secs(second)).moment();
        let mut discovery = Discovery::settled(at(100));
        discovery.stall = STALL_MAX;
        assert!(!discovery.heartbeat(at(101)));
        assert!(discovery.heartbeat(at(161)));
    }
}
