//! Turns the scopes of a purge request into hashes. No I/O.

use std::{borrow::Cow, collections::BTreeSet, iter};

use serde::{Deserialize, Serialize};
use settings::{
    host::normal_host,
    path::{decode_basic_punctuation, decode_punctuation, without_dot_segments},
};

use super::{Position, Record, Scope};

/// A source of the sites' cache key rules.
pub trait Canonicalizer {
    /// Returns the path and query `sent` in the form used by the cache keys of `site`.
    fn canonicalize(&self, site: &str, sent: &str) -> CanonicalTarget;
}

/// A path and query in the form of cache keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CanonicalTarget {
    /// The canonical path and query, for a site without query rules.
    AsSent(Vec<u8>),
    /// The path and query before and after the site's query rules are applied.
    Ruled {
        /// The canonical path and query, before the site's query rules.
        canonical: Vec<u8>,
        /// The path and query after the site's query rules are applied.
        ruled: Vec<u8>,
    },
    /// The canonical form, for a site that is unknown here and whose rules are therefore unknown.
    Unknown(Vec<u8>),
}

impl CanonicalTarget {
    fn canonical(&self) -> &[u8] {
        match self {
            Self::AsSent(canonical) | Self::Ruled { canonical, .. } | Self::Unknown(canonical) => {
                canonical
            }
        }
    }
}

/// A [`Record`] with hashed scopes, ready for a [`PurgeTable`](super::PurgeTable).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The record's position in the log.
    pub at: Position,
    /// The sequence number of the previous record in the same log.
    pub prev: u64,
    /// The site's name.
    pub site: String,
    /// Whether the objects only become stale.
    pub soft: bool,
    /// The hashed scopes.
    pub marks: Vec<Mark>,
}

/// A purge scope (a URL, prefix, tag or whole site) as the purge table stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Mark {
    /// All objects of the site.
    All,
    /// The URL or tag with this hash.
    Exact(u128),
    /// URLs whose prefix has this hash.
    Prefix {
        /// The hash.
        hash: u128,
        /// The length of the prefix, in bytes.
        length: u16,
    },
}

/// The kind of a hashed scope. It is part of the hash input, so that different kinds never share a hash.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Url = 1,
    Prefix = 2,
    Tag = 3,
}

/// Starts a hash for a `kind` and a `host`. An empty host means all hosts.
pub(super) fn hasher(kind: Kind, host: &str) -> blake3::Hasher {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[kind as u8]);
    hasher.update(&(host.len() as u64).to_le_bytes());
    hasher.update(host.as_bytes());
    hasher
}

/// Returns the first 128 bits of the hash.
pub(super) fn half(hasher: &blake3::Hasher) -> u128 {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    u128::from_le_bytes(bytes)
}

pub(super) fn hash(kind: Kind, host: &str, text: &[u8]) -> u128 {
    let mut hasher = hasher(kind, host);
    hasher.update(text);
    half(&hasher)
}

impl Step {
    /// Hashes the scopes of `record`.
    ///
    /// A URL gets one mark for its form under the site's rules and one for the form in the request, because objects may
    /// be stored under either, plus marks for other spellings. The marks never match fewer objects than requested. They
    /// may match more if the site's rules are unknown, or if a prefix ends inside a query.
    pub fn of(record: &Record, canonicalizer: &impl Canonicalizer) -> Self {
        let purge = &record.purge;
        let mut marks = BTreeSet::new();
        for scope in &purge.scopes {
            match scope {
                Scope::All => {
                    marks.insert(Mark::All);
                }
                Scope::Tag(tag) => {
                    marks.insert(Mark::Exact(hash(Kind::Tag, "", tag.as_bytes())));
                }
                Scope::Url(url) => {
                    let (host, target) = split(url);
                    let named = canonicalizer.canonicalize(&purge.site, target);
                    marks.extend(exact(&host, named.canonical()));
                    match &named {
                        CanonicalTarget::AsSent(_) => {}
                        CanonicalTarget::Ruled { ruled, .. } => marks.extend(exact(&host, ruled)),
                        CanonicalTarget::Unknown(canonical) => {
                            if let Some(path) = path_before_query(canonical) {
                                marks.extend(exact(&host, path));
                                marks.insert(prefix(&host, &with_query_separator(path)));
                            }
                        }
                    }
                }
                Scope::Prefix(text) => {
                    let (host, start) = split(text);
                    let named = canonicalizer.canonicalize(&purge.site, start);
                    // Also use the prefix as written, because it may end inside a percent-encoded character.
                    for start in spellings(named.canonical()) {
                        let start = &*start;
                        // A prefix may end inside a segment: `/.` is a prefix of `/.well-known`.
                        if !start.ends_with(b".") {
                            let plain = resolved(start);
                            marks.extend(plain.map(|plain| prefix(&host, &plain)));
                        }
                        match (path_before_query(start), &named) {
                            (None, _) | (_, CanonicalTarget::AsSent(_)) => {
                                marks.insert(prefix(&host, start));
                            }
                            // The site's rules may reorder or drop the query, so match the path with any query or none.
                            (Some(path), _) => {
                                marks.extend(exact(&host, path));
                                marks.insert(prefix(&host, &with_query_separator(path)));
                            }
                        }
                    }
                }
            }
        }
        Self {
            at: record.at,
            prev: record.prev,
            site: purge.site.clone(),
            soft: purge.soft,
            marks: marks.into_iter().collect(),
        }
    }
}

/// Removes dot segments (RFC 3986 §6.2.2.3) and an empty query from a target. Returns `None` if it has neither.
///
/// A cache key keeps the path as sent, because an origin may respond differently to `/a/../b` and `/b`, and its
/// response to one must not be served for the other. A purge of either form matches both, so it never misses an object.
fn resolved(target: &[u8]) -> Option<Vec<u8>> {
    let end = target
        .iter()
        .position(|byte| *byte == b'?')
        .unwrap_or(target.len());
    let (path, query) = target.split_at(end);
    let query = if query == b"?" { &[][..] } else { query };
    let plain = without_dot_segments(path);
    (plain.len() + query.len() < target.len()).then(|| [&plain, query].concat())
}

/// Returns the purge table keys for a URL in all its [`forms`]. This version needs only the decoded forms, but a node
/// that is rolled back to the first preview release reads the same table, and looks up a URL only as it was sent.
fn exact(host: &str, target: &[u8]) -> Vec<Mark> {
    let marks = forms(target).map(|target| Mark::Exact(hash(Kind::Url, host, &target)));
    marks.collect()
}

/// Returns the forms of an object's URL that a purge may match: its [`spellings`], with and without dot segments.
pub(super) fn forms(target: &[u8]) -> impl Iterator<Item = Cow<'_, [u8]>> {
    spellings(target).flat_map(|target| {
        let resolved = resolved(&target).map(Cow::<[u8]>::Owned);
        iter::once(target).chain(resolved)
    })
}

/// Returns a target as it is, and with punctuation decoded where that differs.
fn spellings(target: &[u8]) -> impl Iterator<Item = Cow<'_, [u8]>> {
    let basic = decode_basic_punctuation(target);
    let plain = Some(decode_punctuation(target)).filter(|plain| plain.len() < basic.len());
    let basic = Some(basic).filter(|basic| basic.len() < target.len());
    iter::once(Cow::Borrowed(target)).chain(basic).chain(plain)
}

/// Returns the purge table key for the URL prefix `text`. An overlong prefix is truncated, so it purges more.
fn prefix(host: &str, text: &[u8]) -> Mark {
    let length = u16::try_from(text.len()).unwrap_or(u16::MAX);
    let text = &text[..usize::from(length)];
    Mark::Prefix {
        hash: hash(Kind::Prefix, host, text),
        length,
    }
}

/// Returns the path of a target that has a query, or `None` if it has no query.
fn path_before_query(target: &[u8]) -> Option<&[u8]> {
    let at = target.iter().position(|byte| *byte == b'?')?;
    Some(&target[..at])
}

fn with_query_separator(path: &[u8]) -> Vec<u8> {
    [path, b"?"].concat()
}

/// Splits a scope into its normalized host (empty for all hosts) and its path and query.
fn split(text: &str) -> (String, &str) {
    let Some(rest) = text.strip_prefix("//") else {
        return (String::new(), text);
    };
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (host, target) = rest.split_at(end);
    (normal_host(host), target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dot_segments_and_an_empty_query_are_removed() {
        for (target, plain) in [
            ("/d/../dd", Some("/dd")),
            ("/d/./dd", Some("/d/dd")),
            ("/a/b/c/./../../g", Some("/a/g")),
            ("/../../g", Some("/g")),
            ("/a/..", Some("/")),
            ("/a/b/.", Some("/a/b/")),
            ("/a/b/..", Some("/a/")),
            ("/..", Some("/")),
            ("/a/../b?x=/../y", Some("/b?x=/../y")),
            ("/a//../b", Some("/a/b")),
            ("/g?", Some("/g")),
            ("/./g?", Some("/g")),
            ("/g", None),
            ("/g?x", None),
            ("/g??", None),
            ("/g?a=/../", None),
            ("/.a/..b/c.", None),
            ("/", None),
        ] {
            let found = resolved(target.as_bytes());
            let found = found
                .as_deref()
                .map(|text| std::str::from_utf8(text).unwrap());
            assert_eq!(found, plain, "{target}");
        }
    }
}
