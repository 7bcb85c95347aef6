//! Identifies the node at the other end of a link, and decides whether to trust it.

use std::{collections::BTreeSet, io, sync::Arc};

use arc_swap::ArcSwap;
use crypto::{identity::PublicKey, secret::ClusterSecret};
use membership::{node::NodeId, view::ClusterView};
use tls::link::PeerCertificate;
use tokio::sync::watch;

use crate::auth;

/// The node at the other end of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkPeer {
    /// The node's ID.
    pub id: NodeId,
    /// The node's public key.
    pub key: PublicKey,
}

/// The reason why a node is not trusted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// The node does not know the cluster secret.
    #[error(
        "it does not know the cluster secret: an intercepting proxy, a node of another cluster, or one of the two \
         nodes has lost the secret or missed its rotation (for an edge, fix that with `edge-node join TOKEN`, using a \
         token from `control-plane nodes invite`; for a control plane, with `control-plane secret import FILE`)"
    )]
    OtherSecret,
    /// Gossip has a different key for the node.
    #[error(
        "{0} has a different key in gossip: another node uses its name, or it has just lost its data directory"
    )]
    OtherKey(NodeId),
    /// A different node responds at the address.
    #[error("{found} responds at this address, but gossip lists {expected}")]
    OtherNode {
        /// The node expected from gossip.
        expected: NodeId,
        /// The node that responded.
        found: NodeId,
    },
    /// An operator has revoked the node.
    #[error("{0} was revoked")]
    Revoked(NodeId),
    /// The node uses plaintext where that is not allowed.
    #[error(
        "it uses plaintext: an intercepting proxy, a node that must be upgraded, or a proxy that does not pass TLS \
         through (if the proxy is in front of a control plane, requests still go through it, encrypted, unless \
         cluster.plain_links is \"never\")"
    )]
    Plain,
    /// The handshake was altered, or replayed from another connection.
    #[error(
        "it altered or replayed the handshake of another node: an intercepting proxy, or a replay attack"
    )]
    Forged,
    /// Data on the link was altered in transit.
    #[error(
        "its data was altered in transit and was discarded: an intercepting proxy, or a machine with faulty memory"
    )]
    Tampered,
}

impl From<TrustError> for io::Error {
    fn from(untrusted: TrustError) -> Self {
        Self::new(io::ErrorKind::PermissionDenied, untrusted)
    }
}

/// The inputs to trust decisions: the cluster secret, gossip and the set of revoked nodes.
pub(super) struct Trust {
    me: NodeId,
    secret: ClusterSecret,
    view: watch::Receiver<Arc<ClusterView>>,
    revoked: ArcSwap<BTreeSet<NodeId>>,
}

impl Trust {
    pub(super) fn new(
        me: NodeId,
        secret: ClusterSecret,
        view: watch::Receiver<Arc<ClusterView>>,
    ) -> Self {
        Self {
            me,
            secret,
            view,
            revoked: ArcSwap::default(),
        }
    }

    /// Replaces the set of revoked nodes, and returns the previous set.
    pub(super) fn revoke(&self, revoked: BTreeSet<NodeId>) -> Arc<BTreeSet<NodeId>> {
        self.revoked.swap(Arc::new(revoked))
    }

    /// Checks whether an operator has revoked the node `id`.
    pub(super) fn is_revoked(&self, id: &NodeId) -> bool {
        self.revoked.load().contains(id)
    }

    /// Checks whether a request really comes from `id`; see [`Links::verify_sender`](super::Links::verify_sender).
    pub(super) fn verify_sender(
        &self,
        id: &NodeId,
        has_signed: impl Fn(&PublicKey) -> bool,
    ) -> bool {
        let view = self.view.borrow().clone();
        let Some(known) = view.node(id).and_then(|node| node.key) else {
            return true;
        };
        let mut claims = view.claims().iter();
        has_signed(&known)
            || claims.any(|claim| claim.node == *id && claim.may_succeed && has_signed(&claim.key))
    }

    /// Returns the node that presented `certificate`, if it is trusted and in `expected`. An empty list allows any
    /// member.
    pub(super) fn verify_peer(
        &self,
        certificate: &PeerCertificate,
        expected: &[NodeId],
    ) -> Result<LinkPeer, TrustError> {
        let PeerCertificate {
            name, proof, key, ..
        } = certificate;
        let id = name.parse::<NodeId>().ok();
        // Check this first: a revoked node does not get the new secret, and would look like one from another cluster.
        if let Some(id) = id.as_ref().filter(|id| self.is_revoked(id)) {
            return Err(TrustError::Revoked(id.clone()));
        }
        let is_member = auth::proves_membership(&self.secret, name, key, proof);
        let id = id.filter(|_| is_member).ok_or(TrustError::OtherSecret)?;
        match expected.first() {
            Some(first) if !expected.contains(&id) => {
                return Err(TrustError::OtherNode {
                    expected: first.clone(),
                    found: id,
                });
            }
            _ => {}
        }
        let view = self.view.borrow();
        let known = view.node(&id).and_then(|node| node.key);
        // If several nodes share an ID, the view contains only one. All of them report the conflict, and the others
        // keep serving: they may send requests, like a node unknown to gossip. But at the address of the node in the
        // view, only that node or its successor process is accepted.
        let mut claims = view.claims().iter();
        let is_claimed = claims.any(|claim| {
            let is_possible = expected.is_empty() || claim.may_succeed;
            claim.node == id && claim.key == *key && is_possible
        });
        if id == self.me || is_claimed || known.is_none_or(|known| known == *key) {
            Ok(LinkPeer { id, key: *key })
        } else {
            Err(TrustError::OtherKey(id))
        }
    }
}

#[cfg(test)]
mod tests;
