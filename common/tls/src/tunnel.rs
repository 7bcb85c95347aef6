//! TLS 1.3 between a connector and an edge. The edge's certificate is a throwaway one: instead, both ends prove a
//! shared secret over the connection's [`Binding`].

use std::{io, sync::Arc};

use crypto::identity::NodeKey;
use runtime::net::BoxStream;
use rustls::{
    ClientConfig, ConnectionCommon, ServerConfig, pki_types::ServerName, sign::SingleCertAndKey,
    version::TLS13,
};
use tokio_rustls::TlsConnector;

use super::{
    alpn,
    any_certificate::{AnyCertVerifier, certified},
    provider,
};

/// The ALPN protocol name that distinguishes connectors from visitors, and the `Upgrade` for a session through a peer.
pub const PROTOCOL: &str = "cdn-tunnel";

/// A value that only the two ends of one TLS connection share (RFC 8446 §7.5).
pub type Binding = [u8; 32];

/// Performs the connector's handshake with the edge `host`. The caller sets the timeout.
///
/// # Errors
///
/// The connection fails, or the server does not accept connectors.
pub async fn connect(stream: BoxStream, host: &str) -> io::Result<(BoxStream, Binding)> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .expect("the provider offers TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertVerifier(provider())))
        .with_no_client_auth();
    config.alpn_protocols = alpn(&[PROTOCOL]);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let refused = |cause: &dyn ToString| {
        io::Error::other(format!(
            "{}: the address must lead to an edge's own `listen.https`, without a proxy that ends TLS, and the edge \
             must be newer than 0.2.0",
            cause.to_string()
        ))
    };
    let connected = TlsConnector::from(Arc::new(config)).connect(name, stream);
    let stream = connected.await.map_err(|error| refused(&error))?;
    let binding = binding(stream.get_ref().1).ok_or_else(|| refused(&"no tunnel protocol"))?;
    Ok((Box::new(stream), binding))
}

/// Returns the configuration for accepting one connector.
pub(super) fn server_config() -> ServerConfig {
    let certificate = certified(&NodeKey::generate(), PROTOCOL, PROTOCOL);
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .expect("the provider offers TLS 1.3")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(certificate)));
    config.alpn_protocols = alpn(&[PROTOCOL]);
    config.send_tls13_tickets = 0;
    config
}

/// Returns the binding of an established connection, if it is a connector's.
pub(super) fn binding<Side>(tls: &ConnectionCommon<Side>) -> Option<Binding> {
    (tls.alpn_protocol()? == PROTOCOL.as_bytes()).then_some(())?;
    let label = b"EXPERIMENTAL cdn-tunnel";
    tls.export_keying_material(Binding::default(), label, None)
        .ok()
}
