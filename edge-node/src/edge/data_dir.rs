//! The cluster's state in an edge's data directory. Everything else there belongs to the machine, such as its key and
//! the certificates that it ordered itself.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use cache::{dirty_marker, store};
use crypto::secret::local::{FORMER_KEYS_FILE, SECRET_FILE};
use purge_state::{journal, last_contact, origin_declared};
use upstream::peers::ranking;

use crate::{
    certificates,
    config::site_files,
    trust,
    workers::{seeds, summaries::leftovers},
};

/// The file with the gossip addresses of the nodes that this machine saw last.
pub const SEEDS: &str = seeds::FILE;

/// Names of the cluster's files and directories in the data directory.
const CLUSTER_FILES: [&str; 11] = [
    store::SEGMENTS,
    store::INDEX,
    journal::LOG,
    journal::SNAPSHOT,
    last_contact::LAST_CONTACT_FILE,
    origin_declared::MARKER_FILE,
    dirty_marker::CHANGES_FILE,
    site_files::CHANGES_FILE,
    site_files::STORE_FILE,
    trust::adoption::FILE,
    ranking::FILE,
];

/// Returns the paths in the data directory `dir` of the cluster secret, and of the copies of a control plane's store.
pub fn copy_paths(dir: &Path) -> Vec<PathBuf> {
    let files =
        [SECRET_FILE, FORMER_KEYS_FILE, site_files::FILE, trust::FILE].map(|name| dir.join(name));
    let handed_out = [
        certificates::DISTRIBUTED_DIR,
        certificates::DISTRIBUTED_FILE,
    ]
    .map(|name| dir.join(certificates::DIR).join(name));
    files.into_iter().chain(handed_out).collect()
}

/// Returns the other paths in the data directory `dir` that belong to a cluster, whether or not they exist. [`SEEDS`]
/// comes last. Blocking.
///
/// # Errors
///
/// Fails if the directory cannot be read.
pub fn cluster_paths(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut all: Vec<_> = CLUSTER_FILES.iter().map(|name| dir.join(name)).collect();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        // Traffic that has not been reported yet.
        if name.to_string_lossy().starts_with(leftovers::PREFIX) {
            all.push(entry.path());
        }
    }
    all.push(dir.join(SEEDS));
    Ok(all)
}
