//! Backup and recovery of the store.
//!
//! - `GET /v1/backup`: the store's content.
//! - `POST /v1/secret/import` gives this control plane the cluster secret of an edge or of a backup.
//! - `POST /v1/recovery` [merges](merge) a backup and the copies of all edges into a lost or
//!   [rolled-back](super::rollback) store, and `POST /v1/nodes/{id}/recover` those of one edge. This is not automatic,
//!   because any member could pose as an edge with copies.
//! - `DELETE /v1/copies` makes the edges drop everything that the store lacks.
//! - `POST /v1/adoption` points the known edges to this control plane, after a restore at another address.

mod merge;
mod sources;

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Json,
    extract::State,
    http::{Method, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use crypto::{identity::NodeKey, sealed, secret::NewSecret};
use futures_util::future::join_all;
use runtime::timer::TimeLimit;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tracing::info;
use wire::{ADOPTION, Adoption, COPIES, COPIES_BYTES_MAX, NODES, version_time_ms};

pub(crate) use self::merge::Recovery;
use super::{
    ApiError, App, blocking,
    complexity::check_outer_json,
    error::truncated,
    extract::{FullBody, JsonBody, PathName},
    route::{BODY_BYTES_DEFAULT, NODE_ID, Route, SITES_TIMEOUT},
};
use crate::{
    access::rights::{BACKUP, Caller, Permission},
    doctor::OLDER_SECRET,
    store::{
        backup::{Backup, IN_RECOVERY},
        json,
    },
};

/// The API path that recovers the store.
pub(crate) const RECOVERY: &str = "/v1/recovery";
/// The API path that imports a cluster secret.
pub(crate) const SECRET_IMPORT: &str = "/v1/secret/import";

/// Timeout for an edge to move to this control plane.
const ADOPTION_TIMEOUT: TimeLimit = TimeLimit::from_secs(8);
/// The item of a backup with the private key of the control plane that made it. Edges know that key, and unlike the
/// cluster secret, no other member has it.
const PREDECESSOR_KEY: &str = "recovery/key";
/// How far ahead of the clock the version that an edge announces is believed to be.
const AHEAD_MS_MAX: u64 = 3_600_000;

/// The body of `POST /v1/recovery`.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct RecoveryRequest {
    /// A backup to merge too.
    pub backup: Option<Backup>,
    /// Whether to report the changes without making them.
    pub dry_run: bool,
}

/// The response to `POST /v1/secret/import`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ImportedSecret {
    /// Whether the control plane now uses the secret. An older one serves only for decryption.
    pub in_use: bool,
}

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, BACKUP, backup, Permission::Admin)
            .id("backup")
            .summary("Returns a backup of the store, for `control-plane restore`.")
            .returns::<Backup>(200, "The backup.")
            .errors(&[503]),
        Route::new(
            Method::POST,
            SECRET_IMPORT,
            import_secret,
            Permission::Admin,
        )
        .id("importSecret")
        .summary("Gives this control plane the cluster secret of an edge or of a backup.")
        .takes::<NewSecret>(BODY_BYTES_DEFAULT)
        .returns::<ImportedSecret>(200, "The secret was stored.")
        .errors(&[400, 409, 415, 422, 503]),
        Route::new(Method::POST, RECOVERY, recover, Permission::Admin)
            .timeout(SITES_TIMEOUT)
            .id("recover")
            .summary("Takes the newest of each item from the store, a backup and all edges.")
            .takes::<RecoveryRequest>(COPIES_BYTES_MAX)
            .returns::<Recovery>(200, "The changes.")
            .errors(&[400, 409, 413, 503]),
        Route::new(
            Method::POST,
            format!("{NODES}/{{id}}/recover"),
            recover_from_edge,
            Permission::Admin,
        )
        .label("nodes")
        .timeout(SITES_TIMEOUT)
        .id("recoverFromEdge")
        .summary("Takes the newest of each item from the store and one edge.")
        .segment("id", NODE_ID)
        .returns::<Recovery>(200, "The changes.")
        .errors(&[404, 409, 503]),
        Route::new(Method::POST, ADOPTION, adopt, Permission::Admin)
            .id("adoptEdges")
            .summary(
                "Points all known edges to this control plane, after a restore at another address.",
            )
            .returns::<BTreeMap<String, Option<String>>>(
                200,
                "By edge, the reason why it has not moved; null if it has.",
            )
            .errors(&[503]),
        Route::new(Method::DELETE, COPIES, discard, Permission::Admin)
            .id("discardCopies")
            .summary("Makes all edges drop what they have kept of a lost store.")
            .returns::<Recovery>(200, "All edges now drop what the store lacks.")
            .errors(&[409, 503]),
    ]
}

async fn backup(State(app): State<Arc<App>>) -> Result<Response, ApiError> {
    let mut backup = app.store.backup().await?;
    let key = app.edges.links.key().pkcs8();
    let key = sealed::seal(&app.config.secret, PREDECESSOR_KEY, key);
    backup.items.insert(PREDECESSOR_KEY.to_owned(), key);
    let body = blocking(move || json(&backup)).await?;
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

/// By edge, the reason why it has not moved to this control plane; `None` if it has.
pub(crate) type Refusals = BTreeMap<String, Option<String>>;

async fn adopt(State(app): State<Arc<App>>) -> Result<Json<Refusals>, ApiError> {
    let topology = app.topology();
    let trust = app.trust.snapshot();
    let edges = &app.edges;
    let predecessor = app.store.get(PREDECESSOR_KEY).await?.and_then(|item| {
        let text = String::from_utf8_lossy(&item.value);
        NodeKey::read(sealed::open(&app.config.secret, PREDECESSOR_KEY, &text).ok()?)
    });
    // A control plane that has moved with its data directory still has its key.
    let key = predecessor.as_ref().unwrap_or_else(|| edges.links.key());
    let nodes = topology.live_nodes();
    let planes = nodes.filter(|one| trust.lists_node(one));
    let me = topology.live_node(&app.config.id);
    let body = &json(&Adoption {
        urls: planes.map(|one| one.http.clone()).collect(),
        seed: me.map(|me| me.gossip.clone()).unwrap_or_default(),
        signature: key.sign(&Adoption::claim(&edges.links.key().public())),
    });
    let known = app.known_edges.current(&topology).into_iter();
    let requests = known.map(|(id, edge)| async move {
        let request = async {
            let mut link = edges.connect(&edge.peer, ADOPTION_TIMEOUT.get()).await?;
            edges.post(&mut link, &id, ADOPTION, body.clone()).await
        };
        let result = timeout(ADOPTION_TIMEOUT.get(), request).await;
        let result = result.unwrap_or_else(|_| Err(format!("{} does not respond", edge.peer)));
        (id.to_string(), result.err())
    });
    Ok(Json(join_all(requests).await.into_iter().collect()))
}

async fn import_secret(
    State(app): State<Arc<App>>,
    caller: Caller,
    JsonBody(other): JsonBody<NewSecret>,
) -> Result<Json<ImportedSecret>, ApiError> {
    if !app.rotation.wait_until_finished().await {
        return Err(ApiError::conflict(
            "the secret is being rotated; try again afterwards",
        ));
    }
    let report = app.doctor.check_now().await.unwrap_or_default();
    // After an import, the edges need a moment to appear.
    let is_first_import = app.config.secret.step() == 0;
    let is_cut_off = is_first_import && app.topology().live_edges().next().is_none()
        || report.problems.iter().any(|one| one.id == OLDER_SECRET);
    let secret = app.config.secret.clone();
    let in_use = blocking(move || secret.import(&other, is_cut_off))
        .await?
        .map_err(ApiError::conflict)?;
    info!(by = caller.name, in_use, "cluster secret imported");
    app.sites.reseal().await.map_err(ApiError::conflict)?;
    app.trust.reseal_tunnels(&app.config.secret).await;
    app.certificates.reseal_now().await;
    // Edges fetch again what they could not decrypt.
    app.certificates.change_items(Vec::new(), None).await?;
    if in_use {
        app.edges.links.forget_refusals();
    }
    Ok(Json(ImportedSecret { in_use }))
}

async fn recover(
    State(app): State<Arc<App>>,
    caller: Caller,
    FullBody(body): FullBody,
) -> Result<Json<Recovery>, ApiError> {
    let parsing = move || {
        check_outer_json(&body)?;
        serde_json::from_slice::<RecoveryRequest>(&body)
            .map_err(|error| ApiError::bad_request(format!("invalid JSON: {error}")))
    };
    let request = blocking(parsing).await??;
    if let Some(backup) = &request.backup {
        sources::check_backup(&app, backup)?;
    }
    let backup = request.backup.unwrap_or_default();
    let edges = sources::all_edges(&app, &backup).await;
    let by = format!("{}{IN_RECOVERY}", caller.name);
    let (sources, skipped) = sources::collect(&app, backup, edges, by).await?;
    Box::pin(merge::run(&app, sources, skipped, request.dry_run))
        .await
        .map(Json)
}

async fn recover_from_edge(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
) -> Result<Json<Recovery>, ApiError> {
    let mut edges = sources::all_edges(&app, &Backup::default()).await;
    edges.retain(|(edge, _)| edge.as_str() == id);
    if edges.is_empty() {
        return Err(ApiError::not_found(format!(
            "no live edge {:?}",
            truncated(&id)
        )));
    }
    let by = format!("{}, from {id}{IN_RECOVERY}", caller.name);
    let (sources, skipped) = sources::collect(&app, Backup::default(), edges, by).await?;
    Box::pin(merge::run(&app, sources, skipped, false))
        .await
        .map(Json)
}

async fn discard(State(app): State<Arc<App>>, caller: Caller) -> Result<Json<Recovery>, ApiError> {
    discard_copies(&app).await?;
    info!(by = caller.name, "edges drop what the store lacks");
    Ok(Json(Recovery::default()))
}

/// Lets the store remove items from all edges.
async fn discard_copies(app: &App) -> Result<(), ApiError> {
    app.trust.discard_copies(newest_copy_ms(app)).await?;
    renew_versions(app).await?;
    app.store.set_behind_edges(false);
    Ok(())
}

/// Returns the time of the newest copy that an edge may have. The version of the sites can be ahead of the clock.
fn newest_copy_ms(app: &App) -> u64 {
    let topology = app.topology();
    let now_ms = app.clock.unix_ms();
    let versions = topology.live_edges().map(|edge| edge.sites_version);
    let newest_ms = version_time_ms(versions.max().unwrap_or(0));
    newest_ms.clamp(now_ms, now_ms + AHEAD_MS_MAX)
}

/// Gives the sites and the certificates new versions, so that edges pull them and learn the store's identity.
pub(super) async fn renew_versions(app: &App) -> Result<(), ApiError> {
    app.sites
        .recover(&Arc::default())
        .await
        .map_err(ApiError::conflict)?;
    app.certificates.change_items(Vec::new(), None).await?;
    Ok(())
}

/// Fails while edges keep state that the store has lost. The `effect` of the request then would be wrong.
pub(super) fn check_recovered(app: &App, effect: &str) -> Result<(), ApiError> {
    if app.store.is_behind_edges() {
        return Err(ApiError::conflict(format!(
            "edges have sites that the store has lost, and {effect}; first recover the store as `control-plane doctor` \
             describes"
        )));
    }
    Ok(())
}
