//! Responses that are not stored. Such a response goes to the request that led the fill, and determines what the
//! waiting requests do.

use bytes::Bytes;
use cache::{
    deliver,
    entry::Entry,
    policy::{
        self, UnstorableReason,
        part::{Extent, Part},
        refusals::CacheRefusal,
        validator,
        version::Version,
    },
};
use futures_util::TryStreamExt as _;
use http::{HeaderMap, Response, StatusCode, header};
use http_body::Frame;
use object::{integrity::Check, manifest::PIECE_BYTES};
use upstream::{
    origin::{OriginBody, is_event_stream},
    shield::route::ShieldTarget,
};

use super::{End, Fill, Step, response::StoreDecision, running_fill::Own};
use crate::{
    fetcher::origin_request::{StorableRange, UpstreamResponse},
    request::SiteRequest,
    services::Moment,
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

impl Fill {
    /// Handles the `message` that `shield` got from the origin for the leader's request, and that is not stored here.
    pub(super) async fn unstored_from_shield(
        &mut self,
        message: Response<OriginBody>,
        shield: &ShieldTarget,
    ) -> Step {
        let moment = Moment::unknown(self.fetcher.services.now());
        let response = Box::new(UpstreamResponse {
            via: Some(shield.id.clone()),
            ..UpstreamResponse::new(message, moment)
        });
        if self.may_replace(&response) {
            return self.replace(response);
        }
        let status = response.status();
        let is_replaced =
            |entry: &Entry| Version::of(&entry.head.headers) != Version::of(response.headers());
        if status == StatusCode::PARTIAL_CONTENT && self.stale.as_deref().is_some_and(is_replaced) {
            self.filler.forget_stored().await;
        }
        self.withdraw(status, moment, Some(&shield.id)).await;
        let decision = self.store_decision(&response);
        Step::End(self.leave_unstored(response, decision, Some(shield)).await)
    }

    /// Gives `response`, which came from the origin or through `shield`, to the leader. Returns how the fill ends for the
    /// others.
    pub(super) async fn leave_unstored(
        &mut self,
        mut response: Box<UpstreamResponse>,
        decision: StoreDecision,
        shield: Option<&ShieldTarget>,
    ) -> End {
        let fetcher = &self.fetcher;
        let request = &self.request;
        let cache = &fetcher.services.cache;
        let key = request.object.key;
        let status = response.status();
        let finding = if request.is_authorized() {
            Finding::Unknown
        } else {
            decision.finding(status, request.object.slice.is_some())
        };
        // A digest is verified only on an unbroken response.
        response.is_resumable = shield.is_some()
            && finding == Finding::Cacheable
            && status.is_success()
            && Check::of(response.headers()).is_none();
        let is_newly_cacheable = finding == Finding::Cacheable && !cache.is_cacheable(key);
        if is_newly_cacheable {
            cache.mark_cacheable(key);
        }
        let is_sliced = (status == StatusCode::PARTIAL_CONTENT || decision.exceeds_only_disk())
            && Box::pin(self.start_slicing(&mut response, &decision)).await;
        if finding == Finding::Cacheable && status == StatusCode::PARTIAL_CONTENT {
            let is_growing = |part: Part| {
                fetcher
                    .viewers
                    .is_growing(key, part.of, fetcher.services.now())
            };
            if request.fills_whole(self.miss.range_mode)
                && !is_sliced
                && !Part::of(response.headers()).is_some_and(is_growing)
            {
                // A takedown by hash can be checked only on the whole body, so if the site has any, the client waits
                // for the whole object instead of getting this 206.
                if !request.site.takedowns.has_hashes() {
                    self.own = Own::Response(response);
                }
                return End::FetchWhole(shield.cloned().map(Box::new));
            }
            if decision.is_for_slices {
                return End::Retry;
            }
        }
        if let Some(refusal) = self.refusal(&response, &decision) {
            fetcher.refusals.record(key, refusal);
        }
        if let Some(slice) = request.object.slice
            && finding == Finding::Uncacheable
            && status.is_success()
        {
            fetcher.disable_slicing(slice.whole);
        }
        let is_for_group = finding != Finding::FailedSelection
            && (decision.storable).is_err_and(|reason| {
                request.start_group_pass(cache, &self.miss, reason, &response.message)
            });
        // A page that has moved must not be served stale, whichever spelling of its URL was requested.
        let is_outdated = match decision.storable {
            Err(UnstorableReason::Spelling) => status.is_success() || status.is_redirection(),
            Err(_) => finding == Finding::Uncacheable && !status.is_client_error(),
            Ok(_) => false,
        };
        if is_outdated && let Err(reason) = decision.storable {
            self.drop_outdated(decision.status, reason).await;
        }
        self.own = Own::Response(response);
        if is_newly_cacheable || is_sliced || finding == Finding::FailedSelection {
            // One of the waiting requests starts a new fill for a response that can be stored.
            return End::Retry;
        }
        End::Pass {
            remember: finding == Finding::Uncacheable && !is_for_group,
        }
    }

    /// Removes the stored response, because the origin's new one is unstorable for `reason`.
    pub(super) async fn drop_outdated(&mut self, status: StatusCode, reason: UnstorableReason) {
        let invalidation = &self.fetcher.invalidation;
        let filler = &mut self.filler;
        (invalidation.drop_outdated(&self.request, &self.miss, status, reason, filler)).await;
    }

    /// Decides whether a file is cached in slices, and records that for the next requests. `response` is the 206 for a
    /// visitor's own range, or a whole file that does not fit on the disk.
    async fn start_slicing(
        &self,
        response: &mut UpstreamResponse,
        decision: &StoreDecision,
    ) -> bool {
        let request = &self.request;
        let cache = &self.fetcher.services.cache;
        let key = request.object.key;
        let headers = response.headers();
        let Ok(freshness) = decision.storable else {
            return false;
        };
        let length = if decision.exceeds_only_disk() {
            if !freshness.is_shareable() || !request.can_continue_in_slices(&response.message) {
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
        if request.site.takedowns.has_hashes()
            && request.fills_whole(self.miss.range_mode)
            && length <= decision.limit
        {
            return false;
        }
        let moment = response.moment;
        let is_authorized = request.slice_inputs(self.miss.range_mode).is_authorized;
        let storable = if !freshness.is_shareable() || is_authorized {
            let may_confirm = length > PIECE_BYTES as u64 && !request.may_expire();
            let Some(version) = Version::strong(headers).filter(|_| may_confirm) else {
                return false;
            };
            cache.mark_cacheable(request.confirmed_ranges_marker());
            StorableRange::Confirmed(version)
        } else if request.is_sliced(length, cache) {
            let (stored, _) = policy::split_headers(headers, &request.rules.targets, moment.ms);
            let mut head = self.head(StatusCode::OK, stored, *freshness, moment);
            if response.via.is_some() {
                // The shield may have had the range in its cache.
                head.fetched_at = head
                    .fetched_at
                    .saturating_sub(1000 * freshness.age_s(head.fetched_at));
            }
            cache.adopt_version(key, &head).await;
            StorableRange::Shared
        } else {
            return false;
        };
        // This node signs what it stores.
        response.storable_range = response.via.is_none().then_some(storable);
        true
    }

    /// Builds the leader's response from `entry`, which the origin revalidated with `headers` that forbid storing it.
    /// Adds the `withheld` headers. Returns `None` if the body has been evicted.
    pub(super) fn last_response(
        &self,
        entry: &Entry,
        headers: HeaderMap,
        withheld: HeaderMap,
    ) -> Option<Response<OriginBody>> {
        let request = &self.request;
        let mut renewed = entry.with_body(entry.body.clone());
        renewed.head.headers = headers.into();
        let method = &request.head.method;
        let now_ms = self.fetcher.services.now();
        let permit = request.confirmed(entry)?;
        let plan = deliver::plan(method, &request.head.headers, &renewed, permit, now_ms);
        let body = match plan
            .content
            .open(|range| entry.open(range, &self.fetcher.services.cache))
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

    /// Returns why `response` is not stored, for `/explain`; `None` if it has no body to store.
    fn refusal(
        &self,
        response: &UpstreamResponse,
        decision: &StoreDecision,
    ) -> Option<CacheRefusal> {
        let request = &self.request;
        let headers = response.headers();
        let now_ms = self.fetcher.services.now();
        Some(match (decision.storable, decision.excess_length()) {
            (Err(UnstorableReason::Credentials), _) => {
                CacheRefusal::unlocked(&request.named_credentials(), &request.rules, now_ms)
            }
            (Err(reason), _) => {
                CacheRefusal::of(reason, decision.status, headers, &request.rules, now_ms)
            }
            (Ok(_), Some(length)) => CacheRefusal::too_large(length, decision.limit, now_ms),
            (Ok(_), _) if is_event_stream(headers) => CacheRefusal::event_stream(now_ms),
            (Ok(_), _) if response.status() == StatusCode::NOT_MODIFIED => return None,
            (Ok(_), _) => CacheRefusal::partial(now_ms),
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
