//! The hook through which the node learns about visitors' connections.

use std::time::Duration;

use super::ConnectionInfo;

/// An observer of connections. Its methods are called on the connection's task, and must not block.
pub trait ConnectionObserver: Send + Sync {
    /// Reports a finished TLS or QUIC handshake for `host`. Only QUIC knows the `round_trip` time.
    fn established(
        &self,
        arrival: &ConnectionInfo,
        host: Option<&str>,
        round_trip: Option<Duration>,
    );

    /// Reports further bytes of a QUIC connection, whose socket bypasses [`runtime::net::Net`].
    fn count_quic_traffic(&self, sent: u64, received: u64);
}
