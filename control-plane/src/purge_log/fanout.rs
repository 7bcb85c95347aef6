//! Purge fan-out: pushes missing purge log records to all live edges in parallel.
//!
//! Each edge has one worker, started when the edge joins. The worker keeps a connection open, sends all missing records
//! in log order, and retries until the edge has them or has left gossip; the purge request need not wait for that. If
//! gossip shows that an edge is behind, its worker sends again. Duplicates are harmless, and every control plane pushes
//! to every edge.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use membership::node::{NodeId, Role};
use purge::Position;
use runtime::{sync::publish, timer::TimeLimit};
use tokio::{
    sync::{mpsc, watch},
    task::{AbortHandle, JoinSet},
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};
use tracing::{debug, info};
use wire::{ClockSkew, PURGE_PAGE_MAX, PURGES, PurgeApplied, PurgePage, PurgePush};

use super::{
    LogUpdate, PurgeLog,
    receipts::{CompletedPurge, Gossip, GossipEdge, Receipts},
};
use crate::{
    metrics::Metrics,
    nodes::{
        edge_client::{EdgeClient, EdgeConnection},
        topology::Topology,
    },
    sites::snapshot::Snapshot,
    store::json,
};

/// Initial retry delay after a failed push; doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Delay before reopening an idle connection that was closed.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// How long after an edge's response gossip may still show an older position for that edge.
const GOSSIP_LAG: Duration = Duration::from_secs(5);
/// Timeout for connecting to an edge.
const CONNECT_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);
/// Timeout for an edge to apply a batch, write it to disk and respond.
const RESPONSE_TIMEOUT: TimeLimit = TimeLimit::from_secs(5);
/// Maximum response size. A response holds one log position.
const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// The state shared by all workers that push purges to edges.
#[derive(Clone)]
pub(crate) struct Fanout {
    pub log: PurgeLog,
    pub receipts: Arc<Receipts>,
    pub metrics: Arc<Metrics>,
    pub edges: EdgeClient,
    pub sites: watch::Receiver<Arc<Snapshot>>,
    pub known: super::known_edges::KnownEdges,
}

/// An edge's state, from gossip or from its join request.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Target {
    /// Address of the edge's peer listener.
    address: String,
    /// The position up to which the edge has applied the log.
    purged: Position,
    /// The edge's clock offset.
    clock_ahead_s: i64,
}

/// The worker of each edge: a channel for gossip updates, and a handle to stop it.
type Workers = BTreeMap<NodeId, (watch::Sender<Target>, AbortHandle)>;

impl Fanout {
    /// Runs a worker for every live or newly joined edge, until the future is dropped.
    pub(crate) async fn run(
        self,
        mut topology: watch::Receiver<Arc<Topology>>,
        mut updates: mpsc::Receiver<LogUpdate>,
    ) {
        let mut tasks = JoinSet::new();
        let mut workers = Workers::new();
        let mut heartbeats = interval(self.receipts.heartbeat_interval());
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut known = self.known.subscribe();
        topology.mark_changed();
        loop {
            tokio::select! {
                Some(update) = updates.recv() => match update {
                    LogUpdate::Record { record, superseded } => {
                        let limit = self.purge_limit(&record.purge.site);
                        self.complete(self.receipts.track(*record, &superseded, limit));
                    }
                    LogUpdate::Log(log) => self.receipts.set_log(log),
                },
                changed = topology.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let now = topology.borrow_and_update().clone();
                    self.update_edges(&now, &mut workers, &mut tasks);
                }
                () = self.receipts.joined() => {
                    let now = topology.borrow().clone();
                    self.update_edges(&now, &mut workers, &mut tasks);
                }
                Ok(()) = known.changed() => topology.mark_changed(),
                _ = heartbeats.tick() => self.complete(self.receipts.heartbeat()),
            }
            while tasks.try_join_next().is_some() {}
        }
    }

    /// Returns the `purge_limit` of `site`, if it sets one.
    fn purge_limit(&self, site: &str) -> Option<Duration> {
        let sites = self.sites.borrow();
        let limit = sites.site(site).and_then(|site| site.purge_limit);
        limit.map(|limit| limit.0)
    }

    /// Starts a worker for every new edge that is live or has joined, and stops the workers of edges that are gone.
    fn update_edges(&self, topology: &Topology, workers: &mut Workers, tasks: &mut JoinSet<()>) {
        let duplicates = topology.duplicate_ids().iter().filter(|one| one.has_edge);
        let duplicates = duplicates.map(|one| (one.id.clone(), one.clone()));
        let is_dismissed =
            |id: &&NodeId| self.known.is_forgotten(id) || self.edges.links.is_revoked(id);
        let mut gossip = Gossip {
            silent: topology.silent_edges().cloned().collect(),
            known: self.known.current(topology).into_keys().collect(),
            dismissed: topology
                .silent_edges()
                .filter(is_dismissed)
                .cloned()
                .collect(),
            duplicate_ids: duplicates.collect(),
            ..Gossip::default()
        };
        let mut targets = BTreeMap::new();
        for node in topology.live_nodes() {
            // Any member can forge gossip, so use the gossiped purge log position only for nodes without their own key.
            // The others report their position when they fetch the log.
            if node.key.is_none() {
                self.log.report_position(&node.id, node.purged);
            }
            if node.role != Role::Edge || node.peer.is_empty() {
                continue;
            }
            let shown = GossipEdge {
                generation: node.generation,
                phase: node.phase,
                peer: node.peer.clone(),
            };
            gossip.live.insert(node.id.clone(), shown);
            let target = Target {
                address: node.peer.clone(),
                purged: node.purged,
                clock_ahead_s: node.clock_ahead_s,
            };
            targets.insert(node.id.clone(), (node.generation, target));
        }
        for (id, join) in self.receipts.update_from_gossip(gossip) {
            let shown = targets.get(&id).map(|(generation, _)| *generation);
            if shown != Some(join.generation) {
                let target = Target {
                    address: join.peer,
                    purged: join.applied,
                    clock_ahead_s: 0,
                };
                targets.insert(id, (join.generation, target));
            }
        }
        self.sync_workers(targets, workers, tasks);
    }

    /// Starts, updates and stops workers so that each target has exactly one. `targets` includes edge generations.
    fn sync_workers(
        &self,
        targets: BTreeMap<NodeId, (u64, Target)>,
        workers: &mut Workers,
        tasks: &mut JoinSet<()>,
    ) {
        workers.retain(|id, (_, worker)| {
            let stays = targets.contains_key(id);
            if !stays {
                worker.abort();
            }
            stays
        });
        for (id, (_, target)) in targets {
            match workers.get(&id) {
                Some((known, _)) => publish(known, target),
                None => {
                    let (targets, target) = watch::channel(target);
                    let worker = Worker {
                        fanout: self.clone(),
                        node: id.clone(),
                        target,
                        connection: None,
                        applied: Position::default(),
                        last_response: None,
                    };
                    workers.insert(id, (targets, tasks.spawn(worker.run())));
                }
            }
        }
    }

    fn complete(&self, purges: impl IntoIterator<Item = CompletedPurge>) {
        for complete in purges {
            self.metrics.purge_complete(complete.elapsed_ms);
            info!(
                seq = complete.seq,
                ms = complete.elapsed_ms,
                "purge acknowledged everywhere"
            );
        }
    }
}

/// The task that sends one edge its missing records.
struct Worker {
    fanout: Fanout,
    node: NodeId,
    target: watch::Receiver<Target>,
    connection: Option<EdgeConnection>,
    /// The last known position of the edge in the log.
    applied: Position,
    /// Time of the edge's last response.
    last_response: Option<Instant>,
}

impl Worker {
    async fn run(mut self) {
        let mut head = self.fanout.log.head();
        let mut delay = RETRY_MIN;
        let mut end = Position::default();
        loop {
            let target = self.target.borrow_and_update().clone();
            let before = std::mem::replace(&mut end, *head.borrow_and_update());
            // Always send a newly appended purge, even if gossip claims that the edge has applied it.
            let known = if before.log == 0 { end } else { before };
            self.apply_gossip(&target, known);
            if end.seq == 0 || self.applied >= end {
                self.idle(&target.address, &mut head).await;
                continue;
            }
            let log = self.applied.log;
            let after = self.applied.seq;
            let page = self.fanout.log.page(Some(log), after, PURGE_PAGE_MAX);
            if page.records.is_empty() {
                // The edge is ahead of this log. Have the log check whether the store was rolled back.
                self.fanout.log.report_position(&self.node, self.applied);
                sleep(RETRY_MAX).await;
                continue;
            }
            match self.send(page, &target).await {
                Ok(()) => delay = RETRY_MIN,
                Err(trouble) => {
                    debug!(node = %self.node, %trouble, "purge push failed; will retry");
                    sleep(delay).await;
                    delay = (delay * 2).min(RETRY_MAX);
                }
            }
        }
    }

    /// Updates the edge's address and position from gossip, unless its last response is newer. Any member can forge
    /// gossip about an edge, so the gossiped position is capped at `known`, and it never advances the position of an
    /// edge that responds directly.
    fn apply_gossip(&mut self, target: &Target, known: Position) {
        let purged = target.purged.min(known);
        let gossip_is_new = (self.last_response).is_none_or(|at| at.elapsed() > GOSSIP_LAG);
        let is_open = (self.connection.as_ref()).is_some_and(EdgeConnection::is_open);
        let is_responding = is_open && self.last_response.is_some();
        let is_news =
            (purged > self.applied && !is_responding) || (purged < self.applied && gossip_is_new);
        // A position in a later log says nothing about this one.
        if is_news && target.purged.log <= known.log {
            self.applied = purged;
            self.update_receipts(&[]);
        }
        let edges = &self.fanout.edges;
        self.connection
            .take_if(|connection| !edges.is_current(connection, &target.address));
    }

    /// Keeps a connection ready for the next purge, until there may be something to send.
    async fn idle(&mut self, address: &str, head: &mut watch::Receiver<Position>) {
        let is_open = (self.connection.as_ref()).is_some_and(EdgeConnection::is_open);
        if !is_open {
            let opened = self
                .fanout
                .edges
                .connect(address, CONNECT_TIMEOUT.get())
                .await;
            self.connection = opened.ok();
        }
        if self.connection.is_some() {
            self.fanout.receipts.record_contact(&self.node);
        }
        let connection = &mut self.connection;
        let ended = async {
            if let Some(connection) = connection {
                connection.ended().await;
            }
            sleep(RECONNECT_DELAY).await;
        };
        tokio::select! {
            Ok(()) = head.changed() => {}
            Ok(()) = self.target.changed() => {}
            () = ended => {}
            // Wake up once gossip has had time to catch up with the edge's last response, to recheck the edge's
            // position.
            () = sleep(GOSSIP_LAG) => {}
        }
    }

    /// Sends a page of records. Returns an error with the reason if the edge's position did not advance.
    async fn send(&mut self, mut page: PurgePage, target: &Target) -> Result<(), String> {
        if page.through < page.head {
            page.unlink();
        }
        let pushed: Vec<_> = page.records.iter().map(|record| record.at.seq).collect();
        let batch = PurgePush {
            records: page.records,
        };
        let applied = match Box::pin(self.push(&target.address, json(&batch))).await {
            Ok(applied) => applied,
            Err(mut trouble) => {
                self.connection = None;
                if target.clock_ahead_s != 0 {
                    let clock = ClockSkew {
                        node: self.node.clone(),
                        ahead_s: target.clock_ahead_s,
                    };
                    trouble = format!("{clock}: {trouble}");
                }
                self.fanout.receipts.failed(&self.node, trouble.clone());
                return Err(trouble);
            }
        };
        self.last_response = Some(Instant::now());
        self.fanout.log.report_position(&self.node, applied);
        let has_advanced = applied > self.applied;
        self.applied = applied;
        self.update_receipts(&pushed);
        debug!(node = %self.node, records = pushed.len(), ?applied, "purges applied");
        if has_advanced {
            Ok(())
        } else {
            Err("applied none of the purges that it was sent".to_owned())
        }
    }

    /// Sends one batch over the open connection or a new one. Returns the edge's new position in the log.
    async fn push(&mut self, address: &str, batch: Bytes) -> Result<Position, String> {
        let edges = &self.fanout.edges;
        if let Some(connection) = self
            .connection
            .as_mut()
            .filter(|connection| connection.is_open())
        {
            match push_over(edges, connection, &self.node, batch.clone()).await {
                // The connection may just have closed. Sending the batch twice does no harm.
                Err(_) if !connection.is_open() => {}
                result => return result,
            }
        }
        let opened = edges.connect(address, CONNECT_TIMEOUT.get()).await?;
        push_over(edges, self.connection.insert(opened), &self.node, batch).await
    }

    /// Updates the receipts with the edge's position. `pushed` are the records that it has just acknowledged.
    fn update_receipts(&self, pushed: &[u64]) {
        let receipts = &self.fanout.receipts;
        let complete = receipts.acknowledged(&self.node, pushed, self.applied);
        self.fanout.complete(complete);
    }
}

async fn push_over(
    edges: &EdgeClient,
    connection: &mut EdgeConnection,
    node: &NodeId,
    batch: Bytes,
) -> Result<Position, String> {
    let exchange =
        edges.post_json::<PurgeApplied>(connection, node, PURGES, batch, RESPONSE_BYTES_MAX);
    let response = timeout(RESPONSE_TIMEOUT.get(), exchange).await;
    let at = &connection.address;
    let response =
        response.map_err(|_| format!("{at} did not respond within {RESPONSE_TIMEOUT:?}"))?;
    Ok(response?.applied)
}
