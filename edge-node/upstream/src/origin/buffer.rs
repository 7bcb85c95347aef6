//! Reads uploads and private responses ahead of a slow visitor, so that the visitor does not occupy a worker of the origin
//! (`buffer = true`), or at least so that the origin does not [give up](trickle). The files have no name, so they vanish with the
//! request, also at a crash.

mod trickle;

use std::{
    collections::VecDeque, fs::File, io, net::IpAddr, os::unix::fs::FileExt as _, path::Path,
    sync::Arc, time::Duration,
};

use bytes::{Buf as _, Bytes};
use futures_util::{Stream, stream};
use http::Response;
use http_body::{Body, Frame};
use http_body_util::{BodyExt as _, Full, StreamBody};
use runtime::{clients, log_limit::LogLimit};
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_blocking,
};
use tracing::warn;

use super::{
    OriginBody, OriginError,
    framing::is_endless,
    queue::{Limits, OriginQueue, OriginSlot},
};
use crate::http_client::{self, BoxError, Fault};

/// Maximum size of a file. A reader frees the space file by file, so a body that is larger than the space keeps moving.
const FILE_BYTES_MAX: usize = 1 << 20;
/// The files of all requests: 1 GiB, of which one client gets at most three quarters.
const FILES: Limits = Limits {
    slots: 1_024,
    queue: 0,
    wait: Duration::ZERO,
};
/// Responses get a file only while fewer are in use, so that a few large downloads leave space for uploads.
const RESPONSE_FILES_MAX: usize = FILES.slots / 2;
/// The number of frames that wait for the reader in memory, and the size of those that are read from a file.
const FRAMES_MAX: usize = 2;
const FRAME_BYTES_MAX: usize = 64 << 10;

/// The disk space for buffered bodies. Clones share it.
#[derive(Clone)]
pub struct Buffers {
    directory: Arc<Path>,
    files: OriginQueue,
    limits: Limits,
    response_files_max: usize,
    log: Arc<LogLimit>,
}

/// How much of a body has been read ahead.
#[derive(Debug, PartialEq, Eq)]
pub enum Buffered {
    /// All of it, with this length.
    Whole(u64),
    /// The space is used up, or trailers follow. The rest is read as the reader advances.
    Part,
    /// The body has failed with this message.
    Failed(String),
}

impl Buffers {
    pub(crate) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.into(),
            files: OriginQueue::default(),
            limits: FILES,
            response_files_max: RESPONSE_FILES_MAX,
            log: Arc::default(),
        }
    }

    /// Reads the request `body` of `visitor`, and returns a body with the same frames.
    pub async fn upload(
        &self,
        body: http_client::Body,
        visitor: IpAddr,
    ) -> (http_client::Body, Buffered) {
        let backlog = self.backlog(visitor, self.limits.slots);
        let (frames, buffered) = read_ahead(body, backlog, BoxError::from);
        let buffered = buffered.await.unwrap_or(Buffered::Part);
        let body = StreamBody::new(frames).boxed_unsync();
        if !matches!(buffered, Buffered::Whole(length) if length <= FRAME_BYTES_MAX as u64) {
            return (body, buffered);
        }
        // A small body of a known size may share an HTTP/2 connection.
        match body.collect().await {
            Ok(whole) => {
                let whole = Full::new(whole.to_bytes()).map_err(BoxError::from);
                (whole.boxed_unsync(), buffered)
            }
            Err(error) => (http_client::empty(), Buffered::Failed(error.to_string())),
        }
    }

    /// Starts to read the body of `response` at the origin's speed, unless it is a stream of messages.
    pub fn response(
        &self,
        response: Response<OriginBody>,
        visitor: IpAddr,
    ) -> Response<OriginBody> {
        let body = response.body();
        if body.is_end_stream() || body.whole().is_some() || is_endless(response.headers()) {
            return response;
        }
        response.map(|body| {
            let length = body.size_hint().exact();
            let backlog = self.backlog(visitor, self.response_files_max);
            let (frames, _) = read_ahead(body, backlog, unreadable);
            OriginBody::from_frames(frames, length)
        })
    }

    /// Reads the body of a download ahead only as far as its origin needs to see progress.
    pub fn trickle(&self, response: Response<OriginBody>, visitor: IpAddr) -> Response<OriginBody> {
        let length = response.body().size_hint().exact();
        if length.is_some_and(|length| length <= FILE_BYTES_MAX as u64)
            || is_endless(response.headers())
        {
            return response;
        }
        let backlog = self.backlog(visitor, self.response_files_max);
        response.map(|body| OriginBody::from_frames(trickle::frames(body, backlog), length))
    }

    fn backlog(&self, visitor: IpAddr, files_max: usize) -> Backlog {
        Backlog {
            buffers: self.clone(),
            client: clients::client(visitor),
            files_max,
            files: VecDeque::new(),
        }
    }
}

fn unreadable(error: io::Error) -> OriginError {
    OriginError {
        kind: Fault::ClosedEarly,
        origin: "(buffer)".to_owned(),
        detail: error.to_string(),
    }
}

/// Reads `body` in a task, which ends when the returned frames are dropped.
fn read_ahead<B>(
    body: B,
    backlog: Backlog,
    unreadable: fn(io::Error) -> B::Error,
) -> (
    impl Stream<Item = Result<Frame<Bytes>, B::Error>>,
    oneshot::Receiver<Buffered>,
)
where
    B: Body<Data = Bytes, Error: ToString + Send> + Send + Unpin + 'static,
{
    let (reader, mut frames) = mpsc::channel(FRAMES_MAX);
    let (report, buffered) = oneshot::channel();
    runtime::spawn(async move {
        if let Err(error) = pump(body, backlog, &reader, report).await {
            let _ = reader.send(Err(unreadable(error))).await;
        }
    });
    let frames = stream::poll_fn(move |context| frames.poll_recv(context));
    (frames, buffered)
}

/// Moves the frames of `body` to `reader`, through `backlog` while the reader is behind.
///
/// # Errors
///
/// A file cannot be read.
async fn pump<B: Body<Data = Bytes, Error: ToString> + Unpin>(
    mut body: B,
    mut backlog: Backlog,
    reader: &mpsc::Sender<Result<Frame<Bytes>, B::Error>>,
    report: oneshot::Sender<Buffered>,
) -> io::Result<()> {
    let mut report = Some(report);
    let mut report = move |buffered| _ = report.take().map(|report| report.send(buffered));
    let mut length = 0;
    let mut has_ended = false;
    // The frame that follows the backlog, if it cannot be stored.
    let mut held: Option<Result<Frame<Bytes>, B::Error>> = None;
    while !has_ended || held.is_some() || !backlog.files.is_empty() {
        tokio::select! {
            biased;
            () = reader.closed() => break,
            Ok(permit) = reader.reserve(), if held.is_some() || !backlog.files.is_empty() => {
                let stored = backlog.pop().await?;
                if let Some(frame) = stored.map(|bytes| Ok(Frame::data(bytes))).or_else(|| held.take()) {
                    permit.send(frame);
                }
            }
            frame = body.frame(), if held.is_none() && !has_ended => {
                match &frame {
                    Some(Ok(frame)) => length += frame.data_ref().map_or(0, Bytes::len) as u64,
                    Some(Err(error)) => report(Buffered::Failed(error.to_string())),
                    None => report(Buffered::Whole(length)),
                }
                has_ended = !matches!(frame, Some(Ok(_)));
                held = frame;
            }
        }
        let is_behind = reader.capacity() == 0 || !backlog.files.is_empty();
        if let Some(Ok(frame)) = &mut held {
            let Some(bytes) = frame.data_mut() else {
                report(Buffered::Part);
                continue;
            };
            if is_behind && backlog.push(bytes).await {
                held = None;
            } else if is_behind {
                report(Buffered::Part);
            }
        }
    }
    Ok(())
}

/// The bytes on disk that a reader has yet to get.
struct Backlog {
    buffers: Buffers,
    client: IpAddr,
    /// The number of files of all requests from which this one gets no more.
    files_max: usize,
    files: VecDeque<Segment>,
}

struct Segment {
    file: Arc<File>,
    written: usize,
    read: usize,
    _slot: OriginSlot,
}

impl Backlog {
    /// Moves as much of `bytes` to the end as there is space for. Returns whether that is all.
    async fn push(&mut self, bytes: &mut Bytes) -> bool {
        while !bytes.is_empty() {
            if let Err(error) = self.write(bytes).await {
                if self.buffers.log.is_due("") {
                    let directory = self.buffers.directory.display();
                    warn!(%directory, %error, "cannot buffer a body; it moves at the visitor's speed");
                }
                return false;
            }
        }
        true
    }

    /// Moves the start of `bytes` to the last file, or to a new one.
    async fn write(&mut self, bytes: &mut Bytes) -> io::Result<()> {
        let last = self.files.back_mut();
        let Some(last) = last.filter(|last| last.written < FILE_BYTES_MAX) else {
            return self.add_file().await;
        };
        let part = bytes.slice(..bytes.len().min(FILE_BYTES_MAX - last.written));
        let length = part.len();
        let file = last.file.clone();
        let offset = last.written as u64;
        spawn_blocking(move || file.write_all_at(&part, offset)).await??;
        last.written += length;
        bytes.advance(length);
        Ok(())
    }

    async fn add_file(&mut self) -> io::Result<()> {
        let buffers = &self.buffers;
        let slot = buffers.files.take(buffers.limits, Some(self.client));
        let slot = slot.filter(|_| buffers.files.traffic().active <= self.files_max);
        let slot = slot.ok_or_else(|| io::Error::other("the space for buffers is used up"))?;
        let directory = buffers.directory.clone();
        let file = spawn_blocking(move || tempfile::tempfile_in(directory)).await??;
        self.files.push_back(Segment {
            file: Arc::new(file),
            written: 0,
            read: 0,
            _slot: slot,
        });
        Ok(())
    }

    /// Removes and returns the first bytes.
    async fn pop(&mut self) -> io::Result<Option<Bytes>> {
        // A write may have failed in a new file.
        self.files.pop_front_if(|first| first.written == 0);
        let Some(first) = self.files.front_mut() else {
            return Ok(None);
        };
        let mut bytes = vec![0; FRAME_BYTES_MAX.min(first.written - first.read)];
        let file = first.file.clone();
        let offset = first.read as u64;
        first.read += bytes.len();
        let reading =
            spawn_blocking(move || file.read_exact_at(&mut bytes, offset).map(|()| bytes));
        let bytes = reading.await??;
        self.files.pop_front_if(|first| first.read == first.written);
        Ok(Some(bytes.into()))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use http::HeaderMap;

    use super::*;

    const VISITOR: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    /// Returns a body of `length` bytes in uneven frames, which `last` follows, and these bytes.
    fn body(
        length: usize,
        last: Option<Result<Frame<Bytes>, BoxError>>,
    ) -> (http_client::Body, Bytes) {
        let bytes = Bytes::from_iter((0..length).map(|at| (at % 251) as u8));
        let frames = bytes
            .chunks(70_001)
            .map(|part| Ok(Frame::data(bytes.slice_ref(part))));
        let frames = stream::iter(Vec::from_iter(frames.chain(last)));
        (StreamBody::new(frames).boxed_unsync(), bytes)
    }

    #[tokio::test]
    async fn a_body_keeps_its_bytes_whether_or_not_there_is_space() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("missing");
        for (path, length, is_whole) in [
            (directory.path(), 0, true),
            (directory.path(), 5 << 19, true),
            // One client gets three of the four files.
            (directory.path(), 7 << 19, false),
            (directory.path(), 9 << 20, false),
            (&missing, 100, true),
            (&missing, 1 << 20, false),
        ] {
            let buffers = Buffers {
                limits: Limits { slots: 4, ..FILES },
                ..Buffers::new(path)
            };
            let (body, bytes) = body(length, None);
            let (body, buffered) = buffers.upload(body, VISITOR).await;
            let expected = if is_whole {
                Buffered::Whole(length as u64)
            } else {
                Buffered::Part
            };
            assert_eq!(buffered, expected, "{length}");
            assert_eq!(directory.path().read_dir().unwrap().count(), 0);
            assert!(
                body.collect().await.unwrap().to_bytes() == bytes,
                "{length}"
            );
            assert_eq!(buffers.files.traffic().active, 0);
        }
    }

    #[tokio::test]
    async fn a_small_upload_keeps_its_size() {
        let directory = tempfile::tempdir().unwrap();
        let buffers = Buffers::new(directory.path());
        let (body, _) = buffers.upload(body(100, None).0, VISITOR).await;
        assert_eq!(body.size_hint().exact(), Some(100));
    }

    #[tokio::test]
    async fn responses_leave_space_for_uploads() {
        let directory = tempfile::tempdir().unwrap();
        let buffers = Buffers {
            limits: Limits { slots: 4, ..FILES },
            response_files_max: 2,
            ..Buffers::new(directory.path())
        };
        let backlog = buffers.backlog([192, 0, 2, 1].into(), buffers.response_files_max);
        let (_unread, buffered) = read_ahead(body(9 << 20, None).0, backlog, BoxError::from);
        assert_eq!(buffered.await.unwrap(), Buffered::Part);
        let (_, buffered) = buffers.upload(body(2 << 20, None).0, VISITOR).await;
        assert_eq!(buffered, Buffered::Whole(2 << 20));
    }

    #[tokio::test]
    async fn trailers_and_errors_follow_the_stored_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let buffers = Buffers::new(directory.path());
        let trailers = HeaderMap::from_iter([(http::header::ETAG, "1".parse().unwrap())]);
        let (with_trailers, bytes) = body(1 << 20, Some(Ok(Frame::trailers(trailers.clone()))));
        let (with_trailers, buffered) = buffers.upload(with_trailers, VISITOR).await;
        let collected = with_trailers.collect().await.unwrap();
        assert_eq!(
            (buffered, collected.trailers()),
            (Buffered::Part, Some(&trailers))
        );
        assert!(collected.to_bytes() == bytes);

        let (cut, _) = body(1 << 20, Some(Err("cut".into())));
        let (cut, buffered) = buffers.upload(cut, VISITOR).await;
        assert_eq!(buffered, Buffered::Failed("cut".to_owned()));
        assert_eq!(cut.collect().await.unwrap_err().to_string(), "cut");
    }

    #[tokio::test]
    async fn the_files_of_a_dropped_body_are_freed() {
        let directory = tempfile::tempdir().unwrap();
        let buffers = Buffers::new(directory.path());
        let (body, _) = buffers.upload(body(3 << 20, None).0, VISITOR).await;
        assert_eq!(buffers.files.traffic().active, 3);
        drop(body);
        tokio::task::yield_now().await;
        assert_eq!(buffers.files.traffic().active, 0);
    }
}
