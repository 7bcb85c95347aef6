//! The connection pools of origins: one for each combination of settings.

use std::sync::Arc;

use runtime::net::Net;
use site::{Site, origin::Origin, private_origins::PrivateOrigins};
use tunnel::{Confirmation, Tunnels};

use super::{Origins, indirect::IndirectNet};
use crate::{
    http_client::{KeepAliveLimits, Pool},
    locked,
};

/// Maximum number of pools for origins with settings of their own. Each tunnel needs at least one. At the limit, all are
/// dropped and rebuilt.
const CUSTOM_POOLS_MAX: usize = 1_024;

/// Connection settings. Requests share connections only if all of these are equal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct PoolKey {
    /// The name in the origin's certificate, where it differs from the URL's.
    name: Option<String>,
    ca_file: Option<String>,
    fingerprint: Option<[u8; 32]>,
    client_certificate: Option<String>,
    private: Option<PrivateOrigins>,
    /// The tunnel's name, its [generation](Tunnels::generation), and when its streams can be used.
    tunnel: Option<(String, u64, Confirmation)>,
    /// The path of the Unix socket or the folder, behind the tunnel if there is one.
    path: Option<String>,
    http2: bool,
}

impl PoolKey {
    /// Returns the default settings, restricted to the addresses that the site may use.
    pub(super) fn addresses_of(site: &Site) -> Self {
        // A site that may use all private addresses needs no address check.
        let private = site.private_origins.clone();
        Self {
            private: private.filter(|private| *private != PrivateOrigins::All(true)),
            ..Self::default()
        }
    }
}

impl Origins {
    /// Returns the tunnels to origins.
    pub fn tunnels(&self) -> &Tunnels {
        &self.tunnels
    }

    /// Closes the idle connections through tunnels whose sessions have changed.
    pub fn close_outdated_connections(&self) {
        let is_current =
            |(name, generation, _): &(String, u64, _)| self.tunnels.generation(name) == *generation;
        locked(&self.custom_pools).retain(|key, _| key.tunnel.as_ref().is_none_or(is_current));
    }

    /// Returns the network through which a site reaches an origin.
    pub(super) fn net(&self, site: &Site, origin: &Origin) -> Arc<dyn Net> {
        let tunnel = origin.tunnel.clone();
        self.net_with(&PoolKey {
            tunnel: tunnel.map(|name| (name, 0, Confirmation::Required)),
            path: origin.path(),
            ..PoolKey::addresses_of(site)
        })
    }

    fn net_with(&self, key: &PoolKey) -> Arc<dyn Net> {
        match (key.tunnel.clone(), key.path.clone()) {
            (None, None) => Arc::new(self.dialer.restricted_to(key.private.clone())),
            (None, Some(path)) => Arc::new(IndirectNet::Path(path)),
            (Some((name, _, confirmation)), path) => Arc::new(IndirectNet::Tunnel {
                tunnels: self.tunnels.clone(),
                name,
                confirmation,
                path,
            }),
        }
    }

    /// Returns the connection pool for an origin of a site.
    pub(super) fn pool(&self, site: &Site, origin: &Origin) -> Pool {
        let tunnel = origin.tunnel.clone().map(|name| {
            // A refused request could go to another origin, and a handshake would hide the reason for the refusal.
            let is_plain = origin.url.starts_with("http:") && !origin.http2;
            let confirmation = if is_plain && site.origins.len() == 1 {
                Confirmation::Optional
            } else {
                Confirmation::Required
            };
            let generation = self.tunnels.generation(&name);
            (name, generation, confirmation)
        });
        let pool_key = PoolKey {
            name: origin.sni.clone(),
            ca_file: site.ca_file.clone(),
            client_certificate: site.client_certificate.clone(),
            fingerprint: origin.fingerprint_bytes(),
            tunnel,
            path: origin.path(),
            http2: origin.http2,
            ..PoolKey::addresses_of(site)
        };
        self.pool_with(site, pool_key)
    }

    /// Returns the pool for connections with these settings, which must come from `site`.
    pub(super) fn pool_with(&self, site: &Site, key: PoolKey) -> Pool {
        if key == PoolKey::default() {
            return self.pool.clone();
        }
        let mut own = locked(&self.custom_pools);
        if let Some(pool) = own.get(&key) {
            return pool.clone();
        }
        if own.len() >= CUSTOM_POOLS_MAX {
            own.clear();
        }
        let has_tls =
            key.ca_file.is_some() || key.client_certificate.is_some() || key.fingerprint.is_some();
        let tls = self
            .credentials
            .tls(site, key.fingerprint)
            .filter(|_| has_tls);
        let limits = match key.tunnel {
            Some(_) => KeepAliveLimits::TUNNELS,
            None => KeepAliveLimits::ORIGINS,
        };
        let pool = (self.pool).with_settings(self.net_with(&key), key.name.as_deref(), tls, limits);
        let pool = pool.with_http2(key.http2);
        own.insert(key, pool.clone());
        pool
    }
}
