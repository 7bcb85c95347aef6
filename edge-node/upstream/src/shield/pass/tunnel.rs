//! A tunnel over a link: the request body carries the visitor's bytes, and the response body the origin's.

use std::{
    io,
    pin::pin,
    sync::{Arc, Mutex},
};

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, WriteHalf,
};

use crate::{http_client::Body, locked};

/// Size of the buffer in each direction.
const BUFFER_BYTES: usize = 16 << 10;

/// A response extension with the stream to the origin, on the visitor's edge.
#[derive(Clone)]
pub struct Tunnel(Arc<Mutex<Ends>>);

struct Ends {
    visitor: Option<DuplexStream>,
    /// Writes to `visitor`.
    from_origin: Option<WriteHalf<DuplexStream>>,
}

/// Creates a tunnel, and the request body that carries what is written to it.
pub(super) fn open() -> (Tunnel, Body) {
    let (visitor, link) = tokio::io::duplex(BUFFER_BYTES);
    let (to_origin, from_origin) = tokio::io::split(link);
    let ends = Ends {
        visitor: Some(visitor),
        from_origin: Some(from_origin),
    };
    let body = StreamBody::new(frames_of(to_origin).map_err(Into::into));
    (Tunnel(Arc::new(Mutex::new(ends))), body.boxed_unsync())
}

impl Tunnel {
    /// Takes the stream to the origin.
    pub fn take(&self) -> Option<DuplexStream> {
        locked(&self.0).visitor.take()
    }

    /// Starts to pass the origin's `frames` into the tunnel.
    pub(super) fn receive<E: Send + 'static>(
        &self,
        frames: impl Stream<Item = Result<Frame<Bytes>, E>> + Send + 'static,
    ) {
        if let Some(writer) = locked(&self.0).from_origin.take() {
            tokio::spawn(write_frames(frames, writer));
        }
    }
}

/// Returns the bytes of `reader` as body frames.
pub fn frames_of(reader: impl AsyncRead + Unpin) -> impl Stream<Item = io::Result<Frame<Bytes>>> {
    stream::try_unfold(
        (reader, BytesMut::new()),
        async |(mut reader, mut buffer)| {
            if buffer.capacity() < BUFFER_BYTES / 4 {
                buffer.reserve(BUFFER_BYTES);
            }
            let count = reader.read_buf(&mut buffer).await?;
            Ok((count > 0).then(|| (Frame::data(buffer.split().freeze()), (reader, buffer))))
        },
    )
}

/// Writes the data of `frames` until either side ends or fails, and then closes `writer`.
pub async fn write_frames<E>(
    frames: impl Stream<Item = Result<Frame<Bytes>, E>>,
    mut writer: impl AsyncWrite + Unpin,
) {
    let mut data = pin!(frames.map(|frame| frame.ok()?.into_data().ok()));
    while let Some(Some(data)) = data.next().await {
        if writer.write_all(&data).await.is_err() || writer.flush().await.is_err() {
            break;
        }
    }
    let _ = writer.shutdown().await;
}
