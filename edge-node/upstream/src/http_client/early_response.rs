//! Support for servers that respond before they have the whole request, and then close. The write fails, but the
//! response with the reason has already arrived and must be read before the failure is reported (RFC 9112 §9.6).

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use runtime::net::BoxStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// hyper's read buffer grows to the limit for headers, and a paused response keeps several. Reads of less than this make
/// it shrink again.
const READ_BYTES_MAX: usize = 64 << 10;

/// A stream that reports a write error only once everything has been read, and discards writes until then. Blocking
/// them would not do: the HTTP client flushes before it closes, and so would never end.
pub(super) struct EarlyResponseStream {
    stream: BoxStream,
    has_failed: bool,
    is_at_eof: bool,
}

impl EarlyResponseStream {
    pub(super) fn new(stream: BoxStream) -> Self {
        Self {
            stream,
            has_failed: false,
            is_at_eof: false,
        }
    }

    /// Returns the result of `write`, or `discarded` between a failed write and EOF.
    fn write<T>(
        &mut self,
        context: &mut Context<'_>,
        discarded: T,
        write: impl FnOnce(Pin<&mut BoxStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.has_failed && self.is_at_eof {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if self.has_failed {
            return Poll::Ready(Ok(discarded));
        }
        match write(Pin::new(&mut self.stream), context) {
            Poll::Ready(Err(_)) => {
                self.has_failed = true;
                // Wake the task so that it reads again: EOF may already be waiting on the socket.
                context.waker().wake_by_ref();
                Poll::Pending
            }
            written => written,
        }
    }
}

impl AsyncRead for EarlyResponseStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let stream = Pin::new(&mut self.stream);
        let room = buffer.remaining();
        if room <= READ_BYTES_MAX {
            ready!(stream.poll_read(context, buffer))?;
        } else {
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(READ_BYTES_MAX - 1));
            ready!(stream.poll_read(context, &mut part))?;
            let count = part.filled().len();
            buffer.advance(count);
        }
        self.is_at_eof = room > 0 && buffer.remaining() == room;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for EarlyResponseStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write(context, bytes.len(), |stream, context| {
            stream.poll_write(context, bytes)
        })
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = slices.iter().map(|slice| slice.len()).sum();
        self.write(context, length, |stream, context| {
            stream.poll_write_vectored(context, slices)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(context, (), |stream, context| stream.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
