//! HTTP clients: an ordinary [`client`], [`http3`], raw bytes ([`wire`]), a [`cache_status`] parser, and [`mirror`],
//! which compares a whole directory fetched through an edge.

pub mod cache_status;
pub mod client;
pub mod http2;
pub mod http3;
pub mod mirror;
pub mod wire;
