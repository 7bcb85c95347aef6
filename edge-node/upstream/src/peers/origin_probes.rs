//! Asks peers whether an origin accepts them.

use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use rand::seq::SliceRandom as _;
use site::Site;
use tokio::time::timeout;
use wire::ORIGIN_PROBE;

use super::Peers;
use crate::origin::refusals::OtherEdges;

/// The number of other edges that repeat a refused probe, and the maximum size of their response.
const PEERS_MAX: usize = 2;
const PEER_RESPONSE_BYTES_MAX: usize = 16;

#[async_trait]
impl OtherEdges for Peers {
    async fn is_any_accepted(&self, site: &Site, index: usize, limit: Duration) -> bool {
        let view = self.view();
        let mut others = Vec::from_iter(view.serving_edges().filter(|node| node.id != *self.me()));
        others.shuffle(&mut rand::rng());
        let path = format!("{ORIGIN_PROBE}?{}/{index}", site.name);
        let mut requests = Vec::new();
        for node in others.into_iter().take(PEERS_MAX) {
            requests.push(timeout(
                limit,
                self.fetch_json::<bool>(node, &path, PEER_RESPONSE_BYTES_MAX),
            ));
        }
        let responses = join_all(requests).await;
        responses
            .iter()
            .any(|response| matches!(response, Ok(Ok(true))))
    }
}
