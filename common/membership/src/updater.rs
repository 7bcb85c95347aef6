//! Runs the gossip rounds, publishes this node's description through chitchat, and turns the live nodes into views.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    mem,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use chitchat::ChitchatId;
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval},
};
use tracing::{error, info, warn};

use super::{
    config::NODES_MAX,
    departed::DepartedNodes,
    duplicates::{DuplicateTracker, OBJECTION, Process},
    gossip::Gossip,
    members::{DIRECT_INTERVAL, Members, PACED, WATCHING, has_news},
    names::{Candidate, NameOwners},
    pace::{EXCHANGES_MAX, Pace, Schedule},
    socket::Outlet,
    stats::{GossipStats, LOGGED_MAX},
};
use crate::{
    node::{NodeId, NodeInfo, Role, VALUE_BYTES_MAX},
    view::{ClusterView, DuplicateId},
};

/// Interval at which the view is rebuilt even if nothing has changed.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// For how many rounds two live processes of a small cluster may share a node ID if neither reports a conflict: after a
/// restart, the old process is not declared dead immediately.
const DUPLICATE_ID_ROUNDS: u32 = 80;

/// The task that maintains the view. Runs until the [`Membership`](super::Membership) is dropped.
pub(super) struct Updater {
    pub(super) id: ChitchatId,
    pub(super) gossip: Gossip,
    pub(super) outlet: Arc<Outlet>,
    /// The time between rounds, and the margin for timeouts.
    pub(super) interval: Duration,
    pub(super) margin: Duration,
    pub(super) pace: Pace,
    pub(super) schedule: Schedule,
    pub(super) members: Members,
    pub(super) me: watch::Receiver<NodeInfo>,
    pub(super) published: BTreeMap<&'static str, String>,
    pub(super) view: watch::Sender<Arc<ClusterView>>,
    pub(super) rebuilt_at: Instant,
    pub(super) departed: DepartedNodes,
    /// Nodes that are left out of the view.
    pub(super) excluded: watch::Receiver<BTreeSet<NodeId>>,
    pub(super) stats: Arc<GossipStats>,
    /// The public keys seen for each node name, which decide which process owns the name.
    pub(super) names: NameOwners,
    /// IDs that several processes share.
    pub(super) duplicates: DuplicateTracker,
    /// Whether this process reports in gossip that a younger process uses its node ID.
    pub(super) objects: bool,
    /// Whether this process requests direct heartbeats.
    pub(super) watches: bool,
    /// Whether the cluster exceeds the size that gossip supports, which has then been logged.
    pub(super) oversized: bool,
    /// Unreadable nodes and reasons that were logged.
    pub(super) logged: HashSet<(String, String)>,
}

impl Updater {
    pub(super) async fn run(mut self) {
        let [mut rounds, mut heartbeats] = [self.interval, DIRECT_INTERVAL].map(|period| {
            let mut ticks = interval(period);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            ticks
        });
        loop {
            let stated = (self.objects, self.watches);
            tokio::select! {
                due = rounds.tick(), if !self.outlet.is_closed() => self.round(due).await,
                _ = heartbeats.tick() => self.send_heartbeats().await,
                changed = self.me.changed() => match changed {
                    Ok(()) => self.publish().await,
                    Err(_) => return,
                },
                // If the sender is dropped, the excluded nodes no longer change.
                Ok(()) = self.excluded.changed() => self.members.has_lost = true,
            }
            self.update_view();
            if (self.objects, self.watches) != stated {
                self.publish().await;
            }
        }
    }

    /// Reads the results of the last round, and starts the exchanges of the next one.
    async fn round(&mut self, due: Instant) {
        let chitchat = self.gossip.0.chitchat();
        let now = Instant::now();
        let members = &mut self.members;
        members.update(chitchat.lock().await.node_states(), &self.id, now);
        self.pace = Pace::of(members.iter().len() + 1, self.interval);
        // A name server must drop a dead edge within seconds, however slowly the cluster gossips.
        self.watches = !self.pace.delay.is_zero() && self.me.borrow().steering.is_name_server();
        for id in self.outlet.take_heartbeats() {
            members.record_direct(&id);
        }
        if !self.watches {
            members.forget_direct();
        }
        members.judge(&self.pace, self.margin, self.interval, now - due);
        let has_news = mem::take(&mut members.has_news);
        // Earlier versions declare a node dead unless its heartbeats come at the full rate.
        let count = if members.iter().any(|(_, one)| one.is_alive && one.is_older) {
            EXCHANGES_MAX
        } else {
            self.schedule.next_round(&self.pace, has_news, now - due)
        };
        for address in members.targets(count, &self.pace, now, &mut rand::rng()) {
            self.gossip.contact(address);
        }
        self.count_recent_edges(now);
        self.record_unseen(now);
    }

    async fn send_heartbeats(&self) {
        if self.me.borrow().role != Role::Edge {
            return;
        }
        for address in Vec::from_iter(self.members.watchers()) {
            self.outlet.send_heartbeat(&self.id, address).await;
        }
    }

    fn count_recent_edges(&self, now: Instant) {
        let recent = self.members.iter().filter(|(_, one)| {
            one.is_edge && (one.heard_at).is_some_and(|at| now - at <= self.pace.timeout / 3)
        });
        self.stats
            .recent_edges
            .store(recent.count(), Ordering::Relaxed);
    }

    /// Passes changes of this node's description to chitchat.
    async fn publish(&mut self) {
        let mut keys: BTreeMap<_, _> = self.me.borrow_and_update().to_keys().into_iter().collect();
        keys.retain(|key, value| {
            let fits = value.len() <= VALUE_BYTES_MAX;
            if !fits {
                warn!(
                    key,
                    bytes = value.len(),
                    "value too long for gossip; not publishing it"
                );
            }
            fits
        });
        if self.objects {
            keys.insert(OBJECTION, "1".to_owned());
        }
        keys.insert(PACED, if self.watches { WATCHING } else { "1" }.to_owned());
        let chitchat = self.gossip.0.chitchat();
        let mut chitchat = chitchat.lock().await;
        let state = chitchat.self_node_state();
        let version = state.max_version();
        for (key, value) in &keys {
            if self.published.get(key) != Some(value) {
                state.set(key, value);
            }
        }
        for key in self.published.keys().filter(|key| !keys.contains_key(*key)) {
            state.delete(key);
        }
        self.published = keys;
        self.members.has_changed = true;
        self.members.has_news |= has_news(state, version, self.members.iter().len() + 1);
    }

    /// Marks a node as recently departed if other nodes know it but this node has never heard from it. It may have been
    /// cut off since before this node started.
    fn record_unseen(&self, now: Instant) {
        // A new node takes a few rounds to count as alive.
        let is_overdue = |listed_at| now - listed_at > self.pace.timeout / 2;
        let unseen = self
            .members
            .iter()
            .filter(|(_, one)| !one.is_alive && is_overdue(one.listed_at));
        let mut has_changed = false;
        // In reverse, so that a node's newest process comes first and wins.
        for (_, member) in unseen.rev() {
            if let Some(Ok(node)) = &member.node
                && self.view.borrow().node(&node.id).is_none()
            {
                has_changed |= self.departed.add(node);
            }
        }
        if has_changed {
            self.view.send_modify(|_| ());
        }
    }

    /// Rebuilds the view if that is due. In a large cluster, only a lost node is published immediately, because each view
    /// takes work for all nodes.
    fn update_view(&mut self) {
        let slowdown = self.view.borrow().slowdown();
        let pause = match (self.members.has_lost, self.members.has_changed) {
            (true, _) => Duration::ZERO,
            (_, true) => self.interval * (slowdown - 1),
            _ => REVIEW_INTERVAL * slowdown,
        };
        if self.rebuilt_at.elapsed() >= pause {
            self.rebuilt_at = Instant::now();
            self.members.has_lost = false;
            self.members.has_changed = false;
            self.rebuild_view();
        }
    }

    /// Publishes a new view if a node has changed, appeared or stopped responding.
    fn rebuild_view(&mut self) {
        let me = self.me.borrow().clone();
        let found = live_nodes(&self.members, &me.id);
        self.stats
            .unreadable_nodes
            .store(found.unreadable.len() as u64, Ordering::Relaxed);
        for (node, reason) in found.unreadable {
            if self.logged.len() < LOGGED_MAX && self.logged.insert((node.clone(), reason.clone()))
            {
                warn!(node, reason, "node left out of the view");
            }
        }
        let mut members = BTreeMap::new();
        let mut claims = Vec::new();
        let now = Instant::now();
        for (id, candidates) in found.others {
            if let Some((node, others)) = self.names.owner(candidates, now) {
                members.insert(id, node);
                claims.extend(others);
            }
        }
        self.names.forget(now);
        let duplicates = self.duplicate_ids(&me, found.processes, &members);
        {
            let excluded = self.excluded.borrow();
            members.retain(|id, _| !excluded.contains(id));
        }
        members.insert(me.id.clone(), Arc::new(me));
        let before = Arc::clone(&self.view.borrow());
        let same = before.len() == members.len()
            && before.duplicate_ids() == duplicates
            && before.claims() == claims
            && (before.nodes().zip(members.values()))
                .all(|(old, new)| Arc::ptr_eq(old, new) || old == new);
        if same {
            return;
        }
        for node in members
            .values()
            .filter(|node| before.node(&node.id).is_none())
        {
            info!(node = %node.id, gossip = %node.gossip, "node is alive");
        }
        for node in before
            .nodes()
            .filter(|node| !members.contains_key(&node.id))
        {
            info!(node = %node.id, gossip = %node.gossip, phase = ?node.phase, "node stopped responding");
        }
        self.log_size(members.len());
        self.departed.note(&before, &members);
        let view = ClusterView::of(members);
        let view = view.with_duplicate_ids(duplicates).with_claims(claims);
        self.view.send_replace(Arc::new(view));
    }

    /// Logs a warning each time the cluster grows beyond the size that gossip supports.
    fn log_size(&mut self, nodes: usize) {
        let (oversized, should_log) = is_oversized(nodes, self.oversized);
        if should_log {
            warn!(
                nodes,
                most = NODES_MAX,
                "too many nodes for gossip: it will slow down and eventually fail"
            );
        }
        self.oversized = oversized;
    }

    /// Returns the IDs that several nodes share, and logs each once. `processes` excludes this process; `members` are
    /// the nodes in the view.
    fn duplicate_ids(
        &mut self,
        me: &NodeInfo,
        mut processes: BTreeMap<NodeId, Vec<Process>>,
        members: &BTreeMap<NodeId, Arc<NodeInfo>>,
    ) -> Vec<DuplicateId> {
        let mut mine = process_of(&self.id, me);
        let is_leaving = me.is_leaving();
        let others = processes.get(&me.id).map_or(&[][..], Vec::as_slice);
        self.objects = !is_leaving && mine.must_object(others);
        mine.objects = self.objects;
        if !is_leaving {
            processes.entry(me.id.clone()).or_default().push(mine);
        }
        self.duplicates.restart_time = self.interval * DUPLICATE_ID_ROUNDS + self.pace.delay;
        let mut found = self.duplicates.review(processes, Instant::now());
        for same in &mut found {
            let seen = members.get(&same.id).map_or(me, Arc::as_ref);
            same.addresses
                .sort_by_key(|address| *address != seen.gossip);
        }
        for DuplicateId { id, addresses, .. } in self.duplicates.unlogged(&found) {
            error!(
                node = %id,
                ?addresses,
                "two live nodes have the same id, and this node sees only the first: give each its own node.id"
            );
        }
        found
    }
}

/// Returns whether `nodes` exceeds what gossip supports, and whether to log that. `before` is the previous result. The
/// warning is repeated only after the count has fallen to nine tenths of [`NODES_MAX`].
pub(super) fn is_oversized(nodes: usize, before: bool) -> (bool, bool) {
    let oversized = nodes > NODES_MAX || before && nodes > NODES_MAX / 10 * 9;
    (oversized, oversized && !before)
}

/// The live nodes other than this one.
struct LiveNodes {
    /// Each node's processes with a readable description, oldest first.
    others: BTreeMap<NodeId, Vec<Candidate>>,
    /// Nodes with an unreadable description, and the reason.
    unreadable: Vec<(String, String)>,
    /// Each node's processes that are not shutting down.
    processes: BTreeMap<NodeId, Vec<Process>>,
}

fn live_nodes(members: &Members, me: &NodeId) -> LiveNodes {
    let mut found = LiveNodes {
        others: BTreeMap::new(),
        unreadable: Vec::new(),
        processes: BTreeMap::new(),
    };
    // In order of name and generation, so the newest process of a node comes last.
    for (id, member) in members.iter().filter(|(_, member)| member.is_alive) {
        let node = match &member.node {
            None => continue,
            Some(Ok(node)) => node,
            Some(Err(reason)) => {
                found
                    .unreadable
                    .push((id.node_id.to_string(), reason.clone()));
                continue;
            }
        };
        let objects = member.objects;
        if !node.is_leaving() {
            let process = Process {
                objects,
                ..process_of(id, node)
            };
            let all = found.processes.entry(node.id.clone()).or_default();
            all.push(process);
        }
        if node.id != *me {
            let candidates = found.others.entry(node.id.clone()).or_default();
            candidates.push(Candidate {
                node: Arc::clone(node),
                objects,
            });
        }
    }
    found
}

fn process_of(id: &ChitchatId, node: &NodeInfo) -> Process {
    Process {
        generation: id.generation_id,
        address: id.gossip_advertise_addr,
        is_edge: node.role == Role::Edge,
        objects: false,
    }
}
