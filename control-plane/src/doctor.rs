//! The doctor: finds problems in the cluster, and says how to fix them.
//!
//! [`Facts`] are gathered elsewhere; the [`rules`] find problems in them without any I/O. The doctor keeps the last
//! [`Report`], and the time when each problem was first seen.

mod facts;
mod format;
mod memory;
mod names;
mod rules;
pub(crate) mod visits;
pub(crate) mod webhook;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use membership::node::NodeId;
use runtime::{clock::Clock, sync::locked, timer::TimeLimit};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};
use wire::{ClockSkew, NodeStatus};

use self::format::headline;
pub(crate) use self::{
    facts::{DiskUse, Facts, Health, MissingPurges, NodeFacts, StoreFacts, UncoveredHosts},
    memory::Memory,
    names::NameCache,
};

/// The `User-Agent` of visits and webhook requests.
const USER_AGENT: &str = concat!("skerry-doctor/", env!("CARGO_PKG_VERSION"));
/// Maximum number of problems in a report. The worst come first.
const PROBLEMS_MAX: usize = 100;
/// The ID of the problem that most edges have another secret than this control plane.
pub(crate) const OLDER_SECRET: &str = "older-secret";
/// How long a request waits for a new check: less than the CLI's response timeout.
const CHECK_TIMEOUT: TimeLimit = TimeLimit::from_secs(9);

/// The reason for a check. A periodic one tests fewer hosts and origins, so that idle traffic does not grow with them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    Periodic,
    Requested,
}

/// The severity of a problem.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub(crate) enum Severity {
    /// Visitors are affected, or soon will be.
    Bad,
    /// The problem may be intentional, or is not urgent.
    Warn,
}

/// A problem, and how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Problem {
    /// An ID that is stable for as long as the problem lasts.
    pub id: String,
    pub kind: Severity,
    /// The affected node or origin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
    /// When the problem was first seen, in Unix milliseconds.
    pub since: u64,
    /// The description, as a sentence without a full stop.
    pub what: String,
    /// Instructions for the operator, in sentences.
    pub then: String,
    /// A link to the details in the control room.
    pub href: String,
}

/// The result of one check of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Report {
    /// When the check began, in Unix milliseconds; 0 before the first check.
    pub at: u64,
    /// Descriptions of the things that were checked.
    pub looked_at: Vec<String>,
    /// The problems, the worst first.
    pub problems: Vec<Problem>,
}

/// The cluster diagnostics service. It keeps the last problem report, and takes requests for new checks.
#[derive(Debug)]
pub(crate) struct Doctor {
    clock: Clock,
    reports: watch::Sender<Arc<Report>>,
    /// The facts from the last check.
    facts: Mutex<Arc<Facts>>,
    /// Notified when a new check is requested.
    check_requested: Notify,
}

impl Doctor {
    /// Creates a doctor without a report.
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            reports: watch::Sender::new(Arc::default()),
            facts: Mutex::default(),
            check_requested: Notify::new(),
        }
    }

    /// Returns the facts from the last check.
    pub(crate) fn facts(&self) -> Arc<Facts> {
        locked(&self.facts).clone()
    }

    /// Subscribes to the reports.
    pub(crate) fn follow(&self) -> watch::Receiver<Arc<Report>> {
        self.reports.subscribe()
    }

    /// Returns the last report, waiting for the first one if necessary; `None` on timeout.
    pub(crate) async fn last(&self) -> Option<Arc<Report>> {
        self.after(0).await
    }

    /// Requests a new check, and waits for its report. On timeout, returns the report of the check that was already
    /// running, if any.
    pub(crate) async fn check_now(&self) -> Option<Arc<Report>> {
        let reports = self.follow();
        let new = self.after(self.clock.unix_ms()).await;
        new.or_else(|| {
            reports
                .has_changed()
                .ok()?
                .then(|| reports.borrow().clone())
        })
    }

    async fn after(&self, started_ms: u64) -> Option<Arc<Report>> {
        let mut reports = self.follow();
        let is_new = |report: &Arc<Report>| report.at != 0 && report.at >= started_ms;
        if !is_new(&reports.borrow()) {
            self.check_requested.notify_one();
        }
        let found = timeout(CHECK_TIMEOUT.get(), reports.wait_for(is_new)).await;
        found.ok()?.ok().map(|report| report.clone())
    }

    /// Requests a new check, because something has changed.
    pub(crate) fn request_check(&self) {
        self.check_requested.notify_one();
    }

    /// Waits until a new check is requested.
    pub(crate) async fn check_requested(&self) {
        self.check_requested.notified().await;
    }

    /// Finds the problems in `facts`, and publishes the report.
    pub(crate) fn publish(&self, facts: Facts) {
        let before = self.reports.borrow().clone();
        let report = build_report(&facts, &before);
        *locked(&self.facts) = Arc::new(facts);
        self.reports.send_replace(Arc::new(report));
    }
}

/// Returns how many seconds each wrong clock is ahead, from gossip and from refused requests.
pub(crate) fn clock_offsets<'a>(
    nodes: impl Iterator<Item = &'a NodeStatus>,
    refused: &'a [ClockSkew],
) -> BTreeMap<&'a NodeId, i64> {
    let known = nodes.filter(|node| node.alive && node.clock_ahead_s != 0);
    let known = known.map(|node| (&node.id, node.clock_ahead_s));
    let unheard = refused.iter().map(|off| (&off.node, off.ahead_s));
    known.chain(unheard).collect()
}

/// Builds the report for these facts. Problems that were in the report `before` keep their start time.
fn build_report(facts: &Facts, before: &Report) -> Report {
    let previous = before.problems.iter();
    let previous: BTreeMap<_, _> = previous.map(|one| (&one.id, one.since)).collect();
    let mut problems: Vec<_> = rules::run_all(facts)
        .into_iter()
        .map(|finding| Problem {
            since: finding
                .since
                .or_else(|| previous.get(&finding.id).copied())
                .unwrap_or(facts.now_ms),
            id: finding.id,
            kind: finding.kind,
            place: finding.node,
            what: headline(&finding.summary),
            then: finding.hint,
            href: finding.href,
        })
        .collect();
    problems.sort_by(|a, b| (a.kind, &a.id).cmp(&(b.kind, &b.id)));
    problems.truncate(PROBLEMS_MAX);
    Report {
        at: facts.now_ms,
        looked_at: facts.checked(),
        problems,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_problem_keeps_its_start_time_until_it_is_resolved() {
        let mut facts = Facts::at(5_000);
        facts.store.obstacle = Some("the disk is full".to_owned());
        let first = build_report(&facts, &Report::default());
        assert_eq!((first.at, first.problems[0].since), (5_000, 5_000));
        facts.now_ms = 9_000;
        let second = build_report(&facts, &first);
        assert_eq!((second.at, second.problems[0].since), (9_000, 5_000));
        facts.store.obstacle = None;
        let healthy = build_report(&facts, &second);
        assert_eq!(healthy.problems, []);
        facts.store.obstacle = Some("the disk is full".to_owned());
        assert_eq!(build_report(&facts, &healthy).problems[0].since, 9_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_forced_check_is_newer_than_the_request() {
        let clock = Clock::tokio(std::time::UNIX_EPOCH + Duration::from_secs(1));
        let doctor = Doctor::new(clock.clone());
        let checking = async {
            loop {
                doctor.check_requested().await;
                let facts = Facts::at(clock.unix_ms());
                tokio::time::sleep(Duration::from_secs(1)).await;
                doctor.publish(facts);
            }
        };
        let requesting = async {
            let first = doctor.last().await.unwrap();
            assert_eq!(first.at, 1_000);
            assert_eq!(doctor.last().await.unwrap(), first, "the report is cached");
            assert_eq!(doctor.check_now().await.unwrap().at, 2_000);
        };
        tokio::select! {
            () = checking => {}
            () = requesting => {}
        }
        // The request times out, because no task runs the cluster checks any more.
        assert_eq!(doctor.check_now().await, None);
    }
}
