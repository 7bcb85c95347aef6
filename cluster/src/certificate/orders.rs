//! Maintains a certificate for every wanted name: orders it, renews it and retries failed orders. Used by control
//! planes and by edges without a control plane, each with its own [`Storage`].

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt, io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use runtime::clock::Clock;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::sleep,
};
use tracing::{info, warn};

use super::{
    Certificate,
    acme::{Client, Directory, DnsChallenges, Failure, Fault},
    renewal::{Validity, Window, retries_at},
};

/// Maximum number of concurrent orders. A thousand names take a few minutes, and CAs accept that load.
const ORDERS_MAX: usize = 8;
/// Maximum sleep, so that a clock change or a suspended machine is noticed.
const SLEEP_MAX: Duration = Duration::from_secs(600);
/// Interval between checks whether the DNS challenge of a failing name has been delegated.
const DELEGATION_CHECK_S: u64 = 15;
/// Retry delay after a storage error.
const STORAGE_RETRY_S: u64 = 30;

/// Minimum delay between a failure and the next order after a restart. Let's Encrypt allows five failures an hour, and
/// a process in a restart loop must not exceed that.
const RESTART_RETRY_S: u64 = 720;

/// The stored state of a name: its certificate and its failed orders. Secret, because it contains the private key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The newest certificate, which may have expired.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Certificate>,
    /// URL of the directory that issued the certificate.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub directory: String,
    /// The renewal window that the CA suggests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<Window>,
    /// When to fetch the renewal window again, in Unix seconds.
    pub asks_again_s: u64,
    /// Failed orders since the last success, by directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<FailedOrders>,
    /// Whether an operator has requested a new certificate now. Set by the [`Storage`], and not serialized.
    #[serde(skip)]
    pub is_wanted: bool,
}

/// Consecutive failed certificate orders for one host name at one ACME directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedOrders {
    /// The directory's URL.
    pub directory: String,
    /// The number of failures.
    pub count: u32,
    /// When the last order failed, in Unix seconds.
    pub at_s: u64,
    /// When the next order is due, in Unix seconds.
    pub retry_at_s: u64,
    /// The cause of the last failure.
    pub fault: Fault,
    /// The CA's message.
    pub reason: String,
    /// Advice for the operator.
    #[serde(rename = "mend")]
    pub hint: String,
    /// Whether the name's DNS challenge was delegated at the time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_delegated: bool,
}

impl FailedOrders {
    /// Checks whether a delegation of the DNS challenge would remove the cause.
    fn awaits_delegation(&self) -> bool {
        self.fault == Fault::Name && !self.was_delegated
    }
}

impl Record {
    /// Returns the certificate's validity period.
    pub fn validity(&self) -> Option<Validity> {
        let certificate = self.certificate.as_ref()?;
        Some(Validity {
            from_s: certificate.not_before_s(),
            until_s: certificate.not_after_s(),
        })
    }

    /// Returns the most recent failure since the last success.
    pub fn last_failure(&self) -> Option<&FailedOrders> {
        self.failures.iter().max_by_key(|failed| failed.at_s)
    }

    /// Brings the next order forward after a restart or a reload, because the operator may have fixed the cause.
    /// Applies only to failures caused by the name, so the `Retry-After` of a rate limit is still honoured.
    pub fn retry_soon(&mut self) {
        for failed in &mut self.failures {
            if failed.fault == Fault::Name {
                failed.retry_at_s = failed.retry_at_s.min(failed.at_s + RESTART_RETRY_S);
            }
        }
    }

    /// Records that an operator requested a new certificate at `at_s`. Earlier failures caused by the name do not delay
    /// the order, because the operator may have fixed their cause. Later failures do.
    pub fn request_renewal(&mut self, at_s: u64) {
        self.is_wanted = true;
        for failed in &mut self.failures {
            if failed.fault == Fault::Name && failed.at_s <= at_s {
                failed.retry_at_s = failed.retry_at_s.min(at_s);
            }
        }
    }

    fn record_failure(
        &mut self,
        directory: &Directory,
        failure: Failure,
        was_delegated: bool,
        now_s: u64,
    ) {
        let before = self
            .failures
            .iter()
            .position(|f| f.directory == directory.url);
        let before = before.map(|at| self.failures.swap_remove(at));
        let count = before.map_or(0, |before| before.count).saturating_add(1);
        let until = self.validity().map(|validity| validity.until_s);
        self.failures.push(FailedOrders {
            directory: directory.url.clone(),
            count,
            at_s: now_s,
            retry_at_s: retries_at(count, now_s, until, failure.retry_at_s),
            fault: failure.fault,
            reason: failure.reason,
            hint: failure.hint,
            was_delegated,
        });
    }
}

/// Persistent storage for records.
#[async_trait]
pub trait Storage: Send + Sync + 'static {
    /// Loads the record for a name. Returns `None` if there is none.
    ///
    /// # Errors
    ///
    /// The record cannot be read now. The name is checked again later.
    async fn load(&self, name: &str) -> io::Result<Option<Record>>;

    /// Stores the record for a name. Called after each new certificate, failure and renewal window.
    ///
    /// # Errors
    ///
    /// The record was not stored. If it has a certificate, the call is retried later.
    async fn save(&self, name: &str, record: &Record) -> io::Result<()>;
}

/// Orders and renews certificates. Clones share the state.
#[derive(Clone)]
pub struct Orders(Arc<Inner>);

struct Inner {
    client: Client,
    storage: Arc<dyn Storage>,
    dns: Option<Arc<dyn DnsChallenges>>,
    clock: Clock,
    /// ACME directories that are failing for all names: the number of failures, and the end of the backoff.
    backoffs: Mutex<HashMap<String, (u32, u64)>>,
    /// Host names whose certificates must be checked as soon as possible.
    urgent: Mutex<BTreeSet<String>>,
    /// Wakes [`Orders::run`] when a name is added to `urgent`.
    wake: Notify,
}

impl Orders {
    /// Creates a manager that orders through `client` and keeps its records in `storage`. Without `dns`, it uses
    /// only HTTP challenges.
    pub fn new(
        client: Client,
        storage: Arc<dyn Storage>,
        dns: Option<Arc<dyn DnsChallenges>>,
        clock: Clock,
    ) -> Self {
        Self(Arc::new(Inner {
            client,
            storage,
            dns,
            clock,
            backoffs: Mutex::default(),
            urgent: Mutex::default(),
            wake: Notify::new(),
        }))
    }

    /// Checks the certificate for a name immediately, because its stored record has changed. Has no effect if the name
    /// needs no certificate.
    pub fn check_now(&self, name: &str) {
        self.urgent().insert(name.to_owned());
        self.0.wake.notify_one();
    }

    /// Maintains a certificate for every name in `wanted`, with one order at a time per name, until the future is
    /// dropped. A name that is removed and added again is checked immediately.
    pub async fn run(&self, mut wanted: watch::Receiver<Arc<BTreeSet<String>>>) {
        let mut due: BTreeMap<String, u64> = BTreeMap::new();
        let mut running = JoinSet::new();
        let mut busy = BTreeSet::new();
        loop {
            let names = wanted.borrow_and_update().clone();
            due.retain(|name, _| names.contains(name));
            for name in names.iter() {
                if !due.contains_key(name) {
                    due.insert(name.clone(), 0);
                }
            }
            // An urgent name whose certificate is already being checked stays queued, and is checked again later.
            self.urgent().retain(|name| {
                let is_busy = busy.contains(name);
                if let (false, Some(at)) = (is_busy, due.get_mut(name)) {
                    *at = 0;
                }
                is_busy
            });
            let now_s = self.now_s();
            let is_due = |(name, at): &(&String, &u64)| **at <= now_s && !busy.contains(*name);
            let free_slots = ORDERS_MAX.saturating_sub(running.len());
            let next = due.iter().filter(is_due).take(free_slots);
            let next: Vec<_> = next.map(|(name, _)| name.clone()).collect();
            for name in next {
                busy.insert(name.clone());
                let orders = self.clone();
                running.spawn(async move {
                    let next_check_s = orders.check_name(&name).await;
                    (name, next_check_s)
                });
            }
            let waiting = due.iter().filter(|(name, _)| !busy.contains(*name));
            let soonest = waiting.map(|(_, at)| *at).min();
            let pause = match soonest {
                Some(_) if running.len() >= ORDERS_MAX => SLEEP_MAX,
                Some(at) => Duration::from_secs(at.saturating_sub(now_s)).min(SLEEP_MAX),
                None => SLEEP_MAX,
            };
            tokio::select! {
                Some(ended) = running.join_next() => match ended {
                    Ok((name, next_check_s)) => {
                        busy.remove(&name);
                        due.entry(name).and_modify(|at| *at = next_check_s);
                    }
                    // After a panic the name stays marked as busy, so its certificate is not ordered until a restart.
                    Err(error) => warn!(%error, "certificate order task panicked"),
                },
                changed = wanted.changed() => if changed.is_err() {
                    return;
                },
                () = self.0.wake.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    fn now_s(&self) -> u64 {
        self.0.clock.unix_ms() / 1000
    }

    /// Orders or renews the certificate for one name if it is due. Returns when to check the name again, in Unix
    /// seconds.
    async fn check_name(&self, name: &str) -> u64 {
        let storage = &self.0.storage;
        let mut record = match storage.load(name).await {
            Ok(record) => record.unwrap_or_default(),
            Err(error) => {
                warn!(name, %error, "cannot load the certificate record");
                return self.now_s() + STORAGE_RETRY_S;
            }
        };
        let CheckResult {
            changed,
            next_check_s,
        } = self.next(name, &mut record).await;
        while changed && let Err(error) = storage.save(name, &record).await {
            warn!(name, %error, "cannot save the certificate record");
            if record.certificate.is_none() {
                return self.now_s() + STORAGE_RETRY_S;
            }
            sleep(Duration::from_secs(STORAGE_RETRY_S)).await;
        }
        next_check_s.max(self.now_s() + 1)
    }

    async fn next(&self, name: &str, record: &mut Record) -> CheckResult {
        let mut changed = false;
        // A certificate from a directory that is no longer configured, such as a staging CA, is replaced immediately.
        if let (Some(validity), Some(certificate), Some(directory)) = (
            record.validity(),
            &record.certificate,
            self.directory(&record.directory),
        ) {
            let now_s = self.now_s();
            if record.asks_again_s <= now_s && now_s < validity.until_s {
                let advice = self.0.client.renewal_info(directory, certificate).await;
                let retry_after_s = match advice {
                    Ok(Some(advice)) => {
                        record.window = Some(advice.window);
                        advice.retry_after.as_secs()
                    }
                    Ok(None) => u64::MAX,
                    // Keep the known renewal window. Without one, the certificate's lifetime sets the renewal time.
                    Err(_) => 0,
                };
                record.asks_again_s = validity.next_poll_at(now_s, retry_after_s);
                changed = true;
            }
            let renews_s = validity.renews_at(record.window, name);
            if self.now_s() < renews_s && !record.is_wanted {
                let next_check_s = renews_s.min(record.asks_again_s);
                return CheckResult {
                    changed,
                    next_check_s,
                };
            }
        }
        let outcome = self.order(name, record).await;
        let next_check_s = match outcome {
            OrderOutcome::Ordered => {
                let validity = record.validity();
                let renews_s = validity.map_or(0, |v| v.renews_at(None, name));
                // Come back right away to fetch the renewal window from the CA.
                renews_s.min(self.now_s() + 1)
            }
            OrderOutcome::Failed | OrderOutcome::Skipped => {
                let retries = self.directories_at(record).map(|(_, at)| at);
                let awaits_delegation = self.0.dns.is_some()
                    && record.failures.iter().any(FailedOrders::awaits_delegation);
                let check_s = awaits_delegation.then(|| self.now_s() + DELEGATION_CHECK_S);
                retries.chain(check_s).min().unwrap_or(0)
            }
        };
        let changed = changed || !matches!(outcome, OrderOutcome::Skipped);
        CheckResult {
            changed,
            next_check_s,
        }
    }

    /// Orders from the first directory that is not in backoff. Falls back to the next unless the name caused the
    /// failure.
    async fn order(&self, name: &str, record: &mut Record) -> OrderOutcome {
        let is_delegated = match &self.0.dns {
            Some(dns) => dns.is_delegated(name).await,
            None => false,
        };
        record
            .failures
            .retain(|failed| !(is_delegated && failed.awaits_delegation()));
        let now_s = self.now_s();
        let open = self.directories_at(record).filter(|(_, at)| *at <= now_s);
        let open: Vec<_> = open.map(|(directory, _)| directory.clone()).collect();
        let mut outcome = OrderOutcome::Skipped;
        for directory in open {
            let replaces = record.certificate.as_ref();
            let replaces = replaces.filter(|_| record.directory == directory.url);
            match self
                .order_from(&directory, name, replaces, is_delegated)
                .await
            {
                Ok(certificate) => {
                    self.backoffs().remove(&directory.url);
                    info!(
                        name,
                        directory = directory.url,
                        valid_until_s = certificate.not_after_s(),
                        "certificate ordered"
                    );
                    *record = Record {
                        certificate: Some(certificate),
                        directory: directory.url,
                        ..Record::default()
                    };
                    return OrderOutcome::Ordered;
                }
                Err(failure) => {
                    warn!(
                        name,
                        directory = directory.url,
                        reason = failure.reason,
                        mend = failure.hint,
                        "certificate order failed"
                    );
                    let (fault, retry_after_s) = (failure.fault, failure.retry_at_s);
                    if fault == Fault::Directory {
                        let until_s = record.validity().map(|validity| validity.until_s);
                        self.back_off(&directory, until_s, retry_after_s);
                    }
                    record.record_failure(&directory, failure, is_delegated, self.now_s());
                    outcome = OrderOutcome::Failed;
                    if fault == Fault::Name {
                        break;
                    }
                }
            }
        }
        outcome
    }

    /// Orders with a DNS challenge if it is delegated or the name is a wildcard. Otherwise, or if that fails, uses HTTP.
    async fn order_from(
        &self,
        directory: &Directory,
        name: &str,
        replaces: Option<&Certificate>,
        is_delegated: bool,
    ) -> Result<Certificate, Failure> {
        let is_wildcard = name.starts_with('*');
        let dns = self
            .0
            .dns
            .as_deref()
            .filter(|_| is_delegated || is_wildcard);
        match self.0.client.order(directory, name, replaces, dns).await {
            Err(failure) if failure.fault == Fault::Name && dns.is_some() && !is_wildcard => self
                .0
                .client
                .order(directory, name, replaces, None)
                .await
                .or(Err(failure)),
            ordered => ordered,
        }
    }

    /// Returns the ACME directories in order, each with the end of its backoff for this name.
    fn directories_at(&self, record: &Record) -> impl Iterator<Item = (&Directory, u64)> {
        let backoffs = self.backoffs().clone();
        // If the host name itself caused the failure, as with wrong DNS records, every CA would fail the same way.
        let name_s = record.failures.iter().filter(|f| f.fault == Fault::Name);
        let name_s = name_s.map(|f| f.retry_at_s).max().unwrap_or(0);
        let failures = record.failures.clone();
        let directories = self.0.client.directories().iter();
        directories.map(move |directory| {
            let failed = failures.iter().find(|f| f.directory == directory.url);
            let failed_s = failed.map_or(0, |f| f.retry_at_s);
            let backoff_s = backoffs.get(&directory.url).map_or(0, |(_, until)| *until);
            (directory, failed_s.max(backoff_s).max(name_s))
        })
    }

    fn directory(&self, url: &str) -> Option<&Directory> {
        let mut directories = self.0.client.directories().iter();
        directories.find(|directory| directory.url == url)
    }

    fn back_off(
        &self,
        directory: &Directory,
        valid_until_s: Option<u64>,
        retry_after_s: Option<u64>,
    ) {
        let now_s = self.now_s();
        let mut backoffs = self.backoffs();
        let (count, until_s) = backoffs.entry(directory.url.clone()).or_default();
        // Concurrent orders at one CA fail together, so they increase its backoff only once.
        if *until_s <= now_s {
            *count = count.saturating_add(1);
            *until_s = retries_at(*count, now_s, valid_until_s, retry_after_s);
        }
    }

    fn urgent(&self) -> std::sync::MutexGuard<'_, BTreeSet<String>> {
        self.0.urgent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn backoffs(&self) -> std::sync::MutexGuard<'_, HashMap<String, (u32, u64)>> {
        self.0
            .backoffs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Orders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Orders").field(&self.0.client).finish()
    }
}

/// The result of checking whether a name's certificate needs to be ordered or renewed.
struct CheckResult {
    /// Whether the name's stored certificate record changed.
    changed: bool,
    /// When the next check is due.
    next_check_s: u64,
}

/// The result of an order.
enum OrderOutcome {
    Ordered,
    Failed,
    Skipped,
}
