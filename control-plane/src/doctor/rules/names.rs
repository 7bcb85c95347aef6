//! Rules about DNS: where it sends visitors, and whether edges have names to which visitors can be steered. No I/O.
//!
//! Edges behind a load balancer may know only their private addresses. So an address counts as foreign only if it is
//! known how visitors reach the nodes: an edge has a public address, or some site's host resolves to a node.

use std::{collections::BTreeSet, net::IpAddr};

use cluster::{
    membership::node::Role,
    site::{Site, private_origins::PrivateOrigins},
};

use super::Finding;
use crate::{
    doctor::{Facts, Severity, format::list},
    nodes::steer::identifies_site,
};

/// Maximum number of addresses or edges named in one message.
const SHOWN_MAX: usize = 3;

/// A host of a site, and its addresses.
type Host<'a> = (&'a Site, &'a str, &'a BTreeSet<IpAddr>);

pub(super) fn dns(facts: &Facts) -> Vec<Finding> {
    let ours = addresses(facts, |_| true);
    let edges = addresses(facts, |role| role == Role::Edge);
    let hosts = hosts(facts);
    let is_public = |address: &IpAddr| PrivateOrigins::All(false).allow_address(*address).is_ok();
    let is_judged = |is_ipv6: bool| {
        let is_same_family = |address: &&IpAddr| address.is_ipv6() == is_ipv6;
        let targets = hosts.iter().flat_map(|(.., addresses)| *addresses);
        edges.iter().filter(is_same_family).any(is_public)
            || targets
                .filter(is_same_family)
                .any(|address| ours.contains(address))
    };
    let judged = [false, true].map(is_judged);
    let is_foreign = |address: &&IpAddr| {
        let is_judged = judged[usize::from(address.is_ipv6())];
        is_judged && !ours.contains(*address)
    };
    let resolves = hosts.iter().any(|(.., addresses)| !addresses.is_empty());
    let found = hosts.iter().filter_map(|(site, host, addresses)| {
        let foreign: Vec<_> = addresses.iter().filter(is_foreign).collect();
        let here: Vec<_> = edges.iter().filter(|address| is_public(address)).collect();
        let fix = match (&facts.zone, here.is_empty()) {
            (Some(_), _) => format!("Add the records that `control-plane dns --site {}` prints", site.name),
            (None, true) => "Point its A and AAAA records to the edges".to_owned(),
            (None, false) => format!("Point its A and AAAA records to {}", list(here, SHOWN_MAX)),
        };
        let (summary, hint) = match foreign.is_empty() {
            // If nothing resolves, the resolver of this machine is to blame.
            true if addresses.is_empty() && resolves => (
                format!("{host} has no address"),
                format!("{fix}, or remove the host from the site."),
            ),
            true => return None,
            false => (
                format!("{host} points to {}, which is not an edge", list(foreign, SHOWN_MAX)),
                format!(
                    "{fix}. If this is a proxy or a load balancer in front of the edges, ignore this warning."
                ),
            ),
        };
        let finding = Finding::new(format!("dns-{host}"), Severity::Warn, summary, hint);
        Some(finding.of_site(&site.name))
    });
    found.collect()
}

/// Reports the problems with the delegated zone, and with the owner's command.
pub(super) fn zone(facts: &Facts) -> Vec<Finding> {
    let of_zone = facts.dns_problems.iter().map(|problem| {
        let kind = if problem.is_fatal {
            Severity::Bad
        } else {
            Severity::Warn
        };
        Finding {
            href: "#/dns".to_owned(),
            ..Finding::new(&problem.id, kind, problem.summary.clone(), &problem.hint)
        }
    });
    let hint = "Fix the command, or the DNS service that it updates. Until then, visitors may be sent to dead edges.";
    let of_command = facts
        .dns_command_error
        .clone()
        .map(|error| Finding::new("zone-command", Severity::Bad, error, hint));
    of_zone.chain(of_command).collect()
}

/// Finds edges to which visitors cannot be redirected. Applies only if visitors arrive at control planes.
pub(super) fn steering(facts: &Facts) -> Vec<Finding> {
    let edges = addresses(facts, |role| role == Role::Edge);
    let controls = addresses(facts, |role| role == Role::Control);
    let mut targets = hosts(facts)
        .into_iter()
        .flat_map(|(.., addresses)| addresses);
    let points_to_control =
        targets.any(|address| controls.contains(address) && !edges.contains(address));
    if !points_to_control && !facts.lacks_names {
        return Vec::new();
    }
    let nameless = facts.edges().map(|node| &node.status).filter(|node| {
        let urls = [&node.http, &node.https].into_iter();
        let urls = urls.filter(|url| !url.is_empty());
        let lacking = urls
            .clone()
            .filter(|url| !identifies_site(url, &facts.sites));
        let lacking = lacking.count();
        // Report an edge only if none of its URLs identifies the requested site, or if one does not and a redirect has
        // already failed for that reason.
        lacking > 0 && (facts.lacks_names || lacking == urls.count())
    });
    let nameless: Vec<_> = nameless.map(|node| &node.id).collect();
    if nameless.is_empty() {
        return Vec::new();
    }
    let nameless = list(nameless, SHOWN_MAX);
    let summary = format!(
        "no visitor can be steered to {nameless}, because the advertised URL does not identify the site"
    );
    let hint = "Steer by DNS instead: see `control-plane dns`. Or set the edge's `advertise.http` to a name with {host} in \
        it, such as http://{host}.fra.example.net, and point *.fra.example.net to the edge.";
    vec![Finding {
        href: "#/edges".to_owned(),
        ..Finding::new("steering", Severity::Bad, summary, hint)
    }]
}

/// Returns the addresses of live nodes with these roles.
fn addresses(facts: &Facts, roles: impl Fn(Role) -> bool) -> BTreeSet<IpAddr> {
    let nodes = facts.nodes.iter();
    let nodes = nodes.filter(|node| node.status.alive && roles(node.status.role));
    let hosts = nodes.flat_map(|node| &node.hosts);
    hosts.flat_map(|host| facts.addresses_of(host)).collect()
}

/// Returns the site hosts that were looked up.
fn hosts(facts: &Facts) -> Vec<Host<'_>> {
    let sites = facts.sites.iter().map(|site| &**site);
    let hosts = sites.flat_map(|site| site.hosts.iter().map(move |host| (site, host)));
    let found = hosts.filter_map(|(site, host)| {
        let addresses = facts.addresses.get(host)?;
        Some((site, host.as_str(), addresses))
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{
        super::tests::{healthy, run_rule},
        *,
    };

    /// Returns a cluster in which these hosts resolve to these addresses, with a site for each that is not a node's
    /// name.
    fn resolved(names: &[(&str, &[&str])]) -> Facts {
        let mut facts = healthy();
        for (host, addresses) in names {
            let addresses = addresses.iter().map(|address| address.parse().unwrap());
            facts
                .addresses
                .insert((*host).to_owned(), addresses.collect());
            if !host.ends_with(".example.net") {
                let site = Site::new(host, &[host], &["http://o"]);
                facts.sites.push(Arc::new(site));
            }
        }
        facts
    }

    #[test]
    fn a_host_that_points_elsewhere_is_reported_if_the_public_addresses_are_known() {
        let edge = ("edge-1.example.net", &["198.51.100.1"][..]);
        let inner = ("edge-1.example.net", &["10.0.0.1"][..]);
        for (names, expected) in [
            (&[edge, ("a.example.com", &["198.51.100.1"])][..], &[][..]),
            (
                &[edge, ("a.example.com", &["203.0.113.7"])],
                &["a.example.com points to 203.0.113.7, which is not an edge"],
            ),
            // No node has a known IPv6 address, so the site's IPv6 address is not reported.
            (
                &[edge, ("a.example.com", &["198.51.100.1", "2001:db8::7"])],
                &[],
            ),
            // The host may resolve to a load balancer, so it is not reported.
            (&[inner, ("a.example.com", &["203.0.113.7"])], &[]),
            (
                &[
                    inner,
                    ("a.example.com", &["203.0.113.7"]),
                    ("b.example.com", &["10.0.0.1"]),
                ],
                &["a.example.com points to 203.0.113.7, which is not an edge"],
            ),
            // The host may resolve to a load balancer, so it is not reported, even if a control plane has a public
            // address.
            (
                &[
                    inner,
                    ("control-1.example.net", &["198.51.100.9"]),
                    ("a.example.com", &["203.0.113.7"]),
                ],
                &[],
            ),
            // No name resolves, so the resolver is at fault and no host is reported.
            (&[("a.example.com", &[]), ("b.example.com", &[])], &[]),
            (
                &[
                    edge,
                    ("a.example.com", &[]),
                    ("b.example.com", &["198.51.100.1"]),
                ],
                &["a.example.com has no address"],
            ),
        ] {
            let found = dns(&resolved(names));
            let found: Vec<_> = found.iter().map(|one| &*one.summary).collect();
            assert_eq!(found, expected, "{names:?}");
        }
    }

    #[test]
    fn steering_needs_names_that_identify_the_site() {
        let names = [
            ("control-1.example.net", &["192.0.2.1"][..]),
            ("edge-1.example.net", &["192.0.2.2"]),
            ("a.example.com", &["192.0.2.2"]),
            ("b.example.com", &["192.0.2.2"]),
        ];
        let mut facts = resolved(&names);
        assert_eq!(run_rule(steering, &facts), [], "steering is not in use");
        facts.lacks_names = true;
        let (id, _, text) = run_rule(steering, &facts).remove(0);
        assert_eq!(id, "steering");
        assert!(text.contains("steered to edge-1 and edge-2, because"));
        assert!(text.contains("http://{host}.fra.example.net"));
        facts.lacks_names = false;
        let control = ["192.0.2.1".parse().unwrap()].into();
        facts.addresses.insert("a.example.com".to_owned(), control);
        assert_eq!(
            run_rule(steering, &facts).len(),
            1,
            "DNS points to the control plane"
        );
        for node in &mut facts.nodes {
            node.status.https = format!("https://{{host}}.{}.example.net", node.status.id);
        }
        assert_eq!(
            run_rule(steering, &facts),
            [],
            "the HTTPS URL may be enough"
        );
        facts.lacks_names = true;
        assert_eq!(
            run_rule(steering, &facts).len(),
            1,
            "a redirect failed for lack of a name"
        );
        for node in &mut facts.nodes {
            node.status.http = format!("http://{{host}}.{}.example.net", node.status.id);
        }
        assert_eq!(run_rule(steering, &facts), []);
    }
}
