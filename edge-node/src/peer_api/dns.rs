//! Requests about steering by DNS: name servers fetch this edge's measurements, and control planes query a name server.

use http::{Response, StatusCode};
use runtime::task::spawn_blocking;

use super::{PeerApi, PeerBody, purges::json_response, response_with};
use crate::dns::Dns;

impl PeerApi {
    pub(super) async fn round_trips(&self, query: Option<&str>) -> Response<PeerBody> {
        let Some(since) = query.and_then(|query| query.strip_prefix("since=")?.parse().ok()) else {
            return response_with(StatusCode::BAD_REQUEST, PeerBody::Empty);
        };
        self.respond_from_dns(move |dns| {
            Some(json_response(StatusCode::OK, &dns.measurements(since)))
        })
        .await
    }

    pub(super) async fn steering(&self, query: Option<&str>) -> Response<PeerBody> {
        let client = query.and_then(|query| query.strip_prefix("client=")?.parse().ok());
        let describe = move |dns: &Dns| match client {
            Some(client) => Some(json_response(
                StatusCode::OK,
                &dns.table()?.explain(client)?,
            )),
            None => Some(json_response(StatusCode::OK, &dns.table()?.report())),
        };
        self.respond_from_dns(describe).await
    }

    /// Builds a response on a blocking thread, or responds with 503 if `build` has none.
    async fn respond_from_dns(
        &self,
        build: impl FnOnce(&Dns) -> Option<Response<PeerBody>> + Send + 'static,
    ) -> Response<PeerBody> {
        let unavailable = || response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty);
        let (Some(operator), Ok(_slot)) = (&self.operator, self.inspections.try_acquire()) else {
            return unavailable();
        };
        self.metrics.count_peer_response("steering");
        let dns = operator.dns.clone();
        spawn_blocking(move || build(&dns))
            .await
            .ok()
            .flatten()
            .unwrap_or_else(unavailable)
    }
}
