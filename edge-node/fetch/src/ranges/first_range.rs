//! The first range that an edge requests of a file, or the first download of one that exceeds the disk. It goes upstream
//! as the visitor sent it.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use cache::{
    FillOutcome,
    deliver::cache_status::Fwd,
    key,
    memory::budget::Reservation,
    policy::{confirmed, part::Part, validator, version::whole_length},
    tiers::body_reader::BodyStream,
};
use cluster::object::manifest::PIECE_BYTES;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, Response};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt as _;
use state::Moment;
use upstream::origin::{OriginBody, OriginError};

use super::{CONTENT_DIGEST, SliceStream, SlicedRange, Slices, object_of, rest};
use crate::{
    fetcher::{
        Fetcher,
        origin_request::{StorableRange, UpstreamResponse},
        runs,
    },
    fill::Fill,
    lookup::Search,
    request::{
        SiteRequest,
        miss::Miss,
        pieces,
        slice::{self, bytes_of},
    },
};

/// A response changes to slices once other requests have fetched this many of its next pieces. A single one is a seek.
const OVERTAKING_PIECES: u32 = 2;

/// The source of a response whose pieces are stored.
enum CollectedBody {
    Origin(Box<OriginBody>, Box<SliceCollector>),
    /// The slices that other requests have fetched, and those after them.
    Slices(BodyStream),
}

/// The collector that stores the whole pieces in a response as slices.
struct SliceCollector {
    fetcher: Arc<Fetcher>,
    request: Arc<SiteRequest>,
    headers: HeaderMap,
    moment: Moment,
    /// The bytes that are still to come.
    rest: Part,
    /// The bytes of the current piece so far.
    piece: Vec<u8>,
    _memory: Reservation,
}

impl UpstreamResponse {
    /// Returns the message for `request`. If its pieces may be stored as slices, that happens while it is read.
    pub fn into_message(
        self,
        fetcher: &Arc<Fetcher>,
        request: &SiteRequest,
    ) -> Response<OriginBody> {
        if self.is_resumable {
            return rest::resumable(fetcher, request, self.message);
        }
        let Some(collector) = SliceCollector::new(fetcher, request, &self) else {
            return self.message;
        };
        self.message.map(|body| {
            let length = body.size_hint().exact();
            let body = CollectedBody::Origin(Box::new(body), collector);
            let frames = stream::unfold(body, CollectedBody::next);
            OriginBody::from_frames(frames, length)
        })
    }
}

impl CollectedBody {
    /// Returns the next frame and the state for the following call.
    async fn next(mut self) -> Option<(Result<Frame<Bytes>, OriginError>, Self)> {
        let frame = match &mut self {
            Self::Origin(body, collector) => {
                let frame = body.frame().await?;
                if let Ok(Some(bytes)) = frame.as_ref().map(Frame::data_ref) {
                    let piece = collector.next_pieces().start;
                    collector.add(bytes.clone()).await;
                    if collector.next_pieces().start != piece
                        && let Some(rest) = collector.rest_if_overtaken().await
                    {
                        self = Self::Slices(rest);
                    }
                }
                frame
            }
            Self::Slices(rest) => match rest.next().await? {
                Ok(bytes) => Ok(Frame::data(bytes)),
                Err(error) => Err(runs::ended_early(error)),
            },
        };
        Some((frame, self))
    }
}

impl SliceCollector {
    fn new(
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
    fn next_pieces(&self) -> Range<u32> {
        pieces::touched(&self.rest.range)
    }

    /// Returns the rest of the response from slices, if other requests have fetched its next pieces since it began.
    /// The origin would otherwise send each of them twice.
    async fn rest_if_overtaken(&self) -> Option<BodyStream> {
        let pieces = self.next_pieces();
        if pieces.len() < OVERTAKING_PIECES as usize || self.request.may_expire() {
            return None;
        }
        let whole = self.request.object.key;
        let cache = &self.fetcher.services.cache;
        let mut object = None;
        for piece in (pieces.start..pieces.start + OVERTAKING_PIECES).rev() {
            let key = key::slice_key(whole, piece);
            let slice = cache.stored(key, &self.request.head.headers).await?;
            let is_overtaking = slice.head.fetched_at >= self.moment.ms
                && validator::same_strong_validator(&slice.head.headers, &self.headers)
                && whole_length(&slice.head.headers) == Some(self.rest.of);
            object = Some(is_overtaking.then(|| object_of(&slice, whole, self.rest.of))?);
        }
        let wanted = SlicedRange {
            slices: Slices::new(&self.fetcher, &self.request, &Miss::new(Fwd::UriMiss)),
            object: Arc::new(object?),
            first: pieces.start,
            range: self.rest.range.clone(),
            from_disk: Arc::default(),
            fetched: Arc::default(),
        };
        Some(SliceStream::start(wanted, Box::pin(stream::empty()), pieces).into_stream())
    }

    async fn add(&mut self, mut bytes: Bytes) {
        while !bytes.is_empty() && !self.rest.range.is_empty() {
            let index = self.next_pieces().start;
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
