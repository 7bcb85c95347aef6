//! Reads on after the last answer, while the client is still sending (RFC 9112 §9.6). Closing at once would reset the
//! connection, and the client might lose the answer that tells it to stop.
//!
//! While many connections end like that, further ones are *parked* first: they stay open in both directions. A client that
//! reads its answer closes by itself. A flood of slow uploads reads nothing, and would replace each closed connection at once.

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
use crate::serve::framing::Scanner;

/// Long enough for the answer to arrive, and for the bytes that the client has sent by then; too short for an upload.
pub(in crate::serve) const LINGER: Duration = Duration::from_secs(2);
/// Most bytes per read.
const READ_BYTES: usize = 16 << 10;
/// A connection is parked for at least so long …
const PARKED_MIN: Duration = Duration::from_secs(10);
/// … and for up to this much longer, so that clients that came together do not come again together.
const PARKED_SPREAD: Duration = Duration::from_secs(20);
/// A client that sends more while it is parked is not slow, and is told to stop.
const PARKED_BYTES_MAX: usize = 64 << 10;

pub(super) struct Linger {
    phase: Phase,
    until: Pin<Box<Sleep>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The client has sent so many bytes since.
    Parked(usize),
    /// This direction is being closed.
    Closing,
    /// Only the client may still send.
    HalfClosed,
}

impl Linger {
    /// Closes this direction at once.
    pub(super) fn closing() -> Self {
        Self {
            phase: Phase::Closing,
            until: Box::pin(sleep(LINGER)),
        }
    }

    /// Parks a connection from this `port`. Its answer must end without the connection.
    pub(super) fn parked(port: u16) -> Self {
        // Fibonacci hashing, because the ports of one client follow each other.
        let share = f64::from(port.wrapping_mul(40_503)) / f64::from(u16::MAX);
        Self {
            phase: Phase::Parked(0),
            until: Box::pin(sleep(PARKED_MIN + PARKED_SPREAD.mul_f64(share))),
        }
    }

    /// Drops what the client still sends, until it ends or the time is over. A connection that `must_close` is not parked.
    /// Neither is one whose `scanner` has seen the end of the body: its client may send another request, and wait.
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
                    self.until.as_mut().reset(Instant::now() + LINGER);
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
