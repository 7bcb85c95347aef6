//! `GET` and `POST /v1/tunnels`, `DELETE /v1/tunnels/{name}`.

use std::sync::Arc;

use axum::{
    Json,
    extract::State,
    http::{Method, StatusCode},
    response::{IntoResponse, Response},
};
use crypto::tunnel::{TunnelSecret, TunnelToken};
use membership::node::{NodeId, NodeInfo, Role};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use site::{keys::TUNNELS_SINCE, origin::check_tunnel_name};
use wire::Tunnel;

use super::{
    ApiError, App,
    error::truncated,
    extract::{JsonBody, PathName},
    location,
    recovery::check_recovered,
    route::{BODY_BYTES_DEFAULT, CREATED, Route, labelled},
    trust::check_trusted,
};
use crate::access::rights::{Caller, Permission};

/// The API path for tunnels.
pub(crate) const TUNNELS: &str = "/v1/tunnels";

/// A request for a new tunnel.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct TunnelRequest {
    /// The name by which origins refer to the tunnel.
    pub name: String,
}

/// A tunnel and its state.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct TunnelStatus {
    pub name: String,
    /// When the token was created, in Unix milliseconds.
    pub created_at: u64,
    /// The user or token that created it.
    pub created_by: String,
    /// The edges that have a connector. The others use the tunnel through them.
    pub edges: Vec<NodeId>,
    /// The sites that use the tunnel.
    pub sites: Vec<String>,
    /// The token for `edge-node connect`. Only the response that creates the tunnel has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// All tunnels, oldest first.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct TunnelList {
    pub tunnels: Vec<TunnelStatus>,
}

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, TUNNELS, list, Permission::Read)
            .id("tunnels")
            .summary("Lists the tunnels, and the edges that their connectors have reached.")
            .returns::<TunnelList>(200, "The tunnels, oldest first."),
        Route::new(Method::POST, TUNNELS, create, Permission::Admin)
            .id("createTunnel")
            .summary("Creates a tunnel.")
            .takes::<TunnelRequest>(BODY_BYTES_DEFAULT)
            .returns::<TunnelStatus>(201, "Created. No other response contains the token.")
            .sets(CREATED)
            .errors(&[400, 409, 413, 415, 422, 503]),
        Route::new(
            Method::DELETE,
            format!("{TUNNELS}/{{name}}"),
            remove,
            Permission::Admin,
        )
        .id("deleteTunnel")
        .summary("Deletes a tunnel, and disconnects its connectors.")
        .returns::<TunnelStatus>(200, "The deleted tunnel.")
        .errors(&[404, 503]),
    ];
    labelled("tunnels", routes)
}

fn status(app: &App, tunnel: &Tunnel) -> TunnelStatus {
    let topology = app.topology();
    let sites = app.sites.snapshot();
    let name = &tunnel.name;
    let edges = topology
        .live_edges()
        .filter(|edge| edge.tunnels.contains(name));
    let sites = sites.map().sites().iter();
    let sites = sites.filter(|site| site.tunnels().any(|used| used == name));
    TunnelStatus {
        name: name.clone(),
        created_at: tunnel.created_at,
        created_by: tunnel.created_by.clone(),
        edges: edges.map(|edge| edge.id.clone()).collect(),
        sites: sites.map(|site| site.name.clone()).collect(),
        token: None,
    }
}

/// Returns the tunnels that sites use, each with the number of edges that have a connector.
pub(super) fn edge_counts(app: &App) -> Vec<(String, usize)> {
    let trust = app.trust.snapshot();
    let all = trust.tunnels.iter().map(|one| status(app, one));
    let used = all.filter(|one| !one.sites.is_empty());
    used.map(|one| (one.name, one.edges.len())).collect()
}

async fn list(State(app): State<Arc<App>>) -> Json<TunnelList> {
    let trust = app.trust.snapshot();
    let tunnels = trust.tunnels.iter().map(|one| status(&app, one)).collect();
    Json(TunnelList { tunnels })
}

async fn create(
    State(app): State<Arc<App>>,
    caller: Caller,
    JsonBody(TunnelRequest { name }): JsonBody<TunnelRequest>,
) -> Result<Response, ApiError> {
    check_trusted(&app)?;
    check_recovered(&app, "may have this tunnel, whose token would stop working")?;
    check_tunnel_name(&name).map_err(|reason| ApiError::parameter("name", reason))?;
    let token = new_token(&app, name.clone()).map_err(ApiError::conflict)?;
    let tunnel = Tunnel {
        sealed_secret: token.secret.seal(&app.config.secret, &name),
        name,
        created_at: app.clock.unix_ms(),
        created_by: caller.name,
    };
    app.trust.add_tunnel(&tunnel).await?;
    let created = TunnelStatus {
        token: Some(token.reveal()),
        ..status(&app, &tunnel)
    };
    Ok((
        StatusCode::CREATED,
        location(TUNNELS, &tunnel.name),
        Json(created),
    )
        .into_response())
}

/// Returns a new token for the tunnel `name`, or the reason why the cluster cannot have tunnels.
fn new_token(app: &App, name: String) -> Result<TunnelToken, String> {
    let topology = app.topology();
    let is_older = |node: &&NodeInfo| node.role == Role::Control && node.site_keys < TUNNELS_SINCE;
    if let Some(older) = topology.live_nodes().find(is_older) {
        let id = &older.id;
        return Err(format!(
            "the control plane {id} is too old to keep tunnels: upgrade it first"
        ));
    }
    let edges = topology
        .live_edges()
        .filter_map(|edge| edge.connector_addresses());
    let token = TunnelToken::new(name, TunnelSecret::generate(), edges);
    if token.edges.is_empty() {
        let reason = "no edge accepts connectors: one must be up, be newer than 0.2.0, and have `listen.https`";
        return Err(reason.to_owned());
    }
    Ok(token)
}

async fn remove(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(name): PathName,
) -> Result<Json<TunnelStatus>, ApiError> {
    let unknown = || {
        ApiError::not_found(format!(
            "no tunnel {:?}; `control-plane tunnels list` shows them",
            truncated(&name)
        ))
    };
    let deleted = status(
        &app,
        app.trust.snapshot().tunnel(&name).ok_or_else(unknown)?,
    );
    app.trust.delete_tunnel(&name, &caller.name).await?;
    Ok(Json(deleted))
}
