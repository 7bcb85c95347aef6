//! Absolute URLs in header values: their position, scheme, host and port. No I/O and no allocation.

use std::ops::Range;

use serve::visitor::Scheme;

/// How a header holds its URLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    /// The value is one URL.
    Single,
    /// A delay followed by a URL, as in `Refresh: 5; url="http://…"`.
    Refresh,
    /// URLs in angle brackets, as in `Link` (RFC 8288 §3) and `If` (RFC 4918 §10.4).
    Bracketed,
}

/// An absolute URL, or `//host/path`, in a header value.
#[derive(Debug)]
pub(super) struct Url<'v> {
    pub scheme: Scheme,
    /// The host, in its original case and without a trailing dot.
    pub host: &'v str,
    pub port: u16,
    /// The position of scheme, host and port in the value.
    pub base: Range<usize>,
}

/// Returns the HTTP and HTTPS URLs in `value`, in order. `//host/path` has the scheme of the `request`.
pub(super) fn urls(value: &[u8], syntax: Syntax, request: Scheme) -> impl Iterator<Item = Url<'_>> {
    let (single, list) = match syntax {
        Syntax::Single => (Some(0), &[][..]),
        Syntax::Refresh => (Some(refresh_start(value)), &[][..]),
        Syntax::Bracketed => (None, value),
    };
    let starts = single.into_iter().chain(bracketed_starts(list));
    starts.filter_map(move |start| Url::parse(value, start, request))
}

impl<'v> Url<'v> {
    fn parse(value: &'v [u8], start: usize, request: Scheme) -> Option<Self> {
        let schemes = [
            ("https://", Scheme::Https),
            ("http://", Scheme::Http),
            ("//", request),
        ];
        let (rest, scheme) = schemes
            .into_iter()
            .find_map(|(prefix, scheme)| Some((strip_prefix(&value[start..], prefix)?, scheme)))?;
        let authority = rest.split(|byte| b"/?#>\"', \t".contains(byte)).next()?;
        let (host, port) = host_and_port(std::str::from_utf8(authority).ok()?)?;
        Some(Self {
            scheme,
            host,
            port: port.unwrap_or_else(|| scheme.default_port()),
            base: start..value.len() - rest.len() + authority.len(),
        })
    }

    /// Checks whether the URL's host is `host`, which has no port.
    pub(super) fn has_host(&self, host: &str) -> bool {
        self.host.eq_ignore_ascii_case(host)
    }

    /// Checks whether the URL's port is the default for its scheme.
    pub(super) fn has_default_port(&self) -> bool {
        self.port == self.scheme.default_port()
    }
}

/// Splits an authority into its host, without a trailing dot, and its port. Returns `None` if it has a user name or an
/// invalid port.
pub(super) fn host_and_port(authority: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, "")) => (host, None),
        Some((host, port)) if !port.ends_with(']') => (host, Some(port.parse().ok()?)),
        _ => (authority, None),
    };
    let host = host.strip_suffix('.').unwrap_or(host);
    (!host.is_empty() && !host.contains('@')).then_some((host, port))
}

/// Returns the position of the URL in `Refresh`. Browsers accept it without `url=` too.
pub(super) fn refresh_start(value: &[u8]) -> usize {
    let rest = skip(value, b"0123456789.;, \t");
    let rest = strip_prefix(rest, "url").unwrap_or(rest);
    value.len() - skip(rest, b"=\"' \t").len()
}

/// The parameters of a link that hold URLs. Others, such as `rel`, may hold a URI that only is an identifier.
const URL_PARAMETERS: [&str; 2] = ["anchor=", "imagesrcset="];

/// Returns the positions at which a URL may start in `Link` or `If`. The brackets within the parentheses of `If` hold
/// lock tokens, which are opaque.
fn bracketed_starts(value: &[u8]) -> impl Iterator<Item = usize> {
    #[derive(Clone, Copy)]
    enum Within {
        Nothing,
        Brackets,
        Text,
        Escape,
        UrlList,
    }
    let mut within = Within::Nothing;
    let mut is_condition = false;
    value.iter().enumerate().filter_map(move |(at, byte)| {
        let follows = |name: &str| {
            let start = at.checked_sub(name.len());
            start.is_some_and(|start| strip_prefix(&value[start..], name).is_some())
        };
        let (next, starts) = match (within, byte) {
            (Within::Nothing, b'(' | b')') => {
                is_condition = *byte == b'(';
                (within, false)
            }
            (Within::Nothing, b'<') => (Within::Brackets, !is_condition),
            (Within::Nothing, b'"') if URL_PARAMETERS.into_iter().any(follows) => {
                (Within::UrlList, true)
            }
            (Within::Nothing, b'"') | (Within::Escape, _) => (Within::Text, false),
            (Within::Text, b'\\') => (Within::Escape, false),
            (Within::UrlList, b',' | b' ') => (within, true),
            (Within::Brackets, b'>') | (Within::Text | Within::UrlList, b'"') => {
                (Within::Nothing, false)
            }
            _ => (within, false),
        };
        within = next;
        starts.then_some(at + 1)
    })
}

/// Removes `prefix`, ignoring case.
fn strip_prefix<'t>(text: &'t [u8], prefix: &str) -> Option<&'t [u8]> {
    let (start, rest) = text.split_at_checked(prefix.len())?;
    start
        .eq_ignore_ascii_case(prefix.as_bytes())
        .then_some(rest)
}

fn skip<'t>(text: &'t [u8], bytes: &[u8]) -> &'t [u8] {
    &text[text.iter().take_while(|byte| bytes.contains(byte)).count()..]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn urls_are_found_by_the_syntax_of_their_header() {
        use Syntax::{Bracketed, Refresh, Single};
        for (syntax, value, expected) in [
            (Single, "HTTP://A.:81/x", "HTTP://A.:81"),
            (Single, "//[::1]?x", "//[::1]"),
            (Single, "/to?http://a/", ""),
            (Single, "http://user:1@a/", ""),
            (Single, "http://a:99999/", ""),
            (Refresh, "0.5 ; URL = 'http://a'", "http://a"),
            (Refresh, "0;http://a/", "http://a"),
            (Refresh, "0; url=/to?url=http://a/", ""),
            (Bracketed, "<http://a/(,\">,</x>, <//b>", "http://a //b"),
            (Bracketed, r#"</>; title="\"<//a>", <//b>"#, "//b"),
            (Bracketed, r#"</>; rel="//a"; Anchor="//b""#, "//b"),
            (Bracketed, r#"<>;imagesrcset="//a/ 1x,//b 2x""#, "//a //b"),
            (Bracketed, r#"<//a> ([")"] <//b>) <//c> (<x>)"#, "//a //c"),
        ] {
            let found = urls(value.as_bytes(), syntax, Scheme::Http);
            let found: Vec<_> = found.map(|url| &value[url.base]).collect();
            assert_eq!(found.join(" "), expected, "{value}");
        }
    }

    proptest! {
        /// The URLs found in a header value must not overlap, because callers copy the text between them.
        #[test]
        fn urls_never_overlap(value in r#"(//|http://|anchor=|url=|[a1:<>()", \\]){0,16}"#) {
            for syntax in [Syntax::Single, Syntax::Refresh, Syntax::Bracketed] {
                let mut end = 0;
                for url in urls(value.as_bytes(), syntax, Scheme::Http) {
                    prop_assert!(end <= url.base.start && url.base.end <= value.len());
                    end = url.base.end;
                }
            }
        }
    }
}
