//! `POST /v1/nodes/{id}/drain` takes an edge out of service, and `DELETE` puts it back. The edge itself holds this
//! state: it lasts until the edge process exits, and is unaffected by control plane restarts.

use std::sync::Arc;

use axum::{Json, extract::State, http::Method};
use membership::node::{NodeId, Role};
use runtime::timer::TimeLimit;
use tokio::time::timeout;
use tracing::info;
use wire::{DRAIN, Drain, DrainResponse, NODES};

use super::{
    ApiError, App,
    error::truncated,
    extract::PathName,
    nodes::wait_for_gossip,
    route::{NODE_ID, Route, labelled},
};
use crate::{
    access::rights::{Caller, Permission},
    journal::Entry,
    store::json,
};

/// Timeout for an edge to confirm the command.
const EDGE_TIMEOUT: TimeLimit = TimeLimit::from_secs(5);
/// Maximum size of an edge's response, in bytes.
const RESPONSE_BYTES_MAX: usize = 1024;

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::POST, format!("{NODES}/{{id}}/drain"), change, Permission::Admin)
            .id("drain")
            .summary("Drains an edge: steering and other edges stop using it, and its `/readyz` fails. It still serves \
                 the requests that reach it. This lasts until the edge is put back in service or restarts.")
            .segment("id", NODE_ID)
            .returns::<DrainResponse>(200, "The edge is drained.")
            .errors(&[404, 409, 503]),
        Route::new(Method::DELETE, format!("{NODES}/{{id}}/drain"), change, Permission::Admin)
            .id("resume")
            .summary("Puts a drained edge back in service.")
            .segment("id", NODE_ID)
            .returns::<DrainResponse>(200, "The edge is back in service.")
            .errors(&[404, 409, 503]),
    ];
    labelled("nodes", routes)
}

async fn change(
    State(app): State<Arc<App>>,
    caller: Caller,
    method: Method,
    PathName(id): PathName,
) -> Result<Json<DrainResponse>, ApiError> {
    let drained = method == Method::POST;
    let unknown = || {
        let id = truncated(&id);
        ApiError::not_found(format!("no live edge {id:?}; GET {NODES} lists them"))
    };
    let node: NodeId = id.parse().map_err(|_| unknown())?;
    let topology = app.topology();
    let edge = topology
        .live_node(&node)
        .filter(|live| live.role == Role::Edge);
    let address = &edge.ok_or_else(unknown)?.peer;
    let exchange = async {
        let mut connection = app.edges.connect(address, EDGE_TIMEOUT.get()).await?;
        let command = json(&Drain { drained });
        app.edges
            .post_json::<Drain>(&mut connection, &node, DRAIN, command, RESPONSE_BYTES_MAX)
            .await
    };
    let result = timeout(EDGE_TIMEOUT.get(), exchange).await;
    let result = result.unwrap_or_else(|_| Err(format!("no response within {EDGE_TIMEOUT:?}")));
    let state = result.map_err(|error| {
        let reason = format!("{node} is unchanged: {error}");
        ApiError::unavailable(reason)
    })?;
    if state.drained != drained {
        let reason =
            format!("{node} is shutting down, so it cannot be drained or put back in service");
        return Err(ApiError::conflict(reason));
    }
    info!(by = caller.name, %node, drained, "edge drain state changed");
    let action = if drained { "drained" } else { "took back" };
    let now_ms = app.clock.unix_ms();
    let entry = Entry::new(now_ms, &caller.name, "edge", action, node.as_str());
    app.journal.add(entry).await;
    wait_for_gossip(&app, |topology| {
        let edge = topology.live_node(&node);
        edge.is_none_or(|edge| edge.drained == drained)
    })
    .await;
    let is_any_ready = app
        .topology()
        .live_nodes()
        .any(|node| node.is_serving_edge());
    let warning = "no edge is ready: steering and load balancers have no edge to send visitors to";
    Ok(Json(DrainResponse {
        node,
        drained,
        warnings: if is_any_ready {
            Vec::new()
        } else {
            vec![warning.to_owned()]
        },
    }))
}
