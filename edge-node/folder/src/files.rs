//! The files of a folder, as tower-http's file service needs them. All system calls run on blocking threads.

use std::{
    fs::{self, File},
    future::{Ready, ready},
    io::{self, SeekFrom},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, SystemTime},
};

use futures_util::{FutureExt as _, TryFutureExt as _, future::BoxFuture};
use runtime::task::spawn_blocking;
use tokio::io::{AsyncRead, AsyncSeek, ReadBuf};
use tower_http::services::fs as service;

use crate::root::{self, Found};

/// The last second that an HTTP date can express, at the end of the year 9999.
const DATE_SECONDS_MAX: i64 = 253_402_300_799;

/// The files in the folder at this path.
#[derive(Clone)]
pub(crate) struct Files(pub(crate) Arc<Path>);

impl service::Backend for Files {
    type File = OpenFile;
    type Metadata = Version;
    type OpenFuture = BoxFuture<'static, io::Result<OpenFile>>;
    type MetadataFuture = BoxFuture<'static, io::Result<Version>>;

    fn open(&self, path: PathBuf) -> Self::OpenFuture {
        let folder = self.0.clone();
        let opening = spawn_blocking(move || OpenFile::new(root::open(&folder, &path)?));
        async { opening.await? }.boxed()
    }

    fn metadata(&self, path: PathBuf) -> Self::MetadataFuture {
        self.open(path).map_ok(|file| file.version).boxed()
    }
}

/// A file's metadata at the time when it was opened.
#[derive(Clone)]
pub(crate) struct Version {
    metadata: fs::Metadata,
    /// A number below 10⁹ that changes even if a new version keeps the size and the modification time, as after
    /// `cp -p` or a reproducible build.
    fingerprint: u32,
}

impl Version {
    fn new(metadata: fs::Metadata, real_path: &Path) -> Self {
        let mut hasher = blake3::Hasher::new();
        for number in [
            metadata.ctime(),
            metadata.ctime_nsec(),
            metadata.mtime_nsec(),
        ] {
            hasher.update(&number.to_le_bytes());
        }
        hasher.update(real_path.as_os_str().as_encoded_bytes());
        let [a, b, c, d, ..] = *hasher.finalize().as_bytes();
        Self {
            metadata,
            fingerprint: u32::from_le_bytes([a, b, c, d]) % 1_000_000_000,
        }
    }
}

impl service::Metadata for Version {
    fn is_dir(&self) -> bool {
        self.metadata.is_dir()
    }

    /// Returns the modification time with the fingerprint as its nanoseconds, which only the `ETag` shows.
    fn modified(&self) -> io::Result<SystemTime> {
        let seconds = self.metadata.mtime().clamp(0, DATE_SECONDS_MAX);
        Ok(SystemTime::UNIX_EPOCH + Duration::new(seconds.unsigned_abs(), self.fingerprint))
    }

    fn len(&self) -> u64 {
        self.metadata.len()
    }
}

/// One version of a file. Reading fails once the file is written to, so that no body mixes two versions. A file that
/// is deleted or replaced by a rename can be read to its end.
pub(crate) struct OpenFile {
    file: Arc<File>,
    version: Version,
    position: u64,
    reading: Option<Reading>,
}

/// A read in progress. The file service requires `Sync`.
type Reading = Pin<Box<dyn Future<Output = io::Result<Vec<u8>>> + Send + Sync>>;

impl OpenFile {
    fn new(Found { file, real_path }: Found) -> io::Result<Self> {
        Ok(Self {
            version: Version::new(file.metadata()?, &real_path),
            file: Arc::new(file),
            position: 0,
            reading: None,
        })
    }

    fn start_reading(&self, bytes_max: usize) -> Reading {
        let file = self.file.clone();
        let opened = self.version.metadata.clone();
        let position = self.position;
        let remaining = usize::try_from(opened.len().saturating_sub(position));
        let length = bytes_max.min(remaining.unwrap_or(usize::MAX));
        let reading = spawn_blocking(move || {
            let mut bytes = vec![0; length];
            file.read_exact_at(&mut bytes, position)?;
            let now = file.metadata()?;
            if now.len() != opened.len() || now.modified()? != opened.modified()? {
                return Err(io::Error::other("the file changed while it was read"));
            }
            Ok(bytes)
        });
        Box::pin(async { reading.await? })
    }
}

impl service::File for OpenFile {
    type Metadata = Version;
    type MetadataFuture<'a> = Ready<io::Result<Version>>;

    /// Fails for a directory, which the service opens if it is named `index.html`.
    fn metadata(&self) -> Self::MetadataFuture<'_> {
        ready(if self.version.metadata.is_dir() {
            Err(io::ErrorKind::NotFound.into())
        } else {
            Ok(self.version.clone())
        })
    }
}

impl AsyncRead for OpenFile {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let reading = self.reading.take();
        let reading = reading.unwrap_or_else(|| self.start_reading(buffer.remaining()));
        let read = ready!(self.reading.insert(reading).poll_unpin(context));
        self.reading = None;
        let mut bytes = read?;
        bytes.truncate(buffer.remaining());
        buffer.put_slice(&bytes);
        self.position += bytes.len() as u64;
        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for OpenFile {
    fn start_seek(mut self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        let SeekFrom::Start(position) = to else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        self.position = position;
        self.reading = None;
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.position))
    }
}
