//! Audits on behalf of a control plane. When a node is reported for serving wrong content, the control plane trusts no
//! single edge and has this one check with the origin.

use http::{Request, Response, StatusCode};
use serve::{Connection, body::RequestBody};
use wire::{AUDIT_BYTES_MAX, AuditTarget};

use super::{PeerApi, PeerBody, purges::json_response, response_with, signed_body};

/// Maximum number of concurrent audits, each of which sends two origin requests.
pub(super) const AUDITS_MAX: usize = 2;

impl PeerApi {
    /// Fetches the object from the origin and reports the result.
    pub(super) async fn audit(
        &self,
        connection: &Connection,
        request: Request<RequestBody>,
    ) -> Response<PeerBody> {
        // Other edges must not be able to make this node send origin requests.
        if self.control_plane(connection).is_none() {
            return response_with(StatusCode::FORBIDDEN, PeerBody::Empty);
        }
        let Ok(_slot) = self.audits.try_acquire() else {
            return response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty);
        };
        let target = match signed_body(request, AUDIT_BYTES_MAX).await {
            Ok(target) => target,
            Err(status) => return response_with(status, PeerBody::Empty),
        };
        let Ok(target) = serde_json::from_slice::<AuditTarget>(&target) else {
            return response_with(StatusCode::BAD_REQUEST, PeerBody::Empty);
        };
        self.metrics.count_peer_response("audit");
        json_response(StatusCode::OK, &self.auditor.witness(&target).await)
    }
}
