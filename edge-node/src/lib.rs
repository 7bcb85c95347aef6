//! An edge node: an HTTP cache that tries its peers before the origin.
//!
//! The [`serve`] crate accepts connections, and [`proxy`] serves each request from the [`cache`] crate. On a miss, the
//! [`fetch`] crate fills the cache from peers or the origin (the [`upstream`] crate). Each module uses only those listed after it:
//!
//! - [`edge`]: builds, runs, reloads and upgrades the node;
//! - [`workers`]: background jobs; [`peer_api`]: serves other edges;
//! - [`admin`]: serves the operator;
//! - [`dns`]: the name server, and this edge's load and measurements for steering;
//! - [`proxy`]: serves visitors;
//! - [`certificates`]; [`config`];
//! - [`telemetry`]: the access log and traffic summaries; [`trust`]: the nodes that this node trusts.
//!
//! **Invariant:** the cache and upstream crates do not depend on each other.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod admin;
mod certificates;
pub mod config;
mod dns;
pub mod edge;
mod peer_api;
mod proxy;
mod telemetry;
mod trust;
mod workers;

pub use self::{
    certificates::{authority, in_comments as certificates_in_comments},
    config::site_files::check_credentials,
    workers::seeds::with_remembered as seeds_with_remembered,
};
