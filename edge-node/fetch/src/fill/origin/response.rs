//! Handles an origin response: decides whether to store it, and writes it to the cache.

use std::time::Duration;

use bytes::Bytes;
use cache::{
    BodyWriter, Filler,
    coding::choice,
    entry::{self, Head, Provenance, growing::BodyError},
    policy::{self, Freshness, UnstorableReason, checked, part::Extent, validator},
    sharing::{self, Admitted},
    vary::{self, Vary},
};
use cluster::object::integrity::CONTENT_DIGEST;
use futures_util::{Stream, StreamExt as _, stream};
use http::{HeaderMap, Response, StatusCode, header, response::Parts};
use http_body::{Body as _, Frame};
use http_body_util::BodyStream;
use state::Moment;
use tokio::time::timeout;
use tracing::debug;
use upstream::{
    origin::{OriginBody, OriginError, is_event_stream},
    shield::protocol::ConditionsSent,
};

use super::FetchingShield;
use crate::{
    fill::{
        Fetcher,
        resumable_fill::{ResumableFill, StopReason},
        slice,
        version::strong_etag,
    },
    request::{RANGE_AHEAD_MAX, SiteRequest, progress::LeaderSender},
};

/// How long the headers wait for a small body. Many servers send them in two writes, and a complete object is cheaper to
/// store.
const BODY_WAIT: Duration = Duration::from_millis(2);

pub(super) type FrameResult = Result<Frame<Bytes>, OriginError>;

impl Fetcher {
    pub(crate) async fn fill_from_response(
        &self,
        mut filler: Filler,
        request: &SiteRequest,
        response: Response<OriginBody>,
        moment: Moment,
        leader: LeaderSender,
    ) {
        let status = response.status();
        let invalidation = &self.invalidation;
        let informed_node = request.requester.node.as_ref();
        (invalidation.withdraw(request, status, moment, Some(&mut filler), informed_node)).await;
        let decision = self.store_decision(request, &response, moment);
        let is_from_shield = response.extensions().get::<FetchingShield>().is_some();
        if is_from_shield && decision.storable.is_ok() {
            // The next request goes to the origin directly, and its response is stored.
            self.services.cache.mark_cacheable(request.object_key());
            let _ = leader.send(response);
            return filler.retry_lookups();
        }
        let Some(admitted) = decision.storable.ok().filter(|_| decision.fits) else {
            return self
                .leave_unstored(filler, request, response, decision, leader, None)
                .await;
        };
        let (mut parts, body) = response.into_parts();
        // The stored headers have no spare capacity, so the mark is added before they are copied.
        checked::mark(&mut parts.headers);
        let (head, expected) = self.head_to_store(request, &parts, decision, admitted, moment);
        // Boxed, so that only a cacheable response pays for the state of storing it.
        Box::pin(self.store_body(filler, request, head, body, expected)).await;
    }

    /// Shares and stores a response. `expected` is the length that its range declares.
    async fn store_body(
        &self,
        filler: Filler,
        request: &SiteRequest,
        head: Admitted<Head>,
        body: OriginBody,
        expected: Option<u64>,
    ) {
        let from = Provenance::Origin;
        let length = body.size_hint().exact();
        let is_small = length.is_some_and(|length| {
            expected.is_none_or(|expected| expected == length)
                && self.services.cache.fits_one_step(length as usize)
        });
        let mut frames = BodyStream::new(body);
        let mut start = Vec::new();
        if is_small && let Some(bytes) = read_whole(&mut frames, &mut start).await {
            return filler.share_complete(head, from, bytes).await;
        }
        let mut writing = filler.share(head, from);
        if is_small {
            // A client that has the whole body then gets a hit on its next request.
            writing.withhold_end();
        }
        writing.store_at_most(request.stored_bytes_max());
        let frames = stream::iter(start).chain(frames);
        let head = &writing.entry().head;
        let written = if may_skip_slices(head) {
            Box::pin(self.pump_around_slices(request, &mut writing, frames.boxed())).await
        } else {
            pump(&mut writing, frames, expected).await
        };
        match written {
            Ok(()) => Box::pin(writing.commit()).await,
            Err(BodyError::Source(error)) if can_resume(&writing.entry().head) => {
                let body = ResumableFill::new(self, request, writing);
                Box::pin(body.end(Err(StopReason::SourceFailed(error)), &[])).await;
            }
            Err(error) => {
                debug!(uri = %request.head.uri, %error, "fill ended early");
                writing.fail(error);
            }
        }
    }

    /// Returns the `Head` to store for a response, and the body length that its range declares, if any. Records the
    /// headers that only this request gets.
    fn head_to_store(
        &self,
        request: &SiteRequest,
        parts: &Parts,
        decision: StoreDecision,
        admitted: Admitted<Freshness>,
        moment: Moment,
    ) -> (Admitted<Head>, Option<u64>) {
        let StoreDecision {
            status,
            length,
            extent,
            ..
        } = decision;
        let (mut headers, withheld) = self.split_headers(request, parts.status, &parts.headers);
        request.progress.set_own_headers(withheld);
        let expected = match &extent {
            Extent::Whole(declared) => *declared,
            Extent::Part(_) | Extent::Unknown => None,
        };
        if expected.is_some() && expected != length {
            headers.remove(header::CONTENT_LENGTH);
        }
        let head = admitted.map(|freshness| Head {
            length: expected.or(length),
            ..self.head(request, status, headers, freshness, moment)
        });
        (head, expected)
    }

    /// Determines how much of the object a response contains, and whether it may be stored.
    pub(super) fn store_decision(
        &self,
        request: &SiteRequest,
        response: &Response<OriginBody>,
        moment: Moment,
    ) -> StoreDecision {
        let status = response.status();
        let headers = response.headers();
        let length = entry::content_length(headers);
        let limit = request.rules.object_bytes_max;
        let sliced_limit = limit.min(self.services.cache.sliced_bytes_max());
        let limit = limit.min(self.services.cache.object_bytes_max());
        let extent = request.extent(status, headers, length, sliced_limit);
        let is_selection = match status {
            _ if request.object.slice.is_some() => false,
            StatusCode::PARTIAL_CONTENT => request.head.headers.contains_key(header::RANGE),
            StatusCode::NOT_MODIFIED => response.extensions().get::<ConditionsSent>().is_some(),
            _ => false,
        };
        // A 206 or 304 is cacheable if a 200 with the same headers would be.
        let is_part = status == StatusCode::PARTIAL_CONTENT && extent != Extent::Unknown;
        let status = if is_selection || is_part {
            StatusCode::OK
        } else {
            status
        };
        let storable = sharing::admit(&request.facts(), status, headers, &request.rules, moment.ms);
        if let Err(reason) = storable {
            debug!(uri = %request.head.uri, %reason, "response is not cacheable");
        }
        let wants_slices = is_selection && request.wants_slices(&self.services);
        // The client of `bytes=0-` may want only the start of a large object.
        let is_open_range = wants_slices
            && matches!(extent, Extent::Whole(Some(length)) if length > RANGE_AHEAD_MAX)
            && validator::range_condition(headers).is_some()
            && !self
                .services
                .cache
                .is_hit_for_pass(slice::no_slicing_key(request.object.key));
        let is_for_slices = wants_slices
            && !self.services.cache.is_cacheable(request.object.key)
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
            moment,
            extent,
            storable,
            fits,
            is_selection,
            is_for_slices,
        }
    }

    /// Splits response headers into those to store and those that only go to the client that caused the fetch.
    pub(in crate::fill) fn split_headers(
        &self,
        request: &SiteRequest,
        status: StatusCode,
        received: &HeaderMap,
    ) -> (HeaderMap, HeaderMap) {
        let rules = &request.rules;
        let (mut stored, withheld) =
            policy::split_headers(received, &rules.targets, self.services.now());
        if choice::is_compressed_by_origin(&rules.compression, &stored) {
            // Many origins compress for clients that accept it without sending `Vary`.
            choice::vary(&mut stored);
        }
        if status == StatusCode::PARTIAL_CONTENT && request.object.slice.is_none() {
            // The range is the whole object, which is stored as a 200.
            stored.remove(header::CONTENT_RANGE);
            stored.remove(CONTENT_DIGEST);
        }
        (stored, withheld)
    }

    /// Builds the `Head` to store with these headers, which the policy has found storable for this request.
    pub(super) fn head(
        &self,
        request: &SiteRequest,
        status: StatusCode,
        mut headers: HeaderMap,
        freshness: Freshness,
        moment: Moment,
    ) -> Head {
        let requested_ms = moment.ms;
        let selected_by = match vary::selecting_headers(&headers) {
            Vary::Headers(header_map) => vary::normal_values(&header_map, &request.head.headers),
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
            fetched_by: self.services.me.clone(),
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
    /// When the request was sent.
    pub(super) moment: Moment,
    /// How much of the object the response contains.
    pub(super) extent: Extent,
    /// The freshness, or the reason why the response may not be stored.
    pub(super) storable: Result<Admitted<Freshness>, UnstorableReason>,
    /// Whether the response's length and extent allow storing it.
    fits: bool,
    /// Whether the response is a 206 or 304 caused by the visitor's own `Range` or conditional headers.
    pub(super) is_selection: bool,
    /// Whether the response is the first range of a cacheable object that is stored in slices. If so, it is dropped and
    /// slices are fetched instead.
    pub(super) is_for_slices: bool,
}

impl SiteRequest {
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

/// Checks whether the body can be resumed from the same version if its source fails.
fn can_resume(head: &Head) -> bool {
    strong_etag(&head.headers).is_some()
}

/// Checks whether the fill of a body may take pieces from slices. A digest is verified only on an unbroken response.
fn may_skip_slices(head: &Head) -> bool {
    can_resume(head)
        && head.status == StatusCode::OK
        && head.length.is_some_and(|length| length > RANGE_AHEAD_MAX)
        && cluster::object::integrity::Check::of(&head.headers).is_none()
}

/// Returns the whole body, if it arrives at once. Otherwise `start` has the frames that were read.
async fn read_whole(
    frames: &mut BodyStream<OriginBody>,
    start: &mut Vec<FrameResult>,
) -> Option<Bytes> {
    let reading = async {
        while let Some(frame) = frames.next().await {
            start.push(frame);
            start.last()?.as_ref().ok()?.data_ref()?;
        }
        Some(())
    };
    timeout(BODY_WAIT, reading).await.ok()??;
    let parts = start.iter().flatten().filter_map(Frame::data_ref);
    Some(match &Vec::from_iter(parts)[..] {
        [only] => (*only).clone(),
        parts => parts
            .iter()
            .map(|part| &part[..])
            .collect::<Vec<_>>()
            .concat()
            .into(),
    })
}

/// Copies the origin's body into `writing`, and checks its length against `expected`, if known.
async fn pump(
    writing: &mut BodyWriter,
    mut frames: impl Stream<Item = FrameResult> + Unpin,
    expected: Option<u64>,
) -> Result<(), BodyError> {
    let mut length: u64 = 0;
    while let Some(frame) = frames.next().await {
        let frame = frame.map_err(|error| BodyError::Source(error.into()))?;
        match frame.into_data() {
            Ok(bytes) => {
                length += bytes.len() as u64;
                writing.write(bytes).await?;
            }
            Err(frame) => writing.set_trailers(frame.into_trailers().unwrap_or_default()),
        }
    }
    match expected {
        Some(expected) if expected != length => {
            let error = format!("received {length} bytes of a range, expected {expected}");
            Err(BodyError::other(error))
        }
        _ => Ok(()),
    }
}
