//! Cache hits for plain requests ([`serve::fast_path`]), from memory or the OS page cache. This is the full path
//! without the steps that a hit does not need. Other requests take the full path.

use std::{
    borrow::Cow,
    io,
    ops::Range,
    sync::{Arc, atomic::AtomicU64},
};

use bytes::Bytes;
use cache::{
    Source,
    deliver::cache_status::{CacheStatus, Handling},
    entry::{Body, Entry},
    key::spelling::SpelledUrl,
    policy::{CacheControl, headers::FALLBACK},
    sharing::{self, Occasion, Permit, Recipient},
    tiers::body_reader::BodyReader,
};
use fetch::{Player, RequestedObject, SiteUrl, ValidityCheck};
use futures_util::TryStreamExt;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use object::key::Key;
use pages::Delivery;
use rule_engine::{
    plan::{Action, Arrival, Plan, RuleInput},
    rules::{
        access::Checks, by_path::PathSettings, headers::Variables, response_edits::controls_caches,
    },
};
use runtime::forwarded::HeaderSource;
use serve::{
    fast_path::{self, Chunks},
    visitor::Visitor,
};
use upstream::origin::wants_event_stream;

use super::{FastProxy, host_context::HostContext};
use crate::proxy::access::{CheckedRequest, evidence::Content, visitors::Visit};

/// The parts of a plain request that a cache lookup needs.
pub(super) struct HitRequest<'a> {
    pub(super) visitor: &'a Visitor<'a>,
    pub(super) method: &'a Method,
    pub(super) target: &'a str,
    /// At least the range and conditional headers, and those that the site's rules read.
    pub(super) headers: &'a HeaderMap,
    pub(super) key: Key,
    pub(super) now_ms: u64,
}

/// A cache hit for a plain request.
pub(super) struct Hit<'a> {
    pub(super) context: &'a HostContext,
    pub(super) visitor: &'a Visitor<'a>,
    pub(super) target: &'a str,
    pub(super) entry: Arc<Entry>,
    pub(super) permit: Permit,
    pub(super) settings: Cow<'a, Arc<PathSettings>>,
    /// The access rules that the request must still pass.
    pub(super) checks: Checks,
    /// See [`HitRequest::headers`].
    headers: &'a HeaderMap,
    /// Whether the request is a HEAD, which always describes the uncompressed body.
    pub(super) is_head: bool,
    /// The body and the source it was read from. `None` if the body is stored in pieces.
    pub(super) body: Option<(Bytes, Source)>,
    pub(super) now_ms: u64,
}

impl Hit<'_> {
    /// Passes the response headers that depend on the request to `add`.
    pub(super) fn add_own_headers(&self, mut add: impl FnMut(HeaderName, HeaderValue)) {
        if self.settings.headers.varies {
            let variables = self.context.variables(self.visitor);
            let own = self.settings.headers.for_request(self.headers, &variables);
            let targets = &self.settings.rules.targets;
            own.filter(|(name, _)| !(self.checks.is_private && controls_caches(name, targets)))
                .for_each(|(name, value)| add(name, value));
        }
    }
}

impl HostContext {
    fn spelled_url<'a>(&'a self, target: &'a str) -> SpelledUrl<'a> {
        SpelledUrl {
            scheme: self.scheme,
            host: &self.raw_host,
            target,
            rules: &self.site.key,
        }
    }

    /// Returns the plan for a request, or `None` if it needs the full path.
    fn plan<'a>(
        &'a self,
        request: &HitRequest<'a>,
        all_headers: &impl HeaderSource,
    ) -> Option<Plan<'a>> {
        let (path, query) = match request.target.split_once('?') {
            Some((path, query)) => (path, Some(query)),
            None => (request.target, None),
        };
        let arrival = Arrival {
            sites: &self.sites,
            site: &self.site,
            host: &self.host,
            visitor: request.visitor,
            scheme: self.decision,
            now_ms: request.now_ms,
        };
        let plan = arrival.plan(RuleInput {
            method: request.method,
            path,
            query,
            headers: request.headers,
            wants_event_stream: wants_event_stream(all_headers),
        });
        // Only the full path gives every request an ID, and takes tokens out of the target.
        let needs_full_path = plan.settings.headers.shows_request_id
            || self.site.split_link(request.target).is_some();
        (matches!(plan.action, Action::LookUp) && !needs_full_path).then_some(plan)
    }

    fn variables(&self, visitor: &Visitor<'_>) -> Variables<'_> {
        Variables::new(
            &self.site.config,
            visitor,
            self.sites.country_for(&self.site, visitor.address),
            "",
        )
    }
}

impl FastProxy {
    /// Returns the fresh in-memory entry for a request, if the site's rules allow serving it from the cache.
    pub(super) fn hit<'a>(
        &self,
        context: &'a HostContext,
        request: HitRequest<'a>,
        all_headers: &impl HeaderSource,
        vary_headers: impl Fn(&[HeaderName]) -> HeaderMap,
    ) -> Option<Hit<'a>> {
        let site = &context.site;
        let services = self.services();
        let target = request.target;
        let now_ms = request.now_ms;
        let (entry, plan) = self.find(context, &request, all_headers, vary_headers)?;
        let settings = plan.settings;
        let host = &context.host;
        let url = SiteUrl { site, host, target };
        let check = ValidityCheck {
            url,
            purges: &services.purges,
            doubts: services.cache.doubts(now_ms),
            is_up_to_date: services.purges.is_sure_at(now_ms),
            is_slice: false,
        };
        let recipient = Recipient {
            url: context.spelled_url(target),
            headers: all_headers,
            // A plain request has neither `Authorization` nor cache directives.
            is_authorized: false,
            cache_control: &CacheControl::default(),
            rules: &settings.rules,
        };
        let validity = check.validity(&entry);
        let permit =
            sharing::decide(&recipient, &entry.head, validity, Occasion::Lookup, now_ms).fresh()?;
        if entry.head.part.is_some()
            || url.is_outdated(&services.cache, &entry)
            // Only the full path removes a forged identity, which may have selected this variant.
            || site.access.has_identity(all_headers)
            || Player::is_followed(self.proxy.fetcher(), request.key, target)
            || settings.error_page(entry.head.status).is_some()
            || site.protects_substitutes && entry.head.headers.contains_key(FALLBACK)
        {
            return None;
        }
        let body = match &entry.body {
            Body::Growing(_) => return None,
            Body::Pieces { .. } => None,
            Body::Whole(_) | Body::DiskBacked(_) => Some(services.cache.body(&entry)?),
        };
        if site.takedowns.has_hashes() {
            let bytes = body.as_ref().map(|(bytes, _)| bytes);
            let hash = entry.content_hash(bytes)?;
            if site.takedowns.of_body(&hash).is_some() {
                return None;
            }
        }
        Some(Hit {
            context,
            visitor: request.visitor,
            target,
            entry,
            permit,
            settings,
            checks: plan.decisions.checks,
            headers: request.headers,
            is_head: request.method == Method::HEAD,
            body,
            now_ms,
        })
    }

    /// Looks a request up in memory, with the request headers that the site sets.
    fn find<'a>(
        &self,
        context: &'a HostContext,
        request: &HitRequest<'a>,
        all_headers: &impl HeaderSource,
        vary_headers: impl Fn(&[HeaderName]) -> HeaderMap,
    ) -> Option<(Arc<Entry>, Plan<'a>)> {
        let cache = &self.services().cache;
        let now_ms = request.now_ms;
        if !context.site.edits_requests {
            // The lookup comes first, so that a miss is planned only once.
            let entry = cache.find_nonblocking(request.key, vary_headers, now_ms)?;
            return Some((entry, context.plan(request, all_headers)?));
        }
        let plan = context.plan(request, all_headers)?;
        let edited = |mut headers| {
            plan.settings.headers.edit_request(
                &mut headers,
                &context.variables(request.visitor),
                false,
            );
            headers
        };
        let key = if context.site.key.splits() {
            context.key(request.target, &edited(request.headers.clone()))
        } else {
            request.key
        };
        let entry = cache.find_nonblocking(
            key,
            |names: &[HeaderName]| edited(vary_headers(names)),
            now_ms,
        )?;
        Some((entry, plan))
    }

    /// Applies the remaining access rules to a hit, as the last step, because it counts for rate limits. If this fails,
    /// the full path refuses the request.
    pub(super) fn admit(&self, hit: &Hit<'_>) -> Option<()> {
        if hit.checks.is_empty() {
            return Some(());
        }
        let site = &hit.context.site;
        let request = CheckedRequest {
            site: &site.config,
            address: hit.visitor.address,
            headers: hit.headers,
            now_ms: hit.now_ms,
        };
        let rules = site.access.selected(hit.checks).map(|(_, rule)| rule);
        self.proxy
            .state
            .access
            .admits_hit(rules, request)
            .then_some(())
    }

    /// Records a hit for a request with these `headers`, which may be for a page or for a file of one.
    pub(super) fn record_page_file(&self, hit: &Hit<'_>, headers: &impl HeaderSource) {
        let site = &*hit.context.site;
        let host = &*hit.context.host;
        let pages = &self.services().pages;
        if !pages.samples_hit(hit.now_ms) {
            return;
        }
        let head = &hit.entry.head;
        if site.config.has_overload_protection() {
            let visit = Visit::new(&site.config, hit.visitor.address, hit.now_ms);
            let visitors = &self.proxy.state.access.visitors;
            visitors.record_response(visit, Content::of(head.status, &head.headers), None);
        }
        pages.learn(&Delivery {
            url: SiteUrl {
                site,
                host,
                target: hit.target,
            }
            .named(),
            visitor: hit.visitor,
            headers,
            stored: &hit.entry.head,
            now_ms: hit.now_ms,
        });
    }

    /// Returns `range` of the body of a hit for `key`, or `None` if part of it has been evicted.
    pub(super) fn body(
        &self,
        key: Key,
        hit: &Hit<'_>,
        range: Range<u64>,
        from_disk: &Arc<AtomicU64>,
    ) -> Option<fast_path::Body> {
        if range.is_empty() {
            return Some(fast_path::Body::EMPTY);
        }
        if let Some((bytes, _)) = &hit.body {
            let at = |position| usize::try_from(position).unwrap_or(usize::MAX);
            let bytes = bytes.slice(at(range.start)..at(range.end).min(bytes.len()));
            return Some(fast_path::Body::Bytes(bytes));
        }
        let length = range.end - range.start;
        let cache = &self.services().cache;
        let opened = hit.entry.open_counted(range.clone(), cache, from_disk);
        let object = RequestedObject {
            site: &hit.context.site.config.name,
            visitor: hit.visitor,
            target: hit.target,
            key,
        };
        let fetcher = self.proxy.fetcher();
        let body = object.with_fallback(fetcher, &hit.entry, range, opened.ok()?);
        Some(match body {
            BodyReader::Whole(bytes) => fast_path::Body::Bytes(bytes),
            BodyReader::Stream(stream) => {
                let chunks = stream.map_err(io::Error::other);
                fast_path::Body::Chunks(Chunks::new(length, chunks))
            }
        })
    }

    /// Returns the `Cache-Status` of a hit. Like `Age`, it changes over time.
    pub(super) fn hit_status(&self, hit: &Hit<'_>) -> CacheStatus<'_> {
        CacheStatus {
            ttl_s: Some(hit.entry.head.freshness.ttl_s(hit.now_ms)),
            ..self.proxy.cache_status(Handling::Hit)
        }
    }
}
