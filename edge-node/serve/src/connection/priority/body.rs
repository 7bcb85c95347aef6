//! A response body that passes its data to h2 when the connection's [scheduler](super::scheduler) allows it.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::Response;
use http_body::{Body, Frame, SizeHint};

use super::{Priority, scheduler::Scheduler};

/// A body of up to this size is sent at once: scheduling it would cost more than it gains.
const UNSCHEDULED_BYTES_MAX: u64 = 2 << 10;

/// A request's place in the scheduler of its connection.
pub(crate) struct Ticket {
    pub scheduler: Arc<Scheduler>,
    /// The request's stream ID.
    pub request: u64,
    pub requested: Option<Priority>,
}

/// A response body, with its scheduling state unless it is sent at once.
pub(crate) struct ScheduledBody<B> {
    body: B,
    schedule: Option<Schedule>,
}

struct Schedule {
    ticket: Ticket,
    priority: Priority,
    /// Data that was read from the body and waits for credit.
    unsent: Bytes,
}

impl<B: Body> ScheduledBody<B> {
    /// Wraps the body of `response`. Without a `ticket`, it passes through unchanged.
    pub(crate) fn wrap(response: Response<B>, ticket: Option<Ticket>) -> Response<Self> {
        let length = response.body().size_hint().exact();
        let ticket = ticket.filter(|_| length.is_none_or(|length| length > UNSCHEDULED_BYTES_MAX));
        let schedule = ticket.map(|ticket| Schedule {
            priority: Priority::of_response(ticket.requested, response.headers()),
            ticket,
            unsent: Bytes::new(),
        });
        response.map(|body| Self { body, schedule })
    }

    fn unsent_bytes(&self) -> u64 {
        self.schedule
            .as_ref()
            .map_or(0, |schedule| schedule.unsent.len() as u64)
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for ScheduledBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Self { body, schedule } = &mut *self;
        let Some(Schedule {
            ticket,
            priority,
            unsent,
        }) = schedule.as_mut()
        else {
            return Pin::new(body).poll_frame(context);
        };
        while unsent.is_empty() {
            match ready!(Pin::new(&mut *body).poll_frame(context)?).map(Frame::into_data) {
                Some(Ok(data)) if !body.is_end_stream() || !data.is_empty() => *unsent = data,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                Some(Ok(_)) | None => return Poll::Ready(None),
            }
        }
        let scheduler = &ticket.scheduler;
        let waker = context.waker();
        let bytes = ready!(scheduler.poll_credit(ticket.request, *priority, unsent.len(), waker));
        Poll::Ready(Some(Ok(Frame::data(unsent.split_to(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent_bytes() == 0 && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let left = self.body.size_hint().exact();
        left.map_or_else(SizeHint::default, |left| {
            SizeHint::with_exact(left + self.unsent_bytes())
        })
    }
}

impl Drop for Schedule {
    fn drop(&mut self) {
        if !self.unsent.is_empty() {
            self.ticket.scheduler.cancel(self.ticket.request);
        }
    }
}
