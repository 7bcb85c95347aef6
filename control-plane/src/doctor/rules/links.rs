//! Rules about unencrypted and refused links between nodes. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use link::TrustError;
use membership::node::Role;
use wire::{LinkKind, RefusedLink};

use super::Finding;
use crate::doctor::{
    Facts, OLDER_SECRET,
    format::{list, sentence},
};

/// Maximum number of nodes named in one message.
const NODES_SHOWN_MAX: usize = 4;
/// Time within which the rotation after a revocation normally ends.
const ROTATION_MS_MAX: u64 = 20_000;

/// Finds nodes whose links are all unencrypted.
pub(super) fn plain(facts: &Facts) -> Vec<Finding> {
    let plain = facts
        .statuses()
        .filter(|node| node.alive && node.link == Some(LinkKind::Clear));
    let plain: Vec<_> = plain.map(|node| &node.id).collect();
    if plain.is_empty() {
        return Vec::new();
    }
    let summary = format!(
        "the connections of {} with other nodes are unencrypted",
        list(plain, NODES_SHOWN_MAX)
    );
    let hint = "Upgrade these nodes. Until then, anyone on the network path can read and modify their traffic. \
        Afterwards, unencrypted connections are refused.";
    vec![Finding::warn("clear", summary, hint).on_page("#/edges")]
}

/// Finds remote addresses whose node-to-node connections this control plane or an edge has refused.
pub(super) fn refused(facts: &Facts) -> Vec<Finding> {
    let here = facts.refused.iter().map(|link| (facts.me.as_str(), link));
    let edges = facts.health_reports().flat_map(|(node, health)| {
        let id = node.status.id.as_str();
        health.refused_links.iter().map(move |link| (id, link))
    });
    let mut all: BTreeMap<&str, (&str, Vec<&str>)> = BTreeMap::new();
    for (by, RefusedLink { other, why }) in here.chain(edges) {
        let (_, nodes) = all
            .entry(other)
            .or_insert_with(|| (why.as_str(), Vec::new()));
        if !nodes.contains(&by) {
            nodes.push(by);
        }
    }
    let other_secret = TrustError::OtherSecret.to_string();
    // The edges must not be moved to the secret of a control plane that has lost its own.
    if !older_secret(facts).is_empty() {
        all.retain(|_, (why, _)| *why != other_secret);
    }
    let finding = |(other, (why, nodes)): (&str, (&str, Vec<&str>))| {
        let nodes = list(nodes, NODES_SHOWN_MAX);
        let summary = format!("the connections of {nodes} with {other} are refused");
        let hint = format!(
            "{} This is reported for ten minutes after the last refusal.",
            sentence(why)
        );
        Finding::warn(format!("link-{other}"), summary, hint)
    };
    all.into_iter().map(finding).collect()
}

/// Finds that most edges have another secret than this control plane, as after the loss of its data directory.
pub(super) fn older_secret(facts: &Facts) -> Vec<Finding> {
    let host = |address: &str| {
        address
            .parse()
            .map_or_else(|_| address.to_owned(), |at: SocketAddr| at.ip().to_string())
    };
    let reason = TrustError::OtherSecret.to_string();
    let refused = facts.refused.iter().filter(|link| link.why == reason);
    let refused = BTreeSet::from_iter(refused.map(|link| host(&link.other)));
    let members = BTreeSet::from_iter(facts.edges().map(|node| host(&node.status.peer)));
    let absent = facts.statuses().filter(|node| {
        node.role == Role::Edge
            && !node.alive
            && !facts.untrusted.contains(&node.id)
            && refused.contains(&host(&node.peer))
    });
    let others = refused.difference(&members).count().max(absent.count());
    if others > facts.edges().count() {
        let summary = format!("most edges have another cluster secret than {}", facts.me);
        let hint = format!(
            "Copy the file `secret` from the data directory of one of them ({}), and run \
             `control-plane secret import FILE`.",
            list(&refused, NODES_SHOWN_MAX)
        );
        return vec![Finding::bad(OLDER_SECRET, summary, hint)];
    }
    Vec::new()
}

/// Finds keys in the store that no known secret decrypts.
pub(super) fn unreadable_keys(facts: &Facts) -> Vec<Finding> {
    if !facts.has_unreadable_keys {
        return Vec::new();
    }
    let summary = "the internal CA or the ACME account is encrypted with an unknown secret";
    let hint = "No certificate can be issued. If you have the secret of that time, run `control-plane secret import \
        FILE`. Otherwise `control-plane restore --from-edges` creates new keys.";
    vec![Finding::bad("unreadable-keys", summary, hint)]
}

/// Reports a cluster secret that is still in use some time after a node that knows it was revoked.
pub(super) fn exposed_secret(facts: &Facts) -> Vec<Finding> {
    let exposed = facts.exposed_to.iter();
    let late = exposed.filter(|(_, at)| facts.now_ms.saturating_sub(*at) > ROTATION_MS_MAX);
    let found = late.map(|(id, at)| {
        let summary = format!("the revoked node {id} still knows the cluster secret");
        let hint = "It can rejoin under another name. The control plane retries the rotation while all known edges are \
            online. `control-plane secret rotate` tries now, and shows what prevents it.";
        Finding::bad("exposed-secret", summary, hint).since(Some(*at))
    });
    found.collect()
}

/// Finds tunnels whose token a revoked node knows.
pub(super) fn exposed_tunnels(facts: &Facts) -> Vec<Finding> {
    let found = facts.exposed_tunnels.iter().map(|(name, node)| {
        let summary = format!("the revoked node {node} knows the token of the tunnel {name}");
        let hint = format!(
            "It can pose as the origin or as an edge. Get a new token with `control-plane tunnels delete {name}` and \
             `control-plane tunnels create {name}`, and restart the connectors with it."
        );
        Finding::bad(format!("tunnel-{name}"), summary, hint)
    });
    found.collect()
}

/// Finds nodes that have only an old cluster secret.
pub(super) fn left_behind(facts: &Facts) -> Vec<Finding> {
    let alive = facts
        .statuses()
        .filter(|node| node.alive)
        .map(|node| &node.id);
    let alive: BTreeSet<_> = alive.collect();
    let missing = facts.left_behind.iter().filter(|id| !alive.contains(id));
    let found = missing.map(|id| {
        let summary = format!("{id} was offline while the cluster secret was rotated");
        let hint = "Other nodes refuse it. If it is an edge, run `edge-node join TOKEN --no-start` there, with a \
            token from `control-plane nodes invite`, and restart it. If it is a control plane, its log says what to do. \
            If the node was removed permanently, this warning ends a day after the rotation.";
        Finding::warn(format!("secret-{id}"), summary, hint).at(id)
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{healthy, run_rule},
        *,
    };
    use crate::doctor::Health;

    #[test]
    fn live_nodes_without_tls_are_reported() {
        let mut facts = healthy();
        for node in &mut facts.nodes[1..] {
            node.status.link = Some(LinkKind::Clear);
        }
        let text = &run_rule(plain, &facts)[0].2;
        let expected =
            "the connections of edge-1 and edge-2 with other nodes are unencrypted: Upgrade";
        assert!(text.starts_with(expected), "{text}");
        facts.nodes[1].status.alive = false;
        facts.nodes[2].status.link = None;
        assert_eq!(run_rule(plain, &facts), []);
    }

    #[test]
    fn a_node_with_an_old_secret_is_reported_until_it_rejoins() {
        let mut facts = healthy();
        facts.left_behind = ["edge-1", "edge-3"].map(|id| id.parse().unwrap()).into();
        let found = run_rule(left_behind, &facts);
        assert_eq!((found.len(), &*found[0].0), (1, "secret-edge-3"));
        facts.nodes[1].status.alive = false;
        assert_eq!(run_rule(left_behind, &facts).len(), 2);
    }

    #[test]
    fn each_refused_address_is_reported_once() {
        let mut facts = healthy();
        let link = |other: &str| RefusedLink {
            other: other.to_owned(),
            why: "it does not know the secret".to_owned(),
        };
        facts.refused = vec![link("192.0.2.7"), link("192.0.2.8:7947")];
        for node in &mut facts.nodes[1..] {
            if let Health::Reported(health) = &mut node.health {
                health.refused_links = vec![link("192.0.2.7")];
            }
        }
        let found = run_rule(refused, &facts);
        assert_eq!(found.len(), 2);
        assert_eq!(
            found[0].2,
            "the connections of control-1, edge-1 and edge-2 with 192.0.2.7 are refused: It does not know the secret. \
             This is reported for ten minutes after the last refusal."
        );
    }
}
