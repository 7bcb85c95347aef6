//! The control plane. It tracks the location of every node, ranks peers for edges, steers clients to the nearest edge,
//! and distributes sites, certificates and purges. Edges keep serving without it. Each module uses only those listed
//! after it:
//!
//! - [`cli`]: the commands; [`control`]: builds, runs, reloads and upgrades the process;
//! - [`api`]: one file per resource, served from snapshots;
//! - [`trust`]: invitations, node revocation and secret rotation;
//! - [`certificates`], [`purge_log`], [`sites`], and [`access`] (tokens and their permissions);
//! - [`journal`]: who changed what; [`doctor`]: problems and how to fix them;
//! - [`config`], [`warm`], [`usage`], [`metrics`];
//! - [`nodes`]: all nodes and their locations, their DNS records, and requests to edges;
//! - [`store`]: the transactional map that holds the state.
//!
//! **Invariants:** read requests are served from snapshots and never wait for the network, a disk or a lock. There are
//! two exceptions: reports of past traffic, site histories and invitations are read from disk on separate threads, and
//! the doctor and the APIs for DNS and explanations query others with a deadline. A change is on disk before it is acknowledged. The
//! control plane knows edges only through gossip and [`wire`].

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod cli;

pub mod config;
pub mod control;

mod api;

mod trust;

mod access;
mod certificates;
mod doctor;
mod purge_log;
mod sites;
mod usage;
mod warm;

mod journal;

mod metrics;
mod nodes;
pub mod store;

/// Exported for the test that generates `docs/schemas/`.
pub use self::api::openapi::schemas::{SitesFile, file_schema};
/// Exported for the benchmarks.
pub use self::nodes::steer::rank;
