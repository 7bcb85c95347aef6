//! Drains the body of a refused request. Otherwise a client that is still sending when the connection closes would miss
//! the response, and see a broken connection instead of the reason.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use axum::{
    body::Body, extract::Request, http::header::EXPECT, middleware::Next, response::Response,
};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use runtime::timer::TimeLimit;
use tokio::{sync::oneshot, time::timeout};

/// Maximum bytes drained from a refused body: twice the largest body that any route accepts (a warming job's URLs).
const DROPPED_BYTES_MAX: u64 = 32 << 20;
/// Timeout for draining, so that a slow client does not delay its error response for long.
const DRAIN_TIME_MAX: TimeLimit = TimeLimit::from_secs(2);

/// Runs the handler, and drains the rest of the body, within limits, before it returns a 4xx response.
pub(super) async fn drain(request: Request, next: Next) -> Response {
    // With `Expect: 100-continue`, the client sends its body only once a handler reads it, so there is nothing to
    // drain.
    let waits = request.headers().contains_key(EXPECT);
    let (send, mut left) = oneshot::channel();
    let request = request.map(|body| {
        Body::new(ReturnableBody {
            body: Some(body),
            return_to: Some(send),
        })
    });
    let response = next.run(request).await;
    let is_refusal = response.status().is_client_error() && !waits;
    if let (true, Ok(body)) = (is_refusal, left.try_recv()) {
        // If the request body is too large or too slow to drain, the client may miss the error response.
        let _ = timeout(DRAIN_TIME_MAX.get(), discard(body)).await;
    }
    response
}

async fn discard(mut body: Body) {
    let mut dropped = 0;
    while let Some(Ok(frame)) = body.frame().await {
        dropped += frame.data_ref().map_or(0, |data| data.len() as u64);
        if dropped > DROPPED_BYTES_MAX {
            return;
        }
    }
}

/// A body wrapper that returns the unread rest through `back` if it is dropped early.
struct ReturnableBody {
    body: Option<Body>,
    return_to: Option<oneshot::Sender<Body>>,
}

impl HttpBody for ReturnableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}

impl Drop for ReturnableBody {
    fn drop(&mut self) {
        let rest = self.body.take().filter(|body| !body.is_end_stream());
        let (Some(rest), Some(back)) = (rest, self.return_to.take()) else {
            return;
        };
        // Handing back the unread body fails if the whole request was cancelled, which is fine.
        let _ = back.send(rest);
    }
}
