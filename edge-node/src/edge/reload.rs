//! Configuration reload: the keys that a running node applies without a restart.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Weak},
};

use arc_swap::ArcSwap;
use crypto::secret::ClusterSecret;
use membership::Membership;
use rule_engine::{Sites, public_endpoints::PublicEndpoints};
use runtime::{conditions::Condition, process::reload::Changes, task::spawn_blocking};
use serve::{FloodProtection, visitor::TrustedProxies};
use site::{SiteSet, access::lifted_protections};
use tracing::warn;

use crate::{
    certificates::Certificates,
    config::{
        Config, ConfigFile,
        site_files::{self, SitesError},
    },
    proxy::{Proxy, UploadLimits},
    telemetry::records::Records,
};

/// Configuration keys that take effect on reload, without a restart.
const APPLIED: &[&str] = &[
    "acme.contact",
    "acme.directories",
    "certificate",
    "cluster.secret_file",
    "listen.trusted_proxies",
    "site",
    "geo.database",
    "log.access",
    "cache.honour_client_reload",
    "limits.body",
    "limits.body_timeout",
    "limits.connections_per_address",
    "limits.handshakes_per_address",
    "limits.dns_responses",
    "limits.exempt",
    "limits.rate_min",
    "limits.h2_resets",
    "limits.h2_settings",
    "limits.h2_pings",
    "limits.h2_idle_frames",
    "traffic.allowance",
    "traffic.bytes_per_s",
    "traffic.reset_day",
];

/// A configuration file, and the validated configuration.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The file.
    pub file: ConfigFile,
    /// The validated configuration.
    pub config: Config,
}

impl LoadedConfig {
    /// Returns the keys changed since `before`, split into those that a running node applies and those that need a
    /// restart.
    pub fn changes_since(&self, before: &Self) -> Changes {
        let mut applied = APPLIED.to_vec();
        // Sockets count their traffic only if the node has started with a limit.
        applied.retain(|key| before.config.traffic.has_limit() || !key.starts_with("traffic."));
        let mut changes = Changes::between(&before.file, &self.file, &applied);
        let secret = |loaded: &Self| loaded.config.cluster.as_ref().map(|c| c.secret.key_ids());
        let file = "cluster.secret_file".to_owned();
        if secret(before) != secret(self) && !changes.applied.contains(&file) {
            changes.applied.push(file);
        }
        changes
    }
}

/// Why a running node cannot apply a configuration.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    /// The new sites cannot be served.
    #[error(transparent)]
    Sites(#[from] SitesError),
    /// A certificate cannot be used.
    #[error("certificate: {0}")]
    Certificate(String),
    /// The access log cannot be written.
    #[error("log.access.to: {0}")]
    AccessLog(String),
}

/// The parts of a running node that a reload changes. A cloneable handle.
#[derive(Clone)]
pub struct ReloadHandle {
    pub(crate) config: Arc<ArcSwap<Config>>,
    pub(crate) sites: Arc<ArcSwap<Sites>>,
    pub(crate) public_endpoints: PublicEndpoints,
    pub(crate) certificates: Certificates,
    pub(crate) proxy: Proxy,
    pub(crate) protection: FloodProtection,
    pub(crate) records: Records,
    pub(crate) membership: Weak<Membership>,
}

impl ReloadHandle {
    /// Returns the configuration, including all changes applied since startup.
    pub fn config(&self) -> Arc<Config> {
        self.config.load_full()
    }

    /// Applies the keys that do not need a restart. Reloads certificates and the geo database, and reopens the access
    /// log.
    ///
    /// # Errors
    ///
    /// Fails if a value cannot be used. Nothing is changed in that case.
    pub async fn apply(&self, new: Config) -> Result<(), ReloadError> {
        let before = self.config.load_full();
        let mut config = Config::clone(&before);
        config.sites = new.sites;
        config.database = new.database;
        config.counts_countries = new.counts_countries;
        config.certificates = new.certificates;
        config.acme = new.acme;
        config.listen.trusted_proxies = new.listen.trusted_proxies;
        config.cache.honour_client_reload = new.cache.honour_client_reload;
        config.limits.apply(&new.limits);
        config.access_log = new.access_log;
        config.traffic = new.traffic;
        let membership = self.membership.upgrade();
        let sites = site_files::reload(&config, &self.sites, membership.as_deref()).await?;
        let log = self.records.open(config.access_log.as_ref()).await;
        let log = log.map_err(ReloadError::AccessLog)?;
        let files = config.certificates.clone();
        let acme = config.acme.clone();
        let reloaded = self.certificates.reload(files, acme).await;
        reloaded.map_err(ReloadError::Certificate)?;
        self.records.log_to(log);
        self.public_endpoints
            .trust_proxies(config.listen.has_proxies());
        site_files::warn_of_http_conflicts(&sites, &self.public_endpoints);
        // Version 0 means that the sites come from the file.
        if sites.version() == 0 {
            warn_of_lifted_protections(&before.sites, &config.sites);
        }
        self.sites.store(Arc::new(sites));
        if let (Some(used), Some(read)) = (&config.cluster, &new.cluster) {
            apply_secret(&used.secret, &read.secret, &config.data_dir).await;
        }
        let trusted = TrustedProxies::new(&config.listen.trusted_proxies);
        self.proxy.set_trusted_proxies(trusted);
        self.proxy
            .set_upload_limits(UploadLimits::of(&config.limits));
        self.protection.configure(config.protection());
        self.config.store(Arc::new(config));
        Ok(())
    }
}

/// Logs the part of a preview that needs no recent requests. An edge without a control plane samples none.
fn warn_of_lifted_protections(before: &SiteSet, after: &SiteSet) {
    let before = BTreeMap::from_iter(before.sites.iter().map(|site| (&site.name, site)));
    for site in &after.sites {
        let old = before.get(&site.name).into_iter();
        for result in old.flat_map(|old| lifted_protections(old, site)) {
            let warning = format!("site {}: some visitors would {result}", site.name);
            warn!(warning, "the reloaded sites may harm visitors");
        }
    }
}

/// Switches to the secret in `read`, or to a newer one that a control plane has delivered since.
pub(crate) async fn apply_secret(used: &ClusterSecret, read: &ClusterSecret, data_dir: &Path) {
    let used = used.clone();
    let read = read.clone();
    let data_dir = data_dir.to_owned();
    let taking = spawn_blocking(move || used.reload(&read, &data_dir)).await;
    Condition::Reload.end("the cluster secret");
    if let Ok(Err(error)) = taking {
        Condition::Reload.set("the cluster secret", Some(&error));
        warn!(%error, "cannot apply the new cluster secret; keeping the current one");
    }
}

#[cfg(test)]
mod tests {
    use runtime::process::reload;

    use super::*;

    /// All keys that are not in `APPLIED`.
    const NEEDS_RESTART: &[&str] = &[
        "node.id",
        "node.region",
        "node.latitude",
        "node.longitude",
        "node.data_dir",
        "listen.http",
        "listen.https",
        "listen.http3",
        "listen.proxy_protocol",
        "listen.peer",
        "listen.gossip",
        "listen.admin",
        "listen.dns",
        "dns.name_servers",
        "dns.zone",
        "dns.zone_file",
        "advertise.addresses",
        "advertise.http",
        "advertise.https",
        "advertise.peer",
        "advertise.gossip",
        "cluster.name",
        "cluster.seeds",
        "cluster.control_plane",
        "cluster.gossip_interval",
        "cluster.offers",
        "cluster.reach",
        "cluster.plain_links",
        "cache.memory",
        "cache.disk",
        "cache.object_max",
        "cache.disk_threads",
        "cache.purge_scopes",
        "cache.volume",
        "limits.connections",
        "limits.fills",
        "limits.head",
        "limits.head_fields",
        "limits.head_timeout",
        "limits.write_timeout",
        "limits.h2_streams",
        "limits.drain",
        "limits.upgrade_drain",
        "peer.uploads",
        "peer.upload_bytes_per_s",
        "peer.hedge",
        "peer.audits",
        "peer.witnesses",
        "peer.share_headers",
    ];

    /// Each new configuration key must go into `APPLIED` or `NEEDS_RESTART`: [`ReloadHandle::apply`] applies it, or it
    /// needs a restart.
    #[test]
    fn every_key_is_applied_or_needs_a_restart() {
        let mut known = [APPLIED, NEEDS_RESTART].concat();
        known.sort_unstable();
        let mut all = reload::keys::<ConfigFile>();
        all.sort_unstable();
        assert_eq!(all, known);
    }

    #[test]
    fn another_secret_in_the_same_file_is_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let load = |secret: &str| {
            std::fs::write(&path, secret.repeat(32)).unwrap();
            let text = format!(
                "[cluster]\nsecret_file = {path:?}\n[[site]]\nname = \"a\"\nhosts = [\"*\"]\norigins = [\"http://o:80\"]"
            );
            let file: ConfigFile = toml::from_str(&text).unwrap();
            let config = file.clone().check("a").unwrap();
            LoadedConfig { file, config }
        };
        let before = load("a");
        let after = load("b");
        assert!(load("b").changes_since(&after).is_empty());
        let changes = after.changes_since(&before);
        assert_eq!(changes.applied, ["cluster.secret_file"]);
    }
}
