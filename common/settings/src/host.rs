//! Host name normalization, and the host patterns of sites: `www.example.com`, `*.example.com`, `*`, or an IPv6 address
//! in brackets. The only file that uses the idna crate. No I/O.

use std::{borrow::Cow, net::Ipv6Addr};

use crate::pattern::{self, without_invisible};

/// Maximum length of a host name (RFC 1035 §2.3.4, without the trailing dot), and of one label.
const HOST_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// Normalizes a host for cache keys: lower case, without port or trailing dot.
pub fn normal_host(host: &str) -> String {
    let name = without_port(host.trim());
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

/// Converts user input to a host pattern: `https://Bücher.example:443/` becomes `xn--bcher-kva.example`. Validate the
/// result with [`host_error`].
pub fn parse_host_input(text: &str) -> String {
    let mut cleaned = without_invisible(text);
    if !cleaned.is_ascii() {
        // Typographic dashes are never valid in a host, so a hyphen was meant.
        cleaned = Cow::Owned(cleaned.replace(['\u{2013}', '\u{2014}', '\u{2212}'], "-"));
    }
    let host = without_port(without_scheme(&cleaned));
    if let Ok(address) = strip_brackets(host).parse::<Ipv6Addr>() {
        return format!("[{address}]");
    }
    let name = host.strip_suffix('.').filter(|name| *name != "*");
    let host = name.unwrap_or(host);
    if host.is_ascii() {
        return host.to_ascii_lowercase();
    }
    let (star, name) = match host.strip_prefix("*.") {
        Some(name) => ("*.", name),
        None => ("", host),
    };
    match idna::domain_to_ascii(name) {
        Ok(name) => format!("{star}{name}"),
        Err(_) => host.to_lowercase(),
    }
}

/// Converts user input to a host with its port. Input that is already valid in a URL is unchanged.
pub fn parse_authority_input(text: &str) -> String {
    let cleaned = without_invisible(text);
    let text = &*cleaned;
    let authority = without_scheme(text);
    let host = without_port(authority);
    if host.is_ascii() && host.parse::<Ipv6Addr>().is_err() {
        authority.to_owned()
    } else {
        format!("{}{}", parse_host_input(host), &authority[host.len()..])
    }
}

/// Strips what is often pasted along with a host and port: whitespace, quotes, a scheme and a trailing slash.
fn without_scheme(text: &str) -> &str {
    let text = pattern::trim_quotes(text);
    let begins = |scheme: &&str| {
        let begin = text.get(..scheme.len());
        begin.is_some_and(|begin| begin.eq_ignore_ascii_case(scheme))
    };
    let scheme = ["https://", "http://", "//"].into_iter().find(begins);
    let rest = &text[scheme.map_or(0, str::len)..];
    rest.strip_suffix('/').unwrap_or(rest)
}

/// Checks whether a host, with or without a port, matches one of `patterns`.
pub fn matches_any(host: &str, patterns: &[String]) -> bool {
    let host = normal_host(host);
    patterns.iter().any(|own| match own.strip_prefix('*') {
        None => *own == host,
        Some(end) => host.len() > end.len() && host.ends_with(end),
    })
}

/// Returns the host and port of an address, which is a URL or `host:port`.
pub fn authority(address: &str) -> &str {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    rest.split('/').next().unwrap_or_default()
}

/// Returns the host of an authority, without its port.
pub fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if !name.ends_with(':') && port.bytes().all(|b| b.is_ascii_digit()) => {
            if name.contains(':') && !name.ends_with(']') {
                host
            } else {
                name
            }
        }
        _ => host,
    }
}

/// Removes the brackets from an IPv6 address, as certificates and TLS require.
pub fn strip_brackets(host: &str) -> &str {
    let inner = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
    inner.unwrap_or(host)
}

/// Returns why `host` is not a valid host pattern, as a phrase like "is empty". Returns `None` if it is valid.
pub fn host_error(host: &str) -> Option<&'static str> {
    let name = host.strip_prefix("*.").unwrap_or(host);
    let is_v6 = || host.starts_with('[') && strip_brackets(host).parse::<Ipv6Addr>().is_ok();
    if host == "*" || is_v6() {
        return None;
    }
    let is_port = |end: &str| end.bytes().all(|b| b.is_ascii_digit());
    let has_port = host.rsplit_once(':').is_some_and(|(_, end)| is_port(end));
    Some(match host {
        "" => "is empty",
        _ if host.len() > HOST_BYTES_MAX => "is longer than 253 characters",
        _ if host.contains('/') => "is a URL; write only the host",
        _ if host.contains(char::is_whitespace) => {
            "contains a space; give each host its own list entry"
        }
        _ if has_port => "has a port; remove it, because a host matches on every port",
        _ if host.contains(|c: char| c.is_ascii_uppercase()) => "is not in lower case",
        _ if name.contains('*') => {
            "has a misplaced \"*\"; it is only allowed as the first label, as in \
             \"*.example.com\""
        }
        _ if name.is_empty() => "has no domain after \"*.\"",
        _ if host.starts_with('.') => {
            "begins with a dot; write \"example.com\" for the name itself, and \"*.example.com\" for its subdomains"
        }
        _ => return name.split('.').find_map(label_error),
    })
}

fn label_error(label: &str) -> Option<&'static str> {
    let fits = |b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    Some(match label {
        "" => "has an empty label: two dots in a row, or one at an end",
        _ if label.len() > LABEL_BYTES_MAX => "has a label of more than 63 characters",
        _ if label.starts_with('-') || label.ends_with('-') => {
            "has a label that begins or ends with '-'"
        }
        _ if !label.bytes().all(fits) => {
            "has characters other than a-z, 0-9, '-' and '_' (write it in Punycode)"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_input_is_normalized() {
        for (text, host) in [
            ("www.example.com", "www.example.com"),
            (" WWW.Example.com. ", "www.example.com"),
            ("https://www.example.com/", "www.example.com"),
            ("HTTP://www.example.com:8080", "www.example.com"),
            ("*.Example.com:443", "*.example.com"),
            ("*", "*"),
            ("Bücher.example", "xn--bcher-kva.example"),
            ("*.bücher.example", "*.xn--bcher-kva.example"),
            ("www\u{2011}a.example\u{200B}", "www-a.example"),
            ("www\u{2013}a.example", "www-a.example"),
            ("_a.test", "_a.test"),
            ("::1", "[::1]"),
            ("[2001:DB8::1]:80", "[2001:db8::1]"),
            ("2001:DB8:0::1", "[2001:db8::1]"),
            // Input that is still invalid is left for validation to reject.
            ("http://a.test/x", "a.test/x"),
            ("a b", "a b"),
            ("*.", "*."),
            ("", ""),
        ] {
            assert_eq!(parse_host_input(text), host, "{text}");
            assert_eq!(parse_host_input(host), host, "{host}");
        }
    }

    #[test]
    fn an_authority_keeps_its_port() {
        for (text, authority) in [
            ("WWW.example.com:8080", "WWW.example.com:8080"),
            ("https://www.example.com/", "www.example.com"),
            ("Bücher.example:8443", "xn--bcher-kva.example:8443"),
            ("backend:8080\u{200B}", "backend:8080"),
            ("::1", "[::1]"),
            ("[::1]:80", "[::1]:80"),
            ("", ""),
        ] {
            assert_eq!(parse_authority_input(text), authority, "{text}");
            assert_eq!(parse_authority_input(authority), authority, "{text}");
        }
    }

    #[test]
    fn host_patterns_must_be_valid_host_names() {
        for good in [
            "a",
            "a.test",
            "*.a.test",
            "*",
            "[::1]",
            "xn--caf-dma.test",
            "_a.test",
            "10.0.0.1",
        ] {
            assert_eq!(host_error(good), None, "{good}");
        }
        let long = format!("{}.test", "a.".repeat(130));
        let label = format!("{}.test", "a".repeat(64));
        for (bad, message) in [
            ("", "empty"),
            ("*.", "no domain"),
            ("a..b", "two dots"),
            (".a", "begins with a dot"),
            ("a.", "two dots"),
            ("a b", "space"),
            (" a.test", "space"),
            ("a.test:80", "port"),
            ("[::1]:80", "port"),
            ("[::g]", "characters other than"),
            ("http://a.test", "URL"),
            ("a.test/x", "URL"),
            ("A.test", "lower case"),
            ("a.*.test", "first label"),
            ("*a.test", "first label"),
            ("**", "first label"),
            ("café.test", "Punycode"),
            ("-n.test", "begins or ends"),
            ("*.n-.test", "begins or ends"),
            (&long, "253"),
            (&label, "63"),
        ] {
            let problem = host_error(bad).unwrap_or_default();
            assert!(problem.contains(message), "{bad:?}: {problem:?}");
        }
    }
}
