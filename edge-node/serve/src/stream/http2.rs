//! The stream's HTTP/2 handling: it counts the client's frames, and closes the connection if there are too many. It
//! also reports requests that h2 does not pass to the service.

use std::{
    io,
    sync::Arc,
    task::{Context, Poll, ready},
};

use http::Version;
use tokio::{io::ReadBuf, time::Instant};

use super::{ConnectionStream, frame_batch::FrameBatch, frames::FrameTracker};

/// The start of an HTTP/2 connection (RFC 9113 §3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

impl ConnectionStream {
    /// Checks whether the client speaks HTTP/2, without consuming its bytes. The fast path serves requests meanwhile.
    pub(crate) fn poll_is_http2(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        while self.peeked.len() < PREFACE.len() && PREFACE.starts_with(&self.peeked) {
            let mut space = [0; PREFACE.len()];
            let mut read = ReadBuf::new(&mut space[self.peeked.len()..]);
            ready!(self.poll_receive(context, &mut read))?;
            if read.filled().is_empty() {
                break;
            }
            self.peeked.extend_from_slice(read.filled());
        }
        Poll::Ready(Ok(self.peeked == PREFACE))
    }

    /// Switches the stream to HTTP/2.
    pub(super) fn begin_http2(&mut self) {
        self.frames = Some(FrameBatch::default());
        let limits = self.frame_limits.take();
        self.client_frames = limits.map(|limits| FrameTracker::new(limits, Instant::now()));
        if self.client_frames.is_some() {
            self.connection.scheduler.get_or_init(Arc::default);
        }
        self.connection.set_http2();
    }

    /// Inspects bytes from the client.
    pub(super) fn scan_frames(&mut self, bytes: &[u8]) {
        let Some(frames) = &mut self.client_frames else {
            return;
        };
        let open_head =
            |frames: &FrameTracker| frames.is_within_head().then(|| frames.last_stream());
        let before = open_head(frames);
        frames.set_bytes_sent(self.connection.bytes_sent());
        frames.scan(bytes, Instant::now);
        let now = open_head(frames);
        if now.is_some() && now != before {
            self.restart_head_timeout();
        }
    }

    /// Fails if the client has sent too many frames, after trying to send it a GOAWAY frame.
    pub(super) fn check_frames(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let Some((frames, limit)) =
            (self.client_frames.as_ref()).and_then(|frames| Some((frames, frames.flood()?)))
        else {
            return Ok(());
        };
        self.connection.set_flood(limit);
        if let Some(batch) = &mut self.frames {
            batch.queue_goaway(frames.last_stream());
        }
        // If the write would block, the client is not reading anyway.
        let _ = self.poll_frames(context);
        Err(io::Error::other("the client sent too many frames"))
    }

    /// Writes frames from h2.
    pub(super) fn poll_write_frames(
        &mut self,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Some(batch) = &mut self.frames else {
            return self.socket.poll_write_vectored(context, slices);
        };
        let is_mid_frame = batch.is_mid_frame();
        let written = ready!(batch.poll_add(slices, &mut self.socket, context))?;
        // Scan only the first buffer for rejections: any further buffers hold just frame payloads.
        if let Some(frames) = slices.first().filter(|_| !is_mid_frame) {
            self.scan_for_rejections(frames);
        }
        Poll::Ready(Ok(written))
    }

    fn scan_for_rejections(&mut self, frames: &[u8]) {
        let (sent, served) = self.requests();
        if self.rejected_requests.missing(sent, served) > 0 {
            self.rejected_requests.scan(frames, self.connection.turn());
        }
    }

    /// Returns how many requests the client has sent, and how many of them the service has received.
    fn requests(&self) -> (u64, u64) {
        let sent = self
            .client_frames
            .as_ref()
            .map_or(0, FrameTracker::requests);
        (sent, self.connection.calls())
    }

    /// Reports the requests that h2 has rejected.
    pub(super) fn report_rejected_requests(&mut self) {
        let (sent, served) = self.requests();
        let refused = self.rejected_requests.settle(sent, served);
        if let Some(unserved) = &self.unserved {
            for kind in refused {
                let arrival = &self.connection.arrival;
                unserved.record_unserved(arrival, Version::HTTP_2, Some(kind), b"");
            }
        }
    }

    /// Reports requests whose client disconnected before h2 passed them on. Those sent on a closing connection
    /// are skipped, because the client retries them.
    pub(super) fn report_abandoned_requests(&self) {
        let connection = &self.connection;
        if connection.is_closing() || connection.flood().is_some() {
            return;
        }
        let (sent, served) = self.requests();
        if let Some(unserved) = &self.unserved {
            for _ in 0..self.rejected_requests.missing(sent, served) {
                unserved.record_unserved(&connection.arrival, Version::HTTP_2, None, b"");
            }
        }
    }
}
