//! A mock HTTP/1.1 origin. It serves a directory or scripted responses, and can also send invalid responses or none.

mod directory;
mod response;

use std::{
    collections::HashMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::{Bytes, BytesMut};
use runtime::{
    clock::Clock,
    net::{BoxStream, Listener, Net, SystemNet},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf, split},
    task::{JoinHandle, JoinSet},
    time::sleep,
};

use self::response::{not_found, respond};
use crate::{clock::TestClock, lock, nodes::process::eventually};

pub use self::{
    directory::Directory,
    response::{Framing, MockResponse},
};

/// Maximum size of request headers. It is above the edge's limit, so that tests hit the edge's limit first.
const HEAD_BYTES_MAX: usize = 256 << 10;
/// Size of the pieces that a body is written in, unless scripted otherwise.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of requests recorded in detail. Later ones are only counted.
const RECEIVED_MAX: usize = 100_000;
/// How much of a request body is recorded.
const BODY_START_BYTES: usize = 256;

/// A running origin. Dropping it closes its socket and every connection.
pub struct Origin {
    address: SocketAddr,
    shared: Arc<Shared>,
    accepting: JoinHandle<()>,
}

#[derive(Default)]
struct Shared {
    /// Handles all requests, overriding the routes and the directory.
    all: Option<Route>,
    routes: Mutex<HashMap<String, Route>>,
    directory: Option<Directory>,
    clock: OnceLock<TestClock>,
    simulated_clock: Option<Clock>,
    received: Mutex<Vec<ReceivedRequest>>,
    requests: AtomicU64,
    pending: AtomicU64,
    pending_max: AtomicU64,
    body_bytes: AtomicU64,
}

type Route = Arc<dyn Fn(&ReceivedRequest) -> Script + Send + Sync>;

impl Shared {
    /// Returns the time for a `Date` header.
    fn now(&self) -> SystemTime {
        match (&self.simulated_clock, self.clock.get()) {
            (Some(clock), _) => clock.now(),
            (None, Some(clock)) => clock.now(),
            (None, None) => Clock::system().now(),
        }
    }

    /// Records a request and returns its handler, if it has one.
    fn route(&self, request: &ReceivedRequest) -> Option<Route> {
        if self.all.is_some() {
            return self.all.clone();
        }
        let mut all = lock(&self.received);
        if all.len() < RECEIVED_MAX {
            all.push(request.clone());
        }
        drop(all);
        lock(&self.routes).get(request.path()).cloned()
    }
}

/// A received request.
#[derive(Clone, Debug)]
pub struct ReceivedRequest {
    /// The method.
    pub method: String,
    /// The request target with its query.
    pub target: String,
    /// The headers in order, with lower-case names.
    pub headers: Vec<(String, String)>,
    /// Length of the body.
    pub body_bytes: u64,
    /// Hash of the body.
    pub body_hash: blake3::Hash,
    /// The first 256 bytes of the body.
    pub body_start: Vec<u8>,
    /// The trailers in order, with lower-case names.
    pub trailers: Vec<(String, String)>,
}

impl ReceivedRequest {
    /// Returns the first value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(n, _)| n == name);
        found.map(|(_, value)| value.as_str())
    }

    /// The target without its query.
    pub fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }
}

/// The reaction to a request.
#[derive(Clone, Debug)]
pub enum Script {
    /// Sends a response.
    Respond(MockResponse),
    /// Writes these bytes, and closes.
    Raw(Bytes),
    /// Writes each part after its delay, and keeps the connection open.
    Parts(Vec<(Duration, Bytes)>),
    /// Closes without a byte.
    Close,
    /// Keeps the connection open and never responds.
    Silence,
    /// Switches protocols, then echoes all bytes.
    Echo,
}

impl From<MockResponse> for Script {
    fn from(response: MockResponse) -> Self {
        Self::Respond(response)
    }
}

impl Origin {
    /// Starts an origin that serves only the paths added with [`Origin::route`], and 404 for all others.
    ///
    /// # Errors
    ///
    /// Fails if no socket can be bound.
    pub async fn start() -> io::Result<Self> {
        Self::start_at((Ipv4Addr::LOCALHOST, 0).into(), None).await
    }

    /// Starts an origin at `at` that serves `directory` for paths without a route.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be bound.
    pub async fn start_at(at: SocketAddr, directory: Option<Directory>) -> io::Result<Self> {
        let shared = Shared {
            directory,
            ..Shared::default()
        };
        Self::listen(&SystemNet, at, shared).await
    }

    /// An origin at `at` that calls `by` for every request, and remembers none of them.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be bound.
    pub async fn start_by(
        at: SocketAddr,
        by: impl Fn(&ReceivedRequest) -> Script + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let shared = Shared {
            all: Some(Arc::new(by)),
            ..Shared::default()
        };
        Self::listen(&SystemNet, at, shared).await
    }

    /// Like [`Origin::start`], at `at` on a simulated network with its `clock`.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be bound.
    pub async fn start_on(net: &dyn Net, at: SocketAddr, clock: Clock) -> io::Result<Self> {
        let shared = Shared {
            simulated_clock: Some(clock),
            ..Shared::default()
        };
        Self::listen(net, at, shared).await
    }

    async fn listen(net: &dyn Net, at: SocketAddr, shared: Shared) -> io::Result<Self> {
        let listener = net.listen(at).await?;
        let address = listener.local_addr();
        let shared = Arc::new(shared);
        let accepting = runtime::spawn(accept(listener, shared.clone()));
        Ok(Self {
            address,
            shared,
            accepting,
        })
    }

    /// Returns the address that the origin listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Its base URL.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the clock for its `Date` headers. Pass it to [`Plan::clock`](crate::nodes::cluster::Plan::clock).
    pub fn clock(&self) -> &TestClock {
        self.shared
            .clock
            .get_or_init(|| TestClock::new().expect("a temporary file"))
    }

    /// Runs `script` for every request for `path`.
    pub fn route(&self, path: &str, script: impl Into<Script>) {
        let script = script.into();
        self.route_by(path, move |_| script.clone());
    }

    /// Calls `by` for each request for `path`.
    pub fn route_by(
        &self,
        path: &str,
        by: impl Fn(&ReceivedRequest) -> Script + Send + Sync + 'static,
    ) {
        let mut routes = lock(&self.shared.routes);
        routes.insert(path.to_owned(), Arc::new(by));
    }

    /// The number of all requests.
    pub fn requests(&self) -> u64 {
        self.shared.requests.load(Ordering::Relaxed)
    }

    /// The peak number of requests that were waiting for response headers at the same time.
    pub fn pending_max(&self) -> u64 {
        self.shared.pending_max.load(Ordering::Relaxed)
    }

    /// The number of body bytes that were sent.
    pub fn body_bytes(&self) -> u64 {
        self.shared.body_bytes.load(Ordering::Relaxed)
    }

    /// The requests for `path`, oldest first.
    pub fn received(&self, path: &str) -> Vec<ReceivedRequest> {
        let request = lock(&self.shared.received);
        request
            .iter()
            .filter(|s| s.path() == path)
            .cloned()
            .collect()
    }

    /// Closes the socket and every connection, and waits until they are closed.
    ///
    /// # Errors
    ///
    /// Fails if a connection stays open.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.accepting.abort();
        let _ = (&mut self.accepting).await;
        eventually("the origin's connections are closed", async || {
            // The task of each connection holds a reference.
            anyhow::ensure!(Arc::strong_count(&self.shared) == 1);
            Ok(())
        })
        .await
    }
}

impl Drop for Origin {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn accept(listener: Box<dyn Listener>, shared: Arc<Shared>) {
    // Dropped with this task, which ends every connection.
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok(accepted) => {
                let shared = shared.clone();
                connections.spawn(async move {
                    // Clients may disconnect at any time.
                    let _ = serve_connection(accepted.stream, &shared).await;
                });
            }
            Err(error) => {
                tracing::warn!(%error, "origin cannot accept");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

type Reader = BufReader<ReadHalf<BoxStream>>;
type Writer = WriteHalf<BoxStream>;

async fn serve_connection(stream: BoxStream, shared: &Shared) -> io::Result<()> {
    let (reader, mut writer) = split(stream);
    let mut reader = BufReader::with_capacity(CHUNK_BYTES, reader);
    while let Some(mut request) = read_head(&mut reader).await? {
        if request.header("expect").is_some() {
            writer.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await?;
        }
        read_body(&mut reader, &mut request).await?;
        shared.requests.fetch_add(1, Ordering::Relaxed);
        let route = shared.route(&request);
        let script = match (route, &shared.directory) {
            (Some(route), _) => route(&request),
            (None, Some(directory)) => directory.find(&request).await.into(),
            (None, None) => not_found().into(),
        };
        match script {
            Script::Respond(response) => {
                if !respond(&mut writer, &request, response, shared).await? {
                    return Ok(());
                }
            }
            Script::Raw(bytes) => return writer.write_all(&bytes).await,
            Script::Parts(parts) => {
                for (delay, bytes) in parts {
                    if !delay.is_zero() {
                        sleep(delay).await;
                    }
                    writer.write_all(&bytes).await?;
                }
            }
            Script::Close => return Ok(()),
            Script::Silence => {
                // Discard input until the client closes the connection.
                let mut sink = [0; 1024];
                while reader.read(&mut sink).await? > 0 {}
                return Ok(());
            }
            Script::Echo => {
                let protocol = request.header("upgrade").unwrap_or("echo");
                let head = format!(
                    "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: {protocol}\r\n\r\n"
                );
                writer.write_all(head.as_bytes()).await?;
                tokio::io::copy_buf(&mut reader, &mut writer).await?;
                return Ok(());
            }
        }
    }
    Ok(())
}

fn bad(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Reads a line of at most `budget` bytes, and subtracts its length. Returns `None` at the end of the stream.
async fn read_line(reader: &mut Reader, budget: &mut usize) -> io::Result<Option<String>> {
    let mut line = Vec::new();
    let read = reader
        .take(*budget as u64)
        .read_until(b'\n', &mut line)
        .await?;
    *budget -= read;
    match line.strip_suffix(b"\n") {
        Some(line) => Ok(Some(
            String::from_utf8_lossy(line.strip_suffix(b"\r").unwrap_or(line)).into_owned(),
        )),
        None if *budget == 0 => Err(bad("headers too long")),
        None if read == 0 => Ok(None),
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Reads the next request's headers. Returns `None` if the connection closed between two requests.
async fn read_head(reader: &mut Reader) -> io::Result<Option<ReceivedRequest>> {
    let mut budget = HEAD_BYTES_MAX;
    let Some(line) = read_line(reader, &mut budget).await? else {
        return Ok(None);
    };
    let mut words = line.split(' ');
    let (Some(method), Some(target)) = (words.next(), words.next()) else {
        return Err(bad("request line"));
    };
    let mut request = ReceivedRequest {
        method: method.to_owned(),
        target: target.to_owned(),
        headers: Vec::new(),
        body_bytes: 0,
        body_hash: blake3::hash(b""),
        body_start: Vec::new(),
        trailers: Vec::new(),
    };
    loop {
        let line = read_line(reader, &mut budget).await?;
        let line = line.ok_or_else(|| bad("headers end early"))?;
        if line.is_empty() {
            return Ok(Some(request));
        }
        let (name, value) = line.split_once(':').ok_or_else(|| bad("header field"))?;
        let header = (name.to_ascii_lowercase(), value.trim().to_owned());
        request.headers.push(header);
    }
}

async fn read_body(reader: &mut Reader, request: &mut ReceivedRequest) -> io::Result<()> {
    let mut hasher = blake3::Hasher::new();
    let mut total = 0;
    if request.header("transfer-encoding").is_some() {
        loop {
            let mut budget = HEAD_BYTES_MAX;
            let line = read_line(reader, &mut budget).await?;
            let line = line.ok_or_else(|| bad("body ends early"))?;
            let length = u64::from_str_radix(line.split(';').next().unwrap_or_default().trim(), 16)
                .map_err(|_| bad("chunk size"))?;
            if length == 0 {
                // Trailers, then an empty line.
                while let Some(line) = read_line(reader, &mut budget).await?
                    && !line.is_empty()
                {
                    let (name, value) = line.split_once(':').unwrap_or((&line, ""));
                    let trailer = (name.to_ascii_lowercase(), value.trim().to_owned());
                    request.trailers.push(trailer);
                }
                break;
            }
            read_exactly(reader, length, &mut hasher, &mut request.body_start).await?;
            total += length;
            read_line(reader, &mut budget).await?;
        }
    } else if let Some(length) = request.header("content-length") {
        total = length.parse().map_err(|_| bad("content-length"))?;
        read_exactly(reader, total, &mut hasher, &mut request.body_start).await?;
    }
    request.body_bytes = total;
    request.body_hash = hasher.finalize();
    Ok(())
}

async fn read_exactly(
    reader: &mut Reader,
    length: u64,
    hasher: &mut blake3::Hasher,
    start: &mut Vec<u8>,
) -> io::Result<()> {
    let mut limited = reader.take(length);
    let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
    let mut read = 0;
    while limited.read_buf(&mut buffer).await? > 0 {
        read += buffer.len() as u64;
        hasher.update(&buffer);
        start.extend(buffer.iter().take(BODY_START_BYTES - start.len()));
        buffer.clear();
    }
    if read == length {
        Ok(())
    } else {
        Err(bad("body ends early"))
    }
}

/// A guard that counts a request as waiting for its response.
struct PendingGuard<'a>(&'a Shared);

impl<'a> PendingGuard<'a> {
    fn new(shared: &'a Shared) -> Self {
        let now = shared.pending.fetch_add(1, Ordering::Relaxed) + 1;
        shared.pending_max.fetch_max(now, Ordering::Relaxed);
        Self(shared)
    }
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.pending.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        clients::client::{Client, raw},
        pattern::Pattern,
    };

    #[tokio::test]
    async fn an_origin_follows_its_script() {
        let origin = Origin::start().await.unwrap();
        let pattern = Pattern::new(1, 300_000);
        let response = MockResponse::pattern(&pattern).header("etag", "\"a\"");
        origin.route("/chunked", response.clone().framing(Framing::Chunked));
        origin.route("/close", response.clone().framing(Framing::UntilClose));
        origin.route("/short", response.clone().cut_after(1000));
        origin.route("/lie", response.framing(Framing::Claims(400_000)));
        origin.route(
            "/garbage",
            Script::Raw(Bytes::from_static(b"\0\0\0nonsense\r\n\r\n")),
        );
        let client = Client::new();
        let url = |path: &str| format!("{}{path}", origin.url());
        for whole in ["/chunked", "/close"] {
            let response = client.get(&url(whole)).await.unwrap();
            assert_eq!(blake3::hash(&response.body), pattern.hash(), "{whole}");
        }
        for broken in ["/short", "/lie", "/garbage"] {
            assert!(client.get(&url(broken)).await.is_err(), "{broken}");
        }
        assert_eq!(origin.requests(), 5);
    }

    #[tokio::test]
    async fn uploads_are_hashed() {
        let origin = Origin::start().await.unwrap();
        origin.route("/up", MockResponse::status(204));
        let head = "POST /up HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\nconnection: close\r\n\r\n";
        let request = format!("{head}3\r\nabc\r\n2;x=y\r\nde\r\n0\r\n\r\n");
        let response = raw(origin.address(), request.as_bytes()).await.unwrap();
        assert!(response.starts_with(b"HTTP/1.1 204 "));
        let received = origin.received("/up");
        assert_eq!(
            (received[0].body_bytes, received[0].body_hash),
            (5, blake3::hash(b"abcde"))
        );
    }
}
