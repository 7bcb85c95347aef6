//! Nodes with wrong clocks, detected from their signed requests. Gossip drops the messages of such a node, so it is
//! invisible there. But it polls the purge log once a second, and signs these requests with its own time.
//!
//! An attacker that replays a node's old request can get that node listed here, but nothing more.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use link::auth::TIME_WINDOW;
use membership::{NODES_MAX, node::NodeId};
use purge::is_majority;
use runtime::sync::locked;
use tokio::time::sleep;
use tracing::warn;
use wire::{ClockSkew, PurgeReceipt, PurgeState, PurgeStatus};

use super::App;

/// How long a node is reported as having a wrong clock after its last mistimed request. By then its clock is fixed, or
/// the node is gone.
const RETENTION_MS: u64 = 10_000;
/// Interval between comparisons of this clock with those of the edges.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// The nodes with wrong clocks, each with its offset and the time of its last mistimed request.
#[derive(Debug, Default)]
pub(super) struct Clocks(Mutex<BTreeMap<NodeId, SkewReport>>);

#[derive(Clone, Copy, Debug)]
struct SkewReport {
    ahead_s: i64,
    at_ms: u64,
}

impl Clocks {
    /// Records that a node's request with the timestamp `sent_ms` arrived at `now_ms`.
    pub(super) fn record(&self, node: NodeId, sent_ms: u64, now_ms: u64) {
        let apart_s = i64::try_from(now_ms.abs_diff(sent_ms) / 1_000).unwrap_or(i64::MAX);
        let ahead_s = if sent_ms > now_ms { apart_s } else { -apart_s };
        let mut nodes = locked(&self.0);
        if nodes.len() < NODES_MAX || nodes.contains_key(&node) {
            let at_ms = now_ms;
            nodes.insert(node, SkewReport { ahead_s, at_ms });
        }
    }

    /// Returns the nodes that were seen with a wrong clock within the last [`RETENTION_MS`].
    pub(super) fn skewed(&self, now_ms: u64) -> Vec<ClockSkew> {
        let mut nodes = locked(&self.0);
        nodes.retain(|_, skew| now_ms.abs_diff(skew.at_ms) < RETENTION_MS);
        let off = nodes.iter().map(|(node, skew)| ClockSkew {
            node: node.clone(),
            ahead_s: skew.ahead_s,
        });
        off.collect()
    }

    /// Adds the nodes with wrong clocks to a purge's status, unless they have acknowledged the purge.
    pub(super) fn annotate(&self, mut status: PurgeStatus, now_ms: u64) -> PurgeStatus {
        for off in self.skewed(now_ms) {
            let reason = Some(off.to_string());
            match status.nodes.iter_mut().find(|own| own.node == off.node) {
                Some(own) if own.state == PurgeState::Acknowledged => continue,
                Some(own) => own.reason = reason,
                None => status.nodes.push(PurgeReceipt {
                    node: off.node,
                    state: PurgeState::Unreachable,
                    ms: None,
                    reason,
                }),
            }
            status.complete = false;
        }
        status
    }
}

/// Makes gossip use the time of the majority of the edges, until the future is dropped. If it is this control plane's
/// clock that is wrong, it then still sees the edges, and can steer visitors to them.
pub(crate) async fn follow_majority(app: Arc<App>) {
    loop {
        let skewed = app.requests.clocks.skewed(app.clock.unix_ms());
        let offsets = skewed.iter().map(|skew| skew.ahead_s).collect();
        let ahead_s = majority_offset(offsets, app.receipts.edge_count());
        let before_s = app.gossip_ahead_s.swap(ahead_s, Ordering::Relaxed);
        if before_s == 0 && ahead_s != 0 {
            warn!(
                ahead_s,
                "most edges' clocks differ from this one; gossip follows them, but purges fail until it is fixed"
            );
        }
        sleep(FOLLOW_INTERVAL).await;
    }
}

/// Returns the clock offset that a majority of `edges` share, given the `offsets` that are not 0; otherwise 0.
fn majority_offset(mut offsets: Vec<i64>, edges: usize) -> i64 {
    offsets.sort_unstable();
    let median = offsets.get(offsets.len() / 2).copied().unwrap_or(0);
    let agrees = |offset: &&i64| offset.abs_diff(median) < TIME_WINDOW.as_secs();
    if is_majority(
        offsets.iter().filter(agrees).count(),
        edges.max(offsets.len()),
    ) {
        median
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_listed_while_its_requests_show_clock_skew() {
        let clocks = Clocks::default();
        let node: NodeId = "late".parse().unwrap();
        let reported = |now_ms| {
            clocks
                .skewed(now_ms)
                .iter()
                .map(|off| off.ahead_s)
                .collect::<Vec<_>>()
        };
        assert_eq!(reported(100_000), [0; 0]);
        clocks.record(node.clone(), 3_700_500, 100_000);
        assert_eq!(reported(109_999), [3_600]);
        clocks.record(node, 10_000, 109_999);
        assert_eq!(reported(119_998), [-99]);
        assert_eq!(reported(119_999), [0; 0]);
    }

    #[test]
    fn the_gossip_clock_offset_follows_a_majority_of_edges() {
        for (offsets, edges, expected) in [
            (&[][..], 3, 0),
            (&[3_600], 2, 0),
            (&[-3_600, -3_601], 3, -3_600),
            (&[3_600, 90], 2, 0),
            (&[3_600], 0, 3_600),
        ] {
            assert_eq!(
                majority_offset(offsets.to_vec(), edges),
                expected,
                "{offsets:?}"
            );
        }
    }
}
