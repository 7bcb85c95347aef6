//! Real clients download a file six times through three edges, and the origin sends it once.

mod downloaders;
mod hub;
mod packages;
mod registry;
mod testbed;
