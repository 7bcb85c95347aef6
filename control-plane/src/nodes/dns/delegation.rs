//! Checks that resolvers can find and reach the name servers, and that edges can take visitors.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use cluster::{certificate::names::is_public, membership::node::NodeInfo, wire::Zone};
use futures_util::future::join_all;
use steering::{
    dns::client::{self, Protocol, Rtype, Values},
    health::addresses_of,
};
use tokio::time::timeout;

use super::Dns;

/// Timeout for looking up the delegation.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of addresses of one name server that are checked.
const ADDRESSES_MAX: usize = 4;

/// A problem with steering by DNS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DnsProblem {
    pub id: String,
    /// Whether no visitor can be steered.
    pub is_fatal: bool,
    pub summary: String,
    pub hint: String,
}

/// The result of a check.
#[derive(Debug, Default)]
pub(crate) struct Delegation {
    /// The name servers that the parent zone lists; `None` if the lookup failed.
    pub listed: Option<Values>,
    pub problems: Vec<DnsProblem>,
}

fn problem(id: impl std::fmt::Display, summary: String, hint: impl Into<String>) -> DnsProblem {
    DnsProblem {
        id: format!("zone-{id}"),
        is_fatal: false,
        summary,
        hint: hint.into(),
    }
}

/// Checks the delegation of `zone` to the live `edges`.
pub(crate) async fn check(dns: &Dns, zone: &Zone, edges: &[&NodeInfo]) -> Delegation {
    let lookup = timeout(
        LOOKUP_TIMEOUT,
        dns.resolver.lookup_at_parent(&zone.name, Rtype::NS),
    );
    let servers = join_all(
        zone.name_servers
            .iter()
            .map(|name| check_server(dns, zone, name, edges)),
    );
    let (listed, servers) = tokio::join!(lookup, servers);
    let listed = listed.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let mut problems = edge_problems(zone, edges);
    // Nobody delegates the private zone of a trial.
    if is_public(&zone.name)
        || dns.has_own_resolver
        || listed.as_ref().is_ok_and(|listed| !listed.is_empty())
    {
        problems.extend(record_problems(zone, &listed));
        problems.extend(servers.into_iter().flatten());
    }
    Delegation {
        listed: listed.ok(),
        problems,
    }
}

/// Compares the parent's NS records with the configured ones. Pure.
fn record_problems(zone: &Zone, listed: &io::Result<Values>) -> Vec<DnsProblem> {
    let name = &zone.name;
    let listed = match listed {
        Ok(listed) => listed,
        Err(error) => {
            let hint = "If the NS records exist, no name server can be reached. Otherwise check `dns.resolver`.";
            return vec![problem(
                "lookup",
                format!("the NS records of {name} cannot be looked up: {error}"),
                hint,
            )];
        }
    };
    let missing = zone
        .name_servers
        .iter()
        .filter(|server| !listed.contains(*server))
        .map(|server| DnsProblem {
            is_fatal: listed.is_empty(),
            ..problem(
                format!("missing-{server}"),
                format!("{name} is not delegated to {server}"),
                format!("Add the record `{name}. NS {server}.` to the parent zone."),
            )
        });
    let unknown = listed
        .iter()
        .filter(|server| !zone.name_servers.contains(server))
        .map(|server| {
            problem(
                format!("unknown-{server}"),
                format!("{name} is also delegated to {server}"),
                "Remove that NS record, or add the name to `dns.name_servers`.",
            )
        });
    let single = (zone.name_servers.len() == 1).then(|| {
        problem("single", format!("{name} has only one name server"), "All sites fail when it does. Set `listen.dns` on a second edge, and add it to `dns.name_servers`.")
    });
    missing.chain(unknown).chain(single).collect()
}

/// Finds the problems that gossip shows. Pure.
fn edge_problems(zone: &Zone, edges: &[&NodeInfo]) -> Vec<DnsProblem> {
    let mut problems = Vec::new();
    let servers = edges.iter().filter(|edge| edge.steering.is_name_server());
    if servers.clone().next().is_none() {
        let hint =
            "Set `listen.dns = \":53\"` on the edges in `dns.name_servers`, and restart them.";
        problems.push(DnsProblem {
            is_fatal: true,
            ..problem(
                "unserved",
                format!("no edge serves the zone {}", zone.name),
                hint,
            )
        });
    }
    for edge in edges.iter().filter(|edge| edge.is_serving_edge()) {
        for address in addresses_of(edge) {
            if let Some(server) = servers
                .clone()
                .find(|server| server.steering.failing.contains(&address))
            {
                let summary = format!(
                    "{} is not reachable at {address} from the name server {}",
                    edge.id, server.id
                );
                let hint = "Open its HTTP and HTTPS ports, or correct its `advertise.addresses`. An address that most name servers cannot reach gets no visitors.";
                problems.push(problem(format!("address-{address}"), summary, hint));
            }
        }
        if edge.steering.is_spent {
            let hint = "It gets no visitors until `traffic.reset_day`, unless it is the last edge. Raise `traffic.allowance` if the provider allows more.";
            problems.push(problem(
                format!("spent-{}", edge.id),
                format!("{} has used up its traffic allowance", edge.id),
                hint,
            ));
        }
    }
    problems
}

/// Checks that each address of a name server's name is an edge that responds over UDP and TCP.
async fn check_server(dns: &Dns, zone: &Zone, name: &str, edges: &[&NodeInfo]) -> Vec<DnsProblem> {
    let Ok(addresses) = dns.resolver.addresses(name).await else {
        return Vec::new();
    };
    if addresses.is_empty() {
        let hint = "Add an A record with the address of an edge that has `listen.dns`.";
        return vec![problem(
            format!("server-{name}"),
            format!("the name server {name} has no address"),
            hint,
        )];
    }
    let checks = addresses
        .into_iter()
        .take(ADDRESSES_MAX)
        .map(|address| check_address(zone, name, address, edges));
    join_all(checks).await.into_iter().flatten().collect()
}

async fn check_address(
    zone: &Zone,
    name: &str,
    address: IpAddr,
    edges: &[&NodeInfo],
) -> Option<DnsProblem> {
    let id = format!("server-{name}-{address}");
    let port_at = |edge: &&NodeInfo| {
        let sockets = &edge.steering.name_server;
        let behind_nat = || {
            sockets
                .first()
                .filter(|_| addresses_of(edge).contains(&address))
        };
        sockets
            .iter()
            .find(|socket| socket.ip() == address)
            .or_else(behind_nat)
            .map(SocketAddr::port)
    };
    let Some(port) = edges.iter().find_map(port_at) else {
        let summary =
            format!("the name server {name} points to {address}, where no live edge serves DNS");
        let hint = "Start that edge with `listen.dns`, or correct the record. If the edge was revoked, remove its NS record now: a name server can obtain certificates for all hosts.";
        return Some(problem(id, summary, hint));
    };
    let ask = |protocol| {
        client::query(
            SocketAddr::new(address, port),
            protocol,
            &zone.name,
            Rtype::SOA,
        )
    };
    let (protocols, error) = match tokio::join!(ask(Protocol::Udp), ask(Protocol::Tcp)) {
        // This machine may have no IPv6.
        (Err(error), _) if error.kind() == io::ErrorKind::NetworkUnreachable => return None,
        (Ok(_), Ok(_)) => return None,
        (Err(error), Ok(_)) => ("UDP", error),
        (Ok(_), Err(error)) => ("TCP", error),
        (Err(error), Err(_)) => ("UDP and TCP", error),
    };
    let summary = format!("the name server {name} fails at {address} over {protocols}: {error}");
    Some(problem(
        id,
        summary,
        format!(
            "Open port {port} for {protocols} in the edge's firewall. SERVFAIL means that it has no sites yet."
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parent_must_list_exactly_the_configured_name_servers() {
        let servers = ["a.example.com", "b.example.com"].map(str::to_owned);
        let zone = Zone::from_config(Some("cdn.example.com"), &servers)
            .unwrap()
            .unwrap();
        for (listed, expected) in [
            (&["a.example.com", "b.example.com"][..], &[][..]),
            (
                &["a.example.com", "c.example.com"],
                &[
                    ("zone-missing-b.example.com", false),
                    ("zone-unknown-c.example.com", false),
                ],
            ),
            (
                &[],
                &[
                    ("zone-missing-a.example.com", true),
                    ("zone-missing-b.example.com", true),
                ],
            ),
        ] {
            let found =
                record_problems(&zone, &Ok(listed.iter().map(ToString::to_string).collect()));
            let found: Vec<_> = found
                .iter()
                .map(|one| (one.id.as_str(), one.is_fatal))
                .collect();
            assert_eq!(found, expected);
        }
    }
}
