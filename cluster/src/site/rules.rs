//! Rules of a site: TTLs by path and status, which parts of a request are in the cache key, which requests bypass the
//! cache, and which are served at all. No I/O.

use std::fmt;

use http::Method;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{
    network::Network,
    quantity::{Bytes, Span},
};

use super::field_error::{FieldError, bounded, each, header_names, is_token, paths, span};
pub use super::names::{BadPattern, Pattern};

/// Maximum number of `[[site.rule]]` and of `[[site.access]]` entries, because every request is compared with them.
pub(super) const RULES_MAX: usize = 100;
/// Maximum number of members of [`PathRule::status`]. Every rule repeats those of the shorter paths around it.
pub(super) const STATUSES_MAX: usize = 20;
/// The value in [`Access::countries`] for addresses with an unknown country.
pub const UNKNOWN_COUNTRY: &str = "??";

/// `[site.query]`: which query parameters are part of the cache key. The origin gets all of them, as sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(inline)]
pub struct QueryRule {
    /// Parameters left out of the key: `"fbclid"`, or `"utm_*"` for all with this prefix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ignore: Vec<Pattern>,
    /// If set, the only parameters in the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub only: Option<Vec<Pattern>>,
    /// Whether parameters are sorted, so that their order does not matter. Those with the same name keep their order.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sort: bool,
}

/// `[site.key]`: which headers and cookies are part of the cache key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(inline)]
pub struct KeyRule {
    /// Header names; their values are used exactly as sent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
    /// Cookie names; their values are used exactly as sent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cookies: Vec<String>,
}

/// `[site.bypass]`: requests that bypass the cache; their responses are not stored. One match is enough.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(inline)]
pub struct BypassRule {
    /// Path prefixes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// Names of request headers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<Pattern>,
    /// Names of cookies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cookies: Vec<Pattern>,
}

/// `[[site.rule]]`: settings for a path prefix, which override the site's. If several rules match a path, each setting
/// comes from the longest prefix that sets it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct PathRule {
    /// The path prefix.
    #[serde(default = "root")]
    pub path: String,
    /// The statuses that `ttl` or `ttl_override` is for: `404`, `"500-599"`. Absent: 200 to 299.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub status: Vec<Statuses>,
    /// TTL of a response for which the origin sets none. Does not apply to requests with cookies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Span>,
    /// TTL that overrides the origin's, including `no-cache`. Responses that must not be shared (`no-store`, `private`,
    /// `Set-Cookie`, authorization) are still not stored. Applies to requests with cookies too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_override: Option<Span>,
    /// Overrides the site's `stale_while_revalidate`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale_while_revalidate: Option<Span>,
    /// Overrides the site's `stale_if_error`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale_if_error: Option<Span>,
    /// Overrides the site's `honour_client_reload`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub honour_client_reload: Option<bool>,
    /// Overrides the site's `range_miss`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range_miss: Option<RangeMiss>,
    /// Overrides the site's `object_max`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_max: Option<Bytes>,
    /// Whether `Cookie` is removed from requests, before the bypass rules and the cache key see it, and `Set-Cookie`
    /// from responses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub strip_cookies: Option<bool>,
}

/// `[[site.access]]`: which requests are served. A rule applies to requests that match all of its lists; an absent list
/// matches every request. The first matching rule decides; if none matches, the request is served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct Access {
    /// Whether the request is served.
    pub action: Action,
    /// Response status for a denied request: 403 or 451. Absent: 403.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// Path prefixes. The path is normalised before it is compared.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// Methods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub methods: Vec<String>,
    /// Networks of the client's address: `"10.0.0.0/8"`, `"2001:db8::/32"`, or one address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<Network>,
    /// Countries of the client's address (ISO 3166-1 alpha-2); `??` if the geo database has none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub countries: Vec<String>,
}

/// The action of an access rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Action {
    /// The request is served.
    Allow,
    /// The request is refused.
    Deny,
}

/// Which part of an object is fetched for a range that is not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum RangeMiss {
    /// The whole object is fetched.
    Whole,
    /// Only the requested range is fetched. It is extended to whole 1 MiB pieces if it is longer than a piece, or if
    /// other requests may need the pieces.
    Part,
}

/// Which nodes fetch an object from the origin if no node holds it. All others fetch through these nodes; see
/// [`crate::placement`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Shield {
    /// The nodes on the fastest measured route to the origin. Uncacheable requests take that route too.
    #[default]
    Auto,
    /// No shield: every node fetches from the origin itself.
    None,
    /// One node in each region. This saves origin requests, and adds one hop within the region to a miss.
    Region,
    /// One node in the whole cluster, for expensive or slow origins. A miss may cross an ocean twice.
    Cluster,
}

fn root() -> String {
    "/".to_owned()
}

/// A status code, or a range of them: `404`, `"404"`, `"500-599"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "StatusesRepr", into = "StatusesRepr")]
#[schemars(inline, with = "String", extend("type" = ["integer", "string"]))]
pub struct Statuses {
    /// The first status of the range.
    pub first: u16,
    /// The last status of the range, inclusive.
    pub last: u16,
}

impl Statuses {
    /// The default of [`PathRule::status`].
    pub const SUCCESS: Self = Self {
        first: 200,
        last: 299,
    };
}

/// The error for a text that is not a valid [`Statuses`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a status of 200 to 599, nor a range of them such as \"500-599\"")]
pub struct BadStatuses(String);

#[derive(Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "not a status such as 404, nor a range of them such as \"500-599\""
)]
enum StatusesRepr {
    Number(u16),
    Text(String),
}

impl TryFrom<StatusesRepr> for Statuses {
    type Error = BadStatuses;

    fn try_from(written: StatusesRepr) -> Result<Self, BadStatuses> {
        let (read, input) = match written {
            StatusesRepr::Number(code) => (Some((code, code)), code.to_string()),
            StatusesRepr::Text(text) => {
                let word = text.trim().to_ascii_lowercase();
                let read = match word.strip_suffix("xx").map(str::parse::<u16>) {
                    Some(Ok(class @ 2..=5)) => Some((class * 100, class * 100 + 99)),
                    _ => {
                        let (first, last) = word.split_once('-').unwrap_or((&word, &word));
                        first.trim().parse().ok().zip(last.trim().parse().ok())
                    }
                };
                (
                    read,
                    format!("{:?}", text.chars().take(80).collect::<String>()),
                )
            }
        };
        match read {
            Some((first, last)) if 200 <= first && first <= last && last <= 599 => {
                Ok(Self { first, last })
            }
            _ => Err(BadStatuses(input)),
        }
    }
}

impl From<Statuses> for StatusesRepr {
    fn from(statuses: Statuses) -> Self {
        if statuses.first == statuses.last {
            Self::Number(statuses.first)
        } else {
            Self::Text(statuses.to_string())
        }
    }
}

impl fmt::Display for Statuses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, last } = self;
        if first == last {
            write!(f, "{first}")
        } else {
            write!(f, "{first}-{last}")
        }
    }
}

impl QueryRule {
    pub(super) fn check(&self) -> Result<(), FieldError> {
        bounded("query.ignore", &self.ignore)?;
        bounded("query.only", self.only.as_deref().unwrap_or_default())?;
        if self.only.is_some() && !self.ignore.is_empty() {
            let reason = "query.only ignores all other parameters already; set only one of the two";
            return Err(("query.ignore", reason.to_owned()));
        }
        Ok(())
    }
}

impl KeyRule {
    pub(super) fn check(&self) -> Result<(), FieldError> {
        bounded("key.headers", &self.headers)?;
        bounded("key.cookies", &self.cookies)?;
        header_names("key.headers", &self.headers)?;
        each("key.cookies", &self.cookies, "a cookie name", is_token)
    }
}

impl BypassRule {
    pub(super) fn check(&self) -> Result<(), FieldError> {
        bounded("bypass.headers", &self.headers)?;
        bounded("bypass.cookies", &self.cookies)?;
        paths("bypass.paths", &self.paths)
    }
}

impl PathRule {
    /// Checks whether this rule sets `strip_cookies = true`.
    pub fn strips_cookies(&self) -> bool {
        self.strip_cookies == Some(true)
    }

    pub(super) fn check(&self) -> Result<(), FieldError> {
        paths("rule.path", std::slice::from_ref(&self.path))?;
        let here = |reason: &str| format!("for path {:?}: {reason}", self.path);
        if self.status.len() > STATUSES_MAX {
            let reason = format!("{} entries, at most {STATUSES_MAX}", self.status.len());
            return Err(("rule.status", here(&reason)));
        }
        match (self.ttl, self.ttl_override) {
            (Some(_), Some(_)) => {
                return Err(("rule.ttl", here("set ttl or ttl_override, not both")));
            }
            (None, None) if !self.status.is_empty() => {
                return Err(("rule.status", here("needs ttl or ttl_override")));
            }
            _ => {}
        }
        let input = Self {
            path: String::new(),
            ..self.clone()
        };
        if input == Self::default() {
            return Err(("rule", here("has no settings")));
        }
        span("rule.ttl", self.ttl)?;
        span("rule.ttl_override", self.ttl_override)?;
        span("rule.stale_while_revalidate", self.stale_while_revalidate)?;
        span("rule.stale_if_error", self.stale_if_error)
    }
}

impl Access {
    /// Returns the response status for a denied request.
    pub fn denied_with(&self) -> u16 {
        self.status.unwrap_or(403)
    }

    pub(super) fn check(&self) -> Result<(), FieldError> {
        match (self.action, self.status) {
            (Action::Deny, None | Some(403 | 451)) | (Action::Allow, None) => {}
            (Action::Deny, Some(status)) => {
                return Err(("access.status", format!("must be 403 or 451, not {status}")));
            }
            (Action::Allow, Some(_)) => {
                let reason = "only possible with action = \"deny\"";
                return Err(("access.status", reason.to_owned()));
            }
        }
        paths("access.paths", &self.paths)?;
        bounded("access.methods", &self.methods)?;
        bounded("access.addresses", &self.addresses)?;
        bounded("access.countries", &self.countries)?;
        let is_method = |name: &str| {
            Method::from_bytes(name.as_bytes()).is_ok()
                && !name.bytes().any(|b| b.is_ascii_lowercase())
        };
        let wanted = "a method such as \"POST\" (in upper case)";
        each("access.methods", &self.methods, wanted, is_method)?;
        let is_country = |code: &str| {
            code == UNKNOWN_COUNTRY
                || (code.len() == 2 && code.bytes().all(|b| b.is_ascii_uppercase()))
        };
        let wanted = "a country such as \"FR\", nor \"??\" for unknown";
        each("access.countries", &self.countries, wanted, is_country)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_read_and_written() {
        let read = |text: &str| Statuses::try_from(StatusesRepr::Text(text.into()));
        for (text, first, last) in [
            ("404", 404, 404),
            ("500-599", 500, 599),
            ("200 - 200", 200, 200),
            ("4xx", 400, 499),
            ("5XX", 500, 599),
        ] {
            assert_eq!(read(text), Ok(Statuses { first, last }));
        }
        assert_eq!(read("500-599").unwrap().to_string(), "500-599");
        let json = serde_json::to_string(&[read("404").unwrap(), read("500-504").unwrap()]);
        assert_eq!(json.unwrap(), r#"[404,"500-504"]"#);
        for bad in [
            "", "abc", "1xx", "99xx", "99", "600", "404-400", "-404", "404-", "199-299",
        ] {
            assert!(read(bad).is_err(), "{bad:?}");
        }
        assert!(Statuses::try_from(StatusesRepr::Number(101)).is_err());
        let error = serde_json::from_str::<Statuses>("true").unwrap_err();
        assert!(error.to_string().contains("a status such as 404"));
    }
}
