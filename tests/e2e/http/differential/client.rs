//! A visitor's HTTP client. It keeps its connections and never retries, so each request is sent exactly once.

use std::{
    collections::HashMap,
    io::Read as _,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use flate2::read::GzDecoder;
use harness::clients::http2::Http2;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::{net::TcpSocket, time::timeout};

use super::history::{Request, Response};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http1,
    Http2,
}

pub(super) struct Client {
    pub(super) address: Ipv4Addr,
    protocol: Protocol,
    connections: HashMap<SocketAddr, Connection>,
}

enum Connection {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(Http2),
}

/// The `Link` headers of the 103 responses to one request.
type Hints = Arc<Mutex<Vec<String>>>;

impl Client {
    pub(super) fn new(address: Ipv4Addr, protocol: Protocol) -> Self {
        Self {
            address,
            protocol,
            connections: HashMap::new(),
        }
    }

    /// Returns the early hints and the response, with its body decompressed.
    pub(super) async fn send(
        &mut self,
        server: SocketAddr,
        request: &Request,
    ) -> (Vec<String>, Result<Response>) {
        let hints = Hints::default();
        let response = timeout(RESPONSE_TIMEOUT, self.exchange(server, request, &hints)).await;
        let hints = hints.lock().unwrap().clone();
        (hints, response.context("timed out").flatten())
    }

    async fn exchange(
        &mut self,
        server: SocketAddr,
        request: &Request,
        hints: &Hints,
    ) -> Result<Response> {
        let mut message = self.message(request)?;
        let hints = hints.clone();
        let on_link = move |link| hints.lock().unwrap().push(link);
        let mut connection = self.connection(server).await?;
        let (parts, mut body) = match &mut connection {
            Connection::Http1(sender) => {
                hyper::ext::on_informational(&mut message, move |interim| {
                    let links = interim.headers().get_all("link").iter();
                    links.for_each(|link| on_link(link.to_str().unwrap().to_owned()));
                });
                let (parts, body) = sender
                    .send_request(message.map(Full::new))
                    .await?
                    .into_parts();
                let body = body.collect().await;
                let body = body.with_context(|| format!("incomplete body: {parts:?}"))?;
                (parts, body.to_bytes())
            }
            Connection::Http2(sender) => sender.send(message, on_link).await?.into_parts(),
        };
        self.connections.insert(server, connection);
        if parts.headers.contains_key("content-encoding") && !body.is_empty() {
            let mut decoded = Vec::new();
            GzDecoder::new(&body[..]).read_to_end(&mut decoded)?;
            body = decoded.into();
        }
        let headers = parts.headers.iter();
        let headers = headers.map(|(name, value)| (name.as_str(), value.to_str().unwrap()));
        Ok(Response {
            status: parts.status.as_u16(),
            headers: headers.collect(),
            body,
        })
    }

    fn message(&self, request: &Request) -> Result<http::Request<Bytes>> {
        let mut message = http::Request::builder()
            .method(request.method.as_str())
            .uri(&request.target);
        for (name, value) in request.headers.iter() {
            message = match (self.protocol, name) {
                (Protocol::Http2, "host") => {
                    message.uri(format!("http://{value}{}", request.target))
                }
                // Browsers send each cookie as a header of its own (RFC 9113 §8.2.3).
                (Protocol::Http2, "cookie") => {
                    (value.split("; ")).fold(message, |message, pair| message.header(name, pair))
                }
                _ => message.header(name, value),
            };
        }
        let length = request.headers.get("content-length").unwrap_or("0");
        Ok(message.body(Bytes::from(vec![b'x'; length.parse()?]))?)
    }

    /// Takes the idle connection to `server`, or opens a new one.
    async fn connection(&mut self, server: SocketAddr) -> Result<Connection> {
        if let Some(mut idle) = self.connections.remove(&server) {
            let is_open = match &mut idle {
                Connection::Http1(sender) => sender.ready().await.is_ok(),
                Connection::Http2(sender) => sender.is_open().await,
            };
            if is_open {
                return Ok(idle);
            }
        }
        if self.protocol == Protocol::Http2 {
            return Ok(Connection::Http2(
                Http2::connect(self.address.into(), server).await?,
            ));
        }
        let socket = TcpSocket::new_v4()?;
        socket.bind((self.address, 0).into())?;
        let stream = socket.connect(server).await?;
        stream.set_nodelay(true)?;
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(driver);
        Ok(Connection::Http1(sender))
    }
}
