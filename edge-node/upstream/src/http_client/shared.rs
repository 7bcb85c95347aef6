//! The pool of HTTP/2 connections, which concurrent requests share. The first request opens a connection, and the others
//! wait for it. When it is full or has another [tenant](super::http2::tenant), a further one is opened. The slots for
//! fills and for origin requests bound their number.
//!
//! To a node, up to [`DEDICATED_MAX`] HTTP/1.1 connections carry one request at a time. They are preferred, because no
//! other transfer can delay their request. A [warm](super::warm) connection comes before all of them.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use http::Request;
use object::key::KeyHashes;
use runtime::receive_window::WINDOW_MIN;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{Instant, timeout},
};

use super::{
    RequestTimeouts, Reuse, TimedResponse,
    connect::Destination,
    error::{Fault, SendError},
    http2::{
        Connection, Failure, Http2Request, STREAMS_MAX,
        tenant::{Tenant, large_head_bytes},
    },
    opener::Opener,
    sweeper::Sweeper,
    upload::Upload,
};
use crate::locked;

/// Maximum number of dedicated connections to a node.
const DEDICATED_MAX: usize = 8;
/// The initial window of a stream while very many are open. It grows like any other.
const CROWDED_WINDOW: u32 = 64 << 10;
/// A warm connection takes no further requests while it carries this many large responses. They would have to share
/// the throughput of one TCP connection, and each may buffer a whole window.
const LARGE_RESPONSES_MAX: usize = 2;
/// Maximum age at which a connection still counts as new, so that a burst of requests that need a new connection does
/// not open one each.
const NEW_AGE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of times that a request is sent while the origin says that it has not processed it.
const ATTEMPTS_MAX: usize = 5;

/// The connections to all servers.
pub(super) struct MultiplexedPool {
    opener: Opener,
    servers: Mutex<HashMap<String, Server, KeyHashes>>,
    sweeper: Sweeper,
}

/// The connections to one server.
struct Server {
    /// One permit per dedicated connection.
    dedicated: Arc<Semaphore>,
    /// The warm connection, if the server has one.
    warm: Option<PooledConnection>,
    /// The other connections, oldest first.
    shared: Vec<PooledConnection>,
}

/// A connection that is open, or is being opened.
pub(super) struct PooledConnection {
    /// One permit per free stream.
    slots: Arc<Semaphore>,
    state: watch::Receiver<State>,
    tenant: Tenant,
    opened_at: Instant,
    /// How long the connection takes requests.
    lifetime: Duration,
    /// When the connection was last seen in use.
    last_used: Instant,
}

#[derive(Clone)]
enum State {
    Opening,
    Open(Arc<Connection>),
    Failed(Fault, String),
}

impl MultiplexedPool {
    pub(super) fn new(opener: Opener) -> Self {
        Self {
            opener,
            servers: Mutex::default(),
            sweeper: Sweeper::default(),
        }
    }

    /// Sends `request`, whose URI is a path, to an origin, and waits for the response headers.
    pub(super) async fn send_to_origin(
        self: &Arc<Self>,
        request: Request<Upload>,
        to: &Destination,
        timeouts: RequestTimeouts,
        reuse: Reuse,
    ) -> Result<TimedResponse, SendError> {
        let tenant = Tenant::of(&request);
        let large_head = large_head_bytes(&request);
        let mut request = Http2Request::to_origin(&request, to, tenant)?;
        let mut attempts = 0;
        loop {
            attempts += 1;
            // A new connection of its own is the one that an origin is least likely to refuse.
            let is_last = attempts == ATTEMPTS_MAX;
            let tenant = if is_last { Tenant::Single } else { tenant };
            let stream = self.stream(to, tenant, is_last || reuse == Reuse::Never, timeouts);
            let stream = timeout(self.opener.timeout(timeouts), stream).await;
            let stream = stream.map_err(|_| self.opener.timeout_error(timeouts))??;
            match stream.exchange(&mut request, timeouts).await {
                Ok(response) => return Ok(response),
                Err(Failure::Unprocessed(_)) if !is_last => {}
                Err(Failure::Unprocessed(mut error) | Failure::Other(mut error)) => {
                    if let Some(bytes) = large_head.filter(|_| error.fault == Fault::ClosedEarly) {
                        error.detail += &format!(
                            "; the request has {bytes} bytes of headers, which may exceed the origin's limit"
                        );
                    }
                    return Err(error);
                }
            }
        }
    }

    /// Returns a stream on a connection that suits `tenant`. With `is_new`, old connections are skipped.
    pub(super) async fn stream(
        self: &Arc<Self>,
        to: &Destination,
        tenant: Tenant,
        is_new: bool,
        timeouts: RequestTimeouts,
    ) -> Result<Stream, SendError> {
        loop {
            let pending = self.with_server(&to.key, |server| {
                let now = Instant::now();
                server.drop_unusable(&self.opener, now);
                server.join(tenant, is_new, now).unwrap_or_else(|| {
                    let window = self.initial_window(server.shared.len());
                    let mut connection = PooledConnection::open(&self.opener, to, window, timeouts);
                    let pending = connection.join(tenant, 1);
                    server.shared.push(connection);
                    pending.expect("a new connection has a free slot")
                })
            });
            let position = pending.position;
            let stream = pending.stream().await?;
            // The server's limit is known only once the first connection is open.
            if position == 0 || position < stream.connection.streams_max() {
                return Ok(stream);
            }
        }
    }

    /// Returns the window that streams start with on a further connection to a server that has `open` ones. Those to a node
    /// together get half as much as the streams of its warm link.
    fn initial_window(&self, open: usize) -> u32 {
        let full_connections = (self.opener.limits.warm_window / 2 / WINDOW_MIN).max(1);
        if self.opener.links.is_some() && open >= full_connections as usize {
            CROWDED_WINDOW
        } else {
            WINDOW_MIN
        }
    }

    /// Acquires a slot for one more dedicated connection to this node.
    pub(super) fn dedicated_slot(self: &Arc<Self>, to: &str) -> Option<OwnedSemaphorePermit> {
        self.with_server(to, |server| {
            server.dedicated.clone().try_acquire_owned().ok()
        })
    }

    /// Makes `connection` the warm connection to this node.
    pub(super) fn set_warm(self: &Arc<Self>, to: &str, connection: PooledConnection) {
        self.with_server(to, |server| server.warm = Some(connection));
    }

    /// Keeps the warm connection to this node open for another idle period. Returns `false` if there is none.
    pub(super) fn keep_warm(&self, to: &str) -> bool {
        let mut servers = locked(&self.servers);
        let warm = servers.get_mut(to).and_then(|server| server.warm.as_mut());
        warm.is_some_and(|warm| {
            warm.last_used = Instant::now();
            warm.is_usable(self.opener.limits.idle_max, warm.last_used)
        })
    }

    /// Takes a stream on the warm connection to this node, if more than `reserved` are free.
    pub(super) fn warm_stream(&self, to: &str, reserved: usize) -> Option<Stream> {
        let servers = locked(&self.servers);
        let warm = servers.get(to)?.warm.as_ref()?;
        let connection = warm.connection()?;
        let has_room = warm.slots.available_permits() > reserved
            && connection.large_responses() < LARGE_RESPONSES_MAX;
        if !has_room || connection.is_retired() || connection.is_stalled() {
            return None;
        }
        let slot = warm.slots.clone().try_acquire_owned().ok()?;
        Some(Stream {
            connection,
            slot,
            is_warm: true,
        })
    }

    fn with_server<T>(self: &Arc<Self>, to: &str, act: impl FnOnce(&mut Server) -> T) -> T {
        let mut servers = locked(&self.servers);
        let done = match servers.get_mut(to) {
            Some(server) => act(server),
            None => act(servers.entry(to.to_owned()).or_insert_with(Server::new)),
        };
        drop(servers);
        self.sweeper.start(self, Self::sweep);
        done
    }

    /// Closes connections that are no longer of use. Returns `false` if none is left; the sweeper then ends.
    fn sweep(self: &Arc<Self>) -> bool {
        let now = Instant::now();
        let mut servers = locked(&self.servers);
        servers.retain(|_, server| {
            server.drop_unusable(&self.opener, now);
            server.warm.is_some()
                || !server.shared.is_empty()
                || server.dedicated.available_permits() < DEDICATED_MAX
        });
        self.sweeper.set_running(!servers.is_empty())
    }
}

impl Server {
    fn new() -> Self {
        Self {
            dedicated: Arc::new(Semaphore::new(DEDICATED_MAX)),
            warm: None,
            shared: Vec::new(),
        }
    }

    fn drop_unusable(&mut self, opener: &Opener, now: Instant) {
        let limits = opener.limits;
        // What has stalled one connection has probably broken the idle ones too.
        let has_stalled = self.shared.iter().any(PooledConnection::is_stalled);
        let mut position = 0;
        self.shared.retain_mut(|one| {
            let idle_max = if has_stalled && !one.is_stalled() {
                limits.stall_timeout
            } else {
                limits.idle_max_at(position)
            };
            position += 1;
            one.is_usable(idle_max, now) && now - one.opened_at < one.lifetime
        });
        self.warm
            .take_if(|warm| !warm.is_usable(limits.idle_max, now));
    }

    /// Joins the first connection that has room, so that the later ones go idle when the load drops.
    fn join(&mut self, tenant: Tenant, is_new: bool, now: Instant) -> Option<PendingStream> {
        let open = self.shared.iter().find_map(PooledConnection::connection);
        let streams_max = open.map_or(STREAMS_MAX, |open| open.streams_max());
        let all = self.shared.iter_mut();
        let mut fitting = all.filter(|one| !is_new || now - one.opened_at < NEW_AGE_MAX);
        fitting.find_map(|one| one.join(tenant, streams_max))
    }
}

impl PooledConnection {
    /// Starts to open a connection whose streams begin with this flow-control `window`.
    pub(super) fn open(
        opener: &Opener,
        to: &Destination,
        window: u32,
        timeouts: RequestTimeouts,
    ) -> Self {
        let (opened, state) = watch::channel(State::Opening);
        let lifetime = opener.limits.lifetime(&to.address);
        let opener = opener.clone();
        let to = to.clone();
        // Open in a task: other requests wait for the connection even if the first one is cancelled.
        tokio::spawn(async move {
            let opening = async {
                let stream = opener.open_for_http2(&to, timeouts.connect).await?;
                Connection::open(stream, &opener, window).await
            };
            opened.send_replace(match timeout(opener.timeout(timeouts), opening).await {
                Ok(Ok(connection)) => State::Open(Arc::new(connection)),
                Ok(Err(error)) => State::Failed(error.fault, error.detail),
                Err(_) => State::Failed(Fault::ConnectTimeout, "timed out connecting".to_owned()),
            });
        });
        let now = Instant::now();
        Self {
            slots: Arc::new(Semaphore::new(STREAMS_MAX)),
            state,
            tenant: Tenant::Anyone,
            opened_at: now,
            lifetime,
            last_used: now,
        }
    }

    fn connection(&self) -> Option<Arc<Connection>> {
        match &*self.state.borrow() {
            State::Open(connection) => Some(connection.clone()),
            State::Opening | State::Failed(..) => None,
        }
    }

    fn is_stalled(&self) -> bool {
        matches!(&*self.state.borrow(), State::Open(connection) if connection.is_stalled())
    }

    fn streams(&self) -> usize {
        STREAMS_MAX - self.slots.available_permits()
    }

    /// Checks whether the connection is worth keeping: it is not closed, retired or idle for `idle_max`.
    fn is_usable(&mut self, idle_max: Duration, now: Instant) -> bool {
        let works = match &*self.state.borrow() {
            // An error means that the task that opens the connection is gone.
            State::Opening => self.state.has_changed().is_ok(),
            State::Open(connection) => !connection.is_retired(),
            State::Failed(..) => false,
        };
        if self.streams() > 0 {
            self.last_used = now;
        }
        works && now.duration_since(self.last_used) < idle_max
    }

    /// Takes a slot for `tenant`, if the connection has fewer than `streams_max` requests and none of another tenant.
    pub(super) fn join(&mut self, tenant: Tenant, streams_max: usize) -> Option<PendingStream> {
        let position = self.streams();
        if position > 0 && !self.tenant.shares_with(tenant) || self.is_stalled() {
            return None;
        }
        let is_full = self.connection().map_or(position >= streams_max, |open| {
            position >= open.streams_max() || tenant == Tenant::Anyone && open.is_backlogged()
        });
        if is_full {
            return None;
        }
        let slot = self.slots.clone().try_acquire_owned().ok()?;
        self.tenant = tenant;
        self.last_used = Instant::now();
        Some(PendingStream {
            slot,
            position,
            state: self.state.clone(),
        })
    }
}

/// A request that waits for its connection to open.
pub(super) struct PendingStream {
    slot: OwnedSemaphorePermit,
    /// The number of requests that were on the connection before.
    position: usize,
    state: watch::Receiver<State>,
}

impl PendingStream {
    /// Waits until the connection is open.
    ///
    /// # Errors
    ///
    /// The connection could not be opened.
    pub(super) async fn stream(mut self) -> Result<Stream, SendError> {
        let is_settled = |state: &State| !matches!(state, State::Opening);
        let state = self.state.wait_for(is_settled).await;
        match state.map(|state| state.clone()) {
            Ok(State::Open(connection)) => Ok(Stream {
                connection,
                slot: self.slot,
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

/// A slot on a connection, for one request.
pub(super) struct Stream {
    connection: Arc<Connection>,
    slot: OwnedSemaphorePermit,
    is_warm: bool,
}

impl Stream {
    /// Sends `request` to a node, and waits for the response headers. Returns `None` if a reused connection has closed
    /// without accepting the request.
    pub(super) async fn send_to_node(
        self,
        request: &Request<Upload>,
        timeouts: RequestTimeouts,
    ) -> Option<Result<TimedResponse, SendError>> {
        let was_used = self.connection.has_responded();
        match self
            .exchange(&mut Http2Request::to_node(request), timeouts)
            .await
        {
            Ok(response) => Some(Ok(response)),
            Err(Failure::Unprocessed(_)) if was_used => None,
            Err(Failure::Unprocessed(error) | Failure::Other(error)) => Some(Err(error)),
        }
    }

    async fn exchange(
        self,
        request: &mut Http2Request,
        timeouts: RequestTimeouts,
    ) -> Result<TimedResponse, Failure> {
        let sent_at = Instant::now();
        let mut response = self
            .connection
            .exchange(request, self.slot, timeouts)
            .await?;
        let is_unqueued = self.is_warm && self.connection.large_responses() == 0;
        response.round_trip = is_unqueued.then(|| sent_at.elapsed());
        Ok(response)
    }
}

#[cfg(test)]
mod tests;
