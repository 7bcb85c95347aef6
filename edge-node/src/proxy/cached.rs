//! Serves a client request through the cache: delivers what the search for its object has found.

mod confirmed;
mod ranges;

use std::sync::Arc;

use cache::{deliver::cache_status::Fwd, entry::Entry, policy};
use fetch::{DeliveryInfo, Found, Miss, VisitorSearch};
use http::{HeaderValue, Response, header};
use runtime::request_error::{Kind, ServeError, Side};

use super::{Proxy, receive::gate::Gate, respond::body::Payload};

impl Proxy {
    /// Serves a request through the cache. If the origin fails, a visitor with credentials gets the page that is cached for guests.
    pub(super) async fn serve_from_cache(
        &self,
        gate: &mut Gate,
    ) -> Result<Response<Payload>, ServeError> {
        let request = &gate.request.clone();
        let mut search = VisitorSearch::new(self.fetcher(), request);
        let result = self.serve_found(gate, &mut search).await;
        let error = match &result {
            // A 429 is about this client, who must learn of it.
            Ok(response)
                if policy::is_error(response.status()) && response.status().is_server_error() =>
            {
                ServeError::new(
                    Kind::BadResponse,
                    format!("origin responded with {}", response.status()),
                )
            }
            Err(error) if error.side() == Side::Origin => error.clone(),
            _ => return result,
        };
        let Some((entry, permit)) = search
            .miss()
            .guest_copy_on_error(request, self.services().now())
        else {
            return result;
        };
        let delivery = DeliveryInfo::stale_on_error(permit, &error, Fwd::Stale);
        let delivering = self.deliver(request, &request.head.headers, entry, delivery);
        let Some(mut response) = Box::pin(delivering).await? else {
            return result;
        };
        // The browser must not keep it in place of the visitor's own page. A 304 would change the headers of that page.
        if response.status().is_success() {
            let no_store = HeaderValue::from_static("no-store");
            response
                .headers_mut()
                .insert(header::CACHE_CONTROL, no_store);
        }
        Ok(response)
    }

    /// Responds with the first result of `search` that serves the request.
    async fn serve_found(
        &self,
        gate: &mut Gate,
        search: &mut VisitorSearch<'_>,
    ) -> Result<Response<Payload>, ServeError> {
        loop {
            let found = search.next(gate).await?;
            let miss = search.miss();
            let response = match found {
                Found::Entry(entry, delivery) => {
                    self.serve_entry(gate, &entry, delivery, miss).await?
                }
                Found::Slices => Box::pin(self.serve_from_slices(gate, None, miss)).await?,
                Found::Head { has_holders } => match self.pass(gate, None, miss).await {
                    Err(error) if error.side() == Side::Origin && has_holders => None,
                    result => return result,
                },
                Found::Unvalidated(entry) => {
                    return Box::pin(self.pass_validating(gate, &entry, miss)).await;
                }
                Found::Private(response) => {
                    return Ok(self.pass_fill_response(&gate.request, *response, miss));
                }
                Found::Unconfirmed => return self.serve_confirmed(gate).await,
                Found::Pass | Found::Crossed => return self.pass(gate, None, miss).await,
            };
            if let Some(response) = response {
                return Ok(response);
            }
        }
    }

    /// Responds from `entry`, or from another source if the requested range would arrive much later. Returns `None` if
    /// the entry lacks the requested bytes, for example after an eviction.
    async fn serve_entry(
        &self,
        gate: &mut Gate,
        entry: &Arc<Entry>,
        delivery: DeliveryInfo,
        miss: &Miss,
    ) -> Result<Option<Response<Payload>>, ServeError> {
        // If the origin has ignored this request's range, requesting it again would not help.
        let may_skip_ahead = delivery.own_headers.is_none();
        if may_skip_ahead && gate.request.is_range_out_of_reach(entry) {
            let sliced = Box::pin(self.serve_from_slices(gate, Some(entry), miss)).await?;
            if sliced.is_some() {
                return Ok(sliced);
            }
        }
        if may_skip_ahead && gate.request.is_far_ahead(entry) {
            let miss = Miss::new(Fwd::Request);
            return Box::pin(self.pass(gate, None, &miss)).await.map(Some);
        }
        let request = &gate.request;
        request.record_page_file(self.services(), entry);
        self.deliver(request, &request.head.headers, entry, delivery)
            .await
    }
}
