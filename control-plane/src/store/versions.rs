//! The versions of the documents that edges copy, and the test of whether the store ever had a version.
//!
//! Versions are times, so a store that was rolled back and then changed is ahead of the edges again. But its change
//! skips the versions that it has lost. Each commit therefore records the gap between its two versions.

use std::sync::atomic::Ordering;

use serde::{Deserialize, de::DeserializeOwned};

use super::{Change, Store, StoreError, json};

/// Maximum number of gaps stored for a document.
const GAPS_MAX: usize = 128;
/// A version that is further ahead of the clock, in milliseconds, comes from a wrong clock.
const AHEAD_MS_MAX: u64 = 10_000;

/// A versioned part of the store, of which edges keep a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

    /// Returns the store key of the document's gaps.
    pub(super) const fn gaps_key(self) -> &'static str {
        match self {
            Self::Sites => "versions/sites",
            Self::Certificates => "versions/certificates",
            Self::Trust => "versions/trust",
        }
    }
}

/// The versions before and after a commit. The store never had those in between.
type Gap = (u64, u64);

/// Returns the version after `version`. It is at least the current time, so it increases even if the store is lost.
pub(crate) fn next_version(version: u64, now_ms: u64) -> u64 {
    if version > now_ms + AHEAD_MS_MAX {
        // With steps of one, a rolled-back store would use its lost versions again.
        version + 1 + now_ms % AHEAD_MS_MAX
    } else {
        now_ms.max(version + 1)
    }
}

/// Adds a gap, and at the limit drops the shortest of the older half. That of a rollback is long, because it spans the
/// snapshot's age.
fn push_gap(gaps: &mut Vec<Gap>, gap: Gap) {
    if gaps.len() >= GAPS_MAX {
        let older = gaps.iter().take(GAPS_MAX / 2).enumerate();
        let shortest = older.min_by_key(|(_, (before, after))| after.saturating_sub(*before));
        gaps.remove(shortest.map_or(0, |(index, _)| index));
    }
    gaps.push(gap);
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

    /// Returns the record for a commit that changes the version of `document` from `before` directly to `after`.
    pub(crate) async fn gap_record(
        &self,
        document: Document,
        before: u64,
        after: u64,
    ) -> Result<Change, StoreError> {
        let mut gaps = self.read_or_default(document.gaps_key()).await?;
        push_gap(&mut gaps, (before, after));
        Ok(Change::put(document.gaps_key(), json(&gaps)))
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
        if version == known {
            return Ok(false);
        }
        // Another control plane may have written the version just now.
        if version > known && version > self.read_or_default::<Head>(document.head()).await?.version
        {
            return Ok(true);
        }
        let gaps: Vec<Gap> = self.read_or_default(document.gaps_key()).await?;
        Ok(gaps
            .iter()
            .any(|&(before, after)| before < version && version < after))
    }

    async fn read_or_default<T: DeserializeOwned + Default>(
        &self,
        key: &str,
    ) -> Result<T, StoreError> {
        let item = self.get(key).await?;
        Ok(item
            .and_then(|item| serde_json::from_slice(&item.value).ok())
            .unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_store_lacks_later_versions_and_those_that_it_has_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let head = Change::put(Document::Sites.head(), r#"{"version": 31}"#);
        let sites = store.gap_record(Document::Sites, 10, 20).await.unwrap();
        let trust = store.gap_record(Document::Trust, 20, 30).await.unwrap();
        store
            .commit(Vec::new(), vec![head, sites, trust])
            .await
            .unwrap();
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

    #[test]
    fn a_long_gap_outlasts_a_burst_of_changes() {
        let mut gaps = vec![(0, 1_000)];
        for version in 1_000..2_000 {
            push_gap(&mut gaps, (version, version + 1));
        }
        assert_eq!(gaps.len(), GAPS_MAX);
        assert_eq!(gaps[0], (0, 1_000));
    }

    #[test]
    fn changes_at_different_times_get_different_versions() {
        let now_ms = 1_800_000_000_000;
        for version in [now_ms / 1_000, now_ms - 1, now_ms + 86_400_000] {
            assert!(next_version(version, now_ms) > version);
            assert_ne!(
                next_version(version, now_ms),
                next_version(version, now_ms + 1)
            );
        }
    }
}
