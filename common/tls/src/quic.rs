//! TLS within QUIC, for HTTP/3.

use std::sync::Arc;

use runtime::debug_by_name;
use rustls::ServerConfig;

use super::{accept::Acceptor, alpn};

/// The TLS configuration of QUIC connections.
#[derive(Clone)]
pub struct QuicTls(pub Arc<ServerConfig>);

impl QuicTls {
    /// Copies the configuration of `acceptor`, with the ALPN `protocols`. QUIC connections cannot wait for a
    /// certificate that is being ordered. Early data is disabled, because it could be replayed.
    pub fn new(acceptor: &Acceptor, protocols: &[&str]) -> Self {
        let mut config = acceptor.config();
        config.alpn_protocols = alpn(protocols);
        config.max_early_data_size = 0;
        Self(Arc::new(config))
    }
}

debug_by_name!(QuicTls);
