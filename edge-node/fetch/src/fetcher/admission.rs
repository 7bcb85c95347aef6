//! Load shedding on this node. Fills without waiters, such as background revalidations, are shed first; then new misses
//! and pass-through requests. Of the cache hits, only large ones need anything that is managed here: memory.

use std::{net::IpAddr, sync::Arc, time::Duration};

use cache::{
    Filler,
    memory::transfers::{Transfer, TransferKind, TransferMemory, Transfers, UPSTREAM_BYTES},
    policy::credentials::has_file_type,
};
use http::{HeaderMap, Method, Response};
use http_body::Body as _;
use membership::node::NodeId;
use metrics::Shed;
use runtime::{
    clients,
    conditions::Condition,
    log_limit::LogLimit,
    request_error::{Kind, ServeError},
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tracing::warn;
use upstream::{
    http_client::Fault,
    origin::{
        OriginBody, OriginError, is_endless,
        queue::{OriginSlot, QueueError},
    },
};

use crate::{request::SiteRequest, services::Services};

/// How long a shutdown waits for fills after all clients are served. Committing a complete body takes far less time,
/// and an incomplete one is not worth waiting for.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The memory of a response to another node: the blocks that wait for it, and the buffers of its connection.
pub(crate) const TO_NODE_BYTES: u64 = 384 << 10;

/// Admission control: decides which work may start on this node, and counts the work it sheds.
pub(crate) struct Admission {
    fills: Arc<Semaphore>,
    fills_max: u32,
    pub(crate) transfers: Transfers,
    services: Arc<Services>,
    is_one_client: ClientCheck,
    /// The rate limit for warnings about overloaded origins, and about memory.
    overload_log: LogLimit,
}

/// A function that checks whether an address belongs to a single client.
pub(crate) type ClientCheck = Box<dyn Fn(IpAddr) -> bool + Send + Sync>;

/// A slot for one fill. Dropping it lets another fill start.
pub(crate) type FillSlot = OwnedSemaphorePermit;

/// The choice of a transfer for which there is no memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// It waits, and may be refused.
    Wait,
    /// It goes on without.
    Proceed,
}

impl WhenFull {
    /// Returns the choice for a response to `method`. After a 503, a client would repeat what the origin has already done.
    pub fn for_response_to(method: &Method) -> Self {
        if method.is_safe() {
            Self::Wait
        } else {
            Self::Proceed
        }
    }
}

impl Admission {
    pub(crate) fn new(
        services: Arc<Services>,
        fills: usize,
        transfer_bytes: u64,
        is_one_client: ClientCheck,
    ) -> Self {
        let fills_max = u32::try_from(fills).unwrap_or(u32::MAX);
        Self {
            fills: Arc::new(Semaphore::new(fills_max as usize)),
            fills_max,
            transfers: Transfers::new(transfer_bytes),
            services,
            is_one_client,
            overload_log: LogLimit::default(),
        }
    }

    /// Checks whether there is capacity for prefetches: at least half of the fill slots are free.
    pub(crate) fn has_spare_capacity(&self) -> bool {
        self.fills.available_permits() * 2 >= self.fills_max as usize
    }

    /// Acquires a fill slot. There is no queue: if all slots are taken, the request fails.
    pub(crate) fn fill_slot(&self) -> Result<FillSlot, ServeError> {
        let permit = self.fills.clone().try_acquire_owned();
        permit.map_err(|_| self.shed(Shed::Fills, "too many concurrent fills"))
    }

    /// Tries to acquire a fill slot, for callers that can do without one. A failure is not counted as load shedding.
    pub(crate) fn try_fill_slot(&self) -> Option<FillSlot> {
        self.fills.clone().try_acquire_owned().ok()
    }

    /// Acquires the memory for a `transfer`, if it needs any. It counts against the client of `request`.
    pub(crate) async fn memory(
        &self,
        transfer: Option<Transfer>,
        request: Option<&SiteRequest>,
        when_full: WhenFull,
    ) -> Result<Option<TransferMemory>, ServeError> {
        let Some(transfer) = transfer else {
            return Ok(None);
        };
        let client = request.and_then(|request| self.client(request));
        let transfer = transfer.by(client.map(clients::client));
        let memory = self.transfers.try_admit(transfer);
        if memory.is_some() || when_full == WhenFull::Proceed {
            return Ok(memory);
        }
        let memory = Box::pin(self.transfers.admit(transfer)).await;
        memory.map(Some).ok_or_else(|| {
            let reason = "running transfers take all of its memory";
            if self.overload_log.is_due("the memory") {
                warn!("edge is full, and refuses downloads: {reason}. Add memory or edges, or lower cache.memory");
            }
            Condition::Full.occur("downloads", reason);
            self.shed(Shed::Memory, reason)
        })
    }

    /// Waits up to `DRAIN_TIMEOUT` for running fills to finish, then refuses new ones.
    pub(crate) async fn drain(&self) {
        let all = timeout(DRAIN_TIMEOUT, self.fills.acquire_many(self.fills_max)).await;
        self.fills.close();
        drop(all);
    }

    /// Acquires a slot at the site's origins, queueing if necessary.
    pub(crate) async fn origin_slot(
        &self,
        request: &SiteRequest,
    ) -> Result<OriginSlot, ServeError> {
        let origins = &self.services.upstream.origins;
        let slot = origins
            .acquire_slot(request.site(), self.client(request), request.client.claim)
            .await;
        if matches!(slot, Err(QueueError::Overloaded)) {
            self.log_overload(request);
        }
        slot.map_err(|rejection| {
            let (kind, reason) = match rejection {
                QueueError::Full => (Kind::OriginBusy, Shed::OriginQueueFull),
                QueueError::Timeout => (Kind::OriginBusy, Shed::OriginQueueTimeout),
                QueueError::Overloaded => (Kind::OriginOverloaded, Shed::OriginOverloaded),
            };
            self.shed_for(kind, reason, rejection)
        })
    }

    /// Counts `error` if it says that the request got no turn at the origin.
    pub(crate) fn record_refusal(&self, request: &SiteRequest, error: &OriginError) {
        if error.kind == Fault::Overloaded {
            self.services.metrics.shed(Shed::OriginOverloaded);
            self.log_overload(request);
        }
    }

    fn log_overload(&self, request: &SiteRequest) {
        let site = &*request.site().name;
        if self.overload_log.is_due(site) {
            warn!(
                site,
                "origin is overloaded; refusing or challenging some requests. `control-plane doctor` names the URLs that take its time"
            );
        }
    }

    /// Acquires an origin slot for a fill. A fill without waiters does not queue: for example a background
    /// revalidation, or a fill whose clients have disconnected.
    pub(crate) async fn fill_origin_slot(
        &self,
        request: &SiteRequest,
        filler: &Filler,
    ) -> Result<OriginSlot, ServeError> {
        tokio::select! {
            biased;
            slot = self.origin_slot(request) => slot,
            () = filler.no_waiters() => Err(self.shed(Shed::Unwanted, "no client is waiting for the fill")),
        }
    }

    /// Returns the client address to charge an origin slot to, or `None` if many visitors may share that address.
    fn client(&self, request: &SiteRequest) -> Option<IpAddr> {
        let address = request.client.visitor.known_address()?;
        (self.is_one_client)(address).then_some(address)
    }

    /// Returns the error for an overloaded shield. This node does not fetch the object itself instead, because n nodes
    /// would then send the origin n times as many requests as the shield is allowed to.
    pub(crate) fn shed_by_shield(&self, shield: &NodeId, kind: Kind) -> ServeError {
        let detail = format!("shield {shield} is overloaded");
        self.shed_for(kind, Shed::Shield, detail)
    }

    /// Checks whether the process is shutting down and refuses new fills.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.fills.is_closed()
    }

    fn shed(&self, reason: Shed, detail: impl ToString) -> ServeError {
        self.shed_for(Kind::Overloaded, reason, detail)
    }

    fn shed_for(&self, kind: Kind, reason: Shed, detail: impl ToString) -> ServeError {
        self.services.metrics.shed(reason);
        ServeError::new(kind, detail)
    }
}

/// Describes the transfer of a body with these `headers`, which holds at most `bytes`; `None` if it needs no admission. A
/// stream of messages is idle most of the time, and holds nothing then.
pub fn transfer_of(
    kind: TransferKind,
    bytes: u64,
    length: Option<u64>,
    headers: &HeaderMap,
) -> Option<Transfer> {
    let transfer = match length {
        Some(length) => Transfer::new(kind, bytes).of_length(length)?,
        None if has_file_type(headers) => Transfer::new(kind, bytes),
        None => Transfer::new(TransferKind::Page, bytes),
    };
    (!is_endless(headers)).then_some(transfer)
}

/// Describes the transfer of the origin's `response` to another node.
pub(crate) fn relayed(response: &Response<OriginBody>) -> Option<Transfer> {
    let length = response.body().size_hint().exact();
    let bytes = UPSTREAM_BYTES + TO_NODE_BYTES;
    transfer_of(TransferKind::Private, bytes, length, response.headers())
}
