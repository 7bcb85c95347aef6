//! Connections to origins: directly or through tunnels, over HTTP/1.1 or HTTP/2, and failover between them.

mod connections;
mod failover;
pub(crate) mod grpc;
pub(crate) mod tunnels;
