//! The redirect from plain HTTP to HTTPS.

use fetch::SiteRequest;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use runtime::request_error::{Kind, ServeError};
use state::sites::rules::own_names::with_port;

/// How long browsers may cache a permanent redirect. Without `Cache-Control` they keep it forever, although the site
/// may change it, or one day have no certificate.
pub(super) const REDIRECT_CACHE_CONTROL: HeaderValue = HeaderValue::from_static("max-age=3600");

/// Returns the status and the headers of the redirect.
pub(super) fn https_redirect(request: &SiteRequest) -> Result<(StatusCode, HeaderMap), ServeError> {
    let host = with_port(&request.client.visitor.host, request.client.https_port);
    // `*` is not a path (RFC 9112 §3.2.4).
    let target = match request.sent_target() {
        "*" => "",
        target => target,
    };
    let location = HeaderValue::try_from(format!("https://{host}{target}"));
    let location = location.map_err(|error| ServeError::new(Kind::BadTarget, error))?;
    // RFC 9110 §15.4.2: after a 301, clients repeat a POST as a GET.
    let status = match request.head.method {
        Method::GET | Method::HEAD => StatusCode::MOVED_PERMANENTLY,
        _ => StatusCode::PERMANENT_REDIRECT,
    };
    let headers = [
        (header::LOCATION, location),
        (header::CACHE_CONTROL, REDIRECT_CACHE_CONTROL),
    ];
    Ok((status, HeaderMap::from_iter(headers)))
}
