//! On-disk copies of a node's state, for its next start. They are written in the background, because a disk may stall.

use std::{io, time::Duration};

use tokio::{sync::watch, task::spawn_blocking, time::timeout};
use tracing::warn;

use crate::conditions::Condition;

/// Retry delay after a failed write.
const RETRY: Duration = Duration::from_secs(10);

/// A background writer that keeps one file up to date. After it is dropped, the latest version is still written, but a
/// failed write is not retried.
#[derive(Debug)]
pub struct WriteBehind(watch::Sender<()>);

impl WriteBehind {
    /// Starts the writer. `write` writes the latest version, and may block. `what` names the data in the log.
    pub fn new(
        what: &'static str,
        write: impl Fn() -> io::Result<()> + Clone + Send + Sync + 'static,
    ) -> Self {
        let (changed, changes) = watch::channel(());
        tokio::spawn(write_loop(what, write, changes));
        Self(changed)
    }

    /// Signals that there is new data to write. Intermediate versions are skipped if the disk cannot keep up.
    pub fn changed(&self) {
        self.0.send_replace(());
    }
}

async fn write_loop(
    what: &'static str,
    write: impl Fn() -> io::Result<()> + Clone + Send + Sync + 'static,
    mut changes: watch::Receiver<()>,
) {
    while changes.changed().await.is_ok() {
        let mut is_logged = false;
        loop {
            let written = spawn_blocking(write.clone()).await;
            let written = written.unwrap_or_else(|error| Err(error.into()));
            Condition::Write.set(what, written.as_ref().err());
            let Err(error) = written else {
                break;
            };
            if !is_logged {
                warn!(%error, "cannot save {what} to disk");
                is_logged = true;
            }
            // If the data changes again, retry the write without waiting for the rest of the delay.
            if let Ok(Err(_)) = timeout(RETRY, changes.changed()).await {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
        mpsc,
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_newest_version_is_written_after_a_disk_stall() {
        let newest = Arc::new(AtomicU32::new(0));
        let (begin, mut begun) = tokio::sync::mpsc::channel(1);
        let (end, ended) = mpsc::channel::<io::Result<()>>();
        let version = newest.clone();
        let ended = Arc::new(Mutex::new(ended));
        let copy = WriteBehind::new("the number", move || {
            let _ = begin.try_send(version.load(Ordering::Relaxed));
            ended.lock().unwrap().recv().unwrap_or(Ok(()))
        });
        let change = |number| {
            newest.store(number, Ordering::Relaxed);
            copy.changed();
        };
        change(1);
        assert_eq!(begun.recv().await, Some(1));
        change(2);
        change(3);
        end.send(Ok(())).unwrap();
        assert_eq!(begun.recv().await, Some(3));
        // A write to a full disk is retried, with the same version or a newer one.
        for number in [3, 4] {
            if number > 3 {
                change(number);
            }
            end.send(Err(io::ErrorKind::StorageFull.into())).unwrap();
            assert_eq!(begun.recv().await, Some(number));
        }
    }
}
