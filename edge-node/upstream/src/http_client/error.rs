//! Failures of exchanges, and which side is at fault.

use std::{error::Error, io};

use runtime::{
    causes::{cause, error_chain},
    net::ReadCounter,
};
use serde::{Deserialize, Serialize};
use tls::client::HandshakeFailure;
use tunnel::{TunnelError, TunnelRefusal};

use super::{Body, dial::DialError};

/// The kind of failure of a request, which also says which side is at fault. Releases up to 0.4.0 search the messages of
/// other nodes for these words, so keep them. Variants are sent by number, so add new ones last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Fault {
    /// The host name does not resolve.
    #[error("has a name that does not resolve")]
    NoSuchName,
    /// The server refuses the connection.
    #[error("refuses connections")]
    Refused,
    /// The server is unreachable.
    #[error("cannot be reached")]
    Connect,
    /// The host name resolves to a private address that the site must not use.
    #[error("is at a private address, which this site must not use")]
    PrivateAddress,
    /// The connection attempt timed out.
    #[error("does not accept the connection in time")]
    ConnectTimeout,
    /// The server's certificate is not signed by a trusted CA.
    #[error("has a certificate of its own, or of an unknown authority")]
    UnknownCa,
    /// The server's certificate has expired.
    #[error("has an expired certificate")]
    CertificateExpired,
    /// The server's certificate is for another name.
    #[error("has a certificate for another name")]
    NameMismatch,
    /// The server requires a client certificate, or rejected the one that it got.
    #[error("does not accept this node's certificate, or wants one")]
    ClientCertificate,
    /// TCP works, TLS does not: protocol version, or no TLS at all.
    #[error("fails the TLS handshake")]
    Tls,
    /// This node lacks a certificate or secret that the site's configuration names.
    #[error("cannot be asked as the site says")]
    Credentials,
    /// The response is not valid HTTP/1.1.
    #[error("does not speak HTTP")]
    InvalidHttp,
    /// The response body does not match its digest header (RFC 9530).
    #[error("sends another body than its head says")]
    DigestMismatch,
    /// The response has conflicting or invalid length headers.
    #[error("sends invalid length headers")]
    Framing,
    /// The response headers exceed [`HEAD_BYTES_MAX`](wire::HEAD_BYTES_MAX) or
    /// [`HEADER_COUNT_MAX`](wire::HEADER_COUNT_MAX), or a document exceeds its size limit.
    #[error("sends headers or a document over the size limit")]
    TooLarge,
    /// The server closed the connection before the response was complete.
    #[error("closed the connection early")]
    ClosedEarly,
    /// The response headers did not arrive in time.
    #[error("does not answer in time")]
    HeadTimeout,
    /// The server paused for too long while sending the body.
    #[error("stopped sending the response body")]
    BodyTimeout,
    /// Reading the request body failed, which is the client's fault.
    #[error("did not receive the complete request")]
    RequestBody,
    /// A bucket rejects the site's credentials, region or bucket name, or this node's time.
    #[error("refuses access to the bucket")]
    Bucket,
    /// The target of a followed redirect did not deliver the object.
    #[error("sends a redirect that cannot be followed")]
    Redirect,
    /// The response is an event stream, and this node has too many of the site's.
    #[error("has too many open event streams")]
    TooManyStreams,
    /// No connector of the origin's tunnel is connected.
    #[error("is behind a tunnel without a connector")]
    NoConnector,
    /// The only connector of the origin's tunnel has a wrong token.
    #[error("is behind a tunnel whose connector has a wrong token")]
    WrongToken,
    /// The origin's tunnel does not exist.
    #[error("is behind a tunnel that does not exist")]
    UnknownTunnel,
    /// The connector has no `--to` for the origin.
    #[error("is not allowed by the connector of its tunnel")]
    NotAllowed,
    /// The origin has `http2`, but does not support it.
    #[error("does not support HTTP/2")]
    NoHttp2,
    /// The origin supports only HTTP/2, but does not have `http2`.
    #[error("speaks only HTTP/2")]
    OnlyHttp2,
    /// An access service responds with 5xx.
    #[error("responds with a server error")]
    ServerError,
    /// CrowdSec responds with 401.
    #[error("rejects the API key")]
    WrongKey,
    /// The response of an access service neither allows nor refuses the request.
    #[error("does not respond with a decision")]
    NoDecision,
    /// Too many requests wait for the origin or the access service.
    #[error("cannot keep up with the requests")]
    Overloaded,
}

impl Fault {
    /// Faults that occur before any request can have reached the server.
    pub(crate) const CONNECT_FAULTS: [Self; 16] = [
        Self::NoSuchName,
        Self::Refused,
        Self::Connect,
        Self::PrivateAddress,
        Self::ConnectTimeout,
        Self::UnknownCa,
        Self::CertificateExpired,
        Self::NameMismatch,
        Self::ClientCertificate,
        Self::Tls,
        Self::Credentials,
        Self::NoConnector,
        Self::WrongToken,
        Self::UnknownTunnel,
        Self::NotAllowed,
        Self::NoHttp2,
    ];

    /// Checks whether the fault occurred before any request could reach the server.
    pub fn is_connect(self) -> bool {
        Self::CONNECT_FAULTS.contains(&self)
    }

    /// Checks whether the TLS handshake has failed.
    pub(crate) fn is_tls(self) -> bool {
        matches!(
            self,
            Self::UnknownCa
                | Self::CertificateExpired
                | Self::NameMismatch
                | Self::ClientCertificate
                | Self::Tls
        )
    }

    /// Checks whether no TCP connection was established.
    pub(crate) fn is_unreachable(self) -> bool {
        matches!(
            self,
            Self::NoSuchName
                | Self::Refused
                | Self::Connect
                | Self::PrivateAddress
                | Self::ConnectTimeout
                | Self::NotAllowed
        ) || self.lacks_connector()
    }

    /// Checks whether the origin's tunnel is not connected.
    fn lacks_connector(self) -> bool {
        matches!(
            self,
            Self::NoConnector | Self::WrongToken | Self::UnknownTunnel
        )
    }

    /// Checks whether an origin that speaks only HTTP/2 can cause this fault.
    pub(crate) fn may_be_http2(self) -> bool {
        matches!(
            self,
            Self::InvalidHttp | Self::ClosedEarly | Self::Tls | Self::OnlyHttp2
        )
    }

    /// Checks whether the fault depends on the site's settings, so that other sites may still reach the same origin.
    pub(crate) fn is_site_specific(self) -> bool {
        matches!(
            self,
            Self::PrivateAddress
                | Self::UnknownCa
                | Self::NameMismatch
                | Self::ClientCertificate
                | Self::Credentials
                | Self::NoHttp2
        )
    }

    /// Returns how the operator can fix this fault of an origin.
    pub(crate) fn hint(self) -> &'static str {
        match self {
            Self::NoSuchName => "fix the host name in `origins`, or this machine's DNS",
            Self::Refused => "start the server, or correct the port in `origins`",
            Self::Connect => {
                "unless the error names a fix, check the network between this node and the origin"
            }
            Self::PrivateAddress => {
                "if this is intended, add its network to `[origins] allow_private` in the control plane's configuration"
            }
            Self::ConnectTimeout => {
                "check the load, and firewalls between this node and the origin, or raise `connect_timeout`"
            }
            Self::UnknownCa => {
                "set the origin's `fingerprint` to the SHA-256 fingerprint of its current certificate, or the site's `ca_file` to \
                 the origin's certificate or its CA certificate"
            }
            Self::CertificateExpired => "renew the certificate at the origin",
            Self::NameMismatch => {
                "use a name from the certificate in `origins`, or set it as the origin's `sni`"
            }
            Self::ClientCertificate => {
                "set the site's `client_certificate` to a certificate that the origin accepts, with the extended key usage clientAuth"
            }
            Self::Tls => "if the origin serves plain HTTP on this port, use http:// in `origins`",
            Self::Credentials => {
                "fix the site's configuration, or install the missing file or certificate on this node"
            }
            Self::InvalidHttp => {
                "if the origin serves HTTPS on this port, use https:// in `origins`"
            }
            Self::DigestMismatch => {
                "make the origin, and any proxy in front of it, send digests that match the body"
            }
            Self::Framing => {
                "make the origin send one `Content-Length`, or `Transfer-Encoding: chunked`"
            }
            Self::TooLarge => "make the origin send fewer or shorter headers",
            Self::ClosedEarly | Self::BodyTimeout | Self::ServerError => "check the origin's log",
            Self::HeadTimeout => "find out why the origin is slow, or raise `first_byte_timeout`",
            Self::Bucket => "check the origin's `s3` settings, and this node's clock",
            Self::Redirect => "check the host that the origin redirects to, and `follow_redirects`",
            Self::TooManyStreams => "spread the site's visitors over more edges",
            Self::NoConnector => {
                "run `edge-node connect` beside the origin; if it is running, its log says why it cannot connect"
            }
            Self::WrongToken => "restart `edge-node connect` with the tunnel's latest token",
            Self::UnknownTunnel => {
                "create it with `control-plane tunnels create`, or correct the origin's `tunnel`"
            }
            Self::NotAllowed => "use the same URL in `origins` and in the connector's --to",
            Self::NoHttp2 => "enable HTTP/2 at the origin, or remove its `http2`",
            Self::OnlyHttp2 => "set `http2 = true` for the origin",
            Self::WrongKey => "set the rule's `keys` to a key from `cscli bouncers add`",
            Self::NoDecision => {
                "set `service` to the URL for checks, with its port and path, such as /oauth2/auth"
            }
            Self::Overloaded => {
                "make it faster, set `remember`, or put a `limit` rule before the check"
            }
            Self::RequestBody => "",
        }
    }

    /// Classifies a connection error.
    pub(crate) fn from_connect_error(error: &io::Error) -> Self {
        if let Some(error) = cause::<TunnelError>(error) {
            return error.refusal.into();
        }
        match cause::<DialError>(error) {
            Some(DialError::Unresolved(_)) => return Self::NoSuchName,
            Some(DialError::Private { .. }) => return Self::PrivateAddress,
            None => {}
        }
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused,
            io::ErrorKind::TimedOut => Self::ConnectTimeout,
            _ => Self::Connect,
        }
    }

    /// Classifies a TLS error.
    pub(super) fn from_tls_error(error: &(dyn Error + 'static)) -> Option<Self> {
        Some(match HandshakeFailure::of(error)? {
            HandshakeFailure::UnknownIssuer => Self::UnknownCa,
            HandshakeFailure::Expired => Self::CertificateExpired,
            HandshakeFailure::NameMismatch => Self::NameMismatch,
            HandshakeFailure::ClientCertificate => Self::ClientCertificate,
            HandshakeFailure::NotTls | HandshakeFailure::Other => Self::Tls,
        })
    }
}

impl From<TunnelRefusal> for Fault {
    fn from(refusal: TunnelRefusal) -> Self {
        match refusal {
            TunnelRefusal::WrongToken => Self::WrongToken,
            TunnelRefusal::NotAllowed => Self::NotAllowed,
            TunnelRefusal::UnknownTunnel => Self::UnknownTunnel,
            TunnelRefusal::Refused => Self::Refused,
            TunnelRefusal::NoConnector => Self::NoConnector,
            TunnelRefusal::Unreachable => Self::Connect,
        }
    }
}

/// The failure of a response body.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error(transparent)]
    Hyper(#[from] hyper::Error),
    #[error(transparent)]
    Http2(#[from] h2::Error),
}

/// The failure of a request.
#[derive(Debug, thiserror::Error)]
#[error("{fault}: {detail}")]
pub(crate) struct SendError {
    /// The kind of failure.
    pub fault: Fault,
    /// Details for the log.
    pub detail: String,
    /// Whether a reused connection closed before any byte of this response. The server may have closed it while the
    /// request was being sent, so a retry is worthwhile.
    pub reused: bool,
    /// The request's body, if nothing was read from it.
    pub body: Option<Body>,
}

impl SendError {
    /// Creates an error for a failure on a new connection, or while connecting.
    pub(crate) fn new(fault: Fault, detail: impl Into<String>) -> Self {
        Self {
            fault,
            detail: detail.into(),
            reused: false,
            body: None,
        }
    }
}

impl From<SendError> for String {
    fn from(error: SendError) -> Self {
        error.to_string()
    }
}

/// Classifies an error in a response body.
pub(crate) fn body_fault(error: &BodyError) -> Fault {
    match error {
        BodyError::Hyper(error) if error.is_parse() => Fault::InvalidHttp,
        _ => Fault::ClosedEarly,
    }
}

/// Classifies a failure from the HTTP client's error and the connection's byte counts.
pub(super) fn classify(error: &hyper::Error, counter: &ReadCounter) -> SendError {
    // A stream that was used before the connector confirmed it reports a refusal only now.
    let refusal = cause::<TunnelError>(error).map(|error| error.refusal);
    let is_tunnel_lost =
        refusal == Some(TunnelRefusal::NoConnector) || cause::<h2::Error>(error).is_some();
    let fault = match fault_of(error) {
        _ if let Some(refusal) = refusal.filter(|_| !is_tunnel_lost) => refusal.into(),
        Fault::ClosedEarly if counter.has_unsolicited_data() => Fault::InvalidHttp,
        // With TLS 1.3, a server rejects a client certificate only after the handshake.
        Fault::ClosedEarly => Fault::from_tls_error(error).unwrap_or(Fault::ClosedEarly),
        fault => fault,
    };
    let mut detail = error_chain(error);
    if is_tunnel_lost {
        detail = format!("its tunnel lost a session, see the connector's log: {detail}");
    }
    SendError {
        reused: fault == Fault::ClosedEarly
            && (is_tunnel_lost || counter.is_reused_without_response()),
        ..SendError::new(fault, detail)
    }
}

pub(super) fn fault_of(error: &hyper::Error) -> Fault {
    match error {
        e if e.is_parse_too_large() => Fault::TooLarge,
        e if e.is_parse() && is_framing(e) => Fault::Framing,
        e if e.is_parse() => Fault::InvalidHttp,
        e if e.is_user() => Fault::RequestBody,
        _ => Fault::ClosedEarly,
    }
}

/// Checks whether a response was unreadable because of its framing headers. hyper reports this only as text.
fn is_framing(error: &hyper::Error) -> bool {
    let detail = error_chain(error);
    ["content-length", "transfer-encoding"]
        .iter()
        .any(|field| detail.contains(field))
}
