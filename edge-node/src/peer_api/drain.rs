//! Draining a node at the operator's request, and returning it to service. A drained node still serves the requests it
//! gets, but gossip announces it as draining, so that peers and steering avoid it, and `/readyz` fails, so that load
//! balancers do too.

use http::{Request, StatusCode};
use serve::{Connection, body::RequestBody};
use tracing::info;
use wire::Drain;

use super::{PeerApi, PeerResult, json_response, signed_json};

/// Maximum size of a drain request's body.
const BODY_BYTES_MAX: usize = 1024;

impl PeerApi {
    /// Applies a drain request and responds with the new state.
    pub(super) async fn drain(
        &self,
        connection: &Connection,
        request: Request<RequestBody>,
    ) -> PeerResult {
        let from = self
            .control_plane(connection)
            .ok_or(StatusCode::FORBIDDEN)?;
        let Drain { drained } = signed_json(request, BODY_BYTES_MAX).await?;
        let membership = self.admin.membership.upgrade();
        let membership = membership.ok_or(StatusCode::BAD_REQUEST)?;
        membership.update(|me| me.drain(drained));
        self.metrics.count_peer_response("drain");
        let drained = membership.is_drained();
        info!(from = %from.id, drained, "drain state set by an operator");
        Ok(json_response(StatusCode::OK, &Drain { drained }))
    }
}
