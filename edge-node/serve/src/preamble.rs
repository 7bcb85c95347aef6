//! The protocols that precede HTTP on a connection: `socket → [PROXY header] → [TLS] → HTTP`. Each step has a timeout,
//! and the connection holds a listener slot meanwhile.

mod proxy_header;
mod proxy_protocol;
mod tls;
mod without_tls;

use std::{sync::Arc, time::Duration};

use ::tls::accept::Acceptor;
use link::{AcceptedConnection, Links};
use runtime::net::BoxStream;
use settings::network::Network;
use tracing::debug;
use tunnel::Tunnels;

pub use self::tls::{Handshake, HandshakeObserver};
pub(super) use self::{proxy_header::begins as has_proxy_header, tls::UNEXPECTED_PROXY_HEADER};
use self::{proxy_protocol::ProxyProtocol, tls::Tls};
use super::{
    connection::{ConnectionInfo, OpenedConnection},
    handover,
    limits::ConnectionLimits,
};

/// Timeout for the first byte on a connection from another node. It is long because nodes of the first preview release
/// open connections before they need them.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(120);

/// The protocols that precede HTTP on a listener's connections; none by default.
#[derive(Default)]
pub struct Preamble {
    /// Whether an older process hands the connections over, having already read everything before HTTP.
    is_handed_over: bool,
    proxy_protocol: ProxyProtocol,
    tls: Option<Tls>,
    /// The link acceptor, for connections from other nodes.
    links: Option<Links>,
}

impl Preamble {
    /// Creates a preamble for TLS, which passes connectors to `tunnels`. `port` is the port that visitors use.
    pub fn with_tls(
        acceptor: Acceptor,
        tunnels: Tunnels,
        events: Arc<dyn HandshakeObserver>,
        port: u16,
    ) -> Self {
        Self {
            tls: Some(Tls::new(acceptor, tunnels, events, port)),
            ..Self::default()
        }
    }

    /// Creates a preamble for [links](link) and for connections from nodes without link support.
    pub fn for_links(links: Links) -> Self {
        Self {
            links: Some(links),
            ..Self::default()
        }
    }

    /// Creates a preamble for connections handed over by an older process.
    pub fn handed_over() -> Self {
        Self {
            is_handed_over: true,
            ..Self::default()
        }
    }

    /// Creates a preamble that ignores a PROXY header from these sources. Some load balancers send one with their
    /// health checks, and others do not.
    pub fn skipping_proxy_header(sources: &[Network]) -> Self {
        let mut preamble = Self::default().with_proxy_protocol(sources);
        preamble.proxy_protocol.is_ignored = true;
        preamble
    }

    /// Requires connections from these sources to start with a PROXY header.
    #[must_use]
    pub fn with_proxy_protocol(mut self, sources: &[Network]) -> Self {
        self.proxy_protocol.sources = sources.to_vec();
        self
    }

    /// Checks whether the connections come from an older process.
    pub(super) fn is_handed_over(&self) -> bool {
        self.is_handed_over
    }

    /// Checks whether anything precedes HTTP on this connection. If not, [`Preamble::read`] need not be called.
    pub(super) fn is_expected(&self, arrival: &ConnectionInfo) -> bool {
        self.is_handed_over
            || self.tls.is_some()
            || self.links.is_some()
            || self.proxy_protocol.is_expected(arrival)
    }

    /// Reads everything that precedes HTTP. Returns `None` if the connection has ended or `limits` do not admit it.
    pub(super) async fn read(
        &self,
        mut stream: BoxStream,
        arrival: ConnectionInfo,
        limits: &ConnectionLimits,
    ) -> Option<OpenedConnection> {
        if self.is_handed_over {
            return match handover::read_connection_info(&mut stream).await {
                Ok(arrival) => Some(OpenedConnection::new(stream, arrival)),
                Err(error) => {
                    debug!(%error, "an older process handed over a connection without its addresses");
                    None
                }
            };
        }
        let mut opened = OpenedConnection::new(stream, arrival);
        if self.proxy_protocol.is_expected(&arrival) {
            opened = self.proxy_protocol.read(opened).await?;
        }
        let connected = limits.admit(opened.arrival.from.ip(), self.tls.is_some())?;
        let opened = match (&self.tls, &self.links) {
            (Some(tls), _) => tls.accept(opened, limits.observer.as_deref()).await?,
            (None, Some(links)) => linked(links, opened).await?,
            (None, None) => opened,
        };
        Some(OpenedConnection {
            connected,
            ..opened
        })
    }
}

/// Accepts a connection as a link. Returns `None` if the other end is not trusted.
async fn linked(links: &Links, opened: OpenedConnection) -> Option<OpenedConnection> {
    let from = opened.arrival.from.ip();
    let accepted = links.accept(opened.stream, from, FIRST_BYTE_TIMEOUT).await;
    let accepted = accepted.and_then(|accepted| match accepted {
        AcceptedConnection::Plain(..) => links.accept_plain(from).map(|()| accepted),
        AcceptedConnection::Link(..) => Ok(accepted),
    });
    match accepted {
        Ok(AcceptedConnection::Link(stream, peer)) => Some(OpenedConnection {
            node: Some(peer),
            ..OpenedConnection::new(stream, opened.arrival)
        }),
        Ok(AcceptedConnection::Plain(stream, buffered)) => Some(OpenedConnection {
            buffered,
            ..OpenedConnection::new(stream, opened.arrival)
        }),
        Err(error) => {
            debug!(%from, %error, "link handshake failed");
            None
        }
    }
}
