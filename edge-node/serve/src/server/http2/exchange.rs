//! The response on one HTTP/2 stream: interim responses, headers, body and trailers.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use h2::{Reason, SendStream, server::SendResponse};
use http::Response;
use http_body::{Body, Frame};
use runtime::clock::Clock;

use crate::{
    body::interim_queue::StreamInterimQueue,
    connection::{
        priority::body::{ScheduledBody, Ticket},
        response_headers,
    },
};

/// A future that sends a response, and ends early if the client resets the stream. Unlike an `async` block, it can move
/// into a task after its first poll.
pub(super) enum Exchange<F, B> {
    /// The service is working on the response.
    Waiting {
        response: F,
        responder: SendResponse<Bytes>,
        interim: StreamInterimQueue,
        ticket: Option<Ticket>,
    },
    /// The headers are sent.
    Sending(BodySender<ScheduledBody<B>>),
}

impl<F, B, E> Future for Exchange<F, B>
where
    F: Future<Output = Result<Response<B>, E>> + Unpin,
    B: Body<Data = Bytes> + Unpin,
{
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        match &mut *self {
            Self::Waiting {
                response,
                responder,
                interim,
                ticket,
            } => {
                let polled = Pin::new(response).poll(context);
                for response in interim.take(polled.is_pending().then(|| context.waker())) {
                    // Interim responses are only advisory.
                    let _ = responder.send_informational(response);
                }
                let sent = match polled {
                    Poll::Pending => return responder.poll_reset(context).map(drop),
                    Poll::Ready(Ok(response)) => {
                        send_headers(responder, ScheduledBody::wrap(response, ticket.take()))
                    }
                    Poll::Ready(Err(_)) => Err(Reason::INTERNAL_ERROR.into()),
                };
                match sent {
                    Ok(Some(sender)) => {
                        *self = Self::Sending(sender);
                        return self.poll(context);
                    }
                    Ok(None) => {}
                    Err(_) => responder.send_reset(Reason::INTERNAL_ERROR),
                }
            }
            Self::Sending(sender) => match sender.poll_send(context) {
                Poll::Pending => return sender.stream.poll_reset(context).map(drop),
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(_)) => sender.stream.send_reset(Reason::INTERNAL_ERROR),
            },
        }
        Poll::Ready(())
    }
}

/// Sends the headers of `response`, and returns the sender of its body if it has one.
fn send_headers<B: Body>(
    responder: &mut SendResponse<Bytes>,
    response: Response<B>,
) -> Result<Option<BodySender<B>>, h2::Error> {
    let (mut parts, body) = response.into_parts();
    let has_body = !body.is_end_stream();
    let length = body.size_hint().exact().filter(|_| has_body);
    // Over HTTP/1.1, hyper takes the date from the system too.
    response_headers::finish(&mut parts.headers, length, || Clock::system().unix_ms());
    let stream = responder.send_response(Response::from_parts(parts, ()), !has_body)?;
    Ok(has_body.then(|| BodySender {
        body,
        stream,
        unsent: Bytes::new(),
    }))
}

/// A body and the stream that it is sent on.
pub(super) struct BodySender<B> {
    body: B,
    stream: SendStream<Bytes>,
    /// Data that waits for the client's flow-control window.
    unsent: Bytes,
}

impl<B: Body<Data = Bytes> + Unpin> BodySender<B> {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        loop {
            while self.unsent.is_empty() {
                let frame = ready!(Pin::new(&mut self.body).poll_frame(context)).transpose();
                match frame
                    .map_err(|_| Reason::INTERNAL_ERROR)?
                    .map(Frame::into_data)
                {
                    Some(Ok(data)) => self.unsent = data,
                    Some(Err(last)) => {
                        return Poll::Ready(
                            self.stream
                                .send_trailers(last.into_trailers().unwrap_or_default()),
                        );
                    }
                    None => return Poll::Ready(self.stream.send_data(Bytes::new(), true)),
                }
            }
            // One free byte shows that the client reads. h2 then sends the whole chunk as the window allows.
            self.stream.reserve_capacity(1);
            while self.stream.capacity() == 0 {
                ready!(self.stream.poll_capacity(context)?).ok_or(Reason::STREAM_CLOSED)?;
            }
            let is_last = self.body.is_end_stream();
            self.stream
                .send_data(std::mem::take(&mut self.unsent), is_last)?;
            if is_last {
                return Poll::Ready(Ok(()));
            }
        }
    }
}
