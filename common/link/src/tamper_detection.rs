//! A link's stream, wrapped to report tampering in transit.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use runtime::{net::BoxStream, writes_to_stream};
use tls::link::is_forged;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{Links, TrustError};

pub(super) struct TamperDetector {
    pub(super) stream: BoxStream,
    pub(super) links: Links,
    /// The address of the other end.
    pub(super) other: String,
}

impl AsyncRead for TamperDetector {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        match read {
            Poll::Ready(Err(error)) if is_forged(&error) => {
                Poll::Ready(Err(self.links.refuse(&self.other, TrustError::Tampered)))
            }
            read => read,
        }
    }
}

writes_to_stream!(TamperDetector);
