//! A fill of a whole file takes the pieces that this node has fetched as slices from the cache, and skips them at the
//! origin.
//!
//! The origin's response is only paused, until a later one covers the rest. So a download completes even if the file is
//! replaced, or its link expires.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use cache::{
    BodyWriter, PurgeCheck as _, Validity,
    deliver::range,
    entry::{Entry, growing::BodyError},
    key,
    policy::{part::Part, version::Version},
};
use futures_util::{StreamExt as _, stream::BoxStream};
use http::{StatusCode, header};
use http_body::Frame;
use http_body_util::BodyStream;
use runtime::timer::TimeLimit;
use tokio::time::{Instant, timeout};
use upstream::origin::OriginError;

use crate::{
    fetcher::Fetcher,
    request::{SiteRequest, pieces, slice::bytes_of},
};

/// Fewer slices are not skipped, because about as much of the origin's response is already in transit.
const SKIPPED_MIN: usize = 4;
/// The number of pieces ahead in which slices are looked for.
const HORIZON_PIECES: usize = 256;
/// After this time, a paused response is replaced. Servers close it after a minute or so.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// How long a fill waits for the headers of a slice, or of the rest of the file.
const HEADERS_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);

pub(super) type FrameResult = Result<Frame<Bytes>, OriginError>;
type Frames = BoxStream<'static, FrameResult>;

/// An origin response, and the offset in the file of its next byte.
struct OriginStream {
    frames: Frames,
    position: u64,
}

impl OriginStream {
    /// Appends bytes to `writing` until it has at least `end`. Discards those that it has already.
    async fn write_until(&mut self, writing: &mut BodyWriter, end: u64) -> Result<(), BodyError> {
        while writing.length() < end {
            let frame = self
                .frames
                .next()
                .await
                .ok_or_else(|| BodyError::other("origin sent an incomplete range"))?;
            let bytes = frame
                .map_err(|error| BodyError::Source(error.into()))?
                .into_data()
                .unwrap_or_default();
            let known = (writing.length() - self.position).min(bytes.len() as u64);
            self.position += bytes.len() as u64;
            writing.write(bytes.slice(known as usize..)).await?;
        }
        Ok(())
    }
}

/// The writer of a whole file from the origin, for `request`.
pub(super) struct SliceSkipper<'a> {
    pub(super) fetcher: &'a Fetcher,
    pub(super) request: &'a SiteRequest,
}

impl SliceSkipper<'_> {
    /// Copies the origin's body, which has a strong ETag and a length, into `writing`.
    pub(super) async fn pump(
        &self,
        writing: &mut BodyWriter,
        frames: Frames,
    ) -> Result<(), BodyError> {
        let length = writing.entry().length().unwrap_or(0);
        let mut origin = OriginStream {
            frames,
            position: 0,
        };
        while writing.length() < length {
            let missing = pieces::touched(&(writing.length()..length));
            if self.has_slice(missing.start)
                && self
                    .slices_among(missing.clone())
                    .nth(SKIPPED_MIN - 1)
                    .is_some()
            {
                match self.skip_slices(writing).await {
                    Some(rest) => origin = rest,
                    None => break,
                }
            }
            origin
                .write_until(writing, bytes_of(missing.start, length).end)
                .await?;
        }
        origin.write_until(writing, length).await?;
        if origin.position == length
            && let Some(Ok(last)) = origin.frames.next().await
        {
            writing.set_trailers(last.into_trailers().unwrap_or_default());
        }
        Ok(())
    }

    /// Writes the next slices, and fetches the gaps between them. Returns the response with the rest of the file; `None` at
    /// its end, and after a failure.
    async fn skip_slices(&self, writing: &mut BodyWriter) -> Option<OriginStream> {
        let whole = writing.entry().clone();
        let length = whole.length()?;
        let deadline = Instant::now() + PAUSE_MAX;
        while writing.length() < length {
            let rest = writing.length()..length;
            let missing = pieces::touched(&rest);
            let next = self.slices_among(missing.clone()).next();
            match next.filter(|_| Instant::now() < deadline) {
                Some(piece) if piece == missing.start => self.copy_slice(writing, piece).await?,
                Some(piece) => {
                    let end = bytes_of(piece, length).start;
                    let mut gap = self.request_range(&whole, rest.start..end).await?;
                    while writing.length() < end && Instant::now() < deadline {
                        gap.write_until(writing, writing.length() + 1).await.ok()?;
                    }
                }
                None => return self.request_range(&whole, rest).await,
            }
        }
        None
    }

    /// Checks whether a slice is stored or being fetched.
    fn has_slice(&self, piece: u32) -> bool {
        !self
            .fetcher
            .services
            .cache
            .is_absent(key::slice_key(self.request.object.key, piece))
    }

    fn slices_among(&self, pieces: Range<u32>) -> impl Iterator<Item = u32> {
        pieces
            .take(HORIZON_PIECES)
            .filter(|piece| self.has_slice(*piece))
    }

    /// Requests a `range` of the version of `whole`.
    async fn request_range(&self, whole: &Entry, range: Range<u64>) -> Option<OriginStream> {
        let stored = &whole.head.headers;
        let mut headers = self.fetcher.whole_object_headers(self.request);
        headers.insert(header::RANGE, range::header_value(&range, whole.length()?));
        headers.insert(header::IF_RANGE, stored.get(header::ETAG)?.clone());
        let sending = self.fetcher.request_origin(self.request, headers);
        let response = timeout(HEADERS_TIMEOUT.get(), sending)
            .await
            .ok()?
            .ok()?
            .message;
        let is_wanted = response.status() == StatusCode::PARTIAL_CONTENT
            && Part::of(response.headers())?.range == range
            && Version::strong(response.headers())? == Version::strong(stored)?;
        is_wanted.then(|| OriginStream {
            frames: BodyStream::new(response.into_body()).boxed(),
            position: range.start,
        })
    }

    /// Returns a slice of the version of `whole`. This node signs the whole body, so it must have fetched the slice too.
    async fn own_slice(&self, whole: &Entry, piece: u32) -> Option<Arc<Entry>> {
        let request = self.request.for_slice(piece, &self.fetcher.services);
        let finding = self
            .fetcher
            .services
            .cache
            .arriving_or_stored(request.object.key, &request.head.headers);
        let slice = timeout(HEADERS_TIMEOUT.get(), finding).await.ok()??;
        let is_usable = slice.head.fetched_by == self.fetcher.services.me
            && slice.head.selected_by == whole.head.selected_by
            && Version::strong(&slice.head.headers)? == Version::strong(&whole.head.headers)?
            && request.validity(&slice) == Validity::Good;
        is_usable.then_some(slice)
    }

    /// Writes the rest of `piece` from its slice.
    async fn copy_slice(&self, writing: &mut BodyWriter, piece: u32) -> Option<()> {
        let whole = writing.entry().clone();
        let slice = self.own_slice(&whole, piece).await?;
        let bytes = bytes_of(piece, whole.length()?);
        let rest = writing.length() - bytes.start..bytes.end - bytes.start;
        let mut chunks = slice
            .open(rest, &self.fetcher.services.cache)
            .ok()?
            .into_stream();
        while let Some(chunk) = chunks.next().await {
            writing.write(chunk.ok()?).await.ok()?;
        }
        (writing.length() == bytes.end).then_some(())
    }
}
