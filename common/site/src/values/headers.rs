//! Settings that change request and response headers, and CORS. No I/O.

use std::{collections::BTreeMap, fmt};

use http::HeaderName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::pattern::quote_for_error;

use crate::{
    field_error::{FieldError, LIST_MAX, bounded, each, valid_host},
    variables::{Place, foreign_variable},
};

/// Maximum size of a header value: enough for a long `Content-Security-Policy`.
const VALUE_BYTES_MAX: usize = 8 << 10;
/// The placeholders in header values.
pub const VARIABLES: [&str; 4] = ["{country}", "{address}", "{scheme}", "{request_id}"];
/// Headers that describe a connection or the framing of a message.
const FRAMING: &str = "connection content-encoding content-length content-range keep-alive proxy-connection te \
                       trailer transfer-encoding upgrade";
/// Response headers that the edge computes.
const OWN_IN_RESPONSES: &str = "age cache-status date";
/// Request headers that the edge computes.
const OWN_IN_REQUESTS: &str = "cdn-loop expect forwarded host if-match if-modified-since if-none-match if-range \
                               if-unmodified-since range via x-forwarded-for x-forwarded-host x-forwarded-proto";

/// Headers by name.
pub type HeaderSettings = BTreeMap<String, HeaderSetting>;

/// A header's value, or `false` for no such header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected the header's value, or false")]
#[schemars(inline)]
pub enum HeaderSetting {
    /// The value.
    Text(String),
    /// A value that was written without quotation marks.
    Number(i64),
    /// `false`, or `true` without quotation marks.
    Flag(bool),
}

impl HeaderSetting {
    /// Returns the value, or `None` for `false`.
    pub fn value(&self) -> Option<String> {
        (*self != Self::Flag(false)).then(|| self.to_string())
    }

    /// Checks whether a header with these `values` meets this setting as a condition.
    pub fn is_met_by<'a>(&self, mut values: impl Iterator<Item = &'a [u8]>) -> bool {
        let wanted = match self {
            Self::Flag(is_present) => return values.next().is_some() == *is_present,
            Self::Text(text) => text.trim(),
            Self::Number(number) => &number.to_string(),
        };
        values.any(|value| match wanted.strip_suffix('*') {
            Some(prefix) => value.starts_with(prefix.as_bytes()),
            None => value == wanted.as_bytes(),
        })
    }
}

impl fmt::Display for HeaderSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text.trim()),
            Self::Number(number) => number.fmt(f),
            Self::Flag(flag) => flag.fmt(f),
        }
    }
}

/// Checks `headers` and `request_headers`.
pub(crate) fn check_edits(
    response: &HeaderSettings,
    request: &HeaderSettings,
) -> Result<(), FieldError> {
    for (field, headers, own) in [
        ("headers", response, OWN_IN_RESPONSES),
        ("request_headers", request, OWN_IN_REQUESTS),
    ] {
        check(field, headers)?;
        for (name, value) in headers {
            let mut reserved = FRAMING.split(' ').chain(own.split(' '));
            let reason = if name.eq_ignore_ascii_case("host") && own == OWN_IN_REQUESTS {
                "set origin_host instead".to_owned()
            } else if reserved.any(|reserved| name.eq_ignore_ascii_case(reserved)) {
                "the edge sets this header itself; remove the entry".to_owned()
            } else if let Some(unknown) = unknown_variable(&value.to_string()) {
                foreign_variable(unknown, Place::Header)
                    .unwrap_or_else(|| format!("{unknown} is not one of {}", VARIABLES.join(", ")))
            } else {
                continue;
            };
            return Err((field, format!("{name:?}: {reason}")));
        }
    }
    Ok(())
}

/// Checks whether an edge replaces or removes this request header. It passes `Upgrade` on.
pub(crate) fn is_set_by_edge(name: &str) -> bool {
    let mut reserved = FRAMING.split(' ').chain(OWN_IN_REQUESTS.split(' '));
    reserved.any(|reserved| name.eq_ignore_ascii_case(reserved) && reserved != "upgrade")
}

/// Checks whether an access service may set this header for the origin.
pub(crate) fn may_be_copied(name: &str) -> bool {
    let reserved = [FRAMING, OWN_IN_REQUESTS, "content-type cookie set-cookie"];
    let mut reserved = reserved.iter().flat_map(|names| names.split(' '));
    !reserved.any(|reserved| name.eq_ignore_ascii_case(reserved))
}

/// Checks that all names and values are valid in a message.
pub(crate) fn check(field: &'static str, headers: &HeaderSettings) -> Result<(), FieldError> {
    if headers.len() > LIST_MAX {
        return Err((
            field,
            format!("{} headers, at most {LIST_MAX}", headers.len()),
        ));
    }
    for (at, (name, value)) in headers.iter().enumerate() {
        let value = value.to_string();
        let reason = if HeaderName::try_from(name).is_err() {
            "is not a header name; write one such as X-Frame-Options, without a colon"
        } else if (headers.keys().take(at)).any(|other| other.eq_ignore_ascii_case(name)) {
            "is listed twice; join the values with a comma"
        } else if value.contains(|c: char| c.is_control() && c != '\t') {
            "has a line break or control character in its value; write it on one line"
        } else if value.len() > VALUE_BYTES_MAX {
            "has a value of more than 8 KiB"
        } else {
            continue;
        };
        return Err((field, format!("{} {reason}", quote_for_error(name))));
    }
    Ok(())
}

/// Finds a single word in braces that is not a variable. Other braces are text, as in JSON.
fn unknown_variable(value: &str) -> Option<&str> {
    value.match_indices('{').find_map(|(start, _)| {
        let braced = &value[start..=start + value[start..].find('}')?];
        let word = &braced[1..braced.len() - 1];
        let is_word = word.bytes().all(|b| b.is_ascii_alphabetic() || b == b'_');
        (is_word && !word.is_empty() && !VARIABLES.contains(&braced)).then_some(braced)
    })
}

/// Normalises an entry of `cors` to the form in which browsers send `Origin`.
pub(crate) fn normalize_cors(origin: &mut String) {
    let lower = origin.trim().trim_end_matches('/').to_lowercase();
    let default_port = if lower.starts_with("https:") {
        ":443"
    } else {
        ":80"
    };
    lower
        .strip_suffix(default_port)
        .unwrap_or(&lower)
        .clone_into(origin);
}

/// Checks the entries of `cors`.
pub(crate) fn check_cors(origins: &[String]) -> Result<(), FieldError> {
    bounded("cors", origins)?;
    let is_origin = |origin: &str| {
        let Some((_, authority)) = origin.split_once("://") else {
            return origin == "*" && origins.len() == 1;
        };
        valid_host(authority).is_some_and(|host| host != "*")
    };
    let wanted = "an origin such as \"https://app.example.com\" or \"https://*.example.com\", nor \"*\" alone";
    each("cors", origins, wanted, is_origin)
}

/// Checks whether an entry of `cors` allows the `Origin` of a request.
pub fn cors_allows(entry: &str, origin: &str) -> bool {
    let Some((scheme, parent)) = entry.split_once('*') else {
        return entry == origin;
    };
    let labels = origin
        .strip_prefix(scheme)
        .and_then(|rest| rest.strip_suffix(parent));
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
    labels.is_some_and(|labels| !labels.is_empty() && labels.bytes().all(is_name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_origin_allows_only_subdomains() {
        for (origin, allowed) in [
            ("https://a.example.com", true),
            ("https://a.b.example.com", true),
            ("https://example.com", false),
            ("http://a.example.com", false),
            ("https://aexample.com", false),
            ("https://a.example.com.evil.test", false),
            ("https://evil.test/.example.com", false),
        ] {
            assert_eq!(
                cors_allows("https://*.example.com", origin),
                allowed,
                "{origin}"
            );
        }
    }

    #[test]
    fn only_words_in_braces_are_variables() {
        assert_eq!(unknown_variable(r#"{"a":{}} {country} {"#), None);
        assert_eq!(unknown_variable("{scheme}://{host}"), Some("{host}"));
    }
}
