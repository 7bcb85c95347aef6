//! Process configuration: one TOML file, overridden by environment variables and then by flags, deserialized into one
//! validated struct.
//!
//! Each value records its source, so that an error names the file and line (or variable, or flag), the key, the value
//! and the reason. A value from the environment stays text until a field reads it: `EDGE_NODE__ID=7` is the name `"7"`,
//! and `EDGE_LIMITS__CLIENTS=7` the number. A list is a TOML array, or a comma-separated string.
//!
//! Input with only one possible meaning is accepted. Anything else is rejected, with a hint on how to write it.

mod address;
mod check;
mod deserialize_error;
mod deserializer;
mod error;
mod file;
mod json_keys;
mod keys;
mod list;
pub mod listen;
mod short_form;
mod source;
mod tolerance;
mod value;
mod variables;

use std::{collections::BTreeMap, path::Path};

use serde::{Serialize, de::DeserializeOwned};
use toml::Value;

pub use self::{
    check::{
        BadConfig, bad, check_gossip, check_size_unit, directory, host_and_port, hosts_and_ports,
        require, require_range,
    },
    error::{BadValue, Origin, SettingsError},
    file::{line_of, parse_toml},
    json_keys::{RepeatedKey, repeated_json_key},
    keys::{closest_match, keys_at},
    list::one_or_more,
    source::ConfigSource,
    tolerance::{TOLERATED, tolerable, tolerating},
    variables::{IGNORED_VARIABLES, as_text, ignored_variables, ignored_variables_comment},
};
use self::{
    deserialize_error::DeserializeError,
    keys::sections_with_key,
    value::{Kind, Setting, overlay},
    variables::is_setting,
};

/// The environment variable with the user's home directory.
const HOME: &str = "HOME";

/// Reads `file` (if any), then applies the variables in `env` that start with `env_prefix` (`__` separates levels:
/// `EDGE_CACHE__MEMORY` is `cache.memory`), then `flags` (dotted paths). A leading `~/` in a path expands to `HOME`
/// from `env`, as in a shell.
///
/// `T` needs `#[serde(deny_unknown_fields)]` at every level, so that unknown keys and variables are rejected. Variables
/// that are [`ignored_variables`] are ignored.
///
/// # Errors
///
/// The first unreadable or invalid value, with its source.
pub fn load<T: DeserializeOwned>(
    file: Option<&Path>,
    env_prefix: &str,
    env: impl Iterator<Item = (String, String)>,
    flags: Vec<(String, Value)>,
) -> Result<T, SettingsError> {
    let mut root = match file {
        Some(path) => file::read(path)?,
        None => Setting {
            kind: Kind::Table(BTreeMap::new()),
            origin: Origin::Nowhere,
        },
    };
    // The environment variables are sorted, so that the same mistake is always reported first.
    let keys = keys_at::<T>(&[]);
    let mut variables: BTreeMap<String, String> = env
        .filter(|(name, value)| {
            name == HOME
                || name.starts_with(env_prefix) && is_setting(name, value, env_prefix, keys)
        })
        .collect();
    let home = variables.remove(HOME);
    for (name, text) in variables {
        let path = name[env_prefix.len()..].to_lowercase().replace("__", ".");
        overlay(&mut root, &path, Setting::from_variable(name, &text))?;
    }
    for (path, value) in flags {
        let origin = Origin::Flag(path.clone());
        overlay(&mut root, &path, Setting::from_value(value, &origin))?;
    }
    if let Some(home) = home {
        root.expand_home(&home);
    }
    T::deserialize(&root)
        .map_err(|refusal| refusal.into_error(&root.origin, sections_with_key::<T>))
}

/// Deserializes JSON with the same rules that [`load`] applies to the configuration.
///
/// # Errors
///
/// The first key with an invalid value, or the first unknown key.
pub fn from_json<T: DeserializeOwned>(value: serde_json::Value) -> Result<T, BadValue> {
    T::deserialize(&Setting::from_json(value)).map_err(DeserializeError::into_bad_value)
}

/// Serializes a configuration as TOML. `toml::to_string_pretty` gives the same output, but moves the rest of the text
/// for every table that has values after its inner tables, which takes seconds with thousands of sites.
///
/// # Errors
///
/// The value cannot be expressed in TOML.
pub fn to_toml(config: &impl Serialize) -> Result<String, toml::ser::Error> {
    let mut text = toml::ser::Buffer::new();
    config.serialize(toml::ser::Serializer::pretty(&mut text))?;
    Ok(text.to_string())
}

#[cfg(test)]
mod tests;

/// Returns the comments that end the output of `check`: the `warnings`, and a verdict.
pub fn verdict(warnings: &[String]) -> String {
    let lines = String::from_iter(
        warnings
            .iter()
            .map(|warning| format!("# warning: {warning}\n")),
    );
    let count = match warnings.len() {
        0 => String::new(),
        1 => ", with 1 warning".to_owned(),
        count => format!(", with {count} warnings"),
    };
    format!("\n{lines}# The configuration is valid{count}.\n")
}
