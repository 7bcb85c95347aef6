//! The bodies of responses to peers, sent within the upload limits.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use cache::{entry::growing::BodyError, tiers::body_reader::BodyReader};
use futures_util::stream::{BoxStream, StreamExt as _};
use http_body::{Body, Frame};
use metrics::Metrics;
use runtime::timer::Alarm;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc::Receiver},
    time::Instant,
};
use upstream::shield::protocol;
use wire::timeouts;

use super::upload_limits::Upload;

/// An object transfer to a peer. Until dropped, it holds an upload slot and counts towards this node's load.
pub(crate) struct Transfer {
    metrics: Arc<Metrics>,
    upload: Upload,
    /// Bytes that were read but not sent yet.
    rest: Bytes,
    /// When the pending read of the object's body started.
    read_started_at: Option<Instant>,
    stall: Alarm,
    is_in_flight: bool,
}

impl Transfer {
    /// Starts a transfer that first sends the bytes in `rest`.
    pub(super) fn new(metrics: Arc<Metrics>, upload: Upload, rest: Bytes) -> Self {
        metrics.in_flight().inc();
        Self {
            metrics,
            upload,
            rest,
            read_started_at: None,
            stall: Alarm::default(),
            is_in_flight: true,
        }
    }

    /// Stops counting the transfer as a request in flight, because the visitor's edge does, and a tunnel may be idle.
    pub(super) fn uncounted(mut self) -> Self {
        self.end_in_flight();
        self
    }

    fn end_in_flight(&mut self) {
        if std::mem::take(&mut self.is_in_flight) {
            self.metrics.in_flight().dec();
        }
    }

    /// Aborts the response if the pending read takes too long.
    fn poll_stall(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let since = *self.read_started_at.get_or_insert_with(Instant::now);
        ready!(
            self.stall
                .poll_at(since + timeouts::PIECE_READ.get(), context)
        );
        let error = BodyError::other("the cache disk is stalled");
        Poll::Ready(Some(Err(error)))
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.end_in_flight();
    }
}

/// The body of a response to a peer.
pub(crate) enum PeerBody {
    /// No body.
    Empty,
    /// A body that is sent in one piece.
    Whole(Option<Bytes>),
    /// An object: first the bytes buffered in the transfer, which start with the manifest, then the body's pieces.
    Object(Option<BodyReader>, Transfer),
    /// A stream of text lines, each sent as soon as it is ready.
    Lines(
        BoxStream<'static, Bytes>,
        #[expect(dead_code, reason = "the batch holds its slot until it ends")]
        OwnedSemaphorePermit,
    ),
    /// A stream of shield protocol frames ([`upstream::shield::protocol`]).
    Fill(Receiver<Bytes>, Transfer),
    /// The response to a request that passes through this node ([`upstream::shield::pass`]).
    Pass(
        BoxStream<'static, Result<Frame<Bytes>, BodyError>>,
        Transfer,
    ),
}

impl Body for PeerBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let (transfer, read) = match &mut *self {
            Self::Empty => return Poll::Ready(None),
            Self::Whole(bytes) => return Poll::Ready(bytes.take().map(|b| Ok(Frame::data(b)))),
            Self::Lines(lines, _) => {
                let line = ready!(lines.poll_next_unpin(context));
                return Poll::Ready(line.map(|line| Ok(Frame::data(line))));
            }
            Self::Object(_, transfer) | Self::Fill(_, transfer) | Self::Pass(_, transfer)
                if !transfer.rest.is_empty() =>
            {
                (transfer, None)
            }
            Self::Fill(frames, transfer) => match ready!(frames.poll_recv(context)) {
                // Keep-alive frames bypass the upload limit, because a waiting peer needs them in time.
                Some(bytes) if bytes.len() <= protocol::CONTROL_FRAME_BYTES_MAX => {
                    return Poll::Ready(Some(Ok(Frame::data(bytes))));
                }
                frame => (transfer, frame.map(Ok)),
            },
            Self::Pass(frames, transfer) => {
                match ready!(frames.poll_next_unpin(context)?).map(Frame::into_data) {
                    Some(Ok(bytes)) if bytes.len() <= protocol::CONTROL_FRAME_BYTES_MAX => {
                        return Poll::Ready(Some(Ok(Frame::data(bytes))));
                    }
                    Some(Ok(bytes)) => (transfer, Some(Ok(bytes))),
                    Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                    None => return Poll::Ready(None),
                }
            }
            Self::Object(reading, transfer) => {
                let read = match reading {
                    None => None,
                    Some(BodyReader::Whole(bytes)) => {
                        let bytes = std::mem::take(bytes);
                        *reading = None;
                        (!bytes.is_empty()).then_some(Ok(bytes))
                    }
                    Some(BodyReader::Stream(stream)) => match stream.as_mut().poll_next(context) {
                        Poll::Ready(read) => read,
                        Poll::Pending => return transfer.poll_stall(context),
                    },
                };
                (transfer, read)
            }
        };
        if transfer.rest.is_empty() {
            match read {
                Some(Ok(bytes)) => (transfer.rest, transfer.read_started_at) = (bytes, None),
                other => return Poll::Ready(other.map(|read| read.map(Frame::data))),
            }
        }
        let most = ready!(transfer.upload.poll_turn(context, transfer.rest.len()));
        let bytes = transfer.rest.split_to(most);
        transfer.metrics.sent(bytes.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }
}
