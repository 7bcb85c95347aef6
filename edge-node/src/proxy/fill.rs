//! Cache fills: the sources of a missing object, and the order in which they are tried.
//!
//! A fill starts in [`running_fill`], and [`source_order`] chooses among [`peers`], [`shield`] and [`origin`]. A body
//! whose source fails continues in [`relayed_body`] or [`piece_fetch`].

pub(super) mod admission;
pub(super) mod audit_queue;
pub(super) mod detach_on_drop;
pub(super) mod from_nodes;
pub(super) mod last_hop;
pub(super) mod next_source;
pub(super) mod origin;
pub(super) mod origin_request;
pub(super) mod outage;
pub(super) mod peer_copy;
pub(super) mod peers;
pub(super) mod piece_fetch;
mod piece_verifier;
pub(super) mod pieces;
pub(super) mod purged;
pub(super) mod relayed_body;
pub(super) mod running_fill;
pub(super) mod shield;
pub(super) mod slice;
pub(super) mod source_order;
mod verification;
pub(super) mod version;

use std::sync::Arc;

use arc_swap::ArcSwap;
use cache::policy::refusals::Refusals;
use runtime::log_limit::LogLimit;
use tokio::sync::Semaphore;

use self::{admission::Admission, audit_queue::AuditQueue, outage::Outages};
use super::{invalidation::Invalidation, request::takedown::TakedownCheck, services::Services};
use crate::{config::Config, popularity::announce::Announcer};

/// The component that looks objects up and fetches missing ones from other nodes or the origin.
pub(crate) struct Fetcher {
    pub(super) services: Arc<Services>,
    pub(super) admission: Admission,
    pub(super) takedowns: TakedownCheck,
    pub(super) outages: Outages,
    pub(super) invalidation: Invalidation,
    pub(super) audits: AuditQueue,
    pub(super) refusals: Refusals,
    /// The slot that allows one [probe for purged objects](Self::probe_for_purged) at a time.
    purge_probe_slot: Semaphore,
    /// The rate limit for warnings about edges that fetched a body that does not match its digest.
    digest_mismatch_log: LogLimit,
    /// The rate limit for warnings about shields that sent unsigned objects.
    unsigned_object_log: LogLimit,
}

impl Fetcher {
    /// Creates a fetcher. It records in `refusals` why responses were not stored.
    pub(crate) fn new(
        services: Services,
        config: &Arc<ArcSwap<Config>>,
        refusals: Refusals,
    ) -> Self {
        let services = Arc::new(services);
        Self {
            admission: Admission::new(services.clone(), config.clone()),
            takedowns: TakedownCheck(services.clone()),
            outages: Outages::default(),
            invalidation: Invalidation::new(services.clone()),
            audits: AuditQueue::new(config.load().peer.audits, services.metrics.clone()),
            refusals,
            purge_probe_slot: Semaphore::new(1),
            digest_mismatch_log: LogLimit::default(),
            unsigned_object_log: LogLimit::default(),
            services,
        }
    }

    /// Returns the sender of offers for popular objects.
    pub(crate) fn announcer(&self) -> &Announcer {
        &self.services.announcer
    }
}
