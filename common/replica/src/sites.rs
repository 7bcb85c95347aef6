//! The merge of sites. No I/O.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashSet},
    iter,
};

use crypto::secret::ClusterSecret;
use site::Site;
use wire::{LastChange, LastChanges, fingerprint_of, version_time_ms};

use super::Replica;

/// The state of a site in one copy.
#[derive(PartialEq)]
struct Version<'a> {
    change: &'a LastChange,
    /// The site; `None` after its deletion.
    site: Option<&'a Site>,
}

impl Version<'_> {
    /// Returns the time of this version, or `None` if it is older than one of `all`, whatever its change says.
    fn time(&self, all: &[Self], secret: &ClusterSecret) -> Option<u64> {
        let is_older = self.is_from_old_file(all, secret) || self.is_reduced(all, secret);
        (!is_older).then_some(self.change.at_ms)
    }

    /// A store knows only when it read a configuration file. The definition is older if it was replaced or adopted before.
    fn is_from_old_file(&self, all: &[Self], secret: &ClusterSecret) -> bool {
        let own = self.change;
        let Some(site) = self.site.filter(|_| own.is_undated) else {
            return false;
        };
        let mut changes = all.iter().map(|other| other.change);
        let before = changes.clone().filter(|change| change.at_ms < own.at_ms);
        let last = before.max_by_key(|change| (change.at_ms, change.is_adopted));
        last.is_some_and(|last| last.is_adopted && last.earlier.len() >= own.earlier.len())
            || changes.any(|change| change.has_replaced(own, || fingerprint(site, secret)))
    }

    /// An edge of release 0.3.0 got a placeholder for some sites, and others without their newer keys.
    fn is_reduced(&self, all: &[Self], secret: &ClusterSecret) -> bool {
        let of = |site: &Site| fingerprint(site, secret);
        let mut pairs = all.iter().filter_map(|other| self.site.zip(other.site));
        pairs.any(|(site, whole)| {
            site.is_placeholder_for(whole)
                || self.change.is_estimated
                    && of(site) != of(whole)
                    && of(site) == of(&whole.on_previous_release())
        })
    }
}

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
    /// a host, the newer one gets it.
    #[must_use]
    pub fn merged(&self, others: &[Self], secret: &ClusterSecret) -> Self {
        let mut versions = BTreeMap::<_, Vec<_>>::new();
        for copy in iter::once(self).chain(others) {
            for (name, change) in &copy.changes {
                let site = copy.items.get(name);
                let version = Version { change, site };
                let known = versions.entry(name).or_default();
                if !known.contains(&version) {
                    known.push(version);
                }
            }
        }
        let mut merged = Self::new(BTreeMap::new(), LastChanges::new(), 0);
        for (name, all) in versions {
            if let Some(newest) = all.iter().min_by_key(|one| Reverse(one.time(&all, secret))) {
                merged.changes.insert(name.clone(), newest.change.clone());
                merged
                    .items
                    .extend(newest.site.map(|site| (name.clone(), site.clone())));
            }
        }
        merged.assign_hosts();
        merged
    }

    /// Checks whether `store` has a site from a configuration file that this replica knows to be adopted.
    pub fn has_adoption_lost_by(&self, store: &Self) -> bool {
        let mut adopted = self.changes.iter().filter(|(_, change)| change.is_adopted);
        adopted.any(|(name, _)| store.changes.get(name).is_some_and(|own| own.is_undated))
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
            let old = before.items.get(name);
            let new = self.items.get(name);
            let of = |site| fingerprint(site, secret);
            let is_same = old == new || old.map(of) == new.map(of);
            if is_same {
                change.at_ms = change.at_ms.max(previous.at_ms);
            }
            // A store that was lost knows less than this copy.
            let seen = LastChange::after(Some(previous), old.filter(|_| !is_same).map(of), 0);
            if seen.earlier.len() >= change.earlier.len() {
                change.earlier = seen.earlier;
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
    fingerprint_of(&site)
}
