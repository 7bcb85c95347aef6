//! Rules of a site: settings by path, which parts of a request are in the cache key, and which requests bypass the cache.
//! No I/O.

pub(crate) mod expansion;
pub mod harmless;
pub mod preset;
pub mod respond;
pub mod when;

use std::collections::BTreeMap;

use http::uri::PathAndQuery;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::quantity::{Bytes, Span};

use super::{
    content::Content,
    field_error::{FieldError, bounded, each, header_names, is_token, patterns, span, timeout},
    headers::{self, HeaderSettings},
    keys::{MORE_FORMS_SINCE, SECRET, SHOWN, STRIP_COOKIES_SINCE, URL},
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
    /// Query parameters to exclude from the cache key: `"fbclid"`, or `"utm_*"` for all with this prefix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub ignore: Vec<Pattern>,
    /// The only query parameters to include in the cache key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub only: Option<Vec<Pattern>>,
    /// Whether the cache key ignores the order of parameters with different names. Default: `false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sort: bool,
}

/// `[site.key]`: which headers and cookies are part of the cache key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(inline)]
pub struct KeyRule {
    /// Headers to add to the cache key, exactly as sent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub headers: Vec<String>,
    /// Cookies to add to the cache key, exactly as sent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub cookies: Vec<String>,
}

/// `[site.bypass]`: requests that bypass the cache; their responses are not stored. One match is enough.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(inline)]
pub struct BypassRule {
    /// [Paths](../rules.md#paths) that bypass the cache.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub paths: Vec<String>,
    /// Headers that make a request bypass the cache.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub headers: Vec<Pattern>,
    /// Cookies that make a request bypass the cache.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub cookies: Vec<Pattern>,
}

/// `[[site.rule]]`: settings for some paths, which override the site's. If several rules match a path, each setting
/// comes from the most specific one that sets it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct PathRule {
    /// The [path prefix or pattern](../rules.md#paths) of the rule.
    #[serde(default = "root")]
    #[schemars(extend("key" = SHOWN))]
    pub path: String,
    /// The [conditions](rules.md#conditions) of the rule. Such a rule can set only `origins`, `origin_workers`,
    /// `respond`, `body_max`, `buffer` and the timeouts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SECRET.required(18)))]
    pub when: Option<When>,
    /// The statuses to which `ttl` and `ttl_override` apply. Default: `["200-299"]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub status: Vec<Statuses>,
    /// The lifetime if the origin sets none. Requests with credentials do not get it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub ttl: Option<Span>,
    /// A lifetime that overrides the origin's, also `no-cache`. Responses that must not be shared are still not stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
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
    /// Whether to remove [cookies](caching.md#strip_cookies) from requests and responses. Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(STRIP_COOKIES_SINCE)))]
    pub strip_cookies: Option<bool>,
    /// Whether requests that go through the cache [lose their cookies](caching.md#withhold_cookies). Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub withhold_cookies: Option<bool>,
    /// Whether a guest's response is [a hit regardless of cookies](caching.md#static_files). Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(MORE_FORMS_SINCE)))]
    pub static_files: Option<bool>,
    /// Whether the origin checks each request, and [only the body is cached](../large-files.md#files-behind-a-login).
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(17)))]
    pub share_bodies: Option<bool>,
    /// Whether a write by a visitor with a session [purges the site's pages](caching.md#purge_on_write). Default:
    /// `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub purge_on_write: Option<bool>,
    /// Overrides the site's `origins`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = URL.required(7)))]
    pub origins: Vec<Origin>,
    /// Like the site's `origin_workers`, for the rule's `origins`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin_workers: Option<u32>,
    /// Overrides the site's `respond` and `origins`.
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
    #[schemars(extend("key" = SHOWN.required(18)))]
    pub connect_timeout: Option<Span>,
    /// Overrides the site's `first_byte_timeout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(18)))]
    pub first_byte_timeout: Option<Span>,
    /// Overrides the site's `between_bytes_timeout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(18)))]
    pub between_bytes_timeout: Option<Span>,
    /// Overrides the site's `ttl_max`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_max: Option<Span>,
    /// Overrides the site's `rewrite`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewrite: Option<String>,
    /// Overrides the site's `index`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<String>,
    /// Overrides the site's `fallback`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<String>,
    /// Overrides the site's `request_headers`, header by header.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub request_headers: HeaderSettings,
    /// Overrides the site's `headers`, header by header.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: HeaderSettings,
    /// Overrides the site's `cors`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cors: Option<Vec<String>>,
    /// Overrides the site's `errors`, status by status.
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

/// Which nodes fetch an object from the origin if no node holds it. All others fetch through these nodes.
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
