//! Which of a response's cache directives apply: those of a targeted header (RFC 9213) if there is one, otherwise
//! `Cache-Control`. The only file in this crate that uses sfv; [`object::integrity`] does too.

use http::{HeaderName, header};
use sfv::{BareItem, Dictionary, ListEntry, Parser};

use super::{
    directives::{Argument, CacheControl},
    rules::SURROGATE_CONTROL,
};
use crate::headers::{HeaderLines, members, split_once};

/// The directives that govern a response, and the header that they came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GoverningDirectives {
    /// The directives.
    pub directives: CacheControl,
    /// The header that contains them.
    pub header: HeaderName,
}

impl GoverningDirectives {
    /// Selects the first of `targets` that is present, non-empty and valid (RFC 9213 §2.2), or else `Cache-Control`.
    pub fn of(headers: &impl HeaderLines, targets: &[HeaderName]) -> Self {
        for header_name in targets {
            if !headers.has(header_name) {
                continue;
            }
            let directives = if header_name == SURROGATE_CONTROL {
                surrogate(headers)
            } else {
                targeted(headers, header_name)
            };
            if let Some(directives) = directives {
                let header_name = header_name.clone();
                return Self {
                    directives,
                    header: header_name,
                };
            }
        }
        Self {
            directives: CacheControl::of(headers),
            header: header::CACHE_CONTROL,
        }
    }

    /// Checks whether `Cache-Control` and `Expires` must be ignored (RFC 9213 §2.2).
    pub(super) fn is_targeted(&self) -> bool {
        self.header != header::CACHE_CONTROL
    }
}

/// Parses a targeted header, which is a Dictionary (RFC 9213 §2.1). Returns `None` if it is empty or malformed: it then
/// counts as absent. A directive with a value of the wrong type takes its strictest meaning, as in `Cache-Control`.
fn targeted(headers: &impl HeaderLines, header_name: &HeaderName) -> Option<CacheControl> {
    let mut joined: Vec<u8> = Vec::new();
    for line in headers.lines(header_name) {
        if !joined.is_empty() {
            joined.extend_from_slice(b", "); // RFC 9651 §4.2
        }
        joined.extend_from_slice(line);
    }
    let dictionary: Dictionary = Parser::new(&joined).parse().ok()?;
    if dictionary.is_empty() {
        return None;
    }
    let mut directives = CacheControl::default();
    for (name, value) in &dictionary {
        // Parameters are ignored (RFC 9213 §2.1).
        let argument = match value {
            ListEntry::InnerList(_) => Argument::Malformed,
            ListEntry::Item(item) => match &item.bare_item {
                BareItem::Boolean(true) => Argument::None,
                BareItem::Boolean(false) => continue,
                BareItem::Integer(number) => Argument::Text(number.to_string().into_bytes().into()),
                // Only header names may be Strings (RFC 9111 §5.2.2.4, §5.2.2.7); numbers may not.
                BareItem::String(names) if matches!(name.as_str(), "no-cache" | "private") => {
                    Argument::Text(names.as_str().as_bytes().into())
                }
                BareItem::Token(token) => Argument::Text(token.as_str().as_bytes().into()),
                _ => Argument::Malformed,
            },
        };
        directives.add(name.as_str().as_bytes(), argument);
    }
    Some(directives)
}

/// Parses `Surrogate-Control` (Edge Architecture Specification 1.0 §2.1): `no-store`, and `max-age=60` or
/// `max-age=60+30`, where the second number is the stale-while-revalidate window. Fastly also uses the RFC 5861
/// directives in it. Directives about content (`content="ESI/1.0"`) or for another surrogate (`max-age=60;other`) are
/// ignored.
///
/// Returns `None` if there is no caching directive, or if `Cache-Control` has `private`: sites add this header to all
/// their responses, and rely on that.
fn surrogate(headers: &impl HeaderLines) -> Option<CacheControl> {
    let general = CacheControl::of(headers);
    if general.private {
        return None;
    }
    let mut directives = CacheControl {
        withheld: general.withheld,
        ..CacheControl::default()
    };
    let mut found = false;
    let name = SURROGATE_CONTROL;
    for member in headers.lines(&name).flat_map(members) {
        if member.contains(&b';') {
            continue;
        }
        let parts = split_once(member, b'=');
        let name = parts.map_or(member, |(name, _)| name).to_ascii_lowercase();
        let value = parts.map(|(_, value)| value);
        let text = |bytes: &[u8]| Argument::Text(bytes.to_vec().into());
        match (&name[..], value) {
            (b"no-store", _) => directives.add(b"no-store", Argument::None),
            (b"max-age", Some(value)) => {
                let extended = split_once(value, b'+');
                directives.add(&name, text(extended.map_or(value, |(age, _)| age)));
                if let Some((_, extension)) = extended {
                    directives.add(b"stale-while-revalidate", text(extension));
                }
            }
            (b"stale-while-revalidate" | b"stale-if-error", Some(value)) => {
                directives.add(&name, text(value));
            }
            _ => continue,
        }
        found = true;
    }
    found.then_some(directives)
}

/// Parses arbitrary bytes as targeted headers, one line each, and checks the invariants. For fuzzing; panics on a
/// defect.
#[doc(hidden)]
pub fn fuzz_targeted(data: &[u8]) {
    use super::{directives::SECONDS_MAX, rules::CDN_CACHE_CONTROL};
    let mut headers = http::HeaderMap::new();
    for line in data.split(|b| *b == b'\n').take(64) {
        if let Ok(value) = http::HeaderValue::from_bytes(line) {
            headers.append(CDN_CACHE_CONTROL, value.clone());
            headers.append(SURROGATE_CONTROL, value);
        }
    }
    for header_name in [CDN_CACHE_CONTROL, SURROGATE_CONTROL] {
        let found = GoverningDirectives::of(&headers, std::slice::from_ref(&header_name));
        assert!(!found.is_targeted() || found.header == header_name);
        assert!(found.directives.max_age.is_none_or(|s| s <= SECONDS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue};

    use super::{super::rules::CDN_CACHE_CONTROL, *};

    fn governing(header_map: &[(&'static str, &str)]) -> GoverningDirectives {
        let mut headers = HeaderMap::new();
        for (name, value) in header_map {
            headers.append(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        GoverningDirectives::of(&headers, &[CDN_CACHE_CONTROL, SURROGATE_CONTROL])
    }

    #[test]
    fn valid_targeted_header_takes_precedence() {
        const CDN: &str = "cdn-cache-control";
        let text = |value: &str| CacheControl::parse([value.as_bytes()]);
        for (lines, expected) in [
            // Targeted cache-control headers are parsed as structured dictionaries (RFC 9213 §2.1, §2.2).
            (vec!["max-age=60"], Some("max-age=60")),
            (
                vec!["max-age=60, must-revalidate"],
                Some("max-age=60, must-revalidate"),
            ),
            (vec!["max-age=60", "no-store"], Some("max-age=60, no-store")),
            (vec!["foobar, max-age=60"], Some("max-age=60")),
            (vec!["max-age=60;a=b;c, b=(1 2)"], Some("max-age=60")),
            (
                vec!["private=\"x-a\", max-age=1"],
                Some("private=\"x-a\", max-age=1"),
            ),
            (vec!["no-store=?0, max-age=60"], Some("max-age=60")),
            (vec!["foo"], Some("foo")),
            // If a directive is repeated, the last one applies (RFC 9651 §4.2.2).
            (vec!["max-age=60, max-age=30"], Some("max-age=30")),
            // A value of the wrong type takes the strictest meaning.
            (vec!["max-age=\"60\""], Some("max-age=0")),
            (vec!["max-age=60.5"], Some("max-age=0")),
            (vec!["max-age=-60"], Some("max-age=0")),
            (vec!["max-age"], Some("max-age=0")),
            (vec!["no-store=1"], Some("no-store")),
            // An empty or malformed header counts as absent.
            (vec![""], None),
            (vec!["max-age=60,"], None),
            (vec!["max-age=60, &"], None),
            (vec!["Max-Age=60"], None),
            (vec!["max-age= 60"], None),
            (vec!["max-age=60;"], None),
            (vec!["max-age=60", "é"], None),
        ] {
            let headers: Vec<_> = lines.iter().map(|line| (CDN, *line)).collect();
            let mut headers = headers.clone();
            headers.push(("cache-control", "no-cache"));
            let found = governing(&headers);
            assert_eq!(found.is_targeted(), expected.is_some(), "{lines:?}");
            assert_eq!(
                found.directives,
                text(expected.unwrap_or("no-cache")),
                "{lines:?}"
            );
        }
    }

    #[test]
    fn parses_surrogate_control() {
        let text = |value: &str| CacheControl::parse([value.as_bytes()]);
        // `Surrogate-Control` values, as defined in Edge Architecture Specification 1.0 §2.1.
        for (value, expected) in [
            ("max-age=60", Some("max-age=60")),
            ("Max-Age=60", Some("max-age=60")),
            (
                "max-age=60+30",
                Some("max-age=60, stale-while-revalidate=30"),
            ),
            ("no-store, content=\"ESI/1.0\"", Some("no-store")),
            (
                "max-age=60, stale-if-error=9",
                Some("max-age=60, stale-if-error=9"),
            ),
            ("max-age=60;other", None),
            ("no-store;abc, max-age=9", Some("max-age=9")),
            ("content=\"ESI/1.0\"", None),
            ("content=\"max-age=60, no-store\"", None),
            ("no-store-remote", None),
            ("max-age=x", Some("max-age=0")),
            ("", None),
        ] {
            let found = governing(&[("surrogate-control", value), ("cache-control", "no-cache")]);
            assert_eq!(found.is_targeted(), expected.is_some(), "{value}");
            assert_eq!(
                found.directives,
                text(expected.unwrap_or("no-cache")),
                "{value}"
            );
        }
        for (general, expected) in [
            ("private", "private"),
            ("private=x-user", "max-age=60, private=x-user"),
        ] {
            let found = governing(&[
                ("surrogate-control", "max-age=60"),
                ("cache-control", general),
            ]);
            assert_eq!(found.directives, text(expected));
        }
    }

    #[test]
    fn cdn_cache_control_takes_precedence_over_surrogate_control() {
        let both = [
            ("surrogate-control", "max-age=1"),
            ("cdn-cache-control", "max-age=2"),
        ];
        assert_eq!(governing(&both).header, CDN_CACHE_CONTROL);
        let broken = [
            ("surrogate-control", "max-age=1"),
            ("cdn-cache-control", "max-age="),
        ];
        assert_eq!(governing(&broken).header, SURROGATE_CONTROL);
    }
}
