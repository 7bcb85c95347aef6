//! The origin step of a fill: the requests for missing and for stale objects.

use std::{convert::Infallible, future::pending, pin::pin, sync::Arc};

use cache::{
    Filler,
    entry::{Entry, Head, Provenance},
    policy::{
        self, Freshness, credentials,
        refusals::CacheRefusal,
        validator::{self, HeadMatch},
    },
    sharing::Renewal,
};
use futures_util::FutureExt as _;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use rule_engine::forward;
use runtime::request_error::{Kind, ServeError};
use tokio::{sync::watch, time::timeout_at};
use upstream::{
    http_client,
    origin::{OriginBody, overload::Applicant},
    shield::protocol::ConditionsSent,
};

use super::{
    End, Fill, Step,
    running_fill::Own,
    store::{Object, ObjectBody},
};
use crate::{
    fetcher::origin_request::{Path, UpstreamResponse},
    media::marks,
    services::Moment,
};

impl Fill {
    /// Sends the leader's request, without regard to a stored response.
    pub(super) async fn request_missing(&mut self) -> Result<Step, ServeError> {
        let response = match self.request.object.slice {
            Some(slice) => Box::pin(self.fetch_slice(slice)).await?,
            None => self.fetch_object().await?,
        };
        if self.may_replace(&response) {
            return Ok(self.replace(response));
        }
        Ok(Step::Decide(response))
    }

    async fn fetch_object(&self) -> Result<Box<UpstreamResponse>, ServeError> {
        let fetcher = &self.fetcher;
        let request = &self.request;
        let headers = fetcher.origin_headers(request, fetcher.fill_headers(request));
        let is_conditional = forward::is_conditional(&headers);
        let is_likely_private = request.is_authorized()
            && request.rules.confirmed.is_none()
            && request.requester.node.is_none()
            && !fetcher.services.cache.is_cacheable(request.object_key());
        let path = if is_likely_private {
            Path::Fastest
        } else {
            Path::Direct
        };
        let mut response = self.send(Method::GET, headers, path).await?;
        if is_conditional {
            response.message.extensions_mut().insert(ConditionsSent);
        }
        Ok(response)
    }

    /// Revalidates the `stale` entry. A leader's HEAD request stays one.
    pub(super) async fn revalidate(&mut self, stale: Arc<Entry>) -> Result<Step, ServeError> {
        if let Some(response) = self.earlier_renewal(&stale) {
            return Ok(self.renew(stale, response).await);
        }
        let stored = &stale.head.headers;
        let headers = self.fetcher.conditional_headers(&self.request, stored);
        let headers = headers.unwrap_or_else(|| self.fetcher.unconditional_headers(&self.request));
        let method = self.request.head.method.clone();
        let is_head = method == Method::HEAD;
        let mut response = self.send(method, headers, Path::Direct).await?;
        mark_if_conditions_ignored(stored, &mut response.message);
        let status = response.status();
        let comparison = (is_head && status == StatusCode::OK)
            .then(|| validator::compare_head(stored, stale.length(), response.headers()));
        if status == StatusCode::NOT_MODIFIED || comparison == Some(HeadMatch::Same) {
            return Ok(self.renew(stale, response).await);
        }
        if self.may_replace(&response) {
            return Ok(self.replace(response));
        }
        if !is_head {
            if status == StatusCode::PARTIAL_CONTENT && self.request.object.slice.is_none() {
                // The response is a range of a newer version, and may not replace the entry, so drop the entry.
                self.filler.forget_stored().await;
            }
            return Ok(Step::Decide(response));
        }
        if comparison == Some(HeadMatch::Changed) {
            // Copies on other nodes are outdated too.
            let before_ms = response.moment.ms.saturating_sub(1);
            let cache = &self.fetcher.services.cache;
            cache.outdate(self.request.object.key, before_ms).await;
        }
        self.withdraw(response.status(), response.moment, None)
            .await;
        self.own = Own::Response(response);
        Ok(Step::End(End::Retry))
    }

    /// Applies the `response` with which the origin has validated `entry`.
    async fn renew(&mut self, entry: Arc<Entry>, response: Box<UpstreamResponse>) -> Step {
        let fetcher = &self.fetcher;
        let request = &self.request;
        let status = entry.head.status;
        let rules = &*request.rules;
        let moment = response.moment;
        let received = response.message.into_parts().0.headers;
        let (_, withheld) = policy::split_headers(&received, &rules.targets, moment.ms);
        match request.renew(&entry.head, &received, moment.ms) {
            Renewal::Shared(renewed) => {
                let head = renewed.map(|(headers, freshness)| {
                    marks::record_if_unshared(request, &headers);
                    self.renewed_head(&entry, headers, freshness, moment)
                });
                let own_headers = if request.has_credentials() {
                    policy::confirmed::own_headers(received)
                } else {
                    withheld
                };
                self.own = Own::Headers(Box::new(own_headers));
                let object = Object::new(head, Provenance::Origin, ObjectBody::Stored(entry));
                Step::End(End::Store(object))
            }
            Renewal::Own(headers, reason) => {
                let refusal =
                    CacheRefusal::of(reason, status, &headers, rules, fetcher.services.now());
                fetcher.refusals.record(request.object.key, refusal);
                if let Some(message) = self.last_response(&entry, headers, withheld) {
                    self.own = Own::Response(Box::new(UpstreamResponse::new(message, moment)));
                }
                // A guest can still renew a guess. Any other entry makes way for the next whole response.
                if reason.is_persistent() || !credentials::is_guess(&entry.head.freshness, rules) {
                    self.drop_outdated(status, reason).await;
                }
                Step::End(End::Retry)
            }
            Renewal::Unconfirmed => {
                self.filler.forget_stored().await;
                self.stale = None;
                if request.head.method == Method::HEAD {
                    return Step::End(End::Retry);
                }
                Step::Origin
            }
        }
    }

    /// Builds the `Head` of `entry` after its renewal.
    fn renewed_head(
        &self,
        entry: &Entry,
        headers: HeaderMap,
        freshness: Freshness,
        moment: Moment,
    ) -> Head {
        let head = Head {
            length: entry.length(),
            selected_by: entry.head.selected_by.clone(),
            ..self.head(entry.head.status, headers, freshness, moment)
        };
        let author = entry.head.author.as_ref();
        // Keep the entry's authorship if another node fetched it, or vouched for some of its stored headers.
        let is_vouched = author.is_some_and(|author| author.voucher.is_some());
        if is_vouched || entry.head.fetched_by != self.fetcher.services.me {
            head.with_authorship_of(&entry.head)
        } else {
            head
        }
    }

    /// Sends a request to the origin within the fill's deadline, if it has one.
    pub(super) async fn send(
        &self,
        method: Method,
        headers: HeaderMap,
        path: Path,
    ) -> Result<Box<UpstreamResponse>, ServeError> {
        // Pinned, because each move would copy several kilobytes.
        let result = pin!(self.queue_and_send(method, headers, path));
        let Some(deadline) = self.deadline else {
            return result.await;
        };
        timeout_at(deadline, result).await.unwrap_or_else(|_| {
            let detail = "fill timed out after waiting for shields";
            Err(ServeError::new(Kind::Timeout, detail))
        })
    }

    /// Sends a request to the origin once a slot is free. It queues only while the fill has waiters.
    async fn queue_and_send(
        &self,
        method: Method,
        headers: HeaderMap,
        path: Path,
    ) -> Result<Box<UpstreamResponse>, ServeError> {
        let fetcher = &self.fetcher;
        let request = &self.request;
        let slot = (fetcher.admission)
            .fill_origin_slot(request, &self.filler)
            .await?;
        let mut message = request.to_origin(method, headers, http_client::empty());
        let watching = watch_waiters(&self.filler, &mut message);
        let result = tokio::select! {
            result = fetcher.send(request, message, slot, path) => result,
            never = watching => match never {},
        };
        let response = result.map_err(|error| fetcher.record_failure(request, error))?;
        Ok(Box::new(response))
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

/// Returns a future that takes `request` out of its origin's queue once the waiters of `filler` have left. A background
/// revalidation, which never has waiters, stays.
fn watch_waiters<'a>(
    filler: &'a Filler,
    request: &mut Request<http_client::Body>,
) -> impl Future<Output = Infallible> + use<'a> {
    let is_awaited = filler.no_waiters().now_or_never().is_none();
    let applicant = request.extensions_mut().get_mut::<Applicant>();
    let watched = applicant.filter(|_| is_awaited).map(|applicant| {
        let (sender, wanted) = watch::channel(());
        applicant.wanted = Some(wanted);
        sender
    });
    async move {
        if let Some(sender) = watched {
            filler.no_waiters().await;
            drop(sender);
        }
        pending().await
    }
}
