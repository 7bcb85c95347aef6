//! A Unix socket or a folder as a network: every connection leads to it.

use std::{io, net::SocketAddr, sync::Arc};

use async_trait::async_trait;
use runtime::net::{BoxStream, Datagrams, DialedStream, Listener, Net};
use tunnel::connector::connect_to_path;

/// The network of the origin at this [path](cluster::site::origin::Origin::path).
pub(super) struct PathNet(pub(super) String);

#[async_trait]
impl Net for PathNet {
    async fn connect(&self, _: &str) -> io::Result<BoxStream> {
        let Self(path) = self;
        connect_to_path(path).await.map_err(|error| {
            let (kind, advice) = match error.kind() {
                // A server that has stopped removes its socket.
                io::ErrorKind::NotFound => (io::ErrorKind::ConnectionRefused, ""),
                kind @ io::ErrorKind::PermissionDenied => {
                    (kind, "; the edge's user needs write access to it")
                }
                kind => (kind, ""),
            };
            io::Error::new(kind, format!("{path}: {error}{advice}"))
        })
    }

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
