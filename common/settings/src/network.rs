//! Blocks of IP addresses (CIDR): `10.0.0.0/8`, `2001:db8::/32`, or one address. Other notations for a single block are
//! accepted too: `10.0.0.0/255.0.0.0`, `10.*`, `10.0.0.0-10.255.255.255`, and IPv4-mapped IPv6 addresses.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    host,
    pattern::{quote_for_error, trim_quotes},
};

/// Bits of the prefix that marks an IPv4 address within an IPv6 address (RFC 4291 §2.5.5.2).
const MAPPED_BITS: u8 = 96;
/// Maximum number of networks that an error suggests in place of a range.
const SUGGESTIONS_MAX: usize = 4;

/// A block of IPv4 or IPv6 addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(inline)]
pub struct Network {
    first: IpAddr,
    prefix: u8,
}

/// The text is not a block of addresses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadNetwork {
    /// Not an address with a prefix length.
    #[error("{0:?} is not a network such as \"10.0.0.0/8\" or \"2001:db8::/32\"")]
    Unreadable(String),
    /// Bits after the prefix are set, so either the address or the length is wrong.
    #[error("{0:?} has host bits set; the network is {1}")]
    HostBitsSet(String, Network),
    /// The text describes several blocks.
    #[error("{0} is more than one network; write {1}")]
    Several(String, String),
    /// The address ends in zeros but has no prefix length, so it could mean a network or one host.
    #[error("{0:?} may be a network or one address: write \"{1}\" or \"{2}\"")]
    NoPrefix(String, Network, Network),
}

impl BadNetwork {
    fn unreadable(text: &str) -> Self {
        Self::Unreadable(text.chars().take(80).collect())
    }
}

impl Network {
    /// Checks whether `address` is in the block. An IPv4-mapped IPv6 address is treated as the IPv4 address.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        address.is_ipv4() == self.first.is_ipv4() && masked(address, self.prefix) == self.first
    }

    /// Returns the first address of the block.
    pub fn first(&self) -> IpAddr {
        self.first
    }

    /// Returns the prefix length in bits.
    pub fn prefix(&self) -> u8 {
        self.prefix
    }
}

/// Checks whether an address is private or loopback.
pub fn is_private(address: IpAddr) -> bool {
    match address {
        // The private, link-local and carrier-grade NAT ranges (RFC 1918, RFC 3927, RFC 6598), and loopback.
        IpAddr::V4(ip) => {
            let [first, second, ..] = ip.octets();
            ip.is_private()
                || ip.is_loopback()
                || ip.is_link_local()
                || first == 100 && second & 0xc0 == 64
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

/// Returns the address with all but the first `prefix` bits cleared.
pub fn masked(address: IpAddr, prefix: u8) -> IpAddr {
    match address {
        IpAddr::V4(a) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(prefix)).unwrap_or(0);
            IpAddr::V4((a.to_bits() & mask).into())
        }
        IpAddr::V6(a) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(prefix)).unwrap_or(0);
            IpAddr::V6((a.to_bits() & mask).into())
        }
    }
}

impl FromStr for Network {
    type Err = BadNetwork;

    fn from_str(text: &str) -> Result<Self, BadNetwork> {
        let text = trim_quotes(text).trim_end_matches([',', ';']);
        let unreadable = || BadNetwork::unreadable(text);
        let several =
            |instead: &str| BadNetwork::Several(quote_for_error(text), instead.to_owned());
        match text.to_ascii_lowercase().as_str() {
            "*" | "all" | "any" => return Err(several("\"0.0.0.0/0\" and \"::/0\"")),
            "localhost" => return Err(several("\"127.0.0.1\" and \"::1\"")),
            _ => {}
        }
        if let Some(network) = parse_wildcard(text) {
            return Ok(network);
        }
        if let Some((first, last)) = text.split_once('-') {
            let ends = first.trim().parse().ok().zip(last.trim().parse().ok());
            let (first, last) = ends.ok_or_else(unreadable)?;
            return match &between(first, last)[..] {
                [] => Err(unreadable()),
                [network] => Ok(*network),
                some => Err(several(&listed(some))),
            };
        }
        if text.contains([',', ';', ' ']) {
            return Err(several("a list, with each network in quotation marks"));
        }
        parse_cidr(text)
    }
}

/// Parses an address with an optional prefix length or netmask.
fn parse_cidr(text: &str) -> Result<Network, BadNetwork> {
    let unreadable = || BadNetwork::unreadable(text);
    let (address, prefix) = match text.split_once('/') {
        Some((address, prefix)) => (address, Some(prefix)),
        None => (text, None),
    };
    let address: IpAddr = host::strip_brackets(address)
        .parse()
        .map_err(|_| unreadable())?;
    if prefix.is_none()
        && let Some((network, one)) = network_at(address.to_canonical())
    {
        return Err(BadNetwork::NoPrefix(text.to_owned(), network, one));
    }
    let bits = if address.is_ipv4() { 32 } else { 128 };
    let prefix = match prefix {
        None => bits,
        Some(prefix) => prefix_length(prefix, address).ok_or_else(unreadable)?,
    };
    if prefix > bits {
        return Err(unreadable());
    }
    let (address, prefix) = match (address, address.to_canonical()) {
        (IpAddr::V6(_), v4 @ IpAddr::V4(_)) => match prefix.checked_sub(MAPPED_BITS) {
            Some(prefix) => (v4, prefix),
            // The prefix length was probably meant for the IPv4 address inside the IPv4-mapped IPv6 address.
            None if prefix <= 32 => {
                let first = masked(v4, prefix);
                let network = Network { first, prefix };
                return Err(BadNetwork::HostBitsSet(text.to_owned(), network));
            }
            None => return Err(unreadable()),
        },
        _ => (address, prefix),
    };
    let network = Network {
        first: masked(address, prefix),
        prefix,
    };
    if network.first == address {
        Ok(network)
    } else {
        Err(BadNetwork::HostBitsSet(text.to_owned(), network))
    }
}

/// Parses a prefix length, given as a number or as an IPv4 netmask: `8`, `255.0.0.0`.
fn prefix_length(text: &str, address: IpAddr) -> Option<u8> {
    let Ok(mask) = text.parse::<Ipv4Addr>() else {
        return text.parse().ok();
    };
    let mask = mask.to_bits();
    let is_mask = address.is_ipv4() && mask.leading_ones() + mask.trailing_zeros() == 32;
    u8::try_from(mask.leading_ones()).ok().filter(|_| is_mask)
}

/// Returns both readings, network and single host, of an address that looks like a network but has no prefix length:
/// `10.0.0.0`, `2001:db8::`.
fn network_at(address: IpAddr) -> Option<(Network, Network)> {
    let (unit, zeros, bits) = match address {
        IpAddr::V4(v4) => (8, v4.to_bits().trailing_zeros(), 32),
        // IPv6 networks have at least 64 host bits.
        IpAddr::V6(v6) if v6.to_bits().trailing_zeros() < 64 => return None,
        IpAddr::V6(v6) => (16, v6.to_bits().trailing_zeros(), 128),
    };
    let free = zeros / unit * unit;
    let with = |prefix: u32| {
        let prefix = u8::try_from(prefix).ok()?;
        Some(Network {
            first: address,
            prefix,
        })
    };
    with(bits - free).zip(with(bits)).filter(|_| free > 0)
}

/// Parses a network with wildcards: `10.0.*` or `10.0.*.*`.
fn parse_wildcard(text: &str) -> Option<Network> {
    let (known, rest) = text.split_once(".*")?;
    let known: Vec<u8> = (known.split('.').map(str::parse))
        .collect::<Result<_, _>>()
        .ok()?;
    let stars = 1 + rest.len() / 2;
    if rest != ".*".repeat(stars - 1) || known.len() + stars > 4 {
        return None;
    }
    let mut first = [0; 4];
    first[..known.len()].copy_from_slice(&known);
    Some(Network {
        first: first.into(),
        prefix: u8::try_from(8 * known.len()).ok()?,
    })
}

/// Returns the fewest networks that cover exactly `first` to `last`; none if the two are out of order.
fn between(first: IpAddr, last: IpAddr) -> Vec<Network> {
    let (bits, mut at, last) = match (first, last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            let [first, last] = [first, last].map(|end| u128::from(end.to_bits()));
            (32, first, last)
        }
        (IpAddr::V6(first), IpAddr::V6(last)) => (128, first.to_bits(), last.to_bits()),
        _ => return Vec::new(),
    };
    let mut found = Vec::new();
    while at <= last {
        let room = (last - at).checked_add(1).map_or(128, u128::ilog2);
        let free = at.trailing_zeros().min(room);
        let first = match u32::try_from(at) {
            Ok(v4) if bits == 32 => IpAddr::V4(v4.into()),
            _ => IpAddr::V6(at.into()),
        };
        let prefix = u8::try_from(bits - free).expect("at most 128 bits");
        found.push(Network { first, prefix });
        let size = 1_u128.checked_shl(free);
        match size.and_then(|size| at.checked_add(size)) {
            Some(next) => at = next,
            None => break,
        }
    }
    found
}

fn listed(networks: &[Network]) -> String {
    let some = networks.iter().take(SUGGESTIONS_MAX);
    let mut text: Vec<_> = some.map(|network| format!("\"{network}\"")).collect();
    if networks.len() > SUGGESTIONS_MAX {
        text.push("…".to_owned());
    }
    text.join(", ")
}

impl TryFrom<String> for Network {
    type Error = BadNetwork;

    fn try_from(text: String) -> Result<Self, BadNetwork> {
        text.parse()
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix)
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_contains_its_addresses_and_no_others() {
        for (network, inside, outside) in [
            ("10.0.0.0/8", "10.255.0.1", "11.0.0.0"),
            ("10.0.0.0/8", "::ffff:10.1.1.1", "::10.1.1.1"),
            ("2001:db8::/32", "2001:db8:ffff::1", "2001:db9::"),
            ("127.0.0.1", "127.0.0.1", "127.0.0.2"),
            ("0.0.0.0/0", "255.255.255.255", "::1"),
            ("::/0", "::1", "1.2.3.4"),
        ] {
            let network: Network = network.parse().unwrap();
            assert!(
                network.contains(inside.parse().unwrap()),
                "{network} {inside}"
            );
            assert!(
                !network.contains(outside.parse().unwrap()),
                "{network} {outside}"
            );
        }
    }

    #[test]
    fn alternative_network_notations_are_converted_to_cidr() {
        for (text, network) in [
            ("::ffff:127.0.0.1", "127.0.0.1/32"),
            ("::ffff:10.0.0.0/104", "10.0.0.0/8"),
            ("::ffff:0:0/96", "0.0.0.0/0"),
            ("::/90", "::/90"),
            ("[::1]", "::1/128"),
            (" 10.0.0.0/8 ", "10.0.0.0/8"),
            ("10.0.0.0/255.0.0.0", "10.0.0.0/8"),
            ("10.0.0.0/8;", "10.0.0.0/8"),
            ("192.168.1.0/32", "192.168.1.0/32"),
            ("10.0.0.1/255.255.255.255", "10.0.0.1/32"),
            ("10.0.*.*", "10.0.0.0/16"),
            ("10.0.*", "10.0.0.0/16"),
            ("10.1.2.*", "10.1.2.0/24"),
            ("10.0.0.0-10.0.0.255", "10.0.0.0/24"),
            ("10.0.0.7 - 10.0.0.7", "10.0.0.7/32"),
            ("0.0.0.0-255.255.255.255", "0.0.0.0/0"),
            (
                "2001:db8::-2001:db8:ffff:ffff:ffff:ffff:ffff:ffff",
                "2001:db8::/32",
            ),
            ("::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", "::/0"),
        ] {
            let read = text.parse::<Network>().map(|network| network.to_string());
            assert_eq!(read.as_deref(), Ok(network), "{text}");
        }
    }

    #[test]
    fn input_with_several_networks_is_rejected_with_a_hint() {
        for (text, message) in [
            ("*", "write \"0.0.0.0/0\" and \"::/0\""),
            ("localhost", "write \"127.0.0.1\" and \"::1\""),
            (
                "10.0.0.1-10.0.0.4",
                "write \"10.0.0.1/32\", \"10.0.0.2/31\", \"10.0.0.4/32\"",
            ),
            ("10.0.0.0/8, 192.168.0.0/16", "a list"),
        ] {
            let error = text.parse::<Network>().unwrap_err().to_string();
            assert!(error.contains(message), "{text}: {error}");
        }
    }

    #[test]
    fn a_network_address_without_a_prefix_length_is_rejected() {
        for (text, network, one) in [
            ("10.0.0.0", "10.0.0.0/8", "10.0.0.0/32"),
            ("192.168.1.0", "192.168.1.0/24", "192.168.1.0/32"),
            ("::ffff:192.168.1.0", "192.168.1.0/24", "192.168.1.0/32"),
            ("0.0.0.0", "0.0.0.0/0", "0.0.0.0/32"),
            ("2001:db8::", "2001:db8::/32", "2001:db8::/128"),
            ("::", "::/0", "::/128"),
        ] {
            let error = text.parse::<Network>().unwrap_err().to_string();
            let hint = format!("write \"{network}\" or \"{one}\"");
            assert!(error.ends_with(&hint), "{text}: {error}");
            for clear in [network, one] {
                assert!(clear.parse::<Network>().is_ok(), "{clear}");
            }
        }
        for one in ["10.0.0.8", "2001:db8::8000", "2001:db8:0:0:8000::"] {
            assert!(one.parse::<Network>().is_ok(), "{one}");
        }
    }

    #[test]
    fn invalid_networks_are_rejected() {
        for bad in [
            "",
            "10.0.0.0/33",
            "10.0.0/8",
            "::/129",
            "10.0.0.0/",
            "10.0.0.0/-1",
            "a/8",
            "10.0.0.0/255.0.255.0",
            "10.0.0.9-10.0.0.1",
            "10.*.0.1",
            "*.0.0.1",
        ] {
            assert!(
                matches!(bad.parse::<Network>(), Err(BadNetwork::Unreadable(_))),
                "{bad}"
            );
        }
        for text in ["10.1.0.0/8", "::ffff:10.0.0.0/8"] {
            let error = text.parse::<Network>().unwrap_err().to_string();
            assert!(error.ends_with("the network is 10.0.0.0/8"), "{error}");
        }
    }
}
