//! Sends a visitor's request to the origin without a lookup, and applies the response to the cache.

pub(super) mod confirmation;

use std::sync::Arc;

use cache::{
    Outcome,
    deliver::cache_status::Fwd,
    entry::Entry,
    policy::{self, Freshness, UnstorableReason},
    sharing::Admitted,
};
use http::{HeaderMap, Method, Response, StatusCode, header};
use sites::rules::selection::Selection;
use state::Moment;
use upstream::{
    http_client,
    origin::{OriginBody, OriginError, queue::OriginSlot},
};

use crate::{
    fill::{Fetcher, origin::FetchingShield},
    invalidation::targets,
    lookup::DeliveryInfo,
    request::SiteRequest,
};

/// The result of [`Fetcher::store`].
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation")]
pub enum StoreResult {
    /// The response has become this entry.
    Stored(Arc<Entry>, DeliveryInfo),
    /// The response is not stored.
    Declined(Response<OriginBody>),
    /// The fill has failed.
    Lost,
}

impl Fetcher {
    /// Sends `request` to the origin with these `headers` and this `body`. `fwd` is the reason for `Cache-Status`.
    pub async fn pass(
        self: &Arc<Self>,
        request: &Arc<SiteRequest>,
        headers: HeaderMap,
        body: http_client::Body,
        slot: OriginSlot,
        fwd: Fwd,
    ) -> Result<Response<OriginBody>, OriginError> {
        request.progress.forwarded.get_or_init(|| fwd);
        self.prepare_page(request);
        request.open_interim();
        let to_origin = request.to_origin(request.head.method.clone(), headers, body);
        let result = self.send_by_fastest_route(request, to_origin, slot).await;
        let mut response =
            result.inspect_err(|error| self.admission.record_refusal(request, error))?;
        self.mark(request, &mut response).await;
        Ok(response)
    }

    /// Invalidates the cached objects that the response to a pass-through request shows to be outdated.
    pub async fn invalidate(
        &self,
        request: &SiteRequest,
        status: StatusCode,
        headers: &HeaderMap,
        moment: Moment,
    ) {
        // A gRPC call is a POST even if it only reads, and its path names no object.
        if http_client::grpc::is_grpc(&request.head.headers) {
            return;
        }
        let invalidation = &self.invalidation;
        if policy::invalidates(&request.head.method, status) {
            invalidation.invalidate_changed(request, headers).await;
        }
        invalidation.purge_on_write(request, status, headers).await;
        // A response on a visitor's authenticated origin connection says nothing about the shared cached copy.
        if request.client.login.is_none() {
            self.withdraw(request, status, moment).await;
        }
    }

    /// Invalidates the cached copies of a page if `status` says that the origin has removed or closed it.
    pub async fn withdraw(&self, request: &SiteRequest, status: StatusCode, moment: Moment) {
        let invalidation = &self.invalidation;
        (invalidation.withdraw(request, status, moment, None, None)).await;
    }

    /// Decides from the `response` to a passed GET whether the next requests for its URL pass too, or wait for each other.
    /// Long polls outlast the hit-for-pass marker, so each response renews it.
    pub fn update_hit_for_pass(
        &self,
        request: &SiteRequest,
        response: &Response<OriginBody>,
        storable: &Result<Admitted<Freshness>, UnstorableReason>,
    ) {
        let cache = &self.services.cache;
        let key = request.object.key;
        match storable {
            // A relayed response leaves no entry that could tell the next long polls not to wait for each other.
            Ok(freshness)
                if is_relayed(response)
                    && !freshness.is_ever_reusable()
                    && policy::is_made_for_each_request(freshness, response.headers()) =>
            {
                cache.start_hit_for_pass(key);
            }
            Ok(_) => cache.stop_hit_for_pass(key),
            Err(reason) => {
                let is_for_group = request.start_group_pass(cache, *reason, response);
                let is_private = reason.is_persistent()
                    && response.status().is_success()
                    && !request.is_authorized();
                if is_private && !is_for_group {
                    cache.start_hit_for_pass(key);
                }
            }
        }
    }

    /// Starts storing the response to a pass-through request that was sent at `moment`.
    pub async fn store(
        self: &Arc<Self>,
        request: &Arc<SiteRequest>,
        response: Response<OriginBody>,
        moment: Moment,
        fwd: Fwd,
    ) -> StoreResult {
        if is_relayed(&response) {
            return StoreResult::Declined(response);
        }
        let Ok(slot) = self.admission.fill_slot() else {
            return StoreResult::Declined(response);
        };
        let Some(filler) = self.claim(request).await else {
            // The object is already cached, or another request has just started to fetch it.
            return StoreResult::Declined(response);
        };
        let waiter = filler.follow();
        let mut fill = self.begin_storing(filler, request, response, moment, slot);
        let Outcome::Shared(entry) = fill.outcome(waiter).await else {
            return fill
                .private_response()
                .await
                .map_or(StoreResult::Lost, StoreResult::Declined);
        };
        let Some(permit) = request.confirmed(&entry) else {
            return StoreResult::Lost;
        };
        let delivery = DeliveryInfo {
            own_headers: request.progress.take_own_headers(),
            ..DeliveryInfo::filled(permit, true, fwd, entry.head.status)
        };
        StoreResult::Stored(entry, delivery)
    }
}

fn is_relayed(response: &Response<OriginBody>) -> bool {
    response.extensions().get::<FetchingShield>().is_some()
}

impl SiteRequest {
    /// Checks whether the response to a POST may serve later GETs (RFC 9110 §9.3.3): it has an explicit lifetime, its
    /// `Content-Location` is the request target, and a GET would go to the same origin.
    pub fn is_reusable(&self, response: &Response<OriginBody>) -> bool {
        let names = &self.site.edits.origin_names;
        let own = names.replaced(response.headers(), self.visited_url());
        let location = own.get(header::CONTENT_LOCATION);
        let location = location.and_then(|location| {
            let uri = &self.head.uri;
            let host = &self.client.visitor.host;
            targets::resolve(location.to_str().ok()?, uri, host)
        });
        response.status().is_success()
            && location.is_some_and(|location| location == self.target())
            && Selection::of(self.site(), &Method::GET, &self.head.headers)
                == self.decisions.selection
            && (self.admit(response.status(), response.headers()))
                .is_ok_and(|freshness| freshness.basis.is_explicit())
    }
}
