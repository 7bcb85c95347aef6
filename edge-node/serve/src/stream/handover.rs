//! Connections after an upgrade: the next request goes to the process that has taken over.

use std::task::{Context, Poll, ready};

use tokio::io::empty;

use super::ConnectionStream;
use crate::handover::Handover;

impl ConnectionStream {
    /// Checks whether another process has taken over and must get the next request.
    pub(super) fn must_hand_over(&self) -> bool {
        self.handover.as_ref().is_some_and(Handover::has_begun)
    }

    /// Hands the connection over to the new process, with the bytes of the next request read so far.
    pub(super) fn hand_over(&mut self) {
        let Some(handover) = self.handover.take() else {
            return;
        };
        let stream = self.socket.replace(Box::new(empty()));
        let handed_over = handover.forward(stream, self.buffered.split(), self.connection.arrival);
        self.connection.begin_fast_response();
        self.handed_over = Some(Box::pin(handed_over));
    }

    /// Polls a handed over connection until it ends. Returns false if it was handed back to be served here.
    pub(super) fn poll_handed_over(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        let Some(handed_over) = &mut self.handed_over else {
            return Poll::Ready(false);
        };
        let returned = ready!(handed_over.as_mut().poll(context));
        self.handed_over = None;
        self.connection.end_fast_response();
        let Some((stream, buffered)) = returned else {
            self.session = None;
            return Poll::Ready(true);
        };
        self.socket.replace(stream);
        self.buffered = buffered;
        Poll::Ready(false)
    }
}
