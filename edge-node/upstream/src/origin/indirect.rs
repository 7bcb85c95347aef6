//! Tunnels, Unix sockets and folders as networks, in which an edge can only connect.

use std::{io, net::SocketAddr, sync::Arc};

use async_trait::async_trait;
use runtime::net::{BoxStream, Datagrams, DialedStream, Listener, Net};
use tunnel::{Confirmation, Tunnels, connector::connect_to_path};

/// A way to an origin other than this machine's network.
pub(super) enum IndirectNet {
    /// Every connection leads to this [path](site::origin::Origin::path).
    Path(String),
    /// Every connection is a stream through one of the tunnel's connectors.
    Tunnel {
        tunnels: Tunnels,
        name: String,
        confirmation: Confirmation,
        /// The path that every connection leads to, beside the connector.
        path: Option<String>,
    },
}

#[async_trait]
impl Net for IndirectNet {
    async fn connect(&self, to: &str) -> io::Result<BoxStream> {
        match self {
            Self::Path(path) => {
                let connected = connect_to_path(path).await;
                connected.map_err(|error| explain(path, &error))
            }
            Self::Tunnel {
                tunnels,
                name,
                confirmation,
                path,
            } => {
                let to = path.as_deref().unwrap_or(to);
                let dialled = tunnels.dial(name, to, *confirmation).await;
                dialled.map_err(io::Error::other)
            }
        }
    }

    /// Returns no addresses, because they mean nothing in this machine's network.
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

/// Adds the path and the fix to an error of connecting to it.
fn explain(path: &str, error: &io::Error) -> io::Error {
    let (kind, advice) = match error.kind() {
        // A server that has stopped removes its socket.
        io::ErrorKind::NotFound => (io::ErrorKind::ConnectionRefused, ""),
        kind @ io::ErrorKind::PermissionDenied => {
            (kind, "; the edge's user needs write access to it")
        }
        kind => (kind, ""),
    };
    io::Error::new(kind, format!("{path}: {error}{advice}"))
}
