//! Browser sessions: `POST /v1/session` exchanges a token for a cookie, `GET` returns who is signed in, and `DELETE`
//! signs out. The cookie is accepted in place of the token throughout the API.
//!
//! Browsers attach cookies automatically, even to requests triggered by another site's page (CSRF). So a change
//! authenticated by cookie also needs the `X-CDN-Room` header. Another site's page cannot send it: the browser would
//! first send a CORS preflight, which this API never approves.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::{
    Json,
    extract::{ConnectInfo, State},
    http::{
        HeaderMap, HeaderValue, Method, StatusCode,
        header::{COOKIE, HOST, ORIGIN, RETRY_AFTER, SET_COOKIE},
    },
    response::{IntoResponse, Response},
};
use membership::node::NodeId;
use runtime::{
    forwarded::{self, Scheme},
    headers::HeaderText as _,
    sync::locked,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::network::Network;
use tracing::info;
use wire::Place;

use super::{
    ApiError, App,
    extract::JsonBody,
    route::{Route, labelled},
};
use crate::{
    access::{
        rights::{AccessError, Caller, Credentials, Permission, SESSION, caller},
        sessions::SESSION_LIFETIME,
        tokens::{InvalidToken, Proof, Role, Secret, Tokens},
    },
    nodes::topology::geolocation::Attribution,
};

/// The name of the cookie.
const COOKIE_NAME: &str = "cdn_session";
/// The CSRF protection header, which another site's page cannot send; its value is `1`.
const CSRF_HEADER: &str = "x-cdn-room";
/// Maximum request size, in bytes: enough for a token.
const REQUEST_BYTES_MAX: usize = 4 << 10;

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, SESSION, show, Permission::Authenticated)
            .id("session")
            .summary("Returns the current token's name and permissions, and details of the control plane.")
            .returns::<SessionStatus>(200, "The session. The token may be sent as a cookie or in a header."),
        Route::new(Method::POST, SESSION, sign_in, Permission::Public)
            .id("signIn")
            .summary("For browsers: exchanges a token for the `cdn_session` cookie, which replaces the token at this \
                 control plane. Changes made with the cookie also need the header `X-CDN-Room: 1`.")
            .takes::<SignIn>(REQUEST_BYTES_MAX)
            .returns::<SessionStatus>(200, "Signed in for at most a week, or until the token expires.")
            .sets(("set-cookie", "The session cookie (`HttpOnly`)."))
            .errors(&[400, 401, 403, 413, 415, 422, 429]),
        Route::new(Method::DELETE, SESSION, sign_out, Permission::Public)
            .id("signOut")
            .summary("Signs out: ends the cookie's session.")
            .responds(204, "The session has ended.")
            .errors(&[403]),
    ];
    labelled("session", routes)
}

/// The body of `POST /v1/session`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SignIn {
    /// An API token: `cdn_…`.
    #[schemars(with = "String")]
    token: Secret,
}

/// The signed-in user, and the control plane that serves the session.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Session")]
pub(super) struct SessionStatus {
    /// The name of the token; `loopback` while there are no tokens.
    name: String,
    #[schemars(with = "Role")]
    role: Option<Role>,
    /// The sites that the token is limited to.
    sites: Vec<String>,
    /// The certificates that the token is limited to.
    certificates: Vec<String>,
    /// Whether the user may read sites, nodes and purges, and subscribe to events.
    reads: bool,
    /// Whether anyone who can reach the API may read sites, nodes and purges without a token.
    public_read: bool,
    /// The name of the cluster.
    cluster: String,
    /// The ID of this control plane.
    node: NodeId,
    /// The version of this control plane.
    version: &'static str,
    /// The location of this control plane, if known.
    place: Option<Place>,
    /// The attribution that a page must display when it shows locations.
    #[serde(skip_serializing_if = "Option::is_none")]
    credit: Option<Attribution>,
}

impl SessionStatus {
    fn of(app: &App, caller: &Caller) -> Self {
        let mut nodes = app.topology().statuses().into_iter();
        let me = nodes.find(|node| node.id == app.config.id);
        let (sites, certificates) = caller.scope();
        Self {
            name: caller.name.clone(),
            role: caller.role(),
            sites: sites.to_vec(),
            certificates: certificates.to_vec(),
            reads: caller
                .check(Permission::Read, app.config.api.public_read)
                .is_ok(),
            public_read: app.config.api.public_read,
            cluster: app.config.cluster_name.clone(),
            node: app.config.id.clone(),
            version: env!("CDN_VERSION"),
            place: me.and_then(|me| me.location),
            credit: app.places.attribution(),
        }
    }
}

async fn show(State(app): State<Arc<App>>, caller: Caller) -> Json<SessionStatus> {
    Json(SessionStatus::of(&app, &caller))
}

async fn sign_in(
    State(app): State<Arc<App>>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    JsonBody(SignIn { token }): JsonBody<SignIn>,
) -> Result<Response, ApiError> {
    let tokens = app.keyring.tokens()?;
    let now_ms = app.keyring.now_ms();
    let client = client(&app, from, &headers);
    let (proof, caller) =
        match verify_token(&app, &tokens, token.reveal().trim(), client.address, now_ms) {
            Ok(proven) => proven,
            Err(SignInError::Throttled(delay)) => return Ok(throttled_response(delay)),
            Err(SignInError::Refused(refused)) => {
                let status = match refused {
                    AccessError::LocalOnly => StatusCode::FORBIDDEN,
                    _ => StatusCode::UNAUTHORIZED,
                };
                return Err(ApiError::of_field(status, "token", refused));
            }
        };
    let secret = app.requests.sessions.begin(proof, &tokens, now_ms);
    info!(by = caller.name, from = %client.address, "signed in");
    let cookie = cookie(&secret, SESSION_LIFETIME, client.is_over_tls);
    let status = Json(SessionStatus::of(&app, &caller));
    Ok(([(SET_COOKIE, cookie)], status).into_response())
}

/// Signs out. The cookie is cleared even if there is no session.
async fn sign_out(State(app): State<Arc<App>>, headers: HeaderMap) -> Result<Response, ApiError> {
    if has_cookie(&headers) {
        check_csrf(&headers, CredentialSource::Cookie)?;
    }
    cookies(&headers).for_each(|secret| app.requests.sessions.end(secret));
    let gone = cookie("", Duration::ZERO, false);
    Ok((StatusCode::NO_CONTENT, [(SET_COOKIE, gone)]).into_response())
}

/// The reason why signing in failed.
enum SignInError {
    Refused(AccessError),
    /// Too many invalid tokens came from this address. No token is checked until this delay has passed.
    Throttled(Duration),
}

/// Verifies a token's text, with throttling by address. Returns its proof and its caller.
fn verify_token(
    app: &App,
    tokens: &Tokens,
    text: &str,
    from: IpAddr,
    now_ms: u64,
) -> Result<(Proof, Caller), SignInError> {
    // Hold the lock until the end, so that concurrent attempts cannot bypass the throttling.
    let mut attempts = locked(&app.requests.attempts);
    if let Some(delay) = attempts.retry_after(from, now_ms) {
        return Err(SignInError::Throttled(delay));
    }
    let credentials = Credentials {
        token: Some(text),
        session: None,
        node: None,
        is_local: false,
    };
    let found = caller(tokens, credentials, now_ms);
    let found = found.and_then(|caller| Ok((Proof::of(text)?, caller)));
    found.map_err(|refused| {
        if refused == AccessError::BadToken(InvalidToken::Unknown) {
            attempts.record_failure(from, now_ms);
            if tokens.is_empty() {
                return SignInError::Refused(AccessError::LocalOnly);
            }
        }
        SignInError::Refused(refused)
    })
}

/// Builds the 429 response for an address that has sent too many invalid tokens.
pub(super) fn throttled_response(delay: Duration) -> Response {
    let seconds = delay.as_secs() + 1;
    let reason = format!("too many invalid tokens from this address: try again in {seconds} s");
    let mut response = ApiError::new(StatusCode::TOO_MANY_REQUESTS, reason).into_response();
    let headers = response.headers_mut();
    headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
    response
}

/// The client of a request.
struct Client {
    address: IpAddr,
    is_over_tls: bool,
}

/// Returns the client address of a request.
pub(super) fn client_address(app: &App, from: SocketAddr, headers: &HeaderMap) -> IpAddr {
    client(app, from, headers).address
}

/// Determines a request's client. This listener uses plain HTTP, so only proxies on this machine and those in
/// `steer.trust_forwarded` can report that the client uses TLS.
fn client(app: &App, from: SocketAddr, headers: &HeaderMap) -> Client {
    let loopback = ["127.0.0.0/8", "::1/128"].map(|network| network.parse::<Network>());
    let loopback = loopback.into_iter().flatten();
    let trusted: Vec<_> = loopback
        .chain(app.config.trust_forwarded.iter().copied())
        .collect();
    let forwarded_client = forwarded::read(from.ip(), headers, &trusted);
    Client {
        address: forwarded_client.address,
        is_over_tls: forwarded_client.scheme == Some(Scheme::Https),
    }
}

/// Builds the session cookie. It is limited to the API's paths, because browsers send cookies to all ports of a host,
/// and so also to sites that edges on this machine serve.
fn cookie(secret: &str, lifetime: Duration, is_over_tls: bool) -> HeaderValue {
    let secure = if is_over_tls { "; Secure" } else { "" };
    let lifetime = lifetime.as_secs();
    let text = format!(
        "{COOKIE_NAME}={secret}; Path=/v1; Max-Age={lifetime}; HttpOnly; SameSite=Strict{secure}"
    );
    HeaderValue::try_from(text).expect("a secret is hex digits")
}

/// Returns the secrets in a request's session cookies. There are several if another program on this host uses the same
/// cookie name.
fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(COOKIE).iter();
    let pairs = lines
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(';'));
    pairs.filter_map(|pair| pair.trim().strip_prefix(COOKIE_NAME)?.strip_prefix('='))
}

/// Checks whether a request has a session cookie, even for a session that has ended.
pub(super) fn has_cookie(headers: &HeaderMap) -> bool {
    cookies(headers).next().is_some()
}

/// Returns the token proof of the request's session.
pub(super) fn of(app: &App, headers: &HeaderMap, tokens: &Tokens, now_ms: u64) -> Option<Proof> {
    let sessions = &app.requests.sessions;
    cookies(headers).find_map(|secret| sessions.find(secret, tokens, now_ms))
}

/// How a request got its credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CredentialSource {
    /// A program added the credentials explicitly.
    Program,
    /// A session cookie, which browsers add automatically.
    Cookie,
    /// A Basic password, which browsers add automatically once they know it.
    Password,
    /// No credentials: the request comes from this machine, and there are no tokens.
    Loopback,
}

/// Rejects a change that another site's page may have made a browser send (CSRF).
pub(super) fn check_csrf(headers: &HeaderMap, source: CredentialSource) -> Result<(), ApiError> {
    // Browsers add `Origin` to every request that changes something.
    let is_browser = headers.contains_key(ORIGIN);
    let is_own_page = headers.get(CSRF_HEADER).is_some_and(|value| value == "1");
    let is_allowed = match source {
        CredentialSource::Program => true,
        CredentialSource::Cookie => is_own_page,
        CredentialSource::Password => is_own_page || !is_browser,
        CredentialSource::Loopback if is_own_page && is_browser => return check_host(headers),
        CredentialSource::Loopback => !is_browser,
    };
    if is_allowed {
        return Ok(());
    }
    let reason = "a change sent from a browser needs the header `X-CDN-Room: 1` (CSRF protection)";
    Err(ApiError::field(StatusCode::FORBIDDEN, CSRF_HEADER, reason))
}

/// Rejects a local request without a token unless `Host` definitely names this machine. The owner of any other name
/// could point it here (DNS rebinding), and its pages would then be same-origin with this control plane.
pub(super) fn check_host(headers: &HeaderMap) -> Result<(), ApiError> {
    if names_this_machine(headers) {
        return Ok(());
    }
    let reason = "until a token exists, this is allowed only at http://localhost:PORT, because any other host name \
        could belong to another site (DNS rebinding)";
    Err(ApiError::field(StatusCode::FORBIDDEN, "host", reason))
}

fn names_this_machine(headers: &HeaderMap) -> bool {
    let host = headers.text(HOST);
    let host = host.unwrap_or_default().to_ascii_lowercase();
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => &*host,
    };
    let bare = name.trim_start_matches('[').trim_end_matches(']');
    name == "localhost" || name.ends_with(".localhost") || bare.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::tests::headers;

    #[test]
    fn a_cookie_is_found_among_others() {
        for (pairs, expected) in [
            (&[][..], &[][..]),
            (&[("cookie", "cdn_session=ab")], &["ab"]),
            (&[("cookie", "a=b; cdn_session=ab;c=d")], &["ab"]),
            (
                &[
                    ("cookie", "cdn_session=a; cdn_session=b"),
                    ("cookie", "cdn_session=c"),
                ],
                &["a", "b", "c"],
            ),
            (
                &[("cookie", "xcdn_session=a; cdn_sessions=b; cdn_session")],
                &[],
            ),
        ] {
            let headers = headers(pairs);
            assert_eq!(cookies(&headers).collect::<Vec<_>>(), expected, "{pairs:?}");
        }
        let text = cookie("ab", Duration::from_secs(5), true);
        let expected = "cdn_session=ab; Path=/v1; Max-Age=5; HttpOnly; SameSite=Strict; Secure";
        assert_eq!(text, expected);
        assert!(
            !cookie("ab", SESSION_LIFETIME, false)
                .to_str()
                .unwrap()
                .contains("Secure")
        );
    }

    #[test]
    fn cross_site_changes_are_refused() {
        let origin = ("origin", "http://evil.test");
        let room = ("x-cdn-room", "1");
        let loopback = ("host", "localhost:7900");
        let rebound = ("host", "evil.test:7900");
        for (source, pairs, is_allowed) in [
            (CredentialSource::Program, &[origin][..], true),
            (CredentialSource::Cookie, &[], false),
            (CredentialSource::Cookie, &[origin], false),
            (CredentialSource::Cookie, &[("x-cdn-room", "0")], false),
            (CredentialSource::Cookie, &[origin, room], true),
            (CredentialSource::Password, &[], true),
            (CredentialSource::Password, &[origin], false),
            (CredentialSource::Password, &[origin, room], true),
            (CredentialSource::Loopback, &[rebound], true),
            (CredentialSource::Loopback, &[origin, loopback], false),
            (CredentialSource::Loopback, &[origin, loopback, room], true),
            // DNS rebinding: another site's name that resolves to this machine.
            (CredentialSource::Loopback, &[origin, rebound, room], false),
        ] {
            let checked = check_csrf(&headers(pairs), source);
            assert_eq!(checked.is_ok(), is_allowed, "{source:?} {pairs:?}");
        }
        for (host, expected) in [
            ("localhost", true),
            ("LOCALHOST:7900", true),
            ("cdn.localhost:1", true),
            ("127.0.0.1:7900", true),
            ("[::1]:7900", true),
            ("notlocalhost", false),
            ("localhost.evil.test", false),
            ("", false),
        ] {
            assert_eq!(
                names_this_machine(&headers(&[("host", host)])),
                expected,
                "{host}"
            );
        }
    }
}
