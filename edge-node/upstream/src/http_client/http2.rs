//! HTTP/2 to origins. Requests share connections up to the origin's limit on streams; the site's slots bound their
//! number. There are no pings, because gRPC servers close connections that send them. TCP keep-alive finds dead ones.

mod body;

use std::{
    collections::HashMap,
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Poll, ready},
};

use bytes::Bytes;
use cluster::object::key::KeyHashes;
use h2::{Reason, client::SendRequest};
use http::{Request, Uri, Version, header, uri::Scheme};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

use self::body::BodySender;
use super::{
    Fault, HEADER_LIST_BYTES_MAX, IncomingBody, RequestTimeouts, Reuse, SendError, TimedResponse,
    connect::Destination, error::error_chain, keep_alive::STREAM_WINDOW, opener::Opener,
    response_body::Http2Body, sweeper::Sweeper, upload::Upload,
};
use crate::locked;

/// Maximum number of streams on a connection, whatever the origin allows.
const STREAMS_MAX: usize = 256;
/// Maximum number of times that a request is sent while the origin says that it has not processed it.
const ATTEMPTS_MAX: usize = 3;
/// Maximum size of the part of a request body that waits for the connection.
const UNSENT_BYTES_MAX: usize = 256 << 10;

/// HTTP/2 connections by destination.
pub(super) struct Http2Pool {
    opener: Opener,
    servers: Mutex<HashMap<String, Server, KeyHashes>>,
    sweeper: Sweeper,
}

struct Server {
    /// The connections, oldest first, each with the time of its last request.
    connections: Vec<(Arc<Connection>, Instant)>,
    /// The permit for opening a connection, which the requests that wait meanwhile then share.
    opening: Arc<Semaphore>,
}

/// A connection. Each stream holds a reference, and it closes with the last one.
pub(super) struct Connection {
    sender: SendRequest<Bytes>,
    /// When the connection stops taking requests.
    expires: Instant,
    /// Whether the connection has closed, is closing, or is suspect.
    is_retired: Arc<AtomicBool>,
    has_responded: AtomicBool,
}

runtime::debug_by_name!(Connection);

/// The failure of one attempt to send a request.
enum Failure {
    Http2(h2::Error),
    Other(SendError),
}

impl Http2Pool {
    pub(super) fn new(opener: Opener) -> Self {
        Self {
            opener,
            servers: Mutex::default(),
            sweeper: Sweeper::default(),
        }
    }

    /// Sends `request`, whose URI is a path, and waits for the response headers.
    pub(super) async fn send(
        self: &Arc<Self>,
        request: Request<Upload>,
        to: &Destination,
        timeouts: RequestTimeouts,
        reuse: Reuse,
    ) -> Result<TimedResponse, SendError> {
        let (head, upload) = convert(request, to)?;
        let (mut body, mut attempts) = (BodySender::new(upload), 0);
        loop {
            attempts += 1;
            let is_new = reuse == Reuse::Never || attempts == ATTEMPTS_MAX;
            let connection = timeout(timeouts.connect, self.connection(to, is_new)).await;
            let connection = connection.map_err(|_| timeouts.connect_timeout_error())??;
            let was_used = connection.has_responded.load(Relaxed);
            let error = match connection.exchange(head.clone(), &mut body, timeouts).await {
                Ok(response) => return Ok(response),
                Err(Failure::Other(error)) => return Err(error),
                Err(Failure::Http2(error)) => error,
            };
            let is_unprocessed = error.is_remote()
                && (error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM));
            if is_unprocessed || !error.is_reset() {
                connection.is_retired.store(true, Relaxed);
            }
            if !is_unprocessed || attempts == ATTEMPTS_MAX || !body.rewind() {
                let fault = match error.is_io() || error.is_remote() {
                    true => Fault::ClosedEarly,
                    false => Fault::InvalidHttp,
                };
                return Err(SendError {
                    reused: was_used && error.is_io(),
                    ..SendError::new(fault, error_chain(&error))
                });
            }
        }
    }

    /// Returns a connection with room for a stream.
    async fn connection(
        self: &Arc<Self>,
        to: &Destination,
        is_new: bool,
    ) -> Result<Arc<Connection>, SendError> {
        let existing = || self.with_server(to, Server::take).filter(|_| !is_new);
        if let Some(connection) = existing() {
            return Ok(connection);
        }
        let opening = self.with_server(to, |server| server.opening.clone());
        let _permit = opening.acquire().await;
        if let Some(connection) = existing() {
            return Ok(connection);
        }
        let connection = Arc::new(Box::pin(Connection::open(&self.opener, to)).await?);
        let entry = (connection.clone(), Instant::now());
        self.with_server(to, |server| server.connections.push(entry));
        Ok(connection)
    }

    fn with_server<T>(self: &Arc<Self>, to: &Destination, act: impl FnOnce(&mut Server) -> T) -> T {
        let mut servers = locked(&self.servers);
        self.sweeper.start(self, Self::sweep);
        match servers.get_mut(&to.key) {
            Some(server) => act(server),
            None => act(servers.entry(to.key.clone()).or_insert_with(|| Server {
                connections: Vec::new(),
                opening: Arc::new(Semaphore::new(1)),
            })),
        }
    }

    /// Lets go of unusable and idle connections. Returns `false` if none is left; the sweeper then ends.
    fn sweep(self: &Arc<Self>) -> bool {
        let (now, idle_max) = (Instant::now(), self.opener.limits.idle_max);
        let mut servers = locked(&self.servers);
        servers.retain(|_, server| {
            let connections = &mut server.connections;
            connections.retain(|(one, used_at)| one.is_usable(now) && now < *used_at + idle_max);
            !connections.is_empty() || Arc::strong_count(&server.opening) > 1
        });
        self.sweeper.set_running(!servers.is_empty())
    }
}

impl Server {
    /// Takes the oldest connection that has room, so that the later ones go idle when the load drops.
    fn take(&mut self) -> Option<Arc<Connection>> {
        let now = Instant::now();
        let (connection, used_at) = self.connections.iter_mut().find(|(one, _)| {
            let limit = one.sender.current_max_send_streams().min(STREAMS_MAX);
            Arc::strong_count(one) <= limit && one.is_usable(now)
        })?;
        *used_at = now;
        Some(connection.clone())
    }
}

impl Connection {
    /// Opens a connection, and waits for the origin's settings. The caller sets the deadline.
    pub(super) async fn open(opener: &Opener, to: &Destination) -> Result<Self, SendError> {
        let stream = opener.open_for_http2(to).await?;
        let failed = |error: h2::Error| {
            let fault = error
                .get_io()
                .and_then(|error| Fault::from_tls_error(error));
            SendError::new(fault.unwrap_or(Fault::NoHttp2), error_chain(&error))
        };
        let mut builder = h2::client::Builder::new();
        builder
            .initial_max_send_streams(0)
            .initial_window_size(STREAM_WINDOW)
            // The window covers all streams, so that responses which are not being read do not block others.
            .initial_connection_window_size(STREAM_WINDOW * STREAMS_MAX as u32)
            .max_header_list_size(HEADER_LIST_BYTES_MAX)
            .max_send_buffer_size(UNSENT_BYTES_MAX)
            .enable_push(false)
            // Frames of a cancelled response keep arriving for a while. That is not misbehaviour by the origin.
            .max_local_error_reset_streams(None);
        let (sender, mut connection) = builder.handshake(stream).await.map_err(failed)?;
        poll_fn(|cx| match Pin::new(&mut connection).poll(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(failed(error))),
            Poll::Ready(Ok(())) => {
                Poll::Ready(Err(SendError::new(Fault::NoHttp2, "connection closed")))
            }
            Poll::Pending if sender.current_max_send_streams() > 0 => Poll::Ready(Ok(())),
            Poll::Pending => Poll::Pending,
        })
        .await?;
        let is_retired = Arc::new(AtomicBool::new(false));
        let has_closed = is_retired.clone();
        tokio::spawn(async move {
            // The streams report any error.
            let _ = connection.await;
            has_closed.store(true, Relaxed);
        });
        Ok(Self {
            sender,
            expires: Instant::now() + opener.limits.lifetime(&to.address),
            is_retired,
            has_responded: AtomicBool::new(false),
        })
    }

    fn is_usable(&self, now: Instant) -> bool {
        now < self.expires && !self.is_retired.load(Relaxed)
    }

    /// Sends a request until the response headers arrive. A task then sends the rest of its body.
    async fn exchange(
        self: &Arc<Self>,
        head: Request<()>,
        body: &mut BodySender,
        timeouts: RequestTimeouts,
    ) -> Result<TimedResponse, Failure> {
        let sent = self.sender.clone().send_request(head, body.is_done());
        let (mut response, mut stream) = sent.map_err(Failure::Http2)?;
        let upload = body.upload().clone();
        let receiving = poll_fn(|cx| {
            if let Poll::Ready(Err(error)) = body.poll_send(&mut stream, cx) {
                let error = SendError::new(Fault::RequestBody, error_chain(&*error));
                return Poll::Ready(Err(Failure::Other(error)));
            }
            while let Some(Ok(interim)) = ready!(response.poll_informational(cx)) {
                upload.receive_interim(interim.status(), interim.headers());
            }
            Pin::new(&mut response).poll(cx).map_err(Failure::Http2)
        });
        let response = tokio::select! {
            biased;
            response = pin!(receiving) => response?,
            () = upload.wait_for_timeout(Instant::now(), timeouts.head) => {
                self.is_retired.store(true, Relaxed);
                return Err(Failure::Other(timeouts.response_timeout_error()));
            }
        };
        self.has_responded.store(true, Relaxed);
        let withheld = upload.withhold();
        let sending = body.finish(stream, self);
        let (head, stream) = response.into_parts();
        let body = Http2Body::new(stream, &head.headers, sending, self.clone());
        Ok(TimedResponse {
            response: http::Response::from_parts(head, IncomingBody::Http2(Box::new(body))),
            round_trip: None,
            withheld,
        })
    }
}

/// Converts a request from HTTP/1.1: `Host` becomes part of the URI, and connection-specific headers are removed (RFC
/// 9113 §8.2.2, §8.3.1).
fn convert(request: Request<Upload>, to: &Destination) -> Result<(Request<()>, Upload), SendError> {
    let (mut parts, upload) = request.into_parts();
    let mut uri = std::mem::take(&mut parts.uri).into_parts();
    uri.scheme = Some(if to.is_tls {
        Scheme::HTTPS
    } else {
        Scheme::HTTP
    });
    let host = parts.headers.remove(header::HOST);
    let host = host
        .as_ref()
        .map_or(to.address.as_bytes(), |host| host.as_bytes());
    uri.authority = host.try_into().ok();
    parts.uri = Uri::from_parts(uri)
        .map_err(|error| SendError::new(Fault::Connect, format!("invalid Host: {error}")))?;
    for name in [header::CONNECTION, header::TRANSFER_ENCODING] {
        parts.headers.remove(name);
    }
    parts.version = Version::HTTP_2;
    parts.extensions.clear();
    Ok((Request::from_parts(parts, ()), upload))
}
