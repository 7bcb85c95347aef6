//! One line of a list of redirects: `from to [status]`, separated by spaces or as a CSV row.

use std::sync::Arc;

use settings::{
    host::{parse_authority_input, parse_host_input},
    pattern::quote_for_error,
};

use super::{Redirect, RedirectKind, RequestUrl};
use crate::site::{
    field_error::valid_host,
    path_pattern::{DecodedPath, PathPattern},
};

/// Maximum length of a source or a target.
const URL_BYTES_MAX: usize = 2_048;

#[derive(Debug)]
pub(super) struct Line {
    pub number: usize,
    pub source: PathPattern,
    /// The source's host, and whether its scheme is `https`.
    absolute: Option<(bool, String)>,
    pub target: Arc<str>,
    status: u16,
    pub kind: RedirectKind,
}

impl Line {
    /// Parses the columns of a line.
    pub(super) fn parse(
        columns: &[String],
        number: usize,
        is_own: impl Fn(&str) -> bool,
    ) -> Result<Self, String> {
        if let Some(condition) =
            (columns.iter().skip(1)).find(|text| !is_url(text) && text.contains('='))
        {
            let shown = quote_for_error(condition);
            return Err(format!(
                "conditions such as {shown} are not supported; remove it"
            ));
        }
        let (from, to, status) = match columns {
            [from, to] => (from, to, "301"),
            [from, to, status] => (from, to, status.as_str()),
            _ => {
                return Err(
                    "expected a source, a target and optionally a status: /old /new 301".to_owned(),
                );
            }
        };
        if let Some(other) = [from, to]
            .into_iter()
            .find(|url| !is_url(url) || url.len() > URL_BYTES_MAX)
        {
            let shown = quote_for_error(other);
            return Err(format!(
                "{shown} must start with /, http:// or https://, and have at most 2 KiB"
            ));
        }
        let (status, kind) = parse_status(status)?;
        let (absolute, source) = parse_source(from, is_own)?;
        Ok(Self {
            number,
            target: parse_target(to, &source, kind)?.into(),
            source,
            absolute,
            status,
            kind,
        })
    }

    pub(super) fn scheme_and_host(&self) -> Option<(bool, &str)> {
        let (is_https, host) = self.absolute.as_ref()?;
        Some((*is_https, host))
    }

    /// Checks whether the line applies to `path` on the host of `url`. A source with `https://` applies to plain HTTP
    /// too.
    pub(super) fn matches(&self, url: RequestUrl<'_>, path: &DecodedPath<'_>) -> bool {
        let is_for = |(is_https, host)| host == url.host && (is_https || !url.is_https);
        self.scheme_and_host().is_none_or(is_for) && self.source.matches(path)
    }

    pub(super) fn apply(&self, path: &str) -> Option<Redirect> {
        Some(Redirect {
            line: self.number,
            status: self.status,
            kind: self.kind,
            target: self.source.fill(path, &self.target)?,
            template: self.target.clone(),
        })
    }
}

pub(super) fn is_url(text: &str) -> bool {
    text.starts_with('/') || split_url(text).0.is_some()
}

/// Splits a URL into whether it has `https` and its authority, if it is absolute, and the rest.
pub(super) fn split_url(url: &str) -> (Option<(bool, &str)>, &str) {
    let Some((scheme, rest)) = url.split_once("://") else {
        return (None, url);
    };
    let is_https = scheme.eq_ignore_ascii_case("https");
    if !is_https && !scheme.eq_ignore_ascii_case("http") {
        return (None, url);
    }
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    (
        Some((is_https, authority)),
        if path.is_empty() { "/" } else { path },
    )
}

fn parse_status(text: &str) -> Result<(u16, RedirectKind), String> {
    match (
        text.trim_end_matches('!').trim_end_matches(".0").parse(),
        text.ends_with('!'),
    ) {
        (Ok(status @ (301..=303 | 307 | 308)), _) => Ok((status, RedirectKind::Redirect)),
        (Ok(status @ (200 | 404)), false) => Ok((status, RedirectKind::Fallback)),
        (Ok(status @ (200 | 404)), true) => Ok((status, RedirectKind::Rewrite)),
        _ => Err(format!(
            "{} is not one of the statuses 301, 302, 303, 307, 308, 200 and 404",
            quote_for_error(text)
        )),
    }
}

fn parse_source(
    from: &str,
    is_own: impl Fn(&str) -> bool,
) -> Result<(Option<(bool, String)>, PathPattern), String> {
    let (absolute, path) = split_url(from);
    let absolute = absolute.map(|(is_https, host)| (is_https, parse_host_input(host)));
    let shown = quote_for_error(from);
    match &absolute {
        Some((_, host)) if host.contains('*') || !is_own(host) => Err(format!(
            "{host:?} is not a host of the site; add it to `hosts`, or write only the path"
        )),
        _ if path.contains(['?', '#']) => Err(format!(
            "{shown} has a query or fragment, but a source matches only the path; remove that part"
        )),
        _ => Ok((absolute, PathPattern::whole(path))),
    }
}

fn parse_target(to: &str, source: &PathPattern, kind: RedirectKind) -> Result<String, String> {
    let (shown, (absolute, path)) = (quote_for_error(to), split_url(to));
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
        return match path.starts_with("//") {
            true => Err(format!(
                "{shown} starts with two slashes; write https://host/path or /path"
            )),
            false => Ok(path.to_owned()),
        };
    };
    if kind != RedirectKind::Redirect {
        return Err(format!(
            "{shown} would be proxied; use a [[site.rule]] with `origins` and `rewrite` instead"
        ));
    }
    let authority = parse_authority_input(authority);
    if valid_host(&authority).is_none_or(|host| host.contains('*')) {
        return Err(format!(
            "{shown} has no valid host; placeholders belong after its first slash"
        ));
    }
    let scheme = if is_https { "https" } else { "http" };
    let slash = if path.starts_with('/') { "" } else { "/" };
    Ok(format!("{scheme}://{authority}{slash}{path}"))
}
