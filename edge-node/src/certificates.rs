//! This node's certificates: loaded from PEM files, received from a control plane, ordered over ACME, or issued by the
//! internal CA. Handshakes read a table that is replaced atomically.

mod choice;
mod disk;
mod files;
mod handshakes;
mod internal_ca;
mod on_demand;
mod orders;
mod plan;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use arc_swap::ArcSwap;
use certificate::{
    Certificate,
    acme::{AccountKey, Acme, acme_challenge_response},
    authority::Authority,
    names::{AUTO, INTERNAL, orderable},
    orders::Record,
};
use metrics::Metrics;
use replica::Replica;
use rule_engine::Sites;
use runtime::{
    clock::Clock, conditions::Condition, log_limit::LogLimit, net::Net, sync::locked,
    task::spawn_blocking,
};
use serde::{Deserialize, Serialize};
use site::Site;
use tls::Identity;
use tokio::{
    sync::{Notify, watch},
    task::AbortHandle,
    time::sleep,
};
use tracing::warn;
use upstream::control_plane::certificates::CertificateUpdate;
use wire::{CertificateKind, CopyVersion, LastChanges, StoreId, Zone};

use self::{
    choice::{CertificateTable, Source, SourcedCertificate},
    disk::SecretDir,
    files::PemFile,
    on_demand::OnDemandLimit,
};
pub use self::{internal_ca::authority, plan::in_comments};
use crate::config::CertificateSection;

/// Interval between checks of certificate files and sites.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of certificates in the expiry metric; those that expire first are included.
const MEASURED_MAX: usize = 100;

/// The certificates of this node. A cloneable handle.
#[derive(Clone)]
pub(crate) struct Certificates(Arc<Shared>);

struct Shared {
    table: ArcSwap<CertificateTable>,
    sources: Mutex<Sources>,
    /// Notified when the certificate table is replaced or an ACME order fails.
    changed: watch::Sender<()>,
    /// The names that this node orders certificates for.
    wanted: watch::Sender<Arc<BTreeSet<String>>>,
    /// Wakes [`Certificates::run`] early.
    wake: Notify,
    parts: CertificatesParts,
    /// `certificates` in the data directory.
    dir: PathBuf,
    /// Names for which an expired certificate was logged.
    expired: LogLimit,
}

#[derive(Default)]
struct Sources {
    files: Vec<PemFile>,
    acme: Option<Acme>,
    key: Option<AccountKey>,
    /// This node's ACME orders, by host name.
    records: BTreeMap<String, Record>,
    /// Names with a pending on-demand order, triggered by a visitor.
    on_demand: BTreeSet<String>,
    on_demand_limit: OnDemandLimit,
    /// The tokens of this node's current HTTP challenges, by host name.
    tokens: BTreeMap<String, String>,
    authority: Option<Authority>,
    internal: BTreeMap<String, Certificate>,
    /// Certificates from a control plane, by ID.
    distributed: BTreeMap<String, Certificate>,
    /// IDs of control plane certificates not yet written to disk.
    unwritten: BTreeSet<String>,
    distribution: DistributionState,
    /// The task that orders certificates, and its configuration.
    ordering: Option<(Acme, AbortOnDrop)>,
}

/// The version and ACME account thumbprint last received with a control plane's certificates, and the zone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct DistributionState {
    #[serde(default)]
    store: StoreId,
    version: u64,
    thumbprint: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tokens: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    zone: Option<Arc<Zone>>,
    #[serde(default)]
    changes: LastChanges,
}

impl Sources {
    fn replica(&self) -> Replica<Certificate> {
        Replica::new(
            self.distributed.clone(),
            self.distribution.changes.clone(),
            self.distribution.version,
        )
    }
}

/// Arguments of [`Certificates::open`].
pub(crate) struct CertificatesParts {
    /// Whether the node has no control plane to order certificates for it.
    pub is_standalone: bool,
    /// Whether this node serves HTTPS. Otherwise it orders no certificates.
    pub serves_https: bool,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The sites served, in their newest version.
    pub sites: Arc<ArcSwap<Sites>>,
    /// The network, for connections to CAs.
    pub net: Arc<dyn Net>,
    /// The wall clock.
    pub clock: Clock,
    /// Metrics of the process.
    pub metrics: Arc<Metrics>,
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Certificates {
    /// Loads the configured certificate files and the certificates in the data directory.
    ///
    /// # Errors
    ///
    /// Fails if a configured file cannot be used.
    pub(crate) async fn open(
        files: Vec<CertificateSection>,
        acme: Acme,
        parts: CertificatesParts,
    ) -> Result<Self, String> {
        let dir = parts.data_dir.join(DIR);
        let certificates_dir = dir.clone();
        let is_standalone = parts.is_standalone;
        let reading = move || {
            let files = files.into_iter().map(PemFile::open);
            let files = files.collect::<Result<Vec<_>, _>>()?;
            files.iter().for_each(PemFile::log_warning);
            let mut sources = Sources {
                files,
                acme: Some(acme),
                ..Sources::default()
            };
            if is_standalone {
                sources.records = orders_in(&certificates_dir).all().into_iter().collect();
                sources.records.values_mut().for_each(Record::retry_soon);
            } else {
                sources.distributed = distributed_in(&certificates_dir)
                    .all()
                    .into_iter()
                    .collect();
                match disk::read(&certificates_dir.join(DISTRIBUTED_FILE)) {
                    Ok(distribution) => sources.distribution = distribution.unwrap_or_default(),
                    Err(error) => {
                        warn!(%error, "cannot read the version of the stored certificates")
                    }
                }
            }
            Ok::<_, String>(sources)
        };
        let sources = spawn_blocking(reading).await;
        let sources = sources.map_err(|error| error.to_string())??;
        let certificates = Self(Arc::new(Shared {
            table: ArcSwap::default(),
            sources: Mutex::new(sources),
            changed: watch::Sender::default(),
            wanted: watch::Sender::default(),
            wake: Notify::new(),
            parts,
            dir,
            expired: LogLimit::default(),
        }));
        certificates.0.rebuild_table();
        Ok(certificates)
    }

    /// Reloads changed files, and orders and renews certificates, until the future is dropped.
    pub(crate) async fn run(self) {
        loop {
            self.0.refresh(false).await;
            tokio::select! {
                () = sleep(REFRESH_INTERVAL) => {}
                () = self.0.wake.notified() => {}
            }
        }
    }

    /// Applies a changed configuration, and reads all files again.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be used. The old configuration then stays in effect.
    pub(crate) async fn reload(
        &self,
        files: Vec<CertificateSection>,
        acme: Acme,
    ) -> Result<(), String> {
        let shared = self.0.clone();
        let reading = move || {
            let before = shared.sources().files.clone();
            let opened = files.into_iter().map(|section| {
                let existing = before.iter().find(|file| file.section == section);
                existing.map_or_else(|| PemFile::open(section), |file| Ok(file.clone()))
            });
            let opened = opened.collect::<Result<Vec<_>, _>>()?;
            opened.iter().for_each(PemFile::log_warning);
            let mut sources = shared.sources();
            sources.files = opened;
            sources.acme = Some(acme);
            sources.records.values_mut().for_each(Record::retry_soon);
            // Restart the ordering task, which would otherwise wait for the old retry times.
            sources.ordering = None;
            Ok::<_, String>(())
        };
        let done = spawn_blocking(reading).await;
        done.map_err(|error| error.to_string())??;
        self.0.refresh(true).await;
        Ok(())
    }

    /// Applies certificates from a control plane. Those of another store than the one that this node's came from are
    /// merged with them.
    pub(crate) fn apply_distributed(&self, mut new: CertificateUpdate) {
        let now_s = self.0.now_s();
        let mut sources = self.0.sources();
        let own = &sources.distribution;
        let before = sources.replica();
        // A control plane with a wrong clock issues certificates that are not valid now.
        new.changed.retain(|(id, certificate)| {
            let is_internal = matches!(CertificateKind::id(id), CertificateKind::Internal(_));
            let has_valid = before
                .items
                .get(id)
                .is_some_and(|own| own.is_valid_at(now_s));
            !is_internal || !has_valid || certificate.is_valid_at(now_s)
        });
        let mut next = Replica::new(new.changed.into_iter().collect(), new.changes, new.version);
        if new.store.may_remove_from(own.store) {
            for (id, certificate) in &before.items {
                if !next.items.contains_key(id)
                    && new.all.as_ref().is_none_or(|all| all.contains(id))
                {
                    next.items.insert(id.clone(), certificate.clone());
                    next.changes.insert(id.clone(), before.changes[id].clone());
                }
            }
        } else {
            let offered = next.items.clone();
            next.merge(&before, new.ca.as_ref(), now_s);
            let keeps_zone = own
                .zone
                .as_deref()
                .is_some_and(|own| new.zone.as_mut().is_none_or(|new| new.keep_records_of(own)));
            if keeps_zone || next.items != offered {
                new.store = own.store;
                new.zone = new.zone.or_else(|| own.zone.as_deref().cloned());
            }
        }
        next.record_deletions(&before);
        // The first pull after a start fetches all certificates, and most of them are already on disk.
        let changed = next
            .items
            .iter()
            .filter(|(id, new)| before.items.get(*id) != Some(new));
        sources.unwritten.extend(changed.map(|(id, _)| id.clone()));
        sources.distributed = next.items;
        sources.distribution = DistributionState {
            changes: next.changes,
            store: new.store,
            version: new.version,
            thumbprint: new.thumbprint,
            tokens: new.tokens,
            zone: new.zone.map(Arc::new),
        };
        drop(sources);
        self.0.rebuild_table();
    }

    /// Writes the changes received from control planes since the last call to disk. Blocking.
    ///
    /// # Errors
    ///
    /// Fails if any change could not be written.
    pub(crate) fn write_distributed(&self) -> io::Result<()> {
        let dir = &self.0.dir;
        let mut sources = self.0.sources();
        let unwritten = std::mem::take(&mut sources.unwritten);
        let distributed = sources.distributed.clone();
        let distribution = sources.distribution.clone();
        drop(sources);
        let write = || {
            let secret_dir = distributed_in(dir);
            for id in &unwritten {
                if let Some(certificate) = distributed.get(id) {
                    secret_dir.store(id, certificate)?;
                }
            }
            secret_dir.retain(&distributed.keys().cloned().collect())?;
            disk::write(&dir.join(DISTRIBUTED_FILE), &distribution)
        };
        let written = write();
        if written.is_err() {
            self.0.sources().unwritten.extend(unwritten);
        }
        written
    }

    /// Rewrites all certificates to disk after their files have been lost.
    ///
    /// # Errors
    ///
    /// Fails if any certificate could not be written.
    pub(crate) async fn rewrite_all(&self) -> io::Result<()> {
        let shared = self.0.clone();
        let writing = move || {
            let dir = &shared.dir;
            let sources = shared.sources();
            let distributed = sources.distributed.clone();
            let distribution = sources.distribution.clone();
            let records = sources.records.clone();
            let key = sources.key.clone();
            let authority = sources.authority.clone();
            drop(sources);
            for (id, certificate) in distributed {
                distributed_in(dir).store(&id, certificate)?;
            }
            if distribution != DistributionState::default() {
                disk::write(&dir.join(DISTRIBUTED_FILE), &distribution)?;
            }
            let ordered = records
                .iter()
                .filter(|(_, record)| record.certificate.is_some());
            for (name, record) in ordered {
                orders_in(dir).store(name, record)?;
            }
            if let Some(key) = key {
                disk::write(&dir.join(ACCOUNT_FILE), &key.pem())?;
            }
            if let Some(authority) = authority {
                disk::write(&dir.join(AUTHORITY_FILE), &authority)?;
            }
            Ok(())
        };
        spawn_blocking(writing).await?
    }

    /// Returns the certificates from control planes, by ID.
    pub(crate) fn distributed(&self) -> Replica<Certificate> {
        self.0.sources().replica()
    }

    /// Returns the store that the certificates and the zone come from, unless this node has neither.
    pub(crate) fn distributed_store(&self) -> Option<StoreId> {
        let sources = self.0.sources();
        let has_any = !sources.distributed.is_empty() || sources.distribution.zone.is_some();
        has_any.then_some(sources.distribution.store)
    }

    /// Returns the version of the control plane's certificates that this node has.
    pub(crate) fn distributed_version(&self) -> u64 {
        self.0.sources().distribution.version
    }

    /// Returns the source and the version of the control plane's certificates that this node has.
    pub(crate) fn copy_version(&self) -> CopyVersion {
        let DistributionState { store, version, .. } = self.0.sources().distribution;
        CopyVersion { store, version }
    }

    /// Returns the version of the control plane's certificates that this node has, and the zone that came with them.
    pub(crate) fn zone(&self) -> (u64, Option<Arc<Zone>>) {
        let distribution = &self.0.sources().distribution;
        (distribution.version, distribution.zone.clone())
    }

    /// Checks whether this node serves HTTPS.
    pub(crate) fn serves_https(&self) -> bool {
        self.0.parts.serves_https
    }

    /// Returns the certificate with this name: its `name` in `[[certificate]]`, or the name it was uploaded under.
    pub(crate) fn named(&self, name: &str) -> Option<Identity> {
        let table = self.0.table.load();
        let sourced = table.all.iter().find(|sourced| sourced.tls == name)?;
        Some(sourced.certificate.identity().clone())
    }

    /// Returns the response to an ACME challenge for a host of `site`, if it belongs to an order of this node or its
    /// cluster.
    pub(crate) fn acme_challenge_response(
        &self,
        site: &Site,
        host: &str,
        path: &str,
    ) -> Option<String> {
        if site.tls.as_deref() != Some(AUTO) {
            return None;
        }
        let sources = self.0.sources();
        let distribution = &sources.distribution;
        if self.0.parts.is_standalone {
            let is_ours = |token: &str| sources.tokens.values().any(|own| own == token);
            return acme_challenge_response(path, sources.key.as_ref()?.thumbprint(), is_ours);
        }
        let is_ours = |token: &str| match &distribution.tokens {
            Some(tokens) => tokens.iter().any(|own| own == token),
            // An older control plane sends no tokens, and orders certificates only for hosts that the site lists.
            None => orderable(site).0.contains(host),
        };
        acme_challenge_response(path, distribution.thumbprint.as_deref()?, is_ours)
    }
}

/// The directory of certificates, in the data directory.
pub(crate) const DIR: &str = "certificates";
/// The subdirectory for certificates received from a control plane.
pub(crate) const DISTRIBUTED_DIR: &str = "handed-out";
/// File for [`DistributionState`].
pub(crate) const DISTRIBUTED_FILE: &str = "handed-out.json";
/// File for the node's internal CA.
const AUTHORITY_FILE: &str = "authority.json";
/// File for the key of the node's ACME accounts.
const ACCOUNT_FILE: &str = "account.json";

fn orders_in(dir: &std::path::Path) -> SecretDir {
    SecretDir::new(dir.join("ordered"))
}

fn distributed_in(dir: &std::path::Path) -> SecretDir {
    SecretDir::new(dir.join(DISTRIBUTED_DIR))
}

impl Shared {
    fn sources(&self) -> MutexGuard<'_, Sources> {
        locked(&self.sources)
    }

    fn now_s(&self) -> u64 {
        self.parts.clock.unix_ms() / 1000
    }

    /// Runs the periodic work: reloads files, orders certificates for new sites, and renews certificates.
    async fn refresh(self: &Arc<Self>, force: bool) {
        let shared = self.clone();
        let reading = spawn_blocking(move || shared.refresh_files(force)).await;
        if let Err(error) = reading {
            warn!(%error, "cannot read the certificate files");
        }
        if self.parts.is_standalone && self.parts.serves_https {
            self.follow_sites().await;
        }
        self.update_metrics();
    }

    fn refresh_files(&self, force: bool) {
        let mut files = self.sources().files.clone();
        let mut has_changed = force;
        for file in &mut files {
            has_changed |= file.refresh(force);
        }
        let problem = files.iter().find_map(|file| file.problem(self.now_s()));
        Condition::Reload.set("a certificate", problem);
        let mut sources = self.sources();
        // A configuration reload may have changed the list of certificate files while they were read.
        let is_same = sources.files.len() == files.len()
            && std::iter::zip(&sources.files, &files).all(|(a, b)| a.section == b.section);
        if is_same {
            sources.files = files;
        }
        drop(sources);
        if has_changed {
            self.rebuild_table();
        }
    }

    fn rebuild_table(&self) {
        let sources = self.sources();
        let sourced = |source, tls: &str, certificate: &Certificate| SourcedCertificate {
            source,
            tls: tls.to_owned(),
            certificate: certificate.clone(),
        };
        let files = sources.files.iter().map(|file| {
            let tls = file.section.name.as_deref().unwrap_or_default();
            sourced(Source::Files, tls, &file.certificate)
        });
        let ordered = sources.records.values();
        let ordered = ordered.filter_map(|record| record.certificate.as_ref());
        let ordered = ordered.map(|certificate| sourced(Source::Orders, AUTO, certificate));
        let internal = sources.internal.values();
        let internal = internal.map(|certificate| sourced(Source::Internal, INTERNAL, certificate));
        let distributed = sources.distributed.iter().map(|(id, certificate)| {
            // A certificate's ID starts with the value of a site's `tls` setting, followed by a colon.
            let tls = id.split(':').next().unwrap_or_default();
            sourced(Source::ControlPlane, tls, certificate)
        });
        let all = files.chain(distributed).chain(ordered).chain(internal);
        let table = Arc::new(CertificateTable::new(all.collect()));
        // Publish the certificate table under the lock, so that an older table cannot replace it.
        self.table.store(table);
        drop(sources);
        self.changed.send_replace(());
    }

    fn update_metrics(&self) {
        let table = self.table.load();
        let expiries = table.all.iter().map(|sourced| {
            let name = sourced
                .certificate
                .names()
                .first()
                .map_or("", String::as_str);
            (
                sourced.certificate.not_after_s(),
                sourced.source.label(),
                name,
            )
        });
        let mut expiries: Vec<_> = expiries.collect();
        expiries.sort_unstable();
        expiries.truncate(MEASURED_MAX);
        let sources = self.sources();
        let records = sources.records.values();
        let failing = records.filter(|record| !record.failures.is_empty());
        self.parts.metrics.certificates(&expiries, failing.count());
    }
}

#[cfg(test)]
mod tests;
