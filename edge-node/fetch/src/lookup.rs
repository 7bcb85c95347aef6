//! Cache lookup for a request, and the outcome of the fill that the request starts or joins. Only this file interprets
//! lookup results, for visitors, for nodes that use this one as their shield, and for prefetches. Each caller has its
//! own policy: a visitor may get a stale object at once, a node gets a refusal instead, and a prefetch yields to all
//! other work.
//!
//! A prefetch reads the outcome of its fill itself, because it waits for the end of the body and delivers nothing.

use std::{sync::Arc, time::Duration};

use cache::{
    Cache, FillRole, FillStart, FillWaiter, Filler, Lookup, LookupRequest, Outcome,
    deliver::cache_status::Fwd,
    entry::{Entry, Provenance},
    policy::{self, Basis, CacheControl, ValidationReason, credentials},
    sharing::{Decision, PassReason, Permit, Recipient, Renewal},
    tiers::versions::VersionOrder,
};
use cluster::{object::manifest::PIECE_BYTES, timeouts};
use http::{HeaderMap, Response, StatusCode};
use runtime::request_error::{Kind, ServeError};
use state::metrics;
use tokio::time::{timeout, timeout_at};
use upstream::origin::OriginBody;

use super::{
    fill::{Fetcher, running_fill::RunningFill},
    request::SiteRequest,
};

/// Maximum number of cache lookups per request. A request starts over if the entry or fill it found does not suit it.
pub(crate) const ROUNDS_MAX: usize = 4;

/// How long a request for a stale object waits for an origin that was unreachable last time. A refused connection, or a
/// response from a recovered origin, usually takes less.
const OUTAGE_WAIT_MAX: Duration = Duration::from_millis(100);
/// How long a request for a stale object waits for an origin with no known outage: longer than most pages take, and
/// about as long as people will wait.
const STALE_WAIT_MAX: Duration = Duration::from_secs(5);

/// The result of a cache lookup.
pub(crate) enum LookupResult {
    /// An object that may be used as it is.
    Fresh(Arc<Entry>, Permit),
    /// An object that must be revalidated.
    Stale(StaleEntry),
    /// A miss. The object must be fetched.
    Missing {
        /// Whether this request leads the fill or waits for it.
        role: FillRole,
        /// The reason for `Cache-Status`.
        fwd: Fwd,
    },
    /// A miss that is served from slices. No fill is registered for the whole object, so that no request waits for one
    /// that never starts.
    MissingSlices,
    /// The stored object was outdated or has just changed. Repeat the lookup.
    Retry,
    /// The last response was not shareable, or the stored one does not suit this request. The request goes to the
    /// origin without coalescing.
    Pass(Fwd),
    /// The request has `only-if-cached`, and no stored object is usable.
    Unavailable,
}

/// A stored object that must be revalidated, and the request's role in the revalidation.
pub(crate) struct StaleEntry {
    /// The stored object.
    pub entry: Arc<Entry>,
    /// Whether this request leads the revalidation or waits for it.
    pub role: FillRole,
    /// The reason for `Cache-Status`.
    pub fwd: Fwd,
    /// The permit to serve the object during the revalidation.
    pub permit: Option<Permit>,
}

/// The outcome of a fill for one of the requests that wait for it.
pub(crate) enum FetchResult {
    /// An entry, complete or growing, and how the request obtained it.
    Entry(Arc<Entry>, DeliveryInfo),
    /// An entry that only the leading request may use without revalidation.
    NeedsValidation(Arc<Entry>),
    /// An unshareable response. The leading request gets it here; waiters get `None`.
    Private(Option<Box<Response<OriginBody>>>),
    /// The result does not apply to this request. Repeat the lookup.
    Retry,
    /// The origin failed, and the stored object may be used instead.
    StaleOnError(Arc<Entry>, Permit, ServeError),
    /// The fill failed, and there is no fallback.
    Failed(ServeError),
}

/// The way a request obtained its entry, for metrics and `Cache-Status`.
pub struct DeliveryInfo {
    /// The request's permit for the entry.
    pub permit: Permit,
    /// The outcome in metrics and the access log.
    pub outcome: metrics::Outcome,
    /// Why the request was forwarded, if it was.
    pub fwd: Option<Fwd>,
    /// The status of the upstream response, if there was one.
    pub fwd_status: Option<StatusCode>,
    /// Whether this request started the fill.
    pub leads: bool,
    /// Whether the entry came from a fill that this request led or joined.
    pub filled: bool,
    /// The error that this stale response replaces, if any.
    pub origin_error: Option<ServeError>,
    /// The headers for this request only. Set if the origin responded to this very request.
    pub own_headers: Option<Box<HeaderMap>>,
}

impl DeliveryInfo {
    /// Checks whether this request caused an upstream request, even one that failed.
    pub(super) fn went_upstream(&self) -> bool {
        self.leads || self.fwd.is_some() && !self.filled
    }

    /// Checks whether the body was fetched, rather than read from the cache.
    pub fn is_fetched(&self) -> bool {
        matches!(
            self.outcome,
            metrics::Outcome::Miss | metrics::Outcome::Collapsed
        )
    }

    /// Describes a response from the cache that needed no upstream request.
    pub fn hit(permit: Permit, outcome: metrics::Outcome) -> Self {
        Self {
            permit,
            outcome,
            fwd: None,
            fwd_status: None,
            leads: false,
            filled: false,
            origin_error: None,
            own_headers: None,
        }
    }

    /// Describes a stored response that the origin has revalidated.
    pub fn refreshed(permit: Permit, leads: bool, fwd: Fwd) -> Self {
        Self {
            outcome: metrics::Outcome::Revalidated,
            ..Self::filled(permit, leads, fwd, StatusCode::NOT_MODIFIED)
        }
    }

    /// Describes `entry` after the origin has responded to `request` with a 304 with these `headers`. Returns `None` if that
    /// does not confirm the entry.
    pub fn not_modified(
        request: &SiteRequest,
        entry: &Entry,
        headers: HeaderMap,
        fwd: Fwd,
    ) -> Option<Self> {
        if request.renew(&entry.head, &headers, request.validity.now_ms) == Renewal::Unconfirmed {
            return None;
        }
        let permit = request.confirmed(entry)?;
        Some(Self {
            own_headers: Some(Box::new(policy::confirmed::own_headers(headers))),
            ..Self::refreshed(permit, false, fwd)
        })
    }

    /// Describes a stale response that is served in place of an origin error.
    pub fn stale_on_error(permit: Permit, error: &ServeError, fwd: Fwd) -> Self {
        Self {
            fwd: Some(fwd),
            origin_error: Some(error.clone()),
            ..Self::hit(permit, metrics::Outcome::Stale)
        }
    }

    /// Describes a response from a fill that the request led or joined.
    pub fn filled(permit: Permit, leads: bool, fwd: Fwd, status: StatusCode) -> Self {
        let outcome = if leads {
            metrics::Outcome::Miss
        } else {
            metrics::Outcome::Collapsed
        };
        Self {
            fwd: Some(fwd),
            fwd_status: Some(status),
            leads,
            filled: true,
            ..Self::hit(permit, outcome)
        }
    }
}

impl LookupResult {
    /// Returns the result for a miss that `filler` is to fetch.
    fn absent(filler: Filler) -> Self {
        let fwd = if filler.varies() {
            Fwd::VaryMiss
        } else {
            Fwd::UriMiss
        };
        Self::missing(FillRole::Fill(filler), fwd)
    }

    fn missing(role: FillRole, fwd: Fwd) -> Self {
        Self::Missing { role, fwd }
    }

    /// Returns the result for a stale `entry`, about which this `decision` was made.
    fn stale(
        request: &SiteRequest,
        entry: Arc<Entry>,
        role: FillRole,
        decision: Decision,
        cache: &Cache,
    ) -> Self {
        let passes = match decision {
            Decision::Serve(_) => false,
            Decision::Revalidate(_) => {
                matches!(role, FillRole::Follow(_)) && request.is_unshared_reload(cache)
            }
            Decision::Pass(reason) => {
                request.record_unsuitable(entry.clone(), reason);
                request.is_authorized() || request.is_in_passing_group(cache)
            }
        };
        if passes {
            role.leave();
            return Self::Pass(if request.is_authorized() {
                Fwd::Stale
            } else {
                Fwd::UriMiss
            });
        }
        let fwd = match decision {
            // The entry is not revalidated for this request, but the new response may replace it.
            Decision::Pass(_) => return Self::missing(role, Fwd::Stale),
            Decision::Revalidate(ValidationReason::Request) => Fwd::Request,
            Decision::Revalidate(_) | Decision::Serve(_) => Fwd::Stale,
        };
        let permit = decision
            .permit()
            .filter(|_| !request.url().is_outdated(cache, &entry));
        Self::Stale(StaleEntry {
            entry,
            role,
            fwd,
            permit,
        })
    }
}

impl Fetcher {
    /// Looks up a request's object. `in_slices` says whether a miss is to be fetched in slices. That can change during
    /// the lookup, when another request finds that the object is cacheable.
    pub(crate) async fn look_up(
        &self,
        request: &SiteRequest,
        in_slices: impl Fn() -> bool,
    ) -> LookupResult {
        let cache = &self.services.cache;
        let recipient = request.recipient();
        let query = lookup_request(request, &recipient);
        let passes = || request.is_in_passing_group(cache);
        if in_slices() && cache.is_absent(query.key) && !passes() {
            return LookupResult::MissingSlices;
        }
        let skips_fill = || passes() && !request.may_be_public_file(cache);
        // This spares a private response the fill that the lookup would start.
        if skips_fill() && cache.is_absent(query.key) && !request.cache_control.only_if_cached {
            return LookupResult::Pass(Fwd::UriMiss);
        }
        let found = cache.lookup(query).await;
        if let Lookup::Fresh(entry, _) | Lookup::Stale { entry, .. } = &found
            && self.drop_if_unusable(request, entry).await
        {
            if let Lookup::Stale { role, .. } = found {
                role.leave();
            }
            return LookupResult::Retry;
        }
        match found {
            Lookup::Fresh(entry, _)
                if request.url().is_outdated(cache, &entry) || !request.is_satisfied_by(&entry) =>
            {
                cache.forget(entry.key).await;
                LookupResult::Retry
            }
            Lookup::Fresh(entry, permit) => LookupResult::Fresh(entry, permit),
            Lookup::Unsuitable(_, PassReason::Authorization) => LookupResult::Pass(Fwd::Request),
            Lookup::Unsuitable(entry, reason) => {
                request.record_unsuitable(entry, reason);
                LookupResult::Pass(Fwd::UriMiss)
            }
            Lookup::Stale {
                entry,
                decision,
                role,
            } => LookupResult::stale(request, entry, role, decision, cache),
            Lookup::Filling(_) if passes() || request.is_unshared_reload(cache) => {
                LookupResult::Pass(Fwd::UriMiss)
            }
            Lookup::Absent(filler) if skips_fill() => {
                filler.retry_lookups();
                LookupResult::Pass(Fwd::UriMiss)
            }
            Lookup::Filling(waiter) => {
                LookupResult::missing(FillRole::Follow(waiter), Fwd::UriMiss)
            }
            Lookup::Absent(filler) if in_slices() => {
                filler.retry_lookups();
                LookupResult::MissingSlices
            }
            Lookup::Absent(filler) => LookupResult::absent(filler),
            Lookup::Pass => LookupResult::Pass(Fwd::UriMiss),
            Lookup::Unavailable => LookupResult::Unavailable,
        }
    }

    /// Drops a stored `entry` whose body is gone, or that is a slice of an earlier version. Returns whether it did.
    async fn drop_if_unusable(&self, request: &SiteRequest, entry: &Entry) -> bool {
        let cache = &self.services.cache;
        if cache.has_lost_pieces(entry) {
            Box::pin(cache.forget(entry.key)).await;
            return true;
        }
        request.object.slice.is_some() && !Box::pin(self.adopt_version(request, entry)).await
    }

    /// Makes the version of `entry` the current one of its file. Returns false, and drops the entry, if it is an earlier one.
    async fn adopt_version(&self, request: &SiteRequest, entry: &Entry) -> bool {
        let cache = &self.services.cache;
        let whole = request.object_key();
        let order = cache.adopt_version(whole, &entry.head).await;
        match order {
            VersionOrder::Older => cache.forget(entry.key).await,
            VersionOrder::Newer if request.object.slice.is_some() => cache.forget(whole).await,
            VersionOrder::Newer | VersionOrder::Same => {}
        }
        order != VersionOrder::Older
    }

    /// Checks whether `entry` is a slice, or the whole of a file that has slices here.
    fn has_slices(&self, request: &SiteRequest, entry: &Entry) -> bool {
        let is_large = entry
            .length()
            .is_some_and(|length| length > PIECE_BYTES as u64);
        request.object.slice.is_some()
            || is_large
                && self
                    .services
                    .cache
                    .has_page(cache::key::version_key(request.object.key))
    }

    /// Checks whether a fresh response for `request` is stored, as far as that can be seen without blocking.
    pub(crate) fn has_fresh(&self, request: &SiteRequest) -> bool {
        let now_ms = self.services.now();
        let headers = |_: &[_]| request.head.headers.clone();
        let entry = self
            .services
            .cache
            .find_nonblocking(request.object.key, headers, now_ms);
        entry.is_some_and(|entry| request.is_hit(&entry, now_ms))
    }

    /// Claims the right to store a response that was fetched without a lookup. Returns `None` if the object is already
    /// stored or being fetched.
    pub(crate) async fn claim(&self, request: &SiteRequest) -> Option<Filler> {
        let cache_control = CacheControl::default();
        let recipient = Recipient {
            cache_control: &cache_control,
            ..request.recipient()
        };
        let query = lookup_request(request, &recipient);
        match self.services.cache.lookup(query).await {
            Lookup::Absent(filler) => Some(filler),
            Lookup::Stale { role, .. } => {
                role.leave();
                None
            }
            _ => None,
        }
    }

    /// Starts a fill or joins the running one, and returns its outcome for this request. `stored` is the stale
    /// entry in the cache, if any.
    pub(crate) async fn fill_or_join(
        self: &Arc<Self>,
        request: &Arc<SiteRequest>,
        role: FillRole,
        stored: Option<Arc<Entry>>,
        fwd: Fwd,
    ) -> FetchResult {
        if let (FillRole::Follow(_), Some(entry)) = (&role, &stored)
            && !is_worth_waiting_for(entry)
        {
            return FetchResult::NeedsValidation(entry.clone());
        }
        let (mut fill, waiter) = self.begin_or_join(request, role, stored.as_ref());
        let leads = fill.is_some();
        let follows_credentials = !leads && waiter.start().has_credentials;
        let cache_control = if waiter.is_ready() {
            request.cache_control.clone()
        } else {
            // The response is still to come from the origin, so the client's cache directives do not restrict it.
            CacheControl::default()
        };
        let waiting = self.outcome(request, &mut fill, waiter, stored.as_deref());
        let outcome = waiting.await;
        request.record_reload(&self.services.cache, &outcome);
        if let Outcome::Shared(entry) | Outcome::Refreshed(entry) = &outcome
            && self.has_slices(request, entry)
            && !Box::pin(self.adopt_version(request, entry)).await
        {
            return FetchResult::Retry;
        }
        match outcome {
            // The response may be unshareable only because of the leader's credentials or URL spelling.
            Outcome::NotShared
                if !leads && request.is_outside_passing_group(&self.services.cache) =>
            {
                FetchResult::Retry
            }
            Outcome::Shared(entry) => {
                let status = entry.head.status;
                let delivery = |permit| DeliveryInfo::filled(permit, leads, fwd, status);
                self.check_filled(request, &cache_control, entry, leads, delivery)
            }
            Outcome::Refreshed(entry) => {
                let delivery = |permit| DeliveryInfo::refreshed(permit, leads, fwd);
                self.check_filled(request, &cache_control, entry, leads, delivery)
            }
            Outcome::Retry | Outcome::NotShared => {
                let response = match fill {
                    Some(fill) => fill
                        .private_response()
                        .await
                        .map(|response| Box::new(self.collect_slices(request, response))),
                    None => None,
                };
                match (outcome, response) {
                    (Outcome::Retry, None) => FetchResult::Retry,
                    (_, response) => FetchResult::Private(response),
                }
            }
            Outcome::Failed(error) => match stored {
                Some(entry) if let Some(permit) = request.fallback(&entry, self.services.now()) => {
                    FetchResult::StaleOnError(entry, permit, error)
                }
                // The error may be that visitor's own.
                _ if follows_credentials && request.goes_alone() => FetchResult::Private(None),
                _ if follows_credentials => FetchResult::Retry,
                // The refusal was the leader's, and this request may fare better.
                _ if error.kind == Kind::OriginOverloaded
                    && !leads
                    && !request.may_be_challenged() =>
                {
                    FetchResult::Retry
                }
                _ => FetchResult::Failed(error),
            },
        }
    }

    /// Returns the result for the `entry` that a fill has stored or refreshed.
    fn check_filled(
        &self,
        request: &SiteRequest,
        cache_control: &CacheControl,
        entry: Arc<Entry>,
        leads: bool,
        delivery: impl FnOnce(Permit) -> DeliveryInfo,
    ) -> FetchResult {
        let own_headers = request.progress.take_own_headers().filter(|_| leads);
        if own_headers.is_some()
            && let Some(permit) = request.confirmed(&entry)
        {
            return FetchResult::Entry(
                entry,
                DeliveryInfo {
                    own_headers,
                    ..delivery(permit)
                },
            );
        }
        let now_ms = self.services.now();
        let decision = if leads {
            request.decide_fetched(&entry.head)
        } else {
            request.decide_joined(&entry, cache_control, now_ms)
        };
        match decision {
            // The request's own response will not be shared either, so it need not wait for further fills.
            Decision::Pass(PassReason::Credentials) if !entry.head.freshness.is_shareable() => {
                FetchResult::Private(None)
            }
            Decision::Pass(_) => FetchResult::Retry,
            _ if let Provenance::Shield(shield, Some(failure)) = &entry.from
                && let Some(permit) = request.fallback(&entry, now_ms) =>
            {
                let error =
                    ServeError::new(*failure, format!("shield {shield} has only a stale copy"));
                FetchResult::StaleOnError(entry, permit, error)
            }
            Decision::Revalidate(_) => FetchResult::NeedsValidation(entry),
            Decision::Serve(permit) => FetchResult::Entry(entry, delivery(permit)),
        }
    }

    /// Starts the fill if this request leads it, otherwise joins it.
    fn begin_or_join(
        self: &Arc<Self>,
        request: &Arc<SiteRequest>,
        role: FillRole,
        stored: Option<&Arc<Entry>>,
    ) -> (Option<RunningFill>, FillWaiter) {
        match role {
            FillRole::Follow(waiter) => (None, waiter),
            FillRole::Fill(filler) => {
                let waiter = filler.follow();
                request.open_interim();
                let method = request.head.method.clone();
                let fill = self.begin_fill(filler, request, stored.cloned(), method);
                (Some(fill), waiter)
            }
        }
    }

    /// Waits for the outcome of this request's fill, or of the one it has joined. If `stored` may be served
    /// instead, the wait is shorter than the origin's timeout, and the fetch continues in the background.
    async fn outcome(
        &self,
        request: &SiteRequest,
        fill: &mut Option<RunningFill>,
        waiter: FillWaiter,
        stored: Option<&Entry>,
    ) -> Outcome {
        let outcome = async {
            match fill {
                Some(fill) => fill.outcome(waiter).await,
                None => self.follow(request, waiter).await,
            }
        };
        let is_fallback = |stored: &&Entry| request.fallback(stored, self.services.now()).is_some();
        let Some(stored) = stored.filter(is_fallback) else {
            return outcome.await;
        };
        if let Some((error, _)) = self
            .outages
            .unreachable(&request.site().name, request.origins())
        {
            let in_time = timeout(OUTAGE_WAIT_MAX, outcome).await;
            return in_time.unwrap_or(Outcome::Failed(error));
        }
        // A long poll is slow by design, and an old error is no better than a late page.
        let head = &stored.head;
        if policy::is_made_for_each_request(&head.freshness, &head.headers)
            || head.status >= StatusCode::BAD_REQUEST
        {
            return outcome.await;
        }
        let in_time = timeout(STALE_WAIT_MAX, outcome).await;
        in_time.unwrap_or_else(|_| {
            let detail = format!("no response within {} s", STALE_WAIT_MAX.as_secs());
            Outcome::Failed(ServeError::new(Kind::Timeout, detail))
        })
    }

    /// Waits for the outcome of another request's fill. If the response may be personal, the wait is short.
    async fn follow(&self, request: &SiteRequest, waiter: FillWaiter) -> Outcome {
        let start = waiter.start();
        if !request.may_await_personal_response(start) {
            return waiter.outcome().await;
        }
        let deadline = start.at + timeouts::PERSONAL_WAIT.get();
        match timeout_at(deadline, waiter.outcome()).await {
            Ok(outcome) => outcome,
            Err(_) if request.has_credentials() => Outcome::NotShared,
            Err(_) => {
                let cache = &self.services.cache;
                cache.cancel_fills_with_credentials(request.object.key);
                Outcome::Retry
            }
        }
    }
}

impl SiteRequest {
    /// Checks whether the response of a fill may be only for its leader, or this request's only for itself. Either may be a
    /// long poll or a slow account page.
    fn may_await_personal_response(&self, fill: FillStart) -> bool {
        let is_shareable = fill.replaces_shared
            || self.is_for_shared_bytes()
            || credentials::names_static_file(self.head.uri.path(), &self.rules);
        !is_shareable && (fill.has_credentials || self.has_credentials())
    }

    /// Checks whether the request goes to the origin by itself after another's has failed. Otherwise each round would make
    /// it wait for one more visitor's error.
    fn goes_alone(&self) -> bool {
        self.has_credentials() && !self.is_for_shared_bytes()
    }

    /// Checks whether the request is for a slice or a confirmed body, which are the same for all who may have them.
    fn is_for_shared_bytes(&self) -> bool {
        self.object.slice.is_some() || self.rules.confirmed.is_some()
    }
}

fn lookup_request<'a>(request: &'a SiteRequest, recipient: &'a Recipient<'a>) -> LookupRequest<'a> {
    LookupRequest {
        key: request.object.key,
        recipient,
        purge_check: request,
        now_ms: request.validity.now_ms,
    }
}

/// Checks whether waiting for another request's revalidation of `entry` can save an origin request or a large download.
fn is_worth_waiting_for(entry: &Entry) -> bool {
    let freshness = &entry.head.freshness;
    // A file that was too new for a guessed lifetime gets one now.
    let may_become_fresh = freshness.basis == Basis::Heuristic && !freshness.no_cache;
    let is_large = entry
        .length()
        .is_none_or(|length| length > PIECE_BYTES as u64);
    !policy::is_made_for_each_request(freshness, &entry.head.headers)
        && (freshness.is_ever_reusable() || may_become_fresh || is_large)
}
