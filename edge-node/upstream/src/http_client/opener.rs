//! Opens connections: TCP, then TLS or a link, then HTTP/1.1.

use std::{future::poll_fn, net::SocketAddr, sync::Arc, task::Poll, time::Duration};

use async_trait::async_trait;
use futures_util::FutureExt as _;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use link::Links;
use runtime::{
    causes::error_chain,
    net::{BoxStream, CountingStream, Net, ReadCounter},
    receive_window::WindowBudget,
};
use tls::client::Connector;
use tokio::{
    sync::OwnedSemaphorePermit,
    task::unconstrained,
    time::{Instant, error::Elapsed, timeout},
};

use super::{
    HEAD_READ_MAX, HEADER_COUNT_MAX, RequestTimeouts,
    connect::Destination,
    driver::Driver,
    early_response::EarlyResponseStream,
    error::{Fault, SendError, fault_of},
    keep_alive::KeepAliveLimits,
    upload::Upload,
};

/// The settings for opening connections.
#[derive(Clone)]
pub(super) struct Opener {
    pub(super) net: Arc<dyn Net>,
    /// TLS links to cluster nodes.
    pub(super) links: Option<Links>,
    pub(super) tls: Tls,
    /// The name that the server's certificate must match, if it differs from the URL's host.
    pub(super) name: Option<Arc<str>>,
    pub(super) limits: KeepAliveLimits,
    /// The memory for the windows of HTTP/2 responses.
    pub(super) windows: WindowBudget,
}

/// The trusted CAs and the client certificate.
#[derive(Clone)]
pub(super) enum Tls {
    /// The public CAs, and no client certificate.
    Default(Connector),
    /// A site's own CAs or client certificate.
    Custom(Arc<dyn TlsSettings>),
}

/// TLS settings that may change during a pool's lifetime, for example because they are read from files.
#[async_trait]
pub(crate) trait TlsSettings: Send + Sync {
    /// Returns the configuration for the next connection.
    ///
    /// # Errors
    ///
    /// A file or certificate is missing or unusable; the message says why and how to fix it.
    async fn current(&self) -> Result<Connector, String>;
}

/// A connection for one request at a time.
pub(super) struct Link {
    pub(super) sender: SendRequest<Upload>,
    pub(super) driver: Driver,
    pub(super) counter: Arc<ReadCounter>,
    /// The remote address, if it is known.
    pub(super) address: Option<SocketAddr>,
    pub(super) opened: Instant,
    /// How long it took to open the connection.
    pub(super) opening: Duration,
    /// When the connection stops taking requests.
    pub(super) expires: Instant,
    pub(super) idle_max: Duration,
    /// How long the connection was idle before its current request, and whether it had carried a response by then.
    /// `None` if it was opened for this request.
    pub(super) idled: Option<(Duration, bool)>,
    /// The permit that counts this connection towards the limit of connections to a node that are not
    /// [shared](super::shared).
    pub(super) slot: Option<OwnedSemaphorePermit>,
}

impl Link {
    /// Drives the connection until it can take a request. Returns false if it has closed.
    pub(super) async fn ready(&mut self) -> bool {
        let ready = poll_fn(|context| {
            self.driver.poll(context);
            self.sender.poll_ready(context)
        });
        ready.await.is_ok()
    }

    /// Processes what has arrived while no task drove the connection, such as the server's close.
    pub(super) fn refresh(&mut self) {
        let once = poll_fn(|context| {
            self.driver.poll(context);
            Poll::Ready(())
        });
        // A sweep checks more connections than the budget of its task allows.
        unconstrained(once).now_or_never();
    }

    /// Checks whether the current request is the first on a connection that was opened earlier.
    pub(super) fn was_spare(&self) -> bool {
        matches!(self.idled, Some((_, false)))
    }

    pub(super) fn has_responded(&self) -> bool {
        self.counter.bytes_read() > 0
    }
}

/// The longest wait for an origin's handshakes, also if the response may take any time, as that to a gRPC call.
const HANDSHAKE_MAX: Duration = Duration::from_secs(60);

/// A transport stream and its remote address.
pub(super) type Connected = (BoxStream, Option<SocketAddr>);

impl Opener {
    /// Returns the time for opening a connection with its handshakes. A busy origin starts them only when it has a free
    /// worker, so they may take as long as a response.
    pub(super) fn timeout(&self, timeouts: RequestTimeouts) -> Duration {
        match self.links {
            Some(_) => timeouts.connect,
            None => timeouts.connect + timeouts.head.min(HANDSHAKE_MAX),
        }
    }

    /// Returns the error for a connection that has taken longer than [`Self::timeout`].
    pub(super) fn timeout_error(&self, timeouts: RequestTimeouts) -> SendError {
        connect_timeout_error(self.timeout(timeouts))
    }

    /// Opens the transport stream within `limit`.
    async fn connect_within(
        &self,
        to: &Destination,
        limit: Duration,
    ) -> Result<Connected, SendError> {
        let connecting = timeout(limit, self.connect(to)).await;
        connecting.map_err(|_| connect_timeout_error(limit))?
    }

    /// Opens the transport stream, as a TLS link if the destination is a node that supports links. The caller sets the
    /// deadline.
    pub(super) async fn connect(&self, to: &Destination) -> Result<Connected, SendError> {
        let connected = match &self.links {
            Some(links) if !to.is_tls => {
                let opened = links.open(&*self.net, &to.address).await;
                opened.map(|stream| (stream, None))
            }
            _ => {
                let dialed = self.net.dial(&to.address).await;
                dialed.map(|dialed| (dialed.stream, dialed.to))
            }
        };
        connected.map_err(|e| SendError::new(Fault::from_connect_error(&e), e.to_string()))
    }

    /// Returns the TLS configuration, if the destination needs one.
    async fn tls_for(&self, to: &Destination) -> Result<Option<Connector>, SendError> {
        Ok(match (&self.tls, to.is_tls) {
            (_, false) => None,
            (Tls::Default(tls), true) => Some(tls.clone()),
            (Tls::Custom(own), true) => {
                let tls = own.current().await;
                Some(tls.map_err(|reason| SendError::new(Fault::Credentials, reason))?)
            }
        })
    }

    /// Opens a stream for HTTP/2, and connects within `limit`. The caller sets the deadline for the handshake.
    pub(super) async fn open_for_http2(
        &self,
        to: &Destination,
        limit: Duration,
    ) -> Result<BoxStream, SendError> {
        let tls = self.tls_for(to).await?;
        let (stream, _) = self.connect_within(to, limit).await?;
        let Some(tls) = tls else {
            return Ok(stream);
        };
        let name = self.name.as_deref().unwrap_or(&to.host);
        tls.connect_http2(stream, name).await.map_err(tls_error)
    }

    /// Opens a connection for one request at a time, and connects within `limit`. The caller sets the deadline for the
    /// handshake.
    pub(super) async fn open(
        &self,
        to: &Destination,
        slot: Option<OwnedSemaphorePermit>,
        limit: Duration,
    ) -> Result<Link, SendError> {
        let tls = self.tls_for(to).await?;
        let opened = Instant::now();
        let link = self
            .establish(to, self.connect_within(to, limit).await?, tls, opened)
            .await?;
        Ok(Link { slot, ..link })
    }

    /// [Opens](Self::open) a connection within its [time](Self::timeout).
    pub(super) async fn open_in_time(
        &self,
        to: &Destination,
        slot: Option<OwnedSemaphorePermit>,
        timeouts: RequestTimeouts,
    ) -> Result<Result<Link, SendError>, Elapsed> {
        timeout(
            self.timeout(timeouts),
            self.open(to, slot, timeouts.connect),
        )
        .await
    }

    /// Starts TLS, if any, and HTTP/1.1 on a stream whose connection attempt began at `opened`.
    pub(super) async fn establish(
        &self,
        to: &Destination,
        (stream, address): Connected,
        tls: Option<Connector>,
        opened: Instant,
    ) -> Result<Link, SendError> {
        let mut stream: BoxStream = Box::new(EarlyResponseStream::new(stream));
        if let Some(tls) = tls {
            let name = self.name.as_deref().unwrap_or(&to.host);
            stream = tls.connect(stream, name).await.map_err(tls_error)?;
        }
        let (stream, counter) = CountingStream::new(stream);
        let builder = match self.links {
            Some(_) if !to.is_tls => node_http1_builder(),
            _ => http1_builder(),
        };
        let handshake = builder.handshake(TokioIo::new(stream)).await;
        let (sender, connection) =
            handshake.map_err(|error| SendError::new(fault_of(&error), error_chain(&error)))?;
        Ok(Link {
            sender,
            driver: Driver::new(Box::pin(connection.with_upgrades())),
            counter,
            address,
            opened,
            opening: opened.elapsed(),
            expires: opened + self.limits.lifetime(&to.address),
            idle_max: self.limits.idle_max,
            idled: None,
            slot: None,
        })
    }
}

pub(super) fn connect_timeout_error(limit: Duration) -> SendError {
    SendError::new(
        Fault::ConnectTimeout,
        format!("no connection within {limit:?}"),
    )
}

fn tls_error(error: std::io::Error) -> SendError {
    let detail = error_chain(&error);
    let fault = match Fault::from_tls_error(&error) {
        // rustls reports this alert only as text, and only HTTP/2 is ever asked for.
        _ if detail.contains("NoApplicationProtocol") => Fault::NoHttp2,
        fault => fault.unwrap_or(Fault::Tls),
    };
    SendError::new(fault, detail)
}

/// Configures HTTP/1.1 with our limits, preserving the case of header names.
fn http1_builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .max_buf_size(HEAD_READ_MAX)
        .max_headers(HEADER_COUNT_MAX)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .preserve_header_case(true);
    builder
}

/// Configures HTTP/1.1 for nodes. Their responses have few headers, because an object's headers are in the body. A
/// higher header limit would cost an allocation for each response.
fn node_http1_builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder.max_buf_size(HEAD_READ_MAX);
    builder
}
