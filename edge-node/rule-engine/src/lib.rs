//! The rule engine: finds the site for the host of a request, and decides what its rules say about the request and its
//! response. [`Sites`] is immutable, and is built once per version of the registry.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod forward;
mod loopback_twins;
pub mod plan;
pub mod public_endpoints;
pub mod rules;

use std::{collections::HashMap, net::IpAddr, path::Path, sync::Arc};

use cache::key;
use geo::GeoDb;
use http::HeaderMap;
use membership::node::NodeInfo;
use object::key::Key;
use purge::{CanonicalTarget, Canonicalizer};
use replica::Replica;
use serve::visitor::Scheme;
use settings::quantity::Share;
use site::{
    Site, SiteMap,
    privacy::{ClientAddress, Privacy},
};
use wire::{HEALTH_PROBLEMS_MAX, LostHits};

use self::{
    loopback_twins::LoopbackTwins,
    rules::{CompiledSite, SiteContext, access::address_file::AddressFile},
};

/// All sites in one version of the site registry.
#[derive(Clone, Debug, Default)]
pub struct Sites {
    map: SiteMap,
    /// The compiled rules, by site name.
    compiled: HashMap<String, Arc<CompiledSite>>,
    geo: Option<Arc<GeoDb>>,
    /// Whether any site sets its own access log sample.
    has_site_log_shares: bool,
    /// Whether any site has an address list in a file.
    pub has_address_files: bool,
    /// The strictest client address privacy setting of all sites.
    strictest_address: ClientAddress,
    /// The store that the sites come from.
    pub store: wire::StoreId,
    /// The last change of each site in a store, and the recent deletions.
    pub changes: Arc<wire::LastChanges>,
}

/// The site of a host, and the host as in cache keys.
#[derive(Clone, Debug)]
pub struct ResolvedSite {
    /// The site and its rules.
    pub site: Arc<CompiledSite>,
    /// The host without scheme and port.
    pub host: String,
}

impl ResolvedSite {
    /// Returns the cache key of a request over `scheme`. `foreign_port` is the port in `Host`, if it is not one of this
    /// node's.
    pub fn key(
        &self,
        scheme: Scheme,
        foreign_port: Option<u16>,
        target: &str,
        headers: &HeaderMap,
    ) -> Key {
        let site = &self.site.config.name;
        let rules = &self.site.key;
        let in_key = key::host_in_key(scheme, &self.host, foreign_port);
        let host = in_key.as_deref().unwrap_or(&self.host);
        key::key(site, host, target, headers, rules)
    }
}

impl Sites {
    /// Compiles the sites in `map` into a new set that replaces this one. Unchanged sites keep their compiled rules, so
    /// their objects keep their prepared headers. `honour_client` is the node's default for `honour_client_reload`;
    /// `geo` is needed if a site refers to countries.
    pub fn updated(&self, map: SiteMap, honour_client: bool, geo: Option<Arc<GeoDb>>) -> Self {
        let twins = LoopbackTwins::of(map.sites());
        let compiled = |site: &Arc<Site>| {
            let context = SiteContext {
                honour_client,
                has_loopback_twin: twins.include(site),
            };
            let compiled_site = match self.compiled.get(&site.name) {
                Some(old) if old.written == *site && old.context() == context => old.clone(),
                _ => Arc::new(CompiledSite::new(site.clone(), context)),
            };
            (site.name.clone(), compiled_site)
        };
        let has_log_share = |site: &Arc<Site>| site.access_log.is_some();
        let privacy_level = map.sites().iter().map(|site| site.privacy.client_address);
        Self {
            strictest_address: privacy_level
                .max_by_key(|privacy_level| *privacy_level as u8)
                .unwrap_or_default(),
            compiled: map.sites().iter().map(compiled).collect(),
            has_site_log_shares: map.sites().iter().any(has_log_share),
            has_address_files: (map.sites().iter().flat_map(|site| &site.access))
                .any(|rule| rule.addresses_file.is_some()),
            store: self.store,
            changes: self.changes.clone(),
            map,
            geo,
        }
    }

    /// Also serves requests for the names that `me` advertises; see [`SiteMap::with_own_name`].
    #[must_use]
    pub fn with_own_names(self, me: &NodeInfo) -> Self {
        let urls = [&me.http, &me.https];
        let named = urls.into_iter().filter(|url| !url.is_empty());
        let map = named.fold(self.map, |map, url| map.with_own_name(url));
        Self { map, ..self }
    }

    /// Reads the address lists whose files have changed, and keeps copies in `data_dir`. Blocks.
    pub fn refresh_address_files(&self, data_dir: &Path) {
        self.address_files().for_each(|file| file.refresh(data_dir));
    }

    /// Returns the sites that have recently lost cache hits because of credentials, those with the most first.
    pub fn lost_hits(&self, now_ms: u64) -> Vec<LostHits> {
        let all = self.compiled.iter();
        let mut all = Vec::from_iter(
            all.filter_map(|(name, site)| site.observations.lost_hits(name, now_ms)),
        );
        all.sort_by_key(|lost| std::cmp::Reverse(lost.requests));
        all.truncate(HEALTH_PROBLEMS_MAX);
        all
    }

    /// Returns the sites whose origins get every reload of a live playlist.
    pub fn unshared_playlists(&self, now_ms: u64) -> Vec<String> {
        self.compiled
            .iter()
            .filter(|(_, site)| site.observations.has_unshared_playlists(now_ms))
            .take(HEALTH_PROBLEMS_MAX)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Returns the address lists in files, of all sites.
    pub fn address_files(&self) -> impl Iterator<Item = &AddressFile> {
        self.compiled.values().flat_map(|site| site.access.files())
    }

    /// Returns a copy that uses another geo database.
    pub fn with_geo(&self, geo: Arc<GeoDb>) -> Self {
        Self {
            geo: Some(geo),
            ..self.clone()
        }
    }

    /// Returns the registry version; 0 for sites from the configuration file.
    pub fn version(&self) -> u64 {
        self.map.version()
    }

    /// Returns the sites that come from control planes. Those from the configuration file have no version.
    pub fn replica(&self) -> Replica<Site> {
        let sites = self.all().filter(|_| self.version() > 0).cloned();
        Replica::of_sites(sites, self.changes.as_ref().clone(), self.version())
    }

    /// Returns the source and the version of the sites.
    pub fn copy_version(&self) -> wire::CopyVersion {
        wire::CopyVersion {
            store: self.store,
            version: self.version(),
        }
    }

    /// Returns the sites by host.
    pub fn map(&self) -> &SiteMap {
        &self.map
    }

    /// Checks whether there are no sites.
    pub fn is_empty(&self) -> bool {
        self.map.sites().is_empty()
    }

    /// Returns all sites.
    pub fn all(&self) -> impl Iterator<Item = &Site> {
        self.map.sites().iter().map(|site| &**site)
    }

    /// Checks whether there is a site with this name.
    pub fn serves(&self, name: &str) -> bool {
        self.compiled.contains_key(name)
    }

    /// Returns the site for a `Host`, if any; see [`SiteMap::select`].
    pub fn select(&self, host: &str) -> Option<ResolvedSite> {
        let selected = self.map.select(host)?;
        Some(ResolvedSite {
            site: self.compiled.get(&selected.site.name)?.clone(),
            host: selected.host,
        })
    }

    /// Returns a visitor's address as far as the privacy settings of `host`'s site allow; unspecified if they hide it.
    pub fn visible_address(&self, visitor: IpAddr, host: &str) -> IpAddr {
        if self.strictest_address == ClientAddress::Full {
            return visitor.to_canonical();
        }
        let site = self.map.select(host).map(|selected| selected.site);
        site.map_or(visitor, |site| forward::hop_client(visitor, &site.privacy))
    }

    /// Returns a visitor's address as far as all sites' privacy settings allow, for a request whose site is unknown.
    pub fn address_visible_to_all(&self, visitor: IpAddr) -> IpAddr {
        let privacy = Privacy {
            client_address: self.strictest_address,
            ..Privacy::default()
        };
        forward::hop_client(visitor, &privacy)
    }

    /// Returns the rules of the site with this name, if any.
    pub fn compiled_site(&self, name: &str) -> Option<&Arc<CompiledSite>> {
        self.compiled.get(name)
    }

    /// Returns the country of an address, if known.
    pub fn country(&self, address: IpAddr) -> Option<&str> {
        self.geo.as_ref()?.country(address)
    }

    /// Returns the country of an address, if it is known and a rule of `site` may need it.
    pub fn country_for(&self, site: &CompiledSite, address: IpAddr) -> Option<&str> {
        site.uses_countries.then(|| self.country(address))?
    }

    /// Checks whether a geo database is loaded.
    pub fn has_geo(&self) -> bool {
        self.geo.is_some()
    }

    /// Returns the share of a site's requests to log, if the site sets one. A rejected request has no site, but may
    /// have its host.
    pub fn log_share(&self, site: &str, host: &str) -> Option<Share> {
        if !self.has_site_log_shares {
            return None;
        }
        match self.compiled_site(site) {
            Some(compiled_site) => compiled_site.config.access_log,
            None => self.map.select(host)?.site.access_log,
        }
    }

    /// Returns the geo database, if a site needs it.
    pub fn geo(&self) -> Option<Arc<GeoDb>> {
        self.geo.clone()
    }
}

impl Canonicalizer for Sites {
    fn canonicalize(&self, site: &str, sent: &str) -> CanonicalTarget {
        key::purge_target(
            sent,
            self.compiled_site(site)
                .map(|compiled_site| &compiled_site.key),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_sites_are_compiled_again() {
        let map = |origin_of_b| {
            let a = Site::new("a", &["a.test"], &["http://a"]);
            let b = Site::new("b", &["b.test"], &[origin_of_b]);
            SiteMap::of(1, vec![a.into(), b.into()]).unwrap()
        };
        let before = Sites::default().updated(map("http://b"), true, None);
        let kept = |after: Sites| {
            ["a", "b"].map(|name| Arc::ptr_eq(&before.compiled[name], &after.compiled[name]))
        };
        assert_eq!(
            kept(before.updated(map("http://c"), true, None)),
            [true, false]
        );
        assert_eq!(
            kept(before.updated(map("http://b"), false, None)),
            [false, false]
        );
    }
}
