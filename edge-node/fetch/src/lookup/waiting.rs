//! A request's wait for the fill that it leads or has joined, and the meaning of that fill's outcome for the request.

use std::{sync::Arc, time::Duration};

use cache::{
    FillOutcome, FillRole, FillStart, FillWaiter, Filler,
    entry::{Entry, Provenance},
    key,
    policy::{self, Basis, CacheControl, credentials},
    sharing::{Decision, PassReason},
};
use http::{HeaderMap, StatusCode, header};
use object::manifest::PIECE_BYTES;
use runtime::request_error::{Kind, ServeError};
use tokio::time::{timeout, timeout_at};
use upstream::origin::OriginError;
use wire::timeouts;

use super::{Found, Search, delivery::DeliveryInfo};
use crate::{
    fill::{
        Fill,
        running_fill::{Own, RunningFill},
    },
    request::SiteRequest,
};

/// How long a request for a stale object waits for an origin that was unreachable last time. A refused connection, or a
/// response from a recovered origin, usually takes less.
const OUTAGE_WAIT_MAX: Duration = Duration::from_millis(100);
/// How long a request for a stale object waits for an origin with no known outage: longer than most pages take, and
/// about as long as people will wait.
const STALE_WAIT_MAX: Duration = Duration::from_secs(5);

/// A request's part in a fill.
struct Participation {
    /// Whether the request leads the fill.
    leads: bool,
    /// Whether another request with credentials leads it.
    follows_credentials: bool,
    /// Whether the fill had its outcome before the request arrived, so that the client's cache directives apply to it.
    is_late: bool,
}

impl Search<'_> {
    /// Starts the fill of the object, or the revalidation of the `stale` one.
    pub(crate) fn begin_fill(&self, filler: Filler, stale: Option<Arc<Entry>>) -> RunningFill {
        match self.fetcher.admission.fill_slot() {
            Ok(slot) => {
                Fill::new(self.fetcher, filler, self.request, &self.miss, slot).fetch(stale)
            }
            Err(error) => {
                filler.fail(error);
                RunningFill::default()
            }
        }
    }

    /// Starts a fill or joins the running one. `stale` is the stored object, if any. Returns `None` if the lookup must be
    /// repeated.
    ///
    /// # Errors
    ///
    /// The fill fails, and no stale object may be served instead.
    pub(crate) async fn fill_or_join(
        &self,
        role: FillRole,
        stale: Option<Arc<Entry>>,
    ) -> Result<Option<Found>, ServeError> {
        let request = self.request;
        let cache = &self.fetcher.services.cache;
        let (fill, waiter) = match (role, &stale) {
            (FillRole::Follow(_), Some(entry)) if !is_worth_waiting_for(entry) => {
                return Ok(stale.map(Found::Unvalidated));
            }
            (FillRole::Follow(waiter), _) => (None, waiter),
            (FillRole::Fill(filler), _) => {
                let waiter = filler.follow();
                request.open_interim();
                (Some(self.begin_fill(filler, stale.clone())), waiter)
            }
        };
        let part = Participation {
            leads: fill.is_some(),
            follows_credentials: fill.is_none() && waiter.start().has_credentials,
            is_late: waiter.is_ready(),
        };
        let (outcome, own) = self.outcome(fill, waiter, stale.as_deref()).await;
        request.record_reload(cache, &outcome);
        let own_headers = match own {
            Own::Response(response) => return Ok(Some(Found::Private(response))),
            Own::Headers(headers) => Some(headers),
            Own::Nothing => None,
        };
        let is_renewed = matches!(outcome, FillOutcome::Refreshed(_));
        match outcome {
            FillOutcome::Shared(entry) | FillOutcome::Refreshed(entry) => {
                if self.has_slices(&entry) && !Box::pin(self.adopt_version(&entry)).await {
                    return Ok(None);
                }
                Ok(self.after_entry(entry, is_renewed, own_headers, &part))
            }
            FillOutcome::Retry => Ok(None),
            // The response may be unshareable only because of the leader's credentials or URL spelling.
            FillOutcome::NotShared if !part.leads && request.is_outside_passing_group(cache) => {
                Ok(None)
            }
            FillOutcome::NotShared => Ok(Some(Found::Pass)),
            FillOutcome::Failed(error) => self.after_failure(error, stale, &part),
        }
    }

    /// Waits for the outcome of this request's `fill`, or of the one it has joined. If `stale` may be served instead, the
    /// wait is shorter than the origin's timeout, and the fill continues in the background.
    async fn outcome(
        &self,
        fill: Option<RunningFill>,
        waiter: FillWaiter,
        stale: Option<&Entry>,
    ) -> (FillOutcome, Own) {
        let outcome = async {
            match fill {
                Some(fill) => fill.outcome(waiter).await,
                None => (self.follow(waiter).await, Own::Nothing),
            }
        };
        let Some((wait_max, error)) = stale.and_then(|stale| self.patience(stale)) else {
            return outcome.await;
        };
        let in_time = timeout(wait_max, outcome).await;
        in_time.unwrap_or((FillOutcome::Failed(error), Own::Nothing))
    }

    /// Returns how long the request waits before it gets `stale`, and the error that this then replaces; `None` if it
    /// waits for as long as the fill takes.
    fn patience(&self, stale: &Entry) -> Option<(Duration, ServeError)> {
        let request = self.request;
        request.fallback(stale, self.fetcher.services.now())?;
        let outages = &self.fetcher.outages;
        if let Some((error, _)) = outages.unreachable(&request.site().name, request.origins()) {
            return Some((OUTAGE_WAIT_MAX, error));
        }
        // A long poll is slow by design, and an old error is no better than a late page.
        let head = &stale.head;
        if policy::is_made_for_each_request(&head.freshness, &head.headers)
            || head.status >= StatusCode::BAD_REQUEST
        {
            return None;
        }
        let detail = format!("no response within {} s", STALE_WAIT_MAX.as_secs());
        Some((STALE_WAIT_MAX, ServeError::new(Kind::Timeout, detail)))
    }

    /// Waits for the outcome of another request's fill. If the response may be personal, the wait is short.
    async fn follow(&self, waiter: FillWaiter) -> FillOutcome {
        let request = self.request;
        let start = waiter.start();
        if !request.may_await_personal_response(start) {
            return waiter.outcome().await;
        }
        let deadline = start.at + timeouts::PERSONAL_WAIT.get();
        match timeout_at(deadline, waiter.outcome()).await {
            Ok(outcome) => outcome,
            Err(_) if request.has_credentials() => FillOutcome::NotShared,
            Err(_) => {
                let cache = &self.fetcher.services.cache;
                cache.cancel_fills_with_credentials(request.object.key);
                FillOutcome::Retry
            }
        }
    }

    /// Checks whether `entry` is a slice, or the whole of a file that has slices here.
    fn has_slices(&self, entry: &Entry) -> bool {
        let is_large = entry
            .length()
            .is_some_and(|length| length > PIECE_BYTES as u64);
        self.request.object.slice.is_some()
            || is_large
                && self
                    .fetcher
                    .services
                    .cache
                    .has_page(key::version_key(self.request.object.key))
    }

    /// Decides whether the `entry` that a fill has stored or renewed serves the request. The origin has sent
    /// `own_headers` for this very request.
    fn after_entry(
        &self,
        entry: Arc<Entry>,
        is_renewed: bool,
        own_headers: Option<Box<HeaderMap>>,
        part: &Participation,
    ) -> Option<Found> {
        let request = self.request;
        let fwd = self.miss.fwd;
        let status = entry.head.status;
        let delivery = |permit| {
            if is_renewed {
                DeliveryInfo::refreshed(permit, part.leads, fwd)
            } else {
                DeliveryInfo::filled(permit, part.leads, fwd, status)
            }
        };
        if own_headers.is_some()
            && let Some(permit) = request.confirmed(&entry)
        {
            let delivery = DeliveryInfo {
                own_headers,
                ..delivery(permit)
            };
            return Some(Found::Entry(entry, delivery));
        }
        let now_ms = self.fetcher.services.now();
        let decision = if part.leads {
            request.decide_fetched(&entry.head)
        } else if part.is_late {
            request.decide_joined(&entry, &request.cache_control, now_ms)
        } else {
            request.decide_joined(&entry, &CacheControl::default(), now_ms)
        };
        Some(match decision {
            // The request's own response will not be shared either, so it need not wait for further fills.
            Decision::Pass(PassReason::Credentials) if !entry.head.freshness.is_shareable() => {
                Found::Pass
            }
            Decision::Pass(_) => return None,
            _ if let Provenance::Shield(shield, Some(failure)) = &entry.from
                && let Some(permit) = request.fallback(&entry, now_ms) =>
            {
                let error =
                    ServeError::new(*failure, format!("shield {shield} has only a stale copy"));
                Found::Entry(entry, DeliveryInfo::stale_on_error(permit, &error, fwd))
            }
            Decision::Revalidate(_) => Found::Unvalidated(entry),
            Decision::Serve(permit) => Found::Entry(entry, delivery(permit)),
        })
    }

    /// Decides whether the request gets the `error` of a fill, the `stale` object, or another try.
    fn after_failure(
        &self,
        error: ServeError,
        stale: Option<Arc<Entry>>,
        part: &Participation,
    ) -> Result<Option<Found>, ServeError> {
        let request = self.request;
        if let Some(entry) = stale
            && let Some(permit) = request.fallback(&entry, self.fetcher.services.now())
        {
            let delivery = DeliveryInfo::stale_on_error(permit, &error, self.miss.fwd);
            return Ok(Some(Found::Entry(entry, delivery)));
        }
        // The fill has dropped the origin's error page for a stale copy that this request cannot use.
        if error.kind == Kind::BadResponse && error.cause::<OriginError>().is_none() {
            return Ok(Some(Found::Pass));
        }
        // The error may be the leader's own.
        if part.follows_credentials {
            return Ok(request.goes_alone().then_some(Found::Pass));
        }
        // The refusal was the leader's, and this request may fare better.
        if error.kind == Kind::OriginOverloaded && !part.leads && !request.may_be_challenged() {
            return Ok(None);
        }
        Err(error)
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

    /// Checks whether the request looks like one for a file, and not for a page or an API.
    pub(crate) fn is_for_file(&self) -> bool {
        self.is_for_shared_bytes()
            || self.head.headers.contains_key(header::RANGE)
            || credentials::names_static_file(self.head.uri.path(), &self.rules)
    }

    /// Checks whether the request is for a slice or a confirmed body, which are the same for all who may have them.
    pub(crate) fn is_for_shared_bytes(&self) -> bool {
        self.object.slice.is_some() || self.rules.confirmed.is_some()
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
