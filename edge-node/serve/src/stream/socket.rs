//! The socket of a connection, or TLS over it, with a write timeout for clients that stop reading.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Buf;
use runtime::net::BoxStream;
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};

use super::timeout::Timeout;
use crate::{connection::Connection, floods::Flood};

pub(super) struct Socket {
    stream: BoxStream,
    /// The connection state, which records each read and write.
    connection: Arc<Connection>,
    /// The write timeout, which runs while a write is blocked on the client.
    stalled: Timeout,
}

impl Socket {
    pub(super) fn new(
        stream: BoxStream,
        connection: Arc<Connection>,
        write_timeout: Duration,
    ) -> Self {
        Self {
            stream,
            connection,
            stalled: Timeout::new(write_timeout),
        }
    }

    /// Replaces the underlying stream and returns the old one.
    pub(super) fn replace(&mut self, stream: BoxStream) -> BoxStream {
        std::mem::replace(&mut self.stream, stream)
    }

    pub(super) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if read.is_ready() {
            self.connection.note_progress(false);
        }
        read
    }

    pub(super) fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.note(&written);
        self.limit(written, context)
    }

    pub(super) fn poll_write_vectored(
        &mut self,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.note(&written);
        self.limit(written, context)
    }

    pub(super) fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// Writes all of `bytes`.
    pub(super) fn poll_write_all(
        &mut self,
        context: &mut Context<'_>,
        bytes: &mut impl Buf,
    ) -> Poll<io::Result<()>> {
        while bytes.has_remaining() {
            let count = ready!(self.poll_write(context, bytes.chunk()))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            bytes.advance(count);
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.limit(flushed, context)
    }

    pub(super) fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn note(&self, written: &Poll<io::Result<usize>>) {
        self.connection.note_progress(written.is_pending());
        if let Poll::Ready(Ok(count)) = written {
            self.connection.note_sent(*count);
        }
    }

    /// Returns the write result `written`, or a timeout error if writes have been blocked for too long.
    fn limit<T>(
        &mut self,
        written: Poll<io::Result<T>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        self.connection.set_write_blocked(written.is_pending());
        if written.is_pending() {
            let over = self.stalled.poll(context);
            if over.is_ready() {
                self.connection.set_flood(Flood::SlowReader);
            }
            return over;
        }
        self.stalled.stop();
        written
    }
}
