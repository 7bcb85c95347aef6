//! Builds the client's response from a cache entry, an origin response or an error. Every response has a `Cache-Status`
//! header, and carries the trace that is counted when the response ends.

pub(super) mod alt_svc;
pub(crate) mod body;
pub(super) mod compressor;
mod edits;

use std::{ops::Range, sync::Arc};

use cache::{
    Source,
    coding::choice,
    deliver::{
        self,
        cache_status::{CacheStatus, Fwd, Handling},
        conditional,
    },
    entry::{Body, Entry, Provenance},
    policy::{self, Freshness},
};
use fetch::{DeliveryInfo, Miss, RequestedObject, SiteRequest, UpstreamResponse};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use metrics::RequestOutcome;
use rule_engine::forward;
use runtime::request_error::{ERROR_TYPE, Kind, RETRY_AFTER, ServeError};
use site::signed::without_token;
use upstream::{http_client::grpc, shield::protocol::ConditionsSent};

use self::{
    body::{Payload, Trace},
    compressor::Encoding,
};
use super::Proxy;

impl Proxy {
    /// Builds the response from `entry`, applying the range and conditions in `headers`. Returns `None` if part of the
    /// entry has been evicted.
    ///
    /// # Errors
    ///
    /// Fails if the body is taken down.
    pub(super) async fn deliver(
        &self,
        request: &SiteRequest,
        headers: &HeaderMap,
        entry: &Arc<Entry>,
        delivery: DeliveryInfo,
    ) -> Result<Option<Response<Payload>>, ServeError> {
        self.fetcher().check_body(request, entry).await?;
        let from_disk = Arc::default();
        let (encoding, varies) = self
            .state
            .compressor
            .select_encoding(request, headers, entry)
            .await;
        let (stored, coding) = match &encoding {
            Encoding::Identity => (entry, None),
            Encoding::Cached(compressed) => (compressed, None),
            Encoding::OnTheFly(coding) => (entry, Some(*coding)),
        };
        let mut plan = deliver::plan(
            &request.head.method,
            headers,
            stored,
            delivery.permit,
            self.services().now(),
        );
        let object = RequestedObject {
            site: &request.site().name,
            visitor: &request.client.visitor,
            target: request.target(),
            key: request.object.key,
        };
        let open = |range: Range<u64>| {
            let body = request.open(stored, range.clone(), &self.services().cache, &from_disk)?;
            Ok(object.with_fallback(self.fetcher(), stored, range, body))
        };
        let Ok(reading) = plan.content.open(open) else {
            self.services().cache.forget(stored.key).await;
            self.services().cache.detach_codings(entry);
            return Ok(None);
        };
        self.add_cached_headers(request, &delivery, entry, &mut plan.head.headers);
        if varies {
            choice::vary(&mut plan.head.headers);
        }
        if delivery.leads && delivery.is_fetched() {
            self.record_transfer(entry);
        }
        let source = source_of(entry, &delivery);
        let mut trace = Trace::of(request, delivery.outcome, source, plan.head.status);
        trace.from_disk = from_disk;
        if let Body::Growing(growing) = &stored.body {
            trace.peer_share = Some(growing.peer_share(stored.length()));
        }
        // Trailers follow only a body that is still growing, of unknown length; see `GrowingBody::trailers`.
        if plan.length.is_some() {
            plan.head.headers.remove(header::TRAILER);
        }
        let payload = match (reading, &stored.body) {
            (Some(reading), Body::Growing(growing)) => {
                Payload::growing(reading, plan.length, growing.clone(), trace)
            }
            (Some(reading), _) => Payload::reading(reading, plan.length, trace),
            (None, _) => Payload::empty(trace),
        };
        let mut response = build_response(plan.head.status, plan.head.headers, payload);
        if let Some(coding) = coding {
            self.state.compressor.encode_response(&mut response, coding);
        }
        Ok(Some(response))
    }

    /// Records a transfer from a peer or shield in the metrics. Origin transfers are recorded as they arrive.
    fn record_transfer(&self, entry: &Entry) {
        let (kind, node) = match &entry.from {
            Provenance::Peer(node) => ("peer", node),
            Provenance::Shield(node, _) => ("shield", node),
            Provenance::Store | Provenance::Origin => return,
        };
        let bytes = entry.length().unwrap_or(0);
        let metrics = &self.services().metrics;
        metrics.record_transfer(kind, bytes, || node.to_string());
    }

    /// Turns `headers`, taken from `entry`, into the response headers for this request, and adds `Cache-Status`.
    pub(super) fn add_cached_headers(
        &self,
        request: &SiteRequest,
        delivery: &DeliveryInfo,
        entry: &Entry,
        headers: &mut HeaderMap,
    ) {
        // RFC 9111 §5.1: `Age` implies that the origin did not respond to this very request.
        if delivery.own_headers.is_some() && !entry.head.headers.contains_key(header::AGE) {
            headers.remove(header::AGE);
        }
        if let Some(own) = &delivery.own_headers {
            headers.extend(HeaderMap::clone(own));
        }
        let freshness = &entry.head.freshness;
        let now_ms = self.services().now();
        if let Some(error) = &delivery.origin_error
            && !freshness.is_fresh(now_ms)
        {
            request.metrics.stale_on_error.inc();
            self.fetcher().record_served_stale(request, error);
        }
        let filled_from = delivery.filled.then(|| entry.from.to_string());
        let failed = delivery.origin_error.as_ref().map(|error| error.token());
        // `Cache-Status` includes the cache key only for forwarded requests, where it helps to explain the miss.
        let key = delivery.fwd.map(|_| request.object.key.digits());
        CacheStatus {
            key: key.as_ref().map(|digits| digits.as_str()),
            detail: failed.or(filled_from.as_deref()),
            ..self.cached_status(delivery, freshness, now_ms)
        }
        .append_to(headers);
    }

    /// Returns the `Cache-Status`, without details, for a response from an entry with this freshness.
    pub(super) fn cached_status(
        &self,
        delivery: &DeliveryInfo,
        freshness: &Freshness,
        now_ms: u64,
    ) -> CacheStatus<'_> {
        let handled = match delivery.fwd {
            None => Handling::Hit,
            Some(why) => Handling::Forwarded {
                reason: why,
                status: delivery.fwd_status.map(|status| status.as_u16()),
                stored: delivery.filled && delivery.leads,
                collapsed: delivery.filled && !delivery.leads,
            },
        };
        CacheStatus {
            ttl_s: (!delivery.filled || delivery.leads).then(|| freshness.ttl_s(now_ms)),
            ..self.cache_status(handled)
        }
    }

    /// Returns this node's `Cache-Status`, without details.
    pub(super) fn cache_status(&self, handled: Handling) -> CacheStatus<'_> {
        CacheStatus {
            node: self.services().me.as_str(),
            handling: handled,
            ttl_s: None,
            key: None,
            detail: None,
        }
    }

    pub(super) fn pass_response(
        &self,
        request: &SiteRequest,
        origin_response: UpstreamResponse,
        miss: &Miss,
    ) -> Response<Payload> {
        let mut response = self.pass_response_unchanged(request, origin_response, miss);
        self.state.compressor.compress(request, &mut response);
        response
    }

    fn pass_response_unchanged(
        &self,
        request: &SiteRequest,
        mut origin_response: UpstreamResponse,
        miss: &Miss,
    ) -> Response<Payload> {
        let buffers = &self.services().upstream.buffers;
        let visitor = request.client.visitor.address;
        origin_response.message = match request.settings.buffer() {
            Some(true) => buffers.response(origin_response.message, visitor),
            Some(false) => origin_response.message,
            None => buffers.trickle(origin_response.message, visitor),
        };
        let from = match &origin_response.via {
            Some(shield) => Provenance::Shield(shield.clone(), None),
            None => Provenance::Origin,
        };
        let message = origin_response.into_message(self.fetcher(), request);
        let message = (self.state.guests).learn_from_unstored(request, miss, message);
        let (mut parts, body) = message.into_parts();
        policy::strip_hop_by_hop(&mut parts.headers);
        let detail = from.to_string();
        self.add_unstored_status(request, miss.fwd, parts.status, &detail, &mut parts.headers);
        let trace = Trace::of(request, RequestOutcome::Pass, from.source(), parts.status);
        let payload = match request.head.method {
            Method::HEAD => Payload::empty(trace),
            _ => Payload::origin(body, trace),
        };
        let mut response = build_response(parts.status, parts.headers, payload);
        // The extensions include the reason phrase and the case of header names, which hyper preserves.
        *response.extensions_mut() = parts.extensions;
        response
    }

    /// Adds the `Cache-Status` for a forwarded request whose response is not stored. `detail` names the source.
    pub(super) fn add_unstored_status(
        &self,
        request: &SiteRequest,
        why: Fwd,
        status: StatusCode,
        detail: &str,
        headers: &mut HeaderMap,
    ) {
        let handled = Handling::Forwarded {
            reason: why,
            status: Some(status.as_u16()),
            stored: false,
            collapsed: false,
        };
        CacheStatus {
            key: Some(request.object.key.digits().as_str()),
            detail: Some(detail),
            ..self.cache_status(handled)
        }
        .append_to(headers);
    }

    /// Passes an unstored response of a fill to the client. Evaluates the client's conditions, unless the origin got
    /// them.
    pub(super) fn pass_fill_response(
        &self,
        request: &SiteRequest,
        origin_response: UpstreamResponse,
        miss: &Miss,
    ) -> Response<Payload> {
        let mut response = self.pass_response_unchanged(request, origin_response, miss);
        let status = response.status();
        let headers = response.headers();
        if response.extensions().get::<ConditionsSent>().is_none()
            && let Some((status, headers)) =
                conditional::conditional_response(&request.head.headers, status, headers)
        {
            *response.status_mut() = status;
            *response.headers_mut() = headers;
            response.extensions_mut().clear();
            response.body_mut().discard();
        }
        self.state.compressor.compress(request, &mut response);
        response
    }

    /// Builds the response for `error`. `planned` is the request, if it has a site, and why it has gone upstream.
    pub(super) fn error_response(
        &self,
        planned: Option<(&SiteRequest, Option<Fwd>)>,
        what: String,
        error: &ServeError,
        closes: bool,
    ) -> Response<Payload> {
        let request = planned.map(|(request, _)| request);
        let status = error.status();
        let message = error.sentence();
        let what = without_token(&what).into_owned();
        tracing::debug!(what, side = ?error.side(), kind = error.token(), detail = &*without_token(&error.detail), "sending error response");
        let trace = |request: &SiteRequest| {
            Trace::of(request, RequestOutcome::Error, Source::Memory, status)
        };
        let siteless = || Trace::new(RequestOutcome::Error, Source::Memory, status);
        let mut trace = request.map_or_else(siteless, trace);
        trace.request_line = what;
        trace.refusing_rule = error.rule;
        if let (Some(request), Some(index)) = (request, error.rule) {
            request.site.observations.record_refusal(index);
        }
        let text = format!("{message}\n");
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, ERROR_TYPE);
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        let is_shed = error.kind.is_shed();
        let forwarded = planned.and_then(|(_, forwarded)| forwarded);
        let handled = match forwarded.filter(|_| !is_shed) {
            None => Handling::Generated,
            Some(why) => Handling::Forwarded {
                reason: why,
                status: None,
                stored: false,
                collapsed: false,
            },
        };
        CacheStatus {
            detail: Some(error.token()),
            ..self.cache_status(handled)
        }
        .append_to(&mut headers);
        let is_malformed = matches!(
            error.kind,
            Kind::AmbiguousLength | Kind::UnknownCoding | Kind::NoHost | Kind::BadTarget
        );
        if closes || is_malformed {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if error.kind == Kind::Blocked
            && let Some(url) = request.and_then(|request| request.site().blocked_by.as_ref())
            && let Ok(link) = HeaderValue::try_from(format!("<{url}>; rel=\"blocked-by\""))
        {
            headers.insert(header::LINK, link); // RFC 7725 §4
        }
        if is_shed {
            headers.insert(header::RETRY_AFTER, RETRY_AFTER);
        }
        if matches!(error.kind, Kind::Connect | Kind::Trace) {
            headers.insert(header::ALLOW, forward::ALLOW);
        }
        let is_head = request.is_some_and(|request| request.head.method == Method::HEAD);
        headers.insert(header::CONTENT_LENGTH, text.len().into());
        let payload = if is_head {
            Payload::empty(trace)
        } else {
            Payload::whole(text.into(), trace)
        };
        build_response(status, headers, payload)
    }
}

/// Turns an error of this node into the response that gRPC clients expect: status 200, and no body.
pub(super) fn convert_error_for_grpc(response: &mut Response<Payload>) {
    let trace = response.body_mut().trace_mut();
    if !trace.is_some_and(|trace| trace.outcome == RequestOutcome::Error) {
        return;
    }
    let status = std::mem::take(response.status_mut());
    // The site may have replaced the text with a page.
    let is_text = response.headers().get(header::CONTENT_TYPE) == Some(&ERROR_TYPE);
    let text = response.body_mut().take_whole().filter(|_| is_text);
    let message = text.as_deref().and_then(|text| str::from_utf8(text).ok());
    let message = message.or_else(|| status.canonical_reason());
    response.body_mut().discard();
    let headers = response.headers_mut();
    headers.remove(header::CONTENT_LENGTH);
    headers.extend(grpc::error_headers(
        status,
        message.unwrap_or_default().trim_end(),
    ));
}

/// Returns the source of an entry's body, apart from disk reads, which are counted as they happen.
fn source_of(entry: &Entry, delivery: &DeliveryInfo) -> Source {
    match &entry.body {
        Body::Growing(_) => entry.from.source(),
        // The whole body was just fetched, so it counts as coming from upstream rather than from the cache.
        Body::Whole(_) if delivery.is_fetched() => entry.from.source(),
        Body::Whole(_) => entry.source,
        // Disk reads are counted separately, as they happen.
        Body::DiskBacked(_) | Body::Pieces { .. } => Source::Memory,
    }
}

pub(super) fn build_response(
    status: StatusCode,
    headers: HeaderMap,
    payload: Payload,
) -> Response<Payload> {
    let mut response = Response::new(payload);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}
