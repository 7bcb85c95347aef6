//! HTTP/2 connections to nodes, shared by many concurrent requests, so that a burst of misses opens a few connections
//! instead of hundreds.
//!
//! Up to [`DEDICATED_MAX`] dedicated connections to a node carry one request at a time. They are preferred, because no
//! other transfer can delay their request. Further requests join a shared connection: the first one opens it, and the
//! others wait. When it is full, another one is opened. A [warm](super::warm) connection comes before all of them.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use cluster::object::key::KeyHashes;
use http::Request;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use runtime::net::BoxStream;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::Instant,
};

use super::{
    HEADER_LIST_BYTES_MAX, IncomingBody, KeepAliveLimits, RequestTimeouts, TimedResponse,
    connect::{CountingStream, ReadCounter},
    error::{Fault, SendError, classify_shared, error_chain},
    keep_alive::{AGE_MAX, STREAM_WINDOW},
    response_body::StreamSlot,
    sweeper::Sweeper,
    upload::Upload,
};
use crate::locked;

/// Maximum number of dedicated connections to a node.
const DEDICATED_MAX: usize = 8;
/// Maximum concurrent requests on a shared connection. Nodes accept more.
const STREAMS_MAX: usize = 64;
/// Maximum number of shared connections to a node. When all are full, requests wait for a slot.
const CONNECTIONS_MAX: usize = 16;

/// A warm connection takes no further requests while it carries this many large responses. They would have to share
/// the throughput of one TCP connection, and each may buffer a whole window.
const LARGE_RESPONSES_MAX: usize = 2;
/// Maximum frame size. Larger frames would delay small responses.
const FRAME_BYTES_MAX: u32 = 64 << 10;

/// Ping interval while requests are pending and the node sends nothing.
const PING_INTERVAL: Duration = Duration::from_millis(250);
/// The connection is closed when a ping gets no reply for this long.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum age at which a connection still counts as new, so that a burst of requests that need a new connection does
/// not open one each.
const NEW_AGE_MAX: Duration = Duration::from_secs(1);

/// The connections to all nodes.
pub(super) struct MultiplexedPool {
    limits: KeepAliveLimits,
    nodes: Mutex<HashMap<String, Node, KeyHashes>>,
    sweeper: Sweeper,
}

/// The connections to one node.
struct Node {
    /// One permit per dedicated connection.
    dedicated: Arc<Semaphore>,
    /// The warm connection, if the node has one.
    warm: Option<Connection>,
    /// The shared connections, oldest first.
    shared: Vec<Connection>,
    /// Round-robin index of the connection to wait on when all are full.
    next_index: usize,
}

/// A connection that is open, or is being opened.
pub(super) struct Connection {
    /// One permit per free stream.
    slots: Arc<Semaphore>,
    state: watch::Receiver<State>,
    opened_at: Instant,
    /// When the connection was last seen in use.
    last_used: Instant,
}

#[derive(Clone)]
enum State {
    Opening,
    Open(OpenConnection),
    Failed(Fault, String),
}

#[derive(Clone)]
struct OpenConnection {
    sender: SendRequest<Upload>,
    receive_state: Arc<ReceiveState>,
}

impl OpenConnection {
    fn works(&self) -> bool {
        !self.sender.is_closed() && !self.receive_state.is_stalled.load(Relaxed)
    }
}

/// The receive state of a shared connection: bytes read, and whether it is stalled.
struct ReceiveState {
    counter: Arc<ReadCounter>,
    has_responded: AtomicBool,
    /// Whether a request on this connection received nothing for `stall_timeout`.
    is_stalled: AtomicBool,
    stall_timeout: Duration,
    /// The number of large responses in progress.
    large_responses: Arc<AtomicUsize>,
}

impl MultiplexedPool {
    pub(super) fn new(limits: KeepAliveLimits) -> Self {
        Self {
            limits,
            nodes: Mutex::default(),
            sweeper: Sweeper::default(),
        }
    }

    /// Acquires a slot for one more dedicated connection to this node.
    pub(super) fn dedicated_slot(self: &Arc<Self>, to: &str) -> Option<OwnedSemaphorePermit> {
        self.with_node(to, |node| node.dedicated.clone().try_acquire_owned().ok())
    }

    /// Joins a shared connection to this node, or opens one with `connect`. With `is_new`, old connections are skipped.
    pub(super) fn join<F>(
        self: &Arc<Self>,
        to: &str,
        is_new: bool,
        connect: impl FnOnce() -> F,
    ) -> PendingStream
    where
        F: Future<Output = Result<BoxStream, SendError>> + Send + 'static,
    {
        let now = Instant::now();
        self.with_node(to, |node| {
            node.drop_unusable(self.limits, now);
            if let Some(pending) = node.join(is_new, now) {
                return pending;
            }
            if node.shared.len() >= CONNECTIONS_MAX {
                if !is_new {
                    return node.wait();
                }
                // Remove the oldest connection to make room. Its requests in flight continue.
                node.shared.remove(0);
            }
            let connection = Connection::open(connect(), STREAM_WINDOW, self.limits, now);
            let pending = connection.join();
            node.shared.push(connection);
            pending.expect("a new connection has a free slot")
        })
    }

    /// Makes `connection` the warm connection to this node.
    pub(super) fn set_warm(self: &Arc<Self>, to: &str, connection: Connection) {
        self.with_node(to, |node| node.warm = Some(connection));
    }

    /// Keeps the warm connection to this node open for another idle period. Returns `false` if there is none.
    pub(super) fn keep_warm(&self, to: &str) -> bool {
        let mut nodes = locked(&self.nodes);
        let warm = nodes.get_mut(to).and_then(|node| node.warm.as_mut());
        warm.is_some_and(|warm| {
            warm.last_used = Instant::now();
            warm.is_usable(self.limits, warm.last_used)
        })
    }

    /// Takes a stream on the warm connection to this node, if more than `reserved` are free.
    pub(super) fn warm_stream(&self, to: &str, reserved: usize) -> Option<Stream> {
        let nodes = locked(&self.nodes);
        let warm = nodes.get(to)?.warm.as_ref()?;
        let State::Open(connection) = warm.state.borrow().clone() else {
            return None;
        };
        let has_room = warm.slots.available_permits() > reserved
            && connection.receive_state.large_responses.load(Relaxed) < LARGE_RESPONSES_MAX;
        if !has_room || !connection.works() {
            return None;
        }
        let slot = warm.slots.clone().try_acquire_owned().ok()?;
        Some(Stream {
            connection,
            slot,
            is_warm: true,
        })
    }

    fn with_node<T>(self: &Arc<Self>, to: &str, act: impl FnOnce(&mut Node) -> T) -> T {
        let mut nodes = locked(&self.nodes);
        let done = match nodes.get_mut(to) {
            Some(node) => act(node),
            None => act(nodes.entry(to.to_owned()).or_insert_with(Node::new)),
        };
        drop(nodes);
        self.sweeper.start(self, Self::sweep);
        done
    }

    /// Closes connections that are no longer of use. Returns `false` if none is left; the sweeper then ends.
    fn sweep(self: &Arc<Self>) -> bool {
        let now = Instant::now();
        let mut nodes = locked(&self.nodes);
        nodes.retain(|_, node| {
            node.drop_unusable(self.limits, now);
            node.warm.is_some()
                || !node.shared.is_empty()
                || node.dedicated.available_permits() < DEDICATED_MAX
        });
        self.sweeper.set_running(!nodes.is_empty())
    }
}

impl Node {
    fn new() -> Self {
        Self {
            dedicated: Arc::new(Semaphore::new(DEDICATED_MAX)),
            warm: None,
            shared: Vec::new(),
            next_index: 0,
        }
    }

    fn drop_unusable(&mut self, limits: KeepAliveLimits, now: Instant) {
        self.shared
            .retain_mut(|one| one.is_usable(limits, now) && now - one.opened_at < AGE_MAX);
        self.warm.take_if(|warm| !warm.is_usable(limits, now));
    }

    /// Joins the first connection with a free slot, so that the later ones go idle when the load drops.
    fn join(&self, is_new: bool, now: Instant) -> Option<PendingStream> {
        let all = self.shared.iter();
        let mut fitting =
            all.filter(|one| !is_new || now.duration_since(one.opened_at) < NEW_AGE_MAX);
        fitting.find_map(Connection::join)
    }

    /// Queues for a slot on one of the full connections, round robin.
    fn wait(&mut self) -> PendingStream {
        self.next_index = (self.next_index + 1) % self.shared.len();
        self.shared[self.next_index].pending_stream(None)
    }
}

impl Connection {
    /// Starts to open a connection whose streams have this flow-control window.
    pub(super) fn open(
        connect: impl Future<Output = Result<BoxStream, SendError>> + Send + 'static,
        stream_window: u32,
        limits: KeepAliveLimits,
        now: Instant,
    ) -> Self {
        let (opened, state) = watch::channel(State::Opening);
        // Open in a task: other requests wait for the connection even if the first one is cancelled.
        tokio::spawn(async move {
            opened.send_replace(match open(connect, stream_window, limits).await {
                Ok(open) => State::Open(open),
                Err(error) => State::Failed(error.fault, error.detail),
            });
        });
        Self {
            slots: Arc::new(Semaphore::new(STREAMS_MAX)),
            state,
            opened_at: now,
            last_used: now,
        }
    }

    /// Checks whether the connection can take more requests: it is not closed, unresponsive or idle too long.
    fn is_usable(&mut self, limits: KeepAliveLimits, now: Instant) -> bool {
        let works = match &*self.state.borrow() {
            // An error means that the task that opens the connection is gone.
            State::Opening => self.state.has_changed().is_ok(),
            State::Open(connection) => connection.works(),
            State::Failed(..) => false,
        };
        if self.slots.available_permits() < STREAMS_MAX {
            self.last_used = now;
        }
        works && now.duration_since(self.last_used) < limits.idle_max
    }

    /// Takes a slot, if one is free.
    pub(super) fn join(&self) -> Option<PendingStream> {
        let slot = self.slots.clone().try_acquire_owned().ok()?;
        Some(self.pending_stream(Some(slot)))
    }

    fn pending_stream(&self, slot: Option<OwnedSemaphorePermit>) -> PendingStream {
        PendingStream {
            slot,
            slots: self.slots.clone(),
            state: self.state.clone(),
        }
    }
}

/// A request that waits for a shared connection, or for a slot on it.
pub(super) struct PendingStream {
    slot: Option<OwnedSemaphorePermit>,
    slots: Arc<Semaphore>,
    state: watch::Receiver<State>,
}

impl PendingStream {
    /// Waits until the connection is open and a slot is free. The caller sets the deadline.
    ///
    /// # Errors
    ///
    /// The connection could not be opened.
    pub(super) async fn stream(mut self) -> Result<Stream, SendError> {
        let slot = match self.slot {
            Some(slot) => slot,
            None => {
                let slot = self.slots.acquire_owned().await;
                slot.expect("the semaphore is never closed")
            }
        };
        let is_settled = |state: &State| !matches!(state, State::Opening);
        let state = self.state.wait_for(is_settled).await;
        match state.map(|state| state.clone()) {
            Ok(State::Open(connection)) => Ok(Stream {
                connection,
                slot,
                is_warm: false,
            }),
            Ok(State::Failed(fault, detail)) => Err(SendError::new(fault, detail)),
            Ok(State::Opening) | Err(_) => {
                let detail = "the connection attempt was cancelled";
                Err(SendError::new(Fault::Connect, detail))
            }
        }
    }
}

/// A slot on a shared connection, for one request.
pub(super) struct Stream {
    connection: OpenConnection,
    slot: OwnedSemaphorePermit,
    is_warm: bool,
}

/// A guard for a pending request. Dropping it marks the connection as unresponsive if nothing arrived for too long.
struct StallGuard {
    receive_state: Arc<ReceiveState>,
    since: Instant,
    /// Bytes read from the connection when the wait began.
    bytes_read: u64,
}

impl Drop for StallGuard {
    fn drop(&mut self) {
        let is_stalled = self.receive_state.counter.bytes_read() == self.bytes_read;
        if is_stalled && self.since.elapsed() >= self.receive_state.stall_timeout {
            self.receive_state.is_stalled.store(true, Relaxed);
        }
    }
}

/// The outcome of sending a request.
pub(super) enum SendOutcome {
    /// The response arrived.
    Response(TimedResponse),
    /// A reused connection closed before it accepted the request.
    Unsent(Request<Upload>),
    /// The request failed.
    Failed(SendError),
}

impl Stream {
    /// Sends `request`, and waits for the response headers.
    pub(super) async fn send(
        mut self,
        request: Request<Upload>,
        upload: &Upload,
        timeouts: RequestTimeouts,
    ) -> SendOutcome {
        let sent_at = Instant::now();
        let receive_state = self.connection.receive_state;
        let _wait = StallGuard {
            since: sent_at,
            bytes_read: receive_state.counter.bytes_read(),
            receive_state: receive_state.clone(),
        };
        let sending = pin!(self.connection.sender.try_send_request(request));
        let sent = tokio::select! {
            biased;
            sent = sending => sent,
            () = upload.wait_for_timeout(sent_at, timeouts.head) => {
                return SendOutcome::Failed(timeouts.response_timeout_error());
            }
        };
        match sent {
            Ok(response) => {
                receive_state.has_responded.store(true, Relaxed);
                let large_responses = receive_state.large_responses.clone();
                let is_unqueued = self.is_warm && large_responses.load(Relaxed) == 0;
                let slot = StreamSlot::new(self.slot, large_responses);
                SendOutcome::Response(TimedResponse {
                    response: response.map(|incoming| IncomingBody::Shared { incoming, slot }),
                    round_trip: is_unqueued.then(|| sent_at.elapsed()),
                    withheld: None,
                })
            }
            Err(mut error) => {
                let was_used = receive_state.has_responded.load(Relaxed);
                match error.take_message() {
                    Some(unsent) if was_used => SendOutcome::Unsent(unsent),
                    _ => SendOutcome::Failed(classify_shared(&error.into_error(), was_used)),
                }
            }
        }
    }
}

async fn open(
    connect: impl Future<Output = Result<BoxStream, SendError>>,
    stream_window: u32,
    limits: KeepAliveLimits,
) -> Result<OpenConnection, SendError> {
    let (stream, counter) = CountingStream::new(connect.await?);
    let handshake = http2_builder(stream_window)
        .handshake(TokioIo::new(stream))
        .await;
    let (sender, connection) =
        handshake.map_err(|error| SendError::new(Fault::ClosedEarly, error_chain(&error)))?;
    tokio::spawn(connection);
    let receive_state = Arc::new(ReceiveState {
        counter,
        has_responded: AtomicBool::new(false),
        is_stalled: AtomicBool::new(false),
        stall_timeout: limits.stall_timeout,
        large_responses: Arc::default(),
    });
    Ok(OpenConnection {
        sender,
        receive_state,
    })
}

/// Configures HTTP/2 with our limits.
fn http2_builder(stream_window: u32) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(stream_window)
        // The window covers all streams, so that responses which are not being read do not block others.
        .initial_connection_window_size(stream_window * STREAMS_MAX as u32)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_header_list_size(HEADER_LIST_BYTES_MAX)
        // Frames of a cancelled response keep arriving for a while. That is not misbehaviour by the node.
        .max_local_error_reset_streams(None::<usize>)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    builder
}

#[cfg(test)]
mod tests;
