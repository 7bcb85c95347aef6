//! The condition of a path rule: the methods and request headers for which it applies. No I/O.

use std::{fmt, iter};

use http::{HeaderMap, Method};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    field_error::{FieldError, bounded, each, is_token},
    headers::{self, HeaderSetting, HeaderSettings},
    keys::SHOWN,
};

/// The requests to which a rule applies. A request must match both keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(inline)]
pub struct When {
    /// Methods, written like `access.methods`. Default: all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub methods: Vec<String>,
    /// Request headers, written like `access.headers`. One member of a comma-separated list is enough. Default: all.
    #[serde(skip_serializing_if = "HeaderSettings::is_empty")]
    pub headers: HeaderSettings,
}

impl When {
    /// Checks whether a request matches.
    pub fn matches(&self, method: &Method, headers: &HeaderMap) -> bool {
        self.has_method(method)
            && self.headers.iter().all(|(name, wanted)| {
                let is_cookie = name.eq_ignore_ascii_case("cookie");
                let separator = if is_cookie { b';' } else { b',' };
                let values = headers.get_all(name).iter().flat_map(|line| {
                    let line = line.as_bytes();
                    let members = line.split(move |byte| *byte == separator);
                    iter::once(line).chain(members.map(<[u8]>::trim_ascii))
                });
                wanted.is_met_by(values)
            })
    }

    /// Checks whether one URL may match for some GET requests and not for others, so that the cache must tell them apart.
    pub fn splits_cache(&self) -> bool {
        !self.headers.is_empty() && self.has_method(&Method::GET)
    }

    /// Checks whether every request that matches `other` matches this condition too.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let has_methods = self.methods.is_empty()
            || !other.methods.is_empty()
                && other.methods.iter().all(|name| self.methods.contains(name));
        let mut headers = self.headers.iter();
        has_methods && headers.all(|(name, wanted)| other.headers.get(name) == Some(wanted))
    }

    fn has_method(&self, method: &Method) -> bool {
        let name = if method == Method::HEAD {
            "GET"
        } else {
            method.as_str()
        };
        self.methods.is_empty() || self.methods.iter().any(|own| own == name)
    }

    /// Checks the condition. `is_set_by_site` tells whether the site replaces a request header.
    pub(crate) fn check(&self, is_set_by_site: impl Fn(&str) -> bool) -> Result<(), FieldError> {
        if *self == Self::default() {
            let reason = "matches every request; list methods or headers, or remove it";
            return Err(("rule.when", reason.to_owned()));
        }
        bounded("rule.when.methods", &self.methods)?;
        let is_method = |name: &str| is_token(name) && !matches!(name, "*" | "ALL" | "ANY");
        let wanted = "a method; remove `methods` to match all";
        each("rule.when.methods", &self.methods, wanted, is_method)?;
        if self.methods.iter().any(|own| own == "HEAD") && !self.has_method(&Method::GET) {
            let reason = "HEAD is served from the response to GET; write \"GET\" for both";
            return Err(("rule.when.methods", reason.to_owned()));
        }
        headers::check("rule.when.headers", &self.headers)?;
        for (name, value) in &self.headers {
            let text = value.to_string();
            let reason = if headers::is_set_by_edge(name) || is_set_by_site(name) {
                "is set by the edge; choose a header that reaches the origin unchanged"
            } else if text.starts_with(['~', '^']) {
                "is a regular expression; write the start of one list member, as in \"text/html*\""
            } else if text.starts_with('*') && !text.starts_with("*/") && text != "*" {
                "starts with *, which works only at the end; write the start of one list member, as in \"text/html*\""
            } else {
                continue;
            };
            return Err(("rule.when.headers", format!("{name:?} {reason}")));
        }
        Ok(())
    }
}

impl fmt::Display for When {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.methods.is_empty() {
            write!(f, "{} ", self.methods.join(", "))?;
        }
        f.write_str("requests")?;
        for (name, wanted) in &self.headers {
            match wanted {
                HeaderSetting::Flag(true) => write!(f, " with {name}")?,
                HeaderSetting::Flag(false) => write!(f, " without {name}")?,
                value => write!(f, " with {name}: {value}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_matches_by_its_method_and_any_member_of_a_header() {
        for (when, method, accept, expected) in [
            ("methods = ['GET']", Method::HEAD, None, true),
            ("methods = ['GET']", Method::POST, None, false),
            (
                "headers.Accept = 'a/b'",
                Method::PUT,
                Some("c/d, a/b"),
                true,
            ),
            (
                "headers.Accept = 'a/b'",
                Method::GET,
                Some("a/b;q=1"),
                false,
            ),
            (
                "headers.Accept = 'a/b*'",
                Method::GET,
                Some("c/d,a/b;q=1"),
                true,
            ),
            (
                "headers.Accept = 'c/d, a/b'",
                Method::GET,
                Some("c/d, a/b"),
                true,
            ),
            ("headers.Accept = true", Method::GET, None, false),
            ("headers.Accept = false", Method::GET, None, true),
            (
                "methods = ['PUT']\nheaders.Accept = true",
                Method::GET,
                Some("a/b"),
                false,
            ),
        ] {
            let headers = accept.map(|value| (http::header::ACCEPT, value.parse().unwrap()));
            let condition: When = toml::from_str(when).unwrap();
            let is_match = condition.matches(&method, &HeaderMap::from_iter(headers));
            assert_eq!(is_match, expected, "{when} {method} {accept:?}");
        }
    }

    #[test]
    fn a_cookie_matches_among_others() {
        let condition: When = toml::from_str("headers.Cookie = 'beta=1'").unwrap();
        for (cookies, expected) in [
            ("a=b; beta=1", true),
            ("beta=1; a=b", true),
            ("a=b,beta=1", false),
            ("beta=12", false),
        ] {
            let headers = HeaderMap::from_iter([(http::header::COOKIE, cookies.parse().unwrap())]);
            let is_match = condition.matches(&Method::GET, &headers);
            assert_eq!(is_match, expected, "{cookies}");
        }
    }

    #[test]
    fn a_condition_covers_one_with_fewer_methods_and_more_headers() {
        for (wide, narrow) in [
            ("methods = ['PUT', 'POST']", "methods = ['POST']"),
            ("headers.A = true", "methods = ['PUT']\nheaders.A = true"),
            ("headers.A = 'a'", "headers = { A = 'a', B = false }"),
        ] {
            let [one, other] = [wide, narrow].map(|text| toml::from_str::<When>(text).unwrap());
            assert!(one.covers(&other) && !other.covers(&one), "{wide}");
        }
    }
}
