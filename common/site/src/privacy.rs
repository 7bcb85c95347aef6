//! Settings for which client data origins get. No I/O.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::network::masked;

use super::{is_default, keys::SHOWN};

/// Bits that are left of a truncated IPv4 address: the smallest network that is routed by itself, with a few hundred
/// clients.
const IPV4_BITS: u8 = 24;
/// Bits that are left of a truncated IPv6 address: the largest network of one site (RFC 6177).
const IPV6_BITS: u8 = 48;

/// `[site.privacy]`: which client data origins get. Everything, when absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(inline)]
pub struct Privacy {
    /// The client address given to origins, [access logs](../logs.md) and [recent requests](../requests.md): `"full"`,
    /// `"truncated"` (IPv4 /24, IPv6 /48) or `"none"`. Unless it is full, addresses that other proxies added are left
    /// out. Default: `"full"`.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(extend("key" = SHOWN))]
    pub client_address: ClientAddress,
    /// Whether origins get `User-Agent` and the equivalent `Sec-CH-UA` headers. Default: `true`.
    #[serde(skip_serializing_if = "is_true")]
    pub user_agent: bool,
    /// Whether origins get `Referer`. Default: `true`.
    #[serde(skip_serializing_if = "is_true")]
    pub referer: bool,
    /// Whether origins get cookies. Rules about cookies apply in any case. Default: `true`.
    #[serde(skip_serializing_if = "is_true")]
    pub cookies: bool,
}

/// Which part of a client's address origins get.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum ClientAddress {
    /// The whole address.
    #[default]
    Full,
    /// The client's network: the first 24 bits of an IPv4 address, the first 48 of an IPv6 address.
    Truncated,
    /// No part of the client's address.
    None,
}

impl Default for Privacy {
    fn default() -> Self {
        Self {
            client_address: ClientAddress::Full,
            user_agent: true,
            referer: true,
            cookies: true,
        }
    }
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
const fn is_true(value: &bool) -> bool {
    *value
}

impl ClientAddress {
    /// Returns the part of `address` that origins get.
    pub fn disclosed(self, address: IpAddr) -> Option<IpAddr> {
        match (self, address.to_canonical()) {
            (Self::Full, address) => Some(address),
            (Self::None, _) => None,
            (Self::Truncated, v4 @ IpAddr::V4(_)) => Some(masked(v4, IPV4_BITS)),
            (Self::Truncated, v6 @ IpAddr::V6(_)) => Some(masked(v6, IPV6_BITS)),
        }
    }

    /// Returns the number of bits that are left of `address`, if it is truncated.
    pub fn prefix(self, address: IpAddr) -> Option<u8> {
        let bits = if address.is_ipv4() {
            IPV4_BITS
        } else {
            IPV6_BITS
        };
        (self == Self::Truncated).then_some(bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_kept_truncated_or_hidden() {
        use ClientAddress::{Full, None, Truncated};
        for (how, address, message) in [
            (Full, "192.0.2.7", Some("192.0.2.7")),
            (Full, "::ffff:192.0.2.7", Some("192.0.2.7")),
            (Truncated, "192.0.2.7", Some("192.0.2.0")),
            (Truncated, "::ffff:192.0.2.7", Some("192.0.2.0")),
            (Truncated, "2001:db8:1:2:3::4", Some("2001:db8:1::")),
            (None, "192.0.2.7", Option::None),
        ] {
            let found = how.disclosed(address.parse().unwrap());
            assert_eq!(
                found,
                message.map(|t: &str| t.parse().unwrap()),
                "{how:?} {address}"
            );
        }
    }
}
