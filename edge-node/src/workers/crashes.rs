//! Counts this node's crashes across restarts. An edge that keeps crashing would otherwise return to DNS each time.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use membership::Membership;
use runtime::{
    clock::Clock, conditions::Condition, process::json_file, task::spawn_blocking, timer::TimeLimit,
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

/// The file in the data directory.
const FILE: &str = "crashes.json";
/// An edge is unstable after this many crashes within [`PERIOD_MS`].
const CRASHES_MAX: usize = 3;
const PERIOD_MS: u64 = 600_000;
/// The shortest time for which an unstable edge must run before it gets visitors again.
const PROBATION_MIN: Duration = Duration::from_secs(20);
/// Timeout for recording a stop, which must not wait for a stalled disk.
const WRITE_TIMEOUT: TimeLimit = TimeLimit::from_secs(1);

/// The content of [`FILE`].
#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    /// Whether the last process has started, and not begun to stop.
    is_running: bool,
    /// The times of the last starts that followed a crash, in Unix milliseconds, oldest first.
    restarts_ms: Vec<u64>,
}

impl Record {
    /// Records a start. Returns the time for which this process must run to prove stable, if there were several crashes:
    /// twice the time between them.
    fn start(&mut self, now_ms: u64) -> Option<Duration> {
        if !std::mem::replace(&mut self.is_running, true) {
            return None;
        }
        self.restarts_ms.push(now_ms);
        let surplus = self.restarts_ms.len().saturating_sub(CRASHES_MAX);
        self.restarts_ms.drain(..surplus);
        self.restarts_ms
            .retain(|at_ms| at_ms.abs_diff(now_ms) < PERIOD_MS);
        let span_ms = self.restarts_ms[0].abs_diff(now_ms);
        let interval = Duration::from_millis(span_ms / (CRASHES_MAX as u64 - 1));
        (self.restarts_ms.len() == CRASHES_MAX).then_some(PROBATION_MIN.max(2 * interval))
    }
}

/// Records this start, and announces the node as unstable for a while after several crashes. Runs until the future is
/// dropped.
pub(crate) async fn run(data_dir: PathBuf, clock: Clock, membership: Arc<Membership>) {
    let now_ms = clock.unix_ms();
    let starting = spawn_blocking(move || {
        let mut record: Record = json_file::read(&data_dir.join(FILE)).unwrap_or_default();
        let probation = record.start(now_ms);
        write(&data_dir, &record);
        probation
    });
    if let Ok(Some(probation)) = starting.await {
        let reason = format!(
            "it has crashed {CRASHES_MAX} times within {} minutes, and DNS avoids it until it has run for {} s",
            PERIOD_MS / 60_000,
            probation.as_secs()
        );
        warn!(reason, "this node keeps crashing");
        Condition::Crash.set("its process", Some(reason));
        membership.update(|me| me.steering.is_unstable = true);
        sleep(probation).await;
        Condition::Crash.end("its process");
        membership.update(|me| me.steering.is_unstable = false);
    }
    std::future::pending().await
}

/// Records that this process stops on purpose.
pub(crate) async fn record_stop(data_dir: PathBuf) {
    let writing = spawn_blocking(move || write(&data_dir, &Record::default()));
    let _ = timeout(WRITE_TIMEOUT.get(), writing).await;
}

fn write(data_dir: &Path, record: &Record) {
    if let Err(error) = json_file::write(&data_dir.join(FILE), record) {
        debug!(%error, "cannot record the state of this process");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_crashes_within_ten_minutes_need_a_longer_run() {
        let mut record = Record::default();
        for (now_s, probation_s) in [
            (0, None),
            (15, None),
            (30, None),
            (45, Some(30)),
            (46, Some(20)),
            (345, Some(300)),
            (3_000, None),
        ] {
            let probation = record.start(now_s * 1_000);
            assert_eq!(probation.map(|time| time.as_secs()), probation_s, "{now_s}");
        }
    }
}
