//! TLS handshakes, and the handling of clients that send something else.

use std::{io, net::IpAddr, sync::Arc};

use http::Version;
use runtime::{label, log_limit::LogLimit, request_error::Kind};
use tls::{
    accept::{AcceptError, Acceptor},
    stream::SessionInfo,
};
use tracing::{debug, warn};
use tunnel::Tunnels;

use super::{proxy_header, without_tls};
use crate::{
    ConnectionObserver,
    connection::{ConnectionInfo, OpenedConnection},
    unserved::{UnservedRecorder, first_line},
};

/// The log message for an unexpected PROXY header.
pub(crate) const UNEXPECTED_PROXY_HEADER: &str = "connection refused: it begins with a PROXY header, but \
    its source is not in listen.proxy_protocol. If it is your proxy, add its address there (--proxy-protocol); \
    otherwise disable the PROXY protocol at the source (logged once)";

/// The observer of handshake results.
pub trait HandshakeObserver: UnservedRecorder {
    /// Reports a finished handshake, with the negotiated parameters if it succeeded.
    fn ended(&self, result: Handshake, negotiated: Option<SessionInfo>);

    /// Reports that a client wanted the host `name`, for which there is no certificate.
    fn lacked_certificate(&self, name: &str);

    /// Reports that the client at `from` sent a plain HTTP request with this request line, and got a response with
    /// `body_bytes` of body.
    fn responded_without_tls(&self, from: IpAddr, line: &[u8], body_bytes: u64);
}

label! {
    /// How a TLS handshake ended.
    pub enum Handshake {
        /// The handshake succeeded.
        Done = "ok",
        /// There is no certificate for the name.
        NoCertificate = "no-certificate",
        /// The client speaks HTTP without TLS.
        PlainHttp = "plain-http",
        /// The handshake timed out.
        TimedOut = "timeout",
        /// The client disconnected or violated the TLS protocol.
        Failed = "failed",
    }
}

/// The TLS acceptor of a listener.
pub(super) struct Tls {
    acceptor: Acceptor,
    tunnels: Tunnels,
    events: Arc<dyn HandshakeObserver>,
    /// The port that visitors use.
    port: u16,
    /// The rate limit for log messages about names without a certificate and about unexpected PROXY headers.
    log_limit: LogLimit,
}

impl Tls {
    pub(super) fn new(
        acceptor: Acceptor,
        tunnels: Tunnels,
        events: Arc<dyn HandshakeObserver>,
        port: u16,
    ) -> Self {
        Self {
            acceptor: acceptor.with_connectors(),
            tunnels,
            events,
            port,
            log_limit: LogLimit::default(),
        }
    }

    /// Performs the handshake. Returns `None` if the client is a connector, or if it failed; any error
    /// response has then been sent.
    pub(super) async fn accept(
        &self,
        opened: OpenedConnection,
        observer: Option<&dyn ConnectionObserver>,
    ) -> Option<OpenedConnection> {
        let arrival = opened.arrival;
        let stream = opened.stream;
        let to = arrival.to.ip();
        match self
            .acceptor
            .accept(stream, opened.buffered, Some(to))
            .await
        {
            Ok(stream) => {
                if let Some(binding) = stream.tunnel_binding() {
                    let from = arrival.from.ip();
                    Box::pin(self.tunnels.accept(Box::new(stream), binding, from)).await;
                    return None;
                }
                let negotiated = stream.session_info();
                self.events.ended(Handshake::Done, Some(negotiated));
                let arrival = ConnectionInfo {
                    is_tls: true,
                    tls: Some(negotiated.into()),
                    ..arrival
                };
                if let Some(observer) = observer {
                    observer.established(&arrival, stream.server_name(), None);
                }
                Some(OpenedConnection {
                    must_be_http2: stream.is_http2(),
                    ..OpenedConnection::new(Box::new(stream), arrival)
                })
            }
            // A health check that only connects is not a handshake.
            Err(AcceptError::Failed(error)) if error.kind() == io::ErrorKind::NotConnected => None,
            Err(refusal) => {
                let result = self.refuse(refusal, &arrival).await;
                self.events.ended(result, None);
                None
            }
        }
    }

    async fn refuse(&self, refusal: AcceptError, arrival: &ConnectionInfo) -> Handshake {
        let from = arrival.from;
        match refusal {
            AcceptError::NoCertificate { name, reason } => {
                let name = name.as_deref().unwrap_or("");
                if self.log_limit.is_due(name) {
                    warn!(name, %from, reason, "no certificate for a TLS client (logged once an hour per name)");
                }
                self.events.lacked_certificate(name);
                Handshake::NoCertificate
            }
            AcceptError::NotTls(_, read) if proxy_header::begins(&read) => {
                if self.log_limit.is_due(&from.ip().to_string()) {
                    warn!(%from, "{UNEXPECTED_PROXY_HEADER}");
                }
                Handshake::Failed
            }
            AcceptError::NotTls(stream, mut read) => {
                let response = without_tls::respond(stream, &mut read, self.port).await;
                debug!(%from, answered = ?response, "plain HTTP request on the HTTPS port");
                let events = &self.events;
                let line = first_line(&read);
                match response {
                    Ok(Ok(body_bytes)) => events.responded_without_tls(from.ip(), line, body_bytes),
                    // The client was too slow or has disconnected.
                    unanswered => {
                        let refusal = unanswered.is_err().then_some(Kind::HeadTimeout);
                        events.record_unserved(arrival, Version::HTTP_11, refusal, line);
                    }
                }
                Handshake::PlainHttp
            }
            AcceptError::Failed(error) => {
                debug!(%from, %error, "TLS handshake failed");
                match error.kind() {
                    io::ErrorKind::TimedOut => Handshake::TimedOut,
                    _ => Handshake::Failed,
                }
            }
        }
    }
}
