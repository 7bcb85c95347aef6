//! `GET /v1/peers?node=ID&limit=K`: the peers of one node, best first. `GET /v1/edges?client=IP&limit=K`: the edges for
//! one client.

use std::{net::IpAddr, sync::Arc};

use axum::{
    Json,
    extract::State,
    http::{Method, Uri},
    response::Response,
};
use membership::node::NodeId;
use wire::{EDGES, EdgesResponse, PEERS, PeersResponse};

use super::{
    ApiError, App,
    extract::Pairs,
    route::{MAC, NODE_ID, Route, Values},
};
use crate::{access::rights::Permission, nodes::steer::rank, store::json};

/// How long a ranking may be cached. Locations do not change; load does, but edges learn it through gossip.
const TTL_S: u64 = 30;
/// Maximum `limit` of a ranking.
const LIMIT_MAX: usize = 1_000;
/// Default number of entries in a ranking: more than any node tries.
const LIMIT_DEFAULT: usize = 32;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, PEERS, peers, Permission::Read)
            .label("peers")
            .id("peers")
            .summary("Ranks the peers of a node, best first.")
            .needs("node", NODE_ID, "Name of the node.")
            .query(
                "limit",
                Values::UpTo(LIMIT_MAX),
                "Maximum number of entries; 32 by default.",
            )
            .returns::<PeersResponse>(200, "The ranking.")
            .sets(MAC)
            .errors(&[400, 404]),
        Route::new(Method::GET, EDGES, edges, Permission::Read)
            .label("edges")
            .id("edges")
            .summary("Ranks the edges for a visitor, best first.")
            .needs("client", Values::Text, "IP address of the visitor.")
            .query(
                "limit",
                Values::UpTo(LIMIT_MAX),
                "Maximum number of entries; 32 by default.",
            )
            .returns::<EdgesResponse>(200, "The ranking.")
            .errors(&[400]),
    ]
}

/// Responds with the ranked peers of one node. The response has a MAC.
async fn peers(
    State(app): State<Arc<App>>,
    uri: Uri,
    Pairs(pairs): Pairs,
) -> Result<Response, ApiError> {
    let (node, limit) = parameters("node", pairs)?;
    let id: NodeId = node.parse().map_err(|e| ApiError::parameter("node", e))?;
    let topology = app.topology();
    let me = topology
        .placed_nodes()
        .find(|placed| placed.node.id == id)
        .ok_or_else(|| ApiError::not_found(format!("no node {id} is alive")))?;
    let response = PeersResponse {
        peers: rank::peers_for(&me, topology.placed_nodes(), limit),
        node: id,
        generated_at: app.clock.unix_ms(),
        ttl_s: TTL_S,
    };
    Ok(app.signed_response(&uri, json(&response)))
}

/// Responds with the ranked edges for one client address.
async fn edges(
    State(app): State<Arc<App>>,
    Pairs(pairs): Pairs,
) -> Result<Json<EdgesResponse>, ApiError> {
    let (client, limit) = parameters("client", pairs)?;
    let client: IpAddr = client
        .parse()
        .map_err(|_| ApiError::invalid_client(&client))?;
    let client_location = app.places.locate(client);
    app.metrics.count_geo_lookup(client_location.source());
    let vantage = client_location.vantage(client);
    let edges = rank::edges_for(vantage, app.topology().placed_nodes(), limit);
    Ok(Json(EdgesResponse {
        client: client.to_string(),
        location: client_location.location,
        edges,
    }))
}

/// Parses the query parameters `name` and `limit`.
fn parameters(name: &str, pairs: Vec<(String, String)>) -> Result<(String, usize), ApiError> {
    let mut named = None;
    let mut limit = LIMIT_DEFAULT;
    for (key, value) in pairs {
        if key == name {
            named = Some(value);
        } else if key == "limit" {
            limit = value
                .parse()
                .ok()
                .filter(|limit| (1..=LIMIT_MAX).contains(limit))
                .ok_or_else(|| ApiError::out_of_range("limit", &value, LIMIT_MAX))?;
        } else {
            return Err(ApiError::unknown_parameter(&key));
        }
    }
    let named = named.ok_or_else(|| ApiError::parameter(name, "missing"))?;
    Ok((named, limit))
}
