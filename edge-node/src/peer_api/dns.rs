//! Requests about steering by DNS: name servers fetch this edge's measurements, and control planes query a name server.

use http::StatusCode;
use runtime::task::spawn_blocking;
use serde::Serialize;

use super::{PeerApi, PeerResult, busy, json_response, parameter};
use crate::dns::Dns;

impl PeerApi {
    pub(super) async fn round_trips(&self, query: Option<&str>) -> PeerResult {
        let since = parameter(query, "since").ok_or(StatusCode::BAD_REQUEST)?;
        let measurements = move |dns: &Dns| Some(dns.measurements(since));
        self.respond_from_dns(measurements).await
    }

    pub(super) async fn steering(&self, query: Option<&str>) -> PeerResult {
        let Some(client) = parameter(query, "client") else {
            let report = |dns: &Dns| Some(dns.table()?.report());
            return self.respond_from_dns(report).await;
        };
        let explanation = move |dns: &Dns| dns.table()?.explain(client);
        self.respond_from_dns(explanation).await
    }

    /// Responds with the result of `read`, which runs on a blocking thread, or with 503 if it has none.
    async fn respond_from_dns<T: Serialize>(
        &self,
        read: impl FnOnce(&Dns) -> Option<T> + Send + 'static,
    ) -> PeerResult {
        let _slot = self.inspections.try_acquire().map_err(busy)?;
        self.metrics.count_peer_response("steering");
        let dns = self.admin.dns.clone();
        let building = spawn_blocking(move || Some(json_response(StatusCode::OK, &read(&dns)?)));
        let response = building.await.ok().flatten();
        response.ok_or(StatusCode::SERVICE_UNAVAILABLE)
    }
}
