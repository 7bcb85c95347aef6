//! The background task that maintains a connection pool while the pool is in use.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::sleep;

/// Interval between sweeps for expired idle connections, while the pool has any.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// A flag that says whether a pool's sweeper task, which closes expired idle connections, is running.
#[derive(Default)]
pub(super) struct Sweeper(AtomicBool);

impl Sweeper {
    /// Starts the sweeper task, unless it is running. It ends when `pool` is dropped, or when `sweep` returns `false`.
    pub(super) fn start<P: Send + Sync + 'static>(
        &self,
        pool: &Arc<P>,
        sweep: fn(&Arc<P>) -> bool,
    ) {
        if self.0.load(Ordering::Relaxed) || self.0.swap(true, Ordering::AcqRel) {
            return;
        }
        let pool = Arc::downgrade(pool);
        tokio::spawn(async move {
            loop {
                sleep(SWEEP_EVERY).await;
                if !pool.upgrade().is_some_and(|pool| sweep(&pool)) {
                    return;
                }
            }
        });
    }

    /// Records whether the sweeper task is still needed. Call it under the pool's lock, so that a connection added
    /// afterwards starts a new task.
    pub(super) fn set_running(&self, is_needed: bool) -> bool {
        self.0.store(is_needed, Ordering::Release);
        is_needed
    }
}
