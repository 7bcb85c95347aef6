//! Messages that list untrusted nodes, control planes and tunnels, and that rotate the cluster secret.

pub(crate) mod store_id;

use crypto::{identity::PublicKey, secret::ClusterSecret, tunnel::TunnelSecret};
use membership::{
    node::{NodeId, NodeInfo},
    tunnels::TUNNELS_MAX,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{StoreId, usage::is_zero};

/// Control plane: `GET {TRUST}` returns a [`Trust`] with a MAC. Peer listener: `GET {TRUST}?version=V` announces a new
/// version, which the node pulls immediately; returns 204.
pub const TRUST: &str = "/v1/trust";
/// Maximum size of a [`Trust`]: enough for [`UNTRUSTED_MAX`] nodes.
pub const TRUST_BYTES_MAX: usize = 4 << 20;
/// Maximum number of revoked nodes, and separately of quarantined nodes.
pub const UNTRUSTED_MAX: usize = 1_000;
/// Maximum number of readmitted nodes remembered. The oldest is dropped first.
pub const READMITTED_MAX: usize = 100;
/// Maximum number of withdrawn credentials in the store. An edge keeps as many again that the store lacks.
pub const WITHDRAWN_MAX: usize = 100;
/// Maximum number of listed control planes. A cluster has few, but each gets a new key if it loses its data directory.
pub const LISTED_MAX: usize = 64;
/// Peer listener: `POST {SECRET}?body={hash}` with a `NewSecret`, accepted only over a link from a control plane.
/// Returns 204 once the secret is in use and on disk.
pub const SECRET: &str = "/v1/secret";

/// Peer listener: `GET {TUNNEL}/{name}` upgrades the connection to a session through the edge's connectors.
pub const TUNNEL: &str = "/v1/tunnel";

/// The lists of untrusted nodes, of control planes and of tunnels. Gossip carries the version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Trust {
    /// The version, which increases with every change; 0 if there has been none.
    pub version: u64,
    /// Nodes that an operator has revoked.
    pub revoked: Vec<RevokedNode>,
    /// Nodes that sent content that did not come from the origin.
    pub quarantined: Vec<QuarantinedNode>,
    /// Formerly revoked or quarantined nodes that are trusted again, oldest first.
    pub readmitted: Vec<ReadmittedNode>,
    /// The control planes, oldest first.
    pub control_planes: Vec<ControlPlane>,
    /// The tunnels, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tunnels: Vec<Tunnel>,
    /// The identity of the store. Absent if the store may remove anything from edges.
    #[serde(skip_serializing_if = "StoreId::is_none")]
    #[schemars(with = "u64")]
    pub store: StoreId,
    /// The API tokens, tunnel tokens and invitations that were ended, oldest first, each as a hash. Edges remember them,
    /// so that an older state of the store cannot make them valid again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub withdrawn: Vec<String>,
    /// When an operator last discarded the edges' copies, in Unix milliseconds; 0 for never. Edges drop older copies.
    #[serde(skip_serializing_if = "is_zero")]
    pub recovered_at: u64,
}

/// Returns the entry of [`Trust::withdrawn`] for the credential with these bytes. It reveals nothing about them.
pub fn withdrawal_id(credential: &[u8]) -> String {
    let hash = blake3::derive_key("cdn withdrawn credential", credential);
    blake3::Hash::from(hash).to_hex()[..16].to_owned()
}

impl Trust {
    /// Records that a credential has ended. Returns whether that is new.
    pub fn withdraw(&mut self, id: &str) -> bool {
        let is_new = !self.withdrawn.iter().any(|known| known == id);
        self.withdrawn.extend(is_new.then(|| id.to_owned()));
        let surplus = self.withdrawn.len().saturating_sub(WITHDRAWN_MAX);
        self.withdrawn.drain(..surplus);
        is_new
    }

    /// Adds the newest withdrawn credentials of `other` that this list lacks.
    pub fn keep_withdrawn(&mut self, other: &Self) {
        let newest_first = other.withdrawn.iter().rev();
        let missing = newest_first.filter(|id| !self.withdrawn.contains(id));
        let mut missing = Vec::from_iter(missing.take(WITHDRAWN_MAX).cloned());
        missing.reverse();
        self.withdrawn.splice(..0, missing);
    }

    /// Takes the revocations, quarantines, readmissions and tunnels of `other` that are newer than this list's. Returns
    /// whether anything changed.
    pub fn merge(&mut self, other: &Self, secret: &ClusterSecret) -> bool {
        let before = self.clone();
        for one in &other.readmitted {
            let is_known =
                |own: &ReadmittedNode| own.node == one.node && own.untrusted_at >= one.untrusted_at;
            if self.readmitted.iter().any(is_known) {
                continue;
            }
            self.revoked
                .retain(|own| own.node != one.node || own.at > one.untrusted_at);
            self.quarantined
                .retain(|own| own.node != one.node || own.at > one.untrusted_at);
            self.readmitted.retain(|own| own.node != one.node);
            if self.readmitted.len() < READMITTED_MAX {
                self.readmitted.push(one.clone());
            }
        }
        let own = self.clone();
        let is_lifted = |node: &NodeId, at: u64| {
            let mut readmitted = own.readmitted.iter();
            readmitted.any(|one| one.node == *node && one.untrusted_at >= at)
        };
        for one in &other.revoked {
            let is_known = own.revoked.iter().any(|own| own.node == one.node);
            if !is_known && !is_lifted(&one.node, one.at) && self.revoked.len() < UNTRUSTED_MAX {
                self.revoked.push(one.clone());
            }
        }
        for one in &other.quarantined {
            let is_known = own.quarantined.iter().any(|own| own.node == one.node);
            if !is_known && !is_lifted(&one.node, one.at) && self.quarantined.len() < UNTRUSTED_MAX
            {
                self.quarantined.push(one.clone());
            }
        }
        self.merge_tunnels(other, secret);
        *self != before
    }

    fn merge_tunnels(&mut self, other: &Self, secret: &ClusterSecret) {
        let is_valid = |tunnel: &Tunnel| {
            let id = tunnel.withdrawal_id();
            !self.withdrawn.contains(&id) && !other.withdrawn.contains(&id)
        };
        let rank = |one: &Tunnel| {
            (
                one.created_at,
                TunnelSecret::open(secret, &one.name, &one.sealed_secret).is_ok(),
            )
        };
        self.tunnels.retain(is_valid);
        for one in other.tunnels.iter().filter(|one| is_valid(one)) {
            self.tunnels
                .retain(|own| own.name != one.name || rank(own) >= rank(one));
            if self.tunnel(&one.name).is_none() && self.tunnels.len() < TUNNELS_MAX {
                self.tunnels.push(one.clone());
            }
        }
    }

    /// Encrypts the tunnels' secrets with the current cluster secret. Returns whether anything changed.
    pub fn reseal(&mut self, secret: &ClusterSecret) -> bool {
        let before = self.tunnels.clone();
        for one in &mut self.tunnels {
            if let Ok(opened) = TunnelSecret::open(secret, &one.name, &one.sealed_secret) {
                one.sealed_secret = opened.seal(secret, &one.name);
            }
        }
        self.tunnels != before
    }

    /// Lifts the revocation or the quarantine of a node. Returns whether there was one.
    pub fn readmit(&mut self, node: &NodeId) -> bool {
        let revoked = self.revoked.extract_if(.., |one| one.node == *node);
        let quarantined = self.quarantined.extract_if(.., |one| one.node == *node);
        let times = revoked
            .map(|one| one.at)
            .chain(quarantined.map(|one| one.at));
        let Some(untrusted_at) = times.max() else {
            return false;
        };
        self.readmitted.retain(|one| one.node != *node);
        let node = node.clone();
        self.readmitted.push(ReadmittedNode { node, untrusted_at });
        let surplus = self.readmitted.len().saturating_sub(READMITTED_MAX);
        self.readmitted.drain(..surplus);
        true
    }

    /// Returns the tunnel with this name.
    pub fn tunnel(&self, name: &str) -> Option<&Tunnel> {
        self.tunnels.iter().find(|one| one.name == name)
    }

    /// Returns the tunnels that are older than a revocation, each with the revoked node.
    pub fn exposed_tunnels(&self) -> Vec<(String, NodeId)> {
        let exposed = self.tunnels.iter().filter_map(|tunnel| {
            let revoked = self
                .revoked
                .iter()
                .find(|one| one.at >= tunnel.created_at)?;
            Some((tunnel.name.clone(), revoked.node.clone()))
        });
        exposed.collect()
    }

    /// Returns the revoked and quarantined nodes.
    pub fn untrusted(&self) -> impl Iterator<Item = &NodeId> {
        let revoked = self.revoked.iter().map(|one| &one.node);
        revoked.chain(self.quarantined.iter().map(|one| &one.node))
    }

    /// Checks whether the node with this name and key is listed as a control plane.
    pub fn lists(&self, node: &NodeId, key: &PublicKey) -> bool {
        let mut listed = self.control_planes.iter();
        listed.any(|one| one.node == *node && one.key == *key)
    }

    /// Checks whether a node from gossip is listed as a control plane.
    pub fn lists_node(&self, node: &NodeInfo) -> bool {
        let key = node.key.as_ref();
        key.is_some_and(|key| self.lists(&node.id, key))
    }
}

/// A control plane that has registered itself, which requires access to the store. In gossip, any member can claim to
/// be a control plane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ControlPlane {
    /// The control plane's name.
    pub node: NodeId,
    /// The control plane's public key.
    pub key: PublicKey,
}

/// A tunnel to origins without an open port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Tunnel {
    /// The tunnel's name.
    pub name: String,
    /// The secret in its token, encrypted with the cluster secret.
    pub sealed_secret: String,
    /// When the token was created, in Unix milliseconds.
    pub created_at: u64,
    /// The user or token that created it.
    pub created_by: String,
}

impl Tunnel {
    /// Returns the entry of [`Trust::withdrawn`] for this tunnel's token.
    pub fn withdrawal_id(&self) -> String {
        withdrawal_id(format!("tunnel {} {}", self.name, self.created_at).as_bytes())
    }
}

/// A node that an operator has revoked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Revoked")]
pub struct RevokedNode {
    /// The node's name.
    pub node: NodeId,
    /// When the node was revoked, in Unix milliseconds.
    pub at: u64,
    /// The user or token that revoked the node.
    pub by: String,
}

/// A node that sent content that did not come from the origin. It gets no requests, and nothing it fetched is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Quarantined")]
pub struct QuarantinedNode {
    /// The node's name.
    pub node: NodeId,
    /// When the node was quarantined, in Unix milliseconds.
    pub at: u64,
    /// A human-readable reason.
    pub reason: String,
    /// The nodes that reported it.
    pub by: Vec<NodeId>,
}

/// A node that is trusted again. Objects that it fetched before it lost trust remain unused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Readmitted")]
pub struct ReadmittedNode {
    /// The node's name.
    pub node: NodeId,
    /// When the node lost trust, in Unix milliseconds.
    pub untrusted_at: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revoked(nodes: &[(&str, u64)]) -> Trust {
        let revoked = nodes.iter().map(|(node, at)| RevokedNode {
            node: node.parse().unwrap(),
            at: *at,
            by: String::new(),
        });
        Trust {
            revoked: revoked.collect(),
            ..Trust::default()
        }
    }

    #[test]
    fn a_revocation_is_kept_unless_it_was_lifted_later() {
        let mut list = revoked(&[("both", 1), ("lifted", 5), ("again", 5)]);
        for node in ["lifted", "again"] {
            assert!(list.readmit(&node.parse().unwrap()));
        }
        let other = revoked(&[("both", 1), ("lifted", 5), ("again", 9), ("lost", 2)]);
        let secret = ClusterSecret::from_bytes(b"0123456789abcdef").unwrap();
        assert!(list.merge(&other, &secret));
        let nodes: Vec<_> = list.untrusted().map(NodeId::as_str).collect();
        assert_eq!(nodes, ["both", "again", "lost"]);
        assert!(!list.merge(&other, &secret));
        let mut later = list.clone();
        assert!(later.readmit(&list.revoked[0].node));
        assert!(list.merge(&later, &secret));
        assert_eq!(list.revoked, later.revoked);
    }
}
