//! The HTTP server: connection limits, timeouts and shutdown. Tools, and browsers being redirected to an edge, get
//! HTTP/1.1 only. Nodes may use HTTP/2 over their links.
//!
//! A connection carries one request at a time, or up to [`STREAMS_MAX`] from a node, so the connection limit also
//! bounds the number of requests.

mod limiter;

use std::{convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::ConnectInfo,
    http::{HeaderValue, Request, Version, header},
    response::Response,
};
use bytes::BytesMut;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use link::{AcceptedConnection, Links};
use runtime::net::{BoxStream, Listener, PrefixedStream};
use tls::accept::{AcceptError, Acceptor};
use tokio::{
    io::AsyncWriteExt as _,
    sync::{Notify, Semaphore, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tower::ServiceExt;
use tracing::{debug, info, warn};

pub(crate) use self::limiter::ClientLimiter;
use crate::api::connection::{LongLivedFlag, OverLink};

/// Timeout for reading request headers, and idle timeout between requests.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the request headers. The steering listener receives the sites' URLs and cookies.
const HEAD_BYTES_MAX: usize = 128 << 10;
/// Maximum concurrent requests on a link from another node. Nodes stay below this limit.
const STREAMS_MAX: u32 = 128;
/// Maximum lifetime of a connection, so that a client that never reads responses cannot hold its slot forever.
/// Connections with a [streaming](LongLivedFlag) response are exempt.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(300);
/// The age from which a response announces the end of its connection, so that no request is sent while it closes. An idle
/// connection does not outlast the rest of its lifetime.
const LAST_RESPONSE_AFTER: Duration = CONNECTION_TIME_MAX
    .saturating_sub(HEAD_TIMEOUT)
    .saturating_sub(HEAD_TIMEOUT);
/// How long to wait at shutdown for a connection's first request, which the client may already have sent.
const FIRST_REQUEST_WAIT: Duration = Duration::from_secs(1);
/// Delay after a failed accept. A shortage of file descriptors does not clear immediately.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A listener and its router.
pub(crate) struct Server {
    /// The listener's name in logs.
    pub name: &'static str,
    pub listener: Box<dyn Listener>,
    /// The TLS acceptor; `None` for plain HTTP.
    pub tls: Option<Acceptor>,
    /// If set, the listener also accepts links from nodes.
    pub links: Option<Links>,
    pub router: Router,
    /// Maximum concurrent connections. Further connections wait in the listen backlog.
    pub connections_max: usize,
    /// The per-client connection limit.
    pub limiter: ClientLimiter,
    pub drain_time: Duration,
}

impl Server {
    /// Serves until `stop` is true, then lets in-flight requests finish.
    pub(crate) async fn run(self, mut stop: watch::Receiver<bool>) {
        let slots = Arc::new(Semaphore::new(self.connections_max));
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            let accepted = tokio::select! {
                biased;
                () = stopped(&mut stop) => break,
                accepted = async {
                    let slot = slots.clone().acquire_owned().await;
                    (self.listener.accept().await, slot)
                } => accepted,
            };
            match accepted {
                (Ok(accepted), slot) => {
                    let Some(connected) = self.limiter.admit(accepted.from.ip()) else {
                        continue;
                    };
                    let connection = connection(
                        accepted.stream,
                        accepted.from,
                        self.router.clone(),
                        stop.clone(),
                        self.drain_time,
                        self.tls.clone(),
                        self.links.clone(),
                    );
                    connections.spawn(async move {
                        connection.await;
                        drop((connected, slot));
                    });
                }
                (Err(error), _) => {
                    warn!(listener = self.name, %error, "accept failed");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop(self.listener);
        let left = async { while connections.join_next().await.is_some() {} };
        if timeout(self.drain_time, left).await.is_err() {
            warn!(
                listener = self.name,
                "closed connections that were still open at shutdown"
            );
        }
    }
}

/// Waits until `stop` is true, or its sender is gone.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// The response to a client that sends plain HTTP to a TLS listener.
const NOT_TLS: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: text/plain\r\n\
    content-length: 42\r\n\r\nthis port speaks HTTPS: use https:// here\n";

/// Performs the TLS handshake. Returns `None` if it fails.
async fn accept_tls(tls: &Acceptor, stream: BoxStream, from: SocketAddr) -> Option<BoxStream> {
    match tls.accept(stream, BytesMut::new(), None).await {
        Ok(stream) => Some(Box::new(stream)),
        Err(AcceptError::NotTls(mut stream, _)) => {
            let sending = async {
                stream.write_all(NOT_TLS).await?;
                stream.shutdown().await
            };
            // Ignore a failure to send the error response: the client may have disconnected.
            let _ = timeout(HEAD_TIMEOUT, sending).await;
            None
        }
        Err(AcceptError::NoCertificate { name, reason }) => {
            // Not a warning, because clients can send any server name.
            info!(%from, name, reason, "no certificate for the requested server name");
            None
        }
        Err(AcceptError::Failed(error)) => {
            debug!(%from, %error, "TLS handshake failed");
            None
        }
    }
}

/// Performs the link handshake, unless the client does not use TLS. Returns the stream and whether it is a link, or
/// `None` if the handshake fails.
async fn accept_link(
    links: &Links,
    stream: BoxStream,
    from: SocketAddr,
) -> Option<(BoxStream, bool)> {
    match links.accept(stream, from.ip(), HEAD_TIMEOUT).await {
        Ok(AcceptedConnection::Link(stream, _)) => Some((stream, true)),
        Ok(AcceptedConnection::Plain(stream, read)) => {
            Some((Box::new(PrefixedStream::new(read, stream)), false))
        }
        Err(error) => {
            debug!(%from, %error, "link handshake failed");
            None
        }
    }
}

/// Returns an HTTP connection builder configured with this server's limits.
fn http_builder(is_link: bool) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    if !is_link {
        builder = builder.http1_only();
    }
    builder
        .http1()
        .timer(TokioTimer::new())
        // Purge plugins often close without waiting for the response; the request must still be processed.
        .half_close(true)
        .header_read_timeout(HEAD_TIMEOUT)
        .max_headers(object::manifest::STORED_HEADERS_MAX)
        .max_buf_size(HEAD_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX as u32);
    builder
}

/// Performs any handshake. Returns the stream and whether it is a link, or `None` if there is nothing to serve.
async fn handshake(
    stream: BoxStream,
    from: SocketAddr,
    tls: Option<Acceptor>,
    links: Option<Links>,
    stop: &mut watch::Receiver<bool>,
) -> Option<(BoxStream, bool)> {
    match (tls, links) {
        (None, None) => Some((stream, false)),
        (None, Some(links)) => tokio::select! {
            opened = accept_link(&links, stream, from) => opened,
            () = async { stopped(stop).await; sleep(FIRST_REQUEST_WAIT).await } => None,
        },
        (Some(tls), _) => tokio::select! {
            stream = accept_tls(&tls, stream, from) => stream.map(|stream| (stream, false)),
            () = stopped(stop) => None,
        },
    }
}

/// Serves one connection until it closes, reaches its maximum lifetime, or the server stops.
async fn connection(
    stream: BoxStream,
    from: SocketAddr,
    router: Router,
    mut stop: watch::Receiver<bool>,
    drain_time: Duration,
    tls: Option<Acceptor>,
    links: Option<Links>,
) {
    let opened = handshake(stream, from, tls, links, &mut stop).await;
    let Some((stream, is_link)) = opened else {
        return;
    };
    let long_lived = LongLivedFlag::default();
    let is_long_lived = long_lived.clone();
    let first_request = Arc::new(Notify::new());
    let notify_first_request = first_request.clone();
    let opened_at = Instant::now();
    let service = service_fn(move |mut request: Request<Incoming>| {
        notify_first_request.notify_one();
        request.extensions_mut().insert(ConnectInfo(from));
        request.extensions_mut().insert(long_lived.clone());
        if is_link {
            request.extensions_mut().insert(OverLink);
        }
        let is_last =
            request.version() < Version::HTTP_2 && opened_at.elapsed() > LAST_RESPONSE_AFTER;
        respond(router.clone(), request, is_last)
    });
    let http = http_builder(is_link);
    let mut connection = std::pin::pin!(http.serve_connection(TokioIo::new(stream), service));
    let closing = async {
        while timeout(CONNECTION_TIME_MAX, stopped(&mut stop))
            .await
            .is_err()
        {
            if !is_long_lived.get() {
                return;
            }
        }
        // Before closing at shutdown, wait briefly for the connection's first request, unless it has already arrived.
        let _ = timeout(FIRST_REQUEST_WAIT, first_request.notified()).await;
    };
    let ended = tokio::select! {
        biased;
        ended = connection.as_mut() => ended,
        () = closing => {
            connection.as_mut().graceful_shutdown();
            match timeout(drain_time, connection).await {
                Ok(ended) => ended,
                Err(_) => return,
            }
        }
    };
    if let Err(error) = ended {
        debug!(%from, %error, "connection ended early");
    }
}

/// Routes a request. The connection closes if the request `is_last`.
async fn respond(
    router: Router,
    request: Request<Incoming>,
    is_last: bool,
) -> Result<Response, Infallible> {
    let mut response = router.oneshot(request.map(Body::new)).await?;
    if is_last {
        let close = HeaderValue::from_static("close");
        response
            .headers_mut()
            .entry(header::CONNECTION)
            .or_insert(close);
    }
    Ok(response)
}

#[cfg(test)]
mod tests;
