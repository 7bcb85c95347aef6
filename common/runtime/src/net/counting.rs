//! A count of the bytes that a connection has delivered.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::BoxStream;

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

/// A stream with a [`ReadCounter`].
pub struct CountingStream {
    stream: BoxStream,
    counter: Arc<ReadCounter>,
}

impl CountingStream {
    /// Wraps `stream`.
    pub fn new(stream: BoxStream) -> (Self, Arc<ReadCounter>) {
        let counter = Arc::<ReadCounter>::default();
        let counting = Self {
            stream,
            counter: counter.clone(),
        };
        (counting, counter)
    }

    fn record_write(&self) {
        self.counter
            .read_at_write
            .store(self.counter.read.load(Relaxed) + 1, Relaxed);
    }
}

impl AsyncRead for CountingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.counter
            .read
            .fetch_add((buffer.filled().len() - before) as u64, Relaxed);
        polled
    }
}

impl AsyncWrite for CountingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.record_write();
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.record_write();
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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
