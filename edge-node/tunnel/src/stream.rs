//! The two directions of an HTTP/2 stream as bytes. The end of a direction is a half-close. Trailers mean that the
//! connection behind it was reset, or was itself a stream whose session is lost. Unlike a reset of the stream, they
//! arrive after the data.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderValue};
use runtime::{
    causes::cause,
    receive_window::{ReceiveWindow, WINDOW_MIN, WindowBudget},
};
use tokio::{
    io::{AsyncBufRead, AsyncRead, AsyncWrite, ReadBuf},
    time::Instant,
};

use crate::protocol::TunnelError;

/// The trailer by which a peer says that it has lost the session of a stream that it lent.
const SESSION_LOST_TRAILER: &str = "cdn-session-lost";

/// The receiving direction.
pub(crate) struct Reader {
    source: Source,
    window: ReceiveWindow,
    /// The unread rest of the last frame.
    chunk: Bytes,
    /// A value that lives as long as the stream.
    _guard: Option<Arc<()>>,
}

enum Source {
    /// The other end has not accepted the stream yet.
    Opening(BoxFuture<'static, io::Result<RecvStream>>),
    Open(RecvStream),
    Failed,
}

impl Reader {
    pub(crate) fn new(stream: RecvStream, windows: &WindowBudget) -> Self {
        Self {
            window: windows.window(WINDOW_MIN),
            source: Source::Open(stream),
            chunk: Bytes::new(),
            _guard: None,
        }
    }

    /// Creates a reader whose first read waits for `opening`. It keeps `guard` until it is dropped.
    pub(crate) fn opening(
        opening: BoxFuture<'static, io::Result<RecvStream>>,
        windows: &WindowBudget,
        guard: Arc<()>,
    ) -> Self {
        Self {
            window: windows.window(WINDOW_MIN),
            source: Source::Opening(opening),
            chunk: Bytes::new(),
            _guard: Some(guard),
        }
    }

    /// Returns the next frame's data, or `None` at the end.
    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Option<Bytes>>> {
        if let Source::Opening(opening) = &mut self.source {
            let opened = ready!(opening.as_mut().poll(context));
            self.source = Source::Failed;
            self.source = Source::Open(opened?);
        }
        let Source::Open(stream) = &mut self.source else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let Poll::Ready(data) = stream.poll_data(context) else {
            release(stream, self.window.record_wait(Instant::now));
            return Poll::Pending;
        };
        if let Some(data) = data {
            let data = data.map_err(io::Error::other)?;
            release(stream, self.window.record_read(data.len(), Instant::now));
            return Poll::Ready(Ok(Some(data)));
        }
        let Some(trailers) = ready!(stream.poll_trailers(context).map_err(io::Error::other))?
        else {
            return Poll::Ready(Ok(None));
        };
        self.source = Source::Failed;
        Poll::Ready(Err(if trailers.contains_key(SESSION_LOST_TRAILER) {
            io::Error::other(TunnelError::lost_by_peer())
        } else {
            io::ErrorKind::ConnectionReset.into()
        }))
    }
}

fn release(stream: &mut RecvStream, capacity: usize) {
    if capacity > 0 {
        // This fails only if the stream has ended, which the next read reports.
        let _ = stream.flow_control().release_capacity(capacity);
    }
}

impl AsyncBufRead for Reader {
    fn poll_fill_buf(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        let this = self.get_mut();
        while this.chunk.is_empty()
            && let Some(data) = ready!(this.poll_data(context))?
        {
            this.chunk = data;
        }
        Poll::Ready(Ok(&this.chunk))
    }

    fn consume(mut self: Pin<&mut Self>, count: usize) {
        // An empty slice frees the frame's buffer, which an idle stream would otherwise keep.
        self.chunk = self.chunk.slice(count..);
    }
}

impl AsyncRead for Reader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let chunk = ready!(self.as_mut().poll_fill_buf(context))?;
        let count = chunk.len().min(buffer.remaining());
        buffer.put_slice(&chunk[..count]);
        self.consume(count);
        Poll::Ready(Ok(()))
    }
}

/// The sending direction.
pub(crate) struct Writer(pub(crate) SendStream<Bytes>);

impl Writer {
    /// Ends the direction so that the other end reads an error after the data, as this end has read `error`.
    pub(crate) fn abort(&mut self, error: &io::Error) {
        let mut trailers = HeaderMap::new();
        if cause::<h2::Error>(error).is_some() {
            trailers.insert(SESSION_LOST_TRAILER, HeaderValue::from(1));
        }
        // If this fails, the stream has been reset, which is an error too.
        let _ = self.0.send_trailers(trailers);
    }
}

impl AsyncWrite for Writer {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // h2 closes a connection on which it receives many empty frames.
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let stream = &mut self.0;
        stream.reserve_capacity(bytes.len());
        while stream.capacity() == 0 {
            let capacity = ready!(stream.poll_capacity(context));
            (capacity.ok_or(io::ErrorKind::BrokenPipe)?).map_err(io::Error::other)?;
        }
        let count = stream.capacity().min(bytes.len());
        let sent = stream.send_data(Bytes::copy_from_slice(&bytes[..count]), false);
        Poll::Ready(sent.map(|()| count).map_err(io::Error::other))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // If this fails, the direction has already ended.
        let _ = self.0.send_data(Bytes::new(), true);
        Poll::Ready(Ok(()))
    }
}
