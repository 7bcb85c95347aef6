//! Operator queries forwarded by control planes: this node's health and metrics, its copies of the store, and how it would
//! handle a request.

use http::{Response, StatusCode, Uri};
use runtime::task::spawn_blocking;
use wire::ALL_ORIGINS;

use super::{PeerApi, PeerBody, PeerResult, busy, json_response, whole_response};

/// Maximum number of concurrent queries: an explanation may read from disk, and probing origins opens connections.
pub(super) const INSPECTIONS_MAX: usize = 16;

impl PeerApi {
    pub(super) async fn health(&self, query: Option<&str>) -> Response<PeerBody> {
        self.metrics.count_peer_response("health");
        // If too many queries are running, do not probe the origins again; report the latest results.
        if let Ok(_slot) = self.inspections.try_acquire() {
            let is_all = query == Some(ALL_ORIGINS);
            self.admin.probe_origins(is_all).await;
        }
        json_response(StatusCode::OK, &self.admin.health())
    }

    /// Tells an edge that an origin refuses whether the origin accepts this one.
    pub(super) async fn probe_origin(&self, query: Option<&str>) -> Response<PeerBody> {
        let probing = async {
            let _slot = self.inspections.try_acquire().ok()?;
            let (name, index) = query?.split_once('/')?;
            let site = self.admin.sites.load().compiled_site(name)?.config.clone();
            let origin = site.origins.get(index.parse::<usize>().ok()?)?;
            Some(self.admin.upstream.origins.accepts(&site, origin).await)
        };
        json_response(StatusCode::OK, &Box::pin(probing).await.unwrap_or(false))
    }

    pub(super) fn metrics_text(&self) -> Response<PeerBody> {
        self.admin.refresh_metrics();
        whole_response(StatusCode::OK, self.metrics.text())
    }

    pub(super) async fn copies(&self) -> PeerResult {
        let _slot = self.inspections.try_acquire().map_err(busy)?;
        let admin = self.admin.clone();
        let encoding = spawn_blocking(move || serde_json::to_vec(&admin.copies()?).ok());
        match encoding.await {
            Ok(Some(json)) => Ok(whole_response(StatusCode::OK, json)),
            _ => Err(StatusCode::SERVICE_UNAVAILABLE),
        }
    }

    pub(super) async fn explain(&self, uri: &Uri) -> PeerResult {
        let _slot = self.inspections.try_acquire().map_err(busy)?;
        self.metrics.count_peer_response("explain");
        let (status, body) = self.admin.explain(uri).await;
        Ok(whole_response(status, body))
    }
}
