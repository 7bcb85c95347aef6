//! Checks that resolvers can find and reach the name servers.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
};

use certificate::names::is_public;
use futures_util::future::join_all;
use membership::node::NodeInfo;
use runtime::timer::TimeLimit;
use steering::{
    dns::{
        client::{self, Protocol, Rtype, Values},
        zone_file,
    },
    health::addresses_of,
};
use tokio::time::timeout;
use wire::Zone;

use super::Dns;

/// Timeout for looking up the delegation.
const LOOKUP_TIMEOUT: TimeLimit = TimeLimit::from_secs(4);
/// Maximum number of addresses of one name server that are checked.
const ADDRESSES_MAX: usize = 4;

/// A problem with steering by DNS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DnsProblem {
    pub id: String,
    /// Whether lookups fail, or would after the zone is delegated.
    pub is_fatal: bool,
    pub summary: String,
    pub hint: String,
}

/// The result of a check.
#[derive(Debug, Default)]
pub(crate) struct Delegation {
    /// The name servers that the parent zone lists; `None` if the lookup failed.
    pub listed: Option<Values>,
    /// The addresses that the parent zone has for each name server inside the zone, unless the lookup failed.
    pub glue: BTreeMap<String, Values>,
    /// The reason why the zone must not be delegated yet.
    pub obstacle: Option<&'static str>,
    pub problems: Vec<DnsProblem>,
}

impl Delegation {
    /// Checks whether the zone is a domain that other name servers may still serve.
    pub(crate) fn is_before_move(&self, zone: &Zone) -> bool {
        let mut listed = self.listed.iter().flatten();
        !zone.records.is_empty() && !listed.any(|server| zone.name_servers.contains(server))
    }
}

pub(crate) fn problem(
    id: impl std::fmt::Display,
    summary: String,
    hint: impl Into<String>,
) -> DnsProblem {
    DnsProblem {
        id: format!("zone-{id}"),
        is_fatal: false,
        summary,
        hint: hint.into(),
    }
}

impl DnsProblem {
    fn fatal_if(self, is_fatal: bool) -> Self {
        Self { is_fatal, ..self }
    }
}

/// Checks the delegation of `zone` to the live `edges`.
pub(crate) async fn check(dns: &Dns, zone: &Zone, edges: &[&NodeInfo]) -> Delegation {
    let at_parent = async |rtype| {
        timeout(
            LOOKUP_TIMEOUT.get(),
            Box::pin(dns.resolver.lookup_at_parent(&zone.name, rtype)),
        )
        .await?
    };
    let names = || zone.name_servers.iter();
    let (listed, keys, glue, servers) = tokio::join!(
        at_parent(Rtype::NS),
        at_parent(Rtype::DS),
        join_all(names().map(|name| glue_of(dns, zone, name))),
        join_all(names().map(|name| check_server(dns, zone, name, edges))),
    );
    let mut found = Delegation {
        listed: listed.as_ref().ok().cloned(),
        glue: glue.into_iter().flatten().collect(),
        obstacle: None,
        problems: server_problems(zone, edges),
    };
    let is_before_move = found.is_before_move(zone);
    let is_listed = listed.as_ref().is_ok_and(|listed| !listed.is_empty());
    // Nobody delegates the private zone of a trial.
    if !is_public(&zone.name) && !dns.has_own_resolver && !is_listed {
        return found;
    }
    found.problems.extend(servers.into_iter().flatten());
    if is_before_move && !found.problems.is_empty() {
        found.obstacle = Some("the name servers are not ready");
    }
    if keys.is_ok_and(|keys| !keys.is_empty()) {
        found.obstacle = Some("the parent zone has a DS record");
        let summary = format!(
            "the parent zone has a DS record for {}, but edges do not sign with DNSSEC",
            zone.name
        );
        let hint = "Validating resolvers reject all their responses. Remove the DS record (turn DNSSEC off at the registrar), and wait for its TTL before you change the name servers.";
        found
            .problems
            .push(problem("ds", summary, hint).fatal_if(!is_before_move));
    }
    if is_before_move && is_listed {
        let hint =
            "`control-plane dns` shows the records that will change, and the steps of the move.";
        let summary = format!("{} is still delegated to other name servers", zone.name);
        found.problems.push(problem("unmoved", summary, hint));
    } else {
        found.problems.extend(record_problems(zone, &listed));
        found.problems.extend(glue_problems(zone, &found));
    }
    found
}

async fn glue_of(dns: &Dns, zone: &Zone, server: &str) -> Option<(String, Values)> {
    let lookup = zone
        .contains(server)
        .then(|| dns.resolver.glue(&zone.name, server))?;
    Some((
        server.to_owned(),
        timeout(LOOKUP_TIMEOUT.get(), lookup).await.ok()??,
    ))
}

/// Compares the parent's glue records with the zone file. Pure.
fn glue_problems(zone: &Zone, found: &Delegation) -> Vec<DnsProblem> {
    let check = |server: &String| {
        let own: Values = zone_file::addresses(zone, server)
            .iter()
            .map(IpAddr::to_string)
            .collect();
        let glue = found
            .glue
            .get(server)
            .filter(|glue| glue.is_empty() || !glue.is_subset(&own))?;
        let summary = match glue.difference(&own).next() {
            Some(wrong) => format!("the glue record of {server} has the wrong address {wrong}"),
            None => format!("the name server {server} has no glue record"),
        };
        let hint = format!(
            "Set its addresses at the registrar to {}.",
            Vec::from_iter(own).join(" and ")
        );
        Some(problem(format!("glue-{server}"), summary, hint))
    };
    found.listed.iter().flatten().filter_map(check).collect()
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
        .map(|server| {
            let summary = format!("{name} is not delegated to {server}");
            let hint = format!("Add the record `{name}. NS {server}.` to the parent zone.");
            problem(format!("missing-{server}"), summary, hint).fatal_if(listed.is_empty())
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

/// Finds the problems of name servers that gossip shows. Pure.
fn server_problems(zone: &Zone, edges: &[&NodeInfo]) -> Vec<DnsProblem> {
    let servers = edges.iter().filter(|edge| edge.steering.is_name_server());
    if servers.clone().next().is_none() {
        let hint =
            "Set `listen.dns = \":53\"` on the edges in `dns.name_servers`, and restart them.";
        let summary = format!("no edge serves the zone {}", zone.name);
        return vec![problem("unserved", summary, hint).fatal_if(true)];
    }
    // Name servers that know zone files also announce their probes.
    let older = servers.filter(|server| !zone.records.is_empty() && !server.steering.probes);
    let report = |server: &&NodeInfo| {
        let summary = format!(
            "the name server {} is too old to serve the records in dns.zone_file",
            server.id
        );
        problem(format!("older-{}", server.id), summary, "Upgrade it.").fatal_if(true)
    };
    older.map(report).collect()
}

/// Checks that each address of a name server's name is an edge that responds over UDP and TCP.
async fn check_server(dns: &Dns, zone: &Zone, name: &str, edges: &[&NodeInfo]) -> Vec<DnsProblem> {
    let addresses = if zone.contains(name) {
        Ok(zone_file::addresses(zone, name))
    } else {
        dns.resolver.addresses(name).await.map(Vec::from_iter)
    };
    let Ok(addresses) = addresses else {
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
