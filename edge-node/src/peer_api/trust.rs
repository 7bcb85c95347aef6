//! Handlers with which control planes announce a new list of untrusted nodes, deliver new cluster secrets, and
//! announce their new address.

use crypto::secret::NewSecret;
use http::{Request, StatusCode};
use link::LinkPeer;
use membership::node::NodeId;
use serve::{Connection, body::RequestBody};
use tracing::{info, warn};

use super::{
    PeerApi, PeerResult, empty_response, json_response, parameter, signed_json, whole_response,
};

/// Maximum body size: two secrets, or the URLs of the control planes, plus JSON overhead.
const BODY_BYTES_MAX: usize = 16 << 10;

impl PeerApi {
    /// Handles a control plane's announcement of a new version of the list.
    pub(super) fn handle_trust_announcement(&self, query: Option<&str>) -> PeerResult {
        let version = parameter(query, "version").ok_or(StatusCode::BAD_REQUEST)?;
        let trust = self.admin.trust.as_ref().ok_or(StatusCode::BAD_REQUEST)?;
        self.metrics.count_peer_response("trust");
        trust.announce(version);
        Ok(empty_response(StatusCode::NO_CONTENT))
    }

    /// Accepts a new secret if a control plane sends it over a TLS link. Responds once it is in use and on disk.
    pub(super) async fn new_secret(
        &self,
        from: &NodeId,
        connection: &Connection,
        request: Request<RequestBody>,
    ) -> PeerResult {
        let Some(peer) = self.control_plane(connection) else {
            warn!(%from, "new cluster secret rejected: it must come from a control plane, over TLS");
            return Err(StatusCode::FORBIDDEN);
        };
        let new: NewSecret = signed_json(request, BODY_BYTES_MAX).await?;
        let trust = self.admin.trust.as_ref().ok_or(StatusCode::BAD_REQUEST)?;
        if !Box::pin(trust.is_configured(peer)).await {
            let reason = "the sender is not at any address in this edge's cluster.control_plane";
            warn!(%from, reason, "new cluster secret not applied");
            return Ok(whole_response(StatusCode::FORBIDDEN, reason));
        }
        self.metrics.count_peer_response("secret");
        match trust.apply_secret(new).await {
            Ok(()) => {
                info!(%from, "cluster secret changed");
                Ok(empty_response(StatusCode::NO_CONTENT))
            }
            Err(reason) => {
                warn!(%from, reason, "new cluster secret not applied");
                Ok(whole_response(StatusCode::INTERNAL_SERVER_ERROR, reason))
            }
        }
    }

    /// Moves this node to the control plane at the other end of the link.
    pub(super) async fn adopt(
        &self,
        connection: &Connection,
        request: Request<RequestBody>,
    ) -> PeerResult {
        let new = signed_json(request, BODY_BYTES_MAX).await;
        let (Some(trust), Some(sender), Ok(new)) = (&self.admin.trust, &connection.node, new)
        else {
            return Err(StatusCode::BAD_REQUEST);
        };
        let Err(error) = trust.adopt(sender, new).await else {
            return Ok(empty_response(StatusCode::OK));
        };
        let body = serde_json::json!({ "error": error.to_string() });
        Ok(json_response(StatusCode::FORBIDDEN, &body))
    }

    /// Returns the node at the other end of a link if it is a control plane. A request signature is not enough, because
    /// every member knows the signing secret.
    pub(super) fn control_plane<'c>(&self, connection: &'c Connection) -> Option<&'c LinkPeer> {
        let trust = self.admin.trust.as_ref()?;
        connection
            .node
            .as_ref()
            .filter(|peer| trust.accepts_commands_from(peer))
    }
}
