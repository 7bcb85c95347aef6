//! The bodies of an exchange with an HTTP/2 origin. Both may stream at once, and may end with trailers.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, StatusCode, header::CONTENT_LENGTH};
use http_body::{Body as _, Frame, SizeHint};
use tokio::task::AbortHandle;

use crate::http_client::{BoxError, grpc, upload::Upload};

/// A request can be sent again while at most this much of its body has been read.
const REPLAY_BYTES_MAX: usize = 64 << 10;

/// The sender of a request body.
pub(super) struct BodySender {
    upload: Upload,
    /// The chunks that were read, and the index of the next one to send. Sent ones are kept for a replay.
    chunks: Vec<Bytes>,
    next: usize,
    bytes_read: usize,
    /// The trailers, possibly none, once the body has been read.
    end: Option<HeaderMap>,
    is_done: bool,
}

impl BodySender {
    pub(super) fn new(upload: Upload) -> Self {
        let is_empty = upload.is_end_stream();
        Self {
            upload,
            chunks: Vec::new(),
            next: 0,
            bytes_read: 0,
            end: is_empty.then(HeaderMap::new),
            is_done: is_empty,
        }
    }

    pub(super) fn upload(&self) -> &Upload {
        &self.upload
    }

    /// Checks whether there is nothing more to send.
    pub(super) fn is_done(&self) -> bool {
        self.is_done
    }

    /// Starts over for another stream. Returns `false` if the beginning of the body is gone.
    pub(super) fn rewind(&mut self) -> bool {
        self.next = 0;
        self.is_done = self.chunks.is_empty() && self.end.as_ref().is_some_and(HeaderMap::is_empty);
        self.bytes_read <= REPLAY_BYTES_MAX
    }

    /// Sends the body. If the origin resets the stream, this ends without an error: the response says why.
    pub(super) fn poll_send(
        &mut self,
        stream: &mut SendStream<Bytes>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), BoxError>> {
        while !self.is_done && stream.poll_reset(cx).is_pending() {
            if let Some(chunk) = self.chunks.get(self.next) {
                // h2 buffers the rest of the chunk, and has no capacity again before most of it is sent.
                stream.reserve_capacity(1);
                if stream.capacity() == 0 {
                    self.is_done = !matches!(ready!(stream.poll_capacity(cx)), Some(Ok(_)));
                    continue;
                }
                self.next += 1;
                let is_last = self.next == self.chunks.len()
                    && self.end.as_ref().is_some_and(HeaderMap::is_empty);
                self.is_done = stream.send_data(chunk.clone(), is_last).is_err() || is_last;
            } else if let Some(trailers) = &self.end {
                self.is_done = true;
                match trailers.is_empty() {
                    true => stream.send_data(Bytes::new(), true),
                    false => stream.send_trailers(trailers.clone()),
                }
                .unwrap_or_else(|_| stream.send_reset(Reason::CANCEL));
            } else {
                ready!(self.poll_read(cx)).inspect_err(|_| stream.send_reset(Reason::CANCEL))?;
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        if self.bytes_read > REPLAY_BYTES_MAX {
            self.chunks.clear();
            self.next = 0;
        }
        let frame = ready!(Pin::new(&mut self.upload).poll_frame(cx)).transpose()?;
        match frame.map(Frame::into_data) {
            Some(Ok(chunk)) => {
                self.bytes_read = self.bytes_read.saturating_add(chunk.len());
                self.chunks.extend((!chunk.is_empty()).then_some(chunk));
                self.end = self.upload.is_end_stream().then(HeaderMap::new);
            }
            Some(Err(frame)) => self.end = Some(frame.into_trailers().unwrap_or_default()),
            None => self.end = Some(HeaderMap::new()),
        }
        Poll::Ready(Ok(()))
    }

    /// Sends the rest, if there is any, in a task that holds `connection`.
    pub(super) fn finish<T: Send + Sync + 'static>(
        &mut self,
        mut stream: SendStream<Bytes>,
        connection: &Arc<T>,
    ) -> Option<AbortHandle> {
        if self.is_done {
            return None;
        }
        let mut rest = Self {
            upload: self.upload.clone(),
            chunks: self.chunks.split_off(self.next),
            next: 0,
            bytes_read: usize::MAX,
            end: self.end.take(),
            is_done: false,
        };
        let connection = connection.clone();
        let sending = tokio::spawn(async move {
            // After an error, the stream is reset, which the response body reports.
            let _ = poll_fn(|cx| rest.poll_send(&mut stream, cx)).await;
            drop(connection);
        });
        Some(sending.abort_handle())
    }
}

/// A response body. Dropping it before its end resets the stream.
pub(crate) struct Http2Body {
    stream: RecvStream,
    /// The rest of the declared length.
    remaining: Option<u64>,
    is_grpc: bool,
    has_ended: bool,
    /// The task that sends the rest of the request body.
    sending: Option<AbortHandle>,
    _connection: Arc<dyn Send + Sync>,
}

runtime::debug_by_name!(Http2Body);

impl Http2Body {
    /// Creates the body of a response with these headers. It holds `connection`.
    pub(super) fn new(
        stream: RecvStream,
        headers: &HeaderMap,
        sending: Option<AbortHandle>,
        connection: Arc<dyn Send + Sync>,
    ) -> Self {
        let length = headers.get(CONTENT_LENGTH);
        Self {
            remaining: length.and_then(|length| length.to_str().ok()?.parse().ok()),
            is_grpc: grpc::is_native(headers),
            has_ended: false,
            stream,
            sending,
            _connection: connection,
        }
    }

    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let end = match ready!(self.stream.poll_data(cx)) {
            Some(Ok(data)) => {
                // This fails only if the stream has ended, which the next read reports.
                let _ = self.stream.flow_control().release_capacity(data.len());
                let length = data.len() as u64;
                self.remaining = self.remaining.map(|left| left.saturating_sub(length));
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            Some(Err(error)) => Err(error),
            None => ready!(self.stream.poll_trailers(cx)),
        };
        // A gRPC client retries UNAVAILABLE, as after a lost connection, but not the error for a reset stream.
        let end = end.or_else(|error| {
            let message = "The origin's response ended early.";
            let trailers = || Some(grpc::error_trailers(StatusCode::BAD_GATEWAY, message));
            self.is_grpc.then(trailers).ok_or(error)
        });
        self.has_ended = end.is_ok();
        Poll::Ready(end.transpose().map(|end| end.map(Frame::trailers)))
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.has_ended || self.stream.is_end_stream()
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        match self.remaining {
            _ if self.is_end_stream() => SizeHint::with_exact(0),
            Some(left) => SizeHint::with_exact(left),
            None => SizeHint::default(),
        }
    }
}

impl Drop for Http2Body {
    fn drop(&mut self) {
        if let Some(sending) = self.sending.take().filter(|_| !self.is_end_stream()) {
            sending.abort();
        }
    }
}
