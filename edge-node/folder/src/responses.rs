//! The responses of a folder: those of tower-http's file service, with a lifetime and a few corrections.

use std::{
    io::{self, ErrorKind},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Request, Response, StatusCode, Uri,
    header::{
        CACHE_CONTROL, CONTENT_RANGE, CONTENT_TYPE, ETAG, IF_RANGE, LAST_MODIFIED, LOCATION, RANGE,
    },
};
use http_body_util::{Either, Full};
use tower_http::services::{ServeDir, fs::ServeFileSystemResponseBody};

use crate::files::Files;

/// The lifetime of a response, which is the time within which visitors see a changed, new or deleted file.
const LIFETIME: HeaderValue = HeaderValue::from_static("max-age=10");
/// The lifetime of a playlist, which changes with every segment of a live stream.
const PLAYLIST_LIFETIME: HeaderValue = HeaderValue::from_static("max-age=1");
const PLAYLIST_EXTENSIONS: [&str; 2] = [".m3u8", ".mpd"];
/// The size of one read from a file.
const READ_BYTES: usize = 128 << 10;
/// The media types that players and browsers expect, where the service guesses another one or none.
const MEDIA_TYPES: [(&str, &str); 7] = [
    ("m3u8", "application/vnd.apple.mpegurl"),
    ("ts", "video/mp2t"),
    ("m4s", "video/iso.segment"),
    ("m4a", "audio/mp4"),
    ("mjs", "text/javascript; charset=utf-8"),
    ("otf", "font/otf"),
    ("woff", "font/woff"),
];

/// A file's bytes, or a message.
type Body = Either<ServeFileSystemResponseBody, Full<Bytes>>;

/// Responds with a file of `folder`.
///
/// # Errors
///
/// The folder or its disk has failed. The connection then closes, as that of a failed origin does.
pub(crate) async fn respond<B>(
    folder: Arc<Path>,
    request: Request<B>,
) -> io::Result<Response<Body>> {
    let request = request.map(drop);
    let mut response = match serve_file(folder, &request).await {
        Ok(response) if response.status() == StatusCode::NOT_FOUND => not_found(),
        Ok(response) => corrected(response, request.uri()).map(Either::Left),
        Err(error) => match error.kind() {
            ErrorKind::NotFound
            | ErrorKind::NotADirectory
            | ErrorKind::InvalidFilename
            | ErrorKind::InvalidInput => not_found(),
            ErrorKind::PermissionDenied => message(
                StatusCode::FORBIDDEN,
                "The server may not read this file. To publish it, change its permissions.\n",
            ),
            _ => return Err(error),
        },
    };
    // These depend on the request's method or headers, so no cache may reuse them.
    let is_for_this_request = matches!(response.status().as_u16(), 405 | 412 | 416);
    if !is_for_this_request {
        response
            .headers_mut()
            .insert(CACHE_CONTROL, lifetime(request.uri().path()));
    }
    Ok(response)
}

fn lifetime(path: &str) -> HeaderValue {
    if PLAYLIST_EXTENSIONS.iter().any(|end| path.ends_with(end)) {
        PLAYLIST_LIFETIME
    } else {
        LIFETIME
    }
}

async fn serve_file(
    folder: Arc<Path>,
    request: &Request<()>,
) -> io::Result<Response<ServeFileSystemResponseBody>> {
    let mut service = ServeDir::with_backend(".", Files(folder))
        .with_buf_chunk_size(READ_BYTES)
        .ignore_multi_range_requests(true);
    let response = service.try_call(request.clone()).await?;
    if !must_ignore_range(request.headers(), response.status(), response.headers()) {
        return Ok(response);
    }
    let mut whole = request.clone();
    whole.headers_mut().remove(RANGE);
    service.try_call(whole).await
}

/// Checks whether the whole file must be sent instead of the service's response to a range (RFC 9110 §13.1.5, §14.1.2).
fn must_ignore_range(request: &HeaderMap, status: StatusCode, response: &HeaderMap) -> bool {
    let Some(content_range) = response.get(CONTENT_RANGE) else {
        return false;
    };
    let is_current = |validator| {
        [ETAG, LAST_MODIFIED]
            .iter()
            .any(|name| response.get(name) == Some(validator))
    };
    let has_changed = request
        .get(IF_RANGE)
        .is_some_and(|value| !is_current(value));
    let is_empty = content_range.as_bytes().ends_with(b"/0");
    let is_suffix = |range: &HeaderValue| range.as_bytes().starts_with(b"bytes=-");
    let is_long_suffix =
        status == StatusCode::RANGE_NOT_SATISFIABLE && request.get(RANGE).is_some_and(is_suffix);
    has_changed || is_empty || is_long_suffix
}

/// Corrects the media type of a file, and the redirect from a directory's name to its index.
fn corrected<B>(mut response: Response<B>, target: &Uri) -> Response<B> {
    let guessed = response.headers().get(CONTENT_TYPE);
    if let Some(media_type) = guessed.and_then(|guessed| media_type(target.path(), guessed)) {
        response.headers_mut().insert(CONTENT_TYPE, media_type);
    }
    if let Some(location) = response.headers().get(LOCATION).and_then(on_same_host) {
        *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

/// Returns a better media type than the `guessed` one, if there is one.
fn media_type(path: &str, guessed: &HeaderValue) -> Option<HeaderValue> {
    let extension = path.rsplit('.').next()?;
    let is_listed = |(listed, _): &&(&str, _)| listed.eq_ignore_ascii_case(extension);
    if let Some((_, media_type)) = MEDIA_TYPES.iter().find(is_listed) {
        return Some(HeaderValue::from_static(media_type));
    }
    let subtype = guessed.to_str().ok()?.strip_prefix("text/")?;
    format!("text/{subtype}; charset=utf-8").try_into().ok()
}

/// Returns a path with one slash at its start. Browsers would read `//name/` as a host.
fn on_same_host(location: &HeaderValue) -> Option<HeaderValue> {
    let path = str::from_utf8(location.as_bytes()).ok()?;
    format!("/{}", path.trim_start_matches('/')).try_into().ok()
}

fn not_found() -> Response<Body> {
    message(StatusCode::NOT_FOUND, "There is no file at this address.\n")
}

fn message(status: StatusCode, text: &'static str) -> Response<Body> {
    let mut response = Response::new(Either::Right(text.into()));
    *response.status_mut() = status;
    let plain_text = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, plain_text);
    response
}
