//! Rules about nodes that sent forged content, and about unresolved or false reports of that. No I/O.

use super::Finding;
use crate::doctor::{Facts, format::list};

/// Number of false reports by one node that is too many to be chance.
const FALSE_MIN: u32 = 3;
/// Maximum number of nodes named in one message.
const NODES_SHOWN_MAX: usize = 4;

/// Finds nodes in quarantine.
pub(super) fn quarantined(facts: &Facts) -> Vec<Finding> {
    let found = facts.quarantined.iter().map(|one| {
        let node = &one.node;
        let witnesses = list(&one.by, NODES_SHOWN_MAX);
        let summary = format!("{node} is in quarantine: it {}", one.reason);
        let hint = format!(
            "{witnesses} have verified this against the origin. Other nodes use no content from {node}. Check who has \
             access to its machine. `control-plane nodes readmit {node}` ends the quarantine, and `control-plane \
             nodes revoke {node}` removes the node permanently."
        );
        let finding = Finding::warn(format!("quarantine-{node}"), summary, hint);
        finding.at(node).since(Some(one.at))
    });
    found.collect()
}

/// Finds nodes with an unresolved report of forged content.
pub(super) fn unproven(facts: &Facts) -> Vec<Finding> {
    let found = facts.misbehaviour_reports.unproven.iter().map(|report| {
        let accuser = &report.accuser;
        let accused = &report.accused;
        let summary = format!("{accuser} reports that {accused} sent content that the origin never had");
        let hint = format!(
            "{}. {accuser} avoids {accused} for an hour. If you do not trust the machine of {accused}, \
             `control-plane nodes revoke {accused}` removes it.",
            report.reason
        );
        let finding = Finding::warn(format!("accused-{accused}"), summary, hint);
        finding.at(accused).since(Some(report.at))
    });
    found.collect()
}

/// Finds nodes whose reports other edges have repeatedly found to be false.
pub(super) fn false_reports(facts: &Facts) -> Vec<Finding> {
    let many = facts.misbehaviour_reports.false_reports.iter();
    let many = many.filter(|(_, count)| **count >= FALSE_MIN);
    let found = many.map(|(node, count)| {
        let summary =
            format!("{node} has accused others {count} times, and other edges found nothing wrong");
        let hint = format!(
            "{node} may get different responses from the origin, through a proxy or at another address. Or its \
             machine is compromised: in that case, remove it with `control-plane nodes revoke {node}`."
        );
        Finding::warn(format!("accuses-{node}"), summary, hint).at(node)
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use wire::QuarantinedNode;

    use super::{
        super::tests::{healthy, run_rule},
        *,
    };
    use crate::{doctor::Severity, nodes::misbehaviour_reports::UnprovenReport};

    #[test]
    fn a_quarantine_is_reported_with_its_reason_and_how_to_end_it() {
        let mut facts = healthy();
        let id = |text: &str| text.parse().unwrap();
        facts.quarantined = vec![QuarantinedNode {
            node: id("edge-2"),
            at: 7,
            reason: "sent other bytes for https://a.test/".into(),
            by: vec![id("edge-1"), id("edge-3")],
        }];
        let (id, _, words) = run_rule(quarantined, &facts).remove(0);
        assert_eq!(id, "quarantine-edge-2");
        let expected = "edge-2 is in quarantine: it sent other bytes for https://a.test/: edge-1 and edge-3 have";
        assert!(words.starts_with(expected), "{words}");
        assert!(
            words.contains("`control-plane nodes readmit edge-2`"),
            "{words}"
        );
    }

    #[test]
    fn misbehaviour_reports_are_listed_with_a_hint() {
        let mut facts = healthy();
        let id = |text: &str| text.parse().unwrap();
        facts.misbehaviour_reports.unproven = vec![UnprovenReport {
            accuser: id("edge-1"),
            accused: id("edge-2"),
            reason: "No third edge could ask the origin",
            at: 7,
        }];
        let found = run_rule(unproven, &facts);
        assert_eq!(
            (&*found[0].0, found[0].1),
            ("accused-edge-2", Severity::Warn)
        );
        let words = &found[0].2;
        assert!(words.starts_with("edge-1 reports that edge-2"), "{words}");
        assert!(words.contains("nodes revoke edge-2"), "{words}");
        facts.misbehaviour_reports.false_reports = [(id("edge-1"), 2), (id("edge-2"), 3)].into();
        let found = run_rule(false_reports, &facts);
        assert_eq!((found.len(), &*found[0].0), (1, "accuses-edge-2"));
    }
}
