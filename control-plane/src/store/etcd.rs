//! The etcd backend of the store. It uses etcd's JSON gateway, which needs only HTTP, with no gRPC or code generation.
//! Apart from this file, only [`messages`], [`gateway`] and [`error`] know the protocol.
//!
//! The store's revision is etcd's, which counts the commits of all clients and only increases. All keys are under a
//! prefix, so that other applications can share the etcd cluster. If the member serving a watch dies, or fails to
//! report a change made by this process, the watch resumes on another member from the same revision. If the revisions
//! in between were compacted, the watcher gets [`WatchEvent::Reset`]. A change is applied [once](markers), however many
//! members it was sent to. [`maintenance`] compacts the history, which would otherwise fill etcd.

mod database;
mod error;
mod gateway;
mod lines;
mod maintenance;
mod markers;
mod messages;
mod watch_task;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use runtime::{net::Net, sync::locked};
use serde::de::IgnoredAny;
use tls::client::TlsFiles;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep},
};
use tracing::{info, warn};

pub(crate) use self::database::Database;
use self::{
    error::GatewayError,
    gateway::Gateway,
    maintenance::{Maintenance, WriteCounter},
    markers::{MarkedCommit, MarkerKeys},
    messages::{COMPACTION, KeyValue, RANGE, Range, RangeResponse, TXN, Txn, TxnResponse},
    watch_task::WatchTask,
};
use super::{
    COMMIT_MAX, Change, CommitOutcome, Condition, Item, Page, PageBudget, StoreError,
    WATCH_QUEUE_MAX, WatchEvent, family,
};

/// Number of items in the first request of a listing. This many maximum-size items fit into one response.
const FIRST_CHUNK: usize = 32;
/// How many times a listing halves its request after an oversized response: enough to go from a full page to one item.
const HALVINGS_MAX: usize = 10;
/// Maximum number of attempts when another process, or an earlier run of this one, has written the commit's marker key.
const MARKER_ATTEMPTS_MAX: usize = 8;
/// The key read to check that etcd responds. It need not exist.
const START_KEY: &str = "start";
/// How long a starting control plane waits for etcd.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const START_RETRY: Duration = Duration::from_millis(500);
/// etcd's error message for compacting an already compacted revision.
const COMPACTED: &str = "has been compacted";

/// The settings for connecting to etcd.
#[derive(Clone, PartialEq, Eq)]
pub struct EtcdConfig {
    /// `host:port` of each member.
    pub members: Vec<String>,
    /// Prefix of all keys.
    pub prefix: String,
    /// The name of this process, unique among the running control planes.
    pub name: String,
    /// The user name and password.
    pub user: Option<(String, String)>,
    /// The TLS certificates, already [checked](TlsFiles::connector); `None` for plain HTTP.
    pub tls: Option<TlsFiles>,
    /// How long history is kept before compaction; `None` leaves compaction to someone else.
    pub history: Option<Duration>,
}

impl std::fmt::Debug for EtcdConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "EtcdConfig({})", self.members.join(","))
    }
}

/// The etcd client. Cheap to clone.
#[derive(Clone)]
pub(super) struct Etcd(Arc<Inner>);

struct Inner {
    gateway: Gateway,
    prefix: String,
    marker_keys: MarkerKeys,
    /// The revision of this process's last write, by key family.
    changed: watch::Sender<BTreeMap<String, u64>>,
    /// The key families (top-level prefixes such as `sites/`) that this process has watched.
    watched: Mutex<BTreeSet<String>>,
    /// The database sizes of the members that responded to the last check.
    databases: Mutex<Vec<Database>>,
    /// Whether the last write was rejected because etcd is full.
    is_full: AtomicBool,
    /// Whether this process has already logged that etcd has lost data.
    is_loss_logged: AtomicBool,
    written: Arc<WriteCounter>,
}

impl Etcd {
    /// Connects to etcd, waiting a limited time for it to respond. Every request, including watch renewals, updates
    /// `is_unavailable`.
    pub(super) async fn open(
        config: EtcdConfig,
        net: Arc<dyn Net>,
        is_unavailable: Arc<AtomicBool>,
    ) -> Result<Self, StoreError> {
        let is_tls = config.tls.is_some();
        let written = Arc::<WriteCounter>::default();
        let etcd = Self(Arc::new(Inner {
            gateway: Gateway::new(&config, net, is_unavailable),
            marker_keys: MarkerKeys::new(&config.prefix, &config.name),
            prefix: config.prefix,
            changed: watch::Sender::default(),
            watched: Mutex::default(),
            databases: Mutex::default(),
            is_full: AtomicBool::new(false),
            is_loss_logged: AtomicBool::new(false),
            written: written.clone(),
        }));
        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = etcd.read_key(START_KEY).await {
            let error = error.with_startup_hint(is_tls);
            if error.is_permanent() || Instant::now() >= deadline {
                return Err(error.into());
            }
            info!(%error, "waiting for etcd");
            sleep(START_RETRY).await;
        }
        let maintenance = Maintenance::new(config.history, written);
        runtime::spawn(maintenance.run(Arc::downgrade(&etcd.0)));
        Ok(etcd)
    }

    /// Checks that etcd responds to this control plane, without retrying.
    pub(super) async fn check(config: &EtcdConfig, net: Arc<dyn Net>) -> Result<(), StoreError> {
        let gateway = Gateway::new(config, net, Arc::default());
        let key = format!("{}{START_KEY}", config.prefix);
        let read = gateway.read(RANGE, &Range::of_key(key.into_bytes())).await;
        let done = read.map(|_: RangeResponse| ());
        done.map_err(|error| error.with_startup_hint(config.tls.is_some()).into())
    }

    /// Returns the reason etcd is not accepting writes, judging by the most recent requests.
    pub(super) fn write_error(&self) -> Option<String> {
        let full = || self.is_full().then(|| GatewayError::Full.to_string());
        let trouble = self.0.gateway.last_error().or_else(full);
        trouble.map(|reason| format!("etcd: {reason}"))
    }

    /// Returns the members' database sizes, up to a minute old.
    pub(super) fn databases(&self) -> Vec<Database> {
        locked(&self.0.databases).clone()
    }

    /// Checks whether etcd rejects writes because it is full.
    pub(super) fn is_full(&self) -> bool {
        self.0.is_full.load(Ordering::Relaxed)
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Item>, StoreError> {
        let items = self.items(self.read_key(key).await?.kvs)?;
        Ok(items.into_iter().next())
    }

    pub(super) async fn list(
        &self,
        prefix: &str,
        limit: usize,
        after: Option<&str>,
    ) -> Result<Page, StoreError> {
        let mut from = match after {
            Some(after) if after >= prefix => [self.key(after), vec![0]].concat(),
            _ => self.key(prefix),
        };
        let end = messages::range_end(&self.key(prefix));
        let mut page = Page::default();
        let mut builder = PageBuilder::new(limit);
        loop {
            let range = Range {
                range_end: end.clone(),
                revision: page.revision,
                limit: builder.chunk,
                ..Range::of_key(from.clone())
            };
            let response = match self.range(range).await {
                Err(GatewayError::TooLong) if builder.halve() => continue,
                response => response?,
            };
            if page.revision == 0 {
                page.revision = response.header.revision;
            }
            let items = self.items(response.kvs)?;
            let Some(last) = items.last() else {
                return Ok(page);
            };
            from = [self.key(&last.key), vec![0]].concat();
            for item in items {
                page.more = !builder.try_add(&item);
                if page.more {
                    return Ok(page);
                }
                page.items.push(item);
            }
            if !response.more {
                return Ok(page);
            }
            if builder.is_full() {
                page.more = true;
                return Ok(page);
            }
        }
    }

    pub(super) async fn since(
        &self,
        prefix: &str,
        revision: u64,
        limit: usize,
    ) -> Result<Page, StoreError> {
        if i64::try_from(revision).is_err() {
            return Ok(Page {
                revision: self.read_key(prefix).await?.header.revision,
                ..Page::default()
            });
        }
        let mut builder = PageBuilder::new(limit);
        // Request the whole limit at once, because etcd sorts all matching keys for every response.
        builder.chunk = limit;
        let response = loop {
            let range = Range {
                min_mod_revision: revision + 1,
                limit: builder.chunk,
                ..self.by_revision(prefix)
            };
            match self.range(range).await {
                Err(GatewayError::TooLong) if builder.halve() => {}
                response => break response?,
            }
        };
        let mut page = Page {
            revision: response.header.revision,
            ..Page::default()
        };
        let mut items = self.items(response.kvs)?;
        if let (true, Some(last)) = (response.more, items.last().map(|item| item.revision)) {
            // etcd's response may end in the middle of a commit, so fetch the last commit's items separately.
            items.retain(|item| item.revision < last);
            items.extend(self.items_of_commit(prefix, last, page.revision).await?);
            page.more = true;
        }
        items.sort_by(|a, b| (a.revision, &a.key).cmp(&(b.revision, &b.key)));
        for item in items {
            let same = page.items.last().map(|last: &Item| last.revision) == Some(item.revision);
            if !builder.try_add(&item) && !same {
                page.more = true;
                return Ok(page);
            }
            page.items.push(item);
        }
        if page.more
            && let Some(last) = page.items.last()
        {
            let newer = Range {
                min_mod_revision: last.revision + 1,
                revision: page.revision,
                limit: 1,
                ..self.by_revision(prefix)
            };
            page.more = !self.range(newer).await?.kvs.is_empty();
        }
        Ok(page)
    }

    /// Returns the items under `prefix` that were written at revision `commit`, as they were at `revision`.
    async fn items_of_commit(
        &self,
        prefix: &str,
        commit: u64,
        revision: u64,
    ) -> Result<Vec<Item>, StoreError> {
        let range = Range {
            min_mod_revision: commit,
            max_mod_revision: commit,
            revision,
            limit: COMMIT_MAX,
            ..self.by_revision(prefix)
        };
        self.items(self.range(range).await?.kvs)
    }

    /// Builds a range request for all keys under `prefix`, sorted by revision.
    fn by_revision(&self, prefix: &str) -> Range {
        Range {
            range_end: messages::range_end(&self.key(prefix)),
            by_revision: true,
            ..Range::of_key(self.key(prefix))
        }
    }

    pub(super) async fn commit(
        &self,
        conditions: Vec<Condition>,
        changes: Vec<Change>,
    ) -> Result<CommitOutcome, StoreError> {
        let mut txn = Txn::default();
        for Condition { key, revision } in conditions {
            txn.require_revision(self.key(&key), revision);
        }
        let bytes: usize = changes.iter().map(Change::bytes).sum();
        let changed: Vec<_> = (changes.iter())
            .map(|change| family(change.key()).to_owned())
            .collect();
        let mut puts = false;
        for change in changes {
            match change {
                Change::Put { key, value } => {
                    txn.put(self.key(&key), value);
                    puts = true;
                }
                Change::Delete { key } => txn.delete(self.key(&key)),
            }
        }
        let committed = if puts {
            self.track_full(self.commit_once(&txn).await)
        } else {
            // A commit with only deletions gets no deduplication marker: deleting absent keys must not create a
            // revision, and writing the marker would.
            (self.0.gateway.write(TXN, &txn).await).map(|done: TxnResponse| {
                if done.succeeded {
                    CommitOutcome::At(done.header.revision)
                } else {
                    CommitOutcome::Conflict
                }
            })
        };
        let committed = committed?;
        if let CommitOutcome::At(revision) = committed {
            self.0.written.add(bytes);
            self.0.changed.send_modify(|last| {
                for family in changed {
                    let last = last.entry(family).or_default();
                    *last = revision.max(*last);
                }
            });
        }
        Ok(committed)
    }

    /// Applies a transaction exactly once, through whichever member responds.
    async fn commit_once(&self, change: &Txn) -> Result<CommitOutcome, GatewayError> {
        let gateway = &self.0.gateway;
        let mut guard = self.0.marker_keys.reserve().await;
        for _ in 0..MARKER_ATTEMPTS_MAX {
            let marker = guard.new_marker();
            let (done, went_to_one_member): (TxnResponse, bool) = gateway
                .write_hedged(TXN, &guard.once(change, &marker))
                .await?;
            match guard.outcome(&done, &marker) {
                MarkedCommit::Applied(revision) => return Ok(CommitOutcome::At(revision)),
                MarkedCommit::Retry => {}
                MarkedCommit::Conflict => {
                    if !went_to_one_member {
                        // Invalidate hedged copies of the transaction that are still in flight: its failed condition
                        // might hold again when one arrives.
                        let _: (TxnResponse, bool) = gateway
                            .write_hedged(TXN, &guard.invalidate(&guard.new_marker()))
                            .await?;
                    }
                    return Ok(CommitOutcome::Conflict);
                }
            }
        }
        let reason = "another control plane has the same node ID".to_owned();
        Err(GatewayError::Response(reason))
    }

    pub(super) async fn watch(
        &self,
        prefix: &str,
        from: u64,
    ) -> Result<mpsc::Receiver<WatchEvent>, StoreError> {
        if is_family(prefix) {
            locked(&self.0.watched).insert(prefix.to_owned());
        }
        // Reserve one extra slot, so that `WatchEvent::Reset` can be sent to a watcher whose queue is full.
        let (events, watch) = mpsc::channel(WATCH_QUEUE_MAX + 1);
        let task = WatchTask {
            etcd: self.clone(),
            prefix: prefix.to_owned(),
            from,
            events,
        };
        // Open the first stream here, so that an error reaches the caller.
        let stream = task.open_stream().await?;
        runtime::spawn(task.run(stream));
        Ok(watch)
    }

    /// Updates `is_full` from the result of a write.
    fn track_full<T>(&self, done: Result<T, GatewayError>) -> Result<T, GatewayError> {
        let is_full = match &done {
            Ok(_) => false,
            Err(GatewayError::Full) => true,
            Err(_) => return done,
        };
        if !self.0.is_full.swap(is_full, Ordering::Relaxed)
            && let Err(error) = &done
        {
            warn!(%error, "etcd refuses changes");
        }
        done
    }

    /// Compacts the history up to `revision`.
    async fn compact(&self, revision: u64) -> Result<(), GatewayError> {
        let compaction = serde_json::json!({"revision": revision});
        match self.0.gateway.read(COMPACTION, &compaction).await {
            Ok(IgnoredAny) => Ok(()),
            // Another control plane has already compacted it.
            Err(GatewayError::Response(reason)) if reason.contains(COMPACTED) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn read_key(&self, key: &str) -> Result<RangeResponse, GatewayError> {
        self.range(Range::of_key(self.key(key))).await
    }

    async fn range(&self, range: Range) -> Result<RangeResponse, GatewayError> {
        self.0.gateway.read(RANGE, &range).await
    }

    fn key(&self, key: &str) -> Vec<u8> {
        [self.0.prefix.as_bytes(), key.as_bytes()].concat()
    }

    /// Returns the first etcd key after all keys of a family, such as `sites/`. No item can have that key, because it
    /// has no slash.
    fn key_after(&self, family: &str) -> Vec<u8> {
        messages::range_end(&self.key(family))
    }

    fn items(&self, kvs: Vec<KeyValue>) -> Result<Vec<Item>, StoreError> {
        let items = kvs.into_iter().map(|kv| {
            let key = self.strip_prefix(&kv.key)?;
            Ok(Item {
                key,
                value: kv.value.into(),
                revision: kv.mod_revision,
            })
        });
        items.collect()
    }

    /// Strips the configured prefix from an etcd key.
    fn strip_prefix(&self, key: &[u8]) -> Result<String, StoreError> {
        let own = key.strip_prefix(self.0.prefix.as_bytes());
        own.and_then(|own| String::from_utf8(own.to_vec()).ok())
            .ok_or_else(|| {
                StoreError::Failed(
                    "etcd: a returned key is outside the configured prefix or not UTF-8".into(),
                )
            })
    }
}

/// Checks whether `prefix` is a whole key family: a top-level prefix such as `sites/`.
fn is_family(prefix: &str) -> bool {
    family(prefix) == prefix
}

impl From<GatewayError> for StoreError {
    fn from(error: GatewayError) -> Self {
        Self::Failed(format!("etcd: {error}"))
    }
}

/// A page filled by several requests, because a single response could be too large.
struct PageBuilder {
    budget: PageBudget,
    taken: usize,
    taken_bytes: usize,
    /// The number of items to request next.
    chunk: usize,
    halvings: usize,
}

impl PageBuilder {
    fn new(limit: usize) -> Self {
        Self {
            budget: PageBudget::new(limit),
            taken: 0,
            taken_bytes: 0,
            chunk: limit.min(FIRST_CHUNK),
            halvings: 0,
        }
    }

    fn is_full(&self) -> bool {
        self.budget.items == 0 || self.budget.bytes == 0
    }

    fn try_add(&mut self, item: &Item) -> bool {
        let fits = self.budget.try_add(item);
        if fits {
            self.taken += 1;
            self.taken_bytes += item.key.len() + item.value.len();
            // Next, request as many items as fit at the average size so far.
            let fit = self.budget.bytes / (self.taken_bytes / self.taken).max(1);
            self.chunk = fit.clamp(1, self.budget.items.max(1));
        }
        fits
    }

    /// Halves the size of the next request. Returns false once it has been halved too often.
    fn halve(&mut self) -> bool {
        self.halvings += 1;
        self.chunk = (self.chunk / 2).max(1);
        self.halvings <= HALVINGS_MAX
    }
}
