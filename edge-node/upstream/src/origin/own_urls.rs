//! Request headers with URLs that the origin must recognise as its own. The origins of a site can differ in scheme and
//! `Host`, so these URLs are completed for each attempt. No I/O.

use http::{HeaderMap, HeaderName, HeaderValue};
use settings::host::without_port;
use site::origin::Origin;

/// Header values with URLs, each split at the points where the origin's scheme and host are inserted. Passed as a
/// request extension.
#[derive(Clone, Debug)]
pub struct OwnUrls(pub Vec<(HeaderName, Vec<Vec<u8>>)>);

impl OwnUrls {
    /// Sets the headers for a request to `origin` with this `Host`. Some servers take their own host and port from
    /// `X-Forwarded-*`, so these must agree with the URLs.
    pub fn set(&self, origin: &Origin, host: &str, headers: &mut HeaderMap) {
        let (scheme, default_port) = if origin.url.starts_with("https:") {
            ("https://", "443")
        } else {
            ("http://", "80")
        };
        let port = host[without_port(host).len()..].strip_prefix(':');
        for (name, value) in [
            ("x-forwarded-host", host),
            ("x-forwarded-port", port.unwrap_or(default_port)),
        ] {
            if let Ok(value) = HeaderValue::try_from(value) {
                headers.insert(name, value);
            }
        }
        let base = [scheme, host].concat();
        for (name, parts) in &self.0 {
            if let Ok(value) = HeaderValue::try_from(parts.join(base.as_bytes())) {
                headers.insert(name, value);
            }
        }
    }
}
