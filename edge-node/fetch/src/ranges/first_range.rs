//! The first range that an edge requests of a file, or the first download of one that exceeds the disk. It goes upstream
//! as the visitor sent it, and its pieces are [collected](super::collector). If other requests overtake it, it continues
//! with their slices.

use std::sync::Arc;

use bytes::Bytes;
use cache::{
    deliver::cache_status::Fwd,
    key,
    policy::{validator, version::whole_length},
    tiers::body_reader::BodyStream,
};
use futures_util::{StreamExt as _, stream};
use http::Response;
use http_body::{Body as _, Frame};
use http_body_util::BodyExt as _;
use upstream::origin::{OriginBody, OriginError};

use super::{SliceStream, SlicedRange, Slices, collector::SliceCollector, object_of, rest};
use crate::{
    fetcher::{Fetcher, origin_request::UpstreamResponse, runs},
    request::{SiteRequest, miss::Miss},
};

/// A response changes to slices once other requests have fetched this many of its next pieces. A single one is a seek.
const OVERTAKING_PIECES: u32 = 2;

/// The source of a response whose pieces are stored.
enum CollectedBody {
    Origin(OriginBody, Box<SliceCollector>),
    /// The slices that other requests have fetched, and those after them.
    Slices(BodyStream),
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
            let body = CollectedBody::Origin(body, collector);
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
                        && let Some(rest) = rest_if_overtaken(collector).await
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

/// Returns the rest of the response from slices, if other requests have fetched its next pieces since it began.
/// The origin would otherwise send each of them twice.
async fn rest_if_overtaken(collector: &SliceCollector) -> Option<BodyStream> {
    let SliceCollector {
        fetcher,
        request,
        rest,
        ..
    } = collector;
    let pieces = collector.next_pieces();
    if pieces.len() < OVERTAKING_PIECES as usize || request.may_expire() {
        return None;
    }
    let whole = request.object.key;
    let cache = &fetcher.services.cache;
    let mut object = None;
    for piece in (pieces.start..pieces.start + OVERTAKING_PIECES).rev() {
        let key = key::slice_key(whole, piece);
        let slice = cache.stored(key, &request.head.headers).await?;
        let is_overtaking = slice.head.fetched_at >= collector.moment.ms
            && validator::same_strong_validator(&slice.head.headers, &collector.headers)
            && whole_length(&slice.head.headers) == Some(rest.of);
        object = Some(is_overtaking.then(|| object_of(&slice, whole, rest.of))?);
    }
    let wanted = SlicedRange {
        slices: Slices::new(fetcher, request, &Miss::new(Fwd::UriMiss)),
        object: Arc::new(object?),
        first: pieces.start,
        range: rest.range.clone(),
        from_disk: Arc::default(),
        fetched: Arc::default(),
    };
    Some(SliceStream::start(wanted, Box::pin(stream::empty()), pieces).into_stream())
}
