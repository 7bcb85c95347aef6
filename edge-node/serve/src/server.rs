//! Serves one connection: HTTP/1.1 with hyper, and [HTTP/2](http2) with h2.

pub(crate) mod http2;
mod paced_body;

use std::{
    convert::Infallible,
    future::poll_fn,
    io,
    net::SocketAddr,
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use http::{Request, Response};
use hyper::{
    body::Incoming,
    server::conn::http1,
    service::{Service, service_fn},
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    time::{Instant, sleep},
};
use tracing::{debug, warn};

use self::paced_body::PacedBody;
use super::{
    connection::{Connection, ConnectionInfo, NotHttp, OpenedConnection},
    fast_path::FastPath,
    limits::ConnectionLimits,
    open_connections::{OpenConnections, Registration},
    preamble::UNEXPECTED_PROXY_HEADER,
    protection::FloodProtection,
    stream::ConnectionStream,
};
use crate::{body::RequestBody, floods::Flood};

/// How long the socket of a client that floods this node with frames stays open, unread. A client that only sends takes
/// this long to notice, instead of reconnecting immediately.
const FLOOD_CLOSE_DELAY: Duration = Duration::from_secs(1);
/// Bytes that hyper reads beyond the header size limit, so that the scanner sees every oversized header block.
const HEAD_SLACK_BYTES: usize = 16 << 10;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The service for one connection's requests.
pub trait HttpService:
    Service<
        Request<RequestBody>,
        Response = Response<<Self as HttpService>::Body>,
        Future: Send + 'static,
        Error: Into<BoxError>,
    > + Send
    + 'static
{
    /// The response body type.
    type Body: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static;
}

impl<S, B> HttpService for S
where
    S: Service<
            Request<RequestBody>,
            Response = Response<B>,
            Future: Send + 'static,
            Error: Into<BoxError>,
        > + Send
        + 'static,
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    type Body = B;
}

/// A connection's slot in its listener. Dropping it frees the slot.
pub(super) type ConnectionSlot = (OwnedSemaphorePermit, RunningToken);

/// A token that each connection holds until it ends, so that the listener can wait for all of them. Its channel carries
/// no messages.
pub(super) type RunningToken = mpsc::Sender<Infallible>;

/// The state shared by a listener's connections.
pub(super) struct Server<F> {
    pub(super) name: &'static str,
    pub(super) limits: ConnectionLimits,
    pub(super) open: OpenConnections,
    http1: http1::Builder,
    fast_path: Option<Arc<dyn FastPath>>,
    service: F,
}

impl<F> Server<F> {
    pub(super) fn new(
        name: &'static str,
        limits: ConnectionLimits,
        fast_path: Option<Arc<dyn FastPath>>,
        service: F,
    ) -> Self {
        Self {
            name,
            http1: http1_builder(&limits, fast_path.is_some()),
            limits,
            open: OpenConnections::default(),
            fast_path,
            service,
        }
    }

    /// Serves HTTP on a connection, and holds its slot until it ends.
    pub(super) fn serve<S>(
        self: &Arc<Self>,
        opened: OpenedConnection,
        slot: ConnectionSlot,
    ) -> impl Future<Output = ()> + Send + use<F, S>
    where
        F: Fn(Arc<Connection>) -> S + Send + Sync,
        S: HttpService<Future: Unpin>,
    {
        let server = self.clone();
        let connection = Arc::new(opened.connection());
        let registration = self.open.register(connection.clone(), Instant::now());
        let session = self
            .fast_path
            .as_ref()
            .map(|fast_path| fast_path.session(&connection));
        let must_be_http2 = opened.must_be_http2;
        let stream = Box::new(ConnectionStream::new(
            opened,
            &self.limits,
            connection.clone(),
            session,
        ));
        async move {
            server
                .serve_stream(stream, must_be_http2, &connection, &registration)
                .await;
            // The responses are counted by now, so the listener may end.
            drop((registration, slot));
        }
    }

    async fn serve_stream<S>(
        &self,
        mut stream: Box<ConnectionStream>,
        must_be_http2: bool,
        connection: &Arc<Connection>,
        registration: &Registration,
    ) where
        F: Fn(Arc<Connection>) -> S,
        S: HttpService<Future: Unpin>,
    {
        let is_http2 = drive(connection, |context, must_close| {
            if must_close {
                return Poll::Ready(Err(io::ErrorKind::Interrupted.into()));
            }
            stream.poll_is_http2(context)
        })
        .await;
        let service = (self.service)(connection.clone());
        // The socket must stay open until the end is reported.
        let mut http1;
        let ended = match is_http2 {
            Ok(true) if self.limits.h2_streams > 0 => {
                Box::pin(http2::serve(&mut stream, service, connection, &self.limits)).await
            }
            Ok(false) if must_be_http2 => Err("no HTTP/2 preface (RFC 9113 §3.4)".into()),
            Ok(_) => {
                let service = service_fn(move |request: Request<Incoming>| {
                    let responding = service.call(request.map(Into::into));
                    responding.map_ok(|response| response.map(PacedBody::new))
                });
                http1 = Box::pin(
                    self.http1
                        .serve_connection(TokioIo::new(stream), service)
                        .with_upgrades(),
                );
                drive(connection, |context, must_close| {
                    if must_close {
                        http1.as_mut().graceful_shutdown();
                    }
                    http1.as_mut().poll(context)
                })
                .await
            }
            Err(error) => Err(error),
        };
        let from = connection.arrival.from;
        if let Err(error) = ended {
            debug!(listener = self.name, %from, %error, "connection ended");
        }
        if let Some(not_http) = connection.not_http()
            && registration.is_first(not_http)
        {
            warn_not_http(not_http, self.name, from);
        }
        if let (Some(limit), Some(protection)) = (connection.flood(), &self.limits.protection) {
            // Boxed, because this future is large and rarely needed.
            Box::pin(report_flood(protection, limit, &connection.arrival)).await;
        }
    }
}

/// Calls `poll` until it is ready or the connection is aborted. Its flag is set once, when the connection must close.
async fn drive<T, E: Into<BoxError>>(
    connection: &Connection,
    mut poll: impl FnMut(&mut Context<'_>, bool) -> Poll<Result<T, E>>,
) -> Result<T, BoxError> {
    let mut closes = pin!(connection.wait_for_close());
    let mut aborts = pin!(connection.wait_for_abort());
    let mut is_closing = false;
    poll_fn(|context| {
        let was_closing = is_closing;
        loop {
            connection.begin_turn();
            if let Poll::Ready(ended) = poll(context, is_closing && !was_closing) {
                return Poll::Ready(ended.map_err(Into::into));
            }
            connection.end_turn(context.waker());
            if is_closing {
                return aborts
                    .as_mut()
                    .poll(context)
                    .map(|()| Err("aborted".into()));
            }
            if closes.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
            is_closing = true;
        }
    })
    .await
}

/// Counts the limit for which a connection was closed, and delays the close after a flood of frames.
async fn report_flood(protection: &FloodProtection, limit: Flood, arrival: &ConnectionInfo) {
    let has_vanished = limit == Flood::SlowReader && protection.has_vanished(arrival).await;
    if !has_vanished {
        protection.count(limit, arrival.from.ip());
    }
    if limit.is_frame_limit() {
        sleep(FLOOD_CLOSE_DELAY).await;
    }
}

fn warn_not_http(not_http: NotHttp, listener: &'static str, from: SocketAddr) {
    match not_http {
        NotHttp::Tls => warn!(
            listener,
            %from,
            "TLS handshake on the plain HTTP port; https:// URLs need the port in listen.https (logged once)"
        ),
        NotHttp::ProxyHeader => warn!(listener, %from, "{UNEXPECTED_PROXY_HEADER}"),
    }
}

fn http1_builder(limits: &ConnectionLimits, has_fast_path: bool) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        // With a fast path, the connection's stream enforces the header timeout, because it sees requests that hyper
        // does not.
        .header_read_timeout((!has_fast_path).then_some(limits.head_timeout))
        .preserve_header_case(limits.preserves_case)
        .max_headers(limits.header_count_max)
        // Not `pipeline_flush`: with it hyper buffers a body without bound while the client is slow.
        .max_buf_size(limits.head_bytes_max.saturating_add(HEAD_SLACK_BYTES));
    builder
}
