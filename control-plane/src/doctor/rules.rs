//! The rules of the [doctor](super): each finds one kind of problem. No I/O.

mod access;
mod conditions;
mod links;
mod lost_hits;
mod machines;
mod misbehaviour_reports;
mod names;
mod nodes;
mod outcomes;
mod overload;
mod sites;
mod visits;

use membership::node::Role;

use super::{Facts, Severity};

/// Maximum number of problems that one rule lists individually.
const NAMED_MAX: usize = 20;

/// A problem that a rule has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) id: String,
    pub(super) kind: Severity,
    pub(super) node: Option<String>,
    /// When the problem began, if the facts say so.
    pub(super) since: Option<u64>,
    pub(super) summary: String,
    pub(super) hint: String,
    pub(super) href: String,
}

impl Finding {
    fn new(
        id: impl Into<String>,
        kind: Severity,
        summary: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self {
            id: id.into(),
            kind,
            node: None,
            since: None,
            summary: summary.into(),
            hint: hint.into(),
            href: "#/problems".to_owned(),
        }
    }

    fn bad(id: impl Into<String>, summary: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(id, Severity::Bad, summary, hint)
    }

    fn warn(id: impl Into<String>, summary: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(id, Severity::Warn, summary, hint)
    }

    /// Links the finding to a page of the control room.
    fn on_page(self, href: impl Into<String>) -> Self {
        Self {
            href: href.into(),
            ..self
        }
    }

    /// Attributes the finding to a node.
    fn at(self, node: &impl ToString) -> Self {
        let node = node.to_string();
        Self {
            href: format!("#/edges/{node}"),
            node: Some(node),
            ..self
        }
    }

    /// Links the finding to a site.
    fn of_site(self, site: &str) -> Self {
        self.on_page(site_page(site))
    }

    /// Sets when the problem began.
    fn since(self, since: Option<u64>) -> Self {
        Self { since, ..self }
    }
}

/// Returns the link to a site's page. The name `new` is encoded, because `#/sites/new` is the form for a new site.
fn site_page(site: &str) -> String {
    let site = if site == "new" { "%6Eew" } else { site };
    format!("#/sites/{site}")
}

/// A rule: a function that finds one kind of problem in the facts.
type Rule = fn(&Facts) -> Vec<Finding>;

const RULES: &[Rule] = &[
    nodes::clocks,
    nodes::same_ids,
    nodes::unresponsive,
    nodes::stopped,
    nodes::without_gossip,
    nodes::unreachable,
    nodes::other_stores,
    nodes::lost_store,
    nodes::not_reporting,
    nodes::no_serving_edge,
    nodes::no_site,
    nodes::not_ready,
    nodes::versions,
    access::public_api,
    access::certificates,
    access::mistakes,
    conditions::active,
    links::plain,
    links::refused,
    links::left_behind,
    links::unreadable_keys,
    links::exposed_secret,
    links::exposed_tunnels,
    misbehaviour_reports::quarantined,
    misbehaviour_reports::unproven,
    misbehaviour_reports::false_reports,
    machines::disks,
    machines::congestion_control,
    machines::purges,
    machines::outages,
    machines::store,
    sites::older_nodes,
    sites::absent_settings,
    sites::switches,
    sites::address_files,
    sites::origins,
    outcomes::errors,
    outcomes::regressions,
    overload::overloads,
    overload::undeclared_workers,
    lost_hits::lost_hits,
    lost_hits::unshared_playlists,
    sites::earlier_root,
    sites::certificates,
    visits::unresolved,
    visits::foreign_addresses,
    visits::failed_visits,
    names::zone,
    names::steering,
];

/// Runs all rules, and returns their findings.
pub(super) fn run_all(facts: &Facts) -> Vec<Finding> {
    // A control plane that cannot reach the edges would draw false conclusions about everything else.
    let cause = links::older_secret(facts);
    if !cause.is_empty() && facts.edges().next().is_none() {
        return cause;
    }
    let found = RULES.iter().flat_map(|rule| truncate(rule(facts)));
    found
        .chain(cause)
        .map(|one| with_page(one, facts))
        .collect()
}

/// Points a finding at the problems page if its node has no page: the control room has pages only for edges in gossip.
fn with_page(finding: Finding, facts: &Facts) -> Finding {
    let has_page = |id: &str| {
        let mut nodes = facts.statuses();
        nodes.any(|node| node.role == Role::Edge && node.id.as_str() == id)
    };
    let edge = finding.href.strip_prefix("#/edges/");
    if edge.is_none_or(has_page) {
        finding
    } else {
        finding.on_page("#/problems")
    }
}

/// Keeps the first [`NAMED_MAX`] findings of a rule, and summarises the rest in one.
fn truncate(mut found: Vec<Finding>) -> Vec<Finding> {
    if let Some(first) = found.get(NAMED_MAX) {
        let more = found.len() - NAMED_MAX;
        let hint = format!("Among them: {}. {}", first.summary, first.hint);
        let summary = format!("there are {more} more problems like the others here");
        let rest = Finding::new(format!("more-{}", first.id), first.kind, summary, hint);
        found.truncate(NAMED_MAX);
        found.push(rest);
    }
    found
}

#[cfg(test)]
mod tests {
    use membership::node::{Load, Phase};
    use wire::{EdgeHealth, LinkKind, NodeStatus};

    use super::*;
    use crate::doctor::{Health, MissingPurges, NodeFacts};

    const NOW: u64 = 1_000_000_000;

    /// Returns a healthy node.
    pub(super) fn node(id: &str, role: Role) -> NodeFacts {
        NodeFacts {
            status: NodeStatus {
                id: id.parse().unwrap(),
                role,
                alive: true,
                phase: Phase::Ready,
                region: String::new(),
                location: None,
                http: format!("http://{id}.example.net"),
                https: String::new(),
                peer: format!("{id}.example.net:7947"),
                load: Load::default(),
                certificates_version: 0,
                sites_version: 1,
                purge_seq: 0,
                clock_ahead_s: 0,
                drained: false,
                link: Some(LinkKind::Tls),
            },
            started_at: 0,

            capacity_bytes: 100_000_000_000,
            health: match role {
                Role::Edge => Health::Reported(EdgeHealth {
                    version: "0.2.0 (abc)".to_owned(),
                    disk_limit_bytes: 100_000_000_000,
                    ..EdgeHealth::default()
                }),
                Role::Control => Health::Unknown,
            },
            reported_at: NOW,
            disk: None,
            missing: MissingPurges::default(),
            hosts: [format!("{id}.example.net")].into(),
        }
    }

    /// Returns a healthy cluster of one control plane and two edges.
    pub(super) fn healthy() -> Facts {
        Facts {
            nodes: vec![
                node("control-1", Role::Control),
                node("edge-1", Role::Edge),
                node("edge-2", Role::Edge),
            ],
            ..Facts::at(NOW)
        }
    }

    /// Runs a rule on `facts`, and returns the ID, severity and text of each finding.
    pub(super) fn run_rule(rule: Rule, facts: &Facts) -> Vec<(String, Severity, String)> {
        let found = rule(facts).into_iter();
        let reported =
            found.map(|one| (one.id, one.kind, format!("{}: {}", one.summary, one.hint)));
        reported.collect()
    }

    #[test]
    fn a_healthy_cluster_has_no_problem() {
        assert_eq!(run_all(&healthy()), []);
        assert_eq!(run_all(&Facts::at(1)), []);
    }

    #[test]
    fn problems_link_to_existing_pages() {
        let mut facts = healthy();
        facts.nodes[1].missing.count = 1;
        facts.store.is_unavailable = true;
        let pages = run_all(&facts).into_iter().map(|one| one.href);
        assert!(pages.eq(["#/edges/edge-1", "#/problems"]));
    }

    #[test]
    fn a_site_named_new_does_not_link_to_the_form_for_new_sites() {
        let finding = Finding::new("x".to_owned(), Severity::Warn, "x".to_owned(), "Fix it.");
        assert_eq!(finding.of_site("new").href, "#/sites/%6Eew");
    }

    #[test]
    fn excess_problems_of_one_kind_are_summarized() {
        let one = |n: usize| {
            Finding::new(
                format!("x-{n}"),
                Severity::Warn,
                format!("x {n}"),
                "Fix it.",
            )
        };
        let all = |count: usize| (0..count).map(one).collect::<Vec<_>>();
        assert_eq!(truncate(all(NAMED_MAX)).len(), NAMED_MAX);
        let cut = truncate(all(NAMED_MAX + 3));
        assert_eq!(cut.len(), NAMED_MAX + 1);
        let last = cut.last().unwrap();
        assert!(last.summary.contains("3 more"), "{last:?}");
        assert_eq!(last.hint, "Among them: x 20. Fix it.");
    }
}
