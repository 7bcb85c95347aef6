//! Reads a TOML file, and remembers the line of each value.

use std::{collections::BTreeMap, io, iter::once, path::Path, sync::Arc};

use toml::{
    Value,
    de::{DeTable, DeValue},
};

use super::{
    error::{Origin, SettingsError},
    value::{Kind, Setting},
};
use crate::{
    quantity::{Bytes, Span},
    text::{self, BadText},
};

/// Maximum size of a configuration file: many times what the maximum number of sites needs.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of tables: thirty for each site. A table may be written in three bytes, and takes 2 KiB once it is parsed.
const TABLES_MAX: usize = 300_000;

pub(super) fn read(path: &Path) -> Result<Setting, SettingsError> {
    let text = text::read(path, FILE_BYTES_MAX).map_err(|error| unreadable(path, error))?;
    if let Some((line, reason)) = excess_of_tables(&text) {
        let path = path.to_owned();
        return Err(SettingsError::NotToml { path, line, reason });
    }
    let source = Source {
        path: path.into(),
        lines: Lines::of(&text),
    };
    let table = DeTable::parse(&text).map_err(|error| {
        let (line, reason) = syntax_error(&source.lines, &error);
        let path = path.to_owned();
        SettingsError::NotToml { path, line, reason }
    })?;
    Ok(Setting {
        kind: Kind::Table(source.table(table.into_inner())),
        origin: source.at(0),
    })
}

/// Returns the line at which `text` exceeds [`TABLES_MAX`], and the error. Braces in strings count too.
fn excess_of_tables(text: &str) -> Option<(usize, String)> {
    let mut tables = 0;
    let index = text.lines().position(|line| {
        tables += line.matches('{').count() + usize::from(line.trim_start().starts_with('['));
        tables > TABLES_MAX
    })?;
    Some((
        index + 1,
        format!(
            "more than {TABLES_MAX} tables: shorten the lists, or split the sites into several files"
        ),
    ))
}

/// Parses TOML that does not come from a configuration file.
///
/// # Errors
///
/// The position and description of a syntax error, usually with a hint on how to fix it.
pub fn parse_toml(text: &str) -> Result<toml::Table, String> {
    if let Some((line, reason)) = excess_of_tables(text) {
        return Err(format!("line {line}, {reason}"));
    }
    toml::from_str(text).map_err(|error| {
        let (line, reason) = syntax_error(&Lines::of(text), &error);
        format!("line {line}, {reason}")
    })
}

/// Finds the line (starting at 1) that an error refers to, in TOML that does not come from a configuration file: the
/// line of the value at the dotted path `key`, or of the table that should contain it. A list without an index matches
/// all its elements. Among several matches, the value quoted in `reason` wins. Returns `None` if the error concerns no
/// key.
pub fn line_of(text: &str, key: &str, reason: &str) -> Option<usize> {
    let source = Source {
        path: Path::new("").into(),
        lines: Lines::of(text),
    };
    let table = match DeTable::parse(text) {
        Ok(table) => source.table(table.into_inner()),
        Err(error) => return Some(syntax_error(&source.lines, &error).0),
    };
    let path = key.replace(['[', ']'], ".");
    let mut steps = path.split('.').filter(|step| !step.is_empty()).peekable();
    let first = *steps.peek()?;
    let root = Setting {
        kind: Kind::Table(table),
        origin: source.at(0),
    };
    let mut here: Vec<&Setting> = match &root.kind {
        // The key may be relative to the only table of a list, such as `[[site]]`. There may also be a `[site.bypass]`
        // next to the site's keys.
        Kind::Table(top) if !top.contains_key(first) => match top.get("site") {
            Some(site) => vec![site],
            None if top.len() == 1 => top.values().collect(),
            None => vec![&root],
        },
        _ => vec![&root],
    };
    for step in steps {
        let inner = here.iter().flat_map(|setting| setting.inner(step));
        let inner: Vec<&Setting> = inner.collect();
        if inner.is_empty() {
            break;
        }
        here = inner;
    }
    let quoted: Vec<&str> = reason.split('"').skip(1).step_by(2).collect();
    let repeated = here.iter().find_map(|setting| setting.find_string(&quoted));
    let intended = repeated.or_else(|| here.first().copied())?;
    match intended.origin {
        Origin::File(_, line) => Some(line),
        _ => None,
    }
}

/// Returns the line and description of a TOML syntax error.
fn syntax_error(lines: &Lines<'_>, error: &toml::de::Error) -> (usize, String) {
    let offset = error.span().map_or(0, |span| span.start);
    let column = lines.column(offset);
    let hint = syntax_hint(lines, offset, error.message());
    let reason = format!("column {column}: {}{hint}", error.message());
    (lines.line(offset), reason)
}

fn unreadable(path: &Path, error: io::Error) -> SettingsError {
    let problem = error.get_ref();
    let path = path.to_owned();
    match problem.and_then(|problem| problem.downcast_ref::<BadText>()) {
        Some(problem) => {
            let (line, reason) = split_line_number(problem);
            SettingsError::NotToml { path, line, reason }
        }
        None => SettingsError::Unreadable {
            path,
            source: error,
        },
    }
}

/// Splits an encoding error into its line number and the rest of its message.
fn split_line_number(problem: &BadText) -> (usize, String) {
    let (BadText::NotUtf8 { line, .. } | BadText::NotUtf16 { line } | BadText::Binary { line }) =
        problem;
    let message = problem.to_string();
    let rest = message
        .strip_prefix(&format!("line {line}"))
        .unwrap_or(&message);
    (*line, rest.trim_start_matches([',', ':', ' ']).to_owned())
}

/// Returns a hint for the syntax error at `offset` if it is a common mistake, or else an empty string.
fn syntax_hint(lines: &Lines<'_>, offset: usize, message: &str) -> String {
    let line = lines.line_text(offset);
    let slip = if lines.text.trim_start().starts_with('{') {
        Some("this is JSON, not TOML")
    } else {
        let rest = lines.text.get(offset..).unwrap_or_default();
        hint_for_line(line, lines.before(offset), rest)
    };
    if let Some(hint) = slip.or_else(|| hint_for_message(message)) {
        return format!("; {hint}");
    }
    let (_, value) = line.split_once('=').unwrap_or_default();
    let value = value.split('#').next().unwrap_or_default().trim();
    if value.parse::<Bytes>().is_ok() || value.parse::<Span>().is_ok() {
        format!("; write it with quotation marks: {value:?}")
    } else {
        String::new()
    }
}

/// Returns the fix for a common mistake in `line`, where the parser accepted `before` and failed at `rest`.
fn hint_for_line(line: &str, before: &str, rest: &str) -> Option<&'static str> {
    let line = line.trim();
    let key = line.split([' ', ':', '=']).next().unwrap_or_default();
    let is_key = !key.is_empty() && key.chars().all(|c| c.is_alphanumeric() || c == '_');
    let behind = line[key.len()..].trim_start();
    let has_colon = is_key && behind.starts_with(':') && !behind.starts_with("://");
    let is_special = |c: char| {
        matches!(
            c,
            '\u{A0}' | '\u{2009}' | '\u{202F}' | '\u{200B}' | '\u{2060}' | '\u{FEFF}'
        )
    };
    let next = rest.chars().next();
    let is_last = rest
        .lines()
        .next()
        .is_some_and(|rest| rest.trim().len() == 1);
    let comments = ["//", "/*", ";", "--"];
    Some(match next {
        _ if line.starts_with("```") => {
            "this line is a Markdown code fence: delete it and the closing one"
        }
        Some('“' | '”' | '„' | '‘' | '’' | '‚' | '«' | '»') => {
            "this is a typographic quotation mark: write \""
        }
        _ if before.chars().chain(next).any(is_special) => {
            "this line has a non-breaking or invisible space: replace it with a normal space"
        }
        _ if rest.starts_with("//") || comments.iter().any(|sign| line.starts_with(sign)) => {
            "a comment begins with #"
        }
        Some(';' | ',') if is_last => "unexpected character at the end of the line: delete it",
        _ if line.starts_with('>') => "this was quoted in an email: delete the > before each line",
        _ if line.contains("&quot;") => "this was copied from HTML: write \" for &quot;",
        _ if has_colon && key.parse::<usize>().is_ok() => "delete the line numbers",
        _ if has_colon => "write = between a key and its value, not :",
        _ if line.ends_with('{') && !line.contains('=') => {
            "a section begins with its name in brackets, such as [cache]"
        }
        _ => return None,
    })
}

/// Returns the fix for a mistake that the parser's message identifies.
fn hint_for_message(message: &str) -> Option<&'static str> {
    match message {
        _ if message.contains("escape") => Some("use single quotes for a string that contains \\"),
        _ if message.starts_with("duplicate key") => {
            Some("it is defined twice: merge the definitions")
        }
        _ => None,
    }
}

/// An index of line starts, to find a value's line without counting from the top.
struct Lines<'t> {
    text: &'t str,
    starts: Vec<usize>,
}

impl<'t> Lines<'t> {
    fn of(text: &'t str) -> Self {
        let ends = text.match_indices('\n');
        Self {
            text,
            starts: once(0).chain(ends.map(|(at, _)| at + 1)).collect(),
        }
    }

    /// Returns the line number at `offset`, starting at 1.
    fn line(&self, offset: usize) -> usize {
        self.starts.partition_point(|begin| *begin <= offset)
    }

    /// Returns the column at `offset` in characters, starting at 1.
    fn column(&self, offset: usize) -> usize {
        1 + self.before(offset).chars().count()
    }

    /// Returns the part of the line before `offset`.
    fn before(&self, offset: usize) -> &'t str {
        let before = self.text.get(self.line_start(offset)..offset);
        before.unwrap_or_default()
    }

    /// Returns the whole line at `offset`.
    fn line_text(&self, offset: usize) -> &'t str {
        let mut lines = self.text[self.line_start(offset)..].lines();
        lines.next().unwrap_or_default()
    }

    fn line_start(&self, offset: usize) -> usize {
        self.starts[self.line(offset) - 1]
    }
}

/// The file that values come from.
struct Source<'t> {
    path: Arc<Path>,
    lines: Lines<'t>,
}

impl Source<'_> {
    fn at(&self, offset: usize) -> Origin {
        Origin::File(self.path.clone(), self.lines.line(offset))
    }

    fn table(&self, table: DeTable<'_>) -> BTreeMap<String, Setting> {
        let settings = table.into_iter().map(|(key, value)| {
            let setting = self.setting(key.span().start, value.into_inner());
            (key.into_inner().into_owned(), setting)
        });
        settings.collect()
    }

    fn setting(&self, offset: usize, value: DeValue<'_>) -> Setting {
        let kind = match value {
            DeValue::Table(table) => Kind::Table(self.table(table)),
            DeValue::Array(items) => {
                let items = items.into_iter();
                let items = items.map(|item| self.setting(item.span().start, item.into_inner()));
                Kind::Array(items.collect())
            }
            DeValue::String(text) => Kind::Scalar(Value::String(text.into_owned())),
            // A number that TOML's own types cannot hold is left to the field that reads it.
            DeValue::Integer(number) => {
                match i64::from_str_radix(number.as_str(), number.radix()) {
                    Ok(number) => Kind::Scalar(Value::Integer(number)),
                    Err(_) => Kind::Text(number.to_string()),
                }
            }
            DeValue::Float(number) => match number.as_str().parse() {
                Ok(number) => Kind::Scalar(Value::Float(number)),
                Err(_) => Kind::Text(number.to_string()),
            },
            DeValue::Boolean(boolean) => Kind::Scalar(Value::Boolean(boolean)),
            DeValue::Datetime(time) => Kind::Scalar(Value::Datetime(time)),
        };
        Setting {
            kind,
            origin: self.at(offset),
        }
    }
}
