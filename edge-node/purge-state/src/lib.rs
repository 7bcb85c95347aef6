//! This node's purge state:
//!
//! - the [table](purge::PurgeTable) of purged URLs, prefixes and tags, which decides whether a stored object
//!   is valid ([`validity`]);
//! - its copy on disk ([`journal`]), which a thread of its own writes ([`writer`]);
//! - the latest records, for peers that miss some ([`recent`]), and which purges are recent ([`just_purged`]);
//! - purges that an edge without a cluster accepts itself ([`standalone`]);
//! - purges that only peers have reported ([`unconfirmed`]);
//! - paths that origins have declared changed, until their purge is in the table ([`origin_declared`]);
//! - whether this node may have missed a purge ([`watch`], and [`last_contact`] after a restart).
//!
//! **Effective at once:** a purge applies as soon as its record is in the table, even if earlier records are missing.
//! It is acknowledged when it is on disk. The table is compared with an object's `as_of`: the log position that the
//! table had reached before the origin request was sent. So a purge also invalidates objects that are still being
//! fetched.
//!
//! **Cost per hit:** the table has a *generation*, which changes with every record. An entry remembers the generation
//! in which it was found valid. While that is the current one, a hit compares two numbers. A change to the list of
//! [untrusted nodes](cache::tiers::distrust) also starts a new generation.
//!
//! **Locks:** the lock of the table is held for one record or one lookup, and never across an await.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod journal;
mod just_purged;
pub mod last_contact;
pub mod origin_declared;
pub mod pull;
pub mod recent;
mod standalone;
pub mod tags;
mod unconfirmed;
mod validity;
pub mod watch;
mod writer;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use cache::{dirty_marker::DirtyMarker, tiers::distrust::Distrust};
use membership::node::NodeId;
use purge::{Position, PurgeTable, Record};
use rule_engine::Sites;
use runtime::{clock::Clock, process::directory::LockedDir, sync::locked};
use tokio::{
    sync::{Notify, Semaphore, mpsc, oneshot, watch as channel},
    time::{Instant, timeout, timeout_at},
};
use tracing::info;
use wire::{Outage, PURGE_PAGE_BYTES_MAX, PURGE_PAGE_MAX, PurgePage};

pub use self::validity::PurgeSubject;
use self::{
    journal::Journal,
    just_purged::JustPurged,
    last_contact::{LAST_CONTACT_FILE, LastContact},
    origin_declared::{DeclaredChanges, MARKER_FILE},
    recent::RecentRecords,
    watch::SyncState,
    writer::{JOBS_MAX, Job},
};

/// Maximum number of requests waiting for a check for missed purges; for further ones the check counts as failed.
const CHECKS_MAX: usize = 4_096;

/// The purges that this node knows. A cloneable handle.
#[derive(Clone)]
pub struct Purges {
    shared: Arc<Shared>,
}

/// Where a node's purges come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PurgeSource {
    /// From control planes. The node assumes that it has missed purges until it has [caught up](Purges::record_check).
    ControlPlane,
    /// Only from peers: the node is in a cluster, but has no control plane.
    Peers,
    /// From its own users: the node is [`standalone`].
    Itself,
}

struct Shared {
    source: PurgeSource,
    table: RwLock<PurgeTable>,
    /// The purges that only peers have reported, ordered by time instead of log position.
    unconfirmed: RwLock<PurgeTable>,
    /// A counter that changes with every purge, so that cached validity results expire; never 0.
    generation: AtomicU64,
    /// Until this time (Unix milliseconds), the node may serve cache hits without a new check for missed purges.
    sure_until_ms: AtomicU64,
    watch: Mutex<SyncState>,
    /// Whether the first check has succeeded, and the time until which requests wait for it.
    first_check: channel::Sender<bool>,
    first_check_by: Instant,
    /// The log position up to which every record is in the table.
    in_effect: channel::Sender<Position>,
    /// The log position up to which every record is on disk.
    applied: channel::Sender<Position>,
    recent: Mutex<RecentRecords>,
    just_purged: Mutex<JustPurged>,
    declared: RwLock<DeclaredChanges>,
    /// The untrusted nodes.
    distrust: OnceLock<Distrust>,
    /// The latest time at which an origin may have declared a change that is in no purge log.
    marker: DirtyMarker,
    /// Objects fetched up to this time (Unix milliseconds) are revalidated: an origin may have declared them changed
    /// before this node restarted.
    doubted_ms: u64,
    sites: Arc<ArcSwap<Sites>>,
    clock: Clock,
    jobs: mpsc::Sender<Job>,
    /// Requests for a check for missed purges.
    checks: mpsc::Sender<oneshot::Sender<()>>,
    /// Notified when a gap in the purge log shows that a record is missing.
    gap: Notify,
    /// The path of the [`LastContact`] file, and the time last written to it.
    last_contact_path: PathBuf,
    last_contact_written_ms: AtomicU64,
    /// Held while the last-contact file is written, so that at most one thread blocks on the disk.
    last_contact_permit: Arc<Semaphore>,
    /// Whether the purge files have been handed over to a successor process.
    is_released: AtomicBool,
    /// Whether the last write of purge records to disk failed.
    is_unwritten: AtomicBool,
    /// The number of edges in the cluster; 0 if no control plane has reported it.
    edges: AtomicUsize,
    /// By how many milliseconds this node's clock is ahead of a control plane's.
    clock_ahead_ms: AtomicI64,
    counts: Counts,
}

/// The number of purged scopes since startup, by kind.
#[derive(Debug, Default)]
struct Counts([AtomicU64; KINDS.len()]);

/// The kinds of purge scopes, as metric labels.
const KINDS: [&str; 4] = ["url", "prefix", "tag", "all"];

/// Why purges were not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The purges are in effect, but not on disk.
    #[error("purges could not be written: {0}")]
    Disk(String),
    /// The node is about to stop.
    #[error("this node is stopping")]
    Stopping,
}

/// The queue of requests to check for missed purges, read by the worker that runs the checks.
pub type Checks = mpsc::Receiver<oneshot::Sender<()>>;

impl Purges {
    /// Opens the purge files in `dir`, for a table of at most `scopes_max` scopes. Files that vanish are rewritten
    /// as long as `dir` is still the directory locked by `dir_lock`. Also returns the queue of check requests. Blocks.
    ///
    /// # Errors
    ///
    /// The directory cannot be used.
    pub fn open(
        dir: &Path,
        dir_lock: Option<Arc<LockedDir>>,
        scopes_max: usize,
        source: PurgeSource,
        sites: Arc<ArcSwap<Sites>>,
        clock: Clock,
    ) -> std::io::Result<(Self, Checks)> {
        let (mut journal, mut table) = Journal::open(dir, scopes_max)?;
        if source == PurgeSource::Itself {
            standalone::prepare(&mut journal, &mut table, scopes_max, clock.unix_ms());
        }
        let journal = match dir_lock {
            Some(dir_lock) => journal.with_dir_lock(dir_lock),
            None => journal,
        };
        info!(applied = ?table.applied(), scopes = table.scopes(), "purges loaded");
        let (jobs, waiting) = mpsc::channel(JOBS_MAX);
        let (checks, check_requests) = mpsc::channel(CHECKS_MAX);
        let last_contact = LastContact::read(dir, table.applied());
        let watch = if source == PurgeSource::ControlPlane {
            SyncState::CatchingUp(last_contact.map(|contact| contact.head_ms))
        } else {
            SyncState::Off
        };
        let mark = DirtyMarker::open(dir.join(MARKER_FILE));
        let shared = Shared {
            source,
            last_contact_path: dir.join(LAST_CONTACT_FILE),
            last_contact_written_ms: AtomicU64::new(0),
            last_contact_permit: Arc::new(Semaphore::new(1)),
            is_released: AtomicBool::new(false),
            is_unwritten: AtomicBool::new(false),
            in_effect: channel::Sender::new(table.applied()),
            applied: channel::Sender::new(table.applied()),
            just_purged: Mutex::new(JustPurged::new(table.applied())),
            table: RwLock::new(table),
            unconfirmed: RwLock::new(PurgeTable::new(unconfirmed::SCOPES_MAX)),
            generation: AtomicU64::new(1),
            sure_until_ms: AtomicU64::new(watch.sure_until_ms()),
            watch: Mutex::new(watch),
            first_check: channel::Sender::new(watch.has_caught_up()),
            first_check_by: Instant::now() + watch::CUT_OFF,
            recent: Mutex::default(),
            declared: RwLock::default(),
            distrust: OnceLock::new(),
            // The marker file for origin-declared changes holds a time in the future, so clamp it to now.
            doubted_ms: mark.inherited_ms().min(clock.unix_ms()),
            marker: mark,
            sites,
            clock,
            jobs,
            checks,
            gap: Notify::new(),
            edges: AtomicUsize::new(last_contact.map_or(0, |contact| contact.edges)),
            clock_ahead_ms: AtomicI64::new(0),
            counts: Counts::default(),
        };
        let purges = Self {
            shared: Arc::new(shared),
        };
        writer::start(Arc::downgrade(&purges.shared), journal, waiting)?;
        Ok((purges, check_requests))
    }

    /// Treats objects fetched by the nodes in `distrust` as invalid from now on. The list never names `me`.
    pub fn follow_distrust(&self, distrust: &Distrust, me: NodeId) {
        let _ = self.shared.distrust.set(distrust.clone());
        let shared = Arc::downgrade(&self.shared);
        distrust.subscribe(me, move || {
            if let Some(shared) = shared.upgrade() {
                shared.generation.fetch_add(1, Ordering::Release);
            }
        });
    }

    /// Hands purges over to another process. From now on, this one serves nothing from its cache without contacting the
    /// origin.
    pub fn retire(&self) {
        *self.shared.watch() = SyncState::CatchingUp(None);
        self.shared.sure_until_ms.store(0, Ordering::Release);
    }

    /// Returns the log position up to which the table has every record. An object requested from now on is newer than
    /// those purges.
    pub fn as_of(&self) -> Position {
        self.shared.table().applied()
    }

    /// See [`PurgeTable::replacement_for`].
    pub fn replacement_for(&self, end: Position) -> Option<Record> {
        self.shared.table().replacement_for(end)
    }

    /// Returns the log position up to which every record is on disk.
    pub fn applied(&self) -> Position {
        *self.shared.applied.borrow()
    }

    /// Waits at most `wait_max` until every record up to `position` is in effect, and returns whether it is.
    pub async fn catch_up(&self, position: Position, wait_max: Duration) -> bool {
        // The records need not be on disk, which may be stalled.
        let mut in_effect = self.shared.in_effect.subscribe();
        if *in_effect.borrow() >= position {
            return true;
        }
        self.shared.gap.notify_one();
        let there = timeout(wait_max, in_effect.wait_for(|reached| *reached >= position)).await;
        matches!(there, Ok(Ok(_)))
    }

    /// Subscribes to changes of [`Purges::applied`].
    pub fn applied_watch(&self) -> channel::Receiver<Position> {
        self.shared.applied.subscribe()
    }

    /// Returns the current time, in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.shared.clock.unix_ms()
    }

    /// Waits until a gap in the purge log is detected.
    pub async fn gap(&self) {
        self.shared.gap.notified().await;
    }

    /// Returns at most `limit` records after sequence number `after` of `log`, for a peer that is missing them.
    pub fn page(&self, log: u64, after: u64, limit: usize) -> PurgePage {
        // Read the age of the last control plane confirmation before the records, so that they are at least as new.
        // Report the age only if every record is on disk.
        let known = self.as_of();
        let age_ms = self.age_ms();
        let limit = limit.min(PURGE_PAGE_MAX);
        let applied = self.applied();
        let recent = self.shared.recent();
        PurgePage {
            age_ms: age_ms.filter(|_| applied >= known),
            ..recent.page(applied, log, after, limit, PURGE_PAGE_BYTES_MAX)
        }
    }

    /// Returns how long ago a control plane last confirmed that this node is missing no purge, in milliseconds; `None`
    /// if unknown.
    pub fn age_ms(&self) -> Option<u64> {
        self.shared.watch().age_ms(self.shared.clock.unix_ms())
    }

    /// Checks whether this node may serve from its cache, for a site with this `purge_limit`. If the last check for
    /// missed purges is too old, waits up to `wait_max` for a new one; see [`watch`].
    pub async fn is_sure(&self, limit: Option<Duration>, wait_max: Duration) -> bool {
        if self.now_ms() < self.shared.sure_until_ms.load(Ordering::Relaxed) {
            return true;
        }
        if !self.has_caught_up() && Instant::now() < self.shared.first_check_by {
            // If the origin fails, the request could otherwise get a copy that was purged while this node was down.
            let mut first_check = self.shared.first_check.subscribe();
            let succeeded = first_check.wait_for(|has_succeeded| *has_succeeded);
            let _ = timeout_at(self.shared.first_check_by, succeeded).await;
        }
        let now_ms = self.now_ms();
        let watch = *self.shared.watch();
        if !watch.is_worth_a_check(now_ms, limit) {
            return watch.is_sure(now_ms, limit);
        }
        let (done, checked) = oneshot::channel();
        if self.shared.checks.try_send(done).is_ok() {
            // Ignore the result: the sync state, read below, shows whether the check for missed purges succeeded.
            let _ = timeout(wait_max, checked).await;
        }
        self.shared.watch().is_sure(self.now_ms(), limit)
    }

    /// Checks whether this node may serve the named site from its cache, without waiting for a new check.
    pub fn is_sure_of(&self, site: &str) -> bool {
        let sites = self.shared.sites.load();
        let compiled_site = sites.compiled_site(site);
        let limit = compiled_site.and_then(|compiled_site| compiled_site.config.purge_limit);
        let limit = limit.map(|limit| limit.0);
        self.shared.watch().is_sure(self.now_ms(), limit)
    }

    /// Records a successful check for missed purges that began at `started_ms`. It relies on a control plane's
    /// confirmation that was `age_ms` old at that time.
    pub fn record_check(&self, started_ms: u64, age_ms: u64) {
        self.checked(|watch, now_ms| watch.record_check(started_ms, age_ms, now_ms));
    }

    /// Records a check for missed purges that began at `started_ms` and reached only peers, no control plane.
    pub fn record_peer_check(&self, started_ms: u64) {
        self.checked(|watch, now_ms| watch.record_peer_check(started_ms, now_ms));
    }

    /// Records that the check that began at `started_ms` reached a majority of the edges.
    pub fn record_majority(&self, started_ms: u64) {
        self.shared.watch().record_majority(started_ms);
    }

    /// Records the number of edges that a control plane has reported.
    pub fn set_edges(&self, edges: usize) {
        self.shared.edges.store(edges, Ordering::Relaxed);
    }

    /// Raises the number of edges to those that are `visible` in gossip. Some may have joined since the last report.
    pub fn record_visible_edges(&self, visible: usize) {
        if self.edges() > 0 {
            self.shared.edges.fetch_max(visible, Ordering::Relaxed);
        }
    }

    /// Returns the number of edges in the cluster; 0 if no control plane has reported it.
    pub fn edges(&self) -> usize {
        self.shared.edges.load(Ordering::Relaxed)
    }

    /// Returns how this node serves without a control plane; `None` while it has one.
    pub fn outage(&self) -> Option<Outage> {
        self.shared.watch().outage(self.now_ms())
    }

    /// Records a successful check for missed purges. `note` updates the sync state, and returns whether this was the
    /// first check since startup.
    fn checked(&self, note: impl FnOnce(&mut SyncState, u64) -> bool) {
        let now_ms = self.shared.clock.unix_ms();
        let mut watch = self.shared.watch();
        if note(&mut watch, now_ms) {
            // Purges received during startup may be old, so they do not count as recent.
            *self.shared.just_purged() = JustPurged::new(self.as_of());
            info!(applied = ?self.applied(), "purges caught up");
            self.shared.first_check.send_replace(true);
        }
        let until_ms = watch.sure_until_ms();
        self.shared.sure_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// Updates the clock offset from the time `control_ms` in a control plane's response to a request sent at
    /// `started_ms`.
    pub fn update_clock_offset(&self, started_ms: u64, control_ms: u64) {
        let ahead_ms = watch::clock_ahead_ms(started_ms, self.now_ms(), control_ms);
        self.shared
            .clock_ahead_ms
            .store(ahead_ms, Ordering::Relaxed);
    }

    /// Returns by at least how many milliseconds this node's clock is ahead of a control plane's; negative if it is
    /// behind.
    pub fn clock_ahead_ms(&self) -> i64 {
        self.shared.clock_ahead_ms.load(Ordering::Relaxed)
    }

    /// Returns why this node may have missed a purge; `None` if it is up to date.
    pub fn doubt(&self) -> Option<&'static str> {
        self.shared.watch().doubt(self.shared.clock.unix_ms())
    }

    /// Returns whether a check for missed purges has succeeded since startup, or none is needed.
    pub fn has_caught_up(&self) -> bool {
        self.shared.watch().has_caught_up()
    }

    /// Returns the number of scopes in the table, and its size in bytes.
    pub fn size(&self) -> (usize, usize) {
        let table = self.shared.table();
        (table.scopes(), table.bytes())
    }

    /// Returns the number of purged scopes since startup, by kind.
    pub fn applied_by_kind(&self) -> [(&'static str, u64); KINDS.len()] {
        let counts = &self.shared.counts.0;
        std::array::from_fn(|kind| (KINDS[kind], counts[kind].load(Ordering::Relaxed)))
    }
}

impl Shared {
    fn table(&self) -> RwLockReadGuard<'_, PurgeTable> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn watch(&self) -> MutexGuard<'_, SyncState> {
        locked(&self.watch)
    }

    fn recent(&self) -> MutexGuard<'_, RecentRecords> {
        locked(&self.recent)
    }

    fn just_purged(&self) -> MutexGuard<'_, JustPurged> {
        locked(&self.just_purged)
    }
}

impl Counts {
    fn add(&self, record: &Record) {
        use purge::Scope;
        for scope in &record.purge.scopes {
            let kind = match scope {
                Scope::Url(_) => 0,
                Scope::Prefix(_) => 1,
                Scope::Tag(_) => 2,
                Scope::All => 3,
            };
            self.0[kind].fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cache::{
        Cache, Validity,
        entry::{Body, Entry, Head, Provenance},
        key::KeyRules,
        memory::Memory,
        policy::{Freshness, Rules},
        store::{DISK_BYTES_MIN, Store, StoreConfig},
    };
    use http::{HeaderMap, StatusCode};
    use object::{digest::Holdings, key::Key};
    use purge::{Purge, Scope};
    use rustix::fs::{CWD, Mode, mkfifoat};
    use tempfile::tempdir;
    use tokio::{task::JoinSet, time::sleep};

    use super::{writer::UNWRITTEN_MAX, *};

    fn record(seq: u64) -> Record {
        Record {
            at: Position { log: 7, seq },
            prev: seq - 1,
            purge: Purge {
                site: "a".into(),
                scopes: vec![Scope::All],
                soft: false,
            },
            taken_at: 0,
            by: String::new(),
        }
    }

    /// A change to the list of untrusted nodes also affects an entry that was already found valid.
    #[tokio::test]
    async fn objects_from_an_untrusted_node_are_invalid_until_it_is_trusted_again() {
        let dir = tempdir().unwrap();
        let purges = standalone::tests::open(dir.path());
        let config = StoreConfig {
            dir: dir.path().join("data"),
            disk_bytes_max: DISK_BYTES_MIN,
            table_bytes_max: u64::MAX,
            queue_bytes: usize::MAX,
            read_threads: 0,
        };
        let store = Store::open(&config, Arc::new(|_| {})).unwrap();
        let holdings = Arc::new(Mutex::new(Holdings::new(1)));
        let cache = Cache::new(Memory::new(1 << 20), store, holdings, 1 << 20);
        let id = |text: &str| -> NodeId { text.parse().unwrap() };
        purges.follow_distrust(cache.distrusted(), id("me"));
        let entry = |by: &str| {
            let headers = HeaderMap::new();
            let status = StatusCode::OK;
            let head = Head {
                status,
                freshness: Freshness::of(status, &headers, &Rules::default(), 1),
                headers: headers.into(),
                requested_ms: 1,
                selected_by: Vec::new(),
                length: Some(0),
                part: None,
                fetched_by: id(by),
                fetched_at: 1,
                as_of: Position::default(),
                author: None,
            };
            let body = Body::Whole(Bytes::new());
            Entry::new(Key(1), 1, head, body, Provenance::Store)
        };
        let rules = KeyRules::default();
        let subject = PurgeSubject {
            site: "a",
            host: "a.test",
            target: "/",
            rules: &rules,
        };
        let own = entry("me");
        let other = entry("edge-2");
        let standing = || [&own, &other].map(|entry| purges.validity(subject, entry, true));
        assert_eq!(standing(), [Validity::Good; 2]);
        let listed = cache::tiers::distrust::Listing {
            since_ms: 0,
            reason: "in quarantine",
            is_lifted: false,
        };
        cache.distrust([(id("me"), listed), (id("edge-2"), listed)].into());
        assert_eq!(standing(), [Validity::Good, Validity::Gone]);
        cache.distrust([].into());
        assert_eq!(standing(), [Validity::Good; 2]);
    }

    #[tokio::test]
    async fn purges_take_effect_while_the_disk_is_stalled() {
        let dir = tempdir().unwrap();
        let (purges, _) = Purges::open(
            dir.path(),
            None,
            1_000,
            PurgeSource::ControlPlane,
            Arc::default(),
            Clock::system(),
        )
        .unwrap();
        // When the log is gone, all purges are written to this file first. A pipe without a reader blocks the write.
        let disk = dir.path().join("purges.new");
        mkfifoat(CWD, disk.as_path(), Mode::RUSR | Mode::WUSR).unwrap();
        std::fs::remove_file(dir.path().join("purges.log")).unwrap();
        let at = |seq| Position { log: 7, seq };
        let last = 2 * UNWRITTEN_MAX as u64;
        let wait_max = Duration::from_secs(10);
        // Applying pulled purges returns although the disk is stalled, so the next pull is not delayed.
        let pulled = purges.apply_pulled(vec![record(1)], None);
        assert_eq!(timeout(wait_max, pulled).await, Ok(Ok(())));
        let mut applying = JoinSet::new();
        for seq in 2..=last {
            let own = purges.clone();
            applying.spawn(async move { own.apply(vec![record(seq)], None).await });
            assert!(purges.catch_up(at(seq), wait_max).await, "{seq}");
        }
        while let Some(done) = applying.try_join_next() {
            assert!(done.unwrap().is_err(), "acknowledged during the stall");
        }
        assert_eq!(purges.applied(), Position::default());

        let mut options = std::fs::OpenOptions::new();
        let reader = options.read(true).write(true).open(&disk).unwrap();
        std::fs::remove_file(&disk).unwrap();
        drop(reader);
        let written = async {
            while purges.apply(Vec::new(), None).await != Ok(at(last)) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(wait_max, written).await.unwrap();
        let (_, read) = Journal::open(dir.path(), 1_000).unwrap();
        assert_eq!(read.applied(), at(last));
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_briefly_for_the_first_check() {
        for (check_after, is_sure) in [(watch::CUT_OFF / 2, true), (2 * watch::CUT_OFF, false)] {
            let dir = tempdir().unwrap();
            let source = PurgeSource::ControlPlane;
            let opened = Purges::open(
                dir.path(),
                None,
                100,
                source,
                Arc::default(),
                Clock::system(),
            );
            let (purges, _) = opened.unwrap();
            let check = async {
                sleep(check_after).await;
                purges.record_check(purges.now_ms(), 0);
            };
            let (found, ()) = tokio::join!(purges.is_sure(None, Duration::ZERO), check);
            assert_eq!(found, is_sure);
        }
    }

    #[tokio::test]
    async fn a_purge_counts_as_recent_unless_received_while_catching_up() {
        let dir = tempdir().unwrap();
        let (purges, _) = Purges::open(
            dir.path(),
            None,
            100,
            PurgeSource::ControlPlane,
            Arc::default(),
            Clock::system(),
        )
        .unwrap();
        let rules = KeyRules::default();
        let fields = HeaderMap::new();
        let has_just_hit = |site| {
            let host = "a.test";
            let target = "/";
            let subject = PurgeSubject {
                site,
                host,
                target,
                rules: &rules,
            };
            purges.is_just_purged(subject, &fields)
        };
        // The first purge may be old: the node received it while catching up.
        purges.apply(vec![record(1)], None).await.unwrap();
        purges.record_check(purges.now_ms(), 0);
        assert!(!has_just_hit("a"));
        purges.apply(vec![record(2)], None).await.unwrap();
        assert!(has_just_hit("a") && !has_just_hit("b"));
    }

    /// A node that restarts while no control plane is reachable tells peers that its purges are complete only if it
    /// still has all that it had at the last confirmation.
    #[tokio::test]
    async fn a_node_that_lost_purges_reports_no_confirmation() {
        let dir = tempdir().unwrap();
        let started = || {
            let (purges, _) = Purges::open(
                dir.path(),
                None,
                100,
                PurgeSource::ControlPlane,
                Arc::default(),
                Clock::system(),
            )
            .unwrap();
            purges
        };
        let vouches = || started().page(7, 0, 10).age_ms.is_some();
        assert!(!vouches());
        let purges = started();
        let records = (1..=2).map(record).collect();
        purges.apply(records, None).await.unwrap();
        purges.record_check(purges.now_ms(), 0);
        purges.write_last_contact().await;
        assert!(vouches());
        // Later purges do not invalidate the confirmation.
        purges.apply(vec![record(3)], None).await.unwrap();
        assert!(vouches());

        let journal = dir.path().join("purges.log");
        let all = std::fs::read(&journal).unwrap();
        let mut bad = all.clone();
        bad[all.len() / 2] ^= 1;
        std::fs::write(&journal, bad).unwrap();
        assert!(!vouches(), "the second record is corrupt");
        std::fs::remove_file(&journal).unwrap();
        assert!(!vouches(), "the journal is deleted");
        std::fs::write(&journal, &all).unwrap();
        assert!(vouches());
        // The old file format, which had the time but no log position.
        let now_ms = purges.now_ms().to_string();
        std::fs::write(dir.path().join(LAST_CONTACT_FILE), now_ms).unwrap();
        assert!(!vouches(), "the file has no log position");
    }
}
