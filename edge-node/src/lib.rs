//! An edge node: an HTTP cache that tries its peers before the origin.
//!
//! The [`serve`] crate accepts connections, and [`proxy`] looks each request up in the [`cache`] crate. On a miss, the
//! request drives a fill from peers or the origin (the [`upstream`] crate); if the request ends first, the fill
//! continues in its own task. Each module uses only those listed after it:
//!
//! - [`edge`]: builds, runs, reloads and upgrades the node;
//! - [`workers`]: background jobs; [`peer_api`]: serves other edges;
//! - [`admin`]: serves the operator;
//! - [`dns`]: the name server, and this edge's load and measurements for steering;
//! - [`proxy`]: serves visitors and fills the cache;
//! - [`popularity`]: offers popular objects to other edges;
//! - [`certificates`]; [`config`];
//! - [`telemetry`]: metrics and the access log;
//! - [`purges`]: the purges that this node has applied; [`trust`]: the nodes that it trusts;
//! - [`sites`]: the compiled rules of each site.
//!
//! **Invariant:** the cache and upstream crates do not depend on each other.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod admin;
mod certificates;
pub mod config;
mod dns;
pub mod edge;
mod peer_api;
mod popularity;
mod proxy;
mod purges;
mod sites;
mod telemetry;
mod trust;
mod workers;

/// The purge journal and the list of recent purges, exported for the simulations.
#[doc(hidden)]
pub use self::purges::{
    journal::{Frame, Journal},
    recent::RecentRecords,
};
pub use self::{
    certificates::{authority, in_comments as certificates_in_comments},
    config::sites::check_credentials,
};
