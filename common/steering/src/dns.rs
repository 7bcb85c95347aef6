//! DNS: an authoritative name server for one zone, and a client for checking records. The only module that uses the
//! `domain` crate.
//!
//! - [`server`]: the sockets; `batch`: their system calls; `rate_limit`: the limit on UDP responses;
//! - [`response`] (pure): the response to a `query`, from the [`records`] and the steering table;
//! - [`zone_file`]: the owner's records;
//! - [`client`]: lookups for the control plane.

mod batch;
pub mod client;
mod query;
mod rate_limit;
pub mod records;
pub mod response;
pub mod server;
#[cfg(test)]
mod tests;
pub mod zone_file;
