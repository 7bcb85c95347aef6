//! The queue of objects from other nodes that are waiting for an audit.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use cache::entry::Head;
use membership::node::NodeId;
use metrics::Metrics;
use runtime::sync::locked;
use settings::quantity::Share;
use tokio::sync::Notify;
use upstream::peers::PeerObject;

use crate::request::{SiteRequest, audit_item::AuditItem};

/// Maximum number of queued objects. Further objects are not audited.
const QUEUE_MAX: usize = 64;

/// The sampler and queue for audits. An audit repeats a request, so only objects with cacheable URLs are sampled.
pub(crate) struct AuditQueue {
    share: Share,
    /// Number of objects still to arrive from other nodes before the next one is sampled for an audit.
    until_next_sample: AtomicU64,
    queue: Mutex<VecDeque<Box<AuditItem>>>,
    item_added: Notify,
    metrics: Arc<Metrics>,
}

impl AuditQueue {
    /// Creates a queue that samples this `share` of the objects from other nodes for audits.
    pub(crate) fn new(share: Share, metrics: Arc<Metrics>) -> Self {
        Self {
            share,
            until_next_sample: AtomicU64::new(next_sample_interval(share)),
            queue: Mutex::default(),
            item_added: Notify::new(),
            metrics,
        }
    }

    /// Returns an audit item if the object that `from` sent in response to `request` is sampled. `object` is set if the
    /// sender is a holder.
    pub(crate) fn sample(
        &self,
        request: &SiteRequest,
        head: &Head,
        from: &NodeId,
        object: Option<&PeerObject>,
    ) -> Option<Box<AuditItem>> {
        if !can_repeat(request, head) {
            return None;
        }
        // Another thread may decrement the counter while the next interval is drawn, which is harmless.
        if self.until_next_sample.fetch_sub(1, Ordering::Relaxed) != 1 {
            return None;
        }
        self.until_next_sample
            .store(next_sample_interval(self.share), Ordering::Relaxed);
        Some(AuditItem::served(request, head, from, object))
    }

    /// Returns an audit item for an object that lacks a required signature. Such objects skip sampling, unless audits
    /// are disabled.
    pub(crate) fn suspect(
        &self,
        request: &SiteRequest,
        head: &Head,
        from: &NodeId,
    ) -> Option<Box<AuditItem>> {
        (self.share.is_nonzero() && can_repeat(request, head))
            .then(|| AuditItem::served(request, head, from, None))
    }

    /// Queues a sampled object for its audit, once it has been received.
    pub(crate) fn add(&self, item: Option<Box<AuditItem>>) {
        let Some(item) = item else {
            return;
        };
        let mut queue = locked(&self.queue);
        if queue.len() >= QUEUE_MAX {
            drop(queue);
            return self.metrics.audited("dropped");
        }
        queue.push_back(item);
        drop(queue);
        self.item_added.notify_one();
    }

    /// Queues all `items`.
    pub(crate) fn add_all(&self, items: Vec<AuditItem>) {
        for item in items {
            self.add(Some(Box::new(item)));
        }
    }

    /// Waits for the next queued object.
    pub(crate) async fn next(&self) -> Box<AuditItem> {
        loop {
            let next = locked(&self.queue).pop_front();
            match next {
                Some(next) => return next,
                None => self.item_added.notified().await,
            }
        }
    }
}

/// Checks whether the origin gives the object with this `head` to an auditor, which has no credentials.
fn can_repeat(request: &SiteRequest, head: &Head) -> bool {
    head.freshness.is_shareable() && request.rules.confirmed.is_none()
}

/// Picks a random number of objects to receive before the next one is sampled for an audit.
fn next_sample_interval(share: Share) -> u64 {
    // If the sampling rate is zero, use an interval so large that it is never reached.
    share.next_sample_gap().unwrap_or(u64::MAX)
}
