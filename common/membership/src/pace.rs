//! How often a node gossips, and when another counts as dead. Both follow the size of the cluster, because each message
//! lists all nodes. Pure.

use std::time::Duration;

/// Size of a message on the wire: its headers, and the part for each node.
const MESSAGE_BYTES: f64 = 130.0;
const NODE_BYTES: f64 = 22.0;
/// Bytes that a node sends per second while nothing changes, and while it spreads changes.
const IDLE_BYTES_PER_S: f64 = 5_500.0;
const BUSY_BYTES_PER_S: f64 = 20_000.0;
/// Maximum number of exchanges that a node starts in one round.
pub(super) const EXCHANGES_MAX: usize = 3;
/// Minimum number of rounds between two exchanges of an idle node.
const IDLE_ROUNDS_MIN: f64 = 2.0;
/// Minimum number of rounds without a new heartbeat after which a node is dead.
const SILENT_ROUNDS_MIN: u32 = 9;
/// The number of nodes for which periodic work takes one more interval, and the most intervals that it takes.
const SLOWDOWN_NODES: usize = 64;
const SLOWDOWN_MAX: usize = 4;
/// The lateness of a round that shows an overloaded machine. In a large cluster, faster gossip would add much to the load.
const OVERLOAD_LATENESS: Duration = Duration::from_millis(10);

/// Returns the factor for the intervals of work that goes through all `nodes`.
pub(super) fn slowdown(nodes: usize) -> u32 {
    (1 + nodes / SLOWDOWN_NODES).min(SLOWDOWN_MAX) as u32
}

/// The gossip rates for a cluster of one size.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// Exchanges that a node starts per round while nothing changes.
    pub idle: f64,
    /// The same while it spreads changes.
    pub busy: f64,
    /// The number of exchanges with which a node spreads a change.
    pub per_change: f64,
    /// The time without a new heartbeat after which a node is dead.
    pub timeout: Duration,
    /// By how much `timeout` exceeds that of a small cluster.
    pub delay: Duration,
    /// A round that starts later than this keeps the idle rate.
    lateness_max: Duration,
}

impl Pace {
    /// Returns the pace for a cluster of `nodes` with one round per `interval`.
    pub(super) fn of(nodes: usize, interval: Duration) -> Self {
        let lateness_max = match slowdown(nodes) {
            1 => Duration::MAX,
            _ => OVERLOAD_LATENESS,
        };
        let nodes = nodes.max(1) as f64;
        // A node starts an exchange as often as it responds to one.
        let exchange_bytes = 2.0 * (MESSAGE_BYTES + NODE_BYTES * nodes);
        let per_round = |bytes_per_s: f64| bytes_per_s * interval.as_secs_f64() / exchange_bytes;
        let idle = per_round(IDLE_BYTES_PER_S).min(1.0 / IDLE_ROUNDS_MIN);
        // A heartbeat reaches the last node after about ln(nodes) exchanges of each.
        let spread = 1.0 + 2.0 * nodes.ln();
        let timeout_min = interval * SILENT_ROUNDS_MIN;
        let timeout = interval.mul_f64(spread / idle).max(timeout_min);
        Self {
            idle,
            busy: per_round(BUSY_BYTES_PER_S).min(EXCHANGES_MAX as f64),
            per_change: 4.0 + nodes.ln(),
            timeout,
            delay: timeout - timeout_min,
            lateness_max,
        }
    }
}

/// The exchanges that a node owes.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// The fraction of an exchange that is left from earlier rounds.
    due: f64,
    /// The exchanges that remain to spread the last change.
    urgent: f64,
}

impl Schedule {
    /// Returns the number of exchanges to start in this round. `lateness` is the time for which it has been due.
    pub(super) fn next_round(&mut self, pace: &Pace, has_news: bool, lateness: Duration) -> usize {
        if has_news {
            self.urgent = pace.per_change;
        }
        self.due += if self.urgent > 0.0 && lateness <= pace.lateness_max {
            pace.busy
        } else {
            pace.idle
        };
        let count = self.due.floor();
        self.due -= count;
        self.urgent = (self.urgent - count).max(0.0);
        count as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(300);

    #[test]
    fn a_larger_cluster_gossips_less_often_and_waits_longer() {
        for (nodes, exchanges_per_minute, timeout_s) in [
            (1, 100, 2),
            (4, 100, 2),
            (30, 100, 4),
            (200, 36, 19),
            (1_000, 7, 119),
        ] {
            let pace = Pace::of(nodes, INTERVAL);
            let mut schedule = Schedule::default();
            let exchanges: usize = (0..200)
                .map(|_| schedule.next_round(&pace, false, Duration::ZERO))
                .sum();
            let found = (exchanges, pace.timeout.as_secs());
            assert_eq!(found, (exchanges_per_minute, timeout_s), "{nodes}");
        }
    }

    #[test]
    fn periodic_work_slows_down_only_in_large_clusters() {
        assert_eq!([0, 63, 64, 200, 1_000].map(slowdown), [1, 1, 2, 4, 4]);
    }

    #[test]
    fn a_change_speeds_up_a_few_rounds() {
        let pace = Pace::of(4, INTERVAL);
        let mut schedule = Schedule::default();
        let rounds = [true, false, false, false, false, false];
        let exchanges = rounds.map(|has_news| schedule.next_round(&pace, has_news, INTERVAL));
        assert_eq!(exchanges, [3, 3, 0, 1, 0, 1]);
    }

    #[test]
    fn an_overloaded_node_of_a_large_cluster_keeps_the_idle_rate() {
        let exchanges = [1, 50].map(Duration::from_millis).map(|lateness| {
            let pace = Pace::of(200, INTERVAL);
            let mut schedule = Schedule::default();
            let rounds = (0..200).map(|_| schedule.next_round(&pace, true, lateness));
            rounds.sum::<usize>()
        });
        assert_eq!(exchanges, [132, 36]);
    }
}
