//! Fills from the origin: the requests for missing and stale objects, and the storing of their responses.

mod response;
mod stored_slices;
mod unstored;

use std::sync::atomic::Ordering;

use cache::{
    Filler,
    entry::{Entry, Head, Provenance},
    policy::{
        self, Freshness, credentials,
        refusals::Refusal,
        validator::{self, HeadMatch},
    },
    sharing::Renewal,
};
use cluster::membership::node::NodeId;
use http::{HeaderMap, Method, Response, StatusCode};
use runtime::request_error::{Kind, ServeError};
use sites::forward;
use state::Moment;
use upstream::{origin::OriginBody, shield::protocol::ConditionsSent};

use super::Fetcher;
use crate::{
    media::marks,
    request::{SiteRequest, progress::LeaderSender},
};

/// A response extension that names the shield that fetched the response from the origin for this node.
#[derive(Clone)]
pub struct FetchingShield(pub NodeId);

/// A response extension for a range or a download whose pieces may be stored as slices while its visitor reads it.
#[derive(Clone, Copy)]
pub(crate) struct StorableRange {
    /// When the request was sent.
    pub(crate) moment: Moment,
    /// The version, if the slices are those of a confirmed body.
    pub(crate) confirmed: Option<policy::version::Version>,
}

impl Fetcher {
    /// Sends the visitor's request to the origin, without regard to a stored response.
    pub(crate) async fn fetch(&self, filler: Filler, request: &SiteRequest, leader: LeaderSender) {
        let headers = self.origin_headers(request, self.fill_headers(request));
        let is_conditional = forward::is_conditional(&headers);
        if request.is_authorized()
            && request.rules.confirmed.is_none()
            && request.requester.node.is_none()
            && !self.services.cache.is_cacheable(request.object_key())
        {
            request
                .progress
                .is_likely_private
                .store(true, Ordering::Relaxed);
        }
        let result = self.request_origin(Some(&filler), request, Method::GET, headers);
        let (mut response, moment) = match result.await {
            Ok(result) => result,
            Err(error) => return filler.fail(error),
        };
        if policy::is_error(response.status()) && filler.has_rescue() {
            return fail_with(filler, request, response, leader);
        }
        if is_conditional {
            response.extensions_mut().insert(ConditionsSent);
        }
        self.fill_from_response(filler, request, response, moment, leader)
            .await;
    }

    /// Revalidates `entry` with the origin.
    pub(crate) async fn validate(
        &self,
        mut filler: Filler,
        request: &SiteRequest,
        entry: &Entry,
        method: Method,
        leader: LeaderSender,
    ) {
        let stored = &entry.head.headers;
        let headers = self.conditional_headers(request, stored);
        let headers = headers.unwrap_or_else(|| self.unconditional_headers(request));
        let is_head = method == Method::HEAD;
        let result = self.request_origin(Some(&filler), request, method, headers);
        let (mut response, moment) = match result.await {
            Ok(result) => result,
            Err(error) => return filler.fail(error),
        };
        mark_if_conditions_ignored(stored, &mut response);
        let status = response.status();
        if status == StatusCode::NOT_MODIFIED {
            self.renew(filler, request, entry, response.headers(), moment, leader)
                .await;
        } else if policy::is_error(status) && request.fallback(entry, self.services.now()).is_some()
        {
            fail_with(filler, request, response, leader);
        } else if !is_head {
            if status == StatusCode::PARTIAL_CONTENT && request.object.slice.is_none() {
                // The response is a range of a newer version, and may not replace the entry, so drop the entry.
                filler.forget_stored().await;
            }
            self.fill_from_response(filler, request, response, moment, leader)
                .await;
        } else {
            let comparison = (status == StatusCode::OK)
                .then(|| validator::compare_head(stored, entry.length(), response.headers()));
            if comparison == Some(HeadMatch::Same) {
                return self
                    .renew(filler, request, entry, response.headers(), moment, leader)
                    .await;
            }
            if comparison == Some(HeadMatch::Changed) {
                // Copies on other nodes are outdated too.
                let before_ms = moment.ms.saturating_sub(1);
                let cache = &self.services.cache;
                cache.outdate(request.object.key, before_ms).await;
            }
            let invalidation = &self.invalidation;
            let own_filler = Some(&mut filler);
            (invalidation.withdraw(request, status, moment, own_filler, None)).await;
            filler.retry_lookups();
            let _ = leader.send(response);
        }
    }

    /// Applies the `received` headers, with which the origin has validated `entry` for the request sent at `moment`.
    async fn renew(
        &self,
        mut filler: Filler,
        request: &SiteRequest,
        entry: &Entry,
        received: &HeaderMap,
        moment: Moment,
        leader: LeaderSender,
    ) {
        let status = entry.head.status;
        let rules = &*request.rules;
        let (_, withheld) = policy::split_headers(received, &rules.targets, moment.ms);
        match request.renew(&entry.head, received, moment.ms) {
            Renewal::Shared(renewed) => {
                let head = renewed.map(|(headers, freshness)| {
                    marks::record_if_unshared(request, &headers);
                    self.renewed_head(request, entry, headers, freshness, moment)
                });
                let own_headers = if request.has_credentials() {
                    policy::confirmed::own_headers(received.clone())
                } else {
                    withheld
                };
                request.progress.set_own_headers(own_headers);
                filler.refresh(entry, head, Provenance::Origin).await;
            }
            Renewal::Own(headers, reason) => {
                let refusal = Refusal::of(reason, status, &headers, rules, self.services.now());
                self.refusals.record(request.object.key, refusal);
                let response = self.last_response(request, entry, headers, withheld);
                // A guest can still renew a guess. Any other entry makes way for the next whole response.
                if reason.is_persistent() || !credentials::is_guess(&entry.head.freshness, rules) {
                    (self.invalidation)
                        .drop_outdated(request, status, reason, &mut filler)
                        .await;
                }
                if let Some(response) = response {
                    let _ = leader.send(response);
                }
                filler.retry_lookups();
            }
            Renewal::Unconfirmed => {
                filler.forget_stored().await;
                if request.head.method == Method::HEAD {
                    return filler.retry_lookups();
                }
                Box::pin(self.fetch(filler, request, leader)).await;
            }
        }
    }

    /// Builds the `Head` of `entry` after its renewal.
    fn renewed_head(
        &self,
        request: &SiteRequest,
        entry: &Entry,
        headers: HeaderMap,
        freshness: Freshness,
        moment: Moment,
    ) -> Head {
        let head = Head {
            length: entry.length(),
            selected_by: entry.head.selected_by.clone(),
            ..self.head(request, entry.head.status, headers, freshness, moment)
        };
        let author = entry.head.author.as_ref();
        // Keep the entry's authorship if another node fetched it, or vouched for some of its stored headers.
        let is_vouched = author.is_some_and(|author| author.voucher.is_some());
        if is_vouched || entry.head.fetched_by != self.services.me {
            head.with_authorship_of(&entry.head)
        } else {
            head
        }
    }
}

/// Marks the `response` to a revalidation of `stored` if it is a 200 although its validators match. The origin then ignores
/// this visitor's conditions, so no edge may evaluate them: the browser may hold the guests' page.
pub fn mark_if_conditions_ignored(stored: &HeaderMap, response: &mut Response<OriginBody>) {
    let sent = policy::conditional_headers(stored);
    if response.status() == StatusCode::OK
        && sent != (None, None)
        && sent == policy::conditional_headers(response.headers())
    {
        response.extensions_mut().insert(ConditionsSent);
    }
}

/// Fails a fill with the origin's error `response`, which is kept for the request in case no holder can replace it.
fn fail_with(
    filler: Filler,
    request: &SiteRequest,
    response: Response<OriginBody>,
    leader: LeaderSender,
) {
    let detail = format!("origin responded with {}", response.status());
    if let (true, Ok(mut page)) = (filler.has_rescue(), request.progress.error_page.lock()) {
        *page = Some(Box::new((response, leader)));
    }
    filler.fail(ServeError::new(Kind::BadResponse, detail));
}
