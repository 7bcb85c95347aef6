//! `GET /v1/targets`: the edges, for Prometheus. `GET /v1/targets/{name}`: the metrics of an edge whose admin listener
//! Prometheus cannot reach.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, Method, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use membership::node::{NodeInfo, Role};
use runtime::headers::HeaderText as _;
use schemars::{Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};
use settings::host::{strip_brackets, without_port};
use wire::METRICS;

use super::{
    ApiError, App,
    error::truncated,
    extract::PathName,
    nodes::statuses,
    route::{JSON, Route, any_object, labelled, text},
};
use crate::{
    access::rights::{Permission, TARGETS},
    metrics::CONTENT_TYPE,
    nodes::edge_client::query::EdgeQuery,
};

/// The default port of an edge's admin listener. Earlier versions do not announce theirs.
const ADMIN_PORT: u16 = 9090;
/// The request for an edge's metrics.
const METRICS_QUERY: EdgeQuery<'_> = EdgeQuery {
    target: METRICS,
    timeout: Duration::from_secs(5),
    bytes_max: 32 << 20,
};

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, TARGETS, list, Permission::Read)
            .id("targets")
            .summary("Lists where the metrics of each edge are, for Prometheus's HTTP service discovery. Requests from \
                 the control plane's machine never need a token.")
            .responds(200, "The targets.")
            .with(JSON, list_schema),
        Route::new(Method::GET, format!("{TARGETS}/{{name}}"), metrics, Permission::Usage)
            .id("targetMetrics")
            .summary("Returns the metrics of an edge. Requests from the control plane's machine never need a token.")
            .responds(200, "The metrics, in Prometheus's text format.")
            .with("text/plain", text)
            .responds(502, "The edge does not respond.")
            .errors(&[404]),
    ];
    labelled("nodes", routes)
}

fn list_schema(types: &mut SchemaGenerator) -> Schema {
    json_schema!({"type": "array", "items": any_object(types)})
}

/// Responds with the edges in the format of Prometheus's HTTP service discovery. A dead edge is listed until it is
/// forgotten, so that it raises an alert.
async fn list(State(app): State<Arc<App>>, headers: HeaderMap) -> Json<Vec<Value>> {
    let topology = app.topology();
    let own_address = headers.text(header::HOST).unwrap_or_default();
    let own_machine = topology
        .node(&app.config.id)
        .filter(|_| is_loopback(own_address));
    let is_beside_client = |edge: &NodeInfo| {
        own_machine.is_some_and(|me| without_port(&me.gossip) == without_port(&edge.gossip))
    };
    let nodes = statuses(&app, &topology).into_iter();
    let edges = nodes.filter(|node| node.role == Role::Edge && !node.peer.is_empty());
    let targets = edges.map(|edge| {
        let node = topology.node(&edge.id);
        let admin = node.and_then(|node| node.admin);
        match scrape_address(&edge.peer, admin, node.is_some_and(is_beside_client)) {
            Some(address) => json!({"labels": {"instance": edge.id}, "targets": [address]}),
            None => {
                let path = format!("{TARGETS}/{}", edge.id);
                json!({"labels": {"instance": edge.id, "__metrics_path__": path}, "targets": [own_address]})
            }
        }
    });
    Json(targets.collect())
}

/// Returns the address at which Prometheus reaches the `admin` listener of the edge at `peer`, if it can.
fn scrape_address(peer: &str, admin: Option<SocketAddr>, is_beside_client: bool) -> Option<String> {
    let host = without_port(peer);
    match admin {
        None => Some(format!("{host}:{ADMIN_PORT}")),
        Some(admin) if admin.ip().is_unspecified() => Some(format!("{host}:{}", admin.port())),
        Some(admin) => (is_beside_client || !admin.ip().is_loopback()).then(|| admin.to_string()),
    }
}

fn is_loopback(address: &str) -> bool {
    let host = strip_brackets(without_port(address));
    host == "localhost"
        || host
            .parse::<std::net::IpAddr>()
            .is_ok_and(|ip| ip.is_loopback())
}

async fn metrics(
    State(app): State<Arc<App>>,
    PathName(name): PathName,
) -> Result<Response, ApiError> {
    let topology = app.topology();
    let mut nodes = topology.nodes().map(|(node, _)| node);
    let edge = nodes.find(|node| node.role == Role::Edge && node.id.as_str() == name);
    let edge =
        edge.ok_or_else(|| ApiError::not_found(format!("no edge {:?}", truncated(&name))))?;
    let failed = |reason: String| ApiError::new(StatusCode::BAD_GATEWAY, reason);
    match app.edges.query(&edge.id, &edge.peer, METRICS_QUERY).await {
        Ok((StatusCode::OK, text)) => {
            Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response())
        }
        Ok((status, _)) => Err(failed(format!("{name} responded with {status}"))),
        Err(error) => Err(failed(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_admin_listener_on_loopback_is_a_target_only_on_its_machine() {
        for (admin, is_beside_client, expected) in [
            ("", false, Some("192.0.2.1:9090")),
            ("[::]:9100", false, Some("192.0.2.1:9100")),
            ("10.0.0.1:9090", false, Some("10.0.0.1:9090")),
            ("127.0.0.1:9090", true, Some("127.0.0.1:9090")),
            ("127.0.0.1:9090", false, None),
        ] {
            let address = scrape_address("192.0.2.1:7947", admin.parse().ok(), is_beside_client);
            assert_eq!(address.as_deref(), expected, "{admin}");
        }
    }
}
