//! The redirect from plain HTTP to HTTPS.

use fetch::SiteRequest;
use http::{HeaderMap, Method, StatusCode};
use rule_engine::rules::{origin_plan::redirect_headers, own_names::with_port};
use runtime::request_error::{Kind, ServeError};

/// Returns the status and the headers of the redirect.
pub(super) fn https_redirect(request: &SiteRequest) -> Result<(StatusCode, HeaderMap), ServeError> {
    let host = with_port(&request.client.visitor.host, request.client.https_port);
    // `*` is not a path (RFC 9112 §3.2.4).
    let target = match request.sent_target() {
        "*" => "",
        target => target,
    };
    // RFC 9110 §15.4.2: after a 301, clients repeat a POST as a GET.
    let status = match request.head.method {
        Method::GET | Method::HEAD => StatusCode::MOVED_PERMANENTLY,
        _ => StatusCode::PERMANENT_REDIRECT,
    };
    let headers = redirect_headers(status, format!("https://{host}{target}"));
    Ok((
        status,
        headers.ok_or_else(|| ServeError::new(Kind::BadTarget, ""))?,
    ))
}
