//! Forgets deleted sites, so that the store does not grow with every site that ever existed.
//!
//! A deleted site keeps its history, and can be rolled back, until further sites have been deleted: [`KEPT_MIN`], or as
//! many as existed with it. A mistake that deletes all sites therefore loses nothing.

use tracing::warn;

use super::purge_all;
use crate::{
    purge_log::PurgeLog,
    sites::{
        Sites,
        commit::{unchanged_since, write_in_batches},
        snapshot::{Record, Snapshot},
        stored::load_history,
    },
    store::{Change, Item, Store},
};

/// Key prefix of the deleted sites. The value is a JSON array: the version of the sites before the deletion, and their
/// number. The store's revisions cannot give the order, because restoring a backup changes them.
const KEY_PREFIX: &str = "deleted/";
/// Minimum number of deleted sites that keep their history.
const KEPT_MIN: usize = 100;
/// The author of the purge of a forgotten site.
const BY: &str = "cleanup";

/// Records deletions and forgets old ones, until the future is dropped.
pub(crate) async fn run(store: Store, sites: Sites, purges: PurgeLog) {
    let mut snapshots = sites.subscribe();
    let mut before = snapshots.borrow_and_update().clone();
    while snapshots.changed().await.is_ok() {
        let now = snapshots.borrow_and_update().clone();
        match record(&store, &sites, &purges, &before, &now).await {
            Ok(()) => before = now,
            Err(error) => warn!(%error, "cannot clean up after deleted sites; will retry"),
        }
    }
}

/// Records the sites that were deleted between two snapshots, and forgets those that expire by it.
async fn record(
    store: &Store,
    sites: &Sites,
    purges: &PurgeLog,
    before: &Snapshot,
    now: &Snapshot,
) -> anyhow::Result<()> {
    let value = format!("[{},{}]", before.version(), before.records().len());
    let names = before.records().filter_map(Record::name);
    let changes: Vec<_> = names
        .filter(|name| now.site(name).is_none())
        .map(|name| Change::put(format!("{KEY_PREFIX}{name}"), value.clone()))
        .collect();
    if changes.is_empty() {
        return Ok(());
    }
    write_in_batches(store, &[], changes).await?;
    for key in expired(store.list_all(KEY_PREFIX).await?.0) {
        let name = &key[KEY_PREFIX.len()..];
        let now = sites.snapshot();
        let mut keys = Vec::new();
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
    let value =
        |item: &Item| serde_json::from_slice::<(u64, usize)>(&item.value).unwrap_or_default();
    deletions.sort_by_cached_key(|item| value(item).0);
    let is_expired = |(later, item): &(usize, Item)| *later >= KEPT_MIN.max(value(item).1);
    let old = deletions.into_iter().rev().enumerate().filter(is_expired);
    old.map(|(_, item)| item.key).collect()
}

#[cfg(test)]
mod tests {
    use crypto::secret::ClusterSecret;
    use runtime::clock::Clock;
    use site::Site;

    use super::*;
    use crate::sites::{Members, Precondition, SiteEdit, SitesParts};

    #[tokio::test]
    async fn a_deleted_site_is_purged_and_forgotten_after_a_hundred_others() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let parts = SitesParts {
            store: store.clone(),
            me: "control".parse().unwrap(),
            configured: Vec::new(),
            private: None,
            secret: ClusterSecret::from_bytes(b"0123456789abcdef").unwrap(),
            version_before: 0,
            clock: Clock::system(),
        };
        let sites = Sites::open(parts).await.unwrap();
        runtime::spawn(sites.clone().run());
        let purges = PurgeLog::new(store.clone(), Clock::system());
        let change = async |edit| {
            let changing = sites.change(edit, Precondition::Anything, Members::default());
            changing.await.unwrap();
            sites.snapshot()
        };
        for number in 0..103 {
            let name = format!("site-{number}");
            let site = Site::new(&name, &[&format!("{name}.test")], &["http://o.example.com"]);
            let before = change(SiteEdit::put(site.clone(), "me".into())).await;
            let now = change(SiteEdit::delete(name, "me".into())).await;
            record(&store, &sites, &purges, &before, &now)
                .await
                .unwrap();
            if number == 1 {
                change(SiteEdit::put(site, "me".into())).await;
            }
        }
        for (name, versions) in [("site-0", 0), ("site-1", 3), ("site-2", 0), ("site-3", 2)] {
            let history = load_history(&store, name).await.unwrap();
            assert_eq!(history.len(), versions, "{name}");
        }
        for (prefix, count) in [("purges/records/", 2), (KEY_PREFIX, KEPT_MIN)] {
            assert_eq!(store.list_all(prefix).await.unwrap().0.len(), count);
        }
    }

    /// Returns how many of the deletions expire, given the number of sites before each, oldest first.
    fn expired_count(sites: impl Iterator<Item = usize>) -> usize {
        let deletion = |(version, sites): (u64, usize)| Item {
            key: format!("{KEY_PREFIX}{version}"),
            value: format!("[{version},{sites}]").into(),
            // As after a restored backup.
            revision: 1,
        };
        let keys = expired(
            Vec::from_iter((1..).zip(sites).map(deletion))
                .into_iter()
                .rev()
                .collect(),
        );
        let oldest = (1..=keys.len()).rev().map(|n| format!("{KEY_PREFIX}{n}"));
        assert_eq!(keys, Vec::from_iter(oldest));
        keys.len()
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
