//! Rules about nodes: their clocks, IDs, reachability and versions. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use membership::node::{NodeId, Phase, Role};
use wire::NodeStatus;

use super::Finding;
use crate::doctor::{
    Facts, Health, NodeFacts, Severity, clock_offsets,
    format::{list, sentence, span},
};

/// Maximum time for a node to become ready.
const STARTING_MS_MAX: u64 = 60_000;
/// Time within which an edge that restarts is back.
const RESTART_MS_MAX: u64 = 35_000;
/// Time within which a starting edge appears in gossip.
const GOSSIP_MS_MAX: u64 = 10_000;
/// Time within which an edge with locally configured sites starts to serve them.
const OWN_SITES_MS_MAX: u64 = 10_000;
/// Maximum time between an edge's traffic reports. It sends one every few seconds, and retries within a minute.
const REPORT_GAP_MS_MAX: u64 = 180_000;
/// Clock offsets within this many seconds of each other count as the same offset.
const SAME_OFFSET_S: u64 = 30;
/// Maximum number of nodes named in one message.
const NODES_SHOWN_MAX: usize = 4;

/// The advice for edges that may be configured with the address of an earlier control plane.
const MOVED_HINT: &str = "If the control plane has a new address, run `control-plane nodes adopt`. Otherwise check \
    `cluster.control_plane`, `cluster.seeds` and the firewall (TCP and UDP).";

/// Returns the nodes with wrong clocks, each with the seconds by which it is ahead of this control plane.
fn clocks_off(facts: &Facts) -> BTreeMap<&NodeId, i64> {
    clock_offsets(facts.statuses(), &facts.clocks_off)
}

pub(super) fn clocks(facts: &Facts) -> Vec<Finding> {
    let off = clocks_off(facts);
    let hint = "Run an NTP client there, such as chrony or systemd-timesyncd. Until the clock is right, other nodes \
                refuse the node, and it gets no purges.";
    let direction = |ahead_s: i64| if ahead_s > 0 { "ahead of" } else { "behind" };
    let is_any_right = facts.edges().any(|node| !off.contains_key(&node.status.id));
    let ahead: Vec<i64> = off.values().copied().collect();
    if let [first, .., last] = ahead[..]
        && !is_any_right
        && ahead.iter().all(|one| one.abs_diff(first) <= SAME_OFFSET_S)
    {
        let by = span(last.unsigned_abs());
        let direction = direction(-last);
        let me = &facts.me;
        let nodes = list(off.keys(), NODES_SHOWN_MAX);
        let summary = format!("the clock of {me} is {by} {direction} those of {nodes}");
        return vec![Finding::bad("clock", summary, hint).at(me)];
    }
    let finding = |(node, ahead_s): (&NodeId, i64)| {
        let by = span(ahead_s.unsigned_abs());
        let direction = direction(ahead_s);
        let summary = format!(
            "the clock of {node} is {by} {direction} that of {}",
            facts.me
        );
        Finding::bad(format!("clock-{node}"), summary, hint).at(node)
    };
    off.into_iter().map(finding).collect()
}

pub(super) fn same_ids(facts: &Facts) -> Vec<Finding> {
    let found = facts.same_id.iter().map(|same| {
        let node = &same.node;
        let count = same.addresses.len();
        let summary = format!("{count} nodes have the id {node}");
        let hint = format!(
            "Give each its own `node.id`, and restart it. A cloned machine also needs its own addresses under \
             `[advertise]`. They announce {}, and only the first gets requests. If one is not yours, \
             `control-plane secret rotate` locks out all but the first.",
            list(&same.addresses, NODES_SHOWN_MAX)
        );
        Finding::bad(format!("id-{node}"), summary, hint).at(node)
    });
    found.collect()
}

/// Finds nodes that disappeared without shutting down cleanly.
pub(super) fn unresponsive(facts: &Facts) -> Vec<Finding> {
    let off = clocks_off(facts);
    let has_left = |node: &NodeStatus| node.phase == Phase::Draining && !node.drained;
    // Gossip drops messages from untrusted nodes and from nodes with a wrong clock.
    let is_known = |node: &NodeStatus| {
        off.contains_key(&node.id)
            || facts.untrusted.contains(&node.id)
            || facts.without_gossip.contains_key(&node.id)
    };
    let is_gone = |node: &NodeStatus| !node.alive && !has_left(node) && !is_known(node);
    let gone = facts.nodes.iter().filter(|node| is_gone(&node.status));
    let finding = |node: &NodeFacts| {
        let id = &node.status.id;
        if matches!(node.health, Health::Reported(_)) {
            let summary = format!("{id} is running, but does not contact this control plane");
            return Finding::bad(format!("silent-{id}"), summary, MOVED_HINT).at(id);
        }
        let kind = match node.status.role {
            Role::Edge => Severity::Bad,
            Role::Control => Severity::Warn,
        };
        let summary = format!("{id} has stopped responding");
        let hint = format!(
            "Check that its machine and its process are running, and that its gossip port (UDP) is reachable from {}. \
             If it was removed permanently, run `control-plane nodes forget {id}`.",
            facts.me
        );
        Finding::new(format!("silent-{id}"), kind, summary, hint).at(id)
    };
    gone.map(finding).collect()
}

/// Finds edges that have shut down and not returned, as after a restart with a mistake in their configuration.
pub(super) fn stopped(facts: &Facts) -> Vec<Finding> {
    let is_back = |id: &NodeId| facts.edges().any(|node| node.status.id == *id);
    let overdue = facts.stopped.iter().filter(|(id, at_ms)| {
        facts.now_ms.saturating_sub(**at_ms) > RESTART_MS_MAX && !is_back(id)
    });
    let finding = |(id, at_ms): (&NodeId, &u64)| {
        let summary = format!("{id} was stopped, and has not come back");
        let hint = format!(
            "If it should have restarted, its log or `edge-node check` gives the reason. If it was removed, run \
             `control-plane nodes forget {id}`; otherwise this warning ends after a day."
        );
        Finding::warn(format!("stopped-{id}"), summary, hint)
            .at(id)
            .since(Some(*at_ms))
    };
    overdue.map(finding).collect()
}

/// Finds edges that reach this control plane's API, but not its gossip.
pub(super) fn without_gossip(facts: &Facts) -> Vec<Finding> {
    let finding = |id: &NodeId| {
        let summary = format!("{id} is running, but missing from gossip");
        let hint = "Open its gossip port (UDP) in both directions, and check its `cluster.seeds` and \
            `advertise.gossip`. Until then, it gets sites and purges, but no steered visitors, peers, certificates or \
            revocations, and the cluster secret cannot be rotated.";
        Finding::bad(format!("gossip-{id}"), summary, hint).at(id)
    };
    let edges = facts.without_gossip.iter();
    let late = edges.filter(|(_, started_at)| facts.now_ms.abs_diff(**started_at) > GOSSIP_MS_MAX);
    late.map(|(id, _)| finding(id)).collect()
}

/// Finds control planes that do not share this one's store, such as a replaced one that has booted again.
pub(super) fn other_stores(facts: &Facts) -> Vec<Finding> {
    let finding = |id: &NodeId| {
        let summary = format!("the cluster has two stores: those of {} and {id}", facts.me);
        let hint = "Edges follow only one, so purges and changes through the other may have no effect. If a control \
            plane was replaced, run `systemctl disable --now control-plane` on its machine. Several control planes \
            need the same `store`.";
        Finding::bad(format!("store-{id}"), summary, hint).at(id)
    };
    facts.other_stores.iter().map(finding).collect()
}

/// Finds edges that keep sites, certificates or revocations of an earlier store.
pub(super) fn lost_store(facts: &Facts) -> Vec<Finding> {
    let edges: Vec<_> = facts.edges_with_lost_state().collect();
    // Until an edge has fetched this store's sites, it is unknown whether the store lacks anything.
    let mut nodes = facts.statuses();
    let me = nodes.find(|node| node.id.as_str() == facts.me && node.sites_version > 0);
    let is_behind = |version| me.is_some_and(|me| me.sites_version != version);
    let behind = edges.iter().filter(|edge| is_behind(edge.sites_version));
    let behind = list(behind.map(|edge| &edge.id), NODES_SHOWN_MAX);
    if !behind.is_empty() {
        // This may be the replaced control plane, and the edges must not return to it.
        if !facts.other_stores.is_empty() {
            return Vec::new();
        }
        let summary = format!("the content of the new store has not reached {behind}");
        return vec![Finding::bad("moved", summary, MOVED_HINT)];
    }
    let edges: Vec<_> = edges.iter().map(|edge| &edge.id).collect();
    if edges.is_empty() {
        return Vec::new();
    }
    let hint = "Edges keep them. If the store's disk is only missing, mount it and restart. Otherwise run \
        `control-plane restore --from-edges`, which takes the newest of each item. Add `--backup FILE` if you have a \
        backup, and `--dry-run` to see the changes first. It also names DNS records that the configuration lacks.";
    let edges = list(edges, NODES_SHOWN_MAX);
    let state = if facts.store_id.is_rolled_back() {
        "has lost changes"
    } else {
        "is new"
    };
    let summary = format!(
        "the store {state}, and lacks sites, certificates or revocations that are on {edges}"
    );
    vec![Finding::bad("lost-store", summary, hint)]
}

/// Finds edges that are alive in gossip, but do not respond at their peer address.
pub(super) fn unreachable(facts: &Facts) -> Vec<Finding> {
    let off = clocks_off(facts);
    let edges = facts.edges();
    let found = edges.filter_map(|node| {
        let id = &node.status.id;
        let at = &node.status.peer;
        let (summary, hint) = match &node.health {
            Health::Unreachable(why) => (
                format!("{id} is alive, but cannot be reached at its peer address {at}"),
                format!(
                    "Open this port (TCP) between all nodes, or correct the edge's `advertise.peer`. Until then, it \
                     gets purges late, other edges cannot fetch from it, and a secret rotation locks it out. {}",
                    sentence(why)
                ),
            ),
            Health::Unresponsive(why) if !off.contains_key(id) => (
                format!("{id} does not respond at its peer address {at}"),
                format!(
                    "Check its log, and whether another program is listening at this address. {}",
                    sentence(why)
                ),
            ),
            _ => return None,
        };
        Some(Finding::bad(format!("peer-{id}"), summary, hint).at(id))
    });
    found.collect()
}

/// Finds edges that cannot reach this control plane: their traffic reports do not arrive.
pub(super) fn not_reporting(facts: &Facts) -> Vec<Finding> {
    let is_old = |since_ms: u64| facts.now_ms.saturating_sub(since_ms) > REPORT_GAP_MS_MAX;
    let mut nodes = facts.nodes.iter();
    let me = nodes.find(|node| node.status.id.as_str() == facts.me);
    let Some(me) = me.filter(|me| is_old(me.started_at)) else {
        return Vec::new();
    };
    let off = clocks_off(facts);
    let edges = facts.health_reports().map(|(node, _)| node);
    let unheard = edges.filter(|node| is_old(node.started_at) && is_old(node.reported_at));
    let unheard = unheard.map(|node| &node.status.id);
    let unheard: Vec<_> = unheard.filter(|id| !off.contains_key(id)).collect();
    if unheard.is_empty() {
        return Vec::new();
    }
    let edges = list(unheard, NODES_SHOWN_MAX);
    let at = &me.status.http;
    let summary = format!("{edges} cannot reach the API of {} at {at}", facts.me);
    let hint = "Open this port (TCP) to all edges, or correct the control plane's `advertise.http`. Until then, \
        `usage` lacks their traffic, and they may get changes late.";
    vec![Finding::bad("unheard", summary, hint).at(&facts.me)]
}

/// Reports a cluster that has sites, but no edge to serve them.
pub(super) fn no_serving_edge(facts: &Facts) -> Vec<Finding> {
    let phases: Vec<_> = facts.edges().map(|node| node.status.phase).collect();
    let is_served = phases.iter().any(|phase| *phase != Phase::Draining);
    let runs_apart =
        |node: &NodeFacts| !node.status.alive && matches!(node.health, Health::Reported(_));
    if is_served || facts.nodes.iter().any(runs_apart) || facts.sites.is_empty() {
        return Vec::new();
    }
    let (summary, hint) = if phases.is_empty() {
        (
            "no edge is alive, so no visitors are served",
            "Start one. If some are running, check that they have the same secret and `cluster.name`, this control \
             plane in `cluster.control_plane` and `cluster.seeds`, and that UDP gets through between all nodes.",
        )
    } else {
        (
            "no edge accepts new visitors: all are drained or shutting down",
            "`control-plane nodes resume NAME` puts one back into rotation.",
        )
    };
    vec![Finding::bad("edges", summary, hint).on_page("#/edges")]
}

/// Reports that edges are waiting for the first site.
pub(super) fn no_site(facts: &Facts) -> Vec<Finding> {
    let waits = facts.edges().any(|node| {
        let age_ms = facts.now_ms.saturating_sub(node.started_at);
        node.status.phase == Phase::Starting && age_ms > OWN_SITES_MS_MAX
    });
    if !waits || !facts.sites.is_empty() {
        return Vec::new();
    }
    let summary = "there is no site yet, so edges have nothing to serve";
    let hint = "Create one in the control room, or write it in a file and run `control-plane sites apply -f FILE`.";
    vec![Finding::warn("sites", summary, hint).on_page("#/sites")]
}

/// Finds edges that take too long to become ready, although there are sites.
pub(super) fn not_ready(facts: &Facts) -> Vec<Finding> {
    if facts.sites.is_empty() {
        return Vec::new();
    }
    let found = facts.health_reports().filter_map(|(node, health)| {
        let id = &node.status.id;
        let why = health.not_ready.as_ref()?;
        let is_starting = node.status.phase == Phase::Starting;
        let is_late = facts.now_ms.saturating_sub(node.started_at) > STARTING_MS_MAX;
        let summary = format!("{id} is not ready: {}", why.trim_end());
        let hint = "Its log shows what it is waiting for.";
        let finding = Finding::bad(format!("ready-{id}"), summary, hint).at(id);
        (is_starting && is_late).then(|| finding.since(Some(node.started_at)))
    });
    found.collect()
}

/// Finds nodes that run an older version than the newest in the cluster.
pub(super) fn versions(facts: &Facts) -> Vec<Finding> {
    let mut all: BTreeMap<Vec<u64>, (&str, BTreeSet<&str>)> = BTreeMap::new();
    let mut add = |version, node| {
        let alike = all.entry(numbers(version));
        let (_, nodes) = alike.or_insert_with(|| (version, BTreeSet::new()));
        nodes.insert(node);
    };
    add(facts.version, facts.me.as_str());
    for node in facts.edges() {
        match &node.health {
            Health::Reported(health) => add(health.version.as_str(), node.status.id.as_str()),
            Health::OlderVersion => add("", node.status.id.as_str()),
            _ => {}
        }
    }
    let Some((_, (newest, _))) = all.pop_last().filter(|_| !all.is_empty()) else {
        return Vec::new();
    };
    let earlier = all.into_values().flat_map(|(_, nodes)| nodes);
    let earlier = list(earlier, NODES_SHOWN_MAX);
    let summary = format!("versions older than {newest} are running on {earlier}");
    let hint = "Upgrade these nodes too. During a rolling upgrade, this is expected.";
    vec![Finding::warn("versions", summary, hint).on_page("#/edges")]
}

/// Parses the version number in `0.1.0 (1a2b3c4d5e 2026-12-24)`. Builds with the same number count as equal.
fn numbers(version: &str) -> Vec<u64> {
    let number = version.split(' ').next().unwrap_or_default();
    let numbers = number.split(['.', '-', '+']);
    numbers.map_while(|number| number.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use site::Site;
    use wire::{ClockSkew, EdgeHealth, SameId, StoreId};

    use super::{
        super::tests::{healthy, run_rule},
        *,
    };

    fn off(nodes: &[(&str, i64)]) -> Vec<ClockSkew> {
        let off = nodes.iter().map(|(node, ahead_s)| ClockSkew {
            node: node.parse().unwrap(),
            ahead_s: *ahead_s,
        });
        off.collect()
    }

    #[test]
    fn clock_skew_is_attributed_to_the_right_node() {
        let mut facts = healthy();
        for (all, expected) in [
            (
                &[("edge-2", 3_600)][..],
                &["the clock of edge-2 is 60 min ahead of that of control-1"][..],
            ),
            (
                &[("edge-1", -50), ("edge-2", 7_200)],
                &[
                    "the clock of edge-1 is 50 s behind that of control-1",
                    "the clock of edge-2 is 2 h ahead of that of control-1",
                ],
            ),
            (
                &[("edge-1", 7_200), ("edge-2", 7_201)],
                &["the clock of control-1 is 2 h behind those of edge-1 and edge-2"],
            ),
        ] {
            facts.clocks_off = off(all);
            let findings = run_rule(clocks, &facts);
            assert_eq!(findings.len(), expected.len(), "{findings:?}");
            for ((_, kind, text), expected) in findings.iter().zip(expected) {
                assert!(text.starts_with(expected), "{text}");
                assert!(text.contains("Run an NTP client"), "{text}");
                assert_eq!(*kind, Severity::Bad);
            }
        }
        facts.clocks_off = Vec::new();
        facts.nodes[1].status.clock_ahead_s = -40;
        assert_eq!(run_rule(clocks, &facts)[0].0, "clock-edge-1");
    }

    #[test]
    fn several_nodes_with_one_id_are_found() {
        let mut facts = healthy();
        facts.same_id = vec![SameId {
            node: "edge-1".parse().unwrap(),
            addresses: vec!["192.0.2.1:7946".into(), "192.0.2.2:7946".into()],
        }];
        let (id, _, text) = run_rule(same_ids, &facts).remove(0);
        assert_eq!(id, "id-edge-1");
        assert_eq!(
            text,
            "2 nodes have the id edge-1: Give each its own `node.id`, and restart it. A cloned machine also needs \
             its own addresses under `[advertise]`. They announce 192.0.2.1:7946 and 192.0.2.2:7946, and only the \
             first gets requests. If one is not yours, `control-plane secret rotate` locks out all but the first."
        );
    }

    #[test]
    fn an_unresponsive_node_is_reported_unless_its_clock_explains_it() {
        let mut facts = healthy();
        for node in &mut facts.nodes {
            node.status.alive = false;
        }
        facts.nodes[1].status.phase = Phase::Draining;
        let found = run_rule(unresponsive, &facts);
        let found: Vec<_> = found.iter().map(|(id, kind, _)| (&**id, *kind)).collect();
        let expected = [
            ("silent-control-1", Severity::Warn),
            ("silent-edge-2", Severity::Bad),
        ];
        assert_eq!(found, expected);
        facts.clocks_off = off(&[("edge-2", 3_600)]);
        assert_eq!(run_rule(unresponsive, &facts).len(), 1);
        // An operator has revoked the node.
        facts.clocks_off = Vec::new();
        facts.untrusted = ["edge-2".parse().unwrap()].into();
        assert_eq!(run_rule(unresponsive, &facts).len(), 1);
    }

    #[test]
    fn a_recovery_is_not_offered_before_the_edges_have_fetched_the_new_store() {
        let mut facts = healthy();
        facts.store_id = StoreId(2);
        facts.nodes[1].health = Health::Reported(EdgeHealth {
            stores: vec![StoreId(1)],
            ..EdgeHealth::default()
        });
        for (version, is_lost) in [(1, true), (0, true), (2, false)] {
            facts.nodes[0].status.sites_version = version;
            let text = &run_rule(lost_store, &facts)[0].2;
            assert_eq!(text.contains("--from-edges"), is_lost, "{text}");
            assert_eq!(text.contains("nodes adopt"), !is_lost, "{text}");
        }
        facts.other_stores = vec!["control-2".parse().unwrap()];
        assert_eq!(run_rule(lost_store, &facts), []);
    }

    #[test]
    fn an_edge_must_respond_at_its_peer_address() {
        let mut facts = healthy();
        facts.nodes[1].health = Health::Unreachable("connection refused".into());
        facts.nodes[2].health = Health::Unresponsive("closed the connection".into());
        let found = run_rule(unreachable, &facts);
        assert!(found[0].2.contains("edge-1.example.net:7947: Open this"));
        assert!(found[0].2.ends_with("Connection refused."));
        assert_eq!(found[1].0, "peer-edge-2");
        // An edge with a wrong clock refuses health requests, so it is not also reported as unreachable.
        facts.clocks_off = off(&[("edge-2", 3_600)]);
        assert_eq!(run_rule(unreachable, &facts).len(), 1);
    }

    #[test]
    fn edges_must_reach_the_control_plane() {
        let mut facts = healthy();
        facts.nodes[1].reported_at = 0;
        let text = &run_rule(not_reporting, &facts)[0].2;
        let expected = "edge-1 cannot reach the API of control-1 at http://control-1.example.net: Open this port";
        assert!(text.starts_with(expected), "{text}");
        facts.nodes[1].started_at = facts.now_ms - 10_000;
        assert_eq!(
            run_rule(not_reporting, &facts),
            [],
            "the edge has just started"
        );
        facts.nodes[1].started_at = 0;
        facts.nodes[0].started_at = facts.now_ms - 10_000;
        assert_eq!(
            run_rule(not_reporting, &facts),
            [],
            "the control plane has just started"
        );
    }

    #[test]
    fn sites_without_a_serving_edge_are_reported() {
        let mut facts = healthy();
        let site = Site::new("shop", &["shop.example.com"], &["http://o"]);
        facts.sites = vec![Arc::new(site)];
        assert_eq!(run_rule(no_serving_edge, &facts), []);
        for node in &mut facts.nodes {
            node.status.phase = Phase::Draining;
        }
        let text = &run_rule(no_serving_edge, &facts)[0].2;
        assert!(text.contains("all are drained"), "{text}");
        facts.nodes.truncate(1);
        let text = &run_rule(no_serving_edge, &facts)[0].2;
        assert!(text.starts_with("no edge is alive"), "{text}");
        facts.sites.clear();
        assert_eq!(run_rule(no_serving_edge, &facts), []);
    }

    #[test]
    fn a_starting_edge_is_reported_only_after_a_minute() {
        let mut facts = healthy();
        let site = Site::new("shop", &["shop.example.com"], &["http://o"]);
        facts.sites = vec![Arc::new(site)];
        let health = EdgeHealth {
            not_ready: Some("no sites yet\n".into()),
            ..EdgeHealth::default()
        };
        facts.nodes[1].health = Health::Reported(health);
        for (phase, age_ms, expected) in [
            (Phase::Starting, 10_000, 0),
            (Phase::Starting, 70_000, 1),
            (Phase::Draining, 70_000, 0),
        ] {
            facts.nodes[1].status.phase = phase;
            facts.nodes[1].started_at = facts.now_ms - age_ms;
            assert_eq!(
                run_rule(not_ready, &facts).len(),
                expected,
                "{phase:?} {age_ms}"
            );
        }
    }

    #[test]
    fn edges_that_wait_for_the_first_site_are_one_problem() {
        let mut facts = healthy();
        for node in &mut facts.nodes[1..] {
            node.status.phase = Phase::Starting;
            node.started_at = facts.now_ms - 70_000;
            node.health = Health::Reported(EdgeHealth {
                not_ready: Some("starting".into()),
                ..EdgeHealth::default()
            });
        }
        assert_eq!(run_rule(not_ready, &facts), []);
        let found = run_rule(no_site, &facts);
        let (_, kind, text) = &found[0];
        assert_eq!((found.len(), *kind), (1, Severity::Warn));
        assert!(text.starts_with("there is no site yet"), "{text}");
        let site = Site::new("shop", &["shop.example.com"], &["http://o"]);
        facts.sites = vec![Arc::new(site)];
        assert_eq!(run_rule(no_site, &facts), []);
        assert_eq!(run_rule(not_ready, &facts).len(), 2);
    }

    #[test]
    fn older_versions_are_reported_but_different_builds_are_not() {
        let mut facts = healthy();
        let version = |version: &str| {
            Health::Reported(EdgeHealth {
                version: version.to_owned(),
                ..EdgeHealth::default()
            })
        };
        facts.nodes[1].health = version("0.2.0 (def 2026-12-24)");
        assert_eq!(run_rule(versions, &facts), []);
        facts.nodes[1].health = version("0.10.0");
        let text = &run_rule(versions, &facts)[0].2;
        let expected = "versions older than 0.10.0 are running on control-1 and edge-2: ";
        assert!(text.starts_with(expected), "{text}");
        facts.nodes[1].health = Health::OlderVersion;
        let text = &run_rule(versions, &facts)[0].2;
        // The older build may have the same version number, so the full version is shown.
        let expected = "than 0.2.0 (abc) are running on edge-1: ";
        assert!(text.contains(expected), "{text}");
    }
}
