//! `100 Continue` over HTTP/2 (RFC 9110 §10.1.1). As over HTTP/1.1, it is sent when the request body is first read.
//!
//! hyper (1.12) cannot send it and hides stream IDs, so the connection's stream writes the frame (`stream/http2.rs`).
//! It finds the ID by counting: hyper passes requests to the service in the order in which their streams were opened.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::Waker,
};

use runtime::sync::locked;

/// The HTTP/2 HEADERS frame type and its END_HEADERS flag (RFC 9113 §6.2).
const HEADERS: u8 = 1;
const END_HEADERS: u8 = 4;
/// `:status: 100` as a literal that leaves the HPACK table unchanged (RFC 7541 §6.2.2).
const STATUS_100: &[u8] = b"\x08\x03100";
/// Initial size of the HPACK table (RFC 9113 §6.5.2).
const TABLE_BYTES_INITIAL: u32 = 4_096;

/// The requests of one connection that expect a `100 Continue`. There is at most one per open stream.
#[derive(Debug, Default)]
pub(crate) struct ContinueQueue {
    /// Whether any request on this connection has expected a `100 Continue`. Until then, the lock is never taken.
    is_used: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    requests: Vec<PendingContinue>,
    /// The waker of the connection's task, which writes the `100 Continue` frames.
    connection: Option<Waker>,
}

#[derive(Debug)]
struct PendingContinue {
    /// The request's sequence number among those that the service has received on this connection.
    call: u64,
    stream: Option<u32>,
    is_due: bool,
}

/// The sender of one request's `100 Continue`.
#[derive(Clone, Debug)]
pub(crate) struct ContinueSender {
    queue: Arc<ContinueQueue>,
    call: u64,
}

/// A guard that, when dropped, cancels an unsent `100 Continue`, which must not follow the final response.
#[derive(Debug)]
pub struct ContinueGuard(ContinueSender);

impl ContinueQueue {
    /// Registers a request that expects `100 Continue`. `call` is its sequence number on the connection.
    pub(crate) fn register(self: &Arc<Self>, call: u64) -> (ContinueSender, ContinueGuard) {
        locked(&self.state).requests.push(PendingContinue {
            call,
            stream: None,
            is_due: false,
        });
        self.is_used.store(true, Ordering::Release);
        let queue = self.clone();
        let sender = ContinueSender { queue, call };
        (sender.clone(), ContinueGuard(sender))
    }

    /// Calls `write` with the stream ID of each request whose `100 Continue` is due; `write` returns whether it had
    /// room for the frame. `streams` has the stream IDs of new requests, by sequence number. `connection` is woken when
    /// another `100 Continue` is due.
    pub(crate) fn write_due(
        &self,
        streams: impl Iterator<Item = (u64, u32)>,
        connection: &Waker,
        mut write: impl FnMut(u32) -> bool,
    ) {
        if !self.is_used.load(Ordering::Acquire) {
            return;
        }
        let mut state = locked(&self.state);
        for (call, stream) in streams {
            if let Some(request) = state.find(call) {
                request.stream = Some(stream);
            }
        }
        let requests = &mut state.requests;
        requests.retain(|request| !(request.is_due && request.stream.is_some_and(&mut write)));
        state.connection = Some(connection.clone());
    }
}

impl State {
    fn find(&mut self, call: u64) -> Option<&mut PendingContinue> {
        self.requests
            .iter_mut()
            .find(|request| request.call == call)
    }
}

impl ContinueSender {
    /// Queues the `100 Continue` frame, unless the request already has its final response.
    pub(crate) fn send(self) {
        let mut state = locked(&self.queue.state);
        if let Some(request) = state.find(self.call) {
            request.is_due = true;
        }
        if let Some(connection) = state.connection.take() {
            connection.wake();
        }
    }
}

impl Drop for ContinueGuard {
    fn drop(&mut self) {
        let ContinueSender { queue, call } = &self.0;
        let mut state = locked(&queue.state);
        state.requests.retain(|request| request.call != *call);
    }
}

/// Encodes the frame for `stream`. `table_bytes` is the client's `SETTINGS_HEADER_TABLE_SIZE`: if it has shrunk the
/// table, the first header block must confirm that (RFC 7541 §4.2), and this may be the first.
pub(crate) fn frame(stream: u32, table_bytes: Option<u32>) -> Vec<u8> {
    let mut frame = vec![0, 0, 0, HEADERS, END_HEADERS];
    frame.extend_from_slice(&stream.to_be_bytes());
    let header_bytes = frame.len();
    // RFC 7541 §6.3, with the integer encoding of §5.1.
    match table_bytes {
        Some(size @ ..31) => frame.push(0x20 | size as u8),
        Some(size @ 31..159) => frame.extend([0x3f, (size - 31) as u8]),
        Some(size @ 159..TABLE_BYTES_INITIAL) => {
            frame.extend([0x3f, 0x80 | (size - 31) as u8, ((size - 31) >> 7) as u8]);
        }
        _ => {}
    }
    frame.extend_from_slice(STATUS_100);
    frame[2] = (frame.len() - header_bytes) as u8;
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_continue_frame_includes_an_hpack_table_size_update() {
        for (table_bytes, update) in [
            (None, &[][..]),
            (Some(4_096), &[]),
            (Some(0), &[0x20]),
            (Some(31), &[0x3f, 0]),
            // RFC 7541 §C.1.2
            (Some(1_337), &[0x3f, 0x9a, 0x0a]),
        ] {
            let header = [0, 0, 5 + update.len() as u8, 1, 4, 0, 0, 0, 7];
            assert_eq!(
                frame(7, table_bytes),
                [&header, update, STATUS_100].concat()
            );
        }
    }

    #[test]
    fn continue_is_sent_once_and_never_after_the_final_response() {
        let queue = Arc::new(ContinueQueue::default());
        let written = |streams: &[(u64, u32)]| {
            let mut written = Vec::new();
            queue.write_due(streams.iter().copied(), Waker::noop(), |stream| {
                written.push(stream);
                true
            });
            written
        };
        let ((first, _guard), (second, guard)) = (queue.register(1), queue.register(3));
        assert!(written(&[(1, 1), (2, 3), (3, 5)]).is_empty());
        first.send();
        second.send();
        drop(guard);
        assert_eq!(written(&[]), [1]);
        assert!(written(&[]).is_empty());
    }
}
