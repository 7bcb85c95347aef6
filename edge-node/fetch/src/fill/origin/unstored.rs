//! Responses that are not stored. Such a response goes to the request that led the fill, and determines what the
//! waiting requests do.

use bytes::Bytes;
use cache::{
    Filler, deliver,
    entry::Entry,
    policy::{
        self, UnstorableReason,
        part::{Extent, Part},
        refusals::Refusal,
        validator,
        version::Version,
    },
};
use cluster::object::manifest::PIECE_BYTES;
use futures_util::TryStreamExt as _;
use http::{HeaderMap, Method, Response, StatusCode, header};
use http_body::Frame;
use state::Moment;
use upstream::{
    origin::{OriginBody, is_event_stream},
    shield::route::ShieldTarget,
};

use super::{FetchingShield, StorableRange, fail_with, response::StoreDecision};
use crate::{
    fill::Fetcher,
    request::{SiteRequest, progress::LeaderSender},
};

/// The conclusion about a URL that can be drawn from a response that is not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Finding {
    /// The URL is cacheable, but the visitor did not request the whole object.
    Cacheable,
    /// The URL is not cacheable, and the next response is unlikely to differ.
    Uncacheable,
    /// The response says nothing about cacheability: the visitor's own precondition or range failed.
    FailedSelection,
    /// The response says nothing about whether the URL is cacheable for later requests or other visitors.
    Unknown,
}

impl Fetcher {
    /// Handles the response that `shield` got from the origin for this request, and that is not stored here. `stale` is
    /// the stored copy.
    pub(crate) async fn pass_from_shield(
        &self,
        mut filler: Filler,
        request: &SiteRequest,
        mut response: Response<OriginBody>,
        shield: &ShieldTarget,
        stale: Option<&Entry>,
        leader: LeaderSender,
    ) {
        let status = response.status();
        let now_ms = self.services.now();
        let has_fallback = stale.is_some_and(|entry| request.fallback(entry, now_ms).is_some());
        (response.extensions_mut()).insert(FetchingShield(shield.id.clone()));
        if policy::is_error(status) && (has_fallback || filler.has_rescue()) {
            return fail_with(filler, request, response, leader);
        }
        let is_replaced =
            |entry: &Entry| Version::of(&entry.head.headers) != Version::of(response.headers());
        if status == StatusCode::PARTIAL_CONTENT && stale.is_some_and(is_replaced) {
            filler.forget_stored().await;
        }
        let invalidation = &self.invalidation;
        let moment = Moment::unknown(now_ms);
        (invalidation.withdraw(request, status, moment, Some(&mut filler), Some(&shield.id))).await;
        let decision = self.store_decision(request, &response, moment);
        let passing =
            self.leave_unstored(filler, request, response, decision, leader, Some(shield));
        passing.await;
    }

    /// Gives `response`, which came from the origin or through `shield`, to the request that led the fill, and ends or
    /// continues the fill for the others.
    pub(super) async fn leave_unstored(
        &self,
        mut filler: Filler,
        request: &SiteRequest,
        mut response: Response<OriginBody>,
        decision: StoreDecision,
        leader: LeaderSender,
        shield: Option<&ShieldTarget>,
    ) {
        let cache = &self.services.cache;
        let key = request.object.key;
        let status = response.status();
        let finding = if request.is_authorized() {
            Finding::Unknown
        } else {
            decision.finding(status, request.object.slice.is_some())
        };
        let is_newly_cacheable = finding == Finding::Cacheable && !cache.is_cacheable(key);
        if is_newly_cacheable {
            cache.mark_cacheable(key);
        }
        let is_sliced = (status == StatusCode::PARTIAL_CONTENT || decision.exceeds_only_disk())
            && Box::pin(self.start_slicing(request, &mut response, &decision)).await;
        if finding == Finding::Cacheable && status == StatusCode::PARTIAL_CONTENT {
            let is_growing =
                |part: Part| self.viewers.is_growing(key, part.of, self.services.now());
            if request.fills_whole()
                && !is_sliced
                && !Part::of(response.headers()).is_some_and(is_growing)
            {
                // A takedown by hash can be checked only on the whole body, so if the site has any, the client waits
                // for the whole object instead of getting this 206.
                if request.site.takedowns.has_hashes() {
                    drop((leader, response));
                } else {
                    let _ = leader.send(response);
                }
                return self.fetch_whole(filler, request, shield).await;
            }
            if decision.is_for_slices {
                return filler.retry_lookups();
            }
        }
        if let Some(refusal) = self.refusal(request, &response, &decision) {
            self.refusals.record(key, refusal);
        }
        // A page that has moved must not be served stale, whichever spelling of its URL was requested.
        let is_outdated = match decision.storable {
            Err(UnstorableReason::Spelling) => status.is_success() || status.is_redirection(),
            Err(_) => finding == Finding::Uncacheable && !status.is_client_error(),
            Ok(_) => false,
        };
        if is_outdated && let Err(reason) = decision.storable {
            (self.invalidation)
                .drop_outdated(request, decision.status, reason, &mut filler)
                .await;
        }
        if let Some(slice) = request.object.slice
            && finding == Finding::Uncacheable
            && status.is_success()
        {
            self.disable_slicing(slice.whole);
        }
        let is_for_group = finding != Finding::FailedSelection
            && (decision.storable)
                .is_err_and(|reason| request.start_group_pass(cache, reason, &response));
        // Send the response before publishing the fill's outcome, so that the leading request finds it. Its client may
        // be gone.
        let _ = leader.send(response);
        if is_newly_cacheable || is_sliced || finding == Finding::FailedSelection {
            // One of the waiting requests starts a new fill for a response that can be stored.
            filler.retry_lookups()
        } else {
            filler.not_shared(finding == Finding::Uncacheable && !is_for_group)
        }
    }

    /// Decides whether a file is cached in slices, and records that for the next requests. `response` is the 206 for a
    /// visitor's own range, or a whole file that does not fit on the disk.
    async fn start_slicing(
        &self,
        request: &SiteRequest,
        response: &mut Response<OriginBody>,
        decision: &StoreDecision,
    ) -> bool {
        let cache = &self.services.cache;
        let key = request.object.key;
        let headers = response.headers();
        let Ok(freshness) = decision.storable else {
            return false;
        };
        let length = if decision.exceeds_only_disk() {
            if !freshness.is_shareable() || !request.can_continue_in_slices(response) {
                return false;
            }
            cache.mark_cacheable(key);
            decision.length.unwrap_or(0)
        } else if !decision.is_selection || decision.excess_length().is_some() {
            return false;
        } else if let Extent::Part(part) = &decision.extent {
            part.of
        } else {
            // A response with several ranges does not show the length.
            let length = cache.recorded_length(key);
            return length.is_some_and(|length| request.is_sliced(length, cache));
        };
        // A takedown by hash can be checked only on the whole body.
        if request.site.takedowns.has_hashes() && request.fills_whole() && length <= decision.limit
        {
            return false;
        }
        let mut storable = StorableRange {
            moment: decision.moment,
            confirmed: None,
        };
        if !freshness.is_shareable() || request.slice_inputs().is_authorized {
            storable.confirmed = Version::strong(headers);
            if storable.confirmed.is_none() || length <= PIECE_BYTES as u64 || request.may_expire()
            {
                return false;
            }
            cache.mark_cacheable(request.confirmed_ranges_marker());
        } else if request.is_sliced(length, cache) {
            let (stored, _) =
                policy::split_headers(headers, &request.rules.targets, decision.moment.ms);
            let mut head = self.head(request, StatusCode::OK, stored, *freshness, decision.moment);
            if response.extensions().get::<FetchingShield>().is_some() {
                // The shield may have had the range in its cache.
                head.fetched_at = head
                    .fetched_at
                    .saturating_sub(1000 * freshness.age_s(head.fetched_at));
            }
            cache.adopt_version(key, &head).await;
        } else {
            return false;
        }
        // This node signs what it stores.
        if response.extensions().get::<FetchingShield>().is_none() {
            response.extensions_mut().insert(storable);
        }
        true
    }

    /// Builds the response to `request` from `entry`, which the origin revalidated with `headers` that forbid storing
    /// it.
    /// Adds the `withheld` headers. Returns `None` if the body has been evicted.
    pub(super) fn last_response(
        &self,
        request: &SiteRequest,
        entry: &Entry,
        headers: HeaderMap,
        withheld: HeaderMap,
    ) -> Option<Response<OriginBody>> {
        let mut renewed = entry.with_body(entry.body.clone());
        renewed.head.headers = headers.into();
        let method = &request.head.method;
        let now_ms = self.services.now();
        let permit = request.confirmed(entry)?;
        let plan = deliver::plan(method, &request.head.headers, &renewed, permit, now_ms);
        let body = match plan
            .content
            .open(|range| entry.open(range, &self.services.cache))
        {
            Ok(Some(reading)) => {
                let frames = reading.into_stream().map_ok(Frame::data);
                OriginBody::streamed(frames.map_err(|error| error.to_string()), plan.length)
            }
            Ok(None) => OriginBody::from_node(Bytes::new()),
            Err(_) => return None,
        };
        let mut response = Response::new(body);
        *response.status_mut() = plan.head.status;
        *response.headers_mut() = plan.head.headers;
        response.headers_mut().remove(header::AGE);
        response.headers_mut().extend(withheld);
        Some(response)
    }

    /// Continues a fill with a request for the whole object, through the `shield` that the range came through.
    async fn fetch_whole(
        &self,
        filler: Filler,
        request: &SiteRequest,
        shield: Option<&ShieldTarget>,
    ) {
        let whole = Box::new(request.for_whole(self.services.now()));
        let route = shield.into_iter().cloned().collect();
        let (leader, _) = tokio::sync::oneshot::channel();
        Box::pin(self.fill_from_upstream(filler, &whole, None, Method::GET, route, leader)).await;
    }

    /// Returns why `response` is not stored, for `/explain`; `None` if it has no body to store.
    fn refusal(
        &self,
        request: &SiteRequest,
        response: &Response<OriginBody>,
        decision: &StoreDecision,
    ) -> Option<Refusal> {
        let headers = response.headers();
        let now_ms = self.services.now();
        Some(match (decision.storable, decision.excess_length()) {
            (Err(UnstorableReason::Credentials), _) => {
                Refusal::unlocked(&request.named_credentials(), &request.rules, now_ms)
            }
            (Err(reason), _) => {
                Refusal::of(reason, decision.status, headers, &request.rules, now_ms)
            }
            (Ok(_), Some(length)) => Refusal::too_large(length, decision.limit, now_ms),
            (Ok(_), _) if is_event_stream(headers) => Refusal::event_stream(now_ms),
            (Ok(_), _) if response.status() == StatusCode::NOT_MODIFIED => return None,
            (Ok(_), _) => Refusal::partial(now_ms),
        })
    }
}

impl SiteRequest {
    /// Checks whether further requests could get the pieces of the whole file in `response` as ranges.
    fn can_continue_in_slices(&self, response: &Response<OriginBody>) -> bool {
        let headers = response.headers();
        let has_ranges = if self.head.headers.contains_key(header::RANGE) {
            response.status() == StatusCode::PARTIAL_CONTENT
        } else {
            let units = headers.get(header::ACCEPT_RANGES);
            units.is_some_and(|units| units.as_bytes().eq_ignore_ascii_case(b"bytes"))
        };
        has_ranges
            && self.object.slice.is_none()
            && validator::range_condition(headers).is_some()
            && !self.may_expire()
    }
}

impl StoreDecision {
    /// Checks whether the response is a whole file that only the size of the disk keeps from being stored.
    fn exceeds_only_disk(&self) -> bool {
        self.status == StatusCode::OK
            && self.limit >= PIECE_BYTES as u64
            && matches!(self.extent, Extent::Whole(_))
            && (self.excess_length()).is_some_and(|length| length <= self.sliced_limit)
    }

    /// Returns the length of the whole object, if it is known to exceed the limit.
    fn excess_length(&self) -> Option<u64> {
        match &self.extent {
            Extent::Part(part) => Some(part.of).filter(|length| *length > self.sliced_limit),
            _ => self.length.filter(|length| *length > self.limit),
        }
    }

    /// Returns what the response, which has this `status`, says about its URL or about the slice that was requested.
    fn finding(&self, status: StatusCode, is_slice: bool) -> Finding {
        let is_about_object = matches!(self.extent, Extent::Whole(_)) || is_slice;
        match (status.as_u16(), self.storable) {
            (412 | 416, _) if !is_slice => Finding::FailedSelection,
            // A client or server error may be specific to this one request, so it says nothing about the URL.
            (400..=403 | 405..=409 | 411.., _) => Finding::Unknown,
            (_, Err(reason)) if !reason.is_persistent() => Finding::Unknown,
            (_, Ok(freshness)) if self.is_selection && self.excess_length().is_none() => {
                if freshness.is_shareable() {
                    Finding::Cacheable
                } else {
                    Finding::Unknown
                }
            }
            // Only the disk is too small for the whole file, so its slices are still cached.
            (_, Ok(_))
                if !is_slice
                    && self
                        .excess_length()
                        .is_some_and(|length| length <= self.sliced_limit) =>
            {
                Finding::Unknown
            }
            _ if self.is_selection || is_about_object => Finding::Uncacheable,
            _ => Finding::Unknown,
        }
    }
}
