//! The rule for the [conditions](runtime::conditions) in which a node keeps old state or drops work. No I/O.

use runtime::conditions::{ActiveCondition, Condition};

use super::Finding;
use crate::doctor::{Facts, Severity};

/// Reports the conditions of this control plane and of the edges.
pub(super) fn active(facts: &Facts) -> Vec<Finding> {
    let own = facts.conditions.iter().map(|one| finding(&facts.me, one));
    let edges = facts.health_reports().flat_map(|(node, health)| {
        let id = node.status.id.as_str();
        health.conditions.iter().map(move |one| finding(id, one))
    });
    own.chain(edges).collect()
}

fn finding(node: &str, active: &ActiveCondition) -> Finding {
    let (symptom, fix) = match active.condition {
        Condition::Reload => ("cannot reload", "Correct the file, and reload the node"),
        Condition::Restart => ("has not applied", "Restart it for these keys"),
        Condition::Fetch => ("cannot fetch", "Check the control plane and its store"),
        Condition::Apply => ("cannot apply", "Undo the change, or upgrade the node"),
        Condition::Write => ("cannot write", "Check free space and permissions"),
        Condition::Drop => ("has dropped", "Fix the cause, or more will be lost"),
        Condition::Full => (
            "is full, and refuses",
            "Add memory or edges, or lower `cache.memory`",
        ),
        Condition::Notify => ("cannot notify", "Check `webhook.url` and `webhook.format`"),
        Condition::Resolve => ("cannot resolve", "Check its resolver, in /etc/resolv.conf"),
        Condition::Crash => ("keeps restarting", "Check its memory limit and `dmesg`"),
        Condition::Run => ("cannot run", "Fix the cause, and restart the node"),
    };
    let kind = match active.condition {
        Condition::Apply | Condition::Crash => Severity::Bad,
        _ => Severity::Warn,
    };
    let summary = format!("{node} {symptom} {}", active.subject);
    let hint = format!("{fix}: {}. Its log has details.", active.reason);
    Finding::new(summary.replace(' ', "-"), kind, summary, hint).at(&node)
}
