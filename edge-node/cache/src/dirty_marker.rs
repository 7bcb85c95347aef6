//! A dirty marker on disk: the latest time at which there may have been changes that were recorded only in memory.
//! After a restart, objects fetched before that time may be outdated.

use std::{
    fs, io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use runtime::{
    conditions::Condition,
    process::{
        directory::if_exists,
        replace::{Readers, replace},
    },
    task::spawn_blocking,
    timer::TimeLimit,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tracing::warn;

/// The name of the marker for changes by clients, in the data directory.
pub const CHANGES_FILE: &str = "changed";

/// How far in the future the marker is set, so that there is one write a minute however many changes there are.
const AHEAD_MS: u64 = 60_000;
/// How long a change waits for the marker to be written. A client must not wait for a stalled disk.
const WAIT_MAX: TimeLimit = TimeLimit::from_secs(3);

/// A marker file that contains a time in Unix milliseconds, as decimal digits.
#[derive(Debug)]
pub struct DirtyMarker {
    file: PathBuf,
    inherited_ms: u64,
    /// The time up to which the marker on disk covers changes.
    until_ms: AtomicU64,
    /// Held during a write, so that at most one thread blocks on the disk.
    write_lock: Arc<Semaphore>,
    /// Whether the last change could not be recorded.
    is_missing: AtomicBool,
}

impl DirtyMarker {
    /// Reads the marker in `file`. An unreadable marker counts as the latest possible time. Blocks.
    pub fn open(file: PathBuf) -> Self {
        let inherited_ms = match if_exists(fs::read_to_string(&file)) {
            Ok(None) => 0,
            Ok(Some(text)) => text.trim().parse().unwrap_or(u64::MAX),
            Err(_) => u64::MAX,
        };
        Self {
            file,
            inherited_ms,
            until_ms: AtomicU64::new(0),
            write_lock: Arc::new(Semaphore::new(1)),
            is_missing: AtomicBool::new(false),
        }
    }

    /// Returns the time that an earlier process left in the file, in Unix milliseconds; 0 if there was none.
    pub fn inherited_ms(&self) -> u64 {
        self.inherited_ms
    }

    /// Records on disk that there was a change at `now_ms`, unless the disk fails or is stalled.
    pub async fn set(&self, now_ms: u64) {
        let is_set = || now_ms < self.until_ms.load(Ordering::Acquire);
        if is_set() {
            return;
        }
        // Do not wait if an earlier write of the marker timed out and is still blocked on the disk.
        let is_waited_for = self.write_lock.available_permits() == 0;
        if is_waited_for && self.is_missing.load(Ordering::Relaxed) {
            return;
        }
        let setting = async {
            let permit = self.lock().await?;
            // Another change may have written the marker in the meantime.
            if is_set() {
                Ok(())
            } else {
                self.write(permit, now_ms.saturating_add(AHEAD_MS)).await
            }
        };
        let set = timeout(WAIT_MAX.get(), setting).await;
        let set = set.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        Condition::Write.set("invalidations", set.as_ref().err());
        let was_missing = self.is_missing.swap(set.is_err(), Ordering::Relaxed);
        if let Err(error) = set
            && !was_missing
        {
            let file = self.file.display();
            warn!(%file, %error, "cannot record changes on disk; after a restart, stale copies may be served");
        }
    }

    /// Rewrites the last marker, because its file is gone.
    ///
    /// # Errors
    ///
    /// The file could not be written.
    pub async fn rewrite(&self) -> io::Result<()> {
        let until_ms = self.until_ms.load(Ordering::Acquire).max(self.inherited_ms);
        if until_ms == 0 {
            return Ok(());
        }
        let permit = self.lock().await?;
        self.write(permit, until_ms).await
    }

    async fn lock(&self) -> io::Result<OwnedSemaphorePermit> {
        let permit = Arc::clone(&self.write_lock).acquire_owned().await;
        permit.map_err(io::Error::other)
    }

    async fn write(&self, permit: OwnedSemaphorePermit, until_ms: u64) -> io::Result<()> {
        let file = self.file.clone();
        let writing = spawn_blocking(move || {
            let _permit = permit;
            replace(&file, Readers::Umask, until_ms.to_string().as_bytes())
        });
        writing.await??;
        self.until_ms.fetch_max(until_ms, Ordering::AcqRel);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn marker_outlives_the_process_and_is_written_once_a_minute() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("changed");
        let on_disk = || DirtyMarker::open(file.clone()).inherited_ms();
        let marker = DirtyMarker::open(file.clone());
        marker.rewrite().await.unwrap();
        assert_eq!(on_disk(), 0, "there was no change");
        for (now_ms, until_ms) in [(5_000, 65_000), (64_999, 65_000), (65_000, 125_000)] {
            marker.set(now_ms).await;
            assert_eq!(on_disk(), until_ms, "{now_ms}");
        }
        assert_eq!(
            marker.inherited_ms(),
            0,
            "only an earlier process's marker is inherited"
        );

        for marker in [marker, DirtyMarker::open(file.clone())] {
            fs::remove_file(&file).unwrap();
            marker.rewrite().await.unwrap();
            assert_eq!(on_disk(), 125_000);
        }
        fs::write(&file, "soon").unwrap();
        assert_eq!(on_disk(), u64::MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_change_waits_for_a_stalled_disk() {
        let dir = tempfile::tempdir().unwrap();
        let marker = DirtyMarker::open(dir.path().join("changed"));
        let _stall = marker.lock().await.unwrap();
        let started = Instant::now();
        marker.set(1_000).await;
        assert!(started.elapsed() >= WAIT_MAX.get());
        let started = Instant::now();
        marker.set(1_001).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}
