//! Folders from which nothing is prefetched for a while. A prefetched response that cannot be shared is discarded, so it
//! has only cost the origin a request.

use std::{sync::Mutex, time::Duration};

use object::key::Key;
use quick_cache::unsync::Cache;
use runtime::sync::locked;
use tokio::time::Instant;

use crate::request::SiteRequest;

/// How long a folder is paused, and the maximum number of such folders.
const PAUSE: Duration = Duration::from_secs(3_600);
const FOLDERS_MAX: usize = 1_024;

/// The folders of all sites, each with the start of its pause.
pub(crate) struct PausedFolders(Mutex<Cache<Key, Instant>>);

impl Default for PausedFolders {
    fn default() -> Self {
        Self(Mutex::new(Cache::new(FOLDERS_MAX)))
    }
}

impl PausedFolders {
    /// Pauses the folder of `file`.
    pub(crate) fn pause(&self, file: &SiteRequest) {
        locked(&self.0).insert(file.folder_key(file.target()), Instant::now());
    }

    /// Checks whether the folder of `file` is paused.
    pub(crate) fn has(&self, file: &SiteRequest) -> bool {
        let folder = file.folder_key(file.target());
        (locked(&self.0).get(&folder)).is_some_and(|since| since.elapsed() < PAUSE)
    }
}
