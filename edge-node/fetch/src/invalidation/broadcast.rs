//! Invalidation after an unsafe request (RFC 9111 §4.4). The affected URLs are invalidated here before the response is
//! sent, and the nodes that could supply the old version are notified.

use std::{iter, sync::Arc};

use cache::{key, policy::media::MediaFile};
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, StatusCode};
use membership::node::NodeId;
use object::key::Key;
use purge::Scope;
use rule_engine::forward;
use serve::visitor::Scheme;
use tokio::{sync::OwnedSemaphorePermit, task::JoinHandle, time::timeout};
use tracing::debug;
use wire::timeouts;

use super::{Invalidation, declared, targets};
use crate::request::SiteRequest;

/// Maximum number of nodes notified concurrently of one change.
const CONCURRENT_NOTIFICATIONS_MAX: usize = 8;

/// Maximum number of URLs declared changed by one response that are broadcast to other nodes.
const DECLARED_BROADCAST_MAX: usize = 16;

/// A key that was invalidated.
struct InvalidatedKey {
    key: Key,
    /// Whether any edge may have a copy that its digest does not list under this key.
    concerns_all: bool,
}

impl Invalidation {
    /// Invalidates the URLs changed by `request`, whose response has this status and these headers.
    pub(crate) async fn invalidate_changed(
        &self,
        request: &SiteRequest,
        status: StatusCode,
        response_headers: &HeaderMap,
    ) {
        let declared = declared::paths_in(response_headers);
        // If a control plane purges these paths on all edges, there is no need to broadcast them.
        let urls = declared.iter().filter_map(|path| match path {
            Scope::Url(path) if !self.services.upstream.control_planes.is_configured() => {
                Some(path.clone())
            }
            _ => None,
        });
        let head = &request.head;
        let destination = targets::destination(&head.method, &head.headers, status)
            .and_then(|url| targets::resolve(url, &head.uri, &request.client.visitor.host));
        let others = urls.take(DECLARED_BROADCAST_MAX).chain(destination);
        let invalidated = self.affected_keys(request, response_headers, others);
        let now_ms = self.services.clock.unix_ms();
        for InvalidatedKey { key, .. } in &invalidated {
            self.services.cache.invalidate(*key, now_ms).await;
        }
        let keys = invalidated
            .iter()
            .map(|d| (d.key, d.concerns_all))
            .collect();
        let cause = request.purge_cause();
        tokio::join!(
            self.broadcast_change(request, keys, None),
            self.purge_declared(&request.site, &declared, &cause)
        );
    }

    /// Notifies the affected nodes that these keys of the site of `request` have changed, except `informed_node`.
    /// The flag with each key says whether it concerns all edges.
    pub(crate) async fn broadcast_change(
        &self,
        request: &SiteRequest,
        keys: Vec<(Key, bool)>,
        informed_node: Option<&NodeId>,
    ) {
        let shields = &self.services.upstream.shields;
        // The nodes that have forwarded this request learn of the change from its response.
        let is_requester = |id: &NodeId| {
            request.requester.node.is_some() && forward::is_loop(&request.head.headers, id)
        };
        // For a slice, they get only a refusal.
        let is_informed = |id: &NodeId| {
            request.object.slice.is_none() && (Some(id) == informed_node || is_requester(id))
        };
        let recipients: Vec<(Key, NodeId, String)> = keys
            .into_iter()
            .flat_map(|(key, concerns_all)| {
                let concerned = shields.nodes_to_notify(request.site(), key, concerns_all);
                concerned.into_iter().map(move |(id, addr)| (key, id, addr))
            })
            .filter(|(_, id, _)| !is_informed(id))
            .collect();
        if recipients.is_empty() {
            return;
        }
        let Ok(slot) = self.broadcast_slots.clone().try_acquire_owned() else {
            return self.services.metrics.count_change_notification("busy");
        };
        let slot = Arc::new(slot);
        let peers = &self.services.upstream.peers;
        let (unresponsive, others): (Vec<_>, Vec<_>) = recipients
            .into_iter()
            .partition(|(_, id, _)| peers.is_hung(id));
        // Do not wait for unresponsive nodes; they are notified in the background.
        if !unresponsive.is_empty() {
            drop(self.notify(unresponsive, slot.clone()));
        }
        let wait_max = timeouts::NOTIFY.get();
        let _ = timeout(wait_max, self.notify(others, slot)).await;
    }

    /// Notifies these nodes in a background task, which holds the broadcast `slot`.
    fn notify(
        &self,
        recipients: Vec<(Key, NodeId, String)>,
        slot: Arc<OwnedSemaphorePermit>,
    ) -> JoinHandle<()> {
        let invalidation = self.clone();
        tokio::spawn(async move {
            let _slot = slot;
            stream::iter(recipients)
                .for_each_concurrent(CONCURRENT_NOTIFICATIONS_MAX, |(key, to, addr)| {
                    let invalidation = invalidation.clone();
                    async move {
                        let peers = &invalidation.services.upstream.peers;
                        let result = match peers.notify_changed(&to, &addr, key).await {
                            Ok(()) => "told",
                            Err(error) => {
                                debug!(peer = %to, %error, "cannot notify peer of a change");
                                "failed"
                            }
                        };
                        let metrics = &invalidation.services.metrics;
                        metrics.count_change_notification(result);
                    }
                })
                .await;
        })
    }

    /// Checks whether any node may have cached objects under HTTPS keys.
    fn is_https_served(&self) -> bool {
        let view = self.services.upstream.peers.view();
        self.services.endpoints.sees_https()
            || view.serving_edges().any(|node| !node.https.is_empty())
    }

    /// Returns all cache keys of the request's URL.
    pub(crate) fn keys_of_url(&self, request: &SiteRequest) -> Vec<Key> {
        let invalidated = self.affected_keys(request, &HeaderMap::new(), iter::empty());
        invalidated
            .iter()
            .map(|invalidated| invalidated.key)
            .collect()
    }

    /// Returns the keys of the request's URL, of the URLs named in its response headers, and of the `others`.
    fn affected_keys(
        &self,
        request: &SiteRequest,
        response_headers: &HeaderMap,
        others: impl Iterator<Item = String>,
    ) -> Vec<InvalidatedKey> {
        let site = &request.site().name;
        let rules = &request.site.key;
        let response_headers =
            (request.site.edits.origin_names).replaced(response_headers, request.visited_url());
        let named = targets::same_origin_urls(
            &response_headers,
            &request.head.uri,
            &request.client.visitor.host,
        );
        // The same URL under the other scheme has changed too.
        let in_key = |scheme| key::host_in_key(scheme, &request.object.host, None);
        let mut hosts = vec![in_key(Scheme::Http)];
        if self.is_https_served() {
            hosts.push(in_key(Scheme::Https));
        }
        if !hosts.contains(&request.object.key_host) {
            hosts.push(request.object.key_host.clone());
        }
        let is_cached =
            |key| self.services.cache.has_page(key) || self.services.upstream.peers.is_listed(key);
        let mut invalidated = Vec::new();
        let own = iter::once(request.target().to_owned());
        for target in own.chain(named).chain(others) {
            for host in &hosts {
                let host = host.as_deref().unwrap_or(&request.object.host);
                let key = key::key(site, host, &target, &request.head.headers, rules);
                let record = key::version_key(key);
                invalidated.push(InvalidatedKey {
                    key,
                    // Digests list neither the whole object of slices, nor a copy that has just been made.
                    concerns_all: !request.rules.fills_whole()
                        || is_cached(key)
                        || is_cached(record)
                        || MediaFile::of(&target).is_some_and(MediaFile::may_have_ranges),
                });
            }
            let whole = request.url_of(&target).whole_key();
            let concerns_all = true;
            invalidated.extend(whole.map(|key| InvalidatedKey { key, concerns_all }));
        }
        invalidated
    }
}
