//! Keeps an origin from closing the download of a very slow visitor. On a fast link, the origin's send buffer grows to
//! 4 MiB, and it can write again only when a third of that is read. Servers wait a minute for that.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use http_body::Frame;
use http_body_util::BodyExt as _;
use tokio::time::{Instant, timeout};

use super::{Backlog, OriginBody, OriginError, unreadable};

/// The origin is read at least at this rate, on average. Faster visitors use no files.
const BYTES_PER_MS: usize = 48;
/// The amount that is read ahead at once. The least is several pauses of an ordinary visitor.
const STEP_BYTES_MIN: usize = 512 << 10;
const STEP_BYTES_MAX: usize = 4 << 20;
/// An origin that sends nothing for this long is not waiting for the visitor.
const FRAME_WAIT_MAX: Duration = Duration::from_secs(1);

/// The next frame of a body, or `None` at its end.
type Next = Option<Result<Frame<Bytes>, OriginError>>;

struct Download {
    body: OriginBody,
    backlog: Backlog,
    /// The frame or the end that follows the backlog, if it is already read.
    held: Option<Next>,
    /// The bytes by which the origin has been read too slowly.
    behind: usize,
    /// When the visitor got the last frame.
    yielded_at: Instant,
}

/// Returns the frames of `body`. Those that the visitor is not ready for go through `backlog`.
pub(super) fn frames(
    body: OriginBody,
    backlog: Backlog,
) -> impl Stream<Item = Result<Frame<Bytes>, OriginError>> {
    let download = Box::new(Download {
        body,
        backlog,
        held: None,
        behind: 0,
        yielded_at: Instant::now(),
    });
    stream::unfold(download, async |mut download| {
        let frame = download.next().await?;
        download.yielded_at = Instant::now();
        Some((frame, download))
    })
}

impl Download {
    async fn next(&mut self) -> Next {
        let waited_ms = self.yielded_at.elapsed().as_millis() as usize;
        self.behind = (self.behind + waited_ms * BYTES_PER_MS).min(STEP_BYTES_MAX);
        if self.behind >= STEP_BYTES_MIN {
            Box::pin(self.catch_up()).await;
        }
        if let Some(stored) = self.backlog.pop().await.transpose() {
            return Some(stored.map(Frame::data).map_err(unreadable));
        }
        match self.held.take() {
            Some(next) => next,
            None => self.read().await,
        }
    }

    async fn read(&mut self) -> Next {
        let frame = self.body.frame().await?;
        let bytes = frame.as_ref().ok().and_then(Frame::data_ref);
        self.behind = self.behind.saturating_sub(bytes.map_or(0, Bytes::len));
        Some(frame)
    }

    /// Moves the bytes that are due to the backlog, as far as the origin has them and there is space.
    async fn catch_up(&mut self) {
        while self.behind > 0
            && self.held.is_none()
            && let Ok(mut next) = timeout(FRAME_WAIT_MAX, self.read()).await
        {
            let is_stored = match next
                .as_mut()
                .and_then(|frame| frame.as_mut().ok()?.data_mut())
            {
                Some(bytes) => self.backlog.push(bytes).await,
                None => false,
            };
            self.held = (!is_stored).then_some(next);
        }
        self.behind = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    };

    use futures_util::StreamExt as _;
    use http::Response;
    use tokio::time::advance;

    use super::{super::Buffers, *};

    const LENGTH: usize = 8 << 20;
    const FRAME_BYTES: usize = 64 << 10;

    /// Downloads a file at `bytes_per_s`. Returns how much the origin has sent after a minute, and the most files in use.
    async fn download(buffers: &Buffers, bytes_per_s: f64) -> (usize, usize) {
        let file = Bytes::from_iter((0..LENGTH).map(|at| (at % 251) as u8));
        let sent = Arc::new(AtomicUsize::new(0));
        let counter = sent.clone();
        let parts = Vec::from_iter(file.chunks(FRAME_BYTES).map(|part| file.slice_ref(part)));
        let frames = stream::iter(parts).map(move |part| {
            counter.fetch_add(part.len(), Relaxed);
            Ok(Frame::data(part))
        });
        let response = Response::new(OriginBody::from_frames(frames, Some(LENGTH as u64)));
        let mut body = buffers.trickle(response, [192, 0, 2, 1].into()).into_body();
        let start = Instant::now();
        let mut received = Vec::new();
        let mut in_a_minute = 0;
        let mut files = 0;
        while let Some(frame) = body.frame().await {
            let bytes = frame.unwrap().into_data().unwrap();
            if start.elapsed() < Duration::from_mins(1) {
                in_a_minute = sent.load(Relaxed);
            }
            files = files.max(buffers.files.traffic().active);
            advance(Duration::from_secs_f64(bytes.len() as f64 / bytes_per_s)).await;
            received.extend(bytes);
        }
        assert!(received == file);
        (in_a_minute, files)
    }

    #[tokio::test(start_paused = true)]
    async fn the_origin_sees_progress_and_only_slow_visitors_use_files() {
        let directory = tempfile::tempdir().unwrap();
        let buffers = Buffers::new(directory.path());
        for (bytes_per_s, uses_files) in [(4e3, true), (16e3, true), (60e3, false)] {
            let (in_a_minute, files) = download(&buffers, bytes_per_s).await;
            assert!(
                (2 << 20..4 << 20).contains(&in_a_minute),
                "{bytes_per_s}: {in_a_minute}"
            );
            assert_eq!(files > 0, uses_files, "{bytes_per_s}");
        }
        let without_space = Buffers::new(&directory.path().join("missing"));
        assert!(download(&without_space, 4e3).await.0 < 1 << 20);
    }
}
