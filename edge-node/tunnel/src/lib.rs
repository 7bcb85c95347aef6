//! Tunnels to origins without an open port. A *connector* beside the origin dials the edges. On each of these
//! connections, a *session*, the edge is an HTTP/2 client: it opens one stream for each connection to the origin.
//!
//! Each module uses only those listed after it:
//!
//! - [`connector`]: the program beside the origin;
//! - `registry`: an edge's tunnels and their sessions;
//! - `session` and `service`: the two ends of a session;
//! - `handshake`: both ends prove the tunnel's secret;
//! - `stream`: an HTTP/2 stream as bytes;
//! - `protocol`: the messages of a session, and its pings.
//!
//! **Invariant:** nothing here parses the bytes between an edge and an origin.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod connector;
mod handshake;
mod protocol;
mod registry;
mod service;
mod session;
mod stream;
#[cfg(test)]
mod tests;

pub use self::{
    protocol::{Edge, TunnelError, TunnelRefusal},
    registry::Tunnels,
    session::Confirmation,
};
