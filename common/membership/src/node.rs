//! The description of a node, and its gossip keys.
//!
//! Gossip carries short strings under fixed keys (at most `KEYS_MAX` keys of at most [`VALUE_BYTES_MAX`] bytes),
//! because chitchat sends keys one after another, and a long value would delay the rest. For large data, gossip carries
//! only the version; the data itself is sent over HTTP.

pub mod steering;
pub mod tunnels;

use std::{collections::BTreeMap, fmt, net::IpAddr, str::FromStr, sync::Arc};

use crypto::identity::PublicKey;
use geo::GeoPoint;
use purge::Position;
use runtime::label;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{BadConfig, bad};
use site::keys::{TUNNELS_SINCE, newest_generation};

use super::{
    steering::SteeringInfo,
    tunnels::{ConnectedTunnels, LABEL_CHARS, TUNNELS_MAX},
};

/// Maximum number of gossip keys per node.
const KEYS_MAX: usize = 24;
/// Maximum length of a gossip value, in bytes.
pub(crate) const VALUE_BYTES_MAX: usize = 1024;
const _: () = assert!(TUNNELS_MAX * (LABEL_CHARS + 1) <= VALUE_BYTES_MAX);
/// Maximum number of round-trip times that a node publishes, for the peers that it measured most recently.
pub const ROUND_TRIPS_MAX: usize = 32;
/// The latency that a node publishes for an unreachable origin, in milliseconds: higher than any real one.
pub const UNREACHABLE_MS: f64 = 1e6;
/// Maximum number of origin latencies that a node publishes. Earlier versions read the first 32.
pub const ORIGINS_MAX: usize = 64;

/// The uplink from which edges count as equally fast, in bytes per second: 300 Mbit/s.
pub const FAST_UPLINK: u64 = 37_500_000;

/// A node's name: 1 to 64 characters of `a-z 0-9 . _ -`, unique in the cluster and stable across restarts. Clones share
/// the string, because every cached object records the node that fetched it.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(try_from = "String")]
#[schemars(inline, description = "A node ID.", extend("pattern" = "^[a-z0-9._-]{1,64}$"))]
pub struct NodeId(Arc<str>);

impl NodeId {
    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The text is not a node's name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a node id is 1 to 64 characters of a-z, 0-9, '.', '_' and '-', not {0:?}")]
pub struct BadNodeId(String);

impl FromStr for NodeId {
    type Err = BadNodeId;

    fn from_str(text: &str) -> Result<Self, BadNodeId> {
        let fits = (1..=64).contains(&text.len())
            && text
                .bytes()
                .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-'));
        if fits {
            Ok(Self(text.into()))
        } else {
            Err(BadNodeId(text.chars().take(80).collect()))
        }
    }
}

impl TryFrom<String> for NodeId {
    type Error = BadNodeId;

    fn try_from(text: String) -> Result<Self, BadNodeId> {
        text.parse()
    }
}

impl From<NodeId> for String {
    fn from(id: NodeId) -> Self {
        id.as_str().to_owned()
    }
}

label! {
    /// The role of a node.
    #[derive(Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "lowercase")]
    #[schemars(inline)]
    pub enum Role {
        /// Serves clients and peers from its cache.
        Edge = "edge",
        /// Distributes sites and purges, and ranks nodes; serves no content.
        Control = "control",
    }
}

label! {
    /// The lifecycle phase of a node.
    #[derive(Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "lowercase")]
    #[schemars(inline)]
    pub enum Phase {
        /// Running, but not yet able to serve all sites.
        Starting = "starting",
        /// Serving.
        Ready = "ready",
        /// Finishing its requests and getting no new ones. The node is about to exit, unless it is
        /// [drained](NodeInfo::drained).
        #[schemars(description = "Finishing its requests, and getting no new ones.")]
        Draining = "draining",
    }
}

/// The load of a node over its last gossip interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Load {
    /// Concurrent requests on the public and the peer listener.
    pub in_flight: u32,
    /// Bytes of responses sent per second.
    pub bytes_per_s: u64,
}

/// The version of a node's digest: `epoch` is new at every start, `seq` grows with every change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestVersion {
    /// The node's start time in Unix milliseconds. Digests from different epochs are unrelated.
    pub epoch: u64,
    /// Number of the last change within the epoch.
    pub seq: u64,
}

/// A node's latest description of itself.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NodeInfo {
    /// The node's name.
    pub id: NodeId,
    /// The process start time in Unix milliseconds, which distinguishes a restarted node from its previous process.
    pub generation: u64,
    /// The node's role.
    pub role: Role,
    /// The operator's label for the region, such as `eu-west`; empty when not given.
    pub region: String,
    /// The configured location. The control plane may know a better one.
    pub location: Option<GeoPoint>,
    /// Base URL for clients, without a trailing slash; may contain `{host}` (see [`site::SiteMap`]).
    pub http: String,
    /// The base URL for HTTPS; empty if the node does not serve HTTPS.
    pub https: String,
    /// `host:port` of the peer listener (edges), or of the API (control plane).
    pub peer: String,
    /// The node's gossip address.
    pub gossip: String,
    /// The key that identifies the node on links; `None` for an older version that uses plaintext.
    pub key: Option<PublicKey>,
    /// The node's lifecycle phase.
    pub phase: Phase,
    /// Whether an operator has taken the node out of service. Others see [`Phase::Draining`], but it keeps running.
    pub drained: bool,
    /// The node's load.
    pub load: Load,
    /// The version of the node's digest, if it has one.
    pub digest: Option<DigestVersion>,
    /// The position up to which the node has applied the purge log.
    pub purged: Position,
    /// Version of the site registry that the node serves (edges) or distributes (control plane).
    pub sites_version: u64,
    /// The newest generation of [site keys](site::keys) that the node knows; 0 if it is too old to announce it.
    pub site_keys: u32,
    /// Version of the certificates that the node has (edges) or distributes (control plane); 0 if there are none.
    pub certificates_version: u64,
    /// Version of the list of untrusted nodes that the node has (edges) or distributes (control
    /// plane).
    pub trust_version: u64,
    /// Measured round-trip times to other nodes, in milliseconds.
    pub round_trips_ms: BTreeMap<NodeId, f64>,
    /// The cache size in bytes, or 0 if unknown. Used as the node's weight in key placement.
    pub capacity_bytes: u64,
    /// The rate at which the node can send, as declared or measured; 0 if unknown.
    #[serde(skip)]
    pub uplink_bytes_per_s: u64,
    /// Clock skew relative to the control planes in seconds, positive if ahead. 0 if unknown, or small enough for
    /// requests between nodes.
    pub clock_ahead_s: i64,
    /// Measured latency to origins in milliseconds, by label (`upstream::placement::origin_label`).
    pub origins_ms: BTreeMap<String, f64>,
    /// The edge's state for steering by DNS.
    pub steering: SteeringInfo,
    /// The tunnels that have a connector on the edge.
    #[serde(skip)]
    pub tunnels: ConnectedTunnels,
    /// The address of an edge's admin listener; `None` for earlier versions.
    #[serde(skip)]
    pub admin: Option<std::net::SocketAddr>,
}

impl NodeInfo {
    /// Creates the description of a starting node, without measurements.
    pub fn new(id: NodeId, role: Role) -> Self {
        Self {
            id,
            generation: 0,
            role,
            region: String::new(),
            location: None,
            http: String::new(),
            https: String::new(),
            peer: String::new(),
            gossip: String::new(),
            key: None,
            phase: Phase::Starting,
            drained: false,
            load: Load::default(),
            digest: None,
            purged: Position::default(),
            sites_version: 0,
            site_keys: newest_generation(),
            certificates_version: 0,
            trust_version: 0,
            round_trips_ms: BTreeMap::new(),
            capacity_bytes: 0,
            uplink_bytes_per_s: 0,
            clock_ahead_s: 0,
            origins_ms: BTreeMap::new(),
            steering: SteeringInfo::default(),
            tunnels: ConnectedTunnels::default(),
            admin: None,
        }
    }

    /// Marks the node as ready to serve. A drained node is reported as draining instead.
    pub fn set_ready(&mut self) {
        self.phase = if self.drained {
            Phase::Draining
        } else {
            Phase::Ready
        };
    }

    /// Takes the node out of service, or puts it back, at an operator's request.
    pub fn drain(&mut self, drained: bool) {
        if self.is_leaving() {
            return;
        }
        self.drained = drained;
        if self.phase != Phase::Starting {
            self.set_ready();
        }
    }

    /// Marks the node as shutting down: it finishes its requests and then exits.
    pub fn set_leaving(&mut self) {
        self.phase = Phase::Draining;
        self.drained = false;
    }

    /// Checks whether the node is shutting down.
    pub fn is_leaving(&self) -> bool {
        self.phase == Phase::Draining && !self.drained
    }

    /// Checks whether the node is an edge that accepts new requests from clients and peers.
    pub fn is_serving_edge(&self) -> bool {
        self.role == Role::Edge && self.phase == Phase::Ready
    }

    /// Checks whether the node is a serving edge with traffic to spare for other edges.
    pub fn serves_peers(&self) -> bool {
        self.is_serving_edge() && !self.steering.is_spent
    }

    /// Returns the uplink in bytes per second, if it is known.
    pub fn uplink(&self) -> Option<u64> {
        Some(self.uplink_bytes_per_s).filter(|rate| *rate > 0)
    }

    /// Returns the uplink for comparisons with other edges: at most [`FAST_UPLINK`], which an unknown one counts as.
    pub fn compared_uplink(&self) -> u64 {
        self.uplink()
            .map_or(FAST_UPLINK, |rate| rate.min(FAST_UPLINK))
    }

    /// Returns the HTTPS URL for clients: that of the node's own listener, or of a TLS terminator in front of it.
    pub fn https_url(&self) -> Option<&str> {
        let by_others = Some(&*self.http).filter(|url| url.starts_with("https://"));
        Some(&*self.https)
            .filter(|url| !url.is_empty())
            .or(by_others)
    }

    /// Returns the `host:port` at which connectors reach the edge, if it accepts any.
    pub fn connector_address(&self) -> Option<String> {
        let authority = settings::host::authority(&self.https);
        let host = settings::host::without_port(authority);
        let port = authority[host.len()..].strip_prefix(':').unwrap_or("443");
        let host = match (host.contains("{host}"), self.steering.addresses.first()) {
            (false, _) => host.to_owned(),
            (true, Some(IpAddr::V6(address))) => format!("[{address}]"),
            (true, Some(address)) => address.to_string(),
            (true, None) => settings::host::without_port(&self.peer).to_owned(),
        };
        let accepts = self.role == Role::Edge && self.site_keys >= TUNNELS_SINCE;
        (accepts && !host.is_empty()).then(|| format!("{host}:{port}"))
    }

    /// Returns the IPv6 address at which connectors also reach the edge, if [its usual one](Self::connector_address) is
    /// an IPv4 address.
    pub fn connector_ipv6_address(&self) -> Option<String> {
        let usual: std::net::SocketAddrV4 = self.connector_address()?.parse().ok()?;
        let address = self.steering.addresses.iter().find(|one| one.is_ipv6())?;
        Some(format!("[{address}]:{}", usual.port()))
    }

    /// Returns both addresses for connectors, if the node accepts them.
    pub fn connector_addresses(&self) -> Option<(String, Option<String>)> {
        Some((self.connector_address()?, self.connector_ipv6_address()))
    }

    /// Returns this node's gossip keys and values. `id`, `generation` and `gossip` are part of chitchat's own node ID.
    pub(crate) fn to_keys(&self) -> Vec<(&'static str, String)> {
        let mut keys = vec![
            ("site_keys", self.site_keys.to_string()),
            ("role", text_of(self.role)),
            ("region", self.region.clone()),
            ("http", self.http.clone()),
            ("peer", self.peer.clone()),
            ("phase", text_of(self.phase)),
            (
                "load",
                format!("{},{}", self.load.in_flight, self.load.bytes_per_s),
            ),
            ("purge", format!("{},{}", self.purged.log, self.purged.seq)),
            ("sites", self.sites_version.to_string()),
        ];
        if let Some(point) = self.location {
            keys.push(("geo", format!("{},{}", point.latitude(), point.longitude())));
        }
        if let Some(digest) = self.digest {
            keys.push(("digest", format!("{},{}", digest.epoch, digest.seq)));
        }
        let round_trips = self.round_trips_ms.iter().take(ROUND_TRIPS_MAX);
        let origins = self.origins_ms.iter().take(ORIGINS_MAX);
        for (key, value) in [
            ("rtt", times(round_trips)),
            ("origins", times(origins)),
            ("capacity", self.capacity_bytes.to_string()),
            ("uplink", self.uplink_bytes_per_s.to_string()),
            ("clock", self.clock_ahead_s.to_string()),
            ("https", self.https.clone()),
            ("certs", self.certificates_version.to_string()),
            ("trust", self.trust_version.to_string()),
            ("drained", u8::from(self.drained).to_string()),
            ("key", self.key.map_or_else(String::new, String::from)),
            ("steering", self.steering.to_text()),
            ("tunnels", self.tunnels.0.clone()),
            (
                "admin",
                self.admin.map(|at| at.to_string()).unwrap_or_default(),
            ),
        ] {
            // Omit default values; a missing key means the same.
            if !matches!(&*value, "" | "0") {
                keys.push((key, value));
            }
        }
        debug_assert!(keys.len() <= KEYS_MAX);
        keys
    }

    /// Reads a node from its gossip keys.
    ///
    /// # Errors
    ///
    /// The first key that is missing (`role`, `phase`, `peer`) or unreadable. Such a node is left out of the view,
    /// because an incomplete description would be misleading.
    pub(crate) fn from_keys<'a>(
        id: NodeId,
        gossip: String,
        get: impl Fn(&str) -> Option<&'a str>,
    ) -> Result<Self, UnreadableNode> {
        let required = |key: &'static str| get(key).ok_or_else(|| unreadable(key, "missing"));
        let mut node = Self::new(id, value_of("role", required("role")?)?);
        node.gossip = gossip;
        node.phase = value_of("phase", required("phase")?)?;
        node.drained = get("drained").is_some_and(|value| value == "1");
        node.peer = required("peer")?.to_owned();
        let key = get("key").map(|text| text.parse().map_err(|_| unreadable("key", text)));
        node.key = key.transpose()?;
        node.http = get("http").unwrap_or_default().to_owned();
        node.https = get("https").unwrap_or_default().to_owned();
        node.region = get("region").unwrap_or_default().to_owned();
        node.steering = get("steering")
            .map(SteeringInfo::from_text)
            .unwrap_or_default();
        node.tunnels = ConnectedTunnels(get("tunnels").unwrap_or_default().to_owned());
        node.admin = get("admin").and_then(|text| text.parse().ok());
        if let Some(text) = get("geo") {
            let (latitude, longitude): (f64, f64) = pair("geo", text)?;
            node.location =
                Some(GeoPoint::new(latitude, longitude).ok_or_else(|| unreadable("geo", text))?);
        }
        let (in_flight, bytes_per_s) = get("load").map_or(Ok((0, 0)), |text| pair("load", text))?;
        node.load = Load {
            in_flight,
            bytes_per_s,
        };
        if let Some(text) = get("digest") {
            let (epoch, seq) = pair("digest", text)?;
            node.digest = Some(DigestVersion { epoch, seq });
        }
        let (log, seq) = get("purge").map_or(Ok((0, 0)), |text| pair("purge", text))?;
        node.purged = Position { log, seq };
        node.sites_version = get("sites").map_or(Ok(0), |text| number("sites", text))?;
        node.site_keys = get("site_keys").map_or(Ok(0), |text| number("site_keys", text))?;
        node.certificates_version = get("certs").map_or(Ok(0), |text| number("certs", text))?;
        node.trust_version = get("trust").map_or(Ok(0), |text| number("trust", text))?;
        node.capacity_bytes = get("capacity").map_or(Ok(0), |text| number("capacity", text))?;
        node.uplink_bytes_per_s = get("uplink").map_or(Ok(0), |text| number("uplink", text))?;
        node.clock_ahead_s = get("clock").map_or(Ok(0), |text| number("clock", text))?;
        for time in times_of("rtt", get("rtt"), ROUND_TRIPS_MAX) {
            let (id, ms) = time?;
            let id = id.parse().map_err(|_| unreadable("rtt", id))?;
            node.round_trips_ms.insert(id, ms);
        }
        for time in times_of("origins", get("origins"), ORIGINS_MAX) {
            let (site, ms) = time?;
            node.origins_ms.insert(site.to_owned(), ms);
        }
        Ok(node)
    }
}

/// Formats `name=milliseconds` pairs, as many as fit in one gossip value.
fn times<'a>(named: impl Iterator<Item = (&'a (impl fmt::Display + 'a), &'a f64)>) -> String {
    let mut text = String::new();
    for (name, ms) in named {
        let one = format!("{name}={ms:.1}");
        if text.len() + one.len() + 1 > VALUE_BYTES_MAX {
            break;
        }
        if !text.is_empty() {
            text.push(',');
        }
        text.push_str(&one);
    }
    text
}

/// Parses up to `max` pairs of `name=milliseconds`.
fn times_of<'a>(
    key: &'static str,
    text: Option<&'a str>,
    max: usize,
) -> impl Iterator<Item = Result<(&'a str, f64), UnreadableNode>> {
    let all = text.into_iter().flat_map(|text| text.split(','));
    all.take(max).map(move |one| {
        let (name, ms) = one.split_once('=').ok_or_else(|| unreadable(key, one))?;
        let ms: f64 = number(key, ms)?;
        if ms.is_finite() && ms >= 0.0 {
            Ok((name, ms))
        } else {
            Err(unreadable(key, one))
        }
    })
}

/// A gossip key that is missing or unreadable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("gossip key {key:?} is unreadable: {value:?}")]
pub(crate) struct UnreadableNode {
    key: &'static str,
    value: String,
}

fn unreadable(key: &'static str, value: &str) -> UnreadableNode {
    UnreadableNode {
        key,
        value: value.chars().take(80).collect(),
    }
}

fn number<T: FromStr>(key: &'static str, text: &str) -> Result<T, UnreadableNode> {
    text.parse().map_err(|_| unreadable(key, text))
}

fn pair<A: FromStr, B: FromStr>(key: &'static str, text: &str) -> Result<(A, B), UnreadableNode> {
    let (a, b) = text.split_once(',').ok_or_else(|| unreadable(key, text))?;
    Ok((number(key, a)?, number(key, b)?))
}

/// Returns the serde name of a unit variant.
fn text_of<T: Serialize>(value: T) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(text)) => text,
        _ => unreachable!("unit variants are strings"),
    }
}

fn value_of<T: for<'de> Deserialize<'de>>(
    key: &'static str,
    text: &str,
) -> Result<T, UnreadableNode> {
    serde_json::from_value(serde_json::Value::String(text.to_owned()))
        .map_err(|_| unreadable(key, text))
}

/// Returns the node's name: `node.id`, or else the host name.
///
/// # Errors
///
/// The name is not a valid node ID.
pub fn node_id(id: Option<&str>, host_name: &str) -> Result<NodeId, BadConfig> {
    match id {
        Some(id) => {
            let plain = id.trim().to_ascii_lowercase();
            let read: Result<NodeId, _> = plain.parse().or_else(|_| id.parse());
            read.map_err(|e| bad("node.id", e))
        }
        None => host_name.to_ascii_lowercase().parse().map_err(|e| {
            let reason = format!("not set, and the host name is not a valid node ID: {e}");
            bad("node.id", reason)
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "zGT3x3-pfei4tL6YgAK4F99DlL4kkDHlwvA3dwp7gGg";

    fn sample() -> NodeInfo {
        let mut node = NodeInfo::new("edge-1".parse().unwrap(), Role::Edge);
        node.region = "eu".into();
        node.location = GeoPoint::new(50.1, 8.7);
        node.http = "http://edge-1:8080".into();
        node.https = "https://edge-1:8443".into();
        node.peer = "edge-1:7947".into();
        node.gossip = "10.0.0.1:7946".into();
        node.phase = Phase::Draining;
        node.drained = true;
        node.key = Some(KEY.parse().unwrap());
        node.load = Load {
            in_flight: 3,
            bytes_per_s: 1_000_000,
        };
        node.digest = Some(DigestVersion { epoch: 7, seq: 42 });
        node.sites_version = 5;
        node.certificates_version = 6;
        node.trust_version = 7;
        node.purged = Position { log: 9, seq: 4 };
        node.round_trips_ms.insert("edge-2".parse().unwrap(), 12.5);
        node.capacity_bytes = 10 << 30;
        node.uplink_bytes_per_s = 2_500_000;
        node.clock_ahead_s = -3_600;
        node.origins_ms.insert("www".into(), 31.5);
        node
    }

    fn read(keys: &[(&'static str, String)]) -> Result<NodeInfo, UnreadableNode> {
        NodeInfo::from_keys("edge-1".parse().unwrap(), "10.0.0.1:7946".into(), |key| {
            keys.iter()
                .find(|(k, _)| *k == key)
                .map(|(_, v)| v.as_str())
        })
    }

    #[test]
    fn node_info_round_trips_through_gossip_keys() {
        let keys = sample().to_keys();
        assert_eq!(read(&keys).unwrap(), sample());
        assert!(keys.len() <= KEYS_MAX, "{keys:?}");
    }

    #[test]
    fn draining_can_be_undone_unless_the_node_is_leaving() {
        let mut node = NodeInfo::new("edge-1".parse().unwrap(), Role::Edge);
        let seen = |node: &NodeInfo| (node.phase, node.is_leaving());
        node.drain(true);
        assert_eq!(seen(&node), (Phase::Starting, false));
        node.set_ready();
        assert_eq!(seen(&node), (Phase::Draining, false));
        node.drain(false);
        assert_eq!(seen(&node), (Phase::Ready, false));
        node.drain(true);
        node.set_leaving();
        assert_eq!(seen(&node), (Phase::Draining, true));
        // Draining has no effect once the node is leaving.
        for drained in [true, false] {
            node.drain(drained);
            assert_eq!(seen(&node), (Phase::Draining, true));
        }
    }

    #[test]
    fn an_invalid_or_missing_gossip_key_is_named_in_the_error() {
        for (key, value) in [
            ("geo", "91,0"),
            ("load", "x,1"),
            ("rtt", "edge-2=NaN"),
            ("origins", "www=-1"),
            ("capacity", "much"),
            ("clock", "late"),
            ("certs", "some"),
            ("key", "none"),
            ("phase", "?"),
        ] {
            let mut keys = sample().to_keys();
            keys.iter_mut().find(|(k, _)| *k == key).unwrap().1 = value.into();
            assert_eq!(read(&keys).unwrap_err().key, key);
        }
        let keys: Vec<_> = sample()
            .to_keys()
            .into_iter()
            .filter(|(k, _)| *k != "peer")
            .collect();
        assert_eq!(read(&keys).unwrap_err().key, "peer");
    }

    #[test]
    fn node_ids_are_host_name_like() {
        for bad in ["", "Edge", "a b", "a/b", &"x".repeat(65)] {
            assert!(bad.parse::<NodeId>().is_err(), "{bad:?}");
        }
        assert!("edge-1.fra_2".parse::<NodeId>().is_ok());
    }

    #[test]
    fn a_node_has_its_name_in_lower_case() {
        for (id, name) in [(Some(" FRA-1 "), "fra-1"), (None, "host-1")] {
            assert_eq!(node_id(id, "Host-1").unwrap().as_str(), name);
        }
        assert!(node_id(Some("fra 1"), "h").is_err());
    }

    #[test]
    fn connectors_get_an_address_without_a_placeholder() {
        for (https, public, expected) in [
            ("", "", None),
            (
                "https://fra.example.com",
                "192.0.2.1",
                Some("fra.example.com:443"),
            ),
            ("https://[2001:db8::1]:8443", "", Some("[2001:db8::1]:8443")),
            (
                "https://{host}.fra.example.com",
                "2001:db8::1",
                Some("[2001:db8::1]:443"),
            ),
            ("https://{host}:8443", "", Some("peer.example.com:8443")),
        ] {
            let mut node = NodeInfo::new("a".parse().unwrap(), Role::Edge);
            node.https = https.to_owned();
            node.peer = "peer.example.com:7947".to_owned();
            node.steering.addresses.extend(public.parse::<IpAddr>());
            assert_eq!(node.connector_address().as_deref(), expected, "{https}");
            node.site_keys = TUNNELS_SINCE - 1;
            assert_eq!(node.connector_address(), None);
        }
    }
}
