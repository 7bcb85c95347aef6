//! Forgets deleted sites, so that the store does not grow with every site that ever existed.
//!
//! A deleted site keeps its history, and can be rolled back, until further sites have been deleted: [`KEPT_MIN`], or as
//! many as existed with it. A mistake that deletes all sites therefore loses nothing.

use tracing::warn;

use super::{
    Sites,
    commit::{unchanged_since, write_in_batches},
    snapshot::{Record, Snapshot},
    stored::load_history,
};
use crate::{
    purge_log::{PurgeLog, purge_all},
    store::{Change, Item},
};

/// Key prefix of the deleted sites. The value is the number of sites before the deletion.
const KEY_PREFIX: &str = "deleted/";
/// Minimum number of deleted sites that keep their history.
const KEPT_MIN: usize = 100;
/// The author of the purge of a forgotten site.
const BY: &str = "cleanup";

/// Records deletions and forgets old ones, until the future is dropped.
pub(crate) async fn run(sites: Sites, purges: PurgeLog) {
    let mut snapshots = sites.subscribe();
    let mut before = snapshots.borrow_and_update().clone();
    while snapshots.changed().await.is_ok() {
        let now = snapshots.borrow_and_update().clone();
        match record(&sites, &purges, &before, &now).await {
            Ok(()) => before = now,
            Err(error) => warn!(%error, "cannot clean up after deleted sites; will retry"),
        }
    }
}

/// Records the sites that were deleted between two snapshots, and forgets those that expire by it.
pub(super) async fn record(
    sites: &Sites,
    purges: &PurgeLog,
    before: &Snapshot,
    now: &Snapshot,
) -> anyhow::Result<()> {
    let (store, count) = (&sites.store, before.records().len());
    let names = before.records().filter_map(Record::name);
    let changes: Vec<_> = names
        .filter(|name| now.site(name).is_none())
        .map(|name| Change::put(format!("{KEY_PREFIX}{name}"), count.to_string()))
        .collect();
    if changes.is_empty() {
        return Ok(());
    }
    write_in_batches(store, &[], changes).await?;
    for key in expired(store.list_all(KEY_PREFIX).await?.0) {
        let (name, now, mut keys) = (&key[KEY_PREFIX.len()..], sites.snapshot(), Vec::new());
        if now.site(name).is_none() {
            // Without a history, the name looks new, so edges must have no objects of it. This also replaces the
            // site's other purges in the log.
            purges.append(purge_all(name), BY.to_owned()).await?;
            let history = load_history(store, name).await?;
            keys.extend(history.into_iter().map(|item| item.key));
        }
        let changes = keys.into_iter().chain([key]).map(Change::delete).collect();
        // After a conflict, the next deletion tries again.
        write_in_batches(store, &unchanged_since(now.revision), changes).await?;
    }
    Ok(())
}

/// Returns the keys of the deletions that enough others have followed.
fn expired(mut deletions: Vec<Item>) -> Vec<String> {
    deletions.sort_by_key(|item| item.revision);
    let is_expired = |(later, item): &(usize, Item)| {
        let sites = serde_json::from_slice(&item.value).unwrap_or(0);
        *later >= KEPT_MIN.max(sites)
    };
    let old = deletions.into_iter().rev().enumerate().filter(is_expired);
    old.map(|(_, item)| item.key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of the deletions expire, given the number of sites before each, oldest first.
    fn expired_count(sites: impl Iterator<Item = usize>) -> usize {
        let deletion = |(revision, sites): (u64, usize)| Item {
            key: format!("{KEY_PREFIX}{revision}"),
            value: sites.to_string().into(),
            revision,
        };
        expired((1..).zip(sites).map(deletion).collect()).len()
    }

    #[test]
    fn deleting_all_sites_forgets_none() {
        assert_eq!(expired_count([500; 500].into_iter()), 0, "at once");
        assert_eq!(expired_count((1..=500).rev()), 0, "one by one");
    }

    #[test]
    fn sites_that_come_and_go_are_forgotten() {
        assert_eq!(expired_count([20; 130].into_iter()), 30);
        assert_eq!(expired_count([300; 330].into_iter()), 30);
    }
}
