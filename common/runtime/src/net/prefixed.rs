//! A stream whose first bytes have already been read.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::BoxStream;
use crate::writes_to_stream;

/// A stream that first replays the bytes already read, then continues with the inner stream.
pub struct PrefixedStream {
    read: BytesMut,
    stream: BoxStream,
}

impl PrefixedStream {
    /// Wraps `stream`. `read` holds the bytes already read from it.
    pub fn new(read: BytesMut, stream: BoxStream) -> Self {
        Self { read, stream }
    }
}

impl AsyncRead for PrefixedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let length = self.read.len().min(buffer.remaining());
        buffer.put_slice(&self.read[..length]);
        self.read.advance(length);
        Poll::Ready(Ok(()))
    }
}

writes_to_stream!(PrefixedStream);

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn buffered_bytes_are_read_first() {
        let (near, mut far) = duplex(64);
        far.write_all(b"lo").await.unwrap();
        let mut stream = PrefixedStream::new(BytesMut::from("hel"), Box::new(near));
        stream.write_all(b"ok").await.unwrap();
        drop(far.write_all(b"").await);
        let mut read = [0; 5];
        stream.read_exact(&mut read).await.unwrap();
        assert_eq!(&read, b"hello");
    }
}
