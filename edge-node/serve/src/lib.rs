//! HTTP listeners. The caller supplies the service that handles the requests.
//!
//! A connection goes through these layers, from the socket to the service:
//!
//! 1. [`listener`] accepts it as soon as a slot is free; [`open_connections`] closes others to make room. The [`protection`]
//!    of a public listener refuses it if there are too many from its address.
//! 2. [`preamble`] reads what precedes HTTP: a PROXY header, then the TLS handshake.
//! 3. [`stream`] lies beneath hyper and h2. It enforces timeouts, checks request headers for flaws ([`connection::framing`]),
//!    and serves plain requests on the [`fast_path`].
//! 4. [`server`] parses all other requests with hyper or h2, and calls the service.
//!
//! [`Connection`] is the state shared between these layers and the service. [`http3`] does all of this over QUIC.
//!
//! Each module imports only from those listed after it:
//!
//! - [`http3`], [`listener`], [`server`], [`stream`], [`preamble`], [`open_connections`];
//! - [`limits`]: the settings of one listener, which include its [`protection`], [`handover`] and [`unserved`] recorder;
//! - [`fast_path`]; [`visitor`]: the client behind any proxies, and its request's ID;
//! - [`connection`]; the request [`body`];
//! - [`floods`]; [`config`].

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod body;
pub mod config;
pub mod connection;
pub mod fast_path;
pub mod floods;
pub mod handover;
pub mod http3;
mod limits;
mod listener;
mod open_connections;
pub mod preamble;
mod protection;
mod server;
mod stream;
mod unserved;
pub mod visitor;

pub use self::{
    connection::{
        Connection, ConnectionInfo, NotAdmitted, TlsVersion, observer::ConnectionObserver,
        responses::ResponseGuard,
    },
    limits::ConnectionLimits,
    listener::{ListenerParts, listen},
    protection::{FloodProtection, FloodProtectionConfig},
    unserved::UnservedRecorder,
};
