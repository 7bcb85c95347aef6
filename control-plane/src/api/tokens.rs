//! `GET` and `POST /v1/tokens`, `POST /v1/tokens/{id}/rotate`, `DELETE /v1/tokens/{id}`: for administrators.

use std::sync::Arc;

use axum::{
    Json,
    extract::State,
    http::{Method, StatusCode},
    response::{IntoResponse, Response},
};

use super::{
    ApiError, App,
    extract::{FullBody, JsonBody, PathName, from_json},
    location,
    route::{CREATED, Route, labelled},
};
use crate::access::{
    rights::{Caller, Permission, TOKENS},
    tokens::{GRACE_DEFAULT, NewToken, TokenList, TokenRequest, TokenRotation, TokenStatus},
};

/// Maximum request size, in bytes: enough for a name and the maximum number of site names.
const REQUEST_BYTES_MAX: usize = 16 << 10;

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, TOKENS, list, Permission::Admin)
            .id("tokens")
            .summary("Lists all tokens, without their secrets.")
            .returns::<TokenList>(200, "The tokens, oldest first.")
            .errors(&[503]),
        Route::new(Method::POST, TOKENS, create, Permission::Admin)
            .id("makeToken")
            .summary("Creates a token. The first token must have the `admin` role and no expiry, and must be created from \
                 the control plane's machine.")
            .takes::<TokenRequest>(REQUEST_BYTES_MAX)
            .returns::<NewToken>(201, "Created. No other response contains the token.")
            .sets(CREATED)
            .errors(&[400, 409, 413, 415, 422, 503]),
        Route::new(Method::DELETE, format!("{TOKENS}/{{id}}"), revoke, Permission::Admin)
            .id("revokeToken")
            .summary("Revokes a token immediately.")
            .returns::<TokenStatus>(200, "The revoked token.")
            .errors(&[404, 409, 503]),
        Route::new(Method::POST, format!("{TOKENS}/{{id}}/rotate"), rotate, Permission::Admin)
            .id("rotateToken")
            .summary("Rotates a token's secret.")
            .takes::<TokenRotation>(REQUEST_BYTES_MAX)
            .or_no_body()
            .returns::<NewToken>(200, "Rotated. No other response contains the new token.")
            .errors(&[400, 404, 409, 413, 503]),
    ];
    labelled("tokens", routes)
}

async fn list(State(app): State<Arc<App>>) -> Result<Json<TokenList>, ApiError> {
    let tokens = app.keyring.tokens()?;
    let now = app.keyring.now_ms();
    let tokens = tokens.in_order();
    let tokens = tokens.iter().map(|token| token.status(now)).collect();
    Ok(Json(TokenList { tokens }))
}

async fn create(
    State(app): State<Arc<App>>,
    caller: Caller,
    JsonBody(request): JsonBody<TokenRequest>,
) -> Result<Response, ApiError> {
    request.check().map_err(ApiError::from_validation)?;
    let sites = app.sites.snapshot();
    let unknown = request.sites.iter().find(|name| sites.site(name).is_none());
    if let Some(name) = unknown {
        let reason = format!("no site {name:?}; GET /v1/sites lists them");
        return Err(ApiError::parameter("sites", reason));
    }
    let (token, secret) = app.keyring.create(&request, &caller).await?;
    let created = NewToken {
        token: secret,
        status: token.status(app.keyring.now_ms()),
    };
    let at = location(TOKENS, &token.id);
    Ok((StatusCode::CREATED, at, Json(created)).into_response())
}

async fn rotate(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
    FullBody(body): FullBody,
) -> Result<Json<NewToken>, ApiError> {
    let rotation = if body.is_empty() {
        TokenRotation::default()
    } else {
        from_json(&body)?
    };
    rotation.check().map_err(ApiError::from_validation)?;
    let grace = rotation.grace.map_or(GRACE_DEFAULT, |grace| grace.0);
    let (token, secret) = app.keyring.rotate(&id, grace, &caller).await?;
    Ok(Json(NewToken {
        token: secret,
        status: token.status(app.keyring.now_ms()),
    }))
}

async fn revoke(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
) -> Result<Json<TokenStatus>, ApiError> {
    let revoked = app.keyring.revoke(&id, &caller).await?;
    Ok(Json(revoked.status(app.keyring.now_ms())))
}
