//! Responses with the origin's headers for this visitor, and a [`confirmed`] body from the cache.

use std::sync::Arc;

use cache::{deliver::cache_status::Fwd, policy::confirmed};
use fetch::{Confirmation, SiteRequest};
use futures_util::future::BoxFuture;
use http::{Response, StatusCode};
use http_body_util::BodyExt as _;
use runtime::request_error::{Kind, ServeError};
use state::metrics::Outcome;
use upstream::origin::OriginBody;

use crate::proxy::{Proxy, respond::body::Payload};

const FWD: Fwd = Fwd::Request;

impl Proxy {
    /// Serves a request that needs the origin's confirmation. The future is boxed, because it starts another lookup.
    pub(super) fn serve_confirmed<'a>(
        &'a self,
        request: &'a Arc<SiteRequest>,
    ) -> BoxFuture<'a, Result<Response<Payload>, ServeError>> {
        Box::pin(async move {
            if let Some(headers) = self.fetcher().confirmation_headers(request) {
                let own = self.send(request, None, headers, FWD).await?.response;
                match self.fetcher().confirmation(request, &own) {
                    Confirmation::Final => return Ok(self.pass_response(request, own, FWD)),
                    Confirmation::Granted(for_body) => {
                        if let Some(response) =
                            self.with_cached_body(request, own, &for_body).await?
                        {
                            return Ok(response);
                        }
                    }
                    Confirmation::Unusable => {}
                }
            }
            self.pass(request, None, FWD).await
        })
    }

    /// Replaces the body of the visitor's `own` response. Returns `None` if the confirmed version is not available.
    async fn with_cached_body(
        &self,
        request: &SiteRequest,
        own: Response<OriginBody>,
        for_body: &Arc<SiteRequest>,
    ) -> Result<Option<Response<Payload>>, ServeError> {
        let (own, mut body) = own.into_parts();
        if own.status == StatusCode::PARTIAL_CONTENT {
            // Reading the one byte keeps the origin connection usable.
            body.frame().await;
        }
        drop(body);
        let mut response = match self.look_up_and_serve(for_body).await {
            Ok(response)
                if confirmed::is_body(response.status(), response.headers(), &for_body.rules) =>
            {
                response
            }
            Ok(response) if response.status().is_success() => {
                self.fetcher().pause_confirmations(request);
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
            .filter(|trace| trace.outcome == Outcome::Hit)
        {
            trace.outcome = Outcome::Revalidated;
        }
        self.state.compressor.compress(request, &mut response);
        Ok(Some(response))
    }
}
