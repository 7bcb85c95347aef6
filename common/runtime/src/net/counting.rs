//! A stream that counts its bytes.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::BoxStream;

/// Receives the byte counts of a [`CountingStream`].
pub trait ByteCounter: Unpin {
    /// Counts bytes that were read.
    fn count_read(&mut self, _bytes: u64) {}

    /// Counts a write. `bytes` is 0 if the write is pending or has failed.
    fn count_written(&mut self, bytes: u64);
}

/// A `u64` counts the bytes that were written.
impl ByteCounter for &mut u64 {
    fn count_written(&mut self, bytes: u64) {
        **self += bytes;
    }
}

/// Bytes read from a connection, in total and as of its last write. They distinguish a reused connection that closed on
/// its keep-alive timeout from a truncated response.
#[derive(Default)]
pub struct ReadCounter {
    read: AtomicU64,
    /// One plus the number of bytes that had been read at the time of the last write; 0 before the first write.
    read_at_write: AtomicU64,
}

impl ReadCounter {
    /// Returns the number of bytes read from the connection.
    pub fn bytes_read(&self) -> u64 {
        self.read.load(Relaxed)
    }

    /// Checks whether nothing was read since the last write.
    pub fn awaits_reply(&self) -> bool {
        self.read.load(Relaxed) + 1 == self.read_at_write.load(Relaxed)
    }

    /// Checks whether the connection has delivered bytes, but none since the last write.
    pub fn is_reused_without_response(&self) -> bool {
        self.bytes_read() > 0 && self.awaits_reply()
    }

    /// Checks whether the connection has delivered bytes before the first write.
    pub fn has_unsolicited_data(&self) -> bool {
        self.read.load(Relaxed) > 0 && self.read_at_write.load(Relaxed) == 0
    }
}

impl ByteCounter for Arc<ReadCounter> {
    fn count_read(&mut self, bytes: u64) {
        self.read.fetch_add(bytes, Relaxed);
    }

    fn count_written(&mut self, _: u64) {
        self.read_at_write.store(self.bytes_read() + 1, Relaxed);
    }
}

/// A stream that reports its reads and writes to a counter.
pub struct CountingStream<C = Arc<ReadCounter>> {
    stream: BoxStream,
    counter: C,
}

impl CountingStream {
    /// Wraps `stream` with a new [`ReadCounter`].
    pub fn new(stream: BoxStream) -> (Self, Arc<ReadCounter>) {
        let counter = Arc::<ReadCounter>::default();
        (Self::with(stream, counter.clone()), counter)
    }
}

impl<C: ByteCounter> CountingStream<C> {
    /// Wraps `stream` with this `counter`.
    pub fn with(stream: BoxStream, counter: C) -> Self {
        Self { stream, counter }
    }

    fn counted(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.counter.count_written(match written {
            Poll::Ready(Ok(bytes)) => bytes as u64,
            _ => 0,
        });
        written
    }
}

impl<C: ByteCounter> AsyncRead for CountingStream<C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let bytes = buffer.filled().len() - before;
        self.counter.count_read(bytes as u64);
        Poll::Ready(Ok(()))
    }
}

impl<C: ByteCounter> AsyncWrite for CountingStream<C> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.counted(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.counted(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
