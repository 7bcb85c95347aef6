//! Generated test: a guest's response can be personal too.
//!
//! A seed gives a site with few settings, an application with pages, streams and API calls, and its visitors. Responses
//! differ by address, time, count or a header, and single visitors get errors and delays. Each response names the origin
//! request that it was made for, so the oracle sees every reuse, and requires a permission for it.
//!
//! - scenario: the visitors and their steps; site: the settings; application: the origin's resources;
//! - origin: serves them; testbed: the cluster; runner: runs a scenario, and records its history;
//! - oracle: finds the violations in it; permission: when a response may be reused.

mod application;
mod oracle;
mod origin;
mod permission;
mod runner;
mod scenario;
mod site;
mod testbed;

use std::ops::Range;

use futures_util::{StreamExt as _, stream};

use self::{
    oracle::{Class, Event},
    scenario::Scenario,
    site::Settings,
    testbed::Testbed,
};
use super::{
    batches::{self, ScenarioResult},
    layout::Layout,
};

/// The number of consecutive seeds whose sites share a cluster.
const BATCH_SEEDS: u64 = 48;
const CONCURRENT_SCENARIOS: usize = 24;
const SCENARIOS_DEFAULT: u64 = 2 * BATCH_SEEDS;
/// The layouts of consecutive batches. Only distant edges prefetch the files of a page.
const LAYOUTS: [Layout; 6] = [
    Layout::Distant,
    Layout::Standalone,
    Layout::Near,
    Layout::Distant,
    Layout::SeparateOwners,
    Layout::Tunnel,
];

#[tokio::test(flavor = "multi_thread")]
async fn responses_are_reused_only_with_permission() {
    use Settings::{Default, NoHeuristic, StaleIfError, StalePeriods, StaleRule, StaticFiles};
    check(&[
        Default,
        Default,
        Default,
        NoHeuristic,
        StaleIfError,
        StalePeriods,
        StaleRule,
        StaticFiles,
    ])
    .await;
}

/// A visitor gets another's response only if the origin's headers allow that, and the origin gets no URL that no visitor
/// requested.
#[tokio::test(flavor = "multi_thread")]
async fn without_heuristic_and_prefetch_only_the_origin_decides() {
    check(&[Settings::Strict]).await;
}

async fn check(settings: &[Settings]) {
    let run = async |seeds| run_batch(seeds, settings).await;
    batches::check(BATCH_SEEDS, SCENARIOS_DEFAULT, &Event::REQUIRED, run).await;
}

/// Runs the scenarios of `seeds` on a new cluster. The seed determines the layout, so that it can be repeated alone.
async fn run_batch(seeds: Range<u64>, settings: &[Settings]) -> Vec<ScenarioResult<Class, Event>> {
    let layout = LAYOUTS[(seeds.start / BATCH_SEEDS) as usize % LAYOUTS.len()];
    let scenarios = Vec::from_iter(seeds.map(|seed| Scenario::generate(seed, settings)));
    let testbed = Box::pin(Testbed::start(layout, &scenarios)).await;
    let runs = scenarios.iter().map(async |scenario| {
        let history = Box::pin(runner::run(&testbed, scenario)).await;
        if scenarios.len() == 1 {
            println!("{history}");
        }
        ScenarioResult {
            seed: scenario.seed,
            scenario: format!("{scenario}, {layout:?}"),
            events: oracle::events(&history),
            violations: oracle::violations(scenario, &history),
        }
    });
    stream::iter(runs)
        .buffer_unordered(CONCURRENT_SCENARIOS)
        .collect()
        .await
}
