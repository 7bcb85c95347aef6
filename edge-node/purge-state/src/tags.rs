//! The purge tags of a response. No I/O.

use http::{HeaderMap, header::VARY};
use purge::TAG_HEADERS;
use wire::purge_dialects::{LABEL_HEADERS, SESSION_TAGS};

/// Returns the purge tags in a response's headers. Origins separate them by spaces, by commas, or by both, so a value
/// is split in each way. A response that varies by session gets an extra tag for that.
pub(super) fn tags(headers: &HeaderMap) -> Vec<&[u8]> {
    let mut tags: Vec<&[u8]> = Vec::new();
    for name in TAG_HEADERS.iter().chain(&LABEL_HEADERS) {
        for value in headers.get_all(*name) {
            let value = value.as_bytes();
            let mut add = |separates: fn(u8) -> bool| {
                let parts = value.split(|byte| separates(*byte));
                let parts = parts.map(<[u8]>::trim_ascii);
                tags.extend(parts.filter(|tag| !tag.is_empty()));
            };
            add(|byte| matches!(byte, b' ' | b'\t' | b','));
            // Rarely, space-separated tags contain commas, or comma-separated tags contain spaces.
            let has = |wanted: &[u8]| value.iter().any(|byte| wanted.contains(byte));
            if has(b",") && has(b" \t") {
                add(|byte| byte == b',');
            }
            if has(b",") {
                add(|byte| matches!(byte, b' ' | b'\t'));
            }
        }
    }
    for value in headers.get_all(VARY) {
        let names = value.as_bytes().split(|byte| *byte == b',');
        tags.extend(names.filter_map(|name| {
            let is_it = |field: &str| name.trim_ascii().eq_ignore_ascii_case(field.as_bytes());
            let found = SESSION_TAGS.iter().find(|(field, _)| is_it(field));
            found.map(|(_, tag)| tag.as_bytes())
        }));
    }
    tags
}

/// Returns the purge tags as sorted strings, without duplicates.
pub fn tag_names(headers: &HeaderMap) -> Vec<String> {
    let names = tags(headers).into_iter();
    let mut names: Vec<_> = names
        .map(|tag| String::from_utf8_lossy(tag).into_owned())
        .collect();
    names.sort();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_split_by_every_separator() {
        for (name, value, expected) in [
            ("surrogate-key", "a b  B", &["B", "a", "b"][..]),
            ("surrogate-key", "a,b", &["a", "a,b", "b"]),
            ("cache-tag", "a,b , c", &[",", "a", "a,b", "b", "c"]),
            (
                "cache-tag",
                "new york,b",
                &["b", "new", "new york", "york", "york,b"],
            ),
            ("xkey", "a", &["a"]),
            (
                "x-magento-tags",
                "cat_p_1,store",
                &["cat_p_1", "cat_p_1,store", "store"],
            ),
            ("xkey", " ", &[]),
            ("typo3-pid", "42", &["42"]),
            ("x-pool", "green", &["green"]),
            ("vary", "Accept-Encoding, Cookie", &["vary:cookie"]),
            ("other", "a", &[]),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            assert_eq!(tag_names(&headers), expected, "{name}: {value}");
        }
    }
}
