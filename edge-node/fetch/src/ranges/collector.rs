//! Stores the whole pieces in a response as slices, while a visitor reads it.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use cache::{
    FillOutcome,
    memory::budget::Reservation,
    policy::{confirmed, part::Part, version::whole_length},
};
use http::HeaderMap;
use object::manifest::PIECE_BYTES;
use upstream::origin::OriginBody;

use super::CONTENT_DIGEST;
use crate::{
    fetcher::{
        Fetcher,
        origin_request::{StorableRange, UpstreamResponse},
    },
    fill::Fill,
    lookup::Search,
    request::{
        SiteRequest, pieces,
        slice::{self, bytes_of},
    },
    services::Moment,
};

/// A response whose pieces are being stored.
pub(super) struct SliceCollector {
    pub fetcher: Arc<Fetcher>,
    /// The request for the whole file.
    pub request: Arc<SiteRequest>,
    pub headers: HeaderMap,
    pub moment: Moment,
    /// The bytes that are still to come.
    pub rest: Part,
    /// The bytes of the current piece so far.
    piece: Vec<u8>,
    _memory: Reservation,
}

impl SliceCollector {
    /// Returns `None` if the pieces of `response` may not be stored, or there is no memory for one.
    pub(super) fn new(
        fetcher: &Arc<Fetcher>,
        request: &SiteRequest,
        response: &UpstreamResponse,
    ) -> Option<Box<Self>> {
        let storable = response.storable_range?;
        let mut headers = response.headers().clone();
        // The digest of the range is verified only at its end.
        let of = whole_length(&headers).filter(|_| !headers.contains_key(CONTENT_DIGEST))?;
        let rest = Part::of(&headers).unwrap_or(Part { range: 0..of, of });
        let mut request = request.for_whole(fetcher.services.now());
        if let StorableRange::Confirmed(version) = storable {
            request.select_version(version);
            confirmed::reduce(response.status(), &mut headers, &request.rules);
        }
        let budget = fetcher.services.cache.budget();
        Some(Box::new(Self {
            fetcher: fetcher.clone(),
            request: Arc::new(request),
            headers,
            moment: response.moment,
            rest,
            piece: Vec::new(),
            _memory: budget.slices.reserve(PIECE_BYTES as u64)?,
        }))
    }

    /// Returns the pieces that are still to come.
    pub(super) fn next_pieces(&self) -> Range<u32> {
        pieces::touched(&self.rest.range)
    }

    /// Adds the next bytes of the body, and stores each piece that they complete.
    pub(super) async fn add(&mut self, mut bytes: Bytes) {
        while !bytes.is_empty() && !self.rest.range.is_empty() {
            let index = self.next_pieces().start;
            let piece = bytes_of(index, self.rest.of);
            let missing = (piece.end - self.rest.range.start) as usize;
            let part = bytes.split_to(bytes.len().min(missing));
            self.piece.extend_from_slice(&part);
            self.rest.range.start += part.len() as u64;
            if part.len() == missing {
                let body = std::mem::take(&mut self.piece);
                // A range may begin in the middle of its first piece.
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
        let search = Search::new(fetcher, &request);
        let filler = search.claim().await?;
        let body = OriginBody::from_node(body);
        let response = slice::response_of(self.headers.clone(), index, self.rest.of, body);
        let observer = filler.observe();
        let fill = Fill::new(fetcher, filler, &request, &search.miss, slot);
        fill.adopt(UpstreamResponse::new(response, self.moment))
            .finish()
            .await;
        if let Some(FillOutcome::Shared(slice)) = observer.outcome() {
            // This counts as a use of the file's record, which its own slices would otherwise evict.
            let cache = &fetcher.services.cache;
            cache.adopt_version(request.object_key(), &slice.head).await;
        }
        Some(())
    }
}
