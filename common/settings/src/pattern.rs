//! Parses user-written URL patterns, with one grammar for purges, takedowns and site rules. No I/O.
//!
//! A trailing `*` makes a prefix, and `*` alone matches everything. A `*` anywhere else and regular expressions are
//! rejected, with an error that says what to write instead. The exceptions are `^/a/` and nginx's `^~ /a/`, which mean
//! `/a/*`.

use std::borrow::Cow;

/// Maximum number of characters of input quoted in an error.
const SHOWN_CHARS_MAX: usize = 80;
/// Fragments of regular expressions that never occur in URLs or names.
pub const REGEX_FRAGMENTS: [&str; 7] = ["\\", "(?", "[^", "[0-9", "[a-z", "[A-Z", "/.+"];
/// Regular expression metacharacters, except the dot.
const METACHARACTERS: [char; 10] = ['*', '+', '?', '|', '(', ')', '[', '{', '$', '^'];
/// Quotation marks that may surround the input.
const QUOTES: [char; 8] = ['"', '\'', '`', '“', '”', '„', '‘', '’'];
/// A host that cannot exist (RFC 2606 §2), so that only a catch-all site matches it.
const INVALID_HOST: &str = "host.invalid";

/// A URL or URL prefix of a site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlPattern<'a> {
    /// The host as written, possibly with a port; `None` means every host of the site.
    pub host: Option<&'a str>,
    /// The path, which starts with `/`, followed by `?` and the query if there is one.
    pub target: Cow<'a, str>,
    /// Whether the pattern is a prefix rather than a single URL.
    pub is_prefix: bool,
}

/// An invalid pattern, with the reason and what to write instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadPattern(String);

impl<'a> UrlPattern<'a> {
    /// Parses `/path?query`, `http://host/path?query`, `//host/path` or `host/path`, each with an optional trailing
    /// `*`. A fragment is ignored. `is_own` checks whether a host, with or without a port, belongs to the site.
    ///
    /// # Errors
    ///
    /// The text is invalid or ambiguous, or the host does not belong to the site.
    pub fn read(text: &'a str, is_own: impl Fn(&str) -> bool) -> Result<Self, BadPattern> {
        let text = text.trim();
        // Strip quotes only if the text starts with one: a URL may end with a quote, but never starts with one.
        let text = if text.starts_with(QUOTES) {
            trim_quotes(text)
        } else {
            text
        };
        let (rest, is_anchored) = without_anchor(text)?;
        let begin = rest.trim_end_matches('*');
        let is_prefix = is_anchored || begin.len() < rest.len();
        if let Some(before) = begin.strip_suffix('.').filter(|path| !path.is_empty())
            && is_prefix
        {
            let shown = quote_for_error(text);
            return Err(BadPattern(format!(
                "{shown} is ambiguous: the prefix could be {before:?} or {begin:?}; write \"{before}*\", or \
                 {begin:?} as a prefix or in a rule"
            )));
        }
        let begin = begin.split('#').next().unwrap_or_default().trim_end();
        if matches!(begin, "" | ".") && is_prefix {
            return Ok(Self {
                host: None,
                target: Cow::Borrowed("/"),
                is_prefix,
            });
        }
        let (host, target) = parts(begin, &is_own).ok_or_else(|| not_a_url_error(text))?;
        check_target(&target, text)?;
        let host = host.filter(|host| *host != "*");
        if let Some(host) = host
            && (host.contains('*') || !is_own(host))
        {
            return Err(BadPattern(format!(
                "{:?} is not a host of the site; without a host, {target:?} applies to all of its hosts",
                truncate(host)
            )));
        }
        Ok(Self {
            host,
            target,
            is_prefix,
        })
    }
}

/// Returns the host of a URL as written, or `None` for a bare path.
pub fn host_of(url: &str) -> Option<&str> {
    let url = trim_quotes(url);
    let after_scheme = url
        .split_once("//")
        .filter(|(scheme, _)| !scheme.contains(['/', '.']));
    let rest = after_scheme.map_or(url, |(_, rest)| rest);
    rest.split(['/', '?', '#', '*'])
        .next()
        .filter(|host| !host.is_empty())
}

/// Rejects a target with an inner `*` or with several paths. Errors quote `text`, the whole pattern.
fn check_target(target: &str, text: &str) -> Result<(), BadPattern> {
    match target.split_once('*') {
        None => {}
        // Do not suggest the prefix "/", which would match everything.
        Some(("/", _)) => return Err(suffix_error(text)),
        Some((before, _)) => {
            return Err(BadPattern(format!(
                "{} has a * in the middle, but only a trailing * is supported; write \
                 \"{before}*\", or %2A for the character itself",
                quote_for_error(text)
            )));
        }
    }
    if is_row(target) {
        return Err(BadPattern(format!(
            "{} has a quotation mark in its path; give each path an entry of its own, or write %22 for the \
             character itself",
            quote_for_error(text)
        )));
    }
    Ok(())
}

/// Checks whether a target looks like a CSV row or a pasted list: `/a","/b`. A real path may also contain quotes.
fn is_row(target: &str) -> bool {
    let path = target.split('?').next().unwrap_or_default();
    let is_separator = |c: char| matches!(c, ',' | ';' | ' ' | '\t');
    let mut parts = path.split('"').skip(1);
    parts.any(|part| !part.is_empty() && part.chars().all(is_separator))
}

/// Strips a leading `^` anchor, and returns whether there was one. Rejects other regular expressions.
fn without_anchor(text: &str) -> Result<(&str, bool), BadPattern> {
    let expression = || {
        BadPattern(format!(
            "{} is a regular expression or an nginx location; write a path prefix, such as \
             \"/static/*\"",
            quote_for_error(text)
        ))
    };
    let Some(rest) = text.strip_prefix('^') else {
        let is_expression = text.starts_with(['~', '='])
            || REGEX_FRAGMENTS.iter().any(|part| text.contains(part))
            || has_alternation(text);
        return if is_expression {
            Err(expression())
        } else {
            Ok((text, false))
        };
    };
    let rest = rest.strip_prefix('~').unwrap_or(rest).trim_start();
    let path = rest.strip_suffix(".*").or_else(|| rest.strip_suffix('*'));
    let path = path.unwrap_or(rest);
    if path.starts_with('/') && !path.contains(METACHARACTERS) && !path.contains('\\') {
        Ok((path, true))
    } else {
        Err(expression())
    }
}

/// Checks for alternatives in parentheses, like `(a|b)`. A URL may contain parentheses or a bar on their own.
fn has_alternation(text: &str) -> bool {
    let mut inner = text.split('(').skip(1);
    inner.any(|rest| {
        rest.split_once(')')
            .is_some_and(|(inner, _)| inner.contains('|'))
    })
}

/// Splits a URL into host and target. Returns `None` if the split is ambiguous.
fn parts<'a>(
    url: &'a str,
    is_own: &impl Fn(&str) -> bool,
) -> Option<(Option<&'a str>, Cow<'a, str>)> {
    if url.starts_with('/') && !url.starts_with("//") {
        return Some((None, Cow::Borrowed(url)));
    }
    let after_scheme = url.split_once("//").filter(|(scheme, _)| {
        let mut web = ["", "http:", "https:"].iter();
        web.any(|web| scheme.eq_ignore_ascii_case(web))
    });
    let rest = after_scheme.map_or(url, |(_, rest)| rest);
    let (host, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    if host.is_empty() {
        return None;
    }
    // A catch-all site matches every host, so there the first segment counts as a host only after a scheme.
    if after_scheme.is_some() || (is_own(host) && !is_own(INVALID_HOST)) {
        let target = if target.starts_with('/') {
            Cow::Borrowed(target)
        } else {
            Cow::Owned(format!("/{target}"))
        };
        return Some((Some(host), target));
    }
    let is_directory = target.starts_with('/') && !host.contains(['.', ':', '*']);
    is_directory.then(|| (None, Cow::Owned(format!("/{url}"))))
}

fn not_a_url_error(text: &str) -> BadPattern {
    let shown = quote_for_error(text);
    BadPattern(match text {
        "" => "is empty".to_owned(),
        _ if text.starts_with('*') => return suffix_error(text),
        _ if text.contains("//") => format!("{shown} is neither http://host/path nor /path"),
        _ => {
            let path = truncate(text.trim_start_matches("../").trim_start_matches("./"));
            // The first segment may really be a host; the suggested path would then match no request, so offer both.
            let host = path.split_once('/').filter(|(host, _)| host.contains('.'));
            let other = host.map_or_else(String::new, |(host, rest)| {
                format!(", or \"/{rest}\" if {host:?} is a host")
            });
            format!("{shown} is neither http://host/path nor /path; write \"/{path}\"{other}")
        }
    })
}

fn suffix_error(text: &str) -> BadPattern {
    BadPattern(format!(
        "{} matches a suffix, but only prefixes are supported, such as \"/static/*\"",
        quote_for_error(text)
    ))
}

/// Strips the surrounding whitespace and quotation marks that spreadsheets and word processors add.
pub fn trim_quotes(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || QUOTES.contains(&c))
}

/// Removes invisible characters and replaces Unicode hyphens with plain ones. Chat programs, web pages and word
/// processors insert these characters, and no request contains them.
pub fn without_invisible(text: &str) -> Cow<'_, str> {
    if text.is_ascii() {
        return Cow::Borrowed(text);
    }
    // The soft hyphen, zero-width spaces and text direction marks.
    let is_unseen = |c: &char| {
        matches!(
            c,
            '\u{AD}'
                | '\u{200B}'
                | '\u{200E}'
                | '\u{200F}'
                | '\u{202A}'..='\u{202E}'
                | '\u{2060}'
                | '\u{2066}'..='\u{2069}'
                | '\u{FEFF}'
        )
    };
    let seen = text.chars().filter(|c| !is_unseen(c));
    let plain = seen.map(|c| match c {
        '\u{2010}' | '\u{2011}' => '-',
        other => other,
    });
    Cow::Owned(plain.collect())
}

/// Trims whitespace, and the characters that [`without_invisible`] removes, such as the byte-order marks of concatenated
/// files.
pub fn trim_invisible(text: &str) -> &str {
    text.trim_matches(|c: char| {
        c.is_whitespace() || without_invisible(c.encode_utf8(&mut [0; 4])).is_empty()
    })
}

/// Quotes `text` for an error message, truncating it if it is long.
pub fn quote_for_error(text: &str) -> String {
    format!("{:?}", truncate(text))
}

fn truncate(text: &str) -> String {
    text.chars().take(SHOWN_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_own(host: &str) -> bool {
        matches!(host, "a.test" | "A.test:80" | "b.a.test")
    }

    #[test]
    fn a_pattern_is_a_url_or_a_prefix() {
        for (text, host, target, is_prefix) in [
            ("/a", None, "/a", false),
            (" \"/a?b=c\" ", None, "/a?b=c", false),
            ("/a#b", None, "/a", false),
            ("/a/ # only us", None, "/a/", false),
            ("/?q='a'", None, "/?q='a'", false),
            ("/a/*", None, "/a/", true),
            ("/a/**", None, "/a/", true),
            ("/index.", None, "/index.", false),
            ("/a?b*", None, "/a?b", true),
            ("*", None, "/", true),
            (".*", None, "/", true),
            ("/*", None, "/", true),
            ("^/a/", None, "/a/", true),
            ("^/a/.*", None, "/a/", true),
            ("^~ /a/", None, "/a/", true),
            ("static/", None, "/static/", false),
            ("static/a.css", None, "/static/a.css", false),
            ("/wiki/A_(b)", None, "/wiki/A_(b)", false),
            ("/wiki/\"A\"_(b)", None, "/wiki/\"A\"_(b)", false),
            ("/api?titles=A_(b)|C", None, "/api?titles=A_(b)|C", false),
            ("/odata/$metadata", None, "/odata/$metadata", false),
            ("http://a.test", Some("a.test"), "/", false),
            ("http://a.test*", Some("a.test"), "/", true),
            ("HTTPS://A.test:80/b#c", Some("A.test:80"), "/b", false),
            ("//b.a.test/c*", Some("b.a.test"), "/c", true),
            ("a.test/b", Some("a.test"), "/b", false),
            ("a.test?b", Some("a.test"), "/?b", false),
            ("http://*/b", None, "/b", false),
        ] {
            let intended = UrlPattern {
                host,
                target: target.into(),
                is_prefix,
            };
            assert_eq!(UrlPattern::read(text, is_own), Ok(intended), "{text}");
        }
    }

    #[test]
    fn invalid_patterns_are_rejected_with_a_hint() {
        for (text, message) in [
            ("", "is empty"),
            ("#a", "neither"),
            ("*.php", "\"/static/*\""),
            ("/*.php", "\"/static/*\""),
            ("/a/*/b", "write \"/a/*\""),
            ("/a/.*", "write \"/a/*\""),
            ("/cart.*", "write \"/cart*\", or \"/cart.\""),
            ("\"/a\",\"3\"", "an entry of its own"),
            ("[\"/a\", \"/b\"]", "an entry of its own"),
            ("./admin", "write \"/admin\""),
            ("admin", "write \"/admin\""),
            ("robots.txt", "write \"/robots.txt\""),
            (
                "c.test/a",
                "write \"/c.test/a\", or \"/a\" if \"c.test\" is a host",
            ),
            ("http://c.test/a", "\"c.test\" is not a host"),
            ("http://*.a.test/b", "is not a host"),
            ("ftp://a.test/", "neither"),
            ("http:///a", "neither"),
            ("~ \\.php$", "regular expression"),
            ("= /a", "nginx"),
            ("^/a$", "regular expression"),
            ("^a", "regular expression"),
            ("/(a|b)/", "regular expression"),
            ("/a/[0-9]+", "regular expression"),
            ("/a/.+", "regular expression"),
        ] {
            let error = UrlPattern::read(text, is_own).unwrap_err().to_string();
            assert!(error.contains(message), "{text}: {error}");
        }
    }

    #[test]
    fn invisible_characters_are_removed() {
        for (text, seen) in [
            ("/a-b/", "/a-b/"),
            ("\u{FEFF}/wp\u{2011}admin/\u{200B}", "/wp-admin/"),
            ("ses\u{AD}sion\u{2060}", "session"),
            ("/wiki/1914\u{2013}1918", "/wiki/1914\u{2013}1918"),
        ] {
            assert_eq!(without_invisible(text), seen);
        }
    }

    #[test]
    fn on_a_catch_all_site_a_host_needs_a_scheme() {
        let every = |_: &str| true;
        let read = |text| UrlPattern::read(text, every).map(|pattern| pattern.host);
        assert_eq!(read("static/"), Ok(None));
        assert_eq!(read("http://static/"), Ok(Some("static")));
        assert!(read("robots.txt").is_err());
    }
}
