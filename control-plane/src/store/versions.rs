//! The versions of the documents that edges copy, and the test of whether the store ever had a version.
//!
//! Versions are times, so a store that was rolled back and then changed is ahead of the edges again. But its change
//! skips the versions that it has lost. This process remembers what its own changes have skipped, and the store what
//! the first changes after each start have.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, Mutex, atomic::Ordering},
};

use cluster::membership::node::NodeId;
use runtime::sync::locked;
use serde::{Deserialize, Serialize};

use super::{Change, Store, StoreError, json};

/// Maximum number of changes remembered.
const CHANGES_MAX: usize = 4_096;
/// Store key of the first changes after each start, and their maximum number.
pub(super) const FIRST_STEPS_KEY: &str = "versions/first";
const FIRST_STEPS_MAX: usize = 256;
/// Maximum number of edges whose pulls are remembered.
const READERS_MAX: usize = 4_096;

/// A versioned part of the store, of which edges keep a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Document {
    Sites,
    Certificates,
    Trust,
}

impl Document {
    /// Returns the store key of the item with the document's version.
    pub(super) const fn head(self) -> &'static str {
        match self {
            Self::Sites => "sites/set",
            Self::Certificates => "certificates/set",
            Self::Trust => "trust/list",
        }
    }

    /// Returns the time that a version stands for, in Unix milliseconds.
    pub(crate) fn time_ms(self, version: u64) -> u64 {
        match self {
            Self::Sites => version.saturating_mul(1_000),
            Self::Certificates | Self::Trust => version,
        }
    }
}

/// A change: the document, and its version before and after.
type Step = (Document, u64, u64);

/// The known changes. Clones share them.
#[derive(Clone, Default)]
pub(super) struct VersionSteps {
    /// The changes by this process, oldest first.
    own: Arc<Mutex<VecDeque<Step>>>,
    /// The first change of each document after each start.
    first: Arc<Mutex<VecDeque<Step>>>,
    /// The edges that have pulled the sites from this process.
    readers: Arc<Mutex<BTreeSet<NodeId>>>,
}

fn push_step(steps: &Mutex<VecDeque<Step>>, step: Step, steps_max: usize) {
    let mut steps = locked(steps);
    if steps.len() >= steps_max {
        steps.pop_front();
    }
    steps.push_back(step);
}

impl Store {
    /// Checks whether edges keep state that this store has lost, as far as the last check has shown.
    pub(crate) fn is_behind_edges(&self) -> bool {
        self.is_behind_edges.load(Ordering::Relaxed)
    }

    /// Records whether edges keep state that this store has lost.
    pub(crate) fn set_behind_edges(&self, is_behind: bool) {
        self.is_behind_edges.store(is_behind, Ordering::Relaxed);
    }

    /// Records that a commit has changed the version of `document` from `before` directly to `after`.
    pub(crate) async fn record_version(&self, document: Document, before: u64, after: u64) {
        let step = (document, before, after);
        let is_first = locked(&self.steps.own)
            .iter()
            .all(|(changed, ..)| *changed != document);
        push_step(&self.steps.own, step, CHANGES_MAX);
        if is_first {
            push_step(&self.steps.first, step, FIRST_STEPS_MAX);
            let put = Change::put(FIRST_STEPS_KEY, json(&*locked(&self.steps.first)));
            if let Err(error) = self.commit(Vec::new(), vec![put]).await {
                tracing::warn!(%error, "cannot store which versions this start has skipped");
            }
        }
    }

    /// Reads what earlier processes have skipped.
    pub(crate) async fn load_versions(&self) -> Result<(), StoreError> {
        if let Some(item) = self.get(FIRST_STEPS_KEY).await? {
            *locked(&self.steps.first) = serde_json::from_slice(&item.value).unwrap_or_default();
        }
        Ok(())
    }

    /// Records that `edge` pulls the sites, and checks whether its `version` only has the number of one that this process
    /// has made. After a burst of changes, versions are ahead of the clock, and a rolled-back store uses them again.
    pub(crate) fn has_reused_sites_version(&self, edge: NodeId, version: u64) -> bool {
        let mut readers = locked(&self.steps.readers);
        let is_first_pull = readers.len() < READERS_MAX && readers.insert(edge);
        let is_after_start =
            |&(document, before, _): &Step| document == Document::Sites && before < version;
        is_first_pull && !self.is_shared() && locked(&self.steps.own).iter().any(is_after_start)
    }

    /// Checks whether `version` of `document` is certainly not in the store's past. The store has reached `known`.
    pub(crate) async fn lacks_version(
        &self,
        document: Document,
        version: u64,
        known: u64,
    ) -> Result<bool, StoreError> {
        #[derive(Default, Deserialize)]
        struct Head {
            version: u64,
        }
        // Another control plane may have written the version just now.
        if version > known {
            let item = self.get(document.head()).await?;
            let head = item.and_then(|item| serde_json::from_slice::<Head>(&item.value).ok());
            return Ok(version > head.unwrap_or_default().version);
        }
        let skips = |&(changed, before, after): &Step| {
            changed == document && before < version && version < after
        };
        Ok([&self.steps.own, &self.steps.first]
            .into_iter()
            .any(|steps| locked(steps).iter().any(skips)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Change;

    #[tokio::test]
    async fn a_store_lacks_later_versions_and_those_that_it_has_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let head = Change::put(Document::Sites.head(), r#"{"version": 31}"#);
        store.commit(Vec::new(), vec![head]).await.unwrap();
        store.record_version(Document::Sites, 10, 20).await;
        store.record_version(Document::Trust, 20, 30).await;
        for (version, is_lost) in [
            (5, false),
            (10, false),
            (15, true),
            (20, false),
            (25, false),
            (31, false),
            (32, true),
        ] {
            let lacks = store.lacks_version(Document::Sites, version, 30).await;
            assert_eq!(lacks, Ok(is_lost), "{version}");
        }
    }
}
