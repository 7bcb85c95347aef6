//! Lists a configuration's valid keys from its type alone, and suggests the key that a misspelt one was meant to be.

use std::cell::Cell;

use serde::{
    de::{
        DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor,
        value::{Error, MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};

/// Maximum depth of the sections that [`sections_with_key`] searches, such as `[site.query]`.
const SECTION_DEPTH_MAX: usize = 2;
/// Maximum number of sections that an error suggests. A key that is valid in more of them gives no useful hint.
const SUGGESTIONS_MAX: usize = 3;
/// Maximum length of a key for which a correction is suggested.
const KEY_BYTES_MAX: usize = 64;

/// Returns the keys of the section at `path`; empty if `path` is a plain value.
pub fn keys_at<T: DeserializeOwned>(path: &[&'static str]) -> &'static [&'static str] {
    section_at::<T>(path).keys
}

/// Returns the sections in which `key` is valid, as phrases for an error message; empty if there are too many.
pub(super) fn sections_with_key<T: DeserializeOwned>(key: &str) -> Vec<String> {
    let mut sections = Vec::new();
    find::<T>(key, &mut Vec::new(), &mut sections);
    if sections.len() > SUGGESTIONS_MAX {
        sections.clear();
    }
    sections
}

fn find<T: DeserializeOwned>(key: &str, path: &mut Vec<&'static str>, sections: &mut Vec<String>) {
    let section = section_at::<T>(path);
    if let Some(key) = section.keys.iter().find(|known| **known == key) {
        let own_path = [path.as_slice(), &[*key]].concat();
        let own = section_at::<T>(&own_path);
        sections.push(if path.is_empty() {
            "at the top, above the first `[section]`".to_owned()
        } else if own.keys.is_empty() {
            format!("under `{}`", section.header(path))
        } else {
            format!(
                "under `{}`, as `{}`",
                section.header(path),
                own.header(&own_path)
            )
        });
    }
    if path.len() < SECTION_DEPTH_MAX {
        for inner in section.keys {
            path.push(inner);
            find::<T>(key, path, sections);
            path.pop();
        }
    }
}

/// A table of a configuration.
#[derive(Clone, Copy, Default)]
struct Section {
    keys: &'static [&'static str],
    /// Whether the table can be repeated.
    is_list: bool,
}

impl Section {
    /// Returns the line that starts this table, which is at `path`.
    fn header(self, path: &[&str]) -> String {
        let name = path.join(".");
        if self.is_list {
            format!("[[{name}]]")
        } else {
            format!("[{name}]")
        }
    }
}

fn section_at<T: DeserializeOwned>(path: &[&'static str]) -> Section {
    let found = Cell::default();
    // Ignore the result: the probe only records key names and supplies no values, so it always fails.
    let _ = T::deserialize(SectionProbe {
        path,
        found: &found,
    });
    found.get()
}

/// A deserializer without values, which follows a path of keys and records the section at its end.
#[derive(Clone, Copy)]
struct SectionProbe<'a> {
    path: &'a [&'static str],
    found: &'a Cell<Section>,
}

impl<'de> IntoDeserializer<'de, Error> for SectionProbe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for SectionProbe<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        Err(Error::custom("no values"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some((key, path)) = self.path.split_first() else {
            let is_list = self.found.get().is_list;
            self.found.set(Section { keys, is_list });
            return self.deserialize_any(visitor);
        };
        let entry = (*key, Self { path, ..self });
        visitor.visit_map(MapDeserializer::new([entry].into_iter()))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.path.is_empty() {
            let keys = self.found.get().keys;
            self.found.set(Section {
                keys,
                is_list: true,
            });
        }
        visitor.visit_seq(SeqDeserializer::new([self].into_iter()))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct tuple tuple_struct map enum identifier ignored_any
    }
}

/// Returns the name in `names` that `word` is most likely a typo of, if one is close enough.
pub fn closest_match<'n>(word: &str, names: &[&'n str]) -> Option<&'n str> {
    if word.len() > KEY_BYTES_MAX {
        return None;
    }
    let plain = |name: &str| name.to_lowercase().replace(['_', '-', ' '], "");
    let word = plain(word);
    let compared = names
        .iter()
        .map(|name| (strsim::osa_distance(&word, &plain(name)), *name));
    let (count, name) = compared.min_by_key(|(count, _)| *count)?;
    // Allow one typo per three letters: a letter that is missing, added, replaced or swapped with its neighbour.
    (count * 3 <= word.chars().count()).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_get_a_suggestion() {
        let names = ["hosts", "origins", "default_ttl", "tls", "id"];
        for (word, intended) in [
            ("host", Some("hosts")),
            ("hsots", Some("hosts")),
            ("Origins", Some("origins")),
            ("defaultTtl", Some("default_ttl")),
            ("default-ttl", Some("default_ttl")),
            ("ttl", None),
            ("colour", None),
            ("", None),
            (&"x".repeat(10_000), None),
        ] {
            assert_eq!(closest_match(word, &names), intended, "{word}");
        }
    }
}
