//! Responds to ACME HTTP-01 challenges from CAs (RFC 8555 §8.3). This runs before any site rule, because CAs connect
//! over plain HTTP and from any address. The challenges of other ACME clients go to the origin.

use bytes::Bytes;
use cache::Source;
use certificate::acme::ACME_CHALLENGE_PATH;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use metrics::RequestOutcome;

use crate::proxy::{
    Proxy,
    receive::parse,
    respond::body::{Payload, Trace},
};

/// Checks whether a request target may be an ACME challenge, which must not be served from the cache.
pub(in crate::proxy) fn may_be_challenge(target: &str) -> bool {
    target.starts_with(ACME_CHALLENGE_PATH)
}

impl Proxy {
    /// Returns the response to an ACME challenge for this node or its cluster.
    pub(in crate::proxy) fn acme_challenge<B>(
        &self,
        request: &Request<B>,
    ) -> Option<Response<Payload>> {
        let path = request.uri().path();
        if !may_be_challenge(path) || !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        let host = parse::host_of(request).ok()?;
        let selected = self.services().sites.load().select(&host)?;
        let certificates = &self.state.certificates;
        let text =
            certificates.acme_challenge_response(&selected.site.config, &selected.host, path)?;
        tracing::info!(host, "responded to ACME challenge");
        let trace = Trace::new(RequestOutcome::Hit, Source::Memory, StatusCode::OK);
        let length = text.len();
        let body = match *request.method() {
            Method::HEAD => Bytes::new(),
            _ => Bytes::from(text),
        };
        let mut response = Response::new(Payload::whole(body, trace));
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(header::CONTENT_LENGTH, length.into());
        Some(response)
    }
}
