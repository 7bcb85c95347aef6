//! Cache misses on the fast path. The client's request is forwarded as received, and the origin's response is stored
//! and sent to the client without hyper or a header map.
//!
//! This applies to a plain request ([`serve::fast_path`]) for an object that no node has, on a site with one
//! origin and one set of rules, if the response's own headers make it shareable. This module has no policy of its own:
//! any other case continues on the full path, with the fill and the origin exchange that were already started.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use cache::{
    Filler,
    coding::choice,
    deliver::cache_status::{CacheStatus, Fwd},
    entry::{Head, Provenance, meta::SmallObject, packed::PackedHeaders},
    headers::HeaderLines,
    policy::{
        self, CacheControl, RequestFacts,
        credentials::{MARK, MARK_VALUE, is_unchecked},
        headers::is_hop_by_hop,
        validator,
    },
};
use cluster::{object::key::Key, site::signed::has_token, wire::origin_id};
use fetch::{DeliveryInfo, DetachOnDrop, FillSlot};
use http::{HeaderMap, HeaderName, Method, StatusCode, Version, header};
use runtime::forwarded::HeaderSource as _;
use serve::{
    Connection,
    connection::protocol::ProtocolVersions,
    fast_path::{self, PendingResponse, PlainRequest},
    visitor::{
        Visitor,
        identity::{Identity, REQUEST_ID, TRACEPARENT},
    },
};
use state::{
    Moment,
    sites::{
        forward::{self, HeaderAction, Hop},
        rules::webdav,
    },
};
use upstream::{
    http_client::fast::BorrowedResponse,
    origin::fast_path::Reservation,
    peers::cost::{self, Sample},
    shield::route::Level,
};

use super::{
    FastProxy, RequestTime,
    host_context::HostContext,
    pending::{PendingRequest, PendingResult},
    write::{HEAD_CAPACITY, write_cache_status, write_header, write_headers, write_status},
};

/// Response headers, besides hop-by-hop ones, that prevent storing or serving a response unchanged. A response with one
/// of them takes the full path, which has the rules for them.
const FULL_PATH_HEADERS: [&str; 11] = [
    "age",
    "cache-status",
    "content-digest",
    "content-encoding",
    "content-range",
    "refresh",
    "repr-digest",
    "set-cookie",
    "trailer",
    "vary",
    "via",
];

/// The state of a fast-path miss, owned by the request that leads the fill.
struct Miss {
    fast: FastProxy,
    context: Arc<HostContext>,
    connection: Arc<Connection>,
    key: Key,
    /// The raw request line and headers.
    head: Bytes,
    filler: Filler,
    slot: FillSlot,
    received: RequestTime,
    protocol: ProtocolVersions,
    identity: Identity,
    /// Whether the client accepts a content coding that this node can produce.
    accepts_coding: bool,
    /// See [`RequestFacts::credentials`].
    credentials: Vec<String>,
}

impl FastProxy {
    /// Starts the fill for a request, if it qualifies as a fast-path miss. `received` is when the request was read, and
    /// `hop` holds the headers that this node adds to forwarded requests ([`FastProxy::hop_headers`]).
    pub(super) fn lead(
        &self,
        context: &Arc<HostContext>,
        key: Key,
        received: RequestTime,
        request: &PlainRequest<'_>,
        hop: &[u8],
        pending: &PendingRequest<'_>,
    ) -> Option<PendingResponse> {
        let fast_path = context.origin_fast_path.as_ref()?;
        let shields = &self.services().upstream.shields;
        if !can_forward_unchanged(request) || !shields.is_for_origin(&context.site.config, key) {
            return None;
        }
        let slot = self.proxy.fetcher().try_fill_slot()?;
        let filler = self.services().cache.claim_absent(key, received.at)?;
        filler.set_reach(Level::Origin as u8);
        let Some(mut ready) = fast_path.reserve() else {
            drop(slot);
            let site_request = self.site_request_from_plain(context, request, pending)?;
            let in_flight = self.start_accounting(context, request, pending);
            return Some(self.serve_on_full_path(
                pending.connection,
                in_flight,
                site_request,
                Some(filler),
            ));
        };
        let host = fast_path.host().unwrap_or(&context.host_for_origin);
        let identity = pending.identity.clone();
        write_forwarded(request, host, hop, &identity, ready.request());
        let miss = Miss {
            fast: self.clone(),
            context: context.clone(),
            connection: pending.connection.clone(),
            key,
            head: Bytes::copy_from_slice(request.head),
            filler,
            slot,
            received,
            protocol: pending.protocol,
            identity,
            credentials: (context.site).credentials(context.site.default_rules(), request),
            accepts_coding: {
                let offered = context.site.default_rules().compression.codings();
                let accepted = request.values(header::ACCEPT_ENCODING.as_str());
                choice::coding_for(accepted, offered).is_some()
            },
        };
        let in_flight = self.start_accounting(context, request, pending);
        let work = DetachOnDrop::new(miss.lead(ready));
        let connection = pending.connection.clone();
        let response = self.clone().await_response(connection, in_flight, work);
        Some(Box::pin(response))
    }

    /// Returns the serialized headers that this node adds when it forwards a client's request to the origin.
    pub(super) fn hop_headers(&self, context: &HostContext, visitor: &Visitor<'_>) -> Vec<u8> {
        let mut headers = HeaderMap::new();
        let hop = Hop {
            me: &self.services().me,
            client: visitor.address,
            scheme: visitor.scheme,
            host: &context.host_for_origin,
            version: Version::HTTP_11,
        };
        forward::add_hop(&mut headers, &hop);
        let mut serialized = Vec::new();
        write_headers(&headers, &mut serialized);
        serialized
    }

    /// Counts the bytes fetched for the request with this `head`, and records the origin's response time for
    /// comparison with peers.
    fn record_fetch(&self, context: &HostContext, head: &[u8], elapsed: Duration, bytes: u64) {
        let (site, metrics) = (&context.site.config, &self.services().metrics);
        let url = site.origins.first().map_or("", |origin| &origin.url);
        context.metrics.origin_bytes.inc_by(bytes);
        metrics.record_transfer("origin", bytes, || origin_id(&site.name, url));
        let peers = &self.services().upstream.peers;
        if peers.is_enabled() {
            let sample = Sample {
                first: elapsed,
                rest: Duration::ZERO,
                bytes,
            };
            peers.record_fetch(site, path_of(head), cost::FetchSource::Origin, sample);
        }
    }

    /// Returns the object to store for a fast-path miss, if the response is complete and shareable. Also returns the
    /// response headers for the client, without the final empty line.
    fn storable(
        &self,
        context: &HostContext,
        key: Key,
        accepts_coding: bool,
        credentials: &[String],
        response: &BorrowedResponse<'_>,
        Moment { ms, as_of }: Moment,
    ) -> Option<(SmallObject, Vec<u8>)> {
        let rules = context.site.default_rules();
        let length = response.body.len();
        let fits =
            length as u64 <= rules.object_bytes_max && self.services().cache.fits_one_step(length);
        let is_plain = response.status == StatusCode::OK && fits;
        if !is_plain || !can_store_unchanged(response, context) {
            return None;
        }
        let received = RawHeaders(response);
        validator::date_of(&received, &header::DATE)?;
        let facts = RequestFacts {
            method: &Method::GET,
            authorized: false,
            credentials: credentials.to_vec(),
            // No URL is needed: a 200 without a `Refresh` header is valid however the client spelled the URL.
            url: None,
            cache_control: CacheControl::default(),
        };
        let status = StatusCode::OK;
        let is_compressible =
            choice::is_compressible(&rules.compression, status, &received, Some(length as u64));
        let freshness = policy::storable(&facts, status, &received, rules, ms).ok()?;
        // Waiters may not share a response without a freshness lifetime; the full path handles that.
        if is_compressible && accepts_coding || freshness.lifetime.is_zero() {
            return None;
        }
        let head = Head {
            freshness,
            status,
            headers: PackedHeaders::default(),
            requested_ms: ms,
            selected_by: Vec::new(),
            length: Some(length as u64),
            part: None,
            fetched_by: self.services().me.clone(),
            fetched_at: ms,
            as_of,
            author: None,
        };
        let serialized = self.miss_head(context, key, &head, response, is_compressible);
        let mark = is_unchecked(&freshness, &received, rules)
            .then_some((MARK.as_str(), MARK_VALUE.as_bytes()));
        let headers = stored_headers(response).chain(mark);
        let small = SmallObject::in_one_allocation(head, headers, response.body)?;
        Some((small, serialized))
    }

    /// Returns the response headers for the client that led the miss, as the full path would build them, without the
    /// final empty line.
    fn miss_head(
        &self,
        context: &HostContext,
        key: Key,
        head: &Head,
        response: &BorrowedResponse<'_>,
        is_compressible: bool,
    ) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEAD_CAPACITY);
        write_status(head.status, None, &mut out);
        let digits = key.digits();
        let delivery = DeliveryInfo::filled(true, Fwd::UriMiss, head.status);
        let now_ms = self.services().now();
        let status = CacheStatus {
            key: Some(digits.as_str()),
            detail: Some("origin"),
            ..self.proxy.cached_status(&delivery, &head.freshness, now_ms)
        };
        let has_ranges = RawHeaders(response).has(&header::ACCEPT_RANGES);
        let ranges = (!has_ranges).then_some(("accept-ranges", &b"bytes"[..]));
        let (edits, scheme) = (&context.site.edits, context.scheme);
        let kept = stored_headers(response).filter(|(name, _)| edits.keeps(name, scheme));
        for (name, value) in kept.chain(ranges) {
            let at = out.len();
            out.extend_from_slice(name.as_bytes());
            out[at..].make_ascii_lowercase();
            for part in [b": ", value, b"\r\n"] {
                out.extend_from_slice(part);
            }
        }
        write_cache_status(&status, &mut out);
        if is_compressible {
            write_header(&header::VARY, &[b"accept-encoding"], &mut out);
        }
        for (name, value) in edits.added(scheme, &self.proxy.state.via) {
            write_header(&name, &[value.as_bytes()], &mut out);
        }
        out
    }
}

impl Miss {
    async fn lead(self, ready: Reservation) -> Option<PendingResult> {
        let Self {
            fast,
            context,
            connection,
            key,
            head,
            filler,
            slot,
            received: RequestTime { at: started, ms },
            protocol,
            identity,
            accepts_coding,
            credentials,
        } = self;
        let as_of = fast.services().purges.as_of();
        let moment = Moment { ms, as_of };
        let sent = || context.metrics.origin_requests.inc();
        let mut stored = None;
        let mut take = |response: &BorrowedResponse<'_>| {
            stored = fast.storable(
                &context,
                key,
                accepts_coding,
                &credentials,
                response,
                moment,
            );
            stored.is_some()
        };
        let fast_path = context.origin_fast_path.as_ref()?;
        let exchange = fast_path.send(ready, started, ms, sent, &mut take);
        let begun = exchange.await.err().flatten();
        if let Some((small, mut serialized)) = stored {
            fast.end_head(&connection, &mut serialized);
            let length = small.body.len() as u64;
            fast.record_fetch(&context, &head, started.elapsed(), length);
            let finished = PendingResult::Stored(serialized.into(), small.body.clone());
            if let Some(rest) = filler.share_small(small, Provenance::Origin) {
                rest.await;
            }
            return Some(finished);
        }
        // Release the fill slot; the full path acquires its own.
        drop(slot);
        let site_request = fast_path::reparse(&head, |request| {
            let visitors = fast.proxy.visitors(&connection);
            let pending = PendingRequest {
                visitor: &visitors.of(request.host, request),
                connection: &connection,
                protocol,
                at: started,
                identity,
            };
            let mut site_request = fast.site_request_from_plain(&context, request, &pending)?;
            site_request.progress.fast_path_exchange = begun.map(|begun| (begun, as_of)).into();
            Some(site_request)
        })?;
        // Boxed because this future is large and rarely needed.
        Some(Box::pin(fast.run_full_path(&mut Arc::new(site_request), Some(filler))).await)
    }
}

/// Returns the path from a raw request line.
fn path_of(head: &[u8]) -> &str {
    let target = head.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
    let path = target.split(|byte| *byte == b'?').next();
    std::str::from_utf8(path.unwrap_or_default()).unwrap_or_default()
}

/// Checks whether `request` is a GET whose target and headers can be forwarded without the full path's rules.
fn can_forward_unchanged(request: &PlainRequest<'_>) -> bool {
    let needs_rules =
        |name| forward::header_action(name) == HeaderAction::Undecided || webdav::has_urls(name);
    !request.is_head
        && request.target.bytes().all(is_target_byte)
        && !request.headers().any(|(name, _)| needs_rules(name))
        && !request.values("referer").any(|url| has_token(url, false))
}

/// Checks whether `byte` may appear in a target that is forwarded unparsed: the characters that RFC 3986 §2 allows in
/// paths and queries.
fn is_target_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@/?%".contains(&byte)
}

/// Serializes the request that is forwarded to the origin.
fn write_forwarded(
    request: &PlainRequest<'_>,
    host: &str,
    hop: &[u8],
    identity: &Identity,
    out: &mut Vec<u8>,
) {
    for part in ["GET ", request.target, " HTTP/1.1\r\n"] {
        out.extend_from_slice(part.as_bytes());
    }
    for (name, value) in request.headers() {
        let value = match forward::header_action(name) {
            HeaderAction::Keep => value,
            HeaderAction::ReplaceHost => host.as_bytes(),
            HeaderAction::Drop | HeaderAction::Undecided => continue,
        };
        let colon: &[u8] = if value.is_empty() { b":" } else { b": " };
        for part in [name.as_bytes(), colon, value, b"\r\n"] {
            out.extend_from_slice(part);
        }
    }
    out.extend_from_slice(hop);
    write_header(&REQUEST_ID, &[identity.id().as_bytes()], out);
    write_header(
        &TRACEPARENT,
        &[identity.traceparent().as_str().as_bytes()],
        out,
    );
    out.extend_from_slice(b"\r\n");
}

/// An adapter that lets the cache rules read raw response headers.
struct RawHeaders<'a>(&'a BorrowedResponse<'a>);

impl HeaderLines for RawHeaders<'_> {
    fn lines<'a>(&'a self, name: &'a HeaderName) -> impl Iterator<Item = &'a [u8]> {
        let headers = self.0.headers();
        let has_name = |field: &str| field.eq_ignore_ascii_case(name.as_str());
        headers.filter_map(move |(field, value)| has_name(field).then_some(value))
    }
}

/// Checks whether the response headers can be stored unchanged, apart from the keep-alive headers.
fn can_store_unchanged(response: &BorrowedResponse<'_>, context: &HostContext) -> bool {
    let targets = &context.site.default_rules().targets;
    response.headers().all(|(name, value)| {
        let is = |other: &str| name.eq_ignore_ascii_case(other);
        let stays_open =
            || is("keep-alive") || is("connection") && value.eq_ignore_ascii_case(b"keep-alive");
        let is_special = is_hop_by_hop(name) && !stays_open()
            || FULL_PATH_HEADERS.into_iter().any(is)
            || targets.iter().any(|target| is(target.as_str()))
            || is("cache-control") && lists_header_names(value)
            || context.may_rewrite(name, value);
        !is_special
    })
}

/// Returns the headers to store for a fast-path response, whose only hop-by-hop headers are for keep-alive. Any header
/// that httparse accepts can be stored unchanged.
fn stored_headers<'a>(
    response: &'a BorrowedResponse<'_>,
) -> impl Iterator<Item = (&'a str, &'a [u8])> + Clone {
    let keep_alive_headers = ["connection", "keep-alive"];
    let is_stored = move |name: &str| {
        !keep_alive_headers
            .iter()
            .any(|other| name.eq_ignore_ascii_case(other))
    };
    response.headers().filter(move |(name, _)| is_stored(name))
}

/// Checks whether a `Cache-Control` value may list headers that must not be shared (RFC 9111 §5.2.2.4, §5.2.2.7).
fn lists_header_names(value: &[u8]) -> bool {
    ["no-cache", "private"].into_iter().any(|word| {
        let mut windows = value.windows(word.len());
        windows.any(|window| window.eq_ignore_ascii_case(word.as_bytes()))
    })
}
