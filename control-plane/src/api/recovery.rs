//! Backup and recovery of the store.
//!
//! - `GET /v1/backup`: the store's content.
//! - `POST /v1/nodes/{id}/recover` adds what an edge has kept of a lost store. `DELETE /v1/copies` gives that up. After
//!   either, edges drop everything that the store lacks. Neither is automatic, because any member could pose as an edge
//!   with copies.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::State,
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
    routing::{delete, get, post},
};
use cluster::{
    certificate::Certificate,
    crypto::sealed,
    wire::{COPIES, COPIES_BYTES_MAX, Copies, NODES, SealedCertificate},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::{ApiError, App, blocking, error::truncated, extract::PathName};
use crate::{
    access::rights::{BACKUP, Caller},
    nodes::edge_client::query::EdgeQuery,
    store::json,
};

/// Timeout for an edge to send its copies.
const COPIES_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of certificates stored per commit. It is small because certificates may be large.
const CERTIFICATES_PER_COMMIT: usize = 3;

/// The numbers of items that were added to the store.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Recovery {
    pub sites: usize,
    pub certificates: usize,
    /// Revoked and quarantined nodes.
    pub untrusted: usize,
}

/// Returns the routes for backup and recovery.
pub(super) fn routes() -> Router<Arc<App>> {
    Router::new()
        .route(BACKUP, get(backup))
        .route(&format!("{NODES}/{{id}}/recover"), post(recover))
        .route(COPIES, delete(discard))
}

async fn backup(State(app): State<Arc<App>>) -> Result<Response, ApiError> {
    let backup = app.store.backup().await?;
    let body = blocking(move || json(&backup)).await?;
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

async fn recover(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
) -> Result<Json<Recovery>, ApiError> {
    let (copies, store) = (copies_of(&app, &id).await?, app.trust.snapshot().store);
    // An edge that has kept nothing must not end the protection of those that have.
    if copies
        .stores
        .iter()
        .all(|source| store.may_remove_from(*source))
    {
        return Err(conflict(format!(
            "{id} has nothing that the store lacks; `control-plane doctor` names the edges that do"
        )));
    }
    // The zone cannot be imported: the next start would replace it with the configured one.
    if let (Some(zone), None) = (&copies.zone, app.certificates.snapshot().zone()) {
        return Err(conflict(format!(
            "{id} serves a zone that this control plane lacks: set dns.zone = {:?} and dns.name_servers = {:?}, \
             reload, and try again",
            zone.name, zone.name_servers
        )));
    }
    import(&app, copies, &format!("{}, from {id}", caller.name)).await
}

async fn discard(State(app): State<Arc<App>>, caller: Caller) -> Result<Json<Recovery>, ApiError> {
    import(&app, Copies::default(), &caller.name).await
}

/// Fetches the copies of the live edge `id`.
async fn copies_of(app: &App, id: &str) -> Result<Copies, ApiError> {
    let topology = app.topology();
    let edge = topology.live_edges().filter(|edge| edge.id.as_str() == id);
    let edge = edge
        .map(|edge| (edge.id.clone(), edge.peer.clone()))
        .collect();
    let query = EdgeQuery {
        target: COPIES,
        timeout: COPIES_TIMEOUT,
        bytes_max: COPIES_BYTES_MAX,
    };
    let reason = match app.edges.query_all(edge, query).await.pop() {
        None => {
            return Err(ApiError::not_found(format!(
                "no live edge {:?}",
                truncated(id)
            )));
        }
        Some((_, Ok((StatusCode::OK, body)))) => {
            match blocking(move || serde_json::from_slice(&body)).await? {
                Ok(copies) => return Ok(copies),
                Err(error) => error.to_string(),
            }
        }
        Some((_, Ok((status, _)))) => {
            format!("it responded with {status}; is it an older version?")
        }
        Some((_, Err(error))) => error.to_string(),
    };
    let reason = format!("cannot fetch the copies of {id}: {reason}");
    Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason))
}

/// Adds the items of `copies` that the store lacks, and then lets the store remove items from edges.
async fn import(app: &Arc<App>, copies: Copies, by: &str) -> Result<Json<Recovery>, ApiError> {
    let sites = app
        .sites
        .import(&copies.sites, by)
        .await
        .map_err(conflict)?;
    let (own, secret) = (app.certificates.snapshot(), app.config.secret.clone());
    let open = move |one: SealedCertificate| {
        let key = sealed::open(&secret, &one.id, &one.key).map_err(conflict)?;
        let certificate = Certificate::read(&one.chain, &String::from_utf8_lossy(&key));
        Ok((one.id, Some(certificate.map_err(conflict)?)))
    };
    let missing = copies
        .certificates
        .into_iter()
        .filter(move |one| own.get(&one.id).is_none());
    let missing =
        blocking(move || missing.map(open).collect::<Result<Vec<_>, ApiError>>()).await??;
    for batch in missing.chunks(CERTIFICATES_PER_COMMIT) {
        app.certificates
            .change(batch.to_vec(), by, None, Vec::new(), None)
            .await?;
    }
    let untrusted = || app.trust.snapshot().untrusted().count();
    let before = untrusted();
    app.trust.finish_recovery(&copies.trust).await?;
    // New versions make the edges pull again.
    app.sites.import(&[], by).await.map_err(conflict)?;
    app.certificates
        .change(Vec::new(), by, None, Vec::new(), None)
        .await?;
    let recovery = Recovery {
        sites,
        certificates: missing.len(),
        untrusted: untrusted().saturating_sub(before),
    };
    info!(by, ?recovery, "store recovered; edges drop what it lacks");
    Ok(Json(recovery))
}

fn conflict(reason: impl ToString) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, reason)
}
