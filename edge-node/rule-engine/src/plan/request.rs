//! The changes that a plan makes to a request, and the cache key that results. Pure.

use cache::{
    coding::etag,
    key,
    policy::{self, CacheControl, Rules},
};
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Uri, Version, header};
use object::key::Key;
use site::{
    access::Action,
    signed::{self, SignedLink},
};
use upstream::origin::wants_event_stream;

use super::{Arrival, Plan, RuleInput};
use crate::{
    forward,
    rules::{CompiledSite, access::Checks, headers::Variables},
};

/// The header that marks a request that no visitor has made yet (Fetch Standard).
const PURPOSE_HEADER: &str = "sec-purpose";

impl<'a> Arrival<'a> {
    /// Plans a request, and turns `head` into the request that the cache and the origin get.
    pub fn prepare(
        &self,
        head: &mut RequestHead,
        sender: Sender<'_>,
    ) -> (Plan<'a>, PreparedRequest) {
        let site = self.site;
        let mut credentials = Credentials::from_request(site, head);
        let mut plan = self.plan(RuleInput {
            method: &head.method,
            path: head.uri.path(),
            query: head.uri.query(),
            headers: &head.headers,
            wants_event_stream: wants_event_stream(&head.headers),
        });
        if sender.request_id.is_none() {
            plan.decisions.checks = Checks::default();
        }
        credentials.keep_headers(&plan, sender.previous_hop, &head.headers);
        self.edit_headers(&plan, &head.method, &mut head.headers, sender);
        plan.verify_selection(site, &head.method, &head.headers);
        let key_host = key::host_in_key(self.visitor.scheme, self.host, sender.foreign_port);
        let in_key = key_host.as_deref().unwrap_or(self.host);
        let key = key::key(
            &site.config.name,
            in_key,
            head.target(),
            &head.headers,
            &site.key,
        );
        let has_weakened_etag = etag::restore(&mut head.headers);
        // Remove the headers that the origin must not see before anything else reads them.
        forward::conceal(&mut head.headers, &site.config.privacy);
        plan.verify_selection(site, &head.method, &head.headers);
        let cache_control = honoured_directives(
            CacheControl::of_request(&head.headers),
            &plan.settings.rules,
        );
        (
            plan,
            PreparedRequest {
                key,
                key_host,
                credentials,
                cache_control,
                has_weakened_etag,
            },
        )
    }

    /// Removes forged headers and those that only access rules see, and changes the others as the settings say.
    pub fn edit_headers(
        &self,
        plan: &Plan<'_>,
        method: &Method,
        headers: &mut HeaderMap,
        sender: Sender<'_>,
    ) {
        let site = self.site;
        let mut rules = site.access.selected(plan.decisions.checks);
        // Nothing would be cached with a login's `Authorization`.
        if rules.any(|(_, rule)| rule.written.action == Action::Login)
            || site.access.is_identity(header::AUTHORIZATION.as_str())
        {
            headers.remove(header::AUTHORIZATION);
        }
        if sender.request_id.is_some() {
            forward::remove_forged(
                headers,
                self.visitor.address,
                sender.previous_hop.is_trusted_proxy,
            );
        }
        if method == Method::HEAD && !plan.decisions.bypasses {
            // RFC 9110 §14.2: ranges apply only to GET.
            for name in [header::RANGE, header::IF_RANGE] {
                headers.remove(name);
            }
        }
        // The referring page may have a signed link, even one of another site.
        for (name, value) in headers.iter_mut() {
            let legacy = || site.access.signed().any(|rule| rule.written.legacy);
            if name == header::REFERER && signed::has_token(value.as_bytes(), legacy()) {
                let url = HeaderValue::from_bytes(&signed::value_without_token(value.as_bytes()));
                *value = url.unwrap_or_else(|_| HeaderValue::from_static(""));
            }
        }

        site.remove_cookies(&plan.settings.rules, plan.may_be_stored, headers);
        if plan.settings.headers.edits_requests() {
            let country = self.sites.country_for(site, self.visitor.address);
            let variables = Variables::new(
                &site.config,
                self.visitor,
                country,
                sender.request_id.unwrap_or_default(),
            );
            plan.settings
                .headers
                .edit_request(headers, &variables, sender.request_id.is_none());
        }
    }
}

/// The sender of a request.
#[derive(Clone, Copy)]
pub struct Sender<'a> {
    /// The ID of a visitor's request. `None` for another node's, whose edge has already checked it.
    pub request_id: Option<&'a str>,
    /// The facts about its connection.
    pub previous_hop: &'a PreviousHop,
    /// The port that the visitor connected to, if it is part of the cache key.
    pub foreign_port: Option<u16>,
}

/// The results of [`Arrival::prepare`], besides the plan.
pub struct PreparedRequest {
    /// The cache key.
    pub key: Key,
    /// The host as written in cache keys, if it differs from the request's ([`key::host_in_key`]).
    pub key_host: Option<String>,
    /// The parts of the request that only access rules see.
    pub credentials: Credentials,
    /// The request's `Cache-Control` directives that the site honours.
    pub cache_control: CacheControl,
    /// Whether the client sent the ETag of a response that an edge compressed.
    pub has_weakened_etag: bool,
}

/// The request line and headers.
pub struct RequestHead {
    /// The method.
    pub method: Method,
    /// The target.
    pub uri: Uri,
    /// The HTTP version.
    pub version: Version,
    /// The headers, without hop-by-hop ones.
    pub headers: HeaderMap,
    /// The request extensions from hyper, including the original case of header names.
    pub extensions: Extensions,
    /// Whether the client accepts trailers.
    pub accepts_trailers: bool,
}

impl RequestHead {
    /// Returns the path and query.
    pub fn target(&self) -> &str {
        let target = self.uri.path_and_query();
        target.map_or("/", |target| target.as_str())
    }

    /// Checks whether an edge or a browser has sent the request ahead of a visitor's.
    pub fn is_prefetch(&self) -> bool {
        self.headers.contains_key(PURPOSE_HEADER)
    }

    /// Creates a GET request that no visitor has made, and tells the origin so.
    pub fn prefetch(uri: Uri, mut headers: HeaderMap) -> Self {
        headers.insert(PURPOSE_HEADER, HeaderValue::from_static("prefetch"));
        Self::get(uri, headers)
    }

    /// Creates a GET request that does not come from a client.
    pub fn get(uri: Uri, headers: HeaderMap) -> Self {
        Self {
            method: Method::GET,
            uri,
            version: Version::HTTP_11,
            headers,
            extensions: Extensions::new(),
            accepts_trailers: false,
        }
    }
}

/// The facts about the sender of a request that are not passed on.
#[derive(Default)]
pub struct PreviousHop {
    /// Whether the sender is a trusted proxy.
    pub is_trusted_proxy: bool,
    /// The `Proxy-Authorization` header, which is for access services.
    pub authorization: Option<HeaderValue>,
}

impl PreviousHop {
    /// Reads the `headers` of a request before the hop-by-hop ones are removed.
    pub fn of(headers: &HeaderMap, is_trusted_proxy: bool) -> Self {
        Self {
            is_trusted_proxy,
            authorization: headers.get(header::PROXY_AUTHORIZATION).cloned(),
        }
    }
}

/// The parts of a request that only access rules see, and not the cache, other nodes or the origin.
#[derive(Debug, Default)]
pub struct Credentials {
    /// The signed link, and the request target as it was sent.
    pub link: Option<(SignedLink, String)>,
    /// The `Authorization` header as it was sent.
    pub authorization: Option<HeaderValue>,
    /// The request headers before the site's rules changed them, if an access rule needs them.
    pub sent_headers: Option<HeaderMap>,
}

impl Credentials {
    /// Moves the token of a signed link out of the request's target, and removes a forged identity.
    fn from_request(site: &CompiledSite, head: &mut RequestHead) -> Self {
        if site.access.has_identity(&head.headers) {
            // An access service may need the visitor's own `Authorization`, so that is removed later.
            let is_forged = |name: &HeaderName| {
                name != header::AUTHORIZATION && site.access.is_identity(name.as_str())
            };
            policy::headers::remove(&mut head.headers, is_forged);
        }
        let link = site.split_link(head.target()).and_then(|(rest, link)| {
            let sent = head.target().to_owned();
            head.uri = rest.parse().ok()?;
            Some((link, sent))
        });
        Self {
            link,
            ..Self::default()
        }
    }

    /// Keeps the headers for the access rules of `plan`.
    fn keep_headers(&mut self, plan: &Plan<'_>, previous_hop: &PreviousHop, headers: &HeaderMap) {
        let (_, of_fallback) = plan.decisions.fallback;
        if !plan.decisions.checks.is_empty() || !of_fallback.is_empty() {
            let sent = self.sent_headers.insert(headers.clone());
            if let Some(value) = &previous_hop.authorization {
                sent.insert(header::PROXY_AUTHORIZATION, value.clone());
            }
        }
        self.authorization = headers.get(header::AUTHORIZATION).cloned();
    }
}

/// Returns the request's `Cache-Control` directives that these rules honour.
fn honoured_directives(cache_control: CacheControl, rules: &Rules) -> CacheControl {
    if rules.honour_client {
        cache_control
    } else {
        // `only-if-cached` is always honoured, because it spares the origin.
        CacheControl {
            only_if_cached: cache_control.only_if_cached,
            ..CacheControl::default()
        }
    }
}
