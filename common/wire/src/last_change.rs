//! The times by which the crate `replica` merges copies.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Maximum number of earlier definitions in a history.
const EARLIER_MAX: usize = 32;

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
    /// The fingerprints of the site's earlier definitions, oldest first.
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

    /// Returns a change of a site at `now_ms` that follows `previous`, and ends the definition with the fingerprint `replaced`.
    pub fn after(previous: Option<&Self>, replaced: Option<u32>, now_ms: u64) -> Self {
        let mut earlier = previous.map_or_else(Vec::new, |previous| previous.earlier.clone());
        earlier.extend(replaced);
        earlier.drain(..earlier.len().saturating_sub(EARLIER_MAX));
        Self {
            earlier,
            ..Self::at(Self::time_after(previous, now_ms))
        }
    }

    /// Checks whether the history of this change goes beyond that of `other`, and has replaced its definition.
    pub fn has_replaced(&self, other: &Self, definition: impl FnOnce() -> u32) -> bool {
        self.earlier.len() > other.earlier.len() && self.earlier.contains(&definition())
    }

    /// Returns the time of a change that is made at `now_ms` and follows `previous`.
    pub fn time_after(previous: Option<&Self>, now_ms: u64) -> u64 {
        now_ms.max(previous.map_or(0, |previous| previous.at_ms.saturating_add(1)))
    }
}

/// Returns a short hash of a definition, for its history.
pub fn fingerprint_of(definition: &impl Serialize) -> u32 {
    let json = serde_json::to_vec(definition).expect("definitions are plain data with text keys");
    let [a, b, c, d, ..] = *blake3::hash(&json).as_bytes();
    u32::from_le_bytes([a, b, c, d])
}
