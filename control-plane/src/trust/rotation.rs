//! Rotates the cluster secret on running nodes.
//!
//! Every control plane works on the current step of the [rotation](super::change) in the store: it applies the step
//! itself, delivers it to all edges, and then stores the next step. The first to finish wins. A rotation therefore
//! survives the loss of a control plane without any failover. An edge that has already applied a step responds
//! immediately.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crypto::{
    sealed,
    secret::{self, ClusterSecret, NewSecret},
};
use membership::node::{NodeId, Role};
use runtime::{clock::Clock, sync::locked, timer::TimeLimit};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tracing::{error, info, warn};
use wire::Trust;

use super::{
    APPLIED_PREFIX, EXPOSED_KEY, RETRY_DELAY, ROTATION_KEY, RotationState, TrustStore, busy,
    change::{Recipients, RotationStatus, SecretRotation, Step, StepFailure},
    delivery::Delivery,
    is_revoked,
    proxied::EnvelopeSenders,
    read,
};
use crate::{
    certificates::{Certificates, CertificatesError},
    journal::{Entry, add_to_commit},
    nodes::topology::Topology,
    purge_log::{known_edges::KnownEdges, receipts::Receipts},
    sites::Sites,
    store::{Change, CommitOutcome, Condition, StoreError, json, mirror::wait_until, update},
};

/// Time allowed for in-flight messages that use the old secret to arrive.
const IN_FLIGHT_GRACE: Duration = Duration::from_secs(3);
/// Maximum wait for all edges to receive the sites with re-encrypted secrets.
const SITES_TIMEOUT: Duration = Duration::from_secs(30);
/// How long join and invitation requests wait for a rotation to end. The CLI's request timeout is slightly longer.
const FINISH_TIMEOUT: TimeLimit = TimeLimit::from_secs(8);
/// Maximum wait for an edge that has just joined to appear in gossip.
const GOSSIP_TIMEOUT: TimeLimit = TimeLimit::from_secs(3);
/// Initial and maximum delay before a rotation is retried because a revoked node knows the secret. The delay doubles,
/// because no edge can join during a rotation.
const RETRY_MIN: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_secs(600);
/// The subject of journal entries about a rotation.
const SUBJECT: &str = "the cluster's secret";

/// The task that rotates the secret. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Rotation {
    pub trust_store: TrustStore,
    pub me: NodeId,
    pub secret: ClusterSecret,
    pub delivery: Delivery,
    pub topology: watch::Receiver<Arc<Topology>>,
    pub certificates: Certificates,
    pub sites: Sites,
    /// The purge receipts, used to wait until all live edges are known.
    pub receipts: Arc<Receipts>,
    pub known: KnownEdges,
    pub clock: Clock,
    /// The edges whose requests arrive in envelopes, because they are behind a proxy.
    pub envelope_senders: EnvelopeSenders,
}

/// The secrets that a revoked node knows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Exposure {
    pub node: NodeId,
    /// When the node was revoked, in Unix milliseconds.
    pub at: u64,
    by: String,
    /// The public identifiers of the secrets.
    secrets: Vec<[u8; 8]>,
}

/// The reason a rotation cannot start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RotationError {
    #[error(
        "the secret is already being rotated; `control-plane secret status` shows the progress"
    )]
    Running,
    #[error(
        "these nodes run an older version and cannot receive a new secret: {0}; upgrade them first"
    )]
    OlderNodes(String),
    #[error(
        "these edges reach the control plane through a proxy that terminates TLS, so they reject a new secret: {0}; \
         first configure TCP passthrough on the proxy, or set cluster.plain_links = \"any\" on them"
    )]
    Proxied(String),
    #[error(
        "these edges are missing from gossip, so a new secret would lock them out: {0}; first open their gossip port \
         (UDP), or revoke them"
    )]
    WithoutGossip(String),
    #[error(
        "this control plane's secret file has two secrets: finish that rotation first, and leave only the current \
         secret in each node's file"
    )]
    TwoSecrets,
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Rotation {
    /// Returns the status of the latest rotation.
    pub(crate) fn status(&self) -> RotationStatus {
        let state = self.trust_store.rotation_state();
        let last = state.last.as_ref().map(|(change, _)| change);
        let mut status = RotationStatus::new(last, locked(&self.delivery.waits_for).clone());
        // A control plane that was left behind may have returned and read the secret from the store.
        let began_at = status.began_at.unwrap_or_default();
        let applied = |node: &NodeId| state.applied_steps.get(node).copied().unwrap_or_default();
        status
            .left_behind
            .retain(|node, _| applied(node) < began_at);
        let topology = self.topology.borrow().clone();
        status.remove_rejoined(self.clock.unix_ms(), |node| {
            topology.live_node(node).is_some()
        });
        status.known_to_revoked = self.exposure().map(|exposure| exposure.node);
        status
    }

    /// Records that `node`, which has just been revoked, knows the current secret.
    pub(crate) async fn expose(&self, node: &NodeId, by: &str) -> Result<(), StoreError> {
        let exposure = Exposure {
            node: node.clone(),
            at: self.clock.unix_ms(),
            by: by.to_owned(),
            secrets: self.secret.key_ids(),
        };
        self.trust_store
            .store
            .put(EXPOSED_KEY, json(&exposure))
            .await
    }

    /// Returns the last revocation, if its node knows a secret that is still accepted.
    pub(crate) fn exposure(&self) -> Option<Exposure> {
        let state = self.trust_store.rotation_state();
        let accepted = self.secret.key_ids();
        let exposure = state.exposure.clone();
        exposure.filter(|one| one.secrets.iter().any(|id| accepted.contains(id)))
    }

    /// Retries the rotation for as long as a revoked node knows the secret, until the future is dropped.
    pub(crate) async fn retry_while_exposed(self) {
        let mut delay = RETRY_MIN;
        loop {
            let before = self.trust_store.rotation_state();
            sleep(delay).await;
            let Some(exposure) = self.exposure() else {
                delay = RETRY_MIN;
                continue;
            };
            let is_running = before
                .last
                .as_ref()
                .is_some_and(|(last, _)| last.is_running());
            let trust = self.trust_store.snapshot();
            if is_running
                || before != self.trust_store.rotation_state()
                || is_revoked(&trust, &self.me)
            {
                continue;
            }
            // No operator is watching, so lock no edge out: this control plane may be the one that is cut off.
            let absent = self.absent_edges();
            let outcome = match absent.first() {
                Some(edge) => format!("waiting until {edge} is back or forgotten"),
                None => match self.start(&exposure.by).await {
                    Ok(()) => "rotating it again".to_owned(),
                    Err(error) => error.to_string(),
                },
            };
            warn!(node = %exposure.node, outcome, "a revoked node still knows the cluster secret");
            if absent.is_empty() {
                delay = (delay * 2).min(RETRY_MAX);
            }
        }
    }

    /// Returns the trusted edges that send requests to this control plane, but are missing from gossip, with their
    /// start times.
    pub(crate) fn edges_without_gossip(&self) -> BTreeMap<NodeId, u64> {
        let joined = self.receipts.joined_edges().into_iter();
        let absent = joined.filter(|(id, _)| self.is_absent(id));
        absent.map(|(id, join)| (id, join.generation)).collect()
    }

    /// Returns the known edges that are absent.
    fn absent_edges(&self) -> Vec<NodeId> {
        let known = self.known.current(&self.topology.borrow()).into_keys();
        known.filter(|id| self.is_absent(id)).collect()
    }

    /// Checks whether a node is trusted, but not alive in gossip.
    fn is_absent(&self, id: &NodeId) -> bool {
        let trust = self.trust_store.snapshot();
        self.topology.borrow().live_node(id).is_none() && trust.untrusted().all(|one| one != id)
    }

    /// Returns the nodes that receive a new secret, and those that it leaves behind.
    async fn recipients(&self) -> Result<Recipients, RotationError> {
        if let Some(at) = self.receipts.settles_at() {
            sleep_until(at).await;
        }
        let mut topology = self.topology.clone();
        let until = Instant::now() + GOSSIP_TIMEOUT.get();
        loop {
            let missing = self.edges_without_gossip();
            if missing.is_empty() {
                break;
            }
            if !matches!(timeout_at(until, topology.changed()).await, Ok(Ok(()))) {
                let names: Vec<_> = missing.keys().map(NodeId::as_str).collect();
                return Err(RotationError::WithoutGossip(names.join(", ")));
            }
        }
        let mut recipients = recipients(&self.topology.borrow(), &self.trust_store.snapshot())?;
        recipients.controls.insert(self.me.clone());
        recipients.offline.extend(self.absent_edges());
        recipients.offline.retain(|id| !self.known.is_forgotten(id));
        Ok(recipients)
    }

    /// Waits until no rotation is in progress. Returns false if that takes longer than [`FINISH_TIMEOUT`].
    pub(crate) async fn wait_until_finished(&self) -> bool {
        let mut changes = self.trust_store.subscribe_rotation();
        let is_over = |now: &Arc<RotationState>| {
            let last = now.last.as_ref();
            last.is_none_or(|(last, _)| !last.is_running() && last.again.is_none())
        };
        let seen = timeout(FINISH_TIMEOUT.get(), changes.wait_for(is_over)).await;
        matches!(seen, Ok(Ok(_)))
    }

    /// Starts a rotation.
    pub(crate) async fn start(&self, by: &str) -> Result<(), RotationError> {
        update(busy().into(), || async {
            let (last, revision) = self.trust_store.load_rotation().await?;
            if last.as_ref().is_some_and(SecretRotation::is_running) {
                return Err(RotationError::Running);
            }
            let recipients = self.recipients().await?;
            let probing = self
                .envelope_senders
                .rejecting_edges(&self.delivery, &recipients);
            let refusing = Box::pin(probing).await;
            if !refusing.is_empty() {
                return Err(RotationError::Proxied(refusing.join(", ")));
            }
            let lines = self.secret.lines();
            let [old] = &lines[..] else {
                return Err(RotationError::TwoSecrets);
            };
            let secrets = json(&[old.clone(), secret::generate()]);
            let secrets = sealed::seal(&self.secret, ROTATION_KEY, &secrets);
            let old = public_name(&self.secret);
            let now_ms = self.clock.unix_ms();
            let change = SecretRotation::new(last.as_ref(), now_ms, by, recipients, old, secrets);
            let entry = Entry::new(now_ms, by, "secret", "began to change", SUBJECT);
            if self
                .trust_store
                .store_rotation(&change, revision, &[entry])
                .await?
            {
                info!(by, "cluster secret rotation started");
                return Ok(Some(()));
            }
            Ok(None)
        })
        .await
    }

    /// Starts a rotation. If one is already running, schedules another after it that excludes the nodes revoked since.
    pub(crate) async fn start_or_queue(&self, by: &str) -> Result<(), RotationError> {
        update(busy().into(), || async {
            match self.start(by).await {
                Err(RotationError::Running) => {}
                other => return other.map(Some),
            }
            let (last, revision) = self.trust_store.load_rotation().await?;
            let Some(mut running) = last.filter(SecretRotation::is_running) else {
                return Ok(None);
            };
            running.again = Some(by.to_owned());
            let is_committed = self
                .trust_store
                .store_rotation(&running, revision, &[])
                .await?;
            Ok(is_committed.then_some(()))
        })
        .await
    }

    /// Drives rotations until the future is dropped.
    pub(crate) async fn run(self) {
        let mut changes = self.trust_store.subscribe_rotation();
        loop {
            let last = changes.borrow_and_update().last.clone();
            let Some((change, revision)) = last else {
                if changes.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let working = async {
                if is_revoked(&self.trust_store.snapshot(), &self.me) {
                    std::future::pending::<()>().await;
                } else if change.is_running() {
                    self.run_step(&change, revision).await;
                } else if let Some(by) = &change.again {
                    self.follow_up(&change, revision, by).await;
                } else {
                    self.catch_up(&change).await;
                    std::future::pending::<()>().await;
                }
                // If the next rotation step was stored, the store watch interrupts this sleep. Otherwise, retry after
                // the delay.
                sleep(RETRY_DELAY).await;
            };
            tokio::select! {
                () = Box::pin(working) => {}
                () = wait_for_new_revision(changes.clone(), revision) => {}
            }
        }
    }

    /// Delivers the current step to all nodes, then stores the next step.
    async fn run_step(&self, change: &SecretRotation, revision: u64) {
        let lines = match self.lines(change) {
            Ok(lines) => lines,
            Err(reason) => {
                return error!(reason, "cannot decrypt the new cluster secret");
            }
        };
        let new = NewSecret {
            lines,
            step: change.number(),
        };
        let is_awaited =
            change.controls.contains(&self.me) && !change.left_behind.contains_key(&self.me);
        // This control plane was offline when the rotation started, so it is not a recipient and nobody waits for it.
        if !is_awaited && let Err(reason) = self.delivery.apply_step(&new).await {
            warn!(
                reason,
                "cannot apply the new secret on this control plane yet"
            );
        }
        let mut missing = self.delivery.deliver(change, new).await;
        if change.step == Step::Send {
            let joined: Vec<_> = self.edges_without_gossip().into_keys().collect();
            missing.extend(newcomers(&self.topology.borrow(), &joined, change));
            sleep(IN_FLIGHT_GRACE).await;
            self.reseal().await;
        }
        let now_ms = self.clock.unix_ms();
        let next = change.next(missing, now_ms);
        let entries: Vec<_> = journal_entry(&next).into_iter().collect();
        match self
            .trust_store
            .store_rotation(&next, revision, &entries)
            .await
        {
            // Another control plane stored the next step first.
            Ok(false) => {}
            Ok(true) => {
                for (node, reason) in &next.left_behind {
                    if !change.left_behind.contains_key(node) {
                        warn!(%node, reason, "node did not receive the new cluster secret; `edge-node join TOKEN` \
                            brings it back");
                    }
                }
                if let Some(entry) = entries.first() {
                    info!(
                        by = entry.by,
                        note = entry.note,
                        "cluster secret rotation finished"
                    );
                }
            }
            Err(error) => warn!(%error, "cannot store the next secret rotation step; will retry"),
        }
    }

    /// Returns the lines of the secret file for the current step.
    fn lines(&self, change: &SecretRotation) -> Result<Vec<String>, String> {
        if self.secret.step() == change.number() {
            return Ok(self.secret.lines());
        }
        let sealed = change.secrets.as_deref().unwrap_or_default();
        let opened = sealed::open(&self.secret, ROTATION_KEY, sealed).map_err(|e| e.to_string())?;
        let secrets = serde_json::from_slice(&opened).map_err(|e| e.to_string())?;
        Ok(change.lines(secrets))
    }

    /// Re-encrypts stored keys and site secrets with the new secret, before the old one is discarded. Then waits until
    /// the edges have the updated sites.
    async fn reseal(&self) {
        self.trust_store.reseal_tunnels(&self.secret).await;
        loop {
            match self.certificates.reseal(None).await {
                Ok(()) => break,
                Err(error @ CertificatesError::Damaged { .. }) => {
                    warn!(%error, "cannot decrypt a stored key with either the old or the new secret");
                    break;
                }
                Err(error) => {
                    warn!(%error, "cannot re-encrypt stored keys with the new secret; will retry")
                }
            }
            sleep(RETRY_DELAY).await;
        }
        let version = loop {
            match self.sites.reseal().await {
                Ok(version) => break version,
                Err(error) => {
                    warn!(%error, "cannot re-encrypt site secrets with the new secret; will retry");
                }
            }
            sleep(RETRY_DELAY).await;
        };
        let mut topology = self.topology.clone();
        let have = |topology: &Arc<Topology>| {
            let mut edges = topology.live_nodes().filter(|node| node.is_serving_edge());
            edges.all(|edge| edge.sites_version >= version)
        };
        if timeout(SITES_TIMEOUT, topology.wait_for(have))
            .await
            .is_err()
        {
            warn!(
                version,
                "some edges lack the latest sites; `control-plane nodes` shows them"
            );
        }
    }

    /// Starts another rotation, because a node was revoked during the last one.
    async fn follow_up(&self, last: &SecretRotation, revision: u64, by: &str) {
        let error = match self.start(by).await {
            // `Running` means that another control plane started it first.
            Ok(()) | Err(RotationError::Running) => return,
            Err(error) => error,
        };
        warn!(%error, "cannot start the follow-up secret rotation");
        if matches!(error, RotationError::Store(_)) {
            return;
        }
        let mut last = last.clone();
        last.again = None;
        last.failed = Some(error.to_string());
        if let Err(error) = self.trust_store.store_rotation(&last, revision, &[]).await {
            warn!(%error, "cannot store the end of the secret rotation; will retry");
        }
    }

    /// Completes a rotation on this control plane if it was offline when the others completed it.
    async fn catch_up(&self, last: &SecretRotation) {
        let lines = self.secret.lines();
        let step = self.secret.step();
        if !last.continues(step) {
            return;
        }
        // The new secret is the second line of the secret file until it is used for sending.
        let sends_new = step == last.began_at + Step::Send as u64;
        let kept = if sends_new || last.step == Step::Withdraw {
            lines.first()
        } else {
            lines.last()
        };
        let new = NewSecret {
            lines: kept.cloned().into_iter().collect(),
            step: last.number(),
        };
        if let Err(reason) = self.delivery.apply_step(&new).await {
            warn!(reason, "this control plane still accepts two secrets");
        }
    }
}

/// Waits until the stored rotation state has a revision other than `from`.
async fn wait_for_new_revision(mut changes: watch::Receiver<Arc<RotationState>>, from: u64) {
    let differs = |now: &Arc<RotationState>| {
        let last = now.last.as_ref();
        last.is_some_and(|(_, revision)| *revision != from)
    };
    if changes.wait_for(differs).await.is_err() {
        std::future::pending().await
    }
}

/// Returns the nodes that receive a new secret: those currently alive in gossip, with their keys, and those in
/// quarantine.
fn recipients(topology: &Topology, trust: &Trust) -> Result<Recipients, RotationError> {
    let is_quarantined = |id: &NodeId| trust.quarantined.iter().any(|one| one.node == *id);
    let mut recipients = Recipients::default();
    let mut older = Vec::new();
    for (node, is_alive) in topology.nodes() {
        let id = &node.id;
        if is_revoked(trust, id) {
            continue;
        }
        if !is_alive && !is_quarantined(id) {
            recipients.offline.insert(id.clone());
            continue;
        }
        match (node.role, node.key) {
            (_, None) => older.push(id.as_str()),
            (Role::Edge, Some(key)) => {
                recipients.edges.insert(id.clone(), key);
            }
            (Role::Control, Some(key)) if trust.lists(id, &key) => {
                recipients.controls.insert(id.clone());
            }
            // Skip an unlisted control plane, or the rotation could wait for a node that only claims to be one. A real
            // one that is not listed yet still reads the secret from the store.
            (Role::Control, Some(_)) => {}
        }
    }
    if older.is_empty() {
        Ok(recipients)
    } else {
        Err(RotationError::OlderNodes(older.join(", ")))
    }
}

/// Returns the edges that joined after the rotation started. They do not receive the new secret, because anyone with
/// the old one could have joined.
fn newcomers(
    topology: &Topology,
    joined: &[NodeId],
    change: &SecretRotation,
) -> BTreeMap<NodeId, StepFailure> {
    let edges = topology.live_edges().map(|edge| &edge.id).chain(joined);
    let new = edges.filter(|id| !change.edges.contains_key(*id));
    let why = || StepFailure::Gone("it joined while the secret was being rotated".to_owned());
    new.map(|id| (id.clone(), why())).collect()
}

/// Returns the journal entry for a rotation, if it has ended.
fn journal_entry(change: &SecretRotation) -> Option<Entry> {
    let at = change.ended_at?;
    let nodes = change.edges.keys().chain(&change.controls);
    let nodes = nodes.filter(|id| !change.left_behind.contains_key(*id));
    let nodes = nodes.count();
    let named = |word: &str, nodes: &BTreeMap<NodeId, String>| {
        let names: Vec<_> = nodes.keys().map(NodeId::as_str).collect();
        (!names.is_empty()).then(|| format!("{word}: {}", names.join(", ")))
    };
    let (action, notes) = match &change.failed {
        Some(reason) => ("did not change", vec![Some(reason.clone())]),
        None => (
            "changed",
            vec![
                Some(format!("nodes: {nodes}")),
                named("left behind", &change.left_behind),
                named("still accepting the old one", &change.remembering),
            ],
        ),
    };
    let notes: Vec<_> = notes.into_iter().flatten().collect();
    Some(Entry {
        note: Some(notes.join("; ")),
        ..Entry::new(at, &change.by, "secret", action, SUBJECT)
    })
}

/// Returns a public identifier of the secret used for sending, which reveals nothing about the secret.
fn public_name(secret: &ClusterSecret) -> String {
    let names = secret.key_ids();
    let name = names.first().into_iter().flatten();
    name.map(|byte| format!("{byte:02x}")).collect()
}

impl TrustStore {
    /// Returns the last observed rotation state.
    pub(crate) fn rotation_state(&self) -> Arc<RotationState> {
        self.rotation.borrow().clone()
    }

    fn subscribe_rotation(&self) -> watch::Receiver<Arc<RotationState>> {
        self.rotation.subscribe()
    }

    /// Checks whether the cluster has replaced `secret` with one that this control plane does not have.
    pub(crate) fn has_replaced(&self, secret: &ClusterSecret) -> bool {
        let state = self.rotation_state();
        let last = state.last.as_ref();
        last.is_some_and(|(last, _)| {
            last.replaced.contains(&public_name(secret)) && !last.continues(secret.step())
        })
    }

    /// Checks whether the other nodes have switched from `secret` to another secret.
    pub(crate) fn has_moved_on(&self, secret: &ClusterSecret) -> bool {
        let state = self.rotation_state();
        let last = state.last.as_ref().map(|(last, _)| last);
        let is_replacing = |last: &SecretRotation| {
            let is_used = matches!(last.step, Step::Send | Step::Forget);
            last.is_running() && is_used && last.old == public_name(secret)
        };
        self.has_replaced(secret) || last.is_some_and(is_replacing)
    }

    /// Reads the latest rotation and its revision from the store.
    async fn load_rotation(&self) -> Result<(Option<SecretRotation>, u64), StoreError> {
        let item = self.store.get(ROTATION_KEY).await?;
        let change = item.as_ref().map(read).transpose()?;
        Ok((change, item.map_or(0, |item| item.revision)))
    }

    /// Stores the rotation state if its item is still at `revision`. Returns false on a conflict.
    async fn store_rotation(
        &self,
        change: &SecretRotation,
        revision: u64,
        entries: &[Entry],
    ) -> Result<bool, StoreError> {
        let mut changes = vec![Change::put(ROTATION_KEY, json(change))];
        add_to_commit(&mut changes, entries);
        let unchanged = vec![Condition::at(ROTATION_KEY, revision)];
        let CommitOutcome::At(revision) = self.store.commit(unchanged, changes).await? else {
            return Ok(false);
        };
        // Wait until the store watch delivers the new rotation state. It is committed even if the wait times out.
        let is_seen =
            |now: &RotationState| now.last.as_ref().is_some_and(|(_, at)| *at >= revision);
        wait_until(self.subscribe_rotation(), is_seen).await;
        Ok(true)
    }

    /// Records in the store which step this control plane has applied, for the other control planes.
    pub(super) async fn record_applied(&self, me: &NodeId, step: u64) -> Result<(), StoreError> {
        if self.rotation_state().applied_steps.get(me) == Some(&step) {
            return Ok(());
        }
        self.store
            .put(&format!("{APPLIED_PREFIX}{me}"), json(&step))
            .await
    }
}

#[cfg(test)]
mod tests {
    use crypto::identity::NodeKey;
    use membership::{node::NodeInfo, view::ClusterView};
    use wire::{ControlPlane, QuarantinedNode, RevokedNode};

    use super::*;
    use crate::{nodes::topology::geolocation::Geolocator, store::Store};

    fn node(id: &str, role: Role, has_key: bool) -> NodeInfo {
        let mut node = NodeInfo::new(id.parse().unwrap(), role);
        node.key = has_key.then(|| NodeKey::generate().public());
        node
    }

    fn topology(alive: Vec<NodeInfo>, departed: Vec<NodeInfo>) -> Topology {
        let places = Geolocator::new(vec![], None);
        Topology::new(&ClusterView::new(alive), departed, &places, |_| None)
    }

    #[test]
    fn a_new_secret_goes_to_all_nodes_except_revoked_and_dead_ones() {
        let alive = ["fra", "ams", "gone"].map(|id| node(id, Role::Edge, true));
        let controls = ["control", "poser"].map(|id| node(id, Role::Control, true));
        let listed = ControlPlane {
            node: controls[0].id.clone(),
            key: controls[0].key.unwrap(),
        };
        let alive = alive.into_iter().chain(controls);
        let departed = ["dead", "liar"].map(|id| node(id, Role::Edge, true));
        let alive = alive.collect::<Vec<_>>();
        let departed = Vec::from(departed);
        let trust = Trust {
            revoked: vec![RevokedNode {
                node: "gone".parse().unwrap(),
                at: 0,
                by: String::new(),
            }],
            quarantined: vec![QuarantinedNode {
                node: "liar".parse().unwrap(),
                at: 0,
                reason: String::new(),
                by: vec![],
            }],
            control_planes: vec![listed],
            ..Trust::default()
        };
        let found = recipients(&topology(alive.clone(), departed.clone()), &trust).unwrap();
        let edges: Vec<_> = found.edges.keys().map(NodeId::as_str).collect();
        assert_eq!(edges, ["ams", "fra", "liar"]);
        assert_eq!((found.controls.len(), found.offline.len()), (1, 1));

        let old = [
            node("old-1", Role::Edge, false),
            node("old-2", Role::Control, false),
        ];
        let alive = alive.into_iter().chain(old).collect();
        let refused = recipients(&topology(alive, departed), &trust).unwrap_err();
        assert!(refused.to_string().contains("old-1, old-2;"), "{refused}");
    }

    /// The control plane was offline while the others continued. It may start as long as it has the new secret.
    #[tokio::test]
    async fn a_control_plane_that_has_the_new_secret_may_start() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let trust_store = TrustStore::open(store, Clock::system()).await.unwrap();
        runtime::spawn(trust_store.clone().run());
        let secret = ClusterSecret::from_bytes(b"0123456789abcdef").unwrap();
        let old = public_name(&secret);
        let recipients = Recipients::default();
        let mut change = SecretRotation::new(None, 7, "ops", recipients, old, String::new());
        let first = NewSecret {
            lines: ["0123456789abcdef", "fedcba9876543210"]
                .map(str::to_owned)
                .into(),
            step: change.number(),
        };
        for _ in 0..3 {
            change = change.next(BTreeMap::new(), 9);
        }
        assert!(trust_store.store_rotation(&change, 0, &[]).await.unwrap());
        assert!(trust_store.has_replaced(&secret));
        secret.apply_delivered(&first).unwrap();
        assert!(!trust_store.has_replaced(&secret));
    }

    #[tokio::test]
    async fn a_secret_is_outdated_once_the_rotation_switches_to_the_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let trust_store = TrustStore::open(store, Clock::system()).await.unwrap();
        runtime::spawn(trust_store.clone().run());
        let secret = ClusterSecret::from_bytes(b"0123456789abcdef").unwrap();
        let old = public_name(&secret);
        let mut change =
            SecretRotation::new(None, 7, "ops", Recipients::default(), old, String::new());
        let mut revision = 0;
        for expected in [false, true, true, true] {
            assert!(
                trust_store
                    .store_rotation(&change, revision, &[])
                    .await
                    .unwrap()
            );
            assert_eq!(trust_store.has_moved_on(&secret), expected, "{change:?}");
            revision = trust_store.rotation_state().last.as_ref().unwrap().1;
            change = change.next(BTreeMap::new(), 9);
        }
    }

    #[test]
    fn the_journal_records_the_outcome_of_a_rotation() {
        let mut recipients = Recipients::default();
        for id in ["a", "b"] {
            let key = NodeKey::generate().public();
            recipients.edges.insert(id.parse().unwrap(), key);
        }
        let mut change =
            SecretRotation::new(None, 7, "ops", recipients, String::new(), String::new());
        assert_eq!(journal_entry(&change), None);
        let gone = StepFailure::Gone("dead".to_owned());
        change = change.next([("b".parse().unwrap(), gone)].into(), 8);
        for _ in 0..2 {
            change = change.next(BTreeMap::new(), 9);
        }
        let entry = journal_entry(&change).unwrap();
        assert_eq!((&*entry.by, &*entry.what, entry.at), ("ops", "changed", 9));
        let note = entry.note.unwrap();
        assert_eq!(note, "nodes: 1; left behind: b");
    }
}
