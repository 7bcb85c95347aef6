//! Destinations of connections.

use std::sync::Arc;

use http::{Uri, uri::Scheme};

/// The destination of a request.
#[derive(Clone)]
pub(crate) struct Destination {
    pub(super) is_tls: bool,
    /// The host, without the brackets of an IPv6 address.
    pub(super) host: String,
    /// The `host:port` to connect to.
    pub(super) address: String,
    /// The key in the pool of idle connections.
    pub(crate) key: String,
}

impl Destination {
    pub(crate) fn of_url(url: &str) -> Option<Arc<Self>> {
        Self::of(&url.parse().ok()?).map(Arc::new)
    }

    pub(super) fn of(uri: &Uri) -> Option<Self> {
        let is_tls = uri.scheme() == Some(&Scheme::HTTPS);
        let host = uri.host()?;
        let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let address = format!("{host}:{port}");
        Some(Self {
            is_tls,
            host: host.trim_matches(['[', ']']).to_owned(),
            key: [if is_tls { "s" } else { "" }, &address].concat(),
            address,
        })
    }
}
