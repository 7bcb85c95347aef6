//! Startup errors of a control plane. Each names the configuration key to correct.

use std::{io, net::SocketAddr, path::PathBuf};

use crypto::secret::SecretError;
use geo::GeoError;
use membership::MembershipError;

use crate::{
    certificates::CertificatesError,
    sites::OpenError,
    store::{StoreError, data_dir::DataDirError},
};

/// The reason why a control plane fails to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error("node.data_dir: {0}")]
    DataDir(#[from] DataDirError),
    /// A file in the data directory cannot be read or written.
    #[error("node.data_dir: {name}: {source}")]
    File {
        /// The file's name.
        name: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The cluster's secret cannot be used.
    #[error("cluster.secret_file: {0}")]
    Secret(#[from] SecretError),
    /// The cluster has rotated its secret, and this control plane still has the old one.
    #[error(
        "cluster.secret_file: the cluster secret was rotated while this control plane was offline: replace it with \
         the file `secret` from the data directory of another node"
    )]
    OutdatedSecret,
    /// The store cannot be opened.
    #[error("store: {0}")]
    Store(io::Error),
    /// The configured etcd is empty, and the embedded store is in this directory.
    #[error(
        "store: this etcd is empty, but {} has a store: stop the control plane, and run `control-plane restore \
         --from-embedded`. To start without its content, delete it",
        .0.display()
    )]
    UnusedStore(PathBuf),
    /// The store does not respond.
    #[error("store: {0}")]
    StoreUnavailable(#[from] StoreError),
    /// The tokens cannot be read from the store.
    #[error("store: tokens cannot be read: {0}")]
    Tokens(StoreError),
    /// The geo database cannot be used.
    #[error("geo.database: {0}")]
    Geo(#[from] GeoError),
    /// The site registry cannot be opened.
    #[error("{0}")]
    Sites(#[from] OpenError),
    /// The certificates cannot be read from the store.
    #[error("store: certificates: {0}")]
    Certificates(#[from] CertificatesError),
    /// A listener cannot be opened.
    #[error("{listener}: cannot listen at {at}: {}", bind_reason(source))]
    Bind {
        /// The listener's configuration key.
        listener: &'static str,
        /// The configured address.
        at: SocketAddr,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Joining gossip failed.
    #[error("{}", gossip_reason(.0))]
    Gossip(#[from] MembershipError),
}

fn gossip_reason(error: &MembershipError) -> String {
    match error {
        MembershipError::Bind { at, source } => {
            format!(
                "listen.gossip: cannot listen at {at}: {}",
                bind_reason(source)
            )
        }
        MembershipError::Advertise { .. } | MembershipError::NoOutwardAddress(_) => {
            format!("advertise.gossip: {error}")
        }
        other => format!("cluster: {other}"),
    }
}

fn bind_reason(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => "port in use".to_owned(),
        _ => error.to_string(),
    }
}
