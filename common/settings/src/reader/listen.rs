//! Parses listen addresses, for `#[serde(deserialize_with)]` in the configurations of both programs.

use std::net::{Ipv6Addr, SocketAddr};

use serde::{Deserialize as _, Deserializer, de::Error as _};

use super::{BadConfig, bad};

/// Deserializes a listen address. `:443` means port 443 on all addresses, IPv6 and IPv4.
///
/// # Errors
///
/// The text is not an address with a port.
pub fn address<'d, D: Deserializer<'d>>(value: D) -> Result<SocketAddr, D::Error> {
    parse_listen_address(&String::deserialize(value)?).map_err(D::Error::custom)
}

/// Deserializes the address of an optional listener.
///
/// # Errors
///
/// See [`address`].
pub fn optional<'d, D: Deserializer<'d>>(value: D) -> Result<Option<SocketAddr>, D::Error> {
    address(value).map(Some)
}

/// Deserializes the addresses of a listener that may have several.
///
/// # Errors
///
/// See [`address`].
pub fn several<'d, D: Deserializer<'d>>(value: D) -> Result<Vec<SocketAddr>, D::Error> {
    let texts = Vec::<String>::deserialize(value)?;
    texts
        .iter()
        .map(|text| parse_listen_address(text).map_err(D::Error::custom))
        .collect()
}

/// Deserializes the gossip address. Gossip is sent to a single address of a node, so `:7946` means all IPv4 addresses.
///
/// # Errors
///
/// See [`address`].
pub fn gossip<'d, D: Deserializer<'d>>(value: D) -> Result<SocketAddr, D::Error> {
    let text = String::deserialize(value)?;
    let all = if text.starts_with(':') { "0.0.0.0" } else { "" };
    parse_listen_address(&format!("{all}{text}")).map_err(D::Error::custom)
}

/// Checks that no two TCP listeners use the same address and port. The OS would only report "address in use", as if
/// another program had it.
///
/// # Errors
///
/// Two listeners conflict; the error names the second.
pub fn check_conflicts(listeners: &[(&'static str, Option<SocketAddr>)]) -> Result<(), BadConfig> {
    let mut before: Vec<(&str, SocketAddr)> = Vec::new();
    for &(key, at) in listeners {
        let Some(at) = at else {
            continue;
        };
        if let Some((other, _)) = before.iter().find(|(_, other)| conflicts(at, *other)) {
            let reason =
                format!("\"{at}\" is also used by {other}; give each listener its own port");
            return Err(bad(key, reason));
        }
        before.push((key, at));
    }
    Ok(())
}

/// Checks whether two listeners conflict. Port 0 is any free port, and `[::]` is all addresses, including IPv4.
fn conflicts(one: SocketAddr, other: SocketAddr) -> bool {
    let covers = |one: SocketAddr, other: SocketAddr| {
        one.ip().is_unspecified() && (one.is_ipv6() || other.is_ipv4())
    };
    one.port() != 0
        && one.port() == other.port()
        && (one.ip() == other.ip() || covers(one, other) || covers(other, one))
}

/// Parses a listen address. `:443` means port 443 on all addresses, IPv6 and IPv4.
///
/// # Errors
///
/// The text is not an address; the error describes the format.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    let port = text.strip_prefix(':').map(str::parse::<u16>);
    match port {
        Some(Ok(port)) => Ok((Ipv6Addr::UNSPECIFIED, port).into()),
        None if let Ok(address) = text.parse() => Ok(address),
        _ => Err(format!(
            "{text:?} is not an address with a port, such as \":443\" (all addresses), \"192.0.2.1:443\" or \
             \"[2001:db8::1]:443\""
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_cannot_share_a_port() {
        for (one, other, is_free) in [
            ("0.0.0.0:80", "0.0.0.0:443", true),
            ("0.0.0.0:0", "0.0.0.0:0", true),
            ("10.0.0.1:80", "10.0.0.2:80", true),
            ("0.0.0.0:80", "[::1]:80", true),
            ("10.0.0.1:80", "10.0.0.1:80", false),
            ("0.0.0.0:80", "127.0.0.1:80", false),
            ("127.0.0.1:80", "[::]:80", false),
        ] {
            let at = |text: &str| Some(text.parse().unwrap());
            let listeners = [("a", at(one)), ("b", None), ("c", at(other))];
            let checked = check_conflicts(&listeners);
            assert_eq!(checked.is_ok(), is_free, "{one} {other}");
            let message = checked.map_or_else(|error| error.to_string(), |()| String::new());
            assert!(
                is_free || message.contains("is also used by a"),
                "{message}"
            );
        }
    }

    #[test]
    fn a_port_alone_means_all_addresses() {
        for (text, intended) in [
            (":443", Some("[::]:443")),
            ("0.0.0.0:80", Some("0.0.0.0:80")),
            ("[2001:db8::1]:443", Some("[2001:db8::1]:443")),
            ("443", None),
            (":https", None),
            ("localhost:443", None),
        ] {
            let read = parse_listen_address(text)
                .ok()
                .map(|address| address.to_string());
            assert_eq!(read.as_deref(), intended, "{text}");
        }
    }
}
