//! Turns the URLs, prefixes and tags of a purge request into the scopes of a [`Purge`]. Pure.

use std::sync::Arc;

use http::StatusCode;
use purge::{Purge, SCOPE_BYTES_MAX, SCOPES_MAX, Scope};
use settings::pattern::{host_of, trim_quotes};
use site::{Site, SiteMap, parse_host_input};

use super::{SiteUrl, TranslateError};
use crate::PurgeRequest;

/// Maximum number of characters of an unknown site's name in an error.
const NAME_CHARS_MAX: usize = 64;

/// Builds the purge that a request describes.
///
/// # Errors
///
/// Status 404 for an unknown site, 413 for too many scopes, and 422 for an invalid value.
pub fn resolve(request: PurgeRequest, sites: &SiteMap) -> Result<Purge, TranslateError> {
    if request.site.is_empty() {
        let reason = "missing: name the site, or give a full URL with one of its hosts";
        return Err(invalid_field("site", reason));
    }
    let named = |site: &&Arc<Site>| site.name == request.site;
    let Some(site) = sites.sites().iter().find(named) else {
        let name = format!("{:.NAME_CHARS_MAX$}", request.site);
        let reason = format!("no site {name:?}; GET /v1/sites lists them");
        return Err(TranslateError::new(StatusCode::NOT_FOUND, "site", reason));
    };
    let lists = [
        ("urls", &request.urls),
        ("prefixes", &request.prefixes),
        ("tags", &request.tags),
    ];
    let count: usize = lists.iter().map(|(_, list)| list.len()).sum();
    if count > SCOPES_MAX {
        let longest = lists.iter().max_by_key(|(_, list)| list.len());
        return Err(too_many(longest.map_or("urls", |(name, _)| *name), count));
    }
    let mut scopes = Vec::with_capacity(count);
    for (name, list) in lists {
        for (index, text) in list.iter().enumerate() {
            let found = match name {
                "tags" => tags(text),
                _ => targets(text, |text| target(text, name == "prefixes", site, sites)),
            };
            scopes.extend(
                found.map_err(|reason| invalid_field(&format!("{name}[{index}]"), reason))?,
            );
        }
    }
    if request.all || scopes.contains(&Scope::All) {
        scopes = vec![Scope::All];
    }
    if scopes.is_empty() {
        let reason = "nothing to purge: give urls, prefixes, tags, or \"all\": true";
        return Err(invalid_field("urls", reason));
    }
    scopes.sort_unstable();
    scopes.dedup();
    // Check the scope limit again, because one URL or tag in the request may expand to several purge scopes.
    if scopes.len() > SCOPES_MAX {
        return Err(too_many("tags", scopes.len()));
    }
    Ok(Purge {
        site: request.site,
        scopes,
        soft: request.soft,
    })
}

/// Returns the name of the site that serves the first URL of a request.
pub fn site_of(request: &PurgeRequest, sites: &SiteMap) -> Option<String> {
    let host = host_of(request.urls.iter().chain(&request.prefixes).next()?)?;
    Some(sites.select(&parse_host_input(host))?.site.name.clone())
}

fn invalid_field(field: &str, reason: impl ToString) -> TranslateError {
    TranslateError::new(StatusCode::UNPROCESSABLE_ENTITY, field, reason)
}

fn check_length(text: &str) -> Result<(), String> {
    if text.len() > SCOPE_BYTES_MAX {
        Err(format!("{} bytes, more than {SCOPE_BYTES_MAX}", text.len()))
    } else {
        Ok(())
    }
}

fn too_many(field: &str, count: usize) -> TranslateError {
    let reason = format!("{count} scopes, more than {SCOPES_MAX}: split them into several purges");
    TranslateError::new(StatusCode::PAYLOAD_TOO_LARGE, field, reason)
}

/// Splits a text into tag scopes at whitespace and commas. An origin's tag may contain these, but edges split response
/// headers the same way, so the parts still match objects tagged with the whole text. Quotes, semicolons and bars may
/// belong to a tag or come from a spreadsheet or list, so tags are purged both with and without them.
fn tags(text: &str) -> Result<Vec<Scope>, String> {
    check_length(text)?;
    if text.contains('*') {
        let reason = "wildcards (*) are not supported in tags: name each tag, or purge the whole site (\"all\": true)";
        return Err(reason.into());
    }
    if text.contains(|c: char| c.is_control() && !c.is_whitespace()) {
        return Err("contains a control character".into());
    }
    let parts = text.split(|c: char| c.is_whitespace() || matches!(c, ',' | ';' | '|'));
    let parts = parts.map(|part| trim_quotes(part.trim_matches(|c: char| matches!(c, '[' | ']'))));
    let mut named: Vec<&str> = parts.filter(|tag| !tag.is_empty()).collect();
    if named.is_empty() {
        return Err("empty".into());
    }
    let written = text.split(|c: char| c.is_whitespace() || c == ',');
    named.extend(written.filter(|tag| !tag.is_empty()));
    let tags = named.into_iter().map(|tag| Scope::Tag(tag.to_owned()));
    Ok(tags.collect())
}

/// Returns the scopes for one URL or a comma-separated list of URLs. A comma may also be part of a URL, so an ambiguous
/// text is purged in both interpretations.
fn targets(
    text: &str,
    target: impl Fn(&str) -> Result<Scope, String>,
) -> Result<Vec<Scope>, String> {
    let mut parts: Vec<&str> = Vec::new();
    let mut begin = 0;
    for (at, _) in text.match_indices(',') {
        let rest = text[at + 1..].trim_start();
        if rest.starts_with('/') || rest.starts_with("http") {
            parts.push(&text[begin..at]);
            begin = at + 1;
        }
    }
    let whole = target(text);
    if parts.is_empty() {
        return Ok(vec![whole?]);
    }
    parts.push(&text[begin..]);
    let parts: Result<Vec<_>, _> = parts.into_iter().map(target).collect();
    match (parts, whole) {
        (Ok(parts), whole) => Ok(parts.into_iter().chain(whole).collect()),
        (Err(_), Ok(whole)) => Ok(vec![whole]),
        (Err(error), Err(_)) => Err(error),
    }
}

/// Parses a URL or a prefix into a scope.
fn target(text: &str, is_prefix: bool, site: &Site, sites: &SiteMap) -> Result<Scope, String> {
    let url = SiteUrl::parse(text, site, sites)?;
    let is_prefix = is_prefix || url.is_prefix;
    let mut scope = match &url.host {
        // All paths start with a slash, so this prefix matches the whole site.
        None if is_prefix && url.target == "/" => return Ok(Scope::All),
        None => url.target,
        Some(host) => format!("//{host}{}", url.target),
    };
    // Edges cache longer URLs than a scope can hold. A prefix of such a URL purges it too.
    let is_too_long = scope.len() > SCOPE_BYTES_MAX;
    if is_too_long {
        scope.truncate(scope.floor_char_boundary(SCOPE_BYTES_MAX));
        // Do not end inside a percent-encoded character, which edges may have decoded.
        let cut_escape = scope.rfind('%').filter(|at| at + 3 > scope.len());
        scope.truncate(cut_escape.unwrap_or(scope.len()));
    }
    Ok(if is_prefix || is_too_long {
        Scope::Prefix(scope)
    } else {
        Scope::Url(scope)
    })
}
