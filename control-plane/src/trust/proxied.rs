//! Detects edges behind a proxy that does not pass TLS through. Their requests arrive in
//! [envelopes](link::envelope), but they cannot verify a control plane at their configured addresses, so they
//! reject a new secret from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use crypto::secret::NewSecret;
use futures_util::{StreamExt as _, stream};
use hyper::StatusCode;
use link::LinkPeer;
use membership::{NODES_MAX, node::NodeId};
use runtime::{sync::locked, timer::TimeLimit};
use tokio::time::{Instant, timeout};

use super::{
    change::Recipients,
    delivery::{CONCURRENCY_MAX, Delivery},
};
use crate::store::json;

/// How long an edge counts as proxied after its last envelope. Edges poll for purges every second.
const PROXIED_FOR: Duration = Duration::from_secs(30);
/// Timeout for a proxied edge's response. Longer than the edge spends looking for a control plane.
const RESPONSE_TIMEOUT: TimeLimit = TimeLimit::from_secs(4);

/// The time each edge last sent an envelope. Clones share the map.
#[derive(Clone, Debug, Default)]
pub(crate) struct EnvelopeSenders(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl EnvelopeSenders {
    /// Records that `edge` has just sent an envelope.
    pub(crate) fn record(&self, edge: NodeId) {
        let mut senders = locked(&self.0);
        if senders.len() >= NODES_MAX {
            senders.retain(|_, at| at.elapsed() < PROXIED_FOR);
        }
        if senders.len() < NODES_MAX || senders.contains_key(&edge) {
            senders.insert(edge, Instant::now());
        }
    }

    /// Returns the edges that have sent envelopes recently.
    fn senders(&self) -> BTreeSet<NodeId> {
        let senders = locked(&self.0);
        let recent = senders.iter().filter(|(_, at)| at.elapsed() < PROXIED_FOR);
        recent.map(|(edge, _)| edge.clone()).collect()
    }

    /// Returns the edges that would reject a secret from this control plane. Returns none if there are other control
    /// planes, since one of those may reach the edges.
    pub(super) async fn rejecting_edges(
        &self,
        delivery: &Delivery,
        recipients: &Recipients,
    ) -> Vec<String> {
        if recipients.controls.len() > 1 {
            return Vec::new();
        }
        let senders = self.senders();
        let mut probes = Vec::new();
        for (id, key) in &recipients.edges {
            if senders.contains(id) {
                let peer = LinkPeer {
                    id: id.clone(),
                    key: *key,
                };
                probes.push(async move {
                    let refuses = Box::pin(is_refused_by(delivery, &peer)).await;
                    refuses.then(|| peer.id.to_string())
                });
            }
        }
        let refusing: Vec<_> = stream::iter(probes)
            .buffered(CONCURRENCY_MAX)
            .collect()
            .await;
        refusing.into_iter().flatten().collect()
    }
}

/// Checks whether an edge rejects secrets from this control plane. The probe holds no secret and changes nothing.
async fn is_refused_by(delivery: &Delivery, peer: &LinkPeer) -> bool {
    let probe = NewSecret {
        lines: Vec::new(),
        step: 0,
    };
    let probe = json(&probe);
    let result = timeout(RESPONSE_TIMEOUT.get(), delivery.post_secret(peer, &probe)).await;
    // A 403 without a reason only means that the edge has not seen this control plane in gossip yet.
    matches!(result, Ok(Ok((_, StatusCode::FORBIDDEN, reason))) if !reason.is_empty())
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_edge_that_uses_tls_again_is_forgotten() {
        let envelopes = EnvelopeSenders::default();
        let [first, second] = ["fra", "ams"].map(|id| id.parse::<NodeId>().unwrap());
        envelopes.record(first);
        advance(PROXIED_FOR / 2).await;
        envelopes.record(second.clone());
        assert_eq!(envelopes.senders().len(), 2);
        advance(PROXIED_FOR / 2).await;
        assert_eq!(envelopes.senders(), BTreeSet::from([second]));
    }
}
