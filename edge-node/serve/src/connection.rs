//! The state of one accepted connection, shared between its stream, its listener and its service.

pub mod country;
pub mod framing;
pub mod interim_responses;
pub(crate) mod observer;
pub(crate) mod priority;
pub mod protocol;
pub(crate) mod response_headers;
pub(crate) mod responses;

use std::{
    any::Any,
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Waker,
};

use bytes::BytesMut;
use http::{Request, Version};
use link::LinkPeer;
use runtime::{clients::ConnectionGuard, label, net::BoxStream};
use serde::{Deserialize, Serialize};
use tls::stream::SessionInfo;
use tokio::sync::Notify;

use self::{
    framing::Flaw,
    interim_responses::{Channel, InterimQueue, InterimSender},
    priority::scheduler::Scheduler,
    responses::{ResponseCounts, ResponseGuard},
};
use super::body::RequestBody;
use crate::{
    connection::{country::LastCountry, protocol::ProtocolVersions},
    floods::Flood,
};

/// The addresses and TLS state of an incoming connection. After an upgrade, the old process sends this to the new one.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ConnectionInfo {
    /// The client's address.
    pub from: SocketAddr,
    /// The address that the client connected to; its port is the one that visitors see.
    pub to: SocketAddr,
    /// Whether the visitor uses TLS, to this node or to the proxy in front of it.
    pub is_tls: bool,
    /// The TLS version, if this node terminates TLS.
    pub tls: Option<TlsVersion>,
    /// The proxy that supplied these values in a PROXY header, if any.
    pub proxy: Option<IpAddr>,
}

label! {
    /// A TLS version that this node supports.
    #[derive(Serialize, Deserialize)]
    pub enum TlsVersion {
        /// TLS 1.2.
        V12 = "1.2",
        /// TLS 1.3.
        V13 = "1.3",
    }
}

impl TlsVersion {
    /// Returns the name used in access logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::V12 => "TLSv1.2",
            Self::V13 => "TLSv1.3",
        }
    }
}

impl From<SessionInfo> for TlsVersion {
    fn from(agreed: SessionInfo) -> Self {
        let is_it = |version: &Self| version.label() == agreed.version;
        Self::ALL.into_iter().find(is_it).unwrap_or(Self::V13)
    }
}

/// A connection that is ready for HTTP.
pub(super) struct OpenedConnection {
    pub(super) stream: BoxStream,
    pub(super) arrival: ConnectionInfo,
    /// HTTP bytes that were already read.
    pub(super) buffered: BytesMut,
    /// Whether ALPN has chosen HTTP/2.
    pub(super) must_be_http2: bool,
    /// The node at the other end of a link.
    pub(super) node: Option<LinkPeer>,
    /// The guard that counts the connection against its client's limit.
    pub(super) connected: ConnectionGuard,
}

impl OpenedConnection {
    /// Wraps a stream from which no HTTP has been read yet.
    pub(super) fn new(stream: BoxStream, arrival: ConnectionInfo) -> Self {
        Self {
            stream,
            arrival,
            buffered: BytesMut::new(),
            must_be_http2: false,
            node: None,
            connected: ConnectionGuard::default(),
        }
    }

    /// Creates the shared state of this connection.
    pub(super) fn connection(&self) -> Connection {
        let mut connection = Connection::new(self.arrival);
        connection.node.clone_from(&self.node);
        if connection.node.is_some() {
            // The TLS handshake of a link has authenticated the other node, so it may get responses.
            connection.admit();
        }
        connection
    }
}

/// One accepted connection.
#[derive(Debug)]
pub struct Connection {
    /// The addresses and TLS state.
    pub arrival: ConnectionInfo,
    /// The origin login bound to this connection, once its visitor has started one. From then on, any response may
    /// depend on it. Only the handler knows its type.
    pub login: OnceLock<Box<dyn Any + Send + Sync>>,
    /// The country of the connection's last visitor.
    pub country: LastCountry,
    /// The node at the other end, if the connection is a link.
    pub node: Option<LinkPeer>,

    is_admitted: AtomicBool,
    is_http2: AtomicBool,
    /// Whether the connection has switched to another protocol.
    is_tunnel: AtomicBool,
    not_http: OnceLock<NotHttp>,

    /// Number of HTTP/2 requests that reached the service, including those served immediately.
    calls: AtomicU64,
    /// Number of requests that hyper has passed to the service.
    requests: AtomicU64,
    responses: Arc<ResponseCounts>,
    /// The number and flaw of the first malformed request. The connection is then closed, so later ones do not matter.
    first_flaw: OnceLock<(u64, Flaw)>,
    pub(super) interim: Arc<InterimQueue>,
    /// The scheduler of responses; set on HTTP/2 connections of visitors.
    pub(super) scheduler: OnceLock<Arc<Scheduler>>,
    /// Whether the last write or flush is blocked on the client.
    is_write_blocked: AtomicBool,

    /// Whether a streamed fast-path response or a handover, unknown to hyper, is in progress.
    has_pending_fast_response: AtomicBool,
    fast_response_ended: Notify,

    /// Number of times the connection's task has been polled.
    turns: AtomicU64,
    /// A counter that grows with each read and write, and is odd while a write is blocked on the client. Only the
    /// connection's task writes it.
    progress: AtomicU64,
    /// Bytes sent to the client. Only the connection's task writes it.
    bytes_sent: AtomicU64,
    /// The flood protection limit that the connection hit and is closed for.
    flood: OnceLock<Flood>,
    /// Whether the connection was asked to free its slot.
    is_eviction_requested: AtomicBool,
    /// Whether the connection must close after its pending responses, idle or not.
    is_closing: AtomicBool,
    /// Whether the connection must close without finishing its pending responses.
    is_aborted: AtomicBool,
    close_requested: Notify,
}

/// An unexpected protocol at the start of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NotHttp {
    /// A TLS handshake.
    Tls,
    /// A PROXY header from a source that is not configured to send one.
    ProxyHeader,
}

/// Maximum number of responses per connection that are read ahead from disk, at up to 3 MiB each. A client that
/// requests more at once, as over HTTP/2, may leave most of them unread.
const READ_AHEAD_RESPONSES_MAX: u64 = 32;

/// The event that a connection is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitingFor {
    /// The next request.
    Request,
    /// The client, which has to read the available response data.
    Client,
    /// A response from this node, or the other end of a tunnel.
    Response,
}

/// The methods that the HTTP service calls.
impl Connection {
    /// Marks the client as authorized. A gated listener sends nothing on the connection until then.
    pub fn admit(&self) {
        self.is_admitted.store(true, Ordering::Release);
    }

    /// Returns the protocol versions of a request with this HTTP version.
    pub fn protocol_versions(&self, version: Version) -> ProtocolVersions {
        ProtocolVersions {
            protocol: version.into(),
            tls: self.arrival.tls,
        }
    }

    /// Returns the flaw found in the next request's raw headers, which parsing has since hidden. Must be called once
    /// per request, in order.
    pub fn next_flaw(&self) -> Option<Flaw> {
        let number = self.requests.fetch_add(1, Ordering::AcqRel) + 1;
        let &(flawed, flaw) = self.first_flaw.get()?;
        (flawed == number).then_some(flaw)
    }

    /// Checks whether the client has so many pending requests that further responses should not be read ahead.
    pub fn has_many_pending(&self) -> bool {
        self.pending_responses() > READ_AHEAD_RESPONSES_MAX
    }

    /// Returns the guard for a response. Call it once per request and keep the guard until the response has ended:
    /// fast-path responses wait for all others.
    pub fn begin_response(&self) -> ResponseGuard {
        self.responses.begin()
    }

    /// Marks the connection as a tunnel, which carries no HTTP and is not scanned. Call it before returning the 101.
    pub fn set_tunnel(&self) {
        self.is_tunnel.store(true, Ordering::Release);
    }

    /// Returns a sender of interim responses for the newest `request`, if its HTTP version supports them.
    pub fn interim(&self, request: &mut Request<RequestBody>) -> Option<InterimSender> {
        let channel = match request.version() {
            Version::HTTP_11 => {
                Channel::Http1(self.interim.clone(), self.requests.load(Ordering::Acquire))
            }
            Version::HTTP_2 => Channel::Http2(request.body_mut().interim.take()?),
            _ => return request.extensions_mut().remove(),
        };
        Some(InterimSender(channel))
    }
}

/// The methods that the connection's stream, the server and the listener call.
impl Connection {
    pub(super) fn new(arrival: ConnectionInfo) -> Self {
        Self {
            arrival,
            login: OnceLock::new(),
            country: LastCountry::default(),
            node: None,
            is_admitted: AtomicBool::new(false),
            is_http2: AtomicBool::new(false),
            is_tunnel: AtomicBool::new(false),
            not_http: OnceLock::new(),
            calls: AtomicU64::new(0),
            requests: AtomicU64::new(0),
            responses: Arc::default(),
            first_flaw: OnceLock::new(),
            interim: Arc::default(),
            scheduler: OnceLock::new(),
            is_write_blocked: AtomicBool::new(false),
            has_pending_fast_response: AtomicBool::new(false),
            fast_response_ended: Notify::new(),
            turns: AtomicU64::new(0),
            progress: AtomicU64::new(0),
            bytes_sent: AtomicU64::new(0),
            flood: OnceLock::new(),
            is_eviction_requested: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
            is_aborted: AtomicBool::new(false),
            close_requested: Notify::new(),
        }
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.is_admitted.load(Ordering::Acquire)
    }

    pub(super) fn is_http2(&self) -> bool {
        self.is_http2.load(Ordering::Acquire)
    }

    pub(super) fn set_http2(&self) {
        self.is_http2.store(true, Ordering::Release);
    }

    pub(super) fn is_tunnel(&self) -> bool {
        self.is_tunnel.load(Ordering::Acquire)
    }

    pub(super) fn not_http(&self) -> Option<NotHttp> {
        self.not_http.get().copied()
    }

    /// Records that the connection started with something other than HTTP. Only the first call counts.
    pub(super) fn set_not_http(&self, not_http: NotHttp) {
        let _ = self.not_http.set(not_http);
    }

    /// Records the number (from 1) and the flaw of a flawed request. Only the first call counts.
    pub(super) fn set_flawed(&self, flawed: (u64, Flaw)) {
        let _ = self.first_flaw.set(flawed);
    }

    /// Counts an HTTP/2 request that reaches the service.
    pub(super) fn note_call(&self) {
        self.calls.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of HTTP/2 requests that reached the service.
    pub(super) fn calls(&self) -> u64 {
        self.calls.load(Ordering::Relaxed)
    }

    /// Checks whether any request on this connection was malformed.
    pub(super) fn is_flawed(&self) -> bool {
        self.first_flaw.get().is_some()
    }

    /// Records the flood protection limit for which the connection is closed. Only the first call counts.
    pub(super) fn set_flood(&self, limit: Flood) {
        let _ = self.flood.set(limit);
    }

    pub(super) fn flood(&self) -> Option<Flood> {
        self.flood.get().copied()
    }

    /// Returns the number of responses that hyper has sent or dropped.
    pub(super) fn responses_ended(&self) -> u64 {
        self.responses.ended()
    }

    /// Checks whether the service has received exactly `requests` requests, and none of them opened a tunnel.
    pub(super) fn has_received(&self, requests: u64) -> bool {
        self.requests.load(Ordering::Acquire) == requests && !self.is_tunnel()
    }

    /// Checks whether every request has its response and the connection is not a tunnel.
    pub(super) fn all_responses_ended(&self) -> bool {
        self.has_received(self.responses_ended()) && !self.has_pending_fast_response()
    }

    pub(super) fn has_pending_fast_response(&self) -> bool {
        self.has_pending_fast_response.load(Ordering::Acquire)
    }

    pub(super) fn begin_fast_response(&self) {
        self.has_pending_fast_response
            .store(true, Ordering::Release);
    }

    pub(super) fn end_fast_response(&self) {
        self.has_pending_fast_response
            .store(false, Ordering::Release);
        self.fast_response_ended.notify_one();
    }

    /// Returns the number of the current poll (turn) of the connection's task.
    pub(super) fn turn(&self) -> u64 {
        self.turns.load(Ordering::Relaxed)
    }

    /// Counts a new poll (turn) of the connection's task. Only that task calls this.
    pub(super) fn begin_turn(&self) {
        self.turns.store(self.turn() + 1, Ordering::Relaxed);
    }

    /// Ends a poll of the connection's task, which `waker` wakes. Unless a write is blocked, h2 has written all it can,
    /// so further responses may send.
    pub(super) fn end_turn(&self, waker: &Waker) {
        if let Some(scheduler) = self.scheduler.get()
            && !self.is_write_blocked.load(Ordering::Relaxed)
        {
            scheduler.next_round(waker);
        }
    }

    pub(super) fn set_write_blocked(&self, is_blocked: bool) {
        self.is_write_blocked.store(is_blocked, Ordering::Relaxed);
    }

    /// Records a read or a write. `is_stuck` means that the write blocked on the client.
    pub(super) fn note_progress(&self, is_stuck: bool) {
        let progress = self.progress.load(Ordering::Relaxed);
        let next = (progress | 1) + 1 + u64::from(is_stuck);
        self.progress.store(next, Ordering::Relaxed);
    }

    /// Records that `bytes` more bytes were sent to the client.
    pub(super) fn note_sent(&self, bytes: usize) {
        let taken = self.bytes_sent.load(Ordering::Relaxed);
        self.bytes_sent
            .store(taken + bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn bytes_sent(&self) -> u64 {
        self.bytes_sent.load(Ordering::Relaxed)
    }

    /// Returns the progress counter if the connection is waiting for its next request.
    pub(super) fn idle_progress(&self) -> Option<u64> {
        let progress = self.progress.load(Ordering::Relaxed);
        (self.waits_for() == WaitingFor::Request).then_some(progress)
    }

    /// Returns the event that the connection is waiting for.
    pub(super) fn waits_for(&self) -> WaitingFor {
        let is_stuck = !self.progress.load(Ordering::Relaxed).is_multiple_of(2);
        if self.is_tunnel() {
            WaitingFor::Response
        } else if is_stuck {
            WaitingFor::Client
        } else if self.all_responses_ended() {
            WaitingFor::Request
        } else if self.has_pending_fast_response() || self.responses.are_waiting() {
            WaitingFor::Response
        } else {
            WaitingFor::Client
        }
    }

    /// Returns the number of requests whose response has not ended.
    pub(super) fn pending_responses(&self) -> u64 {
        let requests = self.requests.load(Ordering::Acquire);
        requests.saturating_sub(self.responses_ended())
    }

    /// Asks the connection to free its slot: the first call closes it if it is idle, and a second call aborts it.
    pub(super) fn request_eviction(&self) {
        if self.is_eviction_requested.swap(true, Ordering::AcqRel) {
            self.close_and_abort()
        } else {
            self.close_requested.notify_one()
        }
    }

    /// Aborts the connection, even with pending responses.
    pub(super) fn close_and_abort(&self) {
        self.close();
        self.abort();
    }

    /// Checks whether the connection is closing, or will close after its pending responses.
    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    /// Asks the connection to close after its pending responses.
    pub(super) fn close(&self) {
        self.is_closing.store(true, Ordering::Release);
        self.close_requested.notify_one();
    }

    /// Aborts a closing connection, even with pending responses.
    pub(super) fn abort(&self) {
        self.is_aborted.store(true, Ordering::Release);
        self.close_requested.notify_one();
        self.fast_response_ended.notify_one();
    }

    /// Waits until the connection must be aborted. Await this once it [closes](Self::wait_for_close).
    pub(super) async fn wait_for_abort(&self) {
        while !self.is_aborted.load(Ordering::Acquire) {
            self.close_requested.notified().await;
        }
    }

    /// Waits until the connection must close. Only its own task awaits this, so that no request arrives in between.
    pub(super) async fn wait_for_close(&self) {
        while !self.is_closing() {
            self.close_requested.notified().await;
            if self.idle_progress().is_some() {
                break;
            }
        }
        self.is_closing.store(true, Ordering::Release);
        // hyper does not know about fast-path responses.
        while self.has_pending_fast_response() && !self.is_aborted.load(Ordering::Acquire) {
            self.fast_response_ended.notified().await;
        }
    }

    /// Waits until the connection is evicted to free its slot. Closing the listener does not end the wait, because the
    /// connection's first request is still to come.
    pub(super) async fn wait_for_eviction(&self) {
        loop {
            self.close_requested.notified().await;
            if !self.is_closing() {
                return;
            }
        }
    }
}

/// The error that closes a connection without a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not admitted")]
pub struct NotAdmitted;

impl From<Infallible> for NotAdmitted {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

#[cfg(test)]
impl ConnectionInfo {
    /// Returns the details of a loopback connection without TLS.
    pub(super) fn local() -> Self {
        let at = ([127, 0, 0, 1], 1).into();
        Self {
            from: at,
            to: at,
            is_tls: false,
            tls: None,
            proxy: None,
        }
    }
}
