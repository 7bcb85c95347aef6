//! Storage of certificates and keys in the data directory: one small file each, readable only by this user. Blocking.

use std::{
    collections::{BTreeSet, HashSet},
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    thread,
};

use runtime::process::{
    directory::if_exists,
    json_file,
    replace::{Readers, create, replace_concurrently},
};
use serde::{Serialize, de::DeserializeOwned};
use tracing::warn;

/// Maximum file size: enough for two certificate chains with their keys.
const FILE_BYTES_MAX: u64 = 2 << 20;
/// Maximum number of threads that read a directory. One thread takes seconds for 10,000 uncached files or large keys.
const READERS_MAX: usize = 16;

/// A directory of files with secrets.
#[derive(Clone, Debug)]
pub(super) struct SecretDir(PathBuf);

#[derive(serde::Deserialize, Serialize)]
struct NamedContent<T> {
    name: String,
    #[serde(flatten)]
    content: T,
}

impl SecretDir {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self(dir)
    }

    /// Returns the path for `name`. The file name is a hash, because a host name may be too long for a file name.
    fn path(&self, name: &str) -> PathBuf {
        let hash = blake3::hash(name.as_bytes()).to_hex();
        self.0.join(format!("{}.json", &hash[..32]))
    }

    fn files(&self) -> io::Result<Vec<PathBuf>> {
        let entries = if_exists(fs::read_dir(&self.0))?.into_iter().flatten();
        Ok(entries.flatten().map(|entry| entry.path()).collect())
    }

    /// Returns the name and content of every entry in the directory. Unreadable files are logged and skipped.
    pub(super) fn all<T: DeserializeOwned + Send>(&self) -> Vec<(String, T)> {
        let files = self.files().unwrap_or_else(|error| {
            warn!(dir = %self.0.display(), %error, "cannot read the stored certificates");
            Vec::new()
        });
        thread::scope(|scope| {
            let parts = files.chunks(files.len().div_ceil(READERS_MAX).max(1));
            let mut readers = Vec::new();
            for part in parts {
                readers.push(scope.spawn(move || Self::read_all(part)));
            }
            let read = readers.into_iter().map(thread::ScopedJoinHandle::join);
            read.flat_map(Result::unwrap_or_default).collect()
        })
    }

    fn read_all<T: DeserializeOwned>(files: &[PathBuf]) -> Vec<(String, T)> {
        let mut all = Vec::new();
        for path in files {
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            match read::<NamedContent<T>>(path) {
                Ok(Some(read)) => all.push((read.name, read.content)),
                Ok(None) => {}
                Err(error) => {
                    warn!(file = %path.display(), %error, "cannot read a stored certificate");
                }
            }
        }
        all
    }

    /// Writes `content` under `name`.
    pub(super) fn store<T: Serialize>(&self, name: &str, content: T) -> io::Result<()> {
        let name = name.to_owned();
        let path = self.path(&name);
        write(&path, &NamedContent { name, content })
    }

    /// Removes all entries that are not in `names`.
    pub(super) fn retain(&self, names: &BTreeSet<String>) -> io::Result<()> {
        let kept: HashSet<_> = names.iter().map(|name| self.path(name)).collect();
        for path in self.files()? {
            if !kept.contains(&path) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        if_exists(fs::remove_file(self.path(name))).map(drop)
    }
}

/// Reads a file written by [`write`](fn@write). Returns `None` if it does not exist.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let Some(metadata) = if_exists(fs::metadata(path))? else {
        return Ok(None);
    };
    let length = metadata.len();
    if length > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("file too large: {length} bytes")));
    }
    json_file::read(path).map(Some)
}

/// Replaces a file atomically. During an upgrade, two processes may do so at the same time.
pub(super) fn write(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_vec(content)?;
    create_parent_dir(path)?;
    replace_concurrently(path, Readers::ThisUser, &json_file::with_checksum(&json))
}

/// Writes a file unless it exists, so that only the first of two racing processes creates it.
pub(super) fn write_if_absent(path: &Path, bytes: &[u8]) -> io::Result<()> {
    create_parent_dir(path)?;
    create(path, Readers::ThisUser, &json_file::with_checksum(bytes))
}

fn create_parent_dir(path: &Path) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let mut builder = DirBuilder::new();
    builder.recursive(true).mode(0o700).create(dir)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, os::unix::fs::PermissionsExt as _};

    use super::*;

    type Content = BTreeMap<String, u32>;

    #[test]
    fn stored_files_are_readable_only_by_this_user() {
        let dir = tempfile::tempdir().unwrap();
        let secret_dir = SecretDir::new(dir.path().join("a/b"));
        assert!(secret_dir.all::<Content>().is_empty());
        let long = "x".repeat(300);
        for (name, number) in [("a.test", 1), (&*long, 2), ("a.test", 3)] {
            let content = Content::from([("number".to_owned(), number)]);
            secret_dir.store(name, content).unwrap();
        }
        fs::write(secret_dir.path("broken"), "{").unwrap();
        let mut all: Vec<_> = secret_dir.all::<Content>();
        all.sort();
        assert_eq!(all.len(), 2);
        assert_eq!((&*all[0].0, all[0].1["number"]), ("a.test", 3));
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&secret_dir.path("a.test")), 0o600);
        assert_eq!(mode(&dir.path().join("a/b")), 0o700);
        secret_dir.remove("a.test").unwrap();
        secret_dir.remove("a.test").unwrap();
        assert_eq!(secret_dir.all::<Content>().len(), 1);
        secret_dir.retain(&BTreeSet::from([long])).unwrap();
        assert_eq!(fs::read_dir(&secret_dir.0).unwrap().count(), 1);
    }

    #[test]
    fn write_if_absent_keeps_the_first_value() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key.json");
        write_if_absent(&path, b"1").unwrap();
        write_if_absent(&path, b"2").unwrap();
        assert_eq!(read::<u32>(&path).unwrap(), Some(1));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
