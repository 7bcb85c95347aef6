//! Paths, headers and bodies of requests between nodes: the only interface between control planes and edges.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod certificates;
mod dns;
mod inspection;
mod join;
mod last_change;
mod misbehaviour_reports;
mod preview;
pub mod purge_dialects;
mod recovery;
mod registry;
mod requests;
pub mod timeouts;
pub mod top_k;
mod trust;
mod usage;
pub mod visit;

use std::collections::BTreeMap;

use membership::node::{Load, NodeId, Phase, Role};
use purge::{Position, Record, Scope};
use runtime::label;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use site::SiteSet;

pub use self::{
    certificates::*,
    dns::*,
    inspection::{spread::*, *},
    join::*,
    last_change::*,
    misbehaviour_reports::*,
    preview::*,
    recovery::*,
    registry::*,
    requests::*,
    trust::{store_id::*, *},
    usage::*,
};

/// Peer listener: `GET {HOLD}/{key as 32 hex digits}` requests an object from the cache only, without a fetch.
pub const HOLD: &str = "/v1/hold";
/// Peer listener: `GET {FILL}/{key}` requests an object from its shield, which fetches it if necessary.
pub const FILL: &str = "/v1/fill";
/// Peer listener: `GET {PAGE_FILES}/{key}` requests the files that the page with this key needs.
pub const PAGE_FILES: &str = "/v1/page-files";
/// Peer listener: like [`PAGE_FILES`], for what a player requests after the playlist or film with this key.
pub const PLAYER_FILES: &str = "/v1/player-files";
/// Peer listener: `GET {OFFER}/{key}` reports that an object is popular in the node's region; the node may fetch it.
pub const OFFER: &str = "/v1/offer";
/// Peer listener: `GET` reports the end of a transfer to the node that runs a swarm.
pub const SWARM: &str = "/v1/swarm";
/// Peer listener: `GET {CHANGED}/{key}` reports that a client has modified an object's resource, so earlier copies on
/// any node must not be used.
pub const CHANGED: &str = "/v1/changed";
/// Peer listener: `GET {DIGEST}?since=epoch,seq` requests the changes to the node's digest.
pub const DIGEST: &str = "/v1/digest";
/// Peer listener: `POST {WARM}?body={hash}` with a [`WarmBatch`] tells a node to prefetch URLs. The response streams
/// one JSON line per URL, a [`WarmStep`], as each finishes, and empty lines as keep-alives. Control plane: the warming
/// jobs.
pub const WARM: &str = "/v1/warm";
/// Maximum number of URLs in one batch.
pub const WARM_BATCH_MAX: usize = 256;
/// Maximum length of a URL in a batch, in bytes. Edges accept at least this length from clients.
pub const WARM_URL_BYTES_MAX: usize = 8 << 10;
/// Maximum size of a batch: the maximum number of URLs at the maximum length, plus JSON syntax.
pub const WARM_BATCH_BYTES_MAX: usize = WARM_BATCH_MAX * (WARM_URL_BYTES_MAX + 16) + 1024;
/// Idle timeout for the response to a batch, in seconds. Keep-alives are sent three times as often.
pub const WARM_IDLE_TIMEOUT_S: u64 = 15;
/// Peer listener: `POST {PURGES}?body={hash}` with a [`PurgePush`] delivers purge log records to a node, which returns
/// [`PurgeApplied`] once they are applied and on disk. Peer listener and control plane:
/// `GET {PURGES}?log=L&after=N&limit=K` returns a [`PurgePage`]; the control plane's has a MAC, like all its documents.
/// Control plane: `POST {PURGES}` takes a [`PurgeRequest`].
pub const PURGES: &str = "/v1/purges";
/// Maximum number of records in one page or push.
pub const PURGE_PAGE_MAX: usize = 1_000;
/// Maximum size of a page or a push. A page is cut short rather than exceed this.
pub const PURGE_PAGE_BYTES_MAX: usize = 4 << 20;
/// Peer listener: `POST {DRAIN}?body={hash}` with a [`Drain`] takes an edge out of service or puts it back, and returns
/// a [`DrainResponse`].
pub const DRAIN: &str = "/v1/drain";
/// Peer listener: `GET {PING}` returns 204 immediately, for measuring the round-trip time.
pub const PING: &str = "/v1/ping";
/// Peer listener: `GET {PADDING}?bytes=N` returns that many zeros, and `POST {PADDING}` discards its body. Both open the
/// congestion window of a new link. Earlier versions return 404 and 405.
pub const PADDING: &str = "/v1/padding";
/// Maximum size of the padding in each direction.
pub const PADDING_BYTES_MAX: usize = 2 << 20;
/// Peer listener: `POST {PASS}/{key}` carries a visitor's request, which the node sends to the origin without caching
/// the response.
pub const PASS: &str = "/v1/pass";
/// Peer listener: `GET` upgrades the connection to a link to the origin queues that the edge owns.
pub const QUEUES: &str = "/v1/queues";
/// The `Upgrade` header of such a link.
pub const QUEUES_PROTOCOL: &str = "skerry-queues";
/// Control plane: the site registry; `GET {SITES}?keys=N` omits keys that the requesting node does not know
/// ([`site::keys`]). Peer listener: `GET {SITES}?version=V` announces a new version, which the node pulls
/// immediately; returns 204.
pub const SITES: &str = "/v1/sites";
/// Maximum size of the site registry as JSON: [`site::SITES_MAX`] sites of 3 KiB.
pub const SITES_BYTES_MAX: usize = 32 << 20;
/// Control plane: ranked peers of one node.
pub const PEERS: &str = "/v1/peers";
/// Control plane: ranked edges for one client.
pub const EDGES: &str = "/v1/edges";
/// Control plane: all nodes.
pub const NODES: &str = "/v1/nodes";
/// Control plane: `POST {JOIN}?body={hash}` with a [`Join`], sent by an edge that is about to serve from its cache, or
/// that is not [counted](PurgePage::counted). Returns a [`JoinResponse`] with a MAC; from then on, purges wait for the
/// edge.
pub const JOIN: &str = "/v1/join";

/// Control plane: `POST {ENVELOPES}?body={hash}` with a request in an envelope (`link::envelope`) returns the
/// response to that request, as a document with a MAC.
pub const ENVELOPES: &str = "/v1/letters";

/// Maximum size of a header block, from origins and between nodes: the default for requests, and fixed for responses.
/// Shops with many cookies need 96 KiB.
pub const HEAD_BYTES_MAX: usize = 128 << 10;
/// Maximum number of headers in a message; the same limit as in the manifest of a stored object.
pub const HEADER_COUNT_MAX: usize = object::manifest::STORED_HEADERS_MAX;

/// The recipient name in signed requests to a control plane, whose sender knows only the control plane's URL.
pub const CONTROL_PLANES: &str = "control-planes";

/// Header with the sender's ID, part of a request's authentication (see `link::auth`).
pub const NODE_HEADER: &str = "cdn-node";
/// Header with the time when the request was sent, in Unix milliseconds.
pub const TIME_HEADER: &str = "cdn-time";
/// Header with the nonce: 16 random bytes in hex, never reused.
pub const NONCE_HEADER: &str = "cdn-nonce";
/// Header with the MAC of the request, or of a document's body, in hex.
pub const MAC_HEADER: &str = "cdn-mac";
/// Header in requests to a control plane: the sender's signature of the MAC with its own key (see
/// `link::auth`).
pub const SIGNATURE_HEADER: &str = "cdn-signature";
/// Header in requests for the purge log, saying that the sender honours a control plane's [`PurgePage::age_ms`].
pub const HONOURS_AGE_HEADER: &str = "cdn-heeds-age";

/// The response to `GET /v1/peers?node=ID`: that node's peers, best first.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Peers")]
pub struct PeersResponse {
    /// The node that the peers are ranked for.
    pub node: NodeId,
    /// When the ranking was made, in Unix milliseconds.
    pub generated_at: u64,
    /// How long the ranking is valid, in seconds. Fetch a new one before it expires.
    pub ttl_s: u64,
    /// The peers, best first.
    pub peers: Vec<RankedPeer>,
}

/// One peer in a ranking, with the reason for its rank.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RankedPeer {
    /// The peer's name.
    pub id: NodeId,
    /// The peer's region label.
    pub region: String,
    /// The `host:port` of the peer listener.
    pub peer_addr: String,
    /// Great-circle distance in kilometres; null if either location is unknown.
    pub distance_km: Option<f64>,
    /// The round-trip time in milliseconds; null if neither node has measured it.
    pub rtt_ms: Option<f64>,
    /// The peer's load.
    pub load: Load,
    /// Expected cost in milliseconds; lower is better.
    pub score: f64,
    /// A human-readable explanation of the score.
    #[serde(default)]
    pub why: String,
}

/// The response to `GET /v1/edges?client=IP`: edges for that client, best first.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Edges")]
pub struct EdgesResponse {
    /// The client's address.
    pub client: String,
    /// The client's location according to the geo database.
    pub location: Option<Place>,
    /// The edges, best first.
    pub edges: Vec<RankedEdge>,
}

/// One edge in a ranking for a client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RankedEdge {
    /// The edge's name.
    pub id: NodeId,
    /// The edge's region label.
    pub region: String,
    /// The edge's base URL for clients.
    pub http: String,
    /// The edge's base URL for HTTPS; omitted if it does not serve HTTPS.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub https: String,
    /// Great-circle distance to the client; null if either location is unknown.
    pub distance_km: Option<f64>,
    /// The edge's load.
    pub load: Load,
    /// Expected cost in milliseconds; lower is better.
    pub score: f64,
}

/// The response to `GET /v1/nodes`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodesResponse {
    /// All nodes, sorted by name.
    pub nodes: Vec<NodeStatus>,
    /// Nodes whose clock skew is so large that gossip drops their messages. They may be missing from `nodes`, or listed
    /// as not alive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clocks_off: Vec<ClockSkew>,
    /// IDs that several nodes share, which is a mistake. Only one node per ID is listed in `nodes`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub same_id: Vec<SameId>,
    /// Nodes that an operator has revoked. They may be missing from `nodes`, or listed as not alive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked: Vec<RevokedNode>,
    /// Quarantined nodes. They may be missing from `nodes`, or listed as not alive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quarantined: Vec<QuarantinedNode>,
    /// Edges that reach the control plane's API, but are missing from gossip. They are listed as not alive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without_gossip: Vec<NodeId>,
}

/// An ID that several nodes share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SameId {
    /// The shared ID.
    pub node: NodeId,
    /// The nodes' gossip addresses, starting with that of the listed node.
    pub addresses: Vec<String>,
}

/// A node whose clock is wrong, judging by the timestamps in its requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ClockOff")]
pub struct ClockSkew {
    /// The node.
    pub node: NodeId,
    /// The clock skew relative to the control plane in seconds, positive if the node is ahead.
    pub ahead_s: i64,
}

impl std::fmt::Display for ClockSkew {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let direction = if self.ahead_s > 0 {
            "ahead of"
        } else {
            "behind"
        };
        let by = self.ahead_s.unsigned_abs();
        write!(
            f,
            "its clock is {by} s {direction} this control plane's, so it rejects requests from other nodes"
        )
    }
}

/// One node, as the control plane sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeStatus {
    /// The node's name.
    pub id: NodeId,
    /// The node's role.
    pub role: Role,
    /// Whether gossip considers the node alive. An edge that stops responding stays listed until it is forgotten, other
    /// nodes for ten minutes.
    pub alive: bool,
    /// The node's lifecycle phase.
    pub phase: Phase,
    /// The node's region label.
    pub region: String,
    /// The node's location.
    pub location: Option<Place>,
    /// Base URL for clients.
    pub http: String,
    /// Base URL for HTTPS; omitted if the node does not serve HTTPS.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub https: String,
    /// The `host:port` of the node's peer listener.
    pub peer: String,
    /// The node's load.
    pub load: Load,
    /// Version of the node's certificates.
    #[serde(default)]
    pub certificates_version: u64,
    /// Version of the site registry that the node serves.
    pub sites_version: u64,
    /// Sequence number of the last purge that the node applied.
    pub purge_seq: u64,
    /// Clock skew relative to the control planes in seconds, positive if the node is ahead; 0 if the clocks agree or
    /// the skew is unknown.
    #[serde(default)]
    pub clock_ahead_s: i64,
    /// Whether an operator has drained the node. It still serves requests, but gets no new visitors and is not used as
    /// a peer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
    /// The transport that the node uses with other nodes; absent in responses from earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<LinkKind>,
}

/// The transport that a node uses with other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum LinkKind {
    /// TLS.
    Tls,
    /// Plaintext, as earlier versions use.
    Clear,
}

/// A request to drain an edge, or to put it back in service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// If true, the edge keeps serving requests, but other nodes stop using it. If false, it is used again.
    pub drained: bool,
}

/// The result of draining an edge, or of putting it back in service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Drained")]
pub struct DrainResponse {
    /// The edge.
    pub node: NodeId,
    /// Whether the edge is now drained.
    pub drained: bool,
    /// Warnings for the operator, for example that no other edge is ready.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A geographic location and its source.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Place {
    /// Degrees north.
    pub latitude: f64,
    /// Degrees east.
    pub longitude: f64,
    /// The ISO 3166-1 country code, if the location comes from a geo database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub country: Option<String>,
    /// The city, if a geo database has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub city: Option<String>,
    /// The time zone name, if a geo database has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// The source: `configured`, `city` or `country`.
    pub source: String,
}

/// The announcement of an edge that is about to serve from its cache. Its ID is in the request's signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// The edge's process start time, as in gossip ([`membership::node::NodeInfo::generation`]).
    pub generation: u64,
    /// The `host:port` of the edge's peer listener.
    pub peer: String,
    /// The position up to which the edge has every record of the purge log.
    pub applied: Position,
}

/// The response to a [`Join`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinResponse {
    /// The control plane.
    pub node: NodeId,
    /// The end of the purge log. Purges up to here did not wait for the edge, so it must apply them before it serves
    /// from its cache.
    pub head: Position,
    /// The other control planes, which the edge must also join, with their base URLs.
    pub control_planes: BTreeMap<NodeId, String>,
}

/// The response to `GET /v1/sites`.
pub type SitesResponse = SiteSet;

/// URLs to prefetch, all of one site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WarmBatch {
    /// The site's name.
    pub site: String,
    /// Absolute URLs; at most [`WARM_BATCH_MAX`].
    pub urls: Vec<String>,
}

/// The result for one URL of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmStep {
    /// The URL's zero-based index in the batch.
    pub url: usize,
    /// The result.
    #[serde(flatten)]
    pub result: WarmResult,
}

/// The result for one URL on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WarmResult {
    /// The node has a fresh copy.
    Held {
        /// The source of the copy.
        from: WarmSource,
        /// The length of the body.
        bytes: u64,
    },
    /// The node has no fresh copy.
    Failed {
        /// A human-readable reason.
        reason: String,
    },
}

label! {
    /// The source of a prefetched object.
    #[derive(PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "snake_case")]
    #[schemars(inline)]
    pub enum WarmSource {
        /// The object was already cached.
        Stored = "stored",
        /// Another edge that had the object.
        Peer = "peer",
        /// The key's shield, which fetched the object.
        Home = "home",
        /// The origin.
        Origin = "origin",
    }
}

/// The body of `POST /v1/warm`: the URLs to prefetch, and the edges that should do so.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(extend("required" = ["site"]))]
pub struct WarmRequest {
    /// The site's name.
    pub site: String,
    /// URLs of the site, or paths on its first host.
    pub urls: Vec<String>,
    /// More URLs or paths, one per line, or a sitemap. Empty lines and lines that start with `#` are ignored.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub list: String,
    /// The edges that fetch the URLs. If both this and `regions` are empty, all edges do.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeId>,
    /// Regions whose live edges all fetch the URLs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<String>,
}

/// The response to `GET /v1/warm`: the jobs, newest first, without their failed URLs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WarmList {
    /// The jobs.
    pub jobs: Vec<WarmStatus>,
}

/// The response to `GET /v1/warm/{id}`: the progress of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WarmStatus {
    /// The job's ID.
    pub id: String,
    /// The site.
    pub site: String,
    /// The job's state.
    pub state: WarmState,
    /// The number of URLs. Every node fetches all of them.
    pub urls: usize,
    /// When the job was accepted, in Unix milliseconds.
    pub taken_at: u64,
    /// When the job times out, in Unix milliseconds.
    pub expires_at: u64,
    /// The progress of each node.
    pub nodes: Vec<WarmNode>,
}

label! {
    /// The state of a warming job.
    #[derive(Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "snake_case")]
    #[schemars(inline)]
    pub enum WarmState {
        /// The job is in progress.
        Running = "running",
        /// Every node has tried every URL; some may have failed.
        Done = "done",
        /// The operator cancelled the job.
        Cancelled = "cancelled",
        /// The job timed out.
        Expired = "expired",
    }
}

/// One node's progress on a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WarmNode {
    /// The node.
    pub node: NodeId,
    /// The number of URLs of which the node has a fresh copy.
    pub done: usize,
    /// The number of URLs that the node could not fetch.
    pub failed: usize,
    /// The total size of the fresh copies, in bytes.
    pub bytes: u64,
    /// Totals by source: `stored` (already cached), `peer`, `home` (a shield) or `origin`.
    pub sources: BTreeMap<WarmSource, WarmTally>,
    /// The first URLs that failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<WarmFailure>,
    /// The reason why the node is currently making no progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
}

/// The totals for one source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WarmTally {
    /// The number of objects prefetched from this source.
    pub objects: usize,
    /// The total body size of the objects from this source, in bytes.
    pub bytes: u64,
}

/// A URL that a node could not fetch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WarmFailure {
    /// The URL.
    pub url: String,
    /// The reason for the failure.
    pub reason: String,
}

/// Purge log records that are pushed to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PurgePush {
    /// The records in sequence order; at most [`PURGE_PAGE_MAX`].
    pub records: Vec<Record>,
}

/// A node's response to a [`PurgePush`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeApplied {
    /// The position up to which the node has all records. The pushed records take effect regardless. A position in a
    /// later log tells the control plane that its own log was lost and restarted.
    pub applied: Position,
}

/// A page of the purge log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PurgePage {
    /// The log's ID. A request for another log is served this one from its start.
    pub log: u64,
    /// The sequence number of the last record in the log.
    pub head: u64,
    /// The start of the next page. A node that has all records before the first page has all records up to `head` once
    /// it has applied every page up to the one that reaches `head`. Until then it may lack purges, because a page omits
    /// a record if a later page purges the same scopes again.
    pub through: u64,
    /// The records in sequence order. A record is omitted if later ones purge all its scopes again.
    pub records: Vec<Record>,
    /// The maximum time in milliseconds since the log was last known to end at `head`. From an edge: since a control
    /// plane confirmed that, or absent if unknown; only nodes of the first preview release trust this. From a control
    /// plane: since its shared store confirmed that, or absent if it has its own store, so the response is current.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// The control plane's time in Unix milliseconds. It lets a node notice that its clock is wrong before other nodes
    /// drop its messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(!skip_serializing_if, with = "u64")]
    pub now_ms: Option<u64>,
    /// Whether purges wait for the requesting node's acknowledgement. Set only by control planes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted: Option<bool>,
    /// The number of edges that purges account for, live or silent. Set only by control planes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edges: Option<usize>,
    /// The furthest position that any edge had in a log that the store has lost. Set only by control planes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<Position>,
}

impl PurgePage {
    /// Returns the position with this sequence number in the page's log.
    pub fn position(&self, seq: u64) -> Position {
        let log = self.log;
        Position { log, seq }
    }

    /// Resets each record's `prev` so that it no longer bridges gaps. A page may omit a record that a later page
    /// supersedes, so a node with only this page must not conclude from the chain that it has all records.
    pub fn unlink(&mut self) {
        for record in &mut self.records {
            record.prev = record.at.seq.saturating_sub(1);
        }
    }
}

/// The body of `POST /v1/purges`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PurgeRequest {
    /// The site's name. If it is left out, the site that serves the first URL or prefix.
    pub site: String,
    /// URLs of the site, or paths on all of its hosts. A trailing `*` makes one a prefix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    /// URL prefixes, or path prefixes on all of the site's hosts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prefixes: Vec<String>,
    /// Tags from the origin's `Surrogate-Key`, `Cache-Tag` or `xkey` header. Spaces and commas separate several tags.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Whether to purge the whole site.
    pub all: bool,
    /// Whether to only mark objects as stale.
    pub soft: bool,
    /// The edges whose acknowledgement the response waits for, for at most 10 seconds.
    pub wait: PurgeWait,
}

/// The edges that the response to a purge waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum PurgeWait {
    /// Every live edge, each with a timeout.
    #[default]
    All,
    /// More than half of the live edges.
    Quorum,
    /// No edges. The purge is in the log, so they will get it.
    None,
}

/// The response to `POST /v1/purges` and `GET /v1/purges/{seq}`: a purge and its state on the edges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PurgeStatus {
    /// The purge's sequence number.
    pub seq: u64,
    /// The log's ID.
    pub log: u64,
    /// The site.
    pub site: String,
    /// The purge's scopes.
    pub scopes: Vec<Scope>,
    /// Whether the purge only marks objects as stale.
    pub soft: bool,
    /// When the purge was accepted, in Unix milliseconds.
    pub taken_at: u64,
    /// The requester: a token's name, a node, or `loopback`.
    pub by: String,
    /// Whether no edge serves the purged objects any more: there is at least one live edge, all have acknowledged the
    /// purge, and no missing edge may still be serving.
    pub complete: bool,
    /// The reason why the purge is incomplete, unless one of `nodes` is the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The time until the slowest acknowledgement, in milliseconds.
    pub elapsed_ms: u64,
    /// The purge's state on each edge.
    pub nodes: Vec<PurgeReceipt>,
}

/// The state of a purge at one edge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PurgeReceipt {
    /// The edge.
    pub node: NodeId,
    /// The state of the purge at this edge.
    pub state: PurgeState,
    /// When the edge acknowledged the purge, in milliseconds after it was accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ms: Option<u64>,
    /// The reason why the edge has not acknowledged the purge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

label! {
    /// The state of a purge at one edge.
    #[derive(Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "snake_case")]
    #[schemars(inline)]
    pub enum PurgeState {
        /// The purge was sent, but the edge has not responded yet.
        Pending = "pending",
        /// The edge no longer serves the purged objects.
        Acknowledged = "acknowledged",
        /// The edge is reachable, but did not acknowledge before the timeout.
        Late = "late",
        /// The edge is unreachable, or shares its ID with another node. It applies the purge before it is ready again.
        Unreachable = "unreachable",
    }
}

/// The body of every error response. The control room in a browser gets it with status 200, and the real status in the
/// `X-CDN-Status` header; requests with a token never do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Error")]
pub struct ErrorResponse {
    /// The error message.
    pub error: String,
    /// The offending field, parameter or header, when there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// For a TOML request body, the line number of the mistake, starting at 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub line: Option<usize>,
}
