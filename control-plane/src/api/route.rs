//! The declaration of a route. The router, the access control, the response counters and the OpenAPI document all
//! come from it.

use std::sync::Arc;

use axum::{
    extract::DefaultBodyLimit,
    handler::Handler,
    http::Method,
    routing::{MethodRouter, on},
};
use runtime::timer::TimeLimit;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};
use wire::{MAC_HEADER, purge_dialects::is_purge};

use super::App;
use crate::access::rights::Permission;

/// Default timeout for producing a response. Nearly all are served from snapshots; a purge waits for edges for up to
/// [`crate::purge_log::receipts::WAIT_MAX`].
pub(super) const RESPONSE_TIMEOUT: TimeLimit = TimeLimit::from_secs(15);
/// Timeout for a change of sites, which may validate and write all of them.
pub(super) const SITES_TIMEOUT: TimeLimit = TimeLimit::from_secs(120);
/// The limit that axum sets for a request body.
pub(super) const BODY_BYTES_DEFAULT: usize = 2 << 20;
/// The label of requests that have no other.
const OTHER: &str = "other";
pub(super) const JSON: &str = "application/json";

/// A function that returns the schema of a body, and adds the types in it to the generator.
pub(super) type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

/// A method and a path, with everything that the API knows about them.
pub(super) struct Route {
    pub method: Method,
    /// The path, in which `{name}` stands for one segment.
    pub path: String,
    pub policy: Policy,
    pub handler: MethodRouter<Arc<App>>,
    pub operation: Operation,
}

/// The rules that apply to a request before and after its handler.
#[derive(Clone, Copy)]
pub(super) struct Policy {
    pub permission: Permission,
    /// The `resource` label of `control_plane_answers_total`.
    pub label: &'static str,
    pub timeout: TimeLimit,
}

/// The description of a route in the OpenAPI document.
#[derive(Default)]
pub(super) struct Operation {
    pub id: &'static str,
    pub summary: &'static str,
    pub details: Option<&'static str>,
    pub parameters: Vec<Value>,
    /// The media types of the request body, each with its schema.
    pub body: Vec<(&'static str, SchemaOf)>,
    pub is_body_optional: bool,
    /// The statuses, each with its meaning.
    pub responses: Vec<(u16, &'static str)>,
    /// The bodies of these responses: status, media type and schema.
    pub contents: Vec<(u16, &'static str, SchemaOf)>,
    /// The headers of successful responses.
    pub headers: Vec<ResponseHeader>,
    /// The statuses of the usual errors, other than those of the access control.
    pub errors: &'static [u16],
}

/// The values that a parameter takes.
#[derive(Clone, Copy)]
pub(super) enum Values {
    Text,
    Flag,
    Matching(&'static str),
    OneOf(&'static [&'static str]),
    From(usize),
    /// The numbers from 1 to this one.
    UpTo(usize),
}

/// The name, the values and the meaning of a request header.
pub(super) type RequestHeader = (&'static str, Values, &'static str);
/// The name and the meaning of a response header.
pub(super) type ResponseHeader = (&'static str, &'static str);

/// The header with which nodes verify a response.
pub(super) const MAC: ResponseHeader = (
    MAC_HEADER,
    "MAC of the response, keyed with the cluster secret.",
);
/// The header with the URL of a new resource.
pub(super) const CREATED: ResponseHeader = ("location", "The URL of the new resource.");
/// The header with the version of a site, a certificate or the set of sites.
pub(super) const VERSION: ResponseHeader = ("etag", "The version.");
/// The condition on the version that a change replaces.
pub(super) const IF_VERSION: RequestHeader = (
    "If-Match",
    Values::Text,
    "Change only one of these versions; `*` matches any.",
);
/// The condition that a change replaces nothing.
pub(super) const IF_ABSENT: RequestHeader = (
    "If-None-Match",
    Values::Text,
    "`*`: refuse to replace an existing item.",
);
/// The name of a node or a certificate.
pub(super) const NODE_ID: Values = Values::Matching("^[a-z0-9._-]{1,64}$");

impl Route {
    /// Declares a route.
    pub(super) fn new<T: 'static>(
        method: Method,
        path: impl Into<String>,
        handler: impl Handler<T, Arc<App>>,
        permission: Permission,
    ) -> Self {
        let filter = method.clone().try_into().expect("a standard method");
        Self {
            method,
            path: path.into(),
            policy: Policy::new(permission, OTHER),
            handler: on(filter, handler),
            operation: Operation::default(),
        }
    }

    /// Sets the `resource` label under which the responses are counted.
    pub(super) fn label(mut self, label: &'static str) -> Self {
        self.policy.label = label;
        self
    }

    /// Sets the time within which the handler must respond.
    pub(super) fn timeout(mut self, timeout: TimeLimit) -> Self {
        self.policy.timeout = timeout;
        self
    }

    /// Sets the name by which generated clients call the route. It must never change.
    pub(super) fn id(mut self, id: &'static str) -> Self {
        self.operation.id = id;
        self
    }

    pub(super) fn summary(mut self, summary: &'static str) -> Self {
        self.operation.summary = summary;
        self
    }

    pub(super) fn details(mut self, details: &'static str) -> Self {
        self.operation.details = Some(details);
        self
    }

    /// Describes a segment of the path. Those that take any text need no description.
    pub(super) fn segment(self, name: &str, values: Values) -> Self {
        self.parameter(
            json!({"name": name, "in": "path", "required": true}),
            values,
        )
    }

    /// Describes an optional query parameter.
    pub(super) fn query(self, name: &str, values: Values, about: &str) -> Self {
        let query = json!({"name": name, "in": "query", "required": false, "description": about});
        self.parameter(query, values)
    }

    /// Describes a query parameter that every request must have.
    pub(super) fn needs(self, name: &str, values: Values, about: &str) -> Self {
        let query = json!({"name": name, "in": "query", "required": true, "description": about});
        self.parameter(query, values)
    }

    /// Describes an optional request header.
    pub(super) fn header(self, (name, values, about): RequestHeader) -> Self {
        let header = json!({"name": name, "in": "header", "required": false, "description": about});
        self.parameter(header, values)
    }

    fn parameter(mut self, mut parameter: Value, values: Values) -> Self {
        parameter["schema"] = match values {
            Values::Text => json!({"type": "string"}),
            Values::Flag => json!({"type": "boolean"}),
            Values::Matching(pattern) => json!({"type": "string", "pattern": pattern}),
            Values::OneOf(choices) => json!({"type": "string", "enum": choices}),
            Values::From(min) => json!({"type": "integer", "minimum": min}),
            Values::UpTo(max) => json!({"type": "integer", "minimum": 1, "maximum": max}),
        };
        self.operation.parameters.push(parameter);
        self
    }

    /// Declares a JSON request body of at most `bytes_max`.
    pub(super) fn takes<T: JsonSchema>(self, bytes_max: usize) -> Self {
        let schema = SchemaGenerator::subschema_for::<T>;
        self.takes_as(JSON, schema).body_max(bytes_max)
    }

    /// Limits the size of the request body, which is otherwise [`BODY_BYTES_DEFAULT`].
    pub(super) fn body_max(mut self, bytes: usize) -> Self {
        self.handler = self.handler.layer(DefaultBodyLimit::max(bytes));
        self
    }

    /// Declares a form of the request body that has no Rust type.
    pub(super) fn takes_as(mut self, media_type: &'static str, schema: SchemaOf) -> Self {
        self.operation.body.push((media_type, schema));
        self
    }

    /// Allows requests without the body.
    pub(super) fn or_no_body(mut self) -> Self {
        self.operation.is_body_optional = true;
        self
    }

    /// Declares a response with a JSON body.
    pub(super) fn returns<T: JsonSchema>(self, status: u16, about: &'static str) -> Self {
        let schema = SchemaGenerator::subschema_for::<T>;
        self.responds(status, about).with(JSON, schema)
    }

    /// Declares a response without a body.
    pub(super) fn responds(mut self, status: u16, about: &'static str) -> Self {
        self.operation.responses.push((status, about));
        self
    }

    /// Adds a form of the body to the last response.
    pub(super) fn with(mut self, media_type: &'static str, schema: SchemaOf) -> Self {
        let last = self.operation.responses.last();
        let (status, _) = last.expect("a response is declared first");
        self.operation.contents.push((*status, media_type, schema));
        self
    }

    /// Describes a header of the successful responses, by its name and meaning.
    pub(super) fn sets(mut self, header: ResponseHeader) -> Self {
        self.operation.headers.push(header);
        self
    }

    /// Lists the statuses of the errors, other than those of the access control.
    pub(super) fn errors(mut self, statuses: &'static [u16]) -> Self {
        self.operation.errors = statuses;
        self
    }

    /// Checks whether `path` is that of this route, perhaps behind a proxy's prefix.
    pub(super) fn ends(&self, path: &str) -> bool {
        let mut segments = path.rsplit('/');
        self.path[1..].rsplit('/').all(|own| {
            let segment = segments.next();
            segment.is_some_and(|segment| own.starts_with('{') || own == segment)
        })
    }
}

impl Policy {
    fn new(permission: Permission, label: &'static str) -> Self {
        Self {
            permission,
            label,
            timeout: RESPONSE_TIMEOUT,
        }
    }

    /// Returns the policy for a request without a route: a purge at any path, a file of the control room, or an error.
    pub(super) fn without_route(method: &Method, path: &str) -> Self {
        let is_read = matches!(*method, Method::GET | Method::HEAD);
        let (to_read, label) = if path.starts_with("/v1/") {
            (Permission::Read, OTHER)
        } else {
            (Permission::Public, "room")
        };
        if is_purge(method.as_str(), path) {
            Self::new(Permission::Purge, "purges")
        } else if is_read {
            Self::new(to_read, label)
        } else {
            Self::new(Permission::Admin, label)
        }
    }
}

/// Sets the [label](Route::label) of several routes.
pub(super) fn labelled<const N: usize>(label: &'static str, routes: [Route; N]) -> Vec<Route> {
    routes.map(|route| route.label(label)).into()
}

/// Returns the schema of a body that is not JSON.
pub(super) fn text(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"type": "string"})
}

/// Returns the schema of a JSON body whose fields are not part of the public API.
pub(super) fn any_object(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"type": "object"})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_without_a_route_needs_an_admin_unless_it_reads_or_purges() {
        for (method, path, needed) in [
            ("GET", "/views/sites.js", Permission::Public),
            ("HEAD", "/v1/nothing", Permission::Read),
            ("POST", "/purge/www.test/a", Permission::Purge),
            ("PURGE", "/v1/tokens", Permission::Purge),
            ("BAN", "/", Permission::Purge),
            ("PURGETAGS", "/", Permission::Purge),
            // A lower-case method is rejected too, but only after the permission check.
            ("purge", "/", Permission::Purge),
            ("POST", "/purge", Permission::Admin),
            ("PUT", "/service/www/purge/a", Permission::Admin),
            ("POST", "/metrics", Permission::Admin),
            ("TRACE", "/v1/nodes", Permission::Admin),
        ] {
            let policy = Policy::without_route(&method.parse().unwrap(), path);
            assert_eq!(policy.permission, needed, "{method} {path}");
        }
    }
}
