//! Merges the sites of a backup and of the edges into the registry.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::Arc,
};

use replica::{Replica, fingerprint};
use runtime::task::spawn_blocking;
use site::{Site, switches::Switches};
use wire::{Copies, LastChange, LastChanges, SiteAction, SiteDifference};

use super::{
    OpenError, Sites,
    change::check_private_origins,
    commit::complete_pending,
    defaults, diff,
    seed::commit_records,
    snapshot::{Record, Records},
    stored::{CURRENT_PREFIX, HISTORY_PREFIX, StoredSites},
};
use crate::store::{
    backup::{Backup, IN_RECOVERY, Sources},
    mirror::wait_until,
    update,
    versions::next_version,
};

/// The differences that a recovery makes, by site.
pub(crate) type SiteChanges = BTreeMap<String, Vec<SiteDifference>>;

/// What a recovery does with the sites.
#[derive(Default)]
pub(crate) struct SiteReport {
    pub changes: SiteChanges,
    /// The sites whose last definition is known only as an older edge's placeholder. They are not recovered.
    pub placeholders: Vec<String>,
}

impl SiteReport {
    /// Says for each placeholder how to get its site back.
    pub(crate) fn placeholder_notes(&self) -> impl Iterator<Item = String> {
        self.placeholders.iter().map(|name| {
            format!(
                "site {name} is NOT recovered, because edges of an older release do not get its settings: start a newer \
                 edge that has it and repeat this command, or apply the site again"
            )
        })
    }
}

/// The changes of a recovery.
struct Plan {
    /// The registry before them, but with the merged deletions.
    stored: StoredSites,
    version: u64,
    updates: Records,
    report: SiteReport,
}

impl Sites {
    /// Returns what [`Sites::recover`] would change.
    pub(crate) async fn preview_recovery(
        &self,
        sources: &Arc<Sources>,
    ) -> Result<SiteReport, OpenError> {
        Ok(self.plan_recovery(sources).await?.report)
    }

    /// Takes the newest of each site from `sources`. The set gets a new version in any case.
    pub(crate) async fn recover(&self, sources: &Arc<Sources>) -> Result<(), OpenError> {
        let _lock = self.change_lock.acquire().await;
        update(OpenError::Busy, || async {
            complete_pending(&self.store).await?;
            let Plan {
                stored,
                version,
                updates,
                ..
            } = self.plan_recovery(sources).await?;
            let committed = commit_records(&self.store, &stored, updates, version, &self.private);
            let is_committed = committed.await?.is_some()
                && wait_until(self.subscribe(), |now| now.version() >= version).await;
            Ok(is_committed.then_some(()))
        })
        .await
    }

    async fn plan_recovery(&self, sources: &Arc<Sources>) -> Result<Plan, OpenError> {
        let (stored, _) = StoredSites::load(&self.store).await?;
        let sites = self.clone();
        let sources = sources.clone();
        let planning = spawn_blocking(move || sites.merge(stored, &sources));
        planning.await.map_err(|_| OpenError::Busy)?
    }

    /// Returns the store's `own` sites, merged with those of the `sources` at the time `at_ms`.
    fn newest(
        &self,
        own: &Replica<Site>,
        stored: &StoredSites,
        sources: &Sources,
        at_ms: u64,
    ) -> Result<Replica<Site>, OpenError> {
        let backup = replica(&StoredSites::of_backup(&sources.backup)?);
        let mut others = Vec::from_iter(sources.edges.values().map(|copies| {
            let sites = copies.sites.iter().map(|site| Site {
                private_origins: None,
                ..site.normalized()
            });
            Replica::of_sites(sites, copies.site_changes.clone().unwrap_or_default(), 0)
                .resealed(&self.secret)
        }));
        others.push(backup.resealed(&self.secret));
        for (index, copies) in sources.edges.values().enumerate() {
            if copies.site_changes.is_none() {
                others[index].changes = self.assumed_changes(copies, stored, &others, sources);
            }
        }
        let since_loss = sources.lost_before_ms..=at_ms;
        let dated = after_future_changes(own.clone(), stored, &others, since_loss);
        Ok(dated.merged(&others, &self.secret))
    }

    fn merge(&self, mut stored: StoredSites, sources: &Sources) -> Result<Plan, OpenError> {
        let own = replica(&stored).resealed(&self.secret);
        let at_ms = self.clock.unix_ms();
        let merged = self.newest(&own, &stored, sources, at_ms)?;

        let version = next_version(stored.head.version, at_ms);
        let mut updates = Records::new();
        let mut report = SiteReport::default();
        stored.head.superseded.deleted = merged.deletions();
        for (name, change) in merged.changes {
            let old = own.items.get(&name);
            let new = merged.items.get(&name);
            if old == new {
                if new.is_none() || own.changes.get(&name) == Some(&change) {
                    continue;
                }
            } else if new.is_some_and(Site::is_placeholder) {
                report.placeholders.push(name);
                continue;
            } else {
                report.changes.insert(name.clone(), diff::between(old, new));
            }
            let mut existing = stored.records.get(&name);
            if change.is_adopted
                && let Some(file) = existing.take().and_then(|record| record.in_file_of.clone())
            {
                stored.head.superseded.in_file.remove(&name);
                stored.head.superseded.adopted.insert(name.clone(), file);
            }
            let mut record = Record {
                version,
                at_ms,
                changed: Some(LastChange {
                    is_adopted: false,
                    ..change
                }),
                by: sources.by.clone(),
                action: new.map_or(SiteAction::Delete, |_| SiteAction::Put),
                in_file_of: existing.and_then(|record| record.in_file_of.clone()),
                is_orphan: existing.is_some_and(|record| record.is_orphan),
                defaults: defaults::NEWEST,
                site: new.map(settings),
                switches: new.map(Site::switches).unwrap_or_default(),
            };
            if let Some(old) = old
                .map(settings)
                .filter(|old| record.site.as_ref() != Some(old))
                && record.file().is_some()
            {
                record.is_orphan = true;
                stored
                    .head
                    .superseded
                    .in_file
                    .insert(name.clone(), fingerprint(&old, &self.secret));
            }
            if let Some(site) = new.filter(|_| record.in_file_of.is_none() && old != new) {
                check_private_origins(site, &self.private)?;
            }
            updates.insert(name, Arc::new(record));
        }
        Ok(Plan {
            stored,
            version,
            updates,
            report,
        })
    }

    /// Returns times for the sites on an edge of release 0.3.0, which records none. Its definition is the newest, unless
    /// the store has changed since its last pull, or another source knows that definition. Between such edges, the majority
    /// wins. The last of the `others` is the backup.
    fn assumed_changes(
        &self,
        copies: &Copies,
        stored: &StoredSites,
        others: &[Replica<Site>],
        sources: &Sources,
    ) -> LastChanges {
        let votes = sources
            .edges
            .values()
            .filter(|other| other.sites == copies.sites)
            .count() as u64;
        let is_current = copies.sites_version == stored.head.version;
        let seen = stored
            .records
            .iter()
            .filter(|(_, record)| is_current || record.last_change().is_undated);
        let seen_ms =
            BTreeMap::from_iter(seen.map(|(name, record)| (name, record.last_change().at_ms)));
        let deletions = seen_ms.iter().filter(|_| is_current).map(|(name, at_ms)| {
            (
                (*name).clone(),
                LastChange::deletion(at_ms.saturating_add(1)),
            )
        });
        let mut changes = LastChanges::from_iter(deletions);
        for site in &copies.sites {
            let name = &site.name;
            let prefix = format!("{HISTORY_PREFIX}{name}/");
            let history = sources
                .backup
                .under(&prefix)
                .filter_map(|(_, value)| Record::from_value(value.as_bytes()).ok()?.site);
            let in_store = stored
                .records
                .get(name)
                .and_then(|record| record.site.clone());
            let on_edges = others
                .iter()
                .filter_map(|other| other.changes.get(name))
                .flat_map(|change| change.earlier.clone());
            let mut known = history
                .chain(in_store)
                .map(|site| fingerprint(&site.on_previous_release(), &self.secret))
                .chain(on_edges);
            let definition = fingerprint(site, &self.secret);
            let mut at_ms = 0;
            if known.all(|one| one != definition) {
                let backup_ms = others
                    .last()
                    .and_then(|backup| backup.changes.get(name))
                    .map(|change| change.at_ms);
                at_ms = backup_ms.max(seen_ms.get(name).copied()).unwrap_or(0);
            }
            changes.insert(name.clone(), LastChange::at(at_ms.saturating_add(votes)));
        }
        changes
    }
}

/// Returns the sites of a registry with their switches, as edges have them.
fn replica(stored: &StoredSites) -> Replica<Site> {
    let superseded = &stored.head.superseded;
    let current =
        (stored.records.iter()).map(|(name, record)| (name.clone(), record.last_change()));
    let changes = superseded.deleted.clone().into_iter().chain(current);
    let changes = changes.map(|(name, change)| {
        let change = superseded.with_adoption(&name, change);
        (name, change)
    });
    let sites = stored.records.values().filter_map(|record| {
        let mut site =
            Arc::unwrap_or_clone(record.migrated_site().or_else(|| record.site.clone())?);
        site.set_switches(record.switches.clone());
        Some(site)
    });
    Replica::of_sites(sites, changes.collect(), 0)
}

/// Dates the changes that the owner has made `since_loss` after those of `others` that a wrong clock has put in the future.
fn after_future_changes(
    mut own: Replica<Site>,
    stored: &StoredSites,
    others: &[Replica<Site>],
    since_loss: RangeInclusive<u64>,
) -> Replica<Site> {
    for (name, change) in &mut own.changes {
        let is_by_owner = stored
            .records
            .get(name)
            .is_none_or(|record| !change.is_undated && !record.by.ends_with(IN_RECOVERY));
        let newest_ms = others
            .iter()
            .filter_map(|other| Some(other.changes.get(name)?.at_ms))
            .max()
            .unwrap_or(0);
        if is_by_owner && since_loss.contains(&change.at_ms) && newest_ms > *since_loss.end() {
            change.at_ms = newest_ms.saturating_add(1);
        }
    }
    own
}

/// Returns a site without its switches.
fn settings(site: &Site) -> Arc<Site> {
    let mut site = site.clone();
    site.set_switches(Switches::default());
    Arc::new(site)
}

/// Gives the sites of the configuration file in a backup to the control plane `me`, unless several files have sites.
pub(crate) fn claim_file(backup: &mut Backup, me: &str) -> Result<(), OpenError> {
    let stored = StoredSites::of_backup(backup)?;
    let files = BTreeSet::from_iter(stored.records.values().filter_map(|record| record.file()));
    for (name, record) in stored.records.iter() {
        if record.file().is_some() && files.len() == 1 {
            let record = Record {
                in_file_of: Some(me.to_owned()),
                ..Record::clone(record)
            };
            let value = String::from_utf8_lossy(&record.to_value()).into_owned();
            backup
                .items
                .insert(format!("{CURRENT_PREFIX}{name}"), value);
        }
    }
    Ok(())
}
