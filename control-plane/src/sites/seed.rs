//! Initializes the site registry at startup from the stored sites and the configuration file.

use std::{collections::BTreeMap, sync::Arc};

use crypto::secret::ClusterSecret;
use replica::fingerprint;
use runtime::clock::Clock;
use site::{Site, private_origins::PrivateOrigins, switches::Switches};
use tracing::info;
use wire::{LastChange, SiteAction};

use super::{
    OpenError, SitesParts,
    commit::{complete_pending, unchanged_since, write_in_batches},
    defaults, sealed,
    snapshot::{Record, Records, SetRecord, Snapshot},
    stored::{SET_KEY, StoredSites, changes_of_all},
};
use crate::store::{
    Change, CommitOutcome, Store, json, update,
    versions::{Document, next_version},
};

/// Store key of the last configured `origins.allow_private`.
const PRIVATE_ORIGINS_KEY: &str = "origins/allow-private";

/// Returns the private origins that edges may connect to. Without the setting, its last value applies, because sites
/// would otherwise lose their origins.
pub(super) async fn private_origins(parts: &SitesParts) -> Result<PrivateOrigins, OpenError> {
    let stored = parts.store.get(PRIVATE_ORIGINS_KEY).await?;
    let stored = stored.and_then(|item| serde_json::from_slice(&item.value).ok());
    match (stored.unwrap_or_default(), &parts.private) {
        (stored, Some(configured)) if *configured != stored => {
            parts
                .store
                .put(PRIVATE_ORIGINS_KEY, json(configured))
                .await?;
            Ok(configured.clone())
        }
        (stored, _) => Ok(stored),
    }
}

/// Returns the initial snapshot of the sites. It gets a new version if the allowed private origins have changed.
pub(super) async fn initialize(
    parts: &SitesParts,
    private: &PrivateOrigins,
) -> Result<Snapshot, OpenError> {
    let SitesParts { store, secret, .. } = parts;
    let configured: BTreeMap<String, Arc<Site>> = (parts.configured.iter().cloned())
        .map(|site| Ok((site.name.clone(), Arc::new(sealed(site, secret)?))))
        .collect::<Result<_, OpenError>>()?;
    update(OpenError::Busy, || async {
        complete_pending(store).await?;
        let (mut stored, _) = StoredSites::load(store).await?;
        let floor = stored.head.version.max(parts.version_before);
        let now_ms = parts.clock.unix_ms();
        let version = next_version(floor, now_ms);
        let superseded = stored.head.superseded.clone();
        // A control plane without sites knows nothing about the files of the others.
        if !configured.is_empty() || !store.is_shared() {
            stored.head.superseded.in_file.retain(|name, outdated| {
                let current = stored
                    .records
                    .get(name)
                    .and_then(|record| record.site.as_ref());
                configured.get(name).is_some_and(|site| {
                    Some(site) != current && fingerprint(site, secret) == *outdated
                })
            });
        }
        stored
            .head
            .superseded
            .adopted
            .retain(|name, file| configured.contains_key(name) || !is_own_file(parts, file));
        let mut updates = startup_changes(&stored, &configured, parts, version, now_ms);
        reseal_records(&stored.records, secret, version, &mut updates);
        let before = stored.compile(private, Arc::default()).await;
        // A process killed during startup can leave site records without the matching set version.
        let is_consistent = before
            .as_ref()
            .is_ok_and(|before| before.head() == stored.head || is_empty(before, &stored.head))
            && floor == stored.head.version
            && superseded == stored.head.superseded;
        match before {
            Ok(before) if updates.is_empty() && is_consistent => return Ok(Some(before)),
            _ => {}
        }
        let changed = updates.len();
        stored.head.version = floor;
        if let Some(committed) = commit_records(store, &stored, updates, version, private).await? {
            info!(
                version,
                changed, "configured sites and new defaults written to the registry"
            );
            return Ok(Some(committed));
        }
        Ok(None)
    })
    .await
}

/// Re-encrypts the secrets of all sites with the current cluster secret. Returns a version of the site set; in that
/// version and all later ones, every site uses the current secret.
pub(super) async fn reseal(
    store: &Store,
    secret: &ClusterSecret,
    private: &PrivateOrigins,
    clock: &Clock,
) -> Result<u64, OpenError> {
    update(OpenError::Busy, || async {
        complete_pending(store).await?;
        let (stored, _) = StoredSites::load(store).await?;
        let version = next_version(stored.head.version, clock.unix_ms());
        let mut updates = Records::new();
        reseal_records(&stored.records, secret, version, &mut updates);
        if updates.is_empty() {
            return Ok(Some(stored.head.version));
        }
        if let Some(committed) = commit_records(store, &stored, updates, version, private).await? {
            info!(
                version,
                "site secrets re-encrypted with the current cluster secret"
            );
            return Ok(Some(committed.version()));
        }
        Ok(None)
    })
    .await
}

/// Checks whether the registry has never held any sites.
fn is_empty(before: &Snapshot, head: &SetRecord) -> bool {
    before.map().sites().is_empty() && *head == SetRecord::default()
}

/// Re-encrypts site secrets that use the previous cluster secret (the second line of the secret file).
fn reseal_records(existing: &Records, secret: &ClusterSecret, version: u64, updates: &mut Records) {
    for (name, record) in existing {
        let Some(before) = record.site.as_deref().filter(|s| s.has_secrets()) else {
            continue;
        };
        // A secret that cannot be decrypted is left unchanged; edges report it.
        let after = sealed(before.clone(), secret).ok();
        let after = after.filter(|after| after != before && !updates.contains_key(name));
        if let Some(after) = after {
            let record = Record {
                version,
                site: Some(Arc::new(after)),
                ..Record::clone(record)
            };
            updates.insert(name.clone(), Arc::new(record));
        }
    }
}

/// Returns the changes that the configuration file and new defaults make to the registry, by site name.
fn startup_changes(
    stored: &StoredSites,
    configured: &BTreeMap<String, Arc<Site>>,
    parts: &SitesParts,
    version: u64,
    now_ms: u64,
) -> Records {
    let me = &parts.me;
    let existing = &*stored.records;
    let superseded = &stored.head.superseded;
    let record = |name: &str, site: Option<Arc<Site>>, action| Record {
        changed: Some(change_in_file(
            stored,
            name,
            site.as_deref(),
            &parts.secret,
            now_ms,
        )),
        version,
        at_ms: now_ms,
        by: format!("the configuration file of {me}"),
        action,
        in_file_of: site.is_some().then(|| me.to_string()),
        is_orphan: false,
        defaults: defaults::NEWEST,
        switches: (site.as_ref())
            .and_then(|site| existing.get(&site.name))
            .map_or_else(Switches::default, |existing| existing.switches.clone()),
        site,
    };
    let is_own = |existing: &Record| existing.file().is_some_and(|file| is_own_file(parts, file));
    let mut updates = Records::new();
    for (name, site) in configured {
        let is_unchanged = existing.get(name).is_some_and(|existing| {
            existing.site.as_ref() == Some(site)
                && existing
                    .file()
                    .is_some_and(|file| file == me.as_str() || parts.store.is_shared())
        });
        if !is_unchanged && !superseded.ignores(site, &parts.secret) {
            let record = record(name, Some(site.clone()), SiteAction::File);
            updates.insert(name.clone(), Arc::new(record));
        }
    }

    for (name, existing) in existing {
        if is_own(existing) && !configured.contains_key(name) {
            // A file without any site is more likely the wrong file than a decision to serve nothing.
            let record = if configured.is_empty() {
                Record {
                    is_orphan: true,
                    ..record(name, existing.site.clone(), SiteAction::File)
                }
            } else {
                record(name, None, SiteAction::Delete)
            };
            updates.insert(name.clone(), Arc::new(record));
        } else if existing.in_file_of.is_none()
            && let Some(site) = existing.migrated_site()
        {
            let renewed = Record {
                by: "migration (new default timeouts)".to_owned(),
                in_file_of: None,
                changed: Some(existing.minor_change()),
                ..record(name, Some(site), SiteAction::Put)
            };
            let renewed = Arc::new(renewed);
            updates.entry(name.clone()).or_insert(renewed);
        }
    }
    updates
}

/// Checks whether the control plane `node` is this one. An embedded store has only one, whatever its name is now.
fn is_own_file(parts: &SitesParts, node: &str) -> bool {
    node == parts.me.as_str() || !parts.store.is_shared()
}

/// Returns the last change of the site `name` once the configuration file defines it as `site`.
fn change_in_file(
    stored: &StoredSites,
    name: &str,
    site: Option<&Site>,
    secret: &ClusterSecret,
    now_ms: u64,
) -> LastChange {
    let existing = stored.records.get(name);
    let of = |site| fingerprint(site, secret);
    // A new cluster secret or host name does not make the definition newer.
    if let Some(same) = existing.filter(|record| record.site.as_deref().map(of) == site.map(of)) {
        return same.last_change();
    }
    let previous = existing
        .map(|record| record.last_change())
        .or_else(|| stored.head.superseded.deleted.get(name).cloned());
    // A definition that cannot be decrypted may be the same one. In the history, it would make an old file look new.
    let is_readable = |site: &&Site| sealed(Site::clone(site), secret).is_ok();
    let replaced = existing.and_then(|record| record.site.as_deref());
    let replaced = replaced.filter(is_readable).map(of);
    LastChange {
        is_undated: site.is_some(),
        ..LastChange::after(previous.as_ref(), replaced, now_ms)
    }
}

/// Writes the changed sites in batches, and the new set version last. Returns `None` on a conflict with another change.
/// Other control planes ignore the changed sites until the set has a new version.
pub(super) async fn commit_records(
    store: &Store,
    stored: &StoredSites,
    updates: Records,
    version: u64,
    private: &PrivateOrigins,
) -> Result<Option<Snapshot>, OpenError> {
    let mut records = Records::clone(&stored.records);
    for (name, record) in &updates {
        match &record.site {
            Some(_) => drop(records.insert(name.clone(), record.clone())),
            None => drop(records.remove(name)),
        }
    }
    let mut superseded = stored.head.superseded.clone();
    superseded.apply(&updates);
    let after = StoredSites {
        head: SetRecord {
            version,
            hash: String::new(),
            superseded,
        },
        revision: 0,
        records: Arc::new(records),
    };
    let mut after = after.compile(private, Arc::default()).await?;
    // Pruning one version from each site's history is enough, because a startup adds at most one.
    let mut changes = changes_of_all(store, &updates, 1).await?;
    changes.push(
        store
            .gap_record(Document::Sites, stored.head.version, version)
            .await?,
    );
    changes.push(Change::put(SET_KEY, json(&after.head())));
    match write_in_batches(store, &unchanged_since(stored.revision), changes).await? {
        CommitOutcome::Conflict => Ok(None),
        CommitOutcome::At(revision) => {
            after.revision = revision;
            Ok(Some(after))
        }
    }
}
