//! Purge requests in the formats of Fastly and Varnish, at the same paths as in those products.

use std::sync::Arc;

use axum::{
    body::{self, Body},
    extract::{FromRequestParts as _, Request, State},
    http::{
        HeaderValue, StatusCode, Version,
        header::{CONTENT_TYPE, HOST},
    },
    middleware::Next,
    response::{IntoResponse, Response},
};
use cluster::purge_dialects::{TranslateError, is_purge, translate};
use futures_util::future::join_all;
use http_body_util::LengthLimitError;

use super::{App, REQUEST_BYTES_MAX, perform, too_large};
use crate::{access::rights::Caller, api::ApiError};

/// Handles purge requests in Fastly or Varnish format, and passes all other requests on.
pub(in crate::api) async fn handle_vendor_purge(
    State(app): State<Arc<App>>,
    request: Request,
    next: Next,
) -> Response {
    if !is_purge(request.method().as_str(), request.uri().path()) {
        return next.run(request).await;
    }
    match handle(&app, request).await {
        Ok(response) => response,
        Err(error) => error.into_response(),
    }
}

async fn handle(app: &App, request: Request<Body>) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let caller = Caller::from_request_parts(&mut parts, &()).await?;
    let body = body::to_bytes(body, REQUEST_BYTES_MAX)
        .await
        .map_err(|error| {
            if error.into_inner().is::<LengthLimitError>() {
                too_large()
            } else {
                ApiError::new(StatusCode::BAD_REQUEST, "cannot read the request body")
            }
        })?;
    // Only HTTP/1.0 allows requests without `Host` (RFC 9112 §3.2). They address the cache itself, whatever its name.
    if parts.version == Version::HTTP_10 {
        let none = HeaderValue::from_static("");
        parts.headers.entry(HOST).or_insert(none);
    }
    let translated = translate(parts.method.as_str(), &parts.uri, &parts.headers, &body);
    let refused = |error: TranslateError| {
        app.metrics.purged("refused");
        ApiError::from(error)
    };
    let translated = translated.map_err(refused)?;
    let purges = {
        let sites = app.sites.snapshot();
        let sites = sites.map();
        let own = caller.own_sites(sites.sites().iter().map(|site| site.name.as_str()));
        translated.purges(sites, &own).map_err(refused)?
    };
    let mut performing = Vec::with_capacity(purges.len());
    for purge in purges {
        performing.push(perform(app, purge, &caller, None));
    }
    // Each site is purged even if another one fails. The response is a success only if all have succeeded.
    let performed = join_all(performing).await.into_iter();
    let statuses = performed.collect::<Result<Vec<_>, _>>()?;
    let (kind, response) = translated.response(&statuses);
    Ok(([(CONTENT_TYPE, kind)], response).into_response())
}
