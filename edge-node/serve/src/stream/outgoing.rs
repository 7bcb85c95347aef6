//! Writing hyper's responses.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use http::Version;
use runtime::request_error::Kind;
use tokio::io::AsyncWrite;

use super::{ConnectionStream, frame_batch::FrameBatch, linger::Linger, refusal};
use crate::floods::Flood;

impl ConnectionStream {
    fn may_write(&self) -> io::Result<()> {
        if self.is_gated && !self.connection.is_admitted() {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "not admitted",
            ));
        }
        Ok(())
    }

    /// Replaces hyper's own rejection of a request with a response that gives the reason.
    fn replace_refusal(&mut self, response: &[u8]) -> Option<usize> {
        let reason = refusal::reason(response)?;
        // Body or tunnel data could look like hyper's rejection, so require that all earlier requests have their
        // responses.
        if self.has_refused || !self.connection.has_received(self.responses_written) {
            return None;
        }
        let reason = match reason {
            Kind::HeadTooLarge if self.scanner.has_long_line(self.responses_written) => {
                Kind::TargetTooLong
            }
            reason => reason,
        };
        if reason == Kind::HeadTooLarge && !self.connection.is_flawed() {
            // The header block is within the size limit, so it has too many headers.
            self.connection.set_flood(Flood::HeadFields);
        }
        let line: &[u8] = match &self.line {
            (before, line) if *before == self.responses_written => &line[..],
            // The rejected request was pipelined with others, so its request line is unknown.
            _ => b"",
        };
        self.has_refused = true;
        let Some(session) = &mut self.session else {
            // Without a fast-path session to build an error page, hyper's own bodiless response is sent.
            if let Some(unserved) = &self.unserved {
                let arrival = &self.connection.arrival;
                unserved.record_unserved(arrival, Version::HTTP_11, Some(reason), line);
            }
            return None;
        };
        self.interim = session.rejection_response(reason, line)?;
        Some(response.len())
    }

    /// Writes all queued interim responses.
    pub(super) fn poll_interim(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_interim_rest(context))?;
            match self.connection.interim.take(context) {
                Some(interim) => self.interim = interim,
                None => return Poll::Ready(Ok(())),
            }
        }
    }

    /// Writes the rest of a partly written interim response; nothing else may come in between.
    fn poll_interim_rest(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.interim.is_empty() {
            return Poll::Ready(Ok(()));
        }
        self.may_write()?;
        self.socket.poll_write_all(context, &mut self.interim)
    }

    /// Chooses how to close the connection after a response that preceded the end of its request.
    fn begin_linger(&self) -> Linger {
        let arrival = &self.connection.arrival;
        let is_flood = (self.protection.as_ref())
            .is_some_and(|protection| !protection.may_close_early(arrival));
        if is_flood
            && self
                .scanner
                .is_within_body_after_response(self.responses_written)
        {
            Linger::parked(arrival.from.port())
        } else {
            Linger::closing()
        }
    }

    pub(super) fn poll_frames(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.frames {
            Some(frames) => frames.poll_write(&mut self.socket, context),
            None => Poll::Ready(Ok(())),
        }
    }
}

impl AsyncWrite for ConnectionStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        this.may_write()?;
        ready!(this.poll_interim_rest(context))?;
        if let Some(length) = slices.first().and_then(|first| this.replace_refusal(first)) {
            return Poll::Ready(Ok(length));
        }
        if this.frames.is_some() {
            return this.poll_write_frames(context, slices);
        }
        this.socket.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        ready!(this.poll_interim(context))?;
        let turn = this.connection.turn();
        if let Some(frames) = &mut this.frames
            && frames.flush(turn, context)
        {
            return Poll::Ready(Ok(()));
        }
        let flushed = this.socket.poll_flush(context);
        // hyper flushes only when its write buffer is empty.
        let responses = this.connection.responses_ended();
        if flushed.is_ready() && this.responses_written != responses {
            this.responses_written = responses;
            this.restart_head_timeout();
        }
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        ready!(this.poll_response(context))?;
        let goaway_limit = this.frames.as_ref().and_then(FrameBatch::goaway_limit);
        if let Some(limit) = goaway_limit {
            this.connection.set_flood(limit);
        }
        ready!(this.poll_frames(context))?;
        if goaway_limit.is_some() {
            // After a GOAWAY for an exceeded limit, leave the socket open: the server closes it after a delay.
            return Poll::Ready(Ok(()));
        }
        // Do not linger for a client that is not admitted.
        let is_sending = this.scanner.is_within_body() && !this.connection.is_tunnel();
        if this.linger.is_none() && is_sending && this.may_write().is_ok() {
            this.linger = Some(this.begin_linger());
        }
        let must_close = this.connection.is_closing();
        match &mut this.linger {
            Some(linger) => linger.poll(&mut this.socket, &mut this.scanner, must_close, context),
            None => this.socket.poll_shutdown(context),
        }
    }
}
