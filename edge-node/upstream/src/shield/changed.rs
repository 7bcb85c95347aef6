//! Which nodes to notify when a client's request through this node has changed an object at its origin: the object's
//! shields, which would otherwise give out their old copy again, and its holders.

use std::collections::HashSet;

use membership::node::NodeId;
use object::key::Key;

use super::Shields;
use crate::{origin::SiteOrigins, peers::advertises, placement::SHIELDS_TRIED_MAX};

/// Maximum number of nodes to notify of one change, shields and holders together: half of
/// [`SUBSCRIPTIONS_MAX`](crate::peers::digests::wanted::SUBSCRIPTIONS_MAX), the number of digests kept here. Nodes that miss
/// the notification serve their copy until it expires, as any other cache would.
const NOTIFIED_MAX: usize = 32;

/// Returns the nodes to notify, without duplicates and without `me`: first the shields, then the others.
fn recipients(
    me: &NodeId,
    shields: impl Iterator<Item = NodeId>,
    others: impl Iterator<Item = NodeId>,
) -> Vec<NodeId> {
    let mut seen = HashSet::from([me.clone()]);
    let all = shields.chain(others);
    all.filter(|id| seen.insert(id.clone()))
        .take(NOTIFIED_MAX)
        .collect()
}

impl Shields {
    /// Returns the nodes to notify that the object `key` has changed, with their addresses: its shields, its holders,
    /// and nodes with a distrusted digest, which may have it. With `concerns_all`, all other edges follow,
    /// up to [`NOTIFIED_MAX`].
    pub fn nodes_to_notify(
        &self,
        site: &SiteOrigins,
        key: Key,
        concerns_all: bool,
    ) -> Vec<(NodeId, String)> {
        let peers = &self.peers;
        if !peers.is_enabled() {
            return Vec::new();
        }
        let view = peers.view();
        let shields = self.shields_of(&view, site, key);
        let shields = shields
            .iter()
            .flat_map(|shields| shields.iter().take(SHIELDS_TRIED_MAX))
            .map(|node| node.id.clone());
        let digests = peers.digests();
        let may_hold =
            |id: &NodeId| advertises(&digests, id, key) || !peers.health().trusts_digest(id);
        let others = view
            .serving_edges()
            .filter(|node| may_hold(&node.id))
            .chain(view.serving_edges().filter(|_| concerns_all))
            .map(|node| node.id.clone());
        recipients(peers.me(), shields, others)
            .into_iter()
            .filter_map(|id| {
                let addr = peers.address(view.node(&id)?).to_owned();
                Some((id, addr))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shields_come_first_without_duplicates() {
        let id = |name: &str| -> NodeId { name.parse().unwrap() };
        let ids = |names: &str| -> Vec<NodeId> { names.split_whitespace().map(id).collect() };
        for (shields, others, expected) in [
            ("", "", ""),
            ("a b", "", "a b"),
            ("a me b", "c a me", "a b c"),
            ("", "me", ""),
            ("b b", "b a", "b a"),
        ] {
            let reported = recipients(&id("me"), ids(shields).into_iter(), ids(others).into_iter());
            assert_eq!(reported, ids(expected), "{shields} and {others}");
        }
        let many = (0..100).map(|n| id(&format!("edge-{n}")));
        assert_eq!(
            recipients(&id("me"), std::iter::empty(), many).len(),
            NOTIFIED_MAX
        );
    }
}
