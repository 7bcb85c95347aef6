//! The peers as owners of the [queues of origins](crate::origin::overload).

use std::{io, time::Duration};

use async_trait::async_trait;
use membership::node::NodeId;
use object::key::Key;
use runtime::net::BoxStream;
use site::keys::SHARED_QUEUES_SINCE;
use wire::timeouts;

use super::Peers;
use crate::{
    origin::{SiteOrigins, overload::Owners},
    placement::{self, SHIELDS_TRIED_MAX},
};

#[async_trait]
impl Owners for Peers {
    /// The order depends only on gossip, so all edges agree. Edges near the origin come first, because they send it most
    /// requests.
    fn preferred(&self, site: &SiteOrigins, key: Key) -> Vec<NodeId> {
        if !self.is_enabled() {
            return Vec::new();
        }
        let view = self.view();
        let label = placement::origin_label(site).unwrap_or_default();
        let able = site
            .nodes_in(&view)
            .filter(|node| node.site_keys >= SHARED_QUEUES_SINCE);
        let order = placement::order(key, placement::near_origin(&label, able));
        let before_me = order
            .iter()
            .map(|node| &node.id)
            .take_while(|id| *id != self.me());
        before_me
            .filter(|id| !self.is_hung(id))
            .take(SHIELDS_TRIED_MAX)
            .cloned()
            .collect()
    }

    fn round_trip(&self, owner: &NodeId) -> Duration {
        let ms = self.health().with_distances(|distance| distance(owner));
        Duration::try_from_secs_f64(ms.unwrap_or(0.0) / 1_000.0).unwrap_or_default()
    }

    fn silence_max(&self) -> Duration {
        timeouts::HEAD.get()
    }

    async fn connect(&self, owner: &NodeId) -> io::Result<BoxStream> {
        let view = self.view();
        let node = view.node(owner).ok_or(io::ErrorKind::NotFound)?;
        let upgraded = self
            .upgrade(node, wire::QUEUES, wire::QUEUES_PROTOCOL)
            .await;
        upgraded.map_err(|error| {
            self.start_probe(owner, Duration::ZERO);
            io::Error::other(error)
        })
    }

    async fn until_gone(&self, owner: &NodeId) {
        let mut views = self.watch();
        let gone =
            views.wait_for(|view| view.node(owner).is_none_or(|node| !node.is_serving_edge()));
        // The channel closes only when this node stops.
        let _ = gone.await;
    }
}
