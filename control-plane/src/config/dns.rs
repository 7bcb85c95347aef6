//! `[dns]`: steering by DNS.

use std::net::{IpAddr, SocketAddr};

use cluster::{
    geo::GeoPoint,
    wire::{LocatedNetwork, Zone},
};
use serde::{Deserialize, Serialize};
use settings::{BadConfig, bad, require};
use steering::dns::client::PORT;

use crate::nodes::topology::geolocation::NetworkPlace;

/// `[dns]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DnsSection {
    /// The zone that is delegated to the edges.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The host names in the zone's NS records.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub name_servers: Vec<String>,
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
    /// The configured resolver.
    pub resolver: Option<SocketAddr>,
    /// The owner's command; empty if there is none.
    pub command: Vec<String>,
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
        let zone = Zone::from_config(self.zone.as_deref(), &self.name_servers)?;
        let zone = zone.map(|zone| Zone {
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
        require(
            resolver.is_none() || zone.is_some(),
            "dns.resolver",
            "has no effect without dns.zone",
        )?;
        let reason = "must start with the absolute path of a program, such as [\"/usr/local/bin/update-dns\"]";
        require(
            self.command
                .first()
                .is_none_or(|program| program.starts_with('/')),
            "dns.command",
            reason,
        )?;
        Ok(DnsConfig {
            zone,
            resolver,
            command: self.command,
        })
    }
}
