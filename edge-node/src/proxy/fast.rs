//! The fast path: serves cache hits for plain requests, over HTTP/1.1 without the HTTP library.

mod hit;
mod hit_record;
mod host_context;
pub(super) mod multiplexed;
mod prepared;
mod session;
mod write;

use fetch::Services;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use runtime::clock::Clock;
use serve::fast_path::PlainRequest;
use tokio::time::Instant;

use super::Proxy;

/// The fast-path handler for plain requests. Requests that it cannot decide take the full path through the [`Proxy`]. A
/// cloneable handle.
#[derive(Clone)]
pub(crate) struct FastProxy {
    proxy: Proxy,
}

impl FastProxy {
    /// Creates the fast path in front of `proxy`.
    pub(crate) fn new(proxy: Proxy) -> Self {
        Self { proxy }
    }

    fn services(&self) -> &Services {
        self.proxy.services()
    }
}

/// The time at which a request was read, by the monotonic clock and by the wall clock.
#[derive(Clone, Copy)]
struct RequestTime {
    at: Instant,
    ms: u64,
}

impl RequestTime {
    fn now(clock: &Clock) -> Self {
        Self {
            at: Instant::now(),
            ms: clock.unix_ms(),
        }
    }
}

fn method_of(request: &PlainRequest<'_>) -> Method {
    if request.is_head {
        Method::HEAD
    } else {
        Method::GET
    }
}

/// Returns the request headers whose names `wanted` accepts.
fn filter_headers(request: &PlainRequest<'_>, wanted: impl Fn(&str) -> bool) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in request.headers().filter(|(name, _)| wanted(name)) {
        let name = HeaderName::from_bytes(name.as_bytes());
        if let (Ok(name), Ok(value)) = (name, HeaderValue::from_bytes(value)) {
            headers.append(name, value);
        }
    }
    headers
}
