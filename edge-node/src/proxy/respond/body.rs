//! The body of a response on its way to the client. Dropping it ends the request: its [`Trace`] counts what was sent.

mod in_flight;
mod trace;

use std::{
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use cache::{
    coding::{encoder::Encoder, streaming},
    entry::growing::{BodyError, GrowingBody},
    memory::transfers::{Transfer, TransferKind, TransferMemory, UPSTREAM_BYTES},
    policy,
    tiers::body_reader::{BodyReader, BodyStream},
};
use fetch::{PageReader, transfer_of};
use futures_util::TryStreamExt as _;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyDataStream;
use object::manifest::PIECE_BYTES;
use runtime::request_error::ServeError;
use serve::ResponseGuard;
use tracing::debug;
use upstream::{http_client::grpc, origin::OriginBody};

pub(crate) use self::{
    in_flight::InFlightRequest,
    trace::{Account, Trace},
};

/// The part of a slice that a response holds while memory is short.
const SLICE_BYTES: u64 = 128 << 10;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A response body.
pub(crate) struct Payload {
    bytes: Content,
    length: Option<u64>,
    /// The kind of transfer, and the most memory that the source holds.
    source: (TransferKind, u64),
    /// The memory with which the transfer was admitted.
    _memory: Option<TransferMemory>,
    /// The cached body that is still growing, if trailers may follow it.
    growing: Option<Arc<GrowingBody>>,
    /// The request's trace; `None` if the response was already counted when it was created.
    trace: Option<Box<Trace>>,
    /// The guard that notifies the connection when the response has ended.
    response_guard: Option<ResponseGuard>,
    /// The reader that gets a copy of the body's start.
    reader: Option<Box<PageReader>>,
    /// The refusal of a gRPC call whose messages a firewall inspects. It replaces the origin's trailers.
    call_refusal: Option<Arc<OnceLock<ServeError>>>,
    /// Bytes of body sent so far.
    sent: u64,
    /// The source's error, which the next poll returns.
    error: Option<BoxError>,
}

enum Content {
    Empty,
    Whole(Bytes),
    Stream(BodyStream),
    Origin(OriginBody),
}

impl Content {
    fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self {
            Self::Empty => Poll::Ready(None),
            Self::Whole(bytes) => {
                let bytes = std::mem::take(bytes);
                Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(bytes))))
            }
            Self::Stream(stream) => stream
                .as_mut()
                .poll_next(context)
                .map_ok(Frame::data)
                .map_err(Into::into),
            Self::Origin(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
        }
    }

    fn has_ended(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Whole(bytes) => bytes.is_empty(),
            Self::Stream(_) => false,
            Self::Origin(body) => body.is_end_stream(),
        }
    }
}

impl Payload {
    /// Discards the body, so that none of it is sent.
    pub(crate) fn discard(&mut self) {
        self.bytes = Content::Empty;
        self.growing = None;
        self.length = Some(0);
    }

    /// Replaces the body by bytes in memory.
    pub(crate) fn replace(&mut self, bytes: Bytes) {
        self.length = Some(bytes.len() as u64);
        self.bytes = Content::Whole(bytes);
        self.growing = None;
    }

    /// Returns the response's trace, unless the response was already counted.
    pub(crate) fn trace_mut(&mut self) -> Option<&mut Trace> {
        self.trace.as_deref_mut()
    }

    /// Checks whether part of the body was not sent.
    fn is_truncated(&self) -> bool {
        match self.length {
            Some(length) => self.sent < length,
            None => !self.is_end_stream(),
        }
    }

    /// Takes the whole body, if it is already in memory. From then on, only [`Self::record_sent`]
    /// counts bytes as sent.
    pub(crate) fn take_whole(&mut self) -> Option<Bytes> {
        let whole = match &mut self.bytes {
            Content::Empty => Bytes::new(),
            Content::Whole(bytes) => std::mem::take(bytes),
            Content::Origin(body) => body.whole()?,
            Content::Stream(_) => return None,
        };
        self.bytes = Content::Empty;
        self.copy_to_reader(&whole);
        Some(whole)
    }

    /// Sets the number of bytes that were sent of a body that the HTTP library does not write.
    pub(crate) fn record_sent(&mut self, body_bytes: u64) {
        self.sent = body_bytes;
    }

    /// Sets the reader that gets a copy of the body as it is sent.
    pub(crate) fn set_reader(&mut self, reader: Option<Box<PageReader>>) {
        self.reader = reader;
    }

    /// Makes the body end with the status of `refusal`, if an access rule refuses a later message of the call.
    pub(crate) fn report_refusal(&mut self, refusal: Arc<OnceLock<ServeError>>) {
        self.call_refusal = Some(refusal);
    }

    fn refusal_trailers(&self) -> Option<Frame<Bytes>> {
        let error = self.call_refusal.as_ref()?.get()?;
        Some(Frame::trailers(grpc::error_trailers(
            error.status(),
            error.sentence(),
        )))
    }

    fn copy_to_reader(&mut self, bytes: &[u8]) {
        self.reader.take_if(|reader| !reader.push(bytes));
    }

    /// Returns the length of the body, if it is known.
    pub(crate) fn length(&self) -> Option<u64> {
        self.length
    }

    /// Compresses the body, and returns the compressed length if it is known.
    pub(crate) fn encode(&mut self, encoder: Encoder) -> Option<u64> {
        let length = self.length.take();
        self.growing = None;
        let whole = streaming::encoded_whole;
        let stream = |body, encoder| BodyReader::Stream(streaming::encoded(body, encoder, length));
        let encoded = match std::mem::replace(&mut self.bytes, Content::Empty) {
            Content::Empty => return None,
            Content::Whole(bytes) => whole(bytes, encoder),
            Content::Stream(body) => stream(body, encoder),
            Content::Origin(body) => match body.whole() {
                Some(bytes) => whole(bytes, encoder),
                None => {
                    let read = BodyDataStream::new(body);
                    stream(Box::pin(read.map_err(BodyError::other)), encoder)
                }
            },
        };
        (self.length, self.bytes) = match encoded {
            BodyReader::Whole(bytes) => (Some(bytes.len() as u64), Content::Whole(bytes)),
            BodyReader::Stream(body) => (None, Content::Stream(body)),
        };
        self.length
    }

    /// Attaches the guard that notifies the connection when the body waits for its source, and when it has ended.
    pub(crate) fn attach_guard(&mut self, guard: ResponseGuard) {
        self.response_guard = Some(guard);
        self.set_waiting(false);
    }

    /// Describes the transfer of this body with these `headers`, over a connection whose buffers hold `bytes`; `None` if it
    /// needs no admission.
    pub(crate) fn transfer(&self, headers: &HeaderMap, bytes: u64) -> Option<Transfer> {
        let is_streamed = matches!(self.bytes, Content::Stream(_) | Content::Origin(_));
        let (kind, of_source) = self.source;
        is_streamed.then(|| transfer_of(kind, of_source + bytes, self.length, headers))?
    }

    /// Holds `memory` until the response ends.
    pub(crate) fn hold(&mut self, memory: Option<TransferMemory>) {
        self._memory = memory;
    }

    /// Reports to the connection whether the body is waiting for its next chunk.
    fn set_waiting(&mut self, is_waiting: bool) {
        if let Some(guard) = &mut self.response_guard {
            guard.set_waiting(is_waiting);
        }
    }

    /// Creates an empty body.
    pub(crate) fn empty(trace: Trace) -> Self {
        Self::new(Content::Empty, Some(0), Some(trace))
    }

    /// Creates a body from bytes in memory.
    pub(crate) fn whole(bytes: Bytes, trace: Trace) -> Self {
        let length = Some(bytes.len() as u64);
        Self::new(Content::Whole(bytes), length, Some(trace))
    }

    /// Creates a body from bytes in memory, for a response that was already counted.
    pub(crate) fn counted(bytes: Bytes) -> Self {
        let length = Some(bytes.len() as u64);
        Self::new(Content::Whole(bytes), length, None)
    }

    /// Creates a body that is read from the cache; `length` if it is known.
    pub(crate) fn reading(reading: BodyReader, length: Option<u64>, trace: Trace) -> Self {
        match reading {
            BodyReader::Whole(bytes) => Self::whole(bytes, trace),
            BodyReader::Stream(stream) => Self::new(Content::Stream(stream), length, Some(trace)),
        }
    }

    /// Creates a body from a cached body that is still growing. Without a `length`, its trailers follow.
    pub(crate) fn growing(
        reading: BodyReader,
        length: Option<u64>,
        growing: Arc<GrowingBody>,
        trace: Trace,
    ) -> Self {
        let mut payload = Self::reading(reading, length, trace);
        payload.growing = length.is_none().then_some(growing);
        if let Some(length) = length.filter(|length| *length <= PIECE_BYTES as u64) {
            // A body of one piece stays in memory for as long as it has readers.
            payload.source = (TransferKind::Cached, length);
        }
        payload
    }

    /// Creates a body that is assembled from slices. Unless it `is_cached`, its rest may come straight from the origin.
    pub(crate) fn sliced(
        reading: BodyReader,
        length: Option<u64>,
        is_cached: bool,
        trace: Trace,
    ) -> Self {
        let mut payload = Self::reading(reading, length, trace);
        payload.source = if is_cached {
            (TransferKind::Cached, SLICE_BYTES)
        } else {
            (TransferKind::Private, SLICE_BYTES + UPSTREAM_BYTES)
        };
        payload
    }

    /// Creates a body that passes the origin's body through.
    pub(crate) fn origin(body: OriginBody, trace: Trace) -> Self {
        let length = body.size_hint().exact();
        let mut payload = Self::new(Content::Origin(body), length, Some(trace));
        payload.source = (TransferKind::Private, UPSTREAM_BYTES);
        payload
    }

    fn new(bytes: Content, length: Option<u64>, trace: Option<Trace>) -> Self {
        Self {
            bytes,
            length,
            source: (TransferKind::Cached, 0),
            _memory: None,
            growing: None,
            trace: trace.map(Box::new),
            response_guard: None,
            reader: None,
            call_refusal: None,
            sent: 0,
            error: None,
        }
    }
}

impl Drop for Payload {
    fn drop(&mut self) {
        let is_truncated = self.is_truncated();
        let Some(mut trace) = self.trace.take() else {
            return;
        };
        trace.sent = self.sent;
        trace.is_truncated = is_truncated;
        if let Some(tunnel) = trace.tunnel.take() {
            // Hand the trace to the tunnel. If the tunnel has already closed, the trace is dropped, which records the
            // request.
            let _ = tunnel.send(trace);
        }
    }
}

impl Body for Payload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = &mut *self;
        if let Some(error) = this.error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        this.set_waiting(true);
        let frame = ready!(this.bytes.poll_frame(context)).or_else(|| {
            let trailers = this.growing.take()?.trailers()?.clone();
            Some(Ok(Frame::trailers(trailers)))
        });
        this.set_waiting(false);
        let is_last = |read: &Result<Frame<Bytes>, _>| read.as_ref().is_ok_and(Frame::is_trailers);
        let frame = frame.map(|read| match read {
            Ok(frame) if frame.is_data() => Ok(frame),
            end => this.refusal_trailers().map_or(end, Ok),
        });
        if frame.as_ref().is_none_or(is_last) {
            this.bytes = Content::Empty;
        }
        let frame = frame.map(|read| read.map(without_hop_by_hop));
        if let Some(Ok(Some(data))) = frame.as_ref().map(|f| f.as_ref().map(Frame::data_ref)) {
            this.sent += data.len() as u64;
            this.copy_to_reader(data);
        }
        if let Some(Err(error)) = frame {
            let what = this.trace.as_ref().map_or("", |trace| &trace.request_line);
            debug!(what, %error, "response ended early");
            if let Some(trace) = &mut this.trace {
                // A stream of unknown length may end like this by design.
                trace.is_broken = trace.status.is_success() && this.length.is_some();
            }
            // On an error, hyper discards its write buffer. Let it flush first, so that the client gets the headers.
            this.error = Some(error);
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.bytes {
            _ if self.error.is_some() => false,
            Content::Stream(_) => self.length == Some(0),
            content => content.has_ended(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.bytes, self.length) {
            (Content::Empty, _) => SizeHint::with_exact(0),
            (Content::Whole(bytes), _) => SizeHint::with_exact(bytes.len() as u64),
            (Content::Origin(body), _) => body.size_hint(),
            (Content::Stream(_), Some(length)) => {
                SizeHint::with_exact(length.saturating_sub(self.sent))
            }
            (Content::Stream(_), None) => SizeHint::default(),
        }
    }
}

/// Strips hop-by-hop trailers by the same rule as headers (RFC 9110 §7.6.1); HTTP/2 does not allow them at all.
fn without_hop_by_hop(frame: Frame<Bytes>) -> Frame<Bytes> {
    match frame.into_trailers() {
        Ok(mut trailers) => {
            policy::strip_hop_by_hop(&mut trailers);
            Frame::trailers(trailers)
        }
        Err(frame) => frame,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_waits_until_the_connection_has_flushed() {
        let failing = futures_util::stream::iter([Err(BodyError::other("cut"))]);
        let mut payload = Payload::new(Content::Stream(Box::pin(failing)), Some(1), None);
        let mut context = Context::from_waker(std::task::Waker::noop());
        let mut poll = || Pin::new(&mut payload).poll_frame(&mut context);
        assert!(poll().is_pending());
        assert!(matches!(poll(), Poll::Ready(Some(Err(_)))));
    }
}
