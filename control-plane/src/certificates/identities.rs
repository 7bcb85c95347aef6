//! The certificates that this control plane uses for its own TLS listener: the same ones that the edges use.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use certificate::Certificate;
use runtime::{clock::Clock, sync::locked, task::spawn_blocking};
use site::Site;
use tls::{ClientSchemes, Identities, Identity};
use tokio::sync::watch;
use tracing::warn;
use wire::CertificateKind;

use super::{Certificates, snapshot::Snapshot};
use crate::sites::snapshot::Snapshot as Sites;

/// A control plane's TLS certificates. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct TlsIdentities {
    table: Arc<Mutex<Arc<Table>>>,
    sites: watch::Receiver<Arc<Sites>>,
    clock: Clock,
}

#[derive(Debug, Default)]
struct Table {
    /// The certificates, indexed by each name that they cover, including wildcards.
    by_name: HashMap<String, Vec<Arc<Entry>>>,
}

#[derive(Debug)]
struct Entry {
    /// The value of a site's `tls` that selects this certificate.
    tls: String,
    /// The version of the certificate set in which this certificate was stored.
    version: u64,
    id: String,
    certificate: Certificate,
}

impl TlsIdentities {
    /// Creates an empty set of certificates.
    pub(crate) fn new(sites: watch::Receiver<Arc<Sites>>, clock: Clock) -> Self {
        Self {
            table: Arc::default(),
            sites,
            clock,
        }
    }

    /// Checks whether there is a valid certificate for `name` that `site` may use.
    pub(crate) fn is_certified(&self, name: &str, site: &Site) -> bool {
        let now_s = self.clock.unix_ms() / 1000;
        let table = self.table();
        let best = table.best(name, Some(site), ClientSchemes::default(), now_s);
        best.is_some_and(|certificate| certificate.not_after_s() > now_s)
    }

    fn table(&self) -> Arc<Table> {
        locked(&self.table).clone()
    }

    /// Keeps the table in sync with the cluster's certificates, until the future is dropped.
    pub(crate) async fn run(self, certificates: Certificates) {
        let mut snapshots = certificates.subscribe();
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            let before = self.table();
            let opener = certificates.clone();
            let opening = move || before.rebuilt(&snapshot, &opener);
            match spawn_blocking(opening).await {
                Ok(table) => *locked(&self.table) = Arc::new(table),
                Err(error) => warn!(%error, "cannot load certificates for the TLS listener"),
            }
            if snapshots.changed().await.is_err() {
                return;
            }
        }
    }
}

impl Table {
    /// Builds the table of all `snapshot` certificates. Unchanged ones are reused, not decrypted again.
    fn rebuilt(&self, snapshot: &Snapshot, certificates: &Certificates) -> Self {
        let before: HashMap<(&str, u64), &Arc<Entry>> = (self.by_name.values().flatten())
            .map(|entry| ((&*entry.id, entry.version), entry))
            .collect();
        let mut table = Self::default();
        for (id, stored) in snapshot.all() {
            let entry = match before.get(&(&**id, stored.version)) {
                Some(entry) => (*entry).clone(),
                None => match certificates.decrypt(id, stored) {
                    Ok(certificate) => Arc::new(Entry {
                        tls: match CertificateKind::id(id) {
                            CertificateKind::Uploaded(name) => name.to_owned(),
                            _ => id.split(':').next().unwrap_or_default().to_owned(),
                        },
                        version: stored.version,
                        id: id.clone(),
                        certificate,
                    }),
                    Err(error) => {
                        warn!(%error, "cannot load a certificate for the TLS listener");
                        continue;
                    }
                },
            };
            for name in &stored.names {
                let entries = table.by_name.entry(name.clone()).or_default();
                entries.push(entry.clone());
            }
        }
        table
    }

    /// Selects the best certificate for `name` that `site` may use. In order of priority: the client can use it, it has
    /// not expired, its validity has begun, the site's `tls` selects it, it matches the name exactly, and it expires last.
    fn best(
        &self,
        name: &str,
        site: Option<&Site>,
        client: ClientSchemes<'_>,
        now_s: u64,
    ) -> Option<&Certificate> {
        let parent = name.split_once('.').map(|(_, parent)| parent);
        let wildcard = parent.and_then(|parent| self.by_name.get(&format!("*.{parent}")));
        let exact = self.by_name.get(name).into_iter().flatten();
        let tls = site.and_then(|site| site.tls.as_deref());
        let is_named = |entry: &Entry| tls == Some(&*entry.tls);
        let all = exact
            .map(|entry| (true, entry))
            .chain(wildcard.into_iter().flatten().map(|entry| (false, entry)))
            .filter(|(_, entry)| is_named(entry) || entry.certificate.may_serve(site));
        let best = all.max_by_key(|(is_exact, entry)| {
            let certificate = &entry.certificate;
            let until_s = entry.certificate.not_after_s();
            let is_usable = client.accepts(certificate.identity());
            let validity = (until_s > now_s, certificate.not_before_s() <= now_s);
            (is_usable, validity, is_named(entry), *is_exact, until_s)
        });
        best.map(|(_, entry)| &entry.certificate)
    }
}

#[async_trait]
impl Identities for TlsIdentities {
    fn find(&self, name: Option<&str>) -> Option<Identity> {
        self.find_for(name, ClientSchemes::default())
    }

    fn find_for(&self, name: Option<&str>, client: ClientSchemes<'_>) -> Option<Identity> {
        let name = name?;
        let sites = self.sites.borrow().clone();
        let site = sites.map().select(name).map(|selected| selected.site);
        let now_s = self.clock.unix_ms() / 1000;
        let table = self.table();
        let best = table.best(name, site.as_deref(), client, now_s)?;
        Some(best.identity().clone())
    }

    async fn wait(&self, name: &str) -> Result<Identity, String> {
        self.find(Some(name)).ok_or_else(|| {
            format!(
                "there is no certificate for {name}; `control-plane certificates list` says why"
            )
        })
    }
}
