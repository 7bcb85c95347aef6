//! Site rules and the site registry.

mod access;
mod adoption;
pub(crate) mod applications;
mod buckets;
mod checks;
mod commands;
mod denials;
mod examples;
mod files;
mod handlers;
mod older_edges;
mod patterns;
mod presets;
pub(crate) mod registry;
mod rejected;
pub(crate) mod rules;
mod substitutes;
mod switches;
mod takedowns;
