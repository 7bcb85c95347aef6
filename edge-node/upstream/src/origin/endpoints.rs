//! The origins of a site, resolved once for each version of the site.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use membership::{node::NodeInfo, view::ClusterView};
use site::{Site, origin::Origin};

use crate::{
    http_client::{Destination, Pool},
    placement,
};

/// A site's settings, with an endpoint for each of its origins.
pub struct SiteOrigins {
    site: Arc<Site>,
    endpoints: Vec<Arc<Endpoint>>,
    /// The result of [`Site::required_generation`].
    generation: OnceLock<u32>,
}

runtime::debug_by_name!(SiteOrigins);

/// One origin of a site, with its destination and connection pool.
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
            generation: OnceLock::new(),
            site,
        }
    }

    /// Checks whether the origins may be asked for a directory. A bucket would list its objects.
    pub fn serves_directories(&self) -> bool {
        self.origins.iter().all(|origin| origin.s3.is_none())
    }

    /// Checks whether an origin may respond differently to each visitor. Buckets and folders cannot.
    pub fn can_tell_visitors_apart(&self) -> bool {
        let mut origins = self.origins.iter();
        origins.any(|origin| origin.s3.is_none() && origin.folder.is_none())
    }

    /// Returns the nodes that can be shields or relays of the site.
    pub(crate) fn nodes_in<'a>(
        &self,
        view: &'a ClusterView,
    ) -> impl Iterator<Item = &'a NodeInfo> + use<'a> {
        let generation = self.generation.get_or_init(|| self.required_generation());
        placement::nodes_for(view, self, *generation)
    }

    /// Returns the endpoints, in the order of the site's origins.
    pub(super) fn endpoints(&self) -> &[Arc<Endpoint>] {
        &self.endpoints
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
