//! Delivers one step of a secret [rotation](super::change) to all nodes, with retries, and reports which nodes did not
//! apply it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use crypto::secret::{ClusterSecret, NewSecret};
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Limited};
use hyper::StatusCode;
use link::LinkPeer;
use membership::node::NodeId;
use runtime::{sync::locked, task::spawn_blocking, timer::TimeLimit};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    TrustStore,
    change::{SecretRotation, StepFailure},
    is_revoked,
};
use crate::{
    nodes::{edge_client::EdgeClient, topology::Topology},
    store::{data_dir::DataDir, json},
};

/// Timeout for a node to apply a step.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// A node that has been dead or unreachable for this long is left behind. A node that merely restarts is back sooner.
const GONE_AFTER: Duration = Duration::from_secs(30);
/// Initial and maximum delay before retrying a node. The delay doubles, because an edge logs every rejection.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// Maximum number of edges contacted concurrently.
pub(super) const CONCURRENCY_MAX: usize = 64;
/// Timeouts for connecting to an edge and for its response, which includes a disk write.
const CONNECT_TIMEOUT: TimeLimit = TimeLimit::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of an edge's response, which holds its reason for rejecting the secret.
const RESPONSE_BYTES_MAX: usize = 1024;

/// The sender of rotation steps. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub trust_store: TrustStore,
    pub me: NodeId,
    pub secret: ClusterSecret,
    pub data_dir: Arc<DataDir>,
    pub edges: EdgeClient,
    pub topology: watch::Receiver<Arc<Topology>>,
    /// The nodes that have not applied the current step, with the reason.
    pub waits_for: Arc<Mutex<BTreeMap<NodeId, String>>>,
}

/// A node that must apply a step.
enum Recipient {
    /// This control plane.
    Me(NodeId),
    /// Another control plane, which reads the step from the store.
    Control(NodeId),
    Edge(LinkPeer),
}

impl Recipient {
    fn id(&self) -> &NodeId {
        match self {
            Self::Me(id) | Self::Control(id) => id,
            Self::Edge(peer) => &peer.id,
        }
    }
}

impl Delivery {
    /// Delivers a step to all nodes. Returns those that did not apply it.
    pub(super) async fn deliver(
        &self,
        change: &SecretRotation,
        new: NewSecret,
    ) -> BTreeMap<NodeId, StepFailure> {
        let trust = self.trust_store.snapshot();
        let is_in = |id: &NodeId| !change.left_behind.contains_key(id) && !is_revoked(&trust, id);
        let controls = change.controls.iter().filter(|id| is_in(id));
        let controls = controls.map(|id| {
            if *id == self.me {
                Recipient::Me(id.clone())
            } else {
                Recipient::Control(id.clone())
            }
        });
        let edges = change.edges.iter().filter(|(id, _)| is_in(id));
        let edges = edges.map(|(id, key)| {
            Recipient::Edge(LinkPeer {
                id: id.clone(),
                key: *key,
            })
        });
        let all: Vec<_> = controls.chain(edges).collect();
        let waits = |one: &Recipient| (one.id().clone(), "it has not responded yet".to_owned());
        *locked(&self.waits_for) = all.iter().map(waits).collect();
        let message = json(&new);
        let new = &new;
        let message = &message;
        let mut deliveries = Vec::new();
        for one in all {
            deliveries.push(async move {
                let missing = Box::pin(self.deliver_to(&one, new, message)).await?;
                Some((one.id().clone(), missing))
            });
        }
        let missing = stream::iter(deliveries).buffer_unordered(CONCURRENCY_MAX);
        let missing: Vec<_> = missing.collect().await;
        missing.into_iter().flatten().collect()
    }

    /// Delivers a step to one node, with retries. Returns `None` if the node applied it or has been revoked.
    async fn deliver_to(
        &self,
        one: &Recipient,
        new: &NewSecret,
        message: &Bytes,
    ) -> Option<StepFailure> {
        let begun = Instant::now();
        let mut alive_at = begun;
        let mut delay = RETRY_MIN;
        loop {
            let tried = match one {
                Recipient::Me(_) => self.apply_step(new).await,
                Recipient::Control(id) => self.check_applied(id, new.step),
                Recipient::Edge(peer) => self.send(peer, message).await,
            };
            let Err(reason) = tried else {
                locked(&self.waits_for).remove(one.id());
                return None;
            };
            if is_revoked(&self.trust_store.snapshot(), one.id()) {
                return None;
            }
            let is_alive = self.topology.borrow().live_node(one.id()).is_some();
            if is_alive && !self.is_unreachable(one).await {
                alive_at = Instant::now();
            }
            if alive_at.elapsed() >= GONE_AFTER {
                return Some(StepFailure::Gone(reason));
            }
            if begun.elapsed() >= STEP_TIMEOUT {
                return Some(StepFailure::Unresponsive(reason));
            }
            locked(&self.waits_for).insert(one.id().clone(), reason);
            sleep(delay).await;
            delay = (delay * 2).min(RETRY_MAX);
        }
    }

    /// Checks whether a live edge accepts no connections, as behind NAT. If most edges lack the step, this control
    /// plane's own network is more likely at fault.
    async fn is_unreachable(&self, one: &Recipient) -> bool {
        let topology = self.topology.borrow().clone();
        let is_exception = 2 * locked(&self.waits_for).len() <= topology.live_edges().count();
        let edge = topology.live_edges().find(|edge| edge.id == *one.id());
        let Some(edge) = edge.filter(|_| is_exception) else {
            return false;
        };
        let connecting = self.edges.connect(&edge.peer, CONNECT_TIMEOUT.get());
        connecting.await.is_err()
    }

    /// Applies a step on this control plane, and records that in the store for the others.
    pub(super) async fn apply_step(&self, new: &NewSecret) -> Result<(), String> {
        if self.secret.step() != new.step {
            let secret = self.secret.clone();
            let new = new.clone();
            let dir = self.data_dir.clone();
            let applying = move || {
                dir.check().map_err(|error| error.to_string())?;
                secret
                    .apply_delivered(&new)
                    .map_err(|error| error.to_string())
            };
            let applied = spawn_blocking(applying).await;
            applied.map_err(|error| error.to_string())??;
        }
        let noted = self.trust_store.record_applied(&self.me, new.step).await;
        noted.map_err(|error| error.to_string())
    }

    /// Checks whether another control plane has applied a step.
    fn check_applied(&self, id: &NodeId, step: u64) -> Result<(), String> {
        let state = self.trust_store.rotation_state();
        match state.applied_steps.get(id) {
            Some(applied) if *applied >= step => Ok(()),
            _ => Err("it has not read the secret from the store".to_owned()),
        }
    }

    /// Sends a step to an edge, and checks that the edge applied it.
    async fn send(&self, peer: &LinkPeer, message: &Bytes) -> Result<(), String> {
        let (at, status, reason) = self.post_secret(peer, message).await?;
        match status {
            StatusCode::NO_CONTENT => Ok(()),
            _ if reason.is_empty() => Err(format!("{at} responded with {status}")),
            _ => Err(reason),
        }
    }

    /// Sends a [`NewSecret`] to an edge. Returns the edge's address, and the status and body of its response.
    pub(super) async fn post_secret(
        &self,
        peer: &LinkPeer,
        message: &Bytes,
    ) -> Result<(String, StatusCode, String), String> {
        let at = self
            .topology
            .borrow()
            .node(&peer.id)
            .map(|node| node.peer.clone());
        let at = at.ok_or("it is no longer in gossip")?;
        let mut connection = self
            .edges
            .connect_to(&at, Some(peer), CONNECT_TIMEOUT.get())
            .await?;
        let exchange = async {
            let request =
                self.edges
                    .post_raw(&mut connection, &peer.id, wire::SECRET, message.clone());
            let response = request.await?;
            let status = response.status();
            let reason = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect();
            let reason = reason.await.map(|reason| reason.to_bytes());
            let reason = reason.unwrap_or_default();
            Ok::<_, String>((status, String::from_utf8_lossy(&reason).into_owned()))
        };
        let silent = |_| Err(format!("{at} did not respond within {RESPONSE_TIMEOUT:?}"));
        let result = timeout(RESPONSE_TIMEOUT, exchange).await;
        let (status, reason) = result.unwrap_or_else(silent)?;
        Ok((at, status, reason))
    }
}
