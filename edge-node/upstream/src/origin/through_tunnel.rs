//! A tunnel as a network: connecting opens a stream through one of its connectors.

use std::{io, net::SocketAddr, sync::Arc};

use async_trait::async_trait;
use cluster::site::origin::Origin;
use runtime::net::{BoxStream, Datagrams, DialedStream, Listener, Net};
use tunnel::{Confirmation, Tunnels};

use super::Origins;
use crate::http_client::{Fault, SendError};

impl Origins {
    /// Returns why `origin` cannot be reached, if it is behind a tunnel that is not connected.
    pub(super) fn tunnel_outage(&self, origin: &Origin) -> Option<SendError> {
        let problem = self.tunnels.problem(origin.tunnel.as_ref()?)?;
        Some(SendError::new(problem.refusal.into(), problem.detail))
    }

    /// Gives a connection timeout in a tunnel its cause, because no firewall in front of `origin` is involved.
    pub(super) fn explain_timeout(&self, origin: &Origin, error: SendError) -> SendError {
        let (Some(name), Fault::ConnectTimeout) = (&origin.tunnel, error.fault) else {
            return error;
        };
        let explained = self.tunnel_outage(origin).unwrap_or_else(|| {
            let detail = &error.detail;
            let detail =
                format!("{detail} through the tunnel {name}: check its connector and uplink first");
            SendError::new(error.fault, detail)
        });
        SendError {
            body: error.body,
            ..explained
        }
    }
}

/// The network behind a tunnel.
pub(super) struct TunnelNet {
    pub(super) tunnels: Tunnels,
    pub(super) name: String,
    pub(super) confirmation: Confirmation,
    /// The Unix socket or the folder that every connection leads to.
    pub(super) path: Option<String>,
}

#[async_trait]
impl Net for TunnelNet {
    async fn connect(&self, to: &str) -> io::Result<BoxStream> {
        let to = self.path.as_deref().unwrap_or(to);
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
