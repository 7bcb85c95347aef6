//! `cargo planet`: simulates clusters of several sizes with [`harness::planet`], compares them with three other lookup
//! strategies under the same demand, and writes the results shown in `docs/simulation.md`.

#![expect(
    clippy::print_stdout,
    reason = "this is a command; what it says goes to the terminal"
)]

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Parser;
use harness::planet::{
    plan::{Plan, Strategy},
    report, run,
};

/// Simulates clusters in virtual time, with measured round-trip times.
#[derive(Parser)]
struct Args {
    /// Numbers of nodes.
    #[arg(long, value_delimiter = ',', default_value = "10,100,1000,2000")]
    nodes: Vec<usize>,
    /// The same seed gives the same run.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of distinct objects.
    #[arg(long)]
    objects: Option<u32>,
    /// Total number of requests, regardless of the number of nodes.
    #[arg(long)]
    requests: Option<u64>,
    /// Start sending requests as soon as the nodes have discovered each other.
    #[arg(long)]
    cold: bool,
    /// Percentage of nodes that fail during the run, each for a minute.
    #[arg(long)]
    dying: Option<f64>,
    /// Percentage of nodes that are slow.
    #[arg(long)]
    slow: Option<f64>,
    /// A request trace with lines `key,size`, used instead of a Zipf distribution.
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Simulate only this CDN's own strategy.
    #[arg(long)]
    alone: bool,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let trace = args
        .trace
        .as_ref()
        .map(|path| std::fs::read_to_string(path).with_context(|| path.display().to_string()))
        .transpose()?;
    let strategies: &[Strategy] = if args.alone {
        &[Strategy::Measured]
    } else {
        &Strategy::ALL
    };
    let mut outcomes = Vec::new();
    for &nodes in &args.nodes {
        for &strategy in strategies {
            let mut plan = Plan::of(strategy, nodes);
            plan.seed = args.seed;
            plan.cold = args.cold;
            plan.trace.clone_from(&trace);
            plan.objects = args.objects.unwrap_or(plan.objects);
            plan.requests = args.requests.unwrap_or(plan.requests);
            plan.dying = args.dying.unwrap_or(plan.dying);
            plan.slow = args.slow.unwrap_or(plan.slow);
            let outcome = run(plan)?;
            tracing::info!(nodes, strategy = strategy.name(), "simulated");
            outcomes.push(outcome);
        }
    }
    // `tests/bench/report.py` reads this table by column number.
    print!("{}", report::table(&outcomes));
    Ok(())
}
