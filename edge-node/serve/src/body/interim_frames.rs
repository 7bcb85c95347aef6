//! Interim responses over HTTP/2: `100 Continue` when the request body is first read (RFC 9110 §10.1.1), and those from
//! an origin or this node, such as `103 Early Hints`.
//!
//! hyper (1.12) cannot send them and hides stream IDs, so the connection's stream writes the frames (`stream/http2.rs`).
//! It finds the ID by counting: hyper passes requests to the service in the order in which their streams were opened.

use std::{
    future::poll_fn,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::{Poll, Waker},
    time::Duration,
};

use http::{HeaderMap, StatusCode};
use runtime::sync::locked;
use tokio::time::timeout;

/// The HTTP/2 HEADERS frame type and its END_HEADERS flag (RFC 9113 §6.2).
const HEADERS: u8 = 1;
const END_HEADERS: u8 = 4;
/// The start of `:status` as a literal that leaves the HPACK table unchanged (RFC 7541 §6.2.2).
const STATUS: &[u8] = b"\x08\x03";
/// Initial size of the HPACK table (RFC 9113 §6.5.2).
const TABLE_BYTES_INITIAL: u32 = 4_096;
/// Maximum size of the header blocks that wait for one request. Each fits into the smallest frame that clients accept.
const WAITING_BYTES_MAX: usize = 16_000;
/// How long a final response waits for the interim ones. It could not be written before them, so waiting costs nothing.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The requests of one connection that may get interim responses. There is at most one per open stream.
#[derive(Debug, Default)]
pub(crate) struct FrameQueue {
    /// Whether any request on this connection has registered. Until then, the lock is never taken.
    is_used: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    requests: Vec<PendingRequest>,
    /// The waker of the connection's task, which writes the frames.
    connection: Option<Waker>,
}

#[derive(Debug, Default)]
struct PendingRequest {
    /// The request's sequence number among those that the service has received on this connection.
    call: u64,
    stream: Option<u32>,
    /// Whether the connection has tried to find the stream.
    was_matched: bool,
    /// The header blocks to send.
    blocks: Vec<Vec<u8>>,
    /// The waker of the request, if it has its final response and waits for the blocks to be written.
    ending: Option<Waker>,
}

/// The sender of one request's interim responses.
#[derive(Clone, Debug)]
pub(crate) struct FrameSender {
    queue: Arc<FrameQueue>,
    call: u64,
}

/// A guard that, when dropped, cancels unsent interim responses, which must not follow the final one.
#[derive(Debug)]
pub struct InterimGuard(FrameSender);

impl FrameQueue {
    /// Registers a request. `call` is its sequence number on the connection.
    pub(crate) fn register(self: &Arc<Self>, call: u64) -> (FrameSender, InterimGuard) {
        locked(&self.state).requests.push(PendingRequest {
            call,
            ..PendingRequest::default()
        });
        self.is_used.store(true, Ordering::Release);
        let queue = self.clone();
        let sender = FrameSender { queue, call };
        (sender.clone(), InterimGuard(sender))
    }

    /// Calls `write` with the stream ID and the header block of each waiting response; `write` returns whether it had
    /// room for the frame. `streams` has the stream IDs of new requests, by sequence number. `connection` is woken when
    /// there is another response.
    pub(crate) fn write_due(
        &self,
        streams: impl Iterator<Item = (u64, u32)>,
        connection: &Waker,
        mut write: impl FnMut(u32, &[u8]) -> bool,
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
        for request in &mut state.requests {
            let blocks = request.blocks.iter();
            let written =
                blocks.take_while(|block| request.stream.is_some_and(|id| write(id, block)));
            let count = written.count();
            request.blocks.drain(..count);
            request.wake_if_done();
        }
        state.connection.get_or_insert_with(|| connection.clone());
    }

    /// Ends a turn of the connection's task. A request whose stream is still unknown stops waiting for it.
    pub(crate) fn end_turn(&self) {
        if self.is_used.load(Ordering::Acquire) {
            for request in &mut locked(&self.state).requests {
                request.was_matched = true;
                request.wake_if_done();
            }
        }
    }
}

impl PendingRequest {
    /// Checks whether all blocks are written that can be.
    fn is_done(&self) -> bool {
        self.blocks.is_empty() || self.was_matched && self.stream.is_none()
    }

    fn wake_if_done(&mut self) {
        if self.is_done()
            && let Some(ending) = self.ending.take()
        {
            ending.wake();
        }
    }
}

impl State {
    fn find(&mut self, call: u64) -> Option<&mut PendingRequest> {
        self.requests
            .iter_mut()
            .find(|request| request.call == call)
    }
}

impl FrameSender {
    /// Queues an interim response, unless it is too large or the request already has its final response.
    pub(crate) fn send(&self, status: StatusCode, headers: &HeaderMap) {
        let block = header_block(status, headers);
        let mut state = locked(&self.queue.state);
        if let Some(request) = state.find(self.call)
            && request.blocks.iter().map(Vec::len).sum::<usize>() + block.len() <= WAITING_BYTES_MAX
        {
            request.blocks.push(block);
        }
        if let Some(connection) = state.connection.take() {
            connection.wake();
        }
    }

    /// Waits until the queued responses are written, unless their stream is unknown.
    pub(crate) async fn flush(&self) {
        let written = poll_fn(|context| match locked(&self.queue.state).find(self.call) {
            Some(request) if !request.is_done() => {
                request.ending = Some(context.waker().clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        });
        let _ = timeout(WRITE_TIMEOUT, written).await;
    }
}

impl Drop for InterimGuard {
    fn drop(&mut self) {
        let FrameSender { queue, call } = &self.0;
        let mut state = locked(&queue.state);
        state.requests.retain(|request| request.call != *call);
    }
}

/// Encodes a response with literals that leave the HPACK table unchanged, because h2 owns that table.
fn header_block(status: StatusCode, headers: &HeaderMap) -> Vec<u8> {
    let mut block = [STATUS, status.as_str().as_bytes()].concat();
    for (name, value) in headers {
        block.push(0);
        for text in [name.as_str().as_bytes(), value.as_bytes()] {
            push_integer(&mut block, 0, 0x7f, text.len());
            block.extend_from_slice(text);
        }
    }
    block
}

/// Appends an HPACK integer (RFC 7541 §5.1). Its first byte has these `flags`, and room for values below `prefix_max`.
fn push_integer(out: &mut Vec<u8>, flags: u8, prefix_max: u8, value: usize) {
    let Some(mut rest) = value.checked_sub(prefix_max.into()) else {
        return out.push(flags | value as u8);
    };
    out.push(flags | prefix_max);
    while rest >= 0x80 {
        out.push(0x80 | rest as u8);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Encodes the frame with `block` for `stream`. `table_bytes` is the client's `SETTINGS_HEADER_TABLE_SIZE`: if it has
/// shrunk the table, the first header block must confirm that (RFC 7541 §4.2), and this may be the first.
pub(crate) fn frame(stream: u32, block: &[u8], table_bytes: Option<u32>) -> Vec<u8> {
    let mut update = Vec::new();
    if let Some(size @ ..TABLE_BYTES_INITIAL) = table_bytes {
        push_integer(&mut update, 0x20, 0x1f, size as usize);
    }
    let [.., a, b, c] = (update.len() + block.len()).to_be_bytes();
    let head = [a, b, c, HEADERS, END_HEADERS];
    [&head[..], &stream.to_be_bytes(), &update, block].concat()
}

#[cfg(test)]
mod tests {
    use http::header::LINK;

    use super::*;

    #[test]
    fn a_frame_includes_an_hpack_table_size_update() {
        let block = header_block(StatusCode::CONTINUE, &HeaderMap::new());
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
                frame(7, &block, table_bytes),
                [&header, update, b"\x08\x03100"].concat()
            );
        }
    }

    #[test]
    fn a_response_is_sent_once_and_never_after_the_final_one() {
        let queue = Arc::new(FrameQueue::default());
        let written = |streams: &[(u64, u32)]| {
            let mut written = Vec::new();
            queue.write_due(streams.iter().copied(), Waker::noop(), |stream, block| {
                written.push((stream, block.len()));
                true
            });
            written
        };
        let (first, _guard) = queue.register(1);
        let (second, guard) = queue.register(3);
        assert!(written(&[(1, 1), (2, 3), (3, 5)]).is_empty());
        for bytes in [200, WAITING_BYTES_MAX] {
            let headers = HeaderMap::from_iter([(LINK, "x".repeat(bytes).parse().unwrap())]);
            first.send(StatusCode::EARLY_HINTS, &headers);
            second.send(StatusCode::EARLY_HINTS, &headers);
        }
        drop(guard);
        assert_eq!(written(&[]), [(1, 5 + 6 + 2 + 200)]);
        assert!(written(&[]).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_final_response_waits_for_a_busy_connection_task() {
        let queue = Arc::new(FrameQueue::default());
        let (sender, _guard) = queue.register(1);
        sender.send(StatusCode::EARLY_HINTS, &HeaderMap::new());
        let mut flushed = std::pin::pin!(sender.flush());
        assert!(timeout(Duration::from_secs(5), &mut flushed).await.is_err());
        queue.write_due([(1, 1)].into_iter(), Waker::noop(), |_, _| true);
        assert!(timeout(Duration::ZERO, flushed).await.is_ok());
    }
}
