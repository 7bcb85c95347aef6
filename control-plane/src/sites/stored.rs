//! The site registry's layout in the store, and functions to read and write it.

use std::sync::Arc;

use futures_util::future::join_all;
use runtime::task::spawn_blocking;
use site::{BadSite, private_origins::PrivateOrigins};

use super::{
    OpenError,
    change::PlannedChange,
    snapshot::{Record, Records, SetRecord, Snapshot},
};
use crate::store::{Change, Item, Store, StoreError, backup::Backup};

pub(super) const KEY_PREFIX: &str = "sites/";
/// Key of the version and hash of the whole site set.
pub(super) const SET_KEY: &str = "sites/set";
pub(super) const CURRENT_PREFIX: &str = "sites/now/";
pub(crate) const HISTORY_PREFIX: &str = "sites/was/";
/// Maximum number of versions in a site's history, and their maximum total size. The latest version is always kept.
pub(crate) const HISTORY_MAX: usize = 100;
const HISTORY_BYTES_MAX: usize = 4 << 20;
/// Maximum number of histories read concurrently. With etcd each is one request, and can be several megabytes.
pub(super) const CONCURRENT_HISTORIES_MAX: usize = 16;

/// An in-memory copy of the stored registry.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoredSites {
    pub(super) head: SetRecord,
    /// The revision at which `sites/set` was last written.
    pub(super) revision: u64,
    /// The site records, shared with the thread that compiles them so that a change does not copy them.
    pub(super) records: Arc<Records>,
}

impl StoredSites {
    /// Loads the registry. Also returns the revision to watch from.
    pub(super) async fn load(store: &Store) -> Result<(Self, u64), OpenError> {
        let listed = store.list_with_head(CURRENT_PREFIX, SET_KEY).await?;
        let (set, items, revision) = listed.ok_or(OpenError::Busy)?;
        let mut stored = Self::default();
        for item in items.into_iter().chain(set) {
            stored.put(&item.key, &item.value, item.revision)?;
        }
        Ok((stored, revision))
    }

    /// Reads the registry in a backup.
    pub(super) fn of_backup(backup: &Backup) -> Result<Self, OpenError> {
        let mut stored = Self::default();
        for (key, value) in backup.under(KEY_PREFIX) {
            stored.put(key, value.as_bytes(), 0)?;
        }
        Ok(stored)
    }

    fn put(&mut self, key: &str, value: &[u8], revision: u64) -> Result<(), OpenError> {
        let damaged = |error: std::io::Error| OpenError::Damaged {
            key: key.to_owned(),
            reason: error.to_string(),
        };
        if key == SET_KEY {
            self.head = serde_json::from_slice(value).map_err(|error| damaged(error.into()))?;
            self.revision = revision;
        } else if let Some(name) = key.strip_prefix(CURRENT_PREFIX) {
            let record = Record::from_value(value).map_err(damaged)?;
            let record = Arc::new(record.normalized());
            Arc::make_mut(&mut self.records).insert(name.to_owned(), record);
        }
        Ok(())
    }

    /// Shares the records of unchanged sites with `now`, so that the next snapshot does not prepare these sites again.
    pub(super) fn share(&mut self, now: &Snapshot) {
        for (name, record) in Arc::make_mut(&mut self.records) {
            if let Some(known) = now.shared(name).filter(|known| is_same(record, known)) {
                record.clone_from(known);
            }
        }
    }

    /// Applies a commit. Returns whether the set has a new version.
    pub(super) fn apply(&mut self, revision: u64, changes: Vec<Change>) -> Result<bool, OpenError> {
        let before = self.revision;
        if revision <= before {
            // Skip the commit: the sites loaded from the store already include it.
            return Ok(false);
        }
        for change in changes {
            match change {
                Change::Put { key, value } => self.put(&key, &value, revision)?,
                Change::Delete { key } => {
                    if let Some(name) = key.strip_prefix(CURRENT_PREFIX) {
                        Arc::make_mut(&mut self.records).remove(name);
                    }
                }
            }
        }
        Ok(self.revision != before)
    }

    /// Checks whether the last commit applied `change`.
    pub(super) fn is_after(&self, change: &PlannedChange) -> bool {
        let is_stored = |(name, record): (&String, &Arc<Record>)| {
            record.site.is_none() || self.records.get(name) == Some(record)
        };
        let own = self.records.values();
        let after = change.after.records();
        self.head == change.head
            && own.len() == after.len()
            && own.zip(after).all(|(own, after)| is_same(own, after))
            && change.changed.iter().all(is_stored)
    }

    /// Returns the snapshot of a change that the last commit applied, without rebuilding it.
    pub(super) fn adopt(&mut self, change: PlannedChange) -> Snapshot {
        // Reuse the snapshot's site records, so that the next snapshot recognizes these sites as unchanged.
        let present = change.changed.into_iter();
        let present = present.filter(|(_, record)| record.site.is_some());
        Arc::make_mut(&mut self.records).extend(present);
        let mut after = change.after;
        after.revision = self.revision;
        after
    }

    /// Builds a snapshot of the stored sites, reusing the prepared sites of `before` that are unchanged.
    pub(super) async fn compile(
        &self,
        private: &PrivateOrigins,
        before: Arc<Snapshot>,
    ) -> Result<Snapshot, BadSite> {
        let version = self.head.version;
        let revision = self.revision;
        let records = self.records.clone();
        let private = private.clone();
        let superseded = self.head.superseded.clone();
        // With thousands of sites, this would block a runtime thread for too long.
        let compiling = spawn_blocking(move || {
            let mut next = before.next(version, revision, &records, &private)?;
            next.superseded = superseded;
            Ok(next)
        });
        compiling.await.unwrap_or_else(|error| {
            Err(BadSite {
                site: String::new(),
                field: "site",
                reason: error.to_string(),
            })
        })
    }
}

/// Checks whether both records are the same version of a site, with the same switches.
fn is_same(one: &Record, other: &Record) -> bool {
    std::ptr::eq(one, other)
        || (one.version, one.name(), &one.switches)
            == (other.version, other.name(), &other.switches)
}

/// Returns a site's history, oldest version first.
pub(crate) async fn load_history(store: &Store, name: &str) -> Result<Vec<Item>, StoreError> {
    let (items, _) = store.list_all(&format!("{HISTORY_PREFIX}{name}/")).await?;
    Ok(items)
}

/// Checks whether a site has a history.
pub(super) async fn has_history(store: &Store, name: &str) -> Result<bool, StoreError> {
    let first = store
        .list(&format!("{HISTORY_PREFIX}{name}/"), 1, None)
        .await?;
    Ok(!first.items.is_empty())
}

/// Returns, for each site, the store changes that write its new version and prune up to `prune_max` old ones.
pub(super) async fn changes_of_all(
    store: &Store,
    updates: &Records,
    prune_max: usize,
) -> Result<Vec<Change>, StoreError> {
    let updates = Vec::from_iter(updates);
    let mut changes = Vec::new();
    for batch in updates.chunks(CONCURRENT_HISTORIES_MAX) {
        let reading = batch.iter().map(|(name, _)| load_history(store, name));
        for ((name, record), history) in batch.iter().zip(join_all(reading).await) {
            changes.extend(changes_of(name, record));
            let history = history?;
            let pruned = keys_to_prune(name, &history).take(prune_max);
            changes.extend(pruned.map(Change::delete));
        }
    }
    Ok(changes)
}

/// Returns the store changes that write one version of a site.
pub(super) fn changes_of(name: &str, record: &Record) -> Vec<Change> {
    let now = format!("{CURRENT_PREFIX}{name}");
    let value = record.to_value();
    vec![
        match record.site {
            Some(_) => Change::put(now, value.clone()),
            None => Change::delete(now),
        },
        Change::put(history_key(name, record.version), value),
    ]
}

/// Returns the keys of the versions to prune from a history when one more version is added.
pub(super) fn keys_to_prune<'a>(
    name: &'a str,
    history: &'a [Item],
) -> impl Iterator<Item = String> + 'a {
    let mut bytes = 0;
    let kept = history
        .iter()
        .rev()
        .take(HISTORY_MAX - 1)
        .take_while(move |item| {
            bytes += item.value.len();
            bytes <= HISTORY_BYTES_MAX
        });
    let old = history.len() - kept.count();
    debug_assert!(
        history
            .iter()
            .all(|item| item.key.starts_with(&format!("{HISTORY_PREFIX}{name}/")))
    );
    history.iter().take(old).map(|item| item.key.clone())
}

/// Returns the key of a version in the history. Versions are zero-padded so that the keys sort correctly.
pub(super) fn history_key(name: &str, version: u64) -> String {
    format!("{HISTORY_PREFIX}{name}/{version:020}")
}
