//! The certificate issuer. The control plane that holds the lease orders certificates for sites with `tls = "auto"`,
//! issues certificates from the internal CA, and re-encrypts keys when the cluster secret changes.
//!
//! Only the result of an order is stored. If this process exits during an order, the next lease holder starts a new
//! one, and the old order expires at the CA.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use certificate::{
    acme::{AccountKey, Acme, Client, LETS_ENCRYPT},
    authority::{Authority, cluster_name, created_ms},
    orders::{Orders, Record, Storage},
    renewal::Validity,
};
use crypto::sealed;
use membership::node::NodeId;
use runtime::{clock::Clock, net::Net, sync::publish};
use tokio::{sync::watch, time::sleep};
use tracing::{info, warn};
use wire::CertificateKind;

use super::{
    Certificates, CertificatesError, Replacement,
    challenges::ClusterChallenges,
    lease::Lease,
    needs::{CertificateContext, NeededCertificates},
    read,
    snapshot::{
        ACCOUNT_KEY, Account, CA_KEY, InternalCa, RenewalRequest, Snapshot, StoredCertificate,
        certificate_key, order_key, renewal_key,
    },
    unreadable,
    unused::UnusedCertificates,
};
use crate::{
    nodes::{dns::Dns, topology::Topology},
    sites::snapshot::Snapshot as Sites,
    store::{Change, CommitOutcome, Condition, blocking, json},
};

/// Number of internal CA certificates per commit.
const INTERNAL_BATCH_SIZE: usize = 50;
/// Delay before a retry after a failure. ACME orders have their own backoff.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Maximum interval between checks for due work.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// Interval between checks of the internal certificates. It is short because the clock may be corrected at any time.
const INTERNAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between checks for unused certificates.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// The author (`by`) recorded for certificates that were ordered over ACME.
const BY_ORDER: &str = "ACME";
/// The author (`by`) recorded for certificates issued by the internal CA.
const BY_INTERNAL_CA: &str = "the internal CA";

/// The background task that obtains certificates for the cluster's sites.
#[derive(Clone, Debug)]
pub(crate) struct Issuer {
    pub certificates: Certificates,
    pub acme: Acme,
    pub dns: Dns,
    pub me: NodeId,
    /// The network, for requests to CAs.
    pub net: Arc<dyn Net>,
    pub clock: Clock,
    pub sites: watch::Receiver<Arc<Sites>>,
    pub topology: watch::Receiver<Arc<Topology>>,
}

/// Collects the cluster properties that determine which certificates are needed.
pub(crate) fn certificate_context(
    topology: &Topology,
    acme: &Acme,
    has_dns_challenges: bool,
) -> CertificateContext {
    let mut directories = acme.directories().iter();
    CertificateContext {
        advertised: topology.https_urls(),
        has_dns_challenges,
        certifies_private: directories.any(|directory| directory.url != LETS_ENCRYPT),
    }
}

impl Issuer {
    /// Obtains certificates whenever this control plane holds the lease, until `stopping` is true.
    pub(crate) async fn run(self, mut stopping: watch::Receiver<bool>) {
        let mut stopped = std::pin::pin!(async move {
            let _ = stopping.wait_for(|stop| *stop).await;
        });
        loop {
            let acquiring = async {
                self.until_needed().await;
                Lease::acquire(&self.certificates.store, &self.me).await
            };
            let mut lease = tokio::select! {
                lease = acquiring => lease,
                () = &mut stopped => return,
            };
            let term = lease.term();
            tokio::select! {
                () = lease.renew() => {}
                () = Box::pin(self.issue(&term)) => {}
                () = self.until_account_is_replaced() => lease.release().await,
                () = &mut stopped => return lease.release().await,
            }
        }
    }

    fn context(&self, topology: &Topology) -> CertificateContext {
        certificate_context(
            topology,
            &self.acme,
            self.certificates.has_dns_challenges(&self.dns),
        )
    }

    fn wanted(&self) -> NeededCertificates {
        let context = self.context(&self.topology.borrow());
        let sites = self.sites.borrow().clone();
        let sites = sites.map().sites().iter().map(AsRef::as_ref);
        NeededCertificates::of(sites, &context).within_limit(&self.certificates.snapshot())
    }

    /// Waits until a certificate is needed or may have to be deleted, or a key must be re-encrypted.
    async fn until_needed(&self) {
        let mut sites = self.sites.clone();
        let mut snapshot = self.certificates.subscribe();
        loop {
            sites.borrow_and_update();
            let has_work = snapshot.borrow_and_update().all().any(|(id, stored)| {
                !matches!(CertificateKind::id(id), CertificateKind::Uploaded(_))
                    || !sealed::is_current(&self.certificates.secret, &stored.key)
            });
            if has_work || !self.wanted().ids.is_empty() {
                return;
            }
            tokio::select! {
                Ok(()) = sites.changed() => {}
                Ok(()) = snapshot.changed() => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Waits until a recovery replaces the ACME account, so that orders must start again with the other key.
    async fn until_account_is_replaced(&self) {
        let mut snapshots = self.certificates.subscribe();
        let thumbprint =
            |snapshot: &Snapshot| snapshot.account().map(|account| account.thumbprint.clone());
        let first = snapshots
            .wait_for(|now| now.account().is_some())
            .await
            .ok()
            .and_then(|now| thumbprint(&now));
        // This issuer holds the sender, so the wait cannot fail.
        let _ = snapshots.wait_for(|now| thumbprint(now) != first).await;
    }

    async fn issue(&self, term: &Condition) {
        let wanted = watch::Sender::new(Arc::new(self.wanted()));
        let orders = watch::Sender::new(Arc::new(BTreeSet::new()));
        let key = watch::Sender::new(None);
        tokio::join!(
            self.watch_sites(term, &wanted, &orders, &key),
            self.order(term, orders.subscribe(), key.subscribe()),
            self.run_internal_ca(term, wanted.subscribe()),
            self.reseal(term),
            self.clean_up(term, wanted.subscribe()),
        );
    }

    /// Publishes the needed certificates in `wanted`, and the hosts to order for in `orders`.
    async fn watch_sites(
        &self,
        term: &Condition,
        wanted: &watch::Sender<Arc<NeededCertificates>>,
        orders: &watch::Sender<Arc<BTreeSet<String>>>,
        key: &watch::Sender<Option<AccountKey>>,
    ) {
        let mut sites = self.sites.clone();
        let mut topology = self.topology.clone();
        loop {
            sites.borrow_and_update();
            let context = self.context(&topology.borrow_and_update());
            let new = self.wanted();
            let hosts = if context.advertised.is_empty() {
                BTreeSet::new()
            } else {
                new.ordered()
            };
            publish(wanted, Arc::new(new));
            if !hosts.is_empty() && key.borrow().is_none() {
                match self.account(term).await {
                    Ok(own) => drop(key.send_replace(Some(own))),
                    Err(error) => {
                        runtime::conditions::Condition::Run.occur("certificate orders", &error);
                        warn!(%error, "cannot order certificates: the ACME account key is not available");
                        sleep(RETRY_DELAY).await;
                        continue;
                    }
                }
            }
            publish(orders, Arc::new(hosts));
            let moved = async {
                while topology.changed().await.is_ok() {
                    if self.context(&topology.borrow_and_update()) != context {
                        return;
                    }
                }
                std::future::pending().await
            };
            tokio::select! {
                Ok(()) = sites.changed() => {}
                () = moved => {}
                // Deleted certificates make room for hosts that were over the limit.
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Returns the key of the cluster's ACME account, and creates one if there is none.
    async fn account(&self, term: &Condition) -> Result<AccountKey, CertificatesError> {
        let certificates = &self.certificates;
        if let Some((account, _)) = read::<Account>(&certificates.store, ACCOUNT_KEY).await? {
            let pem = certificates.decrypt_text(ACCOUNT_KEY, &account.key);
            let pem = pem.map_err(unreadable(ACCOUNT_KEY))?;
            return AccountKey::read(&pem).map_err(unreadable(ACCOUNT_KEY));
        }
        let key = AccountKey::generate();
        let account = Account {
            key: sealed::seal(&certificates.secret, ACCOUNT_KEY, key.pem().as_bytes()),
            thumbprint: key.thumbprint().to_owned(),
        };
        let with = vec![Change::put(ACCOUNT_KEY, json(&account))];
        certificates.change_items(with, Some(term)).await?;
        info!("ACME account key created");
        Ok(key)
    }

    /// Orders and renews ACME certificates for `hosts`.
    async fn order(
        &self,
        term: &Condition,
        hosts: watch::Receiver<Arc<BTreeSet<String>>>,
        mut key: watch::Receiver<Option<AccountKey>>,
    ) {
        let key = key
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|key| key.clone());
        let Some(key) = key else {
            return std::future::pending().await;
        };
        let client = Client::new(self.acme.clone(), key, self.net.clone(), self.clock.clone());
        let storage = Arc::new(OrderStorage {
            certificates: self.certificates.clone(),
            term: term.clone(),
        });
        let challenges = Arc::new(ClusterChallenges::new(
            self.certificates.clone(),
            term.clone(),
            self.dns.clone(),
            self.topology.clone(),
            self.net.clone(),
        ));
        // Nodes respond to every token until there is a list.
        let has_tokens = self.certificates.snapshot().tokens().is_some();
        if !has_tokens && let Err(error) = challenges.apply_tokens().await {
            warn!(error, "cannot publish the list of ACME challenges");
        }
        loop {
            let orders = Orders::new(
                client.clone(),
                storage.clone(),
                challenges.clone(),
                self.clock.clone(),
            );
            tokio::select! {
                () = orders.run(hosts.clone()) => return,
                // An operator has deleted a certificate to get a new one: start again with all hosts.
                () = self.wait_for_deletion(&hosts) => {}
                () = self.forward_renewals(&orders) => {}
            }
        }
    }

    /// Forwards operators' requests for immediate renewal to `orders`. Never returns.
    async fn forward_renewals(&self, orders: &Orders) {
        let mut snapshots = self.certificates.subscribe();
        let mut forwarded: BTreeMap<String, u64> = BTreeMap::new();
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            forwarded.retain(|id, _| snapshot.renewal(id).is_some());
            for id in snapshot.renewal_ids() {
                if let (Some(renewal), CertificateKind::Auto(host)) =
                    (snapshot.renewal(id), CertificateKind::id(id))
                    && forwarded.insert(id.clone(), renewal.at_ms) != Some(renewal.at_ms)
                {
                    orders.check_now(host);
                }
            }
            if snapshots.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Waits until the certificate of one of `hosts` is deleted.
    async fn wait_for_deletion(&self, hosts: &watch::Receiver<Arc<BTreeSet<String>>>) {
        let mut snapshots = self.certificates.subscribe();
        let mut had: BTreeSet<String> = BTreeSet::new();
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            let has = |host: &String| {
                let id = CertificateKind::Auto(host).to_string();
                snapshot.get(&id).is_some()
            };
            let hosts = hosts.borrow().clone();
            if had.iter().any(|host| hosts.contains(host) && !has(host)) {
                return;
            }
            had = hosts.iter().filter(|host| has(host)).cloned().collect();
            if snapshots.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Issues and renews the certificates of the internal CA.
    async fn run_internal_ca(
        &self,
        term: &Condition,
        mut wanted: watch::Receiver<Arc<NeededCertificates>>,
    ) {
        let mut snapshots = self.certificates.subscribe();
        loop {
            let hosts = wanted.borrow_and_update().internal();
            let snapshot = snapshots.borrow_and_update().clone();
            let now_s = self.clock.unix_ms() / 1000;
            let is_recovering = self.certificates.store.is_behind_edges();
            let due = internal_due(&snapshot, &hosts, is_recovering, now_s);
            if due.is_empty() {
                runtime::conditions::Condition::Run.end("the internal CA");
            } else {
                match self.issue_internal(term, &due).await {
                    Ok(()) => continue,
                    Err(error) => {
                        runtime::conditions::Condition::Run.occur("the internal CA", &error);
                        warn!(%error, "cannot issue certificates from the internal CA");
                    }
                }
            }
            tokio::select! {
                Ok(()) = wanted.changed() => {}
                Ok(()) = snapshots.changed() => {}
                () = sleep(INTERNAL_CHECK_INTERVAL) => {}
            }
        }
    }

    async fn issue_internal(
        &self,
        term: &Condition,
        hosts: &[String],
    ) -> Result<(), CertificatesError> {
        let ca = self.internal_ca(term).await?;
        for hosts in hosts.chunks(INTERNAL_BATCH_SIZE) {
            let ca = ca.clone();
            let hosts = hosts.to_vec();
            let at = self.clock.now();
            let making = move || {
                let made = hosts.into_iter().filter_map(|host| {
                    let id = CertificateKind::Internal(&host).to_string();
                    match ca.issue(std::slice::from_ref(&host), at) {
                        Ok(certificate) => Some((id, Some(certificate))),
                        Err(error) => {
                            warn!(host, %error, "internal CA failed to issue a certificate");
                            None
                        }
                    }
                });
                made.collect::<Vec<Replacement>>()
            };
            let made = blocking(making).await?;
            if made.is_empty() {
                return Err(CertificatesError::Unknown("internal".to_owned()));
            }
            self.certificates
                .change(made, BY_INTERNAL_CA, None, Vec::new(), Some(term))
                .await?;
        }
        Ok(())
    }

    /// Returns the cluster's internal CA, and creates it if there is none.
    async fn internal_ca(&self, term: &Condition) -> Result<Authority, CertificatesError> {
        let certificates = &self.certificates;
        if let Some((own, _)) = read::<InternalCa>(&certificates.store, CA_KEY).await? {
            let key = certificates.decrypt_text(CA_KEY, &own.key);
            let key = key.map_err(unreadable(CA_KEY))?;
            return Authority::read(&own.root, &key).map_err(unreadable(CA_KEY));
        }
        let name = cluster_name(self.clock.unix_ms());
        let new = Authority::generate(&name, self.clock.now());
        let own = InternalCa {
            root: new.root().to_owned(),
            used_since_ms: u64::MAX,
            key: sealed::seal(&certificates.secret, CA_KEY, new.key().as_bytes()),
        };
        let with = vec![Change::put(CA_KEY, json(&own))];
        certificates.change_items(with, Some(term)).await?;
        info!("internal CA created; `control-plane certificates root` prints its root certificate");
        Ok(new)
    }

    /// Re-encrypts keys that are still encrypted with the old cluster secret.
    async fn reseal(&self, term: &Condition) {
        loop {
            if let Err(error) = self.certificates.reseal(Some(term)).await {
                warn!(%error, "some keys are still encrypted with the old cluster secret; keep its line in the secret \
                    file");
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Deletes the certificates and order records that no site needs any more.
    async fn clean_up(&self, term: &Condition, wanted: watch::Receiver<Arc<NeededCertificates>>) {
        let mut unused = UnusedCertificates::default();
        loop {
            sleep(CLEANUP_INTERVAL).await;
            let snapshot = self.certificates.snapshot();
            let now_s = self.clock.unix_ms() / 1000;
            let (ids, orders) = unused.obsolete(&snapshot, &wanted.borrow(), now_s);
            // The sites that only edges have still need their certificates.
            if ids.is_empty() && orders.is_empty() || self.certificates.store.is_behind_edges() {
                continue;
            }
            let replacements = ids.into_iter().map(|id| (id, None)).collect();
            let with = orders.iter().map(|host| Change::delete(order_key(host)));
            let certificates = &self.certificates;
            let by = "tidying up";
            let removed = certificates.change(replacements, by, None, with.collect(), Some(term));
            if let Err(error) = removed.await {
                warn!(%error, "cannot remove unused certificates");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Returns the hosts that need a new internal CA certificate now. Pure.
fn internal_due(
    snapshot: &Snapshot,
    hosts: &BTreeSet<String>,
    is_recovering: bool,
    now_s: u64,
) -> Vec<String> {
    let ca = snapshot.internal_ca().and_then(|ca| ca.age());
    let due = hosts.iter().filter(|host| {
        let id = CertificateKind::Internal(host).to_string();
        let Some(stored) = snapshot.get(&id) else {
            return true;
        };
        let validity = Validity {
            from_s: stored.not_before_s,
            until_s: stored.not_after_s,
        };
        let is_valid = (validity.from_s..validity.until_s).contains(&now_s);
        // An empty store made another CA before this one was recovered.
        let is_from_newer_ca = ca.as_ref().is_some_and(|ca| {
            ca.name != stored.issuer && created_ms(&stored.issuer) > ca.used_since_ms
        });
        // Edges accept a newer CA only once they follow this store.
        let must_wait = is_recovering && ca.as_ref().is_none_or(|ca| ca.name != stored.issuer);
        let is_old = validity.renews_at(None, host) <= now_s;
        !is_valid || is_from_newer_ca || snapshot.renewal(&id).is_some() || is_old && !must_wait
    });
    due.cloned().collect()
}

/// Storage for ACME orders: keeps each host's certificate and order record in the store.
struct OrderStorage {
    certificates: Certificates,
    term: Condition,
}

impl OrderStorage {
    async fn read(&self, host: &str) -> Result<Option<Record>, CertificatesError> {
        let store = &self.certificates.store;
        let id = CertificateKind::Auto(host).to_string();
        let record = read::<Record>(store, &order_key(host)).await?;
        let stored = read::<StoredCertificate>(store, &certificate_key(&id)).await?;
        if record.is_none() && stored.is_none() {
            return Ok(None);
        }
        let mut record = record.map(|(record, _)| record).unwrap_or_default();
        let version = stored.as_ref().map_or(0, |(stored, _)| stored.version);
        if let Some((renewal, _)) = read::<RenewalRequest>(store, &renewal_key(&id)).await?
            && renewal.version == version
        {
            record.request_renewal(renewal.at_ms / 1000);
        }
        if let Some((stored, _)) = stored {
            record.certificate = Some(self.certificates.decrypt(&id, &stored)?);
        }
        Ok(Some(record))
    }

    async fn write(&self, host: &str, record: &Record) -> Result<(), CertificatesError> {
        let certificates = &self.certificates;
        let id = CertificateKind::Auto(host).to_string();
        let without_certificate = Record {
            certificate: None,
            ..record.clone()
        };
        let put = Change::put(order_key(host), json(&without_certificate));
        let stored = read::<StoredCertificate>(&certificates.store, &certificate_key(&id)).await?;
        let before = stored.map(|(stored, _)| stored.chain);
        match &record.certificate {
            Some(new) if before.as_deref() != Some(new.chain()) => {
                let replacements = vec![(id, Some(new.clone()))];
                let changed =
                    certificates.change(replacements, BY_ORDER, None, vec![put], Some(&self.term));
                changed.await.map(drop)
            }
            _ => {
                let term = vec![self.term.clone()];
                match certificates.store.commit(term, vec![put]).await? {
                    CommitOutcome::At(_) => Ok(()),
                    CommitOutcome::Conflict => Err(CertificatesError::LeaseLost),
                }
            }
        }
    }
}

#[async_trait]
impl Storage for OrderStorage {
    async fn load(&self, host: &str) -> io::Result<Option<Record>> {
        self.read(host).await.map_err(io::Error::other)
    }

    async fn save(&self, host: &str, record: &Record) -> io::Result<()> {
        self.write(host, record).await.map_err(io::Error::other)
    }
}
