//! The boundary of a folder: which files are inside it, and whether it may be served at all. All functions block.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::fd::AsRawFd as _,
    path::{self, Component, Path, PathBuf},
};

use rustix::fs::{CWD, Mode, OFlags, openat};

/// The only name that starts with a dot and is served (RFC 8615).
const WELL_KNOWN: &str = ".well-known";
/// The directories in which the kernel and the packages keep secrets.
const ALWAYS_PRIVATE: [&str; 4] = [
    "/proc",
    "/etc/cdn",
    "/var/lib/edge-node",
    "/var/lib/control-plane",
];
/// The directories that the packaged systemd units hide.
const HIDDEN_BY_UNITS: [&str; 4] = ["/home", "/root", "/tmp", "/var/tmp"];

/// A file or directory within a folder.
pub(crate) struct Found {
    /// The file, opened for reading unless it is a directory.
    pub(crate) file: File,
    /// Its path without symbolic links.
    pub(crate) real_path: PathBuf,
}

/// Opens `path`, which is relative to `folder`. The folder is looked up each time, so that it can be replaced.
///
/// # Errors
///
/// `NotFound` for anything outside the folder, for dotfiles, and for devices, pipes and sockets.
pub(crate) fn open(folder: &Path, path: &Path) -> io::Result<Found> {
    if is_hidden(path) {
        return Err(ErrorKind::NotFound.into());
    }
    let root = open_root(folder)?;
    // A descriptor with `O_PATH` reads nothing, and opening it has no effect on a device or a pipe.
    let handle = match openat(&root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
        Err(rustix::io::Errno::LOOP) => return Err(ErrorKind::NotFound.into()),
        handle => File::from(handle?),
    };
    let real_path = real_path_of(&handle)?;
    let within = real_path.strip_prefix(real_path_of(&root)?);
    if !within.is_ok_and(|within| !is_hidden(within)) {
        return Err(ErrorKind::NotFound.into());
    }
    let kind = handle.metadata()?.file_type();
    let file = if kind.is_dir() {
        handle
    } else if kind.is_file() {
        File::open(link_to(&handle))?
    } else {
        return Err(ErrorKind::NotFound.into());
    };
    Ok(Found { file, real_path })
}

/// Checks whether a relative path has a dotfile or `..` in it.
fn is_hidden(path: &Path) -> bool {
    path.components().any(|component| match component {
        Component::CurDir => false,
        Component::Normal(name) => name.as_encoded_bytes().starts_with(b".") && name != WELL_KNOWN,
        _ => true,
    })
}

fn link_to(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

fn real_path_of(file: &File) -> io::Result<PathBuf> {
    fs::read_link(link_to(file))
        .map_err(|error| io::Error::other(format!("a folder needs /proc to be mounted: {error}")))
}

/// Opens the folder itself. Its errors are of the kind `Other`, so that they never look like a missing file.
fn open_root(folder: &Path) -> io::Result<File> {
    // The final `.` requires the permission to enter the folder.
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = openat(CWD, folder.join("."), flags, Mode::empty());
    opened.map(File::from).map_err(|error| {
        let error = io::Error::from(error);
        let fix = fix_for(folder, error.kind());
        io::Error::other(format!("cannot read the folder {folder:?}: {error}; {fix}"))
    })
}

fn fix_for(folder: &Path, kind: ErrorKind) -> String {
    let fix = match kind {
        ErrorKind::PermissionDenied => {
            "let this process read it and enter the directories above it, as with `chmod -R o+rX`"
        }
        ErrorKind::NotADirectory => "name the directory that the file is in",
        _ => "create or mount it, or correct the path",
    };
    match HIDDEN_BY_UNITS.iter().find(|top| folder.starts_with(top)) {
        Some(top) => {
            format!(
                "{fix}. The systemd services cannot see {top}, so use a folder in /srv for them"
            )
        }
        None => fix.to_owned(),
    }
}

/// Checks that this process can serve files from `folder`.
///
/// # Errors
///
/// The cause and the fix.
pub fn check_readable(folder: &Path) -> io::Result<()> {
    real_path_of(&open_root(folder)?).map(drop)
}

/// Checks that `folder` neither contains one of the `private` paths, nor is within one. Each comes with a description.
///
/// # Errors
///
/// The path that would become public, and the fix.
pub fn check_public(folder: &Path, private: &[(&str, PathBuf)]) -> Result<(), String> {
    let real_folder = resolve(folder);
    let always = ALWAYS_PRIVATE.map(|path| ("the private directory", PathBuf::from(path)));
    for (description, path) in private.iter().chain(&always) {
        let real_path = resolve(path);
        if real_path.starts_with(&real_folder) || real_folder.starts_with(&real_path) {
            return Err(format!(
                "the folder {folder:?} overlaps {description} {real_path:?}, which visitors must not read; keep the \
                 two in separate directories"
            ));
        }
    }
    Ok(())
}

/// Returns the absolute path without symbolic links that `path` has, or will have once it exists.
fn resolve(path: &Path) -> PathBuf {
    let absolute = path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut resolved = PathBuf::new();
    for component in absolute.components() {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
        }
        resolved = resolved.canonicalize().unwrap_or(resolved);
    }
    resolved
}
