//! Follows an origin's redirects to the hosts in the site's `follow_redirects`.
//!
//! The result has the body of the storage, and the caching headers of the origin's redirect: only the origin knows
//! whether it let this visitor in because of a cookie. A `Location` is never kept for another request, because it
//! expires.

use std::slice;

use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri, header, request::Parts,
};
use settings::host::matches_any;
use site::{Site, origin::Origin};

use super::{
    Origins, PoolKey,
    storage::{BODY_HEADERS, copy_headers, plain_error, small_body},
};
use crate::http_client::{Fault, IncomingBody, SendError};

/// Maximum number of redirects followed for one request.
const REDIRECTS_MAX: usize = 3;
/// Some storage services refuse requests without a `User-Agent`.
const USER_AGENT: HeaderValue = HeaderValue::from_static("geo-cdn");
/// The header by which an edge recognises a request that a redirect has led back to it (RFC 8586).
const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");

/// A response extension that marks the result of a followed redirect.
#[derive(Clone, Copy, Debug)]
pub struct Followed;

impl Origins {
    /// Returns the object that `response` redirects to, if the site follows that redirect, or else `response` itself.
    pub(super) async fn follow_redirects(
        &self,
        site: &Site,
        origin: &Origin,
        request: &Parts,
        response: Response<IncomingBody>,
    ) -> Result<Response<IncomingBody>, SendError> {
        let url = location(&response, None).filter(|url| is_followed(site, url));
        let Some(url) = url else {
            return Ok(response);
        };
        let (redirect, body) = response.into_parts();
        small_body(body).await;
        let fetching = self.fetch_target(site, origin, request, url);
        let mut object = fetching.await?;
        let mut headers = redirect.headers;
        for name in BODY_HEADERS.into_iter().chain(["location", "refresh"]) {
            headers.remove(name);
        }
        copy_headers(object.headers(), &BODY_HEADERS, &mut headers);
        *object.headers_mut() = headers;
        object.extensions_mut().insert(Followed);
        Ok(object)
    }

    /// Fetches `url`, and follows further redirects. Errors name only hosts, because a signed URL is a secret.
    async fn fetch_target(
        &self,
        site: &Site,
        origin: &Origin,
        request: &Parts,
        mut url: Uri,
    ) -> Result<Response<IncomingBody>, SendError> {
        // The origin's CA, SNI name and client certificate are not for other hosts.
        let pool = self.pool_with(site, PoolKey::addresses_of(site));
        let mut was_secure = origin.url.starts_with("https:");
        for _ in 0..REDIRECTS_MAX {
            let host = url.authority().map_or("", |authority| authority.as_str());
            let failed = |reason: &str| SendError::new(Fault::Redirect, format!("{host} {reason}"));
            let is_secure = url.scheme_str() == Some("https");
            if !is_followed(site, &url) {
                return Err(failed("is not in `follow_redirects`"));
            } else if was_secure && !is_secure {
                return Err(failed("is plain HTTP, but the redirect came over HTTPS"));
            }
            let complete = |_: &Method, headers: &mut HeaderMap| {
                let host = HeaderValue::try_from(host).map_err(|_| failed("is not a host"))?;
                headers.extend([(header::HOST, host), (header::USER_AGENT, USER_AGENT)]);
                copy_headers(&request.headers, &[CDN_LOOP], headers);
                Ok(())
            };
            let fetching = self.fetch_object(site, &pool, &url, request, &complete);
            let response = fetching
                .await
                .map_err(|error| failed(&format!("{} ({})", error.fault, error.detail)))?;
            let status = response.status();
            let next = location(&response, Some(&url));
            if status.is_success() || status == StatusCode::NOT_MODIFIED {
                return Ok(response);
            }
            let (head, body) = response.into_parts();
            small_body(body).await;
            (url, was_secure) = match (next, status.as_u16()) {
                (Some(next), _) => (next, is_secure),
                (None, 404 | 410 | 412 | 416) => return Ok(plain_error(status, &head.headers)),
                (None, _) => return Err(failed(&format!("responded with {status}"))),
            };
        }
        let detail = format!("more than {REDIRECTS_MAX} redirects in a row");
        Err(SendError::new(Fault::Redirect, detail))
    }
}

/// Returns the HTTP or HTTPS URL that a response redirects to. An absolute path is resolved against `base`.
fn location<B>(response: &Response<B>, base: Option<&Uri>) -> Option<Uri> {
    if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
        return None;
    }
    let location = response.headers().get(header::LOCATION)?.as_bytes();
    let url = match base {
        Some(base) if location.starts_with(b"/") && !location.starts_with(b"//") => {
            let mut parts = base.clone().into_parts();
            parts.path_and_query = Some(location.try_into().ok()?);
            Uri::from_parts(parts).ok()?
        }
        _ => Uri::try_from(location).ok()?,
    };
    let has_login = url.authority()?.as_str().contains('@');
    (matches!(url.scheme_str(), Some("http" | "https")) && !has_login).then_some(url)
}

/// Checks whether the site follows redirects to `url`. A redirect to one of its own hosts is meant for the visitor,
/// even if a pattern in `follow_redirects` covers that host.
fn is_followed(site: &Site, url: &Uri) -> bool {
    let host = url.host().unwrap_or_default();
    let is_own = |own: &String| own != "*" && matches_any(host, slice::from_ref(own));
    matches_any(host, &site.follow_redirects) && !site.hosts.iter().any(is_own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_redirects_to_listed_hosts_are_followed() {
        let mut site = Site::new("a", &["www.blob.test", "*"], &["http://a.test"]);
        site.follow_redirects = vec!["*.blob.test".to_owned()];
        let base = Uri::from_static("https://a.blob.test/x?y");
        for (status, to, base, expected) in [
            (
                302,
                "https://a.blob.test/b?c",
                None,
                Some("https://a.blob.test/b?c"),
            ),
            (
                307,
                "http://a.blob.test:81/b#c",
                None,
                Some("http://a.blob.test:81/b"),
            ),
            (301, "/b?c", Some(&base), Some("https://a.blob.test/b?c")),
            (301, "/b?c", None, None),
            (301, "//other.test/b", Some(&base), None),
            (201, "https://a.blob.test/b", None, None),
            (302, "https://blob.test/b", None, None),
            (302, "https://www.blob.test/b", None, None),
            (302, "https://a.blob.test.other.test/b", None, None),
            (302, "https://a.blob.test@other.test/b", None, None),
            (302, "https://user@a.blob.test/b", None, None),
            (302, "ftp://a.blob.test/b", None, None),
        ] {
            let response = Response::builder().status(status).header("location", to);
            let url = location(&response.body(()).unwrap(), base);
            let url = url.filter(|url| is_followed(&site, url));
            assert_eq!(url.map(|url| url.to_string()).as_deref(), expected, "{to}");
        }
    }
}
