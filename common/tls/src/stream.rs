//! The server side of a TLS connection, tuned to use as few records and system calls as possible.
//!
//! rustls buffers up to `UNSENT_BYTES_MAX` that the socket does not accept, and sends them with the next read or write.
//! Callers must flush to be sure that all bytes are sent.

use std::{
    io::{self, BufRead as _, Write as _},
    pin::Pin,
    task::{Context, Poll, ready},
};

use runtime::net::BoxStream;
use rustls::{HandshakeKind, ProtocolVersion, ServerConnection, pki_types::CertificateDer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum number of encrypted bytes waiting for the socket. They stay in the CPU cache until the kernel copies them.
const UNSENT_BYTES_MAX: usize = 128 << 10;
/// A client cannot read a record before it has all of it. While the congestion window is small, a full record would
/// often wait for the next round trip, so the first bytes of a connection go in small ones.
const SMALL_RECORD_BYTES: usize = 4 << 10;
const SMALL_RECORDS_MAX: u32 = 64;

/// A TLS connection as a stream of plaintext.
pub struct TlsStream {
    stream: BoxStream,
    tls: ServerConnection,
    /// Whether encrypted bytes are waiting for the socket.
    is_full: bool,
    /// How many small records were sent.
    small_records: u32,
    /// Whether `close_notify` was sent.
    is_closed: bool,
}

/// The negotiated parameters of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// The version: `"1.2"` or `"1.3"`.
    pub version: &'static str,
    /// Whether an earlier session was resumed.
    pub is_resumed: bool,
}

impl TlsStream {
    pub(super) fn new(stream: BoxStream, mut tls: ServerConnection) -> Self {
        tls.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        Self {
            stream,
            tls,
            is_full: false,
            small_records: 0,
            is_closed: false,
        }
    }

    /// Drives the handshake. Session tickets are sent with the first response.
    pub(super) fn poll_handshake(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.tls.is_handshaking() {
            ready!(self.poll_send(context))?;
            if ready!(self.poll_receive(context))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Checks whether ALPN has chosen HTTP/2.
    pub fn is_http2(&self) -> bool {
        self.tls.alpn_protocol() == Some(b"h2")
    }

    /// Returns the negotiated parameters. Call this after the handshake.
    pub fn session_info(&self) -> SessionInfo {
        SessionInfo {
            version: match self.tls.protocol_version() {
                Some(ProtocolVersion::TLSv1_2) => "1.2",
                _ => "1.3",
            },
            is_resumed: self.tls.handshake_kind() == Some(HandshakeKind::Resumed),
        }
    }

    /// Returns the server name that the client sent.
    pub fn server_name(&self) -> Option<&str> {
        self.tls.server_name()
    }

    /// Returns the binding of the connection, if the client is a connector.
    pub fn tunnel_binding(&self) -> Option<super::tunnel::Binding> {
        super::tunnel::binding(&self.tls)
    }

    /// Returns the client's certificate chain, leaf first.
    pub(super) fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        self.tls.peer_certificates()
    }

    /// Reads from the socket once and decrypts the bytes. Returns 0 if the client has closed its side.
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut socket = Socket(&mut self.stream, context);
        let count = match self.tls.read_tls(&mut socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Poll::Pending,
            read => read?,
        };
        if let Err(error) = self.tls.process_new_packets() {
            // Try to send the TLS alert for this error before failing.
            let _ = self.poll_send(context);
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, error)));
        }
        Poll::Ready(Ok(count))
    }

    /// Encrypts as much of `slices` as fits into the buffer, and returns its length.
    fn encrypt(&mut self, slices: &[io::IoSlice<'_>]) -> io::Result<usize> {
        let is_small = slices.iter().all(|slice| slice.len() <= SMALL_RECORD_BYTES);
        if is_small || self.small_records >= SMALL_RECORDS_MAX {
            return self.tls.writer().write_vectored(slices);
        }
        let mut taken = 0;
        for record in slices
            .iter()
            .flat_map(|slice| slice.chunks(SMALL_RECORD_BYTES))
        {
            let count = self.tls.writer().write(record)?;
            self.small_records += 1;
            taken += count;
            if count < record.len() {
                break;
            }
        }
        Ok(taken)
    }

    /// Writes all encrypted bytes.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_full = false;
        while self.tls.wants_write() {
            let mut socket = Socket(&mut self.stream, context);
            match self.tls.write_tls(&mut socket) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.is_full = true;
                    return Poll::Pending;
                }
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => written?,
            };
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let mut reader = self.tls.reader();
            match reader.fill_buf() {
                Ok(chunk) => {
                    let length = chunk.len().min(buffer.remaining());
                    buffer.put_slice(&chunk[..length]);
                    reader.consume(length);
                    return Poll::Ready(Ok(()));
                }
                // Many clients close without `close_notify`. HTTP has its own framing, so that is not an error.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Poll::Ready(Ok(()));
                }
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    return Poll::Ready(Err(error));
                }
                Err(_) => {}
            }
            if self.poll_receive(context)?.is_pending() {
                // Send buffered output while there is nothing to read, because the client may be waiting for it.
                if let Poll::Ready(sent) = self.poll_send(context) {
                    sent?;
                }
                return Poll::Pending;
            }
        }
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.is_full {
            ready!(self.poll_send(context))?;
        }
        let taken = self.encrypt(slices)?;
        if let Poll::Ready(sent) = self.poll_send(context) {
            sent?;
        }
        Poll::Ready(Ok(taken))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_closed {
            self.tls.send_close_notify();
            self.is_closed = true;
        }
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// A socket adapter for rustls, which expects `WouldBlock` instead of `Poll::Pending`.
struct Socket<'a, 'b>(&'a mut BoxStream, &'a mut Context<'b>);

fn pending_as_would_block<T>(done: Poll<io::Result<T>>) -> io::Result<T> {
    match done {
        Poll::Ready(done) => done,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}

impl io::Read for Socket<'_, '_> {
    fn read(&mut self, space: &mut [u8]) -> io::Result<usize> {
        let mut space = ReadBuf::new(space);
        pending_as_would_block(Pin::new(&mut *self.0).poll_read(self.1, &mut space))?;
        Ok(space.filled().len())
    }
}

impl io::Write for Socket<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        pending_as_would_block(Pin::new(&mut *self.0).poll_write(self.1, bytes))
    }

    fn write_vectored(&mut self, slices: &[io::IoSlice<'_>]) -> io::Result<usize> {
        pending_as_would_block(Pin::new(&mut *self.0).poll_write_vectored(self.1, slices))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
