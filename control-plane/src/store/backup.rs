//! Backups: the content of a store as one JSON document, which can be restored into either kind of store.

use std::collections::BTreeMap;

use membership::node::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use wire::{Copies, StoreId, Trust};

use super::{COMMIT_BYTES_MAX, COMMIT_MAX, Change, Store, StoreError, versions::Document};

/// The version of the backup format.
const FORMAT: u32 = 1;
/// The key of the trust list, which holds the store's identity.
const TRUST_KEY: &str = Document::Trust.head();
/// The key prefixes in a backup, each with the key that every change under it writes, if there is one. The purge log is
/// left out because its sequence numbers are revisions; invitations and rotations because they must not be repeated.
const PREFIXES: [(&str, &str); 7] = [
    (TRUST_KEY, TRUST_KEY),
    ("sites/", Document::Sites.head()),
    ("certificates/", Document::Certificates.head()),
    ("tokens/", "tokens/all"),
    ("edges/", "edges/"),
    ("changes/", "changes/"),
    ("deleted/", "deleted/"),
];

/// A backup of the store. Private keys and site secrets are encrypted with the cluster secret, which is not included.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Backup {
    /// The version of the format.
    format: u32,
    /// The values, by key.
    pub items: BTreeMap<String, String>,
}

/// The end of the author of a recovery's changes.
pub(crate) const IN_RECOVERY: &str = ", in a recovery";

/// The sources of a recovery, besides the store.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// The backup; empty if there is none.
    pub backup: Backup,
    pub edges: BTreeMap<NodeId, Copies>,
    /// The author of the changes.
    pub by: String,
    /// The store's changes from this time on, in Unix milliseconds, were certainly made after the loss.
    pub lost_before_ms: u64,
}

impl Sources {
    /// Returns the trust lists of the backup and of all edges but `except`.
    pub(crate) fn trust_lists(&self, except: Option<&NodeId>) -> Vec<Trust> {
        let edges = self.edges.iter().filter(|(id, _)| Some(*id) != except);
        edges
            .map(|(_, copies)| copies.trust.clone())
            .chain(self.backup.trust())
            .collect()
    }
}

impl Store {
    /// Checks whether no control plane of any version has used this store yet.
    pub(crate) async fn is_new(&self) -> Result<bool, StoreError> {
        for prefix in ["purges/", "sites/", "trust/"] {
            if !self.list(prefix, 1, None).await?.items.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads a backup while the store is in use.
    pub(crate) async fn backup(&self) -> Result<Backup, StoreError> {
        let mut items = BTreeMap::new();
        for (prefix, head) in PREFIXES {
            let busy = || StoreError::Failed(format!("{prefix} keeps changing; try again"));
            let listed = self.list_with_head(prefix, head).await?;
            for item in listed.ok_or_else(busy)?.1 {
                let value = String::from_utf8(item.value.into());
                let value = value.map_err(|e| StoreError::Failed(format!("{}: {e}", item.key)))?;
                items.insert(item.key, value);
            }
        }
        Ok(Backup {
            format: FORMAT,
            items,
        })
    }

    /// Replaces the content of a store that no control plane is using, and gives it a new identity. Not atomic, but
    /// it can be repeated.
    pub(crate) async fn restore(&self, backup: Backup, now_ms: u64) -> Result<(), StoreError> {
        let mut items = backup.renewed(now_ms).ok_or_else(|| {
            StoreError::Refused("the backup is damaged, or from a newer version".to_owned())
        })?;
        // The identity comes first, so that an incomplete store removes nothing from edges.
        let first = items.remove_entry(TRUST_KEY);
        let mut changes = Vec::from_iter(first.map(|(key, value)| Change::put(key, value)));
        for document in [Document::Sites, Document::Certificates, Document::Trust] {
            changes.push(Change::delete(document.gaps_key()));
        }
        for (prefix, _) in &PREFIXES[1..] {
            let keys = self
                .list_all(prefix)
                .await?
                .0
                .into_iter()
                .map(|item| item.key);
            changes.extend(
                keys.filter(|key| !items.contains_key(key))
                    .map(Change::delete),
            );
        }
        changes.extend(
            items
                .into_iter()
                .map(|(key, value)| Change::put(key, value)),
        );
        let mut batch: Vec<Change> = Vec::new();
        for change in changes {
            let bytes: usize = batch.iter().map(Change::bytes).sum();
            if batch.len() == COMMIT_MAX || bytes + change.bytes() > COMMIT_BYTES_MAX {
                self.commit(Vec::new(), std::mem::take(&mut batch)).await?;
            }
            batch.push(change);
        }
        self.commit(Vec::new(), batch).await.map(drop)
    }
}

impl Backup {
    /// Returns the trust list; `None` if the backup is damaged, or from a newer version.
    pub(crate) fn trust(&self) -> Option<Trust> {
        serde_json::from_str(
            self.items
                .get(TRUST_KEY)
                .filter(|_| self.format == FORMAT)?,
        )
        .ok()
    }

    /// Returns the keys and values under a prefix.
    pub(crate) fn under(&self, prefix: &str) -> impl Iterator<Item = (&String, &String)> {
        self.items
            .range(prefix.to_owned()..)
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Returns the items with a new identity, and with other versions, so that edges pull them and learn it.
    fn renewed(mut self, now_ms: u64) -> Option<BTreeMap<String, String>> {
        for (_, head) in &PREFIXES[..3] {
            let Some(text) = self.items.get_mut(*head) else {
                continue;
            };
            let mut value: Value = serde_json::from_str(text).ok()?;
            value["version"] = value["version"].as_u64()?.checked_add(1)?.into();
            if *head == TRUST_KEY {
                let before = StoreId(value["store"].as_u64().unwrap_or(0));
                value["store"] = before.rolled_back(now_ms).0.into();
            }
            *text = value.to_string();
        }
        self.trust().map(|_| self.items)
    }
}
