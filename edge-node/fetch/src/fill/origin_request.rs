//! Builds and sends the origin request for a client's request. Hop-by-hop headers are not forwarded, the request waits
//! for an origin slot, and interim responses are passed back to the client.

use std::{convert::Infallible, future::pending, pin::pin, sync::atomic::Ordering};

use cache::{Filler, entry::Entry, policy};
use cluster::wire::VisitorTag;
use futures_util::FutureExt as _;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use runtime::request_error::{Kind, ServeError};
use sites::{
    forward::{self, Hop},
    rules::{own_names::VisitedUrl, selection::Selection, webdav},
};
use state::Moment;
use tokio::{sync::watch, time::timeout_at};
use upstream::{
    http_client::{self, Fault, OnInterim},
    origin::{OriginBody, OriginError, overload::Applicant, queue::OriginSlot},
    shield::pass::{PassOutcome, SiteObject},
};

use super::{Fetcher, last_hop, origin::FetchingShield};
use crate::{
    media::marks,
    request::{SiteRequest, player::is_blocking_reload},
};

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
        if let Some(login) = &self.client.login {
            request.extensions_mut().insert(login.clone());
        }
        if let Some(own_urls) = own_urls {
            request.extensions_mut().insert(own_urls);
        }
        if let Some(on_interim) = self.on_interim() {
            request.extensions_mut().insert(on_interim);
        }
        if let Some(applicant) = Applicant::new(&self.site.config, self.client.claim) {
            request.extensions_mut().insert(applicant);
        }
        request
    }

    /// Returns the tag by which findings tell visitors apart.
    pub(crate) fn visitor_tag(&self) -> VisitorTag {
        VisitorTag::of_request(Some(self.client.visitor.address), &self.head.headers)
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
    pub fn add_hop(&self, request: &SiteRequest, headers: &mut HeaderMap) {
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
    pub fn whole_object_headers(&self, request: &SiteRequest) -> HeaderMap {
        let mut headers = self.fill_headers(request);
        forward::make_whole(&mut headers);
        self.origin_headers(request, headers)
    }

    /// Completes the headers of a fill: adds this hop, and the range of a slice.
    pub(super) fn origin_headers(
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
    pub(super) fn unconditional_headers(&self, request: &SiteRequest) -> HeaderMap {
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
        let key = site_request.object.url_key;
        let selection = site_request.decisions.selection;
        last_hop::fetch(
            origins,
            SiteObject { site, key, host },
            selection,
            request,
            slot,
        )
    }

    /// Sends a request whose response will not be stored: over a link if that is faster, or else directly. A response
    /// that came over a link has a [`FetchingShield`] extension. It must not be stored, because this node would sign it.
    pub(crate) async fn send_by_fastest_route(
        &self,
        site_request: &SiteRequest,
        mut request: Request<http_client::Body>,
        mut slot: OriginSlot,
    ) -> Result<Response<OriginBody>, OriginError> {
        let shields = &self.services.upstream.shields;
        let site = site_request.site();
        let host = site_request.host_for_origin();
        let distrust = self.services.cache.distrusted();
        if let Some(relay) = shields.relay(site, &request)
            && !distrust.has(&relay.id, self.services.now())
            // The relay selects the origin by the headers that it gets.
            && Selection::of(site, request.method(), request.headers()) == site_request.decisions.selection
        {
            let site = site_request.origin_site();
            let key = site_request.object.url_key;
            let host = &*host;
            let object = SiteObject { site, key, host };
            match Box::pin(shields.pass(relay, object, request, slot)).await {
                PassOutcome::Direct(unsent, unused) => (request, slot) = (unsent, unused),
                PassOutcome::Relayed(response, relay) => {
                    let mut response = response?;
                    response.extensions_mut().insert(FetchingShield(relay));
                    return Ok(response);
                }
            }
        }
        self.send_to_origin(site_request, &host, request, slot)
            .await
    }

    /// Sends a request to the origin once a slot is free. With a `filler`, it queues only while the fill has waiters.
    /// Also returns when the request was sent: the response's age counts from then, however long the request queued.
    pub(crate) async fn request_origin(
        &self,
        filler: Option<&Filler>,
        request: &SiteRequest,
        method: Method,
        headers: HeaderMap,
    ) -> Result<(Response<OriginBody>, Moment), ServeError> {
        // Pinned, because each move would copy several kilobytes.
        let result = pin!(self.queue_and_send(filler, request, method, headers));
        let has_deadline =
            filler.is_some() && !request.progress.is_unshareable.load(Ordering::Relaxed);
        match request.progress.deadline.get().filter(|_| has_deadline) {
            // Waiting for shields has used up part of the fill's timeout, so the origin gets only the rest.
            Some(deadline) => match timeout_at(*deadline, result).await {
                Ok(result) => result,
                Err(_) => Err(ServeError::new(
                    Kind::Timeout,
                    "fill timed out after waiting for shields",
                )),
            },
            None => result.await,
        }
    }

    async fn queue_and_send(
        &self,
        filler: Option<&Filler>,
        site_request: &SiteRequest,
        method: Method,
        headers: HeaderMap,
    ) -> Result<(Response<OriginBody>, Moment), ServeError> {
        let slot = match filler {
            Some(filler) => {
                self.admission
                    .fill_origin_slot(site_request, filler)
                    .await?
            }
            None => self.admission.origin_slot(site_request).await?,
        };
        let mut moment = self.services.moment();
        let mut request = site_request.to_origin(method, headers, http_client::empty());
        let watching = watch_waiters(filler, &mut request);
        let is_likely_private = &site_request.progress.is_likely_private;
        let sending = pin!(async {
            if is_likely_private.swap(false, Ordering::Relaxed) {
                Box::pin(self.send_by_fastest_route(site_request, request, slot)).await
            } else {
                let host = site_request.host_for_origin();
                self.send_to_origin(site_request, &host, request, slot)
                    .await
            }
        });
        let result = tokio::select! {
            result = sending => result,
            never = watching => match never {},
        };
        let result = result
            .inspect_err(|error| self.admission.record_refusal(site_request, error))
            .map_err(origin_error);
        // Record whether the origin responds.
        let outages = &self.outages;
        let site = &site_request.site().name;
        match &result {
            Ok(response) => outages.responded(site, policy::is_error(response.status())),
            Err(error) => outages.failed(site, site_request.origins(), error),
        }
        let mut response = result?;
        if self.mark(site_request, &mut response).await && is_blocking_reload(site_request.target())
        {
            // The origin has held the request until this version existed.
            moment.ms = self.services.now();
        }
        Ok((response, moment))
    }

    /// Adds the [mark](marks) of a playlist or segment to the origin's `response`. Returns whether it is one. The response for a
    /// confirmed body is [reduced](policy::confirmed::reduce) instead.
    pub(crate) async fn mark(
        &self,
        request: &SiteRequest,
        response: &mut Response<OriginBody>,
    ) -> bool {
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

/// Returns a future that takes `request` out of its origin's queue once the waiters of `filler` have left. A background
/// revalidation, which never has waiters, stays.
fn watch_waiters<'a>(
    filler: Option<&'a Filler>,
    request: &mut Request<http_client::Body>,
) -> impl Future<Output = Infallible> + use<'a> {
    let awaited = filler.filter(|filler| filler.no_waiters().now_or_never().is_none());
    let applicant = request.extensions_mut().get_mut::<Applicant>();
    let watched = awaited.zip(applicant).map(|(filler, applicant)| {
        let (sender, wanted) = watch::channel(());
        applicant.wanted = Some(wanted);
        (filler, sender)
    });
    async move {
        if let Some((filler, sender)) = watched {
            filler.no_waiters().await;
            drop(sender);
        }
        pending().await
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
