//! An HTTP client that measures times and hashes bodies, and functions for invalid requests.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    pin::pin,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http::{HeaderMap, Method, Request, Uri};
use http_body_util::{BodyExt, Full, StreamBody, combinators::BoxBody};
use hyper::{
    body::{Frame, Incoming},
    client::conn::http1,
};
use hyper_util::{
    client::legacy::{Client as Pooled, connect::HttpConnector},
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    time::{Instant, timeout},
};

use crate::{clients::cache_status::CacheStatus, pattern::Pattern};

/// Timeout for the response headers and for each body chunk. It is long because the machine may be busy.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for a raw connection to be closed by the other side.
const RAW_TIMEOUT: Duration = Duration::from_secs(20);
/// Size of the parts of a body that is sent.
const CHUNK_BYTES: usize = 64 << 10;

type Body = BoxBody<Bytes, io::Error>;

/// A client with a keep-alive connection pool.
#[derive(Clone)]
pub struct Client {
    pooled: Pooled<HttpConnector, Body>,
}

/// A response that fits into memory.
#[derive(Clone, Debug)]
pub struct Response {
    /// Status code.
    pub status: u16,
    /// The response headers.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Bytes,
}

/// A response whose body was hashed while streaming, then discarded.
#[derive(Clone, Debug)]
pub struct HashedResponse {
    /// Status code.
    pub status: u16,
    /// The response headers.
    pub headers: HeaderMap,
    /// Length of the body.
    pub bytes: u64,
    /// Hash of the body.
    pub hash: blake3::Hash,
}

/// A response whose first bytes have arrived.
pub struct Download {
    head: http::response::Parts,
    start: Bytes,
    rest: Incoming,
}

impl Download {
    /// Reads the rest of the body, and returns the whole response.
    ///
    /// # Errors
    ///
    /// As [`Client::get`].
    pub async fn finish(self) -> Result<Response> {
        let mut response = Response::read(self.head, self.rest).await?;
        response.body = [self.start, response.body].concat().into();
        Ok(response)
    }
}

impl Response {
    async fn read(parts: http::response::Parts, body: Incoming) -> Result<Self> {
        let whole = timeout(READ_TIMEOUT, body.collect())
            .await
            .context("body took too long")?;
        Ok(Self {
            status: parts.status.as_u16(),
            headers: parts.headers,
            body: whole.context("body aborted")?.to_bytes(),
        })
    }

    /// Returns a header, if it is present and valid text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The edge's `Cache-Status`.
    pub fn cache_status(&self) -> CacheStatus {
        cache_status(&self.headers)
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON.
    ///
    /// # Errors
    ///
    /// Fails if the body is not JSON; the error includes the start of the body.
    pub fn json(&self) -> Result<serde_json::Value> {
        serde_json::from_slice(&self.body)
            .with_context(|| format!("{}: {:.200}", self.status, self.text()))
    }
}

impl HashedResponse {
    /// The edge's `Cache-Status`.
    pub fn cache_status(&self) -> CacheStatus {
        cache_status(&self.headers)
    }
}

fn cache_status(headers: &HeaderMap) -> CacheStatus {
    let fields = headers.get_all("cache-status").iter();
    let values: Vec<_> = fields.filter_map(|v| v.to_str().ok()).collect();
    CacheStatus::parse(&values.join(", "))
}

impl Default for Client {
    fn default() -> Self {
        Self::new()
    }
}

impl Client {
    /// A client with no connections yet.
    pub fn new() -> Self {
        Self::from_connector(HttpConnector::new())
    }

    /// A client with this local address.
    pub fn bound_to(address: IpAddr) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_local_address(Some(address));
        Self::from_connector(connector)
    }

    fn from_connector(mut connector: HttpConnector) -> Self {
        connector.set_nodelay(true);
        let pooled = Pooled::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .build(connector);
        Self { pooled }
    }

    /// GET.
    ///
    /// # Errors
    ///
    /// Fails if no complete response arrives in time. This applies to every method here.
    pub async fn get(&self, url: &str) -> Result<Response> {
        self.get_with(url, &[]).await
    }

    /// Sends a GET with extra headers. A `host` header overrides the URL's host.
    ///
    /// # Errors
    ///
    /// As [`Client::get`].
    pub async fn get_with(&self, url: &str, headers: &[(&str, &str)]) -> Result<Response> {
        self.send(Method::GET, url, headers, Bytes::new()).await
    }

    /// Sends a request with any method and a body.
    ///
    /// # Errors
    ///
    /// As [`Client::get`].
    pub async fn send(
        &self,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response> {
        let body = Full::new(body).map_err(|never| match never {}).boxed();
        let (parts, body) = self.begin(method, url, headers, body).await?;
        Response::read(parts, body).await
    }

    /// Sends a pattern as a body of unknown length.
    ///
    /// # Errors
    ///
    /// As [`Client::get`].
    pub async fn upload(
        &self,
        url: &str,
        headers: &[(&str, &str)],
        pattern: &Pattern,
    ) -> Result<Response> {
        let chunks = stream::unfold((pattern.clone(), 0), |(pattern, at)| async move {
            (at < pattern.length()).then(|| {
                let chunk = pattern.chunk(at, CHUNK_BYTES);
                let next = at + chunk.len() as u64;
                (Ok(Frame::data(chunk)), (pattern, next))
            })
        });
        let body = BodyExt::boxed(StreamBody::new(Box::pin(chunks)));
        let (parts, body) = self.begin(Method::POST, url, headers, body).await?;
        Response::read(parts, body).await
    }

    /// GET, hashing the body as it comes.
    ///
    /// # Errors
    ///
    /// As [`Client::get`].
    pub async fn digest(&self, url: &str, headers: &[(&str, &str)]) -> Result<HashedResponse> {
        let (parts, body) = self.begin(Method::GET, url, headers, empty()).await?;
        digest(parts, body).await
    }

    /// Sends a GET and compares the response with `body` byte by byte. This is the cheapest check, which matters when
    /// many clients share a machine with the server under test. Returns the times of the first and the last byte.
    ///
    /// # Errors
    ///
    /// As [`Client::get`]; also fails if the status is not 200 or the body differs.
    pub async fn get_expecting(
        &self,
        url: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<(Instant, Instant)> {
        let (parts, mut incoming) = self.begin(Method::GET, url, headers, empty()).await?;
        ensure!(parts.status == 200, "status {}", parts.status);
        let mut left = body;
        let mut first_byte = None;
        while let Some(frame) = timeout(READ_TIMEOUT, incoming.frame())
            .await
            .context("body stalled")?
        {
            if let Ok(data) = frame.context("body aborted")?.into_data() {
                first_byte.get_or_insert_with(Instant::now);
                let at = body.len() - left.len();
                let rest = left.strip_prefix(&data[..]);
                left = rest.with_context(|| format!("wrong bytes from {at} on"))?;
            }
        }
        ensure!(left.is_empty(), "{} bytes are missing", left.len());
        let last_byte = Instant::now();
        Ok((first_byte.unwrap_or(last_byte), last_byte))
    }

    /// Sends a GET and returns the headers with the unread body, for tests of clients that disconnect.
    ///
    /// # Errors
    ///
    /// As [`Client::get`].
    pub async fn begin_get(
        &self,
        url: &str,
        headers: &[(&str, &str)],
    ) -> Result<(http::response::Parts, Incoming)> {
        self.begin(Method::GET, url, headers, empty()).await
    }

    /// Sends a GET, and waits for the first bytes of the body.
    ///
    /// # Errors
    ///
    /// As [`Client::get`]; also fails if the body is empty.
    pub async fn download(&self, url: &str, headers: &[(&str, &str)]) -> Result<Download> {
        let (head, mut rest) = self.begin_get(url, headers).await?;
        let frame = timeout(READ_TIMEOUT, rest.frame()).await;
        let frame = frame.context("body stalled")?.context("no body")??;
        let start = frame.into_data().ok().context("only trailers")?;
        Ok(Download { head, start, rest })
    }

    async fn begin(
        &self,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: Body,
    ) -> Result<(http::response::Parts, Incoming)> {
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let sent = self.pooled.request(request.body(body).context("request")?);
        let response = timeout(READ_TIMEOUT, sent)
            .await
            .context("headers took too long")?
            .with_context(|| format!("no response to {url}"))?;
        Ok(response.into_parts())
    }
}

fn empty() -> Body {
    Full::default().map_err(|never| match never {}).boxed()
}

/// One HTTP/1.1 keep-alive connection. There are no retries: a request that the server drops is an error.
pub struct Connection {
    sender: http1::SendRequest<Body>,
}

impl Connection {
    /// A new connection.
    ///
    /// # Errors
    ///
    /// It is refused, or not accepted in time.
    pub async fn open(to: SocketAddr) -> Result<Self> {
        let connecting = timeout(READ_TIMEOUT, TcpStream::connect(to));
        let stream = connecting.await.context("connection took too long")??;
        stream.set_nodelay(true)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        runtime::spawn(connection);
        Ok(Self { sender })
    }

    /// Whether the connection accepts another request. The previous response's body must have been read.
    pub async fn is_open(&mut self) -> bool {
        let ready = timeout(READ_TIMEOUT, self.sender.ready()).await;
        ready.is_ok_and(|ready| ready.is_ok())
    }

    /// Sends a request, and returns the response headers with the unread body.
    ///
    /// # Errors
    ///
    /// Fails if no response arrives in time.
    pub async fn send(
        &mut self,
        method: Method,
        target: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<(http::response::Parts, Incoming)> {
        let mut request = Request::builder().method(method).uri(target);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let body = Full::new(body).map_err(|never| match never {}).boxed();
        let sent = self.sender.send_request(request.body(body)?);
        let response = timeout(READ_TIMEOUT, sent).await;
        Ok(response.context("headers took too long")??.into_parts())
    }
}

/// Reads a body to its end, hashing it.
///
/// # Errors
///
/// Fails if the body is truncated, or stalls for a minute.
pub async fn digest(parts: http::response::Parts, mut body: Incoming) -> Result<HashedResponse> {
    let mut hasher = blake3::Hasher::new();
    let mut bytes = 0;
    while let Some(frame) = timeout(READ_TIMEOUT, body.frame())
        .await
        .context("body stalled")?
    {
        if let Ok(data) = frame.context("body aborted")?.into_data() {
            bytes += data.len() as u64;
            hasher.update(&data);
        }
    }
    Ok(HashedResponse {
        status: parts.status.as_u16(),
        headers: parts.headers,
        bytes,
        hash: hasher.finalize(),
    })
}

/// GET over HTTP/2 without TLS (prior knowledge), on a connection of its own.
///
/// # Errors
///
/// Fails if no complete response arrives in time.
pub async fn get_h2c(edge: SocketAddr, host: &str, path: &str) -> Result<HashedResponse> {
    let stream = TcpStream::connect(edge).await?;
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let driver = runtime::spawn(connection);
    let uri: Uri = format!("http://{host}{path}").parse()?;
    let request = Request::get(uri).body(empty())?;
    let response = timeout(READ_TIMEOUT, sender.send_request(request)).await;
    let (parts, body) = response.context("headers took too long")??.into_parts();
    let digested = digest(parts, body).await;
    driver.abort();
    digested
}

/// Sends a POST over cleartext HTTP/2 (prior knowledge) on a new connection. Returns the headers, body and trailers.
///
/// # Errors
///
/// Fails if no complete response arrives in time.
pub async fn post_h2c(
    edge: SocketAddr,
    host: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: Bytes,
) -> Result<(http::response::Parts, Bytes, HeaderMap)> {
    let stream = TcpStream::connect(edge).await?;
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let driver = runtime::spawn(connection);
    let mut request = Request::post(format!("http://{host}{path}"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = timeout(
        READ_TIMEOUT,
        sender.send_request(request.body(Full::new(body))?),
    )
    .await;
    let (parts, body) = response.context("headers took too long")??.into_parts();
    let whole = timeout(READ_TIMEOUT, body.collect()).await;
    let whole = whole.context("body took too long")??;
    let trailers = whole.trailers().cloned().unwrap_or_default();
    driver.abort();
    Ok((parts, whole.to_bytes(), trailers))
}

/// Sends `request` as it is and reads until the other side closes, or for 20 seconds.
///
/// # Errors
///
/// No connection, or it breaks.
pub async fn raw(to: SocketAddr, request: &[u8]) -> Result<Bytes> {
    let socket = TcpSocket::new_v4()?;
    let mut stream = timeout(RAW_TIMEOUT, socket.connect(to)).await??;
    // The other side may rightly close before it has read everything.
    let _ = stream.write_all(request).await;
    let mut response = BytesMut::new();
    let reading = async {
        while stream.read_buf(&mut response).await? > 0 {}
        io::Result::Ok(())
    };
    match timeout(RAW_TIMEOUT, pin!(reading)).await {
        Ok(Err(error)) if response.is_empty() => bail!("no response: {error}"),
        _ => Ok(response.freeze()),
    }
}

/// Returns the status code of a raw response.
pub fn raw_status(response: &[u8]) -> Option<u16> {
    let text = response.strip_prefix(b"HTTP/1.1 ")?.get(..3)?;
    std::str::from_utf8(text).ok()?.parse().ok()
}
