//! A tunnel as a network: connecting opens a stream through one of its connectors.

use std::{io, net::SocketAddr, sync::Arc};

use async_trait::async_trait;
use runtime::net::{BoxStream, Datagrams, DialedStream, Listener, Net};
use tunnel::{Confirmation, Tunnels};

use crate::http_client::{Fault, SendError};

/// Gives a connection timeout in the tunnel `name` its cause, because no firewall in front of the origin is involved.
pub(super) fn explain_timeout(tunnels: &Tunnels, name: &str, mut error: SendError) -> SendError {
    if error.fault != Fault::ConnectTimeout {
        return error;
    }
    if let Some(problem) = tunnels.problem(name) {
        error.fault = problem.refusal.into();
        error.detail = problem.detail;
    } else {
        error.detail = format!(
            "{} through the tunnel {name}: check its connector and uplink first",
            error.detail
        );
    }
    error
}

/// The network behind a tunnel.
pub(super) struct TunnelNet {
    pub(super) tunnels: Tunnels,
    pub(super) name: String,
    pub(super) confirmation: Confirmation,
    /// The Unix socket that every connection leads to.
    pub(super) socket: Option<String>,
}

#[async_trait]
impl Net for TunnelNet {
    async fn connect(&self, to: &str) -> io::Result<BoxStream> {
        let to = self.socket.as_deref().unwrap_or(to);
        let dialled = self.tunnels.dial(&self.name, to, self.confirmation).await;
        dialled.map_err(io::Error::other)
    }

    /// The address means nothing on this side of the tunnel.
    async fn dial(&self, to: &str) -> io::Result<DialedStream> {
        Ok(DialedStream {
            stream: self.connect(to).await?,
            from: None,
            to: None,
        })
    }

    async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn datagrams(&self, _: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn resolve(&self, _: &str) -> io::Result<Vec<SocketAddr>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
