//! The HTTP client for origins, peers and control planes. Only this module and its children use hyper's client.
//!
//! HTTP/1.1 over the connections that [`Net`] opens, with TLS for `https`. Under load, requests to a node
//! [share](shared) connections, and distant nodes have a [warm] one. Origins may use such [`http2`] connections too.
//! Every wait has a timeout, every header block has a size limit, and every error says
//! which side is at fault (see [`Fault`]).

mod checkout;
mod connect;
pub(crate) mod dial;
mod driver;
mod early_response;
mod error;
pub mod grpc;
pub mod header_case;
mod http2;
mod idle;
mod idle_timeout;
mod keep_alive;
pub mod login;
mod opener;
mod resolver;
mod response_body;
mod shared;
mod sweeper;
#[cfg(test)]
mod tests;
mod upload;
mod warm;

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Request, Response, StatusCode, Uri, header, uri::PathAndQuery};
use http_body::Body as _;
use http_body_util::{BodyExt as _, Empty, combinators::UnsyncBoxBody};
use link::Links;
use runtime::{
    causes::error_chain,
    net::Net,
    receive_window::{WINDOW_MIN, WindowBudget},
};
use tls::client::Connector;
use tokio::time::{Instant, timeout, timeout_at};
use wire::{HEAD_BYTES_MAX, HEADER_COUNT_MAX};

use self::{
    checkout::Checkout,
    error::classify,
    idle::{IdlePool, Lease},
    login::Login,
    opener::{Link, Opener, Tls, connect_timeout_error},
    shared::MultiplexedPool,
    upload::{Upload, track_upload},
};
pub(crate) use self::{
    connect::Destination,
    error::{SendError, body_fault},
    idle_timeout::{IdleTimer, ReadOutcome},
    keep_alive::KeepAliveLimits,
    opener::TlsSettings,
    response_body::IncomingBody,
    upload::{WithheldBody, expects_continue},
    warm::WarmStream,
};

pub use self::{
    error::Fault, http2::tenant::CallClient, idle_timeout::with_idle_timeout, upload::OnInterim,
};

/// Read buffer limit for response headers. A slightly larger header block may pass, depending on how it arrives, so the
/// size of origin responses is checked again later.
const HEAD_READ_MAX: usize = HEAD_BYTES_MAX + (64 << 10);
/// Maximum header list size as HTTP/2 counts it, with 32 extra bytes per header (RFC 9113 §6.5.2).
const HEADER_LIST_BYTES_MAX: u32 = (HEAD_READ_MAX + 32 * HEADER_COUNT_MAX) as u32;
/// Maximum number of idle connections for each host: enough that a mirror run finds open ones, few enough that a
/// thousand origins do not use up the file descriptors.
pub(super) const IDLE_PER_HOST_MAX: usize = 256;
/// Prefix of the pool keys for connections to nodes that do not support TLS links.
const PLAINTEXT_KEY_PREFIX: &str = "plain ";
/// The type-erased error of a body.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// The body of a request.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;

/// Returns an empty body.
pub fn empty() -> Body {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

/// The timeouts of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestTimeouts {
    /// Timeout for connecting. It includes the handshakes with a node, but [not with an origin](Opener::timeout).
    pub connect: Duration,
    /// Timeout for the response headers. Time spent waiting for the sender of the request body does not count.
    pub head: Duration,
}

impl RequestTimeouts {
    fn response_timeout_error(self) -> SendError {
        let detail = format!("no response within {:?}", self.head);
        SendError::new(Fault::HeadTimeout, detail)
    }
}

/// The connection reuse policy of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reuse {
    /// Use an idle connection, or else a new one.
    Allowed,
    /// Use a connection that the server is not about to close, or a new one. For requests that must not be sent twice.
    Fresh,
    /// Always open a new connection.
    Never,
}

/// A response and its round-trip time.
pub(crate) struct TimedResponse {
    /// The response; its body has no timeout of its own.
    pub response: Response<IncomingBody>,
    /// Time from having a connection to receiving the headers. `None` if the response may have queued behind others on
    /// its connection, so that the time does not reflect network latency.
    pub round_trip: Option<Duration>,
    /// The unsent request body, if the response arrived before the server asked for the body. Keep it until the
    /// response has been read.
    pub withheld: Option<WithheldBody>,
}

/// A small response, read completely.
#[derive(Debug)]
pub(crate) struct Document {
    /// The status and headers.
    pub head: http::response::Parts,
    /// The body.
    pub body: Bytes,
    /// The round-trip time, as in [`TimedResponse`].
    pub round_trip: Option<Duration>,
}

/// A pool of connections. Clones share it.
#[derive(Clone)]
pub(crate) struct Pool {
    opener: Opener,
    idle: Arc<IdlePool>,
    /// The HTTP/2 connections.
    shared: Arc<MultiplexedPool>,
    /// Whether the pool is for origins that use HTTP/2.
    uses_http2: bool,
}

impl Pool {
    /// Creates a pool over `net` that trusts Mozilla's root CAs.
    pub(crate) fn new(net: Arc<dyn Net>, limits: KeepAliveLimits) -> Self {
        let tls = Tls::Default(Connector::to_origins(None, None));
        Self::with_opener(Opener {
            net,
            links: None,
            tls,
            name: None,
            limits,
            windows: WindowBudget::default(),
        })
    }

    /// Lets the windows of HTTP/2 responses grow within this budget.
    #[must_use]
    pub(crate) fn with_windows(self, windows: WindowBudget) -> Self {
        Self::with_opener(Opener {
            windows,
            ..self.opener
        })
    }

    /// Makes this a pool for cluster nodes: requests other than `https` go over `links`.
    #[must_use]
    pub(crate) fn with_links(self, links: Option<Links>) -> Self {
        Self::with_opener(Opener {
            links,
            ..self.opener
        })
    }

    /// Returns a separate pool that does not use TLS links.
    #[must_use]
    pub(crate) fn without_links(&self) -> Self {
        self.clone().with_links(None)
    }

    /// Checks whether a request to this control plane URL must be wrapped in an [envelope](link::envelope).
    pub(crate) fn needs_envelope(&self, url: &str) -> bool {
        let Some((links, url)) = self.opener.links.as_ref().zip(url.parse::<Uri>().ok()) else {
            return false;
        };
        let to = Destination::of(&url).filter(|to| !to.is_tls);
        to.is_some_and(|to| links.needs_envelopes(&to.address))
    }

    /// Returns a separate pool that connects through `net`. The server's certificate must match `name`, or else the
    /// URL's host. Without `tls`, the settings of this pool apply.
    #[must_use]
    pub(super) fn with_settings(
        &self,
        net: Arc<dyn Net>,
        name: Option<&str>,
        tls: Option<Arc<dyn TlsSettings>>,
        limits: KeepAliveLimits,
    ) -> Self {
        Self::with_opener(Opener {
            net,
            links: None,
            tls: tls.map_or_else(|| self.opener.tls.clone(), Tls::Custom),
            name: name.map(Arc::from),
            limits,
            windows: self.opener.windows.clone(),
        })
    }

    /// Sets whether requests use HTTP/2. Upgrades and connection-based logins never do.
    #[must_use]
    pub(super) fn with_http2(self, uses_http2: bool) -> Self {
        Self { uses_http2, ..self }
    }

    /// Checks whether the server at `url` accepts an HTTP/2 connection. The caller sets the deadline.
    pub(super) async fn accepts_http2(&self, url: &str) -> bool {
        let Some(to) = Destination::of_url(url) else {
            return false;
        };
        let Ok(stream) = self.opener.open_for_http2(&to, Duration::MAX).await else {
            return false;
        };
        let opened = http2::Connection::open(stream, &self.opener, WINDOW_MIN).await;
        opened.is_ok()
    }

    fn with_opener(opener: Opener) -> Self {
        Self {
            idle: Arc::new(IdlePool::new(opener.clone())),
            shared: Arc::new(MultiplexedPool::new(opener.clone())),
            uses_http2: false,
            opener,
        }
    }

    /// Sends `request`, which needs an absolute URI and a `Host`, and waits for the response headers. Upgrades (101)
    /// keep hyper's upgrade extension; interim responses go to an [`OnInterim`] in the extensions. With a [`Login`]
    /// extension, the request uses that login's connection.
    ///
    /// A body with `Expect: 100-continue` is not read until the server agrees or a second has passed, and never after
    /// the response has arrived.
    ///
    /// # Errors
    ///
    /// The response is late or is not valid HTTP. A request is retried only if a closing connection did not accept it.
    pub(crate) fn send(
        &self,
        request: Request<Body>,
        timeouts: RequestTimeouts,
        reuse: Reuse,
    ) -> impl Future<Output = Result<TimedResponse, SendError>> {
        self.send_to(
            Destination::of(request.uri()).map(Arc::new),
            request,
            timeouts,
            reuse,
        )
    }

    /// Sends like [`Self::send`], to a destination that is already known. Only the path and query of the URI are used.
    pub(crate) async fn send_to(
        &self,
        to: Option<Arc<Destination>>,
        request: Request<Body>,
        timeouts: RequestTimeouts,
        reuse: Reuse,
    ) -> Result<TimedResponse, SendError> {
        let (mut request, upload) = track_upload(request);
        let login = request.extensions_mut().remove::<Login>();
        // An NTLM or Negotiate login that is not tied to a visitor's connection lasts for this request only.
        let login =
            login.or_else(|| login::is_login_request(request.headers()).then(Login::default));
        let Some(mut to) = to else {
            let detail = format!("{} has no host", request.uri());
            return Err(SendError {
                body: upload.reclaim(),
                ..SendError::new(Fault::Connect, detail)
            });
        };
        if self.is_plaintext(&to) {
            // Pool plaintext connections separately, so that they are not reused once the node supports TLS.
            Arc::make_mut(&mut to)
                .key
                .insert_str(0, PLAINTEXT_KEY_PREFIX);
        }
        let path = request.uri().path_and_query().cloned();
        *request.uri_mut() = path
            .unwrap_or_else(|| PathAndQuery::from_static("/"))
            .into();
        let needs_http1 = || login.is_some() || request.headers().contains_key(header::UPGRADE);
        let sent = if self.uses_http2 && !needs_http1() {
            Box::pin(self.shared.send_to_origin(request, &to, timeouts, reuse)).await
        } else {
            (self.exchange(request, &upload, to, login.as_ref(), timeouts, reuse)).await
        };
        sent.map_err(|error| SendError {
            body: upload.reclaim(),
            ..error
        })
    }

    /// Keeps spare connections to the server at `url` for the next few minutes, if it is distant and uses TLS. A plain
    /// HTTP server gets none before it has kept a connection alive, because an idle one may block its only worker.
    pub(crate) fn expect_requests(&self, url: &str) {
        let to = Destination::of_url(url);
        if let Some(to) = to.filter(|to| to.is_tls && !self.uses_http2) {
            self.idle.expect_requests(&to);
        }
    }

    /// Checks whether a new connection would be unencrypted because the node runs an older version.
    fn is_plaintext(&self, to: &Destination) -> bool {
        let links = self.opener.links.as_ref().filter(|_| !to.is_tls);
        links.is_some_and(|links| links.is_plain(&to.address))
    }

    /// Sends `request` on an open connection or a new one, and waits for the response headers.
    async fn exchange(
        &self,
        mut request: Request<Upload>,
        upload: &Upload,
        to: Arc<Destination>,
        login: Option<&Login>,
        timeouts: RequestTimeouts,
        reuse: Reuse,
    ) -> Result<TimedResponse, SendError> {
        let _turn = match login {
            Some(login) => Some(wait_for_turn(login, timeouts).await?),
            None => None,
        };
        let mut existing = self
            .existing(&mut request, &to, login, timeouts, reuse)
            .await;
        let is_unused = existing.as_ref().is_none_or(Checkout::is_unused);
        let mut unaccepted =
            (is_unused && self.opener.links.is_none()).then(|| self.idle.await_accept(&to));
        loop {
            let checkout = if let Some(existing) = existing.take() {
                existing
            } else {
                let shares = login.is_none() && self.can_multiplex(&request, &to, reuse);
                let is_new = login.is_some() || reuse == Reuse::Never;
                let checkout = Box::pin(self.check_out(&to, shares, is_new, timeouts)).await;
                checkout.unwrap_or_else(|_| Err(self.opener.timeout_error(timeouts)))?
            };
            let mut connection = match checkout {
                Checkout::Dedicated(link) => link,
                Checkout::Shared(stream) => {
                    match Box::pin(stream.send_to_node(&request, timeouts)).await {
                        Some(sent) => return sent,
                        None => continue,
                    }
                }
            };
            if connection.has_responded() {
                unaccepted = None;
            } else if let Some(unaccepted) = unaccepted.take_if(|_| to.is_tls) {
                unaccepted.accepted();
            }
            let sent_at = Instant::now();
            let mut response = pin!(connection.sender.try_send_request(request));
            connection.driver.awaits_response = true;
            let sending = poll_fn(|context| {
                connection.driver.poll(context);
                response.as_mut().poll(context)
            });
            let sent = tokio::select! {
                biased;
                sent = sending => sent,
                () = upload.wait_for_timeout(sent_at, timeouts.head) => return Err(timeouts.response_timeout_error()),
            };
            match sent {
                Ok(response) if is_idle_timeout(&response, &connection, reuse) => {
                    let error = SendError::new(Fault::ClosedEarly, "idle connection timed out");
                    return Err(self.lost(&to, &connection, error));
                }
                Ok(response) => {
                    let round_trip = Some(sent_at.elapsed());
                    if let Some(unaccepted) = unaccepted {
                        unaccepted.accepted();
                    }
                    connection.driver.awaits_response = false;
                    if upload.is_unfinished() {
                        let stall = upload.stalls(connection.counter.clone(), timeouts.head);
                        connection.driver.close_if(stall);
                    }
                    let lease = self.release(to, connection, login, response.headers());
                    // An upload must continue while the response is not read. A node's pieces are decrypted while
                    // earlier ones are verified.
                    let lease = lease.filter(|_| {
                        upload.is_end_stream()
                            && !response.body().is_end_stream()
                            && self.opener.links.is_none()
                    });
                    return Ok(TimedResponse {
                        response: response.map(|body| IncomingBody::Stream(body, lease)),
                        round_trip,
                        withheld: upload.withhold(),
                    });
                }
                Err(mut error) => match error.take_message() {
                    // The connection closed before it accepted the request.
                    Some(unsent) if connection.idled.is_some() => request = unsent,
                    _ => return Err(self.failure(&to, &connection, &error.into_error())),
                },
            }
        }
    }

    /// Classifies the failure of a request on `link`.
    fn failure(&self, to: &Destination, link: &Link, error: &hyper::Error) -> SendError {
        let error = classify(error, &link.counter);
        let is_unanswered = error.fault == Fault::ClosedEarly && !link.has_responded();
        if error.reused || link.was_spare() && is_unanswered {
            self.lost(to, link, error)
        } else {
            error
        }
    }

    /// Records that a request was sent while the server was closing an idle connection, and marks its error.
    fn lost(&self, to: &Destination, link: &Link, error: SendError) -> SendError {
        self.idle.record_lost(&to.key, link);
        SendError {
            reused: true,
            ..error
        }
    }

    /// Keeps a connection for reuse after a response with these headers.
    fn release(
        &self,
        to: Arc<Destination>,
        link: Link,
        login: Option<&Login>,
        headers: &HeaderMap,
    ) -> Option<Box<Lease>> {
        // Gossip may have revealed that the node runs an older version while the connection was being opened.
        if to.key.starts_with(PLAINTEXT_KEY_PREFIX) != self.is_plaintext(&to) {
            return None;
        }
        self.put_back(to, link, login, headers)
    }

    /// Sends the request that `request` builds, which must be safe to repeat. If a reused connection closes before any
    /// byte of the response, retries once on a new connection (RFC 9112 §9.3.1).
    ///
    /// # Errors
    ///
    /// As [`Self::send`], or the error of `request`.
    pub(crate) async fn send_with_retry<E: From<SendError>>(
        &self,
        request: impl Fn() -> Result<Request<Body>, E>,
        timeouts: RequestTimeouts,
    ) -> Result<TimedResponse, E> {
        match self.send(request()?, timeouts, Reuse::Allowed).await {
            Err(e) if e.reused => Ok(self.send(request()?, timeouts, Reuse::Never).await?),
            sent => Ok(sent?),
        }
    }

    /// Sends like [`Self::send_with_retry`], and reads the whole response, of at most `bytes_max`, before `deadline`.
    ///
    /// # Errors
    ///
    /// As [`Self::send_with_retry`]; or a body that is too large, incomplete or late.
    pub(crate) async fn document<E: From<SendError>>(
        &self,
        request: impl Fn() -> Result<Request<Body>, E>,
        timeouts: RequestTimeouts,
        bytes_max: usize,
        deadline: Instant,
    ) -> Result<Document, E> {
        self.document_with_reuse(Reuse::Allowed, request, timeouts, bytes_max, deadline)
            .await
    }

    /// Fetches like [`Self::document`], with the given reuse policy.
    ///
    /// # Errors
    ///
    /// As [`Self::document`].
    pub(crate) async fn document_with_reuse<E: From<SendError>>(
        &self,
        reuse: Reuse,
        request: impl Fn() -> Result<Request<Body>, E>,
        timeouts: RequestTimeouts,
        bytes_max: usize,
        deadline: Instant,
    ) -> Result<Document, E> {
        let response = match reuse {
            Reuse::Allowed => self.send_with_retry(request, timeouts).await?,
            Reuse::Fresh | Reuse::Never => self.send(request()?, timeouts, reuse).await?,
        };
        let (head, mut body) = response.response.into_parts();
        let failed = |fault, detail: String| E::from(SendError::new(fault, detail));
        let mut bytes = BytesMut::new();
        loop {
            let frame = timeout_at(deadline, body.frame()).await;
            match frame.map_err(|_| failed(Fault::BodyTimeout, "document incomplete".into()))? {
                None => {
                    return Ok(Document {
                        head,
                        body: bytes.freeze(),
                        round_trip: response.round_trip,
                    });
                }
                Some(Err(e)) => return Err(failed(body_fault(&e), error_chain(&e))),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        if bytes.len() + data.len() > bytes_max {
                            return Err(failed(Fault::TooLarge, format!("over {bytes_max} bytes")));
                        }
                        bytes.extend_from_slice(&data);
                    }
                }
            }
        }
    }
}

/// Checks whether `response` is the 408 with which a server closes an idle connection, and which has crossed the request
/// (RFC 9110 §15.5.9). On a used connection it may be the application's, so it counts only if the request can be repeated.
fn is_idle_timeout<B>(response: &Response<B>, link: &Link, reuse: Reuse) -> bool {
    let closes = || {
        let connection = response.headers().get(header::CONNECTION);
        connection.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"))
    };
    response.status() == StatusCode::REQUEST_TIMEOUT
        && (link.was_spare() || link.idled.is_some() && reuse == Reuse::Allowed && closes())
}

/// Waits until no earlier request of this login is waiting for its response.
async fn wait_for_turn(
    login: &Login,
    timeouts: RequestTimeouts,
) -> Result<tokio::sync::MutexGuard<'_, ()>, SendError> {
    let turn = timeout(timeouts.head, login.lock_sending()).await;
    turn.map_err(|_| connect_timeout_error(timeouts.head))
}

/// Builds a `GET` request for `url` with these headers and the URL's `Host`.
///
/// # Errors
///
/// `url` is not an absolute URL.
pub(crate) fn get(url: &str, headers: HeaderMap) -> Result<Request<Body>, http::Error> {
    let uri = Uri::try_from(url)?;
    let host = uri
        .authority()
        .map_or("", http::uri::Authority::as_str)
        .to_owned();
    let mut request = Request::get(uri).body(empty())?;
    *request.headers_mut() = headers;
    request.headers_mut().insert(header::HOST, host.try_into()?);
    Ok(request)
}
