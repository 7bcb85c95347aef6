//! The copies that edges keep of a store's content, and their move to a restored control plane.

use std::collections::BTreeSet;

use crypto::identity::{PublicKey, Signature};
use serde::{Deserialize, Serialize};
use site::Site;

use super::{LastChanges, SealedCertificate, StoreId, Trust, Zone};

/// Peer listener: `GET {COPIES}` returns the edge's [`Copies`]. Earlier versions return 404.
pub const COPIES: &str = "/v1/copies";
/// Maximum size of [`Copies`]: all sites, and ten thousand certificates.
pub const COPIES_BYTES_MAX: usize = 256 << 20;

/// The response to `GET /v1/sites?identity=true&since=HASH`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct StoredSiteSet {
    /// The store that the sites come from.
    #[serde(default)]
    pub store: StoreId,
    /// The version of the set.
    pub version: u64,
    /// The sites, sorted by name.
    pub sites: Vec<Site>,
    /// The hash of the set, for the next request; empty from earlier versions.
    #[serde(default)]
    pub hash: String,
    /// The names of the sites that differ from the set `HASH`, if `sites` lacks all others.
    #[serde(default)]
    pub changed: Option<BTreeSet<String>>,
    /// From a store that was rolled back: the names of the sites that are newer than the edge's copy.
    #[serde(default)]
    pub newer: Option<BTreeSet<String>>,
    /// The last changes of the sites in the response, and the deletions. Release 0.3.0 sends none.
    #[serde(default)]
    pub changes: Option<LastChanges>,
}

impl StoredSiteSet {
    /// Adds the unchanged sites from the set `before`, if the response left them out.
    #[must_use]
    pub fn completed(mut self, before: &Self) -> Self {
        if let Some(changed) = self.changed.take() {
            if let Some(changes) = &mut self.changes {
                let mut known = before.changes.clone().unwrap_or_default();
                known.retain(|name, change| {
                    !change.is_deletion && !changed.contains(name) && !changes.contains_key(name)
                });
                changes.extend(known);
            }
            let unchanged = before
                .sites
                .iter()
                .filter(|site| !changed.contains(&site.name));
            self.sites.extend(unchanged.cloned());
            self.sites.sort_by(|a, b| a.name.cmp(&b.name));
        }
        self
    }
}

/// Everything that an edge has received from control planes, except purges.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Copies {
    /// The sources of the copies that are not empty.
    pub stores: Vec<StoreId>,
    /// The sites.
    pub sites: Vec<Site>,
    /// The version of the sites; 0 from earlier versions.
    #[serde(default)]
    pub sites_version: u64,
    /// The last changes of the sites. Release 0.3.0 sends none.
    #[serde(default)]
    pub site_changes: Option<LastChanges>,
    /// The last changes of the certificates.
    #[serde(default)]
    pub certificate_changes: LastChanges,
    /// The certificates, each with the version of the whole set.
    pub certificates: Vec<SealedCertificate>,
    /// The zone that is delegated to the edges.
    pub zone: Option<Zone>,
    /// The untrusted nodes.
    pub trust: Trust,
}

/// Peer listener: `POST {ADOPTION}?body={hash}` with an [`Adoption`], over a link, points the edge to another control
/// plane. Control plane: sends that request to all known edges.
pub const ADOPTION: &str = "/v1/adoption";

/// The addresses of a control plane that replaces the edge's configured ones.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Adoption {
    /// The base URLs of the control planes.
    pub urls: Vec<String>,
    /// The sender's gossip address.
    pub seed: String,
    /// The signature of [`Adoption::claim`] by a control plane on the edge's trust list.
    pub signature: Signature,
}

impl Adoption {
    /// Returns the statement that the node with this key succeeds the signer. It is useless without that key.
    pub fn claim(successor: &PublicKey) -> Vec<u8> {
        format!("cdn control plane successor {successor}").into_bytes()
    }
}
