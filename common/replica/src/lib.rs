//! Copies of the sites or the certificates, and the rule that merges them: of each item, the newest change wins. Edges
//! use it for a store that they do not know, and control planes for a recovery. No I/O.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod certificates;
mod sites;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use wire::{LastChange, LastChanges};

pub use self::{certificates::decrypt_certificate, sites::fingerprint};

/// Maximum number of deletions that a copy remembers.
const DELETIONS_MAX: usize = 256;

/// The sites or the certificates in a store, in a backup or on an edge.
#[derive(Clone, Debug, PartialEq)]
pub struct Replica<T> {
    /// The items, by name.
    pub items: BTreeMap<String, T>,
    /// The last change of each item, and the recent deletions.
    pub changes: LastChanges,
}

impl<T: Clone> Replica<T> {
    /// Creates a replica. Items that `changes` lacks count as changed at `default_ms`. An item that is merely missing,
    /// as after file damage, does not count as deleted.
    pub fn new(items: BTreeMap<String, T>, mut changes: LastChanges, default_ms: u64) -> Self {
        changes.retain(|name, change| change.is_deletion != items.contains_key(name));
        for name in items.keys() {
            changes
                .entry(name.clone())
                .or_insert_with(|| LastChange::at(default_ms));
        }
        Self { items, changes }
    }

    /// Takes the changes of `other` that are newer. If both have an item, `replaces` gets the other's and this one's,
    /// and may overrule the times.
    fn merge_by(&mut self, other: &Self, replaces: impl Fn(&str, &T, &T) -> Option<bool>) {
        for (name, change) in &other.changes {
            let item = other.items.get(name);
            let both = item.zip(self.items.get(name));
            let overruled = both.and_then(|(item, own)| replaces(name, item, own));
            let is_newer = self
                .changes
                .get(name)
                .is_none_or(|own| change.at_ms > own.at_ms);
            if overruled.unwrap_or(is_newer) {
                self.changes.insert(name.clone(), change.clone());
                match item {
                    Some(item) => self.items.insert(name.clone(), item.clone()),
                    None => self.items.remove(name),
                };
            }
        }
    }

    /// Records a deletion for each name that only the previous state, `before`, knows.
    pub fn record_deletions(&mut self, before: &Self) {
        for (name, change) in &before.changes {
            let at_ms = change.at_ms.saturating_add((!change.is_deletion).into());
            let deletion = LastChange {
                is_adopted: change.is_deletion && change.is_adopted,
                ..LastChange::deletion(at_ms)
            };
            self.changes.entry(name.clone()).or_insert(deletion);
        }
        prune_deletions(&mut self.changes);
    }

    /// Returns the recent deletions.
    pub fn deletions(&self) -> LastChanges {
        let deleted = self.changes.iter().filter(|(_, change)| change.is_deletion);
        let deleted = deleted.map(|(name, change)| {
            let deletion = LastChange {
                earlier: change.earlier.clone(),
                ..LastChange::deletion(change.at_ms)
            };
            (name.clone(), deletion)
        });
        let mut deleted = deleted.collect();
        prune_deletions(&mut deleted);
        deleted
    }
}

/// Forgets all but the last [`DELETIONS_MAX`] deletions.
pub fn prune_deletions(changes: &mut LastChanges) {
    let deletions = changes.iter().filter(|(_, change)| change.is_deletion);
    let mut deletions =
        Vec::from_iter(deletions.map(|(name, change)| (change.at_ms, name.clone())));
    deletions.sort_unstable();
    for (_, name) in deletions.iter().rev().skip(DELETIONS_MAX) {
        changes.remove(name);
    }
}
