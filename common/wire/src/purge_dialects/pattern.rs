//! Parses the regular expressions that scopes can express: anchored lists of names, and path prefixes.

/// Maximum nesting depth of parentheses. Known clients use three levels.
const DEPTH_MAX: usize = 8;
/// Regular expression fragments that clients put before a name in a list. The second is from API Platform.
const START_ANCHORS: [&str; 10] = [
    "(^|,)",
    "(^|\\,)",
    "(^| )",
    "(^|\\s)",
    "(^|[, ])",
    "(^|,| )",
    "(?:^|,)",
    "(?:^|\\s)",
    "\\b",
    "^",
];
/// Regular expression fragments that clients put after a name in a list. The second is from API Platform, the fourth
/// from FOSHttpCache 1.
const END_ANCHORS: [&str; 11] = [
    "(,|$)",
    "($|\\,)",
    "( |$)",
    "(,.+)?$",
    "(\\s|$)",
    "([, ]|$)",
    "(,| |$)",
    "(?:,|$)",
    "(?:\\s|$)",
    "\\b",
    "$",
];
/// Characters that are special in a pattern unless escaped with a backslash. A dot is literal, because names contain
/// dots: `v1.2` is not meant to match `v1x2`.
const SPECIAL: &str = "*+?[]{}()^$|";
/// Characters that are special in a request target. The other metacharacters are common in URLs.
const SPECIAL_IN_TARGETS: &str = "*[]^|";

/// The tags in a header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Tags {
    /// All objects.
    All,
    /// These tags.
    Named(Vec<String>),
}

/// The paths that match a pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Paths {
    /// All paths.
    All,
    /// Paths with this prefix.
    Prefix(String),
    /// Exactly this path.
    Exact(String),
}

/// Parses tags from a pattern, or from a list separated by whitespace, commas or `|`.
pub(super) fn tags(value: &str) -> Result<Tags, String> {
    let value = value.trim();
    if matches!(value, ".*" | "^.*$" | "(.*)" | ".+") {
        return Ok(Tags::All);
    }
    let is_pattern = value.contains(['(', '\\', '^', '$', '[', '*', '+']);
    if is_pattern {
        return names(value).map(Tags::Named);
    }
    let parts = value.split(|c: char| c.is_whitespace() || c == ',' || c == '|');
    let named = parts.filter(|part| !part.is_empty());
    Ok(Tags::Named(named.map(str::to_owned).collect()))
}

/// Returns the names that a pattern lists.
pub(super) fn names(pattern: &str) -> Result<Vec<String>, String> {
    let mut found = Vec::new();
    collect(pattern.trim(), DEPTH_MAX, &mut found)?;
    Ok(found)
}

fn collect(pattern: &str, depth: usize, found: &mut Vec<String>) -> Result<(), String> {
    let Some(depth) = depth.checked_sub(1) else {
        return Err("too many parentheses".into());
    };
    let parts = split(pattern)?;
    if parts.len() > 1 {
        return parts
            .into_iter()
            .try_for_each(|part| collect(part, depth, found));
    }
    let mut rest = pattern;
    if let Some(inner) = START_ANCHORS
        .iter()
        .find_map(|anchor| rest.strip_prefix(anchor))
    {
        rest = inner;
    }
    let behind = END_ANCHORS
        .iter()
        .find_map(|anchor| rest.strip_suffix(anchor));
    if let Some(inner) = behind.filter(|inner| !inner.ends_with('\\')) {
        rest = inner;
    }
    if rest.len() < pattern.len() {
        return collect(rest, depth, found);
    }
    if let Some(inner) = rest.strip_prefix('(').and_then(|r| r.strip_suffix(')')) {
        return collect(inner.strip_prefix("?:").unwrap_or(inner), depth, found);
    }
    let name = literal(rest, SPECIAL)?;
    if name.is_empty() || name.contains([',', ' ']) {
        return Err(format!("{pattern:?} does not name a tag"));
    }
    found.push(name);
    Ok(())
}

/// Splits a pattern at each `|` outside parentheses and brackets.
fn split(pattern: &str) -> Result<Vec<&str>, String> {
    let mut parts = Vec::new();
    let mut begin = 0;
    let mut depth = 0_usize;
    let mut is_escaped = false;
    for (at, c) in pattern.char_indices() {
        if std::mem::take(&mut is_escaped) {
            continue;
        }
        match c {
            '\\' => is_escaped = true,
            '(' | '[' => depth += 1,
            ')' | ']' => {
                depth = depth
                    .checked_sub(1)
                    .ok_or_else(|| format!("{pattern:?} has unbalanced parentheses or brackets"))?;
            }
            '|' if depth == 0 => {
                parts.push(&pattern[begin..at]);
                begin = at + 1;
            }
            _ => {}
        }
    }
    if depth != 0 {
        return Err(format!(
            "{pattern:?} has unbalanced parentheses or brackets"
        ));
    }
    parts.push(&pattern[begin..]);
    Ok(parts)
}

/// Returns the one string that a pattern matches. Fails if it has an unescaped `special` character.
fn literal(pattern: &str, special: &str) -> Result<String, String> {
    let mut text = String::with_capacity(pattern.len());
    let mut chars = pattern.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(c) if !c.is_ascii_alphanumeric() => text.push(c),
                _ => {
                    return Err(format!("{pattern:?} is not a list of literal names"));
                }
            },
            c if special.contains(c) => {
                return Err(format!("{pattern:?} is not a list of literal names"));
            }
            c => text.push(c),
        }
    }
    Ok(text)
}

/// Parses a path pattern. It is anchored at the start of the path even without a leading `^`.
pub(super) fn paths(pattern: &str) -> Result<Paths, String> {
    parse_paths(pattern.trim(), SPECIAL)
}

/// Parses a request target as Varnish's `req.url ~` would use it: as a path prefix.
pub(super) fn target_prefix(target: &str) -> Result<Paths, String> {
    let prefix = target.strip_suffix('*').filter(|text| !text.ends_with('.'));
    parse_paths(prefix.unwrap_or(target), SPECIAL_IN_TARGETS)
}

fn parse_paths(pattern: &str, special: &str) -> Result<Paths, String> {
    let rest = pattern.strip_prefix('^').unwrap_or(pattern);
    let (rest, is_whole) = match rest.strip_suffix(".*$").or_else(|| rest.strip_suffix(".*")) {
        Some(prefix) => (prefix, false),
        None => match rest.strip_suffix('$').filter(|rest| !rest.ends_with('\\')) {
            Some(whole) => (whole, true),
            None => (rest, false),
        },
    };
    if !is_whole && matches!(rest, "" | "/") {
        return Ok(Paths::All);
    }
    let path = literal(rest, special)
        .ok()
        .filter(|path| path.starts_with('/'))
        .ok_or_else(|| format!("{pattern:?} is not a path prefix (`^/path`, `/path.*`)"))?;
    Ok(if is_whole {
        Paths::Exact(path)
    } else {
        Paths::Prefix(path)
    })
}
