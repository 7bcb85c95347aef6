//! `POST /v1/letters`: edge requests that pass through a proxy without TLS, each in an encrypted [`envelope`].

use std::sync::Arc;

use axum::{
    Extension, Router,
    body::{Body, Bytes, to_bytes},
    extract::{Request, State},
    http::{
        HeaderValue, Method, StatusCode, Uri,
        header::{CONTENT_TYPE, FORWARDED},
    },
    response::Response,
};
use link::{auth::AuthError, envelope};
use runtime::headers::HeaderText as _;
use tower::ServiceExt;
use wire::{ENVELOPES, MAC_HEADER, SITES_BYTES_MAX, SUMMARIES_BYTES_MAX};

use super::{
    ApiError, App,
    authentication::error_response,
    blocking,
    route::{MAC, Route, Values, text},
};
use crate::access::rights::{AccessError, Permission};

/// Maximum envelope size, in bytes. An envelope is a third larger than the request inside it.
const BYTES_MAX: usize = 2 * SUMMARIES_BYTES_MAX;
/// Maximum size of an envelope from a node with a wrong clock. The limit is low because such an envelope may be a
/// replay, and the only requests served to such a node have no body.
const BYTES_MAX_WITH_CLOCK_SKEW: usize = 64 << 10;

/// Returns the route of [`ENVELOPES`]. It is outside the main router and its access control, because each envelope
/// contains a request that is passed to that router. The handler checks the signature.
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::POST, ENVELOPES, handle, Permission::Node)
            .id("letter")
            .summary("For edges behind a proxy that terminates TLS: the body is another request, encrypted with the \
                 cluster secret. The response is encrypted too.")
            .needs("body", Values::Text, "BLAKE3 hash of the body, in hex.")
            .takes_as("text/plain", text)
            .responds(200, "The encrypted response, whatever its status.")
            .with("text/plain", text)
            .sets(MAC)
            .errors(&[400, 503]),
    ]
}

/// Decrypts an envelope, passes the request inside it to the router `all`, and encrypts the response.
async fn handle(
    State(app): State<Arc<App>>,
    Extension(all): Extension<Router>,
    request: Request,
) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    let target = head
        .uri
        .path_and_query()
        .map_or(ENVELOPES, |path| path.as_str());
    let header = |name: &str| head.headers.text(name);
    let verifier = &app.requests.verifier;
    let bytes_max = match verifier.verify("POST", target, header, app.clock.unix_ms()) {
        Ok(edge) => {
            // Verify that the envelope is really from this edge. Otherwise another member could make the edge appear to
            // be behind a proxy, which can block a rotation of the cluster secret.
            if app.is_from_node(&edge, &head.headers) {
                app.rotation.envelope_senders.record(edge);
            }
            BYTES_MAX
        }
        // A node with a wrong clock may still read public resources, and its requests reveal its clock skew.
        Err(AuthError::WrongTime { .. }) => BYTES_MAX_WITH_CLOCK_SKEW,
        // Refuse unauthenticated senders before reading the body.
        Err(AuthError::Busy) => return Ok(error_response(&AccessError::Busy)),
        Err(denied) if head.headers.contains_key(MAC_HEADER) => {
            return Ok(error_response(&AccessError::NotANode(denied)));
        }
        Err(denied) => return Err(ApiError::new(StatusCode::FORBIDDEN, denied)),
    };
    let body = to_bytes(body, bytes_max).await;
    let body =
        body.map_err(|_| ApiError::bad_request("the encrypted request is too large or truncated"))?;
    let secret = app.config.secret.clone();
    // Envelopes and responses of several megabytes would block a runtime thread for too long.
    let opened = blocking(move || {
        let text = std::str::from_utf8(&body).unwrap_or_default();
        envelope::open_request(&secret, text)
    });
    let opened = opened.await?;
    let (exchange, request) =
        opened.ok_or_else(|| ApiError::bad_request("cannot decrypt the request"))?;

    let mut request = request.map(Body::from);
    *request.extensions_mut() = head.extensions;
    // Mark the request as forwarded: the proxy may run on this machine, and local requests may need no token.
    let forwarded = HeaderValue::from_static("for=unknown");
    request.headers_mut().insert(FORWARDED, forwarded);
    let Ok(response) = all.oneshot(request).await;
    seal(app, head.uri, exchange, response).await
}

/// Encrypts and signs the response to the request in an envelope.
async fn seal(
    app: Arc<App>,
    uri: Uri,
    exchange: String,
    response: Response,
) -> Result<Response, ApiError> {
    let (response_parts, body) = response.into_parts();
    let body = to_bytes(body, SITES_BYTES_MAX).await;
    let body = body.map_err(|_| ApiError::bad_request("the response is too large to encrypt"))?;
    let sealed = blocking(move || {
        let sealed = envelope::seal_response(&exchange, &response_parts, &body)?;
        Some(app.signed_response(&uri, Bytes::from(sealed)))
    });
    let sealed = sealed.await?;
    let mut response = sealed.ok_or_else(|| {
        ApiError::bad_request("the encrypted request has no key for the response")
    })?;
    let text = HeaderValue::from_static("text/plain");
    response.headers_mut().insert(CONTENT_TYPE, text);
    Ok(response)
}
