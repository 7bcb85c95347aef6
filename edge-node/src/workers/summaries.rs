//! Reports the traffic of this node to all control planes, every few seconds. Counts are the differences between two
//! readings of the metrics, so they are exact; top lists come from a sample of the records.
//!
//! Summaries that a control plane has not written to disk are sent again, even after a restart: the exiting process
//! leaves them in a file.

pub(crate) mod leftovers;
mod machine;
mod outbox;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use cache::Cache;
use membership::{node::NodeId, view::ClusterView};
use metrics::Metrics;
use runtime::{
    clock::Clock, conditions::Condition, sync::locked, task::spawn_blocking, timer::TimeLimit,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, warn};
use upstream::{
    Upstream,
    control_plane::{retry_after, summaries::SendSummariesError},
};
use wire::{Machine, SUMMARY_INTERVAL, Summaries, SummariesAck, Summary};

pub(crate) use self::machine::scarce_memory;
use self::{machine::CpuTimes, outbox::Outbox};
use crate::{
    telemetry::records::summary::Samples,
    trust::{TrustState, is_control_plane},
};

/// Time after each measurement over which nodes spread their reports, so that they do not all send at once.
const SPREAD_MS: u64 = 2_000;
/// Delay before retrying a control plane that does not support summaries. If it restarts, it is retried immediately.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(600);
/// How long summaries are kept for an unresponsive control plane.
const ABSENCE_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Maximum number of control planes.
const PLANES_MAX: usize = 16;
/// Maximum number of URLs per control plane.
const URLS_MAX: usize = 16;
/// Maximum number of requests to one control plane per round.
const REQUESTS_MAX: usize = 100;
/// Timeout for the last reports when this process exits.
const FINAL_REPORT_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);
/// Interval between updates of the files that hold undelivered summaries.
const FILES_EVERY: Duration = Duration::from_secs(60);

/// The parts of the node that reports need.
pub(crate) struct ReportsParts {
    pub me: NodeId,
    /// When the process started, in Unix milliseconds.
    pub run: u64,
    pub data_dir: PathBuf,
    pub clock: Clock,
    pub metrics: Arc<Metrics>,
    pub cache: Cache,
    pub upstream: Upstream,
    pub view: watch::Receiver<Arc<ClusterView>>,
    pub trust: Option<TrustState>,
    pub samples: Samples,
}

/// The traffic reporter, shared between clones.
#[derive(Clone)]
pub(crate) struct Reports {
    parts: Arc<ReportsParts>,
    state: Arc<Mutex<State>>,
    /// Locked while files are written or removed.
    files: Arc<Mutex<()>>,
}

struct State {
    /// The time of the last reading of the metrics, in Unix milliseconds.
    counted_ms: u64,
    cpu_times: CpuTimes,
    /// The outboxes by process start time; the last is this process's.
    outboxes: BTreeMap<u64, Outbox>,
    planes: BTreeMap<NodeId, Plane>,
    /// Whether another process has taken over the data directory.
    is_retired: bool,
}

/// A control plane.
struct Plane {
    /// The start time of the control plane's process.
    generation: u64,
    /// The URLs at which the control plane may respond, best first.
    urls: Vec<String>,
    is_in_flight: bool,
    failures: u32,
    /// The time of the next attempt.
    due: Instant,
    /// The time at which the control plane was last seen.
    last_seen: Instant,
}

impl Reports {
    pub(crate) fn new(parts: ReportsParts) -> Self {
        parts.samples.enable();
        let run = parts.run;
        let state = State {
            counted_ms: run,
            cpu_times: CpuTimes::default(),
            outboxes: BTreeMap::from([(run, Outbox::new(run))]),
            planes: BTreeMap::new(),
            is_retired: false,
        };
        Self {
            parts: Arc::new(parts),
            state: Arc::new(Mutex::new(state)),
            files: Arc::default(),
        }
    }

    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        let every_ms = SUMMARY_INTERVAL.as_millis() as u64;
        let spread = u64::from(blake3::hash(self.parts.me.as_str().as_bytes()).as_bytes()[0]);
        let spread = Duration::from_millis(spread * SPREAD_MS / 256);
        let mut sending = JoinSet::new();
        let mut files_due = Instant::now();
        self.with_files(|reports| reports.load_leftovers(true))
            .await;
        self.state().make_all_due();
        loop {
            let into = self.parts.clock.unix_ms() % every_ms;
            sleep(Duration::from_millis(every_ms - into)).await;
            self.with_files(|reports| {
                // After an upgrade, the previous process may have exited by now and left undelivered summaries.
                reports.load_leftovers(false);
                reports.measure();
            })
            .await;
            sleep(spread).await;
            for plane in self.due() {
                sending.spawn(self.clone().report(plane));
            }
            while sending.try_join_next().is_some() {}
            if files_due <= Instant::now() {
                files_due = Instant::now() + FILES_EVERY;
                self.with_files(|reports| reports.save_leftovers(false))
                    .await;
            }
        }
    }

    /// Sends the final reports when this process exits.
    pub(crate) async fn end(&self) {
        self.with_files(|reports| {
            reports.measure();
            let mut state = reports.state();
            let run = reports.parts.run;
            if let Some(own) = state.outboxes.get_mut(&run) {
                own.has_ended = true;
            }
            state.make_all_due();
        })
        .await;
        let mut sending = JoinSet::new();
        for plane in self.due() {
            sending.spawn(self.clone().report(plane));
        }
        let sent = timeout(FINAL_REPORT_TIMEOUT.get(), async {
            while sending.join_next().await.is_some() {}
        });
        if sent.await.is_err() {
            debug!("timed out sending the last traffic summaries; they will be sent later");
        }
        self.with_files(|reports| reports.save_leftovers(true))
            .await;
    }

    /// Hands the data directory over to another process. This process keeps reporting its own traffic.
    pub(crate) async fn retire(&self) {
        self.with_files(|reports| {
            let _files = reports.files.lock();
            reports.state().is_retired = true;
            let runs: Vec<u64> = reports.state().outboxes.keys().copied().collect();
            for run in runs {
                // Remove the summary file, or the successor process would report the same traffic too.
                reports.remove(run);
            }
        })
        .await;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// Runs blocking work on the blocking thread pool.
    async fn with_files(&self, work: impl FnOnce(&Self) + Send + 'static) {
        let reports = self.clone();
        // The task is aborted only when the process ends.
        let _ = spawn_blocking(move || work(&reports)).await;
    }

    /// Creates a summary of the traffic since the last measurement.
    fn measure(&self) {
        let parts = &self.parts;
        let mut cpu_times = self.state().cpu_times;
        let machine = Machine {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started_at: parts.run,
            objects: parts.cache.disk_stats().objects,
            in_flight: u64::try_from(parts.metrics.in_flight().get()).unwrap_or(0),
            ..machine::measure(&parts.data_dir, &mut cpu_times)
        };
        let now_ms = parts.clock.unix_ms();
        let mut state = self.state();
        state.cpu_times = cpu_times;
        let from_ms = state.counted_ms.min(now_ms);
        let summary = Summary {
            node: parts.me.clone(),
            run: parts.run,
            seq: 0,
            from_ms,
            to_ms: now_ms,
            machine,
            sites: parts
                .samples
                .summarise(parts.metrics.take_traffic().into_iter().collect()),
            transfers: parts.metrics.take_transfers(),
        };
        state.counted_ms = now_ms;
        if let Some(own) = state.outboxes.get_mut(&parts.run) {
            own.push(summary);
        }
        let waiting = state.outboxes.values().map(Outbox::unconfirmed).sum();
        parts.metrics.set_summaries_waiting(waiting);
    }

    /// Returns the control planes that are due for a report, and marks them as in progress.
    fn due(&self) -> Vec<NodeId> {
        let view = self.parts.view.borrow().clone();
        let now = Instant::now();
        let mut state = self.state();
        // Other nodes must not learn what visitors request.
        let trust = self.parts.trust.as_ref();
        let nodes = view.nodes();
        let nodes = nodes.filter(|node| is_control_plane(trust, node) && !node.http.is_empty());
        for node in nodes {
            if !state.planes.contains_key(&node.id) && !state.has_room(&view) {
                continue;
            }
            let plane = state
                .planes
                .entry(node.id.clone())
                .or_insert_with(|| Plane {
                    generation: node.generation,
                    urls: Vec::new(),
                    is_in_flight: false,
                    failures: 0,
                    due: now,
                    last_seen: now,
                });
            plane.last_seen = now;
            if plane.generation != node.generation {
                plane.generation = node.generation;
                plane.due = now;
            }
            // Some URLs may be unreachable from here. In containers, each start may bring another address.
            let bases = self.parts.upstream.control_planes.bases();
            let urls: Vec<_> = [&node.http].into_iter().chain(&*bases).collect();
            plane.urls.retain(|url| urls.contains(&url));
            for url in urls.into_iter().take(URLS_MAX) {
                if !plane.urls.contains(url) {
                    plane.urls.push(url.clone());
                }
            }
        }
        let absent = state
            .planes
            .iter()
            .filter(|(_, plane)| now - plane.last_seen > ABSENCE_MAX);
        let absent: Vec<_> = absent.map(|(id, _)| id.clone()).collect();
        for id in absent {
            Condition::Drop.occur("usage reports", format!("{id} was absent for a week"));
            warn!(control_plane = %id, "control plane absent for a week; dropping the traffic summaries queued for it");
            state.forget(&id);
            state.planes.remove(&id);
        }
        let due = state.planes.iter_mut();
        let due = due.filter(|(_, plane)| !plane.is_in_flight && plane.due <= now);
        due.map(|(id, plane)| {
            plane.is_in_flight = true;
            id.clone()
        })
        .collect()
    }

    /// Sends a report to a control plane, and schedules the next one.
    async fn report(self, plane: NodeId) {
        let result = self.send_missing(&plane).await;
        let mut state = self.state();
        if result == Err(SendSummariesError::Unsupported) {
            state.forget(&plane);
        }
        let Some(plane_state) = state.planes.get_mut(&plane) else {
            return;
        };
        let now = Instant::now();
        plane_state.is_in_flight = false;
        match result {
            Ok(()) => (plane_state.failures, plane_state.due) = (0, now),
            Err(SendSummariesError::Unsupported) => {
                self.parts.metrics.count_summary("unknown");
                plane_state.due = now + UNSUPPORTED_PAUSE;
            }
            Err(SendSummariesError::Failed(reason)) => {
                self.parts.metrics.count_summary("failed");
                plane_state.failures = plane_state.failures.saturating_add(1);
                plane_state.due = now + retry_after(plane_state.failures);
                debug!(control_plane = %plane, reason, "cannot send traffic summaries; will retry");
            }
        }
    }

    /// Sends a control plane the summaries that it is missing.
    async fn send_missing(&self, plane: &NodeId) -> Result<(), SendSummariesError> {
        for _ in 0..REQUESTS_MAX {
            let Some((run, summaries)) = self.state().next(plane) else {
                break;
            };
            let ack = self.send(plane, &summaries).await?;
            self.parts.metrics.count_summary("taken");
            self.state().acknowledge(run, &ack);
        }
        Ok(())
    }

    /// Sends summaries to the first URL at which this control plane responds.
    async fn send(
        &self,
        plane: &NodeId,
        summaries: &Summaries,
    ) -> Result<SummariesAck, SendSummariesError> {
        let urls = self
            .state()
            .planes
            .get(plane)
            .map(|plane| plane.urls.clone());
        let mut last = SendSummariesError::Failed("the control plane has no URL".to_owned());
        let control_planes = &self.parts.upstream.control_planes;
        for url in urls.unwrap_or_default() {
            match control_planes.send_summaries(&url, summaries).await {
                Ok(ack) if ack.node == *plane => {
                    if let Some(plane) = self.state().planes.get_mut(plane) {
                        // Try this URL first from now on.
                        plane.urls.retain(|other| *other != url);
                        plane.urls.insert(0, url);
                    }
                    return Ok(ack);
                }
                Ok(ack) => {
                    last = SendSummariesError::Failed(format!(
                        "{url} is a different control plane, {}",
                        ack.node
                    ))
                }
                Err(SendSummariesError::Unsupported) => {
                    return Err(SendSummariesError::Unsupported);
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}

impl State {
    /// Checks whether there is room for another control plane, evicting the one that has been absent longest if
    /// necessary: a container may have a new name after each start.
    fn has_room(&mut self, view: &ClusterView) -> bool {
        if self.planes.len() < PLANES_MAX {
            return true;
        }
        let away = self.planes.iter().filter(|(id, _)| view.node(id).is_none());
        let longest = away.min_by_key(|(_, plane)| plane.last_seen);
        let Some(id) = longest.map(|(id, _)| id.clone()) else {
            return false;
        };
        self.forget(&id);
        self.planes.remove(&id).is_some()
    }

    /// Makes all control planes due now. No request may be in flight.
    fn make_all_due(&mut self) {
        for plane in self.planes.values_mut() {
            plane.is_in_flight = false;
            plane.due = Instant::now();
        }
    }

    /// Returns the next summaries for a control plane, oldest process first.
    fn next(&mut self, plane: &NodeId) -> Option<(u64, Summaries)> {
        // The control plane may have been evicted since its report started.
        self.planes.get(plane)?;
        let mut outboxes = self.outboxes.iter_mut();
        outboxes.find_map(|(run, outbox)| Some((*run, outbox.next(plane)?)))
    }

    fn acknowledge(&mut self, run: u64, ack: &SummariesAck) {
        if self.planes.contains_key(&ack.node)
            && let Some(outbox) = self.outboxes.get_mut(&run)
        {
            outbox.acknowledge(ack);
        }
    }

    fn forget(&mut self, plane: &NodeId) {
        self.outboxes
            .values_mut()
            .for_each(|outbox| outbox.forget(plane));
    }
}

#[cfg(test)]
mod tests {
    use membership::node::{NodeInfo, Role};

    use super::*;

    #[test]
    fn control_planes_that_are_gone_make_room_for_others() {
        let now = Instant::now();
        let id = |n: usize| format!("control-{n}").parse::<NodeId>().unwrap();
        let plane = |n: usize| Plane {
            generation: 0,
            urls: Vec::new(),
            is_in_flight: false,
            failures: 0,
            due: now,
            last_seen: now + Duration::from_secs(n as u64),
        };
        let mut state = State {
            counted_ms: 0,
            cpu_times: CpuTimes::default(),
            outboxes: BTreeMap::new(),
            planes: (0..PLANES_MAX).map(|n| (id(n), plane(n))).collect(),
            is_retired: false,
        };
        let view = |count| {
            let there = (0..count).map(|n| NodeInfo::new(id(n), Role::Control));
            ClusterView::new(there)
        };
        assert!(!state.has_room(&view(PLANES_MAX)));
        assert!(state.has_room(&view(2)));
        assert!(!state.planes.contains_key(&id(2)));
        assert_eq!(state.planes.len(), PLANES_MAX - 1);
    }
}
