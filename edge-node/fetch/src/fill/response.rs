//! Decides whether a response of the origin is stored, and builds what is stored of it.

use cache::{
    coding::choice,
    entry::{self, Head, Provenance},
    policy::{self, Freshness, UnstorableReason, checked, part::Extent, validator},
    sharing::{self, Admitted},
    vary::{self, Vary},
};
use http::{HeaderMap, StatusCode, header};
use membership::node::NodeId;
use object::integrity::CONTENT_DIGEST;
use tracing::debug;
use upstream::{origin::is_event_stream, shield::protocol::ConditionsSent};

use super::{
    End, Fill,
    running_fill::Own,
    store::{Object, ObjectBody},
};
use crate::{
    fetcher::origin_request::UpstreamResponse,
    request::{RANGE_AHEAD_MAX, SiteRequest, slice},
    services::Moment,
};

impl Fill {
    /// Invalidates the cached copies of the page if `status` says that the origin has removed or closed it.
    /// `informed_node` already has the response.
    pub(super) async fn withdraw(
        &mut self,
        status: StatusCode,
        moment: Moment,
        informed_node: Option<&NodeId>,
    ) {
        let invalidation = &self.fetcher.invalidation;
        let filler = Some(&mut self.filler);
        let request = &self.request;
        (invalidation.withdraw(request, &self.miss, status, moment, filler, informed_node)).await;
    }

    /// Returns the end that stores `response`, and keeps the headers that only the leader gets.
    pub(super) fn object_from_origin(
        &mut self,
        response: UpstreamResponse,
        decision: StoreDecision,
        admitted: Admitted<Freshness>,
    ) -> End {
        let (mut parts, body) = response.message.into_parts();
        // The stored headers have no spare capacity, so the mark is added before they are copied.
        checked::mark(&mut parts.headers);
        let now_ms = self.fetcher.services.now();
        let (mut headers, withheld) =
            (self.request).split_headers(parts.status, &parts.headers, now_ms);
        self.own = Own::Headers(Box::new(withheld));
        let expected = match decision.extent {
            Extent::Whole(declared) => declared,
            Extent::Part(_) | Extent::Unknown => None,
        };
        if expected.is_some() && expected != decision.length {
            headers.remove(header::CONTENT_LENGTH);
        }
        let head = admitted.map(|freshness| Head {
            length: expected.or(decision.length),
            ..self.head(decision.status, headers, freshness, response.moment)
        });
        let body = ObjectBody::Origin { body, expected };
        End::Store(Object::new(head, Provenance::Origin, body))
    }

    /// Determines how much of the object a response contains, and whether it may be stored.
    pub(super) fn store_decision(&self, response: &UpstreamResponse) -> StoreDecision {
        let request = &self.request;
        let services = &self.fetcher.services;
        let status = response.status();
        let headers = response.headers();
        let length = entry::content_length(headers);
        let limit = request.rules.object_bytes_max;
        let sliced_limit = limit.min(services.cache.sliced_bytes_max());
        let limit = limit.min(services.cache.object_bytes_max());
        let extent = request.extent(status, headers, length, sliced_limit);
        let is_selection = match status {
            _ if request.object.slice.is_some() => false,
            StatusCode::PARTIAL_CONTENT => request.head.headers.contains_key(header::RANGE),
            StatusCode::NOT_MODIFIED => response
                .message
                .extensions()
                .get::<ConditionsSent>()
                .is_some(),
            _ => false,
        };
        // A 206 or 304 is cacheable if a 200 with the same headers would be.
        let is_part = status == StatusCode::PARTIAL_CONTENT && extent != Extent::Unknown;
        let status = if is_selection || is_part {
            StatusCode::OK
        } else {
            status
        };
        let storable = sharing::admit(
            &request.facts(),
            status,
            headers,
            &request.rules,
            response.moment.ms,
        );
        if let Err(reason) = storable {
            debug!(uri = %request.head.uri, %reason, "response is not cacheable");
        }
        let wants_slices = is_selection && request.wants_slices(self.miss.range_mode, services);
        // The client of `bytes=0-` may want only the start of a large object.
        let is_open_range = wants_slices
            && matches!(extent, Extent::Whole(Some(length)) if length > RANGE_AHEAD_MAX)
            && validator::range_condition(headers).is_some()
            && !services
                .cache
                .is_hit_for_pass(slice::no_slicing_key(request.object.key));
        let is_for_slices = wants_slices
            && !services.cache.is_cacheable(request.object.key)
            // `Last-Modified` alone does not prove that the request can be repeated: the link may be for one use.
            && storable.is_ok_and(|f| f.is_shareable() && f.basis != policy::Basis::Heuristic)
            && validator::range_condition(headers).is_some();
        let fits = match &extent {
            // `Connection` lists `Cache-Control` as hop-by-hop, so it would not be stored, but other nodes need it to
            // compute freshness.
            _ if policy::headers::is_named_by_connection(headers, &header::CACHE_CONTROL) => false,
            // The visitor's own request may succeed: an origin may refuse prefetches, or list a segment early.
            _ if status >= StatusCode::BAD_REQUEST && request.is_prefetch() => false,
            Extent::Whole(_) if is_open_range => false,
            Extent::Whole(declared) => declared.or(length).is_none_or(|length| length <= limit),
            Extent::Part(_) | Extent::Unknown => false,
        };
        StoreDecision {
            status,
            length,
            limit,
            sliced_limit,
            extent,
            storable,
            fits,
            is_selection,
            is_for_slices,
        }
    }

    /// Builds the `Head` to store with these headers, which the policy has found storable for this request.
    pub(super) fn head(
        &self,
        status: StatusCode,
        mut headers: HeaderMap,
        freshness: Freshness,
        moment: Moment,
    ) -> Head {
        let requested_ms = moment.ms;
        let selected_by = match vary::selecting_headers(&headers) {
            Vary::Headers(header_map) => {
                vary::normal_values(&header_map, &self.request.head.headers)
            }
            Vary::None | Vary::Any => Vec::new(),
        };
        checked::mark(&mut headers);
        Head {
            freshness,
            status,
            headers: headers.into(),
            requested_ms,
            selected_by,
            length: None,
            part: None,
            fetched_by: self.fetcher.services.me.clone(),
            fetched_at: requested_ms,
            as_of: moment.as_of,
            author: None,
        }
    }
}

/// The caching decision for an origin response.
pub(super) struct StoreDecision {
    /// The status. For a partial response, the status of the whole object.
    pub(super) status: StatusCode,
    /// The body length, if the response declares it.
    pub(super) length: Option<u64>,
    /// Maximum size of a stored object.
    pub(super) limit: u64,
    /// Maximum size of an object whose slices are stored.
    pub(super) sliced_limit: u64,
    /// How much of the object the response contains.
    pub(super) extent: Extent,
    /// The freshness, or the reason why the response may not be stored.
    pub(super) storable: Result<Admitted<Freshness>, UnstorableReason>,
    /// Whether the response's length and extent allow storing it.
    pub(super) fits: bool,
    /// Whether the response is a 206 or 304 caused by the visitor's own `Range` or conditional headers.
    pub(super) is_selection: bool,
    /// Whether the response is the first range of a cacheable object that is stored in slices. If so, it is dropped and
    /// slices are fetched instead.
    pub(super) is_for_slices: bool,
}

impl SiteRequest {
    /// Splits response headers into those to store and those that only go to the client that caused the fetch.
    pub(super) fn split_headers(
        &self,
        status: StatusCode,
        received: &HeaderMap,
        now_ms: u64,
    ) -> (HeaderMap, HeaderMap) {
        let rules = &self.rules;
        let (mut stored, withheld) = policy::split_headers(received, &rules.targets, now_ms);
        if choice::is_compressed_by_origin(&rules.compression, &stored) {
            // Many origins compress for clients that accept it without sending `Vary`.
            choice::vary(&mut stored);
        }
        if status == StatusCode::PARTIAL_CONTENT && self.object.slice.is_none() {
            // The range is the whole object, which is stored as a 200.
            stored.remove(header::CONTENT_RANGE);
            stored.remove(CONTENT_DIGEST);
        }
        (stored, withheld)
    }

    /// Returns how much of the object a response of `length` bytes contains. `bytes_max` is the object size limit.
    fn extent(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
        length: Option<u64>,
        bytes_max: u64,
    ) -> Extent {
        match Extent::of(status, headers) {
            _ if let Some(slice) = &self.object.slice => {
                slice::extent(slice.piece, status, headers, bytes_max)
            }
            _ if status == StatusCode::NOT_MODIFIED => Extent::Unknown,
            // A 206 to a request without `Range` (RFC 9110 §15.3.7). It does not show that the origin supports
            // ranges.
            Extent::Part(_) if !self.head.headers.contains_key(header::RANGE) => Extent::Unknown,
            // Without `Content-Length` the range can only be checked at the end, but the client is sent its length
            // first.
            Extent::Part(_) | Extent::Whole(Some(_)) if length.is_none() => Extent::Unknown,
            // An event stream belongs to a single client and is never stored.
            _ if is_event_stream(headers) => Extent::Unknown,
            extent => extent,
        }
    }
}
