//! The rest of a response whose slices or whose shield have failed. It comes from the origin, for this client only.

use std::sync::Arc;

use bytes::Bytes;
use cache::{
    deliver::range,
    entry::growing::BodyError,
    policy::{
        self,
        part::{Extent, Part},
        validator,
        version::whole_length,
    },
    tiers::body_reader::{self, BodyStream},
};
use futures_util::{TryStreamExt as _, stream};
use http::{HeaderMap, Response, StatusCode, header};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt as _;
use tokio::time::sleep;
use upstream::origin::OriginBody;

use super::{PAUSE, TRIES};
use crate::{
    fetcher::Fetcher,
    fill::version::changed_error,
    request::{SiteRequest, pieces},
};

/// Maximum origin requests for the rest of a range. Servers behind a load balancer may have different ETags for the
/// same file, and only the one that sent the first slice can continue it.
const REST_REQUESTS_MAX: u32 = 16;

/// Requests the `wanted` part of the version that has the `stored` headers.
pub(super) async fn fetch(
    fetcher: &Fetcher,
    request: &SiteRequest,
    stored: &HeaderMap,
    wanted: Part,
) -> Result<BodyStream, BodyError> {
    let of = wanted.of;
    let condition = validator::range_condition(stored).ok_or_else(changed_error)?;
    let request = request.for_slice(pieces::touched(&wanted.range).start, &fetcher.services);
    let mut headers = fetcher.whole_object_headers(&request);
    headers.insert(header::RANGE, range::header_value(&wanted.range, of));
    headers.insert(header::IF_RANGE, condition);
    let mut errors = 0;
    for _ in 0..REST_REQUESTS_MAX {
        let sent = fetcher.request_origin(&request, headers.clone());
        let response = sent.await.map_err(|e| BodyError::other(e.detail))?.message;
        let status = response.status();
        if policy::is_error(status) && errors < TRIES {
            // The requests for slices may still count towards the origin's limit.
            drop(response);
            errors += 1;
            sleep(PAUSE * errors).await;
            continue;
        }
        let received = response.headers();
        if status.is_success() && !validator::same_strong_validator(stored, received) {
            // This server has another version. Dropping its response closes the connection, so a retry may reach
            // another server behind the load balancer.
            continue;
        }
        let sent = match Extent::of(status, received) {
            Extent::Part(part) if part == wanted => part.range,
            // The origin may have ignored the range.
            Extent::Whole(_)
                if matches!(status, StatusCode::OK | StatusCode::PARTIAL_CONTENT)
                    && whole_length(received) == Some(of) =>
            {
                0..of
            }
            _ => {
                let detail =
                    format!("origin responded with {status} instead of the rest of a range");
                return Err(BodyError::other(detail));
            }
        };
        let body = response.into_body().into_data_stream();
        let body = body.map_err(BodyError::other);
        let range = wanted.range.start - sent.start..wanted.range.end - sent.start;
        return Ok(body_reader::trim(Box::pin(body), range));
    }
    Err(changed_error())
}

/// Makes a cacheable `response` from a shield continue at the origin if it breaks.
pub(super) fn resumable(
    fetcher: &Arc<Fetcher>,
    request: &SiteRequest,
    response: Response<OriginBody>,
) -> Response<OriginBody> {
    let headers = response.headers();
    let Some(of) = whole_length(headers).filter(|_| validator::range_condition(headers).is_some())
    else {
        return response;
    };
    let rest = Part::of(headers).unwrap_or(Part { range: 0..of, of });
    let headers = headers.clone();
    response.map(|body| {
        let length = body.size_hint().exact();
        let resumable = Resumable {
            fetcher: fetcher.clone(),
            request: request.for_whole(fetcher.services.now()),
            headers,
            rest,
            body: Box::pin(body.into_data_stream().map_err(BodyError::other)),
            tries: TRIES,
        };
        let frames = stream::try_unfold(Box::new(resumable), Resumable::next);
        OriginBody::streamed(frames.map_err(|error| error.to_string()), length)
    })
}

struct Resumable {
    fetcher: Arc<Fetcher>,
    request: SiteRequest,
    headers: HeaderMap,
    /// The bytes that are still to come.
    rest: Part,
    body: BodyStream,
    tries: u32,
}

impl Resumable {
    async fn next(mut self: Box<Self>) -> Result<Option<(Frame<Bytes>, Box<Self>)>, BodyError> {
        loop {
            match self.body.try_next().await {
                Ok(None) => return Ok(None),
                Ok(Some(bytes)) => {
                    self.rest.range.start += bytes.len() as u64;
                    return Ok(Some((Frame::data(bytes), self)));
                }
                Err(error) if self.tries == 0 || self.rest.range.is_empty() => return Err(error),
                Err(_) => {
                    self.tries -= 1;
                    let rest = fetch(
                        &self.fetcher,
                        &self.request,
                        &self.headers,
                        self.rest.clone(),
                    );
                    self.body = Box::pin(rest).await?;
                }
            }
        }
    }
}
