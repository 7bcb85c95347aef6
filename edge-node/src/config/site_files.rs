//! Sites from the configuration file, or from the copy of the registry in the data directory, compiled for requests.

use std::{io, path::Path, sync::Arc};

use arc_swap::ArcSwap;
use geo::{GeoDb, GeoError};
use membership::Membership;
use rule_engine::{Sites, public_endpoints::PublicEndpoints, rules::access::address_file::Ranges};
use runtime::{
    process::{json_file, write_behind::WriteBehind},
    task::spawn_blocking,
};
use site::{BadSite, Site, SiteMap, SiteSet};
use tokio::task::JoinError;
use tracing::warn;
use upstream::origin::credentials;

use crate::config::Config;

/// The file in the data directory with the local copy of the site registry.
pub(crate) const FILE: &str = "sites.json";
/// The file with the identity of the store that [`FILE`] comes from. Earlier versions reject unknown keys in that file.
pub(crate) const STORE_FILE: &str = "sites-store.json";
/// The file with a version of the sites, and their last changes.
pub(crate) const CHANGES_FILE: &str = "sites-changes.json";

/// Why sites cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum SitesError {
    /// A site has an invalid value.
    #[error(transparent)]
    Site(#[from] BadSite),
    /// An address list has never been valid.
    #[error("access.addresses_file: {0}")]
    AddressFile(String),
    /// The geo database cannot be used.
    #[error("geo.database: {0}")]
    Geo(#[from] GeoError),
    /// A task panicked.
    #[error("sites could not be compiled: {0}")]
    Task(JoinError),
}

/// Loads the initial sites: the last version from the control plane, or those in the configuration file. Blocking.
///
/// # Errors
///
/// Fails if a site in the configuration file is invalid, or a geo database is needed and cannot be used.
pub(crate) fn load(config: &Config) -> Result<Sites, SitesError> {
    let mut sites = compile(
        config,
        saved_or_configured(config)?,
        &Sites::default(),
        None,
    )?;
    sites.store = json_file::read(&config.data_dir.join(STORE_FILE)).unwrap_or_default();
    let (version, changes): (u64, _) =
        json_file::read(&config.data_dir.join(CHANGES_FILE)).unwrap_or_default();
    if version == sites.version() {
        sites.changes = Arc::new(changes);
    }
    Ok(sites)
}

fn saved_or_configured(config: &Config) -> Result<SiteMap, BadSite> {
    if config.has_control_plane() {
        match read_copy(&config.data_dir) {
            Ok(set) => match SiteMap::new(&set) {
                Ok(map) => return Ok(map),
                Err(error) => warn!(%error, "sites saved on disk are invalid"),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => warn!(%error, "cannot read sites saved on disk"),
        }
    }
    SiteMap::new(&config.sites)
}

/// Reads the local copy of the registry. Blocking.
pub(crate) fn read_copy(data_dir: &Path) -> io::Result<SiteSet> {
    json_file::read(&data_dir.join(FILE))
}

/// Returns the background writer that keeps the local copy of the registry up to date.
pub(crate) fn copy_writer(config: Arc<ArcSwap<Config>>, sites: Arc<ArcSwap<Sites>>) -> WriteBehind {
    WriteBehind::new("sites", move || {
        write_copy(&config.load_full().data_dir, &sites.load_full())
    })
}

/// Writes the local copy of the registry. Blocking.
pub(crate) fn write_copy(data_dir: &Path, sites: &Sites) -> io::Result<()> {
    // Sites from the configuration file have no version.
    if sites.version() == 0 {
        return Ok(());
    }
    let set = SiteSet {
        version: sites.version(),
        sites: sites.all().cloned().collect(),
    };
    json_file::write(&data_dir.join(STORE_FILE), &sites.store)?;
    json_file::write(
        &data_dir.join(CHANGES_FILE),
        &(set.version, &*sites.changes),
    )?;
    json_file::write(&data_dir.join(FILE), &set)
}

/// Compiles the rules of the sites in `map` that differ from those in `before`. Opens the geo database if a site or the
/// configuration needs it and `open_geo` is `None`. Blocking.
pub(crate) fn compile(
    config: &Config,
    map: SiteMap,
    before: &Sites,
    open_geo: Option<Arc<GeoDb>>,
) -> Result<Sites, SitesError> {
    let needed = config.counts_countries || map.sites().iter().any(|site| site.uses_countries());
    for site in map.sites() {
        let secret = config.cluster.as_ref().map(|cluster| &cluster.secret);
        if let Some(mistake) = site.access_mistake(secret) {
            warn!(site = site.name, "{mistake}");
        }
        match check_origin_credentials(config, site) {
            Ok(()) => {}
            // Fail for sites from this node's configuration file, which the operator can fix right away.
            Err(flaw) if map.version() == 0 => return Err(flaw.into()),
            Err(flaw) => {
                warn!(%flaw, "this node lacks a file or certificate that the site needs")
            }
        }
    }
    let geo = match open_geo {
        None if needed => config.database.open()?.map(Arc::new),
        open_geo => open_geo,
    };
    let sites = before.updated(map, config.cache.honour_client_reload, geo);
    sites.refresh_address_files(&config.data_dir);
    let unknown = (sites.address_files().filter_map(|file| file.problem()))
        .find(|problem| !problem.has_previous);
    match unknown.filter(|_| sites.version() == 0) {
        Some(problem) => Err(SitesError::AddressFile(problem.error)),
        None => Ok(sites),
    }
}

/// Checks that this node has the files and certificates that a site needs, as far as that is known
/// now. Blocking.
///
/// # Errors
///
/// Fails if a file or certificate is missing or cannot be used.
pub fn check_credentials(config: &Config, site: &Site) -> Result<(), BadSite> {
    for file in site
        .access
        .iter()
        .filter_map(|rule| rule.addresses_file.as_ref())
    {
        Ranges::read(Path::new(file))
            .map_err(|reason| site.bad(("access.addresses_file", reason)))?;
    }
    check_origin_credentials(config, site)
}

fn check_origin_credentials(config: &Config, site: &Site) -> Result<(), BadSite> {
    credentials::check_files(site).map_err(|problem| site.bad(problem))?;
    let has = |name: &String| {
        let mut own = config.certificates.iter();
        // With a control plane, the certificate need not be in the configuration: it may be delivered later.
        config.has_control_plane() || own.any(|own| own.name.as_ref() == Some(name))
    };
    match &site.client_certificate {
        Some(name) if !has(name) => {
            let reason = format!("no [[certificate]] has `name = {name:?}`");
            Err(site.bad(("client_certificate", reason)))
        }
        _ => Ok(()),
    }
}

/// Returns the sites after a change of `config`: those from the file, or still those from the control plane. Reopens
/// the geo database.
///
/// # Errors
///
/// See [`load`].
pub(crate) async fn reload(
    config: &Config,
    sites: &ArcSwap<Sites>,
    membership: Option<&Membership>,
) -> Result<Sites, SitesError> {
    let own = config.clone();
    let current = sites.load_full();
    let compiling = spawn_blocking(move || {
        // Version 0 means that the sites come from the file.
        let map = match current.version() {
            0 => SiteMap::new(&own.sites)?,
            _ => current.map().clone(),
        };
        compile(&own, map, &current, None)
    });
    let sites = compiling.await.map_err(SitesError::Task)??;
    Ok(with_own_names(sites, config, membership))
}

/// Adds the names under which this node itself is reached.
pub(crate) fn with_own_names(
    sites: Sites,
    config: &Config,
    membership: Option<&Membership>,
) -> Sites {
    let view = membership.map(|membership| membership.view().borrow().clone());
    match view.as_ref().and_then(|view| view.node(&config.id)) {
        Some(me) => sites.with_own_names(me),
        None => sites,
    }
}

/// Logs a warning for each site whose `http` setting this node cannot follow.
pub(crate) fn warn_of_http_conflicts(sites: &Sites, endpoints: &PublicEndpoints) {
    for site in sites.all() {
        if let Some(conflict) = endpoints.http_policy_conflict(site.http) {
            warn!(site = site.name, "{conflict}");
        }
    }
}
