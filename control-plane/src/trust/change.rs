//! The state machine of a cluster secret rotation, shared by all control planes. No I/O.
//!
//! | step | lines of each node's secret file | purpose |
//! | --- | --- | --- |
//! | accept | old, new | Every node accepts the new secret before any node uses it. |
//! | send | new, old | No node sends with the old secret any more. |
//! | forget | new | The old secret is no longer accepted. |
//! | withdraw | old | A live node did not apply the first step, so the rotation is rolled back. |

use std::collections::{BTreeMap, BTreeSet};

use crypto::identity::PublicKey;
use membership::node::NodeId;
use runtime::debug_by_name;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum number of replaced secrets whose public identifiers are remembered.
const REPLACED_MAX: usize = 32;
/// Time after a rotation by which gossip has dropped all nodes that have only the old secret.
const SETTLED_MS: u64 = 15_000;
/// How long after a rotation the nodes left behind are reported as a problem. After that they are presumed retired.
const MISSED_MS: u64 = 86_400_000;

/// A rotation step that all nodes must apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub(crate) enum Step {
    /// Nodes accept the new secret.
    Accept,
    /// Nodes send with the new secret.
    Send,
    /// Nodes forget the old secret.
    Forget,
    /// Nodes go back to the old secret.
    Withdraw,
}

/// The number of steps in a secret rotation. A step's number is an offset from the rotation's start time, `began_at`.
const STEPS: u64 = 4;

/// A rotation of the cluster secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SecretRotation {
    /// The start time in Unix milliseconds, or slightly later. Also serves as the rotation's number.
    pub began_at: u64,
    pub by: String,
    pub step: Step,
    /// The old and the new secret as JSON, encrypted with the old one; `None` once the rotation has ended.
    pub secrets: Option<String>,
    /// The edges that receive the secret, each with the public key it had in gossip when the rotation started.
    pub edges: BTreeMap<NodeId, PublicKey>,
    /// The control planes, which read the secret from the store.
    pub controls: BTreeSet<NodeId>,
    /// Nodes that have only the old secret, with the reason.
    #[serde(default)]
    pub left_behind: BTreeMap<NodeId, String>,
    /// Nodes that still accept the old secret, with the reason.
    #[serde(default)]
    pub remembering: BTreeMap<NodeId, String>,
    /// The reason the rotation failed and left the secret unchanged.
    #[serde(default)]
    pub failed: Option<String>,
    /// The end time, in Unix milliseconds.
    #[serde(default)]
    pub ended_at: Option<u64>,
    /// The caller that requested another rotation after this one, because a node was revoked in the meantime.
    #[serde(default)]
    pub again: Option<String>,
    /// The public identifier of the old secret.
    pub old: String,
    /// The public identifiers of replaced secrets, most recent last.
    #[serde(default)]
    pub replaced: Vec<String>,
}

debug_by_name!(SecretRotation);

/// The reason a node has not applied a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StepFailure {
    /// The node is dead, or accepts no connections.
    Gone(String),
    /// The node is alive, but did not apply the step in time.
    Unresponsive(String),
}

/// The nodes that receive a new secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Recipients {
    pub edges: BTreeMap<NodeId, PublicKey>,
    pub controls: BTreeSet<NodeId>,
    /// Nodes that recently stopped responding. They do not receive the secret.
    pub offline: BTreeSet<NodeId>,
}

impl SecretRotation {
    /// Creates the rotation that follows `last`. `old` is the public identifier of the current secret.
    pub(crate) fn new(
        last: Option<&Self>,
        now_ms: u64,
        by: &str,
        recipients: Recipients,
        old: String,
        secrets: String,
    ) -> Self {
        let least = last.map_or(0, |last| last.began_at + STEPS);
        let offline = recipients.offline.into_iter();
        let offline = offline.map(|id| (id, "it was offline when the rotation started".to_owned()));
        Self {
            began_at: now_ms.max(least),
            by: by.to_owned(),
            step: Step::Accept,
            secrets: Some(secrets),
            edges: recipients.edges,
            controls: recipients.controls,
            left_behind: offline.collect(),
            remembering: BTreeMap::new(),
            failed: None,
            ended_at: None,
            again: None,
            old,
            replaced: last.map_or_else(Vec::new, |last| last.replaced.clone()),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.ended_at.is_none()
    }

    /// Returns the number of the current step.
    pub(crate) fn number(&self) -> u64 {
        self.began_at + self.step as u64
    }

    /// Checks whether a control plane that last applied `step` can catch up to the current step by itself.
    pub(crate) fn continues(&self, step: u64) -> bool {
        (self.began_at..self.number()).contains(&step)
    }

    /// Returns the lines of the secret file for the current step.
    pub(crate) fn lines(&self, [old, new]: [String; 2]) -> Vec<String> {
        match self.step {
            Step::Accept => vec![old, new],
            Step::Send => vec![new, old],
            Step::Forget => vec![new],
            Step::Withdraw => vec![old],
        }
    }

    /// Returns the state after the current step. `missing` are the nodes that did not apply it.
    pub(crate) fn next(&self, missing: BTreeMap<NodeId, StepFailure>, now_ms: u64) -> Self {
        let mut next = self.clone();
        let is_alive =
            |(_, why): &(&NodeId, &StepFailure)| matches!(why, StepFailure::Unresponsive(_));
        let alive = missing.iter().filter(is_alive);
        let alive: Vec<_> = alive.map(|(node, why)| why.about(node)).collect();
        let reasons = missing.into_iter().map(|(node, why)| (node, why.reason()));
        match self.step {
            Step::Accept if !alive.is_empty() => {
                next.step = Step::Withdraw;
                next.failed = Some(alive.join("; "));
            }
            Step::Accept => {
                next.step = Step::Send;
                next.left_behind.extend(reasons);
            }
            Step::Send => {
                next.step = Step::Forget;
                next.left_behind.extend(reasons);
            }
            Step::Forget => {
                next.remembering.extend(reasons);
                next.replaced.push(self.old.clone());
                let old = next.replaced.len().saturating_sub(REPLACED_MAX);
                next.replaced.drain(..old);
                next.end(now_ms);
            }
            // Nodes that missed the rollback just accept one more secret than they need.
            Step::Withdraw => next.end(now_ms),
        }
        next
    }

    fn end(&mut self, now_ms: u64) {
        self.ended_at = Some(now_ms);
        self.secrets = None;
    }
}

impl StepFailure {
    fn reason(self) -> String {
        match self {
            Self::Gone(reason) | Self::Unresponsive(reason) => reason,
        }
    }

    fn about(&self, node: &NodeId) -> String {
        match self {
            Self::Gone(reason) | Self::Unresponsive(reason) => format!("{node}: {reason}"),
        }
    }
}

/// The status of a rotation, as shown to operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SecretChange")]
pub(crate) struct RotationStatus {
    pub state: State,
    /// The current step, or the final one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<Step>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The start time, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub began_at: Option<u64>,
    /// The end time, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<u64>,
    /// The number of nodes that receive the secret.
    pub nodes: usize,
    /// The nodes that have not applied the current step, with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub waits_for: BTreeMap<NodeId, String>,
    /// The nodes that have only the old secret, with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub left_behind: BTreeMap<NodeId, String>,
    /// The nodes that still accept the old secret, with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub remembering: BTreeMap<NodeId, String>,
    /// The reason the rotation failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// A revoked node that knows the secret in use. The rotation is retried until there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known_to_revoked: Option<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub(crate) enum State {
    /// The secret has never been rotated.
    None,
    Running,
    Done,
    /// The rotation failed and the secret is unchanged.
    Failed,
}

impl RotationStatus {
    /// Builds the status of the latest rotation. `waits_for` are the nodes that this control plane is waiting for.
    pub(crate) fn new(last: Option<&SecretRotation>, waits_for: BTreeMap<NodeId, String>) -> Self {
        let running = last.filter(|last| last.is_running() || last.again.is_some());
        let state = match last {
            None => State::None,
            Some(_) if running.is_some() => State::Running,
            Some(last) if last.failed.is_some() => State::Failed,
            Some(_) => State::Done,
        };
        Self {
            state,
            step: last.map(|last| last.step),
            by: last.map(|last| last.by.clone()),
            began_at: last.map(|last| last.began_at),
            ended_at: last.and_then(|last| last.ended_at),
            nodes: last.map_or(0, |last| last.edges.len() + last.controls.len()),
            waits_for: match running {
                Some(_) => waits_for,
                None => BTreeMap::new(),
            },
            // After a rollback the secret is unchanged, so nodes that were offline are not left behind.
            left_behind: last
                .filter(|last| last.step != Step::Withdraw)
                .map_or_else(BTreeMap::new, |last| last.left_behind.clone()),
            remembering: last.map_or_else(BTreeMap::new, |last| last.remembering.clone()),
            reason: last.and_then(|last| last.failed.clone()),
            known_to_revoked: None,
        }
    }

    /// Removes live nodes from `left_behind`: they have rejoined.
    pub(crate) fn remove_rejoined(&mut self, now_ms: u64, is_alive: impl Fn(&NodeId) -> bool) {
        // A node that still accepts the old secret forwards gossip from nodes that have only that secret.
        let ended_at = self.ended_at.filter(|_| self.remembering.is_empty());
        if ended_at.is_some_and(|at| now_ms > at.saturating_add(SETTLED_MS)) {
            self.left_behind.retain(|node, _| !is_alive(node));
        }
    }

    /// Returns the nodes left behind by a rotation that is running or ended recently.
    pub(crate) fn recently_left_behind(&self, now_ms: u64) -> BTreeSet<NodeId> {
        let ended_at = self.ended_at.unwrap_or(now_ms);
        if now_ms.saturating_sub(ended_at) < MISSED_MS {
            self.left_behind.keys().cloned().collect()
        } else {
            BTreeSet::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_780_000_000_000;

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn change(last: Option<&SecretRotation>, now_ms: u64) -> SecretRotation {
        let old = "old".to_owned();
        let secrets = "sealed".to_owned();
        SecretRotation::new(last, now_ms, "ops", Recipients::default(), old, secrets)
    }

    fn lines(change: &SecretRotation) -> String {
        change.lines(["old".into(), "new".into()]).join(" ")
    }

    #[test]
    fn the_new_secret_is_accepted_before_it_is_used() {
        let mut now = change(None, NOW);
        let mut number = 0;
        for expected in ["old new", "new old", "new"] {
            assert_eq!((&*lines(&now), now.is_running()), (expected, true));
            assert!(now.number() > number);
            number = now.number();
            now = now.next(BTreeMap::new(), NOW + 9);
        }
        assert_eq!((now.ended_at, &now.secrets), (Some(NOW + 9), &None));
        assert_eq!(now.replaced, ["old"]);
        // A control plane that missed the last step can catch up only if it applied an earlier step of the same
        // rotation.
        let continues = [0, now.began_at, number - 1, number].map(|step| now.continues(step));
        assert_eq!(continues, [false, true, true, false]);
        // Step numbers keep increasing even if the clock is set back between two rotations.
        let later = change(Some(&now), 1);
        assert!(later.number() > number + 1, "step numbers are never reused");
        assert_eq!(later.replaced, ["old"]);
    }

    #[test]
    fn a_node_that_misses_a_step_is_left_behind_or_causes_a_rollback() {
        let gone = || StepFailure::Gone("is dead".into());
        let silent = || StepFailure::Unresponsive("disk full".into());
        for (steps, missing, lines_then, left, remembering) in [
            (0, gone(), "new old", 1, 0),
            (0, silent(), "old", 0, 0),
            (1, gone(), "new", 1, 0),
            (1, silent(), "new", 1, 0),
            (2, gone(), "new", 0, 1),
        ] {
            let mut now = change(None, NOW);
            for _ in 0..steps {
                now = now.next(BTreeMap::new(), NOW);
            }
            let next = now.next([(id("a"), missing.clone())].into(), NOW);
            let case = format!("{steps} {missing:?}");
            assert_eq!(lines(&next), lines_then, "{case}");
            assert_eq!(next.left_behind.len(), left, "{case}");
            assert_eq!(next.remembering.len(), remembering, "{case}");
        }
    }

    #[test]
    fn the_status_shows_the_outcome() {
        let state = |last: Option<&SecretRotation>| RotationStatus::new(last, [].into()).state;
        assert_eq!(state(None), State::None);
        let mut now = change(None, NOW);
        assert_eq!(state(Some(&now)), State::Running);
        let silent = StepFailure::Unresponsive("disk full".into());
        let withdrawn = now.next([(id("a"), silent)].into(), NOW);
        let failed = withdrawn.next(BTreeMap::new(), NOW);
        let reported = RotationStatus::new(Some(&failed), BTreeMap::new());
        assert_eq!(reported.state, State::Failed);
        assert_eq!(reported.reason.as_deref(), Some("a: disk full"));
        assert!(failed.replaced.is_empty());
        for _ in 0..3 {
            now = now.next(BTreeMap::new(), NOW);
        }
        assert_eq!(state(Some(&now)), State::Done);
        now.again = Some("ops".into());
        assert_eq!(
            state(Some(&now)),
            State::Running,
            "another rotation is queued"
        );
    }

    #[test]
    fn a_node_that_has_rejoined_is_no_longer_listed_as_left_behind() {
        let offline = Recipients {
            offline: [id("a"), id("b")].into(),
            ..Recipients::default()
        };
        let old = "old".to_owned();
        let secrets = "sealed".to_owned();
        let mut now = SecretRotation::new(None, NOW, "ops", offline, old, secrets);
        let left_behind = |change: &SecretRotation, now_ms: u64| -> Vec<NodeId> {
            let mut status = RotationStatus::new(Some(change), BTreeMap::new());
            status.remove_rejoined(now_ms, |node| *node == id("a"));
            status.left_behind.into_keys().collect()
        };
        let silent = StepFailure::Unresponsive("disk full".into());
        let failed = now.next([(id("c"), silent)].into(), NOW);
        assert!(left_behind(&failed, NOW).is_empty(), "nothing has changed");
        for _ in 0..3 {
            now = now.next(BTreeMap::new(), NOW);
        }
        assert_eq!(left_behind(&now, NOW), [id("a"), id("b")]);
        assert_eq!(left_behind(&now, NOW + SETTLED_MS + 1), [id("b")]);
        let status = RotationStatus::new(Some(&now), BTreeMap::new());
        for (at, count) in [(NOW + MISSED_MS - 1, 2), (NOW + MISSED_MS, 0)] {
            assert_eq!(status.recently_left_behind(at).len(), count, "{at}");
        }
    }
}
