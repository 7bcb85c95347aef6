//! One request under the current sites and under the draft, and the report of what differs. Pure.

use std::sync::Arc;

use rule_engine::{Sites, public_endpoints::PublicEndpoints, rules::access::AccessRule};
use wire::{EdgePreview, Effect, Example, Preview, Severity};

use crate::{
    admin::replay::{Exchange, Handling},
    telemetry::{agents::client_name, records::recent::Sample},
};

/// The sites before and after a change, and the facts about this edge that their rules depend on.
pub(super) struct Versions {
    pub current: Arc<Sites>,
    pub draft: Arc<Sites>,
    pub endpoints: PublicEndpoints,
    /// The certificates that the draft names and this edge has.
    pub certificates: Vec<String>,
}

/// A request that has succeeded, and its handling before and after the change.
pub(super) struct Change {
    pub exchange: Exchange,
    /// The number of requests that this one stands for.
    pub weight: u64,
    pub before: Handling,
    pub after: Handling,
}

impl Change {
    pub(super) fn sample(&self) -> &Sample {
        &self.exchange.sample
    }

    /// Returns the rules with state that the request must pass only after the change, each with its number.
    pub(super) fn new_checks(&self) -> impl Iterator<Item = (usize, &AccessRule)> {
        let rules = self.after.site.access.selected(self.after.checks);
        rules
            .filter(|(_, rule)| self.old_checks().all(|old| old.written != rule.written))
            .map(|(index, rule)| (index + 1, rule))
    }

    /// Returns the rules with state that the request has passed.
    pub(super) fn old_checks(&self) -> impl Iterator<Item = &AccessRule> {
        let rules = self.before.site.access.selected(self.before.checks);
        rules.map(|(_, rule)| rule)
    }
}

/// The result of one check of a request.
#[derive(Debug)]
pub(super) enum Finding {
    /// The request would get another result, which is a phrase to follow "would".
    Differs(Severity, String),
    /// The sample cannot tell, for this reason.
    NotChecked(String),
}

impl Finding {
    pub(super) fn harmful(result: impl Into<String>) -> Self {
        Self::Differs(Severity::Harmful, result.into())
    }

    pub(super) fn notable(result: impl Into<String>) -> Self {
        Self::Differs(Severity::Notable, result.into())
    }

    pub(super) fn intended(result: impl Into<String>) -> Self {
        Self::Differs(Severity::Intended, result.into())
    }
}

/// The findings so far, by site.
#[derive(Default)]
pub(super) struct Report(EdgePreview);

impl Report {
    pub(super) fn of_site(&mut self, sample: &Sample) -> &mut Preview {
        self.0.entry(sample.site.to_string()).or_default()
    }

    /// Adds a finding about a replayed request that stands for `weight` requests.
    pub(super) fn add(&mut self, sample: &Sample, weight: u64, finding: Finding) {
        self.add_counted(sample, weight, false, finding);
    }

    /// Adds the finding of a trial fetch.
    pub(super) fn add_tried(&mut self, sample: &Sample, finding: Finding) {
        self.add_counted(sample, 1, true, finding);
    }

    fn add_counted(&mut self, sample: &Sample, count: u64, is_from_trial: bool, finding: Finding) {
        let preview = self.of_site(sample);
        match finding {
            Finding::NotChecked(reason) => preview.skip(reason),
            Finding::Differs(severity, result) => preview.add(Effect {
                result,
                severity,
                is_from_trial,
                count,
                examples: vec![Example {
                    client: client_name(sample.agent()).to_owned(),
                    method: sample.method.to_string(),
                    url: sample.url(),
                }],
            }),
        }
    }

    pub(super) fn into_previews(self) -> EdgePreview {
        self.0
    }
}
