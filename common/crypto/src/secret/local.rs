//! The secret file in a node's data directory, and atomic writes of files that only the node may read.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

use runtime::process::{
    directory::if_exists,
    replace::{Readers, replace},
};
use rustix::process::geteuid;

/// Name of the secret file in the data directory.
pub const SECRET_FILE: &str = "secret";
/// Name of the file with the decryption keys of former secrets.
pub const FORMER_KEYS_FILE: &str = "former-keys.json";

/// Atomically replaces a secret file. Only its owner can read it. If root writes it, an existing file keeps its owner
/// and group read access, and a new file belongs to the owner of its directory: the node's user. Blocks.
///
/// # Errors
///
/// The OS error. The old content remains.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let readers = if geteuid().is_root() {
        readers(path)?
    } else {
        Readers::ThisUser
    };
    replace(path, readers, content)
}

/// Returns the ownership for a secret file written by root. The node may run as another user, who can already read the
/// file or owns the directory.
fn readers(path: &Path) -> io::Result<Readers> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let existing = if_exists(fs::metadata(path))?;
    let with_group = (existing.as_ref()).is_some_and(|existing| existing.mode() & 0o040 != 0);
    let owner = existing.map_or_else(|| fs::metadata(dir), Ok)?;
    Ok(Readers::Owner {
        user: owner.uid(),
        group: owner.gid(),
        with_group,
    })
}
