//! The merge of sites. No I/O.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashSet},
};

use super::Replica;
use crate::{
    crypto::secret::ClusterSecret,
    site::Site,
    wire::{LastChange, LastChanges, version_time_ms},
};

/// Maximum number of earlier definitions that an edge remembers of a site.
const EARLIER_MAX: usize = 32;

impl Replica<Site> {
    /// Creates a replica of a site set with this `version`.
    pub fn of_sites(
        sites: impl IntoIterator<Item = Site>,
        mut changes: LastChanges,
        version: u64,
    ) -> Self {
        let items = BTreeMap::from_iter(sites.into_iter().map(|site| (site.name.clone(), site)));
        let at_ms = version_time_ms(version);
        for name in items.keys() {
            changes.entry(name.clone()).or_insert_with(|| LastChange {
                is_estimated: true,
                ..LastChange::at(at_ms)
            });
        }
        Self::new(items, changes, at_ms)
    }

    /// Encrypts the sites' secrets with the current cluster secret, so that equal sites compare as equal. A site that
    /// cannot be decrypted ranks below another copy of the same change.
    #[must_use]
    pub fn resealed(mut self, secret: &ClusterSecret) -> Self {
        for (name, site) in &mut self.items {
            if site.seal(secret).is_err()
                && let Some(change) = self.changes.get_mut(name)
            {
                change.at_ms = change.at_ms.saturating_sub(1);
            }
        }
        self
    }

    /// Returns the newest of each site in this replica and in `others`. This replica wins ties. Of two sites that claim
    /// a host, the newer one gets it. Whatever the times, a placeholder does not replace its site, and a configuration
    /// file does not take back an adopted one.
    #[must_use]
    pub fn merged(&self, others: &[Self], secret: &ClusterSecret) -> Self {
        let mut merged = self.clone();
        let copies = Vec::from_iter(others.iter().chain([self]));
        let mut others = others.to_vec();
        for replica in others.iter_mut().chain([&mut merged]) {
            replica.restore_keys(&copies, secret);
        }
        for (name, read_ms) in self.adopted_in(&others) {
            for replica in others.iter_mut().chain([&mut merged]) {
                replica.forget_file_since(name, read_ms);
            }
        }
        let all = others.iter().chain([&merged]);
        let undated = HashSet::<_>::from_iter(all.flat_map(|replica| replica.undated(secret)));
        for mut other in others {
            // An outdated configuration file does not undo the changes that followed its definition.
            for (name, definition, at_ms) in &undated {
                if let Some(change) = other.changes.get_mut(name)
                    && let Some(index) = change.earlier.iter().position(|one| one == definition)
                {
                    let changes_since = (change.earlier.len() - index) as u64;
                    change.at_ms = change.at_ms.max(at_ms.saturating_add(changes_since));
                    change.is_undated = false;
                }
            }
            merged.merge_by(&other, |_, site, own| {
                if site.is_placeholder_for(own) {
                    Some(false)
                } else {
                    own.is_placeholder_for(site).then_some(true)
                }
            });
        }
        merged.assign_hosts();
        merged
    }

    /// Gives the sites that an edge has kept from release 0.3.0 their newer keys, where one of the `copies` has them.
    fn restore_keys(&mut self, copies: &[&Self], secret: &ClusterSecret) {
        for (name, site) in &mut self.items {
            let Some(own) = self.changes.get_mut(name).filter(|own| own.is_estimated) else {
                continue;
            };
            let definition = fingerprint(site, secret);
            let newest = copies
                .iter()
                .filter_map(|copy| copy.items.get(name).zip(copy.changes.get(name)))
                .filter(|(_, change)| !change.is_estimated)
                .filter(|(whole, _)| {
                    fingerprint(&whole.on_previous_release(), secret) == definition
                })
                .max_by_key(|(_, change)| change.at_ms);
            if let Some((whole, _)) = newest {
                site.clone_from(whole);
                own.is_estimated = false;
            }
        }
    }

    /// Returns the sites that this replica has read from a configuration file although the API had adopted them, as
    /// `others` know. Each comes with the time of that reading.
    fn adopted_in(&self, others: &[Self]) -> Vec<(&String, u64)> {
        let from_file = self.changes.iter().filter(|(_, change)| change.is_undated);
        let adopted = from_file.filter(|(name, own)| {
            let changes = others.iter().filter_map(|other| other.changes.get(*name));
            let earlier = changes.filter(|change| change.at_ms < own.at_ms);
            let last = earlier.max_by_key(|change| (change.at_ms, change.is_adopted));
            last.is_some_and(|change| change.is_adopted)
        });
        adopted.map(|(name, own)| (name, own.at_ms)).collect()
    }

    /// Removes a site if it was read from a configuration file at `since_ms` or later.
    fn forget_file_since(&mut self, name: &str, since_ms: u64) {
        let change = self.changes.get(name);
        if change.is_some_and(|change| change.is_undated && change.at_ms >= since_ms) {
            self.changes.remove(name);
            self.items.remove(name);
        }
    }

    /// Checks whether `store` has a site from a configuration file that this replica knows to be adopted.
    pub fn has_adoption_lost_by(&self, store: &Self) -> bool {
        let mut adopted = self.changes.iter().filter(|(_, change)| change.is_adopted);
        adopted.any(|(name, _)| store.changes.get(name).is_some_and(|own| own.is_undated))
    }

    /// Returns the name, fingerprint and time of each site whose real age is unknown.
    fn undated(&self, secret: &ClusterSecret) -> impl Iterator<Item = (String, u32, u64)> {
        self.items.iter().filter_map(|(name, site)| {
            let change = self.changes.get(name).filter(|change| change.is_undated)?;
            Some((name.clone(), fingerprint(site, secret), change.at_ms))
        })
    }

    fn assign_hosts(&mut self) {
        let mut newest_first = Vec::from_iter(&mut self.changes);
        newest_first.sort_by_key(|(_, change)| Reverse(change.at_ms));
        let mut claimed = HashSet::new();
        for (name, change) in newest_first {
            if let Some(site) = self.items.get_mut(name) {
                site.hosts.retain(|host| !claimed.contains(host));
                claimed.extend(site.hosts.clone());
                change.is_deletion = site.hosts.is_empty();
            }
        }
        self.items.retain(|_, site| !site.hosts.is_empty());
    }

    /// Carries over what the previous state, `before`, knows of deletions and of earlier definitions.
    pub fn record_history(&mut self, before: &Self, secret: &ClusterSecret) {
        self.record_deletions(before);
        for (name, change) in &mut self.changes {
            let Some(previous) = before.changes.get(name) else {
                continue;
            };
            change.earlier.clone_from(&previous.earlier);
            let old = before.items.get(name);
            let new = self.items.get(name);
            let of = |site| fingerprint(site, secret);
            if old == new || old.map(of) == new.map(of) {
                change.at_ms = change.at_ms.max(previous.at_ms);
            } else {
                change.earlier.extend(old.map(of));
                change
                    .earlier
                    .drain(..change.earlier.len().saturating_sub(EARLIER_MAX));
            }
        }
    }
}

/// Returns a short hash of a site's definition and switches, which a change of the cluster secret does not affect.
pub fn fingerprint(site: &Site, secret: &ClusterSecret) -> u32 {
    let mut site = site.normalized();
    site.private_origins = None;
    if site.has_secrets() {
        // A secret that cannot be decrypted counts in its encrypted form.
        let _ = site.seal(&secret.for_fingerprints());
    }
    let json = serde_json::to_vec(&site).expect("sites are plain data with text keys");
    let [a, b, c, d, ..] = *blake3::hash(&json).as_bytes();
    u32::from_le_bytes([a, b, c, d])
}
