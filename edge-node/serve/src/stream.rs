//! The stream of one connection, beneath hyper or h2, which read requests from it and write responses to it.
//!
//! The stream does what hyper does not: it times out clients that stop reading or sending, finds flaws in request
//! headers, writes nothing to clients that are not admitted, sends interim responses, and serves plain requests on the
//! [fast path](super::fast_path). After an upgrade, it hands the connection over to the new process.

mod fast_requests;
mod frame_batch;
mod frames;
mod handover;
mod http2;
mod linger;
mod outgoing;
mod refusal;
mod rejected_requests;
mod response_writer;
mod socket;
mod timeout;
mod unfinished;

#[cfg(test)]
mod tests;

pub(super) use self::frames::{RESETS_SHARE, WINDOW, WINDOW_S};

use std::{
    io,
    mem::MaybeUninit,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use runtime::{clients::ConnectionGuard, net::BoxStream};
use tokio::io::{AsyncRead, ReadBuf};

use self::{
    frame_batch::FrameBatch, frames::FrameTracker, linger::Linger,
    rejected_requests::RejectedRequests, response_writer::ResponseWriter, socket::Socket,
    timeout::Timeout,
};
use super::{
    connection::{Connection, NotHttp, OpenedConnection},
    fast_path::{LINE_BYTES_MAX, Session},
    handover::Handover,
    limits::ConnectionLimits,
    preamble::has_proxy_header,
    protection::{FloodProtection, FrameLimits},
    unserved::UnservedRecorder,
};
use crate::{connection::framing::Scanner, floods::Flood};

/// Maximum bytes per read while the fast path is possible: more than most header blocks, and enough for a few pipelined
/// ones.
const READ_BYTES: usize = 4 << 10;

/// The first byte of a TLS handshake. A client that sends it to a plain HTTP port gets an HTTP response, which ends its
/// handshake immediately.
const TLS_HANDSHAKE: u8 = 22;

pub(super) struct ConnectionStream {
    socket: Socket,
    connection: Arc<Connection>,
    /// The guard that counts the connection against its client's limit, even as a tunnel, which hyper's server no
    /// longer tracks.
    _connected: ConnectionGuard,
    /// Whether clients get nothing before they are admitted.
    is_gated: bool,
    scanner: Scanner,
    head_bytes_max: usize,
    /// The timeout for request headers; set only if hyper does not see every request and so cannot enforce it.
    head_timeout: Option<Timeout>,
    /// Number of responses that hyper has written completely.
    responses_written: u64,
    /// The number of earlier requests and the current request line, kept in case hyper rejects the request.
    line: (u64, Vec<u8>),
    /// Whether more of the request line may follow.
    is_within_line: bool,
    /// Whether hyper has rejected a request; it then gets no further ones.
    has_refused: bool,
    /// The recorder of requests that do not reach the service.
    unserved: Option<Arc<dyn UnservedRecorder>>,

    /// The first bytes for hyper or h2, which were read to choose between them.
    peeked: Vec<u8>,
    /// Bytes that were read, but neither served nor passed to hyper.
    buffered: BytesMut,
    /// Number of bytes of `buffered` known not to contain a complete header block; 0: unknown.
    partial: usize,
    /// The fast-path session; `None` if all requests go to hyper.
    session: Option<Box<dyn Session>>,
    writer: ResponseWriter,

    /// The unwritten rest of an interim response, or of the response that replaces hyper's rejection.
    interim: Bytes,
    /// The batch of h2's HTTP/2 writes; `None` on HTTP/1.
    frames: Option<FrameBatch>,
    /// The tracker of the client's HTTP/2 frames; `None` on HTTP/1 and on non-public listeners.
    client_frames: Option<FrameTracker>,
    rejected_requests: RejectedRequests,
    frame_limits: Option<FrameLimits>,
    /// Flood protection; `None` on non-public listeners.
    protection: Option<FloodProtection>,
    linger: Option<Linger>,
    /// The handover for the next request once another process has taken over.
    handover: Option<Handover>,
    handed_over: Option<HandoverFuture>,
}

/// A future that hands the connection over to another process, and returns it if no process accepts it.
type HandoverFuture = Pin<Box<dyn Future<Output = Option<(BoxStream, BytesMut)>> + Send>>;

impl ConnectionStream {
    pub(super) fn new(
        opened: OpenedConnection,
        limits: &ConnectionLimits,
        connection: Arc<Connection>,
        session: Option<Box<dyn Session>>,
    ) -> Self {
        let head_timeout = session.is_some().then(|| Timeout::new(limits.head_timeout));
        let protection = limits.protection.as_ref();
        let frame_limits =
            protection.map(|protection| protection.frame_limits(&connection.arrival));
        Self {
            socket: Socket::new(opened.stream, connection.clone(), limits.write_timeout),
            connection,
            _connected: opened.connected,
            is_gated: limits.gated,
            scanner: Scanner::new(limits.head_bytes_max),
            head_bytes_max: limits.head_bytes_max,
            head_timeout,
            responses_written: 0,
            line: (0, Vec::new()),
            is_within_line: false,
            has_refused: false,
            unserved: limits.unserved.clone(),
            peeked: Vec::new(),
            buffered: opened.buffered,
            partial: 0,
            session,
            writer: ResponseWriter::default(),
            interim: Bytes::new(),
            frames: None,
            client_frames: None,
            rejected_requests: RejectedRequests::default(),
            frame_limits,
            protection: protection.cloned(),
            linger: None,
            handover: limits.handover.clone(),
            handed_over: None,
        }
    }
}

/// Reading requests.
impl ConnectionStream {
    /// Checks whether hyper has received only complete requests and has written all their responses. If so, the next
    /// byte starts a request, which the fast path may serve.
    fn is_between_requests(&self) -> bool {
        self.session.is_some()
            && self.scanner.whole_requests() == Some(self.responses_written)
            && !self.connection.is_tunnel()
    }

    /// Reads the next bytes that the fast path does not serve.
    fn poll_receive(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let turn = self.connection.turn();
        if self.rejected_requests.are_due(turn) {
            self.report_rejected_requests();
        }
        if self.frames.as_ref().is_some_and(|f| f.is_due(turn))
            && let Poll::Ready(written) = self.poll_frames(context)
        {
            written?;
        }
        loop {
            if ready!(self.poll_handed_over(context)) {
                return Poll::Ready(Ok(()));
            }
            ready!(self.poll_response(context))?;
            let mut is_for_hyper = !self.buffered.is_empty();
            if is_for_hyper && self.is_between_requests() {
                if self.must_hand_over() {
                    self.hand_over();
                    continue;
                }
                is_for_hyper = false;
                if self.may_have_head() {
                    let buffered = self.buffered.split().freeze();
                    let rest;
                    (rest, is_for_hyper) = self.serve_fast_path(context, &buffered)?;
                    self.buffered.extend_from_slice(rest);
                    if self.writer.is_writing() {
                        continue;
                    }
                }
                if !is_for_hyper {
                    self.partial = self.buffered.len();
                }
            }
            if is_for_hyper {
                self.read_buffered(buffer);
                return Poll::Ready(self.check_frames(context));
            }
            if !self.is_between_requests() {
                return self.poll_read_for_hyper(context, buffer);
            }
            if ready!(self.poll_read_request(context, buffer))? {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Reads more of a message for hyper.
    fn poll_read_for_hyper(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = self.socket.poll_read(context, buffer);
        if read.is_pending() {
            return self.poll_head_timeout(context);
        }
        self.inspect(&buffer.filled()[before..]);
        self.check_frames(context)?;
        read
    }

    /// Reads the start of a request, and serves it if possible. Returns true if hyper has data or EOF to read.
    fn poll_read_request(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<bool>> {
        let mut space = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut read = ReadBuf::uninit(&mut space);
        match self.socket.poll_read(context, &mut read) {
            Poll::Pending => return self.poll_head_timeout(context),
            Poll::Ready(result) => result?,
        }
        let read = read.filled();
        if read.is_empty() {
            // The client has closed its side. Give hyper the buffered bytes before the EOF.
            self.read_buffered(buffer);
            self.session = None;
            return Poll::Ready(Ok(true));
        }
        if self.must_hand_over() {
            self.buffered.extend_from_slice(read);
            self.hand_over();
        } else if self.buffered.is_empty() {
            let (rest, is_for_hyper) = self.serve_fast_path(context, read)?;
            if is_for_hyper && rest.len() <= buffer.remaining() {
                self.inspect(rest);
                buffer.put_slice(rest);
                return Poll::Ready(Ok(true));
            }
            if !rest.is_empty() {
                // Idle time before a request does not count towards its header timeout.
                self.restart_head_timeout();
            }
            self.buffered.extend_from_slice(rest);
        } else {
            self.buffered.extend_from_slice(read);
        }
        Poll::Ready(Ok(false))
    }

    /// Gives hyper the bytes that were read ahead, as far as there is room.
    fn read_buffered(&mut self, buffer: &mut ReadBuf<'_>) {
        let length = self.buffered.len().min(buffer.remaining());
        let bytes = self.buffered.split_to(length);
        self.inspect(&bytes);
        buffer.put_slice(&bytes);
    }

    /// Inspects the bytes that are passed to hyper.
    fn inspect(&mut self, bytes: &[u8]) {
        if self.scanner.is_at_start() {
            if bytes.starts_with(b"PRI * HTTP/2") {
                self.begin_http2();
            } else if bytes.first() == Some(&TLS_HANDSHAKE) {
                self.connection.set_not_http(NotHttp::Tls);
            } else if has_proxy_header(bytes) {
                self.connection.set_not_http(NotHttp::ProxyHeader);
            }
        }
        if self.is_between_requests() {
            self.line.0 = self.responses_written;
            self.line.1.clear();
            self.is_within_line = true;
        }
        if self.is_within_line {
            // The request line may span several reads: the first has only a few bytes, to tell HTTP/2 from HTTP/1.
            let end = bytes.iter().position(|byte| *byte == b'\n');
            let line = &bytes[..end.unwrap_or(bytes.len())];
            let room = LINE_BYTES_MAX - self.line.1.len();
            (self.line.1).extend_from_slice(&line[..line.len().min(room)]);
            self.is_within_line = end.is_none() && self.line.1.len() < LINE_BYTES_MAX;
        }
        if !self.connection.is_tunnel()
            && let Some(flawed) = self.scanner.scan(bytes)
        {
            self.connection.set_flawed(flawed);
        }
        self.scan_frames(bytes);
    }

    /// Fails when the header timeout expires.
    fn poll_head_timeout<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        // The timeout does not run while a response is pending. An HTTP/2 connection may be idle between requests as
        // long as the client's system answers keep-alive probes.
        let frames = self.client_frames.as_ref();
        let is_within_frames = frames.is_some_and(FrameTracker::is_within_head);
        let awaits_request =
            self.scanner.awaits_request(self.responses_written) && !self.connection.is_tunnel();
        let expired = match &mut self.head_timeout {
            Some(timeout) if awaits_request || is_within_frames => timeout.poll(context),
            _ => Poll::Pending,
        };
        let is_within_head = is_within_frames || self.scanner.is_within_head();
        if expired.is_ready() && (is_within_head || !self.buffered.is_empty()) {
            self.connection.set_flood(Flood::SlowHead);
        }
        expired
    }

    /// Restarts the header timeout.
    fn restart_head_timeout(&mut self) {
        if let Some(timeout) = &mut self.head_timeout {
            timeout.restart();
        }
    }
}

impl AsyncRead for ConnectionStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.peeked.is_empty() {
            return self.poll_receive(context, buffer);
        }
        let length = self.peeked.len().min(buffer.remaining());
        buffer.put_slice(self.peeked.drain(..length).as_slice());
        Poll::Ready(Ok(()))
    }
}

impl Drop for ConnectionStream {
    fn drop(&mut self) {
        self.end_response();
        self.report_unfinished();
    }
}
