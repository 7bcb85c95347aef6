//! Draining a node at the operator's request, and returning it to service. A drained node still serves the requests it
//! gets, but gossip announces it as draining, so that peers and steering avoid it, and `/readyz` fails, so that load
//! balancers do too.

use http::{Request, Response, StatusCode};
use serve::{Connection, body::RequestBody};
use tracing::info;
use wire::Drain;

use super::{PeerApi, PeerBody, purges::json_response, response_with, signed_body};

/// Maximum size of a drain request's body.
const BODY_BYTES_MAX: usize = 1024;

impl PeerApi {
    /// Applies a drain request and responds with the new state.
    pub(super) async fn drain(
        &self,
        connection: &Connection,
        request: Request<RequestBody>,
    ) -> Response<PeerBody> {
        let Some(from) = self.control_plane(connection) else {
            return response_with(StatusCode::FORBIDDEN, PeerBody::Empty);
        };
        let order = match signed_body(request, BODY_BYTES_MAX).await {
            Ok(order) => order,
            Err(status) => return response_with(status, PeerBody::Empty),
        };
        let order = serde_json::from_slice::<Drain>(&order).ok();
        let Some((Drain { drained }, membership)) = order.zip(self.membership.upgrade()) else {
            return response_with(StatusCode::BAD_REQUEST, PeerBody::Empty);
        };
        membership.update(|me| me.drain(drained));
        self.metrics.count_peer_response("drain");
        let drained = membership.is_drained();
        info!(from = %from.id, drained, "drain state set by an operator");
        json_response(StatusCode::OK, &Drain { drained })
    }
}
