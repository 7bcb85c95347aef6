//! The interim responses of one HTTP/2 request, on their way to the task that sends its response.

use std::{
    sync::{Arc, Mutex},
    task::Waker,
};

use http::{HeaderMap, Response, StatusCode};
use runtime::sync::locked;

/// Maximum size of all interim responses to one request. h2 buffers them for a client that does not read.
const BYTES_MAX: usize = 32 << 10;
/// The bytes that count for a status or a header besides its text (RFC 9113 §6.5.2).
const OVERHEAD_BYTES: usize = 32;

/// The queue of one request. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct StreamInterimQueue(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    responses: Vec<Response<()>>,
    bytes: usize,
    receiver: Option<Waker>,
}

impl StreamInterimQueue {
    /// Queues an interim response, unless it exceeds the limit.
    pub(crate) fn push(&self, status: StatusCode, headers: &HeaderMap) {
        let sizes = headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len() + OVERHEAD_BYTES);
        let bytes = OVERHEAD_BYTES + sizes.sum::<usize>();
        let mut state = locked(&self.0);
        if state.bytes + bytes > BYTES_MAX {
            return;
        }
        let mut response = Response::new(());
        *response.status_mut() = status;
        *response.headers_mut() = headers.clone();
        state.responses.push(response);
        state.bytes += bytes;
        if let Some(receiver) = state.receiver.take() {
            receiver.wake();
        }
    }

    /// Takes the queued responses. The next one wakes `receiver`.
    pub(crate) fn take(&self, receiver: Option<&Waker>) -> Vec<Response<()>> {
        let mut state = locked(&self.0);
        state.receiver = receiver.cloned();
        std::mem::take(&mut state.responses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_cannot_queue_interim_responses_without_end() {
        let queue = StreamInterimQueue::default();
        let mut sent = 0;
        for _ in 0..BYTES_MAX {
            queue.push(StatusCode::PROCESSING, &HeaderMap::new());
            sent += queue.take(None).len();
        }
        assert_eq!(sent, BYTES_MAX / OVERHEAD_BYTES);
    }
}
