//! Operator queries forwarded by control planes: this node's health and metrics, its copies of the store, and how it would
//! handle a request.

use http::{Response, StatusCode, Uri};
use runtime::task::spawn_blocking;
use wire::ALL_ORIGINS;

use super::{PeerApi, PeerBody, purges::json_response, response_with};

/// Maximum number of concurrent queries: an explanation may read from disk, and probing origins opens connections.
pub(super) const INSPECTIONS_MAX: usize = 16;

impl PeerApi {
    pub(super) async fn health(&self, query: Option<&str>) -> Response<PeerBody> {
        let Some(operator) = &self.operator else {
            return response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty);
        };
        self.metrics.count_peer_response("health");
        // If too many queries are running, do not probe the origins again; report the latest results.
        if let Ok(_slot) = self.inspections.try_acquire() {
            let is_all = query == Some(ALL_ORIGINS);
            operator.probe_origins(is_all).await;
        }
        json_response(StatusCode::OK, &operator.health())
    }

    /// Tells an edge that an origin refuses whether the origin accepts this one.
    pub(super) async fn probe_origin(&self, query: Option<&str>) -> Response<PeerBody> {
        let probing = async {
            let _slot = self.inspections.try_acquire().ok()?;
            let operator = self.operator.as_ref()?;
            let (name, index) = query?.split_once('/')?;
            let site = operator.sites.load().compiled_site(name)?.config.clone();
            let origin = site.origins.get(index.parse::<usize>().ok()?)?;
            Some(operator.upstream.origins.accepts(&site, origin).await)
        };
        json_response(StatusCode::OK, &Box::pin(probing).await.unwrap_or(false))
    }

    pub(super) fn metrics_text(&self) -> Response<PeerBody> {
        let Some(operator) = &self.operator else {
            return response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty);
        };
        operator.refresh_metrics();
        response_with(
            StatusCode::OK,
            PeerBody::Whole(Some(self.metrics.text().into())),
        )
    }

    pub(super) async fn copies(&self) -> Response<PeerBody> {
        let busy = || response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty);
        let (Some(operator), Ok(_slot)) = (self.operator.clone(), self.inspections.try_acquire())
        else {
            return busy();
        };
        let encoding = spawn_blocking(move || serde_json::to_vec(&operator.copies()?).ok());
        match encoding.await {
            Ok(Some(json)) => response_with(StatusCode::OK, PeerBody::Whole(Some(json.into()))),
            _ => busy(),
        }
    }

    pub(super) async fn explain(&self, uri: &Uri) -> Response<PeerBody> {
        let (Some(operator), Ok(_slot)) = (&self.operator, self.inspections.try_acquire()) else {
            return response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty);
        };
        self.metrics.count_peer_response("explain");
        let (status, body) = operator.explain(uri).await;
        response_with(status, PeerBody::Whole(Some(body)))
    }
}
