//! Cache lookup for a request, and the outcome of the fill that the request starts or joins. Only this file interprets
//! lookup results, for visitors, for nodes that use this one as their shield, and for prefetches. Each caller has its
//! own policy: a visitor may get a stale object at once, a node gets a refusal instead, and a prefetch yields to all
//! other work.
//!
//! A prefetch reads the outcome of its fill itself, because it waits for the end of the body and delivers nothing.

use std::{sync::Arc, time::Duration};

use cache::{
    Cache, FillRole, FillWaiter, Filler, Lookup, LookupRequest, Outcome,
    deliver::cache_status::Fwd,
    entry::Entry,
    policy::{self, CacheControl, Reuse, ValidationReason, media::Mark},
    vary,
};
use http::{HeaderMap, Response, StatusCode};
use runtime::request_error::{Kind, ServeError};
use state::metrics;
use tokio::time::timeout;
use upstream::origin::OriginBody;

use super::{
    fill::{Fetcher, running_fill::RunningFill},
    request::SiteRequest,
};

/// Maximum number of cache lookups per request. A request starts over if the entry or fill it found does not suit it.
pub(crate) const ROUNDS_MAX: usize = 4;

/// How long a request for a stale object waits for an origin that did not respond last time. A refused connection, or a
/// response from a recovered origin, usually takes less.
const OUTAGE_WAIT_MAX: Duration = Duration::from_millis(100);
/// How long a request for a stale object waits for an origin with no known outage: longer than most pages take, and
/// about as long as people will wait.
const STALE_WAIT_MAX: Duration = Duration::from_secs(5);

/// The result of a cache lookup.
pub(crate) enum LookupResult {
    /// An object that may be used as it is.
    Fresh(Arc<Entry>),
    /// An object that must be revalidated.
    Stale(StaleEntry),
    /// A miss, or a partial object that lacks the requested bytes. The object, or the rest of it, must be fetched.
    Missing {
        /// The partial object, if one is stored.
        part: Option<Arc<Entry>>,
        /// Whether this request leads the fill or waits for it.
        role: FillRole,
        /// The reason for `Cache-Status`.
        fwd: Fwd,
    },
    /// A miss that is served from slices. No fill is registered for the whole object, so that no request waits for one
    /// that never starts.
    MissingSlices(Option<Arc<Entry>>),
    /// The stored object was outdated or has just changed. Repeat the lookup.
    Retry,
    /// The last response was not shareable, or the stored one does not suit this request. The request goes to the
    /// origin without coalescing.
    Pass,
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
    /// Whether a visitor may be served the object during revalidation.
    pub is_usable: bool,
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
    StaleOnError(Arc<Entry>, ServeError),
    /// The fill failed, and there is no fallback.
    Failed(ServeError),
}

/// The way a request obtained its entry, for metrics and `Cache-Status`.
pub struct DeliveryInfo {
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
    pub fn hit(outcome: metrics::Outcome) -> Self {
        Self {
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
    pub fn refreshed(leads: bool, fwd: Fwd) -> Self {
        Self {
            outcome: metrics::Outcome::Revalidated,
            ..Self::filled(leads, fwd, StatusCode::NOT_MODIFIED)
        }
    }

    /// Describes a stale response that is served in place of an origin error.
    pub fn stale_on_error(error: &ServeError, fwd: Fwd) -> Self {
        Self {
            fwd: Some(fwd),
            origin_error: Some(error.clone()),
            ..Self::hit(metrics::Outcome::Stale)
        }
    }

    /// Describes a response that was fetched ahead of this request, and held for it.
    pub(crate) fn held(entry: &Entry, own_headers: Option<Box<HeaderMap>>) -> Self {
        Self {
            own_headers,
            ..Self::filled(true, Fwd::UriMiss, entry.head.status)
        }
    }

    /// Describes a response from a fill that the request led or joined.
    pub fn filled(leads: bool, fwd: Fwd, status: StatusCode) -> Self {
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
            ..Self::hit(outcome)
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
        Self::missing(None, FillRole::Fill(filler), fwd)
    }

    fn missing(part: Option<Arc<Entry>>, role: FillRole, fwd: Fwd) -> Self {
        Self::Missing { part, role, fwd }
    }

    /// Returns the result for a stale `entry`. `must_revalidate` is the reason why it may not be served meanwhile.
    fn stale(
        request: &SiteRequest,
        entry: Arc<Entry>,
        role: FillRole,
        must_revalidate: Option<ValidationReason>,
        cache: &Cache,
    ) -> Self {
        Self::Stale(StaleEntry {
            fwd: match must_revalidate {
                Some(ValidationReason::Request) => Fwd::Request,
                Some(ValidationReason::Stale | ValidationReason::NoCache) | None => Fwd::Stale,
            },
            is_usable: must_revalidate.is_none()
                && !request.url().is_outdated(cache, &entry)
                && !request.may_differ_from(&entry.head),
            entry,
            role,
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
        let query = self.lookup_request(request);
        let passes = || request.is_in_passing_group(cache);
        if in_slices() && cache.is_absent(query.key) && !passes() {
            return LookupResult::MissingSlices(None);
        }
        let pass = || {
            if request.cache_control.only_if_cached {
                LookupResult::Unavailable
            } else {
                LookupResult::Pass
            }
        };
        match cache.lookup(query).await {
            Lookup::Fresh(entry) if request.url().is_outdated(cache, &entry) => {
                cache.forget(entry.key).await;
                LookupResult::Retry
            }
            Lookup::Fresh(entry) if !request.accepts(&entry) => pass(),
            Lookup::Fresh(entry) if request.is_satisfied_by(&entry) => LookupResult::Fresh(entry),
            Lookup::Fresh(part) if in_slices() => LookupResult::MissingSlices(Some(part)),
            Lookup::Fresh(part) => match cache.claim_rest(query, &part).await {
                Some(role) => LookupResult::missing(Some(part), role, Fwd::Partial),
                None => LookupResult::Retry,
            },
            // The stale entry does not suit this request's credentials or URL spelling, so it is not revalidated, but the
            // new response may replace it.
            Lookup::Stale { entry, role, .. } if !request.accepts(&entry) => {
                if request.cache_control.only_if_cached || passes() {
                    role.leave();
                    return pass();
                }
                LookupResult::missing(None, role, Fwd::Stale)
            }
            Lookup::Stale {
                role: FillRole::Follow(_),
                must_revalidate: Some(_),
                ..
            } if request.is_unshared_reload(cache) => LookupResult::Pass,
            Lookup::Stale {
                entry,
                must_revalidate,
                role,
            } => LookupResult::stale(request, entry, role, must_revalidate, cache),
            Lookup::Filling(_) if passes() || request.is_unshared_reload(cache) => {
                LookupResult::Pass
            }
            Lookup::Absent(filler) if passes() && !request.may_be_public_file(cache) => {
                filler.retry_lookups();
                LookupResult::Pass
            }
            Lookup::Filling(waiter) => {
                LookupResult::missing(None, FillRole::Follow(waiter), Fwd::UriMiss)
            }
            Lookup::Absent(filler) if in_slices() => {
                filler.retry_lookups();
                LookupResult::MissingSlices(None)
            }
            Lookup::Absent(filler) => LookupResult::absent(filler),
            Lookup::Pass => LookupResult::Pass,
            Lookup::Unavailable => LookupResult::Unavailable,
        }
    }

    /// Checks whether a fresh response for `request` is stored, as far as that can be seen without blocking.
    pub(crate) fn has_fresh(&self, request: &SiteRequest) -> bool {
        let now_ms = self.services.now();
        let headers = |_: &[_]| request.head.headers.clone();
        let entry = self
            .services
            .cache
            .find_nonblocking(request.object.key, headers, now_ms);
        entry.is_some_and(|entry| {
            entry.head.freshness.is_fresh(now_ms) && request.is_unpurged(&entry)
        })
    }

    /// Claims the right to store a response that was fetched without a lookup. Returns `None` if the object is already
    /// stored or being fetched.
    pub(crate) async fn claim(&self, request: &SiteRequest) -> Option<Filler> {
        let cache_control = CacheControl::default();
        let query = LookupRequest {
            cache_control: &cache_control,
            ..self.lookup_request(request)
        };
        match self.services.cache.lookup(query).await {
            Lookup::Absent(filler) => Some(filler),
            Lookup::Stale { role, .. } => {
                role.leave();
                None
            }
            _ => None,
        }
    }

    fn lookup_request<'a>(&self, request: &'a SiteRequest) -> LookupRequest<'a> {
        LookupRequest {
            key: request.object.key,
            headers: &request.head.headers,
            cache_control: &request.cache_control,
            rules: &request.rules,
            purge_check: request,
            now_ms: request.validity.now_ms,
        }
    }

    /// Starts a fill or joins the running one, and returns its outcome for this request. `stored` is the stale or
    /// partial entry in the cache, if any.
    pub(crate) async fn fill_or_join(
        self: &Arc<Self>,
        request: &Arc<SiteRequest>,
        role: FillRole,
        stored: Option<Arc<Entry>>,
        fwd: Fwd,
    ) -> FetchResult {
        let (mut fill, waiter) = self.begin_or_join(request, role, stored.as_ref());
        let leads = fill.is_some();
        let cache_control = if waiter.is_ready() {
            request.cache_control.clone()
        } else {
            // The response is still to come from the origin, so the client's cache directives do not restrict it.
            CacheControl::default()
        };
        let waiting = self.outcome(request, &mut fill, waiter, stored.as_deref());
        let outcome = waiting.await;
        let own_headers = request.progress.take_own_headers();
        request.record_reload(&self.services.cache, &outcome);
        match outcome {
            // The response is for the same URL, but for a different variant than this request selects.
            Outcome::Shared(entry)
                if !vary::matches(&entry.head.selected_by, &request.head.headers) =>
            {
                FetchResult::Retry
            }
            // The response may be unshareable only because of the leader's credentials or URL spelling.
            Outcome::NotShared
                if !leads && request.is_outside_passing_group(&self.services.cache) =>
            {
                FetchResult::Retry
            }
            Outcome::Shared(entry) => {
                let mut delivery = DeliveryInfo::filled(leads, fwd, entry.head.status);
                delivery.own_headers = own_headers;
                self.check_filled(request, &cache_control, entry, delivery)
            }
            Outcome::Refreshed(entry) => {
                let mut delivery = DeliveryInfo::refreshed(leads, fwd);
                delivery.own_headers = own_headers;
                self.check_filled(request, &cache_control, entry, delivery)
            }
            Outcome::Retry | Outcome::NotShared => {
                let response = match fill {
                    Some(fill) => fill.private_response().await.map(Box::new),
                    None => None,
                };
                match (outcome, response) {
                    (Outcome::Retry, None) => FetchResult::Retry,
                    (_, response) => FetchResult::Private(response),
                }
            }
            Outcome::Failed(error) => match stored {
                Some(entry) if request.may_serve_on_error(&entry, self.services.now()) => {
                    FetchResult::StaleOnError(entry, error)
                }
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

    /// Decides whether the `entry` that a fill has stored or refreshed may serve this request.
    fn check_filled(
        &self,
        request: &SiteRequest,
        cache_control: &CacheControl,
        entry: Arc<Entry>,
        delivery: DeliveryInfo,
    ) -> FetchResult {
        // A fill that this request joined may have started before a purge that preceded the request.
        if !request.may_reuse(&entry.head) || !delivery.leads && !request.is_unpurged(&entry) {
            return FetchResult::Retry;
        }
        let now_ms = self.services.now();
        // A response that left the origin stale is no sign of an error, so a waiter must validate it.
        let has_aged = entry.head.freshness.is_fresh(entry.head.fetched_at);
        if delivery.is_fetched()
            && delivery.own_headers.is_none()
            && entry.is_stale_from_shield(now_ms)
            && (delivery.leads || has_aged && request.may_serve_on_error(&entry, now_ms))
        {
            let error = ServeError::new(Kind::Unreachable, "a shield has only a stale copy");
            return FetchResult::StaleOnError(entry, error);
        }
        if !delivery.leads && !self.may_reuse_coalesced(request, cache_control, &entry) {
            return FetchResult::NeedsValidation(entry);
        }
        FetchResult::Entry(entry, delivery)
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
                None => waiter.outcome().await,
            }
        };
        // A partial object cannot serve as a fallback.
        let stored = stored.filter(|stored| stored.head.part.is_none());
        if !stored.is_some_and(|stored| request.may_serve_on_error(stored, self.services.now())) {
            return outcome.await;
        }
        let outages = &self.outages;
        let site = &request.site().name;
        if let Some((error, _)) = outages.unresponsive(site) {
            let in_time = timeout(OUTAGE_WAIT_MAX, outcome).await;
            return in_time.unwrap_or(Outcome::Failed(error));
        }
        // For a visitor with credentials, wait for the origin rather than serve the page cached for guests.
        if stored.is_some_and(|stored| request.may_differ_from(&stored.head)) {
            return outcome.await;
        }
        let in_time = timeout(STALE_WAIT_MAX, outcome).await;
        in_time.unwrap_or_else(|_| {
            let detail = format!("no response within {} s", STALE_WAIT_MAX.as_secs());
            let error = ServeError::new(Kind::Timeout, detail);
            outages.failed(site, &error);
            Outcome::Failed(error)
        })
    }

    /// Checks whether a response fetched for another request may serve this one, whose cache directives are
    /// `cache_control`, without revalidation (RFC 9111 §4).
    fn may_reuse_coalesced(
        &self,
        request: &SiteRequest,
        cache_control: &CacheControl,
        entry: &Entry,
    ) -> bool {
        let head = &entry.head;
        // The short lifetime of a live playlist may end on its way here. Another trip would not bring a newer one sooner.
        let is_live = || {
            head.freshness.is_shareable() && matches!(Mark::of(&head.headers), Some(Mark::Live(..)))
        };
        !request.may_differ_from(head)
            && match policy::reuse(
                &head.freshness,
                cache_control,
                &request.rules,
                self.services.now(),
            ) {
                Reuse::Fresh | Reuse::StaleWhileRevalidate | Reuse::StaleAccepted => true,
                Reuse::Validate(_) | Reuse::Unavailable => is_live(),
            }
    }
}
