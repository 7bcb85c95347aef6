//! The site registry: the sites that edges serve, their version and their history.
//!
//! The store holds `sites/now/NAME` for each current site, `sites/was/NAME/VERSION` for each of its recent versions,
//! and `sites/set` with the version and hash of the whole set. Every commit is conditional on `sites/set` being
//! unchanged since the change was validated. So exactly what was validated is stored, even if several control planes
//! make changes concurrently. All control planes watch the store.
//!
//! **Invariant:** the version never decreases and is never reused for different content, because an edge keeps its
//! sites until it sees another version. A new version is at least the current time in milliseconds, so this holds even
//! if the store is lost.
//!
//! **Invariant:** sites are validated as a set before they are stored and before they are sent to edges.
//!
//! Sites in the configuration file take precedence: they are written to the registry at startup and cannot be changed
//! through the API. A site that is removed from the file is deleted. Once the API has adopted a site, its definition in
//! the file is ignored until it is removed there.

pub(crate) mod change;
pub(crate) mod commit;
pub(crate) mod defaults;
pub(crate) mod diff;
mod draft;
pub(crate) mod journal_entries;
mod packed;
mod recent;
pub(crate) mod recovery;
mod seed;
pub(crate) mod snapshot;
pub(crate) mod stored;
pub(crate) mod switches;

use std::sync::{Arc, Mutex};

use crypto::secret::ClusterSecret;
use futures_util::future::join_all;
use membership::node::NodeId;
use runtime::{clock::Clock, sync::locked};
use site::{BadSite, Site, private_origins::PrivateOrigins, switches::Switches};
use tokio::{
    sync::{Semaphore, watch},
    time::sleep,
};
use tracing::{error, info, warn};
use wire::{SiteAction, SiteChangeResponse, SiteHistory};

pub(crate) use self::change::{Members, Precondition, SiteEdit, SiteRejection};
use self::{
    change::{ChangeContext, ConditionalEdit, PlannedChange, plan},
    snapshot::{Record, Snapshot},
    stored::{
        CONCURRENT_HISTORIES_MAX, KEY_PREFIX, StoredSites, has_history, history_key, load_history,
    },
};
use crate::{
    journal::Entry,
    store::{
        Change, Item, Store, StoreError, blocking,
        mirror::{self, Mirror, wait_until},
        update,
    },
};

/// Maximum number of warnings at startup about site entries that can never match.
const LOGGED_MAX: usize = 20;

/// An error from changing a site.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    #[error(transparent)]
    Refused(#[from] SiteRejection),
    #[error("site {site:?} has no version {version}; GET /v1/sites/{site}/history lists them")]
    NoVersion { site: String, version: u64 },
    /// Too many conflicts with concurrent changes, or this control plane cannot watch the store.
    #[error(
        "the sites were changed concurrently, or this control plane cannot watch the store; try again"
    )]
    Busy,
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// An error from opening the registry.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The sites in the configuration file conflict with those in the registry.
    #[error("{0}")]
    Site(#[from] BadSite),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A store item cannot be parsed.
    #[error("{key} in the store cannot be read: {reason}")]
    Damaged {
        /// The item's store key.
        key: String,
        /// The reason why the item cannot be parsed.
        reason: String,
    },
    /// Too many conflicts with changes of another control plane.
    #[error("another control plane is changing the sites; start this one again")]
    Busy,
}

/// The site registry. Cheap to clone; clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Sites {
    store: Store,
    snapshots: Arc<watch::Sender<Arc<Snapshot>>>,
    private: PrivateOrigins,
    /// Whether `private` comes from the store, because the configuration lacks it.
    is_private_kept: bool,
    secret: ClusterSecret,
    clock: Clock,
    /// Serializes this control plane's changes: one is validated and committed at a time.
    change_lock: Arc<Semaphore>,
    /// The change being committed, kept until the watch delivers it. Reusing its snapshot avoids a rebuild, which is
    /// slow with thousands of sites.
    committing: Arc<Mutex<Option<PlannedChange>>>,
}

/// The arguments of [`Sites::open`].
#[derive(Debug)]
pub(crate) struct SitesParts {
    pub store: Store,
    pub me: NodeId,
    /// The sites in this node's configuration file.
    pub configured: Vec<Site>,
    /// The private origins allowed for sites created through the API, if configured.
    pub private: Option<PrivateOrigins>,
    /// The secret that encrypts site secrets, because sites can be read without a token.
    pub secret: ClusterSecret,
    /// The site version last published by the first preview release.
    pub version_before: u64,
    pub clock: Clock,
}

impl Sites {
    /// Loads the registry and writes the configured sites to it. Unchanged sites keep their versions.
    pub(crate) async fn open(parts: SitesParts) -> Result<Self, OpenError> {
        let private = seed::private_origins(&parts).await?;
        let snapshot = seed::initialize(&parts, &private).await?;
        info!(
            version = snapshot.version(),
            sites = snapshot.map().sites().len(),
            "sites loaded"
        );
        let sites = snapshot.records();
        let sites = sites.filter_map(|record| record.site.as_deref());
        let useless = sites.flat_map(|site| {
            let entries = useless_entries(site).into_iter();
            entries.map(move |entry| (&site.name, entry))
        });
        for (site, entry) in useless.take(LOGGED_MAX) {
            warn!(site, entry, "no request can match an entry of this site");
        }
        for site in snapshot.superseded.adopted.keys().take(LOGGED_MAX) {
            warn!(
                site,
                "ignoring an adopted site in the configuration file; remove it there"
            );
        }
        Ok(Self {
            store: parts.store,
            snapshots: Arc::new(watch::Sender::new(Arc::new(snapshot))),
            is_private_kept: parts.private.is_none() && private != PrivateOrigins::default(),
            private,
            secret: parts.secret,
            clock: parts.clock,
            change_lock: Arc::new(Semaphore::new(1)),
            committing: Arc::default(),
        })
    }

    /// Returns the latest snapshot of all sites.
    pub(crate) fn snapshot(&self) -> Arc<Snapshot> {
        self.snapshots.borrow().clone()
    }

    /// Returns the names of the sites whose configuration file no longer has any.
    pub(crate) fn orphans(&self) -> Vec<String> {
        let snapshot = self.snapshot();
        let orphans = snapshot.records().filter(|record| record.is_orphan);
        orphans
            .filter_map(|record| record.name().map(str::to_owned))
            .filter(|name| !snapshot.superseded.in_file.contains_key(name))
            .collect()
    }

    /// Checks whether sites keep their private origins although the configuration does not allow them any more.
    pub(crate) fn is_private_kept(&self) -> bool {
        self.is_private_kept
    }

    fn context(&self, members: Members) -> ChangeContext {
        ChangeContext {
            private: self.private.clone(),
            is_private_kept: self.is_private_kept,
            members,
            secret: self.secret.clone(),
        }
    }

    /// Subscribes to new snapshots.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.snapshots.subscribe()
    }

    /// Watches the store for changes by any control plane, until the future is dropped.
    pub(crate) async fn run(self) {
        mirror::run(self.store.clone(), self).await;
    }

    /// Publishes the sites in the store, if they are valid.
    async fn publish(&self, stored: &mut StoredSites) {
        if stored.head.version == self.snapshot().version() {
            let newest = &self.snapshots;
            newest.send_modify(|now| Arc::make_mut(now).revision = stored.revision);
            return;
        }
        let own = locked(&self.committing).take_if(|own| stored.is_after(own));
        let built = match own {
            Some(own) => Ok(stored.adopt(own)),
            None => stored.compile(&self.private, self.snapshot()).await,
        };
        runtime::conditions::Condition::Apply.set("the new sites", built.as_ref().err());
        match built {
            Ok(snapshot) => {
                let version = snapshot.version();
                let count = snapshot.map().sites().len();
                self.snapshots.send_replace(Arc::new(snapshot));
                info!(version, sites = count, "sites updated");
            }
            // A newer version of this program may have stored sites that this one does not understand.
            Err(error) => {
                warn!(%error, version = stored.head.version, "sites in the store are invalid; keeping the previous \
                    version")
            }
        }
    }

    /// Applies a change and returns its result.
    pub(crate) async fn change(
        &self,
        edit: SiteEdit,
        expected: Precondition,
        members: Members,
    ) -> Result<SiteChangeResponse, ChangeError> {
        only(self.change_all(vec![(edit, expected)], members).await?)
    }

    /// Applies several changes atomically, and returns their results in the same order.
    pub(crate) async fn change_all(
        &self,
        edits: Vec<ConditionalEdit>,
        members: Members,
    ) -> Result<Vec<SiteChangeResponse>, ChangeError> {
        let edits = self.prepare_edits(edits).await?;
        let _lock = self.change_lock.acquire().await;
        update(ChangeError::Busy, || async {
            let before = self.snapshot();
            let (planned, results) = self.plan_changes(&before, &edits, &members).await?;
            if planned.changed.is_empty() {
                return Ok(Some(results));
            }
            let diffs = results.iter().map(|result| (&result.site, &result.diff));
            let entries = journal_entries::entries(&before, &planned, diffs);
            if self.commit(&before, &planned, &entries).await? {
                let version = planned.after.version();
                for (site, record) in &planned.changed {
                    info!(site, version, by = record.by, action = ?record.action, "site changed");
                }
                return Ok(Some(results));
            }
            Ok(None)
        })
        .await
    }

    /// Stores a change of `before`. Returns false if another change came first; the snapshot then includes that one.
    async fn commit(
        &self,
        before: &Snapshot,
        planned: &PlannedChange,
        entries: &[Entry],
    ) -> Result<bool, ChangeError> {
        *locked(&self.committing) = Some(planned.clone());
        if commit::write(&self.store, before, planned, entries).await? {
            let version = planned.after.version();

            // Wait until the snapshot shows the change. It is committed even if the wait times out.
            wait_until(self.subscribe(), |now| now.version() >= version).await;
            return Ok(true);
        }
        *locked(&self.committing) = None;
        commit::complete_pending(&self.store).await?;
        if wait_until(self.subscribe(), |now| now.revision > before.revision).await {
            Ok(false)
        } else {
            Err(ChangeError::Busy)
        }
    }

    /// Returns the sites in `names` that were deleted and have not been recreated.
    pub(crate) async fn deleted<'n>(
        &self,
        names: &'n [String],
    ) -> Result<Vec<&'n String>, ChangeError> {
        let now = self.snapshot();
        let absent = names.iter().filter(|name| now.site(name).is_none());
        let absent: Vec<_> = absent.collect();
        let mut deleted = Vec::new();
        for batch in absent.chunks(CONCURRENT_HISTORIES_MAX) {
            let lookups = batch.iter().map(|name| has_history(&self.store, name));
            for (name, has_past) in batch.iter().zip(join_all(lookups).await) {
                deleted.extend(has_past?.then_some(*name));
            }
        }
        Ok(deleted)
    }

    /// Returns the result a change would have, without applying it.
    pub(crate) async fn check(
        &self,
        edit: SiteEdit,
        expected: Precondition,
        members: Members,
    ) -> Result<SiteChangeResponse, ChangeError> {
        only(self.check_all(vec![(edit, expected)], members).await?)
    }

    /// Returns the results that several changes together would have, without applying them.
    pub(crate) async fn check_all(
        &self,
        edits: Vec<ConditionalEdit>,
        members: Members,
    ) -> Result<Vec<SiteChangeResponse>, ChangeError> {
        let before = self.snapshot();
        let (_, mut results) = self
            .plan_changes(&before, &self.prepare_edits(edits).await?, &members)
            .await?;
        for result in &mut results {
            let existing = before.record(&result.site);
            result.version = existing.map_or(0, |existing| existing.version);
            result.set_version = before.version();
        }
        Ok(results)
    }

    /// Prepares edits for storage: encrypts secrets and clears what only a control plane may set.
    async fn prepare_edits(
        &self,
        edits: Vec<ConditionalEdit>,
    ) -> Result<Arc<[ConditionalEdit]>, ChangeError> {
        let now = self.snapshot();
        let secret = self.secret.clone();
        let prepare = move |(mut edit, expected): ConditionalEdit| {
            if let Some(mut site) = edit.site.take() {
                site.private_origins = None;
                // The list of all sites includes their switches, and can be applied again.
                if site.switches() == now.switches(&site.name) {
                    site.set_switches(Switches::default());
                }
                switches::check_unset(&site)?;
                site.check_secrets()?;
                edit.site = Some(sealed(site, &secret)?);
            }
            Ok((edit, expected))
        };
        // Validating thousands of redirects would block a runtime thread for too long.
        let prepared: Result<_, SiteRejection> =
            blocking(move || edits.into_iter().map(prepare).collect()).await?;
        Ok(prepared?)
    }

    async fn plan_changes(
        &self,
        before: &Arc<Snapshot>,
        edits: &Arc<[ConditionalEdit]>,
        members: &Members,
    ) -> Result<(PlannedChange, Vec<SiteChangeResponse>), ChangeError> {
        let context = self.context(members.clone());
        let before = before.clone();
        let edits = edits.clone();
        let now_ms = self.clock.unix_ms();
        // With thousands of sites, this would block a runtime thread for too long.
        let planning = blocking(move || {
            let planned = plan(&before, &edits, &context, now_ms)?;
            let result = |(edit, _): &ConditionalEdit| SiteChangeResponse {
                version: planned.after.record(&edit.name).map_or_else(
                    // A site that is deleted or never existed has no version, so report that of the site set.
                    || planned.after.version(),
                    |record| record.version,
                ),
                set_version: planned.after.version(),
                changed: planned.changed.contains_key(&edit.name),
                diff: diff::between(before.site(&edit.name), edit.site.as_ref()),
                warnings: edit.site.iter().flat_map(useless_entries).collect(),
                means: Vec::new(),
                preview: None,
                site: edit.name.clone(),
            };
            let results = edits.iter().map(result).collect();
            Ok((planned, results))
        });
        planning.await?
    }

    /// Re-encrypts the secrets of all sites with the current cluster secret. Returns a version of the site set; in that
    /// version and all later ones, every site uses the current secret.
    pub(crate) async fn reseal(&self) -> Result<u64, OpenError> {
        let _lock = self.change_lock.acquire().await;
        seed::reseal(&self.store, &self.secret, &self.private, &self.clock).await
    }

    /// Rolls a site back to `version`.
    pub(crate) async fn roll_back(
        &self,
        name: &str,
        version: u64,
        by: String,
        expected: Precondition,
        members: Members,
    ) -> Result<SiteChangeResponse, ChangeError> {
        let site = self.at_version(name, version).await?;
        let edit = SiteEdit {
            name: name.to_owned(),
            site: Some(site),
            action: SiteAction::Rollback { to: version },
            by,
            is_adoption: false,
        };
        self.change(edit, expected, members).await
    }

    /// Returns the site as it was at `version`.
    pub(crate) async fn at_version(&self, name: &str, version: u64) -> Result<Site, ChangeError> {
        let unknown = || ChangeError::NoVersion {
            site: name.to_owned(),
            version,
        };
        let item = self.store.get(&history_key(name, version)).await?;
        let record = item
            .and_then(|item| Record::from_value(&item.value).ok())
            .ok_or_else(unknown)?
            .normalized();
        let site = record.migrated_site().or(record.site);
        site.as_deref().cloned().ok_or_else(unknown)
    }

    /// Returns a journal entry, with a diff, for each version in a site's history.
    pub(crate) async fn journal_entries(&self, name: &str) -> Result<Vec<Entry>, ChangeError> {
        let items = load_history(&self.store, name).await?;
        let name = name.to_owned();
        // Use a blocking thread, because a site's history can be several megabytes.
        Ok(blocking(move || journal_entries::history(&name, &items)).await?)
    }

    /// Returns the history of a site, or `None` if the site never existed.
    pub(crate) async fn history(&self, name: &str) -> Result<Option<SiteHistory>, ChangeError> {
        let items = load_history(&self.store, name).await?;
        let now = self.snapshot();
        let existing = now.record(name);
        let current = existing.map(|record| record.version);
        let read = |item: &Item| Record::from_value(&item.value).ok();
        let versions: Vec<_> = items
            .iter()
            .rev()
            .filter_map(|item| Some(read(item)?.history_entry(current)))
            .collect();
        Ok((!versions.is_empty()).then(|| SiteHistory {
            site: name.to_owned(),
            in_file_of: existing.and_then(|record| record.file().cloned()),
            versions,
        }))
    }
}

impl Mirror for Sites {
    const KEY_PREFIX: &str = KEY_PREFIX;
    type State = StoredSites;
    type Error = OpenError;

    async fn load(&self) -> Result<(StoredSites, u64), OpenError> {
        let (mut stored, revision) = StoredSites::load(&self.store).await?;
        stored.share(&self.snapshot());
        Ok((stored, revision))
    }

    async fn start(&self, stored: &mut StoredSites) -> Result<(), OpenError> {
        self.publish(stored).await;
        Ok(())
    }

    async fn apply(
        &self,
        stored: &mut StoredSites,
        revision: u64,
        changes: Vec<Change>,
    ) -> Result<(), OpenError> {
        if stored.apply(revision, changes)? {
            self.publish(stored).await;
        }
        Ok(())
    }

    async fn recover(&mut self, error: Option<OpenError>) {
        if let Some(error) = error {
            error!(%error, "cannot watch sites in the store; using the last known set");
            sleep(mirror::RETRY_DELAY).await;
        }
    }
}

/// Describes the site's entries that no request can match, each with a suggested fix. New sites cannot have such
/// entries, but older versions of this program stored them.
fn useless_entries(site: &Site) -> Vec<String> {
    let entries = site.ineffective_entries().into_iter();
    let messages = entries.map(|entry| format!("{}: {}", entry.field, entry.reason));
    messages.collect()
}

/// Encrypts the site's secrets, because sites can be read without a token.
fn sealed(mut site: Site, secret: &ClusterSecret) -> Result<Site, BadSite> {
    if !site.has_secrets() {
        return Ok(site);
    }
    // Validate first, so that an invalid site is rejected with the more specific error.
    site.check()?;
    site.seal(secret).map_err(|error| BadSite {
        site: site.name.clone(),
        field: "sealed",
        reason: format!("{error}; set the site's secrets again, in plain text or from files"),
    })?;
    Ok(site)
}

/// Returns the only result of a single-site change.
fn only(mut changed: Vec<SiteChangeResponse>) -> Result<SiteChangeResponse, ChangeError> {
    changed.pop().ok_or(ChangeError::Busy)
}

#[cfg(test)]
mod tests;
