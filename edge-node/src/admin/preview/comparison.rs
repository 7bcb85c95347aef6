//! Replays recent requests with both versions of the sites, and collects the findings of all checks. Pure.

use std::sync::Arc;

use wire::Severity;

use super::{
    access, caching,
    change::{Change, Finding, Report, Versions},
    headers, limits,
    robots::Robots,
    trial::Trials,
    undecided,
};
use crate::{
    admin::replay::{Decision, Exchange, Handling},
    telemetry::records::recent::Weighted,
};

/// The findings of a replay, and the requests that only the origin can tell about.
pub(super) struct Comparison {
    pub report: Report,
    pub trials: Trials,
}

impl Comparison {
    /// Replays the `recent` requests of the changed sites in their order, for as long as `has_time` returns true.
    pub(super) fn of(
        versions: &Versions,
        mut recent: Vec<Weighted>,
        has_time: impl Fn() -> bool,
    ) -> Self {
        recent.retain(|request| is_affected(&request.sample.host, versions));
        let robots = Robots::among(&recent);
        let mut report = Report::default();
        let mut trials = Trials::default();
        let mut changes = Vec::new();
        for request in &recent {
            let preview = report.of_site(&request.sample);
            if !has_time() {
                preview.skip("the most common requests: the edge ran out of time".to_owned());
                continue;
            }
            preview.requests += request.weight;
            if robots.has(&request.sample) {
                preview.from_robots += request.weight;
            }
            changes.extend(replay(request, versions, &mut report));
        }
        let solvers = access::solvers(&changes);
        let guests = caching::guest_responses(&changes);
        let mut findings = limits::compare(&changes, &robots);
        for change in &changes {
            let mut found = access::compare(change, versions, &robots);
            if change.before.plan().is_some() && change.after.plan().is_some() {
                found.extend(access::compare_checks(change, &robots, &solvers));
                found.extend(caching::compare(change, &guests));
                found.extend(headers::compare(change));
            }
            found.extend(trials.consider(change));
            findings.extend(found.into_iter().map(|finding| (change, finding)));
        }
        for (change, finding) in findings {
            let finding = match finding {
                // Only the requests of visitors decide whether an effect concerns most of a site.
                Finding::Differs(Severity::Notable, result) if robots.has(change.sample()) => {
                    Finding::intended(format!("{result} (robots)"))
                }
                finding => finding,
            };
            report.add(change.sample(), change.weight, finding);
        }
        Self { report, trials }
    }
}

/// Checks whether another version of a site, another site or none would serve `host`.
fn is_affected(host: &str, versions: &Versions) -> bool {
    let Some(before) = versions.current.select(host) else {
        return false;
    };
    let after = versions.draft.select(host);
    after.is_none_or(|after| !Arc::ptr_eq(&before.site, &after.site))
}

/// Decides a request with both versions. Returns it if it has succeeded and keeps a site; otherwise all that can be
/// said about it goes into `report`.
fn replay(request: &Weighted, versions: &Versions, report: &mut Report) -> Option<Change> {
    let Weighted { sample, weight } = request;
    let has_succeeded = sample.status < 400;
    if !has_succeeded && !sample.is_generated {
        return None;
    }
    let mut exchange = Exchange::of(sample.clone());
    let current =
        |exchange: &Exchange| Handling::of(exchange, &versions.current, &versions.endpoints);
    let mut before = current(&exchange)?;
    let is_allowed = |restored: &Exchange| {
        let is_refused = |handling: &Handling| matches!(handling.decision, Decision::Refuse { .. });
        current(restored).is_some_and(|handling| {
            !is_refused(&handling) && (is_refused(&before) || handling.checks != before.checks)
        })
    };
    if has_succeeded
        && let Some(restored) =
            undecided::restore(&exchange, &before.site.config.access, is_allowed)
    {
        before = current(&restored)?;
        exchange = restored;
    }
    let after = Handling::of(&exchange, &versions.draft, &versions.endpoints);
    let finding = match (after, &before.decision) {
        (Some(after), _) if has_succeeded => {
            return Some(Change {
                exchange,
                weight: *weight,
                before,
                after,
            });
        }
        (None, _) if has_succeeded => Finding::harmful("get 421, because no site has their host"),
        (Some(after), Decision::Refuse { status, cause, .. }) if after.plan().is_some() => {
            Finding::intended(format!("no longer get {status} {cause}"))
        }
        _ => return None,
    };
    report.add(sample, *weight, finding);
    None
}
