//! A request body that arrives over HTTP/2. Its flow-control window grows while the reader keeps up.
//!
//! An unread upload is reset as soon as the response is sent (RFC 9113 §8.1), and clients such as curl report the reset
//! instead of the response if both arrive together. So a visitor's upload is drained for a while longer: a client that
//! has its response stops by itself.

use std::task::{Context, Poll};

use bytes::Bytes;
use h2::RecvStream;
use http::{HeaderMap, StatusCode};
use http_body::Frame;
use runtime::receive_window::ReceiveWindow;
use tokio::{
    runtime::Handle,
    time::{Instant, timeout},
};

use super::{LINGER, interim_queue::StreamInterimQueue};

pub(crate) struct Http2Body {
    /// The stream; `None` only during drop.
    pub stream: Option<RecvStream>,
    /// The unread part of the `Content-Length`, which h2 enforces.
    pub remaining: Option<u64>,
    pub window: ReceiveWindow,
    /// Whether the body is drained if it is dropped before its end.
    pub lingers: bool,
    /// The queue for the `100 Continue` that the first read sends.
    pub send_continue: Option<StreamInterimQueue>,
}

impl Http2Body {
    pub(super) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if let Some(queue) = self.send_continue.take() {
            queue.push(StatusCode::CONTINUE, &HeaderMap::new());
        }
        let Some(stream) = &mut self.stream else {
            return Poll::Ready(None);
        };
        match stream.poll_data(context)? {
            Poll::Ready(Some(data)) => {
                release(stream, data.len());
                self.window.record_released(data.len(), Instant::now);
                self.remaining = self
                    .remaining
                    .map(|bytes| bytes.saturating_sub(data.len() as u64));
                Poll::Ready(Some(Ok(Frame::data(data))))
            }
            Poll::Ready(None) => stream
                .poll_trailers(context)
                .map(Result::transpose)
                .map_ok(Frame::trailers),
            Poll::Pending => {
                release(stream, self.window.record_wait(Instant::now));
                Poll::Pending
            }
        }
    }

    pub(super) fn is_end_stream(&self) -> bool {
        self.stream.as_ref().is_none_or(RecvStream::is_end_stream)
    }
}

/// Lets the client send `bytes` more.
fn release(stream: &mut RecvStream, bytes: usize) {
    if bytes > 0 {
        // This fails only if the stream has ended, which the next read reports.
        let _ = stream.flow_control().release_capacity(bytes);
    }
}

impl Drop for Http2Body {
    fn drop(&mut self) {
        let rest = self
            .stream
            .take_if(|stream| self.lingers && !stream.is_end_stream());
        // Without a runtime the process is about to end.
        if let (Some(mut rest), Ok(runtime)) = (rest, Handle::try_current()) {
            runtime.spawn(timeout(LINGER.get(), async move {
                while let Some(Ok(data)) = rest.data().await {
                    release(&mut rest, data.len());
                }
            }));
        }
    }
}
