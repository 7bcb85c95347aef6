//! On-the-fly compression of a body for one visitor.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, stream};
use tokio::time::{Sleep, sleep};

use super::encoder::Encoder;
use crate::{
    entry::growing::BodyError,
    tiers::body_reader::{BodyReader, BodyStream},
};

/// Bytes compressed before yielding to other tasks on this thread: a few hundred microseconds.
const STEP_BYTES: usize = 16 << 10;
/// Compressed bytes collected before they are sent, as long as more input is available.
const OUT_BYTES: usize = 16 << 10;
/// How long the start of a body of known length waits for the rest, because one step compresses better and faster.
const FLUSH_DELAY: Duration = Duration::from_millis(20);

/// Compresses `body`; `length` is the uncompressed length, if known. When the source pauses, the output is flushed.
pub fn encoded(body: BodyStream, encoder: Encoder, length: Option<u64>) -> BodyStream {
    Box::pin(EncodedStream {
        body,
        encoder: Some(encoder),
        rest: Bytes::new(),
        has_length: length.is_some(),
        delay: None,
        has_unflushed: false,
    })
}

/// Compresses a complete body: at once if it fits into one step, otherwise as a stream.
pub fn encoded_whole(bytes: Bytes, encoder: Encoder) -> BodyReader {
    let length = bytes.len();
    if length > STEP_BYTES {
        let body = BodyReader::Whole(bytes).into_stream();
        return BodyReader::Stream(encoded(body, encoder, Some(length as u64)));
    }
    match encoder.encode(&bytes) {
        Ok(compressed) => BodyReader::Whole(compressed),
        Err(error) => BodyReader::Stream(Box::pin(stream::iter([Err(failed(error))]))),
    }
}

struct EncodedStream {
    body: BodyStream,
    /// The encoder; `None` after the end of the body.
    encoder: Option<Encoder>,
    /// Input that is not compressed yet.
    rest: Bytes,
    has_length: bool,
    /// The timer for [`FLUSH_DELAY`], from the first pause after a flush.
    delay: Option<Pin<Box<Sleep>>>,
    /// Whether the encoder holds bytes that have not been sent.
    has_unflushed: bool,
}

fn failed(error: std::io::Error) -> BodyError {
    BodyError::other(format!("compression failed: {error}"))
}

impl Stream for EncodedStream {
    type Item = Result<Bytes, BodyError>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, BodyError>>> {
        let this = &mut *self;
        let Some(encoder) = &mut this.encoder else {
            return Poll::Ready(None);
        };
        if this.rest.is_empty() {
            match this.body.as_mut().poll_next(context) {
                Poll::Ready(Some(Ok(bytes))) => this.rest = bytes,
                Poll::Ready(Some(Err(error))) => {
                    this.encoder = None;
                    return Poll::Ready(Some(Err(error)));
                }
                Poll::Ready(None) => {
                    let last = this.encoder.take().map(Encoder::finish);
                    return Poll::Ready(last.map(|last| last.map_err(failed)));
                }
                Poll::Pending if this.has_unflushed => {
                    if this.has_length {
                        let delay = this
                            .delay
                            .get_or_insert_with(|| Box::pin(sleep(FLUSH_DELAY)));
                        ready!(delay.as_mut().poll(context));
                        this.delay = None;
                    }
                    this.has_unflushed = false;
                    let flushed = encoder.flush().map(|()| encoder.take());
                    return Poll::Ready(Some(flushed.map_err(failed)));
                }
                Poll::Pending => return Poll::Pending,
            }
        }
        let step = this.rest.split_to(this.rest.len().min(STEP_BYTES));
        if let Err(error) = encoder.write(&step) {
            this.encoder = None;
            return Poll::Ready(Some(Err(failed(error))));
        }
        this.has_unflushed = true;
        if encoder.ready() >= OUT_BYTES {
            return Poll::Ready(Some(Ok(encoder.take())));
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, TryStreamExt as _, stream};
    use site::compression::Coding;

    use super::{
        super::encoder::{Effort, decode},
        *,
    };
    use crate::memory::budget::Budget;

    fn encoder(coding: Coding, length: Option<u64>) -> Encoder {
        Encoder::new(
            coding,
            Effort::OnTheFly,
            length,
            &Budget::new(0),
            &Default::default(),
        )
        .unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn output_is_flushed_when_the_source_pauses() {
        let lengths = |coding| [(coding, None), (coding, Some(11))];
        for (coding, length) in Coding::ALL.into_iter().flat_map(lengths) {
            let parts = stream::iter([&b"first"[..], b"second"]).then(|part| async move {
                sleep(Duration::from_secs(1)).await;
                Ok(Bytes::from_static(part))
            });
            let mut compressed = encoded(Box::pin(parts), encoder(coding, length), length);
            let first = compressed.next().await.unwrap().unwrap();
            let seen = tokio::time::Instant::now();
            let rest: Vec<Bytes> = compressed.try_collect().await.unwrap();
            let delay = length.map_or(Duration::ZERO, |_| FLUSH_DELAY);
            assert!(seen.elapsed() >= Duration::from_secs(1) - delay, "{coding}");
            assert!(first.len() > 5, "{coding}: {}", first.len());
            let all = [&[first][..], &rest].concat().concat();
            assert_eq!(decode(&all, coding), b"firstsecond", "{coding}");
        }
    }

    #[tokio::test]
    async fn source_error_is_propagated() {
        let parts = [
            Ok(Bytes::from_static(&[b'a'; 100_000])),
            Err(BodyError::other("cut")),
        ];
        let compressed = encoded(
            Box::pin(stream::iter(parts)),
            encoder(Coding::Gzip, None),
            None,
        );
        let read: Result<Vec<Bytes>, _> = compressed.try_collect().await;
        assert!(read.is_err());
    }
}
