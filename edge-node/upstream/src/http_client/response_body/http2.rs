//! The body of a response from an HTTP/2 origin.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use h2::RecvStream;
use http::{HeaderMap, StatusCode, header::CONTENT_LENGTH};
use http_body::{Frame, SizeHint};
use tokio::task::AbortHandle;

use crate::http_client::grpc;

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
    pub(crate) fn new(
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
