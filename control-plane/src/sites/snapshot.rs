//! An immutable snapshot of all sites at one version, each with its [`Record`]. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use crypto::secret::ClusterSecret;
use object::manifest::{content_hash_of, hash_in_hex};
use replica::{fingerprint, prune_deletions};
use serde::{Deserialize, Serialize};
use site::{
    BadSite, Site, SiteMap, keys::newest_generation, private_origins::PrivateOrigins,
    switches::Switches,
};
use wire::{LastChange, LastChanges, SiteAction, SiteVersion};

use super::{defaults, recent::RecentChanges};

/// One version of a site, as stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The version of the site set that introduced this record.
    pub version: u64,
    /// Time of the change, in Unix milliseconds.
    pub at_ms: u64,
    /// The age of the site's settings and switches, for a merge with other copies. Release 0.3.0 stores none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed: Option<LastChange>,
    pub by: String,
    /// The kind of the change.
    pub action: SiteAction,
    /// The control plane whose configuration file defines the site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_file_of: Option<String>,
    /// Whether that file has since lost all its sites, or is outdated. The site is kept, and the API may change it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_orphan: bool,
    /// The generation of timeout [defaults] that the record was written with.
    #[serde(default)]
    pub defaults: u32,
    /// The site; `None` if it was deleted.
    pub site: Option<Arc<Site>>,
    /// The site's [switches](super::switches). They change without a new `version`, and each version inherits them.
    #[serde(default, skip_serializing_if = "Switches::is_off")]
    pub switches: Switches,
}

impl Record {
    /// Creates a record for `site` at `version`.
    #[cfg(test)]
    pub(crate) fn put(version: u64, site: Site) -> Self {
        Self {
            version,
            at_ms: 0,
            changed: None,
            by: String::new(),
            action: SiteAction::Put,
            in_file_of: None,
            is_orphan: false,
            defaults: defaults::NEWEST,
            site: Some(Arc::new(site)),
            switches: Switches::default(),
        }
    }

    /// Returns the last change of the site.
    pub(crate) fn last_change(&self) -> LastChange {
        LastChange {
            is_deletion: self.site.is_none(),
            ..self
                .changed
                .clone()
                .unwrap_or_else(|| LastChange::at(self.at_ms))
        }
    }

    /// Returns the last change after one that leaves the owner's definition as old as it was.
    pub(super) fn minor_change(&self) -> LastChange {
        let last = self.last_change();
        LastChange {
            at_ms: last.at_ms.saturating_add(1),
            ..last
        }
    }

    /// Normalizes the site. Older versions of this program stored sites as submitted.
    pub(super) fn normalized(mut self) -> Self {
        self.site = self.site.map(|site| Arc::new(site.normalized()));
        self
    }

    /// Returns the site with the current [defaults], or `None` if it has no old ones or was deleted.
    pub(super) fn migrated_site(&self) -> Option<Arc<Site>> {
        defaults::migrated(self.site.as_deref()?, self.defaults)
    }

    /// Returns the control plane in whose file the site must be changed.
    pub(crate) fn file(&self) -> Option<&String> {
        self.in_file_of.as_ref().filter(|_| !self.is_orphan)
    }

    /// Returns the site's name, or `None` if it was deleted.
    pub(crate) fn name(&self) -> Option<&str> {
        let site = self.site.as_ref()?;
        Some(&site.name)
    }

    /// Returns the history entry for this record.
    pub(crate) fn history_entry(&self, current: Option<u64>) -> SiteVersion {
        SiteVersion {
            version: self.version,
            at_ms: self.at_ms,
            by: self.by.clone(),
            action: self.action,
            current: current == Some(self.version),
        }
    }
}

/// The stored record of the whole set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SetRecord {
    pub version: u64,
    /// The hash of the set as sent to edges, which ensures that a version is never reused for different content.
    pub hash: String,
    #[serde(flatten)]
    pub superseded: Superseded,
}

/// The definitions that must not come back from an older copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Superseded {
    /// The recent deletions.
    pub deleted: LastChanges,
    /// The sites of a configuration file that a recovery has found to be outdated, each with its fingerprint.
    pub in_file: BTreeMap<String, u32>,
    /// The sites that the API has adopted, each with the control plane whose configuration file still defines it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub adopted: BTreeMap<String, String>,
}

impl Superseded {
    /// Checks whether this definition in a configuration file is ignored.
    pub(super) fn ignores(&self, site: &Site, secret: &ClusterSecret) -> bool {
        let outdated = self.in_file.get(&site.name);
        self.adopted.contains_key(&site.name)
            || outdated.is_some_and(|outdated| *outdated == fingerprint(site, secret))
    }

    /// Returns the last change of the site called `name` as other copies must know it.
    pub(super) fn with_adoption(&self, name: &str, change: LastChange) -> LastChange {
        LastChange {
            is_adopted: self.adopted.contains_key(name),
            ..change
        }
    }

    /// Updates the deletions with these records.
    pub(super) fn apply(&mut self, updates: &Records) {
        for (name, record) in updates {
            match record.site {
                Some(_) => self.deleted.remove(name),
                None => self.deleted.insert(name.clone(), record.last_change()),
            };
        }
        prune_deletions(&mut self.deleted);
    }
}

/// The sites, by name.
pub(crate) type Records = BTreeMap<String, Arc<Record>>;

/// All sites of one version, as JSON and indexed by host. Clones share the sites, of which there may be thousands.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    /// The store revision that wrote this version; 0 if there is none.
    pub revision: u64,
    pub superseded: Superseded,
    /// The sites, sorted by name.
    sites: Arc<Vec<Arc<PreparedSite>>>,
    map: Arc<SiteMap>,
    json: Bytes,
    /// The hash of `json`.
    hash: String,
    recent: RecentChanges,
    legacy_json: Arc<LegacyJson>,
}

/// The JSON for each older generation of site settings, where it differs. Each is built when a node first asks for it:
/// building all would take most of the time of a change, and few clusters have such nodes.
#[derive(Debug)]
struct LegacyJson(Vec<OnceLock<Option<Bytes>>>);

impl Default for LegacyJson {
    fn default() -> Self {
        Self(vec![OnceLock::new(); newest_generation() as usize])
    }
}

impl LegacyJson {
    fn get(&self, generation: u32, build: impl FnOnce(u32) -> Option<Bytes>) -> Option<&Bytes> {
        let generation = generation.max(1);
        let json = self.0.get(generation as usize)?;
        json.get_or_init(|| build(generation)).as_ref()
    }
}

/// A site as sent to edges. It is validated and serialized once, and shared by all snapshots in which it is unchanged.
/// Otherwise every change would be slow with thousands of sites.
#[derive(Debug)]
struct PreparedSite {
    record: Arc<Record>,
    /// The record's site, with its switches and the private addresses allowed for its origins filled in.
    site: Arc<Site>,
    json: Vec<u8>,
    /// The JSON for readers without a token, if it differs from `json`.
    hidden_json: Option<Vec<u8>>,
    legacy_json: LegacyJson,
}

impl PreparedSite {
    fn new(record: &Arc<Record>, stored: &Site, private: &PrivateOrigins) -> Result<Self, BadSite> {
        let mut site = stored.clone();
        site.private_origins = allowed_private_origins(record, private).cloned();
        site.set_switches(record.switches.clone());
        site.check()?;
        let json =
            |site: &Site| serde_json::to_vec(site).expect("sites are plain data with text keys");
        Ok(Self {
            legacy_json: LegacyJson::default(),
            hidden_json: Some(&site.hidden())
                .filter(|hidden| **hidden != site)
                .map(json),
            json: json(&site),
            site: Arc::new(site),
            record: record.clone(),
        })
    }

    fn name(&self) -> &str {
        &self.site.name
    }

    /// Returns the site as JSON for nodes that support site settings up to `generation`.
    fn json_for(&self, generation: u32) -> &[u8] {
        let build = |generation| self.site.json_for(generation).map(Bytes::from);
        let legacy = self.legacy_json.get(generation, build);
        legacy.map_or(&self.json[..], |json| &json[..])
    }

    /// Checks whether the site was prepared from this exact record, with the same allowed private origins.
    fn is_of(&self, record: &Arc<Record>, private: &PrivateOrigins) -> bool {
        Arc::ptr_eq(&self.record, record)
            && self.site.private_origins.as_ref() == allowed_private_origins(record, private)
    }
}

/// Returns the private addresses that edges may use as origins of a site; `None` allows all. Sites created through the
/// API are limited to `private`.
fn allowed_private_origins<'a>(
    record: &'a Record,
    private: &'a PrivateOrigins,
) -> Option<&'a PrivateOrigins> {
    match record.in_file_of {
        None => (*private != PrivateOrigins::All(true)).then_some(private),
        Some(_) => record.site.as_ref()?.private_origins.as_ref(),
    }
}

/// Builds the JSON of a [`SiteSet`](site::SiteSet) from already serialized sites.
fn set_json<'a>(version: u64, sites: impl Iterator<Item = &'a [u8]> + Clone) -> Bytes {
    let begin = format!("{{\"version\":{version},\"sites\":[");
    let bytes: usize = sites.clone().map(|site| site.len() + 1).sum();
    let mut json = Vec::with_capacity(begin.len() + bytes + 2);
    json.extend_from_slice(begin.as_bytes());
    for (n, site) in sites.enumerate() {
        if n > 0 {
            json.push(b',');
        }
        json.extend_from_slice(site);
    }
    json.extend_from_slice(b"]}");
    json.into()
}

impl Snapshot {
    /// Builds a snapshot like [`Snapshot::next`], but without a previous one.
    #[cfg(test)]
    pub(crate) fn new(
        version: u64,
        revision: u64,
        records: &Records,
        private: &PrivateOrigins,
    ) -> Result<Self, BadSite> {
        Self::default().next(version, revision, records, private)
    }

    /// Builds the next snapshot from `records`, validating the sites as a set. For sites created through the API, edges
    /// refuse private addresses other than those in `private`.
    pub(crate) fn next(
        &self,
        version: u64,
        revision: u64,
        records: &Records,
        private: &PrivateOrigins,
    ) -> Result<Self, BadSite> {
        // Compare the previous and the new sites in one pass: both lists are sorted by name.
        let mut before = self.sites.iter().peekable();
        let mut updates = Vec::new();
        for (name, record) in records {
            while let Some(gone) = before.next_if(|site| site.name() < name.as_str()) {
                updates.push((gone.name(), None));
            }
            let known = before.next_if(|site| site.name() == name);
            if !known.is_some_and(|known| known.is_of(record, private)) {
                updates.push((name.as_str(), Some(record)));
            }
        }
        updates.extend(before.map(|gone| (gone.name(), None)));
        self.with(version, revision, updates.into_iter(), private)
    }

    /// Returns the snapshot with the `updates` records applied; a record without a site is a deletion. The cost barely
    /// grows with the number of unchanged sites.
    pub(crate) fn changed(
        &self,
        version: u64,
        updates: &Records,
        private: &PrivateOrigins,
    ) -> Result<Self, BadSite> {
        let records = updates
            .iter()
            .map(|(name, record)| (name.as_str(), Some(record)));
        let mut after = self.with(version, self.revision, records, private)?;
        after.superseded.apply(updates);
        for (name, _) in updates.iter().filter(|(_, new)| new.in_file_of.is_none()) {
            if let Some(file) = self.record(name).and_then(Record::file) {
                after.superseded.adopted.insert(name.clone(), file.clone());
            }
        }
        Ok(after)
    }

    /// Returns a snapshot in which the `updates` sites replace those with the same names.
    fn with<'a>(
        &self,
        version: u64,
        revision: u64,
        updates: impl Iterator<Item = (&'a str, Option<&'a Arc<Record>>)>,
        private: &PrivateOrigins,
    ) -> Result<Self, BadSite> {
        let mut sites = Vec::clone(&self.sites);
        let mut gone = Vec::new();
        let mut names = Vec::new();
        let mut new = Vec::new();
        for (name, record) in updates {
            names.push(name.to_owned());
            let index = sites.binary_search_by(|site| site.name().cmp(name));
            if let Ok(index) = index {
                gone.push(sites.remove(index).site.clone());
            }
            if let Some(record) = record
                && let Some(stored) = &record.site
            {
                let site = Arc::new(PreparedSite::new(record, stored, private)?);
                new.push(site.site.clone());
                let (Ok(index) | Err(index)) = index;
                sites.insert(index, site);
            }
        }
        let all = sites.iter().map(|site| site.site.clone()).collect();
        let map = self.map.with_changes(version, all, &gone, &new)?;
        let json = set_json(version, sites.iter().map(|site| &site.json[..]));
        Ok(Self {
            revision,
            superseded: self.superseded.clone(),
            map: Arc::new(map),
            hash: hash_in_hex(&content_hash_of(&json)),
            json,
            recent: self.recent.with(self.hash.clone(), names),
            legacy_json: Arc::default(),
            sites: Arc::new(sites),
        })
    }

    /// Returns the version of the site set.
    pub(crate) fn version(&self) -> u64 {
        self.map.version()
    }

    /// Returns the site called `name`.
    pub(crate) fn site(&self, name: &str) -> Option<&Site> {
        self.record(name)?.site.as_deref()
    }

    /// Returns the current record of the site called `name`.
    pub(crate) fn record(&self, name: &str) -> Option<&Record> {
        let record = self.shared(name)?;
        Some(record)
    }

    /// Returns a site's record as an `Arc`. The [next](Snapshot::next) snapshot detects unchanged sites by this
    /// pointer.
    pub(super) fn shared(&self, name: &str) -> Option<&Arc<Record>> {
        Some(&self.prepared(name)?.record)
    }

    /// Returns the switches of the site called `name`; all off if there is no such site.
    pub(crate) fn switches(&self, name: &str) -> Switches {
        let record = self.record(name);
        record.map_or_else(Switches::default, |record| record.switches.clone())
    }

    /// Returns a key that nodes of `generation` must not ignore, if the site called `name` or its switches have one.
    pub(super) fn required_key(&self, name: &str, generation: u32) -> Option<&'static str> {
        self.prepared(name)?.site.required_key(generation)
    }

    fn prepared(&self, name: &str) -> Option<&PreparedSite> {
        let index = self.sites.binary_search_by(|site| site.name().cmp(name));
        Some(self.sites.get(index.ok()?)?)
    }

    /// Returns the records of all sites, sorted by name.
    pub(crate) fn records(&self) -> impl ExactSizeIterator<Item = &Record> {
        self.sites.iter().map(|site| &*site.record)
    }

    /// Returns the last change of the site called `name`, which may be its deletion.
    pub(crate) fn last_change(&self, name: &str) -> Option<LastChange> {
        let change = self.record(name).map(Record::last_change);
        let change = change.or_else(|| self.superseded.deleted.get(name).cloned())?;
        Some(self.superseded.with_adoption(name, change))
    }

    /// Returns the last changes of the sites `names`; without names, of all sites and deletions.
    pub(crate) fn last_changes(&self, names: Option<&BTreeSet<&str>>) -> LastChanges {
        let entry = |name: &str| Some((name.to_owned(), self.last_change(name)?));
        match names {
            Some(names) => names.iter().copied().filter_map(entry).collect(),
            None => self
                .sites
                .iter()
                .map(|site| site.name())
                .chain(self.superseded.deleted.keys().map(String::as_str))
                .filter_map(entry)
                .collect(),
        }
    }

    /// Returns the sites indexed by host.
    pub(crate) fn map(&self) -> &SiteMap {
        &self.map
    }

    /// Returns the site set as JSON.
    pub(crate) fn json(&self) -> Bytes {
        self.json.clone()
    }

    /// Returns the site set as JSON with [hidden](Site::hidden) values, or `None` if no site has any.
    pub(crate) fn hidden_json(&self) -> Option<Bytes> {
        let sites = self.sites.iter();
        let json = sites.map(|site| site.hidden_json.as_deref().unwrap_or(&site.json));
        let differs = self.sites.iter().any(|site| site.hidden_json.is_some());
        differs.then(|| set_json(self.version(), json))
    }

    /// Returns the site set as JSON for a node that supports site settings up to `generation`, or `None` if the node
    /// supports all settings in use.
    pub(crate) fn json_for(&self, generation: u32) -> Option<Bytes> {
        let build = |generation| {
            let sites = self.sites.iter().map(|site| site.json_for(generation));
            Some(set_json(self.version(), sites)).filter(|json| *json != self.json())
        };
        self.legacy_json.get(generation, build).cloned()
    }

    /// Returns the names of the sites that were added, changed or deleted since the set had the [hash](SetRecord::hash)
    /// `since`, and the JSON of a set with those that exist now. Returns `None` if these changes are not known.
    pub(crate) fn changes(&self, since: &str, generation: u32) -> Option<(BTreeSet<&str>, Bytes)> {
        let names = if since == self.hash {
            BTreeSet::new()
        } else {
            self.recent.since(since)?
        };
        let sites = names.iter().filter_map(|name| self.prepared(name));
        let json = set_json(self.version(), sites.map(|site| site.json_for(generation)));
        Some((names, json))
    }

    /// Returns the store record for the whole set.
    pub(crate) fn head(&self) -> SetRecord {
        SetRecord {
            version: self.version(),
            hash: self.hash.clone(),
            superseded: self.superseded.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use site::{SiteSet, https::PlainHttp};

    use super::*;

    fn record(site: Site) -> (String, Arc<Record>) {
        (site.name.clone(), Arc::new(Record::put(7, site)))
    }

    #[test]
    fn an_incremental_snapshot_equals_a_rebuilt_one() {
        let site = |name: &str| Site::new(name, &[&format!("{name}.test")], &["http://o"]);
        let mut later = site("b");
        later.http = Some(PlainHttp::Refuse);
        let mut records: Records = [record(site("a")), record(later.clone())].into();
        let first = Snapshot::new(7, 1, &records, &PrivateOrigins::All(true)).unwrap();
        let mut set = SiteSet {
            version: 7,
            sites: vec![site("a"), later],
        };
        assert_eq!(first.json(), serde_json::to_vec(&set).unwrap());
        assert_eq!(first.json_for(newest_generation()), None);
        set.sites[1].http = None;
        let earlier = first.json_for(1).unwrap();
        assert_eq!(serde_json::from_slice::<SiteSet>(&earlier).unwrap(), set);
        let built = first.sites[1]
            .legacy_json
            .0
            .iter()
            .filter_map(OnceLock::get);
        assert_eq!(built.count(), 1, "only the requested generation is built");
        assert_eq!(first.json_for(0), Some(earlier));
        assert_eq!(first.json_for(newest_generation() - 1), None);

        records.extend([record(site("c"))]);
        for private in [PrivateOrigins::All(true), PrivateOrigins::All(false)] {
            let next = first.next(8, 2, &records, &private).unwrap();
            let rebuilt = Snapshot::new(8, 2, &records, &private).unwrap();
            assert_eq!(next.json(), rebuilt.json(), "{private:?}");
            assert_eq!(next.map().sites().len(), 3);
        }
    }

    /// With ten thousand sites, copying the unchanged ones would dominate the cost of a change.
    #[test]
    fn a_change_reuses_the_unchanged_sites() {
        let site = |name: &str, host: &str| record(Site::new(name, &[host], &["http://o"]));
        let records: Records = [("a", "a.test"), ("b", "b.test"), ("c", "c.test")]
            .map(|(name, host)| site(name, host))
            .into();
        let private = PrivateOrigins::All(false);
        let first = Snapshot::new(7, 1, &records, &private).unwrap();
        let gone = Record {
            site: None,
            ..Record::put(8, Site::default())
        };
        let updates: Records = [site("aa", "b.test"), ("b".to_owned(), Arc::new(gone))].into();
        let next = first.changed(8, &updates, &private).unwrap();
        let names: Vec<_> = next.map().sites().iter().map(|site| &*site.name).collect();
        assert_eq!(names, ["a", "aa", "c"]);
        for index in [0, 2] {
            let is_shared = Arc::ptr_eq(&next.sites[index], &first.sites[index]);
            assert!(is_shared, "{}", names[index]);
        }
        // Building the snapshot from all records, as after a load from the store, gives the same result.
        let mut all = records;
        all.remove("b");
        all.extend([("aa".to_owned(), updates["aa"].clone())]);
        let stored = first.next(8, 2, &all, &private).unwrap();
        assert_eq!(stored.json(), next.json());
        assert!(Arc::ptr_eq(&stored.sites[2], &first.sites[2]));
        let taken: Records = [site("d", "a.test")].into();
        let refused = next.changed(9, &taken, &private).unwrap_err();
        assert_eq!((refused.field, &*refused.site), ("hosts", "d"));
    }
}
