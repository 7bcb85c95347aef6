//! Interim responses (RFC 9110 §15.2) on their way to a client.
//!
//! hyper's server supports one response per request, and no interim response except 100. So over HTTP/1.1, the
//! connection's stream writes them beneath hyper, whenever hyper flushes it. That puts them in the right place, because hyper (1.12,
//! `proto/h1`)
//!
//! - serves one request per connection at a time, and polls the service before it flushes;
//! - flushes the stream only when its own buffer is empty, so never within a message, and never before the end of the
//!   response to an earlier request;
//! - has no byte of the final response before the service has returned it; and the service returns it after
//!   [`InterimSender::end`], when the queue is empty.
//!
//! HTTP/2 has [its own queue](crate::body::interim_queue), and HTTP/3 a channel. HTTP/1.0 has no interim responses (§15.2).

use std::{
    future::poll_fn,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
};

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, Response, StatusCode};
use runtime::sync::locked;
use tokio::sync::mpsc;

use crate::body::interim_queue::StreamInterimQueue;

/// Maximum bytes of interim responses queued for a client that is not reading: several times what a page of early hints
/// needs. A response that does not fit is dropped, because interim responses are only advisory.
const WAITING_BYTES_MAX: usize = 64 << 10;

/// The sender of one request's interim responses.
#[derive(Clone, Debug)]
pub struct InterimSender(pub(crate) Channel);

/// The way to the client, by protocol.
#[derive(Clone, Debug)]
pub(crate) enum Channel {
    /// The connection's queue, and the number of the request.
    Http1(Arc<InterimQueue>, u64),
    Http2(StreamInterimQueue),
    Http3(mpsc::Sender<Box<Response<()>>>),
}

/// The interim responses to write before a final response; one queue per connection.
#[derive(Debug, Default)]
pub(crate) struct InterimQueue {
    /// Whether a request has opened the queue. All other requests, including cache hits, need no lock.
    open: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Number of the request that opened the queue; 0: none.
    request: u64,
    waiting: BytesMut,
    /// Whether the connection's stream has taken interim responses from the queue and may still be writing them.
    taken: bool,
    /// The waker of the connection's task, which does the writing.
    connection: Option<Waker>,
    /// The waker of the request that has its final response and is waiting for the queue to drain.
    ending: Option<Waker>,
}

impl InterimSender {
    /// Lets interim responses go to the client from now until [`end`](Self::end).
    pub fn open(&self) {
        if let Channel::Http1(queue, request) = &self.0 {
            locked(&queue.state).request = *request;
            queue.open.store(true, Ordering::Release);
        }
    }

    /// Sends an interim response immediately, unless the request already has its final response.
    ///
    /// `headers` must be valid in an interim response: no connection-specific headers and no length.
    pub fn send(&self, status: StatusCode, headers: &HeaderMap) {
        match &self.0 {
            Channel::Http1(queue, request) => queue.push(*request, &encode(status, headers)),
            Channel::Http2(queue) => queue.push(status, headers),
            Channel::Http3(responses) => {
                let mut response = Box::new(Response::new(()));
                *response.status_mut() = status;
                *response.headers_mut() = headers.clone();
                let _ = responses.try_send(response);
            }
        }
    }

    /// Waits until all interim responses are written (a proxy must forward them, §15.2). The service must call this
    /// before it returns the final response. The stream's write timeout ends the wait if the client reads nothing.
    pub async fn end(&self) {
        if let Channel::Http1(queue, _) = &self.0 {
            queue.close().await;
        }
    }
}

impl InterimQueue {
    fn push(&self, request: u64, head: &[u8]) {
        let mut state = locked(&self.state);
        if state.request != request || state.waiting.len() + head.len() > WAITING_BYTES_MAX {
            return;
        }
        state.waiting.extend_from_slice(head);
        if let Some(connection) = state.connection.take() {
            connection.wake();
        }
    }

    /// Waits until the queue is empty, and closes it.
    async fn close(&self) {
        // Relaxed is enough: the task that reads the flag is the one that set it.
        if !self.open.load(Ordering::Relaxed) {
            return;
        }
        poll_fn(|context| {
            let mut state = locked(&self.state);
            if state.taken || !state.waiting.is_empty() {
                state.ending = Some(context.waker().clone());
                return Poll::Pending;
            }
            state.request = 0;
            self.open.store(false, Ordering::Release);
            Poll::Ready(())
        })
        .await;
    }

    /// Takes the interim responses to write now. The stream calls this once it has written the previous ones. If there
    /// are none, the next one wakes the task of `context`.
    pub(crate) fn take(&self, context: &mut Context<'_>) -> Option<Bytes> {
        if !self.open.load(Ordering::Acquire) {
            return None;
        }
        let mut state = locked(&self.state);
        state.taken = !state.waiting.is_empty();
        if state.taken {
            return Some(state.waiting.split().freeze());
        }
        state.connection = Some(context.waker().clone());
        if let Some(ending) = state.ending.take() {
            ending.wake();
        }
        None
    }
}

fn encode(status: StatusCode, headers: &HeaderMap) -> BytesMut {
    let mut head = BytesMut::new();
    head.put_slice(b"HTTP/1.1 ");
    head.put_slice(status.as_str().as_bytes());
    // RFC 9112 §4: the space is required even without a reason phrase.
    head.put_slice(b" ");
    head.put_slice(status.canonical_reason().unwrap_or_default().as_bytes());
    head.put_slice(b"\r\n");
    for (name, value) in headers {
        head.put_slice(name.as_str().as_bytes());
        head.put_slice(b": ");
        head.put_slice(value.as_bytes());
        head.put_slice(b"\r\n");
    }
    head.put_slice(b"\r\n");
    head
}

#[cfg(test)]
mod tests {
    use std::task::Wake;

    use futures_util::FutureExt;

    use super::*;

    const HINTS: &[u8] = b"HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\n";

    fn hints() -> (StatusCode, HeaderMap) {
        let mut headers = HeaderMap::new();
        headers.insert("link", "</a>".parse().unwrap());
        (StatusCode::EARLY_HINTS, headers)
    }

    fn send(interim: &InterimSender) {
        let (status, headers) = hints();
        interim.send(status, &headers);
    }

    #[derive(Default)]
    struct WakeFlag(AtomicBool);

    impl Wake for WakeFlag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    fn take(queue: &InterimQueue) -> Option<Bytes> {
        queue.take(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn interim_response_is_encoded_per_rfc_9112() {
        let (status, headers) = hints();
        assert_eq!(&encode(status, &headers)[..], HINTS);
        let unknown = StatusCode::from_u16(199).unwrap();
        assert_eq!(
            &encode(unknown, &HeaderMap::new())[..],
            b"HTTP/1.1 199 \r\n\r\n"
        );
    }

    #[test]
    fn interim_responses_are_sent_only_for_the_current_request() {
        let queue = Arc::new(InterimQueue::default());
        let one = InterimSender(Channel::Http1(queue.clone(), 1));
        let two = InterimSender(Channel::Http1(queue.clone(), 2));
        send(&one);
        assert_eq!(take(&queue), None);
        one.open();
        send(&one);
        send(&two);
        assert_eq!(take(&queue).as_deref(), Some(HINTS));
        assert_eq!(take(&queue), None);
        one.end().now_or_never().expect("everything is written");
        two.open();
        send(&one);
        assert_eq!(take(&queue), None);
    }

    #[test]
    fn end_waits_until_interim_responses_are_written() {
        let queue = Arc::new(InterimQueue::default());
        let interim = InterimSender(Channel::Http1(queue.clone(), 1));
        interim.open();
        send(&interim);
        let woken = Arc::new(WakeFlag::default());
        let waker = Waker::from(woken.clone());
        let mut end = Box::pin(interim.end());
        let mut end = || end.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(end().is_pending());
        assert_eq!(take(&queue).as_deref(), Some(HINTS));
        // The interim response has left the queue but is not written yet, so `end` still waits.
        assert!(end().is_pending() && !woken.0.load(Ordering::Relaxed));
        assert_eq!(take(&queue), None);
        assert!(woken.0.load(Ordering::Relaxed) && end().is_ready());
    }

    #[test]
    fn interim_response_wakes_the_connection_and_excess_is_dropped() {
        let queue = Arc::new(InterimQueue::default());
        let interim = InterimSender(Channel::Http1(queue.clone(), 1));
        interim.open();
        let woken = Arc::new(WakeFlag::default());
        let waker = Waker::from(woken.clone());
        assert_eq!(queue.take(&mut Context::from_waker(&waker)), None);
        for _ in 0..WAITING_BYTES_MAX {
            send(&interim);
        }
        assert!(woken.0.load(Ordering::Relaxed));
        let waiting = take(&queue).unwrap();
        assert_eq!(waiting.len(), WAITING_BYTES_MAX / HINTS.len() * HINTS.len());
    }
}
