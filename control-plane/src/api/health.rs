//! The health checks and the metrics.

use std::sync::{Arc, atomic::Ordering};

use axum::{
    extract::State,
    http::{Method, StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use membership::GossipStats;
use runtime::process::metrics::{as_i64, raise_all, set};

use super::{
    App, blocking, certificates,
    route::{Route, text},
    tunnels,
};
use crate::{
    access::rights::Permission,
    certificates::status,
    metrics::{self, Sample},
};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, "/metrics", metrics, Permission::Public)
            .label("metrics")
            .id("metrics")
            .summary("Returns metrics in the Prometheus text format.")
            .responds(200, "The metrics.")
            .with("text/plain", text),
        Route::new(Method::GET, "/livez", alive, Permission::Public)
            .label("health")
            .id("alive")
            .summary("Liveness check: succeeds if the process is responding.")
            .responds(200, "The check succeeded.")
            .with("text/plain", text),
        Route::new(Method::GET, "/readyz", ready, Permission::Public)
            .label("health")
            .id("ready")
            .summary("Readiness check: succeeds if the control plane sees the cluster and can store changes.")
            .responds(200, "The check succeeded.")
            .with("text/plain", text)
            .responds(503, "Not ready, with the reason: the control plane is starting or stopping, or its disk is not writable.")
            .with("text/plain", text),
    ]
}

async fn alive() -> &'static str {
    "alive\n"
}

/// Reports readiness: the control plane sees at least itself in gossip, has read the purge log, can store changes, and
/// is not shutting down. It stays ready while etcd rejects writes; otherwise all control planes would be taken out of
/// service, although they can still respond from memory.
async fn ready(State(app): State<Arc<App>>) -> (StatusCode, String) {
    let has_read = app.purge_log.head().borrow().log != 0;
    let is_stopping = app.requests.is_stopping.load(Ordering::Relaxed);
    let is_seen = app.topology().live_node(&app.config.id).is_some();
    let not_ready = |text| (StatusCode::SERVICE_UNAVAILABLE, text);
    match app.store.embedded_write_error() {
        Some(reason) => not_ready(format!("not ready: no change can be stored: {reason}\n")),
        None if has_read && is_seen && !is_stopping => {
            let trouble = app.store.write_error();
            let text = trouble.map_or_else(
                || "ready\n".into(),
                |reason| format!("ready, but no change can be stored: {reason}\n"),
            );
            (StatusCode::OK, text)
        }
        None => not_ready("not ready\n".into()),
    }
}

/// Responds with all metrics in the Prometheus text format.
async fn metrics(State(app): State<Arc<App>>) -> Response {
    let certificates = certificates::statuses(&app).await;
    let usage = app.usage.clone();
    // The usage records are locked while traffic is being counted, so this may block.
    let records = blocking(move || (usage.size(), usage.machines().len())).await;
    let ((disk_bytes, unwritten_rows), edges) = records.unwrap_or_default();
    let text = app.metrics.render(|sample| {
        if let Ok((_, statuses)) = &certificates {
            status::set_metrics(sample, statuses);
        }
        sample.usage_edges.set(as_i64(edges));
        sample.usage_disk_bytes.set(as_i64(disk_bytes));
        sample.usage_unwritten_rows.set(as_i64(unwritten_rows));
        sample_cluster(&app, sample);
        sample_store(&app, sample);
        sample_gossip(&app.gossip, sample);
    });
    ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response()
}

fn sample_cluster(app: &App, sample: &Sample) {
    set(&sample.build, &[env!("CARGO_PKG_VERSION")], 1);
    for (state, count) in app.topology().states() {
        set(&sample.nodes, &[state], count);
    }
    for (name, edges) in tunnels::edge_counts(app) {
        set(&sample.tunnel_edges, &[&name], edges);
    }
    for (state, count) in app.receipts.states() {
        set(&sample.purge_receipts, &[state], count);
    }
    let oldest_open = app.receipts.oldest_open();
    sample.oldest_open_purge.set(oldest_open.as_secs_f64());
    raise_all(&sample.links, &app.edges.links.stats().by_kind());
}

fn sample_store(app: &App, sample: &Sample) {
    let sites = app.sites.snapshot();
    sample.sites_version.set(as_i64(sites.version()));
    sample.sites.set(as_i64(sites.map().sites().len()));
    let log = &app.purge_log;
    sample.purge_log_head.set(as_i64(log.head().borrow().seq));
    sample.purge_scopes.set(as_i64(log.scopes()));
    sample.store_up.set(i64::from(!app.store.is_unavailable()));
    for database in app.store.databases() {
        let member = [&*database.member];
        set(&sample.etcd_bytes, &member, database.bytes);
        set(&sample.etcd_used_bytes, &member, database.used_bytes);
        if let Some(quota_bytes) = database.quota_bytes {
            set(&sample.etcd_quota_bytes, &member, quota_bytes);
        }
    }
}

fn sample_gossip(stats: &GossipStats, sample: &Sample) {
    for (counter, total) in [
        (&sample.datagrams_sent, &stats.datagrams_sent),
        (&sample.bytes_sent, &stats.bytes_sent),
        (&sample.send_failures, &stats.send_failures),
        (&sample.datagrams_received, &stats.datagrams_received),
        (&sample.bytes_received, &stats.bytes_received),
        (&sample.datagrams_rejected, &stats.datagrams_rejected),
        (&sample.messages_expired, &stats.messages_expired),
    ] {
        counter.inc_by(total.load(Ordering::Relaxed));
    }
    let unreadable = stats.unreadable_nodes.load(Ordering::Relaxed);
    sample.unreadable_nodes.set(as_i64(unreadable));
}
