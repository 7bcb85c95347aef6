//! The copies that edges keep of a store's content.

use serde::{Deserialize, Serialize};

use super::{SealedCertificate, StoreId, Trust, Zone};
use crate::site::Site;

/// Peer listener: `GET {COPIES}` returns the edge's [`Copies`]. Earlier versions return 404.
pub const COPIES: &str = "/v1/copies";
/// Maximum size of [`Copies`]: all sites, and ten thousand certificates.
pub const COPIES_BYTES_MAX: usize = 256 << 20;

/// The response to `GET /v1/sites?identity=true`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct StoredSiteSet {
    /// The store that the sites come from.
    #[serde(default)]
    pub store: StoreId,
    /// The version of the set.
    pub version: u64,
    /// The sites.
    pub sites: Vec<Site>,
}

/// Everything that an edge has received from control planes, except purges.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Copies {
    /// The sources of the copies that are not empty.
    pub stores: Vec<StoreId>,
    /// The sites.
    pub sites: Vec<Site>,
    /// The certificates.
    pub certificates: Vec<SealedCertificate>,
    /// The zone that is delegated to the edges.
    pub zone: Option<Zone>,
    /// The untrusted nodes.
    pub trust: Trust,
}
