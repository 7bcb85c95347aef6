//! The end of a session that connects to origins: a connector, or an edge that lends its connectors to a peer.

use std::{future::pending, io, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use h2::{RecvStream, server::SendResponse};
use http::{Method, Request, Response};
use runtime::{
    net::{BoxStream, CountingStream},
    receive_window::{CONNECTION_WINDOW, WINDOW_MIN, WindowBudget},
};
use tokio::{
    io::{
        AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy, copy_buf,
        repeat, sink,
    },
    sync::watch,
    task::JoinSet,
    time::timeout,
};

use crate::{
    protocol::{
        ENDS_ITSELF_HEADER, Notice, PATH_HEADER, SILENCE_MIN, STREAMS_MAX, TunnelError, keep_alive,
    },
    stream::{Reader, Writer},
};

/// Size of a read from an origin, and of the data of one stream that may wait for the session.
const READ_BYTES: usize = 32 << 10;
const UNSENT_BYTES_MAX: usize = 128 << 10;
/// Padding opens a new session's congestion window, which BBR then keeps, so that a page takes one round trip. A slow
/// uplink sends only what it can in the time limit.
const PADDING_BYTES: u64 = 512 << 10;
const PADDING_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a notice.
const NOTICE_BYTES_MAX: u64 = 64 << 10;

/// A function that connects to the origin at `host:port` or `unix:/path`.
pub(crate) type Dial =
    Arc<dyn Fn(String) -> BoxFuture<'static, Result<OriginConnection, TunnelError>> + Send + Sync>;

/// A connection to an origin.
pub(crate) struct OriginConnection {
    pub(crate) stream: BoxStream,
    /// A future that ends when the origin is no longer allowed.
    pub(crate) withdrawn: BoxFuture<'static, ()>,
}

impl From<BoxStream> for OriginConnection {
    fn from(stream: BoxStream) -> Self {
        let withdrawn = pending().boxed();
        Self { stream, withdrawn }
    }
}

/// Serves a session until the edge closes it, and publishes its `notices`. Once `drain` is ready, the edge uses the
/// session only until it has another. The windows of uploads grow within `windows`.
pub(crate) async fn serve(
    stream: BoxStream,
    dial: Dial,
    windows: WindowBudget,
    notices: watch::Sender<Notice>,
    drain: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(WINDOW_MIN)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(STREAMS_MAX)
        .max_send_buffer_size(UNSENT_BYTES_MAX)
        // The edge has proven the secret, and resets a stream for each connection that it drops.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_local_error_reset_streams(None);
    let (stream, counter) = CountingStream::new(stream);
    let handshake = timeout(SILENCE_MIN, builder.handshake(stream));
    let mut connection = handshake.await?.map_err(io::Error::other)?;
    let mut silence = pin!(keep_alive(connection.ping_pong(), counter, drop));
    let mut streams = JoinSet::new();
    let mut drain = Some(drain);
    loop {
        let accepted = tokio::select! {
            // Bytes that arrived before a ping must not count as a late reply to it.
            biased;
            accepted = connection.accept() => accepted,
            error = &mut silence => return Err(error),
        };
        let Some((request, respond)) = accepted.transpose().map_err(io::Error::other)? else {
            return Ok(());
        };
        if request.method() == Method::CONNECT {
            streams.spawn(forward(request, respond, dial.clone(), windows.clone()));
        } else if let Some(drain) = drain.take() {
            let body = request.into_body();
            streams.spawn(control(body, respond, notices.clone(), drain));
        }
        while streams.try_join_next().is_some() {}
    }
}

/// Reads notices. Responds with the padding, and ends the response when the session is to be drained.
async fn control(
    body: RecvStream,
    mut respond: SendResponse<Bytes>,
    notices: watch::Sender<Notice>,
    drain: impl Future<Output = ()>,
) -> Option<()> {
    let reading = async {
        let mut body = Reader::new(body, &WindowBudget::default());
        loop {
            let mut line = Vec::new();
            let mut limited = (&mut body).take(NOTICE_BYTES_MAX);
            limited.read_until(b'\n', &mut line).await.ok()?;
            notices.send_replace(serde_json::from_slice(&line).ok()?);
        }
    };
    let draining = async {
        let head = Response::builder().header(ENDS_ITSELF_HEADER, 1).body(());
        let mut response = Writer(respond.send_response(head.ok()?, false).ok()?);
        let mut padding = repeat(0).take(PADDING_BYTES);
        let padding = timeout(PADDING_TIMEOUT, copy(&mut padding, &mut response));
        tokio::select! {
            () = drain => {}
            () = padding.then(|_| pending()) => {}
        }
        response.shutdown().await.ok()
    };
    tokio::join!(reading, draining).0
}

/// Joins a stream to a new connection to its origin.
async fn forward(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    dial: Dial,
    windows: WindowBudget,
) -> Option<()> {
    let wanted = match request.headers().get(PATH_HEADER) {
        Some(path) => str::from_utf8(path.as_bytes()).ok()?.to_owned(),
        None => request.uri().to_string(),
    };
    let origin = match dial(wanted).await {
        Ok(origin) => origin,
        Err(error) => {
            return respond
                .send_response(error.to_response(), true)
                .ok()
                .map(drop);
        }
    };
    let mut to_edge = Writer(respond.send_response(Response::new(()), false).ok()?);
    let mut from_edge = Reader::new(request.into_body(), &windows);
    let (from_origin, mut to_origin) = tokio::io::split(origin.stream);
    let up = async {
        if copy_buf(&mut from_edge, &mut to_origin).await.is_ok() {
            return to_origin.shutdown().await.or(Ok(()));
        }
        // If it is the origin that has stopped reading, its response must still reach the edge.
        copy_buf(&mut from_edge, &mut sink()).await.map(drop)
    };
    let down = async {
        let mut from_origin = BufReader::with_capacity(READ_BYTES, from_origin);
        match copy_buf(&mut from_origin, &mut to_edge).await {
            Ok(_) => to_edge.shutdown().await?,
            Err(error) => to_edge.abort(&error),
        }
        Ok(())
    };
    tokio::select! {
        copied = async { tokio::try_join!(up, down) } => copied.ok().map(drop),
        () = origin.withdrawn => None,
    }
}
