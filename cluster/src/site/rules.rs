//! Rules of a site: settings by path, which parts of a request are in the cache key, and which requests bypass the cache.
//! No I/O.

use std::collections::BTreeMap;

use http::uri::PathAndQuery;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::quantity::{Bytes, Span};

use super::{
    content::Content,
    field_error::{FieldError, bounded, each, header_names, is_token, patterns, span, timeout},
    headers::{self, HeaderSettings},
    origin::Origin,
    path_pattern::PathPattern,
    respond::FixedResponse,
    statuses::STATUSES_MAX,
    when::When,
};
pub use super::{
    names::{BadPattern, Pattern},
    statuses::{BadStatuses, Statuses},
};

/// Maximum number of `[[site.rule]]` and of `[[site.access]]` entries, because every request is compared with them.
pub const RULES_MAX: usize = 100;
/// Maximum size of an error page, in bytes.
const PAGE_BYTES_MAX: usize = 64 << 10;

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
    /// Path prefixes or patterns.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// Names of request headers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<Pattern>,
    /// Names of cookies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cookies: Vec<Pattern>,
}

/// `[[site.rule]]`: settings for some paths, which override the site's. If several rules match a path, each setting
/// comes from the most specific one that sets it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct PathRule {
    /// The path prefix or pattern.
    #[serde(default = "root")]
    pub path: String,
    /// The methods and request headers for which the rule applies. Such a rule can set only `origins`, `origin_workers`,
    /// `respond`, `body_max`, `buffer` and the timeouts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when: Option<When>,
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
    /// Whether cookies outside the cache key are removed from requests that do not bypass the cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withhold_cookies: Option<bool>,
    /// Whether the path has static files: `bypass.cookies` does not apply, a guest's cached response is served to
    /// everybody, and responses to requests with credentials are not stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub static_files: Option<bool>,
    /// Whether a strong ETag identifies the same bytes for all visitors. Each request then goes to the origin, and only
    /// the body comes from the cache, even if the response is private.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share_bodies: Option<bool>,
    /// Whether a successful write to this path by a visitor with a session purges the site's pages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purge_on_write: Option<bool>,
    /// Overrides the site's `origins`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<Origin>,
    /// Like the site's `origin_workers`, for the rule's `origins`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin_workers: Option<u32>,
    /// A fixed response, in place of `origins`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub respond: Option<FixedResponse>,
    /// Overrides the site's `body_max`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_max: Option<Bytes>,
    /// Overrides the site's `buffer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buffer: Option<bool>,
    /// Overrides the site's `connect_timeout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect_timeout: Option<Span>,
    /// Overrides the site's `first_byte_timeout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_byte_timeout: Option<Span>,
    /// Overrides the site's `between_bytes_timeout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub between_bytes_timeout: Option<Span>,
    /// Upper limit for the TTL and for `stale-while-revalidate`, from the origin or from a rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_max: Option<Span>,
    /// The path that the origin gets instead of the visitor's; may use `:name` and `:splat` of the pattern.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewrite: Option<String>,
    /// The file name that the origin gets appended to a path that ends with a slash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<String>,
    /// The origin path whose response replaces a 404, as single-page applications need.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<String>,
    /// Request headers to set, or to remove with `false`. Values may use `{country}`, `{address}`, `{scheme}` and
    /// `{request_id}`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub request_headers: HeaderSettings,
    /// Response headers to set, or to remove with `false`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: HeaderSettings,
    /// The web origins whose pages may read the responses, or `["*"]` for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cors: Option<Vec<String>>,
    /// HTML pages for error statuses, such as `404` or `5xx`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub errors: BTreeMap<String, Content>,
}

/// Which part of an object is fetched for a range that is not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum RangeMiss {
    /// The whole object is fetched.
    Whole,
    /// Only the requested range is fetched, extended to whole 1 MiB pieces.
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
        patterns("bypass.paths", &self.paths)
    }
}

impl PathRule {
    /// Checks whether this rule sets `strip_cookies = true`.
    pub fn strips_cookies(&self) -> bool {
        self.strip_cookies == Some(true)
    }

    /// Checks whether this rule says who responds: its origins, or the edge.
    pub fn has_handler(&self) -> bool {
        !self.origins.is_empty() || self.respond.is_some()
    }

    pub(super) fn check(&self) -> Result<(), FieldError> {
        patterns("rule.path", std::slice::from_ref(&self.path))?;
        let here = |reason: &str| format!("for path {:?}: {reason}", self.path);
        if self.status.len() > STATUSES_MAX {
            let reason = format!("{} entries, at most {STATUSES_MAX}", self.status.len());
            return Err(("rule.status", here(&reason)));
        }
        if self.origin_workers.is_some() && self.origins.is_empty() {
            let reason = here("needs origins in the same rule; otherwise set it for the site");
            return Err(("rule.origin_workers", reason));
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
            when: None,
            ..self.clone()
        };
        if input == Self::default() {
            return Err(("rule", here("has no settings")));
        }
        if self.when.is_some() && input != self.conditional_keys() {
            let reason = "works only with origins, origin_workers, respond, body_max, buffer and the timeouts; \
                          move the other keys to a rule without it";
            return Err(("rule.when", here(reason)));
        }
        if self.respond.is_some() && input != self.response_keys() {
            let reason = "works only with when, headers, cors and errors; move the other keys to a rule with origins";
            return Err(("rule.respond", here(reason)));
        }
        timeout("rule.connect_timeout", self.connect_timeout)?;
        timeout("rule.first_byte_timeout", self.first_byte_timeout)?;
        timeout("rule.between_bytes_timeout", self.between_bytes_timeout)?;
        span("rule.ttl", self.ttl)?;
        span("rule.ttl_override", self.ttl_override)?;
        span("rule.stale_while_revalidate", self.stale_while_revalidate)?;
        span("rule.stale_if_error", self.stale_if_error)?;
        let shared = self.check_shared_keys();
        shared.map_err(|(field, reason)| ("rule", here(&format!("{field}: {reason}"))))
    }

    /// Returns the rule with only the keys that may depend on `when`.
    fn conditional_keys(&self) -> Self {
        Self {
            origins: self.origins.clone(),
            origin_workers: self.origin_workers,
            respond: self.respond.clone(),
            body_max: self.body_max,
            buffer: self.buffer,
            connect_timeout: self.connect_timeout,
            first_byte_timeout: self.first_byte_timeout,
            between_bytes_timeout: self.between_bytes_timeout,
            ..Self::default()
        }
    }

    /// Returns the rule with only the keys that apply to a fixed response.
    fn response_keys(&self) -> Self {
        Self {
            respond: self.respond.clone(),
            headers: self.headers.clone(),
            cors: self.cors.clone(),
            errors: self.errors.clone(),
            ..Self::default()
        }
    }

    /// Checks the keys that the site has too.
    pub(super) fn check_shared_keys(&self) -> Result<(), FieldError> {
        self.respond.iter().try_for_each(FixedResponse::check)?;
        if self.body_max == Some(Bytes(0)) {
            let reason = "0 would refuse every upload; for no limit, write a size such as \"1TiB\"";
            return Err(("body_max", reason.to_owned()));
        }
        span("ttl_max", self.ttl_max)?;
        headers::check_edits(&self.headers, &self.request_headers)?;
        headers::check_cors(self.cors.as_deref().unwrap_or_default())?;
        self.check_origin_paths()?;
        if self.errors.len() > STATUSES_MAX {
            return Err((
                "errors",
                format!("{} pages, at most {STATUSES_MAX}", self.errors.len()),
            ));
        }
        for (statuses, page) in &self.errors {
            let bytes = page.public("errors")?.len();
            let reason = if !statuses
                .parse()
                .is_ok_and(|statuses: Statuses| statuses.first >= 400)
            {
                "is not an error status such as \"404\" or \"5xx\""
            } else if bytes > PAGE_BYTES_MAX {
                "has a page of more than 64 KiB; link to images and styles instead of embedding them"
            } else if page
                .text()
                .is_some_and(|text| text.ends_with(".html") && !text.contains(['<', ' ']))
            {
                "has a file name instead of a page; write { file = \"…\" }"
            } else {
                continue;
            };
            return Err(("errors", format!("{statuses:?} {reason}")));
        }
        Ok(())
    }

    fn check_origin_paths(&self) -> Result<(), FieldError> {
        let pattern = PathPattern::new(&self.path);
        for (field, target) in [("rewrite", &self.rewrite), ("fallback", &self.fallback)] {
            let Some(target) = target.as_ref().filter(|target| !target.is_empty()) else {
                continue;
            };
            let example = pattern.fill(&pattern.example(), target).unwrap_or_default();
            if !target.starts_with('/')
                || target.contains(['#', '*'])
                || example.parse::<PathAndQuery>().is_err()
            {
                let reason =
                    format!("{target:?} is not a path such as \"/index.html\" or \"/v2/:splat\"");
                return Err((field, reason));
            }
            if let Some(name) = pattern.undefined_in(target) {
                return Err((
                    field,
                    format!("{target:?} has :{name}, which the rule's path does not define"),
                ));
            }
        }
        let is_name = |name: &str| {
            let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
            !name.starts_with('.') && name.bytes().all(is_plain)
        };
        let wanted = "a file name such as \"index.html\", nor \"\" for none";
        each("index", self.index.as_slice(), wanted, is_name)
    }
}
