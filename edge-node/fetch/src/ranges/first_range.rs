//! The first range that an edge requests of a file. It goes upstream as the visitor sent it.

use std::sync::Arc;

use bytes::Bytes;
use cache::{
    deliver::{cache_status::Fwd, range},
    memory::budget::Reservation,
    policy::{confirmed, part::Part},
};
use cluster::object::manifest::PIECE_BYTES;
use futures_util::{TryStreamExt as _, stream};
use http::{HeaderMap, Method, Response, StatusCode, header};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt as _;
use state::Moment;
use upstream::origin::OriginBody;

use super::{CONTENT_DIGEST, SlicedResult};
use crate::{
    fill::{Fetcher, origin::StorableRange, pieces, slice::bytes_of},
    pass::confirmation::Confirmation,
    request::SiteRequest,
};

/// The collector that stores the whole pieces in a 206 as slices.
struct SliceCollector {
    fetcher: Arc<Fetcher>,
    request: SiteRequest,
    headers: HeaderMap,
    moment: Moment,
    /// The bytes that are still to come.
    rest: Part,
    /// The bytes of the current piece so far.
    piece: Vec<u8>,
    _memory: Reservation,
}

impl Fetcher {
    /// Makes `response` store its pieces while it is read, if it is a [`StorableRange`].
    pub(crate) fn collect_slices(
        self: &Arc<Self>,
        request: &SiteRequest,
        response: Response<OriginBody>,
    ) -> Response<OriginBody> {
        let Some(collector) = self.collector(request, &response) else {
            return response;
        };
        response.map(|body| {
            let length = body.size_hint().exact();
            let frames = stream::unfold((body, collector), async |(mut body, mut collector)| {
                let frame = body.frame().await?;
                if let Ok(Some(bytes)) = frame.as_ref().map(Frame::data_ref) {
                    collector.add(bytes.clone()).await;
                }
                Some((frame, (body, collector)))
            });
            OriginBody::from_frames(frames, length)
        })
    }

    fn collector(
        self: &Arc<Self>,
        request: &SiteRequest,
        response: &Response<OriginBody>,
    ) -> Option<Box<SliceCollector>> {
        let storable = response.extensions().get::<StorableRange>()?;
        let mut headers = response.headers().clone();
        // The digest of the range is verified only at its end.
        let rest = Part::of(&headers).filter(|_| !headers.contains_key(CONTENT_DIGEST))?;
        let mut request = request.for_whole(self.services.now());
        if let Some(version) = storable.confirmed {
            request.select_version(version);
            confirmed::reduce(response.status(), &mut headers, &request.rules);
        }
        Some(Box::new(SliceCollector {
            fetcher: self.clone(),
            request,
            headers,
            moment: storable.moment,
            rest,
            piece: Vec::new(),
            _memory: self
                .services
                .cache
                .budget()
                .slices
                .reserve(PIECE_BYTES as u64)?,
        }))
    }

    /// Serves a range from slices for a node that does not know yet that the file is cached in slices.
    pub(crate) async fn range_for_node(
        self: &Arc<Self>,
        request: &Arc<SiteRequest>,
    ) -> Option<Response<OriginBody>> {
        request.requester.forwarder.as_ref()?;
        if !self.needs_confirmation(request) {
            return self.response_from_slices(request).await;
        }
        let headers = self.confirmation_headers(request)?;
        let (own, _) = self
            .request_origin(None, request, Method::GET, headers)
            .await
            .ok()?;
        let for_body = match self.confirmation(request, &own) {
            Confirmation::Granted(for_body) => for_body,
            Confirmation::Final => return Some(own),
            Confirmation::Unusable => return None,
        };
        let own = own.into_parts().0.headers;
        let mut response = self.response_from_slices(&for_body).await?;
        *response.headers_mut() = confirmed::with_framing(own, response.headers());
        Some(response)
    }

    async fn response_from_slices(
        self: &Arc<Self>,
        request: &Arc<SiteRequest>,
    ) -> Option<Response<OriginBody>> {
        if !self.prefers_slices(request) {
            return None;
        }
        let fetching = self.fetch_slices(request, request.first_slice(None)?, None, Fwd::UriMiss);
        let SlicedResult::Response(sliced) = fetching.await.ok()? else {
            return None;
        };
        let opening = self.open_slices(
            request,
            &sliced.first,
            sliced.body?,
            Arc::default(),
            Arc::default(),
        );
        let frames = opening
            .await?
            .into_stream()
            .map_ok(Frame::data)
            .map_err(|error| error.to_string());
        let mut response = Response::new(OriginBody::streamed(frames, sliced.length));
        *response.status_mut() = sliced.status;
        *response.headers_mut() = sliced.headers;
        response
            .headers_mut()
            .extend(*sliced.delivery.own_headers.unwrap_or_default());
        Some(response)
    }
}

impl SliceCollector {
    async fn add(&mut self, mut bytes: Bytes) {
        while !bytes.is_empty() && !self.rest.range.is_empty() {
            let index = pieces::touched(&self.rest.range).start;
            let piece = bytes_of(index, self.rest.of);
            let part = bytes.split_to(
                bytes
                    .len()
                    .min((piece.end - self.rest.range.start) as usize),
            );
            self.piece.extend_from_slice(&part);
            self.rest.range.start += part.len() as u64;
            if self.rest.range.start == piece.end {
                let body = std::mem::take(&mut self.piece);
                if body.len() as u64 == piece.end - piece.start {
                    self.store(index, body.into()).await;
                }
            }
        }
    }

    /// Stores a piece as if the origin had sent it for a request for its slice.
    async fn store(&self, index: u32, body: Bytes) -> Option<()> {
        let fetcher = &self.fetcher;
        let request = Arc::new(self.request.for_slice(index, &fetcher.services));
        let slot = fetcher.admission.try_fill_slot()?;
        let filler = fetcher.claim(&request).await?;
        let mut headers = self.headers.clone();
        headers.insert(header::CONTENT_LENGTH, body.len().into());
        headers.insert(
            header::CONTENT_RANGE,
            range::content_range(&bytes_of(index, self.rest.of), self.rest.of),
        );
        let mut response = Response::new(OriginBody::from_node(body));
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        *response.headers_mut() = headers;
        fetcher
            .begin_storing(filler, &request, response, self.moment, slot)
            .finish()
            .await;
        Some(())
    }
}
