//! A response body, streamed or buffered.

mod http2;

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::sync::mpsc;

pub(super) use self::http2::{Http2Body, StreamCounts, StreamSlot};
use super::{error::BodyError, idle::Lease};

/// A response body.
#[derive(Debug)]
pub(crate) enum IncomingBody {
    /// A body streamed from a dedicated connection, and that connection unless a task drives it.
    Stream(Incoming, Option<Box<Lease>>),
    /// A body streamed from an HTTP/2 connection. Dropping it frees a slot for another request.
    Http2(Box<Http2Body>),
    /// The whole body; empty once it was taken.
    Whole(Bytes),
    /// A body that is carried inside another one.
    Parts(mpsc::Receiver<Bytes>),
}

impl IncomingBody {
    /// Checks whether the body arrived with the headers.
    pub(crate) fn is_whole(&self) -> bool {
        matches!(self, Self::Whole(_))
    }

    /// Describes the rest of a body on a shared connection. A tunnel or event stream `is_endless`, and does not count as
    /// large, because its bytes come slowly.
    pub(crate) fn expect(&mut self, length: Option<u64>, is_endless: bool) {
        if let Self::Http2(body) = self {
            body.slot.expect(length, is_endless);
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
            Self::Stream(incoming, lease) => {
                lease.take_if(|lease| lease.poll_is_done(cx));
                let frame = Pin::new(&mut *incoming).poll_frame(cx);
                lease.take_if(|_| incoming.is_end_stream());
                frame.map_err(Into::into)
            }
            Self::Http2(body) => body.poll_frame(cx).map_err(Into::into),
            Self::Parts(parts) => parts.poll_recv(cx).map(|part| Some(Ok(Frame::data(part?)))),
            Self::Whole(bytes) => {
                let bytes = std::mem::take(bytes);
                Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(bytes))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Stream(incoming, _) => incoming.is_end_stream(),
            Self::Http2(body) => body.is_end_stream(),
            Self::Whole(bytes) => bytes.is_empty(),
            Self::Parts(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Stream(incoming, _) => incoming.size_hint(),
            Self::Http2(body) => body.size_hint(),
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Parts(_) => SizeHint::default(),
        }
    }
}
