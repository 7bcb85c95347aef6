//! `[dns]`: steering by DNS.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use geo::GeoPoint;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{BadConfig, bad, require};
use steering::dns::{client::PORT, zone_file};
use wire::{LocatedNetwork, Zone, ZoneRecord};

use crate::nodes::topology::geolocation::NetworkPlace;

/// The value that removes what an absent key keeps.
const NONE: &str = "none";

/// `[dns]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DnsSection {
    /// The zone that is delegated to the edges; `"none"` removes the stored one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The host names in the zone's NS records.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub name_servers: Vec<String>,
    /// The file with the zone's other records; `"none"` removes the stored ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_file: Option<PathBuf>,
    /// The resolver with which records are checked. Defaults to those in `/etc/resolv.conf`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resolver: Option<String>,
    /// A program and its arguments, called when the healthy addresses or the challenges change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
}

/// The validated `[dns]` section.
#[derive(Clone, Debug)]
pub struct DnsConfig {
    /// The zone, with the configured networks and without challenges.
    pub zone: Option<Zone>,
    /// Whether the zone file ends in the middle of a line.
    may_be_cut: bool,
    /// Whether `dns.zone` is absent.
    keeps_zone: bool,
    /// Whether `dns.zone_file` is absent.
    keeps_records: bool,
    /// The configured resolver.
    pub resolver: Option<SocketAddr>,
    /// The owner's command; empty if there is none.
    pub command: Vec<String>,
}

impl DnsConfig {
    /// Returns the zone to serve. An absent key keeps the `stored` value, because sites and mail depend on it.
    pub(crate) fn zone_after(&self, stored: Option<&Zone>) -> Option<Zone> {
        if self.keeps_zone {
            return stored.cloned();
        }
        let mut zone = self.zone.clone()?;
        let keeps = |stored: &Zone| self.keeps_records || self.cut_record(stored).is_some();
        if let Some(stored) = stored.filter(|stored| stored.name == zone.name && keeps(stored)) {
            zone.records.clone_from(&stored.records);
        }
        Some(zone)
    }

    /// Returns a `stored` record that the zone file has probably lost by being cut off.
    pub(crate) fn cut_record<'a>(&self, stored: &'a Zone) -> Option<&'a ZoneRecord> {
        let zone = self
            .zone
            .as_ref()
            .filter(|zone| self.may_be_cut && zone.name == stored.name)?;
        zone_file::cut_record(zone, stored)
    }

    /// Returns the absent key whose `stored` value is kept.
    pub(crate) fn kept_key(&self, stored: &Zone) -> Option<&'static str> {
        if self.keeps_zone {
            Some("dns.zone")
        } else {
            (self.keeps_records && !stored.records.is_empty()).then_some("dns.zone_file")
        }
    }
}

impl DnsSection {
    pub(super) fn check(self, networks: &[NetworkPlace]) -> Result<DnsConfig, BadConfig> {
        let located = |one: &NetworkPlace| {
            let point = GeoPoint::new(one.latitude?, one.longitude?)?;
            Some(LocatedNetwork {
                network: one.cidr,
                point,
            })
        };
        let file = self.zone_file.as_deref().filter(|file| *file != NONE);
        let zone = match self.zone.as_deref() {
            Some(NONE) => None,
            name => zone_file::load(name, &self.name_servers, file)?,
        };
        let may_be_cut = zone
            .as_ref()
            .is_some_and(|configured| configured.may_be_cut);
        let zone = zone.map(|configured| configured.zone).map(|zone| Zone {
            networks: networks.iter().filter_map(located).collect(),
            ..zone
        });
        let address = |text: String| {
            let parsed = text.parse().or_else(|_| {
                text.parse::<IpAddr>()
                    .map(|address| SocketAddr::new(address, PORT))
            });
            let reason = format!(
                "{text:?} is not an IP address with an optional port, such as \"192.0.2.53\""
            );
            parsed.map_err(|_| bad("dns.resolver", reason))
        };
        let resolver = self.resolver.map(address).transpose()?;
        let reason = "must start with the absolute path of a program, such as [\"/usr/local/bin/update-dns\"]";
        require(
            self.command
                .first()
                .is_none_or(|program| program.starts_with('/')),
            "dns.command",
            reason,
        )?;
        Ok(DnsConfig {
            may_be_cut,
            zone,
            keeps_zone: self.zone.is_none(),
            keeps_records: self.zone_file.is_none(),
            resolver,
            command: self.command,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_value_removes_the_zone_or_its_records() {
        let mut stored = Zone {
            name: "a.test".to_owned(),
            ..Zone::default()
        };
        stored.records = zone_file::parse("@ MX 1 mail", &stored).unwrap();
        let zone = "name_servers = ['ns.test']\nzone =";
        for (text, records, kept) in [
            (String::new(), Some(1), Some("dns.zone")),
            (format!("{zone} 'a.test'"), Some(1), Some("dns.zone_file")),
            (
                format!("{zone} 'a.test'\nzone_file = 'none'"),
                Some(0),
                None,
            ),
            (format!("{zone} 'b.test'"), Some(0), None),
            (format!("{zone} 'none'"), None, None),
        ] {
            let config = toml::from_str::<DnsSection>(&text)
                .unwrap()
                .check(&[])
                .unwrap();
            let after = config.zone_after(Some(&stored));
            assert_eq!(
                after.as_ref().map(|zone| zone.records.len()),
                records,
                "{text}"
            );
            assert_eq!(
                after.and_then(|zone| config.kept_key(&zone)),
                kept,
                "{text}"
            );
        }
    }
}
