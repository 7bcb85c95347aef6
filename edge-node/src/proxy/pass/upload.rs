//! Limits on a request body that is forwarded to the origin: its size, its idle time and, while other requests wait for
//! the origin, its minimum rate. An upload holds an origin slot, unless it is buffered.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use fetch::{RequestHead, SiteRequest};
use http::{HeaderMap, Method, Version, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use rule_engine::rules::by_path::PathSettings;
use runtime::{request_error::Kind, timer::Alarm};
use serve::{
    body::{RequestBody, expects_continue},
    config::LimitsSection,
    floods::{Flood, Floods},
};
use tokio::time::Instant;
use upstream::{
    http_client::{self, BoxError, grpc},
    origin::Origins,
};

/// The window over which a client's upload rate is measured. Only time spent waiting for the client counts.
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// The default size limits of a request body: the usual one, and that for tunnels and gRPC.
const BYTES_MAX: u64 = 1 << 30;
const LARGE_BYTES_MAX: u64 = 1 << 40;

/// The limits for request bodies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UploadLimits {
    /// The site's `body_max`, or its default.
    site_bytes_max: u64,
    /// This node's `limits.body`.
    node_bytes_max: u64,
    /// Maximum idle time within the body.
    pub idle_timeout: Duration,
    /// The rate, in bytes per second, below which a client counts as slow.
    pub rate_min: u64,
}

impl UploadLimits {
    /// Reads the limits from the configuration.
    pub(crate) fn of(limits: &LimitsSection) -> Self {
        Self {
            site_bytes_max: limits.body.map_or(BYTES_MAX, |size| size.0),
            node_bytes_max: limits.body.map_or(u64::MAX, |size| size.0),
            idle_timeout: limits.body_timeout.0,
            rate_min: limits.rate_min.0,
        }
    }

    /// Returns the limits for one request. The default size limit does not apply to a site that `has_tunnel`, where
    /// backups and videos are usual, and a gRPC call may also pause for any time.
    pub(super) fn adapted(
        mut self,
        settings: &PathSettings,
        has_tunnel: bool,
        is_call: bool,
    ) -> Self {
        if has_tunnel || is_call {
            self.site_bytes_max = self.site_bytes_max.max(LARGE_BYTES_MAX);
        }
        self.site_bytes_max = settings.body_max(self.site_bytes_max);
        if is_call {
            self.idle_timeout = grpc::NO_TIMEOUT;
            self.rate_min = 0;
        }
        self
    }

    /// Returns the maximum body size in bytes.
    pub(super) fn bytes_max(self) -> u64 {
        self.site_bytes_max.min(self.node_bytes_max)
    }

    /// Returns the error for a larger body, and the name of the setting that limits it.
    pub(super) fn size_setting(self) -> (Kind, &'static str) {
        if self.node_bytes_max <= self.site_bytes_max {
            (Kind::BodyOverNodeLimit, "limits.body")
        } else {
            (Kind::BodyOverSiteLimit, "body_max")
        }
    }
}

/// The state of a request body that is being forwarded.
#[derive(Debug, Default)]
pub(super) struct UploadProgress {
    was_read: AtomicBool,
    is_too_large: AtomicBool,
    has_response: AtomicBool,
}

impl UploadProgress {
    /// Checks whether the body exceeded the size limit.
    pub(super) fn is_too_large(&self) -> bool {
        self.is_too_large.load(Ordering::Acquire)
    }

    /// Records that the origin has started to respond. The exchange is now bidirectional, so the minimum rate no longer
    /// applies.
    pub(super) fn response_started(&self) {
        self.has_response.store(true, Ordering::Release);
    }

    /// Checks whether the body was never read. A client that expects `100 Continue` has then not received it (RFC 9110
    /// §10.1.1), because hyper sends it on the first read.
    pub(in crate::proxy) fn is_unread(&self) -> bool {
        !self.was_read.load(Ordering::Acquire)
    }
}

/// Returns the body of `request` if it has content. HTTP/2 and HTTP/3 need no `Content-Length` for an empty POST, but
/// many origins respond with 411 without one, so this adds it to `headers` (RFC 9110 §8.6).
pub(in crate::proxy) async fn content(
    body: Option<RequestBody>,
    request: &RequestHead,
    headers: &mut HeaderMap,
) -> Option<RequestBody> {
    let body = body.filter(|body| !body.is_end_stream());
    if request.version < Version::HTTP_2 || headers.contains_key(header::CONTENT_LENGTH) {
        return body;
    }
    let body = match body {
        Some(body) if !expects_continue(headers) => Box::pin(body.unless_empty()).await,
        body => body,
    };
    if body.is_none() && matches!(request.method, Method::POST | Method::PUT | Method::PATCH) {
        headers.insert(header::CONTENT_LENGTH, 0.into());
    }
    body
}

/// Wraps the `body` of `request` so that it enforces `limits`, and filters its trailers.
pub(super) fn limited(
    body: RequestBody,
    request: Arc<SiteRequest>,
    limits: UploadLimits,
    origins: Arc<Origins>,
    floods: Floods,
) -> (http_client::Body, Arc<UploadProgress>) {
    let progress = Arc::new(UploadProgress::default());
    let body = http_client::with_idle_timeout(body, limits.idle_timeout);
    let bounded = LimitedBody {
        body,
        left: limits.bytes_max(),
        limits,
        meter: RateMeter::default(),
        request,
        origins,
        floods,
        progress: progress.clone(),
    };
    (bounded.boxed_unsync(), progress)
}

struct LimitedBody {
    body: http_client::Body,
    left: u64,
    limits: UploadLimits,
    meter: RateMeter,
    request: Arc<SiteRequest>,
    origins: Arc<Origins>,
    floods: Floods,
    progress: Arc<UploadProgress>,
}

impl LimitedBody {
    /// Polls while waiting for more data. Returns `Ready` if the client is too slow and other requests wait for its
    /// slot.
    fn poll_too_slow(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let bytes_min = self.limits.rate_min.saturating_mul(RATE_WINDOW.as_secs());
        loop {
            let bytes = ready!(self.meter.poll_window(context));
            let is_slow = bytes < bytes_min && !self.progress.has_response.load(Ordering::Acquire);
            if is_slow && self.origins.has_queued_requests(&self.request.site().name) {
                return Poll::Ready(());
            }
        }
    }

    /// Counts an upload that is aborted because the client is too slow.
    fn count_slow(&self) {
        let client = self.request.client.visitor.address;
        self.floods.count(Flood::SlowBody, client);
    }
}

/// A meter for a client's upload rate. Only time spent waiting for the client counts.
#[derive(Default)]
struct RateMeter {
    /// The bytes received in the current window; `waited` is the time spent waiting for them.
    bytes: u64,
    waited: Duration,
    /// When the current wait started; `measured` is the part of it that belongs to earlier windows.
    since: Option<Instant>,
    measured: Duration,
    alarm: Alarm,
}

impl RateMeter {
    /// Records `bytes` from the client. Returns how long the wait for them lasted.
    fn sent(&mut self, bytes: u64) -> Duration {
        let since = self.since.take();
        let waited = since.map_or(Duration::ZERO, |since| since.elapsed());
        self.bytes += bytes;
        self.waited += waited.saturating_sub(std::mem::take(&mut self.measured));
        waited
    }

    /// Polls while waiting for the client. Returns `Ready` after each [`RATE_WINDOW`] of total waiting, with the bytes
    /// received in that window.
    fn poll_window(&mut self, context: &mut Context<'_>) -> Poll<u64> {
        let since = *self.since.get_or_insert_with(Instant::now);
        let measured = self.measured + RATE_WINDOW.saturating_sub(self.waited);
        ready!(self.alarm.poll_at(since + measured, context));
        self.measured = measured;
        self.waited = Duration::ZERO;
        Poll::Ready(std::mem::take(&mut self.bytes))
    }
}

impl Body for LimitedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.progress.was_read.store(true, Ordering::Release);
        let Poll::Ready(mut frame) = Pin::new(&mut self.body).poll_frame(context) else {
            ready!(self.poll_too_slow(context));
            self.count_slow();
            return Poll::Ready(Some(Err("the client sends its body too slowly".into())));
        };
        let data = frame
            .as_ref()
            .and_then(|frame| frame.as_ref().ok()?.data_ref());
        let length = data.map_or(0, |bytes| bytes.len() as u64);
        if self.meter.sent(length) >= self.limits.idle_timeout && matches!(frame, Some(Err(_))) {
            self.count_slow();
        }
        if let Some(Ok(frame)) = &mut frame {
            if let Some(trailers) = frame.trailers_mut() {
                self.request.filter_trailers(trailers);
            }
            match self.left.checked_sub(length) {
                Some(left) => self.left = left,
                None => {
                    self.progress.is_too_large.store(true, Ordering::Release);
                    return Poll::Ready(Some(
                        Err("the request body exceeds the size limit".into()),
                    ));
                }
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_time_spent_waiting_for_the_client_counts() {
        let mut meter = RateMeter::default();
        let second = Duration::from_secs(1);
        for _ in 0..9 {
            let waiting = timeout(second, poll_fn(|context| meter.poll_window(context)));
            assert!(waiting.await.is_err());
            assert!(meter.sent(7) >= second);
            // The origin is slow to read, which must not count against the client.
            sleep(60 * second).await;
        }
        let measured = async |meter: &mut RateMeter| {
            let started = Instant::now();
            let bytes = poll_fn(|context| meter.poll_window(context)).await;
            (bytes, (started.elapsed() + second / 2).as_secs())
        };
        assert_eq!(measured(&mut meter).await, (63, 1));
        assert_eq!(measured(&mut meter).await, (0, 10));
        assert!(meter.sent(1) > 10 * second);
        assert_eq!(measured(&mut meter).await, (1, 10));
    }
}
