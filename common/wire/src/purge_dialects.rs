//! Purge requests in other products' formats, as sent by clients of Fastly's API and of Varnish, including CMS plugins.
//! Each is translated into one [`PurgeRequest`] per affected site, which [`resolve()`] turns into scopes. No I/O.
//!
//! - Fastly's API: `POST /service/{site}/purge/{key}`, `POST /service/{site}/purge` with `Surrogate-Key` or JSON,
//!   `POST /service/{site}/purge_all`, `POST /purge/{host}/{path}`; `Fastly-Soft-Purge: 1`.
//! - Varnish, W3 Total Cache, WP Rocket, Proxy Cache Purge: `PURGE` of a URL. A trailing `.*` makes it a prefix, with
//!   `X-Purge-Method: regex` or without that header.
//! - Breeze, Super Page Cache: `URLPURGE` of a URL.
//! - Varnish, Shopware, Craft, Drupal: `BAN` of a path prefix. `BAN /` purges everything, and so does `PURGE /` if its
//!   host is the cache's rather than a site's.
//! - vmod xkey, Shopware: `PURGE` or `PURGEKEYS` with `xkey`, `xkey-purge` or `xkey-softpurge`.
//! - Magento: `PURGE /` with `X-Magento-Tags-Pattern` or `X-Pool`.
//! - FOSHttpCache: `PURGE` (of everything with `Clear-Cache: true`); `PURGEKEYS` or `PURGETAGS`; `BAN` with
//!   `X-Cache-Tags`, or with `X-Host`, `X-Url`, `X-Content-Type`; `BAN` with `Cookie: .*id.*` for responses that vary
//!   by cookie.
//! - Drupal's purgers: `BAN` or `PURGE` with `Cache-Tags`, `Purge-Cache-Tags` or `Surrogate-Key`. The path `/site` on
//!   the cache's host purges everything.
//! - TYPO3, Neos: `BAN` with `Varnish-Ban-All: 1` or `Varnish-Ban-TYPO3-Pid`.
//! - API Platform: `BAN` with `ApiPlatform-Ban-Regex`.
//!
//! **Invariant:** a purge covers everything that the request names. A request that the existing scopes cannot express
//! is rejected, and so is one with an unknown header that may select what to purge. The error names the header.
//!
//! Edges serve sites, which may themselves use the paths of Fastly's API. On an edge, a request to such a path is a
//! purge only if it has the [`FASTLY_KEY`] header.

mod fastly;
mod headers;
mod pattern;
mod resolve;
mod site_match;
mod site_url;
#[cfg(test)]
mod tests;

use http::{HeaderMap, StatusCode, Uri, header::HOST};
use serde_json::{Value, json};
use settings::{host::normal_host, pattern::UrlPattern};

use self::{
    headers::{BAN_HEADERS, PATH_METHODS, SOFT, restricts, text},
    pattern::{Paths, Tags},
};
pub use self::{
    resolve::{resolve, site_of},
    site_match::SiteSelector,
    site_url::SiteUrl,
};
use crate::{PurgeReceipt, PurgeRequest, PurgeState, PurgeStatus};

/// The supported HTTP methods for purges.
const METHODS: [&str; 5] = ["PURGE", "BAN", "PURGEKEYS", "PURGETAGS", "URLPURGE"];
/// Maximum number of characters of an unknown method quoted in an error.
const METHOD_CHARS_MAX: usize = 32;
/// Response headers that name the response's page or pool, so that a purge can select it. Unlike
/// [`TAG_HEADERS`](purge::TAG_HEADERS), they are passed on to visitors.
pub const LABEL_HEADERS: [&str; 2] = ["typo3-pid", "x-pool"];
/// Request headers that identify a session, each with the tag of the responses that vary by it. Purges do not know the
/// header's value, so a purge for one session invalidates the responses for all sessions.
pub const SESSION_TAGS: [(&str, &str); 2] = [
    ("cookie", "vary:cookie"),
    ("authorization", "vary:authorization"),
];
/// The header in which clients of Fastly's API send their token with every request.
pub const FASTLY_KEY: &str = "fastly-key";
/// Path prefixes of Fastly's API.
const FASTLY: [&str; 2] = ["/service/", "/purge/"];
/// The path with which Drupal's zero-config purger purges everything, when the host is that of a cache.
const WHOLE_SITE: &str = "/site";

/// A purge request translated from another product's format. [`TranslatedPurge::purges`] returns its purges per site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TranslatedPurge {
    /// The purge without its site.
    pub request: PurgeRequest,
    /// How the request identifies the site.
    pub selector: SiteSelector,
    /// Whether the purge is by tag, in which case it may apply to several sites.
    pub is_by_tag: bool,
    /// The response format.
    dialect: Dialect,
}

/// The format of a purge response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialect {
    /// `{"status": "ok", "id": "…"}`.
    Fastly,
    /// `{"key": "id", …}` with every purged key.
    FastlyKeys,
    /// 200 and a line of text.
    Proxy,
}

/// The reason why a request cannot be translated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct TranslateError {
    /// The status code of the response.
    pub status: StatusCode,
    /// The header, or other part of the request, that caused the error.
    pub field: String,
    /// The reason.
    pub reason: String,
}

impl TranslateError {
    fn new(status: StatusCode, field: &str, reason: impl ToString) -> Self {
        Self {
            status,
            field: field.to_owned(),
            reason: reason.to_string(),
        }
    }

    fn malformed(field: &str, reason: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, field, reason)
    }

    fn unsupported(field: &str, reason: impl ToString) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, field, reason)
    }
}

impl TranslatedPurge {
    /// Returns the content type and body of the response, given the results of the request's purges.
    pub fn response(&self, purges: &[PurgeStatus]) -> (&'static str, String) {
        let ids = purges
            .iter()
            .map(|status| format!("{}-{}", status.log, status.seq));
        let id = ids.collect::<Vec<_>>().join(",");
        let response: Value = match self.dialect {
            Dialect::Fastly => json!({"status": "ok", "id": id}),
            Dialect::FastlyKeys => {
                let tags = self.request.tags.iter();
                tags.map(|tag| (tag.clone(), id.clone())).collect()
            }
            Dialect::Proxy => return ("text/plain; charset=utf-8", format_results(purges)),
        };
        ("application/json", response.to_string())
    }
}

/// Formats purge results as text. Each purge gets a summary line, the reason if it is incomplete, and one line per
/// edge, starting with the edges that have not acknowledged it.
fn format_results(purges: &[PurgeStatus]) -> String {
    let mut text = String::new();
    for status in purges {
        let is_done = |node: &&PurgeReceipt| node.state == PurgeState::Acknowledged;
        let (done, open): (Vec<_>, Vec<_>) = status.nodes.iter().partition(is_done);
        let site = match purges.len() {
            1 => String::new(),
            _ => format!(" in site {}", status.site),
        };
        text.push_str(&format!(
            "Purged{site}: {} is acknowledged by {} of {} edges, the last after {} ms\n",
            status.seq,
            done.len(),
            status.nodes.len(),
            status.elapsed_ms
        ));
        if let Some(reason) = &status.reason {
            text.push_str(&format!("It is not complete: {reason}\n"));
        }
        for node in open {
            let reason = node.reason.as_deref().unwrap_or("has not responded yet");
            text.push_str(&format!("{}: {reason}\n", node.node));
        }
        for node in done {
            let after = node.ms.map(|ms| format!(" after {ms} ms"));
            let after = after.unwrap_or_default();
            text.push_str(&format!("{}: acknowledged{after}\n", node.node));
        }
    }
    text
}

/// Checks whether a request with this method and path is a purge in a supported format.
pub fn is_purge(method: &str, path: &str) -> bool {
    let fastly = || FASTLY.iter().any(|prefix| path.starts_with(prefix));
    is_purge_method(method) || (method == "POST" && fastly())
}

/// Checks whether a request to an edge is a purge. There, Fastly's API paths also need the `Fastly-Key` header.
pub fn is_purge_at_edge(method: &str, path: &str, headers: &HeaderMap) -> bool {
    is_purge(method, path) && (is_purge_method(method) || headers.contains_key(FASTLY_KEY))
}

/// Checks whether a method's name suggests a purge. [`translate`] rejects unknown ones, such as `PURGEALL`, because
/// many origins respond to any method with 200, which clients would take for success.
pub fn is_purge_method(method: &str) -> bool {
    let begin = method.get(.."BAN".len());
    let mut parts = method.as_bytes().windows("PURGE".len());
    begin.is_some_and(|begin| begin.eq_ignore_ascii_case("BAN"))
        || parts.any(|part| part.eq_ignore_ascii_case(b"PURGE"))
}

/// Translates a request that satisfies [`is_purge`].
///
/// # Errors
///
/// The request is malformed, or the existing scopes cannot express it.
pub fn translate(
    method: &str,
    target: &Uri,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<TranslatedPurge, TranslateError> {
    let soft = headers::flag(headers, SOFT)?;
    if method == "POST" {
        return fastly::translate(target, headers, body, soft);
    }
    if !METHODS.contains(&method) {
        let method: String = method.chars().take(METHOD_CHARS_MAX).collect();
        let reason = format!(
            "{method} is not supported; use one of {}",
            METHODS.join(", ")
        );
        return Err(TranslateError::unsupported("method", reason));
    }
    let host = host(target, headers)?;
    let path = match target.path_and_query().map_or("/", |sent| sent.as_str()) {
        // A lone `*` means everything, as in any pattern.
        "*" => "/*",
        path => path,
    };
    let is_ban = method == "BAN";
    let tags = headers::tags(headers, is_ban)?;
    if tags.is_none() && matches!(method, "PURGEKEYS" | "PURGETAGS") {
        // The tags may be in an unknown header; if so, report that header.
        headers::check(headers, false)?;
        let reason = "missing; it must list the tags to purge";
        return Err(TranslateError::unsupported("xkey-purge", reason));
    }
    let is_by_tag = tags.is_some();
    headers::check(headers, is_by_tag || path != "/")?;
    let mut request = PurgeRequest {
        soft,
        ..PurgeRequest::default()
    };
    let mut hosts = None;
    if let Some((tags, is_soft)) = tags {
        request.soft |= is_soft;
        hosts = by_tag(tags, headers, &mut request)?;
    } else if headers::is_everything(headers)?
        || (path == WHOLE_SITE && site_match::is_cache(&host))
    {
        request.all = true;
    } else if is_ban && BAN_HEADERS.iter().any(|field| headers.contains_key(*field)) {
        hosts = ban(path, headers, &mut request)?;
    } else if is_ban {
        ban_path(path, &host, &mut request)?;
    } else {
        purge(path, headers, &host, &mut request)?;
    }
    Ok(TranslatedPurge {
        request,
        selector: hosts.map_or(SiteSelector::SentTo(host), SiteSelector::Hosts),
        is_by_tag,
        dialect: Dialect::Proxy,
    })
}

/// Translates a purge by tag. Returns the hosts that it names; a tag is purged on all hosts of their sites.
fn by_tag(
    tags: Tags,
    headers: &HeaderMap,
    request: &mut PurgeRequest,
) -> Result<Option<Vec<String>>, TranslateError> {
    for field in ["x-url", "x-content-type"] {
        if restricts(headers, field) {
            let reason = "cannot be combined with tags";
            return Err(TranslateError::unsupported(field, reason));
        }
    }
    match tags {
        Tags::All => request.all = true,
        Tags::Named(tags) => request.tags = tags,
    }
    named_hosts(headers)
}

/// Translates a `PURGE` of one URL or of a prefix.
fn purge(
    sent: &str,
    headers: &HeaderMap,
    host: &str,
    request: &mut PurgeRequest,
) -> Result<(), TranslateError> {
    for field in BAN_HEADERS {
        let value = text(headers, field)?.unwrap_or_default();
        let matches_request = match field {
            "x-host" => normal_host(value) == normal_host(host),
            "x-url" => value == sent,
            _ => false,
        };
        if restricts(headers, field) && !matches_request {
            let reason = "only supported with BAN; PURGE applies to the request URL";
            return Err(TranslateError::unsupported(field, reason));
        }
    }
    let mut given = PATH_METHODS.into_iter();
    let field = given.find(|field| headers.contains_key(*field));
    let field = field.unwrap_or(PATH_METHODS[0]);
    let method = text(headers, field)?.unwrap_or("");
    let prefix = sent.strip_suffix(".*");
    match method.to_ascii_lowercase().as_str() {
        "" | "default" => match prefix {
            Some(prefix) => request.prefixes.push(format!("//{host}{prefix}")),
            None => {
                // Reject a `*` in the middle, which could never match.
                UrlPattern::read(&site_match::without_host(sent), |_| true)
                    .map_err(|error| TranslateError::unsupported("path", error))?;
                request.urls.push(format!("//{host}{sent}"));
            }
        },
        // Here `*` is a literal character, not a wildcard as in a `PurgeRequest`.
        "exact" => {
            let path = sent.replace('*', "%2A");
            request.urls.push(format!("//{host}{path}"));
        }
        "regex" => match pattern::paths(sent) {
            Ok(Paths::All) => request.prefixes.push(format!("//{host}/")),
            Ok(Paths::Prefix(prefix)) => request.prefixes.push(format!("//{host}{prefix}")),
            Ok(Paths::Exact(path)) => request.urls.push(format!("//{host}{path}")),
            Err(reason) => return Err(TranslateError::unsupported("path", reason)),
        },
        _ => {
            let reason = "must be \"default\", \"exact\" or \"regex\"";
            return Err(TranslateError::unsupported(field, reason));
        }
    }
    Ok(())
}

/// Translates a `BAN` with patterns for hosts and paths. Returns the hosts that it names.
fn ban(
    sent: &str,
    headers: &HeaderMap,
    request: &mut PurgeRequest,
) -> Result<Option<Vec<String>>, TranslateError> {
    if restricts(headers, "x-content-type") {
        let reason = "purging by content type is not supported: use tags";
        return Err(TranslateError::unsupported("x-content-type", reason));
    }
    // An empty pattern would match everything, but clients also send one when they have nothing to purge.
    for field in ["x-host", "x-url"] {
        if text(headers, field)? == Some("") {
            let reason = "empty; use .* to match everything";
            return Err(TranslateError::unsupported(field, reason));
        }
    }
    let hosts = named_hosts(headers)?;
    let (field, paths) = match text(headers, "x-url")? {
        Some(paths) => ("x-url", pattern::paths(paths)),
        None => ("path", pattern::target_prefix(sent)),
    };
    let paths = paths.map_err(|reason| TranslateError::unsupported(field, reason))?;
    // Without hosts, the scope is a path on all hosts of the site.
    let on_hosts = |path: String| match &hosts {
        None => vec![site_match::without_host(&path)],
        Some(hosts) => hosts.iter().map(|host| format!("//{host}{path}")).collect(),
    };
    match paths {
        Paths::All if hosts.is_none() => request.all = true,
        Paths::All => request.prefixes = on_hosts("/".to_owned()),
        Paths::Prefix(prefix) => request.prefixes = on_hosts(prefix),
        Paths::Exact(path) => request.urls = on_hosts(path),
    }
    Ok(hosts)
}

/// Translates a `BAN` that has only its path, which applies to the request's host.
fn ban_path(path: &str, host: &str, request: &mut PurgeRequest) -> Result<(), TranslateError> {
    match pattern::target_prefix(path)
        .map_err(|reason| TranslateError::unsupported("path", reason))?
    {
        Paths::All => request.all = true,
        Paths::Prefix(prefix) => request.prefixes.push(format!("//{host}{prefix}")),
        Paths::Exact(path) => request.urls.push(format!("//{host}{path}")),
    }
    Ok(())
}

/// Returns the hosts in `X-Host`, or `None` if it is absent or matches all hosts.
fn named_hosts(headers: &HeaderMap) -> Result<Option<Vec<String>>, TranslateError> {
    let hosts = text(headers, "x-host")?.filter(|_| restricts(headers, "x-host"));
    let hosts = hosts.map(pattern::names).transpose();
    hosts.map_err(|reason| TranslateError::unsupported("x-host", reason))
}

/// Returns the request's host. An empty host refers to the cache itself.
fn host(target: &Uri, headers: &HeaderMap) -> Result<String, TranslateError> {
    if let Some(authority) = target.authority() {
        return Ok(authority.as_str().to_owned());
    }
    let host = text(headers, HOST.as_str())?;
    let host = host.ok_or_else(|| TranslateError::malformed("host", "missing"))?;
    Ok(host.to_owned())
}
