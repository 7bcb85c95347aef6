//! The errors that a request can end with: which side caused them, and the status and text that the client gets.

use std::{error::Error, sync::Arc};

use http::{HeaderValue, StatusCode};

/// The side that caused an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The client sent a request that cannot be served.
    Client,
    /// The origin sent no response, or one that cannot be forwarded.
    Origin,
    /// This node caused the error.
    Node,
}

/// Declares the request errors, each with the side that caused it, the response status, the `detail` in `Cache-Status`,
/// and the message in the response body.
macro_rules! kinds {
    ($($(#[$about:meta])* $kind:ident: $side:ident, $status:ident, $token:literal, $sentence:literal;)*) => {
        /// The kind of a request error.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind { $($(#[$about])* $kind,)* }

        impl ServeError {
            /// Returns the side that caused the error.
            pub fn side(&self) -> Side {
                match self.kind { $(Kind::$kind => Side::$side,)* }
            }

            /// Returns the response status.
            pub fn status(&self) -> StatusCode {
                match self.kind { $(Kind::$kind => StatusCode::$status,)* }
            }

            /// Returns the `detail` for `Cache-Status`.
            pub fn token(&self) -> &'static str {
                match self.kind { $(Kind::$kind => $token,)* }
            }

            /// Returns the message for the response body.
            pub fn sentence(&self) -> &'static str {
                match self.kind { $(Kind::$kind => $sentence,)* }
            }
        }
    };
}

kinds! {
    /// The request line or headers are malformed (RFC 9112 §2.2, §3, §5).
    BadHead: Client, BAD_REQUEST, "bad-head", "The request line, headers or framing are malformed.";
    /// The request headers exceed the limit.
    HeadTooLarge: Client, REQUEST_HEADER_FIELDS_TOO_LARGE, "head-too-large",
        "The request headers are too large.";
    /// The request line alone is over the limit (RFC 9110 §15.5.15).
    TargetTooLong: Client, URI_TOO_LONG, "target-too-long",
        "The request URL is too long.";
    /// The request headers did not arrive in time (RFC 9110 §15.5.9).
    HeadTimeout: Client, REQUEST_TIMEOUT, "head-timeout", "The request headers did not arrive in time.";
    /// The request names no host, or more than one.
    NoHost: Client, BAD_REQUEST, "no-host", "The request needs exactly one valid Host header.";
    /// The form of the request target is not allowed for the method (RFC 9112 §3.2).
    BadTarget: Client, BAD_REQUEST, "bad-target", "The request target is not valid for this method.";
    /// No site matches the host.
    UnknownHost: Client, MISDIRECTED_REQUEST, "unknown-host", "No site on this server matches this host.";
    /// There is no site at all.
    NoSites: Client, NOT_FOUND, "no-sites", "This server has no sites yet.";
    /// Both `Content-Length` and `Transfer-Encoding`, or `chunked` twice (RFC 9112 §6.1).
    AmbiguousLength: Client, BAD_REQUEST, "ambiguous-length",
        "The request has conflicting Content-Length or Transfer-Encoding headers.";
    /// A `TRACE` addressed to this node. It is not echoed, because the headers may hold secrets (RFC 9110 §9.3.8).
    Trace: Client, METHOD_NOT_ALLOWED, "trace", "This server does not respond to TRACE itself.";
    /// A transfer coding besides `chunked` (RFC 9112 §6.1).
    UnknownCoding: Client, NOT_IMPLEMENTED, "unknown-coding", "Only the chunked transfer coding is supported.";
    /// `CONNECT`: this node is not a forward proxy.
    Connect: Client, METHOD_NOT_ALLOWED, "connect", "CONNECT is not supported.";
    /// A site rule denies the request.
    Denied: Client, FORBIDDEN, "denied", "Access denied.";
    /// A site rule denies the request for legal reasons (RFC 7725).
    Blocked: Client, UNAVAILABLE_FOR_LEGAL_REASONS, "blocked",
        "This content is unavailable for legal reasons.";
    /// The request is over a rate limit (RFC 6585 §4).
    RateLimited: Client, TOO_MANY_REQUESTS, "rate-limited", "The request rate is over this site's limit.";
    /// The request has no valid user name and password.
    Login: Client, UNAUTHORIZED, "login", "This page needs a user name and a password.";
    /// The request has no valid signed link.
    BadLink: Client, FORBIDDEN, "bad-link", "This address needs a valid signed link.";
    /// The signed link was valid, but has expired.
    ExpiredLink: Client, FORBIDDEN, "expired-link", "This link has expired.";
    /// The browser has not solved the site's challenge.
    Challenge: Client, FORBIDDEN, "challenge", "This page needs a browser with JavaScript and cookies.";
    /// An access service refuses the request. Its own response replaces this one.
    ServiceRefusal: Client, FORBIDDEN, "refused-by-service", "Access denied.";
    /// Servers may read the path in ways that select different origins or rewrites.
    AmbiguousPath: Client, BAD_REQUEST, "ambiguous-path",
        "The path is ambiguous: remove dot segments, repeated slashes and encoded slashes.";
    /// The request used plain HTTP, which the site refuses.
    // 403, because it is refused for every client (RFC 9110 §15.5.4). 426 would need an upgrade within the connection,
    // which no browser supports.
    PlainHttp: Client, FORBIDDEN, "plain-http",
        "This site is served over HTTPS only: use https:// in the address.";
    /// The request has been through this node already (RFC 8586).
    Loop: Client, LOOP_DETECTED, "loop", "This request has already passed through this server.";
    /// `only-if-cached`, and the object is not cached (RFC 9111 §5.2.1.7).
    OnlyIfCached: Client, GATEWAY_TIMEOUT, "only-if-cached", "Not in this cache.";
    /// The request body is incomplete.
    RequestBody: Client, BAD_REQUEST, "request-body", "The request body is incomplete.";
    /// The body of a purge request is over the limit.
    PurgeTooLarge: Client, PAYLOAD_TOO_LARGE, "body-too-large",
        "The request body is too large. Split the purge into several requests.";
    /// The request's body is over the site's limit, or its default.
    BodyOverSiteLimit: Client, PAYLOAD_TOO_LARGE, "body-too-large",
        "The request body is too large. The limit is body_max of the site or its rule.";
    /// The request's body is over this node's limit.
    BodyOverNodeLimit: Client, PAYLOAD_TOO_LARGE, "body-too-large",
        "The request body is too large. The limit is this server's limits.body.";
    /// The site has no origin, redirect or fixed response for the request.
    NoOrigin: Client, NOT_FOUND, "no-origin", "This site has nothing at this address.";
    /// The origin cannot be reached.
    Unreachable: Origin, BAD_GATEWAY, "origin-unreachable", "The origin cannot be reached.";
    /// The origin's tunnel has no connector.
    NoConnector: Origin, BAD_GATEWAY, "tunnel-not-connected", "The origin is offline: its tunnel is not connected.";
    /// The origin's name resolves to a private address that the site may not use.
    PrivateOrigin: Origin, BAD_GATEWAY, "origin-at-private-address; list its network in origins.allow_private",
        "The origin is at a private address, which this site must not use.";
    /// The origin's response is invalid.
    BadResponse: Origin, BAD_GATEWAY, "origin-bad-answer", "The origin sent an invalid response.";
    /// The origin's response headers exceed the limit.
    ResponseTooLarge: Origin, BAD_GATEWAY, "origin-head-too-large",
        "The origin's response has more than 128 KiB of headers, or more than 256 headers.";
    /// The origin's response has conflicting length information (RFC 9112 §6.3).
    ResponseLength: Origin, BAD_GATEWAY, "origin-ambiguous-length",
        "The origin's response has invalid or conflicting Content-Length or Transfer-Encoding headers.";
    /// The origin did not respond in time.
    Timeout: Origin, GATEWAY_TIMEOUT, "origin-timeout",
        "The origin did not respond in time. The limits are connect_timeout and first_byte_timeout of the site or its rule.";
    /// The site is in maintenance.
    Maintenance: Node, SERVICE_UNAVAILABLE, "maintenance", "The site is down for maintenance.";
    /// An access service has failed, so the request cannot be checked.
    ServiceFailure: Node, SERVICE_UNAVAILABLE, "access-service-failed",
        "The service that checks access to this site is not available.";
    /// An access service has failed for this request, but works for others.
    Undecided: Node, SERVICE_UNAVAILABLE, "access-check-failed",
        "The service that checks access to this site could not process this request.";
    /// This node has reached its limit of concurrent requests.
    Overloaded: Node, SERVICE_UNAVAILABLE, "overloaded", "There are too many requests right now.";
    /// The limit of concurrent requests to the origin is reached, on this node or on the object's shield.
    OriginBusy: Node, SERVICE_UNAVAILABLE, "overloaded", "There are too many requests right now.";
    /// Requests arrive faster than the origin completes them, and others came first.
    OriginOverloaded: Node, SERVICE_UNAVAILABLE, "origin-overloaded", "The site has more requests than it can serve right now.";
    /// An internal error in this node.
    Internal: Node, INTERNAL_SERVER_ERROR, "internal", "Internal server error.";
}

impl Kind {
    /// Checks whether the request is refused because of the load, so that it may succeed later.
    pub fn is_shed(self) -> bool {
        matches!(
            self,
            Self::Overloaded | Self::OriginBusy | Self::OriginOverloaded
        )
    }
}

/// An error that is sent to the client as a response.
#[derive(Clone, Debug)]
pub struct ServeError {
    /// The kind of error.
    pub kind: Kind,
    /// Details for the log only: they may contain addresses that the client must not see.
    pub detail: String,
    /// The index of the access rule that refuses the request.
    pub rule: Option<u8>,
    cause: Option<Arc<dyn Error + Send + Sync>>,
}

impl ServeError {
    /// Creates an error with a detail for the log.
    pub fn new(kind: Kind, detail: impl ToString) -> Self {
        Self {
            kind,
            detail: detail.to_string(),
            rule: None,
            cause: None,
        }
    }

    /// Creates an error that keeps its `cause`, whose message is the detail.
    pub fn caused_by(kind: Kind, cause: impl Error + Send + Sync + 'static) -> Self {
        Self::new(kind, &cause).with_cause(cause)
    }

    /// Attaches a `cause` that is not part of the detail.
    #[must_use]
    pub fn with_cause(mut self, cause: impl Error + Send + Sync + 'static) -> Self {
        self.cause = Some(Arc::new(cause));
        self
    }

    /// Returns the cause, if it has the type `E`.
    pub fn cause<E: Error + 'static>(&self) -> Option<&E> {
        self.cause.as_deref()?.downcast_ref()
    }

    /// Creates the error with which the access rule at `index` of `site` refuses a request.
    pub fn of_rule(kind: Kind, site: &str, index: usize) -> Self {
        Self {
            rule: index.try_into().ok(),
            ..Self::new(kind, format!("access rule {} of site {site}", index + 1))
        }
    }
}

/// `Retry-After` for a request that [is shed](Kind::is_shed) (RFC 9110 §10.2.3), in seconds. By then, every
/// request now waiting for an origin has a response or an error, unless the site sets a longer wait.
pub const RETRY_AFTER: HeaderValue = HeaderValue::from_static("5");

/// The content type of error bodies.
pub const ERROR_TYPE: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
