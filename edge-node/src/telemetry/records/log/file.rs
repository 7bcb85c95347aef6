//! An access log file, tracked by path: when an operator or logrotate renames or removes it, a new one is created.

use std::{
    fs::{self, DirBuilder, File, Metadata, OpenOptions, TryLockError},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use runtime::{
    clock::{Clock, millis},
    conditions::Condition,
};
use rustix::{fs::OFlags, io::Errno};
use tracing::warn;

use super::Rotation;

/// Permissions for owner and group only, as in `/var/log` on most systems, because lines contain visitors' addresses.
const FILE_MODE: u32 = 0o640;
const DIRECTORY_MODE: u32 = 0o750;

/// A log file.
pub(super) struct LogFile {
    path: PathBuf,
    rotation: Option<Rotation>,
    clock: Clock,
    open: Option<OpenFile>,
    /// Whether the last write ended mid-line, so that the rest must go to the same file.
    is_within_line: bool,
    /// Whether a failed rotation has already been logged.
    has_warned: bool,
}

struct OpenFile {
    file: File,
    file_id: (u64, u64),
    created_ms: u64,
}

impl LogFile {
    pub(super) fn new(path: PathBuf, rotation: Option<Rotation>, clock: Clock) -> Self {
        Self {
            path,
            rotation,
            clock,
            open: None,
            is_within_line: false,
            has_warned: false,
        }
    }

    /// Opens the file when the log starts. A named pipe without a reader is not an error, because it may get one later.
    pub(super) fn begin(&mut self) -> io::Result<()> {
        match self.open().map(drop) {
            Err(error)
                if error.raw_os_error() == Some(Errno::NXIO.raw_os_error())
                    && !is_socket(&self.path) =>
            {
                Ok(())
            }
            opened => opened,
        }
    }

    /// Opens the file, creating it and its directory if necessary.
    fn open(&mut self) -> io::Result<&mut OpenFile> {
        if let Some(directory) = self.path.parent() {
            DirBuilder::new()
                .recursive(true)
                .mode(DIRECTORY_MODE)
                .create(directory)?;
        }
        let mut options = OpenOptions::new();
        let options = options.append(true).create(true).mode(FILE_MODE);
        // Open non-blocking: a named pipe without a reader would block this node's startup.
        let options = options.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
        let file = options.open(&self.path)?;
        let found = file.metadata()?;
        // Not all file systems record the creation time.
        let begun = found.created().or_else(|_| found.modified())?;
        let begun = begun.duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(self.open.insert(OpenFile {
            file,
            file_id: file_id(&found),
            created_ms: millis(begun),
        }))
    }

    /// Closes the file if its path now refers to another one, and rotates it if that is due.
    fn follow(&mut self) {
        let Some(open) = &self.open else {
            return;
        };
        match fs::metadata(&self.path) {
            Ok(found) if file_id(&found) == open.file_id => {
                let age = self.clock.unix_ms().saturating_sub(open.created_ms);
                let is_due = |rotation: &Rotation| {
                    found.is_file() && rotation.is_due(found.len(), Duration::from_millis(age))
                };
                if let Some(rotation) = self.rotation.filter(is_due) {
                    self.rotate(rotation.keep);
                }
            }
            _ => self.open = None,
        }
    }

    /// Rotates the file, unless another process is doing so: after an upgrade, the old process still writes lines too.
    fn rotate(&mut self, keep: usize) {
        let Some(open) = &self.open else {
            return;
        };
        match open.file.try_lock() {
            Err(TryLockError::WouldBlock) => return,
            // Not all file systems have locks.
            Ok(()) | Err(TryLockError::Error(_)) => {}
        }
        match fs::metadata(&self.path) {
            Ok(found) if file_id(&found) == open.file_id => self.rename(keep),
            _ => self.open = None,
        }
    }

    /// Renames the file and the previously rotated ones; `access.log.1` is the newest.
    fn rename(&mut self, keep: usize) {
        let numbered = |n: usize| {
            let mut name = self.path.clone().into_os_string();
            name.push(format!(".{n}"));
            PathBuf::from(name)
        };
        for n in (1..keep).rev() {
            // The file may not exist yet.
            let _ = fs::rename(numbered(n), numbered(n + 1));
        }
        let renamed = fs::rename(&self.path, numbered(1));
        match renamed.inspect_err(|error| Condition::Run.occur("the log rotation", error)) {
            Ok(()) => self.open = None,
            Err(error) if !self.has_warned => {
                let path = self.path.display();
                warn!(%path, %error, "cannot rotate the access log, so it keeps growing: give this user write access \
                    to its directory");
                self.has_warned = true;
            }
            Err(_) => {}
        }
    }
}

impl Write for LogFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_within_line {
            self.follow();
        }
        let open = match &mut self.open {
            Some(open) => open,
            None => self.open()?,
        };
        let count = open.file.write(bytes)?;
        self.is_within_line = !bytes[..count].ends_with(b"\n");
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Rotation {
    fn is_due(&self, bytes: u64, age: Duration) -> bool {
        let is_full = self.bytes_max.is_some_and(|max| bytes >= max);
        bytes > 0 && (is_full || self.age_max.is_some_and(|longest| age >= longest))
    }
}

/// Returns the device and inode numbers, which identify a file.
fn file_id(found: &Metadata) -> (u64, u64) {
    (found.dev(), found.ino())
}

/// Describes an error in opening a log file, with a hint on how to fix it.
pub(super) fn describe_error(path: &Path, error: &io::Error) -> String {
    let shown = path.display();
    let hint = if is_socket(path) {
        format!("it is a socket: write \"unix://{shown}\"")
    } else if path.is_dir() {
        format!("choose a file in this directory, such as \"{shown}/access.log\"")
    } else {
        "give this node's user write access, or choose another file".to_owned()
    };
    format!("{shown}: {error}; {hint}")
}

fn is_socket(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.file_type().is_socket())
}

#[cfg(test)]
mod tests {
    use std::{io::Read as _, os::unix::net::UnixDatagram};

    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    fn log(path: &Path, rotation: Option<Rotation>) -> LogFile {
        LogFile::new(path.to_owned(), rotation, Clock::system())
    }

    fn write(log: &mut LogFile, text: &str) {
        assert_eq!(log.write(text.as_bytes()).unwrap(), text.len());
    }

    #[test]
    fn a_renamed_or_removed_file_is_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/access.log");
        let mut log = log(&path, None);
        let read = |path: &Path| fs::read_to_string(path).unwrap();
        write(&mut log, "1\n");
        fs::rename(&path, path.with_extension("1")).unwrap();
        write(&mut log, "2\n3");
        // A line is not split across files.
        fs::rename(&path, path.with_extension("2")).unwrap();
        write(&mut log, "3\n");
        write(&mut log, "4\n");
        assert_eq!(read(&path.with_extension("1")), "1\n");
        assert_eq!(read(&path.with_extension("2")), "2\n33\n");
        assert_eq!(read(&path), "4\n");
        fs::remove_dir_all(path.parent().unwrap()).unwrap();
        write(&mut log, "5\n");
        assert_eq!(read(&path), "5\n");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o007, 0);
    }

    #[test]
    fn a_pipe_without_a_reader_does_not_block() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        mkfifoat(CWD, path.as_path(), Mode::RUSR | Mode::WUSR).unwrap();
        let mut log = log(&path, None);
        log.begin().unwrap();
        assert!(log.write(b"1\n").is_err());
        let mut options = OpenOptions::new();
        let options = options.read(true);
        let options = options.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
        let mut reader = options.open(&path).unwrap();
        write(&mut log, "2\n");
        let mut read = [0; 2];
        reader.read_exact(&mut read).unwrap();
        assert_eq!(&read, b"2\n");
    }

    #[test]
    fn a_socket_and_a_directory_are_rejected_with_a_hint() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("log");
        let _server = UnixDatagram::bind(&socket).unwrap();
        for (path, expected) in [
            (socket.as_path(), "write \"unix:///"),
            (dir.path(), "/access.log\""),
        ] {
            let error = log(path, None).begin().unwrap_err();
            let error = describe_error(path, &error);
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn files_are_rotated_by_size_and_age() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access.log");
        let rotation = Rotation {
            bytes_max: Some(4),
            age_max: None,
            keep: 2,
        };
        let mut full = log(&path, Some(rotation));
        for text in ["1\n", "22\n", "3\n", "4444\n", "5\n", "66\n", "7\n"] {
            write(&mut full, text);
        }
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).ok();
        assert_eq!(read("access.log").unwrap(), "7\n");
        assert_eq!(read("access.log.1").unwrap(), "5\n66\n");
        assert_eq!(read("access.log.2").unwrap(), "3\n4444\n");
        assert_eq!(read("access.log.3"), None);

        // Another process is rotating the file.
        let other = File::open(&path).unwrap();
        other.lock().unwrap();
        for text in ["8888\n", "9\n"] {
            write(&mut full, text);
        }
        assert_eq!(read("access.log").unwrap(), "7\n8888\n9\n");
        fs::rename(&path, dir.path().join("access.log.1")).unwrap();
        drop(other);
        write(&mut full, "10\n");
        assert_eq!(read("access.log").unwrap(), "10\n");
        assert_eq!(read("access.log.1").unwrap(), "7\n8888\n9\n");

        let old = Rotation {
            bytes_max: None,
            age_max: Some(Duration::ZERO),
            keep: 1,
        };
        let mut old = log(&path, Some(old));
        write(&mut old, "11\n");
        write(&mut old, "12\n");
        assert_eq!(read("access.log").unwrap(), "12\n");
        assert_eq!(read("access.log.1").unwrap(), "10\n11\n");
    }
}
