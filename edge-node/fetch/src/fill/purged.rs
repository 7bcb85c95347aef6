//! Fills of recently purged objects. A peer that lists such an object may have fetched it again, or may still have the
//! old version and claim otherwise. So the key's shield or the origin is tried first, and peers only if that fails.
//! Afterwards one peer is probed in the background; if it has the old version, its digest soon loses trust.

use cache::entry::{self, Entry};
use http::HeaderMap;
use purge::PurgeEffect;
use tracing::debug;
use upstream::{peers::digest_accuracy::FalseClaim, shield::protocol};

use super::{Fill, peers::Holders};
use crate::{
    fetcher::Fetcher,
    request::{SiteRequest, validity::Validators},
};

/// Maximum size of an object for which a peer is probed, because the peer has to send the whole object.
const PROBE_BYTES_MAX: u64 = 64 << 10;

impl Fill {
    /// Checks whether the object was purged recently, as far as that is known without its tags.
    pub(super) fn is_just_purged(&self) -> bool {
        let request = &self.request;
        let no_tags = HeaderMap::new();
        self.miss.purged.is_some()
            || (request.validity.purges).is_just_purged(request.url().named(), &no_tags)
    }
}

/// Probes one of the `holders` for the `old` version, which was purged here and has been replaced by `new`.
pub(super) async fn probe(
    fetcher: &Fetcher,
    request: &SiteRequest,
    holders: &Holders,
    old: &Validators,
    new: &Entry,
) {
    let current = Validators::of(&new.head.headers);
    let has_changed = !old.is_empty() && !current.is_empty() && current != *old;
    let is_small = new.length().is_some_and(|length| length <= PROBE_BYTES_MAX);
    // Probe peers for one purged object at a time, because a site-wide purge would otherwise cause many probes.
    let permit = fetcher.purge_probe_slot.try_acquire();
    if holders.slice.is_some() || !has_changed || !is_small || permit.is_err() {
        return;
    }
    let holder = &holders.nodes[rand::random_range(0..holders.nodes.len())];
    let Ok(header_map) =
        protocol::request_headers(request.anonymous_request(&request.head.headers))
    else {
        return;
    };
    let peers = &fetcher.services.upstream.peers;
    let key = request.object.key;
    let pending = peers.fetch(holder, key, &header_map, 0..1);
    let Ok(mut object) = Box::pin(pending).await else {
        return;
    };
    // Drain the body so that the connection can be reused.
    while let Some(Ok(_)) = object.pieces.next().await {}
    let headers = entry::headers_of(&object.manifest);
    if Validators::of(&headers) != *old {
        return;
    }
    let purges = &request.validity.purges;
    let as_of = object.manifest.as_of;
    let how = match purges.verdict(request.url().named(), &headers, as_of) {
        PurgeEffect::Valid => FalseClaim::Backdated,
        PurgeEffect::Stale | PurgeEffect::Purged => FalseClaim::Purged,
    };
    debug!(peer = %holder.id, uri = %request.head.uri, ?how, "a peer has a purged version");
    peers.record_false_claim(&holder.id, how);
}
