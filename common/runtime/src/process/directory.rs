//! The data directory of a running process: whether it still exists, and how much disk space is free.
//!
//! A directory can be removed, renamed or replaced, or its volume unmounted, while the process is running. Open files
//! hide this: writes to them succeed, but are lost when the process exits.

use std::{
    fmt::Display,
    fs::{self, File, Metadata, TryLockError},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf, absolute},
    sync::Mutex,
    time::Duration,
};

use crate::sync::locked;
use rustix::{
    fs::{StatVfsMountFlags, statvfs},
    process::geteuid,
};

/// The lock file in a data directory.
pub const LOCK_FILE: &str = "LOCK";
/// Number of retries for the lock of a database, and the delay between them.
const UNLOCK_TRIES: u32 = 200;
const UNLOCK_PAUSE: Duration = Duration::from_millis(10);

/// Makes a path absolute. A relative path would follow the working directory if that is renamed, to a location where
/// the next start does not look.
pub fn to_absolute(path: PathBuf) -> PathBuf {
    absolute(&path).unwrap_or(path)
}

/// A data directory that this process has locked.
#[derive(Debug)]
pub struct LockedDir {
    path: PathBuf,
    /// The lock; `None` once it is released for another process.
    state: Mutex<Option<DirLock>>,
}

#[derive(Debug)]
struct DirLock {
    /// The lock file. Dropping it lets other processes use the data directory.
    lock: File,
    /// The mount point of the directory's volume.
    volume: PathBuf,
    /// Whether the file system has stable inode numbers that identify a file.
    has_stable_inodes: bool,
}

/// The reason why a data directory cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DirUnavailable {
    /// The directory was removed, renamed or replaced.
    #[error("{} no longer exists", path.display())]
    Gone {
        /// The directory.
        path: PathBuf,
    },
    /// The directory's volume is not mounted, so the path leads to the underlying disk.
    #[error(
        "the volume of {} is not mounted at {}: mount it again before restarting",
        path.display(),
        volume.display()
    )]
    Unmounted {
        /// The directory.
        path: PathBuf,
        /// The mount point.
        volume: PathBuf,
    },
    /// This process has unlocked the data directory so that another process can use it.
    #[error("{} belongs to another process now", path.display())]
    Released {
        /// The directory.
        path: PathBuf,
    },
}

impl LockedDir {
    /// Wraps the directory `path`. `lock` is its [`LOCK_FILE`], already locked by this process.
    pub fn new(path: &Path, lock: File) -> Self {
        Self {
            path: path.to_owned(),
            state: Mutex::new(Some(DirLock::new(path, lock))),
        }
    }

    /// Checks that the path still leads to the directory that this process locked. Blocks.
    ///
    /// # Errors
    ///
    /// The directory is gone, unmounted or released.
    pub fn check(&self) -> Result<(), DirUnavailable> {
        let path = || self.path.clone();
        match &*locked(&self.state) {
            None => Err(DirUnavailable::Released { path: path() }),
            Some(current) if current.is_at(&self.path) => Ok(()),
            Some(current) if is_mounted(&current.volume) => {
                Err(DirUnavailable::Gone { path: path() })
            }
            Some(current) => Err(DirUnavailable::Unmounted {
                path: path(),
                volume: current.volume.clone(),
            }),
        }
    }

    /// Recreates the directory if it is gone, using `own`, which creates it and locks its [`LOCK_FILE`]. Returns
    /// whether that was necessary. Does not recreate it while its volume is unmounted, because the underlying disk may
    /// be small. Blocks.
    ///
    /// # Errors
    ///
    /// The directory is unmounted or released, or cannot be created.
    pub fn recreate_if_missing<E: Display>(
        &self,
        own: impl FnOnce(&Path) -> Result<File, E>,
    ) -> Result<bool, String> {
        let gone = match self.check() {
            Ok(()) => return Ok(false),
            Err(gone @ DirUnavailable::Gone { .. }) => gone,
            Err(other) => return Err(other.to_string()),
        };
        let lock =
            own(&self.path).map_err(|error| format!("{gone}, and cannot be recreated: {error}"))?;
        match &mut *locked(&self.state) {
            Some(current) => *current = DirLock::new(&self.path, lock),
            // This process has unlocked the data directory in the meantime; the next process creates what it needs.
            None => return Err(gone.to_string()),
        }
        Ok(true)
    }

    /// Unlocks the data directory, so that other processes can use it.
    pub fn release(&self) {
        *locked(&self.state) = None;
    }
}

impl DirLock {
    fn new(path: &Path, lock: File) -> Self {
        Self {
            volume: volume_of(path).unwrap_or_else(|_| PathBuf::from("/")),
            has_stable_inodes: refers_to(&path.join(LOCK_FILE), &lock),
            lock,
        }
    }

    fn is_at(&self, path: &Path) -> bool {
        !self.has_stable_inodes || refers_to(&path.join(LOCK_FILE), &self.lock)
    }
}

/// Checks whether `path` still refers to the open `file`, which may have been removed, renamed or replaced. Blocks.
pub fn refers_to(path: &Path, file: &File) -> bool {
    let number = |found: Metadata| (found.dev(), found.ino());
    match (fs::metadata(path), file.metadata()) {
        (Ok(named), Ok(open)) => number(named) == number(open),
        _ => false,
    }
}

/// Returns the mount point of the volume that contains `path`.
fn volume_of(path: &Path) -> io::Result<PathBuf> {
    let path = fs::canonicalize(path)?;
    let device = fs::metadata(&path)?.dev();
    let is_on_it = |dir: &&Path| fs::metadata(dir).is_ok_and(|found| found.dev() == device);
    let highest = path.ancestors().take_while(is_on_it).last();
    Ok(highest.unwrap_or(&path).to_owned())
}

/// Checks whether `mount_point` is a mount point. The root always is.
fn is_mounted(mount_point: &Path) -> bool {
    let device = |dir: &Path| fs::metadata(dir).ok().map(|found| found.dev());
    mount_point.parent().is_none_or(|above| {
        let own = device(mount_point);
        own.is_some() && own != device(above)
    })
}

/// Checks whether a process has locked the data directory `dir`. Blocks.
pub fn is_in_use(dir: &Path) -> bool {
    let lock = File::open(dir.join(LOCK_FILE));
    lock.is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
}

/// The size and free space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Size of the file system, in bytes.
    pub total: u64,
    /// Space available to this process, in bytes.
    pub free: u64,
    /// Whether the file system is read-only.
    pub is_read_only: bool,
}

impl Space {
    /// Returns the space on the file system that contains `path`, or `None` if it is not reported. Blocks.
    pub fn at(path: &Path) -> Option<Self> {
        let found = statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        // Many file systems reserve some blocks for root.
        let free_blocks = if geteuid().is_root() {
            found.f_bfree
        } else {
            found.f_bavail
        };
        // Some file systems report no size.
        (found.f_blocks > 0).then(|| Self {
            total: bytes(found.f_blocks),
            free: bytes(free_blocks),
            is_read_only: found.f_flag.contains(StatVfsMountFlags::RDONLY),
        })
    }
}

/// Converts a "file not found" error of a file operation into `None`.
///
/// # Errors
///
/// Any other error of the operation.
pub fn if_exists<T>(done: io::Result<T>) -> io::Result<Option<T>> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match done {
        // `NotADirectory` means that a file is in the place of a parent directory.
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        done => done.map(Some),
    }
}

/// Opens a sled database with `open`. Waits up to two seconds for the threads of a closed one to release its lock.
///
/// # Errors
///
/// The last error of `open`.
#[expect(clippy::disallowed_methods, reason = "opening a database blocks")]
pub fn open_when_unlocked<T, E: ToString>(open: impl Fn() -> Result<T, E>) -> Result<T, E> {
    for _ in 0..UNLOCK_TRIES {
        match open() {
            Err(error) if error.to_string().contains("could not acquire lock") => {}
            opened => return opened,
        }
        std::thread::sleep(UNLOCK_PAUSE);
    }
    open()
}

/// Removes the files in `dir` with this extension, which a full disk or a process exit left unfinished. Blocks.
///
/// # Errors
///
/// The OS error. A missing directory is not an error.
pub fn remove_unfinished(dir: &Path, extension: &str) -> io::Result<()> {
    for entry in if_exists(fs::read_dir(dir))?.into_iter().flatten() {
        let path = entry?.path();
        if path.extension().is_some_and(|found| found == extension) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(path: &Path) -> io::Result<File> {
        fs::create_dir_all(path)?;
        let lock = File::create(path.join(LOCK_FILE))?;
        lock.try_lock()?;
        Ok(lock)
    }

    #[test]
    fn a_missing_directory_is_recreated_and_a_restored_one_is_reused() {
        let parent = tempfile::tempdir().unwrap();
        let [path, aside] = ["data", "aside"].map(|name| parent.path().join(name));
        assert!(!is_in_use(&path));
        let dir = LockedDir::new(&path, own(&path).unwrap());
        assert!(is_in_use(&path));
        assert_eq!(
            (dir.check(), dir.recreate_if_missing(own)),
            (Ok(()), Ok(false))
        );
        fs::rename(&path, &aside).unwrap();
        let gone = DirUnavailable::Gone { path: path.clone() };
        assert_eq!(dir.check(), Err(gone));
        fs::rename(&aside, &path).unwrap();
        assert_eq!(
            (dir.check(), dir.recreate_if_missing(own)),
            (Ok(()), Ok(false))
        );

        // Remove the directory's content, then the directory itself.
        fs::remove_file(path.join(LOCK_FILE)).unwrap();
        assert_eq!(dir.recreate_if_missing(own), Ok(true));
        fs::remove_dir_all(&path).unwrap();
        fs::write(&path, "").unwrap();
        let error = dir.recreate_if_missing(own).unwrap_err();
        assert!(error.contains("no longer exists, and cannot"), "{error}");
        fs::remove_file(&path).unwrap();
        assert_eq!(
            (dir.recreate_if_missing(own), dir.check()),
            (Ok(true), Ok(()))
        );

        // Another process has locked the directory first.
        fs::rename(&path, &aside).unwrap();
        let other = own(&path).unwrap();
        assert!(dir.recreate_if_missing(own).is_err());
        drop(other);
        assert_eq!(dir.recreate_if_missing(own), Ok(true));
        dir.release();
        assert_eq!(
            dir.check(),
            Err(DirUnavailable::Released { path: path.clone() })
        );
        assert!(dir.recreate_if_missing(own).is_err());
        own(&path).unwrap();
    }

    #[test]
    fn a_relative_path_does_not_follow_the_working_directory() {
        let path = to_absolute("./data".into());
        assert_eq!(path, std::env::current_dir().unwrap().join("data"));
        assert_eq!(to_absolute("/data".into()), Path::new("/data"));
    }

    #[test]
    fn the_volume_of_a_directory_is_its_mount_point() {
        let dir = tempfile::tempdir().unwrap();
        let volume = volume_of(dir.path()).unwrap();
        assert!(is_mounted(&volume), "{}", volume.display());
        assert!(!is_mounted(dir.path()), "not a mount point");
        assert!(!is_mounted(&dir.path().join("none")));
        assert_eq!(
            volume_of(Path::new("/proc/self")).unwrap(),
            Path::new("/proc")
        );
        assert!(is_mounted(Path::new("/proc")) && is_mounted(Path::new("/")));
    }

    #[test]
    fn free_disk_space_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let space = Space::at(dir.path()).unwrap();
        assert!(
            space.free <= space.total && !space.is_read_only,
            "{space:?}"
        );
        assert_eq!(Space::at(&dir.path().join("none")), None);
    }

    #[test]
    fn only_unfinished_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["snap.01.generating", "snap.01", "db"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        remove_unfinished(dir.path(), "generating").unwrap();
        let left = fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(left, 2);
        remove_unfinished(&dir.path().join("none"), "generating").unwrap();
    }
}
