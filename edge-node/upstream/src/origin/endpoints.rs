//! The origins of a site, resolved once for each version of the site.

use std::{
    ops::Deref,
    ptr,
    sync::{Arc, OnceLock},
};

use cluster::site::{Site, origin::Origin};

use crate::http_client::{Destination, Pool};

/// A site's settings, with an endpoint for each of its origins.
pub struct SiteOrigins {
    site: Arc<Site>,
    endpoints: Vec<Arc<Endpoint>>,
}

runtime::debug_by_name!(SiteOrigins);

/// What all requests of a site to one origin have in common.
pub(super) struct Endpoint {
    /// The site's name.
    pub site: String,
    pub origin: Origin,
    /// `None` if the origin's URL has no host.
    pub destination: Option<Arc<Destination>>,
    /// The connections, from the first request on. Those through a tunnel change with its sessions, and are not kept here.
    pub pool: OnceLock<Pool>,
}

impl SiteOrigins {
    /// Resolves the origins of `site`, without any I/O.
    pub fn new(site: Arc<Site>) -> Self {
        let endpoints = site
            .origins
            .iter()
            .map(|origin| Arc::new(Endpoint::new(&site, origin)));
        Self {
            endpoints: endpoints.collect(),
            site,
        }
    }

    /// Returns the endpoint of `origin`, which must be borrowed from this site.
    pub(super) fn endpoint(&self, origin: &Origin) -> Option<&Arc<Endpoint>> {
        let index = self.origins.iter().position(|own| ptr::eq(own, origin))?;
        self.endpoints.get(index)
    }
}

impl Deref for SiteOrigins {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl Endpoint {
    pub(super) fn new(site: &Site, origin: &Origin) -> Self {
        Self {
            site: site.name.clone(),
            origin: origin.clone(),
            destination: Destination::of_url(&origin.url),
            pool: OnceLock::new(),
        }
    }

    /// Checks whether connections with this pool key lead here.
    pub(super) fn has_key(&self, key: &str) -> bool {
        self.destination.as_ref().is_some_and(|to| to.key == key)
    }
}
