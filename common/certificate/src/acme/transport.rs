//! HTTPS requests to an ACME directory, each with a timeout and a size limit. Records the CA's `Retry-After`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, UNIX_EPOCH},
};

use api_client::{Client, ClientLimits, read_body};
use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use runtime::{clock::Clock, headers::HeaderText as _, net::Net};
use tls::client::Connector;
use tokio::time::timeout;

/// Timeout for one request and its response. CAs respond within seconds.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response size. A long certificate chain is 20 KiB.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Maximum `Retry-After`. The longest rate limit of Let's Encrypt lasts a week.
const RETRY_AFTER_S_MAX: u64 = 7 * 24 * 3600;

/// The HTTPS client for one ACME directory. Clones share it.
#[derive(Clone)]
pub(super) struct Transport {
    client: Client,
    clock: Clock,
    /// `Retry-After` of the last error response, in Unix seconds; 0 if there was none.
    retry_at_s: Arc<AtomicU64>,
}

/// A request that got no response.
#[derive(Debug, thiserror::Error)]
#[error("{to}: {reason}")]
pub(super) struct TransportError {
    to: String,
    reason: String,
}

impl Transport {
    pub(super) fn new(net: Arc<dyn Net>, clock: Clock, tls: Connector) -> Self {
        let limits = ClientLimits {
            connect_timeout: Some(CONNECT_TIMEOUT),
            idle_max: 1,
            ..ClientLimits::default()
        };
        Self {
            client: Client::new(net, Some(tls), limits),
            clock,
            retry_at_s: Arc::default(),
        }
    }

    /// Returns `Retry-After` of the last error response, in Unix seconds.
    pub(super) fn retry_at_s(&self) -> Option<u64> {
        Some(self.retry_at_s.load(Ordering::Relaxed)).filter(|at| *at > 0)
    }

    /// Sends a request with an absolute URL and reads the whole response.
    pub(super) async fn exchange(
        &self,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, TransportError> {
        let url = request.uri();
        let host = url.host().unwrap_or_default();
        let to = format!("{host}:{}", url.port_u16().unwrap_or(443));
        let exchanged = timeout(EXCHANGE_TIMEOUT, self.fetch(request)).await;
        let response = exchanged
            .unwrap_or_else(|_| Err(format!("no response within {EXCHANGE_TIMEOUT:?}")))
            .map_err(|reason| TransportError { to, reason })?;
        if !response.status().is_success() {
            let retry_at_s = self.retry_at_s_of(&response).unwrap_or(0);
            self.retry_at_s.store(retry_at_s, Ordering::Relaxed);
        }
        Ok(response)
    }

    /// Returns `Retry-After` of a response, in Unix seconds.
    pub(super) fn retry_at_s_of(&self, response: &Response<Bytes>) -> Option<u64> {
        let value = response.headers().text(header::RETRY_AFTER)?;
        let now_s = self.clock.unix_ms().div_ceil(1000);
        Some(parse_retry_after(value, now_s)?.min(now_s + RETRY_AFTER_S_MAX))
    }

    async fn fetch(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, String> {
        // The CA compares `Host` with the signed URL, so an explicit port 443 must not be left out.
        let host = request.uri().authority().map_or("", |host| host.as_str());
        if let Ok(host) = HeaderValue::from_str(host) {
            request.headers_mut().insert(header::HOST, host);
        }
        let response = self.client.send(request).await;
        let (parts, body) = response.map_err(|error| error.to_string())?.into_parts();
        let body = read_body(body, RESPONSE_BYTES_MAX).await;
        let body = body.map_err(|error| format!("cannot read the response body: {error}"))?;
        Ok(Response::from_parts(parts, body))
    }
}

/// Parses a `Retry-After` header (RFC 9110 §10.2.3) into Unix seconds.
fn parse_retry_after(value: &str, now_s: u64) -> Option<u64> {
    let value = value.trim();
    if let Ok(seconds) = value.parse::<u64>() {
        return Some(now_s.saturating_add(seconds));
    }
    let date = httpdate::parse_http_date(value).ok()?;
    Some(date.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_retry_after_are_read() {
        for (value, at) in [
            ("120", Some(1_120)),
            (" 0 ", Some(1_000)),
            ("Thu, 01 Jan 1970 01:00:00 GMT", Some(3_600)),
            ("soon", None),
            ("-1", None),
        ] {
            assert_eq!(parse_retry_after(value, 1_000), at, "{value}");
        }
    }
}
