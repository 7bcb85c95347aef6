//! Messages with which a new machine joins the cluster using its [invitation](crypto::invitation).

use std::net::IpAddr;

use crypto::identity::{PublicKey, Signature};
use geo::GeoPoint;
use runtime::debug_by_name;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Control plane: the invitations, for administrators.
pub const INVITATIONS: &str = "/v1/invitations";
/// Control plane: `POST {ADMISSIONS}?body={hash}` with an [`Admission`] returns an [`AdmissionResponse`]. The new
/// machine signs the request and the response has a MAC, as between nodes, but with the token's keys.
pub const ADMISSIONS: &str = "/v1/admissions";
/// Maximum size of an [`AdmissionResponse`]: enough for the longest secret and the addresses of several nodes.
pub const ADMITTED_BYTES_MAX: usize = 64 << 10;

/// A machine's request to join. Its name is in the request's signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Admission {
    /// The id of the invitation.
    pub invitation: String,
    /// The machine's public key. With the same key, it may repeat the request while the invitation is valid.
    pub key: PublicKey,
    /// The machine's public key for the key exchange (X25519).
    pub exchange: String,
    /// The machine's Ed25519 signature of `invitation` and `exchange`: its two halves, as arrays of bytes.
    #[schemars(with = "[[u8; 32]; 2]")]
    pub signature: Signature,
}

/// The response to `POST /v1/admissions`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AdmissionAnswer")]
pub struct AdmissionResponse {
    /// The control plane's public key for the exchange.
    pub exchange: String,
    /// The cluster secret and the machine's settings, encrypted with the shared key from the exchange.
    pub sealed: String,
}

/// The settings that an admitted machine needs to join.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct JoinSettings {
    /// The name of the cluster.
    pub cluster: String,
    /// The content of the cluster's secret file.
    pub secret: String,
    /// When the secret was last rotated, in Unix milliseconds; 0 for never. Release 0.3.0 does not say.
    #[serde(default)]
    pub rotated_at: Option<u64>,
    /// The gossip addresses (`host:port`) of live nodes, control planes first.
    pub seeds: Vec<String>,
    /// Base URLs of the control planes.
    pub control_planes: Vec<String>,
    /// The machine's region label; empty if unknown.
    #[serde(default)]
    pub region: String,
    /// The machine's location, derived from its IP address.
    #[serde(default)]
    pub location: Option<GeoPoint>,
    /// The machine's address as the control plane sees it; `None` if other nodes cannot reach it there.
    #[serde(default)]
    pub address: Option<IpAddr>,
}

debug_by_name!(JoinSettings);
