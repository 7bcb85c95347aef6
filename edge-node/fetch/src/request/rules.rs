//! Builds a request from its [plan](rule_engine::plan), and gives later steps what the rules need.

use std::sync::OnceLock;

use cache::{key, policy};
use http::HeaderMap;
use rule_engine::{
    ResolvedSite, Sites, forward,
    plan::{Arrival, request::Sender},
    rules::headers::Variables,
};
use serve::visitor::{Scheme, identity::Identity};
use site::redirects::RequestUrl;

use super::{Caller, Client, ObjectName, RequestHead, Requester, SiteRequest, ValidityFacts};
use crate::services::Services;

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
        let arrival = Arrival {
            sites,
            site: &site,
            host: &host,
            visitor: &caller.visitor,
            scheme: caller.decision,
            now_ms: validity.now_ms,
        };
        let sender = Sender {
            request_id: caller.identity.as_ref().map(Identity::id),
            previous_hop: &caller.previous_hop,
            foreign_port: caller.foreign_port,
        };
        let (plan, prepared) = arrival.prepare(&mut head, sender);
        let country = sites.country_for(&site, caller.visitor.address);
        Self {
            rules: plan.settings.rules.clone(),
            settings: plan.settings.into_owned(),
            decisions: plan.decisions,
            action: plan.action,
            credentials: prepared.credentials,
            cache_control: prepared.cache_control,
            object: ObjectName {
                host,
                key_host: prepared.key_host,
                key: prepared.key,
                url_key: prepared.key,
                slice: None,
                changed_ms: None,
            },
            client: Client {
                visitor: caller.visitor,
                country: country.map(str::to_owned),
                https_port: services.endpoints.https_port(),
                login: None,
                interim: caller.interim,
                is_proxied: caller.previous_hop.is_trusted_proxy,
                has_many_requests: false,
                has_weakened_etag: prepared.has_weakened_etag,
                claim: None,
                claim_cookie: None,
                navigation: None,
            },
            identity: caller.identity.map(OnceLock::from).unwrap_or_default(),
            credential_names: OnceLock::new(),
            metrics: caller.metrics,
            requester: Requester::CLIENT,
            site,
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
        self.credential_names.take();
        if is_in_key {
            self.object.key = key::key(
                &site.name,
                self.host_in_key(),
                self.target(),
                &self.head.headers,
                rules,
            );
            self.object.url_key = self.object.key;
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
