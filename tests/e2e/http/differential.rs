//! Differential test: an application behaves the same behind edges as it does alone.
//!
//! Each generated scenario runs directly against the origin, through one edge, and through a cluster with each `shield`
//! mode, over HTTP/1.1 and HTTP/2. The same rules check all runs; the direct run shows that the rules can be met.
//!
//! - generator: scenarios from a seed;
//! - application: the origin's responses; site: the cache rules in front of it; check: an access service;
//! - runner: runs a scenario, with a client for each visitor, and records its history;
//! - oracle: finds the violations in a history; directives: what the headers of a response allow;
//! - secrets: a test of its own, which generates the sites too, and follows marked secrets;
//! - guests: a test of its own, in which visitors without credentials get personal responses, errors and delays;
//! - batches, layout, random: the seeds, clusters and random choices of those two;
//! - playlists: a test of its own for streams, whose segments edges fetch ahead.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `DIFFERENTIAL_SEED` | 0 | seed of the first scenario; each further scenario has the next seed |
//! | `DIFFERENTIAL_SCENARIOS` | 51 | number of scenarios |
//! | `DIFFERENTIAL_MINUTES` | none | runs each test for this long, instead of a number of scenarios |
//! | `DIFFERENTIAL_EXAMPLES` | 2 | histories printed for each class of violation |

mod application;
mod batches;
mod check;
mod client;
mod directives;
mod generator;
mod guests;
mod history;
mod layout;
mod oracle;
mod playlists;
mod random;
mod runner;
mod secrets;
mod site;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use harness::nodes::capacity;
use tokio::time::Instant;

use self::{
    generator::Scenario,
    oracle::Class,
    runner::{Layout, Route, Testbed},
    site::Site,
};
use crate::number_from_env;

/// The number of scenarios in the normal tier: three for each site.
const SCENARIOS_DEFAULT: u64 = 3 * Site::ALL.len() as u64;
/// The number of scenarios in the slow tier.
const SCENARIOS_SLOW: u64 = 160;
const EXAMPLES_DEFAULT: u64 = 2;
/// The number of seeds that the summary lists for each class of violation.
const LISTED_SEEDS_MAX: usize = 8;
/// Runs in progress at a time. Each has its own URL.
const CONCURRENT_RUNS: usize = 16;
/// Differential tests in progress at a time. Each keeps its nodes busy, so more would not finish sooner.
const CONCURRENT_TESTS: usize = 3;

/// Waits until a differential test has its share of the machine.
async fn wait_for_turn() {
    capacity::reserve(capacity::nodes_max() / CONCURRENT_TESTS).await;
}

/// Returns the time after which a test starts no further scenario, if `DIFFERENTIAL_MINUTES` is set.
fn deadline() -> Option<Instant> {
    let minutes = number_from_env("DIFFERENTIAL_MINUTES")?;
    Some(Instant::now() + Duration::from_mins(minutes))
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_behave_the_same_behind_edges() {
    let first = number_from_env("DIFFERENTIAL_SEED").unwrap_or(0);
    let count = number_from_env("DIFFERENTIAL_SCENARIOS").unwrap_or(SCENARIOS_DEFAULT);
    check_scenarios(first, count, Layout::Near).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_behave_the_same_over_distance() {
    let first = number_from_env("DIFFERENTIAL_SEED").unwrap_or(0);
    let count = number_from_env("DIFFERENTIAL_SCENARIOS").unwrap_or(SCENARIOS_DEFAULT);
    check_scenarios(first, count, Layout::Distant).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_behave_the_same_if_edges_do_not_share_headers() {
    let first = number_from_env("DIFFERENTIAL_SEED").unwrap_or(0);
    let count = number_from_env("DIFFERENTIAL_SCENARIOS").unwrap_or(SCENARIOS_DEFAULT);
    check_scenarios(first, count, Layout::SeparateOwners).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_behave_the_same_through_a_tunnel() {
    let first = number_from_env("DIFFERENTIAL_SEED").unwrap_or(0);
    let count = number_from_env("DIFFERENTIAL_SCENARIOS").unwrap_or(SCENARIOS_DEFAULT);
    check_scenarios(first, count, Layout::Tunnel).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_behave_the_same_with_an_http2_origin() {
    let first = number_from_env("DIFFERENTIAL_SEED").unwrap_or(0);
    let count = number_from_env("DIFFERENTIAL_SCENARIOS").unwrap_or(SCENARIOS_DEFAULT);
    check_scenarios(first, count, Layout::Http2Origin).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_behave_the_same_with_an_access_service() {
    let first = number_from_env("DIFFERENTIAL_SEED").unwrap_or(0);
    let count = number_from_env("DIFFERENTIAL_SCENARIOS").unwrap_or(SCENARIOS_DEFAULT);
    check_scenarios(first, count, Layout::Checked).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn more_applications_behave_the_same_behind_edges() {
    check_scenarios(SCENARIOS_DEFAULT, SCENARIOS_SLOW, Layout::Near).await;
}

async fn check_scenarios(first: u64, count: u64, layout: Layout) {
    println!("DIFFERENTIAL_SEED={first} DIFFERENTIAL_SCENARIOS={count}");

    wait_for_turn().await;
    let testbed = Arc::new(Box::pin(Testbed::start(layout)).await);
    let deadline = deadline();
    let end = deadline.map_or(first + count, |_| u64::MAX);
    let seeds =
        (first..end).take_while(|_| deadline.is_none_or(|deadline| Instant::now() < deadline));
    let runs = seeds.flat_map(|seed| {
        let scenario = Arc::new(Scenario::generate(seed, layout == Layout::Checked));
        let routes =
            Route::all().filter(move |route| layout == Layout::Near || route.is_measured());
        routes.map(move |route| (scenario.clone(), route))
    });
    let mut runs = stream::iter(runs)
        .map(|(scenario, route)| tokio::spawn(check(testbed.clone(), scenario, route)))
        .buffer_unordered(CONCURRENT_RUNS);

    let mut failures: BTreeMap<Class, Vec<Failure>> = BTreeMap::new();
    let mut requests = 0;
    let mut origin_requests = 0;
    while let Some(outcome) = runs.next().await {
        let outcome = outcome.unwrap();
        requests += outcome.requests;
        origin_requests += outcome.origin_requests;
        for (class, failure) in outcome.failures {
            failures.entry(class).or_default().push(failure);
        }
    }
    println!("visitors sent {requests} requests, the origin received {origin_requests}");
    assert!(failures.is_empty(), "{}", report(failures));
}

/// The result of one run.
struct RunResult {
    requests: usize,
    origin_requests: usize,
    failures: BTreeMap<Class, Failure>,
}

/// The first violation of a class in one run.
struct Failure {
    seed: u64,
    route: Route,
    /// The violation, the scenario and the history.
    description: String,
}

async fn check(testbed: Arc<Testbed>, scenario: Arc<Scenario>, route: Route) -> RunResult {
    let history = testbed.run(&scenario, route).await;
    let mut failures = BTreeMap::new();
    for violation in oracle::violations(scenario.site, &scenario.application, &history) {
        failures.entry(violation.class).or_insert_with(|| Failure {
            seed: scenario.seed,
            route,
            description: format!(
                "{violation}\n{route}, DIFFERENTIAL_SEED={} DIFFERENTIAL_SCENARIOS=1, site {:?}\n{:?}\n{history}",
                scenario.seed, scenario.site, scenario.application
            ),
        });
    }
    RunResult {
        requests: history.visits.len(),
        origin_requests: history.exchanges.len(),
        failures,
    }
}

/// Returns the shortest examples of each class, followed by the number of failed runs by class and route.
fn report(failures: BTreeMap<Class, Vec<Failure>>) -> String {
    let examples = number_from_env("DIFFERENTIAL_EXAMPLES").unwrap_or(EXAMPLES_DEFAULT);
    let mut details = String::new();
    let mut summary = String::new();
    for (class, mut failures) in failures {
        failures.sort_by_key(|failure| failure.description.len());
        for (_, failure) in (0..examples).zip(&failures) {
            writeln!(details, "\n=== {}", failure.description).unwrap();
        }
        let mut routes: BTreeMap<String, usize> = BTreeMap::new();
        for failure in &failures {
            *routes.entry(failure.route.to_string()).or_default() += 1;
        }
        let seeds = BTreeSet::from_iter(failures.iter().map(|failure| failure.seed));
        let seeds = Vec::from_iter(seeds.into_iter().take(LISTED_SEEDS_MAX));
        let runs = failures.len();
        writeln!(
            summary,
            "{class:?}: {runs} runs {routes:?}, seeds such as {seeds:?}"
        )
        .unwrap();
    }
    details + "\n" + &summary
}
