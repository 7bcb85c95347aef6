//! A warming job and each node's progress. No I/O.
//!
//! **Invariant:** a URL is counted once per node, however often its result is reported, so that a batch can be resent
//! after an interrupted response.

use std::collections::{BTreeMap, BTreeSet};

use membership::node::NodeId;
use serde::{Deserialize, Serialize};
use wire::{WARM_BATCH_MAX, WarmFailure, WarmNode, WarmResult, WarmSource, WarmTally};

/// Maximum number of failed URLs listed per node. Further failures are only counted.
pub(crate) const FAILURES_LISTED_MAX: usize = 100;
/// How far batches may run ahead of the first URL without a result. One URL whose fetch is always interrupted thus does
/// not block the next ones, and the state stays small.
const WINDOW: usize = 4 * WARM_BATCH_MAX;

/// The URLs to fetch and the edges that fetch them. Immutable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Job {
    /// The job's alphanumeric ID.
    pub id: String,
    pub site: String,
    /// Absolute URLs, without duplicates.
    pub urls: Vec<String>,
    /// The edges that fetch the URLs.
    pub nodes: Vec<NodeId>,
    /// When the job was accepted, in Unix milliseconds.
    pub taken_at: u64,
    /// When the job expires, in Unix milliseconds.
    pub expires_at: u64,
}

/// The progress of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeProgress {
    /// The index of the first URL without a result.
    position: usize,
    /// Indexes of later URLs that already have a result.
    ahead: BTreeSet<usize>,
    done: usize,
    failed: usize,
    bytes: u64,
    sources: BTreeMap<WarmSource, WarmTally>,
    failures: Vec<WarmFailure>,
}

impl NodeProgress {
    /// Returns the indexes of the next URLs to fetch; empty once all have a result.
    pub(crate) fn next(&self, urls: usize) -> Vec<usize> {
        (self.position..urls.min(self.position + WINDOW))
            .filter(|url| !self.ahead.contains(url))
            .take(WARM_BATCH_MAX)
            .collect()
    }

    /// Records the result of the URL at `index`. Returns false if it already had one.
    pub(crate) fn record_result(&mut self, index: usize, url: &str, result: WarmResult) -> bool {
        if index < self.position || !self.ahead.insert(index) {
            return false;
        }
        while self.ahead.remove(&self.position) {
            self.position += 1;
        }
        match result {
            WarmResult::Held { from, bytes } => {
                self.done += 1;
                self.bytes += bytes;
                let tally = self.sources.entry(from).or_default();
                tally.objects += 1;
                tally.bytes += bytes;
            }
            WarmResult::Failed { reason } => {
                self.failed += 1;
                if self.failures.len() < FAILURES_LISTED_MAX {
                    let url = url.to_owned();
                    self.failures.push(WarmFailure { url, reason });
                }
            }
        }
        true
    }

    /// Returns the status of `node`. `error` is the reason it is not making progress, if any.
    pub(crate) fn status(&self, node: NodeId, error: Option<String>) -> WarmNode {
        WarmNode {
            node,
            done: self.done,
            failed: self.failed,
            bytes: self.bytes,
            sources: self.sources.clone(),
            failures: self.failures.clone(),
            trouble: error,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn result(index: usize) -> WarmResult {
        if index.is_multiple_of(3) {
            let reason = "answered 404".to_owned();
            return WarmResult::Failed { reason };
        }
        let from = if index.is_multiple_of(2) {
            WarmSource::Peer
        } else {
            WarmSource::Origin
        };
        let bytes = index as u64;
        WarmResult::Held { from, bytes }
    }

    proptest! {
        /// Every URL is counted exactly once, even if responses are cut off, reordered or repeated, and the process
        /// restarts in between.
        #[test]
        fn every_url_counts_once(
            urls in 0..1_500_usize,
            cuts in prop::collection::vec((0..WARM_BATCH_MAX, any::<bool>()), 0..20),
        ) {
            let mut progress = NodeProgress::default();
            let mut cuts = cuts.into_iter();
            loop {
                let mut batch = progress.next(urls);
                if batch.is_empty() {
                    break;
                }
                prop_assert!(batch.len() <= WARM_BATCH_MAX);
                let (heard, backwards) = cuts.next().unwrap_or((WARM_BATCH_MAX, false));
                if backwards {
                    batch.reverse();
                }
                for index in batch.iter().take(heard) {
                    prop_assert!(progress.record_result(*index, "u", result(*index)));
                    prop_assert!(!progress.record_result(*index, "u", result(*index)));
                }
                prop_assert!(progress.ahead.len() <= WINDOW);
                let kept = serde_json::to_vec(&progress).unwrap();
                progress = serde_json::from_slice(&kept).unwrap();
            }
            let status = progress.status("edge-1".parse().unwrap(), None);
            let failed = (0..urls).filter(|url| url.is_multiple_of(3)).count();
            prop_assert_eq!((status.done, status.failed), (urls - failed, failed));
            let bytes: usize = (0..urls).filter(|url| !url.is_multiple_of(3)).sum();
            prop_assert_eq!(status.bytes, bytes as u64);
            let tallied: u64 = status.sources.values().map(|tally| tally.bytes).sum();
            prop_assert_eq!(tallied, status.bytes);
            prop_assert_eq!(status.failures.len(), failed.min(FAILURES_LISTED_MAX));
        }
    }

    #[test]
    fn a_url_that_never_finishes_does_not_block_later_urls() {
        let mut progress = NodeProgress::default();
        for _ in 0..10 {
            for index in progress.next(10_000) {
                if index > 0 {
                    progress.record_result(index, "u", result(index));
                }
            }
        }
        assert_eq!(progress.next(10_000), [0]);
        assert_eq!(progress.done + progress.failed, WINDOW - 1);
        progress.record_result(0, "u", result(0));
        assert_eq!(progress.next(10_000)[0], WINDOW);
        assert!(progress.ahead.is_empty());
    }
}
