//! All sites, and the map from a request's host to its site.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::host::{normal_host, without_port};

use super::{Site, field_error::BadSite};

/// Maximum number of sites of a cluster.
pub const SITES_MAX: usize = 10_000;

/// All sites of a version, as the control plane sends them and an edge stores them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Sites")]
pub struct SiteSet {
    /// The version, which increases with every change.
    pub version: u64,
    /// The sites.
    pub sites: Vec<Site>,
}

/// The map from a request's host to its site. Built once per [`SiteSet`], then only read.
#[derive(Clone, Debug, Default)]
pub struct SiteMap {
    version: u64,
    sites: Vec<Arc<Site>>,
    exact: HashMap<String, Arc<Site>>,
    /// Sites with wildcard hosts, by the part after `*.`.
    wildcards: HashMap<String, Arc<Site>>,
    catch_all: Option<Arc<Site>>,
    /// This node's advertised names.
    own: Vec<OwnName>,
}

#[derive(Clone, Debug)]
enum OwnName {
    Plain(String),
    Template { before: String, after: String },
}

/// A host's site, and the host in its cache keys.
#[derive(Clone, Debug)]
pub struct SiteMatch {
    /// The site.
    pub site: Arc<Site>,
    /// The host used in cache keys and origin requests.
    pub host: String,
}

/// Returns the first site whose name duplicates an earlier one.
fn duplicate_name(sites: &[Arc<Site>]) -> Option<&Arc<Site>> {
    let mut names = HashSet::with_capacity(sites.len());
    sites.iter().find(|site| !names.insert(site.name.as_str()))
}

fn check_count(sites: &[Arc<Site>]) -> Result<(), BadSite> {
    if sites.len() <= SITES_MAX {
        return Ok(());
    }
    Err(BadSite {
        site: String::new(),
        field: "site",
        reason: format!("{} sites, at most {SITES_MAX}", sites.len()),
    })
}

impl SiteMap {
    /// Normalises ([`Site::normalized`]), validates and indexes the sites of `set`.
    ///
    /// # Errors
    ///
    /// A site fails [`Site::check`], or [`SiteMap::of`] rejects the set.
    pub fn new(set: &SiteSet) -> Result<Self, BadSite> {
        let checked = |site: &Site| site.checked().map(Arc::new);
        let sites: Result<Vec<_>, _> = set.sites.iter().map(checked).collect();
        Self::of(set.version, sites?)
    }

    /// Indexes sites, each of which [`Site::check`] has accepted.
    ///
    /// # Errors
    ///
    /// A name or host that two sites claim, more than [`SITES_MAX`] sites, or a local socket in a set with a version.
    pub fn of(version: u64, sites: Vec<Arc<Site>>) -> Result<Self, BadSite> {
        check_count(&sites)?;
        if let Some(site) = duplicate_name(&sites) {
            return Err(site.bad(("name", "another site has this name".into())));
        }
        let mut map = Self {
            version,
            ..Self::default()
        };
        sites.iter().try_for_each(|site| map.claim(site))?;
        map.sites = sites;
        Ok(map)
    }

    /// Returns an updated map, for a change to a few of thousands of sites. `sites` is the complete new list, with
    /// unique names. `removed` are the removed sites, and `new` the added ones, which must have passed [`Site::check`].
    ///
    /// # Errors
    ///
    /// A new site claims another site's host, or there are more than [`SITES_MAX`] sites.
    pub fn with_changes(
        &self,
        version: u64,
        sites: Vec<Arc<Site>>,
        removed: &[Arc<Site>],
        new: &[Arc<Site>],
    ) -> Result<Self, BadSite> {
        check_count(&sites)?;
        let mut map = Self {
            version,
            sites,
            exact: self.exact.clone(),
            wildcards: self.wildcards.clone(),
            catch_all: self.catch_all.clone(),
            own: self.own.clone(),
        };
        for host in removed.iter().flat_map(|site| &site.hosts) {
            match host.strip_prefix("*.") {
                _ if host == "*" => map.catch_all = None,
                Some(name) => drop(map.wildcards.remove(name)),
                None => drop(map.exact.remove(host)),
            }
        }
        new.iter().try_for_each(|site| map.claim(site))?;
        Ok(map)
    }

    /// Adds the hosts of a site.
    fn claim(&mut self, site: &Arc<Site>) -> Result<(), BadSite> {
        // Only the sites of a configuration file have no version.
        if self.version > 0 {
            site.check_no_local_path()?;
        }
        for host in &site.hosts {
            let taken = if host == "*" {
                self.catch_all.replace(site.clone())
            } else if let Some(name) = host.strip_prefix("*.") {
                self.wildcards.insert(name.to_owned(), site.clone())
            } else {
                self.exact.insert(host.clone(), site.clone())
            };
            if let Some(other) = taken {
                let reason = format!("{host:?} is also claimed by {:?}", other.name);
                return Err(site.bad(("hosts", reason)));
            }
        }
        Ok(())
    }

    /// Adds a name that this node advertises, because clients use it after a redirect to the node.
    ///
    /// `base` is the advertised URL. With `{host}` in it (`http://{host}.fra.cdn.example`), a request has the site's
    /// host in that place. Without, the name selects the only site, under that site's first full host name; with
    /// several sites it selects none.
    #[must_use]
    pub fn with_own_name(mut self, base: &str) -> Self {
        let name = base.split_once("://").map_or(base, |(_, rest)| rest);
        let name = without_port(name.split('/').next().unwrap_or_default()).to_ascii_lowercase();
        self.own.push(match name.split_once("{host}") {
            Some((before, after)) => OwnName::Template {
                before: before.into(),
                after: after.into(),
            },
            None => OwnName::Plain(name),
        });
        self
    }

    /// Returns the version of the site set.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns all sites.
    pub fn sites(&self) -> &[Arc<Site>] {
        &self.sites
    }

    /// Returns the site for a `Host` (case-insensitive, with or without port), if there is one.
    pub fn select(&self, host: &str) -> Option<SiteMatch> {
        let host = normal_host(host);
        self.listed(&host)
            .or_else(|| self.under_own_name(&host))
            .or_else(|| {
                let site = self.catch_all.clone()?;
                Some(SiteMatch { site, host })
            })
    }

    fn listed(&self, host: &str) -> Option<SiteMatch> {
        let below = || {
            let mut rest = host;
            while let Some((_, parent)) = rest.split_once('.') {
                if let Some(site) = self.wildcards.get(parent) {
                    return Some(site);
                }
                rest = parent;
            }
            None
        };
        let site = self.exact.get(host).or_else(below)?.clone();
        Some(SiteMatch {
            site,
            host: host.to_owned(),
        })
    }

    fn under_own_name(&self, host: &str) -> Option<SiteMatch> {
        self.own.iter().find_map(|own| match own {
            OwnName::Template { before, after } => {
                let inner = host
                    .strip_prefix(before.as_str())?
                    .strip_suffix(after.as_str())?;
                self.listed(inner)
            }
            OwnName::Plain(name) => {
                let [only] = self.sites.as_slice() else {
                    return None;
                };
                let canonical = only.hosts.iter().find(|h| !h.starts_with('*'))?;
                (name == host).then(|| SiteMatch {
                    site: only.clone(),
                    host: canonical.clone(),
                })
            }
        })
    }
}
