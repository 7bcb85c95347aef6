//! API access control: reads a request's credentials, and checks them against [`crate::access::rights`]. An
//! unauthorized request is rejected before its body is read.
//!
//! A token is sent as `Authorization: Bearer …`, as the password of `Authorization: Basic …` (for programs that support
//! nothing else), or as `Fastly-Key`. A [`session`] cookie can replace the token.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Extension,
    body::{Body, to_bytes},
    extract::{ConnectInfo, FromRequestParts, Request, State},
    http::{
        HeaderMap, HeaderValue, Method, StatusCode,
        header::{AUTHORIZATION, CONNECTION, FORWARDED, WWW_AUTHENTICATE},
        request::Parts,
    },
    middleware::Next,
    response::{IntoResponse, Response},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use link::{
    PlainLinks,
    auth::{self, AuthError, TIME_WINDOW},
};
use membership::node::NodeId;
use runtime::headers::HeaderText as _;
use tracing::info;
use wire::{
    ADMISSIONS, MAC_HEADER, NODE_HEADER, SUMMARIES, SUMMARIES_BYTES_MAX, TIME_HEADER,
    purge_dialects::FASTLY_KEY,
};

use super::{
    ApiError, App,
    session::{self, CredentialSource},
};
use crate::{
    access::{
        keyring::KeyringError,
        rights::{self, AccessError, BACKUP, Caller, Credentials, Permission, TARGETS},
        tokens::TokensError,
    },
    api::connection::OverLink,
};

/// Maximum body size of a signed request, in bytes. The body is buffered to check it against the hash in the query.
const SIGNED_BYTES_MAX: usize = SUMMARIES_BYTES_MAX;

/// Passes authorized requests on, with their [`Caller`] attached for the handlers.
pub(super) async fn authorize(
    State(app): State<Arc<App>>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    Extension(needed): Extension<Permission>,
    request: Request,
    next: Next,
) -> Response {
    let (mut request, caller) = match identify(&app, from, needed, request).await {
        Ok(admitted) => admitted,
        Err(refusal) => return *refusal,
    };
    // Do not log traffic summaries as changes: edges send them every few seconds.
    let reads = matches!(*request.method(), Method::GET | Method::HEAD)
        || request.uri().path() == SUMMARIES;
    let change = (!reads).then(|| (request.method().clone(), request.uri().path().to_owned()));
    let by = caller.name.clone();
    request.extensions_mut().insert(caller);
    let response = next.run(request).await;
    if let Some((method, path)) = change {
        let path: String = path.chars().take(200).collect();
        info!(by, %method, path, status = response.status().as_u16(), "change requested");
    }
    response
}

/// Identifies the caller of a request, and checks that it has the required permission.
async fn identify(
    app: &App,
    from: SocketAddr,
    needed: Permission,
    request: Request,
) -> Result<(Request, Caller), Box<Response>> {
    refuse_plain_node(app, from, &request)?;
    let path = request.uri().path();
    let headers = request.headers();
    let token = token(headers);
    let now = app.keyring.now_ms();
    let node = verify_node(app, &request, needed, now);
    let tokens = match app.keyring.tokens() {
        Ok(tokens) => tokens,
        // Health and metrics must work even if the stored tokens are unreadable.
        Err(_) if needed == Permission::Public => Arc::default(),
        Err(error) => return Err(Box::new(ApiError::from(error).into_response())),
    };
    // Health and metrics stay readable with an invalid token.
    let token = token.filter(|_| needed != Permission::Public);
    let is_cookie_read = needed != Permission::Public && token.is_none();
    let session = is_cookie_read.then(|| session::of(app, headers, &tokens, now));
    let session = session.flatten();
    let credentials = Credentials {
        token: token.as_deref(),
        session: session.as_ref(),
        node,
        is_local: is_local(from, headers),
    };
    // Prometheus on this machine finds and scrapes the edges without a token.
    let is_local_scrape = path.starts_with(TARGETS) && credentials.is_local;
    let public_read = app.config.api.public_read || is_local_scrape;
    let needed = match needed {
        Permission::Usage if is_local_scrape => Permission::Read,
        needed => needed,
    };
    let caller = rights::caller(&tokens, credentials, now)
        .and_then(|caller| caller.check(needed, public_read).map(|()| caller))
        .map_err(|refused| match refused {
            AccessError::NoToken if session::has_cookie(headers) => AccessError::SessionEnded,
            refused => refused,
        })
        .map_err(|refused| Box::new(error_response(&refused)))?;
    let is_private = matches!(
        needed,
        Permission::Authenticated | Permission::Usage | Permission::Requests
    ) || path == BACKUP;
    if caller.is_bootstrap() && is_private {
        session::check_host(headers).map_err(|error| Box::new(error.into_response()))?;
    }
    let is_change = !matches!(*request.method(), Method::GET | Method::HEAD);
    if is_change && needed != Permission::Public {
        let sent_by = sent_by(headers, &caller, session.is_some(), token.is_some());
        session::check_csrf(headers, sent_by).map_err(|error| Box::new(error.into_response()))?;
    }
    if caller.is_node() && is_change {
        Ok((verify_body(request).await?, caller))
    } else {
        Ok((request, caller))
    }
}

/// Checks whether the caller may see [hidden](site::hidden) values: it could read all sites even without
/// `api.public_read`, and is not another site's page in a browser on this machine.
pub(super) fn sees_secrets(caller: &Caller, headers: &HeaderMap) -> bool {
    caller.check(Permission::Read, false).is_ok()
        && (!caller.is_bootstrap() || session::check_host(headers).is_ok())
}

/// Checks whether a request has a node's signature, but the wrong time. Such a node must still get purges.
pub(super) fn is_node_with_wrong_clock(app: &App, request: &Parts) -> bool {
    let target = request.uri.path_and_query().map_or("/", |p| p.as_str());
    let header = |name: &str| request.headers.text(name);
    let node = request.headers.parsed::<NodeId>(NODE_HEADER);
    let verifier = &app.requests.verifier;
    let verified = verifier.verify(
        request.method.as_str(),
        target,
        header,
        app.keyring.now_ms(),
    );
    matches!(verified, Err(AuthError::WrongTime { .. }))
        && node.is_some_and(|node| !app.edges.links.is_revoked(&node))
}

/// Verifies the signature of a request that claims to come from a node, and records that node's clock skew.
fn verify_node(
    app: &App,
    request: &Request,
    needed: Permission,
    now: u64,
) -> Option<Result<NodeId, AuthError>> {
    let headers = request.headers();
    if !headers.contains_key(MAC_HEADER) {
        return None;
    }
    let method = request.method().as_str();
    let target = request.uri().path_and_query().map_or("/", |p| p.as_str());
    let header = |name: &str| headers.text(name);
    let node = app.requests.verifier.verify(method, target, header, now);
    let node = node.and_then(|node| {
        if app.edges.links.is_revoked(&node) {
            Err(AuthError::Revoked)
        } else {
            Ok(node)
        }
    });
    record_clock_skew(app, method, target, headers, now);
    // Public resources need no valid signature, so that a node with a wrong clock can read them too.
    let is_public = is_public(needed, app.config.api.public_read);
    (!is_public || node.is_ok()).then_some(node)
}

/// Rejects a node's request without TLS if `cluster.plain_links` forbids it. By default it is allowed, because it may
/// have come through a proxy that terminates TLS.
fn refuse_plain_node(app: &App, from: SocketAddr, request: &Request) -> Result<(), Box<Response>> {
    // A joining machine is not a node yet, and needs no TLS link: the secrets in the response are encrypted for it.
    let is_plain_node = request.headers().contains_key(MAC_HEADER)
        && request.uri().path() != ADMISSIONS
        && request.extensions().get::<OverLink>().is_none();
    if app.config.plain_links != PlainLinks::Never
        || !is_plain_node
        || app.edges.links.accept_plain(from.ip()).is_ok()
    {
        return Ok(());
    }
    let reason = "nodes must use TLS here (cluster.plain_links): upgrade this node, or configure TLS passthrough on \
        the proxy";
    let mut response = ApiError::new(StatusCode::FORBIDDEN, reason).into_response();
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(CONNECTION, close);
    Err(Box::new(response))
}

/// Checks whether everybody has this permission, even without credentials.
fn is_public(needed: Permission, public_read: bool) -> bool {
    match needed {
        Permission::Public => true,
        Permission::Read | Permission::Receipt | Permission::CertificateStatus => public_read,
        Permission::Authenticated
        | Permission::Usage
        | Permission::Requests
        | Permission::Purge
        | Permission::Certificate
        | Permission::Node
        | Permission::Admin => false,
    }
}

/// Authenticates a request's headers again, and returns the caller if it still has the permission `needed`. Node
/// signatures are ignored, because each is valid only once.
pub(super) fn reauthenticate(
    app: &App,
    from: SocketAddr,
    headers: &HeaderMap,
    needed: Permission,
) -> Option<Caller> {
    let tokens = app.keyring.tokens().ok()?;
    let now = app.keyring.now_ms();
    let token = token(headers);
    let session = match token {
        Some(_) => None,
        None => session::of(app, headers, &tokens, now),
    };
    let credentials = Credentials {
        token: token.as_deref(),
        session: session.as_ref(),
        node: None,
        is_local: is_local(from, headers),
    };
    let caller = rights::caller(&tokens, credentials, now).ok()?;
    let checked = caller.check(needed, app.config.api.public_read);
    checked.ok().map(|()| caller)
}

/// Records the clock offset of a node whose signature is valid, but whose timestamp is outside the allowed clock skew.
/// Other requests are not verified here, because a signature can be verified only once.
fn record_clock_skew(app: &App, method: &str, target: &str, headers: &HeaderMap, now_ms: u64) {
    let header = |name: &str| headers.text(name);
    let sent_ms = headers.parsed::<u64>(TIME_HEADER);
    let node = headers.parsed(NODE_HEADER);
    if let (Some(time_ms), Some(node)) = (sent_ms, node)
        && u128::from(now_ms.abs_diff(time_ms)) > TIME_WINDOW.as_millis()
        && let Err(AuthError::WrongTime { .. }) =
            app.requests.verifier.verify(method, target, header, now_ms)
    {
        app.requests.clocks.record(node, time_ms, now_ms);
    }
}

/// Checks the body of a signed request against the hash in its query, and returns the request if they match.
async fn verify_body(request: Request) -> Result<Request, Box<Response>> {
    let (parts, body) = request.into_parts();
    let Ok(body) = to_bytes(body, SIGNED_BYTES_MAX).await else {
        let reason = format!("the body of a signed request is limited to {SIGNED_BYTES_MAX} bytes");
        let error = ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, reason);
        return Err(Box::new(error.into_response()));
    };
    if !has_body_hash(parts.uri.query().unwrap_or_default(), &body) {
        let reason = "the query must contain the hash of the request body";
        let error = ApiError::field(StatusCode::FORBIDDEN, "body", reason);
        return Err(Box::new(error.into_response()));
    }
    Ok(Request::from_parts(parts, Body::from(body)))
}

/// Checks whether a signed query contains the hash of this body.
pub(super) fn has_body_hash(query: &str, body: &[u8]) -> bool {
    let proof = auth::body_parameter(body);
    query.split('&').any(|parameter| parameter == proof)
}

/// Extracts a request's token. An unparsable token is returned as an empty string, so that the request is refused.
pub(super) fn token(headers: &HeaderMap) -> Option<String> {
    if let Some(value) = headers.get(FASTLY_KEY) {
        return Some(value.to_str().unwrap_or_default().trim().to_owned());
    }
    let value = headers.get(AUTHORIZATION)?.to_str().unwrap_or_default();
    let (scheme, rest) = value.trim().split_once(' ').unwrap_or((value, ""));
    let token = match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Some(rest.trim().to_owned()),
        "basic" => STANDARD
            .decode(rest.trim())
            .ok()
            .and_then(|pair| String::from_utf8(pair).ok())
            .and_then(|pair| Some(pair.split_once(':')?.1.to_owned())),
        _ => None,
    };
    Some(token.unwrap_or_default())
}

/// Determines whether a program set the request's credentials explicitly, or a browser may have added them itself.
fn sent_by(
    headers: &HeaderMap,
    caller: &Caller,
    has_session: bool,
    has_token: bool,
) -> CredentialSource {
    match (has_session, has_token) {
        (true, _) => CredentialSource::Cookie,
        (false, true) if is_basic(headers) => CredentialSource::Password,
        (false, false) if caller.is_bootstrap() => CredentialSource::Loopback,
        _ => CredentialSource::Program,
    }
}

/// Checks whether the request uses Basic authentication, whose password browsers remember.
fn is_basic(headers: &HeaderMap) -> bool {
    let scheme = headers
        .get(AUTHORIZATION)
        .and_then(|value| value.as_bytes().get(..6));
    scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"basic "))
}

/// Checks whether a request comes from this machine, and not through a proxy.
fn is_local(from: SocketAddr, headers: &HeaderMap) -> bool {
    from.ip().to_canonical().is_loopback() && !is_forwarded(headers)
}

/// Checks whether a request has a `Forwarded` or `X-Forwarded-For` header.
pub(super) fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.contains_key(FORWARDED) || headers.contains_key("x-forwarded-for")
}

/// Builds the error response for a refused request.
pub(super) fn error_response(error: &AccessError) -> Response {
    let (status, header, parameters) = match error {
        AccessError::NoToken => (StatusCode::UNAUTHORIZED, "authorization", r#""#),
        AccessError::BadToken(_) => (
            StatusCode::UNAUTHORIZED,
            "authorization",
            r#", error="invalid_token""#,
        ),
        AccessError::SessionEnded => (StatusCode::UNAUTHORIZED, "cookie", ""),
        AccessError::NotANode(_) => (StatusCode::UNAUTHORIZED, MAC_HEADER, ""),
        AccessError::Busy => {
            return ApiError::unavailable(error).into_response();
        }
        AccessError::LocalOnly => {
            return ApiError::new(StatusCode::FORBIDDEN, error).into_response();
        }
        AccessError::Role { .. } | AccessError::Site { .. } | AccessError::Certificate { .. } => {
            return ApiError::from(error.clone()).into_response();
        }
    };
    let mut response = ApiError::field(status, header, error).into_response();
    let bearer = format!(r#"Bearer realm="control-plane"{parameters}"#);
    let bearer = HeaderValue::try_from(bearer).expect("the header is printable ASCII");
    response.headers_mut().append(WWW_AUTHENTICATE, bearer);
    response
}

impl From<KeyringError> for ApiError {
    fn from(error: KeyringError) -> Self {
        let status = match error {
            KeyringError::TokensError(TokensError::NoToken) => StatusCode::NOT_FOUND,
            KeyringError::TokensError(TokensError::NoAdmin) => {
                return Self::field(StatusCode::CONFLICT, "role", error);
            }
            KeyringError::TokensError(TokensError::SameName { .. }) => {
                return Self::field(StatusCode::CONFLICT, "name", error);
            }
            KeyringError::TokensError(_) | KeyringError::Conflict => StatusCode::CONFLICT,
            KeyringError::BootstrapEnded => StatusCode::UNAUTHORIZED,
            KeyringError::Store(_) | KeyringError::Unreadable => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error)
    }
}

impl From<AccessError> for ApiError {
    /// Builds the 403 error for an authenticated caller that lacks a permission.
    fn from(error: AccessError) -> Self {
        let header = match error {
            AccessError::Site { .. } => "site",
            AccessError::Certificate { .. } => "certificate",
            _ => "role",
        };
        Self::field(StatusCode::FORBIDDEN, header, error)
    }
}

/// Lets a handler take the caller as an argument.
impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let caller = parts.extensions.get::<Self>().cloned();
        // A missing caller means that the route bypasses access control, so refuse the request.
        caller.ok_or_else(|| {
            ApiError::new(
                StatusCode::FORBIDDEN,
                "this route has no access control, so requests are refused",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::tests::headers;

    #[test]
    fn a_token_is_read_from_bearer_basic_or_fastly_key() {
        for (pairs, expected) in [
            (&[][..], None),
            (&[("authorization", "Bearer cdn_a_b")], Some("cdn_a_b")),
            (&[("authorization", "bEARER   cdn_a_b ")], Some("cdn_a_b")),
            // The Basic credentials are `any:cdn_a_b` in base64.
            (
                &[("authorization", "Basic YW55OmNkbl9hX2I=")],
                Some("cdn_a_b"),
            ),
            (&[("fastly-key", "cdn_a_b")], Some("cdn_a_b")),
            // An unparsable token still counts as a token, and is refused.
            (&[("authorization", "Basic ***")], Some("")),
            (&[("authorization", "Basic YW55")], Some("")),
            (&[("authorization", "Digest x")], Some("")),
            (&[("authorization", "")], Some("")),
            (&[("authorization", "Bearer é")], Some("")),
        ] {
            assert_eq!(token(&headers(pairs)).as_deref(), expected, "{pairs:?}");
        }
    }

    #[test]
    fn local_means_loopback_without_a_proxy() {
        for (from, pairs, expected) in [
            ("127.0.0.1:1", &[][..], true),
            ("127.9.9.9:1", &[], true),
            ("[::1]:1", &[], true),
            ("[::ffff:127.0.0.1]:1", &[], true),
            ("10.0.0.1:1", &[], false),
            ("127.0.0.1:1", &[("x-forwarded-for", "10.0.0.1")], false),
            ("127.0.0.1:1", &[("forwarded", "for=10.0.0.1")], false),
        ] {
            let here = is_local(from.parse().unwrap(), &headers(pairs));
            assert_eq!(here, expected, "{from} {pairs:?}");
        }
    }
}
