//! Detects repeated keys in JSON. A parsed object keeps only the last value, which would silently drop a rule.

use std::collections::HashSet;

use crate::pattern::quote_for_error;

/// A key that an object has twice.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} is given twice, again at line {line}; merge the two",
    quote_for_error(key)
)]
pub struct RepeatedKey {
    /// The key.
    pub key: String,
    line: usize,
}

/// Returns the first repeated key of any object in one or more valid JSON documents.
pub fn repeated_json_key(text: &str) -> Option<RepeatedKey> {
    let mut objects = Vec::new();
    let mut rest = text;
    loop {
        rest = &rest[rest.find(['{', '}', '"'])?..];
        if !rest.starts_with('"') {
            if rest.starts_with('{') {
                objects.push(HashSet::new())
            } else {
                objects.pop();
            }
            rest = &rest[1..];
            continue;
        }
        let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
        let string = strings.next()?.ok()?;
        rest = &rest[strings.byte_offset()..];
        if rest.trim_start().starts_with(':')
            && let Some(key) = objects.last_mut()?.replace(string)
        {
            let line = text[..text.len() - rest.len()].lines().count();
            return Some(RepeatedKey { key, line });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_key_is_found_at_any_depth() {
        let unique = r#"{"a": [{"a": 1}, {"a": "\"a\": }"}], "b": "b"} {"a": ["a", "a"]}"#;
        assert!(repeated_json_key(unique).is_none());
        let repeated = repeated_json_key("{} {\"a\": [{\"b\": {},\n\"\\u0062\" : 2}]}").unwrap();
        assert_eq!((repeated.key.as_str(), repeated.line), ("b", 2));
    }
}
