//! The first steps of a client request: accounting, validation, site selection, and the requests that this node
//! responds to without the cache or the origin.

mod accounting;
pub(super) mod acme;
pub(super) mod check;
pub(super) mod gate;
pub(super) mod inspected_call;
mod login;
pub(super) mod parse;
mod plain_http;
pub(super) mod purge_methods;
mod rules;
mod standing;
mod untrusted;
mod visit;

use fetch::{Caller, PreviousHop, RequestHead, SiteRequest};
use http::{Method, Request, Version};
use rule_engine::{Sites, forward};
use runtime::request_error::{Kind, ServeError};
use serve::{
    Connection,
    body::RequestBody,
    connection::framing::Flaw,
    floods::Flood,
    visitor::{VisitorSource, identity::Identity},
};
use upstream::http_client::{CallClient, grpc};

use super::{
    Proxy,
    access::{CheckedRequest, evidence::is_browser_page, reloads},
};

impl Proxy {
    /// Validates a request and resolves its site and cache key. `identity` is that of its access record, if any.
    pub(super) fn receive(
        &self,
        mut request: Request<RequestBody>,
        connection: &Connection,
        flaw: Option<Flaw>,
        identity: Option<&Identity>,
    ) -> Result<(SiteRequest, Option<hyper::upgrade::OnUpgrade>, RequestBody), ServeError> {
        self.check_head(&request, connection, flaw)?;
        let host = parse::host_of(&request)?;
        let visitors = self.visitors(connection);
        let visitor = visitors.of(&host, request.headers()).into_owned();
        let sites = self.services().sites.load();
        let Some(selected) = sites.select(&visitor.host) else {
            return Err(ServeError::new(no_site(&sites, &host), &visitor.host));
        };
        self.detect_untrusted_proxy(&visitors, &selected.site.config, request.headers());
        if forward::is_loop(request.headers(), &self.services().me) {
            return Err(ServeError::new(Kind::Loop, ""));
        }
        let previous_hop = PreviousHop::of(request.headers(), !visitors.has_one_visitor());
        let interim = connection.interim(&mut request);
        let takes_trailers = forward::accepts_trailers(request.headers());
        // RFC 9113 §8.2.2: HTTP/2 has no Upgrade.
        let is_upgrade =
            request.version() == Version::HTTP_11 && forward::is_upgrade(request.headers());
        let upgrade = is_upgrade.then(|| hyper::upgrade::on(&mut request));
        let (mut parts, body) = request.into_parts();
        forward::strip_hop_by_hop(&mut parts.headers, is_upgrade);
        if parts.version >= Version::HTTP_2 {
            forward::join_cookies(&mut parts.headers);
        }
        let endpoints = &self.services().endpoints;
        let site = &selected.site.config;
        if grpc::is_grpc(&parts.headers) {
            parts.extensions.insert(CallClient {
                connection: connection.arrival.from,
                visitor: visitor.address,
            });
        }
        let sent = CheckedRequest {
            site,
            address: visitor.address,
            headers: &parts.headers,
            now_ms: self.services().now(),
        };
        let mut navigation = is_browser_page(&parts.method, parts.uri.path(), &parts.headers)
            .then(|| self.state.access.reloads.navigation(sent, &parts.uri));
        let claim = self.claim(sent, navigation.as_ref());
        if let Some(navigation) = &mut navigation {
            reloads::restore(navigation, &parts.uri, &mut parts.headers);
        }
        let caller = Caller {
            foreign_port: endpoints.foreign_port(&visitor),
            decision: endpoints.decide(visitor.scheme, &visitor.host, site.http),
            visitor,
            identity: Some(
                identity
                    .cloned()
                    .unwrap_or_else(|| Identity::of(&parts.headers, !visitors.has_one_visitor())),
            ),
            interim,
            metrics: self.services().metrics.site(&site.name),
            previous_hop,
        };
        let login = self.login(connection, &visitors, &parts.headers);
        let head = RequestHead {
            method: parts.method,
            uri: parts.uri,
            version: parts.version,
            headers: parts.headers,
            extensions: parts.extensions,
            accepts_trailers: takes_trailers,
        };
        let mut site_request = SiteRequest::new(self.services(), &sites, selected, head, caller);
        site_request.client.login = login;
        site_request.client.navigation = navigation.map(Box::new);
        if let Some(claim) = claim {
            claim.attach_to(&mut site_request);
        }
        // A trusted proxy may have many pending requests: they come from many visitors, and it does read the responses.
        site_request.client.has_many_requests =
            !site_request.client.is_proxied && connection.has_many_pending();
        Ok((site_request, upgrade, body))
    }

    /// Rejects a request with ambiguous framing or too many headers, and `CONNECT`.
    fn check_head(
        &self,
        request: &Request<RequestBody>,
        connection: &Connection,
        flaw: Option<Flaw>,
    ) -> Result<(), ServeError> {
        parse::check_framing(flaw, request.headers())?;
        let header_count = parse::check_header_count(request.headers(), self.state.head_fields_max);
        header_count.inspect_err(|_| {
            let from = connection.arrival.from.ip();
            self.state.floods.count(Flood::HeadFields, from);
        })?;
        if request.method() == Method::CONNECT {
            return Err(ServeError::new(Kind::Connect, ""));
        }
        Ok(())
    }

    /// Returns the resolver that identifies the visitor of each request on this connection.
    pub(super) fn visitors(&self, connection: &Connection) -> VisitorSource {
        let trusted = self.state.trusted_proxies.load();
        trusted.visitors(&connection.arrival)
    }
}

/// Returns the error kind for a `host` that matches no site.
fn no_site(sites: &Sites, host: &str) -> Kind {
    match host.is_empty() {
        _ if sites.is_empty() => Kind::NoSites,
        true => Kind::NoHost,
        false => Kind::UnknownHost,
    }
}
