//! One line of a list of redirects: `from to [status]`, separated by spaces or as a CSV row.

use std::sync::Arc;

use settings::{
    host::{parse_authority_input, parse_host_input},
    path::encoded,
    pattern::quote_for_error,
};

use super::{
    Redirect, RedirectKind, RequestUrl,
    rows::Row,
    url::{is_url, split_url, starts_with_host},
};
use crate::{
    field_error::valid_host,
    path_pattern::{DecodedPath, PathPattern},
    variables::{Place, foreign_variable},
};

/// Maximum length of a source or a target.
const URL_BYTES_MAX: usize = 2_048;

#[derive(Debug)]
pub(super) struct Line {
    pub number: usize,
    pub source: PathPattern,
    /// The source's host, and whether its scheme is `https`.
    absolute: Option<(bool, String)>,
    has_subdomains: bool,
    drops_query: bool,
    pub target: Arc<str>,
    status: u16,
    pub kind: RedirectKind,
}

/// The reason why a row is not a redirect, with the fix.
pub(super) enum BadLine {
    /// No request can match the row, or it leads nowhere.
    Useless(String),
    /// The row means something that an edge cannot do.
    Invalid(String),
}

impl Line {
    /// Parses a row. Unless `redirects_existing` is true, a redirect without `!` applies only instead of a 404.
    pub(super) fn parse(
        row: &Row,
        redirects_existing: bool,
        is_own: impl Fn(&str) -> bool,
    ) -> Result<Self, BadLine> {
        let (absolute, source) = parse_source(row, is_own).map_err(BadLine::Useless)?;
        let (to, status) = target_and_status(&row.columns).map_err(BadLine::Invalid)?;
        let from = &row.columns[0];
        // Site generators write such lines. `Location: //a` would name a host.
        if status.starts_with('3') && (from == to || from.starts_with("//") && to.starts_with("//"))
        {
            let shown = quote_for_error(from);
            return Err(BadLine::Useless(format!(
                "{shown} has no other path as its target; remove the line"
            )));
        }
        let is_forced = status.ends_with('!');
        let status = parse_status(status).map_err(BadLine::Invalid)?;
        let kind = match status {
            301..=308 if is_forced || row.is_in_table || redirects_existing => {
                RedirectKind::Redirect
            }
            301..=308 => RedirectKind::RedirectIfMissing,
            _ if is_forced || row.is_in_table && status == 410 => RedirectKind::Rewrite,
            _ => RedirectKind::Fallback,
        };
        let to = if kind.redirects() || to.contains('/') {
            to
        } else {
            &format!("/{to}")
        };
        let target = parse_target(to, &source, kind).map_err(BadLine::Invalid)?;
        Ok(Self {
            number: row.number,
            target: target.into(),
            source,
            absolute,
            has_subdomains: row.has_subdomains,
            drops_query: row.drops_query,
            status,
            kind,
        })
    }

    /// Returns the line in the only form that 0.2.0 reads, if it can be written so. `row` is the one that it comes from.
    pub(super) fn basic_text(&self, row: &Row, is_own: impl Fn(&str) -> bool) -> Option<String> {
        let from = row.columns.first()?;
        let scheme = if is_url(from) { "" } else { "https://" };
        let [from, to] = [&*format!("{scheme}{from}"), &self.target].map(|url| {
            let parts = url.split_inclusive(char::is_whitespace).map(|part| {
                let (text, space) = part.split_at(part.trim_end().len());
                [text, &encoded(space, |_| false)].concat()
            });
            parts.collect::<String>()
        });
        let status = if self.status > 400 { 404 } else { self.status };
        let force = if self.kind == RedirectKind::Rewrite {
            "!"
        } else {
            ""
        };
        let is_valid = from.len().max(to.len()) <= URL_BYTES_MAX
            && self.scheme_and_host().is_none_or(|(_, host)| is_own(host));
        is_valid.then(|| format!("{from} {to} {status}{force}"))
    }

    pub(super) fn scheme_and_host(&self) -> Option<(bool, &str)> {
        let (is_https, host) = self.absolute.as_ref()?;
        Some((*is_https, host))
    }

    /// Checks whether the line applies to `path` on the host of `url`. A source with `https://` applies to plain HTTP
    /// too.
    pub(super) fn matches(&self, url: RequestUrl<'_>, path: &DecodedPath<'_>) -> bool {
        let is_for = |(is_https, host)| {
            let is_own = |sub: &str| sub.is_empty() || self.has_subdomains && sub.ends_with('.');
            url.host.strip_suffix::<&str>(host).is_some_and(is_own) && (is_https || !url.is_https)
        };
        self.scheme_and_host().is_none_or(is_for) && self.source.matches(path)
    }

    pub(super) fn apply(&self, path: &str) -> Option<Redirect> {
        Some(Redirect {
            line: self.number,
            status: self.status,
            kind: self.kind,
            drops_query: self.drops_query,
            target: self.source.fill(path, &self.target)?,
            template: self.target.clone(),
        })
    }
}

/// Returns the target and the status in the columns of a row.
fn target_and_status(columns: &[String]) -> Result<(&str, &str), String> {
    let is_condition = |text: &&String| !is_url(text) && text.contains('=');
    if let Some(condition) = columns.iter().skip(1).find(is_condition) {
        let shown = quote_for_error(condition);
        return Err(format!(
            "conditions such as {shown} are not supported; remove it"
        ));
    }
    match columns {
        [_, status] if parse_status(status).is_ok_and(|status| status > 400) => {
            Ok(("/404.html", status))
        }
        [_, to] => Ok((to, "301")),
        [_, to, status] => Ok((to, status)),
        _ => Err("expected a source, a target and optionally a status: /old /new 301".to_owned()),
    }
}

fn parse_status(text: &str) -> Result<u16, String> {
    match text.trim_end_matches('!').trim_end_matches(".0").parse() {
        Ok(status @ (301..=303 | 307 | 308 | 200 | 401 | 403 | 404 | 410 | 451)) => Ok(status),
        _ => Err(format!(
            "{} is not one of the statuses 301, 302, 303, 307, 308, 200, 401, 403, 404, 410 and 451",
            quote_for_error(text)
        )),
    }
}

/// Parses the source of a row, if a request can match it.
fn parse_source(
    row: &Row,
    is_own: impl Fn(&str) -> bool,
) -> Result<(Option<(bool, String)>, PathPattern), String> {
    let written = row.columns.first().map_or("", String::as_str);
    let from = if starts_with_host(written) {
        &format!("https://{written}")
    } else {
        written
    };
    let (absolute, path) = split_url(from);
    let absolute = absolute.map(|(is_https, host)| (is_https, parse_host_input(host)));
    let shown = quote_for_error(written);
    match &absolute {
        _ if row.is_regex => Err(format!(
            "{shown} is a regular expression or a partial match; write a path with * or :name"
        )),
        _ if !is_url(from) || from.len() > URL_BYTES_MAX => Err(bad_url(written)),
        Some((_, host)) if host.contains('*') || !is_own(host) && !row.has_subdomains => {
            Err(format!(
                "{host:?} is not a host of the site; add it to `hosts`, or write only the path"
            ))
        }
        _ if path.contains(['?', '#']) => Err(format!(
            "{shown} has a query or fragment, but a source matches only the path; remove that part"
        )),
        _ => Ok((absolute, PathPattern::whole(path))),
    }
}

fn bad_url(url: &str) -> String {
    let shown = quote_for_error(url);
    format!("{shown} must start with /, http:// or https://, and have at most 2 KiB")
}

fn parse_target(to: &str, source: &PathPattern, kind: RedirectKind) -> Result<String, String> {
    let foreign = || foreign_variable(to, Place::Target);
    if !is_url(to) || to.len() > URL_BYTES_MAX {
        return Err(foreign().unwrap_or_else(|| bad_url(to)));
    }
    let shown = quote_for_error(to);
    let (absolute, path) = split_url(to);
    let has_splat = path.contains(":splat") && source.is_literal();
    if let Some(name) = source
        .undefined_in(path)
        .or_else(|| has_splat.then_some("splat"))
    {
        return Err(format!(
            "the source does not define :{name}; add * or :name to it"
        ));
    }
    let Some((is_https, authority)) = absolute else {
        return if path.starts_with("//") {
            Err(format!(
                "{shown} starts with two slashes; write https://host/path or /path"
            ))
        } else {
            Ok(path.to_owned())
        };
    };
    if !kind.redirects() {
        return Err(format!(
            "{shown} would be proxied; use a [[site.rule]] with `origins` and `rewrite` instead"
        ));
    }
    let authority = parse_authority_input(authority);
    if valid_host(&authority).is_none_or(|host| host.contains('*')) {
        return Err(foreign().unwrap_or_else(|| {
            format!("{shown} has no valid host; placeholders belong after its first slash")
        }));
    }
    let scheme = if is_https { "https" } else { "http" };
    let slash = if path.starts_with('/') { "" } else { "/" };
    Ok(format!("{scheme}://{authority}{slash}{path}"))
}
