//! HTTP behaviour as clients and applications see it: caching rules, protocols, compression, malformed messages.

pub(crate) mod applications;
mod basics;
mod compression;
mod differential;
pub(crate) mod early_hints;
pub(crate) mod head_requests;
pub(crate) mod http3;
mod malformed;
mod passthrough;
mod priorities;
mod real_clients;
mod reused_connections;
mod rfc9111;
pub(crate) mod slow_origins;
mod stale;
