//! A fill: the single fetch that writes an entry, whether a visitor, another node or a prefetch leads it. This file has
//! its steps in order, and each step returns the next:
//!
//! ```text
//! Holders ─▶ Shields ─▶ Origin ─▶ Decide
//!    │          │         │         │
//!    └──────────┴────┬────┴─────────┘
//!                    ▼
//!   End: Store, FetchWhole, Retry, Pass or Fail
//! ```
//!
//! The steps run until the response headers are known, and return what only the leading request gets ([`Own`]). The
//! end then gives the waiters their [outcome](cache::FillOutcome) and writes the body, for which the leader need not wait
//! ([`running_fill`]). If the source of a body fails, it continues in [`resumable_fill`] or [`piece_fetch`].

mod detach_on_drop;
mod next_source;
mod origin;
mod origin_slices;
mod peer_copy;
mod peer_slices;
mod peers;
pub(crate) mod piece_fetch;
mod piece_verifier;
mod purged;
mod response;
mod resumable_fill;
pub(crate) mod running_fill;
mod shield;
mod store;
mod stored_slices;
mod unstored;
pub(crate) mod version;

use std::{mem, sync::Arc};

use cache::{
    FillOutcome, Filler,
    entry::{Entry, Provenance},
    policy,
};
use http::{HeaderMap, Method};
use runtime::request_error::{Kind, ServeError};
use site::rules::Shield;
use tokio::time::Instant;
use tracing::debug;
use upstream::{
    peers::order::Order,
    shield::{
        protocol,
        route::{self, Level, ShieldRoute, ShieldTarget},
    },
};

pub use self::origin::mark_if_conditions_ignored;
use self::{
    detach_on_drop::DetachOnDrop,
    peers::Holders,
    running_fill::{Fetched, Own, RunningFill},
    store::{Object, ObjectWriter},
};
use crate::{
    fetcher::{
        Fetcher,
        admission::{FillSlot, WhenFull},
        origin_request::UpstreamResponse,
        outage::AttemptGuard,
    },
    request::{SiteRequest, audit_item::AuditItem, miss::Miss},
};

/// The state of one fill.
pub(crate) struct Fill {
    fetcher: Arc<Fetcher>,
    /// The right to write the entry, and the duty to give its waiters an outcome.
    filler: Filler,
    /// The request that leads the fill. Every source gets its headers.
    request: Arc<SiteRequest>,
    /// The details of the leader's cache miss.
    miss: Miss,
    /// The response or headers for the leader alone.
    own: Own,
    /// The stored response that the fill revalidates.
    stale: Option<Arc<Entry>>,
    /// The shields to try before the origin.
    route: ShieldRoute,
    /// When the fill went upstream, unless holders have replaced that.
    upstream_since: Option<Instant>,
    /// The deadline for the response headers, once shields have used up some of the origin's timeout.
    deadline: Option<Instant>,
    /// Holders that are tried only if the origin fails, because they are far away or the object was just [purged].
    last_resort: Option<Holders>,
    /// The holders' copies that too few nodes had fetched. They are audited when the fill has ended.
    rejected_copies: Vec<AuditItem>,
    _slot: FillSlot,
    /// Counts the fill as an attempt to reach an origin that was unreachable.
    _attempt: Option<AttemptGuard>,
}

/// The next step of a fill.
enum Step {
    /// Request the object from peers whose digests list it. If they cannot help, the fill ends in the given way, or else
    /// goes upstream.
    Holders(Holders, Option<Box<End>>),
    /// Send the leader's request to the shields on the route.
    Shields,
    /// Send the leader's request to the origin.
    Origin,
    /// Decide whether the origin's response is stored.
    Decide(Box<UpstreamResponse>),
    End(End),
}

/// The end of a fill, which determines what its waiters do.
enum End {
    /// They get this object.
    Store(Box<Object>),
    /// The leader's range has shown that the URL is cacheable. They wait for the whole object, which is requested through
    /// the shield that the range came through.
    FetchWhole(Option<Box<ShieldTarget>>),
    /// They repeat their lookups, because the response does not apply to them.
    Retry,
    /// They send their own requests, because the response may not be shared. With `remember`, the key becomes
    /// hit-for-pass.
    Pass { remember: bool },
    /// They get this error, or a stale response.
    Fail(ServeError),
}

impl Fill {
    /// Creates a fill that holds this `slot` until it ends.
    pub(crate) fn new(
        fetcher: &Arc<Fetcher>,
        filler: Filler,
        request: &Arc<SiteRequest>,
        miss: &Miss,
        slot: FillSlot,
    ) -> Box<Self> {
        Box::new(Self {
            fetcher: fetcher.clone(),
            filler,
            request: request.clone(),
            miss: miss.clone(),
            own: Own::Nothing,
            stale: None,
            route: ShieldRoute::new(),
            upstream_since: None,
            deadline: None,
            last_resort: None,
            rejected_copies: Vec::new(),
            _slot: slot,
            _attempt: None,
        })
    }

    /// Starts to fetch the object, or to revalidate the `stale` one.
    pub(crate) fn fetch(mut self: Box<Self>, stale: Option<Arc<Entry>>) -> RunningFill {
        if let Some(stale) = &stale {
            self.fetcher.record_cacheable(&self.request, stale);
        }
        self.stale = stale;
        // A shield would fetch the whole object for a HEAD request.
        if self.request.head.method != Method::HEAD {
            self.route = self.fetcher.route(&self.request, self.miss.range_mode);
        }
        self.filler.set_reach(route::reach(&self.route) as u8);
        let first = self.first_step();
        self.start(first)
    }

    /// Starts to store a `response` that the origin has sent without a fill.
    pub(crate) fn adopt(self: Box<Self>, response: UpstreamResponse) -> RunningFill {
        self.filler.set_reach(Level::Origin as u8);
        self.start(Step::Decide(Box::new(response)))
    }

    fn start(self: Box<Self>, step: Step) -> RunningFill {
        RunningFill(DetachOnDrop::new(|| self.run(step)))
    }

    /// Runs the steps. The rarer ones are boxed, so that a miss at the origin does not pay for their futures.
    async fn run(mut self: Box<Self>, mut step: Step) -> Fetched {
        loop {
            step = match step {
                Step::Holders(holders, otherwise) => {
                    Box::pin(self.try_holders(holders, otherwise)).await
                }
                Step::Shields => Box::pin(self.try_shields()).await,
                Step::Origin => self.try_origin().await,
                Step::Decide(response) => self.decide(response).await,
                Step::End(end) => {
                    let own = mem::take(&mut self.own);
                    let is_from_origin = matches!(own, Own::Headers(_));
                    let rest = DetachOnDrop::new(|| self.end(end, is_from_origin));
                    return Fetched { own, rest };
                }
            }
        }
    }

    /// Chooses between holders and upstream. A shield tries holders too, because its digests may list some that the
    /// requester does not know of.
    fn first_step(&mut self) -> Step {
        // Only upstream can revalidate a stale copy.
        let holders = self.stale.is_none().then(|| self.find_holders());
        let Some(holders) = holders.flatten() else {
            return self.upstream();
        };
        if self.order(&holders) == Order::PeersFirst {
            return Step::Holders(holders, None);
        }
        // If a shield's origin fails, the requester tries its own holders.
        self.last_resort = self.is_own_miss().then_some(holders);
        self.upstream()
    }

    /// Checks whether the fill is for an object that this node lacks and wants for itself, not as a shield.
    fn is_own_miss(&self) -> bool {
        self.stale.is_none() && self.request.requester.level == Level::Client
    }

    /// Requests the object from `holders`, best first.
    async fn try_holders(&mut self, holders: Holders, otherwise: Option<Box<End>>) -> Step {
        let found = match holders.slice {
            Some(slice) => self.slice_from_holders(slice.piece, &holders.nodes).await,
            None => self.object_from_holders(&holders.nodes).await,
        };
        match found {
            Ok(Some(end)) => {
                // The leader no longer needs the origin's error page.
                self.own = Own::Nothing;
                self.upstream_since = None;
                Step::End(end)
            }
            Ok(None) => otherwise.map_or_else(|| self.upstream(), |end| Step::End(*end)),
            Err(taken_down) => {
                self.own = Own::Nothing;
                Step::End(End::Fail(taken_down))
            }
        }
    }

    /// Chooses between the shields and the origin.
    fn upstream(&mut self) -> Step {
        let request = &self.request;
        if request.object.slice.is_some() && !self.fetcher.is_known_cacheable(request) {
            // The origin must first get the visitor's own range request.
            return Step::End(End::Pass { remember: false });
        }
        let outages = &self.fetcher.outages;
        self._attempt = outages.begin_attempt(&request.site().name, request.origins());
        self.upstream_since = Some(Instant::now());
        if self.route.is_empty() {
            Step::Origin
        } else {
            Step::Shields
        }
    }

    /// Tries the shields in order. They and the origin share one deadline.
    async fn try_shields(&mut self) -> Step {
        let deadline = Instant::now() + self.request.shield_timeout();
        self.deadline = Some(deadline);
        let route = mem::take(&mut self.route);
        let step = self.request_from_shields(&route, deadline).await;
        step.unwrap_or_else(|error| self.fail(error))
    }

    /// Requests the object from the origin, with the conditions that revalidate a stale copy.
    async fn try_origin(&mut self) -> Step {
        self.filler.set_reach(Level::Origin as u8);
        let step = match self.stale.clone() {
            Some(stale) => Box::pin(self.revalidate(stale)).await,
            None => self.request_missing().await,
        };
        step.unwrap_or_else(|error| self.fail(error))
    }

    /// Stores the origin's `response` if the cache policy admits it, and otherwise leaves it to the leader.
    async fn decide(&mut self, response: Box<UpstreamResponse>) -> Step {
        let requester = self.request.requester.node.clone();
        self.withdraw(response.status(), response.moment, requester.as_ref())
            .await;
        let decision = self.store_decision(&response);
        let end = match decision.storable {
            // This node signs what it stores, so the next request fetches the object without the relay.
            Ok(_) if response.via.is_some() && decision.fits => {
                let cache = &self.fetcher.services.cache;
                cache.mark_cacheable(self.request.object_key());
                self.own = Own::Response(response);
                End::Retry
            }
            Ok(admitted) if decision.fits => self.object_from_origin(*response, decision, admitted),
            _ => self.leave_unstored(response, decision, None).await,
        };
        Step::End(end)
    }

    /// Checks whether a stale copy or a holder may replace `response`, because that is an error of the origin.
    fn may_replace(&self, response: &UpstreamResponse) -> bool {
        let now_ms = self.fetcher.services.now();
        let is_fallback = |stale: &Entry| self.request.fallback(stale, now_ms).is_some();
        policy::is_error(response.status())
            && (self.last_resort.is_some() || self.stale.as_deref().is_some_and(is_fallback))
    }

    /// Treats the origin's error `response` as a failure. If no holder can replace it, the leader still gets it.
    fn replace(&mut self, response: Box<UpstreamResponse>) -> Step {
        let Some(holders) = self.last_resort.take() else {
            let detail = format!("origin responded with {}", response.status());
            return self.fail(ServeError::new(Kind::BadResponse, detail));
        };
        self.own = Own::Response(response);
        Step::Holders(holders, Some(Box::new(End::Pass { remember: false })))
    }

    /// Ends the fill with `error`, unless holders are left to try.
    fn fail(&mut self, error: ServeError) -> Step {
        let Some(holders) = self.last_resort.take() else {
            return Step::End(End::Fail(error));
        };
        debug!(uri = %self.request.head.uri, detail = error.detail, "origin failed; trying holders");
        Step::Holders(holders, Some(Box::new(End::Fail(error))))
    }

    /// Gives the waiters their outcome, and writes the body. `is_from_origin` says whether the origin has sent the
    /// response for this very request.
    async fn end(mut self: Box<Self>, end: End, is_from_origin: bool) {
        match end {
            End::Store(object) => {
                return runtime::boxed(|| self.store(*object, is_from_origin)).await;
            }
            End::FetchWhole(shield) => {
                self.request = Arc::new(self.request.for_whole(self.fetcher.services.now()));
                self.miss = Miss::new(self.miss.fwd);
                self.stale = None;
                self.route = shield.into_iter().map(|shield| *shield).collect();
                self.deadline = None;
                let step = self.upstream();
                self.start(step).finish().await;
                return;
            }
            End::Retry => self.filler.retry_lookups(),
            End::Pass { remember } => self.filler.not_shared(remember),
            End::Fail(error) => self.filler.fail(error),
        }
        self.fetcher.audits.add_all(self.rejected_copies);
    }

    /// Shares and stores `object`. The checks of other nodes' copies follow, because they compare them with it.
    async fn store(mut self: Box<Self>, object: Object, is_from_origin: bool) {
        let fetcher = &self.fetcher;
        let request = &self.request;
        let admission = &fetcher.admission;
        let memory = admission.memory(object.transfer(), Some(request), WhenFull::Wait);
        match memory.await {
            Ok(memory) => self.filler.hold(memory),
            Err(error) => return self.filler.fail(error),
        }
        if let Some(since) = self.upstream_since
            && self.is_own_miss()
            && object.head.status.is_success()
        {
            let peers = &fetcher.services.upstream.peers;
            peers.record_origin_time(request.site(), since.elapsed());
        }
        let observer = self.filler.observe();
        let writer = ObjectWriter { fetcher, request };
        writer.write(self.filler, object).await;
        fetcher.audits.add_all(self.rejected_copies);
        let (Some(FillOutcome::Shared(entry)), None) = (observer.outcome(), &self.stale) else {
            return;
        };
        report_demand(fetcher, request, &entry, !is_from_origin);
        if let Some((holders, old)) = self.last_resort.zip(self.miss.purged) {
            Box::pin(purged::probe(fetcher, request, &holders, &old, &entry)).await;
        }
    }
}

/// Reports a visitor's miss, which `entry` served. If it `was_cached` by another edge, it is becoming popular.
fn report_demand(fetcher: &Fetcher, request: &SiteRequest, entry: &Entry, was_cached: bool) {
    let is_visitor = request.requester.level == Level::Client
        && request.client.visitor.known_address().is_some()
        && !request.is_prefetch();
    if !is_visitor || request.site().shield() != Shield::Auto {
        return;
    }
    let services = &fetcher.services;
    services.announcer.record_miss(&request.site().name);
    if let Provenance::Peer(source) | Provenance::Shield(source, _) = &entry.from
        && was_cached
        && request.object.slice.is_none()
        && request.rules.confirmed.is_none()
    {
        let url = || {
            let headers = protocol::request_headers(request.anonymous_request(&HeaderMap::new()));
            Some(protocol::url_headers(&headers.ok()?))
        };
        (services.announcer).spread(request.object.key, entry, source, services.now(), url);
    }
}
