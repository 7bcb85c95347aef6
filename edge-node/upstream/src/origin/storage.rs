//! Requests to object storage, for [buckets](super::bucket) and [followed redirects](super::redirect). Storage gets
//! only the visitor's ranges and conditions, and the visitor gets only the headers that describe the object.

use std::time::Duration;

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header,
    request::Parts,
};
use http_body_util::{BodyExt as _, Limited};
use runtime::timer::TimeLimit;
use site::Site;
use tokio::time::{sleep, timeout};

use super::{Origins, timeouts};
use crate::http_client::{IncomingBody, Pool, SendError, empty};

/// The request headers that storage gets.
const FORWARDED_HEADERS: [HeaderName; 6] = [
    header::RANGE,
    header::IF_RANGE,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_UNMODIFIED_SINCE,
];
/// The response headers that describe or frame the body.
pub(super) const BODY_HEADERS: [&str; 12] = [
    "accept-ranges",
    "content-digest",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-length",
    "content-range",
    "content-type",
    "etag",
    "last-modified",
    "repr-digest",
    "transfer-encoding",
];
/// Maximum size of the body of an error or a redirect that is read.
const SMALL_BODY_BYTES_MAX: usize = 16 << 10;
/// Timeout for such a body, which normally arrives with its headers.
const SMALL_BODY_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);

/// The pauses before each retry after an error that storage services expect clients to retry.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(250)];

/// A function that completes the headers of each attempt, given its method.
pub(super) type Authorize<'a> =
    &'a (dyn Fn(&Method, &mut HeaderMap) -> Result<(), SendError> + Sync);

impl Origins {
    /// Fetches the object at `url` for `request`, which is a GET or a HEAD. The response may have a body even for a
    /// HEAD.
    pub(super) async fn fetch_object(
        &self,
        site: &Site,
        pool: &Pool,
        url: &Uri,
        request: &Parts,
        authorize: Authorize<'_>,
    ) -> Result<Response<IncomingBody>, SendError> {
        let send = |method: Method, mut headers: HeaderMap| async move {
            authorize(&method, &mut headers)?;
            let build = || {
                self.events.origin_attempt(&site.name);
                let mut request = Request::new(empty());
                *request.method_mut() = method.clone();
                *request.uri_mut() = url.clone();
                *request.headers_mut() = headers.clone();
                Ok::<_, SendError>(request)
            };
            let mut sent = pool.send_with_retry(&build, timeouts(site)).await?;
            for pause in RETRY_PAUSES {
                if matches!(sent.response.status().as_u16(), 429 | 500 | 502..=504) {
                    small_body(sent.response.into_body()).await;
                    sleep(pause).await;
                    sent = pool.send_with_retry(&build, timeouts(site)).await?;
                }
            }
            Ok::<_, SendError>(sent.response)
        };
        let mut headers = HeaderMap::new();
        copy_headers(&request.headers, &FORWARDED_HEADERS, &mut headers);
        let mut method = request.method.clone();
        let mut response = send(method.clone(), headers.clone()).await?;
        // Only a body tells why a request was refused, and a URL may be signed for GET alone.
        if method == Method::HEAD && matches!(response.status().as_u16(), 400 | 401 | 403) {
            method = Method::GET;
            response = send(method.clone(), headers.clone()).await?;
        }
        if ignores_if_range(&headers, response.status(), response.headers()) {
            drop(response);
            headers.remove(header::RANGE);
            headers.remove(header::IF_RANGE);
            response = send(method, headers).await?;
        }
        Ok(response)
    }
}

/// Checks whether a response is about a range of another version than the one in `If-Range`. Most S3 servers ignore
/// that header, and a client would join the bytes of two versions.
fn ignores_if_range(request: &HeaderMap, status: StatusCode, response: &HeaderMap) -> bool {
    let Some(wanted) = request.get(header::IF_RANGE) else {
        return false;
    };
    let is_same = !wanted.as_bytes().starts_with(b"W/")
        && [header::ETAG, header::LAST_MODIFIED]
            .iter()
            .any(|name| response.get(name) == Some(wanted));
    let is_range =
        matches!(status.as_u16(), 206 | 416) || response.contains_key(header::CONTENT_RANGE);
    is_range && !is_same
}

/// Appends the headers with these names to `to`.
pub(super) fn copy_headers(from: &HeaderMap, names: &[impl AsRef<str>], to: &mut HeaderMap) {
    for (name, value) in from {
        if names.iter().any(|listed| listed.as_ref() == name.as_str()) {
            to.append(name, value.clone());
        }
    }
}

/// Reads the body of an error or a redirect, which also lets its connection be reused. Returns nothing of a body that
/// is large, slow or incomplete.
pub(super) async fn small_body(body: IncomingBody) -> Bytes {
    let reading = Limited::new(body, SMALL_BODY_BYTES_MAX).collect();
    match timeout(SMALL_BODY_TIMEOUT.get(), reading).await {
        Ok(Ok(body)) => body.to_bytes(),
        _ => Bytes::new(),
    }
}

/// Returns an error response that reveals nothing about the storage. Of the storage's `headers`, it keeps the length
/// of the object in a 416.
pub(super) fn plain_error(status: StatusCode, headers: &HeaderMap) -> Response<IncomingBody> {
    let text = Bytes::from(format!("{status}\n"));
    let length = HeaderValue::from(text.len());
    let mut response = Response::new(IncomingBody::Whole(text));
    *response.status_mut() = status;
    let own = response.headers_mut();
    own.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    own.insert(header::CONTENT_LENGTH, length);
    if status == StatusCode::METHOD_NOT_ALLOWED {
        own.insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
    }
    copy_headers(headers, &[header::CONTENT_RANGE], own);
    response
}

/// Removes the body from the response to a HEAD request.
pub(super) fn for_method(
    method: &Method,
    mut response: Response<IncomingBody>,
) -> Response<IncomingBody> {
    if method == Method::HEAD {
        *response.body_mut() = IncomingBody::Whole(Bytes::new());
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_that_ignores_if_range_is_detected() {
        const DATE: &str = "Thu, 01 Jan 2026 00:00:00 GMT";
        for (condition, status, tag, is_ignored) in [
            ("\"a\"", 206, "\"a\"", false),
            ("\"a\"", 206, "\"b\"", true),
            ("\"a\"", 416, "\"b\"", true),
            ("\"a\"", 200, "\"b\"", false),
            ("W/\"a\"", 206, "W/\"a\"", true),
            (DATE, 206, "\"a\"", false),
            ("Fri, 02 Jan 2026 00:00:00 GMT", 206, "\"a\"", true),
        ] {
            let value = HeaderValue::from_static;
            let request = HeaderMap::from_iter([(header::IF_RANGE, value(condition))]);
            let response = HeaderMap::from_iter([
                (header::ETAG, value(tag)),
                (header::LAST_MODIFIED, value(DATE)),
            ]);
            let status = StatusCode::from_u16(status).unwrap();
            let found = ignores_if_range(&request, status, &response);
            assert_eq!(found, is_ignored, "{condition} {status} {tag}");
            assert!(!ignores_if_range(&HeaderMap::new(), status, &response));
        }
    }
}
