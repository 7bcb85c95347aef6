//! The servers and files that a generated site can name.

use std::{net::SocketAddr, path::PathBuf};

/// The network of the first two visitors.
pub(super) const OFFICE: &str = "127.0.10.0/23";

pub(super) struct Environment {
    pub(super) origin: SocketAddr,
    pub(super) spare_origin: SocketAddr,
    pub(super) http2_origin: SocketAddr,
    pub(super) storage: SocketAddr,
    pub(super) sign_on: SocketAddr,
    pub(super) http2_sign_on: SocketAddr,
    pub(super) firewall: SocketAddr,
    /// A file with the network [`OFFICE`].
    pub(super) address_list: PathBuf,
    /// A file with a value for `origin_header`.
    pub(super) origin_secret: PathBuf,
    pub(super) has_tunnel: bool,
    pub(super) is_standalone: bool,
}
