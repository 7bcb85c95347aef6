//! Fetches pages of the purge log from peers, as far back as they keep it.

use http::{HeaderMap, StatusCode};
use membership::node::NodeInfo;
use purge::Position;
use wire::PurgePage;

use super::{PeerError, Peers};
use crate::{
    control_plane::purge_log::{self, PageTimeouts},
    http_client::Reuse,
};

impl Peers {
    /// Fetches the records after `after` from the purge log of `peer`.
    ///
    /// # Errors
    ///
    /// The peer did not respond.
    pub async fn purges(
        &self,
        peer: &NodeInfo,
        after: Position,
        reuse: Reuse,
        pace: PageTimeouts,
    ) -> Result<PurgePage, PeerError> {
        let client = self.client()?;
        let path = purge_log::path_after(after);
        let addr = self.address(peer);
        let request = || client.request(&peer.id, addr, &path, HeaderMap::new());
        let patience = pace.request_timeouts();
        let bytes_max = purge_log::BYTES_MAX;
        let document = client
            .pool
            .document_with_reuse::<PeerError>(reuse, request, patience, bytes_max, pace.by)
            .await?;
        if document.head.status != StatusCode::OK {
            let status = document.head.status;
            return Err(PeerError::InvalidResponse(format!("status {status}")));
        }
        let page = serde_json::from_slice(&document.body);
        let page = page.map_err(|e| PeerError::InvalidResponse(e.to_string()))?;
        purge_log::validate_page(page).map_err(PeerError::InvalidResponse)
    }
}
