//! Which nodes are trusted no more, which ones are control planes, and the cluster's new secret.

use serde::{Deserialize, Serialize};

use crate::{
    debug::debug_by_name,
    identity::PublicKey,
    node::{NodeId, NodeInfo},
};

/// Control plane: `GET {TRUST}` is answered by a [`Trust`] with a MAC. Peer listener: `GET {TRUST}?version=V` reports a new
/// version, which the node pulls at once; answered by 204.
pub const TRUST: &str = "/v1/trust";
/// Most bytes of a [`Trust`]: [`UNTRUSTED_MAX`] nodes.
pub const TRUST_BYTES_MAX: usize = 4 << 20;
/// Most nodes that are revoked, and most that are in quarantine.
pub const UNTRUSTED_MAX: usize = 1_000;
/// Most nodes that are remembered as readmitted. The earliest is forgotten first.
pub const READMITTED_MAX: usize = 100;
/// Most control planes that are listed. A cluster has a few, and each has another key after it has lost its data directory.
pub const LISTED_MAX: usize = 64;
/// Peer listener: `POST {SECRET}?body={hash}` with a [`NewSecret`], only over a link from a control plane; answered by 204
/// once the secret is in use and on disk.
pub const SECRET: &str = "/v1/secret";

/// The nodes that are trusted no more, and the control planes. Gossip carries its version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trust {
    /// Grows with every change; 0: there was none.
    pub version: u64,
    /// Nodes that an operator has shut out.
    pub revoked: Vec<Revoked>,
    /// Nodes that have sent what their origin did not.
    pub quarantined: Vec<Quarantined>,
    /// Nodes that were one of the two and are trusted again, the latest last.
    pub readmitted: Vec<Readmitted>,
    /// The control planes, the latest last.
    pub control_planes: Vec<ControlPlane>,
}

impl Trust {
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
        self.readmitted.push(Readmitted { node, untrusted_at });
        let surplus = self.readmitted.len().saturating_sub(READMITTED_MAX);
        self.readmitted.drain(..surplus);
        true
    }

    /// The nodes that are revoked or in quarantine.
    pub fn untrusted(&self) -> impl Iterator<Item = &NodeId> {
        let revoked = self.revoked.iter().map(|one| &one.node);
        revoked.chain(self.quarantined.iter().map(|one| &one.node))
    }

    /// Whether the node with this name and key is listed as a control plane.
    pub fn lists(&self, node: &NodeId, key: &PublicKey) -> bool {
        let mut listed = self.control_planes.iter();
        listed.any(|one| one.node == *node && one.key == *key)
    }

    /// Whether a node, as gossip describes it, is listed as a control plane.
    pub fn lists_node(&self, node: &NodeInfo) -> bool {
        let key = node.key.as_ref();
        key.is_some_and(|key| self.lists(&node.id, key))
    }
}

/// A control plane that has listed itself, which takes access to the store. In gossip, any member can call itself a control
/// plane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlPlane {
    /// Its name.
    pub node: NodeId,
    /// Its key.
    pub key: PublicKey,
}

/// A node that an operator has shut out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoked {
    /// Its name.
    pub node: NodeId,
    /// When, in Unix milliseconds.
    pub at: u64,
    /// Who has done it.
    pub by: String,
}

/// A node that has sent what its origin did not. It gets no requests, and nothing that it has fetched is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quarantined {
    /// Its name.
    pub node: NodeId,
    /// When, in Unix milliseconds.
    pub at: u64,
    /// What it has done, in a sentence.
    pub reason: String,
    /// The nodes that have seen it.
    pub by: Vec<NodeId>,
}

/// A node that is trusted again. What it has fetched before it lost the trust stays unused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readmitted {
    /// Its name.
    pub node: NodeId,
    /// When it lost the trust, in Unix milliseconds.
    pub untrusted_at: u64,
}

/// The lines of the cluster's secret file from now on, the one for sending first.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSecret {
    /// One or two secrets.
    pub lines: Vec<String>,
    /// Grows with each step of a change. A node that has taken a later one takes no earlier one: that was delayed.
    pub step: u64,
}

debug_by_name!(NewSecret);
