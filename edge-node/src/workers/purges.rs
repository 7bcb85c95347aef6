//! Follows the purge log. A check, once a second, pulls missing records from the control planes. While this node is cut
//! off, requests trigger checks as well.
//!
//! A check succeeds when this node has every record up to the reported end of the log. A control plane's report is
//! valid as of the time at which its store last responded.
//!
//! If no control plane responds, the peers that are furthest in the log are queried. Any of them may lie, so their
//! purges take effect here but [prove nothing](purge_state::Purges::apply_unconfirmed): the same records are
//! requested from a control plane later.
//!
//! Before this node trusts its cache after a start, it *joins*: it registers with every reachable control plane, so
//! that no purge is reported complete without its acknowledgement. It joins again when a control plane reports it as
//! unregistered, as after an outage.

use std::{
    cmp::Reverse,
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use membership::{
    GossipStats, Membership, NODES_MAX,
    node::{NodeId, NodeInfo},
    view::ClusterView,
};
use purge::{Position, is_majority};
use purge_state::{
    Checks, Purges,
    pull::{Batch, Pull},
    watch::{CHECK_INTERVAL, CUT_OFF},
};
use runtime::{sync::locked, timer::TimeLimit};
use tokio::{
    sync::{oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep_until, timeout_at},
};
use tracing::{debug, info, warn};
use upstream::{Upstream, control_plane::purge_log::PageTimeouts, http_client::Reuse};
use wire::{Join, Outage, PurgePage, timeouts};

use crate::trust::{TrustState, is_control_plane};

/// Timeout for all pages of one pull: enough for the largest page (4 MiB) at 2 Mbit/s. The next pull resumes after the
/// last complete page, so a page that takes longer would never arrive.
const PULL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of pages per check; the next check continues.
const PAGES_MAX: usize = 1_000;
/// Maximum number of pages per check from a peer that may lie. An honest peer keeps no more records than that.
const PEER_PAGES_MAX: usize = 20;
/// Maximum number of peers queried per check.
const PEERS_QUERIED_MAX: usize = 3;
/// Time between checks for missed purges while the node catches up after startup.
const CATCHING_UP_EVERY: Duration = Duration::from_millis(200);
/// Time after startup in which no peer is queried, because a control plane may still respond.
const CONTROL_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum wait for a successful check after startup. The node then serves without one, and contacts the origin first.
const SETTLE_MAX: TimeLimit = TimeLimit::from_secs(4);
/// Timeout for registering with the control planes. One that does not respond in time registers this node as soon as
/// gossip shows it.
const JOIN_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);
/// Timeout for registering if no configured control plane responded to the preceding check for missed purges.
const JOIN_SHORT_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum clock skew that is reported. Synchronised clocks differ by less, and [requests between
/// nodes](link::auth::TIME_WINDOW) are refused only at much more.
const CLOCK_SKEW_MIN_MS: u64 = 5_000;
/// Minimum change in clock skew that is reported again.
const CLOCK_SKEW_CHANGE_S: u64 = 1;
/// Maximum number of concurrent checks triggered by requests.
const ON_DEMAND_MAX: usize = 8;
/// Minimum interval between checks triggered by requests. A check covers all requests that are waiting when it starts.
const ON_DEMAND_EVERY: Duration = Duration::from_millis(40);

/// Runs until the future is dropped. Sets `settled` when the node no longer has to wait for purges before it is ready.
pub(crate) async fn follow(
    purges: Purges,
    upstream: Upstream,
    membership: Arc<Membership>,
    trust: Option<TrustState>,
    mut checks: Checks,
    settled: watch::Sender<bool>,
) {
    let checker = Checker {
        purges: purges.clone(),
        upstream,
        trust,
        view: membership.view(),
        gossip: membership.stats(),
        started: Instant::now(),
        unfinished_pull: Arc::default(),
        peer_positions: Arc::default(),
        is_unregistered: Arc::default(),
        peer_order: Arc::default(),
    };
    let mut view = membership.view();
    let mut applied = purges.applied_watch();
    let mut last_tick = Instant::now();
    let mut regular = JoinSet::new();
    let mut is_wanted = true;
    let mut on_demand = JoinSet::new();
    let mut on_demand_next = Instant::now();
    let mut clock_reported_s = 0;
    let mut outage = None;
    loop {
        if is_wanted && regular.is_empty() {
            is_wanted = false;
            regular.spawn(checker.clone().check_regularly());
        }
        let interval = if purges.has_caught_up() {
            CHECK_INTERVAL
        } else {
            CATCHING_UP_EVERY
        };
        tokio::select! {
            waiting = next_check_requests(&mut checks, on_demand_next), if on_demand.len() < ON_DEMAND_MAX => {
                on_demand_next = Instant::now() + ON_DEMAND_EVERY;
                on_demand.spawn(checker.clone().check_for(waiting));
            }
            Some(_) = on_demand.join_next(), if !on_demand.is_empty() => {}
            Some(done) = regular.join_next(), if !regular.is_empty() => {
                if let Err(error) = done {
                    warn!(%error, "purge check task failed");
                }
            }
            () = sleep_until(last_tick + interval) => {
                report_clock(purges.clock_ahead_ms(), &mut clock_reported_s, &membership);
                if *settled.borrow() {
                    report_outage(purges.outage(), &mut outage);
                }
                (is_wanted, last_tick) = (true, Instant::now());
            }
            () = purges.gap() => is_wanted = true,
            Ok(()) = view.changed() => {
                is_wanted |= newest(&view.borrow_and_update()) > purges.as_of();
            }
            Ok(()) = applied.changed() => {
                let position = *applied.borrow_and_update();
                membership.update(|me| me.purged = position);
            }
        }
        checker.settle(&settled);
    }
}

/// Logs how this node serves without a control plane, if that differs from `reported`.
fn report_outage(outage: Option<Outage>, reported: &mut Option<Outage>) {
    if std::mem::replace(reported, outage) == outage {
        return;
    }
    match outage {
        None => info!("a control plane reports purges again"),
        Some(Outage::Serving) => warn!(
            "no control plane reports purges; serving from cache while most edges are reachable, \
             or until a site's purge_limit has passed"
        ),
        Some(Outage::Revalidating) => warn!(
            "no control plane reports purges; checking with the origin before serving from cache"
        ),
    }
}

/// Logs and gossips how many seconds this node's clock is ahead, if that differs from `reported_s`, the last reported
/// value.
fn report_clock(ahead_ms: i64, reported_s: &mut i64, membership: &Membership) {
    let ahead_s = if ahead_ms.unsigned_abs() < CLOCK_SKEW_MIN_MS {
        0
    } else {
        ahead_ms / 1_000
    };
    if ahead_s.abs_diff(*reported_s) <= CLOCK_SKEW_CHANGE_S {
        return;
    }
    *reported_s = ahead_s;
    membership.update(|me| me.clock_ahead_s = ahead_s);
    match ahead_s {
        0 => info!("this node's clock is in sync with the control plane again"),
        _ => warn!(
            ahead_s,
            "this node's clock is off: other nodes refuse its requests, and it refuses theirs"
        ),
    }
}

/// Waits for a request to check for missed purges, and at least until the time `from`. Returns all requests received by
/// then.
async fn next_check_requests(checks: &mut Checks, from: Instant) -> Vec<oneshot::Sender<()>> {
    sleep_until(from).await;
    let Some(first) = checks.recv().await else {
        return std::future::pending().await;
    };
    let mut waiting = vec![first];
    while let Ok(next) = checks.try_recv() {
        waiting.push(next);
    }
    waiting
}

/// Checks whether a control plane's report is recent enough for every site.
fn is_recent(age_ms: u64) -> bool {
    Duration::from_millis(age_ms) < CUT_OFF
}

/// Returns the furthest purge log position that any node has announced.
fn newest(view: &ClusterView) -> Position {
    let positions = view.nodes().map(|node| node.purged);
    positions.max().unwrap_or_default()
}

#[derive(Clone)]
struct Checker {
    purges: Purges,
    upstream: Upstream,
    trust: Option<TrustState>,
    view: watch::Receiver<Arc<ClusterView>>,
    gossip: Arc<GossipStats>,
    started: Instant,
    /// The unfinished pull that got furthest; the next one continues there.
    unfinished_pull: Arc<Mutex<Option<Pull>>>,
    /// The position up to which each peer has reported purges since a control plane last responded.
    peer_positions: Arc<Mutex<HashMap<NodeId, Position>>>,
    /// Whether the control plane that responded last reported that this node is not registered for purges.
    is_unregistered: Arc<AtomicBool>,
    /// The random order of the peers that are equally far in the log.
    peer_order: Arc<Mutex<RandomState>>,
}

/// The result of a successful check.
#[derive(Clone, Copy, Debug)]
struct CheckResult {
    /// When the check began, in Unix milliseconds.
    started_ms: u64,
    /// The maximum age, in milliseconds, of the control plane's confirmation that no purge is missing; `None` if only
    /// peers responded.
    age_ms: Option<u64>,
    /// Whether this node reaches a majority of the edges and has every purge that they announce.
    has_majority: bool,
}

/// The state of a pull after a page.
enum PullProgress {
    /// No record is missing.
    Complete,
    /// Records are missing, and the queried node or control plane does not have them.
    Incomplete,
    /// There are more pages.
    MorePages,
}

impl Checker {
    /// Sets `settled` once the node has caught up with the purges, or has waited long enough for that.
    fn settle(&self, settled: &watch::Sender<bool>) {
        if !*settled.borrow()
            && (self.purges.has_caught_up() || self.started.elapsed() >= SETTLE_MAX.get())
        {
            settled.send_replace(true);
        }
    }

    async fn check_regularly(self) {
        let was_in_doubt = self.purges.doubt().is_some();
        let result = self.check_in_background().await;
        // Always register after startup, because a control plane may mistake this process for the node's previous one.
        let must_join =
            !self.purges.has_caught_up() || self.is_unregistered.load(Ordering::Relaxed);
        if must_join && was_in_doubt {
            self.record_check(self.join_and_recheck(result).await);
        } else {
            self.record_check(result);
            if must_join {
                self.join(JOIN_TIMEOUT.get()).await;
            }
        }
        self.purges.write_last_contact().await;
    }

    /// Registers with the control planes after a successful check for missed purges, and then checks again. Returns the
    /// result to record.
    async fn join_and_recheck(&self, result: Option<CheckResult>) -> Option<CheckResult> {
        let first = result?;
        let wait_max = match first.age_ms {
            Some(_) => JOIN_TIMEOUT.get(),
            None => JOIN_SHORT_TIMEOUT,
        };
        let Some(head) = self.join(wait_max).await else {
            return Some(first);
        };
        // Check again: a purge issued before this node was registered did not wait for its acknowledgement.
        let result = self.check_in_background().await;
        result.filter(|_| self.purges.as_of() >= head)
    }

    /// Runs a background check, for which no request is waiting.
    async fn check_in_background(&self) -> Option<CheckResult> {
        // A timeout costs a new connection. From all edges at once, those would keep a slow control plane from recovering.
        let head = timeouts::PURGE_PAGE.get() * self.view.borrow().slowdown();
        let pace = || PageTimeouts {
            head,
            by: Instant::now() + PULL_TIMEOUT,
        };
        self.check(Reuse::Allowed, pace(), pace).await
    }

    /// Runs a check for waiting requests, which resume when their senders in `waiting` are dropped.
    async fn check_for(self, waiting: Vec<oneshot::Sender<()>>) {
        // No connection is reused, because an old one may hang although the network works again.
        let begun = Instant::now();
        let wait_max = timeouts::PURGE_CHECK.get();
        let head = wait_max / 2;
        let pace = |deadline| PageTimeouts { head, by: deadline };
        let result = self.check(Reuse::Never, pace(begun + head), || pace(begun + wait_max));
        self.record_check(result.await);
        drop(waiting);
    }

    fn record_check(&self, result: Option<CheckResult>) {
        let Some(result) = result else {
            return;
        };
        match result.age_ms {
            Some(age_ms) => self.purges.record_check(result.started_ms, age_ms),
            None => self.purges.record_peer_check(result.started_ms),
        }
        if result.has_majority {
            self.purges.record_majority(result.started_ms);
        }
    }

    /// Registers this node with the control planes. Returns the log position after which purges wait for this node's
    /// acknowledgement, or `None` if no control plane has registered it.
    async fn join(&self, wait_max: Duration) -> Option<Position> {
        let view = self.view.borrow().clone();
        let me = view.node(self.upstream.peers.me());
        let me = me.filter(|me| !me.peer.is_empty())?;
        // Contact only control planes: another node could report a log end that this one never reaches.
        let trust = self.trust.as_ref();
        let planes = view.nodes();
        let planes = planes.filter(|node| is_control_plane(trust, node) && !node.http.is_empty());
        let planes = planes.map(|node| (node.id.clone(), node.http.clone()));
        let join = Join {
            generation: me.generation,
            peer: me.peer.clone(),
            applied: self.purges.applied(),
        };
        let deadline = Instant::now() + wait_max;
        let control_planes = &self.upstream.control_planes;
        control_planes.join(&join, planes.collect(), deadline).await
    }

    /// Pulls missing records from a control plane at `pace`, or else from peers at `peers_pace`. Returns `None` if some
    /// may still be missing.
    async fn check(
        &self,
        reuse: Reuse,
        pace: PageTimeouts,
        peers_pace: impl FnOnce() -> PageTimeouts,
    ) -> Option<CheckResult> {
        let started_ms = self.purges.now_ms();
        let has_control = self.upstream.control_planes.is_configured();
        let by_control = if has_control {
            timeout_at(pace.by, self.pull_from_control(reuse, pace)).await
        } else {
            Ok(None)
        };
        let by_control = by_control.ok().flatten();
        if by_control.is_some_and(is_recent) {
            locked(&self.peer_positions).clear();
            return Some(CheckResult {
                started_ms,
                age_ms: by_control,
                has_majority: false,
            });
        }
        let is_starting = !self.purges.has_caught_up() && self.started.elapsed() < CONTROL_WAIT_MAX;
        if has_control && is_starting {
            return None;
        }
        let visible = self.view.borrow().serving_edges().count();
        self.purges.record_visible_edges(visible);
        // A control plane that is cut off from its store knows no more than a peer.
        let queried_ms = self.purges.now_ms();
        let furthest = self.query_peers(reuse, peers_pace()).await;
        let view = self.view.borrow().clone();
        let announced = newest(&view);
        let as_of = self.purges.as_of();
        let has_all = announced <= furthest.unwrap_or_default().max(as_of);
        // Before its first cache hit, a node needs every record that gossip announces.
        let has_caught_up = self.purges.has_caught_up();
        let age_ms = by_control.filter(|_| has_caught_up || announced <= as_of);
        let by_peers = furthest.is_some() && (has_caught_up || has_all);
        let peers = view.peers_of(self.upstream.peers.me()).count();
        // After a partition, the view still lists the other side for a while, in a large cluster for long.
        let peers = peers.min(self.gossip.recent_edges.load(Ordering::Relaxed));
        let reached = 1 + furthest.map_or(0, |_| peers);
        let edges = self.purges.edges();
        let has_majority = has_all && edges > 0 && is_majority(reached, edges);
        (age_ms.is_some() || by_peers || has_majority).then_some(CheckResult {
            started_ms: age_ms.map_or(queried_ms, |_| started_ms),
            age_ms,
            has_majority,
        })
    }

    /// Pulls missing purges from the control planes. Once none is missing, returns the maximum age of the control
    /// plane's confirmation of that, in milliseconds.
    async fn pull_from_control(&self, reuse: Reuse, pace: PageTimeouts) -> Option<u64> {
        let planes = &self.upstream.control_planes;
        let mut pull = self.pull();
        self.is_unregistered.store(false, Ordering::Relaxed);
        for _ in 0..PAGES_MAX {
            let started_ms = self.purges.now_ms();
            let page = match planes.purges(pull.after(), reuse, pace).await {
                Ok(page) => page,
                Err(error) => {
                    debug!(%error, "cannot pull the purge log");
                    return None;
                }
            };
            if let Some(control_ms) = page.now_ms {
                self.purges.update_clock_offset(started_ms, control_ms);
            }
            if let Some(edges) = page.edges {
                self.purges.set_edges(edges);
            }
            let is_unregistered = page.counted == Some(false);
            self.is_unregistered
                .store(is_unregistered, Ordering::Relaxed);
            if page.log < pull.after().log {
                // This control plane has lost its log, and detects that from the positions that nodes request.
                debug!(log = page.log, "a control plane has an older purge log");
                return None;
            }
            if let Some(record) = page.lost.and_then(|end| self.purges.replacement_for(end)) {
                warn!(
                    "this node has missed purges that the store has lost; purging its whole cache"
                );
                self.purges.apply_pulled(vec![record], None).await.ok()?;
            }
            let age_ms = page.age_ms.unwrap_or(0);
            match self.apply_page(&mut pull, page).await {
                PullProgress::Complete => return Some(age_ms),
                PullProgress::Incomplete => return None,
                PullProgress::MorePages => {}
            }
        }
        None
    }

    /// Queries the peers that are furthest in the log. Returns the furthest log end that one reported, up to
    /// which its purges are in effect here.
    async fn query_peers(&self, reuse: Reuse, pace: PageTimeouts) -> Option<Position> {
        let peers = self.furthest_peers();
        let mut queries: FuturesUnordered<_> = peers
            .iter()
            .map(|peer| self.query_peer(peer, reuse, pace))
            .collect();
        let mut deadline = pace.by;
        let mut furthest = None;
        while let Ok(Some(reported)) = timeout_at(deadline, queries.next()).await {
            if reported.is_some() {
                furthest = furthest.max(reported);
                // Query the other peers too: they may have more records, or this one may lie.
                deadline = deadline.min(Instant::now() + pace.head / 2);
            }
        }
        // In a large cluster, other peers would need new connections.
        if furthest.is_none() || rand::random_ratio(1, self.view.borrow().slowdown().pow(2)) {
            *locked(&self.peer_order) = RandomState::new();
        }
        furthest
    }

    /// Requests the missing records from a peer. Returns the log end that it reports, or `None` if it does not have
    /// them all.
    async fn query_peer(
        &self,
        peer: &NodeInfo,
        reuse: Reuse,
        pace: PageTimeouts,
    ) -> Option<Position> {
        if self.upstream.control_planes.is_configured() {
            self.pull_unconfirmed(peer, reuse, pace).await
        } else {
            // Without control planes, peers are the only source.
            self.pull_from_peer(peer, reuse, pace).await
        }
    }

    /// Requests the missing records from a peer that may lie: its records only add to the purges in effect.
    async fn pull_unconfirmed(
        &self,
        peer: &NodeInfo,
        reuse: Reuse,
        pace: PageTimeouts,
    ) -> Option<Position> {
        let mut after = self.peer_position(&peer.id);
        for _ in 0..PEER_PAGES_MAX {
            let page = self.fetch_page(peer, after, reuse, pace).await?;
            let through = page.position(page.through);
            let end = page.position(page.head);
            if through > after {
                self.purges.apply_unconfirmed(page.records).await;
                self.set_peer_position(&peer.id, through);
            }
            if through.max(after) >= end {
                return Some(end);
            }
            if through <= after {
                return None;
            }
            after = through;
        }
        None
    }

    /// Pulls the missing records from a trusted peer.
    async fn pull_from_peer(
        &self,
        peer: &NodeInfo,
        reuse: Reuse,
        pace: PageTimeouts,
    ) -> Option<Position> {
        let mut pull = self.pull();
        for _ in 0..PAGES_MAX {
            let page = self.fetch_page(peer, pull.after(), reuse, pace).await?;
            let end = page.position(page.head);
            match self.apply_page(&mut pull, page).await {
                PullProgress::Complete => return Some(end),
                PullProgress::Incomplete => return None,
                PullProgress::MorePages => {}
            }
        }
        None
    }

    /// Fetches a page of a peer's records after this position.
    async fn fetch_page(
        &self,
        peer: &NodeInfo,
        after: Position,
        reuse: Reuse,
        pace: PageTimeouts,
    ) -> Option<PurgePage> {
        let page = match self.upstream.peers.purges(peer, after, reuse, pace).await {
            Ok(page) => page,
            Err(error) => {
                debug!(peer = %peer.id, %error, "cannot pull purges from peer");
                return None;
            }
        };
        let is_plausible = page.position(page.head).is_plausible(self.purges.now_ms());
        if !is_plausible {
            debug!(peer = %peer.id, log = page.log, "peer reports an impossible purge log position");
        }
        is_plausible.then_some(page)
    }

    /// Returns the position up to which a peer has already reported purges.
    fn peer_position(&self, peer: &NodeId) -> Position {
        let reported = locked(&self.peer_positions).get(peer).copied();
        reported.unwrap_or_default().max(self.purges.as_of())
    }

    /// Records that a peer has reported its purges up to this position. Other peers are still queried for them.
    fn set_peer_position(&self, peer: &NodeId, position: Position) {
        let mut reported = locked(&self.peer_positions);
        if reported.len() >= NODES_MAX {
            reported.clear();
        }
        reported.insert(peer.clone(), position);
    }

    /// Begins a pull of the missing records.
    fn pull(&self) -> Pull {
        Pull::begin(self.purges.as_of(), *locked(&self.unfinished_pull))
    }

    /// Applies the next page of a pull.
    async fn apply_page(&self, pull: &mut Pull, page: PurgePage) -> PullProgress {
        let before = pull.after();
        let count = page.records.len();
        let log = page.log;
        let through = page.through;
        let applied = match pull.advance(page) {
            Batch::Nothing => None,
            Batch::Whole(records, range) => {
                Some(self.purges.apply_pulled(records, Some(range)).await)
            }
            Batch::Part(records, range) => {
                let retained = self.purges.apply_pulled(records, None).await;
                Some(match (retained, range) {
                    (Ok(()), Some(_)) => self.purges.apply_pulled(Vec::new(), range).await,
                    (retained, _) => retained,
                })
            }
        };
        match applied {
            None => {}
            Some(Ok(())) => info!(count, log, through, "purges pulled"),
            Some(Err(error)) => {
                warn!(%error, "cannot store pulled purges");
                return PullProgress::Incomplete;
            }
        }
        if self.purges.as_of() >= pull.furthest() {
            return PullProgress::Complete;
        }
        let is_resumable = !pull.is_complete();
        let retained = is_resumable.then(|| pull.further(*locked(&self.unfinished_pull)));
        *locked(&self.unfinished_pull) = retained;
        if is_resumable && pull.after() > before {
            PullProgress::MorePages
        } else {
            PullProgress::Incomplete
        }
    }

    /// Returns the peers that are furthest in the log, with ties in random order.
    fn furthest_peers(&self) -> Vec<Arc<NodeInfo>> {
        let view = self.view.borrow().clone();
        let others = view.peers_of(self.upstream.peers.me());
        let order = locked(&self.peer_order).clone();
        let mut peers: Vec<_> = others
            .filter(|node| !node.peer.is_empty())
            .map(|node| (Reverse(node.purged), order.hash_one(&node.id), node.clone()))
            .collect();
        peers.sort_by_key(|(purged, random, _)| (*purged, *random));
        let peers = peers.into_iter().take(PEERS_QUERIED_MAX);
        peers.map(|(_, _, node)| node).collect()
    }
}
