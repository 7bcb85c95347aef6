//! Command-line flags and subcommands that need more than a few lines.

pub(crate) mod flags;
pub(crate) mod folders;
pub(crate) mod join;
pub(crate) mod purge;
pub(crate) mod tunnels;
