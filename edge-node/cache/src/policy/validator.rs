//! Validators: entity tags, modification dates, and when two of them match (RFC 9110 §8.8).

use http::{HeaderMap, HeaderName, HeaderValue, header};

pub use super::dates::{date, date_value};
use crate::headers::{HeaderLines, number, split_once};

/// An entity tag (RFC 9110 §8.8.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntityTag<'a> {
    /// Whether the tag is weak: it promises equivalent content, not identical bytes.
    pub weak: bool,
    /// The text between the quotes.
    pub opaque: &'a [u8],
    /// Whether the tag is quoted. Many servers omit the quotes, and their responses could never be validated if such
    /// tags were rejected. An unquoted tag matches only another unquoted one, and never strongly.
    pub quoted: bool,
}

impl<'a> EntityTag<'a> {
    /// Parses exactly one entity tag.
    pub fn parse(text: &'a [u8]) -> Option<Self> {
        match Self::read(text)? {
            (tag, []) => Some(tag),
            _ => None,
        }
    }

    /// Returns the ETag of a response; `None` if it has none, several, or a malformed one.
    pub fn of(response: &'a HeaderMap) -> Option<Self> {
        single_value(response, &header::ETAG).and_then(|value| Self::parse(value.as_bytes()))
    }

    /// Returns the tags in a list. Anything else is skipped up to the next comma.
    pub fn list(mut line: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            loop {
                line = line.trim_ascii_start();
                if let Some((tag, rest)) = Self::read(line) {
                    line = rest.trim_ascii_start();
                    if matches!(line, [] | [b',', ..]) {
                        return Some(tag);
                    }
                }
                (_, line) = split_once(line, b',')?;
            }
        })
    }

    /// Parses the tag at the start of `text`, and returns it with the remaining text.
    fn read(text: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (weak, rest) = match text.strip_prefix(b"W/") {
            Some(rest) => (true, rest),
            None => (false, text),
        };
        let (quoted, rest) = match rest.strip_prefix(b"\"") {
            Some(rest) => (true, rest),
            None => (false, rest),
        };
        let belongs = |b: &u8| matches!(b, 0x21 | 0x23..=0x7e | 0x80..) && (quoted || *b != b',');
        let end = rest.iter().position(|b| !belongs(b));
        let (opaque, mut rest) = rest.split_at(end.unwrap_or(rest.len()));
        if quoted {
            rest = rest.strip_prefix(b"\"")?;
        } else if opaque.is_empty() || opaque == b"*" {
            return None;
        }
        let tag = Self {
            weak,
            opaque,
            quoted,
        };
        Some((tag, rest))
    }

    /// Checks whether two tags match by strong comparison (§8.8.3.2).
    pub(crate) fn strongly_matches(&self, other: &EntityTag<'_>) -> bool {
        !self.weak && !other.weak && self.quoted && self.weakly_matches(other)
    }

    /// Checks whether two tags match by weak comparison (§8.8.3.2).
    pub(crate) fn weakly_matches(&self, other: &EntityTag<'_>) -> bool {
        self.opaque == other.opaque && self.quoted == other.quoted
    }
}

/// Parses the first line of a header as a date.
pub fn date_of(headers: &impl HeaderLines, name: &HeaderName) -> Option<u64> {
    headers.lines(name).next().and_then(date)
}

/// Returns a stored response's `Last-Modified` if it is a strong validator: its `Date` is at least one second later, so
/// the content cannot have changed again within the same second (RFC 9110 §8.8.2.2).
pub(crate) fn strong_last_modified(stored: &HeaderMap) -> Option<u64> {
    let modified = date_of(stored, &header::LAST_MODIFIED)?;
    (date_of(stored, &header::DATE)? > modified).then_some(modified)
}

/// Checks whether two responses are known to have the same bytes: the same strong entity tag, or, without tags, the
/// same strong modification date (RFC 9110 §8.8, RFC 9111 §3.4).
pub fn same_strong_validator(one: &HeaderMap, other: &HeaderMap) -> bool {
    match (EntityTag::of(one), EntityTag::of(other)) {
        (Some(one), Some(other)) => one.strongly_matches(&other),
        (None, None) => {
            let date = strong_last_modified(one);
            date.is_some() && date == date_of(other, &header::LAST_MODIFIED)
        }
        _ => false,
    }
}

/// Returns the `If-Range` value for fetching the rest of a stored part (RFC 9110 §13.1.5); `None` without a strong
/// validator.
pub fn range_condition(stored: &HeaderMap) -> Option<HeaderValue> {
    match EntityTag::of(stored) {
        Some(tag) if tag.strongly_matches(&tag) => stored.get(header::ETAG).cloned(),
        Some(_) => None,
        None => strong_last_modified(stored).map(date_value),
    }
}

/// Checks whether a stored response has a valid `ETag` or `Last-Modified`.
pub(super) fn has_validator(stored: &impl HeaderLines) -> bool {
    let name = header::ETAG;
    let mut tags = stored.lines(&name);
    let tag = tags.next().filter(|_| tags.next().is_none());
    tag.and_then(EntityTag::parse).is_some() || date_of(stored, &header::LAST_MODIFIED).is_some()
}

/// Returns the `If-None-Match` and `If-Modified-Since` values for revalidating `stored` (RFC 9111 §4.3.1). Both are
/// sent if both exist: the origin uses the one it prefers.
pub fn conditional_headers(stored: &HeaderMap) -> (Option<HeaderValue>, Option<HeaderValue>) {
    let tag = EntityTag::of(stored).and_then(|_| stored.get(header::ETAG));
    let modified = date_of(stored, &header::LAST_MODIFIED);
    let modified = modified.and_then(|_| stored.get(header::LAST_MODIFIED));
    (tag.cloned(), modified.cloned())
}

/// Checks whether a 304 refers to the stored response (RFC 9111 §4.3.4), given that the request carried that response's
/// validators:
///
/// - a strong tag must equal the stored one; if the stored tag is weak with the same text, the modification dates must
///   be equal and strong (nginx weakens the tag of a response that it compresses, but not that of the 304 for it);
/// - a weak tag must match the stored one weakly;
/// - without tags, modification dates must not differ; a 304 without any validator is trusted.
pub fn is_same_response(stored: &HeaderMap, not_modified: &HeaderMap) -> bool {
    let modified = date_of(not_modified, &header::LAST_MODIFIED);
    let same_strong_date = || modified.is_some() && strong_last_modified(stored) == modified;
    match (EntityTag::of(stored), EntityTag::of(not_modified)) {
        (Some(old), Some(new)) if old.weak && !new.weak => {
            old.weakly_matches(&new) && same_strong_date()
        }
        (Some(old), Some(new)) => old.weakly_matches(&new),
        (None, Some(_)) => same_strong_date(),
        (_, None) => {
            let before = date_of(stored, &header::LAST_MODIFIED);
            modified.is_none() || before.is_none() || modified == before
        }
    }
}

/// The result of comparing a 200 to a HEAD with a stored response (RFC 9111 §4.3.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeadMatch {
    /// A validator matches, and nothing differs.
    Same,
    /// A validator or the length differs.
    Changed,
    /// The response has no validator.
    Unknown,
}

/// Compares the `response` to a HEAD with a `stored` one of `length` bytes.
pub fn compare_head(stored: &HeaderMap, length: Option<u64>, response: &HeaderMap) -> HeadMatch {
    let differs = |name| response.contains_key(name) && response.get(name) != stored.get(name);
    let has_other_length = response
        .get(header::CONTENT_LENGTH)
        .is_some_and(|value| number(value.as_bytes()) != length);
    if differs(&header::ETAG) || differs(&header::LAST_MODIFIED) || has_other_length {
        HeadMatch::Changed
    } else if has_validator(response) {
        HeadMatch::Same
    } else {
        HeadMatch::Unknown
    }
}

/// Returns the value of a header that has exactly one line.
pub fn single_value<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a HeaderValue> {
    let mut lines = headers.get_all(name).iter();
    match (lines.next(), lines.next()) {
        (Some(value), None) => Some(value),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{super::tests::map, *};

    fn tag(text: &str) -> Option<(bool, &str)> {
        EntityTag::parse(text.as_bytes()).map(|t| (t.weak, std::str::from_utf8(t.opaque).unwrap()))
    }

    #[test]
    fn a_200_to_a_head_confirms_a_response_only_with_a_matching_validator() {
        let modified = ("last-modified", "Sun, 06 Nov 1994 08:00:00 GMT");
        let stored = map(&[("etag", "\"a\""), modified]);
        for (headers, expected) in [
            (
                vec![("etag", "\"a\""), ("content-length", "5")],
                HeadMatch::Same,
            ),
            (vec![modified], HeadMatch::Same),
            (vec![("cache-control", "max-age=9")], HeadMatch::Unknown),
            (vec![("content-length", "5")], HeadMatch::Unknown),
            (vec![("etag", "\"b\""), modified], HeadMatch::Changed),
            (vec![("etag", "W/\"a\"")], HeadMatch::Changed),
            (vec![("content-length", "6")], HeadMatch::Changed),
            (
                vec![("last-modified", "Sun, 06 Nov 1994 08:00:01 GMT")],
                HeadMatch::Changed,
            ),
        ] {
            assert_eq!(
                compare_head(&stored, Some(5), &map(&headers)),
                expected,
                "{headers:?}"
            );
        }
    }

    #[test]
    fn entity_tags_follow_their_grammar() {
        // Entity tags that follow the grammar of RFC 9110 §8.8.3.
        assert_eq!(tag("\"xyzzy\""), Some((false, "xyzzy")));
        assert_eq!(tag("W/\"xyzzy\""), Some((true, "xyzzy")));
        assert_eq!(tag("\"\""), Some((false, "")));
        assert_eq!(tag("\"a,\\b\""), Some((false, "a,\\b")));
        // Entity tags without quotes are accepted too.
        assert_eq!(tag("xyzzy"), Some((false, "xyzzy")));
        assert_eq!(tag("W/xyzzy"), Some((true, "xyzzy")));
        for bad in [
            "", "\"a", "a\"", "w/\"a\"", "\"a b\"", "\"a\"b", "a b", "a,b", "*", "W/", "W/*",
        ] {
            assert_eq!(tag(bad), None, "{bad}");
        }
    }

    #[test]
    fn etag_comparison_matches_the_rfc_9110_examples() {
        // The examples of strong and weak ETag comparison from RFC 9110 §8.8.3.2.
        for (a, b, strong, weak) in [
            ("W/\"1\"", "W/\"1\"", false, true),
            ("W/\"1\"", "W/\"2\"", false, false),
            ("W/\"1\"", "\"1\"", false, true),
            ("\"1\"", "\"1\"", true, true),
        ] {
            let a = EntityTag::parse(a.as_bytes()).unwrap();
            let b = EntityTag::parse(b.as_bytes()).unwrap();
            assert_eq!(
                (a.strongly_matches(&b), a.weakly_matches(&b)),
                (strong, weak)
            );
        }
    }

    #[test]
    fn unquoted_tag_matches_only_unquoted_tags_and_weakly() {
        let tag = |text: &'static str| EntityTag::parse(text.as_bytes()).unwrap();
        assert!(tag("a").weakly_matches(&tag("a")) && !tag("a").strongly_matches(&tag("a")));
        assert!(!tag("a").weakly_matches(&tag("\"a\"")) && !tag("\"a\"").weakly_matches(&tag("a")));
        assert_eq!(range_condition(&map(&[("etag", "a")])), None);
    }

    #[test]
    fn tag_list_skips_invalid_members() {
        for (line, expected) in [
            ("\"a\", W/\"b\" ,\"c,d\"", vec!["a", "b", "c,d"]),
            (", ,\"a\",,", vec!["a"]),
            ("a, \"b\"", vec!["a", "b"]),
            ("\"a\"x, \"b\"", vec!["b"]),
            ("\"a b\", \"c\"", vec!["c"]),
            ("\"a", vec![]),
            ("*", vec![]),
        ] {
            let found: Vec<_> = EntityTag::list(line.as_bytes()).map(|t| t.opaque).collect();
            let expected: Vec<_> = expected.iter().map(|t| t.as_bytes()).collect();
            assert_eq!(found, expected, "{line}");
        }
    }

    #[test]
    fn a_304_applies_only_if_its_validators_match() {
        // A 304 updates a stored response only if their validators match (RFC 9111 §4.3.4).
        let early = "Sun, 06 Nov 1994 08:49:37 GMT";
        let late = "Sun, 06 Nov 1994 08:49:38 GMT";
        let e = |tag| ("etag", tag);
        let m = |date| ("last-modified", date);
        let d = |date| ("date", date);
        for (stored, new, expected) in [
            (vec![e("\"a\"")], vec![e("\"a\"")], true),
            (vec![e("\"a\"")], vec![e("\"b\"")], false),
            (vec![e("\"a\"")], vec![e("W/\"a\"")], true),
            (vec![e("W/\"a\"")], vec![e("W/\"a\"")], true),
            (vec![e("W/\"a\"")], vec![e("\"a\"")], false),
            (
                vec![e("W/\"a\""), m(early), d(late)],
                vec![e("\"a\""), m(early)],
                true,
            ),
            (
                vec![e("W/\"a\""), m(early), d(early)],
                vec![e("\"a\""), m(early)],
                false,
            ),
            (
                vec![e("W/\"a\""), m(early), d(late)],
                vec![e("\"b\""), m(early)],
                false,
            ),
            (vec![m(early), d(late)], vec![e("\"a\""), m(early)], true),
            (vec![m(early), d(late)], vec![e("\"a\"")], false),
            (vec![m(early)], vec![m(early)], true),
            (vec![m(early)], vec![m(late)], false),
            (vec![m(early)], vec![], true),
            (vec![e("\"a\"")], vec![], true),
            (vec![], vec![], true),
        ] {
            assert_eq!(
                is_same_response(&map(&stored), &map(&new)),
                expected,
                "{stored:?} {new:?}"
            );
        }
    }

    #[test]
    fn validators_are_sent_to_the_origin_unchanged() {
        // A revalidation request carries the stored validators unchanged (RFC 9111 §4.3.1).
        let weak = map(&[
            ("etag", "W/\"a\""),
            ("last-modified", "Sun Nov  6 08:49:37 1994"),
        ]);
        let (tag, modified) = conditional_headers(&weak);
        assert_eq!(tag.unwrap(), "W/\"a\"");
        assert_eq!(modified.unwrap(), "Sun Nov  6 08:49:37 1994");
        let broken = map(&[("etag", "a b"), ("last-modified", "yesterday")]);
        assert_eq!(conditional_headers(&broken), (None, None));
        assert!(!has_validator(&broken) && has_validator(&weak));
    }
}
