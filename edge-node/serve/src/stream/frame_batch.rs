//! Batching of an HTTP/2 connection's small writes. h2 writes and flushes each frame, which would cost a system call
//! each.

use std::{
    io,
    task::{Context, Poll, ready},
};

use super::socket::Socket;
use crate::floods::Flood;

/// Maximum size of a batch of HTTP/2 writes, in bytes.
const BATCH_BYTES_MAX: usize = 128 << 10;
/// Maximum size of a write that is batched. Larger writes are not worth copying, and go directly to the socket.
const WRITE_BYTES_MAX: usize = 32 << 10;

/// Unused bytes at the start of the buffer. rustls copies each record to a few bytes after a page boundary, and AMD CPUs
/// do that three times slower from a source that starts at one.
const PADDING_BYTES: usize = 256;
/// The header of a GOAWAY frame (RFC 9113 §6.8), and its error code (§7).
const GOAWAY: [u8; 9] = [0, 0, 8, 7, 0, 0, 0, 0, 0];
const ENHANCE_YOUR_CALM: u32 = 11;
/// The debug data that ends h2's (0.4.20) GOAWAY frame when a client hits one of h2's own limits.
const GOAWAY_REASONS: [(&[u8], Flood); 5] = [
    (b"too_many_resets", Flood::Resets),
    (b"too_many_internal_resets", Flood::Resets),
    (b"too_many_continuations", Flood::Continuations),
    (b"header_list_way_too_large", Flood::Continuations),
    (b"too_many_data_frames", Flood::IdleFrames),
];

#[derive(Default)]
pub(super) struct FrameBatch {
    /// The frames, after [`PADDING_BYTES`]; empty until the first write.
    buffer: Vec<u8>,
    /// The start of the unwritten frames in `buffer`.
    start: usize,
    /// The poll (turn) of the connection's task in which h2 flushed the batch; it is written in the next poll.
    flushed: Option<u64>,
    /// Whether a frame is partly written, and h2 has the rest.
    is_mid_frame: bool,
}

impl FrameBatch {
    fn unwritten(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    fn push(&mut self, bytes: &[u8]) {
        if self.unwritten().is_empty() {
            self.buffer.resize(PADDING_BYTES, 0);
            self.start = PADDING_BYTES;
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// Adds a write to the batch if it fits, and returns its length.
    pub(super) fn add(&mut self, slices: &[io::IoSlice<'_>]) -> Option<usize> {
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        let fits = length <= WRITE_BYTES_MAX
            && (self.unwritten().is_empty() || self.buffer.len() + length <= BATCH_BYTES_MAX);
        fits.then(|| {
            slices.iter().for_each(|slice| self.push(slice));
            self.is_mid_frame = false;
            length
        })
    }

    /// Checks whether the next write starts inside a frame.
    pub(super) fn is_mid_frame(&self) -> bool {
        self.is_mid_frame
    }

    /// Adds a write to the batch, after writing the batch if it is full. A large write goes directly to the socket.
    pub(super) fn poll_add(
        &mut self,
        slices: &[io::IoSlice<'_>],
        socket: &mut Socket,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if let Some(length) = self.add(slices) {
            return Poll::Ready(Ok(length));
        }
        ready!(self.poll_write(socket, context))?;
        if let Some(length) = self.add(slices) {
            return Poll::Ready(Ok(length));
        }
        let written = ready!(socket.poll_write_vectored(context, slices))?;
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        self.is_mid_frame = written < length;
        Poll::Ready(Ok(written))
    }

    /// Queues a GOAWAY frame with `ENHANCE_YOUR_CALM`. `last_stream` is the last stream that the client opened.
    pub(super) fn queue_goaway(&mut self, last_stream: u32) {
        if !self.is_mid_frame {
            self.push(&GOAWAY);
            self.push(&last_stream.to_be_bytes());
            self.push(&ENHANCE_YOUR_CALM.to_be_bytes());
        }
    }

    /// Returns the limit for which h2 is closing the connection, if its last frame names one.
    pub(super) fn goaway_limit(&self) -> Option<Flood> {
        let mut reasons = GOAWAY_REASONS.iter();
        let (_, limit) = reasons.find(|(reason, _)| self.unwritten().ends_with(reason))?;
        Some(*limit)
    }

    /// Schedules the batch for the next turn of the connection's task. Returns false if it is empty.
    ///
    /// Other frames may be about to become ready. The next turn first reads from the client, and then all frames are
    /// written together.
    pub(super) fn flush(&mut self, turn: u64, context: &Context<'_>) -> bool {
        if !self.unwritten().is_empty() && self.flushed.is_none() {
            self.flushed = Some(turn);
            context.waker().wake_by_ref();
        }
        !self.unwritten().is_empty()
    }

    /// Checks whether h2 flushed the batch in an earlier poll of the connection's task, so that it must be written
    /// now.
    pub(super) fn is_due(&self, turn: u64) -> bool {
        self.flushed.is_some_and(|flushed| flushed != turn)
    }

    /// Writes the whole batch.
    pub(super) fn poll_write(
        &mut self,
        socket: &mut Socket,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let mut rest = &self.buffer[self.start..];
        let written = socket.poll_write_all(context, &mut rest);
        self.start = self.buffer.len() - rest.len();
        ready!(written)?;
        // TLS would accept more while the socket is full, and urgent data could not overtake it.
        ready!(socket.poll_flush(context))?;
        self.flushed = None;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn h2_limit_is_identified_from_its_goaway_frame() {
        for (reason, limit) in [
            ("too_many_resets", Some(Flood::Resets)),
            ("too_many_internal_resets", Some(Flood::Resets)),
            ("too_many_continuations", Some(Flood::Continuations)),
            ("", None),
        ] {
            let mut batch = FrameBatch::default();
            let goaway = [&GOAWAY[..], &[0, 0, 0, 1, 0, 0, 0, 11], reason.as_bytes()].concat();
            assert_eq!(batch.add(&[io::IoSlice::new(&goaway)]), Some(goaway.len()));
            assert_eq!(batch.goaway_limit(), limit, "{reason}");
        }
    }

    #[test]
    fn goaway_is_sent_only_between_frames() {
        let mut batch = FrameBatch::default();
        batch.queue_goaway(7);
        assert_eq!(
            batch.unwritten()[..],
            [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 11]
        );
        batch.is_mid_frame = true;
        batch.queue_goaway(7);
        assert_eq!(batch.unwritten().len(), 17);
    }
}
