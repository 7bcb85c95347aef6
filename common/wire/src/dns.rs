//! The DNS zone that edges serve, and the requests about steering.

use std::collections::{BTreeMap, BTreeSet};

use geo::GeoPoint;
use serde::{Deserialize, Serialize};
use settings::{
    BadConfig, bad,
    host::{host_error, parse_host_input},
    network::Network,
    require,
};

use super::{LastChange, fingerprint_of};

/// Peer listener of a name server: `GET {STEERING}` describes the edges, and `GET {STEERING}?client=IP` explains the choice
/// for one address.
pub const STEERING: &str = "/v1/steering";
/// Peer listener: `GET {ROUND_TRIPS}?since=V` returns the edge's measurements of visitors that are newer than a version.
pub const ROUND_TRIPS: &str = "/v1/round-trips";
/// Maximum number of a zone's name servers.
const NAME_SERVERS_MAX: usize = 8;
/// Maximum length of a zone's name, which leaves room for the names of challenges below it.
const ZONE_BYTES_MAX: usize = 100;

/// The zone that is delegated to the edges. It is distributed with the certificates.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Zone {
    /// The zone's name, in lower case and without a final dot.
    pub name: String,
    /// The host names in the zone's NS records.
    pub name_servers: Vec<String>,
    /// Networks whose configured locations override the geo database.
    pub networks: Vec<LocatedNetwork>,
    /// The values of the current DNS-01 challenges, by the host or wildcard whose certificate is ordered.
    pub challenges: BTreeMap<String, String>,
    /// The owner's records, from `dns.zone_file`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub records: Vec<ZoneRecord>,
    /// The last change of the records.
    pub changed: LastChange,
}

/// A record from a zone file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ZoneRecord {
    /// The record's name, in lower case and without a final dot.
    pub name: String,
    /// The number of the record's type.
    #[serde(rename = "type")]
    pub kind: u16,
    /// The record's data in wire format, as hex.
    pub data: String,
    /// The TTL in seconds.
    pub ttl: u32,
}

/// A network with a configured location.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct LocatedNetwork {
    /// The network.
    pub network: Network,
    /// The network's location.
    pub point: GeoPoint,
}

impl Zone {
    /// Takes the records of an edge's `copy` if this zone lacks any of them, or is older. Returns whether it did.
    pub fn keep_records_of(&mut self, copy: &Self) -> bool {
        let keeps = self.name == copy.name
            && (copy.record_not_in(self).is_some() || self.revived_record(copy).is_some());
        if keeps {
            self.records.clone_from(&copy.records);
            self.changed.clone_from(&copy.changed);
        }
        keeps
    }

    /// Returns a record of this zone that `other` lacks.
    pub fn record_not_in(&self, other: &Self) -> Option<&ZoneRecord> {
        let others = BTreeSet::from_iter(&other.records);
        self.records.iter().find(|record| !others.contains(record))
    }

    /// Returns a record of this zone that was deleted in a later version, `copy`.
    pub fn revived_record(&self, copy: &Self) -> Option<&ZoneRecord> {
        let is_older = copy
            .changed
            .has_replaced(&self.changed, || self.fingerprint());
        self.record_not_in(copy).filter(|_| is_older)
    }

    /// Continues the history of the `stored` zone, which this one replaces at `now_ms`.
    pub fn follow(&mut self, stored: &Self, now_ms: u64) {
        self.changed = if self.records == stored.records {
            stored.changed.clone()
        } else {
            LastChange::after(Some(&stored.changed), Some(stored.fingerprint()), now_ms)
        };
    }

    fn fingerprint(&self) -> u32 {
        fingerprint_of(&BTreeSet::from_iter(&self.records))
    }

    /// Validates `dns.zone` and `dns.name_servers`. Returns `None` if neither is set.
    ///
    /// # Errors
    ///
    /// A name is invalid, or only one of the keys is set.
    pub fn from_config(
        name: Option<&str>,
        name_servers: &[String],
    ) -> Result<Option<Self>, BadConfig> {
        let key = "dns.name_servers";
        let Some(name) = name else {
            let reason = "required with dns.name_servers: the name that is delegated to them, such as \"cdn.example.com\"";
            return require(name_servers.is_empty(), "dns.zone", reason).map(|()| None);
        };
        let mut zone = Self {
            name: domain_name("dns.zone", name)?,
            ..Self::default()
        };
        require(
            zone.name.len() <= ZONE_BYTES_MAX,
            "dns.zone",
            format!("at most {ZONE_BYTES_MAX} characters"),
        )?;
        let reason = format!(
            "list the host names of 1 to {NAME_SERVERS_MAX} edges that have listen.dns, such as \"fra.example.com\""
        );
        require(
            (1..=NAME_SERVERS_MAX).contains(&name_servers.len()),
            key,
            reason,
        )?;
        for server in name_servers {
            let server = domain_name(key, server)?;
            require(
                !zone.name_servers.contains(&server),
                key,
                format!("{server} is listed twice"),
            )?;
            zone.name_servers.push(server);
        }
        Ok(Some(zone))
    }

    /// Checks whether a host or wildcard is the zone's name or lies below it.
    pub fn contains(&self, host: &str) -> bool {
        host.strip_suffix(&self.name)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    }

    /// Returns the target for the CNAME records of hosts in other zones. An alias of a whole domain would share its mail
    /// and CAA records, and its addresses need not be those of edges.
    pub fn alias_target(&self) -> String {
        if self.records.is_empty() {
            self.name.clone()
        } else {
            format!("skerry.{}", self.name)
        }
    }

    /// Returns the name below which the challenges of hosts in other zones are served.
    pub fn acme_challenge_parent(&self) -> String {
        format!("acme.{}", self.name)
    }

    /// Returns the name in this zone that has the challenges of a host or wildcard. For a host in another zone, its
    /// [`acme_challenge_name`] must be a CNAME to this name.
    pub fn acme_challenge_target(&self, host: &str) -> String {
        if self.contains(host) {
            acme_challenge_name(host)
        } else {
            format!(
                "{}.{}",
                host.trim_start_matches("*."),
                self.acme_challenge_parent()
            )
        }
    }
}

/// Returns the name at which a CA looks up the challenge of a host or wildcard (RFC 8555 §8.4).
pub fn acme_challenge_name(host: &str) -> String {
    format!("_acme-challenge.{}", host.trim_start_matches("*."))
}

fn domain_name(key: &'static str, text: &str) -> Result<String, BadConfig> {
    let name = parse_host_input(text);
    let is_address = name.starts_with('[') || name.parse::<std::net::IpAddr>().is_ok();
    match host_error(&name) {
        Some(error) => Err(bad(key, format!("{text:?} {error}"))),
        None if is_address || name.contains('*') || !name.contains('.') => Err(bad(
            key,
            format!("{text:?} is not a full domain name, such as \"cdn.example.com\""),
        )),
        None => Ok(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone(name: &str, servers: &[&str]) -> Result<Option<Zone>, BadConfig> {
        let servers: Vec<_> = servers.iter().map(ToString::to_string).collect();
        Zone::from_config(Some(name).filter(|name| !name.is_empty()), &servers)
    }

    #[test]
    fn challenges_of_other_zones_are_served_below_acme() {
        let zone = zone("CDN.example.com.", &["fra.example.com."])
            .unwrap()
            .unwrap();
        for (host, target) in [
            ("www.example.com", "www.example.com.acme.cdn.example.com"),
            ("*.example.org", "example.org.acme.cdn.example.com"),
            (
                "mycdn.example.com",
                "mycdn.example.com.acme.cdn.example.com",
            ),
            ("a.cdn.example.com", "_acme-challenge.a.cdn.example.com"),
            ("*.cdn.example.com", "_acme-challenge.cdn.example.com"),
        ] {
            assert_eq!(zone.acme_challenge_target(host), target);
        }
    }

    #[test]
    fn unusable_zones_are_refused() {
        for (name, servers, reason) in [
            ("", &["fra.example.com"][..], "required"),
            ("cdn.example.com", &[], "list the host names"),
            (
                "*.example.com",
                &["fra.example.com"],
                "not a full domain name",
            ),
            ("cdn.example.com", &["192.0.2.1"], "not a full domain name"),
            (
                "cdn.example.com",
                &["a.example.com", "A.example.com"],
                "twice",
            ),
        ] {
            let error = zone(name, servers).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
