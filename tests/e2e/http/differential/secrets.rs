//! Generated test: private stays private, whichever features of a site meet.
//!
//! A seed gives a site, an application and its visitors. Everything private carries a mark, and the oracle looks for
//! marks in all that other visitors receive. It knows nothing of caching rules.
//!
//! - site: draws from every site key; access: from every access action; environment: the servers that they name;
//! - scenario: the visitors and their requests; spelling: the ways to write a URL, and how servers read them;
//! - application: the origin; services: a sign-on service and a firewall;
//! - servers: runs those models; testbed: the cluster; runner: runs a scenario, with a client for each visitor;
//! - history: what was sent and received; oracle: finds the violations in it; policy: which requests must be refused;
//! - agreement: uses the same sites to compare `/explain` and previews with the proxy.

mod access;
mod agreement;
mod application;
mod client;
mod environment;
mod history;
mod oracle;
mod policy;
mod runner;
mod scenario;
mod servers;
mod services;
mod site;
mod spelling;
mod testbed;

use std::ops::Range;

use futures_util::future::join_all;

use self::{
    oracle::{Class, Event},
    testbed::Testbed,
};
use super::{
    batches::{self, ScenarioResult},
    layout::Layout,
};

/// The number of consecutive seeds whose sites share a cluster.
const BATCH_SEEDS: u64 = 24;
/// One batch for each layout.
const SCENARIOS_DEFAULT: u64 = BATCH_SEEDS * Layout::ALL.len() as u64;

#[tokio::test(flavor = "multi_thread")]
async fn secrets_reach_only_their_owners() {
    batches::check(BATCH_SEEDS, SCENARIOS_DEFAULT, &Event::REQUIRED, run_batch).await;
}

/// Runs the scenarios of `seeds` on a new cluster. The seed determines the layout, so that it can be repeated alone.
async fn run_batch(seeds: Range<u64>) -> Vec<ScenarioResult<Class, Event>> {
    let layout = Layout::ALL[(seeds.start / BATCH_SEEDS) as usize % Layout::ALL.len()];
    let (testbed, scenarios) = Box::pin(Testbed::start(layout, seeds)).await;
    let runs = (scenarios.iter()).map(|scenario| Box::pin(runner::run(&testbed, scenario)));
    let histories = join_all(runs).await;
    let outcomes = scenarios
        .iter()
        .zip(histories)
        .map(|(scenario, history)| ScenarioResult {
            seed: scenario.seed,
            scenario: scenario.to_string(),
            events: oracle::events(scenario, &history),
            violations: oracle::violations(scenario, &history),
        });
    outcomes.collect()
}
