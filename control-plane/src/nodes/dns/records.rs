//! The DNS records that an owner must create, in order, and whether they are in place.

use std::{collections::BTreeSet, net::IpAddr};

use futures_util::{StreamExt, stream};
use runtime::timer::TimeLimit;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use steering::dns::{
    client::{Resolver, Rtype},
    zone_file,
};
use tokio::time::{Instant, timeout_at};
use wire::{Zone, acme_challenge_name};

use super::delegation::Delegation;

/// Maximum number of hosts that are looked up concurrently.
pub(super) const LOOKUPS_MAX: usize = 32;
/// Timeout for the lookups of all hosts. The rest are reported as unknown.
pub(super) const LOOKUP_TIMEOUT: TimeLimit = TimeLimit::from_secs(6);
/// Number of edges whose addresses an apex gets.
const APEX_EDGES: usize = 2;

/// A DNS record that the owner must create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct DnsRecord {
    /// The record's name, without a final dot.
    pub name: String,
    /// The record's type: `NS`, `CNAME`, `A` or `AAAA`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The record's value: an address, or a name without a final dot.
    pub value: String,
    pub state: RecordState,
    /// The site that needs the record; null for the records of the zone.
    pub site: Option<String>,
    /// Advice on the record, if there is any.
    pub note: Option<String>,
}

/// The state of a DNS record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
pub(crate) enum RecordState {
    /// The record exists.
    InPlace,
    /// The record can be added now.
    Missing,
    /// The record must not be added yet, because visitors would get errors.
    Wait,
    /// The lookup failed.
    Unknown,
}

/// A host of a site.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    pub name: String,
    pub site: String,
    /// Whether the host's certificate is ordered from a CA.
    pub is_ordered: bool,
    /// The reason why visitors must not move yet.
    pub obstacle: Option<&'static str>,
}

/// The results of a host's lookups; `None` where one failed.
#[derive(Debug, Default)]
struct Lookups {
    has_acme_alias: Option<bool>,
    has_alias: Option<bool>,
    /// The host's addresses, if it is the apex of a zone and so cannot be a CNAME.
    apex: Option<BTreeSet<IpAddr>>,
}

/// Returns the glue records of the name servers inside the zone.
pub(crate) fn glue(zone: &Zone, delegation: &Delegation) -> Vec<DnsRecord> {
    let mut records = Vec::new();
    for server in &zone.name_servers {
        for address in zone_file::addresses(zone, server) {
            let exists = delegation
                .glue
                .get(server)
                .map(|glue| glue.contains(&address.to_string()));
            let note = "as glue at the registrar, and at the old DNS provider";
            records.push(address_record(server, address, exists, note));
        }
    }
    records
}

/// Returns the NS records.
pub(crate) fn of_zone(zone: &Zone, delegation: &Delegation) -> Vec<DnsRecord> {
    let ns = |server: &String| {
        let exists = delegation
            .listed
            .as_ref()
            .map(|listed| listed.contains(server));
        record(&zone.name, "NS", server, exists)
    };
    let mut records: Vec<_> = zone.name_servers.iter().map(ns).collect();
    hold_back(&mut records, delegation.obstacle);
    records
}

/// Returns the records of the hosts. `edges` has the addresses of each edge, the most reliable first. Hosts inside the
/// zone need theirs only before the domain has moved.
pub(crate) async fn of_hosts(
    resolver: &Resolver,
    zone: &Zone,
    hosts: Vec<Host>,
    edges: &[Vec<IpAddr>],
) -> Vec<DnsRecord> {
    let deadline = Instant::now() + LOOKUP_TIMEOUT.get();
    let mut checks = Vec::new();
    let may_need_records =
        |host: &Host| !zone.contains(&host.name) || (host.is_ordered && !zone.records.is_empty());
    for host in hosts.into_iter().filter(may_need_records) {
        checks.push(async move {
            if zone.contains(&host.name) {
                return challenge_delegation(resolver, zone, &host, deadline).await;
            }
            let found = until(deadline, look_up(resolver, zone, &host)).await;
            of_host(zone, &host, &found.unwrap_or_default(), edges)
        });
    }
    let mut records: Vec<DnsRecord> = stream::iter(checks).buffered(LOOKUPS_MAX).concat().await;
    // A name and its wildcard share the record for challenges.
    let mut seen = BTreeSet::new();
    records.retain(|record| seen.insert((record.name.clone(), record.value.clone())));
    records
}

/// Runs a lookup, unless the deadline passes or has passed.
pub(super) async fn until<T>(deadline: Instant, lookup: impl Future<Output = T>) -> Option<T> {
    let lookup = (Instant::now() < deadline).then(|| Box::pin(lookup))?;
    timeout_at(deadline, lookup).await.ok()
}

/// Marks the missing records as unsafe, if there is an obstacle.
pub(crate) fn hold_back<'a>(
    records: impl IntoIterator<Item = &'a mut DnsRecord>,
    obstacle: Option<&str>,
) {
    for record in records {
        if obstacle.is_some() && record.state != RecordState::InPlace {
            record.state = RecordState::Wait;
            record.note = obstacle.map(str::to_owned);
        }
    }
}

/// Returns the records that bring a host inside the zone its certificate while the old provider serves the domain.
async fn challenge_delegation(
    resolver: &Resolver,
    zone: &Zone,
    host: &Host,
    deadline: Instant,
) -> Vec<DnsRecord> {
    let name = acme_challenge_name(&host.name);
    let exists = until(deadline, is_delegated(resolver, &name, zone))
        .await
        .flatten();
    let ns = |server: &String| DnsRecord {
        site: Some(host.site.clone()),
        note: Some("at the old DNS provider".to_owned()),
        ..record(&name, "NS", server, exists)
    };
    zone.name_servers.iter().map(ns).collect()
}

/// Checks whether `name` is delegated to a name server of the zone; `None` if the lookup fails.
pub(crate) async fn is_delegated(resolver: &Resolver, name: &str, zone: &Zone) -> Option<bool> {
    let listed = resolver.lookup_at_parent(name, Rtype::NS).await.ok()?;
    Some(
        zone.name_servers
            .iter()
            .any(|server| listed.contains(server)),
    )
}

/// Checks whether `name` is a CNAME to `target`; `None` if the lookup fails.
pub(crate) async fn is_alias(resolver: &Resolver, name: &str, target: &str) -> Option<bool> {
    match resolver.lookup(name, Rtype::CNAME).await {
        Ok(found) if found.contains(target) => Some(true),
        _ => Some(
            resolver
                .lookup_at_parent(name, Rtype::CNAME)
                .await
                .ok()?
                .contains(target),
        ),
    }
}

async fn look_up(resolver: &Resolver, zone: &Zone, host: &Host) -> Lookups {
    let challenge = acme_challenge_name(&host.name);
    let target = zone.acme_challenge_target(&host.name);
    let alias = zone.alias_target();
    let apex = async {
        let soa = resolver.lookup(&host.name, Rtype::SOA).await;
        if soa.map_or_else(|_| host.name.split('.').count() <= 2, |soa| !soa.is_empty()) {
            Some(resolver.addresses(&host.name).await.unwrap_or_default())
        } else {
            None
        }
    };
    let (has_acme_alias, has_alias, apex) = tokio::join!(
        is_alias(resolver, &challenge, &target),
        is_alias(resolver, &host.name, &alias),
        apex
    );
    Lookups {
        has_acme_alias,
        has_alias,
        apex,
    }
}

/// Returns the records of one host. Pure.
fn of_host(zone: &Zone, host: &Host, found: &Lookups, edges: &[Vec<IpAddr>]) -> Vec<DnsRecord> {
    let name = &host.name;
    let mut records = match &found.apex {
        None => vec![record(name, "CNAME", &zone.alias_target(), found.has_alias)],
        Some(present) => {
            let mut edges = edges.to_vec();
            edges.sort_by_key(|addresses| {
                !addresses.iter().any(|address| present.contains(address))
            });
            let note = "an apex cannot be a CNAME, so it is not steered; redirect it to www, or move the domain with dns.zone_file";
            let fixed = |address: &IpAddr| {
                address_record(name, *address, Some(present.contains(address)), note)
            };
            edges.iter().take(APEX_EDGES).flatten().map(fixed).collect()
        }
    };
    hold_back(&mut records, host.obstacle);
    if host.is_ordered {
        records.insert(
            0,
            record(
                &acme_challenge_name(name),
                "CNAME",
                &zone.acme_challenge_target(name),
                found.has_acme_alias,
            ),
        );
    }
    records
        .iter_mut()
        .for_each(|record| record.site = Some(host.site.clone()));
    records
}

fn address_record(name: &str, address: IpAddr, exists: Option<bool>, note: &str) -> DnsRecord {
    let kind = if address.is_ipv4() { "A" } else { "AAAA" };
    DnsRecord {
        note: Some(note.to_owned()),
        ..record(name, kind, &address.to_string(), exists)
    }
}

fn record(name: &str, kind: &str, value: &str, exists: Option<bool>) -> DnsRecord {
    let state = match exists {
        Some(true) => RecordState::InPlace,
        Some(false) => RecordState::Missing,
        None => RecordState::Unknown,
    };
    DnsRecord {
        name: name.to_owned(),
        kind: kind.to_owned(),
        value: value.to_owned(),
        state,
        site: None,
        note: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apex_records_list_two_edges_and_wait_for_the_certificate() {
        let zone = Zone {
            name: "cdn.example.com".to_owned(),
            ..Zone::default()
        };
        let edges = [1, 2, 3].map(|last| vec![IpAddr::from([192, 0, 2, last])]);
        let found = Lookups {
            has_acme_alias: Some(true),
            has_alias: Some(false),
            apex: Some([edges[2][0]].into()),
        };
        for (obstacle, state) in [
            (None, RecordState::Missing),
            (Some("no certificate"), RecordState::Wait),
        ] {
            let host = Host {
                name: "example.com".to_owned(),
                site: "www".to_owned(),
                is_ordered: true,
                obstacle,
            };
            let records = of_host(&zone, &host, &found, &edges);
            let records: Vec<_> = records
                .iter()
                .map(|one| (one.value.as_str(), one.state))
                .collect();
            let challenge = ("example.com.acme.cdn.example.com", RecordState::InPlace);
            assert_eq!(
                records,
                [
                    challenge,
                    ("192.0.2.3", RecordState::InPlace),
                    ("192.0.2.1", state)
                ]
            );
        }
    }
}
