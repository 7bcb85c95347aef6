//! `[dns]` and `[traffic]`: the settings for steering by DNS.

use std::path::PathBuf;

use membership::steering::ADDRESSES_MAX;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{BadConfig, check_size_unit, quantity::Bytes, require, require_range};
use steering::{dns::zone_file, load::allowance::Allowance};
use wire::Zone;

use super::ConfigFile;

/// `[dns]`: the zone of a cluster without a control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DnsSection {
    /// The zone that is delegated to the edges.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The host names in the zone's NS records.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub name_servers: Vec<String>,
    /// The file with the zone's other records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_file: Option<PathBuf>,
}

/// `[traffic]`: the limits of this machine's network connection. DNS sends visitors elsewhere to keep within them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TrafficSection {
    /// Bytes sent and received per month; 0 for no limit.
    pub allowance: Bytes,
    /// The day of the month on which the count starts again.
    pub reset_day: u8,
    /// The rate at which this machine can send, in bytes per second; 0 if unknown.
    pub bytes_per_s: Bytes,
}

impl Default for TrafficSection {
    fn default() -> Self {
        Self {
            allowance: Bytes(0),
            reset_day: 1,
            bytes_per_s: Bytes(0),
        }
    }
}

impl TrafficSection {
    /// Returns the monthly allowance, if there is one.
    pub fn allowance(&self) -> Option<Allowance> {
        (self.allowance.0 > 0).then_some(Allowance {
            bytes: self.allowance.0,
            reset_day: self.reset_day,
        })
    }

    /// Checks whether the traffic must be counted.
    pub fn has_limit(&self) -> bool {
        self.allowance.0 > 0 || self.bytes_per_s.0 > 0
    }
}

/// Validates all keys about steering, and returns the zone in the file.
pub(super) fn check(file: &ConfigFile) -> Result<Option<Zone>, BadConfig> {
    let dns = &file.dns;
    let zone = zone_file::load(
        dns.zone.as_deref(),
        &dns.name_servers,
        dns.zone_file.as_deref(),
    )?;
    let zone = zone.map(|configured| configured.zone);
    let has_control_plane = !file.cluster.control_plane.is_empty();
    let reason = "the control plane distributes the zone; move [dns] to its file";
    require(zone.is_none() || !has_control_plane, "dns.zone", reason)?;
    let reason = "steering by DNS needs a cluster; set cluster.secret_file";
    require(
        zone.is_none() || file.cluster.secret_file.is_some(),
        "dns.zone",
        reason,
    )?;

    let steers = has_control_plane || zone.is_some();
    let traffic = &file.traffic;
    let reason =
        "has no effect without a zone; set cluster.control_plane, or dns.zone and dns.name_servers";
    require(steers || file.listen.dns.is_empty(), "listen.dns", reason)?;
    require(steers || !traffic.has_limit(), "traffic", reason)?;
    let reason = format!("at most {ADDRESSES_MAX} addresses");
    require(
        file.listen.dns.len() <= ADDRESSES_MAX,
        "listen.dns",
        &reason,
    )?;
    let addresses = &file.advertise.addresses;
    require(
        addresses.len() <= ADDRESSES_MAX,
        "advertise.addresses",
        reason,
    )?;
    let reason = "has a wildcard or multicast address; list the addresses at which visitors reach this machine";
    require(
        addresses
            .iter()
            .all(|address| !address.is_unspecified() && !address.is_multicast()),
        "advertise.addresses",
        reason,
    )?;

    check_size_unit("traffic.allowance", traffic.allowance)?;
    check_size_unit("traffic.bytes_per_s", traffic.bytes_per_s)?;
    require_range("traffic.reset_day", 1..=31, traffic.reset_day)?;
    let reason = "has no effect without traffic.allowance";
    require(
        traffic.reset_day == 1 || traffic.allowance.0 > 0,
        "traffic.reset_day",
        reason,
    )?;
    Ok(zone)
}
