//! Requests and responses about certificates.

use membership::node::NodeId;
use runtime::{debug_by_name, label};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Control plane: the cluster's certificates, without their private keys.
pub const CERTIFICATES: &str = "/v1/certificates";
/// Control plane: `GET {SEALED_CERTIFICATES}?since=V` returns a [`CertificatePage`], to nodes only.
pub const SEALED_CERTIFICATES: &str = "/v1/sealed-certificates";
/// Maximum number of certificates in a cluster: one per site, if every site has one host.
pub const CERTIFICATES_MAX: usize = site::SITES_MAX;
/// Maximum size of a page. A page ends with the certificate that reaches half of this, and no certificate is larger
/// than the other half (see `certificate::PEM_BYTES_MAX`).
pub const CERTIFICATE_PAGE_BYTES_MAX: usize = 4 << 20;

/// Certificates with their keys, for an edge.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CertificatePage {
    /// The store that the certificates come from.
    #[serde(default)]
    pub store: super::StoreId,
    /// From a store that was rolled back: certificates up to this version are older than the edge's copy.
    #[serde(default)]
    pub outdated_through: u64,
    /// The last changes of this page's certificates, and the deletions. Release 0.3.0 uses `outdated_through` instead.
    #[serde(default)]
    pub changes: super::LastChanges,
    /// The store's internal CA, if it has one.
    #[serde(default)]
    pub ca: Option<CaAge>,
    /// The version of the whole certificate set, which is also published in gossip.
    pub version: u64,
    /// The version to pass as `since` for the next page. Equal to `version` on the last page.
    pub through: u64,
    /// Certificates that changed after the requested version, in version order.
    pub certificates: Vec<SealedCertificate>,
    /// On the last page, the IDs of all certificates. An edge deletes any others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ids: Vec<String>,
    /// The thumbprint of the ACME account key (RFC 8555 §8.1), with which any node can respond to HTTP-01 challenges.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub thumbprint: Option<String>,
    /// The tokens of the current HTTP-01 challenges. Older control planes send none, and need a response to every token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokens: Option<Vec<String>>,
    /// The zone that is delegated to the edges, with its current challenges.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<super::Zone>,
}

/// The age of a store's internal CA. The time in its name may come from a wrong clock, with which no edge connects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaAge {
    /// The CA's distinguished name.
    pub name: String,
    /// When an edge first pulled certificates from the store with this CA, in Unix milliseconds; the maximum until then.
    pub used_since_ms: u64,
}

/// A certificate with its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedCertificate {
    /// The certificate's ID; see [`CertificateKind`].
    pub id: String,
    /// The version of the certificate set in which this certificate was added.
    pub version: u64,
    /// The chain as PEM, leaf certificate first.
    pub chain: String,
    /// The key as PEM, [sealed](crypto::sealed) for `id`.
    pub key: String,
}

/// The kind of a certificate, parsed from its ID. `auto:HOST` and `internal:HOST` are issued for hosts of sites with
/// `tls = "auto"` and `tls = "internal"`; any other ID is the name in a site's `tls = "NAME"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateKind<'a> {
    /// Ordered from an ACME directory, for one host.
    Auto(&'a str),
    /// Issued by the cluster's internal CA, for one host.
    Internal(&'a str),
    /// Uploaded under this name.
    Uploaded(&'a str),
}

impl<'a> CertificateKind<'a> {
    /// Parses a certificate ID.
    pub fn id(id: &'a str) -> Self {
        match id.split_once(':') {
            Some(("auto", host)) => Self::Auto(host),
            Some(("internal", host)) => Self::Internal(host),
            _ => Self::Uploaded(id),
        }
    }

    /// Returns the host, or the name under which the certificate was uploaded.
    pub fn name(self) -> &'a str {
        match self {
            Self::Auto(name) | Self::Internal(name) | Self::Uploaded(name) => name,
        }
    }
}

impl std::fmt::Display for CertificateKind<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Auto(host) => write!(f, "auto:{host}"),
            Self::Internal(host) => write!(f, "internal:{host}"),
            Self::Uploaded(name) => f.write_str(name),
        }
    }
}

/// The response to `GET /v1/certificates`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Certificates")]
pub struct CertificatesResponse {
    /// The version of the whole certificate set.
    pub version: u64,
    /// All certificates, including those that sites are waiting for, sorted by ID.
    pub certificates: Vec<CertificateStatus>,
}

/// The public details of a certificate, or of one that sites are waiting for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Certificate")]
pub struct CertificateStatus {
    /// The certificate's name. The cluster itself obtains those named `auto:HOST` and `internal:HOST`.
    pub id: String,
    /// The certificate's state.
    pub state: CertificateState,
    /// The version of the certificate set in which this certificate was added; 0 if it does not exist yet.
    pub version: u64,
    /// The certificate's host names and IP addresses.
    pub names: Vec<String>,
    /// The sites that use the certificate.
    pub sites: Vec<String>,
    /// The issuer's distinguished name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// The start of the validity period, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_before: Option<u64>,
    /// The end of the validity period, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_after: Option<u64>,
    /// The time of the next order (first order, renewal or retry), in Unix milliseconds. Absent if the certificate is
    /// not renewed automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renews_at: Option<u64>,
    /// The user or token that uploaded the certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The edges that have the certificate.
    pub served_by: Vec<NodeId>,
    /// Live edges that do not have the certificate yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_at: Vec<NodeId>,
    /// The time of the last failure, in Unix milliseconds; absent after a success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<u64>,
    /// The reason for the last failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Advice for the operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
    /// The chain as PEM; only in responses about a single certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chain: Option<String>,
}

label! {
    /// The state of a certificate.
    #[derive(Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "snake_case")]
    #[schemars(inline)]
    pub enum CertificateState {
        /// Valid.
        Valid = "valid",
        /// Valid, but more than half of the renewal period has passed.
        Ending = "ending",
        /// Expired.
        Expired = "expired",
        /// Not issued yet: the order is in progress or queued.
        Ordering = "ordering",
        /// Not issued, and the last attempt failed.
        Failed = "failed",
        /// The certificate cannot be obtained this way; `advice` suggests an alternative.
        Impossible = "cannot",
    }
}

/// The body of `PUT /v1/certificates/{name}`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificatePut {
    /// The chain as PEM: the leaf certificate first, then the intermediates.
    pub certificate: String,
    /// The private key as PEM.
    pub key: String,
}

debug_by_name!(CertificatePut);

/// The response to a certificate change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CertificateChanged")]
pub struct CertificatePutResponse {
    /// The certificate's name.
    pub id: String,
    /// The version of the certificate set in which this certificate was added.
    pub version: u64,
    /// Whether the certificate differs from the previous one.
    pub changed: bool,
    /// The certificate's host names and IP addresses.
    pub names: Vec<String>,
    /// The end of the validity period, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_after: Option<u64>,
    /// Warnings about the certificate, with advice.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
