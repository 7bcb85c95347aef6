//! Lists written as one comma-separated string: `a.example, b.example`.

use std::{fmt, marker::PhantomData, net::IpAddr};

use serde::{
    Deserialize, Deserializer,
    de::{
        Error, IntoDeserializer, SeqAccess, Visitor,
        value::{SeqAccessDeserializer, StrDeserializer},
    },
};

/// Splits a list into its elements. Paths and URLs may contain commas, so in them a comma is a separator only before
/// whitespace, another path or another URL.
pub(super) fn members(text: &str) -> Vec<&str> {
    let mut members = Vec::new();
    let mut begin = 0;
    let mut is_in_path = false;
    for (comma, _) in text.match_indices(',') {
        let member = &text[begin..comma];
        // Searching a long path again at each comma would take quadratic time.
        is_in_path = is_in_path || has_path(member.trim());
        let next = &text[comma + 1..];
        let is_end = next.is_empty() || next.starts_with(|c: char| c == '/' || c.is_whitespace());
        if is_end || !is_in_path || is_url(next) {
            members.push(member.trim());
            is_in_path = false;
            begin = comma + 1;
        }
    }
    members.push(text[begin..].trim());
    members.retain(|member| !member.is_empty());
    members
}

fn is_url(text: &str) -> bool {
    text.starts_with("http://") || text.starts_with("https://")
}

/// Checks whether `text` is a path, or a URL with a path. Networks and media types also contain a slash.
fn has_path(text: &str) -> bool {
    match (text.split_once("://"), text.split_once('/')) {
        (Some((_, rest)), _) => rest.contains('/'),
        (None, Some((host, _))) => {
            host.is_empty() || (host.contains('.') && host.parse::<IpAddr>().is_err())
        }
        (None, None) => false,
    }
}

/// Deserializes a list or a comma-separated string. Needed in untagged enums, where serde hides the field's type from
/// the deserializer.
pub fn one_or_more<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    value: D,
) -> Result<Vec<T>, D::Error> {
    value.deserialize_any(OneOrMore::<T>(PhantomData))
}

struct OneOrMore<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for OneOrMore<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<T>, E> {
        let read = |member: &str| {
            let member: StrDeserializer<'_, E> = member.into_deserializer();
            T::deserialize(member)
        };
        members(text).into_iter().map(read).collect()
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Vec<T>, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(list))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_split_at_commas_except_inside_paths_and_urls() {
        for (text, expected) in [
            ("a.example", &["a.example"][..]),
            (" a:1, b:2,", &["a:1", "b:2"]),
            ("", &[]),
            (",", &[]),
            ("/a/, /b/", &["/a/", "/b/"]),
            ("/img/w_10,h_10/", &["/img/w_10,h_10/"]),
            ("/a,", &["/a"]),
            ("http://a:1,b:2", &["http://a:1", "b:2"]),
            (
                "https://a/w_1,h_1/b,https://a/c",
                &["https://a/w_1,h_1/b", "https://a/c"],
            ),
            ("a.test/w_1,h_1/b", &["a.test/w_1,h_1/b"]),
            ("10.0.0.0/8,::1", &["10.0.0.0/8", "::1"]),
            ("text/html,text/css", &["text/html", "text/css"]),
        ] {
            assert_eq!(members(text), expected, "{text:?}");
        }
    }
}
