//! A pass: a visitor's request that goes to the origin without a fill, and the effect of its response on the cache.

pub(super) mod confirmation;

use std::{sync::Arc, time::Duration};

use cache::{
    FillOutcome,
    deliver::cache_status::Fwd,
    entry,
    policy::{self, UnstorableReason, refusals::CacheRefusal},
};
use http::{HeaderMap, Method, Response, StatusCode, header};
use rule_engine::{forward, rules::selection::Selection};
use runtime::request_error::ServeError;
use upstream::{
    http_client,
    origin::{OriginBody, OriginError, queue::OriginSlot},
};

use crate::{
    fetcher::{
        Fetcher,
        origin_request::{Path, UpstreamResponse},
    },
    fill::{Fill, running_fill::Own},
    invalidation::targets,
    lookup::{Found, Search, delivery::DeliveryInfo},
    request::{SiteRequest, miss::Miss},
};

/// A visitor's request on its way to the origin.
#[derive(Clone, Copy)]
pub struct Pass<'a> {
    /// The node's fetcher.
    pub fetcher: &'a Arc<Fetcher>,
    /// The visitor's request.
    pub request: &'a Arc<SiteRequest>,
    /// The reason for the pass.
    pub miss: &'a Miss,
}

impl Pass<'_> {
    /// Checks whether the request passes only because its response was not expected to be shareable. It is then sent like
    /// a fill's, so that the response can be [adopted](Self::adopt). The caller must check that it has no body.
    pub fn may_be_cacheable(self) -> bool {
        let request = self.request;
        let headers = &request.head.headers;
        // A fill would remove the conditions for a URL that is known to be cacheable. A 304 does not show why a URL is
        // hit-for-pass, so it must not end that.
        let is_sent_unchanged = || {
            !headers.contains_key(header::RANGE)
                && !request.may_be_signed()
                && !self
                    .fetcher
                    .services
                    .cache
                    .is_hit_for_pass(request.object.key)
                && !self.fetcher.is_known_cacheable(request)
        };
        request.head.method == Method::GET
            && matches!(self.miss.fwd, Fwd::UriMiss | Fwd::VaryMiss)
            && (!forward::is_selective(headers) || is_sent_unchanged())
    }

    /// Returns the headers for the origin.
    pub fn headers(self, may_be_cacheable: bool) -> HeaderMap {
        let mut headers = if may_be_cacheable {
            self.fetcher.fill_headers(self.request)
        } else {
            self.request.head.headers.clone()
        };
        self.fetcher.add_hop(self.request, &mut headers);
        headers
    }

    /// Sends the request with these `headers` and this `body`, through a relay if that is faster.
    pub fn send(
        self,
        headers: HeaderMap,
        body: http_client::Body,
        slot: OriginSlot,
    ) -> impl Future<Output = Result<UpstreamResponse, OriginError>> {
        let request = self.request;
        request.open_interim();
        let message = request.to_origin(request.head.method.clone(), headers, body);
        self.fetcher.send(request, message, slot, Path::Fastest)
    }

    /// Invalidates the cached objects that `response` shows to be outdated.
    pub async fn invalidate(self, response: &UpstreamResponse) {
        let request = self.request;
        // A gRPC call is a POST even if it only reads, and its path names no object.
        if http_client::grpc::is_grpc(&request.head.headers) {
            return;
        }
        let invalidation = &self.fetcher.invalidation;
        let status = response.status();
        let headers = response.headers();
        if policy::invalidates(&request.head.method, status) {
            invalidation
                .invalidate_changed(request, status, headers)
                .await;
        }
        invalidation.purge_on_write(request, status, headers).await;
        // A response on a visitor's authenticated origin connection says nothing about the shared cached copy.
        if request.client.login.is_none() {
            self.withdraw(response).await;
        }
    }

    /// Invalidates the cached copies of a page if `response` says that the origin has removed or closed it.
    pub async fn withdraw(self, response: &UpstreamResponse) {
        let invalidation = &self.fetcher.invalidation;
        let status = response.status();
        (invalidation.withdraw(self.request, self.miss, status, response.moment, None, None)).await;
    }

    /// Decides from the `response` to a request that [may be cacheable](Self::may_be_cacheable) whether the next requests
    /// for its URL pass too, or wait for each other. Returns whether the response is worth [adopting](Self::adopt).
    pub fn learn(self, response: &UpstreamResponse) -> bool {
        let request = self.request;
        let cache = &self.fetcher.services.cache;
        let key = request.object.key;
        let headers = response.headers();
        let status = match response.status() {
            // The visitor's own condition has failed, which says nothing about the URL.
            StatusCode::PRECONDITION_FAILED => return false,
            // A 304 is cacheable if a 200 with the same headers would be.
            StatusCode::NOT_MODIFIED => StatusCode::OK,
            status => status,
        };
        let freshness = match request.admit(status, headers) {
            Ok(freshness) => freshness,
            Err(reason) => {
                self.record_unstorable(status, response, reason);
                return false;
            }
        };
        let is_relayed = response.via.is_some();
        // A relayed response leaves no entry that could tell the next long polls not to wait for each other.
        if is_relayed
            && !freshness.is_ever_reusable()
            && policy::is_made_for_each_request(&freshness, headers)
        {
            self.start_hit_for_pass(response);
        } else {
            cache.stop_hit_for_pass(key);
        }
        let is_adoptable = !is_relayed && response.status() != StatusCode::NOT_MODIFIED;
        let fits = || {
            entry::content_length(headers)
                .is_none_or(|length| length <= request.rules.object_bytes_max)
        };
        if !is_adoptable && freshness.is_shareable() && fits() {
            // The next request then starts a fill.
            cache.mark_cacheable(key);
        }
        is_adoptable
    }

    /// Records that `response` may not be stored for `reason`. Long polls outlast the hit-for-pass marker, so each
    /// response renews it.
    fn record_unstorable(
        self,
        status: StatusCode,
        response: &UpstreamResponse,
        reason: UnstorableReason,
    ) {
        let fetcher = self.fetcher;
        let request = self.request;
        let cache = &fetcher.services.cache;
        let key = request.object.key;
        let refusal = CacheRefusal::of(
            reason,
            status,
            response.headers(),
            &request.rules,
            response.moment.ms,
        );
        fetcher.refusals.record(key, refusal);
        let is_for_group = request.start_group_pass(cache, self.miss, reason, &response.message);
        let is_private = reason.is_persistent() && status.is_success() && !request.is_authorized();
        if is_private && !is_for_group {
            self.start_hit_for_pass(response);
        }
    }

    fn start_hit_for_pass(self, response: &UpstreamResponse) {
        let services = &self.fetcher.services;
        let taken = Duration::from_millis(services.now().saturating_sub(response.moment.ms));
        (services.cache).start_hit_for_pass_after(self.request.object.key, taken);
    }

    /// Starts a fill that stores `response`. Returns its entry, or the response itself if it is not stored after all;
    /// `None` if it is lost.
    ///
    /// # Errors
    ///
    /// The fill fails.
    pub async fn adopt(self, response: UpstreamResponse) -> Result<Option<Found>, ServeError> {
        let fetcher = self.fetcher;
        let request = self.request;
        let slot = fetcher
            .admission
            .try_fill_slot()
            .filter(|_| response.via.is_none());
        // Without a claim, the object is already cached, or another request has just started to fetch it.
        let claim = match slot {
            Some(slot) => Search::new(fetcher, request).claim().await.zip(Some(slot)),
            None => None,
        };
        let Some((filler, slot)) = claim else {
            return Ok(Some(Found::Private(Box::new(response))));
        };
        // An invalidation cancels only running fills. That of a POST itself precedes its response.
        let cache = &fetcher.services.cache;
        if request.head.method == Method::GET
            && cache.predates_invalidation(request.object.key, response.moment.ms)
        {
            filler.retry_lookups();
            return Ok(Some(Found::Private(Box::new(response))));
        }
        let waiter = filler.follow();
        let fill = Fill::new(fetcher, filler, request, self.miss, slot).adopt(response);
        match fill.outcome(waiter).await {
            (_, Own::Response(response)) => Ok(Some(Found::Private(response))),
            (FillOutcome::Shared(entry), Own::Headers(headers)) => {
                let delivery = |permit| DeliveryInfo {
                    own_headers: Some(headers),
                    ..DeliveryInfo::filled(permit, true, self.miss.fwd, entry.head.status)
                };
                let delivery = request.confirmed(&entry).map(delivery);
                Ok(delivery.map(|delivery| Found::Entry(entry, delivery)))
            }
            (FillOutcome::Failed(error), _) => Err(error),
            _ => Ok(None),
        }
    }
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
