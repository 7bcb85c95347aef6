//! Origins at private addresses. Site owners may not be the operators of the machines, so such origins need the
//! operator's permission: else a site could reach the machines themselves and the network behind them. No I/O.
//!
//! Origins are checked when a site is changed. A public name may resolve to a private address, now or later, so edges
//! check the address of each connection as well, by [`Site::private_origins`](crate::Site::private_origins).

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{
        Error, IntoDeserializer, SeqAccess, Unexpected, Visitor,
        value::{SeqAccessDeserializer, StrDeserializer},
    },
};
use settings::{host::strip_brackets, network::Network, one_or_more};

use crate::origin::Origin;

/// Domains of local names (RFC 6761, RFC 6762, RFC 8375, RFC 9476).
const LOCAL_DOMAINS: [&str; 4] = ["localhost", "local", "internal", "home.arpa"];

/// Which private origins are allowed: all, none, or those at addresses in these networks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, JsonSchema)]
#[serde(untagged)]
#[schemars(inline)]
pub enum PrivateOrigins {
    /// All, or none.
    All(bool),
    /// Only origins in these networks.
    In(Vec<Network>),
}

impl<'de> Deserialize<'de> for PrivateOrigins {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(PrivateOriginsVisitor)
    }
}

/// A serde visitor for both forms. An untagged enum would not say what is wrong with a value.
struct PrivateOriginsVisitor;

impl<'de> Visitor<'de> for PrivateOriginsVisitor {
    type Value = PrivateOrigins;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("true, false, or a list of networks such as \"10.0.0.0/8\"")
    }

    fn visit_bool<E: Error>(self, all: bool) -> Result<PrivateOrigins, E> {
        Ok(PrivateOrigins::All(all))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<PrivateOrigins, E> {
        match &*text.trim().to_ascii_lowercase() {
            "true" | "yes" | "on" | "1" => Ok(PrivateOrigins::All(true)),
            "false" | "no" | "off" | "0" => Ok(PrivateOrigins::All(false)),
            word if !word.contains(|c: char| c.is_ascii_digit()) => {
                Err(E::invalid_value(Unexpected::Str(text), &self))
            }
            _ => {
                let text: StrDeserializer<'_, E> = text.into_deserializer();
                one_or_more(text).map(PrivateOrigins::In)
            }
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<PrivateOrigins, A::Error> {
        one_or_more(SeqAccessDeserializer::new(list)).map(PrivateOrigins::In)
    }
}

impl Default for PrivateOrigins {
    fn default() -> Self {
        Self::All(false)
    }
}

impl PrivateOrigins {
    /// Checks whether this origin is allowed.
    ///
    /// # Errors
    ///
    /// The origin is not allowed; the message describes its kind of address.
    pub fn allow(&self, origin: &Origin) -> Result<(), &'static str> {
        if origin.tunnel.is_some() {
            // The connector decides what edges may reach.
            return Ok(());
        }
        let Some((host, _)) = origin.address() else {
            return Err("has no host");
        };
        if is_wildcard(&host) {
            return Err("a wildcard address, which does not identify a server");
        }
        let Some((kind, address)) = private_host(&host) else {
            return Ok(());
        };
        self.permit(kind, address)
    }

    /// Checks whether a connection to this address is allowed.
    ///
    /// # Errors
    ///
    /// The address is not allowed; the message describes its kind.
    pub fn allow_address(&self, address: IpAddr) -> Result<(), &'static str> {
        let address = address.to_canonical();
        kind_of(address).map_or(Ok(()), |kind| self.permit(kind, Some(address)))
    }

    /// Checks whether a private host is allowed, given its `address` if known. Returns `kind` as the error.
    fn permit(&self, kind: &'static str, address: Option<IpAddr>) -> Result<(), &'static str> {
        let is_allowed = match self {
            Self::All(all) => *all,
            Self::In(networks) => address
                .is_some_and(|address| networks.iter().any(|network| network.contains(address))),
        };
        if is_allowed { Ok(()) } else { Err(kind) }
    }
}

fn kind_of(address: IpAddr) -> Option<&'static str> {
    match address.to_canonical() {
        IpAddr::V4(v4) => kind_of_v4(v4),
        IpAddr::V6(v6) => kind_of_v6(v6),
    }
}

/// Checks whether a host is the unspecified address, in any form that the system accepts: `0.0.0.0`, `0`, `::`.
fn is_wildcard(host: &str) -> bool {
    if let Ok(address) = strip_brackets(host).parse::<IpAddr>() {
        return address.to_canonical().is_unspecified();
    }
    let is_zero = |part: &str| {
        let digits = part.strip_prefix("0x").or_else(|| part.strip_prefix("0X"));
        let digits = digits.unwrap_or(part);
        !digits.is_empty() && digits.bytes().all(|digit| digit == b'0')
    };
    host.split('.').count() <= 4 && host.split('.').all(is_zero)
}

/// Returns the kind of a private host, and its address if known; `None` if the host is public.
fn private_host(host: &str) -> Option<(&'static str, Option<IpAddr>)> {
    if let Ok(address) = strip_brackets(host).parse::<IpAddr>() {
        return Some((kind_of(address)?, Some(address.to_canonical())));
    }
    let name = host.strip_suffix('.').unwrap_or(host);
    let last = name.rsplit('.').next().unwrap_or_default();
    // The system reads these as addresses: 127.1, 2130706433, 0x7f.1. A top-level domain begins with a letter.
    if last.bytes().next().is_some_and(|b| b.is_ascii_digit()) {
        return Some(("an address in an unusual form", None));
    }
    if name == "localhost" || name.ends_with(".localhost") {
        return Some(("this machine itself", Some(Ipv4Addr::LOCALHOST.into())));
    }
    let below = |domain: &str| name.strip_suffix(domain).is_some_and(|n| n.ends_with('.'));
    if !name.contains('.') || LOCAL_DOMAINS.iter().any(|domain| below(domain)) {
        return Some(("a local network name", None));
    }
    None
}

fn kind_of_v4(address: Ipv4Addr) -> Option<&'static str> {
    let [a, b, ..] = address.octets();
    Some(match (a, b) {
        (127, _) => "a loopback address",
        (10, _) | (172, 16..=31) | (192, 168) => "a private address",
        (169, 254) => "a link-local address",
        (100, 64..=127) => "a carrier-grade NAT address",
        (224..=239, _) => "a multicast address",
        (0, _) | (240..=255, _) => "a reserved address",
        (192, 0) if address.octets()[2] == 0 => "a reserved address",
        (198, 18..=19) => "an address reserved for benchmarking",
        _ => return None,
    })
}

fn kind_of_v6(address: Ipv6Addr) -> Option<&'static str> {
    let segments = address.segments();
    Some(match segments {
        [0, 0, 0, 0, 0, 0, 0, 1] => "a loopback address",
        [0, 0, 0, 0, 0, 0, 0, 0] => "a reserved address",
        // An IPv4 address within an IPv6 address (RFC 4291 §2.5.5.1, RFC 6052, RFC 3056).
        [0, 0, 0, 0, 0, 0, high, low] | [0x64, 0xff9b, 0, 0, 0, 0, high, low] => {
            return kind_of_v4(v4(high, low));
        }
        [0x2002, high, low, ..] => return kind_of_v4(v4(high, low)),
        [first, ..] if first & 0xfe00 == 0xfc00 => "a private address",
        [first, ..] if first & 0xff80 == 0xfe80 => "a link-local address",
        [first, ..] if first & 0xff00 == 0xff00 => "a multicast address",
        _ => return None,
    })
}

fn v4(high: u16, low: u16) -> Ipv4Addr {
    ((u32::from(high) << 16) | u32::from(low)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(policy: &PrivateOrigins, host: &str) -> Option<&'static str> {
        let origin = Origin::from(&*format!("http://{host}"));
        policy.allow(&origin).err()
    }

    #[test]
    fn private_hosts_are_refused_in_every_form() {
        let none = PrivateOrigins::default();
        for (host, kind) in [
            ("127.0.0.1:80", "loopback"),
            ("[::1]", "loopback"),
            ("[::ffff:127.0.0.1]", "loopback"),
            ("[::127.0.0.1]", "loopback"),
            ("[64:ff9b::7f00:1]", "loopback"),
            ("[2002:a00:1::]", "private"),
            ("10.1.2.3", "private"),
            ("172.31.0.1", "private"),
            ("192.168.0.1:8080", "private"),
            ("[fd00::1]", "private"),
            ("169.254.169.254", "link-local"),
            ("[fe80::1]", "link-local"),
            ("100.64.0.1", "carrier"),
            ("224.0.0.1", "multicast"),
            ("[ff02::1]", "multicast"),
            ("255.255.255.255", "reserved"),
            ("127.1", "unusual form"),
            ("2130706433", "unusual form"),
            ("0x7f.0x1", "unusual form"),
            ("localhost", "this machine"),
            ("LOCALHOST", "this machine"),
            ("localhost.", "this machine"),
            ("a.localhost:80", "this machine"),
            ("redis", "local network"),
            ("printer.local", "local network"),
            ("metadata.google.internal", "local network"),
        ] {
            let found = refused(&none, host).unwrap_or_default();
            assert!(found.contains(kind), "{host}: {found:?}");
            assert_eq!(refused(&PrivateOrigins::All(true), host), None, "{host}");
        }
        for host in [
            "0.0.0.0",
            "0.0.0.0:80",
            "0",
            "0x0.00",
            "[::]",
            "[::ffff:0.0.0.0]",
        ] {
            for policy in [&none, &PrivateOrigins::All(true)] {
                let found = refused(policy, host).unwrap_or_default();
                assert!(found.contains("wildcard address"), "{host}: {found:?}");
            }
        }
        for host in [
            "example.com",
            "8.8.8.8",
            "[2606:4700::1]",
            "172.32.0.1",
            "localhost.example.com",
        ] {
            assert_eq!(refused(&none, host), None, "{host}");
        }
    }

    #[test]
    fn the_private_origin_policy_applies_to_resolved_addresses() {
        let some = PrivateOrigins::In(vec!["10.0.0.0/8".parse().unwrap()]);
        for (address, none_allows, some_allows) in [
            ("127.0.0.1", false, false),
            ("10.1.2.3", false, true),
            ("::ffff:10.1.2.3", false, true),
            ("::ffff:127.0.0.1", false, false),
            ("64:ff9b::7f00:1", false, false),
            ("169.254.169.254", false, false),
            ("fd00::1", false, false),
            ("0.0.0.0", false, false),
            ("8.8.8.8", true, true),
            ("2606:4700::1", true, true),
        ] {
            let address = address.parse().unwrap();
            let allows = |policy: &PrivateOrigins| policy.allow_address(address).is_ok();
            assert_eq!(allows(&PrivateOrigins::default()), none_allows, "{address}");
            assert_eq!(allows(&some), some_allows, "{address}");
            assert!(allows(&PrivateOrigins::All(true)), "{address}");
        }
    }

    #[test]
    fn private_origins_are_allowed_only_in_the_listed_networks() {
        #[derive(Deserialize)]
        struct Config {
            allow: PrivateOrigins,
        }
        let read = |text: &str| toml::from_str::<Config>(text).map(|w| w.allow);
        let some = read("allow = ['10.0.0.0/8', '127.0.0.0/8']").unwrap();
        for (host, allowed) in [
            ("10.9.9.9", true),
            ("127.0.0.1", true),
            ("localhost", true),
            ("192.168.0.1", false),
            ("redis", false),
            ("127.1", false),
        ] {
            assert_eq!(refused(&some, host).is_none(), allowed, "{host}");
        }
        for (text, all) in [("true", true), ("'Yes'", true), ("'off'", false)] {
            let read = read(&format!("allow = {text}")).unwrap();
            assert_eq!(read, PrivateOrigins::All(all), "{text}");
        }
        let error = read("allow = ['10.0.0.1/8']").err().unwrap().to_string();
        assert!(error.contains("the network is 10.0.0.0/8"), "{error}");
        let one = read("allow = '10.0.0.0/8, 127.0.0.0/8'").unwrap();
        assert_eq!(one, some);
        let error = read("allow = 'all'").err().unwrap().to_string();
        assert!(error.contains("a list of networks"), "{error}");
    }
}
