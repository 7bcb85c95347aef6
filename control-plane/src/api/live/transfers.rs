//! Samples of the edges' fetches from peers and origins. They arrive with the edges' traffic summaries, a few seconds'
//! worth at once, and are published one at a time.

use std::{collections::VecDeque, sync::Mutex};

use membership::node::NodeId;
use runtime::sync::locked;
use serde::Serialize;
use wire::{Summaries, Transfer};

/// Maximum number of queued samples. Beyond it, new samples replace the oldest.
const QUEUE_MAX: usize = 25;
/// Maximum age of a traffic summary whose transfer samples are published. An older one was delayed, and does not show
/// current traffic.
const AGE_MAX_MS: u64 = 15_000;

/// A sampled transfer, and the edge that received it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct TransferSample {
    to: NodeId,
    #[serde(flatten)]
    transfer: Transfer,
}

/// The transfer samples that wait to be sent to event stream subscribers.
#[derive(Debug, Default)]
pub(super) struct Transfers(Mutex<VecDeque<TransferSample>>);

impl Transfers {
    pub(super) fn enqueue(&self, summaries: &Summaries, now_ms: u64) {
        let summaries = summaries.summaries.iter();
        let mut waiting = locked(&self.0);
        for summary in summaries.filter(|one| one.to_ms + AGE_MAX_MS >= now_ms) {
            let fetched = summary.transfers.iter().map(|transfer| TransferSample {
                to: summary.node.clone(),
                transfer: transfer.clone(),
            });
            waiting.extend(fetched);
        }
        let old = waiting.len().saturating_sub(QUEUE_MAX);
        waiting.drain(..old);
    }

    pub(super) fn next(&self) -> Option<TransferSample> {
        locked(&self.0).pop_front()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use wire::{Machine, Summary};

    use super::*;

    #[test]
    fn transfer_samples_are_sent_one_at_a_time_and_old_ones_are_dropped() {
        let summary = |to_ms: u64, transfers: u64| Summary {
            node: "iad-1".parse().unwrap(),
            run: 1,
            seq: 1,
            from_ms: 0,
            to_ms,
            machine: Machine::default(),
            sites: vec![],
            transfers: (1..=transfers)
                .map(|bytes| Transfer {
                    from: "lhr-1".into(),
                    kind: "peer".into(),
                    bytes,
                })
                .collect(),
        };
        let transfers = Transfers::default();
        let summaries = Summaries {
            summaries: vec![summary(1_000, 1), summary(90_000, 2)],
            ..Summaries::default()
        };
        transfers.enqueue(&summaries, 100_000);
        let reported = serde_json::to_value(transfers.next()).unwrap();
        let expected = json!({"from": "lhr-1", "to": "iad-1", "kind": "peer", "bytes": 1});
        assert_eq!(reported, expected);
        assert!(transfers.next().is_some() && transfers.next().is_none());
        let many = Summaries {
            summaries: vec![summary(100_000, 10); 5],
            ..Summaries::default()
        };
        transfers.enqueue(&many, 100_000);
        let count = std::iter::from_fn(|| transfers.next()).count();
        assert_eq!(count, QUEUE_MAX);
    }
}
