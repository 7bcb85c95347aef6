//! Edges in one city pool their disks: a full disk does not store a large object that a neighbour has, unless it is popular.

use std::{collections::VecDeque, sync::Mutex};

use cache::{Filler, entry::Head};
use http::Method;
use membership::node::NodeId;
use object::{key::Key, manifest::PIECE_BYTES};
use rule_engine::forward;
use runtime::sync::locked;
use upstream::Upstream;

use crate::{
    request::{SiteRequest, pieces::is_swarm_sized},
    services::Services,
};

/// Maximum round trip to a neighbour.
const NEIGHBOUR_MS_MAX: f64 = 5.0;
/// An object is popular if it is among this many that were last left unstored. Its chance to be stored thus follows its
/// share of the requests.
const RECENT_MAX: usize = 2;

/// The keys of the objects that were last left unstored.
#[derive(Default)]
pub(crate) struct Duplicates(Mutex<VecDeque<Key>>);

impl Duplicates {
    /// Decides whether the object that `source` is sending goes only to the visitor of `request`.
    pub(crate) fn skips(
        &self,
        services: &Services,
        request: &SiteRequest,
        filler: &Filler,
        head: &Head,
        source: &NodeId,
    ) -> bool {
        let key = request.object.key;
        let length = head.length.unwrap_or(0);
        length > PIECE_BYTES as u64
            && services.cache.store().target(key, length).holds_back()
            && filler.waiter_count() == 1
            && !filler.replaces_page()
            && is_plain_download(request)
            && is_at_neighbour(&services.upstream, key, source, length)
            && !self.is_popular(key)
    }

    fn is_popular(&self, key: Key) -> bool {
        let mut recent = locked(&self.0);
        let is_recent = recent.contains(&key);
        recent.push_front(key);
        recent.truncate(RECENT_MAX);
        is_recent
    }
}

/// Checks whether a visitor of this edge will read the whole body while it arrives.
fn is_plain_download(request: &SiteRequest) -> bool {
    request.requester.node.is_none()
        && request.client.visitor.known_address().is_some()
        && !request.is_prefetch()
        && request.head.method == Method::GET
        && !forward::is_selective(&request.head.headers)
        && !request.site.takedowns.has_hashes()
}

/// Checks whether `source` is a neighbour that stores the object.
fn is_at_neighbour(upstream: &Upstream, key: Key, source: &NodeId, length: u64) -> bool {
    let peers = &upstream.peers;
    // A shield that is still fetching the object may need this edge's pieces for a swarm.
    let is_needed = is_swarm_sized(length) && !peers.is_listed(key);
    !is_needed
        && peers
            .distance_ms(source)
            .is_some_and(|ms| ms <= NEIGHBOUR_MS_MAX)
}
