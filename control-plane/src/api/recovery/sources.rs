//! Collects the sources of a recovery: a backup, and the copies of every edge that responds.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use axum::http::StatusCode;
use crypto::sealed;
use futures_util::{StreamExt as _, stream};
use membership::node::NodeId;
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, sleep, timeout};
use wire::{COPIES, COPIES_BYTES_MAX};

use super::PREDECESSOR_KEY;
use crate::{
    api::{ApiError, App, blocking},
    nodes::edge_client::query::{EdgeQuery, QueryError, QueryResult},
    purge_log::known_edges::{self, KnownEdge},
    store::backup::{Backup, Sources},
    trust::merged,
};

/// The request for an edge's copies.
const QUERY: EdgeQuery<'_> = EdgeQuery {
    target: COPIES,
    timeout: Duration::from_secs(60),
    bytes_max: COPIES_BYTES_MAX,
};
/// How long edges may need to accept a control plane with a new key or secret, and the interval between attempts.
const SETTLING_MAX: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of edges that send their copies at once.
const CONCURRENT_EDGES_MAX: usize = 4;

/// By edge, the reason why its copies are not used.
pub(super) type Skipped = BTreeMap<String, String>;

/// Checks that this control plane can read a backup and the keys in it.
pub(super) fn check_backup(app: &App, backup: &Backup) -> Result<(), ApiError> {
    if backup.trust().is_none() {
        return Err(ApiError::conflict(
            "the backup is damaged, or from a newer version",
        ));
    }
    let key = backup.items.get(PREDECESSOR_KEY);
    if key.is_some_and(|key| sealed::open(&app.config.secret, PREDECESSOR_KEY, key).is_err()) {
        return Err(ApiError::conflict(
            "the backup is encrypted with another cluster secret: first run `control-plane secret import FILE` with \
             the secret that was saved with it, or with an edge's",
        ));
    }
    Ok(())
}

/// Returns the edges that gossip, the store or the backup knows, with their peer addresses. The order is random, so
/// that a repeated recovery reaches those whose copies did not fit into memory.
pub(super) async fn all_edges(app: &App, backup: &Backup) -> Vec<(NodeId, String)> {
    // Without a backup, only gossip can name the edges. At a new address, only a backup can.
    if backup.items.is_empty() {
        let mut nodes = app.topology.clone();
        let _ = timeout(
            SETTLING_MAX,
            nodes.wait_for(|topology| topology.live_edges().next().is_some()),
        )
        .await;
    }
    let topology = app.topology();
    let earlier = backup
        .under(known_edges::KEY_PREFIX)
        .filter_map(|(key, value)| {
            let id = key.strip_prefix(known_edges::KEY_PREFIX)?.parse().ok()?;
            Some((id, serde_json::from_str::<KnownEdge>(value).ok()?))
        });
    let known = earlier
        .chain(app.known_edges.current(&topology))
        .map(|(id, edge)| (id, edge.peer));
    let live = topology
        .live_edges()
        .map(|edge| (edge.id.clone(), edge.peer.clone()));
    let edges = BTreeMap::from_iter(known.chain(live).filter(|(_, peer)| !peer.is_empty()));
    let mut edges = Vec::from_iter(edges);
    edges.shuffle(&mut rand::rng());
    edges
}

/// Fetches the copies of `edges`, and leaves out those of the edges that any source distrusts.
pub(super) async fn collect(
    app: &App,
    backup: Backup,
    edges: Vec<(NodeId, String)>,
    by: String,
) -> Result<(Sources, Skipped), ApiError> {
    let store = app.trust.snapshot().store;
    let lost_before_ms = if store.is_rolled_back() || store.is_none() {
        app.topology()
            .live_node(&app.config.id)
            .map_or(u64::MAX, |me| me.generation)
    } else {
        store.created_ms()
    };
    let mut sources = Sources {
        lost_before_ms,
        backup,
        edges: BTreeMap::new(),
        by,
    };
    let mut skipped = Skipped::new();
    let mut bytes = 0;
    let until = Instant::now() + SETTLING_MAX;
    let queries = Vec::from_iter(edges.into_iter().map(|(id, peer)| async move {
        let response = Box::pin(query(app, &id, &peer, until)).await;
        (id, response)
    }));
    let mut responses = stream::iter(queries).buffer_unordered(CONCURRENT_EDGES_MAX);
    while let Some((id, response)) = responses.next().await {
        let copies = match response {
            Ok((_, body)) if bytes + body.len() > COPIES_BYTES_MAX => {
                Err("too much data for one run".to_owned())
            }
            Ok((StatusCode::OK, body)) => {
                bytes += body.len();
                blocking(move || serde_json::from_slice(&body).map_err(|error| error.to_string()))
                    .await?
            }
            Ok((status, _)) => Err(format!("it responded with {status}")),
            Err(error) => Err(error.to_string()),
        };
        match copies {
            Ok(copies) => drop(sources.edges.insert(id, copies)),
            Err(reason) => drop(skipped.insert(id.to_string(), reason)),
        }
    }
    let own = app.trust.snapshot();
    let is_untrusted = |id: &&NodeId| {
        // An edge cannot vouch for its own readmission.
        let others = sources.trust_lists(Some(id));
        merged(&own, &others, &app.config.secret)
            .untrusted()
            .any(|one| one == *id)
    };
    let lists = sources.trust_lists(None);
    let named = BTreeSet::from_iter(
        lists
            .iter()
            .chain([&*own])
            .flat_map(|list| list.untrusted()),
    );
    let suspects = sources.edges.keys().filter(|id| named.contains(id));
    for id in Vec::from_iter(suspects.filter(is_untrusted).cloned()) {
        sources.edges.remove(&id);
        skipped.insert(id.to_string(), "it is revoked or in quarantine".to_owned());
    }
    if sources.edges.is_empty() && sources.backup.items.is_empty() {
        let cause = skipped
            .first_key_value()
            .map(|(id, reason)| format!(" ({id}: {reason})"));
        let reason = format!(
            "no edge has sent its copies{}; see `control-plane doctor`",
            cause.unwrap_or_default()
        );
        return Err(ApiError::unavailable(reason));
    }
    Ok((sources, skipped))
}

/// Requests the copies of an edge. Retries for a while if it is alive, or accepts connections.
async fn query(app: &App, id: &NodeId, peer: &str, until: Instant) -> QueryResult {
    loop {
        let response = app.edges.query(id, peer, QUERY).await;
        let is_running = matches!(response, Err(QueryError::NoResponse(_)))
            || app.topology().live_node(id).is_some();
        if response.is_ok() || !is_running || Instant::now() > until {
            return response;
        }
        sleep(RETRY_DELAY).await;
    }
}
