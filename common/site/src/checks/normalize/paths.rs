//! Normalises the paths in rules and takedowns. No I/O.

use settings::{
    host::{matches_any, parse_host_input},
    pattern::{
        BadPattern, REGEX_FRAGMENTS, UrlPattern, quote_for_error, trim_quotes, without_invisible,
    },
};

use crate::path_pattern::PathPattern;

/// Normalises a text to a path prefix, or to a pattern with `*`, `:name` or `$`.
pub(super) fn path_pattern(text: &str, hosts: &[String]) -> Result<String, String> {
    let visible = without_invisible(text);
    let pattern = trim_quotes(&visible);
    let prefix = pattern.trim_end_matches('*');
    if !prefix.starts_with(['/', '*']) || PathPattern::new(prefix).is_prefix() {
        return path_prefix(text, hosts);
    }
    let inner = pattern.strip_suffix('$').unwrap_or(pattern);
    let is_expression = REGEX_FRAGMENTS.iter().any(|part| pattern.contains(part))
        || inner.contains(['?', '#', '{', '<', '|', '^'])
        || [".*/", "/.*", ",*", " *"]
            .iter()
            .any(|part| pattern.contains(part));
    if is_expression {
        return Err(format!(
            "{} is not a path pattern: only *, :name and a final $ are special; write one pattern per entry, such \
             as \"*.css\" or \"/blog/:year/*\"",
            quote_for_error(text)
        ));
    }
    one_path(text, pattern)?;
    let has_suffix = |segment: &&str| {
        segment.starts_with(':')
            && !segment[1..]
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'_')
    };
    match inner.split('/').find(has_suffix) {
        Some(segment) => Err(format!(
            "{segment:?} is not a :name, which stands for a whole segment; use * instead"
        )),
        None => Ok(pattern.to_owned()),
    }
}

/// Normalises a text to a path prefix that applies to all `hosts`.
pub(super) fn path_prefix(text: &str, hosts: &[String]) -> Result<String, String> {
    let seen = without_invisible(text);
    let text = &*seen;
    let pattern = match url(text, hosts) {
        Ok(pattern) => pattern,
        // Paths may begin with two slashes.
        Err(_) if text.starts_with("//") && !text.contains('*') => return Ok(text.to_owned()),
        Err(bad) => return Err(bad.to_string()),
    };
    let shown = quote_for_error(text);
    let target = &*pattern.target;
    one_path(text, target)?;
    let is_only_host = matches!(hosts, [only] if !only.starts_with('*'));
    if pattern.host.is_some() && !is_only_host {
        return Err(format!(
            "{shown} is for one host, but a rule applies to every host of the site; write {target:?}"
        ));
    }
    if let Some((path, _)) = target.split_once('?') {
        return Err(format!(
            "{shown} has a query, but a rule matches only the path; write {path:?}"
        ));
    }
    // OData has paths such as `/$metadata`.
    if let Some(path) = target.strip_suffix('$').filter(|path| !path.ends_with('/')) {
        return Err(format!(
            "{shown} ends like a regular expression, but a rule matches a path prefix; write {path:?}"
        ));
    }
    // `/users/:id`, `/users/{id}` and `/users/<id>` are route patterns of web frameworks.
    let places = [target.find("/:").map(|at| at + 1), target.find(['{', '<'])];
    if let Some(at) = places.into_iter().flatten().min() {
        return Err(format!(
            "{shown} has a placeholder, but a rule matches a path prefix; write {:?}, or %{:02X} for the \
             character itself",
            &target[..at],
            target.as_bytes()[at]
        ));
    }
    Ok(pattern.target.into_owned())
}

/// Parses a URL or URL prefix of the site.
pub(super) fn url<'t>(text: &'t str, hosts: &[String]) -> Result<UrlPattern<'t>, BadPattern> {
    UrlPattern::read(text, |host| matches_any(&parse_host_input(host), hosts))
}

/// Checks that a text has only one path, and nothing after it.
pub(super) fn one_path(text: &str, target: &str) -> Result<(), String> {
    let path = target.split('?').next().unwrap_or_default();
    let nexts = [" /", ",/", "|/", " http", ",http"];
    if nexts.iter().any(|next| path.contains(next)) {
        return Err(format!(
            "{} has several paths; give each an entry of its own, or write %20, %2C or %7C for the character between them",
            quote_for_error(text)
        ));
    }
    let plain = target.trim_end_matches([',', ';']);
    if plain.len() == target.len() {
        Ok(())
    } else {
        Err(format!(
            "{} ends with a list separator; write {plain:?}, or %2C or %3B for the character itself",
            quote_for_error(text)
        ))
    }
}
