//! A visitor's HTTP client. It records all that it receives: interim responses, trailers, and incomplete responses too.

use std::{
    collections::HashMap,
    convert::Infallible,
    future::poll_fn,
    io::Read as _,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
    vec,
};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use flate2::read::GzDecoder;
use futures_util::stream;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpSocket,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::history::{Headers, Protocol, Request, Response, header};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

type Body = StreamBody<stream::Iter<vec::IntoIter<Result<Frame<Bytes>, Infallible>>>>;

pub(super) struct Client {
    address: Ipv4Addr,
    tls: ClientConfig,
    connections: HashMap<(SocketAddr, Protocol, String), Connection>,
}

enum Connection {
    Http1(http1::SendRequest<Body>),
    Http2(h2::client::SendRequest<Bytes>),
}

/// The parts of a response that have arrived.
#[derive(Default)]
struct Recording {
    response: Response,
    interim: Arc<Mutex<Headers>>,
    body: Vec<u8>,
}

impl Client {
    pub(super) fn new(address: Ipv4Addr, tls: ClientConfig) -> Self {
        Self {
            address,
            tls,
            connections: HashMap::new(),
        }
    }

    pub(super) async fn send(&mut self, server: SocketAddr, request: &Request) -> Response {
        let mut recording = Recording::default();
        let exchange = Box::pin(self.exchange(server, request, &mut recording));
        let result = timeout(RESPONSE_TIMEOUT, exchange)
            .await
            .context("timed out")
            .flatten();
        let Recording {
            mut response,
            interim,
            mut body,
        } = recording;
        if header(&response.headers, "content-encoding").is_some() {
            let mut decoded = Vec::new();
            // The start of an incomplete body counts too.
            let _ = GzDecoder::new(&body[..]).read_to_end(&mut decoded);
            body = decoded;
        }
        response.interim = interim.lock().unwrap().clone();
        response.body = String::from_utf8_lossy(&body).into_owned();
        response.error = result.err().map(|error| format!("{error:#}"));
        response
    }

    async fn exchange(
        &mut self,
        server: SocketAddr,
        request: &Request,
        recording: &mut Recording,
    ) -> Result<()> {
        let key = (server, request.protocol, request.host.clone());
        let mut idle = self.connections.remove(&key);
        let is_open = match &mut idle {
            Some(Connection::Http1(sender)) => sender.ready().await.is_ok(),
            Some(Connection::Http2(sender)) => sender.clone().ready().await.is_ok(),
            None => false,
        };
        let mut connection = match idle.filter(|_| is_open) {
            Some(idle) => idle,
            None => self.connect(server, request).await?,
        };
        match &mut connection {
            Connection::Http1(sender) => send_http1(sender, request, recording).await?,
            Connection::Http2(sender) => send_http2(sender, request, recording).await?,
        }
        self.connections.insert(key, connection);
        Ok(())
    }

    async fn connect(&self, server: SocketAddr, request: &Request) -> Result<Connection> {
        let Protocol { is_http2, has_tls } = request.protocol;
        let socket = TcpSocket::new_v4()?;
        socket.bind((self.address, 0).into())?;
        let stream = socket.connect(server).await?;
        stream.set_nodelay(true)?;
        if !has_tls {
            return handshake(stream, is_http2).await;
        }
        let mut tls = self.tls.clone();
        tls.alpn_protocols = vec![if is_http2 { "h2" } else { "http/1.1" }.into()];
        let name = request.host.clone().try_into()?;
        let stream = TlsConnector::from(Arc::new(tls))
            .connect(name, stream)
            .await?;
        handshake(stream, is_http2).await
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    is_http2: bool,
) -> Result<Connection> {
    if is_http2 {
        let (sender, driver) = h2::client::handshake(stream).await?;
        tokio::spawn(driver);
        return Ok(Connection::Http2(sender));
    }
    let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(driver);
    Ok(Connection::Http1(sender))
}

async fn send_http1(
    sender: &mut http1::SendRequest<Body>,
    request: &Request,
    recording: &mut Recording,
) -> Result<()> {
    let mut frames = Vec::new();
    let mut message = message(request)
        .uri(&request.target)
        .header("host", &request.authority);
    let cookies = request.headers.iter().filter(|(name, _)| name == "cookie");
    let cookies = Vec::from_iter(cookies.map(|(_, pair)| pair.as_str())).join("; ");
    if !cookies.is_empty() {
        message
            .headers_mut()
            .unwrap()
            .insert("cookie", cookies.try_into()?);
    }
    if !request.body.is_empty() {
        frames.push(Ok(Frame::data(request.body.clone().into())));
    }
    if !request.trailers.is_empty() {
        frames.push(Ok(Frame::trailers(header_map(&request.trailers))));
    }
    let mut message = message.body(StreamBody::new(stream::iter(frames)))?;
    let interim = recording.interim.clone();
    hyper::ext::on_informational(&mut message, move |response| {
        interim
            .lock()
            .unwrap()
            .extend(header_list(response.headers()));
    });
    let (parts, mut body) = sender.send_request(message).await?.into_parts();
    recording.response.status = parts.status.as_u16();
    recording.response.headers = header_list(&parts.headers);
    while let Some(frame) = body.frame().await.transpose()? {
        recording
            .body
            .extend(frame.data_ref().into_iter().flatten());
        (recording.response.trailers)
            .extend(frame.trailers_ref().into_iter().flat_map(header_list));
    }
    Ok(())
}

async fn send_http2(
    sender: &h2::client::SendRequest<Bytes>,
    request: &Request,
    recording: &mut Recording,
) -> Result<()> {
    let message = message(request).uri(request.url()).body(())?;
    let mut sender = sender.clone().ready().await?;
    let (mut response, mut upload) = sender.send_request(message, request.body.is_empty())?;
    // An edge may respond and reset the stream before it has the body.
    if !request.body.is_empty() {
        let _ = upload.send_data(request.body.clone().into(), request.trailers.is_empty());
    }
    if !request.trailers.is_empty() {
        let _ = upload.send_trailers(header_map(&request.trailers));
    }
    while let Some(interim) = poll_fn(|context| response.poll_informational(context)).await {
        let headers = header_list(interim?.headers());
        recording.interim.lock().unwrap().extend(headers);
    }
    let (parts, mut body) = response.await?.into_parts();
    recording.response.status = parts.status.as_u16();
    recording.response.headers = header_list(&parts.headers);
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        recording.body.extend(data);
    }
    let trailers = body.trailers().await?;
    recording.response.trailers = trailers.iter().flat_map(header_list).collect();
    Ok(())
}

/// Returns the method and the headers of `request`.
fn message(request: &Request) -> http::request::Builder {
    let mut message = http::Request::builder().method(request.method);
    *message.headers_mut().unwrap() = header_map(&request.headers);
    if let Some((name, _)) = request.trailers.first() {
        message.header("trailer", name)
    } else if request.body.is_empty() && matches!(request.method, "GET" | "HEAD") {
        message
    } else {
        message.header("content-length", request.body.len())
    }
}

fn header_map(headers: &Headers) -> HeaderMap {
    let headers = headers.iter();
    headers
        .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
        .collect()
}

fn header_list(headers: &HeaderMap) -> Headers {
    let text = |value: &http::HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    headers
        .iter()
        .map(|(name, value)| (name.to_string(), text(value)))
        .collect()
}
