//! Queries of this edge's recent requests, and previews of site changes. Only control planes may send them: the sample
//! has visitors' addresses, and a preview sends requests to origins.

use http::{Request, Response, StatusCode};
use runtime::task::spawn_blocking;
use serde::de::DeserializeOwned;
use serve::{Connection, body::RequestBody};
use tokio::sync::SemaphorePermit;
use wire::{DRAFT_BYTES_MAX, SAMPLE_QUERY_BYTES_MAX};

use super::{PeerApi, PeerBody, json_response, purges::error_response, signed_body};

/// Maximum number of concurrent queries and previews, and of those among them that read the sample.
pub(super) const SAMPLE_QUERIES_MAX: usize = 16;
pub(super) const SAMPLE_READERS_MAX: usize = 2;

/// The status and the reason with which a request is refused.
type StatusAndReason = (StatusCode, String);

impl PeerApi {
    pub(super) async fn requests(
        &self,
        connection: &Connection,
        request: Request<RequestBody>,
    ) -> Response<PeerBody> {
        let responding = async {
            let (_slot, query) = self
                .accept(connection, request, SAMPLE_QUERY_BYTES_MAX)
                .await?;
            self.metrics.count_peer_response("requests");
            let permit = self.sample_readers.clone().acquire_owned().await;
            let admin = self.admin.clone();
            let selecting = spawn_blocking(move || {
                let _permit = permit;
                json_response(StatusCode::OK, &admin.requests(&query))
            });
            let failed = |error: tokio::task::JoinError| {
                (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
            };
            selecting.await.map_err(failed)
        };
        responding.await.unwrap_or_else(refuse)
    }

    pub(super) async fn preview(
        &self,
        connection: &Connection,
        request: Request<RequestBody>,
    ) -> Response<PeerBody> {
        let responding = async {
            let (_slot, draft) = self.accept(connection, request, DRAFT_BYTES_MAX).await?;
            self.metrics.count_peer_response("preview");
            let readers = self.sample_readers.clone();
            let preview = self.admin.preview(draft, &self.fetcher, readers).await;
            let preview = preview.map_err(|reason| (StatusCode::UNPROCESSABLE_ENTITY, reason))?;
            Ok(json_response(StatusCode::OK, &preview))
        };
        responding.await.unwrap_or_else(refuse)
    }

    /// Checks the sender of a request, takes a slot for it, and parses its body.
    async fn accept<T: DeserializeOwned + Send + 'static>(
        &self,
        connection: &Connection,
        request: Request<RequestBody>,
        bytes_max: usize,
    ) -> Result<(SemaphorePermit<'_>, T), StatusAndReason> {
        if self.control_plane(connection).is_none() {
            let reason = "the sender is not a control plane that this edge knows over TLS";
            return Err((StatusCode::FORBIDDEN, reason.to_owned()));
        }
        let Ok(slot) = self.sample_queries.try_acquire() else {
            return Err((StatusCode::SERVICE_UNAVAILABLE, "it is busy".to_owned()));
        };
        let body = signed_body(request, bytes_max).await;
        let body =
            body.map_err(|status| (status, "the body is too large or damaged".to_owned()))?;
        let invalid = |reason: String| (StatusCode::BAD_REQUEST, reason);
        let parsed = spawn_blocking(move || serde_json::from_slice(&body)).await;
        let parsed = parsed.map_err(|error| invalid(error.to_string()))?;
        Ok((slot, parsed.map_err(|error| invalid(error.to_string()))?))
    }
}

fn refuse((status, reason): StatusAndReason) -> Response<PeerBody> {
    error_response(status, &reason, None)
}
