//! A sample of this node's fetches, for summaries.

use std::mem;

use wire::{TRANSFERS_MAX, Transfer};

use super::Metrics;

/// A random sample of the transfers since the last summary, oldest first.
#[derive(Debug, Default)]
pub(super) struct Sample {
    chosen: Vec<Transfer>,
    /// The number of transfers from which the sample was drawn.
    seen: usize,
}

impl Metrics {
    /// Records a transfer of `bytes` from another node or an origin. `kind` is as in [`Transfer`]. `from` names the
    /// source, and is called only if the transfer is sampled.
    pub fn record_transfer(&self, kind: &str, bytes: u64, from: impl FnOnce() -> String) {
        let sample = self.transfers.lock();
        let mut sample = sample.expect("no code panics while it holds this lock");
        sample.seen += 1;
        if sample.chosen.len() == TRANSFERS_MAX {
            let index = rand::random_range(0..sample.seen);
            if index >= TRANSFERS_MAX {
                return;
            }
            sample.chosen.remove(index);
        }
        sample.chosen.push(Transfer {
            from: from(),
            kind: kind.to_owned(),
            bytes,
        });
    }

    /// Takes the sample collected since the last call.
    pub fn take_transfers(&self) -> Vec<Transfer> {
        let sample = self.transfers.lock();
        let mut sample = sample.expect("no code panics while it holds this lock");
        mem::take(&mut *sample).chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_are_sampled_in_order() {
        let metrics = Metrics::new();
        for bytes in 0..1_000 {
            metrics.record_transfer("peer", bytes, || "edge-2".to_owned());
        }
        let sampled = metrics.take_transfers();
        assert_eq!(sampled.len(), TRANSFERS_MAX);
        assert!(sampled.is_sorted_by_key(|one| one.bytes), "{sampled:?}");
        assert!(sampled[TRANSFERS_MAX - 1].bytes >= 10, "{sampled:?}");
        assert_eq!(metrics.take_transfers(), []);
    }
}
