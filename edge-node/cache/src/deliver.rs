//! From a cache entry to a response: HEAD, [`conditional`] requests, one [`range`] or several ([`multipart`]), and the
//! `Age` and [`Cache-Status`](cache_status) headers.

pub mod cache_status;
pub mod conditional;
pub mod multipart;
pub mod range;

use std::{future::ready, ops::Range};

use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use object::integrity::{CONTENT_DIGEST, REPR_DIGEST};

use self::{conditional::Preconditions, multipart::Multipart, range::Ranges};
use crate::{
    entry::{Body, Entry, growing::BodyError},
    sharing::Permit,
    tiers::body_reader::BodyReader,
};

/// The status and headers of a response.
pub struct ResponseHead {
    /// Status code.
    pub status: StatusCode,
    /// Response headers.
    pub headers: HeaderMap,
}

/// A planned response.
pub struct ResponsePlan {
    /// Status and headers.
    pub head: ResponseHead,
    /// The part of the entry's body to send.
    pub content: Content,
    /// The number of body bytes, if it is known.
    pub length: Option<u64>,
}

/// The part of an entry's body to send.
pub enum Content {
    /// No body is sent.
    None,
    /// One byte range, or the whole body.
    Range(Range<u64>),
    /// Several byte ranges, as a multipart body.
    Multipart(Multipart),
}

impl ResponsePlan {
    /// Creates a response without a body.
    fn bare(status: StatusCode, headers: HeaderMap) -> Self {
        Self {
            head: ResponseHead { status, headers },
            content: Content::None,
            length: None,
        }
    }

    /// Creates an empty error response for an object with these headers.
    fn refusal(status: StatusCode, mut headers: HeaderMap) -> Self {
        for name in [CONTENT_DIGEST, REPR_DIGEST] {
            headers.remove(name);
        }
        headers.remove(header::CONTENT_TYPE);
        headers.remove(header::CONTENT_ENCODING);
        headers.insert(header::CONTENT_LENGTH, 0.into());
        Self::bare(status, headers)
    }

    /// Creates a 206 with a body of `length` bytes for an object with these headers.
    fn partial(mut headers: HeaderMap, content: Content, length: u64) -> Self {
        headers.insert(header::CONTENT_LENGTH, length.into());
        headers.remove(CONTENT_DIGEST);
        let status = StatusCode::PARTIAL_CONTENT;
        Self {
            head: ResponseHead { status, headers },
            content,
            length: Some(length),
        }
    }
}

/// Plans the response to a GET or HEAD for `entry`, which the request has the permit to get.
pub fn plan(
    method: &Method,
    request: &HeaderMap,
    entry: &Entry,
    _: Permit,
    now_ms: u64,
) -> ResponsePlan {
    let stored = &entry.head;
    let mut headers = stored.headers.to_map();
    headers.insert(header::AGE, stored.freshness.age_s(now_ms).into());
    if stored.status != StatusCode::OK {
        return whole(method, headers, entry);
    }
    match conditional::evaluate(request, stored.status, &stored.headers) {
        Preconditions::Proceed => {}
        Preconditions::NotModified => {
            let headers = conditional::not_modified_headers(&headers);
            return ResponsePlan::bare(StatusCode::NOT_MODIFIED, headers);
        }
        Preconditions::PreconditionFailed => {
            return ResponsePlan::refusal(StatusCode::PRECONDITION_FAILED, headers);
        }
    }
    let Some(length) = entry.length() else {
        return match arrived_range(request, entry).filter(|_| method == Method::GET) {
            Some(range) => {
                headers.insert(header::CONTENT_RANGE, range::content_range(&range, "*"));
                let length = range.end - range.start;
                ResponsePlan::partial(headers, Content::Range(range), length)
            }
            None => whole(method, headers, entry),
        };
    };
    headers
        .entry(header::ACCEPT_RANGES)
        .or_insert(HeaderValue::from_static("bytes"));
    let ranges = match *method {
        Method::GET => range::requested(request, &stored.headers, length),
        _ => Ranges::Whole,
    };
    match ranges {
        Ranges::Whole => whole(method, headers, entry),
        Ranges::One(range) => {
            let range_value = range::content_range(&range, length);
            headers.insert(header::CONTENT_RANGE, range_value);
            let length = range.end - range.start;
            ResponsePlan::partial(headers, Content::Range(range), length)
        }
        Ranges::Many(ranges) => {
            let kind = headers.get(header::CONTENT_TYPE);
            let multipart = Multipart::new(ranges, kind, length, rand::random());
            headers.insert(header::CONTENT_TYPE, multipart.content_type.clone());
            let length = multipart.length;
            ResponsePlan::partial(headers, Content::Multipart(multipart), length)
        }
        Ranges::Unsatisfiable => {
            headers.insert(header::CONTENT_RANGE, range::unsatisfied_range(length));
            ResponsePlan::refusal(StatusCode::RANGE_NOT_SATISFIABLE, headers)
        }
    }
}

/// Returns the requested range of a growing body, if all of it has arrived.
fn arrived_range(request: &HeaderMap, entry: &Entry) -> Option<Range<u64>> {
    match (
        range::requested(request, &entry.head.headers, u64::MAX),
        &entry.body,
    ) {
        (Ranges::One(range), Body::Growing(growing)) if range.end <= growing.length() => {
            Some(range)
        }
        _ => None,
    }
}

/// Checks whether a request is for a range that a body of unknown length does not have yet. Such a range cannot be
/// described before the body ends, and a player would take the whole body for the range.
pub fn lacks_range(request: &HeaderMap, entry: &Entry) -> bool {
    entry.length().is_none()
        && entry.head.status == StatusCode::OK
        && match range::requested(request, &entry.head.headers, u64::MAX) {
            Ranges::Whole => false,
            Ranges::One(range) if range == (0..u64::MAX) => false,
            _ => arrived_range(request, entry).is_none(),
        }
}

/// Plans a response with the whole body of `entry`, or with only its headers for a HEAD.
fn whole(method: &Method, mut headers: HeaderMap, entry: &Entry) -> ResponsePlan {
    let status = entry.head.status;
    let length = entry.length();
    if status == StatusCode::NO_CONTENT {
        // A 204 must not have `Content-Length` (RFC 9110 §8.6).
        headers.remove(header::CONTENT_LENGTH);
    } else if let Some(length) = length {
        headers.insert(header::CONTENT_LENGTH, length.into());
    }
    let content = match *method {
        Method::HEAD => Content::None,
        _ => Content::Range(0..length.unwrap_or(u64::MAX)),
    };
    ResponsePlan {
        head: ResponseHead { status, headers },
        content,
        length,
    }
}

impl Content {
    /// Opens the bytes to send, if there are any; `open` opens one range of the entry.
    ///
    /// # Errors
    ///
    /// A part of the body has been evicted.
    pub fn open(
        self,
        open: impl Fn(Range<u64>) -> Result<BodyReader, BodyError>,
    ) -> Result<Option<BodyReader>, BodyError> {
        match self {
            Self::None => Ok(None),
            Self::Range(range) => open(range).map(Some),
            Self::Multipart(multipart) => open_parts(multipart, open).map(Some),
        }
    }
}

/// Opens several ranges of an entry as one body.
fn open_parts(
    multipart: Multipart,
    open: impl Fn(Range<u64>) -> Result<BodyReader, BodyError>,
) -> Result<BodyReader, BodyError> {
    let mut parts = Vec::with_capacity(multipart.parts.len() + 1);
    for part in multipart.parts {
        let body = open(part.range)?.into_stream();
        parts.push(stream::once(ready(Ok(part.head))).chain(body).boxed());
    }
    parts.push(stream::once(ready(Ok(multipart.end))).boxed());
    Ok(BodyReader::Stream(stream::iter(parts).flatten().boxed()))
}

/// Checks whether a partial object has all the bytes that this request needs. A complete object always does.
pub fn suffices(method: &Method, request: &HeaderMap, entry: &Entry) -> bool {
    let stored = &entry.head;
    let Some(part) = &stored.part else {
        return true;
    };
    let within =
        |range: &Range<u64>| part.range.start <= range.start && range.end <= part.range.end;
    method == Method::HEAD
        || conditional::evaluate(request, stored.status, &stored.headers) != Preconditions::Proceed
        || match range::requested(request, &stored.headers, part.of) {
            Ranges::Whole => false,
            Ranges::One(range) => within(&range),
            Ranges::Many(ranges) => ranges.iter().all(within),
            Ranges::Unsatisfiable => true,
        }
}

/// Builds a header map, for the tests of the submodules.
#[cfg(test)]
fn map(headers: &[(&str, &str)]) -> HeaderMap {
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        let name: http::HeaderName = name.parse().unwrap();
        map.append(name, value.parse().unwrap());
    }
    map
}
