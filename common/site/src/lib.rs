//! A site: a set of hosts that is served from a set of origins under one cache policy.
//!
//! - [`origin`]: where its objects come from, and how edges reach and check that;
//! - [`rules`]: settings by path, presets and cache keys; [`redirects`]; [`compression`]; [`https`]; [`privacy`];
//! - [`access`]: which requests are served; [`takedown`]: content that is blocked with 451; [`switches`]: maintenance;
//! - [`keys`]: the declarations of the keys; [`hidden`]: what readers see; `older_nodes`: what earlier releases get;
//! - `values`: the types that many keys share; `checks`: those of a whole site; `description`: a site in sentences;
//! - `map`: from a request's host to its site.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod access;
pub mod compression;
pub mod hidden;
pub mod https;
pub mod origin;
pub mod privacy;
pub mod redirects;
pub mod rules;
pub mod switches;
pub mod takedown;

mod checks;
mod description;
pub mod keys;
mod map;
mod older_nodes;
mod values;

use std::{collections::BTreeMap, time::Duration};

use schemars::{JsonSchema, Schema, json_schema};
use serde::{Deserialize, Serialize};
use settings::{
    host::matches_any,
    is_default,
    network::Network,
    quantity::{Bytes, Share, Span},
};

use self::{
    access::{Access, Action, countries},
    compression::Compression,
    https::{Hsts, PlainHttp},
    keys::{
        AUTO_SHIELD_SINCE, MORE_FORMS_SINCE, PREFETCH_SINCE, QUERIES_SINCE, SECRET,
        SHARED_QUEUES_SINCE, SHOWN, URL,
    },
    origin::{
        Origin, credentials::OriginHeader, health::HealthRule, private_origins::PrivateOrigins,
    },
    privacy::Privacy,
    redirects::Redirects,
    rules::{
        BypassRule, KeyRule, PathRule, QueryRule, RangeMiss, Shield, Statuses, harmless::Harmless,
        preset::Preset, respond::FixedResponse,
    },
    switches::Maintenance,
    takedown::Takedown,
    values::{
        content::Content, field_error, headers::HeaderSettings, names, path_pattern::PathPattern,
        statuses, variables,
    },
};
pub use self::{
    access::{htpasswd, signed},
    map::{SITES_MAX, SiteMap, SiteMatch, SiteSet},
    origin::{credentials, health, private_origins},
    rules::{expansion::RuleSource, harmless, preset, respond, when},
    values::{content, field_error::BadSite, headers, path_pattern, secret},
};

pub use settings::host::{normal_host, parse_host_input};

/// Default of [`Site::origin_concurrency`]: a long poll on each of an edge's connections.
pub const ORIGIN_CONCURRENCY_DEFAULT: u32 = 16_384;
/// Default of [`Site::origin_queue`]. A waiting request costs some KiB.
pub const ORIGIN_QUEUE_DEFAULT: u32 = 4_096;
/// Default of [`Site::origin_queue_timeout`]: about as long as people wait for a page.
pub const ORIGIN_QUEUE_TIMEOUT_DEFAULT: Span = Span(Duration::from_secs(5));
/// Default of [`Site::stale_if_error`]: long enough to repair an origin that fails over night.
pub const STALE_IF_ERROR_DEFAULT: Span = Span(Duration::from_secs(24 * 60 * 60));
/// How long an edge that reaches neither a control plane nor most edges serves from its cache, if the site sets no
/// [`Site::purge_limit`]: longer than a control plane takes to restart.
pub const PURGE_LIMIT_DEFAULT: Span = Span(Duration::from_secs(30));

/// A set of hosts with their origins and one cache policy. For all keys, see `docs/reference/sites.md`.
// The doc comments of the fields, here and in the types of the tables, are the descriptions on that page and in the
// schemas. Their links are relative to the page. The order of the fields is part of the stored fingerprints.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
// In a request for a single site, the name may come from the URL.
#[schemars(extend("required" = ["hosts"]))]
pub struct Site {
    /// The site's name: up to 64 characters of `a-z 0-9 . _ -`. Required.
    #[schemars(extend("key" = SHOWN))]
    pub name: String,
    /// The host names, without port. `"*.example.com"` matches all subdomains, but not the name itself, and `"*"` every
    /// host. Required.
    #[schemars(extend("key" = SHOWN))]
    pub hosts: Vec<String>,
    /// Up to 32 origin servers, as URLs or tables. Each object is fetched from one healthy origin, chosen by its key
    /// and the weights, and from the next if that fails. Default: required, unless the site only redirects or responds,
    /// or its rules have origins.
    #[serde(default)]
    #[schemars(extend("key" = URL))]
    pub origins: Vec<Origin>,
    /// [Ready-made rules](../rules.md#presets): `"static"`, `"wordpress"`, `"nextjs"`, `"apt"` or `"app"`. The site's
    /// own keys take precedence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub preset: Option<Preset>,
    /// Hosts to which edges [follow an origin's redirects](../buckets.md#following-redirects-to-blob-storage).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub follow_redirects: Vec<String>,
    /// The `Host` header sent to origins. Default: the client's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub origin_host: Option<String>,
    /// A PEM file on each edge with the origins' CA, or with their certificate itself. Default: public CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(3)))]
    pub ca_file: Option<String>,
    /// The name of an uploaded certificate or a `[[certificate]]`, for origins that request one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(3)))]
    pub client_certificate: Option<String>,
    /// A secret request header by which the origin recognises this CDN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SECRET.optional(3)))]
    pub origin_header: Option<OriginHeader>,
    /// Whether origins may have private addresses, or a list of allowed networks. Sites from the API use
    /// `origins.allow_private`. Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(3)))]
    pub private_origins: Option<PrivateOrigins>,
    /// Statuses on which a safe request is retried at the next origin. At most four origins are tried.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub failover: Vec<Statuses>,
    /// The [certificate source](../certificates.md): `"auto"` (ACME), `"internal"` (the cluster's CA) or a certificate
    /// name. Default: any matching certificate.
    #[serde(
        default,
        deserialize_with = "https::certificate",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(extend("key" = SHOWN))]
    pub tls: Option<String>,
    /// Plain HTTP: `"redirect"` to HTTPS, `"allow"` or `"refuse"`. Default: `"redirect"` if the edge has a certificate
    /// for the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(2)))]
    pub http: Option<PlainHttp>,
    /// The HSTS lifetime, or `{ max_age = "365d", subdomains = true, preload = true }`. It replaces the origin's
    /// header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(2)))]
    pub hsts: Option<Hsts>,
    /// The lifetime of responses that have no other. It is [a guess](../sites.md#credentials), so requests with
    /// credentials do not get it.
    #[serde(default)]
    #[schemars(extend("key" = SHOWN))]
    pub default_ttl: Span,
    /// Whether to [guess](../sites.md#credentials) a lifetime from `Last-Modified` if the origin sets none. Default:
    /// `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(3)))]
    pub heuristic: Option<bool>,
    /// The timeout for connecting to an origin. Its TLS handshake may also take `first_byte_timeout`.
    #[serde(default = "connect_timeout")]
    #[schemars(extend("key" = SHOWN))]
    pub connect_timeout: Span,
    /// The timeout for the start of the origin's response, at most an hour.
    #[serde(default = "first_byte_timeout")]
    #[schemars(extend("key" = SHOWN))]
    pub first_byte_timeout: Span,
    /// The idle timeout within the origin's response, at most an hour. Event streams have none.
    #[serde(default = "between_bytes_timeout")]
    #[schemars(extend("key" = SHOWN))]
    pub between_bytes_timeout: Span,
    /// The largest request body. An edge's `limits.body` replaces the default, and also limits this key. Default:
    /// `"1GiB"`; `"1TiB"` with a tunnel or gRPC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(18)))]
    pub body_max: Option<Bytes>,
    /// Whether edges [buffer](../rules.md#slow-visitors) uploads and private responses. Default: [only very slow
    /// downloads](origins.md#buffering).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(20)))]
    pub buffer: Option<bool>,
    /// Concurrent origin requests per edge. [One client address](../design/front-door.md) can use at most three
    /// quarters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN, "default" = ORIGIN_CONCURRENCY_DEFAULT))]
    pub origin_concurrency: Option<u32>,
    /// How many more requests may wait. The rest get a stale response or a 503.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN, "default" = ORIGIN_QUEUE_DEFAULT))]
    pub origin_queue: Option<u32>,
    /// How long they may wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN, "default" = ORIGIN_QUEUE_TIMEOUT_DEFAULT))]
    pub origin_queue_timeout: Option<Span>,
    /// Whether edges notice a saturated origin, and then [challenge new browsers](../overload.md). Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(QUERIES_SINCE)))]
    pub overload_protection: Option<bool>,
    /// The [requests that each origin works on at once](../overload.md), from all edges together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(SHARED_QUEUES_SINCE)))]
    pub origin_workers: Option<u32>,
    /// The largest body to cache. The edge's own limit also applies. Default: `cache.object_max`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub object_max: Option<Bytes>,
    /// How long an object [with a lifetime](caching.md#lifetimes) is served stale while it is revalidated, if the
    /// origin sets no time. Default: `"0s"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub stale_while_revalidate: Option<Span>,
    /// How long an object is served stale when the origin fails, if the origin sets no time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN, "default" = STALE_IF_ERROR_DEFAULT))]
    pub stale_if_error: Option<Span>,
    /// Whether a browser reload makes the edge contact the origin. Default: `cache.honour_client_reload`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub honour_client_reload: Option<bool>,
    /// The part to cache after a range miss: the `"whole"` object, which takes a second request, or the `"part"`.
    /// Default: [by size](../large-files.md#ranges).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub range_miss: Option<RangeMiss>,
    /// [Which edges contact the origin](origins.md#shields). Default: `"auto"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub shield: Option<Shield>,
    /// Makes purges [strict](../purging.md#without-a-control-plane): how long an edge that cannot reach a control plane
    /// serves hits without revalidating them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub purge_limit: Option<Span>,
    /// Networks from which edges accept [`PURGE` and similar requests](../purging.md#plugins).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub purge_from: Vec<Network>,
    /// Headers that override `Cache-Control` on edges (RFC 9213). The first one present is used. Default:
    /// `["CDN-Cache-Control", "Surrogate-Control"]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub targets: Option<Vec<String>>,
    /// Whether clients receive the headers in `targets`. `Surrogate-Control` is always removed. Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forward_targets: Option<bool>,
    /// Whether clients receive [purge tag headers](purging.md#tag-headers). Default: `false`, unless the site sets
    /// `forward_targets = true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(3)))]
    pub forward_tags: Option<bool>,
    /// The URL of the party that demands blocking, sent with each 451 (RFC 7725).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = URL))]
    pub blocked_by: Option<String>,
    /// Which query parameters are part of the cache key.
    #[serde(default, skip_serializing_if = "is_default")]
    pub query: QueryRule,
    /// Which headers and cookies are part of the cache key.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key: KeyRule,
    /// Which requests bypass the cache.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bypass: BypassRule,
    /// Which request headers and cookies are not credentials, besides the well-known ones.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("key" = SECRET.optional(12)))]
    pub harmless: Harmless,
    /// The upper limit for every lifetime, and for `stale-while-revalidate`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub ttl_max: Option<Span>,
    /// The [path that the origin gets](../rules.md#origins-by-path-and-rewrites). It may use `:name` and `:splat` of
    /// the pattern.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = URL.required(7)))]
    pub rewrite: Option<String>,
    /// A file name that is appended to paths that end with a slash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub index: Option<String>,
    /// The origin path that is [served instead of a 404](../rules.md#index-files-and-single-page-applications).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = URL.required(7)))]
    pub fallback: Option<String>,
    /// Request [headers](../rules.md#headers) to set, or to remove with `false`. Values may use `{country}`,
    /// `{address}`, `{scheme}` and `{request_id}`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("key" = SECRET.required(7)))]
    pub request_headers: HeaderSettings,
    /// Response [headers](../rules.md#headers) to set, or to remove with `false`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("key" = SECRET.required(7)))]
    pub headers: HeaderSettings,
    /// Web origins that [may read responses](../rules.md#cors), or `["*"]` for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub cors: Option<Vec<String>>,
    /// [HTML pages](../rules.md#error-pages) by status, such as `404` or `5xx`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub errors: BTreeMap<String, Content>,
    /// A [fixed response](rules.md#fixed-responses), in place of `origins`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SECRET.required(18)))]
    pub respond: Option<FixedResponse>,
    /// A [list of redirects](../rules.md#redirects), in the form of a `_redirects` file or as CSV.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SECRET.required(7)))]
    pub redirects: Option<Content>,
    /// Whether a redirect without `!` also applies where the origin has a page. Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(MORE_FORMS_SINCE)))]
    pub redirect_existing: Option<bool>,
    /// [Maintenance mode](../rules.md#maintenance-and-development-mode). In a cluster, only the control plane sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SECRET.required(7)))]
    pub maintenance: Option<Maintenance>,
    /// The end of [development mode](../rules.md#maintenance-and-development-mode), in Unix milliseconds. In a cluster,
    /// only the control plane sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub develop_until_ms: Option<u64>,
    /// Rules for parts of the site, by path.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rule: Vec<PathRule>,
    /// Which requests are served.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub access: Vec<Access>,
    /// Health checks of the origins. When absent, only the results of requests count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthRule>,
    /// Which client data origins get.
    #[serde(default, skip_serializing_if = "is_default")]
    pub privacy: Privacy,
    /// The fraction of requests to log: `false`, `"1%"`, `true`. Default: `log.access.sample`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(4)))]
    pub access_log: Option<Share>,
    /// Whether responses show their route in a [`Server-Timing` header](../monitoring.md#server-timing). Default:
    /// `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("key" = SHOWN.optional(AUTO_SHIELD_SINCE)))]
    pub server_timing: bool,
    /// Whether edges send [Early Hints](../sites.md#the-files-of-a-page) for the files that a page needs. Default:
    /// `true` with a preset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(9)))]
    pub early_hints: Option<bool>,
    /// Whether edges may send the origin [requests that no visitor has made](../sites.md#prefetching). Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.optional(PREFETCH_SINCE)))]
    pub prefetch: Option<bool>,
    /// Which uncompressed origin responses edges compress.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("key" = SECRET.optional(3)))]
    pub compression: Compression,
    /// Content that is blocked with 451.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub takedown: Vec<Takedown>,
}

/// Changes the schema of a table so that it also accepts a string, which is the short form of the setting.
pub fn string_or_table(table: &mut Schema) {
    *table = json_schema!({"oneOf": [{"type": "string"}, table]});
}

const fn connect_timeout() -> Span {
    Span(Duration::from_secs(3))
}

/// Long enough for slow applications; nginx has the same default.
const fn first_byte_timeout() -> Span {
    Span(Duration::from_secs(60))
}

const fn between_bytes_timeout() -> Span {
    Span(Duration::from_secs(60))
}

impl Site {
    /// Creates a site with default rules. [`Site::default`] lacks the timeouts, so [`Site::check`] rejects it.
    pub fn new(name: &str, hosts: &[&str], origins: &[&str]) -> Self {
        Self {
            name: name.to_owned(),
            hosts: hosts.iter().map(|&h| h.to_owned()).collect(),
            origins: origins.iter().map(|&o| o.into()).collect(),
            connect_timeout: connect_timeout(),
            first_byte_timeout: first_byte_timeout(),
            between_bytes_timeout: between_bytes_timeout(),
            ..Self::default()
        }
    }

    /// Checks whether a host, with or without port, matches one of the site's patterns. Another site may match better.
    pub fn has_host(&self, host: &str) -> bool {
        matches_any(host, &self.hosts)
    }

    /// Returns the `Host` for a request to an origin; `host` is the client's.
    pub fn origin_host_header<'a>(&'a self, origin: &'a Origin, host: &'a str) -> &'a str {
        let own = origin.host.as_deref().or(self.origin_host.as_deref());
        own.unwrap_or(host)
    }

    /// Checks whether edges may send the origin requests that no visitor has made.
    pub fn prefetches(&self) -> bool {
        self.prefetch != Some(false)
    }

    /// Checks whether edges send Early Hints of their own.
    pub fn sends_early_hints(&self) -> bool {
        self.early_hints.unwrap_or_else(|| self.preset.is_some())
    }

    /// Checks whether purge tags are forwarded to the client.
    pub fn forwards_tags(&self) -> bool {
        self.forward_tags
            .or(self.forward_targets)
            .unwrap_or_default()
    }

    /// Returns which nodes fetch from the origin when no node holds an object.
    pub fn shield(&self) -> Shield {
        self.shield.unwrap_or_default()
    }

    /// Checks whether access or purge permissions depend on the visitor's address.
    pub fn uses_client_address(&self) -> bool {
        let is_about = |rule: &Access| {
            rule.selects_by_address()
                || matches!(
                    rule.action,
                    Action::Limit | Action::Challenge | Action::Check
                )
        };
        !self.purge_from.is_empty() || self.access.iter().any(is_about)
    }

    /// Checks whether access or a header may depend on the visitor's country, so that a geo database is needed.
    pub fn uses_countries(&self) -> bool {
        let of_rules = self
            .rule
            .iter()
            .flat_map(|rule| [&rule.headers, &rule.request_headers]);
        let mut values = of_rules
            .chain([&self.headers, &self.request_headers])
            .flat_map(BTreeMap::values);
        self.access.iter().any(Access::uses_countries)
            || values.any(|value| value.to_string().contains("{country}"))
    }

    /// Returns the site's origins, followed by those of its rules.
    pub fn all_origins(&self) -> impl Iterator<Item = &Origin> {
        let of_rules = self.rule.iter().flat_map(|rule| &rule.origins);
        self.origins.iter().chain(of_rules)
    }

    /// Returns the origins by whose distance shields are chosen: the site's, or else those of its first rule with any.
    pub fn main_origins(&self) -> &[Origin] {
        let mut lists = self.origin_lists();
        lists.next().unwrap_or_default()
    }

    /// Returns the origins of the site and of each rule, if they have any.
    fn origin_lists(&self) -> impl Iterator<Item = &[Origin]> {
        let of_rules = self.rule.iter().map(|rule| &rule.origins[..]);
        let lists = [&self.origins[..]].into_iter().chain(of_rules);
        lists.filter(|origins| !origins.is_empty())
    }

    /// Returns the services of the site's `check` rules.
    pub fn services(&self) -> impl Iterator<Item = &Origin> {
        self.access.iter().flat_map(|rule| &rule.service)
    }

    /// Returns all servers to which edges connect for this site, each with the key that names it.
    pub fn servers(&self) -> impl Iterator<Item = (&'static str, &Origin)> {
        let origins = self.all_origins().map(|origin| ("origins", origin));
        origins.chain(self.services().map(|service| ("access.service", service)))
    }

    /// Returns the tunnels that the site's origins and services use.
    pub fn tunnels(&self) -> impl Iterator<Item = &str> {
        self.servers()
            .filter_map(|(_, server)| server.tunnel.as_deref())
    }

    /// Checks whether an origin is behind a tunnel.
    pub fn has_tunnel(&self) -> bool {
        self.all_origins().any(|origin| origin.tunnel.is_some())
    }

    /// Checks whether a path of a rule is more than a prefix.
    pub fn has_patterns(&self) -> bool {
        let of_access = self.access.iter().flat_map(|rule| &*rule.paths);
        let of_rules = self.rule.iter().map(|rule| &rule.path);
        let mut paths = of_access.chain(of_rules).chain(&self.bypass.paths);
        paths.any(|path| !PathPattern::new(path).is_prefix())
    }

    /// Parses the site's redirects.
    ///
    /// # Errors
    ///
    /// A line is invalid.
    pub fn parse_redirects(&self) -> Result<Redirects, String> {
        let text = self.redirects.as_ref().and_then(Content::text);
        let is_own = |host: &str| self.has_host(host);
        let redirects_existing = self.redirect_existing.unwrap_or(true);
        Redirects::parse(text.unwrap_or_default(), redirects_existing, is_own)
    }

    /// Checks whether edges share the time of a saturated origin by standing.
    pub fn has_overload_protection(&self) -> bool {
        self.overload_protection != Some(false)
    }

    /// Returns the origins of the site and of its rules for which `origin_workers` is set.
    pub fn origins_with_workers(&self) -> impl Iterator<Item = &Origin> {
        let rules = self
            .rule
            .iter()
            .filter(|rule| rule.origin_workers.is_some());
        let own = self
            .origins
            .iter()
            .filter(|_| self.origin_workers.is_some());
        own.chain(rules.flat_map(|rule| &rule.origins))
    }
}

#[cfg(test)]
mod tests;
