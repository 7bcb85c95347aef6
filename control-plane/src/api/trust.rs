//! Revoked and quarantined nodes, and rotation of the cluster secret.
//!
//! - `GET /v1/trust`: the list of these nodes, with a MAC for edges.
//! - `POST /v1/nodes/{id}/revoke` excludes a node, and then rotates the secret without it.
//!   `POST /v1/nodes/{id}/readmit` lifts a revocation or a quarantine.
//! - `POST /v1/nodes/{id}/forget` removes an edge that is gone from the known edges.
//! - `POST /v1/secret/rotate` starts a rotation of the secret, and `GET` reports its progress.

use std::{collections::BTreeSet, sync::Arc};

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, Method, StatusCode, Uri},
    response::Response,
};
use membership::node::{NodeId, Role};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use wire::{NODES, TRUST, Trust};

use super::{
    ApiError, App,
    error::truncated,
    extract::PathName,
    nodes::wait_for_gossip,
    paths::Paths,
    rollback::check_copy,
    route::{MAC, NODE_ID, Route},
};
use crate::{
    access::rights::{Caller, Permission},
    journal::Entry,
    store::{StoreError, versions::Document},
    trust::{change::RotationStatus, rotation::RotationError},
};

/// The API path for secret rotation.
pub(crate) const ROTATE: &str = "/v1/secret/rotate";

/// Maximum number of node names in an error message.
const NAMED_MAX: usize = 20;

/// The result of revoking or readmitting a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Judged")]
pub(crate) struct TrustOutcome {
    pub node: NodeId,
    /// Whether the node is now trusted.
    pub trusted: bool,
    /// Whether the node still knows the cluster secret, because that cannot be rotated now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub knows_secret: bool,
    /// Steps that are left for the operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The result of forgetting an edge.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ForgottenEdge {
    pub node: NodeId,
}

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, TRUST, list, Permission::Read)
            .label("trust")
            .id("trust")
            .summary("Lists revoked nodes, quarantined nodes, and control planes.")
            .returns::<Trust>(200, "The trust list, which all nodes apply.")
            .sets(MAC),
        Route::new(Method::POST, format!("{NODES}/{{id}}/revoke"), revoke, Permission::Admin)
            .label("nodes")
            .id("revoke")
            .summary("Revokes a node: all other nodes stop communicating with it, and then get a new cluster secret.")
            .segment("id", NODE_ID)
            .returns::<TrustOutcome>(200, "The node is revoked.")
            .errors(&[404, 409, 503]),
        Route::new(Method::POST, format!("{NODES}/{{id}}/readmit"), readmit, Permission::Admin)
            .label("nodes")
            .id("readmit")
            .summary("Readmits a revoked or quarantined node.")
            .segment("id", NODE_ID)
            .returns::<TrustOutcome>(200, "The node is trusted again.")
            .errors(&[404, 409, 503]),
        Route::new(Method::POST, format!("{NODES}/{{id}}/forget"), forget, Permission::Admin)
            .label("nodes")
            .id("forgetEdge")
            .summary("Forgets an edge that is gone permanently.")
            .segment("id", NODE_ID)
            .returns::<ForgottenEdge>(200, "The edge is no longer listed, and purges no longer wait for it.")
            .errors(&[404, 409, 503]),
        Route::new(Method::GET, ROTATE, status, Permission::Read)
            .label("trust")
            .id("secretStatus")
            .summary("Returns the status of the last rotation of the cluster secret.")
            .returns::<RotationStatus>(200, "The rotation status."),
        Route::new(Method::POST, ROTATE, rotate, Permission::Admin)
            .label("trust")
            .id("rotateSecret")
            .summary("Starts a rotation of the cluster secret on all running nodes.")
            .returns::<RotationStatus>(202, "The rotation has started. GET returns its status.")
            .errors(&[409, 503]),
    ]
}

async fn list(
    State(app): State<Arc<App>>,
    paths: Paths,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let known = app.trust.snapshot().version;
    check_copy(&app, &caller, &headers, Document::Trust, known).await?;
    Ok(paths.document(&app, &uri, Trust::clone(&app.trust.snapshot())))
}

async fn revoke(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
) -> Result<Json<TrustOutcome>, ApiError> {
    check_trusted(&app)?;
    let hint = ". If it has been offline for a long time, run `control-plane secret rotate` to lock it out";
    let node = match find_node(&app, &id, hint) {
        Ok(node) => node,
        Err(unknown) => find_invited_node(&app, &id).await.ok_or(unknown)?,
    };
    if node == app.config.id {
        let reason =
            format!("{node} is the control plane that handles this request: use another one");
        return Err(ApiError::conflict(reason));
    }
    let topology = app.topology();
    // Include nodes that are down, such as a stolen machine. After ten minutes, gossip has forgotten their details.
    let info = topology.node(&node);
    let mut warnings = Vec::new();
    if info.is_none_or(|info| !info.https.is_empty()) {
        warnings.push(format!(
            "{node} still has its certificates: replace them with `control-plane certificates renew`"
        ));
    }
    if info.is_some_and(|info| info.role == Role::Control) && app.store.is_shared() {
        warnings.push(format!(
            "{node} can still read the new secret in etcd: remove its etcd access, then run `control-plane secret \
             rotate`"
        ));
    }
    app.trust.revoke(&node, &caller.name).await?;
    app.rotation.expose(&node, &caller.name).await?;
    let started = app.rotation.start_or_queue(&caller.name).await;
    if let Err(error) = &started {
        warnings.push(format!(
            "{node} still knows the cluster's secret: {error}; the control plane retries the rotation"
        ));
    }
    wait_for_gossip(&app, |topology| topology.live_node(&node).is_none()).await;
    Ok(Json(TrustOutcome {
        node,
        trusted: false,
        knows_secret: started.is_err(),
        warnings,
    }))
}

async fn readmit(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
) -> Result<Json<TrustOutcome>, ApiError> {
    // A revoked control plane must not lift its own revocation while there are others.
    if let Err(revoked) = check_trusted(&app)
        && has_other_control_planes(&app)
    {
        return Err(revoked);
    }
    let node = find_node(&app, &id, "")?;
    let was_revoked = app
        .trust
        .snapshot()
        .revoked
        .iter()
        .any(|one| one.node == node);
    if !app.trust.readmit(&node, &caller.name).await? {
        let reason = format!("{node} is neither revoked nor in quarantine");
        return Err(ApiError::conflict(reason));
    }
    let warning = format!(
        "{node} has no secret that the cluster accepts: invite it again with `control-plane nodes invite`"
    );
    Ok(Json(TrustOutcome {
        node,
        trusted: true,
        knows_secret: false,
        warnings: was_revoked.then_some(warning).into_iter().collect(),
    }))
}

async fn forget(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
) -> Result<Json<ForgottenEdge>, ApiError> {
    let node = find_node(&app, &id, "")?;
    if app.topology().live_node(&node).is_some()
        || app.rotation.edges_without_gossip().contains_key(&node)
    {
        let reason =
            format!("{node} is still running: stop it and try again in 30 s, or revoke it");
        return Err(ApiError::conflict(reason));
    }
    let entry = Entry::new(app.clock.unix_ms(), &caller.name, "node", "forgot", &id);
    app.known_edges.forget(&node, entry).await?;
    Ok(Json(ForgottenEdge { node }))
}

async fn rotate(
    State(app): State<Arc<App>>,
    caller: Caller,
) -> Result<(StatusCode, Json<RotationStatus>), ApiError> {
    check_trusted(&app)?;
    super::recovery::check_recovered(&app, "their passwords and keys need the current secret")?;
    let started = app.rotation.start(&caller.name).await;
    started.map_err(|error| match error {
        RotationError::Store(error) => ApiError::from(error),
        other => ApiError::conflict(other),
    })?;
    Ok((StatusCode::ACCEPTED, Json(app.rotation.status())))
}

async fn status(State(app): State<Arc<App>>) -> Json<RotationStatus> {
    Json(app.rotation.status())
}

/// Fails if this control plane was revoked: it reaches no other node, and has only an old secret.
pub(super) fn check_trusted(app: &App) -> Result<(), ApiError> {
    let trust = app.trust.snapshot();
    let me = &app.config.id;
    if trust.revoked.iter().all(|one| one.node != *me) {
        return Ok(());
    }
    let reason = format!("this control plane, {me}, was revoked: use another one");
    Err(ApiError::conflict(reason))
}

/// Checks whether another control plane exists: one is alive, or one has rotated the secret without this control plane,
/// which has been cut off from gossip since.
fn has_other_control_planes(app: &App) -> bool {
    let topology = app.topology();
    let mut others = topology
        .live_nodes()
        .filter(|node| node.id != app.config.id);
    others.any(|node| node.role == Role::Control) || app.trust.has_moved_on(&app.config.secret)
}

/// Finds a node that is alive, was recently alive, is a known edge, or is revoked or quarantined. `hint` is
/// appended to the error.
fn find_node(app: &App, id: &str, hint: &str) -> Result<NodeId, ApiError> {
    let topology = app.topology();
    let trust = app.trust.snapshot();
    let known = app.known_edges.current(&topology);
    let stopped = app.known_edges.stopped();
    let alive = topology
        .nodes()
        .map(|(node, _)| &node.id)
        .chain(known.keys())
        .chain(stopped.keys());
    let all: BTreeSet<&NodeId> = alive.chain(trust.untrusted()).collect();
    let found = all.iter().find(|known| known.as_str() == id);
    found.map(|known| NodeId::clone(known)).ok_or_else(|| {
        let names: Vec<_> = all.iter().take(NAMED_MAX).map(|id| id.as_str()).collect();
        let more = if all.len() > names.len() {
            format!(" and {} more", all.len() - names.len())
        } else {
            String::new()
        };
        let id = truncated(id);
        ApiError::not_found(format!(
            "no node {id:?}; known nodes: {}{more}{hint}",
            names.join(", ")
        ))
    })
}

/// Finds a node that joined with an invitation. Gossip forgets nodes that have been down for ten minutes, and a theft
/// may be noticed later than that.
async fn find_invited_node(app: &App, id: &str) -> Option<NodeId> {
    let all = app.invitations.all().await.ok()?;
    let mut joined = all.into_iter().flat_map(|one| one.admitted);
    let found = joined.find(|machine| machine.node.as_str() == id);
    found.map(|machine| machine.node)
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Refused(_) => Self::conflict(error),
            StoreError::Failed(_) => Self::unavailable(error),
        }
    }
}
