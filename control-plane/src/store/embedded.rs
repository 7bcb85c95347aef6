//! The embedded store. One thread owns the database, handles requests in order, and groups concurrent commits into one
//! flush. A commit is not visible, even to reads, until it is on disk.
//!
//! If the files are deleted while the store is open, the thread holds the only copy, in unlinked files. It then rejects
//! commits, keeps serving reads, and rewrites the store as soon as a directory is available.

mod database;

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};
use tracing::{error, info, warn};

use self::database::{Database, Failure, file_check::FileState};
use super::{
    Change, CommitOutcome, Condition, Item, Page, StoreError, WATCH_QUEUE_MAX, WatchEvent, deliver,
};

/// Size of the store thread's request queue. Callers wait when it is full.
const QUEUE_MAX: usize = 256;
/// Maximum number of requests between two flushes, which bounds how long a commit waits for its flush.
const GROUP_MAX: usize = 64;
/// Maximum number of commits kept for watches that start at an earlier revision.
const HISTORY_MAX: usize = 1_024;
/// Maximum total size of the commits kept for watches that start at an earlier revision.
const HISTORY_BYTES_MAX: usize = 8 << 20;
/// Maximum number of concurrent watches. Each component of the process needs a few.
const WATCHES_MAX: usize = 64;
/// A store whose thread has been busy with one group of requests for this long is stalled.
const STALL_TIME: Duration = Duration::from_secs(10);
/// Delay before reopening a failed store.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// The embedded store. Cheap to clone; it is closed when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Embedded {
    requests: mpsc::Sender<Request>,
    write_error: watch::Receiver<Option<String>>,
    /// When the store thread began its current group of requests.
    busy_since: watch::Receiver<Option<Instant>>,
}

/// A job for the store thread. The job sends its own response.
type Request = Box<dyn FnOnce(&mut StoreThread) + Send>;

type Reply<T> = oneshot::Sender<Result<T, StoreError>>;

impl Embedded {
    /// Opens the store in `dir` and starts the store thread. Blocks.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let database = Database::open_or_create(dir)?;
        let (sender, requests) = mpsc::channel(QUEUE_MAX);
        let (error_sender, write_error) = watch::channel(None);
        let (busy_sender, busy_since) = watch::channel(None);
        let store = StoreThread {
            write_error: error_sender,
            data_dir_error: None,
            history: History::new(database.revision()),
            database: Some(database),
            dir: dir.to_owned(),
            failed_at: None,
            unsaved: Vec::new(),
            watchers: Vec::new(),
        };
        thread::Builder::new()
            .name("store".into())
            .spawn(move || store.run(requests, &busy_sender))?;
        Ok(Self {
            requests: sender,
            write_error,
            busy_since,
        })
    }

    /// Returns the reason, if any, why commits are currently rejected.
    pub(super) fn write_error(&self) -> Option<String> {
        let is_stalled =
            (*self.busy_since.borrow()).is_some_and(|since| since.elapsed() > STALL_TIME);
        let stall =
            || "the disk of the store is stalled: writes neither complete nor fail".to_owned();
        is_stalled
            .then(stall)
            .or_else(|| self.write_error.borrow().clone())
    }

    /// Checks whether commits are possible, and rewrites the store if its files are gone. `data_dir_error` is the
    /// reason the data directory is unavailable, if it is.
    pub(super) async fn check_files(
        &self,
        data_dir_error: Option<String>,
    ) -> Result<(), StoreError> {
        self.call(move |store, reply| {
            store.flush();
            store.check_files(data_dir_error);
            drop(reply.send(Ok(())));
        })
        .await
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Item>, StoreError> {
        let key = key.to_owned();
        self.read(move |db| db.get(&key)).await
    }

    pub(super) async fn list(
        &self,
        prefix: &str,
        limit: usize,
        after: Option<&str>,
    ) -> Result<Page, StoreError> {
        let prefix = prefix.to_owned();
        let after = after.map(str::to_owned);
        self.read(move |db| db.list(&prefix, limit, after.as_deref()))
            .await
    }

    pub(super) async fn since(
        &self,
        prefix: &str,
        revision: u64,
        limit: usize,
    ) -> Result<Page, StoreError> {
        let prefix = prefix.to_owned();
        self.read(move |db| db.since(&prefix, revision, limit))
            .await
    }

    pub(super) async fn commit(
        &self,
        conditions: Vec<Condition>,
        changes: Vec<Change>,
    ) -> Result<CommitOutcome, StoreError> {
        self.call(move |store, reply| store.commit(conditions, changes, reply))
            .await
    }

    pub(super) async fn watch(
        &self,
        prefix: &str,
        from: u64,
    ) -> Result<mpsc::Receiver<WatchEvent>, StoreError> {
        let prefix = prefix.to_owned();
        self.call(move |store, reply| {
            store.flush();
            drop(reply.send(store.watch(prefix, from)));
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Database) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, StoreError> {
        // Sending fails if the caller has stopped waiting, which is fine.
        self.call(move |store, reply| drop(reply.send(store.read(read))))
            .await
    }

    async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut StoreThread, Reply<T>) + Send + 'static,
    ) -> Result<T, StoreError> {
        let gone = || StoreError::Failed("the store thread has exited".into());
        let (reply, replied) = oneshot::channel();
        let request: Request = Box::new(move |store| work(store, reply));
        let sent = self.requests.send(request).await;
        sent.map_err(|_| gone())?;
        replied.await.map_err(|_| gone())?
    }
}

/// The state of the store thread.
struct StoreThread {
    /// The open database; `None` after a failure.
    database: Option<Database>,
    dir: PathBuf,
    failed_at: Option<Instant>,
    /// The reason commits are currently rejected, if they are.
    write_error: watch::Sender<Option<String>>,
    /// The reason the data directory is unavailable, if it is.
    data_dir_error: Option<String>,
    history: History,
    /// Commits that are not on disk yet.
    unsaved: Vec<PendingCommit>,
    watchers: Vec<Watcher>,
}

struct PendingCommit {
    committed: CommitOutcome,
    changes: Vec<Change>,
    reply: Reply<CommitOutcome>,
}

struct Watcher {
    prefix: String,
    events: mpsc::Sender<WatchEvent>,
}

impl StoreThread {
    fn run(
        mut self,
        mut requests: mpsc::Receiver<Request>,
        busy_since: &watch::Sender<Option<Instant>>,
    ) {
        while let Some(first) = requests.blocking_recv() {
            busy_since.send_replace(Some(Instant::now()));
            self.reopen();
            let mut next = Some(first);
            let mut taken = 0;
            while let Some(request) = next {
                request(&mut self);
                taken += 1;
                next = (taken < GROUP_MAX)
                    .then(|| requests.try_recv().ok())
                    .flatten();
            }
            self.flush();
            busy_since.send_replace(None);
        }
        if let Some(database) = self.database {
            database.close();
        }
    }

    fn read<T>(
        &mut self,
        read: impl FnOnce(&Database) -> Result<T, Failure>,
    ) -> Result<T, StoreError> {
        self.flush();
        let database = self.database.as_ref();
        let done = read(database.ok_or_else(|| self.unavailable())?);
        done.map_err(|failure| self.fail(failure))
    }

    fn commit(
        &mut self,
        conditions: Vec<Condition>,
        changes: Vec<Change>,
        reply: Reply<CommitOutcome>,
    ) {
        self.check();
        let is_durable = self.write_error.borrow().is_none();
        let Some(database) = self.database.as_mut().filter(|_| is_durable) else {
            return drop(reply.send(Err(self.unavailable())));
        };
        match database.commit(&conditions, &changes) {
            Ok((CommitOutcome::Conflict, _)) => {
                // The conflicting commit may not be on disk yet, so flush first.
                self.flush();
                drop(reply.send(Ok(CommitOutcome::Conflict)));
            }
            Ok((committed, changed)) => self.unsaved.push(PendingCommit {
                committed,
                changes: if changed { changes } else { Vec::new() },
                reply,
            }),
            Err(failure) => {
                let error = self.fail(failure);
                drop(reply.send(Err(error)));
            }
        }
    }

    /// Flushes pending commits, then notifies the watchers and responds to the callers.
    fn flush(&mut self) {
        if self.unsaved.is_empty() {
            return;
        }
        let Some(database) = &self.database else {
            return self.unsaved.clear();
        };
        if let Err(failure) = database.flush() {
            self.fail(failure);
            return;
        }
        if database.file_state() != FileState::InPlace {
            // The flush went to a file that a restart would not find. Reads now show these commits, so reset watches.
            self.history = History::new(database.revision());
            self.check();
            let error = self.unavailable();
            return self.reset(&error);
        }
        for unsaved in std::mem::take(&mut self.unsaved) {
            let committed = unsaved.committed;
            let changes = unsaved.changes;
            if let CommitOutcome::At(revision) = committed
                && !changes.is_empty()
            {
                self.watchers
                    .retain(|watcher| watcher.notify(revision, &changes));
                self.history.push(revision, changes);
            }
            drop(unsaved.reply.send(Ok(committed)));
        }
    }

    fn watch(
        &mut self,
        prefix: String,
        from: u64,
    ) -> Result<mpsc::Receiver<WatchEvent>, StoreError> {
        if self.database.is_none() {
            return Err(self.unavailable());
        }
        self.watchers.retain(|watcher| !watcher.events.is_closed());
        if self.watchers.len() >= WATCHES_MAX {
            let reason = format!("the limit of {WATCHES_MAX} watches is reached");
            return Err(StoreError::Refused(reason));
        }
        // Reserve one extra slot, so that `WatchEvent::Reset` can be sent to a watcher whose queue is full.
        let (events, watch) = mpsc::channel(WATCH_QUEUE_MAX + 1);
        let watcher = Watcher { prefix, events };
        let is_known = (self.history.complete_after..=self.history.revision).contains(&from);
        let mut missed = self
            .history
            .commits
            .iter()
            .filter(|(revision, _)| *revision > from);
        if !is_known {
            drop(watcher.events.try_send(WatchEvent::Reset));
        } else if missed.all(|(revision, changes)| watcher.notify(*revision, changes)) {
            self.watchers.push(watcher);
        }
        Ok(watch)
    }

    /// Closes the database after a failure. Unflushed commits may or may not survive reopening, so all watchers are
    /// reset.
    fn fail(&mut self, failure: Failure) -> StoreError {
        let failed = StoreError::Failed(failure.to_string());
        if let Some(database) = self.database.take() {
            database.close();
        }
        self.failed_at = Some(Instant::now());
        self.report(Some(format!("{failure}; the store is being reopened")));
        self.reset(&failed);
        failed
    }

    /// Fails the commits that are not on disk, and ends all watches.
    fn reset(&mut self, error: &StoreError) {
        for unsaved in self.unsaved.drain(..) {
            drop(unsaved.reply.send(Err(error.clone())));
        }
        for watcher in self.watchers.drain(..) {
            drop(watcher.events.try_send(WatchEvent::Reset));
        }
    }

    /// Checks whether a commit would be durable, and publishes the result.
    fn check(&self) {
        if let Some(database) = &self.database {
            let data_dir_error = self.data_dir_error.clone();
            self.report(data_dir_error.or_else(|| database.write_error()));
        }
    }

    /// Publishes the reason commits are rejected; `None` means that they are accepted.
    fn report(&self, write_error: Option<String>) {
        let is_changed = self.write_error.send_if_modified(|last| {
            let is_changed = *last != write_error;
            last.clone_from(&write_error);
            is_changed
        });
        match write_error {
            _ if !is_changed => {}
            Some(reason) => error!(reason, "store is rejecting writes"),
            None => info!("store is accepting writes again"),
        }
    }

    fn unavailable(&self) -> StoreError {
        let reason = self.write_error.borrow().clone();
        StoreError::Failed(reason.unwrap_or_else(|| "the store is being reopened".into()))
    }

    /// See [`Embedded::check_files`].
    fn check_files(&mut self, data_dir_error: Option<String>) {
        self.data_dir_error = data_dir_error;
        if let Some(database) = &self.database
            && self.data_dir_error.is_none()
            && database.file_state() == FileState::Gone
        {
            match database.rewrite() {
                Ok(rewritten) => {
                    let dir = self.dir.display();
                    warn!(%dir, "store files disappeared from the disk; rewrote them");
                    if let Some(gone) = self.database.replace(rewritten) {
                        gone.close();
                    }
                }
                Err(failure) => {
                    let dir = self.dir.display();
                    let reason =
                        format!("{dir} is gone from the disk, and cannot be rewritten: {failure}");
                    return self.report(Some(reason));
                }
            }
        }
        self.check();
    }

    fn reopen(&mut self) {
        let Some(failed_at) = self.failed_at else {
            return;
        };
        if failed_at.elapsed() < REOPEN_DELAY {
            return;
        }
        match Database::reopen(&self.dir, self.history.revision) {
            Ok(database) => {
                info!(revision = database.revision(), "store reopened");
                self.history = History::new(database.revision());
                self.database = Some(database);
                self.failed_at = None;
                self.check();
            }
            Err(error) => {
                self.report(Some(format!("cannot reopen the store: {error}")));
                self.failed_at = Some(Instant::now());
            }
        }
    }
}

impl Watcher {
    /// Sends the watcher the changes under its prefix. Returns false if the watch has ended.
    fn notify(&self, revision: u64, changes: &[Change]) -> bool {
        let below = changes
            .iter()
            .filter(|change| change.key().starts_with(&self.prefix));
        let changes: Vec<_> = below.cloned().collect();
        if changes.is_empty() {
            return !self.events.is_closed();
        }
        deliver(&self.events, WatchEvent::Commit { revision, changes })
    }
}

/// Recent commits, for watches that start at an earlier revision.
struct History {
    commits: VecDeque<(u64, Vec<Change>)>,
    bytes: usize,
    /// The history holds every commit after this revision.
    complete_after: u64,
    revision: u64,
}

impl History {
    fn new(revision: u64) -> Self {
        Self {
            commits: VecDeque::new(),
            bytes: 0,
            complete_after: revision,
            revision,
        }
    }

    fn push(&mut self, revision: u64, changes: Vec<Change>) {
        self.revision = revision;
        self.bytes += bytes(&changes);
        self.commits.push_back((revision, changes));
        while self.commits.len() > HISTORY_MAX || self.bytes > HISTORY_BYTES_MAX {
            let Some((revision, changes)) = self.commits.pop_front() else {
                break;
            };
            self.bytes -= bytes(&changes);
            self.complete_after = revision;
        }
    }
}

fn bytes(changes: &[Change]) -> usize {
    changes.iter().map(Change::bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_that_never_ends_is_reported_as_a_stall_until_it_does() {
        let dir = tempfile::tempdir().unwrap();
        let store = Embedded::open(&dir.path().join("store")).unwrap();
        let (release, released) = oneshot::channel::<()>();
        let blocking: Request = Box::new(|_| drop(released.blocking_recv()));
        store.requests.send(blocking).await.unwrap();
        let mut busy = store.busy_since.clone();
        busy.wait_for(Option::is_some).await.unwrap();
        tokio::time::sleep(STALL_TIME).await;
        assert!(store.write_error().unwrap().contains("stalled"));
        drop(release);
        busy.wait_for(Option::is_none).await.unwrap();
        assert_eq!(store.write_error(), None);
    }
}
