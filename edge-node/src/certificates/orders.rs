//! ACME orders: for the names that sites list, and on demand for names that visitors request.

use std::{collections::BTreeSet, io, sync::Arc};

use async_trait::async_trait;
use certificate::{
    acme::{AccountKey, AcmeChallenges, ChallengeKind, Client, self_check},
    names::{AUTO, orderable},
    orders::{Orders, Record, Storage},
};
use runtime::{sync::publish, task::spawn_blocking};
use site::Site;
use tls::Identity;
use tracing::warn;

use super::{ACCOUNT_FILE, AbortOnDrop, Shared, Sources, disk, orders_in};

/// Time after which the record of an unused ACME order is deleted, counted from its certificate's expiry or from its
/// last failure.
const RECORD_RETENTION_S: u64 = 24 * 3600;

impl Shared {
    /// Orders certificates for the names that sites list and for those that visitors requested.
    pub(super) async fn follow_sites(self: &Arc<Self>) {
        let sites = self.parts.sites.load_full();
        let is_auto = sites.all().any(|site| site.tls.as_deref() == Some(AUTO));
        if is_auto && let Err(error) = self.start_orders().await {
            warn!(%error, "cannot order certificates: failed to store the ACME account key in node.data_dir");
            return;
        }
        let listed = sites.all().flat_map(|site| orderable(site).0);
        let mut wanted: BTreeSet<_> = listed.collect();
        let now_s = self.now_s();
        let mut obsolete = Vec::new();
        {
            let mut sources = self.sources();
            let is_auto = |name: &str| {
                let site = sites.select(name);
                site.is_some_and(|site| site.site.config.tls.as_deref() == Some(AUTO))
            };
            let on_demand = std::mem::take(&mut sources.on_demand);
            for (name, record) in &sources.records {
                let until_s = record.certificate.as_ref().map(|one| one.not_after_s());
                let failed_s = record.failures.iter().map(|failed| failed.retry_at_s).max();
                let last_s = until_s.or(failed_s).unwrap_or(0);
                if wanted.contains(name) || on_demand.contains(name) {
                } else if last_s + RECORD_RETENTION_S < now_s {
                    obsolete.push(name.clone());
                } else if until_s.is_some() && is_auto(name) {
                    // A certificate that was ordered on demand is renewed as long as its site exists.
                    wanted.insert(name.clone());
                }
            }
            sources.records.retain(|name, _| !obsolete.contains(name));
            wanted.extend(on_demand.iter().cloned());
            sources.on_demand = on_demand;
        }
        if !obsolete.is_empty() {
            let secret_dir = orders_in(&self.dir);
            let removing = move || obsolete.iter().try_for_each(|name| secret_dir.remove(name));
            if let Ok(Err(error)) = spawn_blocking(removing).await {
                warn!(%error, "cannot remove an old certificate");
            }
            self.rebuild_table();
        }
        publish(&self.wanted, Arc::new(wanted));
        self.renew_internal();
    }

    /// Starts the task that orders certificates, unless it is already running with the current configuration.
    async fn start_orders(self: &Arc<Self>) -> io::Result<()> {
        let (key, acme) = {
            let sources = self.sources();
            let Some(acme) = sources.acme.clone() else {
                return Ok(());
            };
            let ordering = sources.ordering.as_ref();
            if ordering.is_some_and(|(with, task)| *with == acme && !task.0.is_finished()) {
                return Ok(());
            }
            (sources.key.clone(), acme)
        };
        let key = match key {
            Some(key) => key,
            None => {
                let dir = self.dir.clone();
                spawn_blocking(move || account_key(&dir)).await??
            }
        };
        let net = self.parts.net.clone();
        let clock = self.parts.clock.clone();
        let client = Client::new(acme.clone(), key.clone(), net, clock.clone());
        let node = Arc::new(OrderingNode(Arc::downgrade(self)));
        let orders = Orders::new(client, node.clone(), node, clock);
        let wanted = self.wanted.subscribe();
        let task = runtime::spawn(async move { orders.run(wanted).await });
        let mut sources = self.sources();
        sources.key = Some(key);
        sources.ordering = Some((acme, AbortOnDrop(task.abort_handle())));
        Ok(())
    }

    /// Orders a certificate for `name`, unless an earlier order is waiting for its retry or a limit is reached.
    ///
    /// # Errors
    ///
    /// Returns why no order was placed, and how the operator can fix that.
    pub(super) fn order(&self, site: &Site, name: &str) -> Result<(), String> {
        let now_s = self.now_s();
        let mut sources = self.sources();
        let record = sources.records.get(name);
        let failed = record.and_then(Record::last_failure);
        if let Some(failed) = failed.filter(|failed| failed.retry_at_s > now_s) {
            let pause_s = failed.retry_at_s - now_s;
            return Err(format!(
                "{}; {}; the next order is in {pause_s} s",
                failed.reason, failed.hint
            ));
        }
        let listed = orderable(site).0;
        if !listed.contains(name) && !sources.on_demand.contains(name) {
            let Sources {
                records,
                on_demand,
                on_demand_limit,
                ..
            } = &mut *sources;
            let known = records
                .iter()
                .map(|(name, record)| (&**name, record.first_issued_s));
            let pending = on_demand.iter().map(|name| (&**name, now_s));
            let others = known
                .chain(pending)
                .filter(|(name, _)| !listed.contains(*name));
            on_demand_limit.admit(name, &others.collect::<Vec<_>>(), now_s)?;
            sources.on_demand.insert(name.to_owned());
            drop(sources);
            let add = |names: &mut Arc<BTreeSet<_>>| Arc::make_mut(names).insert(name.to_owned());
            self.wanted.send_if_modified(add);
        }
        Ok(())
    }

    /// Waits until the order for `name` succeeds or fails.
    pub(super) async fn wait_for_order(&self, name: &str) -> Result<Identity, String> {
        let mut changed = self.changed.subscribe();
        let since_s = self.now_s();
        loop {
            changed.borrow_and_update();
            if let Some(found) = self.find(Some(name)) {
                return Ok(found);
            }
            if let Some(failure) = self.failure_since(name, since_s) {
                return Err(failure);
            }
            if changed.changed().await.is_err() {
                return Err("this node is stopping".to_owned());
            }
        }
    }

    /// Returns the log message for an order for `name` that failed since `since_s`.
    fn failure_since(&self, name: &str, since_s: u64) -> Option<String> {
        let sources = self.sources();
        let failed = sources.records.get(name)?.last_failure();
        let failed = failed.filter(|failed| failed.at_s >= since_s)?;
        Some(format!("{}; {}", failed.reason, failed.hint))
    }
}

/// Loads the key of the node's ACME accounts, or generates one. Blocking.
fn account_key(dir: &std::path::Path) -> io::Result<AccountKey> {
    let path = dir.join(ACCOUNT_FILE);
    for _ in 0..2 {
        if let Some(pem) = disk::read::<String>(&path)? {
            return AccountKey::read(&pem).map_err(io::Error::other);
        }
        let pem = AccountKey::generate().pem();
        disk::write_if_absent(&path, &serde_json::to_vec(&pem)?)?;
    }
    Err(io::Error::other(
        "the account key file disappeared after it was written",
    ))
}

/// This node's part in its orders: it serves their HTTP challenges, and keeps their records in memory and on disk.
struct OrderingNode(std::sync::Weak<Shared>);

#[async_trait]
impl AcmeChallenges for OrderingNode {
    async fn is_reachable(&self, kind: ChallengeKind, name: &str) -> bool {
        let Some(shared) = self.0.upgrade().filter(|_| kind == ChallengeKind::Http) else {
            return false;
        };
        let sites = shared.parts.sites.load_full();
        let is_listed = sites
            .select(name)
            .is_some_and(|site| orderable(&site.site.config).0.contains(name));
        let key = shared.sources().key.clone();
        match key {
            Some(key) if is_listed => self_check(&*shared.parts.net, name, key.thumbprint()).await,
            // A visitor must not make this node connect to a host of their choice. On-demand orders have their own limits.
            _ => true,
        }
    }

    async fn publish(&self, _: ChallengeKind, name: &str, token: String) -> Result<(), String> {
        let shared = self.0.upgrade().ok_or("this node is stopping")?;
        shared.sources().tokens.insert(name.to_owned(), token);
        Ok(())
    }

    async fn withdraw(&self, _: ChallengeKind, name: &str) {
        if let Some(shared) = self.0.upgrade() {
            shared.sources().tokens.remove(name);
        }
    }
}

#[async_trait]
impl Storage for OrderingNode {
    async fn load(&self, name: &str) -> io::Result<Option<Record>> {
        let shared = self.0.upgrade();
        Ok(shared.and_then(|shared| shared.sources().records.get(name).cloned()))
    }

    async fn save(&self, name: &str, record: &Record) -> io::Result<()> {
        let Some(shared) = self.0.upgrade() else {
            return Ok(());
        };
        let is_on_demand;
        {
            let mut sources = shared.sources();
            sources.records.insert(name.to_owned(), record.clone());
            // After a failure, the next visitor who requests this name starts another order.
            is_on_demand = sources.on_demand.remove(name);
        }
        shared.rebuild_table();
        if is_on_demand && record.certificate.is_none() {
            // Visitors can make up names, so failed on-demand orders are not written to disk.
            shared.wake.notify_one();
            return Ok(());
        }
        let secret_dir = orders_in(&shared.dir);
        let name = name.to_owned();
        let record = record.clone();
        spawn_blocking(move || secret_dir.store(&name, record)).await?
    }
}
