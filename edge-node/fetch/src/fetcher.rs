//! The state that all lookups and fills of a node share, and the requests that they send upstream.

pub(crate) mod admission;
pub(crate) mod audit_queue;
mod duplicates;
pub(crate) mod from_nodes;
pub(crate) mod last_hop;
pub(crate) mod origin_request;
pub(crate) mod outage;
mod paused_folders;
pub(crate) mod runs;
mod slicing;
mod trial;
mod verification;

use std::sync::Arc;

use cache::{
    entry::Entry,
    memory::transfers::{Transfer, TransferMemory},
    policy::refusals::Refusals,
};
use rule_engine::rules::access::AccessVerdict;
use runtime::{log_limit::LogLimit, request_error::ServeError};
use settings::quantity::Share;
use tokio::sync::Semaphore;
use upstream::origin::queue::OriginSlot;

use self::{
    admission::{Admission, ClientCheck, FillSlot, WhenFull},
    audit_queue::AuditQueue,
    duplicates::Duplicates,
    outage::Outages,
    paused_folders::PausedFolders,
    runs::Runs,
};
use super::{
    invalidation::Invalidation,
    media::{reader::PlaylistReader, viewers::Viewers},
    request::{SiteRequest, takedown::TakedownCheck},
};
use crate::services::Services;

/// The state that all lookups and fills of a node share.
pub struct Fetcher {
    pub(super) services: Arc<Services>,
    pub(super) admission: Admission,
    pub(super) takedowns: TakedownCheck,
    pub(super) outages: Outages,
    pub(super) invalidation: Invalidation,
    pub(super) audits: AuditQueue,
    pub(super) duplicates: Duplicates,
    pub(super) refusals: Refusals,
    pub(super) paused_folders: PausedFolders,
    pub(super) playlists: PlaylistReader,
    pub(super) viewers: Viewers,
    pub(super) runs: Runs,
    /// The slot that allows one probe for a purged object at a time.
    pub(super) purge_probe_slot: Semaphore,
    /// The rate limit for warnings about edges that fetched a body that does not match its digest.
    digest_mismatch_log: LogLimit,
    /// The rate limit for warnings about shields that sent unsigned objects.
    unsigned_object_log: LogLimit,
}

/// The settings of a [`Fetcher`].
pub struct FetcherConfig {
    /// Maximum number of concurrent fills.
    pub fills: usize,
    /// The memory for the admission of transfers.
    pub transfer_bytes: u64,
    /// The share of objects from other nodes that is audited.
    pub audits: Share,
    /// Checks whether an address belongs to a single client, which then gets only its share of an origin's slots.
    pub is_one_client: ClientCheck,
}

impl Fetcher {
    /// Creates a fetcher. It records in `refusals` why responses were not stored.
    pub fn new(services: Services, config: FetcherConfig, refusals: Refusals) -> Self {
        let services = Arc::new(services);
        Self {
            admission: Admission::new(
                services.clone(),
                config.fills,
                config.transfer_bytes,
                config.is_one_client,
            ),
            takedowns: TakedownCheck(services.clone()),
            outages: Outages::default(),
            duplicates: Duplicates::default(),
            invalidation: Invalidation::new(services.clone()),
            audits: AuditQueue::new(config.audits, services.metrics.clone()),
            refusals,
            paused_folders: PausedFolders::default(),
            playlists: PlaylistReader::default(),
            viewers: Viewers::default(),
            runs: Runs::default(),
            purge_probe_slot: Semaphore::new(1),
            digest_mismatch_log: LogLimit::default(),
            unsigned_object_log: LogLimit::default(),
            services,
        }
    }

    /// Returns the services that this fetcher uses.
    pub fn services(&self) -> &Arc<Services> {
        &self.services
    }

    /// Acquires a fill slot for work that no visitor waits for, if there are many.
    pub(crate) fn spare_slot(&self) -> Option<FillSlot> {
        let admission = &self.admission;
        admission
            .has_spare_capacity()
            .then(|| admission.try_fill_slot())?
    }

    /// Acquires a slot at the site's origins, queueing if necessary.
    pub async fn origin_slot(&self, request: &SiteRequest) -> Result<OriginSlot, ServeError> {
        self.admission.origin_slot(request).await
    }

    /// Acquires the memory for the `transfer` of a response to `request`.
    pub async fn transfer_memory(
        &self,
        transfer: Option<Transfer>,
        request: &SiteRequest,
        when_full: WhenFull,
    ) -> Result<Option<TransferMemory>, ServeError> {
        self.admission
            .memory(transfer, Some(request), when_full)
            .await
    }

    /// Waits briefly for running fills to finish, then refuses new ones.
    pub async fn drain(&self) {
        self.admission.drain().await;
    }

    /// Fails if `verdict` denies the request or takes its URL down.
    pub fn check_verdict(
        &self,
        request: &SiteRequest,
        verdict: AccessVerdict,
    ) -> Result<(), ServeError> {
        self.takedowns.check_request(request, verdict)
    }

    /// Fails if the body of `entry` is taken down.
    pub async fn check_body(&self, request: &SiteRequest, entry: &Entry) -> Result<(), ServeError> {
        self.takedowns.check_body(request, entry).await
    }

    /// Returns the last error if the request's origin is unreachable, and enough requests are trying it already.
    pub fn outage(&self, request: &SiteRequest) -> Option<ServeError> {
        let (error, may_try) = self
            .outages
            .unreachable(&request.site().name, request.origins())?;
        (!may_try).then_some(error)
    }

    /// Checks whether the origin may get the request for `file`, which no visitor has made.
    pub(crate) fn may_prefetch(&self, file: &SiteRequest) -> bool {
        file.site().prefetches() && !self.paused_folders.has(file)
    }

    /// Records that a stale object is served in place of the origin's `error`.
    pub fn record_served_stale(&self, request: &SiteRequest, error: &ServeError) {
        let site = &request.site().name;
        self.outages.served_stale(site, &error.detail);
    }
}
