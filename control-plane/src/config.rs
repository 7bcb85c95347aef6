//! The configuration as written ([`ConfigFile`]), and after validation at startup ([`Config`]).

mod dns;
mod store;
mod webhook;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use certificate::acme::{Acme, AcmeSection};
use crypto::secret::{ClusterSecret, SecretFiles, generate, local::SECRET_FILE};
use geo::{Database, GeoPoint};
use link::PlainLinks;
use membership::{
    SEEDS_MAX,
    node::{NodeId, node_id},
};
use runtime::process::directory::to_absolute;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{
    BadConfig, bad, check_gossip, directory, hosts_and_ports, listen, network::Network,
    quantity::Span, require,
};
use site::{Site, SiteSet, private_origins::PrivateOrigins};

pub use self::{
    dns::{DnsConfig, DnsSection},
    store::{EtcdSection, StoreAddress},
    webhook::{Webhook, WebhookFormat, WebhookSection},
};
use crate::{
    nodes::topology::geolocation::{NETWORKS_MAX, NetworkPlace},
    sites::{change::check_size, switches::check_unset},
};

/// Prefix of the environment variables of this process.
pub(crate) const ENV_PREFIX: &str = "CONTROL_PLANE_";
/// The environment variable with the control plane's URL, for commands.
pub(crate) const API_VARIABLE: &str = "CONTROL_PLANE_API";
/// The environment variable with the API token, for commands.
pub(crate) const TOKEN_VARIABLE: &str = "CONTROL_PLANE_TOKEN";
/// The environment variable with the path of a token file.
pub(crate) const TOKEN_FILE_VARIABLE: &str = "CONTROL_PLANE_TOKEN_FILE";
/// The environment variable with the path of the CA certificates that commands trust.
pub(crate) const API_CA_VARIABLE: &str = "CONTROL_PLANE_API_CA";
/// Environment variables that have the prefix, but are not configuration keys.
pub(crate) const COMMAND_VARIABLES: [&str; 4] = [
    API_VARIABLE,
    API_CA_VARIABLE,
    TOKEN_VARIABLE,
    TOKEN_FILE_VARIABLE,
];

/// The configuration file, as written. Every key can also come from the environment
/// (`CONTROL_PLANE_LISTEN__HTTP=127.0.0.1:7900`).
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ConfigFile {
    /// The store for tokens, sites and the purge log: `"embedded"`, in the data directory, or
    /// `"etcd://host:2379,host2:2379"`, for several redundant control planes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<String>,
    /// Access to etcd.
    pub etcd: EtcdSection,
    /// Name and data directory of this node.
    pub node: NodeSection,
    /// Addresses to listen on.
    pub listen: ListenSection,
    /// The addresses at which other nodes reach this one.
    pub advertise: AdvertiseSection,
    /// The cluster that this control plane belongs to.
    pub cluster: ClusterSection,
    /// Access to the API.
    pub api: ApiSection,
    /// Geolocation of addresses.
    pub geo: GeoSection,
    /// Steering by DNS.
    pub dns: DnsSection,
    /// Steering by redirect.
    pub steer: SteerSection,
    /// The ACME CAs that issue certificates for sites with `tls = "auto"`.
    pub acme: AcmeSection,
    /// Limits on client connections.
    pub limits: LimitsSection,
    /// The origins allowed for sites that are created through the API.
    pub origins: OriginsSection,
    /// Where the doctor's findings are sent.
    pub webhook: WebhookSection,
    /// Sites defined in this file. They can only be changed here, until `control-plane sites adopt` hands one over.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub site: Vec<Site>,
}

/// `[node]`
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct NodeSection {
    /// The node's name in the cluster; defaults to the host name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The data directory.
    pub data_dir: PathBuf,
}

impl Default for NodeSection {
    fn default() -> Self {
        Self {
            id: None,
            data_dir: PathBuf::from("./control-plane-data"),
        }
    }
}

/// `[listen]`
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ListenSection {
    /// The address for the API, the control room and metrics.
    #[serde(deserialize_with = "listen::address")]
    pub http: SocketAddr,
    /// The address for gossip (UDP).
    #[serde(deserialize_with = "listen::gossip")]
    pub gossip: SocketAddr,
    /// The address that redirects clients to edges.
    #[serde(deserialize_with = "listen::address")]
    pub steer: SocketAddr,
    /// The address that redirects HTTPS clients to edges, using the edges' certificates. Disabled if absent.
    #[serde(
        deserialize_with = "listen::optional",
        skip_serializing_if = "Option::is_none"
    )]
    pub steer_https: Option<SocketAddr>,
}

impl Default for ListenSection {
    fn default() -> Self {
        Self {
            http: ([0, 0, 0, 0], 7900).into(),
            gossip: ([0, 0, 0, 0], 7946).into(),
            steer: ([0, 0, 0, 0], 8088).into(),
            steer_https: None,
        }
    }
}

/// `[advertise]`: each key defaults to the address in `[listen]`, or to the machine's outward address if that one is a
/// wildcard.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AdvertiseSection {
    /// `host:port` of the API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// `host:port` of gossip.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gossip: Option<String>,
}

/// `[cluster]`
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterSection {
    /// Name of the cluster; messages from nodes with another cluster name are dropped.
    pub name: String,
    /// Gossip addresses (`host:port`) of other nodes to contact first.
    pub seeds: Vec<String>,
    /// File with the cluster secret; defaults to `secret` in the data directory, which is created at the first start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<PathBuf>,
    /// Time between gossip rounds.
    pub gossip_interval: Span,
    /// The policy for links to other nodes without TLS.
    pub plain_links: PlainLinks,
}

impl Default for ClusterSection {
    fn default() -> Self {
        Self {
            name: "cdn".into(),
            seeds: Vec::new(),
            secret_file: None,
            gossip_interval: Span(Duration::from_millis(300)),
            plain_links: PlainLinks::default(),
        }
    }
}

/// `[api]`
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ApiSection {
    /// Whether sites, nodes, purges and jobs can be read without a token. If not, reads need a token, or must come from
    /// this machine while there are no tokens. Health and metrics are always public.
    pub public_read: bool,
}

impl Default for ApiSection {
    fn default() -> Self {
        Self { public_read: true }
    }
}

/// `[geo]`
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct GeoSection {
    /// Path of a MaxMind City or Country database; defaults to the bundled one. With `"none"`, there is no database,
    /// and ranking uses only region labels and configured coordinates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// Networks whose configured locations override the database.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub network: Vec<NetworkPlace>,
}

/// `[steer]`
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SteerSection {
    /// Proxies whose `X-Forwarded-For` is trusted; the header is ignored from other clients.
    pub trust_forwarded: Vec<Network>,
}

/// `[origins]`
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct OriginsSection {
    /// Whether sites created through the API may have origins on this machine or in private networks: `true`, `false`,
    /// or a list of allowed networks. Sites in this file may have any origin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_private: Option<PrivateOrigins>,
}

/// `[limits]`
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsSection {
    /// Maximum number of connections per listener; further ones wait in the kernel's listen backlog.
    pub connections: usize,
    /// Maximum number of connections from one address or IPv6 /64 network, across all listeners; 0 means no limit.
    pub connections_per_address: usize,
    /// How long requests may take to finish at shutdown.
    pub drain: Span,
}

impl Default for LimitsSection {
    fn default() -> Self {
        Self {
            connections: 4_096,
            // The default is high, because all phones behind one carrier NAT address may react to a push notification
            // within the 30 seconds for which their connections stay open.
            connections_per_address: 2_048,
            drain: Span(Duration::from_secs(10)),
        }
    }
}

/// The validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name in the cluster.
    pub id: NodeId,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The store.
    pub store: StoreAddress,
    /// Addresses to listen on.
    pub listen: ListenSection,
    /// The addresses at which other nodes reach this one.
    pub advertise: AdvertiseSection,
    /// Name of the cluster.
    pub cluster_name: String,
    /// Gossip addresses (`host:port`) of other nodes to contact first.
    pub seeds: Vec<String>,
    /// The secret that all nodes of the cluster share.
    pub secret: ClusterSecret,
    /// Whether the secret is kept in the data directory, because no file is configured. If so, `secret` is a
    /// placeholder until the directory is open.
    pub keeps_secret: bool,
    /// Time between gossip rounds.
    pub gossip_interval: Duration,
    /// The policy for links to other nodes without TLS.
    pub plain_links: PlainLinks,
    /// Access to the API.
    pub api: ApiSection,
    /// The geo database.
    pub database: Database,
    /// Networks whose configured locations override the database.
    pub networks: Vec<NetworkPlace>,
    /// Steering by DNS.
    pub dns: DnsConfig,
    /// Proxies whose `X-Forwarded-For` is trusted.
    pub trust_forwarded: Vec<Network>,
    /// The ACME CAs that issue certificates.
    pub acme: Acme,
    /// Limits on client connections.
    pub limits: LimitsSection,
    /// The private origins allowed for sites that are created through the API, if configured.
    pub private_origins: Option<PrivateOrigins>,
    /// Where the doctor's findings are sent.
    pub webhook: Option<Webhook>,
    /// The sites of the configuration file.
    pub sites: Vec<Site>,
}

impl ConfigFile {
    /// Checks every value and reads the secret.
    ///
    /// # Errors
    ///
    /// Returns an error for the first key with an invalid value.
    pub fn check(self, host_name: &str) -> Result<Config, BadConfig> {
        let id = node_id(self.node.id.as_deref(), host_name)?;
        let store = StoreAddress::parse(self.store.as_deref(), &self.etcd, id.as_str())?;
        let has_own_store = matches!(store, StoreAddress::Embedded);
        directory("node.data_dir", &self.node.data_dir)?;
        let data_dir = to_absolute(self.node.data_dir);
        let secret = self.cluster.check(&data_dir, has_own_store)?;
        self.geo.check()?;
        let is_some = self.limits.connections > 0;
        require(is_some, "limits.connections", "0 would refuse every client")?;
        let acme = self.acme.check().map_err(|e| bad(e.key, e.reason))?;
        let sites = SiteSet {
            version: 0,
            sites: self.site,
        };
        let sites = sites.validated().map_err(|e| bad("site", e))?;
        let paths = sites.sites.iter().try_for_each(Site::check_no_local_path);
        paths.map_err(|e| bad("site", e))?;
        for site in sites
            .sites
            .iter()
            .filter(|site| site.required_key(1).is_some())
        {
            check_unset(site).map_err(|e| bad("site", e))?;
            check_size(site).map_err(|e| bad("site", e))?;
        }
        self.advertise.check()?;
        listen::check_conflicts(&[
            ("listen.http", Some(self.listen.http)),
            ("listen.steer", Some(self.listen.steer)),
            ("listen.steer_https", self.listen.steer_https),
        ])?;
        Ok(Config {
            id,
            data_dir,
            store,
            advertise: self.advertise,
            listen: self.listen,
            cluster_name: self.cluster.name,
            seeds: self.cluster.seeds,
            secret,
            keeps_secret: self.cluster.secret_file.is_none(),
            gossip_interval: self.cluster.gossip_interval.0,
            plain_links: self.cluster.plain_links,
            api: self.api,
            database: Database::from_config(self.geo.database.as_deref()),
            dns: self.dns.check(&self.geo.network)?,
            networks: self.geo.network,
            trust_forwarded: self.steer.trust_forwarded,
            acme,
            limits: self.limits,
            private_origins: self.origins.allow_private,
            webhook: self.webhook.check()?,
            sites: sites.sites,
        })
    }
}

impl ClusterSection {
    /// Validates the section, and reads the cluster secret; `data_dir` may have a newer one than the configured file.
    /// If no file is configured, the secret is only in `data_dir`.
    fn check(&self, data_dir: &Path, has_own_store: bool) -> Result<ClusterSecret, BadConfig> {
        let is_valid = self.seeds.len() <= SEEDS_MAX;
        require(is_valid, "cluster.seeds", format!("at most {SEEDS_MAX}"))?;
        check_gossip(&self.name, &self.seeds, self.gossip_interval)?;
        if let Some(file) = &self.secret_file {
            let secret = ClusterSecret::load_effective(SecretFiles {
                operator_file: to_absolute(file.clone()),
                data_dir: data_dir.to_owned(),
                distributes: true,
            });
            return secret.map_err(|e| bad("cluster.secret_file", e));
        }
        let is_first = self.seeds.is_empty() && has_own_store;
        let reason = "missing: with cluster.seeds or an etcd store, this node joins an existing cluster; copy that \
            cluster's secret to a file, and set this key to its path";
        let has_one = is_first || data_dir.join(SECRET_FILE).exists();
        require(has_one, "cluster.secret_file", reason)?;
        // Use a random placeholder until the data directory is open: validation must not write there.
        let unknown = ClusterSecret::from_bytes(generate().as_bytes());
        unknown.map_err(|e| bad("cluster.secret_file", e))
    }
}

impl AdvertiseSection {
    fn check(&self) -> Result<(), BadConfig> {
        hosts_and_ports([
            ("advertise.http", &self.http),
            ("advertise.gossip", &self.gossip),
        ])
    }
}

impl GeoSection {
    fn check(&self) -> Result<(), BadConfig> {
        let is_valid = self.network.len() <= NETWORKS_MAX;
        require(is_valid, "geo.network", format!("at most {NETWORKS_MAX}"))?;
        self.network.iter().try_for_each(check_network)
    }
}

fn check_network(network: &NetworkPlace) -> Result<(), BadConfig> {
    let cidr = network.cidr;
    let reason = match GeoPoint::from_config(network.latitude, network.longitude) {
        Ok(None) if network.region.is_empty() => {
            format!("{cidr} needs a region, or latitude and longitude")
        }
        Ok(_) => return Ok(()),
        Err(reason) => format!("{cidr}: {reason}"),
    };
    Err(bad("geo.network", reason))
}

/// The embedded store's subdirectory in the data directory.
pub(crate) const EMBEDDED_STORE: &str = "store";

impl Config {
    /// Returns the directory of an embedded store that exists although `store` names another.
    pub(crate) fn unused_store(&self) -> Option<PathBuf> {
        let dir = self.data_dir.join(EMBEDDED_STORE);
        (self.store != StoreAddress::Embedded && dir.exists()).then_some(dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a configuration, and adds a valid secret file unless `text` names one.
    fn read(text: &str) -> Result<Config, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        std::fs::write(&path, generate()).unwrap();
        let mut file: ConfigFile = toml::from_str(text).map_err(|e| e.to_string())?;
        file.cluster.secret_file.get_or_insert(path);
        file.check("Host-1").map_err(|e| e.to_string())
    }

    #[test]
    fn an_empty_config_is_valid() {
        let config = read("").unwrap();
        assert_eq!(config.id.as_str(), "host-1");
        assert_eq!(config.database, Database::BuiltIn);
        assert!(!config.keeps_secret);
        let bare = || ConfigFile::default().check("h").unwrap();
        assert!(bare().keeps_secret);
        assert_ne!(bare().secret.key_ids(), bare().secret.key_ids());
        for other in ["store = 'etcd://a:1'", "[cluster]\nseeds = ['a:1']"] {
            let file: ConfigFile = toml::from_str(other).unwrap();
            let error = file.check("h").unwrap_err().to_string();
            assert!(error.starts_with("cluster.secret_file: missing"), "{error}");
        }
    }

    #[test]
    fn config_file_values_are_applied() {
        let config = read(
            "[listen]\nhttp = '127.0.0.1:80'\nsteer_https = ':443'\n[advertise]\ngossip = 'cp.example:1'\n\
             [geo]\ndatabase = 'none'\n[[geo.network]]\ncidr = '10.0.0.0/8'\nregion = 'lab'\n\
             [steer]\ntrust_forwarded = ['127.0.0.1']\n\
             [[site]]\nname = 'a'\nhosts = ['a.test']\norigins = ['http://o']",
        )
        .unwrap();
        assert_eq!(config.listen.http.port(), 80);
        let steer_https = config.listen.steer_https.unwrap();
        assert_eq!(steer_https.to_string(), "[::]:443");
        assert_eq!(config.advertise.gossip.as_deref(), Some("cp.example:1"));
        assert_eq!(config.database, Database::None);
        assert_eq!(config.networks[0].region, "lab");
        assert!(config.trust_forwarded[0].contains([127, 0, 0, 1].into()));
        assert_eq!(config.sites[0].name, "a");
    }

    #[test]
    fn errors_name_the_invalid_key() {
        for (text, expected) in [
            ("[node]\nid = 'A B'", "node.id: "),
            (
                "store = 'redis://a'",
                "store: must be \"embedded\" or \"etcd://host:2379,host2:2379\", not \"redis://a\"",
            ),
            (
                "store = 'etcd://a'",
                "store: \"a\" has no port; write \"a:2379\"",
            ),
            ("store = 'etcd://a:1,'", "store: \"\" is not host:port"),
            (
                "store = 'etcd://a:1,a:2,a:3,a:4,a:5,a:6,a:7,a:8,a:9,a:9'",
                "store: at most 9",
            ),
            (
                "store = 'etcd://a:1'\n[etcd]\nprefix = 'a b'",
                "etcd.prefix: ",
            ),
            (
                "store = 'etcd://a:1'\n[etcd]\ncredentials_file = '/nonexistent'",
                "etcd.credentials_file: /nonexistent: cannot be read",
            ),
            (
                "store = 'etcd://a:1'\n[etcd]\ncredentials_file = '/dev/null'",
                "etcd.credentials_file: /dev/null: must be one line",
            ),
            (
                "store = 'etcd://a:1'\n[etcd]\nca_file = '/dev/null'",
                "etcd.ca_file: requires TLS",
            ),
            (
                "store = 'etcds://a:1'\n[etcd]\nca_file = '/nonexistent'",
                "etcd.ca_file: /nonexistent: ",
            ),
            (
                "store = 'etcds://a:1'\n[etcd]\nca_file = '/dev/null'",
                "etcd.ca_file: no certificate in PEM",
            ),
            (
                "store = 'etcds://a:1'\n[etcd]\ncert_file = '/dev/null'",
                "etcd.key_file: missing",
            ),
            (
                "store = 'etcds://a:1'\n[etcd]\ncert_file = '/dev/null'\nkey_file = '/dev/null'",
                "etcd.cert_file: no certificate in PEM",
            ),
            ("[cluster]\nname = ''", "cluster.name: "),
            (
                "[cluster]\nseeds = ['a']",
                "cluster.seeds: \"a\" has no port; write \"a:7946\"",
            ),
            (
                "[cluster]\ngossip_interval = '1ms'",
                "cluster.gossip_interval: ",
            ),
            (
                "[cluster]\nsecret_file = '/nonexistent'",
                "cluster.secret_file: ",
            ),
            ("[advertise]\nhttp = 'http://a'", "advertise.http: "),
            ("[limits]\nconnections = 0", "limits.connections: "),
            ("[origins]\nallow_private = 'all'", "a list of networks"),
            (
                "[origins]\nallow_privat = true",
                "unknown field `allow_privat`",
            ),
            (
                "[[geo.network]]\ncidr = '10.0.0.0/8'",
                "geo.network: 10.0.0.0/8 needs",
            ),
            (
                "[[geo.network]]\ncidr = '10.0.0.0/8'\nlatitude = 1.0",
                "geo.network: ",
            ),
            (
                "[[geo.network]]\ncidr = '10.0.0.0/8'\nlatitude = 91.0\nlongitude = 0.0",
                "not a valid location",
            ),
            (
                "[steer]\ntrust_forwarded = ['10.0.0.0/99']",
                "is not a network",
            ),
            (
                "[[site]]\nname = 'a'\nhosts = []\norigins = ['http://o']",
                "site \"a\": hosts: needs 1",
            ),
            ("[nodes]", "unknown field `nodes`"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
