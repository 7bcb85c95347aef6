//! Builds and sends the origin request for a client's request. Hop-by-hop headers are not forwarded, the request waits
//! for an origin slot, and interim responses are passed back to the client.

use std::{net::IpAddr, sync::atomic::Ordering};

use cache::{
    entry::Entry,
    policy::{self, credentials::names_static_file},
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use membership::node::NodeId;
use object::key::Key;
use rule_engine::{
    forward::{self, Hop},
    plan::Action,
    rules::{own_names::VisitedUrl, selection::Selection, webdav},
};
use runtime::{
    clients,
    request_error::{Kind, ServeError},
};
use upstream::{
    http_client::{self, Fault, OnInterim},
    origin::{OriginBody, OriginError, overload::Applicant, queue::OriginSlot},
    shield::pass::{PassOutcome, Relay, SiteObject},
};
use wire::VisitorTag;

use super::{Fetcher, last_hop};
use crate::{
    media::marks,
    request::{SiteRequest, player::is_blocking_reload},
    services::Moment,
};

/// The origin's response to a request of this node.
pub struct UpstreamResponse {
    /// The status, headers and body.
    pub message: Response<OriginBody>,
    /// The shield or relay that has sent the request to the origin, if this node has not. Such a response is never
    /// stored, because this node would sign it.
    pub via: Option<NodeId>,
    /// When the request was sent, which may be long after the visitor's arrived. The response's age counts from then.
    pub(crate) moment: Moment,
    /// Set for a range or a download whose pieces may be stored as slices while its visitor reads it.
    pub(crate) storable_range: Option<StorableRange>,
    /// Whether the origin may be asked for the rest of the body if the shield fails.
    pub(crate) is_resumable: bool,
}

/// The kind of slices that the pieces of a response become.
#[derive(Clone, Copy)]
pub(crate) enum StorableRange {
    /// Slices of the object.
    Shared,
    /// Slices of the confirmed body with this version.
    Confirmed(policy::version::Version),
}

impl UpstreamResponse {
    /// Wraps a `message` that this node has received from the origin, or built.
    pub(crate) fn new(message: Response<OriginBody>, moment: Moment) -> Self {
        Self {
            message,
            via: None,
            moment,
            storable_range: None,
            is_resumable: false,
        }
    }

    /// Returns the status.
    pub fn status(&self) -> StatusCode {
        self.message.status()
    }

    /// Returns the headers.
    pub fn headers(&self) -> &HeaderMap {
        self.message.headers()
    }
}

/// The path of a request to the origin.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Path {
    /// From this node, so that the response can be stored.
    Direct,
    /// Through a relay if that is faster.
    Fastest,
}

impl SiteRequest {
    /// Builds an origin request on behalf of this request. Interim responses go to the client until the final one is
    /// sent, if they were [enabled](serve::connection::interim_responses) for the client's request.
    pub(crate) fn to_origin(
        &self,
        method: Method,
        mut headers: HeaderMap,
        body: http_client::Body,
    ) -> Request<http_client::Body> {
        if let Some(left) = forward::forwards_left(&method, &headers) {
            headers.insert(header::MAX_FORWARDS, left.saturating_sub(1).into());
        }
        // `TE` is hop-by-hop, so set it again (RFC 9110 §10.1.4); trailers are always passed on. Skip it for an
        // upgrade: a tunnel has no trailers.
        if self.head.accepts_trailers && !headers.contains_key(header::CONNECTION) {
            headers.insert(header::CONNECTION, HeaderValue::from_static("te"));
            headers.insert(header::TE, HeaderValue::from_static("trailers"));
        }
        let own_urls = webdav::own_urls(&headers, &self.client.visitor);
        let mut request = Request::new(body);
        *request.uri_mut() = self.head.uri.clone();
        *request.method_mut() = method;
        *request.headers_mut() = headers;
        // The extensions include the case of the client's header names, which hyper preserves.
        *request.extensions_mut() = self.head.extensions.clone();
        if self.head.version >= Version::HTTP_2 && self.requester.node.is_none() {
            // Our hyper then does not record the case of the response's names, which this visitor cannot see.
            request.extensions_mut().insert(self.head.version);
        }
        if let Some(login) = &self.client.login {
            request.extensions_mut().insert(login.clone());
        }
        if let Some(own_urls) = own_urls {
            request.extensions_mut().insert(own_urls);
        }
        if let Some(on_interim) = self.on_interim() {
            request.extensions_mut().insert(on_interim);
        }
        if let Some(applicant) = Applicant::new(&self.site.origins, self.client.claim) {
            request.extensions_mut().insert(applicant);
        }
        request
    }

    /// Returns the tag by which findings tell visitors apart.
    pub(crate) fn visitor_tag(&self) -> VisitorTag {
        VisitorTag::of_request(Some(self.client.visitor.address), &self.head.headers)
    }

    /// Returns a key for the visitor, from facts that a shield has too; `None` if there is no visitor.
    fn visitor_key(&self) -> Option<Key> {
        let address = forward::hop_client(self.client.visitor.address, &self.site().privacy);
        if address.is_unspecified() {
            return Some(Key::of(&[&[self.client.claim?.visitor.0]]));
        }
        Some(match clients::client(address) {
            IpAddr::V4(address) => Key::of(&[&address.octets()]),
            IpAddr::V6(network) => Key::of(&[&network.octets()]),
        })
    }

    /// Returns the callback that passes the origin's interim responses to the client, or to the forwarding node.
    pub(crate) fn on_interim(&self) -> Option<OnInterim> {
        let Some(interim) = self.client.interim.clone() else {
            return self.requester.forwarder.clone();
        };
        let site = self.site.clone();
        let uri = self.head.uri.clone();
        let visitor = self.client.visitor.clone();
        let https_port = self.client.https_port;
        // An origin may send hints only over HTTP/2, because some HTTP/1.1 clients take them for the response.
        let drops_hints =
            self.head.version < Version::HTTP_2 && self.origins().iter().any(|origin| origin.http2);
        Some(OnInterim::new(move |status, headers| {
            if status == StatusCode::EARLY_HINTS {
                (site.observations.origin_sends_hints).store(true, Ordering::Relaxed);
                if drops_hints {
                    return;
                }
            }
            let mut headers = headers.clone();
            policy::strip_hop_by_hop(&mut headers);
            let visited = VisitedUrl {
                visitor: &visitor,
                target: uri.path_and_query().map_or("/", |target| target.as_str()),
                https_port,
            };
            site.edits.apply_to_interim(&mut headers, visited);
            // RFC 9110 §8.6 and §6.5: an interim response has no content.
            for name in [header::CONTENT_LENGTH, header::TRAILER] {
                headers.remove(name);
            }
            interim.send(status, &headers);
        }))
    }

    /// Enables interim responses to this request's client until the final response is sent.
    pub(crate) fn open_interim(&self) {
        if let Some(interim) = &self.client.interim {
            interim.open();
        }
    }
}

impl Fetcher {
    /// Adds this node's forwarding headers and the request's IDs to the headers of an origin request.
    pub(crate) fn add_hop(&self, request: &SiteRequest, headers: &mut HeaderMap) {
        let hop = Hop {
            me: &self.services.me,
            client: forward::hop_client(request.client.visitor.address, &request.site().privacy),
            scheme: request.client.visitor.scheme,
            host: &request.host_for_origin(),
            version: request.head.version,
        };
        forward::add_hop(headers, &hop);
        request.identity().add_to(headers);
    }

    /// Checks whether the URL of `request` is known to be cacheable. Until it is, the origin gets the visitor's request
    /// unchanged, and only once. A peer's digest is no proof, because digests have false positives.
    pub(crate) fn is_known_cacheable(&self, request: &SiteRequest) -> bool {
        request.requester.wants_slice
            || request.rules.confirmed.is_some()
            || self.services.cache.is_cacheable(request.object_key()) && !request.is_authorized()
    }

    /// Remembers that the URL of `request` is cacheable, if its stored `entry` proves that.
    pub(crate) fn record_cacheable(&self, request: &SiteRequest, entry: &Entry) {
        if entry.head.freshness.is_shareable() {
            self.services.cache.mark_cacheable(request.object_key());
        }
    }

    /// Returns the visitor's headers for a fill, whichever node sends them to the origin. Once the URL is known to be
    /// cacheable, the conditions of a request for the whole object are removed, so that the response has a body to
    /// store.
    pub(crate) fn fill_headers(&self, request: &SiteRequest) -> HeaderMap {
        let mut headers = request.head.headers.clone();
        forward::make_shareable(&mut headers, |name| {
            request.rules.replaced_headers.contains(name)
                || request.site.access.is_identity(name.as_str())
        });
        let is_whole = !headers.contains_key(header::RANGE);
        if is_whole && forward::is_conditional(&headers) && self.is_known_cacheable(request) {
            forward::remove_conditions(&mut headers);
        }
        headers
    }

    /// Returns the origin request headers for fetching the whole object, or a whole slice.
    pub(crate) fn whole_object_headers(&self, request: &SiteRequest) -> HeaderMap {
        let mut headers = self.fill_headers(request);
        forward::make_whole(&mut headers);
        self.origin_headers(request, headers)
    }

    /// Completes the headers of a fill: adds this hop, and the range of a slice.
    pub(crate) fn origin_headers(
        &self,
        request: &SiteRequest,
        mut headers: HeaderMap,
    ) -> HeaderMap {
        self.add_hop(request, &mut headers);
        if request.object.slice.is_some() {
            headers.insert(header::RANGE, request.range_from(0));
        }
        headers
    }

    /// Returns the origin request headers of a fill, without the visitor's conditions.
    pub(crate) fn unconditional_headers(&self, request: &SiteRequest) -> HeaderMap {
        let mut headers = self.fill_headers(request);
        forward::remove_conditions(&mut headers);
        self.origin_headers(request, headers)
    }

    /// Returns the headers that validate a response with the `stored` headers (RFC 9111 §4.3.1), in place of the
    /// visitor's conditions; `None` if it has no validator.
    pub fn conditional_headers(
        &self,
        request: &SiteRequest,
        stored: &HeaderMap,
    ) -> Option<HeaderMap> {
        let (tag, date) = policy::conditional_headers(stored);
        let conditions = [
            (header::IF_NONE_MATCH, tag),
            (header::IF_MODIFIED_SINCE, date),
        ];
        let mut conditions = conditions
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
            .peekable();
        conditions.peek()?;
        let mut headers = self.unconditional_headers(request);
        headers.extend(conditions);
        Some(headers)
    }

    /// Returns the key that selects the origin for `request`. A visitor stays with one origin, which may hold a session.
    /// A stored object stays with one too, because validators may differ between origins.
    fn origin_key(&self, request: &SiteRequest) -> Key {
        if request.origins().len() < 2 {
            return request.object.url_key;
        }
        let is_guest = !request.has_credentials();
        let is_file = request.head.headers.contains_key(header::RANGE)
            || names_static_file(request.head.uri.path(), &request.rules);
        let cache = &self.services.cache;
        let is_cacheable = cache.is_cacheable(request.object_key());
        // A member's page may be personal although that of guests is cached, and a member's file may be private.
        let is_shared = if is_guest {
            is_file && !cache.is_hit_for_pass(request.object_key()) || is_cacheable
        } else {
            is_file && is_cacheable
        };
        let is_for_object = matches!(request.action, Action::LookUp)
            && request.rules.confirmed.is_none()
            && (is_shared || request.object.slice.is_some());
        let visitor = request.visitor_key().filter(|_| !is_for_object);
        visitor.unwrap_or(request.object.url_key)
    }

    /// Sends a request on behalf of `site_request` to one of its site's origins. `host` is the site's name at the
    /// origin.
    pub(crate) fn send_to_origin<'a>(
        &'a self,
        site_request: &'a SiteRequest,
        host: &'a str,
        request: Request<http_client::Body>,
        slot: OriginSlot,
    ) -> impl Future<Output = Result<Response<OriginBody>, OriginError>> {
        let origins = &self.services.upstream.origins;
        let site = &*site_request.site;
        let key = self.origin_key(site_request);
        let selection = site_request.decisions.selection;
        last_hop::fetch(
            origins,
            SiteObject { site, key, host },
            selection,
            request,
            slot,
        )
    }

    /// Sends a GET to the origin once a slot is free, and records whether the origin responds.
    pub(crate) async fn request_origin(
        &self,
        request: &SiteRequest,
        headers: HeaderMap,
    ) -> Result<UpstreamResponse, ServeError> {
        let slot = self.admission.origin_slot(request).await?;
        let message = request.to_origin(Method::GET, headers, http_client::empty());
        let result = self.send(request, message, slot, Path::Direct).await;
        result.map_err(|error| self.record_failure(request, error))
    }

    /// Records that a request to the origin has failed, which may start an outage. Returns the error for the client.
    pub(crate) fn record_failure(&self, request: &SiteRequest, error: OriginError) -> ServeError {
        let error = origin_error(error);
        (self.outages).failed(&request.site().name, request.origins(), &error);
        error
    }

    /// Records that the origin has responded with `status`, which may end an outage.
    pub(crate) fn record_response(&self, request: &SiteRequest, status: StatusCode) {
        let is_error = policy::is_error(status);
        self.outages.responded(&request.site().name, is_error);
    }

    /// Sends `message` to the origin on behalf of `request`.
    pub(crate) async fn send(
        &self,
        request: &SiteRequest,
        message: Request<http_client::Body>,
        slot: OriginSlot,
        path: Path,
    ) -> Result<UpstreamResponse, OriginError> {
        let moment = self.services.moment();
        let host = request.host_for_origin();
        let relay = (path == Path::Fastest).then(|| self.relay(request, &message));
        let result = if let Some(relay) = relay.flatten() {
            runtime::boxed(|| self.send_through(relay, request, &host, message, slot, moment)).await
        } else {
            let sending = self.send_to_origin(request, &host, message, slot);
            (sending.await).map(|message| UpstreamResponse::new(message, moment))
        };
        let mut response =
            result.inspect_err(|error| self.admission.record_refusal(request, error))?;
        self.record_response(request, response.status());
        if self.mark(request, &mut response.message).await && is_blocking_reload(request.target()) {
            // The origin has held the request until this version existed.
            response.moment.ms = self.services.now();
        }
        Ok(response)
    }

    /// Returns the relay for `message`, if one is faster than the direct route.
    fn relay(
        &self,
        request: &SiteRequest,
        message: &Request<http_client::Body>,
    ) -> Option<Box<Relay>> {
        let site = request.site();
        let relay = self.services.upstream.shields.relay(site, message)?;
        let distrust = self.services.cache.distrusted();
        // The relay selects the origin by the headers that it gets.
        let selection = Selection::of(site, message.method(), message.headers());
        (!distrust.has(&relay.id, self.services.now()) && selection == request.decisions.selection)
            .then(|| Box::new(relay))
    }

    /// Sends `message` through `relay`, or directly if the relay has not sent it.
    async fn send_through(
        &self,
        relay: Box<Relay>,
        request: &SiteRequest,
        host: &str,
        message: Request<http_client::Body>,
        slot: OriginSlot,
        moment: Moment,
    ) -> Result<UpstreamResponse, OriginError> {
        let object = SiteObject {
            site: request.origin_site(),
            key: self.origin_key(request),
            host,
        };
        let shields = &self.services.upstream.shields;
        let (result, via) = match shields.pass(*relay, object, message, slot).await {
            PassOutcome::Relayed(result, relay) => (result, Some(relay)),
            PassOutcome::Direct(message, slot) => (
                self.send_to_origin(request, host, message, slot).await,
                None,
            ),
        };
        Ok(UpstreamResponse {
            via,
            ..UpstreamResponse::new(result?, moment)
        })
    }

    /// Adds the [mark](marks) of a playlist or segment to the origin's `response`. Returns whether it is one. The response for a
    /// confirmed body is [reduced](policy::confirmed::reduce) instead.
    async fn mark(&self, request: &SiteRequest, response: &mut Response<OriginBody>) -> bool {
        if request.rules.confirmed.is_some() {
            policy::confirmed::reduce(response.status(), response.headers_mut(), &request.rules);
            return false;
        }
        let Some(kind) = marks::kind_to_mark(request, response) else {
            return false;
        };
        Box::pin(marks::mark(&self.playlists, request, kind, response)).await;
        true
    }
}

/// Maps an origin failure to the error that the client gets.
pub fn origin_error(error: OriginError) -> ServeError {
    let kind = match error.kind {
        Fault::PrivateAddress => Kind::PrivateOrigin,
        Fault::NoConnector | Fault::WrongToken | Fault::UnknownTunnel => Kind::NoConnector,
        Fault::NoSuchName
        | Fault::NotAllowed
        | Fault::Refused
        | Fault::Connect
        | Fault::UnknownCa
        | Fault::CertificateExpired
        | Fault::NameMismatch
        | Fault::ClientCertificate
        | Fault::Tls
        | Fault::Credentials => Kind::Unreachable,
        Fault::ConnectTimeout | Fault::HeadTimeout | Fault::BodyTimeout => Kind::Timeout,
        Fault::InvalidHttp
        | Fault::ClosedEarly
        | Fault::DigestMismatch
        | Fault::NoHttp2
        | Fault::OnlyHttp2
        | Fault::ServerError
        | Fault::WrongKey
        | Fault::NoDecision
        | Fault::Bucket
        | Fault::Redirect => Kind::BadResponse,
        Fault::TooLarge => Kind::ResponseTooLarge,
        Fault::Framing => Kind::ResponseLength,
        Fault::RequestBody => Kind::RequestBody,
        Fault::TooManyStreams => Kind::OriginBusy,
        Fault::Overloaded => Kind::OriginOverloaded,
    };
    ServeError::caused_by(kind, error)
}
