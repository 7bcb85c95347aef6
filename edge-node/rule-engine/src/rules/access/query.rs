//! The `query` condition of an access rule. Pure.
//!
//! Servers differ in how they read a query. A rule that restricts matches if any of them would find its parameters, and
//! an `allow` rule only if all would.

use settings::path::decoded_bytes;
use site::headers::{HeaderSetting, HeaderSettings};

/// Checks whether `query` has all the `wanted` parameters.
pub(super) fn matches(wanted: &HeaderSettings, query: Option<&str>, restricts: bool) -> bool {
    let query = query.unwrap_or_default();
    wanted.iter().all(|(name, setting)| {
        // Some servers also split at semicolons.
        let readings: [&[char]; 2] = [&['&'], &['&', ';']];
        let mut results = readings.into_iter().flat_map(|separators| {
            [false, true].map(|is_lax| has(query, separators, name, setting, is_lax, restricts))
        });
        if restricts {
            results.any(|is_match| is_match)
        } else {
            results.all(|is_match| is_match)
        }
    })
}

/// Applies one condition to one reading. Of a repeated parameter, a server may use any value.
fn has(
    query: &str,
    separators: &[char],
    name: &str,
    setting: &HeaderSetting,
    is_lax: bool,
    restricts: bool,
) -> bool {
    let spelling = |text: &[u8]| if is_lax { lax(text) } else { text.to_vec() };
    let name = spelling(name.as_bytes());
    let parameters = query.split(separators);
    let parameters = parameters.map(|text| text.split_once('=').unwrap_or((text, "")));
    let named = parameters.filter(|(own, _)| spelling(&decoded(own)) == name);
    let mut values = named.map(|(_, value)| spelling(&decoded(value))).peekable();
    if let HeaderSetting::Flag(is_present) = setting {
        return values.peek().is_some() == *is_present;
    }
    let wanted = setting.to_string();
    let prefix = wanted.strip_suffix('*');
    let wanted = spelling(prefix.unwrap_or(&wanted).as_bytes());
    let is_wanted =
        |value: Vec<u8>| value == wanted || prefix.is_some() && value.starts_with(&wanted);
    if restricts {
        values.any(is_wanted)
    } else {
        values.peek().is_some() && values.all(is_wanted)
    }
}

fn decoded(text: &str) -> Vec<u8> {
    decoded_bytes(text.replace('+', " ").as_bytes()).into_owned()
}

/// Returns `text` as the most tolerant servers read it: in any case, with `_` for a space or a dot as in PHP and in
/// the titles of wikis, and without the brackets of an array.
fn lax(text: &[u8]) -> Vec<u8> {
    let text = text.split(|byte| b"[\0".contains(byte)).next();
    let bytes = text.unwrap_or_default().trim_ascii().iter();
    let plain = |byte: &u8| match byte {
        b' ' | b'.' => b'_',
        _ => byte.to_ascii_lowercase(),
    };
    bytes.map(plain).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restriction_matches_any_reading_and_a_permission_only_all() {
        for (condition, query, denies, allows) in [
            ("action = 'history'", "title=A&action=history", true, true),
            ("action = 'history'", "%61ction=hist%6Fry", true, true),
            (
                "action = 'history'",
                "action=view&action=history",
                true,
                false,
            ),
            ("action = 'history'", "a=1;action=history", true, false),
            ("action = 'history'", "+ACTION[]=History", true, false),
            (
                "action = 'history'",
                "action=history2&xaction=history",
                false,
                false,
            ),
            ("action = 'history'", "", false, false),
            (
                "title = 'Special:Recent_*'",
                "title=special%3Arecent+changes",
                true,
                false,
            ),
            ("diff = true\noldid = 7", "diff&oldid=7", true, true),
            ("diff = true\noldid = 7", "diff=1", false, false),
            ("diff = false", "title=A", true, true),
            ("diff = false", "Diff=1", true, false),
            ("diff = false", "diff=1", false, false),
        ] {
            let wanted = toml::from_str(condition).unwrap();
            let results = [true, false].map(|restricts| matches(&wanted, Some(query), restricts));
            assert_eq!(results, [denies, allows], "{condition}: {query}");
        }
    }
}
