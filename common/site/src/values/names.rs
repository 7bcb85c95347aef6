//! Names of cookies, headers and query parameters in site rules. No I/O.

use std::{borrow::Cow, fmt};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{
    path::decoded,
    pattern::{REGEX_FRAGMENTS, quote_for_error, trim_quotes, without_invisible},
};

use crate::field_error::{TEXT_BYTES_MAX, is_token};

/// A name, or a name prefix if it ends with `*`.
///
/// It keeps the text as written, which may be a list of several names. Only the patterns that `names` returns are
/// normalised.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(inline, description = "A name, or a name prefix if it ends with `*`.")]
pub struct Pattern {
    name: String,
    open: bool,
}

/// The error for a text that is not a valid [`Pattern`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a name such as \"id\", or a prefix such as \"utm_*\"")]
pub struct BadPattern(String);

impl Pattern {
    /// Checks whether `name` matches the pattern.
    pub fn matches(&self, name: &[u8]) -> bool {
        self.matches_by(name, <[u8]>::eq)
    }

    /// Checks whether `name` matches the pattern, ignoring case.
    pub fn matches_ignore_case(&self, name: &[u8]) -> bool {
        self.matches_by(name, <[u8]>::eq_ignore_ascii_case)
    }

    fn matches_by(&self, name: &[u8], equal: fn(&[u8], &[u8]) -> bool) -> bool {
        let own = self.name.as_bytes();
        match name.split_at_checked(own.len()) {
            Some((first, rest)) => equal(first, own) && (self.open || rest.is_empty()),
            None => false,
        }
    }
}

impl TryFrom<String> for Pattern {
    type Error = BadPattern;

    fn try_from(text: String) -> Result<Self, BadPattern> {
        if text.is_empty() || text.len() > TEXT_BYTES_MAX || text.contains(char::is_control) {
            return Err(BadPattern(text.chars().take(80).collect()));
        }
        let (name, is_prefix) = match text.strip_suffix('*') {
            Some(name) => (name, true),
            None => (text.as_str(), false),
        };
        let name = name.to_owned();
        Ok(Self {
            name,
            open: is_prefix,
        })
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        f.write_str(if self.open { "*" } else { "" })
    }
}

impl From<Pattern> for String {
    fn from(pattern: Pattern) -> Self {
        pattern.to_string()
    }
}

/// The kind of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Header,
    Cookie,
    Parameter,
}

impl Kind {
    /// Returns the character between a name and its value.
    const fn value_separator(self) -> char {
        match self {
            Self::Header => ':',
            Self::Cookie | Self::Parameter => '=',
        }
    }

    /// Checks whether a character separates names, because no name of this kind contains it.
    fn is_separator(self, c: char) -> bool {
        matches!(c, ',' | ';') || (self == Self::Parameter && c == '&')
    }

    /// Checks whether `name` is a valid name or name prefix of this kind.
    fn is_valid(self, name: &str) -> bool {
        let has_blank = || name.contains(char::is_whitespace);
        match self {
            Self::Header => name.is_empty() || is_token(name),
            Self::Cookie => !has_blank() && !name.starts_with(['/', '<']),
            Self::Parameter => true,
        }
    }

    /// Returns the prefixes that such names have in other programs' configurations.
    const fn variable_prefixes(self) -> &'static [&'static str] {
        match self {
            Self::Header => &["$http_", "HTTP_", "req.http.", "bereq.http."],
            Self::Cookie => &["$cookie_"],
            Self::Parameter => &["$arg_"],
        }
    }

    const fn expected(self) -> &'static str {
        match self {
            Self::Header => "a header name, such as \"X-Preview\"",
            Self::Cookie => "a cookie name, such as \"session\"",
            Self::Parameter => "a query parameter name, such as \"id\"",
        }
    }
}

/// Parses one name, or several separated by commas or semicolons (for query parameters, also `&`). `session=`,
/// `session=*` and `X-Preview:` are reduced to the bare name.
///
/// # Errors
///
/// No name can match the text; the message says what to write instead.
pub(crate) fn names(text: &str, kind: Kind) -> Result<Vec<Pattern>, String> {
    let seen = without_invisible(text);
    let text = &*seen;
    // `$http_pragma $http_authorization`, as in examples of nginx.
    let has_variables = trim_quotes(text).starts_with('$');
    let parts = text
        .split(|c: char| kind.is_separator(c) || (has_variables && c.is_whitespace()))
        .map(trim_quotes)
        .filter(|part| !part.is_empty());
    let names: Vec<_> = parts
        .map(|part| name(part, kind))
        .collect::<Result<_, _>>()?;
    if names.is_empty() {
        Err(format!(
            "{} is not {}",
            quote_for_error(text),
            kind.expected()
        ))
    } else {
        Ok(names)
    }
}

fn name(text: &str, kind: Kind) -> Result<Pattern, String> {
    let shown = quote_for_error(text);
    let pair = match kind {
        Kind::Parameter => text.trim_start_matches(['?', '&']),
        Kind::Cookie => strip_header_name(text),
        Kind::Header => text,
    };
    let (name, value) = pair
        .split_once(kind.value_separator())
        .unwrap_or((pair, ""));
    let name = trim_quotes(name);
    if let Some(hint) = regex_hint(name) {
        return Err(format!(
            "{shown} is a regular expression, but names are matched literally; write {hint}"
        ));
    }
    if let Some(problem) = foreign_syntax(name, kind) {
        return Err(format!("{shown} {problem}"));
    }
    if !name.is_empty() && !matches!(trim_quotes(value), "" | "*") {
        return Err(format!(
            "{shown} has a value, but only names are compared; write {name:?}"
        ));
    }
    let prefix = name.trim_end_matches('*');
    let is_prefix = prefix.len() < name.len();
    match prefix.split_once('*') {
        None => {}
        Some(("", _)) => {
            return Err(format!(
                "{shown} matches a suffix, but only names and prefixes such as \"utm_*\" are supported"
            ));
        }
        Some((before, _)) => {
            return Err(format!(
                "{shown} has a * in the middle, but only a trailing * is supported; write \
                 \"{before}*\""
            ));
        }
    }
    let prefix = match kind {
        Kind::Parameter => parameter(prefix).ok_or_else(|| {
            let plain = prefix.split('%').next().unwrap_or_default();
            format!(
                "{shown} has an encoded character that cannot be matched; write the prefix \"{plain}*\""
            )
        })?,
        _ => Cow::Borrowed(prefix),
    };
    if (prefix.is_empty() && !is_prefix) || !kind.is_valid(&prefix) {
        return Err(format!("{shown} is not {}", kind.expected()));
    }
    Ok(Pattern {
        name: prefix.into_owned(),
        open: is_prefix,
    })
}

/// Detects a name that is another program's syntax, and returns the end of an error sentence that explains it.
fn foreign_syntax(name: &str, kind: Kind) -> Option<String> {
    let mut signs = kind.variable_prefixes().iter();
    if let Some(own) = signs.find_map(|sign| name.strip_prefix(*sign)) {
        let own = match kind {
            Kind::Header => own.replace('_', "-"),
            Kind::Cookie | Kind::Parameter => own.to_owned(),
        };
        return Some(format!("is a variable of another program; write {own:?}"));
    }
    if name.starts_with('!') {
        return Some("is a negation, which is not supported; list the names to match".to_owned());
    }
    // OData has parameters such as `$filter`.
    if !name.starts_with('$') || kind == Kind::Parameter {
        return None;
    }
    let mut others = [("$cookie_", "cookies"), ("$http_", "headers")].into_iter();
    let intended = others.find_map(|(sign, list)| Some((name.strip_prefix(sign)?, list)));
    let hint = intended.map(|(own, list)| format!("; write {own:?} in the list `{list}`"));
    Some(format!(
        "is a variable of another program, and not {}{}",
        kind.expected(),
        hint.unwrap_or_default()
    ))
}

/// Strips a leading `Cookie:` or `Set-Cookie:`, as copied from a browser, or a trailing colon from a cookie name.
fn strip_header_name(text: &str) -> &str {
    let is_field = |name: &str| {
        let mut known = ["cookie", "set-cookie"].iter();
        known.any(|known| known.eq_ignore_ascii_case(name.trim()))
    };
    match text.split_once(':') {
        Some((field, cookie)) if is_field(field) => cookie.trim(),
        Some((cookie, "")) => cookie,
        _ => text,
    }
}

/// Suggests how to write the names that a regular expression means; `None` if the text is not a regular expression.
fn regex_hint(text: &str) -> Option<String> {
    let mut parts = [".*", ".+", "|"].iter().chain(&REGEX_FRAGMENTS);
    let is_anchored = text.starts_with(['^', '~']) || text.ends_with('$');
    if !is_anchored && !parts.any(|part| text.contains(part)) {
        return None;
    }
    let inner = text.trim_matches(|c: char| matches!(c, '^' | '~' | '$' | '(' | ')'));
    let names = inner.split('|').map(|name| {
        let prefix = name.strip_suffix(".*").or_else(|| name.strip_suffix(".+"));
        prefix.map_or_else(|| name.to_owned(), |prefix| format!("{prefix}*"))
    });
    let names: Vec<_> = names.collect();
    let is_name = |name: &String| {
        let prefix = name.strip_suffix('*').unwrap_or(name);
        !prefix.is_empty() && !prefix.contains(['\\', '^', '$', '(', ')', '[', '*', '+', '?'])
    };
    Some(if names.iter().all(is_name) {
        format!("\"{}\"", names.join("\", \""))
    } else {
        "each name, or a prefix such as \"utm_*\"".to_owned()
    })
}

/// Percent-decodes a query parameter name, because names are compared decoded. `None` if the decoded name would have
/// another meaning in a pattern.
fn parameter(name: &str) -> Option<Cow<'_, str>> {
    let is_encoded = |plain: &String| plain != name;
    let Some(plain) = decoded(name).filter(is_encoded) else {
        return Some(Cow::Borrowed(name));
    };
    let is_sign =
        |c: char| matches!(c, '*' | ',' | ';' | '%' | '=' | '?' | '&' | '|') || c.is_control();
    let is_safe = trim_quotes(&plain) == plain && !plain.contains(is_sign);
    is_safe.then_some(Cow::Owned(plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(text: &str) -> Pattern {
        text.to_owned().try_into().unwrap()
    }

    fn read(text: &str, kind: Kind) -> Result<Vec<String>, String> {
        let names = names(text, kind)?;
        Ok(names.iter().map(Pattern::to_string).collect())
    }

    #[test]
    fn a_pattern_is_a_name_or_a_prefix() {
        for (text, fits, differs) in [
            ("id", &["id"][..], &["ID", "i", "id2", ""][..]),
            ("utm_*", &["utm_", "utm_source"], &["utm", "UTM_a", ""]),
            ("*", &["", "a"], &[]),
        ] {
            let pattern = pattern(text);
            assert_eq!(pattern.to_string(), text);
            assert!(fits.iter().all(|n| pattern.matches(n.as_bytes())), "{text}");
            assert!(
                !differs.iter().any(|n| pattern.matches(n.as_bytes())),
                "{text}"
            );
        }
        assert!(pattern("X-Pre*").matches_ignore_case(b"x-preview"));
        for bad in ["", "a\nb"] {
            assert!(Pattern::try_from(bad.to_owned()).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn cookie_header_and_parameter_names_are_normalized() {
        use Kind::{Cookie, Header, Parameter};
        for (text, kind, intended) in [
            ("session", Cookie, &["session"][..]),
            (" session ", Cookie, &["session"]),
            ("session=", Cookie, &["session"]),
            ("session=*", Cookie, &["session"]),
            ("session*", Cookie, &["session*"]),
            (
                "session, cart; \"user[id]\"",
                Cookie,
                &["session", "cart", "user[id]"],
            ),
            ("*", Cookie, &["*"]),
            ("session:", Cookie, &["session"]),
            ("Cookie: session", Cookie, &["session"]),
            ("$filter", Parameter, &["$filter"]),
            ("X-Preview:", Header, &["X-Preview"]),
            ("X-Preview: *", Header, &["X-Preview"]),
            ("X-Pre*", Header, &["X-Pre*"]),
            ("id, page", Parameter, &["id", "page"]),
            ("utm_*, id=", Parameter, &["utm_*", "id"]),
            ("?id=", Parameter, &["id"]),
            ("?id=&page=", Parameter, &["id", "page"]),
            ("a b", Parameter, &["a b"]),
            ("caf%C3%A9", Parameter, &["café"]),
            ("page%5B*", Parameter, &["page[*"]),
            ("100%", Parameter, &["100%"]),
        ] {
            let found = read(text, kind).unwrap();
            assert_eq!(found, intended, "{text}");
            for name in found {
                assert_eq!(read(&name, kind), Ok(vec![name.clone()]), "{text}");
            }
        }
    }

    #[test]
    fn unmatchable_names_are_rejected_with_a_hint() {
        use Kind::{Cookie, Header, Parameter};
        for (text, kind, message) in [
            ("", Cookie, "such as \"session\""),
            (" , ", Parameter, "such as \"id\""),
            ("session=abc", Cookie, "write \"session\""),
            ("X-Preview: 1", Header, "write \"X-Preview\""),
            ("*session", Cookie, "a suffix"),
            ("a*b", Parameter, "write \"a*\""),
            ("session cart", Cookie, "is not a cookie name"),
            ("X Preview", Header, "is not a header name"),
            ("X-Preview=1", Header, "is not a header name"),
            (":authority", Header, "is not a header name"),
            ("$http_x_preview", Header, "write \"x-preview\""),
            ("HTTP_X_PREVIEW", Header, "write \"X-PREVIEW\""),
            ("$cookie_session_id", Cookie, "write \"session_id\""),
            ("$arg_id", Parameter, "write \"id\""),
            (
                "$cookie_nocache",
                Header,
                "\"nocache\" in the list `cookies`",
            ),
            ("$http_cookie", Cookie, "\"cookie\" in the list `headers`"),
            ("$arg_nocache", Header, "and not a header name"),
            (
                "$http_pragma $http_authorization",
                Header,
                "write \"pragma\"",
            ),
            ("bereq.http.X-A", Header, "write \"X-A\""),
            ("!session", Cookie, "is a negation"),
            ("~session", Cookie, "write \"session\""),
            ("/session/", Cookie, "is not a cookie name"),
            ("a%2Cb", Parameter, "write the prefix \"a*\""),
            ("session|cart", Cookie, "write \"session\", \"cart\""),
            ("^wordpress_.*", Cookie, "write \"wordpress_*\""),
            ("^(id|page)$", Parameter, "write \"id\", \"page\""),
            ("utm_.+", Parameter, "write \"utm_*\""),
            ("utm_[a-z]+", Parameter, "such as \"utm_*\""),
        ] {
            let error = read(text, kind).unwrap_err();
            assert!(error.contains(message), "{text}: {error}");
        }
    }
}
