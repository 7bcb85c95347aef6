//! The body of a request that is sent over a link. Its start is kept, so that it can still go to the origin directly if
//! the relay does not send it.

use std::{
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};

use crate::{
    http_client::{Body, BoxError, empty},
    locked,
};

/// Number of body bytes that are sent and kept before the relay has confirmed that the origin is reading.
const UNCONFIRMED_BYTES_MAX: usize = 1 << 20;

/// A request body that can be restarted. Dropping this before there is a response aborts the body.
pub(super) struct Replay(Arc<Mutex<State>>);

/// The body as it is sent to the relay.
struct SentBody(Arc<Mutex<State>>);

struct State {
    /// The unread rest; `None` after a restart or an abort.
    body: Option<Body>,
    /// The data that was read; `None` after the relay's confirmation, trailers or an error.
    kept: Option<Vec<u8>>,
    /// Reading pauses once this much is kept.
    kept_max: usize,
    has_failed: bool,
    has_response: bool,
    reader: Option<Waker>,
}

impl State {
    fn is_paused(&self) -> bool {
        self.kept
            .as_ref()
            .is_some_and(|kept| kept.len() >= self.kept_max)
    }

    fn wake_reader(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl Replay {
    /// Wraps `body`. If it `expects_continue`, nothing is read until [`Self::confirm`].
    pub(super) fn new(body: Body, expects_continue: bool) -> Self {
        Self(Arc::new(Mutex::new(State {
            body: Some(body),
            kept: Some(Vec::new()),
            kept_max: if expects_continue {
                0
            } else {
                UNCONFIRMED_BYTES_MAX
            },
            has_failed: false,
            has_response: false,
            reader: None,
        })))
    }

    /// Returns the body to send to the relay.
    pub(super) fn body(&self) -> Body {
        SentBody(self.0.clone()).boxed_unsync()
    }

    /// Records that the origin is reading the body, so that the rest may follow.
    pub(super) fn confirm(&self) {
        let mut state = locked(&self.0);
        state.kept = None;
        state.wake_reader();
    }

    /// Records the origin's response. An upload that is in progress then continues when this is dropped.
    pub(super) fn record_response(&self) {
        locked(&self.0).has_response = true;
    }

    /// Checks whether reading the body has failed, which is the visitor's fault.
    pub(super) fn has_failed(&self) -> bool {
        locked(&self.0).has_failed
    }

    /// Returns the whole body from its start, if that was kept. The body for the relay then fails.
    pub(super) fn restart(self) -> Option<Body> {
        let (kept, rest) = {
            let mut state = locked(&self.0);
            (state.kept.take()?, state.body.take()?)
        };
        if kept.is_empty() {
            return Some(rest);
        }
        let start = stream::iter([Ok(Frame::data(Bytes::from(kept)))]);
        Some(StreamBody::new(start.chain(BodyStream::new(rest))).boxed_unsync())
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        // hyper keeps a stream open for as long as its request body is pending, and resets it if the body fails.
        let mut state = locked(&self.0);
        if !state.has_response || state.kept.is_some() {
            state.body = None;
            state.wake_reader();
        }
    }
}

impl http_body::Body for SentBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let state = &mut *locked(&self.0);
        state.reader = Some(context.waker().clone());
        let is_paused = state.is_paused();
        let Some(body) = &mut state.body else {
            return Poll::Ready(Some(Err("the request no longer uses the relay".into())));
        };
        if is_paused {
            return Poll::Pending;
        }
        let Some(frame) = ready!(Pin::new(&mut *body).poll_frame(context)) else {
            *body = empty();
            return Poll::Ready(None);
        };
        state.has_failed = frame.is_err();
        match (
            &mut state.kept,
            frame.as_ref().ok().and_then(Frame::data_ref),
        ) {
            (Some(kept), Some(data)) => kept.extend_from_slice(data),
            (kept, _) => *kept = None,
        }
        Poll::Ready(Some(frame))
    }

    fn is_end_stream(&self) -> bool {
        let state = locked(&self.0);
        state.body.as_ref().is_some_and(|body| body.is_end_stream())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// Returns a replay of three chunks of this size, and the whole body.
    fn three_chunks(bytes: usize, expects_continue: bool) -> (Replay, Vec<u8>) {
        let chunks = (0..3).map(move |number| Bytes::from(vec![number; bytes]));
        let whole = chunks.clone().flatten().collect();
        let frames = stream::iter(chunks.map(|chunk| Ok(Frame::data(chunk))));
        (
            Replay::new(StreamBody::new(frames).boxed_unsync(), expects_continue),
            whole,
        )
    }

    fn ready_chunks(body: &mut Body) -> usize {
        std::iter::from_fn(|| body.frame().now_or_never()??.ok()).count()
    }

    #[tokio::test]
    async fn an_unconfirmed_body_pauses_and_restarts_from_its_first_byte() {
        for (bytes, expects_continue, chunks_sent) in [
            (5, true, 0),
            (5, false, 3),
            (UNCONFIRMED_BYTES_MAX, false, 1),
        ] {
            let (replay, whole) = three_chunks(bytes, expects_continue);
            let mut sent = replay.body();
            assert_eq!(ready_chunks(&mut sent), chunks_sent);
            let restarted = replay.restart().unwrap();
            assert_eq!(restarted.collect().await.unwrap().to_bytes(), whole);
            assert!(sent.frame().await.unwrap().is_err());
        }
    }

    #[tokio::test]
    async fn a_confirmed_body_is_not_replayed_and_continues_only_after_a_response() {
        for has_response in [false, true] {
            let (replay, _) = three_chunks(5, true);
            let mut sent = replay.body();
            replay.confirm();
            if has_response {
                replay.record_response();
            }
            assert!(replay.restart().is_none());
            assert_eq!(sent.frame().await.unwrap().is_ok(), has_response);
        }
    }
}
