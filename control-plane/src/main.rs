//! Entry point: parses the arguments, loads the configuration, sets up telemetry, then builds, runs and drains.

use std::process::ExitCode;

use clap::Parser;
use control_plane::cli::{self, Arguments};

/// The global allocator. The system allocator keeps the memory of every large request or hourly job.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let words = cli::api_options_last(std::env::args_os().collect());
    cli::run(Arguments::parse_from(words), std::env::vars_os())
}
