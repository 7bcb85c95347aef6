//! Which nodes are control planes, and how purges from a node are handled. No I/O.

use crypto::identity::PublicKey;
use membership::node::{NodeId, NodeInfo, Role};
use wire::Trust;

/// The evidence that a node is a control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ControlPlaneEvidence {
    /// The node's key is on the list of control planes.
    Listed,
    /// The node claims in gossip to be a control plane, as any member can. The claim counts only while this node has no
    /// list of control planes.
    Claimed,
    /// No evidence.
    Unknown,
}

/// The handling of purges from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PurgeHandling {
    /// Apply the purges immediately.
    Apply,
    /// Apply the purges if the configured control planes have them.
    ApplyIfConfirmed,
    /// Refuse the purges.
    Refuse,
}

/// Returns the evidence that `id` is a control plane. `key` is its key on a link, or `None` without TLS. `node` is its
/// gossip entry.
pub(super) fn control_plane_evidence(
    list: &Trust,
    id: &NodeId,
    key: Option<&PublicKey>,
    node: Option<&NodeInfo>,
) -> ControlPlaneEvidence {
    if key.is_some_and(|key| list.lists(id, key)) {
        return ControlPlaneEvidence::Listed;
    }
    let is_claimed =
        node.is_some_and(|node| node.role == Role::Control && node.key.as_ref() == key);
    if is_claimed && list.control_planes.is_empty() {
        ControlPlaneEvidence::Claimed
    } else {
        ControlPlaneEvidence::Unknown
    }
}

/// Checks whether none of the `former` control planes is on the `new` list: this node has moved to another cluster, or
/// all of them have lost their data directories.
pub(super) fn are_replaced(former: &Trust, new: &Trust) -> bool {
    let former = &former.control_planes;
    let new = &new.control_planes;
    let is_former = |key: &PublicKey| former.iter().any(|one| one.key == *key);
    !former.is_empty() && !new.is_empty() && !new.iter().any(|one| is_former(&one.key))
}

/// Decides how to handle purges from a node, given the evidence that it is a control plane. `is_plaintext_allowed`
/// means that the node connects without TLS and the operator allows that for control planes. `can_confirm` means that
/// this node has control planes to query.
pub(super) fn purge_handling(
    evidence: ControlPlaneEvidence,
    is_plaintext_allowed: bool,
    can_confirm: bool,
) -> PurgeHandling {
    match evidence {
        ControlPlaneEvidence::Listed => PurgeHandling::Apply,
        _ if is_plaintext_allowed => PurgeHandling::Apply,
        _ if can_confirm => PurgeHandling::ApplyIfConfirmed,
        ControlPlaneEvidence::Claimed => PurgeHandling::Apply,
        ControlPlaneEvidence::Unknown => PurgeHandling::Refuse,
    }
}

#[cfg(test)]
mod tests {
    use crypto::identity::NodeKey;
    use wire::ControlPlane;

    use super::*;

    #[test]
    fn a_claimed_control_plane_role_is_trusted_only_without_a_trust_list() {
        let [own, other] = [(); 2].map(|()| NodeKey::generate().public());
        let node = |name: &str, role, key| NodeInfo {
            key,
            ..NodeInfo::new(name.parse().unwrap(), role)
        };
        let control = node("control", Role::Control, Some(own));
        let edge = node("edge-1", Role::Edge, Some(own));
        let older = node("old", Role::Control, None);
        let none = Trust::default();
        let list = Trust {
            control_planes: vec![ControlPlane {
                node: control.id.clone(),
                key: own,
            }],
            ..Trust::default()
        };
        for (list, node, key, expected) in [
            (&list, &control, Some(own), ControlPlaneEvidence::Listed),
            // A control plane's name with another key, or without TLS, where nothing proves the name.
            (&list, &control, Some(other), ControlPlaneEvidence::Unknown),
            (&list, &control, None, ControlPlaneEvidence::Unknown),
            (&list, &edge, Some(own), ControlPlaneEvidence::Unknown),
            (&list, &older, None, ControlPlaneEvidence::Unknown),
            (&none, &control, Some(own), ControlPlaneEvidence::Claimed),
            (&none, &control, Some(other), ControlPlaneEvidence::Unknown),
            (&none, &edge, Some(own), ControlPlaneEvidence::Unknown),
            (&none, &older, None, ControlPlaneEvidence::Claimed),
        ] {
            let found = control_plane_evidence(list, &node.id, key.as_ref(), Some(node));
            assert_eq!(found, expected, "{} {key:?}", node.id);
        }
        assert_eq!(
            control_plane_evidence(&none, &control.id, Some(&own), None),
            ControlPlaneEvidence::Unknown,
            "the node is not in gossip"
        );
    }

    #[test]
    fn control_planes_of_another_cluster_have_other_keys() {
        let [a, b] = [(); 2].map(|()| NodeKey::generate().public());
        let list = |keys: &[PublicKey]| Trust {
            control_planes: keys
                .iter()
                .map(|key| ControlPlane {
                    node: "control".parse().unwrap(),
                    key: *key,
                })
                .collect(),
            ..Trust::default()
        };
        for (former, new, expected) in [
            (&[a][..], &[b][..], true),
            // One control plane has lost its data directory, and another has not.
            (&[a], &[a, b], false),
            (&[a, b], &[b], false),
            (&[], &[a], false),
            (&[a], &[], false),
        ] {
            let found = are_replaced(&list(former), &list(new));
            assert_eq!(found, expected, "{former:?} {new:?}");
        }
    }

    #[test]
    fn purges_are_applied_if_they_come_from_or_are_confirmed_by_a_control_plane() {
        for (evidence, is_plaintext_allowed, can_confirm, expected) in [
            (
                ControlPlaneEvidence::Listed,
                false,
                true,
                PurgeHandling::Apply,
            ),
            (
                ControlPlaneEvidence::Claimed,
                false,
                true,
                PurgeHandling::ApplyIfConfirmed,
            ),
            (
                ControlPlaneEvidence::Unknown,
                false,
                true,
                PurgeHandling::ApplyIfConfirmed,
            ),
            // Without a control plane in the configuration, there is only gossip.
            (
                ControlPlaneEvidence::Claimed,
                false,
                false,
                PurgeHandling::Apply,
            ),
            (
                ControlPlaneEvidence::Unknown,
                false,
                false,
                PurgeHandling::Refuse,
            ),
            // With `cluster.plain_links = "any"`, purges from an unidentified node without TLS are applied.
            (
                ControlPlaneEvidence::Unknown,
                true,
                true,
                PurgeHandling::Apply,
            ),
        ] {
            let found = purge_handling(evidence, is_plaintext_allowed, can_confirm);
            assert_eq!(
                found, expected,
                "{evidence:?} {is_plaintext_allowed} {can_confirm}"
            );
        }
    }
}
