//! Host resolution for the fast path: maps a requested host to its site and rules.

use std::sync::Arc;

use cache::key;
use http::HeaderMap;
use metrics::SiteMetrics;
use object::key::Key;
use rule_engine::{Sites, public_endpoints::SchemeDecision, rules::CompiledSite};
use runtime::forwarded::HeaderSource;
use serve::visitor::{Scheme, Visitor, VisitorSource};

use super::FastProxy;
use crate::proxy::receive::parse;

/// How long to cache whether a host has a certificate, in milliseconds.
const CERTIFICATE_TTL_MS: u64 = 1_000;

/// A `Host` value and the site it resolves to, cached per connection.
pub(super) struct HostContext {
    pub(super) raw_host: String,
    pub(super) scheme: Scheme,
    port: u16,
    /// Whether requests for this host and scheme are served, redirected or refused.
    pub(super) decision: SchemeDecision,
    /// When `decision` expires, in Unix milliseconds.
    until_ms: u64,
    pub(super) sites: Arc<Sites>,
    pub(super) site: Arc<CompiledSite>,
    pub(super) host: String,
    /// The host as written in cache keys, if it differs from `host`.
    key_host: Option<String>,
    pub(super) metrics: Arc<SiteMetrics>,
}

impl HostContext {
    /// Returns the cache key of a request.
    pub(super) fn key(&self, target: &str, headers: &HeaderMap) -> Key {
        let site = &self.site;
        let host = self.key_host.as_deref().unwrap_or(&self.host);
        key::key(&site.config.name, host, target, headers, &site.key)
    }

    /// Checks whether a URL in a response header may be rewritten, for this visitor or another one with the same cache
    /// key.
    pub(super) fn may_rewrite(&self, name: &str, value: &[u8]) -> bool {
        let names = &self.site.edits.origin_names;
        let may_replace = |host| names.may_replace(name, value, self.scheme, host);
        may_replace(&self.host) || self.raw_host != self.host && may_replace(&self.raw_host)
    }

    /// Checks whether this value matches the host, scheme and port of `visitor`, and has not expired.
    fn matches(&self, visitor: &Visitor<'_>, now_ms: u64) -> bool {
        self.raw_host == visitor.host
            && (self.scheme, self.port) == (visitor.scheme, visitor.port)
            && now_ms < self.until_ms
    }
}

impl FastProxy {
    /// Resolves the visitor's host to a site, reusing `last` if it still matches. Returns `None` if the host belongs to
    /// no site. When it resolves a new host, it also checks for an untrusted proxy.
    pub(super) fn resolve_host(
        &self,
        last: Option<Arc<HostContext>>,
        visitors: &VisitorSource,
        visitor: &Visitor<'_>,
        headers: &impl HeaderSource,
        now_ms: u64,
    ) -> Option<Arc<HostContext>> {
        // Debug access logging needs an event per request, which only the full path emits.
        if tracing::enabled!(target: "access", tracing::Level::DEBUG) {
            return None;
        }
        let sites = self.services().sites.load();
        let host = &*visitor.host;
        last.filter(|context| {
            context.matches(visitor, now_ms) && Arc::ptr_eq(&context.sites, &sites)
        })
        .or_else(|| {
            let selected = sites.select(parse::host(host)?);
            // Only the full path measures the times for `Server-Timing`.
            let selected = selected.filter(|selected| !selected.site.config.server_timing)?;
            (self.proxy).detect_untrusted_proxy(visitors, &selected.site.config, headers);
            let endpoints = &self.services().endpoints;
            let http_policy = selected.site.config.http;
            let scheme = visitor.scheme;
            let foreign_port = endpoints.foreign_port(visitor);
            Some(Arc::new(HostContext {
                raw_host: host.to_owned(),
                scheme,
                port: visitor.port,
                decision: endpoints.decide(scheme, host, http_policy),
                until_ms: if endpoints.may_change(scheme, http_policy) {
                    now_ms + CERTIFICATE_TTL_MS
                } else {
                    u64::MAX
                },
                key_host: key::host_in_key(scheme, &selected.host, foreign_port),
                metrics: self.services().metrics.site(&selected.site.config.name),
                sites: Arc::clone(&sites),
                site: selected.site,
                host: selected.host,
            }))
        })
    }
}
