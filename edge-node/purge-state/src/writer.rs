//! The two threads that apply purges to the table and write them to disk, in groups, and their job queue.

use std::{
    io, mem,
    sync::{
        PoisonError, Weak,
        atomic::Ordering,
        mpsc::{TrySendError, sync_channel},
    },
    thread,
};

use purge::{LogRange, Position, Record, Step};
use runtime::{conditions::Condition, timer::TimeLimit};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};
use tracing::warn;

use super::{
    ApplyError, Purges, Shared,
    journal::{Frame, Journal},
};

/// Maximum number of batches waiting to be applied to the purge table, each at most one page of the log. When the queue
/// is full, the sender waits.
pub(super) const JOBS_MAX: usize = 64;
/// Maximum number of applied groups of purge batches waiting for the disk. Further ones are not acknowledged, and the
/// whole table is written afterwards.
pub(super) const UNWRITTEN_MAX: usize = 64;
/// Maximum number of purge batches that are applied and written to disk together.
const GROUP_MAX: usize = 256;
/// How long a pull waits until its records are on disk.
const PULLED_WAIT_MAX: TimeLimit = TimeLimit::from_secs(1);

/// A batch of purge records to apply to the table and write to disk.
pub(super) struct Job {
    records: Vec<Record>,
    range: Option<LogRange>,
    /// Whether this is the last write, because another process is taking over the files.
    closes: bool,
    done: oneshot::Sender<Result<Position, ApplyError>>,
}

impl Purges {
    /// Applies records. `range` is a log range in which no record is missing. Once they are on disk, returns the
    /// log position up to which this node has every record. Completes even if this future is dropped.
    ///
    /// # Errors
    ///
    /// The records are in effect, but may be lost in a restart.
    pub async fn apply(
        &self,
        records: Vec<Record>,
        range: Option<LogRange>,
    ) -> Result<Position, ApplyError> {
        self.submit(records, range, false).await
    }

    /// Applies pulled records. If the disk is stalled, returns after a short timeout: the records are in effect by
    /// then.
    ///
    /// # Errors
    ///
    /// As [`Self::apply`].
    pub async fn apply_pulled(
        &self,
        records: Vec<Record>,
        range: Option<LogRange>,
    ) -> Result<(), ApplyError> {
        match timeout(PULLED_WAIT_MAX.get(), self.apply(records, range)).await {
            Ok(applied) => applied.map(drop),
            Err(_) => Ok(()),
        }
    }

    /// Writes everything to disk again if its files are gone.
    ///
    /// # Errors
    ///
    /// The files could not be written.
    pub async fn rewrite_all(&self) -> Result<(), ApplyError> {
        let marked = self.shared.marker.rewrite().await;
        marked.map_err(|error| ApplyError::Disk(error.to_string()))?;
        match self.submit(Vec::new(), None, false).await {
            Ok(_) | Err(ApplyError::Stopping) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Releases the files to another process. Later purges take effect on this node, but are not acknowledged.
    pub async fn release(&self) {
        self.shared.is_released.store(true, Ordering::Release);
        // When the node is about to stop, there is nothing to close.
        let _ = self.submit(Vec::new(), None, true).await;
    }

    /// Queues a [`Job`], and waits until it is written.
    async fn submit(
        &self,
        records: Vec<Record>,
        range: Option<LogRange>,
        closes: bool,
    ) -> Result<Position, ApplyError> {
        let (done, applied) = oneshot::channel();
        let job = Job {
            records,
            range,
            closes,
            done,
        };
        self.shared
            .jobs
            .send(job)
            .await
            .map_err(|_| ApplyError::Stopping)?;
        applied.await.map_err(|_| ApplyError::Stopping)?
    }
}

/// Batches whose records are in the table, and the frames to write for them.
struct AppliedGroup {
    jobs: Vec<Job>,
    frames: Vec<Frame>,
    /// The log position that the table reached with these batches.
    position: Position,
    /// Whether earlier frames were dropped, because the disk was stalled.
    is_behind: bool,
}

/// Starts two threads: one applies records to the table, and the other writes them. So purges take effect even if the
/// disk is stalled.
pub(super) fn start(
    shared: Weak<Shared>,
    mut journal: Journal,
    mut waiting: mpsc::Receiver<Job>,
) -> io::Result<()> {
    let (write, unwritten) = sync_channel::<AppliedGroup>(UNWRITTEN_MAX);
    let writes_for = shared.clone();
    let writing = move || {
        while let Ok(mut group) = unwritten.recv() {
            while group.jobs.len() < GROUP_MAX
                && let Ok(next) = unwritten.try_recv()
            {
                group.jobs.extend(next.jobs);
                group.frames.extend(next.frames);
                group.position = next.position;
                group.is_behind |= next.is_behind;
            }
            let Some(shared) = writes_for.upgrade() else {
                return;
            };
            shared.write(&mut journal, group);
        }
    };
    // The applying thread holds no sender for its job queue, so it ends when the last `Purges` handle is dropped. The
    // writing thread then ends too.
    let applying = move || {
        let mut is_behind = false;
        while let Some(first) = waiting.blocking_recv() {
            let mut group = vec![first];
            while group.len() < GROUP_MAX
                && let Ok(next) = waiting.try_recv()
            {
                group.push(next);
            }
            let Some(shared) = shared.upgrade() else {
                return;
            };
            let group = AppliedGroup {
                is_behind,
                ..shared.apply(group)
            };
            // The last write before a handover must not be dropped, because the successor process reads the files.
            let is_last = group.jobs.iter().any(|job| job.closes);
            let sent = if is_last {
                write.send(group).map_err(TrySendError::from)
            } else {
                write.try_send(group)
            };
            is_behind = match sent {
                Ok(()) => false,
                Err(TrySendError::Full(group)) => {
                    shared.report(group.jobs, &Err("the disk is stalled".to_owned()));
                    true
                }
                Err(TrySendError::Disconnected(_)) => return,
            };
        }
    };
    let thread = |name: &str| thread::Builder::new().name(name.into());
    thread("purges-disk").spawn(writing).map(drop)?;
    thread("purges").spawn(applying).map(drop)
}

impl Shared {
    /// Puts the records of a group of batches into the table.
    fn apply(&self, mut jobs: Vec<Job>) -> AppliedGroup {
        let sites = self.sites.load();
        let mut frames = Vec::new();
        for job in &mut jobs {
            for record in &job.records {
                let step = Step::of(record, &**sites);
                let is_new = {
                    let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
                    table.apply(&step)
                };
                if is_new {
                    self.generation.fetch_add(1, Ordering::Release);
                    self.counts.add(record);
                    frames.push(Frame::Step(step));
                }
            }
            if let Some(range) = job.range {
                let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
                let before = table.applied();
                table.mark_complete(range);
                if table.applied() != before {
                    frames.push(Frame::Complete(range));
                }
            }
            // Peers get the records once they are on disk.
            let records = mem::take(&mut job.records);
            self.recent().add(records, job.range);
        }
        let (position, has_gap) = {
            let table = self.table();
            (table.applied(), table.has_gap())
        };
        self.just_purged().reached(position, self.clock.unix_ms());
        self.in_effect.send_replace(position);
        if has_gap {
            self.gap.notify_one();
        }
        AppliedGroup {
            jobs,
            frames,
            position,
            is_behind: false,
        }
    }

    /// Writes a group of batches, and reports to their senders.
    fn write(&self, journal: &mut Journal, group: AppliedGroup) {
        if group.is_behind {
            journal.fall_behind();
        }
        let written = journal.append(group.frames, || self.table().to_bytes());
        if group.jobs.iter().any(|job| job.closes) {
            journal.close();
        }
        let written = written.map(|()| group.position);
        if let Ok(position) = written {
            self.applied.send_replace(position);
        }
        self.report(group.jobs, &written.map_err(|error| error.to_string()));
    }

    /// Sends the result to the senders of these batches: the log position reached on disk, or the write error.
    fn report(&self, jobs: Vec<Job>, written: &Result<Position, String>) {
        Condition::Write.set("purges", written.as_ref().err());
        let was_unwritten = self.is_unwritten.swap(written.is_err(), Ordering::Relaxed);
        // The write is retried once a second, so log only the first failure.
        if let Err(error) = written
            && !was_unwritten
        {
            warn!(%error, "cannot write purges to disk; they are in effect but not acknowledged");
        }
        for job in jobs {
            let result = written.clone().map_err(ApplyError::Disk);
            // The task that waits for the result may have ended.
            let _ = job.done.send(result);
        }
    }
}
