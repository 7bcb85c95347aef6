//! Applies a site's rules to a new request, and gives later steps what the rules need.

use cache::{
    coding::etag,
    key,
    policy::{self, CacheControl, Rules},
};
use cluster::site::{access::Action, redirects::RequestUrl, signed};
use http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use serve::visitor::{Scheme, identity::Identity};
use sites::{
    ResolvedSite, Sites, forward,
    rules::{
        CompiledSite,
        access::{AccessRequest, Checks},
        by_path::PathSettings,
        headers::Variables,
    },
};
use state::Services;
use upstream::origin::wants_event_stream;

use super::{
    Caller, Client, ObjectName, PreviousHop, RequestHead, Requester, RuleDecisions, SiteRequest,
    ValidityFacts, progress::RequestProgress,
};
use crate::request::Credentials;

impl SiteRequest {
    /// Builds the request from `head`, applying the rules of the `selected` site.
    pub fn new(
        services: &Services,
        sites: &Sites,
        ResolvedSite { site, host }: ResolvedSite,
        mut head: RequestHead,
        caller: Caller,
    ) -> Self {
        let validity = ValidityFacts::now(services);
        let mut credentials = Credentials::from_request(&site, &mut head);
        let path = site.path_forms(head.uri.path().as_bytes());
        let visit = AccessRequest {
            path: &path,
            method: &head.method,
            url: RequestUrl {
                is_https: caller.visitor.scheme == Scheme::Https,
                host: &host,
                path: head.uri.path(),
            },
            query: head.uri.query(),
            headers: &head.headers,
            client: caller.visitor.known_address(),
        };
        let country = |address| sites.country(address);
        let (verdict, checks) = site.check_access(visit, country);
        let fallback = site.check_substitute(visit, |plan| plan.fallback, country);
        let settings = site.settings(&path).into_owned();
        let rules = settings.rules.clone();
        let decisions = RuleDecisions {
            verdict,
            // For another node's request, the visitor's edge has applied them.
            checks: (caller.identity.as_ref()).map_or_else(Checks::default, |_| checks),
            fallback: fallback.unwrap_or_default(),
            bypasses: site.bypass(&path, &rules, &head.headers, checks).is_some()
                || site.is_in_development(validity.now_ms),
            scheme: caller.decision,
        };
        credentials.take_headers(&site, decisions, &caller.previous_hop, &mut head);
        let country = sites.country_for(&site, caller.visitor.address);
        head.apply_rules(&site, &settings, decisions.bypasses, &caller, country);
        let object = ObjectName::of(host, &site, &head, &caller);
        let has_weakened_etag = etag::restore(&mut head.headers);
        // Remove the headers that the origin must not see before anything else reads them.
        forward::conceal(&mut head.headers, &site.config.privacy);
        Self {
            cache_control: honoured_directives(CacheControl::of_request(&head.headers), &rules),
            client: Client {
                visitor: caller.visitor,
                country: country.map(str::to_owned),
                https_port: services.endpoints.https_port(),
                login: None,
                interim: caller.interim,
                is_proxied: caller.previous_hop.is_trusted_proxy,
                has_many_requests: false,
                has_weakened_etag,
                claim: None,
                claim_cookie: None,
            },
            progress: RequestProgress::with_identity(caller.identity),
            metrics: caller.metrics,
            requester: Requester::CLIENT,
            site,
            settings,
            credentials,
            rules,
            decisions,
            object,
            head,
            validity,
        }
    }

    /// Adds the headers that access services have supplied for the origin. The cache key may include them.
    pub fn set_identity(&mut self, identity: HeaderMap) {
        let site = &self.site.config;
        let rules = &self.site.key;
        if let Some(sent) = &mut self.credentials.sent_headers {
            sent.extend(identity.clone());
        }
        let is_in_key = site
            .key
            .headers
            .iter()
            .any(|name| identity.contains_key(name));
        self.head.headers.extend(identity);
        if is_in_key {
            self.object.key = key::key(
                &site.name,
                self.host_in_key(),
                self.target(),
                &self.head.headers,
                rules,
            );
        }
    }

    /// Removes the trailers that would replace a header of the request, or one that this node sets or withholds. Some
    /// servers merge trailers into the headers. A firewall sees no trailers, so none pass it.
    pub fn filter_trailers(&self, trailers: &mut HeaderMap) {
        forward::conceal(trailers, &self.site().privacy);
        let has_firewall = self.firewalls().next().is_some();
        policy::headers::remove(trailers, |name| {
            let name = name.as_str();
            let mut own = self.head.headers.keys().chain(&self.rules.replaced_headers);
            has_firewall
                || own.any(|own| forward::is_same_name(own.as_str(), name))
                || self.site.access.is_identity(name)
                || forward::is_from_proxy(name)
                || forward::is_method_override(name)
        });
    }

    /// Returns the path and query as the visitor sent them, with the token of a signed link.
    pub fn sent_target(&self) -> &str {
        let link = self.credentials.link.as_ref();
        link.map_or_else(|| self.target(), |(_, sent)| sent)
    }

    /// Returns the parts of the URL that select a redirect.
    pub fn redirect_url(&self) -> RequestUrl<'_> {
        RequestUrl {
            is_https: self.client.visitor.scheme == Scheme::Https,
            host: &self.object.host,
            path: self.head.uri.path(),
        }
    }

    /// Returns the values of the variables in header settings.
    pub fn variables(&self) -> Variables<'_> {
        let country = self.client.country.as_deref();
        Variables::new(
            self.site(),
            &self.client.visitor,
            country,
            self.identity().id(),
        )
    }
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

    /// Keeps the headers for the access rules in `decisions`. A login's `Authorization` moves out of the request,
    /// because nothing would be cached with it.
    fn take_headers(
        &mut self,
        site: &CompiledSite,
        decisions: RuleDecisions,
        previous_hop: &PreviousHop,
        head: &mut RequestHead,
    ) {
        let checks = decisions.checks;
        let (_, of_fallback) = decisions.fallback;
        self.sent_headers =
            (!checks.is_empty() || !of_fallback.is_empty()).then(|| head.headers.clone());
        if let (Some(sent), Some(value)) = (&mut self.sent_headers, &previous_hop.authorization) {
            sent.insert(header::PROXY_AUTHORIZATION, value.clone());
        }
        self.authorization = head.headers.get(header::AUTHORIZATION).cloned();
        let mut rules = site.access.selected(checks);
        if rules.any(|(_, rule)| rule.written.action == Action::Login)
            || site.access.is_identity(header::AUTHORIZATION.as_str())
        {
            head.headers.remove(header::AUTHORIZATION);
        }
    }
}

impl RequestHead {
    /// Removes forged headers, and changes the others as the settings for the path say.
    fn apply_rules(
        &mut self,
        site: &CompiledSite,
        settings: &PathSettings,
        bypasses: bool,
        caller: &Caller,
        country: Option<&str>,
    ) {
        let headers = &mut self.headers;
        // For another node's request, the visitor's edge has done this.
        if caller.identity.is_some() {
            let is_proxied = caller.previous_hop.is_trusted_proxy;
            forward::remove_forged(headers, caller.visitor.address, is_proxied);
        }
        if self.method == Method::HEAD && !bypasses {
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
        let may_be_stored = matches!(self.method, Method::GET | Method::HEAD)
            && !bypasses
            && !headers.contains_key(header::UPGRADE)
            && !wants_event_stream(headers);
        site.remove_cookies(&settings.rules, may_be_stored, headers);
        if site.is_plain {
            return;
        }
        let request_id = caller.identity.as_ref().map_or("", Identity::id);
        let variables = Variables::new(&site.config, &caller.visitor, country, request_id);
        settings
            .headers
            .edit_request(headers, &variables, caller.identity.is_none());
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
