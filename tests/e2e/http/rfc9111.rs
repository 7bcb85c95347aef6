//! Conformance of an edge, as a shared HTTP cache, to the RFCs. Each [`Case`] cites its section and consists of a
//! few exchanges on its own path.
//!
//! The cases run in each setup: on a single edge, and on one of three edges in each `shield` mode. They run
//! concurrently, on a movable clock. All failures are reported together. `TESTS_ROWS=Vary` runs the cases
//! with that word in their section or name.
//!
//! The cases cover:
//!
//! - which responses and headers are stored;
//! - partial responses, and which of them may be combined;
//! - which stored response a request selects: cache keys and `Vary`;
//! - how long a stored response is fresh;
//! - when a stale response may be served;
//! - revalidation at the origin, and conditional requests from clients;
//! - methods that invalidate stored responses;
//! - request directives, such as `no-cache`;
//! - ranges of a stored response;
//! - the `Cache-Status` header;
//! - scenarios with concurrent exchanges, or with an origin that goes down.

mod age;
mod cache_status;
mod conditions;
mod expired;
mod gaps;
mod invalidation;
mod partial_content;
mod ranges;
mod request_directives;
mod row;
mod scenes;
mod schedule;
mod setup;
mod stage;
mod storability;
mod validation;
mod vary;

use std::{collections::BTreeSet, time::Duration};

use harness::doubles::origin::Origin;
use site::rules::Shield;

use self::{
    gaps::KNOWN_GAPS,
    row::{Case, Exchange, case, get, head, not_reused, request, reused, reused_if},
    setup::Setup,
    stage::PARTS,
};

/// Long enough for a response with a one-second lifetime to become stale. In cases with a pause, each second stands for
/// a minute; see [`Case::scaled`].
const A_SECOND_PASSES: Duration = Duration::from_secs(2);
/// A date in the distant past, used as a validator.
const MODIFIED: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
/// Dates one day before and after [`MODIFIED`].
const EARLIER: &str = "Sat, 05 Nov 1994 08:49:37 GMT";
const LATER: &str = "Mon, 07 Nov 1994 08:49:37 GMT";
const NONE_MATCH: &str = "if-none-match";
const SINCE: &str = "if-modified-since";

#[tokio::test(flavor = "multi_thread")]
async fn conformance_cases_pass_on_one_edge() {
    check_rows(Setup::Alone).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conformance_cases_pass_behind_a_region_shield() {
    check_rows(Setup::Cluster(Shield::Region)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conformance_cases_pass_behind_a_cluster_shield() {
    check_rows(Setup::Cluster(Shield::Cluster)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conformance_cases_pass_in_a_cluster_without_shields() {
    check_rows(Setup::Cluster(Shield::None)).await;
}

async fn check_rows(setup: Setup) {
    let wanted = std::env::var_os("TESTS_ROWS").unwrap_or_default();
    let wanted = wanted.to_str().expect("TESTS_ROWS is UTF-8");
    let cases: Vec<Case> = [
        storability::cases(),
        partial_content::cases(),
        vary::cases(),
        age::cases(),
        expired::cases(),
        validation::cases(),
        conditions::cases(),
        invalidation::cases(),
        request_directives::cases(),
        ranges::cases(),
        cache_status::cases(setup.source()),
    ]
    .into_iter()
    .flatten()
    .collect();
    let names: BTreeSet<String> = cases.iter().map(Case::title).collect();
    assert_eq!(names.len(), cases.len(), "row names must be unique");
    for gap in KNOWN_GAPS {
        assert!(names.contains(*gap), "no row is called {gap:?}");
    }

    let origin = Origin::start().await.expect("a free port");
    let parts =
        toml::from_str(&format!("path = '{PARTS}/'\nrange_miss = 'part'")).expect("a valid rule");
    let cluster = setup.start_for(&origin, |site| site.rule.push(parts)).await;
    let cases = cases
        .into_iter()
        .filter(|case| case.title().contains(wanted));
    let results = schedule::run(cases.collect(), &origin, &cluster).await;
    let mut failures = Vec::new();
    let mut gaps = Vec::new();
    let total = results.len();
    for (title, failure) in results {
        let known = KNOWN_GAPS.contains(&title.as_str());
        match failure {
            Some(failure) if known => gaps.push(format!("{title}\n    {failure}")),
            Some(failure) => failures.push(format!("{title}\n    {failure}")),
            None if known => failures.push(format!(
                "{title}\n    passes now; remove it from the known gaps"
            )),
            None => {}
        }
    }
    gaps.sort();
    failures.sort();
    println!(
        "{total} rows, {} known gaps\n{}",
        gaps.len(),
        gaps.join("\n")
    );
    assert!(
        failures.is_empty(),
        "{} of {total} rows:\n{}",
        failures.len(),
        failures.join("\n")
    );
}
