//! Adds a [`Mark`] to the playlists and segments that arrive from the origin.

use std::time::Duration;

use bytes::Bytes;
use cache::policy::{
    Basis, CacheControl, UnstorableReason,
    media::{MARK, Mark, MediaFile, has_playlist_type},
    part::Extent,
};
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_body::{Body as _, Frame};
use http_body_util::BodyStream;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};
use upstream::origin::OriginBody;

use super::{
    playlist::{LIFETIME_MAX, LONG_PLAYLIST_BYTES_MAX, PLAYLIST_BYTES_MAX},
    reader::{PlaylistReader, READ_TIMEOUT},
};
use crate::{media::body_start::BodyCoding, request::SiteRequest};

/// How long a playlist that keeps arriving is read. Only its end shows that it is finished.
const PEEK_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the kind of file if `response` is a whole playlist or segment that may be stored.
pub(crate) fn kind_to_mark(
    request: &SiteRequest,
    response: &Response<OriginBody>,
) -> Option<MediaFile> {
    let headers = response.headers();
    let kind = match MediaFile::of(request.target()) {
        Some(kind) if kind.is_read_whole() => kind,
        _ if has_playlist_type(headers) => MediaFile::Playlist,
        _ => return None,
    };
    let directives = CacheControl::of(headers);
    let may_be_stored = request.head.method == Method::GET
        && response.status().is_success()
        && request.object.slice.is_none()
        && !request.decisions.bypasses
        && !directives.no_store
        && !directives.private
        && matches!(Extent::of(response.status(), headers), Extent::Whole(_));
    may_be_stored.then_some(kind)
}

/// Marks the origin's `response`, which is a file of this `kind`.
pub(crate) async fn mark(
    reader: &PlaylistReader,
    request: &SiteRequest,
    kind: MediaFile,
    response: &mut Response<OriginBody>,
) {
    if kind == MediaFile::Segment {
        return set_mark(response.headers_mut(), Mark::Segment);
    }
    let Some(coding) = BodyCoding::of(response.headers()) else {
        return set_mark(response.headers_mut(), Mark::Live(LIFETIME_MAX));
    };
    // The end of a long playlist matters only if a mark would shorten its lifetime.
    let is_cached = request
        .admit(StatusCode::OK, response.headers())
        .is_ok_and(|freshness| freshness.is_shareable() && !freshness.basis.is_explicit());
    let (bytes, _slot) = peek(response.body_mut(), is_cached.then_some(&reader.long_reads)).await;
    let playlist = reader
        .parse(request, &request.head.uri, coding, bytes)
        .await;
    if let Some(reload_time) = playlist.and_then(|playlist| playlist.lifetime) {
        set_mark(response.headers_mut(), Mark::Live(reload_time));
        record_if_unshared(request, response.headers());
    }
}

/// Records for the owner that the origin has sent or confirmed a live playlist that only a rule would share.
pub(crate) fn record_if_unshared(request: &SiteRequest, headers: &HeaderMap) {
    let Some(Mark::Live(reload_time)) = Mark::of(headers) else {
        return;
    };
    let now_ms = request.validity.now_ms;
    let is_unshared = match request.admit(StatusCode::OK, headers) {
        Ok(freshness) => {
            !freshness.is_shareable()
                || freshness.basis == Basis::Heuristic && freshness.lifetime < reload_time
        }
        Err(reason) => reason == UnstorableReason::NeverReusable,
    };
    if is_unshared && request.is_anonymous() {
        request
            .site
            .observations
            .record_unshared_reload(request.visitor_tag(), now_ms);
    }
}

fn set_mark(headers: &mut HeaderMap, mark: Mark) {
    if let Ok(value) = HeaderValue::try_from(mark.to_string()) {
        headers.insert(&MARK, value);
    }
}

/// Returns a copy of the start of `body`, which is left to be read from its beginning. A long one needs one of `slots`.
async fn peek<'a>(
    body: &mut OriginBody,
    slots: Option<&'a Semaphore>,
) -> (Vec<u8>, Option<SemaphorePermit<'a>>) {
    let length = body.size_hint().exact();
    let mut frames = BodyStream::new(std::mem::replace(body, OriginBody::from_node(Bytes::new())));
    let mut read = Vec::new();
    let mut bytes = Vec::new();
    let mut slot = None;
    let reading = async {
        while let Some(frame) = timeout(READ_TIMEOUT.get(), frames.next()).await.ok()? {
            read.push(frame);
            let data = read.last()?.as_ref().ok().and_then(Frame::data_ref)?;
            bytes.extend_from_slice(data);
            if bytes.len() >= LONG_PLAYLIST_BYTES_MAX {
                return None;
            }
            if bytes.len() >= PLAYLIST_BYTES_MAX && slot.is_none() {
                slot = Some(slots?.acquire().await.ok()?);
            }
        }
        Some(())
    };
    *body = match timeout(PEEK_TIMEOUT, reading).await {
        Ok(Some(())) => OriginBody::from_node(Bytes::copy_from_slice(&bytes)),
        _ => OriginBody::from_frames(stream::iter(read).chain(frames), length),
    };
    (bytes, slot)
}
