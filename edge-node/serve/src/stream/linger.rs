//! Lingering close: keeps reading after the last response while the client is still sending (RFC 9112 §9.6). Closing
//! immediately would reset the connection, and the client might lose the response that tells it to stop.
//!
//! While many connections end this way, further ones are *parked* first: they stay open in both directions. A client
//! that reads its response closes by itself. A flood of slow uploads reads nothing, and would immediately replace each
//! closed connection.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::ReadBuf,
    time::{Instant, Sleep, sleep},
};

use super::socket::Socket;
use crate::{body::LINGER, connection::framing::Scanner};

/// Maximum bytes per read.
const READ_BYTES: usize = 16 << 10;
/// Minimum time for which a connection is parked: left open in both directions before its lingering close.
const PARKED_MIN: Duration = Duration::from_secs(10);
/// Maximum extra parking time, so that clients that arrived together do not reconnect together.
const PARKED_SPREAD: Duration = Duration::from_secs(20);
/// Maximum bytes read while parked. A client that sends more is not slow, and is told to stop.
const PARKED_BYTES_MAX: usize = 64 << 10;

pub(super) struct Linger {
    phase: Phase,
    until: Pin<Box<Sleep>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The connection is left open in both directions for now. The value counts the bytes received meanwhile.
    Parked(usize),
    /// The write side is being shut down.
    Closing,
    /// The write side is shut down; the client may still send.
    HalfClosed,
}

impl Linger {
    /// Starts a linger that shuts down the write side immediately.
    pub(super) fn closing() -> Self {
        Self {
            phase: Phase::Closing,
            until: Box::pin(sleep(LINGER.get())),
        }
    }

    /// Parks a connection from this `port`. Its response must not be delimited by closing the connection.
    pub(super) fn parked(port: u16) -> Self {
        // Derive the extra parking time from the client's port. Fibonacci hashing spreads out one client's consecutive
        // ports.
        let share = f64::from(port.wrapping_mul(40_503)) / f64::from(u16::MAX);
        Self {
            phase: Phase::Parked(0),
            until: Box::pin(sleep(PARKED_MIN + PARKED_SPREAD.mul_f64(share))),
        }
    }

    /// Discards the client's data until EOF or the timeout. A connection that `must_close` is not parked. Neither is
    /// one whose `scanner` has seen the end of the body: its client may send another request and wait.
    pub(super) fn poll(
        &mut self,
        socket: &mut Socket,
        scanner: &mut Scanner,
        must_close: bool,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let mut sink = [0; READ_BYTES];
        loop {
            let is_over = self.until.as_mut().poll(context).is_ready();
            let may_park = !is_over && !must_close && scanner.is_within_body();
            match self.phase {
                Phase::Parked(bytes) if !may_park || bytes > PARKED_BYTES_MAX => {
                    self.phase = Phase::Closing;
                }
                Phase::Closing => {
                    ready!(socket.poll_shutdown(context))?;
                    self.until.as_mut().reset(Instant::now() + LINGER.get());
                    self.phase = Phase::HalfClosed;
                }
                Phase::HalfClosed if is_over => return Poll::Ready(Ok(())),
                Phase::Parked(_) | Phase::HalfClosed => {
                    let mut sink = ReadBuf::new(&mut sink);
                    let read = ready!(socket.poll_read(context, &mut sink));
                    if read.is_err() || sink.filled().is_empty() {
                        return Poll::Ready(Ok(()));
                    }
                    if let Phase::Parked(bytes) = &mut self.phase {
                        *bytes += sink.filled().len();
                        scanner.scan(sink.filled());
                    }
                }
            }
        }
    }
}
