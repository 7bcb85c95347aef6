//! Destinations of connections.

use http::{Uri, uri::Scheme};

/// The destination of a request.
#[derive(Clone)]
pub(super) struct Destination {
    pub(super) is_tls: bool,
    /// The host, without the brackets of an IPv6 address.
    pub(super) host: String,
    /// The `host:port` to connect to.
    pub(super) address: String,
    /// The key in the pool of idle connections.
    pub(super) key: String,
}

impl Destination {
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
