//! Deserialization errors. An error collects the key's path as it propagates up to the root.

use std::fmt;

use serde::de::{Expected, Unexpected};

use super::{
    error::{BadValue, Origin, SettingsError},
    keys::closest_match,
    value::Setting,
};

/// Common wrong names for a key, each with the right one. For example, a log's destination is `to`, not `path`.
const KEY_ALIASES: [(&str, &str); 2] = [("path", "to"), ("file", "to")];

/// A deserialization error.
#[derive(Debug)]
pub(super) struct DeserializeError {
    kind: DeserializeErrorKind,
    /// The components of the key's path, innermost first.
    steps: Vec<String>,
    origin: Option<Origin>,
    value: Option<String>,
}

#[derive(Debug)]
pub(super) enum DeserializeErrorKind {
    /// An error message from the deserializer of the field's type.
    Message(String),
    UnknownKey {
        key: String,
        known: &'static [&'static str],
    },
    /// The configuration has one table where a list of tables is expected.
    OneTable,
    /// The configuration has a list where a table is expected.
    List,
    /// The configuration has a single value where a table is expected.
    NoTable,
}

impl From<DeserializeErrorKind> for DeserializeError {
    fn from(problem: DeserializeErrorKind) -> Self {
        Self {
            kind: problem,
            steps: Vec::new(),
            origin: None,
            value: None,
        }
    }
}

impl DeserializeError {
    /// Adds a component to the key's path. The innermost setting determines the error's location.
    pub(super) fn within(mut self, setting: &Setting, step: String) -> Self {
        if self.origin.is_none() {
            self.origin = Some(setting.origin.clone());
            self.value = setting.display_value();
        }
        self.steps.push(step);
        self
    }

    /// Converts this to an error for the configuration at `root`. `sections_with_key` lists where a key is valid.
    pub(super) fn into_error(
        self,
        root: &Origin,
        sections_with_key: impl FnOnce(&str) -> Vec<String>,
    ) -> SettingsError {
        let origin = self.origin.clone().unwrap_or_else(|| root.clone());
        let key = match self.key() {
            key if key.is_empty() => "top level".to_owned(),
            key => key,
        };
        let section = matches!(origin, Origin::File(..)).then(|| self.section());
        let sections = match &self.kind {
            DeserializeErrorKind::UnknownKey { key, .. } => sections_with_key(key),
            _ => Vec::new(),
        };
        SettingsError::Invalid {
            origin,
            key,
            reason: self.reason(section.as_deref(), &sections),
            value: self.value,
        }
    }

    /// Converts this to an error for a value that does not come from the configuration.
    pub(super) fn into_bad_value(self) -> BadValue {
        BadValue {
            key: self.key(),
            reason: self.reason(None, &[]),
        }
    }

    /// Returns the dotted path of the key.
    fn key(&self) -> String {
        let mut key = String::new();
        for step in self.steps.iter().rev() {
            if !key.is_empty() && !step.starts_with('[') {
                key.push('.');
            }
            key.push_str(step);
        }
        key
    }

    /// Returns the path as written in a TOML table header.
    fn section(&self) -> String {
        let steps = self.steps.iter().rev().map(String::as_str);
        let keys: Vec<_> = steps.filter(|step| !step.starts_with('[')).collect();
        keys.join(".")
    }

    /// Returns the reason with a hint on the fix. `section` is the table's header in the file.
    fn reason(&self, section: Option<&str>, sections: &[String]) -> String {
        let section = section.filter(|section| !section.is_empty());
        match (&self.kind, section) {
            (DeserializeErrorKind::Message(reason), _) => reason.clone(),
            (DeserializeErrorKind::UnknownKey { key, known }, _) => {
                // Suggest the singular, plural or alias of an unknown key: one section has `path`, another `paths`.
                let intended = known.iter().copied().find(|name| {
                    name.strip_suffix('s') == Some(key.as_str())
                        || key.strip_suffix('s') == Some(*name)
                        || KEY_ALIASES.contains(&(key.as_str(), *name))
                });
                let hint = match (sections, intended.or_else(|| closest_match(key, known))) {
                    (_, Some(near)) if sections.is_empty() || intended.is_some() => {
                        format!("; did you mean `{near}`?")
                    }
                    ([], None) => format!(", expected {}", one_of(known)),
                    (sections, _) => format!("; it belongs {}", sections.join(" or ")),
                };
                format!("unknown field `{key}`{hint}")
            }
            (DeserializeErrorKind::OneTable, Some(section)) => format!(
                "expected a list of tables: write `[[{section}]]`, or `[{{ … }}]` in one line"
            ),
            (DeserializeErrorKind::OneTable, None) => {
                "expected a list of tables: write `[{ … }]`".to_owned()
            }
            (DeserializeErrorKind::List, Some(section)) => {
                format!("expected a single table, not a list: write `[{section}]`")
            }
            (DeserializeErrorKind::List, None) => {
                "expected a single table, not a list: write `{ … }`".to_owned()
            }
            (DeserializeErrorKind::NoTable, Some(section)) => {
                format!("expected a table: write `[{section}]`, with its keys below")
            }
            (DeserializeErrorKind::NoTable, None) => "expected a table: write `{ … }`".to_owned(),
        }
    }
}

impl fmt::Display for DeserializeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason(None, &[]))
    }
}

impl std::error::Error for DeserializeError {}

impl serde::de::Error for DeserializeError {
    fn custom<M: fmt::Display>(reason: M) -> Self {
        DeserializeErrorKind::Message(reason.to_string()).into()
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let found = match found {
            Unexpected::Seq => "a list".to_owned(),
            Unexpected::Map => "a table".to_owned(),
            other => other.to_string(),
        };
        let wanted = describe_expected(expected);
        DeserializeErrorKind::Message(format!("invalid type: {found}, expected {wanted}")).into()
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let wanted = describe_expected(expected);
        DeserializeErrorKind::Message(format!("invalid value: {found}, expected {wanted}")).into()
    }

    fn unknown_field(key: &str, known: &'static [&'static str]) -> Self {
        let key = key.to_owned();
        DeserializeErrorKind::UnknownKey { key, known }.into()
    }

    fn unknown_variant(value: &str, known: &'static [&'static str]) -> Self {
        let hint = match closest_match(value, known) {
            Some(near) => format!("; did you mean `{near}`?"),
            None => format!(", expected {}", one_of(known)),
        };
        DeserializeErrorKind::Message(format!("unknown variant `{value}`{hint}")).into()
    }
}

/// Describes in plain words what a field expects. serde uses Rust's names for primitive types.
fn describe_expected(expected: &dyn Expected) -> String {
    let message = expected.to_string();
    let words = match &*message {
        "u8" => "a whole number up to 255",
        "u16" => "a whole number up to 65535",
        "u32" => "a whole number up to 4294967295",
        "u64" | "usize" | "i8" | "i16" | "i32" | "i64" | "isize" => "a whole number",
        "f32" | "f64" => "a number such as 1.5",
        "a boolean" => "true or false",
        _ => return message,
    };
    words.to_owned()
}

/// Formats names as a list of alternatives for a message.
pub(super) fn one_of(names: &[&str]) -> String {
    let quoted: Vec<_> = names.iter().map(|name| format!("`{name}`")).collect();
    match &quoted[..] {
        [] => "none".to_owned(),
        [one] => one.clone(),
        [one, two] => format!("{one} or {two}"),
        all => format!("one of {}", all.join(", ")),
    }
}
