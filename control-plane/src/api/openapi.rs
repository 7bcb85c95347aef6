//! The OpenAPI document, which is made from the [routes](super::route). The [`schemas`] are derived from the Rust
//! types, and tests compare them with real responses.

pub(crate) mod schemas;

use axum::{
    Extension,
    http::{Method, header::CONTENT_TYPE},
    response::IntoResponse,
};
use bytes::Bytes;
use schemars::{SchemaGenerator, generate::Contract};
use serde_json::{Value, json};
use wire::ErrorResponse;

use super::route::{JSON, Route, any_object};
use crate::access::rights::Permission;

/// The meaning of the errors that many routes have.
const ERRORS: [(u16, &str); 13] = [
    (
        400,
        "The request is invalid; `field` names the invalid part.",
    ),
    (401, "The token is missing, unknown or expired."),
    (
        403,
        "The token lacks the required role or site; or no tokens exist yet and the request is not from the control plane's machine; \
         or a browser sent a change without `X-CDN-Room: 1`.",
    ),
    (404, "Not found."),
    (409, "The change conflicts with the current state."),
    (412, "The resource has changed, so the precondition failed."),
    (413, "The body is too large."),
    (415, "The media type is not supported."),
    (
        422,
        "The body is valid JSON, but does not match the schema.",
    ),
    (
        429,
        "Too many concurrent requests, or too many invalid tokens. `Retry-After` says when to retry.",
    ),
    (500, "The change could not be written to disk."),
    (501, "Not supported."),
    (
        503,
        "The store or the edges are not responding. `error` says which.",
    ),
];

/// The document as JSON.
#[derive(Clone)]
pub(super) struct Document(pub Bytes);

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, "/v1/openapi.json", show, Permission::Public)
            .label("openapi")
            .id("openapi")
            .summary("Returns this OpenAPI document.")
            .responds(200, "An OpenAPI 3.1 document.")
            .with(JSON, any_object),
    ]
}

async fn show(Extension(Document(json)): Extension<Document>) -> impl IntoResponse {
    ([(CONTENT_TYPE, JSON)], json)
}

/// Describes `routes`.
pub(super) fn document(routes: &[Route]) -> Value {
    let mut requests = schemas::generator(Contract::Deserialize);
    let mut responses = schemas::generator(Contract::Serialize);
    let mut paths = json!({});
    for route in routes {
        let mut operation = operation(route, &mut requests);
        operation["responses"] = responses_of(route, &mut responses);
        paths[&route.path][route.method.as_str().to_lowercase()] = operation;
    }
    let error = json!({JSON: {"schema": responses.subschema_for::<ErrorResponse>()}});
    let mut errors = json!({});
    for (status, about) in ERRORS {
        errors[format!("E{status}")] = json!({"description": about, "content": error});
    }
    // A type that occurs in both requests and responses is described as in a request.
    let mut schemas = responses.take_definitions(true);
    schemas.extend(requests.take_definitions(true));
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "control plane of a geo-aware CDN",
            "version": env!("CARGO_PKG_VERSION"),
            "license": {"name": "Apache-2.0 OR MIT", "identifier": "Apache-2.0 OR MIT"},
            "description": "Sites, purges, tokens, and the locations of nodes. Until there is a token, \
                            changes are possible only from the control plane's machine. From \
                            then on, they need a token. The name after `token` is the role that \
                            the token needs; an admin token can do everything. With \
                            `public_read = false` in the configuration, reading needs a token too. \
                            Without a read or admin token, a site's possible secrets read `{hidden}`. \
                            `PURGE`, `BAN`, `PURGEKEYS` and `PURGETAGS` at any path purge as in \
                            Varnish and its plugins; OpenAPI cannot describe these methods.",
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "responses": errors,
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "`Authorization: Bearer cdn_…`; the token can also be sent as the Basic password \
                     or as `Fastly-Key`. Browsers send a cookie: `POST /v1/session`.",
                },
                "node": {
                    "type": "apiKey",
                    "in": "header",
                    "name": "cdn-mac",
                    "description": "Nodes authenticate with the cluster secret.",
                },
            },
        },
    })
}

/// Describes a route, without its responses.
fn operation(route: &Route, types: &mut SchemaGenerator) -> Value {
    let own = &route.operation;
    let mut operation = json!({
        "operationId": own.id,
        "summary": own.summary,
        "security": security(route.policy.permission),
    });
    if let Some(details) = own.details {
        operation["description"] = details.into();
    }
    let is_described = |name: &&str| own.parameters.iter().any(|one| one["name"] == *name);
    let segments = route.path.split(['{', '}']).skip(1).step_by(2);
    let segments = segments.filter(|name| !is_described(name)).map(
        |name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}}),
    );
    let parameters: Vec<_> = segments.chain(own.parameters.iter().cloned()).collect();
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    for (media_type, schema) in &own.body {
        let body = &mut operation["requestBody"];
        body["required"] = (!own.is_body_optional).into();
        body["content"][media_type]["schema"] = schema(types).into();
    }
    operation
}

fn responses_of(route: &Route, types: &mut SchemaGenerator) -> Value {
    let own = &route.operation;
    let mut responses = json!({});
    for (status, about) in &own.responses {
        let response = &mut responses[status.to_string()];
        response["description"] = json!(about);
        for (name, about) in own.headers.iter().filter(|_| *status < 300) {
            response["headers"][name] = json!({"description": about, "schema": {"type": "string"}});
        }
    }
    for (status, media_type, schema) in &own.contents {
        responses[status.to_string()]["content"][media_type]["schema"] = schema(types).into();
    }
    let of_access = [401, 403]
        .iter()
        .filter(|_| route.policy.permission != Permission::Public);
    for status in own.errors.iter().chain(of_access) {
        responses[status.to_string()]["$ref"] = format!("#/components/responses/E{status}").into();
    }
    responses
}

/// Lists the credentials that give `permission`, other than an admin token. `{}` stands for none.
fn security(permission: Permission) -> Value {
    let [read, purge, certificates, admin] =
        ["read", "purge", "certificates", "admin"].map(|role| json!({"token": [role]}));
    match permission {
        Permission::Public => json!([{}]),
        Permission::Authenticated => json!([read, purge, certificates]),
        Permission::Read => json!([{}, read]),
        Permission::Receipt => json!([{}, read, purge]),
        Permission::CertificateStatus => json!([{}, read, certificates]),
        Permission::Usage => json!([read]),
        Permission::Requests => json!([read, purge]),
        Permission::Certificate => json!([certificates]),
        Permission::Node => json!([{"node": []}]),
        Permission::Purge => json!([purge]),
        Permission::Admin => json!([admin]),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_route_has_its_own_id_a_summary_and_a_response() {
        let mut ids = BTreeSet::from([""]);
        for Route {
            method,
            path,
            operation,
            ..
        } in crate::api::routes()
        {
            assert!(ids.insert(operation.id), "{method} {path} needs its own ID");
            assert!(!operation.summary.is_empty(), "{method} {path}: summary");
            assert!(!operation.responses.is_empty(), "{method} {path}: response");
        }
    }

    #[test]
    fn descriptions_have_no_rust_syntax() {
        for (name, schema) in document(&crate::api::routes())["components"]["schemas"]
            .as_object()
            .unwrap()
        {
            let text = schema.to_string();
            for syntax in ["[`", "](", "`None`"] {
                assert!(
                    !text.contains(syntax),
                    "API users read the doc comments of {name}; remove {syntax:?} from them: {text}"
                );
            }
        }
    }

    #[test]
    fn every_reference_resolves_and_every_schema_is_used() {
        fn references<'a>(value: &'a Value, found: &mut Vec<&'a str>) {
            match value {
                Value::Object(members) => {
                    found.extend(members.get("$ref").and_then(Value::as_str));
                    members.values().for_each(|value| references(value, found));
                }
                Value::Array(values) => values.iter().for_each(|value| references(value, found)),
                _ => {}
            }
        }
        let document = document(&crate::api::routes());
        let mut found = Vec::new();
        references(&document, &mut found);
        for reference in &found {
            let pointer = reference.strip_prefix('#').unwrap();
            assert!(document.pointer(pointer).is_some(), "{reference}");
        }
        for kind in ["schemas", "responses"] {
            for name in document["components"][kind].as_object().unwrap().keys() {
                let reference = format!("#/components/{kind}/{name}");
                assert!(
                    found.contains(&&*reference),
                    "nothing refers to {reference}"
                );
            }
        }
    }
}
