//! Rules about steering: the delegated zone, and whether edges have names to which visitors can be redirected. No I/O.

use membership::node::Role;

use super::Finding;
use crate::{
    doctor::{Facts, Severity, format::list},
    nodes::steer::identifies_site,
};

/// Maximum number of edges named in one message.
const SHOWN_MAX: usize = 3;

/// Reports the problems with the delegated zone, and with the owner's command.
pub(super) fn zone(facts: &Facts) -> Vec<Finding> {
    let of_zone = facts.dns_problems.iter().map(|problem| {
        let kind = if problem.is_fatal {
            Severity::Bad
        } else {
            Severity::Warn
        };
        Finding::new(&problem.id, kind, &problem.summary, &problem.hint).on_page("#/dns")
    });
    let hint = "Fix the command, or the DNS service that it updates. Until then, visitors may be sent to dead edges.";
    let of_command = facts
        .dns_command_error
        .clone()
        .map(|error| Finding::bad("zone-command", error, hint));
    of_zone.chain(of_command).collect()
}

/// Finds edges to which visitors cannot be redirected. Applies only if visitors arrive at control planes.
pub(super) fn steering(facts: &Facts) -> Vec<Finding> {
    let edges = facts.node_addresses(Role::Edge);
    let controls = facts.node_addresses(Role::Control);
    let hosts = facts.sites.iter().flat_map(|site| &site.hosts);
    let mut targets = hosts.filter_map(|host| facts.addresses.get(host)).flatten();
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
    vec![Finding::bad("steering", summary, hint).on_page("#/edges")]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use site::Site;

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
