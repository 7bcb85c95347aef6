//! Maintains a certificate for every wanted name: orders it, renews it and retries failed orders. Used by control
//! planes and by edges without a control plane, each with its own [`Storage`].

use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use runtime::{clock::Clock, sync::locked};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::sleep,
};
use tracing::{info, warn};

use super::{
    Certificate,
    acme::{AcmeChallenges, ChallengeKind, Client, Directory, Failure, Fault},
    renewal::{OrderBudget, Validity, Window, rechecks_at, retries_at},
};

/// Maximum number of concurrent orders. A thousand names take a few minutes, and CAs accept that load.
const ORDERS_MAX: usize = 8;
/// Maximum sleep, so that a clock change or a suspended machine is noticed.
const SLEEP_MAX: Duration = Duration::from_secs(600);
/// Maximum backoff of a directory that sends no `Retry-After`.
const BACKOFF_S_MAX: u64 = 900;
/// How long only renewals are ordered after a directory's backoff. If they reach its rate limit again, new names keep
/// waiting.
const RENEWALS_FIRST_S: u64 = 15;
/// Retry delay after a storage error.
const STORAGE_RETRY_S: u64 = 30;

/// Minimum delay between a failure and the next order after a restart. Let's Encrypt allows five failures an hour, and
/// a process in a restart loop must not exceed that.
const RESTART_RETRY_S: u64 = 720;

/// Advice for a name that fails the self-check.
pub const UNREACHABLE_HINT: &str = "the name does not reach this CDN yet: point its DNS records here and open TCP port \
    80; the certificate is then ordered within minutes";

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
    /// When the name got its first certificate, in Unix seconds; 0 if unknown.
    pub first_issued_s: u64,
    /// Since when the name fails the self-check, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable_since_s: Option<u64>,
    /// When an operator requested a new certificate, in Unix seconds. Set by the [`Storage`], and not serialized.
    #[serde(skip)]
    pub requested_s: Option<u64>,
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
    /// The CA's `Retry-After`, in Unix seconds; 0 if it sent none.
    #[serde(default)]
    pub retry_after_s: u64,
    /// The self-checks that passed before any of these orders.
    #[serde(default)]
    pub reach: Reach,
}

/// The challenges that reach this CDN for a name, according to the self-check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    http: bool,
    dns: bool,
}

impl Reach {
    fn union(self, other: Self) -> Self {
        Self {
            http: self.http || other.http,
            dns: self.dns || other.dns,
        }
    }
}

impl FailedOrders {
    /// Brings the next order forward to `at_s`, but not before the CA's `Retry-After`.
    fn retry_by(&mut self, at_s: u64) {
        self.retry_at_s = self.retry_at_s.min(at_s.max(self.retry_after_s));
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
    pub fn retry_soon(&mut self) {
        for failed in &mut self.failures {
            failed.retry_by(failed.at_s + RESTART_RETRY_S);
        }
    }

    /// Records that an operator requested a new certificate at `at_s`. Earlier failures do not delay the order, because
    /// the operator may have fixed their cause. Later failures do.
    pub fn request_renewal(&mut self, at_s: u64) {
        self.requested_s = Some(at_s);
        for failed in &mut self.failures {
            if failed.at_s <= at_s {
                failed.retry_by(at_s);
            }
        }
    }

    /// Checks whether an operator's request has had no attempt yet. That attempt waits only for `Retry-After`.
    fn is_forced(&self) -> bool {
        let failed_s = self.last_failure().map_or(0, |failed| failed.at_s);
        self.requested_s.is_some_and(|at_s| failed_s <= at_s)
    }

    fn is_renewal(&self, now_s: u64) -> bool {
        self.validity().is_some_and(|valid| now_s < valid.until_s)
    }

    fn name_failures(&self) -> impl Iterator<Item = &FailedOrders> {
        self.failures.iter().filter(|f| f.fault == Fault::Name)
    }

    /// Returns since when the name has been waiting for a change of its DNS records.
    fn waiting_since_s(&self) -> Option<u64> {
        let failed_s = self.name_failures().map(|failed| failed.at_s).max();
        self.unreachable_since_s.or(failed_s)
    }

    /// Applies the result of a self-check. A check that passes for the first time ends the backoff.
    fn record_check(&mut self, reach: Reach, now_s: u64) {
        for failed in &mut self.failures {
            if failed.fault == Fault::Name && failed.reach.union(reach) != failed.reach {
                failed.count = 0;
                failed.retry_by(now_s);
            }
        }
        // `dns.command` cannot be checked, so a delegation counts only until an order has failed with it.
        let passes = reach.http || (reach.dns && !self.name_failures().any(|f| f.reach.dns));
        self.unreachable_since_s = self.unreachable_since_s.or(Some(now_s)).filter(|_| !passes);
    }

    fn record_failure(
        &mut self,
        directory: &Directory,
        failure: Failure,
        reach: Reach,
        now_s: u64,
    ) -> &mut FailedOrders {
        let before = self
            .failures
            .iter()
            .position(|f| f.directory == directory.url);
        let before = before.map(|at| self.failures.swap_remove(at));
        let (count, reach) = before.map_or((1, reach), |before| {
            (before.count.saturating_add(1), before.reach.union(reach))
        });
        let at = self.failures.len();
        let until = self.validity().map(|validity| validity.until_s);
        self.failures.push(FailedOrders {
            directory: directory.url.clone(),
            count,
            at_s: now_s,
            retry_at_s: retries_at(count, now_s, until, failure.retry_at_s),
            fault: failure.fault,
            reason: failure.reason,
            hint: failure.hint,
            retry_after_s: failure.retry_at_s.unwrap_or(0),
            reach,
        });
        &mut self.failures[at]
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
    challenges: Arc<dyn AcmeChallenges>,
    clock: Clock,
    /// ACME directories that are failing for all names.
    backoffs: Mutex<HashMap<String, Backoff>>,
    /// The budgets for names that fail the self-check: one for new names, and one for renewals.
    budgets: [Mutex<OrderBudget>; 2],
    /// Host names whose certificates must be checked as soon as possible.
    urgent: Mutex<BTreeSet<String>>,
    /// Wakes [`Orders::run`] when a name is added to `urgent`.
    wake: Notify,
}

/// The backoff of a directory. Times are Unix seconds.
#[derive(Clone, Copy, Default)]
struct Backoff {
    failures: u32,
    until_s: u64,
    retry_after_s: u64,
}

impl Orders {
    /// Creates a manager that orders through `client` and keeps its records in `storage`.
    pub fn new(
        client: Client,
        storage: Arc<dyn Storage>,
        challenges: Arc<dyn AcmeChallenges>,
        clock: Clock,
    ) -> Self {
        Self(Arc::new(Inner {
            client,
            storage,
            challenges,
            clock,
            budgets: Default::default(),
            backoffs: Mutex::default(),
            urgent: Mutex::default(),
            wake: Notify::new(),
        }))
    }

    /// Checks the certificate for a name immediately, because its stored record has changed. Has no effect if the name
    /// needs no certificate.
    pub fn check_now(&self, name: &str) {
        locked(&self.0.urgent).insert(name.to_owned());
        self.0.wake.notify_one();
    }

    /// Maintains a certificate for every name in `wanted`, with one order at a time per name, until the future is
    /// dropped. A name that is removed and added again is checked immediately.
    pub async fn run(&self, mut wanted: watch::Receiver<Arc<BTreeSet<String>>>) {
        // The names that are not being checked, by the time of their next check.
        let mut queue: BTreeSet<(u64, String)> = BTreeSet::new();
        let mut names: Arc<BTreeSet<String>> = Arc::default();
        let mut running = JoinSet::new();
        let mut busy: BTreeSet<String> = BTreeSet::new();
        loop {
            let new = wanted.borrow_and_update().clone();
            if !Arc::ptr_eq(&names, &new) {
                queue.retain(|(_, name)| new.contains(name));
                let added = new.difference(&names).filter(|name| !busy.contains(*name));
                queue.extend(added.map(|name| (0, name.clone())));
                names = new;
            }
            // An urgent name whose certificate is already being checked stays urgent, and is checked again later.
            locked(&self.0.urgent).retain(|name| {
                let is_busy = busy.contains(name);
                if !is_busy && names.contains(name) {
                    queue.retain(|(_, queued)| queued != name);
                    queue.insert((0, name.clone()));
                }
                is_busy
            });
            let now_s = self.now_s();
            while running.len() < ORDERS_MAX
                && queue.first().is_some_and(|(at_s, _)| *at_s <= now_s)
                && let Some((_, name)) = queue.pop_first()
            {
                busy.insert(name.clone());
                let orders = self.clone();
                running.spawn(async move {
                    let next_check_s = orders.check_name(&name).await;
                    (name, next_check_s)
                });
            }
            let next = queue.first().filter(|_| running.len() < ORDERS_MAX);
            let pause = next.map_or(SLEEP_MAX, |(at_s, _)| {
                Duration::from_secs(at_s.saturating_sub(now_s)).min(SLEEP_MAX)
            });
            tokio::select! {
                Some(ended) = running.join_next() => match ended {
                    Ok((name, next_check_s)) => {
                        busy.remove(&name);
                        if names.contains(&name) {
                            queue.insert((next_check_s, name));
                        }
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
                record.asks_again_s = match advice {
                    Ok(Some(advice)) => {
                        record.window = Some(advice.window);
                        validity.next_poll_at(now_s, advice.retry_at_s)
                    }
                    Ok(None) => validity.until_s,
                    // Keep the known renewal window. Without one, the certificate's lifetime sets the renewal time.
                    Err(failure) => validity.next_poll_at(now_s, failure.retry_at_s),
                };
                changed = true;
            }
            let renews_s = validity.renews_at(record.window, name);
            if self.now_s() < renews_s && record.requested_s.is_none() {
                let next_check_s = renews_s.min(record.asks_again_s);
                return CheckResult {
                    changed,
                    next_check_s,
                };
            }
        }
        let unreachable_since_s = record.unreachable_since_s;
        let outcome = self.order(name, record).await;
        let now_s = self.now_s();
        let next_check_s = match outcome {
            OrderOutcome::Ordered => {
                let validity = record.validity();
                let renews_s = validity.map_or(0, |v| v.renews_at(None, name));
                // Come back right away to fetch the renewal window from the CA.
                renews_s.min(now_s + 1)
            }
            OrderOutcome::Failed | OrderOutcome::Skipped => {
                // A name that is over the budget has open directories, and waits for its next self-check.
                let recheck_s = record
                    .waiting_since_s()
                    .map(|at_s| rechecks_at(at_s, now_s));
                let retries = self.directories_at(record).map(|(_, at_s)| at_s);
                let retries = retries.filter(|at_s| *at_s > now_s);
                retries.chain(recheck_s).min().unwrap_or(0)
            }
        };
        changed |= !matches!(outcome, OrderOutcome::Skipped)
            || record.unreachable_since_s != unreachable_since_s;
        CheckResult {
            changed,
            next_check_s,
        }
    }

    /// Checks that the name reaches this CDN, and orders its certificate. If the check fails, the order needs room in
    /// the budget.
    async fn order(&self, name: &str, record: &mut Record) -> OrderOutcome {
        if record.waiting_since_s().is_none() && self.open_directories(record).is_empty() {
            return OrderOutcome::Skipped;
        }
        let challenges = &self.0.challenges;
        let reach = Reach {
            http: challenges.is_reachable(ChallengeKind::Http, name).await,
            dns: challenges.is_reachable(ChallengeKind::Dns, name).await,
        };
        let now_s = self.now_s();
        let is_first_check = record.unreachable_since_s.is_none();
        record.record_check(reach, now_s);
        let open = self.open_directories(record);
        if open.is_empty() {
            return OrderOutcome::Skipped;
        }
        let budget = &self.0.budgets[usize::from(record.is_renewal(now_s))];
        let needs_budget = record.unreachable_since_s.is_some() && !record.is_forced();
        if needs_budget && !locked(budget).take(now_s) {
            if is_first_check {
                warn!(name, mend = UNREACHABLE_HINT, "certificate order postponed");
            }
            return OrderOutcome::Skipped;
        }
        for directory in open {
            match self.order_from(directory, name, record, reach).await {
                Ok(certificate) => {
                    if needs_budget {
                        locked(budget).refund();
                    }
                    self.succeeded(directory, name, record, certificate);
                    return OrderOutcome::Ordered;
                }
                Err(failure) => {
                    // If the name caused the failure, the next CA would fail the same way.
                    if self.failed(directory, name, record, failure, reach) == Fault::Name {
                        break;
                    }
                }
            }
        }
        OrderOutcome::Failed
    }

    /// Orders with a DNS challenge if it is delegated or the name is a wildcard, and otherwise with HTTP. After a failed
    /// DNS challenge, HTTP is tried too if it passed the self-check or the order is on the budget anyway.
    async fn order_from(
        &self,
        directory: &Directory,
        name: &str,
        record: &Record,
        reach: Reach,
    ) -> Result<Certificate, Failure> {
        let replaces = record.certificate.as_ref();
        let replaces = replaces.filter(|_| record.directory == directory.url);
        let Inner {
            client, challenges, ..
        } = &*self.0;
        let order = |kind| client.order(directory, name, replaces, kind, &**challenges);
        let is_wildcard = name.starts_with('*');
        if !reach.dns && !is_wildcard {
            return order(ChallengeKind::Http).await;
        }
        let falls_back = !is_wildcard && (reach.http || record.unreachable_since_s.is_some());
        match order(ChallengeKind::Dns).await {
            Err(failure) if failure.fault == Fault::Name && falls_back => {
                order(ChallengeKind::Http).await.or(Err(failure))
            }
            ordered => ordered,
        }
    }

    fn succeeded(
        &self,
        directory: &Directory,
        name: &str,
        record: &mut Record,
        certificate: Certificate,
    ) {
        // Keep the end of the backoff: a concurrent order may have reached a rate limit.
        if let Some(backoff) = locked(&self.0.backoffs).get_mut(&directory.url) {
            backoff.failures = 0;
        }
        info!(
            name,
            directory = directory.url,
            valid_until_s = certificate.not_after_s(),
            "certificate ordered"
        );
        *record = Record {
            first_issued_s: match record.certificate {
                Some(_) => record.first_issued_s,
                None => self.now_s(),
            },
            certificate: Some(certificate),
            directory: directory.url.clone(),
            ..Record::default()
        };
    }

    /// Records a failure, and returns its cause.
    fn failed(
        &self,
        directory: &Directory,
        name: &str,
        record: &mut Record,
        failure: Failure,
        reach: Reach,
    ) -> Fault {
        warn!(
            name,
            directory = directory.url,
            reason = failure.reason,
            mend = failure.hint,
            "certificate not ordered"
        );
        let now_s = self.now_s();
        let valid_until_s = record.validity().map(|valid| valid.until_s);
        let failed = record.record_failure(directory, failure, reach, now_s);
        if failed.fault == Fault::Directory {
            let mut backoffs = locked(&self.0.backoffs);
            let backoff = backoffs.entry(directory.url.clone()).or_default();
            if failed.retry_after_s > now_s {
                backoff.retry_after_s = backoff.retry_after_s.max(failed.retry_after_s);
                backoff.until_s = backoff.retry_after_s;
            } else if backoff.until_s <= now_s {
                // Concurrent orders at one CA fail together, so they increase its backoff only once.
                backoff.failures = backoff.failures.saturating_add(1);
                let until_s = retries_at(backoff.failures, now_s, valid_until_s, None);
                backoff.until_s = until_s.min(now_s + BACKOFF_S_MAX);
            }
            // The name is not at fault, so it has no backoff of its own.
            failed.count = 0;
            failed.retry_at_s = backoff.until_s;
        }
        failed.fault
    }

    /// Returns the ACME directories that are not in backoff for this name.
    fn open_directories(&self, record: &Record) -> Vec<&Directory> {
        let now_s = self.now_s();
        let open = self
            .directories_at(record)
            .filter(|(_, at_s)| *at_s <= now_s);
        open.map(|(directory, _)| directory).collect()
    }

    /// Returns the ACME directories in order, each with the end of its backoff for this name.
    fn directories_at<'a>(&'a self, record: &Record) -> impl Iterator<Item = (&'a Directory, u64)> {
        // If the host name itself caused the failure, as with wrong DNS records, every CA would fail the same way.
        let name_s = record
            .name_failures()
            .map(|f| f.retry_at_s)
            .max()
            .unwrap_or(0);
        let directories = self.0.client.directories().iter();
        directories.map(move |directory| {
            let failed = record
                .failures
                .iter()
                .find(|f| f.directory == directory.url);
            let failed_s = failed.map_or(0, |f| f.retry_at_s);
            let backoff_s = match locked(&self.0.backoffs).get(&directory.url) {
                None => 0,
                Some(backoff) if record.is_forced() => backoff.retry_after_s,
                Some(backoff) if record.is_renewal(self.now_s()) => backoff.until_s,
                Some(backoff) => backoff.until_s + RENEWALS_FIRST_S,
            };
            (directory, failed_s.max(backoff_s).max(name_s))
        })
    }

    fn directory(&self, url: &str) -> Option<&Directory> {
        let mut directories = self.0.client.directories().iter();
        directories.find(|directory| directory.url == url)
    }
}

runtime::debug_by_name!(Orders);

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
