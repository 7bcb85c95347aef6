//! Checks that several parts of a site share, and their result.

use std::time::Duration;

use http::HeaderName;
use settings::{host::host_error, quantity::Span};

/// Maximum number of members of any list in a rule, because each may be compared with every request.
pub(crate) const LIST_MAX: usize = 200;
/// Longest path, name or pattern in a rule.
pub(crate) const TEXT_BYTES_MAX: usize = 1024;
/// Longest lifetime or window: ten years. A longer one is a typing error.
const SPAN_DAYS_MAX: u64 = 3650;
/// Longest wait for an origin.
const TIMEOUT_MAX: Duration = Duration::from_hours(1);

/// An invalid field: its name, and the reason with the value.
pub(crate) type FieldError = (&'static str, String);

/// An invalid site.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{reason}", error_prefix(site, field))]
pub struct BadSite {
    /// The site's name; empty if the error concerns the whole set of sites.
    pub site: String,
    /// The invalid field.
    pub field: &'static str,
    /// The reason, with the value.
    pub reason: String,
}

/// Returns the error prefix that names the site and field; empty for an error in the whole set.
fn error_prefix(site: &str, field: &str) -> String {
    match field {
        "site" => String::new(),
        _ => format!("site {site:?}: {field}: "),
    }
}

/// Checks whether `name` is a valid name for a site or a certificate.
pub(crate) fn is_name(name: &str) -> bool {
    let fits = |b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    // URL parsers treat a name of only dots as a relative path segment.
    let is_step = name.bytes().all(|b| b == b'.');
    (1..=64).contains(&name.len()) && name.bytes().all(fits) && !is_step
}

pub(crate) fn bounded<T>(field: &'static str, list: &[T]) -> Result<(), FieldError> {
    if list.len() > LIST_MAX {
        return Err((field, format!("{} entries, at most {LIST_MAX}", list.len())));
    }
    Ok(())
}

/// Checks that each member of a list `fits`. `wanted` describes a valid one.
pub(crate) fn each(
    field: &'static str,
    list: &[String],
    wanted: &str,
    fits: impl Fn(&str) -> bool,
) -> Result<(), FieldError> {
    match list.iter().find(|one| !fits(one)) {
        Some(one) => Err((field, format!("{one:?} is not {wanted}"))),
        None => Ok(()),
    }
}

/// Checks whether `name` is a token, as header and cookie names must be (RFC 6265 §4.1.1).
pub(crate) fn is_token(name: &str) -> bool {
    name.len() <= TEXT_BYTES_MAX && HeaderName::from_bytes(name.as_bytes()).is_ok()
}

pub(crate) fn header_names(field: &'static str, names: &[String]) -> Result<(), FieldError> {
    each(field, names, "a header name", is_token)
}

pub(crate) fn span(field: &'static str, span: Option<Span>) -> Result<(), FieldError> {
    match span {
        Some(span) if span.0.as_secs() > SPAN_DAYS_MAX * 86_400 => {
            Err((field, format!("{span} is over {SPAN_DAYS_MAX}d")))
        }
        _ => Ok(()),
    }
}

pub(crate) fn timeout(field: &'static str, span: Option<Span>) -> Result<(), FieldError> {
    match span {
        Some(span) if span.0.is_zero() || span.0 > TIMEOUT_MAX => {
            Err((field, format!("must be over 0s and at most 1h, not {span}")))
        }
        _ => Ok(()),
    }
}

/// Checks a list of path prefixes and patterns.
pub(crate) fn patterns(field: &'static str, patterns: &[String]) -> Result<(), FieldError> {
    let literal = |pattern: &String| pattern.replace('*', "/");
    paths(field, &patterns.iter().map(literal).collect::<Vec<_>>())
}

pub(crate) fn paths(field: &'static str, paths: &[String]) -> Result<(), FieldError> {
    bounded(field, paths)?;
    let fits = |path: &str| {
        path.starts_with('/')
            && path.len() <= TEXT_BYTES_MAX
            && !path.contains(|c: char| matches!(c, '?' | '#' | '*') || c.is_control())
    };
    let wanted = "a path prefix, such as \"/static/\"";
    each(field, paths, wanted, fits)
}

/// Returns the host of an authority if that host is valid. Unlike `without_port`, it accepts only ports up to 65535.
pub(crate) fn valid_host(authority: &str) -> Option<&str> {
    let has_port = |(_, port): &(&str, &str)| port.parse::<u16>().is_ok();
    let host = authority.rsplit_once(':').filter(has_port);
    let host = host.map_or(authority, |(host, _)| host);
    host_error(host).is_none().then_some(host)
}
