//! Connections to origins: directly or through tunnels, over HTTP/1.1 or HTTP/2, and failover between them.

mod bad_neighbours;
mod connections;
mod failover;
mod folders;
pub(crate) mod grpc;
mod home_networks;
mod internal_redirects;
pub(crate) mod tunnels;
