//! A site: a set of hosts that is served from a set of origins under one cache policy.
//!
//! - [`origin`]: where its objects come from; [`health`]: how origins are checked; [`credentials`]: the secret that
//!   edges send to origins;
//! - [`rules`]: settings by path, and cache keys; [`path_pattern`]: how they select paths; [`preset`]: ready-made
//!   rules; [`headers`]: changes to headers, and CORS; [`redirects`]; [`respond`]: fixed responses;
//!   [`when`]: conditions of rules; [`content`]: text from files; [`secret`]: the text of keys;
//! - [`access`]: which requests are served, with [`htpasswd`] and [`signed`] links; [`takedown`]: content that is
//!   blocked with 451; [`switches`]: maintenance;
//! - [`https`]: HTTPS and plain HTTP settings;
//! - [`privacy`]: which client data origins get; [`hidden`]: values that need a token to read;
//! - [`compression`]: which responses edges compress;
//! - [`private_origins`]: which private addresses are allowed as origins;
//! - `normalize`: normalisation of user input; `names`: name patterns; `countries`: country codes;
//! - `validation`: checks of the site's own fields; `field_error`: shared checks;
//! - `map`: from a request's host to its site; `description`: a site in sentences;
//! - `warnings`: settings that are valid but probably unintended; `variables`: those of other products;
//! - [`keys`]: which config keys are newer than the first preview release.

pub mod access;
pub mod compression;
pub mod content;
pub mod credentials;
pub mod harmless;
pub mod headers;
pub mod health;
pub mod hidden;
pub mod htpasswd;
pub mod https;
pub mod origin;
pub mod path_pattern;
pub mod preset;
pub mod privacy;
pub mod private_origins;
pub mod redirects;
pub mod respond;
pub mod rules;
pub mod secret;
pub mod signed;
pub mod switches;
pub mod takedown;
pub mod when;

mod countries;
mod description;
mod expansion;
mod field_error;
pub mod keys;
mod map;
mod names;
mod normalize;
mod statuses;
mod validation;
mod variables;
mod warnings;

use std::{collections::BTreeMap, time::Duration};

use schemars::{JsonSchema, Schema, json_schema};
use serde::{Deserialize, Serialize};
pub use settings::host::{normal_host, parse_host_input};
use settings::{
    host::matches_any,
    network::Network,
    quantity::{Bytes, Share, Span},
};

use self::{
    access::{Access, Action},
    compression::Compression,
    content::Content,
    credentials::OriginHeader,
    harmless::Harmless,
    headers::HeaderSettings,
    health::HealthRule,
    https::{Hsts, PlainHttp},
    origin::Origin,
    path_pattern::PathPattern,
    preset::Preset,
    privacy::Privacy,
    private_origins::PrivateOrigins,
    redirects::Redirects,
    respond::FixedResponse,
    rules::{BypassRule, KeyRule, PathRule, QueryRule, RangeMiss, Shield, Statuses},
    switches::Maintenance,
    takedown::Takedown,
};
pub use self::{
    expansion::RuleSource,
    field_error::BadSite,
    map::{SITES_MAX, SiteMap, SiteMatch, SiteSet},
};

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
// The doc comments of the fields, and of their types, are the descriptions in the OpenAPI document.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
// In a request for a single site, the name may come from the URL.
#[schemars(extend("required" = ["hosts"]))]
pub struct Site {
    /// The site's name: 1 to 64 of `a-z 0-9 . _ -`.
    pub name: String,
    /// The host names, without port: `www.example.com`, `*.example.com` (any subdomain, not the name itself), or `*`
    /// for every host.
    pub hosts: Vec<String>,
    /// The origin servers, as URLs or tables. Each object is fetched from one healthy origin, chosen by the object's
    /// key and the weights, and from the next if that fails. A site that only redirects or responds needs none.
    #[serde(default)]
    pub origins: Vec<Origin>,
    /// Settings for a well-known application. The site's own keys take precedence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preset: Option<Preset>,
    /// Hosts to which edges follow an origin's redirects, to cache the body under the visitor's URL.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub follow_redirects: Vec<String>,
    /// `Host` to send to the origin; the client's own when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin_host: Option<String>,
    /// A PEM file on each edge with the CAs trusted for the origins' certificates, or with those certificates
    /// themselves; the public CAs when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<String>,
    /// The client certificate that edges present to origins: the name of an uploaded certificate, or of a
    /// `[[certificate]]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificate: Option<String>,
    /// A secret request header by which the origin recognises this CDN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin_header: Option<OriginHeader>,
    /// Private addresses to which edges may connect as origins; all when absent. The control plane sets it for sites
    /// created through its API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_origins: Option<PrivateOrigins>,
    /// Response statuses on which a safe request is retried at the next origin; none when absent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failover: Vec<Statuses>,
    /// The certificate for the site's hosts: `auto` (ordered by ACME), `internal` (from the cluster's CA), or the name
    /// of an uploaded or file-based certificate. When absent, any certificate that matches the host.
    #[serde(
        default,
        deserialize_with = "https::certificate",
        skip_serializing_if = "Option::is_none"
    )]
    pub tls: Option<String>,
    /// Whether requests over plain HTTP are redirected, served or refused. When absent, an edge redirects those for
    /// hosts that it can serve over HTTPS, and serves the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<PlainHttp>,
    /// `Strict-Transport-Security` for HTTPS responses: a duration such as `365d`, or a table. It replaces the origin's
    /// header, which is forwarded when this is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hsts: Option<Hsts>,
    /// TTL of a response for which the origin sets none, if none can be inferred from `Last-Modified`. `0s`: it is
    /// stale at once. Does not apply to requests with cookies.
    #[serde(default)]
    pub default_ttl: Span,
    /// Whether a missing TTL is inferred from the response's `Last-Modified`; true when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heuristic: Option<bool>,
    /// How long to wait for a connection to the origin.
    #[serde(default = "connect_timeout")]
    pub connect_timeout: Span,
    /// How long to wait for the origin's response headers.
    #[serde(default = "first_byte_timeout")]
    pub first_byte_timeout: Span,
    /// Timeout between two reads of the origin's response body. Event streams have no limit.
    #[serde(default = "between_bytes_timeout")]
    pub between_bytes_timeout: Span,
    /// Largest request body; 1 GiB when absent. An edge's own `limits.body` also applies, if it is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_max: Option<Bytes>,
    /// Whether edges take a whole upload before they contact the origin, and read a response at the origin's speed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buffer: Option<bool>,
    /// Maximum number of concurrent requests of a node to the origins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("default" = ORIGIN_CONCURRENCY_DEFAULT))]
    pub origin_concurrency: Option<u32>,
    /// Maximum number of requests queued on a node for an origin slot; further ones get 503.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("default" = ORIGIN_QUEUE_DEFAULT))]
    pub origin_queue: Option<u32>,
    /// How long a request may be queued before it gets 503.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("default" = ORIGIN_QUEUE_TIMEOUT_DEFAULT))]
    pub origin_queue_timeout: Option<Span>,
    /// Whether edges notice a saturated origin, and then challenge new browsers. Absent: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overload_protection: Option<bool>,
    /// The number of requests that each of the site's own origins works on at once, from all edges together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin_workers: Option<u32>,
    /// Largest body that is stored; larger ones pass through. The node's own limit also applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_max: Option<Bytes>,
    /// How long a stale response may be served while it is revalidated, if the origin sets no time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale_while_revalidate: Option<Span>,
    /// How long a stale response may be served when the origin fails, if the origin sets no time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("default" = STALE_IF_ERROR_DEFAULT))]
    pub stale_if_error: Option<Span>,
    /// Whether a client's `no-cache` or `max-age` forces revalidation at the origin; the node's own setting when
    /// absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub honour_client_reload: Option<bool>,
    /// Which part of an object is fetched for a range that is not stored; the whole object when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range_miss: Option<RangeMiss>,
    /// Which nodes fetch from the origin when no node holds an object; `auto` when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shield: Option<Shield>,
    /// Makes purges strict: after this long without a control plane, an edge revalidates every hit, and returns an
    /// error if the origin fails. When absent, edges that reach most other edges keep serving from their caches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purge_limit: Option<Span>,
    /// Networks from which edges accept purges, by `PURGE`, `BAN` and the like; requests from elsewhere get 403. None
    /// when absent: then only the `purge` commands and the API can purge.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub purge_from: Vec<Network>,
    /// Response headers whose directives take precedence over `Cache-Control` (RFC 9213), the most specific first;
    /// `CDN-Cache-Control` and `Surrogate-Control` when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub targets: Option<Vec<String>>,
    /// Whether the headers in `targets` are forwarded to the client, as for a CDN in front of this one; true when
    /// absent. `Surrogate-Control` is never forwarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forward_targets: Option<bool>,
    /// Whether the headers with purge tags, such as `Surrogate-Key`, are forwarded to the client. When absent, only if
    /// `forward_targets` is true, because then there is a CDN in front.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forward_tags: Option<bool>,
    /// URL of the party that demands the blocking: sent with every 451 (RFC 7725 §4).
    #[serde(default, skip_serializing_if = "Option::is_none")]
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
    pub harmless: Harmless,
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
    /// A fixed response for the paths that no rule gives origins, in place of `origins`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub respond: Option<FixedResponse>,
    /// Redirects, in the form of a `_redirects` file or as CSV.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirects: Option<Content>,
    /// Whether a redirect without `!` also applies where the origin has a page; true when absent. At Netlify it does
    /// not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect_existing: Option<bool>,
    /// Makes edges respond with 503. In a cluster, `control-plane sites maintenance` sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Maintenance>,
    /// The Unix time in milliseconds until which all requests bypass the cache. `control-plane sites develop` sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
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
    /// The share of the site's requests that edges write to their access logs: all, none, or a fraction. Each edge's
    /// own setting when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_log: Option<Share>,
    /// Whether responses get a `Server-Timing` header with the nodes on their route and the time at each.
    #[serde(default, skip_serializing_if = "is_default")]
    pub server_timing: bool,
    /// Whether edges send `103 Early Hints` with the files that a page needs, while the visitor waits for the origin.
    /// When absent, they do if the site has a preset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub early_hints: Option<bool>,
    /// Whether edges may send the origin requests that no visitor has made, such as for the files of a page or the next
    /// segment of a video. They may when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefetch: Option<bool>,
    /// Which uncompressed origin responses edges compress.
    #[serde(default, skip_serializing_if = "is_default")]
    pub compression: Compression,
    /// Content that is blocked with 451.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub takedown: Vec<Takedown>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Changes the schema of a table so that it also accepts a string, which is the short form of the setting.
pub(crate) fn string_or_table(table: &mut Schema) {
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
