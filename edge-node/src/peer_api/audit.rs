//! Audits on behalf of a control plane. When a node is reported for serving wrong content, the control plane trusts no
//! single edge and has this one check with the origin.

use http::{Request, StatusCode};
use serve::{Connection, body::RequestBody};
use wire::{AUDIT_BYTES_MAX, AuditTarget};

use super::{PeerApi, PeerResult, busy, json_response, signed_json};

/// Maximum number of concurrent audits, each of which sends two origin requests.
pub(super) const AUDITS_MAX: usize = 2;

impl PeerApi {
    /// Fetches the object from the origin and reports the result.
    pub(super) async fn audit(
        &self,
        connection: &Connection,
        request: Request<RequestBody>,
    ) -> PeerResult {
        // Other edges must not be able to make this node send origin requests.
        if self.control_plane(connection).is_none() {
            return Err(StatusCode::FORBIDDEN);
        }
        let _slot = self.audits.try_acquire().map_err(busy)?;
        let target: AuditTarget = signed_json(request, AUDIT_BYTES_MAX).await?;
        self.metrics.count_peer_response("audit");
        let witnessed = self.auditor.witness(&target).await;
        Ok(json_response(StatusCode::OK, &witnessed))
    }
}
