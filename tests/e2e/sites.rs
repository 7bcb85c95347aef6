//! Site rules and the site registry.

mod access;
mod applications;
mod buckets;
mod examples;
mod files;
mod older_edges;
mod patterns;
pub(crate) mod registry;
pub(crate) mod rules;
mod switches;
mod takedowns;
