//! The body of a response over HTTP/1.1. hyper would queue as many bytes as a request's headers may have, for each slow
//! client.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};

/// A body is not read further while hyper has this many unsent bytes of it.
const UNSENT_BYTES_MAX: usize = 32 << 10;

/// A body that gives hyper its next chunk only when the last one is sent.
pub(super) struct PacedBody<B> {
    body: B,
    /// Absent until there has been a chunk other than the last.
    unsent: Option<Arc<Unsent>>,
}

#[derive(Default)]
struct Unsent {
    bytes: AtomicUsize,
    sent: AtomicWaker,
}

/// A chunk that counts as unsent until hyper drops it.
struct Chunk(Bytes, Arc<Unsent>);

impl<B> PacedBody<B> {
    pub(super) fn new(body: B) -> Self {
        Self { body, unsent: None }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for PacedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if let Some(unsent) = &self.unsent {
            let is_full = || unsent.bytes.load(Ordering::Acquire) >= UNSENT_BYTES_MAX;
            if is_full() {
                unsent.sent.register(context.waker());
                // The last chunk may have been dropped meanwhile.
                if is_full() {
                    return Poll::Pending;
                }
            }
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if self.body.is_end_stream() {
            return Poll::Ready(frame);
        }
        let counted = |bytes: Bytes| {
            let unsent = self.unsent.get_or_insert_default();
            unsent.bytes.fetch_add(bytes.len(), Ordering::AcqRel);
            Bytes::from_owner(Chunk(bytes, unsent.clone()))
        };
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(counted))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.1.bytes.fetch_sub(self.0.len(), Ordering::AcqRel);
        self.1.sent.wake();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, stream};
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;

    #[test]
    fn the_next_chunk_follows_when_enough_is_sent() {
        let chunk = || Ok::<_, ()>(Frame::data(Bytes::from(vec![0; UNSENT_BYTES_MAX / 2])));
        let mut body = PacedBody::new(StreamBody::new(stream::repeat_with(chunk)));
        let mut next = || body.frame().now_or_never();
        let queued = [next(), next(), next()];
        assert!(matches!(queued, [Some(_), Some(_), None]));
        drop(queued);
        assert!(next().is_some());
    }
}
