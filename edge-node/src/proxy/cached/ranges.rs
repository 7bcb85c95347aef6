//! Responses from slices: ranges of objects that are not in the cache or whose fill has not reached them, and downloads
//! that exceed the disk.

use std::sync::Arc;

use cache::{deliver::cache_status::Fwd, entry::Entry, key};
use fetch::{Miss, MissRules as _, SiteRequest, SlicedResponse, SlicedResult, Slices};
use http::Response;
use runtime::request_error::ServeError;

use crate::proxy::{
    Proxy,
    receive::gate::Gate,
    respond::{
        body::{Payload, Trace},
        build_response,
    },
};

impl Proxy {
    /// Serves a request from the slices it touches. `stored` is the growing entry that has not reached the range, if any.
    /// Returns `None` if slices cannot serve it.
    ///
    /// # Errors
    ///
    /// Fails if the fetch fails.
    pub(super) async fn serve_from_slices(
        &self,
        gate: &mut Gate,
        stored: Option<&Entry>,
        miss: &Miss,
    ) -> Result<Option<Response<Payload>>, ServeError> {
        let mut slices = Slices::new(self.fetcher(), &gate.request, miss);
        let Some(at) = slices.first_piece(stored) else {
            return Ok(None);
        };
        if !(self.services().cache).has_page(key::slice_key(gate.request.object.key, at)) {
            gate.admit().await?;
        }
        // Any later slice may come from the origin.
        gate.check().await?;
        let fwd = stored.map_or(Fwd::UriMiss, |_| Fwd::Partial);
        gate.forwarded.get_or_insert(fwd);
        let request = &gate.request;
        Ok(match slices.fetch(at, stored, fwd).await? {
            SlicedResult::Response(sliced) => {
                self.respond_from_slices(request, slices, sliced).await
            }
            SlicedResult::Failed(error) => {
                Some(self.pass_fill_response(request, *error, &Miss::new(fwd)))
            }
            SlicedResult::Unavailable => None,
        })
    }

    /// Builds the visitor's response from `sliced`. Returns `None` if its first slice has been evicted.
    async fn respond_from_slices(
        &self,
        request: &Arc<SiteRequest>,
        slices: Slices,
        sliced: SlicedResponse,
    ) -> Option<Response<Payload>> {
        let status = sliced.status;
        let mut headers = sliced.headers;
        let first = sliced.first;
        self.add_cached_headers(request, &sliced.delivery, &first, &mut headers);
        let mut trace = Trace::of(request, sliced.delivery.outcome, sliced.source, status);
        let payload = match sliced.body {
            None => Payload::empty(trace),
            Some(body) => {
                let from_disk = trace.from_disk.clone();
                let fetched = trace.fetched.insert(Arc::default()).clone();
                let opening = slices.open(&first, body, from_disk, fetched);
                Payload::sliced(opening.await?, sliced.length, sliced.is_cached, trace)
            }
        };
        let mut response = build_response(status, headers, payload);
        self.state.compressor.compress(request, &mut response);
        Some(response)
    }
}
