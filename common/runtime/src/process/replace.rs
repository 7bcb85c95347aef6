//! Atomic file replacement. The new content is written and synced before it is renamed into place, so a crash leaves
//! either the old content or the new.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use super::directory::if_exists;

/// The extension of a temporary file that is still being written.
pub const UNFINISHED: &str = "new";

/// A counter that makes temporary file names unique within this process.
static ATTEMPTS: AtomicU64 = AtomicU64::new(0);

/// The users that may read a file.
#[derive(Clone, Copy, Debug)]
pub enum Readers {
    /// Whoever this process's umask allows.
    Umask,
    /// Everybody, regardless of the umask.
    Everybody,
    /// Only this process's user.
    ThisUser,
    /// Another user, who becomes the file's owner. Requires root.
    Owner {
        /// The user ID.
        user: u32,
        /// The group ID.
        group: u32,
        /// Whether the group may read the file as well.
        with_group: bool,
    },
}

/// Replaces or creates the file at `path`. The temporary file always has the same name, so only one thread may do this
/// at a time. Blocks until the new content is on disk.
///
/// # Errors
///
/// The OS error. The old content remains, unless only the final directory sync failed.
pub fn replace(path: &Path, readers: Readers, content: &[u8]) -> io::Result<()> {
    replace_through(&path.with_extension(UNFINISHED), path, readers, content)
}

/// Replaces or creates a file that several threads or processes may write at the same time; the last one wins.
///
/// # Errors
///
/// See [`replace`].
pub fn replace_concurrently(path: &Path, readers: Readers, content: &[u8]) -> io::Result<()> {
    replace_through(&unique(path), path, readers, content)
}

/// Creates the file at `path` unless it exists. If several processes race, the first one wins. Blocks until the file is
/// on disk.
///
/// # Errors
///
/// The OS error.
pub fn create(path: &Path, readers: Readers, content: &[u8]) -> io::Result<()> {
    let new = unique(path);
    let linked = write(&new, readers, content).and_then(|()| match fs::hard_link(&new, path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        linked => linked,
    });
    let removed = fs::remove_file(&new);
    linked.and(removed)?;
    sync_parent(path)
}

fn replace_through(new: &Path, path: &Path, readers: Readers, content: &[u8]) -> io::Result<()> {
    write(new, readers, content)
        .and_then(|()| fs::rename(new, path))
        // Do not leave a partial file that uses space on a full disk.
        .inspect_err(|_| drop(fs::remove_file(new)))?;
    sync_parent(path)
}

/// Returns a temporary file name that no other thread or process uses.
fn unique(path: &Path) -> PathBuf {
    let process = std::process::id();
    let attempt = ATTEMPTS.fetch_add(1, Ordering::Relaxed);
    path.with_extension(format!("{process}-{attempt}.{UNFINISHED}"))
}

fn write(new: &Path, readers: Readers, content: &[u8]) -> io::Result<()> {
    let mut file = match readers {
        Readers::Umask => File::create(new)?,
        _ => {
            // Remove any temporary file left by a crash, because it may have other permissions.
            if_exists(fs::remove_file(new))?;
            let mut options = OpenOptions::new();
            options.write(true).create_new(true).mode(0o600).open(new)?
        }
    };
    file.write_all(content)?;
    match readers {
        Readers::Umask | Readers::ThisUser => {}
        Readers::Everybody => file.set_permissions(Permissions::from_mode(0o644))?,
        Readers::Owner {
            user,
            group,
            with_group,
        } => {
            fchown(&file, Some(user), Some(group))?;
            if with_group {
                file.set_permissions(Permissions::from_mode(0o640))?;
            }
        }
    }
    file.sync_all()
}

/// Syncs the directory of a file. Otherwise a crash may bring the old content back.
fn sync_parent(path: &Path) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    // The parent of a plain file name is empty.
    match File::open(Path::new(".").join(dir))?.sync_all() {
        // Some file systems cannot sync directories.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

#[cfg(test)]
mod tests {
    use std::{
        os::unix::fs::{MetadataExt as _, symlink},
        thread,
    };

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    fn files(dir: &Path) -> usize {
        fs::read_dir(dir).unwrap().count()
    }

    #[test]
    fn permissions_are_correct_despite_a_leftover_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file.json");
        let me = fs::metadata(dir.path()).unwrap();
        let owner = |with_group| Readers::Owner {
            user: me.uid(),
            group: me.gid(),
            with_group,
        };
        for (readers, expected) in [
            (Readers::Umask, None),
            (Readers::Everybody, Some(0o644)),
            (Readers::ThisUser, Some(0o600)),
            (owner(false), Some(0o600)),
            (owner(true), Some(0o640)),
        ] {
            let unfinished = path.with_extension(UNFINISHED);
            fs::write(&unfinished, "the rest of a longer one").unwrap();
            let expected = expected.unwrap_or_else(|| mode(&unfinished));
            replace(&path, readers, b"new").unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"new", "{readers:?}");
            assert_eq!(mode(&path), expected, "{readers:?}");
            assert_eq!(files(dir.path()), 1, "{readers:?}");
        }
    }

    #[test]
    fn an_error_keeps_the_old_content_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file.json");
        replace(&path, Readers::Umask, b"old").unwrap();
        symlink("/dev/full", path.with_extension(UNFINISHED)).unwrap();
        let error = replace(&path, Readers::Umask, b"new").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(files(dir.path()), 1);

        let taken = dir.path().join("directory");
        fs::create_dir(&taken).unwrap();
        replace(&taken, Readers::Umask, b"new").unwrap_err();
        replace_concurrently(&taken, Readers::ThisUser, b"new").unwrap_err();
        assert_eq!(files(dir.path()), 2);
    }

    #[test]
    fn the_last_replace_and_the_first_create_win() {
        const BYTES: usize = 1 << 16;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file.json");
        thread::scope(|scope| {
            for byte in b'a'..=b'd' {
                let path = &path;
                scope.spawn(move || {
                    replace_concurrently(path, Readers::ThisUser, &[byte; BYTES]).unwrap();
                });
            }
        });
        let content = fs::read(&path).unwrap();
        assert_eq!(content, [content[0]; BYTES]);
        create(&path, Readers::ThisUser, b"late").unwrap();
        assert_eq!(fs::read(&path).unwrap(), content);
        fs::remove_file(&path).unwrap();
        create(&path, Readers::ThisUser, b"first").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!((files(dir.path()), mode(&path)), (1, 0o600));
    }
}
