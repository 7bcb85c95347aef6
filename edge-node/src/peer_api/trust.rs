//! Handlers with which control planes announce a new list of untrusted nodes, deliver new cluster secrets, and
//! announce their new address.

use bytes::Bytes;
use crypto::secret::NewSecret;
use http::{Request, Response, StatusCode};
use link::LinkPeer;
use membership::node::NodeId;
use serve::{Connection, body::RequestBody};
use tracing::{info, warn};

use super::{PeerApi, PeerBody, purges::json_response, response_with, signed_body};

/// Maximum body size: two secrets, or the URLs of the control planes, plus JSON overhead.
const BODY_BYTES_MAX: usize = 16 << 10;

impl PeerApi {
    /// Handles a control plane's announcement of a new version of the list.
    pub(super) fn handle_trust_announcement(&self, query: Option<&str>) -> Response<PeerBody> {
        let version = query.and_then(|query| query.strip_prefix("version=")?.parse().ok());
        let Some((version, trust)) = version.zip(self.trust.as_ref()) else {
            return response_with(StatusCode::BAD_REQUEST, PeerBody::Empty);
        };
        self.metrics.count_peer_response("trust");
        trust.announce(version);
        response_with(StatusCode::NO_CONTENT, PeerBody::Empty)
    }

    /// Accepts a new secret if a control plane sends it over a TLS link. Responds once it is in use and on disk.
    pub(super) async fn new_secret(
        &self,
        from: &NodeId,
        connection: &Connection,
        request: Request<RequestBody>,
    ) -> Response<PeerBody> {
        let Some(peer) = self.control_plane(connection) else {
            warn!(%from, "new cluster secret rejected: it must come from a control plane, over TLS");
            return response_with(StatusCode::FORBIDDEN, PeerBody::Empty);
        };
        let body = match signed_body(request, BODY_BYTES_MAX).await {
            Ok(body) => body,
            Err(status) => return response_with(status, PeerBody::Empty),
        };
        let new = serde_json::from_slice::<NewSecret>(&body).ok();
        let Some((new, trust)) = new.zip(self.trust.as_ref()) else {
            return response_with(StatusCode::BAD_REQUEST, PeerBody::Empty);
        };
        if !Box::pin(trust.is_configured(peer)).await {
            let reason = "the sender is not at any address in this edge's cluster.control_plane";
            warn!(%from, reason, "new cluster secret not applied");
            let reason = PeerBody::Whole(Some(Bytes::from_static(reason.as_bytes())));
            return response_with(StatusCode::FORBIDDEN, reason);
        }
        self.metrics.count_peer_response("secret");
        match trust.apply_secret(new).await {
            Ok(()) => {
                info!(%from, "cluster secret changed");
                response_with(StatusCode::NO_CONTENT, PeerBody::Empty)
            }
            Err(reason) => {
                warn!(%from, reason, "new cluster secret not applied");
                let reason = PeerBody::Whole(Some(Bytes::from(reason)));
                response_with(StatusCode::INTERNAL_SERVER_ERROR, reason)
            }
        }
    }

    /// Moves this node to the control plane at the other end of the link.
    pub(super) async fn adopt(
        &self,
        connection: &Connection,
        request: Request<RequestBody>,
    ) -> Response<PeerBody> {
        let body = signed_body(request, BODY_BYTES_MAX).await.ok();
        let new = body.and_then(|body| serde_json::from_slice(&body).ok());
        let (Some(trust), Some(sender), Some(new)) = (&self.trust, &connection.node, new) else {
            return response_with(StatusCode::BAD_REQUEST, PeerBody::Empty);
        };
        let Err(error) = trust.adopt(sender, new).await else {
            return response_with(StatusCode::OK, PeerBody::Empty);
        };
        let body = serde_json::json!({ "error": error.to_string() });
        json_response(StatusCode::FORBIDDEN, &body)
    }

    /// Returns the node at the other end of a link if it is a control plane. A request signature is not enough, because
    /// every member knows the signing secret.
    pub(super) fn control_plane<'c>(&self, connection: &'c Connection) -> Option<&'c LinkPeer> {
        let trust = self.trust.as_ref()?;
        connection
            .node
            .as_ref()
            .filter(|peer| trust.accepts_commands_from(peer))
    }
}
