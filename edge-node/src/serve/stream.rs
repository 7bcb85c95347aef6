//! The stream of one connection, beneath hyper. hyper reads its requests from here and writes its answers here.
//!
//! The stream does what hyper does not: it ends connections of clients that take nothing or say nothing, finds flaws in
//! heads, writes nothing to clients that are not admitted, sends interim responses and answers plain requests on the
//! [fast path](super::fast_path). After an upgrade, it relays the connection to the next process.

mod answer_writer;
mod at_once;
mod frame_batch;
mod frames;
mod http2;
mod linger;
mod outgoing;
mod refusal;
mod refused_heads;
mod relay;
mod socket;
mod timeout;
mod unfinished;

#[cfg(test)]
mod tests;

pub(super) use self::{
    frames::{FrameLimits, RESETS_SHARE, WINDOW, WINDOW_S},
    linger::LINGER,
};

use std::{
    io,
    mem::MaybeUninit,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use cluster::{clients::Connected, net::BoxStream};
use tokio::io::{AsyncRead, ReadBuf};

use self::{
    answer_writer::AnswerWriter, frame_batch::FrameBatch, frames::Frames, linger::Linger,
    refused_heads::RefusedHeads, socket::Socket, timeout::Timeout,
};
use super::{
    connection::{Connection, NotHttp, Opened},
    fast_path::{LINE_BYTES_MAX, PendingAnswer, Session},
    framing::Scanner,
    guard::Guard,
    handover::Handover,
    limits::ConnectionLimits,
    preamble::has_proxy_header,
    unserved::Unserved,
};
use crate::metrics::Flood;

/// Most bytes per read while answers on the fast path are possible: more than most heads, and a few of them when a client
/// pipelines.
const READ_BYTES: usize = 4 << 10;

/// How a client begins that speaks TLS. It gets an answer in plain HTTP, which ends its handshake at once.
const TLS_HANDSHAKE: u8 = 22;

pub(super) struct ConnectionStream {
    socket: Socket,
    connection: Arc<Connection>,
    /// Counts it for its client, also while it is a tunnel, of which hyper's server does not know.
    _connected: Connected,
    /// Whether clients get nothing before they are admitted.
    is_gated: bool,
    scanner: Scanner,
    head_bytes_max: usize,
    /// The time for a head, where hyper does not see every head.
    head_timeout: Option<Timeout>,
    /// How many requests hyper has answered to the last byte.
    answered: u64,
    /// The first line of the request after so many others, for the case that hyper refuses it.
    line: (u64, Vec<u8>),
    /// Whether more of that line may come.
    is_within_line: bool,
    /// Whether hyper has refused a request: it gets no other.
    has_refused: bool,
    /// Is told of requests that the service does not get.
    unserved: Option<Arc<dyn Unserved>>,

    /// Read, and neither answered nor given to hyper.
    ahead: BytesMut,
    /// How many bytes of `ahead` are known to be no whole head; 0: nothing is known.
    partial: usize,
    /// Answers on the fast path; `None`: all requests are for hyper.
    session: Option<Box<dyn Session>>,
    /// The answer that the session has begun, and how many bytes of `ahead` are the head of its request.
    pending: Option<(PendingAnswer, usize)>,
    writer: AnswerWriter,

    /// The rest of an interim response, or of the answer in the place of hyper's refusal.
    interim: Bytes,
    /// Writes of hyper over HTTP/2; `None` on HTTP/1.
    frames: Option<FrameBatch>,
    /// What the client sends over HTTP/2; `None` on HTTP/1, and on listeners that are not public.
    from_client: Option<Frames>,
    refused_heads: RefusedHeads,
    frame_limits: Option<FrameLimits>,
    /// `None` on listeners that are not public.
    guard: Option<Guard>,
    linger: Option<Linger>,
    /// Where the next request goes once another process has taken over.
    handover: Option<Handover>,
    relayed: Option<Relayed>,
}

/// The connection on its way through another process; it comes back if no process takes it.
type Relayed = Pin<Box<dyn Future<Output = Option<(BoxStream, BytesMut)>> + Send>>;

impl ConnectionStream {
    pub(super) fn new(
        opened: Opened,
        limits: &ConnectionLimits,
        connection: Arc<Connection>,
        session: Option<Box<dyn Session>>,
    ) -> Self {
        let head_timeout = session.is_some().then(|| Timeout::new(limits.head_timeout));
        let guard = limits.guard.as_ref();
        let frame_limits = guard.map(|guard| guard.frames(&connection.arrival));
        Self {
            socket: Socket::new(opened.stream, connection.clone(), limits.write_timeout),
            connection,
            _connected: opened.connected,
            is_gated: limits.gated,
            scanner: Scanner::new(limits.head_bytes_max),
            head_bytes_max: limits.head_bytes_max,
            head_timeout,
            answered: 0,
            line: (0, Vec::new()),
            is_within_line: false,
            has_refused: false,
            unserved: limits.unserved.clone(),
            ahead: opened.ahead,
            partial: 0,
            session,
            pending: None,
            writer: AnswerWriter::default(),
            interim: Bytes::new(),
            frames: None,
            from_client: None,
            refused_heads: RefusedHeads::default(),
            frame_limits,
            guard: guard.cloned(),
            linger: None,
            handover: limits.handover.clone(),
            relayed: None,
        }
    }
}

/// Requests on their way in.
impl ConnectionStream {
    /// Whether hyper has whole requests only, and has answered all of them to the last byte. Then the next byte begins
    /// a request, and the fast path may answer.
    fn is_between_requests(&self) -> bool {
        self.session.is_some()
            && self.scanner.whole_requests() == Some(self.answered)
            && !self.connection.is_tunnel()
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
        self.follow(&buffer.filled()[before..]);
        self.check_frames(context)?;
        read
    }

    /// Reads the beginning of a request, and answers it if possible. `true`: hyper has something to read, or the end.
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
            // The end; hyper gets what there is before it.
            self.give_ahead(buffer);
            self.session = None;
            return Poll::Ready(Ok(true));
        }
        if self.must_relay() {
            self.ahead.extend_from_slice(read);
            self.relay();
        } else if self.ahead.is_empty() {
            let (rest, is_for_hyper) = self.answer_at_once(context, read)?;
            if is_for_hyper && rest.len() <= buffer.remaining() {
                self.follow(rest);
                buffer.put_slice(rest);
                return Poll::Ready(Ok(true));
            }
            if !rest.is_empty() {
                // The silence before a head does not count for its time.
                self.restart_head_timeout();
            }
            // An answer that was begun is polled before anything is read.
            self.ahead.extend_from_slice(rest);
        } else {
            self.ahead.extend_from_slice(read);
        }
        Poll::Ready(Ok(false))
    }

    /// Gives hyper the bytes that were read ahead, as far as there is room.
    fn give_ahead(&mut self, buffer: &mut ReadBuf<'_>) {
        let length = self.ahead.len().min(buffer.remaining());
        let bytes = self.ahead.split_to(length);
        self.follow(&bytes);
        buffer.put_slice(&bytes);
    }

    /// Looks at bytes that hyper gets.
    fn follow(&mut self, bytes: &[u8]) {
        if self.scanner.is_at_start() {
            if bytes.starts_with(b"PRI * HTTP/2") {
                self.begin_http2();
            } else if bytes.first() == Some(&TLS_HANDSHAKE) {
                self.connection.begins_with(NotHttp::Tls);
            } else if has_proxy_header(bytes) {
                self.connection.begins_with(NotHttp::ProxyHeader);
            }
        }
        if self.is_between_requests() {
            self.line.0 = self.answered;
            self.line.1.clear();
            self.is_within_line = true;
        }
        if self.is_within_line {
            // hyper first reads a few bytes by themselves, to tell HTTP/2 from HTTP/1.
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
        self.follow_frames(bytes);
    }

    /// Fails when the client has owed a request for too long.
    fn poll_head_timeout<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        // While an answer is owed it is not the client's turn; an HTTP/2 connection may be silent between heads for as long
        // as its client's system gives a sign of life.
        let frames = self.from_client.as_ref();
        let is_within_frames = frames.is_some_and(Frames::is_within_head);
        let owes = self.scanner.owes(self.answered) && !self.connection.is_tunnel();
        let over = match &mut self.head_timeout {
            Some(timeout) if owes || is_within_frames => timeout.poll(context),
            _ => Poll::Pending,
        };
        let is_within_head = is_within_frames || self.scanner.is_within_head();
        if over.is_ready() && (is_within_head || !self.ahead.is_empty()) {
            self.connection.reaches(Flood::SlowHead);
        }
        over
    }

    /// The client's turn begins.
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
        let this = &mut *self;
        let turn = this.connection.turn();
        if this.refused_heads.are_due(turn) {
            this.tell_refused_heads();
        }
        if this.frames.as_ref().is_some_and(|f| f.is_due(turn))
            && let Poll::Ready(written) = this.poll_frames(context)
        {
            written?;
        }
        loop {
            if ready!(this.poll_relayed(context)) {
                return Poll::Ready(Ok(()));
            }
            ready!(this.poll_answer(context))?;
            let was_pending = this.pending.is_some();
            if was_pending && ready!(this.poll_pending(context))? {
                continue;
            }
            let mut is_for_hyper = !this.ahead.is_empty();
            if is_for_hyper && !was_pending && this.is_between_requests() {
                if this.must_relay() {
                    this.relay();
                    continue;
                }
                is_for_hyper = false;
                if this.may_have_head() {
                    let ahead = this.ahead.split().freeze();
                    let rest;
                    (rest, is_for_hyper) = this.answer_at_once(context, &ahead)?;
                    this.ahead.extend_from_slice(rest);
                    if this.writer.is_writing() || this.pending.is_some() {
                        continue;
                    }
                }
                if !is_for_hyper {
                    this.partial = this.ahead.len();
                }
            }
            if is_for_hyper {
                this.give_ahead(buffer);
                return Poll::Ready(this.check_frames(context));
            }
            if !this.is_between_requests() {
                return this.poll_read_for_hyper(context, buffer);
            }
            if ready!(this.poll_read_request(context, buffer))? {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl Drop for ConnectionStream {
    fn drop(&mut self) {
        self.end_answer();
        self.tell_unfinished();
    }
}
