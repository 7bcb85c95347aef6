//! Configuration values that record their source.

use std::{collections::BTreeMap, path::Path};

use toml::Value;

use super::error::{Origin, SettingsError};

/// Maximum number of characters of an invalid value quoted in an error.
const SHOWN_CHARS_MAX: usize = 120;
/// The shell spellings of the user's home directory.
const HOMES: [&str; 3] = ["~", "$HOME", "${HOME}"];

/// A value and its source.
#[derive(Debug)]
pub(super) struct Setting {
    pub(super) kind: Kind,
    pub(super) origin: Origin,
}

#[derive(Debug)]
pub(super) enum Kind {
    Table(BTreeMap<String, Setting>),
    Array(Vec<Setting>),
    Scalar(Value),
    /// Text from the environment. It is parsed as the type of the field that reads it.
    Text(String),
    /// `null` in JSON.
    Null,
}

/// Sets the value at `path` (dotted), and creates the tables above it.
pub(super) fn overlay(root: &mut Setting, path: &str, leaf: Setting) -> Result<(), SettingsError> {
    let rejected = |value: Option<String>, reason: String| SettingsError::Invalid {
        origin: leaf.origin.clone(),
        key: path.to_owned(),
        value,
        reason,
    };
    if path.split('.').any(str::is_empty) {
        return Err(rejected(leaf.display_value(), "no such key".into()));
    }
    let mut steps = path.split('.').peekable();
    let mut here = root;
    while let Some(step) = steps.next() {
        let below = here.origin.clone();
        let Kind::Table(table) = &mut here.kind else {
            let reason = format!("the value set at {below} is not a table, so it has no keys");
            return Err(rejected(leaf.display_value(), reason));
        };
        if steps.peek().is_none() {
            table.insert(step.to_owned(), leaf);
            return Ok(());
        }
        here = table.entry(step.to_owned()).or_insert_with(|| Setting {
            kind: Kind::Table(BTreeMap::new()),
            origin: leaf.origin.clone(),
        });
    }
    Ok(())
}

impl Setting {
    pub(super) fn from_value(value: Value, origin: &Origin) -> Self {
        let kind = match value {
            Value::Table(table) => Kind::Table(
                table
                    .into_iter()
                    .map(|(key, value)| (key, Self::from_value(value, origin)))
                    .collect(),
            ),
            Value::Array(items) => Kind::Array(
                items
                    .into_iter()
                    .map(|value| Self::from_value(value, origin))
                    .collect(),
            ),
            scalar => Kind::Scalar(scalar),
        };
        Self {
            kind,
            origin: origin.clone(),
        }
    }

    pub(super) fn from_json(value: serde_json::Value) -> Self {
        use serde_json::Value as Json;
        let kind = match value {
            Json::Null => Kind::Null,
            Json::Bool(boolean) => Kind::Scalar(Value::Boolean(boolean)),
            Json::Number(number) => match (number.as_i64(), number.as_f64()) {
                (Some(number), _) => Kind::Scalar(Value::Integer(number)),
                (None, Some(part)) if number.is_f64() => Kind::Scalar(Value::Float(part)),
                // A number too large for TOML is left to the field that reads it.
                _ => Kind::Text(number.to_string()),
            },
            Json::String(text) => Kind::Scalar(Value::String(text)),
            Json::Array(items) => Kind::Array(items.into_iter().map(Self::from_json).collect()),
            Json::Object(entries) => {
                let entries = entries.into_iter();
                let settings = entries.map(|(key, value)| (key, Self::from_json(value)));
                Kind::Table(settings.collect())
            }
        };
        Self {
            kind,
            origin: Origin::Nowhere,
        }
    }

    /// Creates a setting from an environment variable. Strips surrounding quotes and Windows line endings, which some
    /// programs pass through from environment files.
    pub(super) fn from_variable(name: String, text: &str) -> Self {
        let text = text.trim_end_matches(['\r', '\n']);
        Self {
            kind: Kind::Text(unquoted(text).to_owned()),
            origin: Origin::Variable(name),
        }
    }

    /// Expands a leading `~` or `$HOME` in paths to `home`. Only paths start with `~/`, except for secrets, which are
    /// under the key `value` and are skipped. A path that exists as written is left alone, because earlier versions
    /// created directories with such names.
    pub(super) fn expand_home(&mut self, home: &str) {
        match &mut self.kind {
            Kind::Table(table) => {
                let others = table.iter_mut().filter(|(key, _)| *key != "value");
                others.for_each(|(_, setting)| setting.expand_home(home));
            }
            Kind::Array(items) => items.iter_mut().for_each(|item| item.expand_home(home)),
            Kind::Scalar(Value::String(text)) | Kind::Text(text) => {
                let inside = HOMES.iter().find_map(|sign| {
                    let inside = text.strip_prefix(*sign)?;
                    (inside.is_empty() || inside.starts_with('/')).then_some(inside)
                });
                if let Some(inside) = inside.filter(|_| !Path::new(text).exists()) {
                    *text = format!("{}{inside}", home.trim_end_matches('/'));
                }
            }
            Kind::Scalar(_) | Kind::Null => {}
        }
    }

    /// Returns the values of the key `step` in a table, or in each table of a list. A number selects a list element.
    pub(super) fn inner(&self, step: &str) -> Vec<&Self> {
        match &self.kind {
            Kind::Table(table) => table.get(step).into_iter().collect(),
            Kind::Array(items) => match step.parse::<usize>() {
                Ok(number) => items.get(number).into_iter().collect(),
                Err(_) => items.iter().flat_map(|item| item.inner(step)).collect(),
            },
            Kind::Scalar(_) | Kind::Text(_) | Kind::Null => Vec::new(),
        }
    }

    /// Returns the first string within this value that equals one of `texts`, ignoring case.
    pub(super) fn find_string(&self, texts: &[&str]) -> Option<&Self> {
        match &self.kind {
            Kind::Table(table) => table.values().find_map(|inner| inner.find_string(texts)),
            Kind::Array(items) => items.iter().find_map(|inner| inner.find_string(texts)),
            Kind::Scalar(Value::String(own)) | Kind::Text(own) => {
                let is_it = texts.iter().any(|text| text.eq_ignore_ascii_case(own));
                is_it.then_some(self)
            }
            Kind::Scalar(_) | Kind::Null => None,
        }
    }

    /// Formats the value for an error message. Returns `None` for tables and arrays.
    pub(super) fn display_value(&self) -> Option<String> {
        let text = match &self.kind {
            Kind::Scalar(value) => value.to_string(),
            Kind::Text(text) => format!("{text:?}"),
            Kind::Null => "null".to_owned(),
            Kind::Table(_) | Kind::Array(_) => return None,
        };
        if text.chars().count() <= SHOWN_CHARS_MAX {
            return Some(text);
        }
        Some(text.chars().take(SHOWN_CHARS_MAX).chain(['…']).collect())
    }

    /// Parses a variable's text as TOML, or as a JSON list or table, which scripts often write. Returns `None` if it is
    /// neither.
    pub(super) fn parsed(&self, text: &str) -> Option<Self> {
        let value = text.parse::<Value>().ok().or_else(|| parse_json(text))?;
        Some(Self::from_value(value, &self.origin))
    }
}

/// Parses a JSON list or table.
fn parse_json(text: &str) -> Option<Value> {
    let begins = text.trim_start().starts_with(['[', '{']);
    begins.then(|| serde_json::from_str(text).ok()).flatten()
}

/// Strips the quotes that enclose the whole text.
fn unquoted(text: &str) -> &str {
    let inner = ['"', '\''].into_iter().find_map(|quote| {
        let inner = text.trim().strip_prefix(quote)?.strip_suffix(quote)?;
        (!inner.contains(quote)).then_some(inner)
    });
    inner.unwrap_or(text)
}
