//! Responses with the origin's headers for this visitor, and a [`confirmed`] body from the cache.

use std::sync::Arc;

use cache::{deliver::cache_status::Fwd, policy::confirmed};
use fetch::{Confirmation, Miss, SiteRequest, VisitorSearch};
use futures_util::future::BoxFuture;
use http::{Response, StatusCode};
use http_body_util::BodyExt as _;
use metrics::RequestOutcome;
use runtime::request_error::{Kind, ServeError};
use upstream::origin::OriginBody;

use crate::proxy::{Proxy, receive::gate::Gate, respond::body::Payload};

const FWD: Fwd = Fwd::Request;

impl Proxy {
    /// Serves a request that needs the origin's confirmation. The future is boxed, because it starts another lookup.
    pub(super) fn serve_confirmed<'a>(
        &'a self,
        gate: &'a mut Gate,
    ) -> BoxFuture<'a, Result<Response<Payload>, ServeError>> {
        Box::pin(async move {
            let miss = Miss::new(FWD);
            let Some(headers) = Confirmation::request_headers(self.fetcher(), &gate.request) else {
                return self.pass(gate, None, &miss).await;
            };
            let own = self.send(gate, None, headers, &miss).await?.response;
            let response = match Confirmation::of(self.fetcher(), &gate.request, &own.message) {
                Confirmation::Final => Some(self.pass_response(&gate.request, own, &miss)),
                Confirmation::Granted(for_body) => {
                    self.with_cached_body(gate, own.message, &for_body).await?
                }
                Confirmation::Unusable => {
                    drop(own);
                    None
                }
            };
            match response {
                Some(response) => Ok(response),
                None => self.pass(gate, None, &miss).await,
            }
        })
    }

    /// Replaces the body of the visitor's `own` response. Returns `None` if the confirmed version is not available.
    async fn with_cached_body(
        &self,
        gate: &Gate,
        own: Response<OriginBody>,
        for_body: &Arc<SiteRequest>,
    ) -> Result<Option<Response<Payload>>, ServeError> {
        let (own, mut body) = own.into_parts();
        if own.status == StatusCode::PARTIAL_CONTENT {
            // Reading the one byte keeps the origin connection usable.
            body.frame().await;
        }
        drop(body);
        let request = &gate.request;
        let mut search = VisitorSearch::new(self.fetcher(), for_body);
        let mut body_gate = gate.continued_by(for_body.clone());
        let mut response = match self.serve_found(&mut body_gate, &mut search).await {
            Ok(response)
                if confirmed::is_body(response.status(), response.headers(), &for_body.rules) =>
            {
                response
            }
            Ok(response) if response.status().is_success() => {
                Confirmation::pause(self.fetcher(), request);
                return Ok(None);
            }
            Err(error) if error.kind == Kind::Blocked => return Err(error),
            _ => return Ok(None),
        };
        *response.headers_mut() = confirmed::with_framing(own.headers, response.headers());
        self.add_unstored_status(
            request,
            FWD,
            own.status,
            "confirmed",
            response.headers_mut(),
        );
        if let Some(trace) = response
            .body_mut()
            .trace_mut()
            .filter(|trace| trace.outcome == RequestOutcome::Hit)
        {
            trace.outcome = RequestOutcome::Revalidated;
        }
        self.state.compressor.compress(request, &mut response);
        Ok(Some(response))
    }
}
