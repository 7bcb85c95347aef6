//! Offers of popular objects to edges that do not have them, in two cases:
//!
//! - Several nodes of a region have requested an object from this node. It is offered to the other nodes of the region.
//! - A visitor of this node wants an object that was fetched for another edge shortly before. It is offered to the edges
//!   that are far from every copy.
//!
//! An offer names the object and does not carry its body. A node that accepts it fetches the object as for a client,
//! with low priority . A budget (`cluster.offers`) limits the bytes that offers may cause, and
//! [`OFFERS_MAX`] the concurrent offers.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use cache::{Cache, entry::Entry};
use futures_util::future::join_all;
use http::{HeaderMap, HeaderValue};
use membership::node::NodeId;
use metrics::Metrics;
use object::{key::Key, manifest::PIECE_BYTES};
use runtime::sync::locked;
use tokio::{sync::Semaphore, time::Instant};
use tracing::debug;
use upstream::{Upstream, shield::protocol};

use super::tracker::{self, Budget, Demand};

/// Maximum number of objects being offered concurrently.
const OFFERS_MAX: usize = 16;
/// Maximum number of nodes to which one object is offered.
const NODES_MAX: usize = 32;

/// An object is becoming popular if a second edge wants it within this time after it was fetched. An edge has visitors
/// for a site if one had a miss within this time.
const RECENT: Duration = Duration::from_secs(600);
/// Maximum size of an object that is spread across the cluster. For larger ones, a round trip matters little.
const SPREAD_BYTES_MAX: u64 = PIECE_BYTES as u64;
/// Minimum remaining lifetime of an object that is spread across the cluster, in seconds.
const SPREAD_TTL_MIN_S: i64 = 30;
/// Maximum number of sites whose last miss is remembered.
const SITES_MAX: usize = 10_000;
/// Request header of an offer that only an edge with visitors for the site should accept.
pub const IF_ACTIVE_HEADER: &str = "cdn-if-active";

/// The sender of offers for hot objects. A cloneable handle.
#[derive(Clone)]
pub struct Announcer(Arc<Inner>);

struct Inner {
    upstream: Upstream,
    cache: Cache,
    metrics: Arc<Metrics>,
    demand: Mutex<Demand>,
    budget: Mutex<Budget>,
    /// The time of the last visitor's miss, by site.
    last_misses: Mutex<HashMap<String, Instant>>,
    slots: Arc<Semaphore>,
    is_off: bool,
}

impl Announcer {
    /// Creates an announcer for the objects in `cache`. Its offers may cause `bytes_per_s` of transfers; 0 disables
    /// them.
    pub fn new(upstream: Upstream, cache: Cache, metrics: Arc<Metrics>, bytes_per_s: u64) -> Self {
        Self(Arc::new(Inner {
            upstream,
            cache,
            metrics,
            demand: Mutex::default(),
            last_misses: Mutex::default(),
            budget: Mutex::new(Budget::new(bytes_per_s)),
            slots: Arc::new(Semaphore::new(OFFERS_MAX)),
            is_off: bytes_per_s == 0,
        }))
    }

    /// Counts a request from node `from` for `key`. `headers` contains the URL.
    pub fn record_request(&self, key: Key, from: &NodeId, headers: &HeaderMap) {
        if self.0.is_off {
            return;
        }
        let view = self.0.upstream.peers.view();
        let Some(region) = view.node(from).map(|node| &node.region) else {
            return;
        };
        // A slice has no URL of its own, so it cannot be prefetched.
        if region.is_empty()
            || !headers.contains_key(protocol::TARGET_HEADER)
            || headers.contains_key(protocol::SLICE_HEADER)
        {
            return;
        }
        let hot = locked(&self.0.demand).record_request(key, from, region, Instant::now());
        let Some(requesters) = hot else { return };
        let Ok(slot) = self.0.slots.clone().try_acquire_owned() else {
            return self.0.metrics.offered("busy");
        };
        let announcer = self.clone();
        let region = region.clone();
        let url_headers = protocol::url_headers(headers);
        runtime::spawn(async move {
            announcer
                .offer(key, &region, &requesters, &url_headers)
                .await;
            drop(slot);
        });
    }

    async fn offer(&self, key: Key, region: &str, requesters: &[u64], url_headers: &HeaderMap) {
        let upstream = &self.0.upstream;
        let metrics = &self.0.metrics;
        // Only whole, cacheable objects without variants are offered.
        let stored = self.0.cache.stored(key, &HeaderMap::new()).await;
        let whole = stored.filter(|entry| entry.key == key && entry.head.part.is_none());
        let whole = whole.filter(|entry| entry.head.freshness.is_shareable());
        let Some(bytes) = whole.and_then(|entry| entry.length()) else {
            return metrics.offered("not_stored");
        };
        let lacking = upstream.peers.edges_without(key, region);
        let targets = lacking
            .into_iter()
            .filter(|(id, _)| !requesters.contains(&tracker::node_hash(id)));
        self.send(key, bytes, targets, url_headers).await;
    }

    /// Checks whether the owner has set the budget to zero. A standalone edge has none.
    pub fn is_turned_off(&self) -> bool {
        self.0.is_off && self.0.upstream.peers.is_enabled()
    }

    /// Takes `bytes` from the budget for objects that no edge has requested yet. Returns false if it is used up.
    pub fn spend(&self, bytes: u64) -> bool {
        locked(&self.0.budget).take(bytes, Instant::now())
    }

    /// Records that a visitor of `site` had a miss on this node.
    pub fn record_miss(&self, site: &str) {
        let mut misses = locked(&self.0.last_misses);
        let now = Instant::now();
        if let Some(last) = misses.get_mut(site) {
            *last = now;
            return;
        }
        misses.retain(|_, last| now - *last < RECENT);
        if misses.len() < SITES_MAX {
            misses.insert(site.to_owned(), now);
        }
    }

    /// Checks whether this node has recently had visitors of `site`.
    pub fn has_visitors(&self, site: &str) -> bool {
        let misses = locked(&self.0.last_misses);
        misses.get(site).is_some_and(|last| last.elapsed() < RECENT)
    }

    /// Offers `entry` to distant edges if it is becoming popular. A visitor has just got it from the cache of `source`.
    /// `url` returns the headers that name it.
    pub fn spread(
        &self,
        key: Key,
        entry: &Entry,
        source: &NodeId,
        now_ms: u64,
        url: impl FnOnce() -> Option<HeaderMap>,
    ) {
        let head = &entry.head;
        let is_worth_it = !self.0.is_off
            && entry.key == key
            && head.part.is_none()
            && head.status.is_success()
            && head.freshness.is_shareable()
            && head.freshness.ttl_s(now_ms) >= SPREAD_TTL_MIN_S
            && Duration::from_millis(now_ms.saturating_sub(head.fetched_at)) < RECENT;
        let Some(bytes) = entry
            .length()
            .filter(|bytes| is_worth_it && *bytes <= SPREAD_BYTES_MAX)
        else {
            return;
        };
        let targets = self
            .0
            .upstream
            .peers
            .edges_far_from_copies(key, &[source, &head.fetched_by]);
        let Some(mut url_headers) = (!targets.is_empty()).then(url).flatten() else {
            return;
        };
        let Ok(slot) = self.0.slots.clone().try_acquire_owned() else {
            return self.0.metrics.offered("busy");
        };
        url_headers.insert(IF_ACTIVE_HEADER, HeaderValue::from_static("1"));
        let announcer = self.clone();
        runtime::spawn(async move {
            announcer
                .send(key, bytes, targets.into_iter(), &url_headers)
                .await;
            drop(slot);
        });
    }

    /// Offers an object of `bytes` to `targets`, as far as the budget allows.
    async fn send(
        &self,
        key: Key,
        bytes: u64,
        targets: impl Iterator<Item = (NodeId, String)>,
        url_headers: &HeaderMap,
    ) {
        let Inner {
            upstream, metrics, ..
        } = &*self.0;
        let affordable = targets.take(NODES_MAX).take_while(|_| {
            let is_allowed = self.spend(bytes);
            if !is_allowed {
                metrics.offered("over_budget");
            }
            is_allowed
        });
        let offers = affordable.map(|(id, addr)| async move {
            match upstream.peers.offer(&id, &addr, key, url_headers).await {
                Ok(()) => metrics.offered("taken"),
                Err(error) => {
                    debug!(peer = %id, %error, "offer not accepted");
                    metrics.offered("not_taken");
                }
            }
        });
        join_all(offers).await;
    }
}
