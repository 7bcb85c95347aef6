//! Purge requests in the formats of Fastly and Varnish, at the same paths as in those products.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    body,
    extract::{FromRequestParts as _, Request, State},
    http::{
        HeaderValue, Method, Version,
        header::{CONTENT_TYPE, HOST},
    },
    response::{IntoResponse, Response},
};
use futures_util::future::join_all;
use http_body_util::LengthLimitError;
use schemars::{Schema, SchemaGenerator, json_schema};
use serde_json::json;
use wire::purge_dialects::{TranslateError, translate};

use super::{App, REQUEST_BYTES_MAX, perform, too_large};
use crate::{
    access::rights::{Caller, Permission},
    api::{
        ApiError,
        route::{JSON, RequestHeader, Route, Values, labelled},
    },
};

const SOFT: RequestHeader = (
    "Fastly-Soft-Purge",
    Values::Text,
    "`1`: only mark the objects as stale.",
);
const TAGS: RequestHeader = ("Surrogate-Key", Values::Text, "Tags, separated by spaces.");
const ERRORS: &[u16] = &[400, 404, 413, 422, 501, 503];

/// Returns the routes of Fastly's API, in which a site's name takes the place of the service ID.
pub(in crate::api) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(
            Method::POST,
            "/service/{site}/purge/{key}",
            handle,
            Permission::Purge,
        )
        .id("fastlyPurgeKey")
        .summary("Fastly-compatible: purges a surrogate key.")
        .header(SOFT)
        .responds(200, "Accepted.")
        .with(JSON, purged_schema)
        .errors(ERRORS),
        Route::new(
            Method::POST,
            "/service/{site}/purge",
            handle,
            Permission::Purge,
        )
        .id("fastlyPurgeKeys")
        .summary("Fastly-compatible: purges the surrogate keys in a header or in the body.")
        .header(TAGS)
        .header(SOFT)
        .takes_as(JSON, keys_schema)
        .or_no_body()
        .returns::<BTreeMap<String, String>>(200, "A purge ID for each key.")
        .errors(ERRORS),
        Route::new(
            Method::POST,
            "/service/{site}/purge_all",
            handle,
            Permission::Purge,
        )
        .id("fastlyPurgeAll")
        .summary("Fastly-compatible: purges a whole site.")
        .responds(200, "Accepted.")
        .with(JSON, purged_schema)
        .errors(ERRORS),
    ];
    labelled("purges", routes)
}

fn purged_schema(types: &mut SchemaGenerator) -> Schema {
    let purged = json!({
        "type": "object",
        "required": ["status", "id"],
        "properties": {"status": {"type": "string", "enum": ["ok"]}, "id": {"type": "string"}},
        "additionalProperties": false,
    });
    types
        .definitions_mut()
        .insert("FastlyPurged".into(), purged);
    json_schema!({"$ref": "#/components/schemas/FastlyPurged"})
}

fn keys_schema(types: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "required": ["surrogate_keys"],
        "properties": {"surrogate_keys": types.subschema_for::<Vec<String>>()},
        "additionalProperties": false,
    })
}

/// Handles a request for which `is_purge` is true.
pub(in crate::api) async fn handle(
    State(app): State<Arc<App>>,
    request: Request,
) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let caller = Caller::from_request_parts(&mut parts, &()).await?;
    let body = body::to_bytes(body, REQUEST_BYTES_MAX)
        .await
        .map_err(|error| {
            if error.into_inner().is::<LengthLimitError>() {
                too_large()
            } else {
                ApiError::bad_request("cannot read the request body")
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
        performing.push(perform(&app, purge, &caller, None));
    }
    // Each site is purged even if another one fails. The response is a success only if all have succeeded.
    let performed = join_all(performing).await.into_iter();
    let statuses = performed.collect::<Result<Vec<_>, _>>()?;
    let (kind, response) = translated.response(&statuses);
    Ok(([(CONTENT_TYPE, kind)], response).into_response())
}
