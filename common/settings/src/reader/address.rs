//! Validates configured addresses of other nodes. No I/O.

use std::net::Ipv6Addr;

/// Returns why `text` is not a valid `host:port` and what to write instead, or `None` if it is valid. `default_port` is
/// the default port to suggest.
pub(super) fn address_error(text: &str, default_port: u16) -> Option<String> {
    let bare = text.split_once("://").map_or(text, |(_, rest)| rest);
    let bare = bare.trim().trim_end_matches('/');
    let is_port = |port: &str| port.parse::<u16>().is_ok_and(|port| port != 0);
    let has_port = |text: &str| text.rsplit_once(':').is_some_and(|(_, port)| is_port(port));
    if bare.parse::<Ipv6Addr>().is_ok() {
        // If an IPv6 address without brackets ends in the default port, take that as the port, not as its last group.
        let with_port = bare.strip_suffix(&format!(":{default_port}"));
        let host = with_port.filter(|host| host.parse::<Ipv6Addr>().is_ok());
        return Some(format!(
            "{text:?} needs brackets and a port, such as \"[{}]:{default_port}\"",
            host.unwrap_or(bare)
        ));
    }
    let is_host = |host: &str| {
        let inner = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
        // The interface of a link-local address: `[fe80::1%2]`.
        let inner = inner.map(|address| address.split_once('%').map_or(address, |(ip, _)| ip));
        match inner {
            Some(address) => address.parse::<Ipv6Addr>().is_ok(),
            None => {
                let fits = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
                !host.is_empty() && host.chars().all(fits)
            }
        }
    };
    match bare.rsplit_once(':') {
        Some((host, port)) if is_host(host) && is_port(port) => match bare == text {
            true if matches!(host, "0.0.0.0" | "[::]") => Some(format!(
                "{text:?} is a wildcard listen address; use the machine's host name or IP address"
            )),
            true => None,
            false => Some(format!("{text:?} must be only host:port; write {bare:?}")),
        },
        _ if is_host(bare) && !has_port(bare) => Some(format!(
            "{text:?} has no port; write \"{bare}:{default_port}\""
        )),
        _ => Some(format!("{text:?} is not host:port")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_host_and_a_port() {
        for good in [
            "a:1",
            "fra-1.example.com:7946",
            "10.0.0.1:80",
            "[::1]:80",
            "[fe80::1%2]:7946",
            "A_b:65535",
        ] {
            assert_eq!(address_error(good, 7946), None, "{good}");
        }
        for (text, hint) in [
            (
                "fra-1.example.com",
                "has no port; write \"fra-1.example.com:7946\"",
            ),
            ("10.0.0.1", "write \"10.0.0.1:7946\""),
            ("[2001:db8::1]", "write \"[2001:db8::1]:7946\""),
            ("2001:db8::1", "such as \"[2001:db8::1]:7946\""),
            ("2001:db8::1:7946", "such as \"[2001:db8::1]:7946\""),
            ("2001:db8::1:7947", "such as \"[2001:db8::1:7947]:7946\""),
            ("http://a.example:7946/", "write \"a.example:7946\""),
            ("https://a.example", "write \"a.example:7946\""),
            (" a:1", "write \"a:1\""),
            ("0.0.0.0:7946", "is a wildcard listen address"),
            ("[::]:7946", "is a wildcard listen address"),
            ("a:0", "is not host:port"),
            ("a:70000", "is not host:port"),
            (":7946", "is not host:port"),
            ("{host}:7946", "is not host:port"),
            ("$IP:7946", "is not host:port"),
            ("<ip>:7946", "is not host:port"),
            ("%i:7946", "is not host:port"),
            ("a:1, b:2", "is not host:port"),
            ("", "is not host:port"),
        ] {
            let found = address_error(text, 7946).unwrap_or_default();
            assert!(found.contains(hint), "{text:?}: {found}");
        }
    }
}
