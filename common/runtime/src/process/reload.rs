//! Finds the keys that changed in a reloaded configuration, and which of them a running process can apply. No I/O.

use serde::{Serialize, de::DeserializeOwned};
use toml::{Table, Value};

/// Changed keys, as dotted paths (`limits.body`). A list of tables counts as one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Changed keys that take effect immediately.
    pub applied: Vec<String>,
    /// Changed keys that need a restart.
    pub needs_restart: Vec<String>,
}

impl Changes {
    /// Compares two configurations. `applied` lists the keys that a running process can apply.
    pub fn between<T: Serialize>(before: &T, after: &T, applied: &[&str]) -> Self {
        let before = leaves(before);
        let after = leaves(after);
        let changed = |key: &&String| before.get(*key) != after.get(*key);
        let mut all: Vec<_> = before.keys().chain(after.keys()).filter(changed).collect();
        all.sort();
        all.dedup();
        let (applied, needs_restart) = all
            .into_iter()
            .cloned()
            .partition(|key| applied.contains(&key.as_str()));
        Self {
            applied,
            needs_restart,
        }
    }

    /// Checks whether nothing has changed.
    pub fn is_empty(&self) -> bool {
        self.applied.is_empty() && self.needs_restart.is_empty()
    }
}

/// Flattens a configuration to its second-level keys, plus the top-level keys that are not tables.
fn leaves(config: &impl Serialize) -> Table {
    let mut all = Table::new();
    // The configuration was read from TOML, so it can be written as TOML.
    for (section, value) in Table::try_from(config).unwrap_or_default() {
        match value {
            Value::Table(keys) => {
                let dotted = keys
                    .into_iter()
                    .map(|(key, value)| (format!("{section}.{key}"), value));
                all.extend(dotted);
            }
            value => {
                all.insert(section, value);
            }
        }
    }
    all
}

/// Returns all possible keys of a configuration, including those omitted when unset, by parsing serde's "unknown field"
/// error. For tests that check whether a list of keys is complete.
pub fn keys<T: DeserializeOwned>() -> Vec<String> {
    let expected = |text: &str| {
        let error = toml::from_str::<T>(text).err();
        let message = error
            .map(|error| error.message().to_owned())
            .unwrap_or_default();
        let expected = message
            .split_once("unknown field `?`, expected ")
            .map(|(_, all)| {
                let names = all.split('`').skip(1).step_by(2);
                names.map(str::to_owned).collect::<Vec<_>>()
            });
        expected.unwrap_or_default()
    };
    let mut all = Vec::new();
    for section in expected("\"?\" = 0") {
        let keys = expected(&format!("[{section}]\n\"?\" = 0"));
        if keys.is_empty() {
            all.push(section);
        } else {
            all.extend(keys.into_iter().map(|key| format!("{section}.{key}")));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    struct File {
        limits: Limits,
        store: Option<String>,
        site: Vec<Table>,
    }

    #[derive(Default, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    struct Limits {
        body: u64,
        drain: u64,
        rarely: Option<u64>,
    }

    fn read(text: &str) -> File {
        toml::from_str(text).unwrap()
    }

    #[test]
    fn changed_keys_are_listed_as_applied_or_as_needing_a_restart() {
        let before = read("store = \"a\"\n[limits]\nbody = 1\ndrain = 2");
        let after = read("[limits]\nbody = 2\ndrain = 2\nrarely = 3\n[[site]]\nname = \"a\"");
        let changes = Changes::between(&before, &after, &["limits.body", "site"]);
        assert_eq!(changes.applied, ["limits.body", "site"]);
        assert_eq!(changes.needs_restart, ["limits.rarely", "store"]);
        assert!(Changes::between(&after, &after, &[]).is_empty());
    }

    #[test]
    fn the_key_list_includes_optional_keys() {
        let all = [
            "limits.body",
            "limits.drain",
            "limits.rarely",
            "store",
            "site",
        ];
        assert_eq!(keys::<File>(), all);
    }
}
