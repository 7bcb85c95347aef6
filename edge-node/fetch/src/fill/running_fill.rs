//! A fill as its leader sees it. It runs inside the leading request, or else in its own task.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    task::Poll,
};

use cache::{FillOutcome, FillWaiter};
use http::HeaderMap;

use super::detach_on_drop::DetachOnDrop;
use crate::fetcher::origin_request::UpstreamResponse;

/// A fill that has started. When dropped, it continues in its own task: the client has disconnected, the body is still
/// arriving, or the request need not wait. A fill that ends before that needs no task and no wake-up.
#[derive(Default)]
pub(crate) struct RunningFill(pub(super) DetachOnDrop<Fetched>);

/// The result of a fill's steps.
#[derive(Default)]
pub(super) struct Fetched {
    pub(super) own: Own,
    /// The end of the fill, which gives the waiters their outcome and writes the body.
    pub(super) rest: DetachOnDrop<()>,
}

/// The part of a fill's result that is for its leader alone.
#[derive(Default)]
pub(crate) enum Own {
    /// The object comes from another cache, or the fill has failed.
    #[default]
    Nothing,
    /// The origin has sent the object for this very request. These are the headers that are not stored, such as
    /// `Set-Cookie` (RFC 9111 §3.1).
    Headers(Box<HeaderMap>),
    /// A response that is not stored.
    Response(Box<UpstreamResponse>),
}

impl RunningFill {
    /// Drives the fill until the leader's `waiter` has the outcome. After a response for the leader alone, the fill may
    /// continue for the others.
    pub(crate) async fn outcome(self, waiter: FillWaiter) -> (FillOutcome, Own) {
        let Fetched { own, mut rest } = self.0.await;
        let has_response = matches!(own, Own::Response(_));
        let mut outcome = pin!(waiter.outcome());
        let outcome = poll_fn(|context| {
            let _ = Pin::new(&mut rest).poll(context);
            match outcome.as_mut().poll(context) {
                Poll::Pending if has_response => Poll::Ready(FillOutcome::NotShared),
                outcome => outcome,
            }
        });
        // Dropping `rest` moves it to its own task.
        (outcome.await, own)
    }

    /// Drives the fill to the end of its body.
    pub(crate) async fn finish(self) -> Own {
        let Fetched { own, rest } = self.0.await;
        rest.await;
        own
    }
}
