//! Rules about what visitors get at the addresses of the sites' hosts. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use membership::node::{NodeId, Role};
use tls::client::HandshakeFailure;

use super::Finding;
use crate::doctor::{
    Facts, Severity,
    format::list,
    visits::{Fault, Visit, VisitResult, is_public_address},
};

/// Maximum number of addresses or hosts named in one message.
const SHOWN_MAX: usize = 4;

/// Finds hosts without an address.
pub(super) fn unresolved(facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    let is_unresolved = |host: &&String| facts.addresses.get(*host).is_some_and(BTreeSet::is_empty);
    for site in &facts.sites {
        found.extend(site.hosts.iter().filter(is_unresolved).map(|host| {
            let fix = records_hint(facts, &site.name);
            let hint = format!("{fix}, or remove the host from the site.");
            let summary = format!("{host} has no address");
            Finding::warn(format!("dns-{host}"), summary, hint).of_site(&site.name)
        }));
    }
    found
}

/// Finds addresses that do not lead to this cluster. Each is reported with the first host that points to it.
pub(super) fn foreign_addresses(facts: &Facts) -> Vec<Finding> {
    let ours = own_addresses(facts);
    let served = |host: &str| {
        let mut visits = facts.visits.iter();
        visits.find(|one| one.fault.is_none() && one.visit.host == host)
    };
    let mut first_hosts = BTreeMap::new();
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for outcome @ VisitResult { visit, fault } in &facts.visits {
        // The addresses of a load balancer are unknown, so only a visit can tell.
        let is_balanced = || served(&visit.host).is_some_and(|one| one.visit.node.is_none());
        let is_unknown = *fault == Some(Fault::NoRoute) && (visit.node.is_some() || is_balanced());
        if !ours.contains(&visit.address) && !is_unknown {
            let host = *first_hosts.entry(visit.address).or_insert(&visit.host);
            groups.entry(host).or_default().push(outcome);
        }
    }
    let finding = |(host, group): (&String, Vec<&VisitResult>)| {
        // Until a host moves to the edges, its old server serves all its visitors.
        let kinds = group.iter().map(|one| match one.fault {
            Some(Fault::NoRoute) => Severity::Warn,
            Some(Fault::OtherServer) if served(&one.visit.host).is_none() => Severity::Warn,
            _ => Severity::Bad,
        });
        let kind = kinds.min().unwrap_or(Severity::Warn);
        let addresses = BTreeSet::from_iter(group.iter().map(|one| one.visit.address));
        let addresses = list(addresses, SHOWN_MAX);
        let summary = format!("{host} points to {addresses}, which is not an edge");
        let site = &group[0].visit.site.name;
        let hint = format!(
            "{}, and remove its other A and AAAA records. If this is a load balancer, make it forward ports 80 and 443 \
             to the edges. Affected: {}.",
            records_hint(facts, site),
            hosts(&group)
        );
        Finding::new(format!("dns-{host}"), kind, summary, hint).of_site(site)
    };
    groups.into_iter().map(finding).collect()
}

/// Finds the cluster's own addresses at which visits fail, each once per cause.
pub(super) fn failed_visits(facts: &Facts) -> Vec<Finding> {
    let ours = own_addresses(facts);
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    // Edges that keep the certificates of a lost store are reported as such.
    let is_kept = |one: &&VisitResult| {
        one.fault == Some(Fault::Tls(HandshakeFailure::UnknownIssuer))
            && facts.edges_with_lost_state().next().is_some()
    };
    for outcome in facts.visits.iter().filter(|one| !is_kept(one)) {
        let address = outcome.visit.address;
        let cause = outcome.fault.and_then(describe);
        if let Some(cause) = cause.filter(|_| ours.contains(&address)) {
            groups.entry((address, cause)).or_default().push(outcome);
        }
    }
    let mut found = Vec::new();
    for ((address, (label, symptom, hint)), group) in groups {
        let ports = BTreeSet::from_iter(group.iter().filter_map(|one| one.visit.ports.first()));
        let ports = list(ports, SHOWN_MAX);
        let hosts = hosts(&group);
        let first = &group[0].visit;
        let server = edge_of(first).map_or("the server", NodeId::as_str);
        let summary = format!("{server} at {address}, port {ports}, {symptom} for {hosts}");
        let id = format!("visit-{address}-{label}");
        let finding = Finding::bad(id, summary, hint);
        found.push(match edge_of(first) {
            Some(edge) => finding.at(edge),
            None => finding.of_site(&first.site.name),
        });
    }
    found
}

/// Returns a fault's part of the problem ID, its symptom, and how to fix it.
fn describe(fault: Fault) -> Option<(&'static str, &'static str, &'static str)> {
    Some(match fault {
        Fault::NoRoute => return None,
        Fault::Connect => (
            "connect",
            "accepts no connections",
            "Open the port in the firewall, and check the edge's `listen.http` and `listen.https`. Or remove the \
             address from DNS.",
        ),
        Fault::NoResponse => (
            "response",
            "accepts connections, but does not respond to requests",
            "Restart the edge if it is frozen. Otherwise check its load, its log, and `listen.proxy_protocol`.",
        ),
        Fault::LargePackets => (
            "mtu",
            "loses large packets",
            "A line on the way has a smaller MTU than the machines, and its ICMP messages do not arrive. Lower the MTU \
             of the edge's interface to that of its line, or allow ICMP in its firewall.",
        ),
        Fault::UnknownSite => (
            "site",
            "has no site",
            "Check that the edge reaches its `cluster.control_plane`, and that a proxy in front of it keeps the Host \
             header.",
        ),
        Fault::OtherServer | Fault::Tls(HandshakeFailure::NotTls) => (
            "server",
            "leads to another server",
            "Stop the other program on this port, or correct the port forwarding, `listen.http`, `listen.https` or \
             `advertise.addresses`.",
        ),
        Fault::Tls(failure) => {
            let (label, symptom) = match failure {
                HandshakeFailure::Expired => ("expired", "has an expired certificate"),
                HandshakeFailure::NameMismatch => ("name", "has the certificate of another name"),
                HandshakeFailure::UnknownIssuer => ("issuer", "has an untrusted certificate"),
                _ => ("tls", "has no valid certificate"),
            };
            let hint = "Check the site's `tls` and `control-plane certificates list`. If the certificate is in the edge's \
                own files, or another program has the port, replace it there.";
            (label, symptom, hint)
        }
    })
}

/// Returns the addresses that belong to a live edge, or from which this cluster has responded.
fn own_addresses(facts: &Facts) -> BTreeSet<IpAddr> {
    let own = facts.visits.iter().filter(|one| {
        edge_of(&one.visit).is_some() || matches!(one.fault, None | Some(Fault::UnknownSite))
    });
    own.map(|one| one.visit.address).collect()
}

fn edge_of(visit: &Visit) -> Option<&NodeId> {
    let node = visit.node.as_ref()?;
    (node.role == Role::Edge).then_some(&node.id)
}

fn hosts(group: &[&VisitResult]) -> String {
    let hosts = BTreeSet::from_iter(group.iter().map(|one| &one.visit.host));
    list(hosts, SHOWN_MAX)
}

/// Says which DNS records a host of the site needs.
fn records_hint(facts: &Facts, site: &str) -> String {
    if facts.zone.is_some() {
        return format!("Add the records that `control-plane dns --site {site}` prints");
    }
    let mut edges = facts.node_addresses(Role::Edge);
    edges.retain(|address| is_public_address(*address));
    if edges.is_empty() {
        "Point its A and AAAA records to the edges".to_owned()
    } else {
        format!("Point its A and AAAA records to {}", list(edges, SHOWN_MAX))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use membership::node::NodeInfo;

    use super::{
        super::{run_all, tests::healthy},
        *,
    };

    /// Returns the outcome of a visit. The addresses that end in 1 belong to `edge-1`.
    fn outcome((host, address, port, fault): (&str, &str, u16, Option<Fault>)) -> VisitResult {
        let edge = Arc::new(NodeInfo::new("edge-1".parse().unwrap(), Role::Edge));
        let node = address.ends_with('1').then_some(edge);
        let visit = Visit {
            node,
            ..Visit::to(host, address, port)
        };
        VisitResult { visit, fault }
    }

    #[test]
    fn each_address_is_reported_once_per_cause() {
        use Fault::{Connect, NoRoute, OtherServer, Tls, UnknownSite};
        let edge = ("a", "192.0.2.1", 80, None);
        let balancer = ("a", "192.0.2.9", 80, None);
        let expired = Some(Tls(HandshakeFailure::Expired));
        #[rustfmt::skip]
        let cases = [
            ([edge, balancer], ""),
            ([edge, ("a", "2001:db8::1", 80, Some(NoRoute))], ""),
            ([balancer, ("a", "2001:db8::9", 80, Some(NoRoute))], ""),
            ([edge, ("a", "2001:db8::9", 80, Some(NoRoute))], "Warn a points to 2001:db8::9, which is not an edge"),
            ([edge, ("a", "2001:db8::9", 80, Some(OtherServer))], "Bad a points to 2001:db8::9, which is not an edge"),
            ([edge, ("b", "192.0.2.9", 80, Some(OtherServer))], "Warn b points to 192.0.2.9, which is not an edge"),
            ([("b", "192.0.2.9", 80, Some(Connect)), ("a", "192.0.2.9", 80, Some(Connect))],
                "Bad b points to 192.0.2.9, which is not an edge"),
            ([("a", "192.0.2.1", 80, Some(Connect)), ("b", "192.0.2.1", 443, Some(Connect))],
                "Bad edge-1 at 192.0.2.1, port 80 and 443, accepts no connections for a and b"),
            ([edge, ("b", "192.0.2.1", 80, Some(UnknownSite))], "Bad edge-1 at 192.0.2.1, port 80, has no site for b"),
            ([balancer, ("a", "192.0.2.9", 443, expired)],
                "Bad the server at 192.0.2.9, port 443, has an expired certificate for a"),
        ];
        for (visits, expected) in cases {
            let facts = Facts {
                visits: visits.map(outcome).into(),
                ..healthy()
            };
            let found = run_all(&facts).into_iter();
            let found: Vec<_> = found
                .map(|one| format!("{:?} {}", one.kind, one.summary))
                .collect();
            assert_eq!(found.join("; "), expected);
        }
    }
}
