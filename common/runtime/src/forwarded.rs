//! Parses the headers in which proxies describe the visitor: `X-Forwarded-…` and `Forwarded` (RFC 7239). No I/O.
//!
//! Lists are read from the right: the last element comes from the proxy that opened the connection, the one before it
//! from the previous proxy, and so on. An element is used only if a trusted proxy wrote it. Elements to the left of the
//! first untrusted address may be forged.
//!
//! Address, scheme, host and port are read independently. `X-Forwarded-…` takes precedence over `Forwarded`, because
//! most proxies set the `X-` headers and pass a visitor's `Forwarded` through unchecked.

use std::net::{IpAddr, SocketAddr};

use http::HeaderMap;
use settings::network::Network;

use crate::label;

/// Maximum number of proxy hops read from the headers. A longer list indicates a loop.
const PROXIES_MAX: usize = 16;

label! {
    /// The scheme of a visitor's URL.
    #[derive(Default, Hash)]
    pub enum Scheme {
        /// Plain HTTP.
        #[default]
        Http = "http",
        /// HTTPS.
        Https = "https",
    }
}

impl Scheme {
    /// Returns the scheme's default port.
    pub const fn default_port(self) -> u16 {
        match self {
            Self::Http => 80,
            Self::Https => 443,
        }
    }

    fn read(text: &[u8]) -> Option<Self> {
        let is = |word: &[u8]| text.eq_ignore_ascii_case(word);
        // Some proxies report `ws` or `wss` as the scheme of a WebSocket request.
        if is(b"https") || is(b"wss") {
            Some(Self::Https)
        } else if is(b"http") || is(b"ws") {
            Some(Self::Http)
        } else {
            None
        }
    }
}

/// The headers of a request.
pub trait HeaderSource {
    /// Returns the values of all headers with this lower-case name, in order.
    fn values<'a>(&'a self, name: &'a str) -> impl DoubleEndedIterator<Item = &'a [u8]>;

    /// Returns the names of all headers, in any case, and possibly repeated.
    fn names(&self) -> impl Iterator<Item = &str>;

    /// Returns the size of all header lines in HTTP/1.1.
    fn line_bytes(&self) -> usize;
}

impl HeaderSource for HeaderMap {
    fn values<'a>(&'a self, name: &'a str) -> impl DoubleEndedIterator<Item = &'a [u8]> {
        self.get_all(name).iter().map(http::HeaderValue::as_bytes)
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.keys().map(http::HeaderName::as_str)
    }

    fn line_bytes(&self) -> usize {
        self.iter()
            .map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len())
            .sum()
    }
}

/// The visitor's details as reported by trusted proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forwarded<'a> {
    /// The visitor's address, or the connection's if no trusted proxy reports one.
    pub address: IpAddr,
    /// The scheme that the visitor used.
    pub scheme: Option<Scheme>,
    /// The host that the visitor requested, possibly with a port; not validated.
    pub host: Option<&'a str>,
    /// The port that the visitor connected to.
    pub port: Option<u16>,
}

/// Returns the visitor behind a request from `peer`. The headers are used only if `peer` is a `trusted` proxy.
pub fn read<'a>(
    peer: IpAddr,
    headers: &'a impl HeaderSource,
    trusted: &[Network],
) -> Forwarded<'a> {
    if trusted.iter().any(|network| network.contains(peer)) {
        return read_trusted(peer, headers, trusted);
    }
    Forwarded {
        address: peer.to_canonical(),
        scheme: None,
        host: None,
        port: None,
    }
}

/// Returns the visitor behind a request from a trusted peer. `address` is the request's source as known without the
/// headers. A malformed element ends the search, because the elements before it cannot be trusted.
pub fn read_trusted<'a>(
    address: IpAddr,
    headers: &'a impl HeaderSource,
    trusted: &[Network],
) -> Forwarded<'a> {
    let is_trusted = |address| trusted.iter().any(|network| network.contains(address));
    let mut visitor = Forwarded {
        address: address.to_canonical(),
        scheme: None,
        host: None,
        port: None,
    };
    let is_proxy = is_trusted(visitor.address);
    // The number of proxies between the visitor and this node.
    let mut proxies = 0;
    let mut follow = |address: Option<IpAddr>| {
        let Some(address) = address.filter(|_| proxies < PROXIES_MAX) else {
            return false;
        };
        proxies += 1;
        visitor.address = address;
        is_trusted(address)
    };
    let mut addresses = members(headers, "x-forwarded-for").peekable();
    if is_proxy && addresses.peek().is_some() {
        while addresses.next().is_some_and(|one| follow(address_in(one))) {}
    } else if is_proxy {
        let mut hops = members(headers, "forwarded").map(|hop| parameter(hop, b"for"));
        while hops
            .next()
            .is_some_and(|one| follow(one.and_then(address_in)))
        {}
    }
    let proxies = proxies.max(1);
    let listed = |name| outermost(members(headers, name).take(proxies).map(Some));
    let hops = |name: &'static [u8]| {
        let hops = members(headers, "forwarded").take(proxies);
        outermost(hops.map(move |hop| parameter(hop, name)))
    };
    visitor.scheme = listed("x-forwarded-proto")
        .or_else(|| hops(b"proto"))
        .and_then(Scheme::read);
    visitor.host = listed("x-forwarded-host")
        .or_else(|| hops(b"host"))
        .and_then(|host| std::str::from_utf8(host).ok());
    visitor.port = listed("x-forwarded-port")
        .and_then(|port| std::str::from_utf8(port).ok())
        .and_then(|port| port.parse().ok());
    visitor
}

/// Returns the forwarded header value from the proxy closest to the visitor that set one. If a proxy replaces the list,
/// its single element represents all earlier hops.
fn outermost<'a>(values: impl Iterator<Item = Option<&'a [u8]>>) -> Option<&'a [u8]> {
    values.flatten().filter(|value| !value.is_empty()).last()
}

/// Returns the elements of a list header in reverse order.
fn members<'a>(
    headers: &'a impl HeaderSource,
    name: &'static str,
) -> impl Iterator<Item = &'a [u8]> {
    let lines = headers.values(name).rev();
    lines.flat_map(|line| {
        let mut rest = Some(line);
        std::iter::from_fn(move || {
            let line = rest?;
            let comma = last_unquoted(line, b',');
            rest = comma.map(|at| &line[..at]);
            Some(line[comma.map_or(0, |at| at + 1)..].trim_ascii())
        })
    })
}

/// Finds the last `byte` outside quotes. Quotes are matched from the right, so that an unclosed quote from a visitor
/// cannot swallow the elements that proxies appended.
fn last_unquoted(text: &[u8], byte: u8) -> Option<usize> {
    let mut is_quoted = false;
    for at in (0..text.len()).rev() {
        let escapes = || text[..at].iter().rev().take_while(|b| **b == b'\\');
        match text[at] {
            b'"' if !is_quoted || escapes().count() % 2 == 0 => is_quoted = !is_quoted,
            found if found == byte && !is_quoted => return Some(at),
            _ => {}
        }
    }
    None
}

/// Returns the unquoted value of a parameter in one element of `Forwarded`.
fn parameter<'a>(hop: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let mut rest = Some(hop);
    while let Some(pairs) = rest {
        let semicolon = last_unquoted(pairs, b';');
        rest = semicolon.map(|at| &pairs[..at]);
        let pair = &pairs[semicolon.map_or(0, |at| at + 1)..];
        let Some(equals) = pair.iter().position(|b| *b == b'=') else {
            continue;
        };
        if pair[..equals].trim_ascii().eq_ignore_ascii_case(name) {
            let value = pair[equals + 1..].trim_ascii();
            let inner = value
                .strip_prefix(b"\"")
                .and_then(|v| v.strip_suffix(b"\""));
            return Some(inner.unwrap_or(value));
        }
    }
    None
}

/// Parses an address with or without port, and IPv6 with or without brackets.
fn address_in(text: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(text).ok()?;
    let bracketed = || text.strip_prefix('[')?.strip_suffix(']')?.parse().ok();
    let address = text.parse().ok().or_else(bracketed);
    let address = address.or_else(|| Some(text.parse::<SocketAddr>().ok()?.ip()));
    Some(address?.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the address, scheme, host and port that a node trusting 10.0.0.0/8 and loopback reads from the header
    /// `lines` (`name: value`), with `-` for a missing value.
    fn visitor(peer: &str, lines: &[&str]) -> String {
        let trusted = ["10.0.0.0/8", "127.0.0.1", "2001:db8::/32"].map(|n| n.parse().unwrap());
        let mut headers = HeaderMap::new();
        for line in lines {
            let (name, value) = line.split_once(": ").unwrap();
            let name: http::HeaderName = name.parse().unwrap();
            headers.append(name, value.parse().unwrap());
        }
        let visitor = read(peer.parse().unwrap(), &headers, &trusted);
        let scheme = visitor.scheme.map_or("-", Scheme::label);
        let port = visitor
            .port
            .map_or_else(|| "-".to_owned(), |port| port.to_string());
        format!(
            "{} {scheme} {} {port}",
            visitor.address,
            visitor.host.unwrap_or("-")
        )
    }

    #[test]
    fn headers_are_read_only_from_trusted_proxies() {
        for (peer, lines, expected) in [
            (
                "203.0.113.9",
                &["x-forwarded-for: 198.51.100.1"][..],
                "203.0.113.9 - - -",
            ),
            (
                "203.0.113.9",
                &[
                    "x-forwarded-proto: https",
                    "forwarded: for=10.0.0.1;proto=https;host=a",
                ],
                "203.0.113.9 - - -",
            ),
            (
                "127.0.0.1",
                &["x-forwarded-for: 198.51.100.1"],
                "198.51.100.1 - - -",
            ),
            (
                "::ffff:127.0.0.1",
                &["x-forwarded-for: 198.51.100.1"],
                "198.51.100.1 - - -",
            ),
            (
                "127.0.0.1",
                &["x-forwarded-for: ::ffff:198.51.100.1"],
                "198.51.100.1 - - -",
            ),
            // The visitor has forged the first elements of `X-Forwarded-For`.
            (
                "127.0.0.1",
                &[
                    "x-forwarded-for: 6.6.6.6",
                    "x-forwarded-for: 10.0.0.1, 198.51.100.1, 10.0.0.1",
                ],
                "198.51.100.1 - - -",
            ),
            (
                "127.0.0.1",
                &["x-forwarded-for: 198.51.100.1:555"],
                "198.51.100.1 - - -",
            ),
            (
                "127.0.0.1",
                &["x-forwarded-for: [2001:db9::1]:555"],
                "2001:db9::1 - - -",
            ),
            (
                "127.0.0.1",
                &["x-forwarded-for: [2001:db9::1]"],
                "2001:db9::1 - - -",
            ),
            (
                "127.0.0.1",
                &["x-forwarded-for: 198.51.100.1, unknown"],
                "127.0.0.1 - - -",
            ),
            (
                "127.0.0.1",
                &["x-forwarded-for: 198.51.100.1, "],
                "127.0.0.1 - - -",
            ),
            ("127.0.0.1", &[], "127.0.0.1 - - -"),
            // The visitor's own address is in the trusted proxy network.
            (
                "127.0.0.1",
                &["x-forwarded-for: 10.0.0.1"],
                "10.0.0.1 - - -",
            ),
        ] {
            assert_eq!(visitor(peer, lines), expected, "{peer} {lines:?}");
        }
    }

    #[test]
    fn scheme_host_and_port_come_from_the_visitors_own_connection() {
        for (lines, expected) in [
            (
                &[
                    "x-forwarded-for: 192.0.2.1",
                    "x-forwarded-proto: HTTPS",
                    "x-forwarded-host: www.test:8443",
                    "x-forwarded-port: 8443",
                ][..],
                "192.0.2.1 https www.test:8443 8443",
            ),
            // Apache and other proxies append to `X-Forwarded-Proto` and `X-Forwarded-Host`, as to `X-Forwarded-For`.
            (
                &[
                    "x-forwarded-for: 192.0.2.1, 10.0.0.1",
                    "x-forwarded-proto: forged, https, http",
                    "x-forwarded-host: forged.test, www.test, inner.test",
                ],
                "192.0.2.1 https www.test -",
            ),
            (
                &[
                    "x-forwarded-for: 192.0.2.1",
                    "x-forwarded-proto: https, http",
                ],
                "192.0.2.1 http - -",
            ),
            // The second proxy passes on the first proxy's `X-Forwarded-Proto` unchanged.
            (
                &[
                    "x-forwarded-for: 192.0.2.1, 10.0.0.1",
                    "x-forwarded-proto: https",
                ],
                "192.0.2.1 https - -",
            ),
            (&["x-forwarded-proto: wss"], "127.0.0.1 https - -"),
            (
                &["x-forwarded-proto: gopher", "x-forwarded-port: 99999"],
                "127.0.0.1 - - -",
            ),
        ] {
            assert_eq!(visitor("127.0.0.1", lines), expected, "{lines:?}");
        }
    }

    #[test]
    fn forwarded_follows_rfc_7239() {
        for (lines, expected) in [
            // Examples from RFC 7239 §4.
            (&["forwarded: for=\"_gazonk\""][..], "127.0.0.1 - - -"),
            (
                &["forwarded: For=\"[2001:db9:cafe::17]:4711\""],
                "2001:db9:cafe::17 - - -",
            ),
            (
                &["forwarded: for=192.0.2.60;proto=http;by=203.0.113.43"],
                "192.0.2.60 http - -",
            ),
            (
                &["forwarded: for=192.0.2.43, for=198.51.100.17"],
                "198.51.100.17 - - -",
            ),
            // RFC 7239 §7.1: several `Forwarded` header lines form one list.
            (
                &["forwarded: for=192.0.2.43", "forwarded: for=10.0.0.17"],
                "192.0.2.43 - - -",
            ),
            (
                &[
                    "forwarded: for=192.0.2.43;proto=https;host=\"www.test:444\", for=10.0.0.17;proto=http",
                ],
                "192.0.2.43 https www.test:444 -",
            ),
            (
                &["forwarded: for=192.0.2.43;proto=https, for=unknown"],
                "127.0.0.1 - - -",
            ),
            (
                &["forwarded: by=\"a,b;for=6.6.6.6\";for=192.0.2.43"],
                "192.0.2.43 - - -",
            ),
            // An unclosed quote from the visitor does not hide the proxy's own element.
            (
                &["forwarded: for=\"10.0.0.1, for=192.0.2.43"],
                "192.0.2.43 - - -",
            ),
            (
                &["forwarded: for=\"\\\", for=\"192.0.2.43\""],
                "192.0.2.43 - - -",
            ),
            (&["forwarded: proto=https"], "127.0.0.1 https - -"),
            // `X-Forwarded-…` takes precedence over `Forwarded`, separately for each value.
            (
                &[
                    "forwarded: for=10.0.0.1;proto=http",
                    "x-forwarded-for: 192.0.2.43",
                ],
                "192.0.2.43 http - -",
            ),
            (
                &[
                    "forwarded: for=192.0.2.43;proto=http",
                    "x-forwarded-proto: https",
                ],
                "192.0.2.43 https - -",
            ),
        ] {
            assert_eq!(visitor("127.0.0.1", lines), expected, "{lines:?}");
        }
    }

    #[test]
    fn the_number_of_hops_is_bounded() {
        let all = ["10.0.0.1"; 4 * PROXIES_MAX].join(", ");
        let line = format!("x-forwarded-for: 192.0.2.1, {all}");
        assert_eq!(visitor("127.0.0.1", &[&line]), "10.0.0.1 - - -");
    }
}
