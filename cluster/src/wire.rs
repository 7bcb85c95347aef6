//! Paths, header fields and bodies of requests between nodes: the only interface between control planes and edges.

mod accusations;
mod certificates;
mod inspection;
mod joining;
mod registry;
mod trust;
mod usage;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    node::{Load, NodeId, Phase, Role},
    purge::{Position, Record, Scope},
    site::SiteSet,
};

pub use self::accusations::{
    ACCUSATION_BYTES_MAX, ACCUSATIONS, AUDIT, AUDIT_BYTES_MAX, Accusation, AuditTarget, Audited,
};
pub use self::certificates::{
    CERTIFICATE_PAGE_BYTES_MAX, CERTIFICATES, CERTIFICATES_MAX, CertificateOf, CertificatePage,
    CertificatePut, CertificatePutAnswer, CertificateState, CertificateStatus, CertificatesAnswer,
    SEALED_CERTIFICATES, SealedCertificate,
};
pub use self::inspection::{
    ALL_ORIGINS, EXPLAIN, EdgeHealth, Explained, HEALTH, OriginTrouble, RefusedLink, StoredObject,
    TROUBLES_MAX, origin_id,
};
pub use self::joining::{
    ADMISSIONS, ADMITTED_BYTES_MAX, Admission, AdmissionAnswer, Admitted, INVITATIONS,
};
pub use self::registry::{
    SiteAction, SiteChanged, SiteDifference, SiteHistory, SiteRollback, SiteVersion, SitesPut,
    SitesPutAnswer,
};
pub use self::trust::{
    ControlPlane, LISTED_MAX, NewSecret, Quarantined, READMITTED_MAX, Readmitted, Revoked, SECRET,
    TRUST, TRUST_BYTES_MAX, Trust, UNTRUSTED_MAX,
};
pub use self::usage::{
    Figures, Machine, Missing, Named, Part, Period, SHARES_MAX, SUMMARIES, SUMMARIES_BYTES_MAX,
    SUMMARY_EVERY, Share, SiteSummary, Summaries, SummariesTaken, Summary, TOP, TRANSFERS_MAX,
    TopAnswer, Traffic, Transfer, USAGE, UsageAnswer, Waits,
};

/// Peer listener: `GET {HOLD}/{key as 32 hex digits}` asks for an object from storage only.
pub const HOLD: &str = "/v1/hold";
/// Peer listener: `GET {FILL}/{key}` asks the shield of a key for an object, which it fetches if necessary.
pub const FILL: &str = "/v1/fill";
/// Peer listener: `GET {OFFER}/{key}` reports that an object is popular in the node's region; the node may fetch it.
pub const OFFER: &str = "/v1/offer";
/// Peer listener: `GET {CHANGED}/{key}` reports that a client has changed the resource of an object: earlier copies,
/// here or at other nodes, must not be used.
pub const CHANGED: &str = "/v1/changed";
/// Peer listener: `GET {DIGEST}?since=epoch,seq` asks for the changes of the digest.
pub const DIGEST: &str = "/v1/digest";
/// Peer listener: `POST {WARM}?body={hash}` with a [`WarmBatch`] asks a node to fetch URLs ahead of demand. The answer
/// has a line of JSON for each, a [`WarmStep`], as soon as it is done, and empty lines as signs of life. Control plane:
/// the jobs that do so.
pub const WARM: &str = "/v1/warm";
/// Most URLs in one batch.
pub const WARM_BATCH_MAX: usize = 256;
/// Longest URL in a batch, in bytes. Edges accept at least this length from clients.
pub const WARM_URL_BYTES_MAX: usize = 8 << 10;
/// Most bytes of a batch: the most URLs of the greatest length, with their JSON syntax.
pub const WARM_BATCH_BYTES_MAX: usize = WARM_BATCH_MAX * (WARM_URL_BYTES_MAX + 16) + 1024;
/// Longest silence in the answer to a batch, in seconds; a sign of life comes three times as often.
pub const WARM_SILENCE_MAX_S: u64 = 15;
/// Peer listener: `POST {PURGES}?body={hash}` with a [`PurgePush`] hands a node records of the purge log, answered by
/// [`PurgeApplied`] once they are applied and on disk. Peer listener and control plane:
/// `GET {PURGES}?log=L&after=N&limit=K` is answered by a [`PurgePage`]; the control plane's has a MAC as all of its
/// documents. Control plane: `POST {PURGES}` with a [`PurgeRequest`].
pub const PURGES: &str = "/v1/purges";
/// Most records in one page or push.
pub const PURGE_PAGE_MAX: usize = 1_000;
/// Most bytes of a page or a push: a page ends before it would be longer.
pub const PURGE_PAGE_BYTES_MAX: usize = 4 << 20;
/// Peer listener: `POST {DRAIN}?body={hash}` with a [`Drain`] takes an edge out, or back in; answered by a [`Drained`].
pub const DRAIN: &str = "/v1/drain";
/// Peer listener: `GET {PING}` is answered by 204 at once: how long that takes is the round trip.
pub const PING: &str = "/v1/ping";
/// Control plane: the site registry; `GET {SITES}?keys=N` leaves out keys that the requesting node does not know
/// ([`crate::site::keys`]). Peer listener: `GET {SITES}?version=V` reports a new version, which the node pulls at once;
/// answered by 204.
pub const SITES: &str = "/v1/sites";
/// Largest site registry, in bytes of JSON: [`crate::site::SITES_MAX`] sites of 3 KiB.
pub const SITES_BYTES_MAX: usize = 32 << 20;
/// Control plane: ranked peers of one node.
pub const PEERS: &str = "/v1/peers";
/// Control plane: ranked edges for one client.
pub const EDGES: &str = "/v1/edges";
/// Control plane: all nodes.
pub const NODES: &str = "/v1/nodes";
/// Control plane: `POST {JOIN}?body={hash}` with a [`Join`], from an edge that is about to answer from its cache, or that
/// is not [counted](PurgePage::counted). From the answer on, a [`Joined`] with a MAC, purges count the edge.
pub const JOIN: &str = "/v1/join";

/// Control plane: `POST {LETTERS}?body={hash}` with a request in a [letter](crate::letter) is answered by the answer to that, as
/// a document with a MAC.
pub const LETTERS: &str = "/v1/letters";

/// The audience of a signed request to a control plane, because its sender knows the control plane's URL, not its name.
pub const CONTROL_PLANES: &str = "control-planes";

/// The sender; part of a request's authentication (see [`crate::auth`]).
pub const NODE_FIELD: &str = "cdn-node";
/// When the request was sent, in Unix milliseconds.
pub const TIME_FIELD: &str = "cdn-time";
/// 16 random bytes in hex, never used twice.
pub const NONCE_FIELD: &str = "cdn-nonce";
/// The MAC over the request, or over a document's body, in hex.
pub const MAC_FIELD: &str = "cdn-mac";
/// In a request to a control plane: the signature of the sender with its own key, for the MAC (see [`crate::auth`]).
pub const SIGNATURE_FIELD: &str = "cdn-signature";
/// In a request for the purge log: the sender respects [`PurgePage::age_ms`] of control planes.
pub const HEEDS_AGE_FIELD: &str = "cdn-heeds-age";

/// The answer to `GET /v1/peers?node=ID`: that node's peers, best first.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PeersAnswer {
    /// The node that the peers are ranked for.
    pub node: NodeId,
    /// When the ranking was made, in Unix milliseconds.
    pub generated_at: u64,
    /// How long it may be used; pull a new one before.
    pub ttl_s: u64,
    /// Best first.
    pub peers: Vec<RankedPeer>,
}

/// One peer in a ranking, with the reason of its rank.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RankedPeer {
    /// The peer's name.
    pub id: NodeId,
    /// Its region label.
    pub region: String,
    /// `host:port` of its peer listener.
    pub peer_addr: String,
    /// Great-circle distance; `None` when either place is unknown.
    pub distance_km: Option<f64>,
    /// Measured round trip, when either of the two has measured it.
    pub rtt_ms: Option<f64>,
    /// Its load.
    pub load: Load,
    /// Expected cost in milliseconds; lower is better.
    pub score: f64,
    /// The reason of the score, in words.
    #[serde(default)]
    pub why: String,
}

/// The answer to `GET /v1/edges?client=IP`: edges for that client, best first.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EdgesAnswer {
    /// The client's address.
    pub client: String,
    /// Its place by the geo database.
    pub location: Option<Place>,
    /// Best first.
    pub edges: Vec<RankedEdge>,
}

/// One edge in a ranking for a client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RankedEdge {
    /// The edge's name.
    pub id: NodeId,
    /// Its region label.
    pub region: String,
    /// Its base URL for clients.
    pub http: String,
    /// The same over HTTPS; empty when it serves none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub https: String,
    /// Great-circle distance to the client; `None` when either place is unknown.
    pub distance_km: Option<f64>,
    /// Its load.
    pub load: Load,
    /// Expected cost in milliseconds; lower is better.
    pub score: f64,
}

/// The answer to `GET /v1/nodes`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodesAnswer {
    /// All nodes, in order of their names.
    pub nodes: Vec<NodeStatus>,
    /// Nodes with clocks so far off that gossip drops what they send: they may be missing above, or listed as not
    /// alive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clocks_off: Vec<ClockOff>,
    /// Ids that several nodes have. Each must have its own; only one of them is listed above.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub same_id: Vec<SameId>,
    /// Nodes that an operator has shut out. They may be missing above, or listed as not alive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked: Vec<Revoked>,
    /// Nodes in quarantine. The same holds for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quarantined: Vec<Quarantined>,
}

/// An id that several nodes have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SameId {
    /// The id.
    pub node: NodeId,
    /// The gossip address of each of these nodes. That of the listed one comes first.
    pub addresses: Vec<String>,
}

/// A node with a wrong clock, by the time in its requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockOff {
    /// The node.
    pub node: NodeId,
    /// By how many seconds it is ahead of the control plane's, or behind if negative.
    pub ahead_s: i64,
}

impl std::fmt::Display for ClockOff {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let way = if self.ahead_s > 0 {
            "ahead of"
        } else {
            "behind"
        };
        let by = self.ahead_s.unsigned_abs();
        write!(
            f,
            "its clock is {by} s {way} this control plane's, so it refuses requests of other nodes"
        )
    }
}

/// One node, as the control plane sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its name.
    pub id: NodeId,
    /// Its role.
    pub role: Role,
    /// Whether it is alive by gossip. Silent nodes stay listed for ten minutes.
    pub alive: bool,
    /// Its phase.
    pub phase: Phase,
    /// Its region label.
    pub region: String,
    /// Where it is.
    pub location: Option<Place>,
    /// Base URL for clients.
    pub http: String,
    /// The same over HTTPS; empty when it serves none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub https: String,
    /// `host:port` of its peer listener.
    pub peer: String,
    /// Its load.
    pub load: Load,
    /// Version of the certificates that it has.
    #[serde(default)]
    pub certificates_version: u64,
    /// Version of the site registry it serves.
    pub sites_version: u64,
    /// Last purge it applied.
    pub purge_seq: u64,
    /// By how many seconds its clock is ahead of the control planes', or behind if negative; 0 when they agree, or it
    /// does not know.
    #[serde(default)]
    pub clock_ahead_s: i64,
    /// Whether an operator has taken it out. It serves what comes, but gets no new visitors, and is no peer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
    /// How it speaks with other nodes; absent in answers of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<LinkKind>,
}

/// How a node speaks with the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkKind {
    /// Over TLS.
    Tls,
    /// In the clear, as nodes of earlier versions do.
    Clear,
}

/// Whether an edge is to be drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// True: it goes on serving what comes, and all others leave it out. False: it is used again.
    pub drained: bool,
}

/// The answer to a change by [`Drain`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drained {
    /// The edge.
    pub node: NodeId,
    /// Whether it is drained from now on.
    pub drained: bool,
    /// Warnings for the operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A place, and its source.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Place {
    /// Degrees north.
    pub latitude: f64,
    /// Degrees east.
    pub longitude: f64,
    /// ISO 3166-1 code, when a database told the place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub country: Option<String>,
    /// City, when a database told it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub city: Option<String>,
    /// Name of its time zone, when a database told it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// `configured`, `city`, `country`.
    pub source: String,
}

/// An edge that is about to answer from its cache. Its id is in the request's signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// When its process started, as gossip has it ([`crate::node::NodeInfo::generation`]).
    pub generation: u64,
    /// `host:port` of its peer listener.
    pub peer: String,
    /// The place in the purge log up to which it has every record.
    pub applied: Position,
}

/// The answer to a [`Join`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// The control plane.
    pub node: NodeId,
    /// The end of the purge log. Purges up to here did not count the edge, so it must have them before it answers from
    /// its cache.
    pub head: Position,
    /// The other control planes, which must count the edge as well, and their base URLs.
    pub control_planes: BTreeMap<NodeId, String>,
}

/// The answer to `GET /v1/sites`.
pub type SitesAnswer = SiteSet;

/// URLs to fetch ahead of demand, all of one site.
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
    /// Its place in the batch, from 0 on.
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
        /// Its source.
        from: WarmSource,
        /// How long its body is.
        bytes: u64,
    },
    /// The node has no fresh copy.
    Failed {
        /// The reason, in words.
        reason: String,
    },
}

/// The source of a prefetched object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WarmSource {
    /// It was there already.
    Stored,
    /// Another edge, which held it.
    Peer,
    /// The shield of its key, which fetched it.
    Home,
    /// The origin.
    Origin,
}

impl WarmSource {
    /// Its name, as in JSON.
    pub fn label(self) -> &'static str {
        match self {
            Self::Stored => "stored",
            Self::Peer => "peer",
            Self::Home => "home",
            Self::Origin => "origin",
        }
    }
}

/// The body of `POST /v1/warm`: what to fetch ahead of demand, and where.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WarmRequest {
    /// The site's name.
    pub site: String,
    /// URLs of the site, or paths on its first host.
    pub urls: Vec<String>,
    /// The same, one a line; empty lines and those that begin with `#` say nothing.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub list: String,
    /// The edges that fetch them; all edges if `regions` is empty, too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeId>,
    /// Regions; all of their live edges fetch them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<String>,
}

/// The answer to `GET /v1/warm`: the newest job first, without failed URLs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmList {
    /// The jobs.
    pub jobs: Vec<WarmStatus>,
}

/// The answer to `GET /v1/warm/{id}`: the progress of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmStatus {
    /// Its name.
    pub id: String,
    /// The site.
    pub site: String,
    /// Its state.
    pub state: WarmState,
    /// How many URLs there are, each of them for every node.
    pub urls: usize,
    /// When it was taken, in Unix milliseconds.
    pub taken_at: u64,
    /// When it is given up, in Unix milliseconds.
    pub expires_at: u64,
    /// How far each node is.
    pub nodes: Vec<WarmNode>,
}

/// How a job stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WarmState {
    /// It goes on.
    Running,
    /// Every node has had every URL; some may have failed.
    Done,
    /// The operator has ended it.
    Cancelled,
    /// Its time ran out.
    Expired,
}

/// How far one node is with a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmNode {
    /// The node.
    pub node: NodeId,
    /// URLs that it holds, fresh.
    pub done: usize,
    /// URLs that it could not get.
    pub failed: usize,
    /// Bytes of what it holds.
    pub bytes: u64,
    /// By where it came from.
    pub sources: BTreeMap<WarmSource, WarmTally>,
    /// The first URLs that failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<WarmFailure>,
    /// Why it does not go on at the moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
}

/// How much came from somewhere.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmTally {
    /// Objects.
    pub objects: usize,
    /// Bytes of their bodies.
    pub bytes: u64,
}

/// A URL that a node could not get.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmFailure {
    /// The URL.
    pub url: String,
    /// Why.
    pub reason: String,
}

/// Records of the purge log, on their way to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PurgePush {
    /// In the order of their numbers; at most [`PURGE_PAGE_MAX`].
    pub records: Vec<Record>,
}

/// A node's answer to a [`PurgePush`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeApplied {
    /// The place up to which the node has all records. The pushed records are in force in any case. A place in a later
    /// log tells the control plane that its own log was lost and started again.
    pub applied: Position,
}

/// A part of the purge log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgePage {
    /// The log, as in [`Position::log`]. The answer to a request for another log has this one from its beginning.
    pub log: u64,
    /// The number of the last record of all.
    pub head: u64,
    /// The start of the next page. A node with all records up to the first page has all records up to `head` once it
    /// has applied all pages up to the one that reaches `head`. Before that it may lack purges, because a page leaves
    /// out a record if a later page hits its scopes again.
    pub through: u64,
    /// In the order of their numbers. A record is left out if later ones hit all of its scopes again.
    pub records: Vec<Record>,
    /// The most milliseconds since the log is known to have ended at `head`. From a node: since a control plane has
    /// confirmed that; absent: unknown. Only nodes of the first preview believe it. From a control plane: since the store
    /// that it shares with others has confirmed that; absent: the store is its own, and its answer confirms it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// From a control plane: its time, in Unix milliseconds. It shows a node that its clock is wrong before other nodes
    /// drop its messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub now_ms: Option<u64>,
    /// From a control plane to a node: whether purges wait for this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted: Option<bool>,
}

impl PurgePage {
    /// The place with this number in its log.
    pub fn place(&self, seq: u64) -> Position {
        let log = self.log;
        Position { log, seq }
    }

    /// Removes the links between its records. A page may leave out a record if a later page hits its scopes again,
    /// so a node with only this page must not conclude from linked records that it has all of them.
    pub fn unlink(&mut self) {
        for record in &mut self.records {
            record.prev = record.at.seq.saturating_sub(1);
        }
    }
}

/// The body of `POST /v1/purges`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PurgeRequest {
    /// The site's name.
    pub site: String,
    /// URLs of the site, or paths on all of its hosts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    /// Beginnings of URLs, or of paths on all of its hosts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prefixes: Vec<String>,
    /// Tags.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// All of the site.
    pub all: bool,
    /// Mark stale only.
    pub soft: bool,
    /// Which edges the answer waits for.
    pub wait: PurgeWait,
}

/// Which edges the answer to a purge waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PurgeWait {
    /// Every live edge, each for a bounded time.
    #[default]
    All,
    /// More than half of them.
    Quorum,
    /// None: the purge is in the log, and the edges will get it.
    None,
}

/// The answer to `POST /v1/purges` and to `GET /v1/purges/{seq}`: a purge, and its state at the edges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeStatus {
    /// Its number in the log.
    pub seq: u64,
    /// The log.
    pub log: u64,
    /// The site.
    pub site: String,
    /// Its scopes.
    pub scopes: Vec<Scope>,
    /// Whether it only marks stale.
    pub soft: bool,
    /// When it was taken, in Unix milliseconds.
    pub taken_at: u64,
    /// The requester.
    pub by: String,
    /// No edge serves any more what it hit: every live edge has acknowledged it, there is one, and none is missing that
    /// may still serve.
    pub complete: bool,
    /// Why it is not complete, if that is not due to one of `nodes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// How long the slowest edge that has acknowledged it took, in milliseconds.
    pub elapsed_ms: u64,
    /// Its state at each edge.
    pub nodes: Vec<PurgeReceipt>,
}

/// The state of a purge at one edge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeReceipt {
    /// The edge.
    pub node: NodeId,
    /// The state.
    pub state: PurgeState,
    /// When it acknowledged, in milliseconds after the purge was taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ms: Option<u64>,
    /// Why it has not acknowledged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The state of a purge at one edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PurgeState {
    /// Asked, and not answered yet.
    Pending,
    /// The edge serves no purged object any more.
    Acknowledged,
    /// Reachable, but it took longer than the answer waits.
    Late,
    /// It cannot be reached, or shares its id with another node. It gets the purge before it is ready again.
    Unreachable,
}

/// The body of every error of the project's JSON APIs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorAnswer {
    /// What went wrong, in a sentence.
    pub error: String,
    /// The offending field or parameter, when there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The line of the request's body with the mistake, from 1, when the body is TOML.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub line: Option<usize>,
}
