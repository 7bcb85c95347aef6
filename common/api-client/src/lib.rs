//! The HTTP/1.1 client for requests to CAs, etcd, control planes and the edges' peer API. A [`Client`] connects through
//! [`Net`] and reuses its connections; a [`Connection`] sends requests over a stream that the caller has opened.
//!
//! Request timeouts, failover and signing are left to the callers. Edges have their own client for origins and peers.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

use std::{
    error::Error,
    fmt, io,
    iter::successors,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::{
    client::legacy::{self, connect::Connected},
    rt::{TokioExecutor, TokioIo},
};
use runtime::net::{BoxStream, Net, Stream};
use tls::client::Connector;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

/// How long a connection attempt may take before the other IP version is tried too.
const FALLBACK_DELAY: Duration = Duration::from_millis(300);

/// A client with a connection pool. Clones share the pool.
#[derive(Clone)]
pub struct Client(legacy::Client<Dialer, Full<Bytes>>);

/// The limits for the connections of a [`Client`]. By default, no timeout applies and no idle connection is kept.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientLimits {
    /// Timeout for connecting, including the TLS handshake.
    pub connect_timeout: Option<Duration>,
    /// Timeout for the TCP connection alone.
    pub tcp_timeout: Option<Duration>,
    /// How long an idle connection is kept.
    pub idle_timeout: Option<Duration>,
    /// Maximum number of idle connections per server.
    pub idle_max: usize,
}

impl Client {
    /// Creates a client. With `tls`, every connection uses TLS, whatever the scheme of the URL.
    pub fn new(net: Arc<dyn Net>, tls: Option<Connector>, limits: ClientLimits) -> Self {
        let client = legacy::Client::builder(TokioExecutor::new())
            .pool_idle_timeout(limits.idle_timeout)
            .pool_max_idle_per_host(limits.idle_max)
            .build(Dialer { net, tls, limits });
        Self(client)
    }

    /// Sends a request with an absolute URL. If an idle connection closes before the request is written, another
    /// connection is used.
    ///
    /// # Errors
    ///
    /// Connecting fails, or no valid response headers arrive.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<Incoming>, SendError> {
        let response = self.0.request(request.map(Full::new)).await;
        response.map_err(SendError)
    }
}

/// The reason why a request of a [`Client`] got no response.
#[derive(Debug)]
pub struct SendError(legacy::Error);

impl SendError {
    /// Checks whether connecting failed, in which case the request was not sent.
    pub fn is_connect(&self) -> bool {
        self.0.is_connect()
    }

    /// Checks whether the server responded with something other than HTTP/1.
    pub fn is_not_http(&self) -> bool {
        let mut errors = self.chain().filter_map(|error| error.downcast_ref());
        errors.any(hyper::Error::is_parse)
    }

    /// Returns the innermost error, such as that of the OS or the TLS handshake.
    pub fn root_cause(&self) -> &dyn Error {
        self.chain().last().unwrap_or(&self.0)
    }

    fn chain(&self) -> impl Iterator<Item = &(dyn Error + 'static)> {
        successors(self.0.source(), |&error| error.source())
    }
}

impl fmt::Display for SendError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Show the error's source, because the connection pool's own message only names the step that failed.
        write!(formatter, "{}", self.0.source().unwrap_or(&self.0))
    }
}

/// Opens the connections of a [`Client`].
#[derive(Clone)]
struct Dialer {
    net: Arc<dyn Net>,
    tls: Option<Connector>,
    limits: ClientLimits,
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("no connection within {0:?}")]
    Timeout(Duration),
    #[error("cannot connect: {0}")]
    Io(#[from] io::Error),
}

impl Dialer {
    async fn connect(&self, url: &Uri) -> io::Result<BoxStream> {
        let host = url.host().unwrap_or_default();
        let default_port = if self.tls.is_some() { 443 } else { 80 };
        let to = format!("{host}:{}", url.port_u16().unwrap_or(default_port));
        let limit = self.limits.tcp_timeout.unwrap_or(Duration::MAX);
        let stream = timeout(limit, self.connect_tcp(&to))
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "connect timed out"))??;
        match &self.tls {
            Some(tls) => tls.connect(stream, host.trim_matches(['[', ']'])).await,
            None => Ok(stream),
        }
    }

    /// Tries the addresses of `to` in order. If that is slow, also tries the other IP version (RFC 8305).
    async fn connect_tcp(&self, to: &str) -> io::Result<BoxStream> {
        let fallback = async {
            sleep(FALLBACK_DELAY).await;
            let addresses = self.net.resolve(to).await.ok()?;
            let is_ipv6 = addresses.first()?.is_ipv6();
            let other = addresses.iter().find(|at| at.is_ipv6() != is_ipv6)?;
            self.net.connect(&other.to_string()).await.ok()
        };
        tokio::select! {
            result = self.net.connect(to) => result,
            Some(stream) = fallback => Ok(stream),
        }
    }
}

impl tower::Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn PooledStream>>;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ConnectError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let dialer = self.clone();
        Box::pin(async move {
            let limit = dialer.limits.connect_timeout.unwrap_or(Duration::MAX);
            let stream = timeout(limit, dialer.connect(&url))
                .await
                .map_err(|_| ConnectError::Timeout(limit))??;
            let stream: Box<dyn PooledStream> = Box::new(stream);
            Ok(TokioIo::new(stream))
        })
    }
}

/// A stream in the pool. The orphan rule forbids implementing the pool's trait for [`BoxStream`] itself.
trait PooledStream: Stream {}

impl PooledStream for BoxStream {}

impl legacy::connect::Connection for Box<dyn PooledStream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// A single connection, outside any pool. Dropping it closes it.
pub struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// Drives the connection; empty once the connection has ended.
    driver: JoinSet<()>,
}

impl Connection {
    /// Starts HTTP/1.1 on `stream`.
    ///
    /// # Errors
    ///
    /// hyper cannot set up the connection.
    pub async fn new(stream: BoxStream) -> hyper::Result<Self> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let mut driver = JoinSet::new();
        driver.spawn(async {
            // Ignore a connection error here: the request in progress fails with it too, and reports it.
            let _ = connection.await;
        });
        Ok(Self { sender, driver })
    }

    /// Sends a request as it is, once the previous response has been read. The caller sets `Host`.
    ///
    /// # Errors
    ///
    /// The connection closes, or no valid response headers arrive.
    pub async fn send(&mut self, request: Request<Bytes>) -> hyper::Result<Response<Incoming>> {
        self.sender.ready().await?;
        self.sender.send_request(request.map(Full::new)).await
    }

    /// Checks whether the connection can still send requests.
    pub fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }

    /// Waits until the connection has ended.
    pub async fn ended(&mut self) {
        while self.driver.join_next().await.is_some() {}
    }
}

/// Reads a whole response body.
///
/// # Errors
///
/// The body is longer than `bytes_max`, or the connection fails.
pub async fn read_body(body: Incoming, bytes_max: usize) -> Result<Bytes, BodyError> {
    let body = Limited::new(body, bytes_max).collect().await;
    body.map(|body| body.to_bytes()).map_err(BodyError)
}

/// The reason why a response body cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BodyError(Box<dyn Error + Send + Sync>);

impl BodyError {
    /// Checks whether the body exceeded its size limit.
    pub fn is_too_long(&self) -> bool {
        self.0.is::<LengthLimitError>()
    }
}
