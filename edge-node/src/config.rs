//! The configuration file ([`ConfigFile`]), and the validated configuration ([`Config`]) that all other parts use.

mod advertise;
mod cache;
mod dns;
mod log;
pub(crate) mod site_files;

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use certificate::acme::{Acme, AcmeSection};
use crypto::secret::{ClusterSecret, SecretFiles};
use geo::{Database, GeoPoint};
use link::PlainLinks;
use membership::node::{NodeId, node_id};
use runtime::process::directory::to_absolute;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serve::{FloodProtectionConfig, config::LimitsSection};
use settings::{
    BadConfig, bad, check_gossip, directory, host_and_port, is_default, listen,
    network::{Network, is_private},
    quantity::{Bytes, Share, Span},
    require, require_range,
};
use site::{Site, SiteSet};
use wire::Zone;

pub use self::{
    advertise::AdvertiseSection,
    cache::{CacheSection, DISK_BYTES_MIN, PURGE_SCOPES},
    dns::{DnsSection, TrafficSection},
    log::{AccessLogSection, LogSection},
};
use crate::telemetry::records::log::AccessLogConfig;

/// The configuration file, as written. Every key can also come from the environment
/// (`EDGE_CACHE__MEMORY=64MiB`).
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ConfigFile {
    /// The name and location of this node.
    pub node: NodeSection,
    /// Addresses to listen on.
    pub listen: ListenSection,
    /// Addresses at which others reach this node.
    pub advertise: AdvertiseSection,
    /// The cluster settings; without a secret, the node is standalone.
    pub cluster: ClusterSection,
    /// Memory and disk for objects.
    pub cache: CacheSection,
    /// Limits on clients.
    pub limits: LimitsSection,
    /// Transfers between edges.
    pub peer: PeerSection,
    /// The geo database.
    #[serde(skip_serializing_if = "is_default")]
    pub geo: GeoSection,
    /// The zone, in a cluster without a control plane.
    #[serde(skip_serializing_if = "is_default")]
    pub dns: DnsSection,
    /// The limits of this machine's network connection.
    #[serde(skip_serializing_if = "is_default")]
    pub traffic: TrafficSection,
    /// The access log.
    #[serde(skip_serializing_if = "is_default")]
    pub log: LogSection,
    /// Sites, used when no control plane distributes them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub site: Vec<Site>,
    /// Certificates in PEM files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub certificate: Vec<CertificateSection>,
    /// The ACME CAs, on a standalone edge.
    #[serde(skip_serializing_if = "is_default")]
    pub acme: AcmeSection,
}

/// `[node]`
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct NodeSection {
    /// Name in the cluster; the host name when absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Region label, such as `eu-west`.
    pub region: String,
    /// The node's latitude in degrees north. Set both `latitude` and `longitude`, or neither.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latitude: Option<f64>,
    /// The node's longitude in degrees east.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub longitude: Option<f64>,
    /// Directory for objects, sites, rankings and certificates.
    pub data_dir: PathBuf,
}

impl Default for NodeSection {
    fn default() -> Self {
        Self {
            id: None,
            region: String::new(),
            latitude: None,
            longitude: None,
            data_dir: PathBuf::from("./data"),
        }
    }
}

/// `[listen]`
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ListenSection {
    /// Address for clients: HTTP/1.1 and cleartext HTTP/2. `":80"` means all addresses, IPv6 and IPv4.
    #[serde(deserialize_with = "listen::address")]
    pub http: SocketAddr,
    /// Address for clients with TLS: HTTP/1.1 and HTTP/2. If unset, HTTPS is off.
    #[serde(
        deserialize_with = "listen::optional",
        skip_serializing_if = "Option::is_none"
    )]
    pub https: Option<SocketAddr>,
    /// Whether HTTP/3 is enabled, over UDP on the port of `https`. Experimental.
    pub http3: bool,
    /// Proxies in front of this node whose `X-Forwarded-For`, `X-Forwarded-Proto` and `Forwarded` headers are trusted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub trusted_proxies: Vec<Network>,
    /// Proxies that start their connections with a PROXY header, version 1 or 2. It is rejected from all other clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub proxy_protocol: Vec<Network>,
    /// Addresses for DNS queries, over UDP and TCP. `":53"` means the machine's outward addresses.
    #[serde(
        deserialize_with = "listen::several",
        skip_serializing_if = "Vec::is_empty"
    )]
    #[schemars(extend("type" = ["string", "array"]))]
    pub dns: Vec<SocketAddr>,
    /// Address for peers.
    #[serde(deserialize_with = "listen::address")]
    pub peer: SocketAddr,
    /// Address for gossip (UDP).
    #[serde(deserialize_with = "listen::gossip")]
    pub gossip: SocketAddr,
    /// Address for the operator and Prometheus.
    #[serde(deserialize_with = "listen::address")]
    pub admin: SocketAddr,
}

impl ListenSection {
    /// Checks whether proxies in front of this node are configured.
    pub fn has_proxies(&self) -> bool {
        !self.trusted_proxies.is_empty() || !self.proxy_protocol.is_empty()
    }

    /// Checks that the listen addresses do not conflict. `has_peers` says whether the peer listener is used.
    fn check(&self, has_peers: bool) -> Result<(), BadConfig> {
        listen::check_conflicts(&[
            ("listen.http", Some(self.http)),
            ("listen.https", self.https),
            ("listen.admin", Some(self.admin)),
            ("listen.dns", self.dns.first().copied()),
            ("listen.peer", has_peers.then_some(self.peer)),
        ])
    }
}

impl Default for ListenSection {
    fn default() -> Self {
        Self {
            http: ([0, 0, 0, 0], 8080).into(),
            https: None,
            http3: false,
            trusted_proxies: Vec::new(),
            proxy_protocol: Vec::new(),
            dns: Vec::new(),
            peer: ([0, 0, 0, 0], 7947).into(),
            gossip: ([0, 0, 0, 0], 7946).into(),
            admin: ([127, 0, 0, 1], 9090).into(),
        }
    }
}

/// `[[certificate]]`: a certificate in PEM files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateSection {
    /// Name by which a site's `tls` chooses this certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The certificate chain, server certificate first.
    pub cert: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// `[cluster]`
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterSection {
    /// Name of the cluster; nodes with a different cluster name are ignored.
    pub name: String,
    /// Gossip addresses (`host:port`) of some nodes.
    pub seeds: Vec<String>,
    /// Base URLs of the control planes; the first that responds is used.
    pub control_plane: Vec<String>,
    /// File with the cluster's secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<PathBuf>,
    /// Time between gossip rounds.
    pub gossip_interval: Span,
    /// Bytes per second of popular objects and page files that this node sends ahead, on average; 0: none.
    pub offers: Bytes,
    /// Overrides for the advertised addresses of some peers: id → `host:port`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub reach: BTreeMap<String, String>,
    /// The nodes with which this node may communicate without TLS.
    pub plain_links: PlainLinks,
}

impl Default for ClusterSection {
    fn default() -> Self {
        Self {
            name: "cdn".into(),
            seeds: Vec::new(),
            control_plane: Vec::new(),
            secret_file: None,
            gossip_interval: Span(Duration::from_millis(300)),
            offers: Bytes(8 << 20),
            reach: BTreeMap::new(),
            plain_links: PlainLinks::default(),
        }
    }
}

/// `[peer]`
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PeerSection {
    /// Concurrent uploads to peers; further requests get "busy", and the peer tries another node.
    pub uploads: usize,
    /// Total upload rate in bytes per second; 0 for no limit. While running uploads have a backlog of more than a
    /// second, further requests get "busy".
    pub upload_bytes_per_s: Bytes,
    /// Has no effect.
    pub hedge: bool,
    /// Share of the objects from other nodes that is compared with the origin, in the background.
    pub audits: Share,
    /// How many nodes must have fetched an object from the origin before this one takes it from peers: 1 or 2.
    pub witnesses: usize,
    /// Whether visitors' headers may be sent to other nodes. If not, requests with such headers bypass the shield and
    /// go to the origin.
    pub share_headers: bool,
}

impl Default for PeerSection {
    fn default() -> Self {
        Self {
            uploads: 256,
            upload_bytes_per_s: Bytes(0),
            hedge: true,
            audits: Share::PER_MILLE,
            witnesses: 1,
            share_headers: true,
        }
    }
}

/// Minimum of `peer.upload_bytes_per_s`. At this rate, the first response to a peer (4 MiB) already takes half of the
/// peer's timeout.
const UPLOAD_BYTES_PER_S_MIN: u64 = 256 << 10;

/// `[geo]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct GeoSection {
    /// Path of a MaxMind City or Country database, or `"built-in"` for the bundled one. If unset, the bundled one is
    /// used while access rules or the access log refer to countries. With `"none"`, every country is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
}

/// The validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// Name in the cluster.
    pub id: NodeId,
    /// This node's region label.
    pub region: String,
    /// Coordinates of this node.
    pub location: Option<GeoPoint>,
    /// Directory for objects, sites, rankings and certificates.
    pub data_dir: PathBuf,
    /// Addresses to listen on.
    pub listen: ListenSection,
    /// Addresses at which others reach this node.
    pub advertise: AdvertiseSection,
    /// The cluster, if this node is in one.
    pub cluster: Option<ClusterConfig>,
    /// The sites in the configuration file.
    pub sites: SiteSet,
    /// Certificates in PEM files.
    pub certificates: Vec<CertificateSection>,
    /// The ACME CAs.
    pub acme: Acme,
    /// Memory and disk for objects.
    pub cache: CacheSection,
    /// Limits on clients.
    pub limits: LimitsSection,
    /// Transfers between edges.
    pub peer: PeerSection,
    /// The geo database.
    pub database: Database,
    /// Whether the geo database is used even if no site refers to countries.
    pub counts_countries: bool,
    /// The zone in the configuration file.
    pub zone: Option<Arc<Zone>>,
    /// The limits of this machine's network connection.
    pub traffic: TrafficSection,
    /// The access log, if there is one.
    pub access_log: Option<AccessLogConfig>,
}

impl Config {
    /// Checks whether a control plane distributes sites and certificates.
    pub fn has_control_plane(&self) -> bool {
        let cluster = self.cluster.as_ref();
        cluster.is_some_and(|cluster| !cluster.control_planes.is_empty())
    }
}

/// The cluster of this node.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// Name of the cluster.
    pub name: String,
    /// Gossip addresses (`host:port`) of some nodes.
    pub seeds: Vec<String>,
    /// Base URLs of the control planes.
    pub control_planes: Vec<String>,
    /// The secret that all nodes share.
    pub secret: ClusterSecret,
    /// Time between gossip rounds.
    pub gossip_interval: Duration,
    /// Bytes per second of popular objects and page files that this node sends ahead; 0: none.
    pub offers: Bytes,
    /// Overrides for the advertised addresses of some peers.
    pub reach: HashMap<NodeId, String>,
    /// The nodes with which this node may communicate without TLS.
    pub plain_links: PlainLinks,
}

impl ConfigFile {
    /// Validates every value and reads the secret. If `node.id` is unset, `host_name` is used as the node ID.
    ///
    /// # Errors
    ///
    /// Returns the first key with an invalid value.
    pub fn check(self, host_name: &str) -> Result<Config, BadConfig> {
        let id = node_id(self.node.id.as_deref(), host_name)?;
        let location = GeoPoint::from_config(self.node.latitude, self.node.longitude);
        let location = location.map_err(|reason| bad("node.latitude", reason))?;
        let region = &self.node.region;
        let is_label = region.len() <= 64 && !region.chars().any(char::is_control);
        require(is_label, "node.region", "at most 64 printable characters")?;
        self.cache.check(&self.node.data_dir)?;
        require(
            !self.listen.http3 || self.listen.https.is_some(),
            "listen.http3",
            "HTTP/3 uses the port of listen.https, which is not set; set https = \":443\", or remove http3",
        )?;
        self.listen.check(self.cluster.secret_file.is_some())?;
        settings::tolerable(self.advertise.check())?;
        self.limits.check()?;
        self.peer.check()?;
        let zone = dns::check(&self)?.map(Arc::new);
        let sites = SiteSet {
            version: 0,
            sites: self.site,
        };
        let sites = sites.validated().map_err(|e| bad("site", e))?;
        let has_control = !self.cluster.control_plane.is_empty();
        directory("node.data_dir", &self.node.data_dir)?;
        let data_dir = to_absolute(self.node.data_dir);
        let cluster = self.cluster.check(&data_dir)?;
        require(
            has_control || !sites.sites.is_empty(),
            "site",
            "nothing to serve: add a [[site]], or set cluster.control_plane",
        )?;
        let acme = self.acme.check().map_err(|e| bad(e.key, e.reason))?;
        let access_log = self.log.access.check()?;
        let logs_countries = |log: &AccessLogConfig| log.format.uses_country();
        Ok(Config {
            id,
            region: self.node.region,
            location,
            data_dir,
            listen: self.listen,
            advertise: self.advertise,
            cluster,
            sites,
            certificates: self.certificate,
            acme,
            cache: self.cache,
            limits: self.limits,
            peer: self.peer,
            database: Database::from_config(self.geo.database.as_deref()),
            counts_countries: self.geo.database.is_some()
                || access_log.as_ref().is_some_and(logs_countries),
            zone,
            traffic: self.traffic,
            access_log,
        })
    }
}

impl Config {
    /// Checks whether `address` belongs to a single client. Trusted proxies carry many visitors, and so may addresses
    /// that are exempt from the connection limit. A private address may hide all visitors: it can be a container's
    /// host, or a proxy that is missing from the configuration.
    pub(crate) fn is_one_client(&self, address: IpAddr) -> bool {
        let mut proxies = self.listen.trusted_proxies.iter();
        !is_private(address)
            && !proxies.any(|network| network.contains(address))
            && self.limits.connections_max(address).is_some()
    }

    /// Returns the settings for flood protection.
    pub(crate) fn protection(&self) -> FloodProtectionConfig {
        FloodProtectionConfig {
            limits: self.limits.clone(),
            trusted_proxies: self.listen.trusted_proxies.clone(),
        }
    }
}

impl PeerSection {
    fn check(&self) -> Result<(), BadConfig> {
        require(self.uploads > 0, "peer.uploads", "0 would refuse all peers")?;
        let rate = self.upload_bytes_per_s;
        let min = Bytes(UPLOAD_BYTES_PER_S_MIN);
        let reason = format!("must be 0 for no limit, or at least {min}, not {rate}");
        let is_valid = rate.0 == 0 || rate.0 >= UPLOAD_BYTES_PER_S_MIN;
        require(is_valid, "peer.upload_bytes_per_s", reason)?;
        let reason = format!(
            "must be 1 to trust every node, or 2 to accept from peers only objects that two nodes fetched, not {}",
            self.witnesses
        );
        require(matches!(self.witnesses, 1 | 2), "peer.witnesses", reason)
    }
}

/// Validates the URL of a control plane; a bare `host:port` means HTTP.
fn control_plane(text: &str) -> Result<String, BadConfig> {
    let url = if text.contains("://") {
        text.to_owned()
    } else {
        host_and_port("cluster.control_plane", text.trim_end_matches('/'))?;
        format!("http://{text}")
    };
    let is_valid = url.parse::<http::Uri>().is_ok_and(|u| {
        u.scheme_str() == Some("http") && u.authority().is_some() && u.path() == "/"
    });
    let reason = format!(
        "{text:?} is not http://host:port, such as http://control.example.com:7900 (nodes add TLS automatically)"
    );
    require(is_valid, "cluster.control_plane", reason)?;
    Ok(url)
}

impl ClusterSection {
    /// Validates the section and reads the secret. `data_dir` may hold a newer secret than the configured file.
    fn check(self, data_dir: &Path) -> Result<Option<ClusterConfig>, BadConfig> {
        let Some(file) = self.secret_file else {
            let is_standalone = self.seeds.is_empty() && self.control_plane.is_empty();
            let reason = "required with cluster.seeds and cluster.control_plane: without a secret, anybody could join";
            require(is_standalone, "cluster.secret_file", reason)?;
            return Ok(None);
        };
        let secret = ClusterSecret::load_effective(SecretFiles {
            operator_file: to_absolute(file),
            data_dir: data_dir.to_owned(),
            distributes: false,
        });
        let secret = secret.map_err(|e| bad("cluster.secret_file", e))?;
        check_gossip(&self.name, &self.seeds, self.gossip_interval)?;
        let control_planes = self.control_plane.iter().map(|url| control_plane(url));
        let control_planes = control_planes.collect::<Result<_, _>>()?;
        let mut reach = HashMap::new();
        for (id, address) in self.reach {
            host_and_port("cluster.reach", &address)?;
            reach.insert(id.parse().map_err(|e| bad("cluster.reach", e))?, address);
        }
        Ok(Some(ClusterConfig {
            name: self.name,
            seeds: self.seeds,
            control_planes,
            secret,
            gossip_interval: self.gossip_interval.0,
            offers: self.offers,
            reach,
            plain_links: self.plain_links,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Config, String> {
        let file: ConfigFile = toml::from_str(text).map_err(|e| e.to_string())?;
        file.check("host-1").map_err(|e| e.to_string())
    }

    const SITE: &str = "[[site]]\nname = \"a\"\nhosts = [\"*\"]\norigins = [\"http://o:80\"]\n";

    #[test]
    fn one_site_is_a_complete_configuration() {
        let config = parse(SITE).unwrap();
        assert_eq!(config.id.as_str(), "host-1");
        assert!(config.cluster.is_none());
    }

    #[test]
    fn shared_addresses_do_not_count_as_one_client() {
        let text = "[listen]\ntrusted_proxies = ['198.51.100.0/24']\n[limits]\nexempt = ['203.0.113.0/24']\n\
                    [[site]]\nname = 'www'\nhosts = ['*']\norigins = ['http://o']";
        let file: ConfigFile = toml::from_str(text).unwrap();
        let config = file.check("edge-1").unwrap();
        for (address, is_one) in [
            ("192.0.2.1", true),
            ("2001:db8::1", true),
            ("198.51.100.1", false),
            ("203.0.113.1", false),
            ("172.17.0.1", false),
        ] {
            let found = config.is_one_client(address.parse().unwrap());
            assert_eq!(found, is_one, "{address}");
        }
    }

    #[test]
    fn countries_are_counted_only_with_a_json_log_or_an_explicit_geo_database() {
        for (settings, counts, database) in [
            ("", false, Database::BuiltIn),
            ("[log.access]\nto = '/log'", false, Database::BuiltIn),
            (
                "[log.access]\nto = '/log'\nformat = 'json'",
                true,
                Database::BuiltIn,
            ),
            ("[geo]\ndatabase = 'built-in'", true, Database::BuiltIn),
            ("[geo]\ndatabase = '/a'", true, Database::File("/a".into())),
        ] {
            let config = parse(&format!("{settings}\n{SITE}")).unwrap();
            assert_eq!(config.counts_countries, counts, "{settings}");
            assert_eq!(config.database, database, "{settings}");
        }
    }

    /// The example is commented out in `edge.toml`, so only this test would notice an unknown key in it.
    #[test]
    fn the_example_site_is_valid() {
        let shipped = include_str!("../../deploy/edge.toml");
        let (_, example) = shipped.split_once("\n# [[site]]\n").unwrap();
        let is_setting = |line: &&str| {
            let key = line.split_once(" = ").map_or("", |(key, _)| key);
            line.starts_with('[') || (!key.is_empty() && !key.contains(' '))
        };
        let settings = example.lines().filter_map(|line| line.strip_prefix("# "));
        let settings: Vec<_> = settings.filter(is_setting).collect();
        let config = parse(&format!("[[site]]\n{}", settings.join("\n"))).unwrap();
        let [site] = &config.sites.sites[..] else {
            panic!("{:?}", config.sites);
        };
        assert_eq!((site.rule.len(), site.access.len()), (2, 4));
        assert!(site.bypass.cookies[0].matches(b"sessionid") && site.query.sort);
    }

    #[test]
    fn a_control_plane_has_a_url() {
        for (text, url) in [
            ("http://control:7900", Some("http://control:7900")),
            ("control:7900", Some("http://control:7900")),
            ("http://control", Some("http://control")),
            ("control", None),
            ("https://control:7900", None),
            ("http://control:7900/v1", None),
            ("", None),
        ] {
            assert_eq!(control_plane(text).ok().as_deref(), url, "{text}");
        }
    }

    #[test]
    fn errors_name_the_invalid_key() {
        for (text, key) in [
            ("[node]\nlatitude = 91.0\nlongitude = 0.0", "node.latitude"),
            ("[node]\nlatitude = 1.0", "node.latitude"),
            ("[node]\nid = \"A B\"", "node.id"),
            ("[cache]\ndisk = \"1MiB\"", "cache.disk"),
            ("[cache]\nobject_max = 0", "cache.object_max"),
            ("[cache]\nobject_max = 100", "write \"100MiB\""),
            ("[cache]\nmemory = 256", "cache.memory: 256B is too small"),
            ("[limits]\nbody = 10", "limits.body: 10B is too small"),
            ("[limits]\nfills = 0", "limits.fills"),
            ("[listen]\nhttps = ':8080'", "is also used by listen.http"),
            ("[limits]\nfills = 1048577", "limits.fills"),
            ("[limits]\nhead = \"4KiB\"", "limits.head"),
            ("[limits]\nhead_fields = 257", "limits.head_fields"),
            ("[limits]\nexempt = [\"10.0.0.1/8\"]", "exempt"),
            ("[peer]\nuploads = 0", "peer.uploads"),
            (
                "[peer]\nupload_bytes_per_s = \"255KiB\"",
                "peer.upload_bytes_per_s",
            ),
            ("[peer]\nwitnesses = 0", "peer.witnesses: must be 1 to"),
            ("[peer]\nwitnesses = 3", "or 2 to accept"),
            ("[limits]\nhead_timeout = \"0s\"", "limits.head_timeout"),
            ("[cluster]\nseeds = [\"a:1\"]", "cluster.secret_file"),
            ("[advertise]\nhttp = \"http://{HOST}:80\"", "advertise.http"),
            ("[advertise]\npeer = \"fra-1\"", "advertise.peer"),
            (
                "[cluster]\nsecret_file = \"/nonexistent\"",
                "cluster.secret_file",
            ),
        ] {
            let error = parse(&format!("{text}\n{SITE}")).unwrap_err();
            assert!(error.contains(key), "{text}: {error}");
        }
        assert!(parse("").unwrap_err().contains("nothing to serve"));
        assert!(
            parse("[cache]\nmemmory = 1")
                .unwrap_err()
                .contains("memmory")
        );
    }
}
