//! Diagnostic requests from control planes to edges, used to explain the cluster's state to operators.

pub(crate) mod spread;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Spread;

/// Peer listener: `GET {HEALTH}` returns an [`EdgeHealth`]. Earlier versions return 404.
pub const HEALTH: &str = "/v1/health";
/// The query for [`HEALTH`] that makes the edge probe all origins before it responds. Without it, the edge retries only
/// the origins that were unreachable last time.
pub const ALL_ORIGINS: &str = "origins=all";
/// Peer listener: `GET {ORIGIN_PROBE}?{site}/{index}` returns `true` if that origin of the site accepts the edge's own
/// requests. Earlier versions return 404.
pub const ORIGIN_PROBE: &str = "/v1/origin-probe";
/// Peer listener: `GET {METRICS}` returns the same as `/metrics` on the admin listener.
pub const METRICS: &str = "/v1/metrics";
/// Peer listener: `GET {EXPLAIN}?url=URL` returns the same as `/explain` on the admin listener; control planes read the
/// fields of [`ExplainResponse`]. Control plane: sends that request to all edges.
pub const EXPLAIN: &str = "/v1/explain";
/// Maximum number each of failing origins, missing certificates and refused connections in an [`EdgeHealth`].
pub const HEALTH_PROBLEMS_MAX: usize = 100;

/// Returns an origin's name in responses and events: the site, and the origin's URL without the scheme.
pub fn origin_id(site: &str, url: &str) -> String {
    let authority = url.split_once("://").map_or(url, |(_, rest)| rest);
    format!("{site}/{authority}")
}

/// The state of an edge, beyond what gossip reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeHealth {
    /// The edge's version, as `--version` prints it.
    pub version: String,
    /// The reason why the edge is not ready; absent if it is ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_ready: Option<String>,
    /// Whether the edge's data directory is missing.
    pub lacks_data_dir: bool,
    /// Whether the disk is stalled: writes neither complete nor fail.
    pub is_disk_still: bool,
    /// Whether the system does not let the edge use BBR congestion control.
    pub lacks_bbr: bool,
    /// How the edge serves if no control plane confirms that it has all purges; absent while one does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outage: Option<Outage>,
    /// The current disk cache limit in bytes. Lower than configured if the disk is too small for that.
    pub disk_limit_bytes: u64,
    /// The origins whose last request failed; at most [`HEALTH_PROBLEMS_MAX`].
    pub origins: Vec<OriginProblem>,
    /// The sites whose origins are overloaded; at most [`HEALTH_PROBLEMS_MAX`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub overloads: Vec<Overload>,
    /// The same for the past hour, for origins without declared workers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub past_overloads: Vec<Overload>,
    /// The hosts whose visitors have begun to fail; at most [`HEALTH_PROBLEMS_MAX`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub regressions: Vec<Regression>,
    /// The spread of recent 5xx and broken responses, by site. Absent in earlier versions, and beyond [`HEALTH_PROBLEMS_MAX`] sites.
    pub server_errors: Option<BTreeMap<String, Spread>>,
    /// The sites that lose cache hits because of credentials; at most [`HEALTH_PROBLEMS_MAX`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lost_hits: Vec<LostHits>,
    /// The sites whose origins get every reload of a live playlist; at most [`HEALTH_PROBLEMS_MAX`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unshared_playlists: Vec<String>,
    /// The certificates that the edge's sites need but it lacks; at most [`HEALTH_PROBLEMS_MAX`].
    pub lacks_certificates: Vec<String>,
    /// The address lists whose files are missing or invalid; at most [`HEALTH_PROBLEMS_MAX`].
    pub address_files: Vec<AddressFileProblem>,
    /// The connections with other nodes that the edge refused in the last ten minutes; at most [`HEALTH_PROBLEMS_MAX`].
    pub refused_links: Vec<RefusedLink>,
    /// The conditions in which the edge keeps old state or drops work.
    pub conditions: Vec<runtime::conditions::ActiveCondition>,
    /// The stores that the edge's sites, certificates and untrusted nodes come from.
    pub stores: Vec<super::StoreId>,
    /// The [withdrawn credentials](super::Trust::withdrawn) that the edge knows of.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub withdrawn: Vec<String>,
}

/// How an edge serves sites without a `purge_limit` while no control plane confirms that it has all purges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outage {
    /// It serves from its cache, and does so for as long as it reaches a majority of the edges.
    Serving,
    /// It revalidates every hit, and serves its copy if the origin fails.
    Revalidating,
}

/// A connection between nodes that was refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct RefusedLink {
    /// The address of the other end: with a port for an outbound connection, without one for an inbound connection.
    pub other: String,
    /// The reason, in which "it" refers to the other end.
    pub why: String,
}

/// An `addresses_file` that an edge cannot load.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressFileProblem {
    /// The file's path, and the reason.
    pub error: String,
    /// Whether the edge uses an earlier version of the list.
    pub has_previous: bool,
}

/// A failing origin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OriginProblem {
    /// The site.
    pub site: String,
    /// The origin's base URL, as configured in the site.
    pub origin: String,
    /// The symptom, as a phrase to follow the origin's name: `refuses connections`.
    pub what: String,
    /// Details of the origin's failure.
    pub detail: String,
    /// Advice on how to fix the problem.
    #[serde(rename = "mend")]
    pub hint: String,
    /// How long the origin has been failing, in seconds; 0 if unknown.
    pub for_s: u64,
    /// Whether the origin responds with 403, and is not known to accept another edge. It may just require a login.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_forbidden: bool,
    /// Whether the problem may concern only one visitor, so that it counts only while nobody is served.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_be_personal: bool,
}

/// A site whose origin gets more requests than it can serve.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Overload {
    /// The site.
    pub site: String,
    /// How long requests have been queued, in seconds.
    pub for_s: u64,
    /// The kinds of URL that ask for most of the origin's time.
    pub shapes: Vec<ShapeShare>,
    /// The number of requests that the origin seems to work on at once, if the site does not declare it.
    pub estimated_workers: Option<u32>,
}

/// A kind of URL, and its share of the origin time that requests ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShapeShare {
    /// A path and query with `*` for the parts that vary.
    pub shape: String,
    /// The share in percent.
    pub percent: u8,
}

/// A series of requests to one host that have failed, with a status of 4xx, although such requests used to succeed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct Regression {
    /// The site that last served the host.
    pub site: String,
    /// The host.
    pub host: String,
    /// The status; 421 also for a failed TLS handshake.
    pub status: u16,
    /// Whether the status came from the origin.
    pub is_from_origin: bool,
    /// The number of failed requests.
    pub requests: u64,
    /// Their visitors and URLs; absent in earlier versions.
    pub spread: Option<Spread>,
    /// Whether the requests were for several URLs.
    pub has_many_urls: bool,
    /// Whether three user agents that used to succeed have failed, or all of them.
    pub has_most_clients: bool,
    /// Whether the last error was served from the cache.
    pub is_cached: bool,
    /// The number of successes for other URLs meanwhile, without `hits`.
    pub successes: u64,
    /// The number of cache hits meanwhile, if the errors come from the origin.
    pub hits: u64,
    /// The seconds since the first failure.
    pub for_s: u64,
    /// The seconds since the last failure.
    pub idle_s: u64,
    /// The seconds since such a request last succeeded.
    pub worked_s: u64,
}

/// The recent requests of a site that went to the origin because of credentials, and got what guests get from the cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LostHits {
    /// The site.
    pub site: String,
    /// The number of such requests.
    pub requests: u64,
    /// The number of cache hits meanwhile.
    pub hits: u64,
    /// The most frequent credentials.
    pub credentials: Vec<CredentialName>,
}

/// The name of a cookie or a request header that counts as a credential.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CredentialName {
    /// A cookie.
    Cookie(String),
    /// A request header.
    Header(String),
}

impl std::fmt::Display for CredentialName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Cookie(name) => write!(f, "the cookie {name}"),
            Self::Header(name) => write!(f, "the header {name}"),
        }
    }
}

/// An explanation of how an edge would handle a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExplainResponse {
    /// The site.
    pub site: String,
    /// The object's cache key.
    pub key: String,
    /// The cached object, if there is one.
    pub stored: Option<StoredObject>,
    /// Whether the response to this request is never cached.
    pub is_never_stored: bool,
    /// The action that the edge would take.
    pub then: String,
    /// The reasons, in the order of the decisions.
    pub why: Vec<String>,
    /// The reason why the last response was not stored, if none is.
    pub refusal: Option<String>,
    /// The time of that response, in Unix milliseconds.
    pub refused_at_ms: Option<u64>,
    /// The change of the site that would remove that reason.
    pub remedy: Option<Remedy>,
}

/// A rule that lets responses be stored, if they are the same for all visitors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Remedy {
    /// `strip_cookies`.
    StripCookies,
    /// `ttl_override`, with `withhold_cookies`.
    Lifetime,
}

/// A cached object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredObject {
    /// The cache tier: `memory`, `disk`, or `growing` while the object is being fetched.
    pub tier: String,
    /// The body's length, once known.
    pub length: Option<u64>,
    /// The media type.
    pub content_type: Option<String>,
    /// The age, in seconds.
    pub age_s: f64,
    /// The freshness lifetime, in seconds.
    pub lifetime_s: f64,
    /// The source of the lifetime: `max-age`, `ttl-rule`, ….
    pub lifetime_from: String,
    /// The remaining freshness in seconds; negative if the object is stale.
    pub ttl_s: i64,
    /// How long the object may be served stale during revalidation, in seconds.
    pub stale_while_revalidate_s: u64,
    /// The object's tags.
    pub tags: Vec<String>,
    /// The source that the object was fetched from.
    pub from: String,
    /// When the object was fetched, in Unix milliseconds.
    pub fetched_at_ms: u64,
}
