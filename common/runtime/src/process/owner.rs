//! Work in a data directory as its owner. A file that root leaves there may keep the service from starting.

use std::{
    ffi::CString,
    fs, io,
    os::unix::fs::{MetadataExt as _, lchown},
    panic,
    path::Path,
    thread,
};

use nix::unistd::{User, getgrouplist, setfsgid, setfsuid};
use rustix::{
    process::{Gid, Uid, geteuid},
    thread::{capabilities, set_capabilities, set_thread_gid, set_thread_groups, set_thread_uid},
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
        set_thread_groups(&groups_of(user).unwrap_or_default())?;
        set_thread_gid(group)?;
        set_thread_uid(user)?;
        Ok(work())
    };
    let result = thread::scope(|scope| scope.spawn(as_user).join());
    result.unwrap_or_else(|cause| panic::resume_unwind(cause))
}

/// Gives the files that this thread and later ones create to the owner of `dir`. The process keeps root's rights, which a
/// node may need for its ports and certificates.
///
/// # Errors
///
/// The kernel refuses to restore those rights.
pub fn create_files_for_owner(dir: &Path) -> io::Result<()> {
    let Some((user, group)) = other_owner(dir) else {
        return Ok(());
    };
    let rights = capabilities(None)?;
    setfsgid(group.as_raw().into());
    setfsuid(user.as_raw().into());
    Ok(set_capabilities(None, rights)?)
}

/// Gives a file that root has created to the owner of its directory.
///
/// # Errors
///
/// The OS error.
pub fn give_to_owner(path: &Path) -> io::Result<()> {
    match path.parent().and_then(other_owner) {
        Some((user, group)) => lchown(path, Some(user.as_raw()), Some(group.as_raw())),
        None => Ok(()),
    }
}

/// Returns the groups that systemd gives a service of `user`.
fn groups_of(user: Uid) -> Option<Vec<Gid>> {
    let user = User::from_uid(user.as_raw().into()).ok()??;
    let groups = getgrouplist(&CString::new(user.name).ok()?, user.gid).ok()?;
    Some(Vec::from_iter(
        groups.iter().map(|group| Gid::from_raw(group.as_raw())),
    ))
}
