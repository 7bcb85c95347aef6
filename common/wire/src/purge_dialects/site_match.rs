//! Determines which sites a purge request applies to. Many plugins send the cache's name or address as `Host` instead
//! of the site's; the sender's permissions then decide. No I/O.

use std::net::IpAddr;

use http::StatusCode;
use settings::host::{matches_any, normal_host, strip_brackets, without_port};
use site::{Site, SiteMap, SiteMatch};

use super::{TranslateError, TranslatedPurge};
use crate::PurgeRequest;

/// Maximum number of sites in which one request may purge a tag.
const SITES_MAX: usize = 100;

/// The way in which a request identifies its site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SiteSelector {
    /// The request's host, with its port if any: either the site's or the cache's. Empty if the request has none, as
    /// HTTP/1.0 allows.
    SentTo(String),
    /// Hosts that the request names explicitly, apart from the one it was sent to.
    Hosts(Vec<String>),
    /// The name of the site.
    Site(String),
    /// A Fastly service ID, which does not identify a site here.
    Service(String),
}

impl TranslatedPurge {
    /// Returns the request's purges, one per site. `own` lists the sites that the sender may purge.
    ///
    /// # Errors
    ///
    /// No site matches, or the site is ambiguous.
    pub fn purges(
        &self,
        sites: &SiteMap,
        own: &[String],
    ) -> Result<Vec<PurgeRequest>, TranslateError> {
        match &self.selector {
            SiteSelector::Site(site) => {
                Ok(vec![self.for_site(site, |scope| Some(scope.to_owned()))])
            }
            SiteSelector::Service(id) => {
                self.for_sender(own, not_found(format!("no site has the name {id:?}")))
            }
            SiteSelector::SentTo(host) => match self.sent_to(host, sites, own) {
                // If the request's host is this node's advertised name, `name` is the site host that it maps to.
                Some(SiteMatch { site, host: name })
                    if lists_host(&site, host)
                        || (name == normal_host(host) && !is_cache(host)) =>
                {
                    Ok(vec![self.for_site(&site.name, |scope| {
                        let path = path_in(scope).map(|path| format!("//{name}{path}"));
                        path.or_else(|| Some(scope.to_owned()))
                    })])
                }
                Some(SiteMatch { site, .. }) => Ok(vec![self.for_site(&site.name, on_every_host)]),
                None => self.for_sender(own, no_site(host)),
            },
            SiteSelector::Hosts(hosts) => self.for_hosts(hosts, sites, own),
        }
    }

    /// Returns the site of the request's host, or `None` if the host may be a cache's.
    fn sent_to(&self, host: &str, sites: &SiteMap, own: &[String]) -> Option<SiteMatch> {
        let selected = site_of_host(host, sites, own)?;
        let site = &selected.site;
        let name = normal_host(host);
        let has_path = !self.request.urls.is_empty() || !self.request.prefixes.is_empty();
        let is_exact = selected.host != name || site.hosts.contains(&name);
        // `*.example.com` and `*` also match the names of caches.
        let is_meant = || {
            if self.is_by_tag {
                own.len() > SITES_MAX
            } else {
                lists_host(site, host) || !is_cache(host)
            }
        };
        let is_sure = has_path || is_exact || (own.contains(&site.name) && is_meant());
        is_sure.then_some(selected)
    }

    /// Returns the purges for the sites of `hosts`.
    fn for_hosts(
        &self,
        hosts: &[String],
        sites: &SiteMap,
        own: &[String],
    ) -> Result<Vec<PurgeRequest>, TranslateError> {
        let mut matched: Vec<String> = Vec::new();
        for host in hosts {
            let selected = site_of_host(host, sites, own).ok_or_else(|| no_site(host))?;
            if !matched.contains(&selected.site.name) {
                matched.push(selected.site.name.clone());
            }
        }
        let is_of = |scope: &str, site: &str| {
            let selected = host_in(scope).and_then(|host| sites.select(host));
            selected.is_none_or(|selected| selected.site.name == site)
        };
        let purges = matched
            .iter()
            .map(|site| self.for_site(site, |scope| is_of(scope, site).then(|| scope.to_owned())));
        Ok(purges.collect())
    }

    /// Returns purges for the sites that the sender may purge, when the request identifies none. `error` is the error
    /// to return if that fails.
    fn for_sender(
        &self,
        own: &[String],
        error: TranslateError,
    ) -> Result<Vec<PurgeRequest>, TranslateError> {
        let rejected = |more: &str| TranslateError {
            reason: format!("{}{more}", error.reason),
            ..error
        };
        match own.len() {
            0 => return Err(rejected("")),
            1 => {}
            _ if !self.is_by_tag && !self.is_whole_cache() => {
                return Err(rejected(
                    ", and the sender may purge several sites: send the site's Host, or limit the sender to one site \
                     (with its token, or at an edge with purge_from)",
                ));
            }
            count if count > SITES_MAX => {
                return Err(rejected(&format!(
                    ", and the sender may purge {count} sites, more than {SITES_MAX}: use a token for fewer sites"
                )));
            }
            _ => {}
        }
        let mut purges: Vec<_> = own
            .iter()
            .map(|site| self.for_site(site, on_every_host))
            .collect();
        // Shopware clears its whole cache with a purge of `/` on the cache's host. A purge of the home page would name
        // the site's host.
        for purge in purges.iter_mut().filter(|purge| purge.urls == ["/"]) {
            purge.urls.clear();
            purge.all = true;
        }
        Ok(purges)
    }

    /// Checks whether the request purges everything that the cache holds for the sender. A host that could be a site's,
    /// or a service ID, does not imply that, because it may be misspelt.
    fn is_whole_cache(&self) -> bool {
        self.request.all && matches!(&self.selector, SiteSelector::SentTo(host) if is_cache(host))
    }

    /// Returns the purge for one site, with its URLs and prefixes mapped through `scope`.
    fn for_site(&self, site: &str, scope: impl Fn(&str) -> Option<String>) -> PurgeRequest {
        let scopes = |all: &[String]| all.iter().filter_map(|text| scope(text)).collect();
        PurgeRequest {
            site: site.to_owned(),
            urls: scopes(&self.request.urls),
            prefixes: scopes(&self.request.prefixes),
            ..self.request.clone()
        }
    }
}

/// Returns the site of a host. A catch-all site also matches a cache's name, so it counts only if the sender may purge
/// it.
fn site_of_host(host: &str, sites: &SiteMap, own: &[String]) -> Option<SiteMatch> {
    let selected = sites.select(host)?;
    // If the matched host differs from `host`, the request used this node's advertised name for the site.
    let is_by_name = lists_host(&selected.site, host) || selected.host != normal_host(host);
    (is_by_name || own.contains(&selected.site.name)).then_some(selected)
}

/// Checks whether a site matches `host` with a pattern other than `*`.
fn lists_host(site: &Site, host: &str) -> bool {
    let named = site.hosts.iter().filter(|own| *own != "*");
    matches_any(host, &named.cloned().collect::<Vec<_>>())
}

/// Checks whether a host is an IP address or a name without a dot. That is typical of a cache in a private network, and
/// rare for a site.
pub(super) fn is_cache(host: &str) -> bool {
    let name = strip_brackets(without_port(host));
    !name.contains('.') || name.parse::<IpAddr>().is_ok()
}

/// Removes the host from a scope, so that its path applies to every host of the site.
fn on_every_host(scope: &str) -> Option<String> {
    Some(path_in(scope).map_or_else(|| scope.to_owned(), without_host))
}

/// Turns a path into a scope without a host. After a leading `//`, the first segment would be read as a host (RFC 3986
/// §4.2), so such a path gets a leading dot segment, which purges ignore.
pub(super) fn without_host(path: &str) -> String {
    if path.starts_with("//") {
        format!("/.{path}")
    } else {
        path.to_owned()
    }
}

/// Returns the host of `//host/path`.
fn host_in(scope: &str) -> Option<&str> {
    scope.strip_prefix("//")?.split(['/', '?']).next()
}

/// Returns the path of `//host/path`.
fn path_in(scope: &str) -> Option<&str> {
    let host = host_in(scope)?;
    scope.get(2 + host.len()..)
}

/// Returns the error for a host that matches no site.
fn no_site(host: &str) -> TranslateError {
    if host.is_empty() {
        return TranslateError::malformed("host", "missing");
    }
    let host: String = host.chars().take(80).collect();
    not_found(format!("no site has the host {host:?}"))
}

fn not_found(reason: String) -> TranslateError {
    TranslateError::new(StatusCode::NOT_FOUND, "host", reason)
}
