//! The times by which [copies are merged](crate::replica).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The last change of a site or a certificate. Unlike a version, it stays the same when the item moves to another store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastChange {
    /// The time in Unix milliseconds. It is later than that of the item's previous change, whatever the clock says.
    pub at_ms: u64,
    /// Whether the item was deleted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_deletion: bool,
    /// Whether the time is only when a store read the site from a configuration file, which may be much older.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_undated: bool,
    /// Whether the time is only that of the whole site set, because release 0.3.0 records no other.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_estimated: bool,
    /// Whether the API has adopted the site from a configuration file that still defines it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_adopted: bool,
    /// On an edge, the fingerprints of the site's earlier definitions, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<u32>,
}

/// The last changes, by item.
pub type LastChanges = BTreeMap<String, LastChange>;

impl LastChange {
    /// Returns the creation or the replacement of an item.
    pub fn at(at_ms: u64) -> Self {
        Self {
            at_ms,
            ..Self::default()
        }
    }

    /// Returns the deletion of an item.
    pub fn deletion(at_ms: u64) -> Self {
        Self {
            is_deletion: true,
            ..Self::at(at_ms)
        }
    }

    /// Returns the time of a change that is made at `now_ms` and follows `previous`.
    pub fn time_after(previous: Option<&Self>, now_ms: u64) -> u64 {
        now_ms.max(previous.map_or(0, |previous| previous.at_ms.saturating_add(1)))
    }
}
