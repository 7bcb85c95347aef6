//! A connection that the HTTP client takes over in the middle of an exchange.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use bytes::BytesMut;
use runtime::net::{BoxStream, PrefixedStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection on which a request was sent and part of the response was read. The HTTP client writes its copy of the
/// request, which is discarded, and reads the response from the start.
pub(crate) struct HandoffStream {
    stream: PrefixedStream,
    /// Whether the HTTP client has written its request. Before that, it would treat a response as unsolicited.
    request_written: bool,
    reader: Option<Waker>,
}

impl HandoffStream {
    pub(super) fn new(read: BytesMut, stream: BoxStream) -> Self {
        Self {
            stream: PrefixedStream::new(read, stream),
            request_written: false,
            reader: None,
        }
    }
}

impl AsyncRead for HandoffStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.request_written {
            self.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for HandoffStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.request_written = true;
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
