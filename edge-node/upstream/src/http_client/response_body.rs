//! A response body, streamed or buffered.

mod http2;

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::sync::OwnedSemaphorePermit;

pub(super) use self::http2::Http2Body;
use super::error::BodyError;

/// A response is large if it declares this length, or once this much of it has been read.
const LARGE_BYTES: usize = 4 << 20;

/// A response body.
#[derive(Debug)]
pub(crate) enum IncomingBody {
    /// A body streamed from a dedicated connection.
    Stream(Incoming),
    /// A body streamed from a shared connection. Dropping it frees a slot for another request.
    Shared {
        incoming: Incoming,
        slot: StreamSlot,
    },
    /// A body streamed from an HTTP/2 origin.
    Http2(Box<Http2Body>),
    /// The whole body; empty once it was taken.
    Whole(Bytes),
}

impl IncomingBody {
    /// Checks whether the body arrived with the headers.
    pub(crate) fn is_whole(&self) -> bool {
        matches!(self, Self::Whole(_))
    }

    /// Describes the rest of a body on a shared connection. A tunnel or event stream `is_endless`, and does not count as
    /// large, because its bytes come slowly.
    pub(crate) fn expect(&mut self, length: Option<u64>, is_endless: bool) {
        if let Self::Shared { slot, .. } = self {
            slot.is_endless = is_endless;
            if length.is_some_and(|length| length >= LARGE_BYTES as u64) {
                slot.count(LARGE_BYTES);
            }
        }
    }
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut *self {
            Self::Stream(incoming) => Pin::new(incoming).poll_frame(cx).map_err(Into::into),
            Self::Http2(body) => body.poll_frame(cx).map_err(Into::into),
            Self::Shared { incoming, slot } => Pin::new(incoming)
                .poll_frame(cx)
                .map_err(Into::into)
                .map_ok(|frame| {
                    slot.count(frame.data_ref().map_or(0, Bytes::len));
                    frame
                }),
            Self::Whole(bytes) => {
                let bytes = std::mem::take(bytes);
                Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(bytes))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Stream(incoming) | Self::Shared { incoming, .. } => incoming.is_end_stream(),
            Self::Http2(body) => body.is_end_stream(),
            Self::Whole(bytes) => bytes.is_empty(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Stream(incoming) | Self::Shared { incoming, .. } => incoming.size_hint(),
            Self::Http2(body) => body.size_hint(),
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
        }
    }
}

/// A response's slot on a shared connection. It counts the response as large once it is.
#[derive(Debug)]
pub(crate) struct StreamSlot {
    _permit: OwnedSemaphorePermit,
    large_responses: Arc<AtomicUsize>,
    bytes: usize,
    is_endless: bool,
}

impl StreamSlot {
    pub(super) fn new(permit: OwnedSemaphorePermit, large_responses: Arc<AtomicUsize>) -> Self {
        Self {
            _permit: permit,
            large_responses,
            bytes: 0,
            is_endless: false,
        }
    }

    fn count(&mut self, bytes: usize) {
        if self.bytes < LARGE_BYTES && !self.is_endless {
            self.bytes += bytes;
            self.large_responses
                .fetch_add((self.bytes >= LARGE_BYTES).into(), Relaxed);
        }
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        self.large_responses
            .fetch_sub((self.bytes >= LARGE_BYTES).into(), Relaxed);
    }
}
