//! The body of a request, independent of the HTTP version.

pub(crate) mod http2;
pub(crate) mod interim_queue;

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, header::EXPECT};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt as _, BodyStream, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Incoming;
use runtime::timer::TimeLimit;
use tokio::time::{Instant, timeout, timeout_at};

use self::{http2::Http2Body, interim_queue::StreamInterimQueue};

/// How long to wait for the first frame of a body that may be empty. A streaming client may send none before it has the
/// response headers.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_millis(200);
/// How long an unread body is drained after the response: long enough for the response and the client's in-flight bytes
/// to arrive, too short for an upload.
pub(crate) const LINGER: TimeLimit = TimeLimit::from_secs(2);

/// Why a body ended early.
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// The body of a request.
pub struct RequestBody {
    source: Source,
    /// The way for interim responses over HTTP/2. A request extension would cost three allocations.
    pub(crate) interim: Option<StreamInterimQueue>,
}

enum Source {
    Http1(Incoming),
    Http2(Box<Http2Body>),
    Empty,
    /// Any other body, as over HTTP/3.
    Boxed(UnsyncBoxBody<Bytes, BodyError>),
}

impl RequestBody {
    /// Wraps any body.
    pub fn new(body: impl Body<Data = Bytes, Error = BodyError> + Send + 'static) -> Self {
        Self::of(Source::Boxed(body.boxed_unsync()))
    }

    /// Returns an empty body.
    pub fn empty() -> Self {
        Self::of(Source::Empty)
    }

    pub(crate) fn http2(body: Option<Http2Body>, interim: StreamInterimQueue) -> Self {
        Self {
            source: body.map_or(Source::Empty, |body| Source::Http2(Box::new(body))),
            interim: Some(interim),
        }
    }

    fn of(source: Source) -> Self {
        Self {
            source,
            interim: None,
        }
    }

    /// Returns this request body, whose length is unknown, or `None` if it turns out to be empty. HTTP/2 and HTTP/3
    /// clients may end a request without content in a frame after its headers.
    pub async fn unless_empty(mut self) -> Option<Self> {
        let first = timeout(FIRST_FRAME_TIMEOUT, async {
            loop {
                match self.frame().await {
                    Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
                    first => return first,
                }
            }
        });
        let Ok(first) = first.await else {
            return Some(self);
        };
        let frames = stream::iter([first?]).chain(BodyStream::new(self));
        Some(Self::new(StreamBody::new(frames)))
    }

    /// Returns up to `bytes_max` bytes from the start of the body, which stay in it.
    ///
    /// # Errors
    ///
    /// The body fails, or its start does not arrive before the `deadline`.
    pub async fn peek(&mut self, bytes_max: usize, deadline: Instant) -> Result<Bytes, BodyError> {
        let mut start = Vec::new();
        let mut trailers = None;
        let mut has_ended = self.is_end_stream();
        if has_ended {
            return Ok(Bytes::new());
        }
        while start.len() < bytes_max && !has_ended {
            let frame = timeout_at(deadline, self.frame()).await?.transpose()?;
            match frame.map(Frame::into_data) {
                Some(Ok(data)) => start.extend_from_slice(&data),
                last => (trailers, has_ended) = (last.and_then(Result::err), true),
            }
        }
        let start = Bytes::from(start);
        let read = [Frame::data(start.clone())].into_iter().chain(trailers);
        let rest = Some(std::mem::replace(self, Self::empty())).filter(|_| !has_ended);
        let frames =
            stream::iter(read.map(Ok)).chain(BodyStream::new(rest.unwrap_or_else(Self::empty)));
        *self = Self::new(StreamBody::new(frames));
        Ok(start.slice(..start.len().min(bytes_max)))
    }
}

/// Checks whether the client waits for `100 Continue` before it sends its body (RFC 9110 §10.1.1).
pub fn expects_continue(headers: &HeaderMap) -> bool {
    let mut values = headers.get_all(EXPECT).iter();
    values.any(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

impl From<Incoming> for RequestBody {
    fn from(body: Incoming) -> Self {
        Self::of(Source::Http1(body))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut self.source {
            Source::Http1(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
            Source::Http2(body) => body.poll_frame(context).map_err(Into::into),
            Source::Empty => Poll::Ready(None),
            Source::Boxed(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Http1(body) => body.is_end_stream(),
            Source::Http2(body) => body.is_end_stream(),
            Source::Empty => true,
            Source::Boxed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Http1(body) => body.size_hint(),
            Source::Http2(body) => body.remaining.map(SizeHint::with_exact).unwrap_or_default(),
            Source::Empty => SizeHint::with_exact(0),
            Source::Boxed(body) => body.size_hint(),
        }
    }
}
