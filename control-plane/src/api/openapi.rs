//! `GET /v1/openapi.json`: the description of this API. The paths are written by hand in `openapi/`, with one file per
//! resource; the [`schemas`] are derived from the Rust types. Tests compare the description with the routes, their
//! permissions ([`crate::access::rights`]), and real responses.

pub(crate) mod schemas;

use serde_json::{Map, Value, json};

/// The parts of the description. Each may have `paths`, `responses`, and `schemas` that have no Rust type.
const PARTS: [&str; 16] = [
    include_str!("openapi/common.json"),
    include_str!("openapi/nodes.json"),
    include_str!("openapi/dns.json"),
    include_str!("openapi/sites.json"),
    include_str!("openapi/certificates.json"),
    include_str!("openapi/purges.json"),
    include_str!("openapi/warm.json"),
    include_str!("openapi/usage.json"),
    include_str!("openapi/live.json"),
    include_str!("openapi/tokens.json"),
    include_str!("openapi/trust.json"),
    include_str!("openapi/tunnels.json"),
    include_str!("openapi/recovery.json"),
    include_str!("openapi/invitations.json"),
    include_str!("openapi/health.json"),
    include_str!("openapi/room.json"),
];

/// Merges all parts into the OpenAPI document.
pub(super) fn document() -> Value {
    let mut all = [Map::new(), schemas::derived(), Map::new()];
    for part in PARTS {
        let mut part: Value =
            serde_json::from_str(part).expect("the embedded OpenAPI files are valid JSON");
        for (name, all) in ["paths", "schemas", "responses"].iter().zip(&mut all) {
            if let Some(Value::Object(part)) = part.get_mut(name).map(Value::take) {
                all.extend(part);
            }
        }
    }
    let [paths, schemas, responses] = all;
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
            "responses": responses,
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

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use cluster::purge_dialects::is_purge;

    use super::*;
    use crate::{
        access::rights::{Permission, SESSION, required_permission},
        api::{envelopes, resources},
    };

    /// Returns the paths and methods of the real routers.
    fn routes() -> BTreeMap<String, BTreeSet<String>> {
        let mut routes = routes_in(&format!("{:?}", resources()));
        routes.extend(routes_in(&format!("{:?}", envelopes::routes())));
        routes
    }

    /// Parses a router's paths and methods from its `Debug` output.
    fn routes_in(debug_output: &str) -> BTreeMap<String, BTreeSet<String>> {
        let (debug_output, _) = debug_output.split_once("fallback_router").unwrap();
        let (methods, paths) = debug_output.split_once("paths: {").unwrap();
        let id = |text: &str| text.split(')').next().unwrap().to_owned();
        let methods: BTreeMap<_, _> = methods
            .split("RouteId(")
            .skip(1)
            .map(|route| {
                let allowed = route.split("allow_header: Bytes(b\"").nth(1).unwrap();
                let allowed = allowed.split('"').next().unwrap();
                let allowed = allowed.split(',').map(str::to_ascii_lowercase);
                (id(route), allowed.filter(|m| m != "head").collect())
            })
            .collect();
        let paths = paths.split("RouteId(").skip(1);
        paths
            .map(|route| {
                let path = route.split('"').nth(1).unwrap().to_owned();
                (path, BTreeSet::clone(&methods[&id(route)]))
            })
            .collect()
    }

    fn object(value: &Value) -> &Map<String, Value> {
        value.as_object().unwrap()
    }

    #[test]
    fn the_description_matches_the_routes() {
        let document = document();
        let described: BTreeMap<String, BTreeSet<String>> = object(&document["paths"])
            .iter()
            .map(|(path, methods)| (path.clone(), object(methods).keys().cloned().collect()))
            .collect();
        let routes = routes();
        assert!(routes.len() > 10, "{routes:?}");
        // Purges in the formats of Fastly and Varnish have no routes: they are handled before routing.
        let (vendor_purges, described): (BTreeMap<_, _>, BTreeMap<_, _>) = described
            .into_iter()
            .partition(|(path, _)| is_purge("POST", path));
        assert_eq!(vendor_purges.len(), 3, "{vendor_purges:?}");
        assert!(
            vendor_purges
                .values()
                .all(|methods| methods.iter().eq(["post"]))
        );
        assert_eq!(described, routes);
    }

    #[test]
    fn the_description_names_the_roles() {
        let document = document();
        let mut ids = BTreeSet::new();
        for (path, methods) in object(&document["paths"]) {
            for (method, operation) in object(methods) {
                let id = operation["operationId"].as_str().unwrap();
                assert!(ids.insert(id.to_owned()), "{id} appears twice");
                let needed = required_permission(&method.to_ascii_uppercase(), path);
                let expected = match needed {
                    Permission::Public => json!([{}]),
                    Permission::Authenticated => {
                        json!([{"token": ["read"]}, {"token": ["purge"]}, {"token": ["certificates"]}])
                    }
                    Permission::Read => json!([{}, {"token": ["read"]}]),
                    Permission::Receipt => json!([{}, {"token": ["read"]}, {"token": ["purge"]}]),
                    Permission::CertificateStatus => {
                        json!([{}, {"token": ["read"]}, {"token": ["certificates"]}])
                    }
                    Permission::Usage => json!([{"token": ["read"]}]),
                    Permission::Requests => json!([{"token": ["read"]}, {"token": ["purge"]}]),
                    Permission::Certificate => json!([{"token": ["certificates"]}]),
                    Permission::Node => json!([{"node": []}]),
                    Permission::Purge => json!([{"token": ["purge"]}]),
                    Permission::Admin => json!([{"token": ["admin"]}]),
                };
                assert_eq!(operation["security"], expected, "{method} {path}");
                let responses = object(&operation["responses"]);
                // Signing in and out need no permission, but have their own error responses.
                let is_session = path == SESSION && needed == Permission::Public;
                for status in ["401", "403"].into_iter().filter(|_| !is_session) {
                    let is_described = responses.contains_key(status);
                    assert_eq!(
                        is_described,
                        needed != Permission::Public,
                        "{method} {path}: {status}"
                    );
                }
                let named = path.matches('{').count();
                let parameters = operation["parameters"].as_array();
                let parameters = parameters.into_iter().flatten();
                let in_path = parameters.filter(|p| p["in"] == "path");
                assert_eq!(in_path.count(), named, "{method} {path}");
            }
        }
    }

    #[test]
    fn descriptions_have_no_rust_syntax() {
        for (name, schema) in schemas::derived() {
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
        let document = document();
        let mut found = Vec::new();
        references(&document, &mut found);
        for reference in &found {
            let pointer = reference.strip_prefix('#').unwrap();
            assert!(document.pointer(pointer).is_some(), "{reference}");
        }
        for kind in ["schemas", "responses"] {
            for name in object(&document["components"][kind]).keys() {
                let reference = format!("#/components/{kind}/{name}");
                assert!(
                    found.contains(&&*reference),
                    "nothing refers to {reference}"
                );
            }
        }
    }
}
