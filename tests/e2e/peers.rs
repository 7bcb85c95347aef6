//! Fetching objects from other edges and through shields.

mod fetch;
mod hung_peer;
mod large_files;
mod multi_source;
mod page_files;
mod prefetch;
mod ranges;
mod resume;
pub(crate) mod routes;
pub(crate) mod shield;
mod shield_failure;
mod slices;
mod swarm;
pub(crate) mod video;
