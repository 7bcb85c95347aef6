//! Accusations: an edge reports that another edge has signed a response that the origin never sent.
//!
//! The accuser may be the one that lies, so no single node is trusted: other edges fetch the object from the origin
//! themselves. [`decide`] is pure. Unproven and false reports are kept in memory for the [doctor](crate::doctor).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use membership::node::NodeId;
use object::audit::{AuditVerdict, OriginResponse, compare};
use runtime::sync::locked;

/// Maximum number of accusations per node and minute.
const PER_MINUTE_MAX: u32 = 6;
/// Maximum number of accused nodes investigated at once, since each investigation causes origin requests.
const INVESTIGATIONS_MAX: usize = 4;
/// Maximum number of unproven reports kept; the oldest are dropped first.
const UNPROVEN_MAX: usize = 100;
/// How long an unproven or false report is kept.
const RETENTION_MS: u64 = 24 * 3_600_000;
/// At most one in this many edges is quarantined. If more seem to lie, an inconsistent origin is the likelier cause.
const QUARANTINED_ONE_IN: usize = 3;

/// The evidence for an accusation, after other edges have fetched the object from the origin.
pub(crate) struct Case<'a> {
    /// The origin's response according to the accused node.
    pub claimed: &'a OriginResponse,
    /// The time at which the accused node fetched the object, in Unix milliseconds.
    pub fetched_ms: u64,
    /// Whether the accused node alone has signed the whole object.
    pub is_signed: bool,
    /// The response that the accuser got from the origin.
    pub accuser_response: &'a OriginResponse,
    /// The responses that other edges got from the origin; `None` if an edge got nothing comparable.
    pub witness_responses: &'a [(NodeId, Option<OriginResponse>)],
    /// The number of edges in the cluster.
    pub edges: usize,
    pub quarantined: usize,
}

/// The outcome of an accusation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The accused node lied, as confirmed by these edges.
    Proven(Vec<NodeId>),
    /// Other edges got the same response that the accused node signed, so the accusation is false.
    False,
    /// The accusation may be true, but cannot be proven for the given reason.
    Unproven(&'static str),
    /// The object has changed at the origin, or the origin sends different responses to different edges.
    Inconclusive,
}

impl Decision {
    /// Returns the label for metrics.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Proven(_) => "proven",
            Self::False => "false",
            Self::Unproven(_) => "unproven",
            Self::Inconclusive => "void",
        }
    }
}

/// Decides an accusation.
pub(crate) fn decide(case: &Case<'_>) -> Decision {
    let judge = |origin: &OriginResponse| compare(case.claimed, case.fetched_ms, origin);
    if judge(case.accuser_response) != AuditVerdict::Forged {
        return Decision::Inconclusive;
    }
    let responses = case.witness_responses.iter();
    let responses = responses.filter_map(|(node, origin)| Some((node, origin.as_ref()?)));
    let responses: Vec<_> = responses.collect();
    let agrees = |origin: &OriginResponse| {
        judge(origin) == AuditVerdict::Forged
            && compare(case.accuser_response, u64::MAX, origin) == AuditVerdict::Same
    };
    let with_accuser = responses.iter().filter(|(_, origin)| agrees(origin));
    let with_accuser: Vec<NodeId> = with_accuser.map(|(node, _)| (*node).clone()).collect();
    let with_accused = responses.iter();
    let with_accused = with_accused.filter(|(_, origin)| judge(origin) == AuditVerdict::Same);
    let too_many_quarantined = (case.quarantined + 1) * QUARANTINED_ONE_IN > case.edges;
    match (with_accuser.is_empty(), with_accused.count()) {
        (true, 0) if responses.is_empty() => Decision::Unproven(
            "No third edge could check the origin, so either of the two may be lying",
        ),
        (true, 0) => Decision::Inconclusive,
        (true, _) => Decision::False,
        (false, 0) if !case.is_signed => Decision::Unproven(
            "Other edges confirm the report, but the accused node is not the object's only signer, so another node \
             may have changed it",
        ),
        (false, 0) if too_many_quarantined => Decision::Unproven(
            "Other edges confirm the report, but many edges are already quarantined: the origin may be sending \
             different bodies with the same ETag",
        ),
        (false, 0) => Decision::Proven(with_accuser),
        (false, _) => Decision::Inconclusive,
    }
}

/// An accusation that may be true, but could not be proven.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnprovenReport {
    pub accuser: NodeId,
    pub accused: NodeId,
    /// The reason why the report is unproven, as a sentence without a full stop.
    pub reason: &'static str,
    /// The time at which the report arrived, in Unix milliseconds.
    pub at: u64,
}

/// Unproven and false reports, for the doctor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reports {
    pub unproven: Vec<UnprovenReport>,
    /// How many false reports each node has sent.
    pub false_reports: BTreeMap<NodeId, u32>,
}

/// The accusations that this control plane has received. A cloneable handle.
#[derive(Clone, Debug, Default)]
pub(crate) struct Accusations(Arc<Mutex<AccusationState>>);

#[derive(Debug, Default)]
struct AccusationState {
    /// The current minute, for which `sent` counts each node's accusations.
    minute: u64,
    sent: BTreeMap<NodeId, u32>,
    investigating: BTreeSet<NodeId>,
    unproven: Vec<UnprovenReport>,
    /// The number of false accusations from each node, and the time of the last one.
    false_reports: BTreeMap<NodeId, (u32, u64)>,
}

/// A guard that marks a node as under investigation until it is dropped.
pub(crate) struct InvestigationGuard {
    all: Accusations,
    accused: NodeId,
}

impl Drop for InvestigationGuard {
    fn drop(&mut self) {
        locked(&self.all.0).investigating.remove(&self.accused);
    }
}

impl Accusations {
    /// Counts an accusation from this node. Returns whether it is within the rate limit.
    pub(crate) fn admits(&self, accuser: &NodeId, now_ms: u64) -> bool {
        let mut state = locked(&self.0);
        let minute = now_ms / 60_000;
        if state.minute != minute {
            state.minute = minute;
            state.sent.clear();
        }
        let sent = state.sent.entry(accuser.clone()).or_default();
        *sent += 1;
        *sent <= PER_MINUTE_MAX
    }

    /// Starts investigating `accused`. Returns `None` if that node, or too many others, are already under
    /// investigation. The accuser then retries, and this attempt does not count against its rate limit.
    pub(crate) fn begin(&self, accuser: &NodeId, accused: &NodeId) -> Option<InvestigationGuard> {
        let mut state = locked(&self.0);
        let may = state.investigating.len() < INVESTIGATIONS_MAX
            && state.investigating.insert(accused.clone());
        if !may && let Some(sent) = state.sent.get_mut(accuser) {
            *sent = sent.saturating_sub(1);
        }
        may.then(|| InvestigationGuard {
            all: self.clone(),
            accused: accused.clone(),
        })
    }

    /// Stores an unproven report, replacing any earlier one about the same node.
    pub(crate) fn record_unproven(&self, report: UnprovenReport) {
        let mut state = locked(&self.0);
        let unproven = &mut state.unproven;
        unproven.retain(|one| one.accused != report.accused);
        unproven.push(report);
        let old = unproven.len().saturating_sub(UNPROVEN_MAX);
        unproven.drain(..old);
    }

    /// Records a false report from `accuser`.
    pub(crate) fn record_false(&self, accuser: &NodeId, now_ms: u64) {
        let mut state = locked(&self.0);
        let (count, last_ms) = state.false_reports.entry(accuser.clone()).or_default();
        *count = count.saturating_add(1);
        *last_ms = now_ms;
    }

    /// Returns the recent reports that involve only nodes that are still trusted.
    pub(crate) fn reports(&self, now_ms: u64, is_trusted: impl Fn(&NodeId) -> bool) -> Reports {
        let mut state = locked(&self.0);
        let is_new = |at: u64| now_ms.saturating_sub(at) < RETENTION_MS;
        state.unproven.retain(|one| is_new(one.at));
        state
            .false_reports
            .retain(|_, (_, last_ms)| is_new(*last_ms));
        let unproven = state.unproven.iter();
        let unproven = unproven.filter(|one| is_trusted(&one.accused) && is_trusted(&one.accuser));
        let false_reports = state.false_reports.iter();
        let false_reports = false_reports.filter(|(node, _)| is_trusted(node));
        Reports {
            unproven: unproven.cloned().collect(),
            false_reports: false_reports
                .map(|(node, (count, _))| (node.clone(), *count))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> NodeId {
        text.parse().unwrap()
    }

    /// Returns an origin response with this body and a strong ETag.
    fn origin_response(body: &str, tag: &str) -> OriginResponse {
        OriginResponse {
            status: 200,
            etag: Some(format!("\"{tag}\"")),
            last_modified: None,
            content_type: None,
            content_encoding: None,
            length: body.len() as u64,
            hash: [body.len() as u8; 32],
        }
    }

    #[test]
    fn witnesses_decide_an_accusation() {
        let truth = origin_response("a", "1");
        let lie = origin_response("bb", "1");
        let newer = origin_response("ccc", "2");
        let some = |responses: &[&OriginResponse]| {
            let named = responses.iter().enumerate();
            let named =
                named.map(|(n, response)| (id(&format!("w-{n}")), Some((*response).clone())));
            named.collect::<Vec<_>>()
        };
        let silent = vec![(id("w-0"), None)];
        let proven = |count: usize| {
            let witnesses = (0..count).map(|n| id(&format!("w-{n}")));
            Decision::Proven(witnesses.collect())
        };
        let decided =
            |reported: &OriginResponse, seen: &OriginResponse, found: &[_], signed, edges| {
                decide(&Case {
                    claimed: reported,
                    fetched_ms: 1,
                    is_signed: signed,
                    accuser_response: seen,
                    witness_responses: found,
                    edges,
                    quarantined: 0,
                })
            };
        for (found, expected) in [
            (some(&[&truth, &truth, &truth]), proven(3)),
            (some(&[&truth]), proven(1)),
            // The origin has a newer version by now.
            (some(&[&truth, &newer]), proven(1)),
            (some(&[&newer, &newer]), Decision::Inconclusive),
            // The origin sends different bodies to different edges.
            (some(&[&truth, &lie]), Decision::Inconclusive),
            // The accuser lies.
            (some(&[&lie, &lie, &newer]), Decision::False),
        ] {
            let decision = decided(&lie, &truth, &found, true, 5);
            assert_eq!(decision, expected, "{found:?}");
        }
        let is_unproven = |decision| matches!(decision, Decision::Unproven(_));
        assert!(is_unproven(decided(&lie, &truth, &[], true, 5)));
        assert!(is_unproven(decided(&lie, &truth, &silent, true, 5)));
        let all = some(&[&truth, &truth]);
        assert!(is_unproven(decided(&lie, &truth, &all, false, 5)));
        assert!(is_unproven(decided(&lie, &truth, &all, true, 2)));
        assert_eq!(decided(&lie, &truth, &all, true, 3), proven(2));
        // The accuser got a newer version, which is no evidence of a lie.
        assert_eq!(decided(&lie, &newer, &all, true, 5), Decision::Inconclusive);
    }

    #[test]
    fn accusations_and_investigations_are_limited() {
        let all = Accusations::default();
        let heard = (0..20).filter(|_| all.admits(&id("a"), 60_000)).count();
        assert_eq!(heard, PER_MINUTE_MAX as usize);
        assert!(all.admits(&id("b"), 60_000) && all.admits(&id("a"), 120_000));
        let begin = |accused: &str| all.begin(&id("b"), &id(accused));
        let first = begin("a");
        assert!(first.is_some() && begin("a").is_none());
        let others = (0..INVESTIGATIONS_MAX).map(|n| begin(&format!("w-{n}")));
        let others: Vec<_> = others.collect();
        assert_eq!(others.iter().flatten().count(), INVESTIGATIONS_MAX - 1);
        // Retries during an investigation do not use up the accuser's rate limit.
        let repeated = (0..20).map(|_| all.admits(&id("b"), 120_000) && begin("a").is_none());
        assert_eq!(repeated.filter(|is_heard| *is_heard).count(), 20);
        drop(first);
        assert!(begin("a").is_some());
    }

    #[test]
    fn reports_are_kept_for_a_day_and_for_as_long_as_a_node_is_trusted() {
        let all = Accusations::default();
        let report = |accused: &str, at| UnprovenReport {
            accuser: id("a"),
            accused: id(accused),
            reason: "",
            at,
        };
        for at in 0..3 {
            all.record_unproven(report("b", at));
            all.record_false(&id("c"), at);
        }
        all.record_unproven(report("d", 1));
        let reports = all.reports(5, |node| *node != id("d"));
        assert_eq!(reports.unproven, [report("b", 2)]);
        assert_eq!(reports.false_reports, [(id("c"), 3)].into());
        assert_eq!(all.reports(RETENTION_MS + 5, |_| true), Reports::default());
    }
}
