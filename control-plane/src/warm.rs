//! Cache warming: jobs that make edges fetch URLs ahead of demand.
//!
//! The control plane pushes batches of URLs and reads the results. Edges keep no job state, so an edge restart loses
//! nothing, and closing the connection cancels the batch. The control plane saves a job before acknowledging it, and
//! saves each node's progress within `SAVE_INTERVAL`. After a restart of either side the job resumes from there; a URL
//! that is requested again is a cache hit.
//!
//! A job's edges are fixed when it is accepted. An edge that is offline gets its URLs when it returns, unless the job
//! has expired.

pub(crate) mod job;
mod push;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use membership::node::{NodeId, Phase};
use runtime::{
    clock::{Clock, millis},
    conditions::Condition,
    sync::locked,
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep},
};
use tracing::{info, warn};
use wire::{WarmBatch, WarmState, WarmStatus};

use self::job::{Job, NodeProgress};
use crate::{
    nodes::{edge_client::EdgeClient, topology::Topology},
    store::data_dir::DataDir,
};

/// Maximum number of running jobs. Each holds a connection to each of its edges.
pub(crate) const RUNNING_MAX: usize = 16;
/// Maximum number of jobs kept. The oldest finished jobs are dropped first.
pub(crate) const JOBS_MAX: usize = 64;
/// Time after which a job expires. An edge that was offline for longer has more urgent work.
pub(crate) const LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Interval between progress saves. After a crash, edges recheck the URLs of the last interval.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Initial retry delay after an edge fails a batch; doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

const PREFIX: &str = "warm-";
const JOB_SUFFIX: &str = ".json";
const PROGRESS_SUFFIX: &str = ".progress.json";

/// All warming jobs. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Warming(Arc<Inner>);

struct Inner {
    dir: Arc<DataDir>,
    clock: Clock,
    jobs: Mutex<BTreeMap<String, Arc<Record>>>,
    /// Wakes [`Warming::run`] for a new job.
    job_added: Notify,
}

/// A job with its state.
struct Record {
    job: Job,
    state: watch::Sender<WarmState>,
    run: Mutex<Run>,
}

#[derive(Default)]
struct Run {
    nodes: BTreeMap<NodeId, NodeProgress>,
    errors: BTreeMap<NodeId, String>,
    /// Whether [`Warming::run`] must not start the job, because it is already running or not saved yet.
    is_claimed: bool,
    /// Whether there is progress to save.
    is_unsaved: bool,
}

/// The saved state and progress of a job.
#[derive(Serialize, Deserialize)]
struct SavedProgress {
    state: WarmState,
    nodes: BTreeMap<NodeId, NodeProgress>,
}

/// The reason a job is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JobError {
    #[error("{RUNNING_MAX} jobs are running: wait for one to end, or cancel one")]
    TooMany,
    #[error("cannot save the job: {0}")]
    Disk(io::Error),
}

impl Warming {
    /// Loads the jobs from the data directory. Damaged files are moved aside. Blocks.
    pub(crate) fn open(dir: Arc<DataDir>, clock: Clock) -> io::Result<Self> {
        let mut jobs = BTreeMap::new();
        for name in dir.names()? {
            let id = name
                .strip_prefix(PREFIX)
                .and_then(|rest| rest.strip_suffix(JOB_SUFFIX))
                .filter(|id| !id.contains('.'));
            let Some(id) = id else { continue };
            let Some(job) = parsed::<Job>(&dir, &name)? else {
                continue;
            };
            let saved = parsed::<SavedProgress>(&dir, &progress_file(id))?;
            jobs.insert(id.to_owned(), Arc::new(Record::new(job, saved)));
        }
        Ok(Self(Arc::new(Inner {
            dir,
            clock,
            jobs: Mutex::new(jobs),
            job_added: Notify::new(),
        })))
    }

    /// Creates a job for these URLs and nodes. The job is durable when this returns.
    pub(crate) async fn create(
        &self,
        site: String,
        urls: Vec<String>,
        nodes: Vec<NodeId>,
    ) -> Result<WarmStatus, JobError> {
        let now = self.0.clock.unix_ms();
        let (record, forgotten) = {
            let mut jobs = locked(&self.0.jobs);
            if jobs.values().filter(|record| record.is_running()).count() >= RUNNING_MAX {
                return Err(JobError::TooMany);
            }
            let forgotten = forget_oldest(&mut jobs);
            // Two jobs created in the same millisecond get different IDs.
            let id = (now..)
                .map(|number| format!("{number:x}"))
                .find(|id| !jobs.contains_key(id))
                .expect("the number of jobs is bounded, so an ID is free");
            let job = Job {
                id: id.clone(),
                site,
                urls,
                nodes,
                taken_at: now,
                expires_at: now + millis(LIFETIME),
            };
            let record = Arc::new(Record::new(job, None));
            // The job must not start before it is saved.
            record.run().is_claimed = true;
            jobs.insert(id, record.clone());
            (record, forgotten)
        };
        let written = self.blocking({
            let record = record.clone();
            move |dir| {
                for id in forgotten {
                    remove(dir, &id);
                }
                write(dir, &job_file(&record.job.id), &record.job)
            }
        });
        if let Err(error) = written.await {
            locked(&self.0.jobs).remove(&record.job.id);
            return Err(JobError::Disk(error));
        }
        let id = &record.job.id;
        let site = &record.job.site;
        info!(%id, %site, urls = record.job.urls.len(), nodes = record.job.nodes.len(), "warming job accepted");
        record.run().is_claimed = false;
        self.0.job_added.notify_one();
        Ok(record.status())
    }

    /// Returns the status of the job `id`.
    pub(crate) fn status(&self, id: &str) -> Option<WarmStatus> {
        Some(self.record(id)?.status())
    }

    /// Returns the status of all jobs, newest first, without their lists of failed URLs.
    pub(crate) fn statuses(&self) -> Vec<WarmStatus> {
        let mut all: Vec<_> = locked(&self.0.jobs)
            .values()
            .map(|record| record.status())
            .collect();
        all.sort_by_key(|status| std::cmp::Reverse(status.taken_at));
        let nodes = all.iter_mut().flat_map(|status| &mut status.nodes);
        nodes.for_each(|node| node.failures.clear());
        all
    }

    /// Cancels a job unless it has ended. Edges finish the fetches they have started. On success the cancellation is
    /// durable; on an error it was not saved, and the job may run again after a restart.
    pub(crate) async fn cancel(&self, id: &str) -> io::Result<Option<WarmStatus>> {
        let Some(record) = self.record(id) else {
            return Ok(None);
        };
        record.end(WarmState::Cancelled);
        self.save(&record).await?;
        Ok(Some(record.status()))
    }

    /// Runs all jobs and saves their progress, until the future is dropped.
    pub(crate) async fn run(self, topology: watch::Receiver<Arc<Topology>>, edges: EdgeClient) {
        let mut work = JoinSet::new();
        let mut ticks = interval(SAVE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.0.job_added.notified() => {}
                _ = ticks.tick() => self.save_all().await,
            }
            while work.try_join_next().is_some() {}
            for record in self.records() {
                if record.is_running() && !std::mem::replace(&mut record.run().is_claimed, true) {
                    work.spawn(drive(record, topology.clone(), edges.clone()));
                }
            }
        }
    }

    /// Saves all unsaved progress.
    pub(crate) async fn save_all(&self) {
        for record in self.records() {
            if let Err(error) = self.save(&record).await {
                Condition::Write.occur("warming jobs", &error);
                warn!(id = record.job.id, %error, "cannot save the progress of a warming job");
            }
        }
    }

    /// Rewrites the files of all jobs after they have disappeared.
    pub(crate) async fn rewrite_files(&self) -> io::Result<()> {
        for record in self.records() {
            // Write only the job file here; the next periodic save writes the job's progress file.
            record.run().is_unsaved = true;
            self.blocking(move |dir| write(dir, &job_file(&record.job.id), &record.job))
                .await?;
        }
        Ok(())
    }

    async fn save(&self, record: &Arc<Record>) -> io::Result<()> {
        let Some(saved) = record.unsaved() else {
            return Ok(());
        };
        let file = progress_file(&record.job.id);
        let written = self.blocking(move |dir| write(dir, &file, &saved)).await;
        if written.is_err() {
            record.run().is_unsaved = true;
        }
        written
    }

    async fn blocking(
        &self,
        work: impl FnOnce(&DataDir) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let dir = self.0.dir.clone();
        runtime::task::spawn_blocking(move || work(&dir))
            .await
            .map_err(io::Error::other)?
    }

    fn records(&self) -> Vec<Arc<Record>> {
        locked(&self.0.jobs).values().cloned().collect()
    }

    fn record(&self, id: &str) -> Option<Arc<Record>> {
        locked(&self.0.jobs).get(id).cloned()
    }
}

runtime::debug_by_name!(Warming);

impl Record {
    fn new(job: Job, saved: Option<SavedProgress>) -> Self {
        let saved = saved.unwrap_or(SavedProgress {
            state: WarmState::Running,
            nodes: BTreeMap::new(),
        });
        let run = Run {
            nodes: saved.nodes,
            ..Run::default()
        };
        Self {
            job,
            state: watch::Sender::new(saved.state),
            run: Mutex::new(run),
        }
    }

    fn run(&self) -> MutexGuard<'_, Run> {
        locked(&self.run)
    }

    fn is_running(&self) -> bool {
        *self.state.borrow() == WarmState::Running
    }

    /// Ends the job with `state`, unless it has already ended.
    fn end(&self, state: WarmState) {
        let ends = self.state.send_if_modified(|now| {
            let ends = *now == WarmState::Running;
            if ends {
                *now = state;
            }
            ends
        });
        if ends {
            let mut run = self.run();
            run.errors.clear();
            run.is_unsaved = true;
            info!(id = self.job.id, ?state, "warming job ended");
        }
    }

    fn set_error(&self, node: &NodeId, error: Option<String>) {
        let mut run = self.run();
        match error {
            Some(error) if self.is_running() => run.errors.insert(node.clone(), error),
            _ => run.errors.remove(node),
        };
    }

    /// Returns the state to save, if it has changed since the last call.
    fn unsaved(&self) -> Option<SavedProgress> {
        let mut run = self.run();
        std::mem::take(&mut run.is_unsaved).then(|| SavedProgress {
            state: *self.state.borrow(),
            nodes: run.nodes.clone(),
        })
    }

    fn status(&self) -> WarmStatus {
        let job = &self.job;
        let run = self.run();
        let nodes = job.nodes.iter().map(|node| {
            let error = run.errors.get(node).cloned();
            let progress = run.nodes.get(node).cloned().unwrap_or_default();
            progress.status(node.clone(), error)
        });
        WarmStatus {
            id: job.id.clone(),
            site: job.site.clone(),
            state: *self.state.borrow(),
            urls: job.urls.len(),
            taken_at: job.taken_at,
            expires_at: job.expires_at,
            nodes: nodes.collect(),
        }
    }
}

/// Runs one job until it ends.
async fn drive(record: Arc<Record>, topology: watch::Receiver<Arc<Topology>>, edges: EdgeClient) {
    let left_ms = record.job.expires_at.saturating_sub(edges.clock.unix_ms());
    let mut nodes = JoinSet::new();
    for node in record.job.nodes.clone() {
        nodes.spawn(serve(record.clone(), node, topology.clone(), edges.clone()));
    }
    let all = async { while nodes.join_next().await.is_some() {} };
    let mut state = record.state.subscribe();
    let ends = tokio::select! {
        biased;
        _ = state.wait_for(|state| *state != WarmState::Running) => return,
        () = all => WarmState::Done,
        () = sleep(Duration::from_millis(left_ms)) => WarmState::Expired,
    };
    record.end(ends);
}

/// Sends one node the URLs of a job, batch by batch.
async fn serve(
    record: Arc<Record>,
    node: NodeId,
    mut topology: watch::Receiver<Arc<Topology>>,
    edges: EdgeClient,
) {
    let mut delay = RETRY_MIN;
    let urls = &record.job.urls;
    loop {
        let next = {
            let mut run = record.run();
            run.nodes.entry(node.clone()).or_default().next(urls.len())
        };
        if next.is_empty() {
            return record.set_error(&node, None);
        }
        let Some(at) = address(&topology.borrow(), &node) else {
            record.set_error(
                &node,
                Some("is not ready, or not in the cluster now".into()),
            );
            // The topology channel closes only when the process is about to exit.
            if topology.changed().await.is_err() {
                return;
            }
            continue;
        };
        let batch = WarmBatch {
            site: record.job.site.clone(),
            urls: next.iter().map(|index| urls[*index].clone()).collect(),
        };
        let mut has_progress = false;
        let pushed = push::push(&edges, &node, &at, &batch, |step| {
            let Some(index) = next.get(step.url).copied() else {
                return;
            };
            let mut run = record.run();
            let progress = run.nodes.entry(node.clone()).or_default();
            if progress.record_result(index, &urls[index], step.result) {
                run.is_unsaved = true;
                has_progress = true;
                run.errors.remove(&node);
            }
        });
        let pushed = pushed.await;
        if has_progress {
            delay = RETRY_MIN;
        }
        let error = match pushed {
            Ok(()) if has_progress => continue,
            Ok(()) => "returned no results".to_owned(),
            Err(error) => error,
        };
        record.set_error(&node, Some(error));
        sleep(delay).await;
        delay = (delay * 2).min(RETRY_MAX);
    }
}

/// Drops the oldest finished jobs to make room for a new one. Returns their IDs.
fn forget_oldest(jobs: &mut BTreeMap<String, Arc<Record>>) -> Vec<String> {
    let mut forgotten = Vec::new();
    while jobs.len() >= JOBS_MAX {
        let ended = jobs.values().filter(|record| !record.is_running());
        let Some(oldest) = ended.min_by_key(|record| record.job.taken_at) else {
            break;
        };
        let id = oldest.job.id.clone();
        jobs.remove(&id);
        forgotten.push(id);
    }
    forgotten
}

/// Returns the address of the peer listener of `node`, if the node is ready.
fn address(topology: &Topology, id: &NodeId) -> Option<String> {
    let node = topology.live_node(id)?;
    (node.phase == Phase::Ready && !node.peer.is_empty()).then(|| node.peer.clone())
}

fn job_file(id: &str) -> String {
    format!("{PREFIX}{id}{JOB_SUFFIX}")
}

fn progress_file(id: &str) -> String {
    format!("{PREFIX}{id}{PROGRESS_SUFFIX}")
}

fn parsed<T: for<'de> Deserialize<'de>>(dir: &DataDir, name: &str) -> io::Result<Option<T>> {
    let Some(bytes) = dir.read(name)? else {
        return Ok(None);
    };
    match serde_json::from_slice(&bytes) {
        Ok(parsed) => Ok(Some(parsed)),
        Err(error) => {
            let aside = dir.set_aside(name)?;
            warn!(%error, aside = %aside.display(), "warming job file is damaged; moved it aside");
            Ok(None)
        }
    }
}

fn write(dir: &DataDir, name: &str, what: &impl Serialize) -> io::Result<()> {
    dir.write(name, &serde_json::to_vec(what)?)
}

/// Removes a job's files. The progress file goes last, or a crash in between would restart the job.
fn remove(dir: &DataDir, id: &str) {
    let removed = dir
        .remove(&job_file(id))
        .and_then(|()| dir.remove(&progress_file(id)));
    if let Err(error) = removed {
        warn!(id, %error, "cannot remove the files of a warming job");
    }
}
