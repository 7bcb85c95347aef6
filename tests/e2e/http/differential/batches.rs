//! Runs seeds in batches that share a cluster, and reports the violations by class.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `DIFFERENTIAL_SEED` | 0 | seed of the first scenario; each further scenario has the next seed |
//! | `DIFFERENTIAL_SCENARIOS` | depends on the test | number of scenarios |
//! | `DIFFERENTIAL_MINUTES` | none | runs for this long, instead of a number of scenarios |
//! | `DIFFERENTIAL_EXAMPLES` | 2 | histories printed for each class of violation |

use std::{
    collections::BTreeMap,
    fmt::{Debug, Write as _},
    ops::Range,
};

use futures_util::{StreamExt as _, stream};
use tokio::time::Instant;

use super::{EXAMPLES_DEFAULT, LISTED_SEEDS_MAX, deadline, wait_for_turn};
use crate::number_from_env;

const CONCURRENT_BATCHES: usize = 2;

/// The result of one scenario.
pub(super) struct ScenarioResult<Class, Event> {
    pub(super) seed: u64,
    /// The description of the scenario.
    pub(super) scenario: String,
    pub(super) events: Vec<Event>,
    /// The first violation of each class, with its part of the history.
    pub(super) violations: BTreeMap<Class, String>,
}

/// Runs the seeds that the environment selects. Panics if there is a violation, or a `required` event never happens.
pub(super) async fn check<Class: Clone + Debug + Ord, Event: Debug + Ord>(
    batch_seeds: u64,
    scenarios_default: u64,
    required: &[Event],
    run_batch: impl AsyncFn(Range<u64>) -> Vec<ScenarioResult<Class, Event>>,
) {
    wait_for_turn().await;
    let first = number_from_env("DIFFERENTIAL_SEED").unwrap_or(0);
    let count = number_from_env("DIFFERENTIAL_SCENARIOS").unwrap_or(scenarios_default);
    let deadline = deadline();
    let end = deadline.map_or(first + count, |_| u64::MAX);

    let batches = (first / batch_seeds..end.div_ceil(batch_seeds))
        .map(|batch| (batch * batch_seeds).max(first)..((batch + 1) * batch_seeds).min(end))
        .take_while(|_| deadline.is_none_or(|deadline| Instant::now() < deadline));
    let mut batches = stream::iter(batches)
        .map(|seeds| Box::pin(run_batch(seeds)))
        .buffer_unordered(CONCURRENT_BATCHES);
    let mut report = Report {
        scenarios: 0,
        events: BTreeMap::new(),
        failures: BTreeMap::new(),
    };
    while let Some(outcomes) = batches.next().await {
        for outcome in outcomes {
            report.add(outcome);
        }
        println!("{} scenarios: {:?}", report.scenarios, report.events);
    }

    assert!(report.failures.is_empty(), "{}", report.describe());
    // A few scenarios may lack one of these events. That many have each of them dozens of times.
    if report.scenarios >= scenarios_default {
        for event in required {
            assert!(report.events.contains_key(event), "no {event:?}");
        }
    }
}

/// The results of all scenarios so far.
struct Report<Class, Event> {
    scenarios: u64,
    events: BTreeMap<Event, usize>,
    failures: BTreeMap<Class, Failures>,
}

/// The scenarios with one class of violation.
#[derive(Default)]
struct Failures {
    count: usize,
    seeds: Vec<u64>,
    /// The shortest descriptions.
    examples: Vec<String>,
}

impl<Class: Clone + Debug + Ord, Event: Ord> Report<Class, Event> {
    fn add(&mut self, outcome: ScenarioResult<Class, Event>) {
        self.scenarios += 1;
        for event in outcome.events {
            *self.events.entry(event).or_default() += 1;
        }
        let examples_max = number_from_env("DIFFERENTIAL_EXAMPLES").unwrap_or(EXAMPLES_DEFAULT);
        for (class, details) in outcome.violations {
            let description = format!("{class:?}\n{}\n{details}", outcome.scenario);
            let failures = self.failures.entry(class.clone()).or_default();
            failures.count += 1;
            if failures.seeds.len() < LISTED_SEEDS_MAX {
                println!("{class:?}: DIFFERENTIAL_SEED={}", outcome.seed);
                failures.seeds.push(outcome.seed);
            }
            failures.examples.push(description);
            failures.examples.sort_by_key(String::len);
            failures.examples.truncate(examples_max as usize);
        }
    }

    /// Returns the examples of each class, followed by the number of failed scenarios by class.
    fn describe(&self) -> String {
        let mut text = String::new();
        for example in self.failures.values().flat_map(|class| &class.examples) {
            writeln!(text, "\n=== {example}").unwrap();
        }
        for (class, Failures { count, seeds, .. }) in &self.failures {
            writeln!(text, "{class:?}: {count} scenarios, such as {seeds:?}").unwrap();
        }
        text
    }
}
