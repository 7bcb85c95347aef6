//! Checks of origin responses: headers, framing, timing and the body digest.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream::BoxStream};
use http::{
    HeaderMap, Method, Response, StatusCode,
    header::{
        CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_RANGE, LAST_MODIFIED, TRANSFER_ENCODING, UPGRADE,
    },
    request::Parts,
};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use object::{integrity::Check, key::Key};
use runtime::{
    causes::error_chain,
    timer::{Alarm, TimeLimit},
};
use site::Site;
use tokio::time::Instant;
use wire::HEAD_BYTES_MAX;

use super::{
    OriginError, Origins,
    digest_mismatch::{BodyVerifier, Source},
    endpoints::Endpoint,
    failures::{Failures, RequestTags},
    framing::{header_bytes, is_endless, normalize_framing},
    misconfiguration::{Exchange, internal_redirect_error},
    queue::OriginSlot,
};
use crate::{
    events::Events,
    http_client::{Fault, IdleTimer, IncomingBody, ReadOutcome, WithheldBody, body_fault},
};

/// A body with a digest is buffered and verified before the headers are forwarded, up to this size. A mismatch is then
/// an ordinary origin error instead of a truncated response.
const BUFFERED_VERIFY_BYTES_MAX: u64 = 64 << 10;
/// The time after which a body of unknown length is a long-lived response. It is less than the default
/// `origin_queue_timeout`, so that requests in the queue get the slot.
const LONG_LIVED_AFTER: Duration = Duration::from_secs(3);

/// A page or file counts as stalled if its visitor leaves after waiting this long for more of it.
const STALLED_AFTER: Duration = Duration::from_secs(4);

impl Origins {
    /// Verifies the digest of a response, and counts its body bytes. A large body is verified later, as it streams.
    pub(super) async fn accept_response(
        &self,
        mut response: Response<OriginBody>,
        request: &Parts,
        site: &Site,
        endpoint: &Arc<Endpoint>,
        key: Key,
    ) -> Result<Response<OriginBody>, OriginError> {
        let origin = &endpoint.origin;
        self.refusals
            .record(&site.name, &origin.url, request, response.status());
        let exchange = Exchange {
            site,
            origin,
            request,
            status: response.status(),
            response: response.headers(),
        };
        self.misconfigurations.observe(&exchange);
        if exchange.is_internal_redirect() {
            return Ok(internal_redirect_error().map(OriginBody::from_node));
        }
        if let Some(check) = Check::of(response.headers())
            && has_content(&request.method, response.status())
        {
            let source = Source {
                key,
                site: site.name.clone(),
                origin: endpoint.origin.url.clone(),
                path: request.uri.path().to_owned(),
                mismatches: self.digest_mismatches.clone(),
                events: self.events.clone(),
            };
            match response.body().whole() {
                Some(bytes) => source.verify(*check, &bytes)?,
                None if response.body().is_end_stream() => source.verify(*check, b"")?,
                None => {
                    response.body_mut().0.verifier =
                        Some(Box::new(BodyVerifier::new(check, source)))
                }
            }
        }
        let is_page = response
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
        let body = response.body_mut();
        body.0.counter = Some(ByteCounter {
            may_pause: !is_page && body.size_hint().exact().is_none(),
            waiting_since: None,
            failures: self.failures.clone(),
            request: RequestTags::of(request),
            events: self.events.clone(),
            endpoint: endpoint.clone(),
            bytes: body.whole().map_or(0, |bytes| bytes.len() as u64),
        });
        let length = body.size_hint().exact();
        if body.0.verifier.is_some()
            && length.is_some_and(|length| length <= BUFFERED_VERIFY_BYTES_MAX)
        {
            // Box the future that buffers the body, because it is rarely needed.
            let whole = Box::pin(body.collect()).await?;
            *body = OriginBody::from_node(whole.to_bytes());
        }
        Ok(response)
    }
}

/// Checks whether a response has a body, even an empty one, that its headers describe.
fn has_content(method: &Method, status: StatusCode) -> bool {
    let is_bodiless = [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&status);
    *method != Method::HEAD && !is_bodiless && !status.is_informational()
}

/// Checks whether `response` has another version than the one that a request with these headers continues. Each origin
/// may have its own validators for a file.
pub(super) fn has_other_version<B>(request_headers: &HeaderMap, response: &Response<B>) -> bool {
    let validators = || [ETAG, LAST_MODIFIED].map(|name| response.headers().get(name));
    let wanted = request_headers.get(IF_RANGE);
    response.status() == StatusCode::OK && wanted.is_some() && !validators().contains(&wanted)
}

/// Validates the headers of a response to a request with the headers `request_headers`, and enforces the body's length
/// and idle timeout.
pub(super) fn validate_response(
    mut response: Response<IncomingBody>,
    withheld: Option<WithheldBody>,
    request_headers: &HeaderMap,
    slot: OriginSlot,
    site: &Site,
    endpoint: &Arc<Endpoint>,
) -> Result<Response<OriginBody>, OriginError> {
    let refused = |kind: Fault, detail: &str| OriginError {
        kind,
        origin: endpoint.origin.url.clone(),
        detail: detail.to_owned(),
    };
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && !request_headers.contains_key(UPGRADE)
    {
        return Err(refused(
            Fault::InvalidHttp,
            "status 101 without an Upgrade request",
        ));
    }
    if header_bytes(response.headers()) > HEAD_BYTES_MAX {
        return Err(refused(Fault::TooLarge, "response headers over 128 KiB"));
    }
    let has_body = !response.body().is_end_stream();
    let left = match normalize_framing(response.headers_mut()) {
        Ok(left) => left.filter(|_| has_body),
        Err(detail) if has_body => return Err(refused(Fault::Framing, detail)),
        // Without a body, a contradictory length does no harm. Remove it.
        Err(_) => {
            response.headers_mut().remove(TRANSFER_ENCODING);
            response.headers_mut().remove(CONTENT_LENGTH);
            None
        }
    };
    let idle_timer = if is_endless(response.headers()) {
        Duration::MAX
    } else {
        TimeLimit(site.between_bytes_timeout.0).get()
    };
    if response.status() == StatusCode::NO_CONTENT {
        // A 204 must not have `Content-Length` (RFC 9110 §8.6). HTTP/2 clients would treat the body as missing.
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    let is_streaming = has_body && !response.body().is_whole();
    let mut response = response.map(|incoming| {
        OriginBody(Box::new(BodyState {
            remaining: left,
            _withheld: withheld,
            idle_timer: IdleTimer::new(idle_timer),
            endpoint: Some(endpoint.clone()),
            ..BodyState::new(incoming)
        }))
    });
    // Without a body left to stream, free the origin slot now: a follow-up request may need it.
    if is_streaming {
        hold_slot(&mut response, slot)?;
    }
    Ok(response)
}

/// Waits for the response headers. Those of a gRPC call may come only with its end, so its `slot` becomes that of a
/// long-lived response meanwhile.
pub(super) async fn wait_for_head<F: Future>(
    mut head: Pin<&mut F>,
    slot: Option<&mut OriginSlot>,
) -> F::Output {
    if let Some(slot) = slot {
        if let Ok(head) = tokio::time::timeout(LONG_LIVED_AFTER, &mut head).await {
            return head;
        }
        slot.make_long_lived();
    }
    head.await
}

/// Makes the body of `response` keep `slot` until it ends or turns out to be long-lived.
///
/// # Errors
///
/// The response is a stream of messages, and the site has too many.
pub(crate) fn hold_slot(
    response: &mut Response<OriginBody>,
    mut slot: OriginSlot,
) -> Result<(), OriginError> {
    let is_endless = is_endless(response.headers());
    let body = response.body_mut();
    if is_endless && !slot.make_long_lived() {
        return Err(OriginError {
            kind: Fault::TooManyStreams,
            origin: body.origin_url(),
            detail: Fault::TooManyStreams.hint().to_owned(),
        });
    }
    if !is_endless && body.size_hint().exact().is_none() {
        body.0.long_lived_at = Some((Instant::now() + LONG_LIVED_AFTER, Alarm::default()));
    }
    body.0.slot = Some(slot);
    Ok(())
}

/// The body of an origin response. Yields an [`OriginError`] if the origin sends nothing for the site's
/// `between_bytes_timeout`, or closes before the declared length (a body delimited by connection close declares none,
/// RFC 9112 §6.3). Dropping it unread closes the connection.
pub struct OriginBody(Box<BodyState>);

/// The state of an [`OriginBody`]. It is boxed, because a response is moved through many layers.
struct BodyState {
    incoming: IncomingBody,
    /// Bytes left of a body with a known length that hyper reads until the connection closes.
    remaining: Option<u64>,
    /// The origin slot, until the body ends.
    slot: Option<OriginSlot>,
    /// The time at which `slot` is exchanged for that of a long-lived response, and the timer for it.
    long_lived_at: Option<(Instant, Alarm)>,
    /// The unsent request body, if the origin responded without reading it. Dropping it closes the connection.
    _withheld: Option<WithheldBody>,
    idle_timer: IdleTimer,
    endpoint: Option<Arc<Endpoint>>,
    /// The byte counter; `None` if another node fetched the body.
    counter: Option<ByteCounter>,
    /// The digest check; `None` if the response has no digest header, or the body is already verified.
    verifier: Option<Box<BodyVerifier>>,
    /// Replaces `incoming` in a [streamed](OriginBody::streamed) body. The mutex is never locked; it makes the stream `Sync`.
    forwarded: Option<Mutex<ForwardedFrames>>,
}

type ForwardedFrames = BoxStream<'static, Result<Frame<Bytes>, OriginError>>;

/// Maximum number of bytes accumulated before the metrics are updated.
const UNCOUNTED_MAX: u64 = 16 << 20;

/// Origin body bytes that are not yet added to the metrics. Dropping the counter adds them.
struct ByteCounter {
    /// The record for a body that ends before its announced length.
    failures: Arc<Failures>,
    request: RequestTags,
    events: Arc<dyn Events>,
    endpoint: Arc<Endpoint>,
    bytes: u64,
    /// Whether the body may be a stream, in which pauses are usual.
    may_pause: bool,
    waiting_since: Option<Instant>,
}

impl ByteCounter {
    fn add(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        if self.bytes >= UNCOUNTED_MAX {
            self.flush();
        }
    }

    fn record_fault(&self, fault: Fault, detail: &str) {
        let Endpoint { site, origin, .. } = &*self.endpoint;
        self.failures
            .record_fault(site, &origin.url, fault, detail, Some(self.request));
    }

    fn flush(&mut self) {
        if self.bytes > 0 {
            let bytes = std::mem::take(&mut self.bytes);
            self.events
                .origin_bytes(&self.endpoint.site, &self.endpoint.origin.url, bytes);
        }
    }
}

impl Drop for ByteCounter {
    fn drop(&mut self) {
        self.flush();
        if self
            .waiting_since
            .is_some_and(|since| since.elapsed() >= STALLED_AFTER)
        {
            let detail = "visitors give up waiting for the rest";
            self.record_fault(Fault::BodyTimeout, detail);
        }
    }
}

impl BodyState {
    fn new(incoming: IncomingBody) -> Self {
        Self {
            incoming,
            remaining: None,
            slot: None,
            long_lived_at: None,
            _withheld: None,
            idle_timer: IdleTimer::new(Duration::MAX),
            endpoint: None,
            counter: None,
            verifier: None,
            forwarded: None,
        }
    }
}

impl OriginBody {
    /// Creates a complete body that needs no counting, because another node fetched it or it is already counted.
    pub fn from_node(bytes: Bytes) -> Self {
        Self(Box::new(BodyState::new(IncomingBody::Whole(bytes))))
    }

    /// Creates a body from frames that do not come from the origin directly, and so need no counting and no timeouts.
    pub fn streamed(
        frames: impl Stream<Item = Result<Frame<Bytes>, String>> + Send + 'static,
        length: Option<u64>,
    ) -> Self {
        let frames = frames.map_err(|detail| OriginError {
            kind: Fault::ClosedEarly,
            origin: "(another node)".to_owned(),
            detail,
        });
        Self::from_frames(frames, length)
    }

    /// Like [`Self::streamed`], for the frames of another body.
    pub fn from_frames(
        frames: impl Stream<Item = Result<Frame<Bytes>, OriginError>> + Send + 'static,
        length: Option<u64>,
    ) -> Self {
        let mut body = Self::from_node(Bytes::new());
        body.0.remaining = length;
        body.0.forwarded = (length != Some(0)).then(|| Mutex::new(frames.boxed()));
        body
    }

    /// Returns the whole body, if it has arrived and nothing was read from it.
    pub fn whole(&self) -> Option<Bytes> {
        match &self.0.incoming {
            IncomingBody::Whole(bytes) if self.0.forwarded.is_none() => Some(bytes.clone()),
            _ => None,
        }
    }

    fn origin_url(&self) -> String {
        let endpoint = self.0.endpoint.as_ref();
        endpoint.map_or_else(String::new, |endpoint| endpoint.origin.url.clone())
    }

    /// Polls the next frame from the origin.
    fn poll_received(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, OriginError>>> {
        let BodyState {
            incoming,
            remaining: left,
            slot,
            idle_timer,
            counter,
            ..
        } = &mut *self.0;
        if *left == Some(0) {
            *slot = None;
            return Poll::Ready(None);
        }
        let polled = idle_timer.poll_frame(incoming, cx);
        if let Some(counter) = counter.as_mut().filter(|counter| !counter.may_pause) {
            counter.waiting_since = polled
                .is_pending()
                .then(|| counter.waiting_since.unwrap_or_else(Instant::now));
        }
        let (kind, detail) = match ready!(polled) {
            ReadOutcome::Frame(None) if left.is_none() => {
                *slot = None;
                return Poll::Ready(None);
            }
            ReadOutcome::Frame(None) => {
                (Fault::ClosedEarly, "before the end of its body".to_owned())
            }
            ReadOutcome::Frame(Some(Ok(frame))) => {
                // A body that arrived whole is already counted.
                if let Some(counter) = counter.as_mut().filter(|_| !incoming.is_whole()) {
                    counter.add(frame.data_ref().map_or(0, Bytes::len));
                }
                let Some(left) = left else {
                    return Poll::Ready(Some(Ok(frame)));
                };
                let mut bytes = frame.into_data().unwrap_or_default();
                bytes.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
                *left -= bytes.len() as u64;
                return Poll::Ready(Some(Ok(Frame::data(bytes))));
            }
            ReadOutcome::Frame(Some(Err(e))) => (body_fault(&e), error_chain(&e)),
            ReadOutcome::TimedOut(timeout) => {
                (Fault::BodyTimeout, format!("no data for {timeout:?}"))
            }
        };
        Poll::Ready(Some(Err(OriginError {
            kind,
            origin: self.origin_url(),
            detail,
        })))
    }
}

impl http_body::Body for OriginBody {
    type Data = Bytes;
    type Error = OriginError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, OriginError>>> {
        let is_due = |(at, timer): &mut (Instant, Alarm)| timer.poll_at(*at, cx).is_ready();
        if self.0.long_lived_at.take_if(is_due).is_some()
            && let Some(slot) = &mut self.0.slot
        {
            // If the site has too many, the response keeps its ordinary slot.
            slot.make_long_lived();
        }
        if let Some(frames) = &mut self.0.forwarded {
            let frames = frames.get_mut().unwrap_or_else(PoisonError::into_inner);
            let frame = ready!(frames.poll_next_unpin(cx));
            match (&frame, &mut self.0.remaining) {
                (Some(Ok(frame)), Some(left)) => {
                    *left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len) as u64);
                }
                (None, _) => self.0.forwarded = None,
                _ => {}
            }
            return Poll::Ready(frame);
        }
        let Some(mut verifier) = self.0.verifier.take() else {
            let polled = self.poll_received(cx);
            // A stream of unknown length often ends with a timeout, which is no fault of the origin.
            if let (Poll::Ready(Some(Err(error))), Some(counter)) = (&polled, &self.0.counter)
                && self.size_hint().exact().is_some()
            {
                counter.record_fault(error.kind, &error.detail);
            } else if let Some(counter) = &self.0.counter
                && (matches!(polled, Poll::Ready(None)) || self.is_end_stream())
            {
                counter
                    .failures
                    .record_complete_body(&counter.endpoint.site, &counter.endpoint.origin.url);
            }
            return polled;
        };
        let polled = verifier.poll(cx, |cx| self.poll_received(cx));
        if !matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.0.verifier = Some(verifier);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        let has_all_bytes = self.0.remaining == Some(0) || self.0.incoming.is_end_stream();
        // Forwarded frames may have trailers after the last byte.
        self.0.verifier.is_none() && self.0.forwarded.is_none() && has_all_bytes
    }

    fn size_hint(&self) -> SizeHint {
        let hint = match (self.0.remaining, &self.0.forwarded) {
            (Some(left), _) => SizeHint::with_exact(left),
            (None, Some(_)) => SizeHint::default(),
            (None, None) => self.0.incoming.size_hint(),
        };
        match (&self.0.verifier, hint.exact()) {
            (Some(verifier), Some(left)) => SizeHint::with_exact(left + verifier.buffered_bytes()),
            _ => hint,
        }
    }
}

runtime::debug_by_name!(OriginBody);
