//! Preview of a domain move: compares the records that edges will serve with those in DNS now, and finds
//! the records that depend on a host's old address.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use steering::dns::{
    client::{Resolver, Rtype, Values},
    records::Records,
    zone_file,
};
use tokio::time::Instant;
use wire::{Zone, ZoneRecord};

use super::{
    delegation::{DnsProblem, problem},
    records::{LOOKUP_TIMEOUT, LOOKUPS_MAX, until},
};

/// The records of one name and type that change when the domain moves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct DnsChange {
    /// The name, without a final dot.
    pub name: String,
    /// The type of the records.
    #[serde(rename = "type")]
    pub kind: String,
    /// The values in DNS, or in the zone file if the lookup failed.
    pub now: Vec<String>,
    /// The values that the edges serve.
    pub after: Vec<String>,
}

/// The values in the zone file and those that edges serve, by name and type.
pub(crate) type Comparison = BTreeMap<(String, Rtype), (Values, Values)>;

/// Returns the records to compare: those in the file, those of the `hosts`, and the usual ones that it may lack. Pure.
pub(crate) fn comparison<'a>(
    zone: &Zone,
    records: &Records,
    hosts: impl Iterator<Item = &'a str>,
) -> Comparison {
    let mut in_file: BTreeMap<_, Values> = BTreeMap::new();
    for record in &zone.records {
        let values = in_file.entry((record.name.clone(), record.kind.into()));
        values.or_default().extend(zone_file::value(record));
    }
    let usual = ["", "www.", "mail.", "_dmarc."].map(|label| format!("{label}{}", zone.name));
    let hosts = hosts.filter(|host| zone.contains(host)).map(str::to_owned);
    for name in hosts.chain(usual) {
        for rtype in [
            Rtype::A,
            Rtype::AAAA,
            Rtype::CNAME,
            Rtype::MX,
            Rtype::TXT,
            Rtype::CAA,
        ] {
            in_file.entry((name.clone(), rtype)).or_default();
        }
    }
    let with_served = |((name, rtype), in_file): ((String, _), _)| {
        let served = records.values(&name, rtype)?;
        Some(((name, rtype), (in_file, served)))
    };
    in_file.into_iter().filter_map(with_served).collect()
}

/// Returns the changes, and warnings about the move.
pub(crate) async fn look_up(
    resolver: &Resolver,
    comparison: Comparison,
) -> (Vec<DnsChange>, Vec<String>) {
    let deadline = Instant::now() + LOOKUP_TIMEOUT.get();
    let lookups = stream::iter(comparison).map(|((name, rtype), values)| async move {
        let now = until(deadline, resolver.lookup(&name, rtype)).await;
        (name, rtype, values, now.and_then(Result::ok))
    });
    let mut lookups = lookups.buffered(LOOKUPS_MAX);
    let mut changes = Vec::new();
    let mut warnings = Vec::new();
    let mut moved = BTreeSet::new();
    let mut failed = 0;
    while let Some((name, rtype, (in_file, after), now)) = lookups.next().await {
        failed += usize::from(now.is_none());
        if rtype == Rtype::A && in_file != after {
            moved.insert(name.clone());
        }
        if moved.contains(&name) && after.iter().any(|text| is_spf_by_address(text)) {
            warnings.push(format!(
                "`a` in the SPF record of {name} will mean the edges. If the old server sends mail, write `ip4:` and its address instead."
            ));
        }
        let now = now.unwrap_or(in_file);
        if now != after {
            let [now, after] = [now, after].map(Vec::from_iter);
            let kind = rtype.to_string();
            changes.push(DnsChange {
                name,
                kind,
                now,
                after,
            });
        }
    }
    if failed > 0 {
        warnings.push(format!(
            "{failed} lookups failed, so these records were compared only with the zone file. Try again, or check `dns.resolver`."
        ));
    }
    (changes, warnings)
}

fn is_spf_by_address(text: &str) -> bool {
    text.starts_with("\"v=spf1 ")
        && text
            .split([' ', '"', '/'])
            .any(|term| matches!(term, "a" | "+a"))
}

/// Finds the records that lead to the edges, but need a service that only the old server has. Pure.
pub(crate) fn stranded(zone: &Zone, records: &Records) -> Vec<DnsProblem> {
    let check = |record: &ZoneRecord| {
        let name = &record.name;
        let rtype = Rtype::from(record.kind);
        let value = zone_file::value(record)?;
        let (target, lacking) = match (rtype, &value.split(' ').collect::<Vec<_>>()[..]) {
            (Rtype::MX, [_, target]) => (*target, "accept no mail"),
            (Rtype::SRV, [_, _, port, target]) if !["80", "443"].contains(port) => {
                (*target, "do not serve that port")
            }
            (Rtype::CNAME, [target]) if !name.contains('_') => {
                (*target, "have no site with that host")
            }
            _ => return None,
        };
        let summary = format!(
            "the {rtype} record of {name} leads through {target} to the edges, which {lacking}"
        );
        let hint = "In the zone file, point it to a name that has its server's own address, or remove it, and reload the control plane. For a website, add the name to a site's hosts.";
        (records.is_steered(target) && records.values(name, rtype)?.contains(&value))
            .then(|| problem(format!("stranded-{name}-{rtype}-{target}"), summary, hint))
    };
    let has_mail = |name| !zone_file::values(zone, name, Rtype::MX).is_empty();
    let aliases = zone.records.iter().filter(|record| {
        record.kind == Rtype::CNAME.to_int()
            && records
                .values(&record.name, Rtype::CNAME)
                .is_some_and(|served| !served.is_empty())
            && has_mail(&record.name)
    });
    let diverted = aliases.map(|ZoneRecord { name, .. }| {
        let summary = format!("{name} has a CNAME and an MX record, so its mail goes to the CNAME's target");
        let hint = "In the zone file, replace the alias by its target's addresses, and reload the control plane.";
        problem(format!("alias-{name}"), summary, hint)
    });
    zone.records
        .iter()
        .filter_map(check)
        .chain(diverted)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone(file: &str) -> (Zone, Records) {
        let mut zone = Zone::from_config(Some("a.test"), &["ns.test".to_owned()])
            .unwrap()
            .unwrap();
        zone.records = zone_file::parse(&format!("@ A 192.0.2.1\n{file}"), &zone).unwrap();
        let records = Records::new(&zone, ["a.test", "www.a.test"].into_iter()).unwrap();
        (zone, records)
    }

    #[test]
    fn records_that_need_the_old_address_of_a_host_are_reported() {
        for (file, count) in [
            ("@ MX 1 mail\nmail A 192.0.2.1\nwww CNAME @", 0),
            ("@ MX 1 @", 1),
            ("@ MX 1 mail\nmail CNAME @", 2),
            ("_imap._tcp SRV 0 0 143 www", 1),
            ("_caldavs._tcp SRV 0 0 443 www\n_dmarc.b CNAME @", 0),
        ] {
            let (zone, records) = zone(file);
            assert_eq!(stranded(&zone, &records).len(), count, "{file}");
        }
    }

    #[tokio::test]
    async fn without_a_resolver_the_changes_come_from_the_file() {
        let (zone, records) = zone("@ TXT \"v=spf1 a -all\"\nwww CNAME @\nmail A 192.0.2.1");
        let comparison = comparison(&zone, &records, [].into_iter());
        let (changes, warnings) = look_up(&Resolver::from_conf(""), comparison).await;
        let replaced: Vec<_> = changes.iter().flat_map(|change| &change.now).collect();
        assert_eq!(replaced, ["192.0.2.1", "a.test"]);
        assert!(warnings[0].contains("SPF") && warnings[1].contains("lookups failed"));
    }
}
