//! Work in a data directory as its owner. A file that root leaves there may keep the service from starting.

use std::{fs, io, os::unix::fs::MetadataExt as _, panic, path::Path, thread};

use rustix::{
    process::{Gid, Uid, geteuid},
    thread::{set_thread_gid, set_thread_groups, set_thread_uid},
};

/// Returns the user and the group of `dir`, if this process runs as root and the directory belongs to another user.
pub fn other_owner(dir: &Path) -> Option<(Uid, Gid)> {
    let metadata = fs::metadata(dir).ok()?;
    (geteuid().is_root() && metadata.uid() != 0)
        .then(|| (Uid::from_raw(metadata.uid()), Gid::from_raw(metadata.gid())))
}

/// Runs `work`, and the threads that it starts, as the owner of `dir`. Blocks.
///
/// # Errors
///
/// This process may not change its user.
pub fn as_owner<T: Send>(dir: &Path, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let Some((user, group)) = other_owner(dir) else {
        return Ok(work());
    };
    let as_user = || {
        set_thread_groups(&[])?;
        set_thread_gid(group)?;
        set_thread_uid(user)?;
        Ok(work())
    };
    let result = thread::scope(|scope| scope.spawn(as_user).join());
    result.unwrap_or_else(|cause| panic::resume_unwind(cause))
}
