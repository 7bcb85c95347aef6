//! A client for HTTP/3.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use anyhow::{Context, Result};
use bytes::{Buf, Bytes, BytesMut};
use h3::client::{RequestStream, SendRequest};
use h3_quinn::{BidiStream, OpenStreams};
use http::{HeaderMap, Request, Response};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use tokio::task::JoinHandle;

/// A connection over which requests are made.
pub struct Http3 {
    endpoint: quinn::Endpoint,
    connection: quinn::Connection,
    requests: SendRequest<OpenStreams, Bytes>,
    driver: JoinHandle<h3::error::ConnectionError>,
}

/// The stream of one request.
pub type Exchange = RequestStream<BidiStream<Bytes>, Bytes>;

/// A complete response.
#[derive(Debug)]
pub struct Http3Response {
    /// Status and headers.
    pub head: Response<()>,
    /// The body.
    pub body: Bytes,
    /// The trailers.
    pub trailers: Option<HeaderMap>,
}

impl Http3 {
    /// Connects to the server `name` at `to`, trusting the CA `root` (PEM).
    ///
    /// # Errors
    ///
    /// The connection fails.
    pub async fn connect(to: SocketAddr, name: &str, root: &str) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(root.as_bytes())?)?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_no_client_auth();
        tls.alpn_protocols = vec![b"h3".to_vec()];
        let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
        let endpoint = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into())?;
        let connection = endpoint.connect_with(config, to, name)?.await?;
        let transport = h3_quinn::Connection::new(connection.clone());
        let (mut driver, requests) = h3::client::new(transport).await?;
        let driver = runtime::spawn(async move { driver.wait_idle().await });
        Ok(Self {
            endpoint,
            connection,
            requests,
            driver,
        })
    }

    /// The QUIC connection.
    pub fn connection(&self) -> &quinn::Connection {
        &self.connection
    }

    /// Changes to another local port, like a client that changes networks.
    ///
    /// # Errors
    ///
    /// Returns the I/O error.
    pub fn migrate(&self) -> Result<SocketAddr> {
        let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = socket.local_addr()?;
        self.endpoint.rebind(socket)?;
        Ok(address)
    }

    /// Begins a request.
    ///
    /// # Errors
    ///
    /// The connection is gone.
    pub async fn begin(&self, request: Request<()>) -> Result<Exchange> {
        Ok(self.requests.clone().send_request(request).await?)
    }

    /// Makes a request.
    ///
    /// # Errors
    ///
    /// Fails if the response is incomplete.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Http3Response> {
        let (head, body) = request.into_parts();
        let mut exchange = self.begin(Request::from_parts(head, ())).await?;
        if !body.is_empty() {
            exchange.send_data(body).await?;
        }
        exchange.finish().await?;
        read_response(&mut exchange).await
    }

    /// Sends a GET for `url`.
    ///
    /// # Errors
    ///
    /// Fails if the response is incomplete.
    pub async fn get(&self, url: &str) -> Result<Http3Response> {
        self.send(Request::get(url).body(Bytes::new())?).await
    }

    /// Waits until the server has closed the connection, and returns the reason.
    ///
    /// # Errors
    ///
    /// The client has failed.
    pub async fn closed(&mut self) -> Result<h3::error::ConnectionError> {
        (&mut self.driver).await.context("the client failed")
    }
}

impl Drop for Http3 {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Reads the response to a request that has been sent completely.
///
/// # Errors
///
/// Fails if the response is incomplete.
pub async fn read_response(exchange: &mut Exchange) -> Result<Http3Response> {
    let head = exchange.recv_response().await?;
    let mut body = BytesMut::new();
    while let Some(mut data) = exchange.recv_data().await? {
        body.extend_from_slice(&data.copy_to_bytes(data.remaining()));
    }
    Ok(Http3Response {
        head,
        body: body.freeze(),
        trailers: exchange.recv_trailers().await?,
    })
}
