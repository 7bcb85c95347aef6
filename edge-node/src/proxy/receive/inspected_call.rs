//! The messages of a gRPC call on their way through firewalls. A client may wait for a response before it sends more, so
//! the start of its body cannot be awaited as a whole. Each message is held until it is complete and has been inspected.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use fetch::SiteRequest;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use http::HeaderValue;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use runtime::request_error::{Kind, ServeError};
use serve::body::{BodyError, RequestBody};
use tokio::time::{Instant, timeout, timeout_at};
use upstream::http_client::grpc;

use super::check::is_streamed_call;
use crate::proxy::{Proxy, access::CheckedRequest};

/// How long the origin is not contacted while the first message may still come. Most calls have it right behind their
/// headers, and nothing of such a call reaches the origin if it is refused.
const FIRST_MESSAGE_WAIT: Duration = Duration::from_millis(100);

/// The place for the error with which a firewall ends a call after its start.
pub(crate) type CallRefusal = Arc<OnceLock<ServeError>>;

struct InspectedCall {
    refusal: CallRefusal,
    proxy: Proxy,
    request: Arc<SiteRequest>,
    body: RequestBody,
    /// The bytes that have been read but not passed on, and the deadline for the rest of their message.
    held: BytesMut,
    deadline: Option<Instant>,
    /// The length of the complete messages in `held`.
    complete: usize,
    has_ended: bool,
    /// The number of bytes that have been passed on, and the number that a firewall inspects.
    passed: usize,
    inspected_max: usize,
}

impl Proxy {
    /// Returns the `body` for the origin. That of a gRPC call ends with an error when a firewall refuses a message,
    /// which `refusal` then has too. The firewalls' cookies for the first message are added to `cookies`.
    ///
    /// # Errors
    ///
    /// The first message is refused.
    pub(in crate::proxy) async fn inspect_call(
        &self,
        request: &Arc<SiteRequest>,
        body: RequestBody,
        refusal: CallRefusal,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<RequestBody, ServeError> {
        let limits = request
            .firewalls()
            .map(|(_, rule)| rule.written.inspected_bytes());
        let inspected_max = limits.max().unwrap_or_default();
        if inspected_max == 0 || !is_streamed_call(request) {
            return Ok(body);
        }
        let mut call = InspectedCall {
            refusal,
            proxy: self.clone(),
            request: request.clone(),
            body,
            held: BytesMut::new(),
            deadline: None,
            complete: 0,
            has_ended: false,
            passed: 0,
            inspected_max,
        };
        let first = match timeout(FIRST_MESSAGE_WAIT, call.read()).await {
            Ok(length) => call.release(length?, cookies).await?,
            Err(_) => None,
        };
        let rest = stream::try_unfold(call, |mut call| async move {
            let length = call.read().await?;
            let bytes = call.release(length, &mut Vec::new()).await?;
            Ok(bytes.map(|bytes| (bytes, call)))
        });
        let frames = stream::iter(first.map(Ok)).chain(rest);
        let frames = frames
            .map_ok(Frame::data)
            .map_err(|error: ServeError| BodyError::from(error.sentence()));
        Ok(RequestBody::new(StreamBody::new(frames)))
    }
}

impl InspectedCall {
    /// Reads until some bytes are ready for inspection, and returns their number; 0 at the end. Loses nothing if it is
    /// cancelled.
    async fn read(&mut self) -> Result<usize, ServeError> {
        let invalid = |detail: &str| ServeError::new(Kind::RequestBody, detail);
        loop {
            let is_inspected = self.passed < self.inspected_max;
            // Text that continues behind a message would otherwise be inspected in two halves.
            if is_inspected && self.passed > 0 && !grpc::may_start_message(&self.held) {
                return Err(invalid("not a gRPC message"));
            }
            let is_last = self.has_ended || self.passed + self.held.len() >= self.inspected_max;
            let length = if is_last {
                self.held.len()
            } else {
                self.complete += grpc::messages_length(&self.held[self.complete..]);
                self.complete
            };
            let frame = if length > 0 || self.has_ended {
                // Messages that have arrived together are inspected together.
                let next = (!is_last).then(|| self.body.frame().now_or_never());
                let Some(frame) = next.flatten() else {
                    return Ok(length);
                };
                frame
            } else {
                let deadline = self.message_deadline();
                let frame = timeout_at(deadline, self.body.frame()).await;
                frame.map_err(|_| invalid("a message is incomplete"))?
            };
            match frame
                .transpose()
                .map_err(|error| invalid(&error.to_string()))?
                .map(Frame::into_data)
            {
                Some(Ok(data)) => self.held.extend_from_slice(&data),
                Some(Err(_)) | None => self.has_ended = true,
            }
        }
    }

    /// Returns the deadline for the next bytes. A call may be silent between its messages, but not within one.
    fn message_deadline(&mut self) -> Instant {
        if self.held.is_empty() {
            return Instant::now() + grpc::NO_TIMEOUT;
        }
        let idle_timeout = self.proxy.state.upload.load().idle_timeout;
        *(self.deadline).get_or_insert_with(|| Instant::now() + idle_timeout)
    }

    /// Returns the next `length` bytes, once the firewalls have allowed them; `None` if there are none.
    async fn release(
        &mut self,
        length: usize,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<Option<Bytes>, ServeError> {
        let bytes = self.held.split_to(length).freeze();
        let request = &*self.request;
        for (index, rule) in request.firewalls() {
            let left = rule.written.inspected_bytes().saturating_sub(self.passed);
            let part = bytes.slice(..length.min(left));
            if !part.is_empty() {
                let headers = CheckedRequest::of(request).headers;
                let checking = (self.proxy).check_with_body(rule, request, headers, part, cookies);
                if let Err(denial) = Box::pin(checking).await {
                    let error = self.refusal.get_or_init(|| denial.of_rule(request, index));
                    return Err(error.clone());
                }
            }
        }
        self.passed = self.passed.saturating_add(length);
        self.complete = 0;
        self.deadline = None;
        Ok((length > 0).then_some(bytes))
    }
}
