//! Limits concurrent requests to a site's origins. Further requests wait in a queue with a length limit and a timeout.
//!
//! No client gets all slots: one that sends its requests slowly, or requests slow resources, would lock all others out.
//!
//! The queue is served in the order of arrival until the origin is saturated ([`capacity`]). Then it has a lower
//! [`limit`], and its [`waiters`] are served by their [`standing`] and by the [`shapes`] of their URLs. [`state`] makes
//! the decisions; this file adds the clock and wakes the waiters.

mod capacity;
mod cold_start;
mod flights;
mod limit;
mod meter;
mod shapes;
#[cfg(test)]
mod simulation;
pub mod standing;
mod state;
#[cfg(test)]
mod tests;
mod waiters;

use std::{
    net::IpAddr,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use cluster::{
    site::{ORIGIN_CONCURRENCY_DEFAULT, ORIGIN_QUEUE_DEFAULT, ORIGIN_QUEUE_TIMEOUT_DEFAULT, Site},
    wire::{Overload, ShapeShare},
};
use http::StatusCode;
use runtime::sync::locked;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout},
};

use self::{
    meter::Seconds,
    state::{Arrival, Grant, QueueState, TICK},
    waiters::Waiter,
};
pub(super) use self::{
    shapes::SHAPES_MAX,
    state::{Demand, Limits},
};

/// The limits for a site's long-lived responses, such as event streams. They are mostly idle, and cannot wait.
const LONG_LIVED: Limits = Limits {
    slots: 16_384,
    queue: 0,
    wait: Duration::ZERO,
};
/// How long a request waits, beyond the queue's timeout, if it would otherwise wait at the origin.
const HOLD_MAX: Duration = Duration::from_secs(30);
/// Maximum number of URL shapes in a report, and the least percentage of the demand that each must have.
const REPORTED_SHAPES_MAX: usize = 3;
const REPORTED_PERCENT_MIN: u8 = 5;

impl Limits {
    /// Returns the limits that `site` sets, or else the defaults.
    pub(super) fn of(site: &Site) -> Self {
        let count = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
        Self {
            slots: count(
                site.origin_concurrency
                    .unwrap_or(ORIGIN_CONCURRENCY_DEFAULT),
            ),
            queue: count(site.origin_queue.unwrap_or(ORIGIN_QUEUE_DEFAULT)),
            wait: site
                .origin_queue_timeout
                .unwrap_or(ORIGIN_QUEUE_TIMEOUT_DEFAULT)
                .0,
        }
    }
}

/// Why a request got no slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueueError {
    /// The queue is full.
    #[error("the origin request queue is full")]
    Full,
    /// No slot became free in time.
    #[error("timed out in the origin request queue")]
    Timeout,
    /// Requests arrive faster than the origin completes them, and others came first.
    #[error("the origin is overloaded")]
    Overloaded,
}

/// The load of the origins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of requests in flight to the site's origins.
    pub active: usize,
    /// Requests in the queue.
    pub waiting: usize,
}

/// The edge that finds an origin saturated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Saturation {
    /// No edge does, as far as this one knows.
    None,
    /// Only another edge does.
    Elsewhere,
    /// This edge does.
    Here,
}

/// The channel that gives a waiter its slot.
type Waker = oneshot::Sender<Result<OriginSlot, QueueError>>;

/// The slots and the queue for one site's origins. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct OriginQueue(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<QueueState<Waker>>,
    /// The time from which those of the state count.
    created: Instant,
    /// Whether a task advances the state for its waiters.
    is_ticking: AtomicBool,
    /// The separate slots of long-lived responses, once there has been one.
    long_lived: Mutex<Option<OriginQueue>>,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            created: Instant::now(),
            is_ticking: AtomicBool::new(false),
            long_lived: Mutex::default(),
        }
    }
}

/// A slot for one request at the site's origins. Dropping it gives it to the next waiter.
#[derive(Debug)]
pub struct OriginSlot {
    queue: OriginQueue,
    grant: Grant,
}

impl OriginQueue {
    /// Waits for a slot, which counts towards the share of `client` if there is one. Without a `demand`, a saturated
    /// origin makes no difference. Dropping the future leaves the queue, or frees a slot that was just assigned.
    ///
    /// The `limits` apply to all requests from now on, because the site's configuration may have changed.
    ///
    /// # Errors
    ///
    /// No slot is free, and the queue is full, the wait timed out, or the origin is overloaded.
    pub(super) async fn acquire(
        &self,
        limits: Limits,
        client: Option<IpAddr>,
        demand: Option<Demand<'_>>,
    ) -> Result<OriginSlot, QueueError> {
        let job = {
            let (mut state, now) = self.state();
            state.limits = limits;
            let job = demand.and_then(|demand| state.job(demand, now));
            if !state.is_due(now)
                && let Some(grant) = state.try_admit(client, job.as_ref(), now)
            {
                return Ok(self.slot(grant));
            }
            job
        };
        self.advance();
        let needs_ticks = job.is_some();
        let (waker, granted) = oneshot::channel();
        let arrival = {
            let (mut state, now) = self.state();
            state.arrive(Waiter {
                client,
                job,
                arrived_at: now,
                waker,
            })
        };
        let ticket = match arrival {
            Arrival::Admitted(grant) => return Ok(self.slot(grant)),
            Arrival::Queued(ticket) => ticket,
            Arrival::Rejected => return Err(QueueError::Full),
        };
        let position = QueuePosition {
            queue: self,
            ticket,
            granted,
        };
        self.wake_waiters();
        if needs_ticks {
            self.start_ticking();
        }
        position.wait(limits.wait).await
    }

    /// Takes a slot if one is free and no request waits for it. The slot counts towards no client's share.
    pub(super) fn try_acquire(&self, limits: Limits) -> Option<OriginSlot> {
        self.take(limits, None)
    }

    fn take(&self, limits: Limits, client: Option<IpAddr>) -> Option<OriginSlot> {
        let (mut state, now) = self.state();
        state.limits = limits;
        Some(self.slot(state.try_admit(client, None, now)?))
    }

    fn slot(&self, grant: Grant) -> OriginSlot {
        let queue = self.clone();
        OriginSlot { queue, grant }
    }

    /// Returns the current load.
    pub(super) fn traffic(&self) -> Traffic {
        let (active, waiting) = self.state().0.counts();
        Traffic { active, waiting }
    }

    /// Returns who finds the origin saturated.
    pub(super) fn saturation(&self) -> Saturation {
        let (state, now) = self.state();
        if state.is_saturated(now) {
            Saturation::Here
        } else if state.capacity.is_reported(now) {
            Saturation::Elsewhere
        } else {
            Saturation::None
        }
    }

    /// Records that another edge finds the origin saturated.
    pub(super) fn record_report(&self) {
        let (mut state, now) = self.state();
        state.capacity.record_report(now);
    }

    /// Describes the overload of the origin of `site`, if it has lasted for longer than a burst.
    pub(super) fn overload(&self, site: &str) -> Option<Overload> {
        let (state, now) = self.state();
        let age = state.backlog_age(now)?;
        let demands = state.shapes.by_demand(now);
        let all: Seconds = demands.iter().map(|(_, demand)| demand).sum();
        let shares = demands.iter().map(|(shape, demand)| ShapeShare {
            shape: (*shape).to_owned(),
            percent: (100.0 * demand / all).round() as u8,
        });
        let shares = shares.take_while(|share| share.percent >= REPORTED_PERCENT_MIN);
        Some(Overload {
            site: site.to_owned(),
            for_s: age as u64,
            shapes: shares.take(REPORTED_SHAPES_MAX).collect(),
        })
    }

    /// Advances the state in a task for as long as requests wait, because no other event may come.
    fn start_ticking(&self) {
        if self.0.is_ticking.swap(true, Ordering::Relaxed) {
            return;
        }
        let queue = self.clone();
        tokio::spawn(async move {
            loop {
                sleep(Duration::from_secs_f64(TICK)).await;
                queue.advance();
                let (state, _) = queue.state();
                if !state.has_waiters() {
                    return queue.0.is_ticking.store(false, Ordering::Relaxed);
                }
            }
        });
    }

    /// Refuses and admits the waiters whose time has come.
    fn advance(&self) {
        let (mut state, now) = self.state();
        let refused = state.advance(now);
        drop(state);
        for waker in refused {
            let _ = waker.send(Err(QueueError::Overloaded));
        }
        self.wake_waiters();
    }

    /// Gives free slots to the next waiters.
    fn wake_waiters(&self) {
        loop {
            let (mut state, now) = self.state();
            let Some((grant, waker)) = state.next(now) else {
                return;
            };
            drop(state);
            // If the waiter has just given up, the send fails and frees the slot again.
            let _ = waker.send(Ok(self.slot(grant)));
        }
    }

    /// Locks the state, and returns it with the time. That is read under the lock, so it never goes back.
    fn state(&self) -> (MutexGuard<'_, QueueState<Waker>>, Seconds) {
        let state = locked(&self.0.state);
        (state, self.0.created.elapsed().as_secs_f64())
    }
}

impl OriginSlot {
    /// Returns a slot that counts towards no limit here, for a request that holds a slot on another node.
    pub fn held_elsewhere(site: &Site) -> Option<Self> {
        OriginQueue::default().try_acquire(Limits::of(site))
    }

    /// Records that the origin has sent response headers with this `status`, or that the request has failed.
    pub(crate) fn record_response(&mut self, status: Option<StatusCode>) {
        let Some(number) = self.grant.flight.take() else {
            return;
        };
        let is_error = status.is_none_or(|status| {
            status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
        });
        let (mut state, now) = self.queue.state();
        state.record_response(number, is_error, now);
        let has_waiters = state.has_waiters();
        drop(state);
        if has_waiters {
            self.queue.wake_waiters();
        }
    }

    /// Exchanges the slot for one of the site's long-lived responses. Returns `false` if none is free.
    pub(super) fn make_long_lived(&mut self) -> bool {
        self.record_response(None);
        let queue = (locked(&self.queue.0.long_lived).get_or_insert_default()).clone();
        let slot = queue.take(LONG_LIVED, self.grant.client);
        slot.map(|slot| *self = slot).is_some()
    }
}

impl Drop for OriginSlot {
    fn drop(&mut self) {
        let mut state = locked(&self.queue.0.state);
        state.release(self.grant);
        let has_waiters = state.has_waiters();
        drop(state);
        if has_waiters {
            self.queue.wake_waiters();
        }
    }
}

/// A position in the queue. Dropping it removes the waiter from the queue before the channel closes, so every waiter in
/// the queue can receive a slot.
struct QueuePosition<'a> {
    queue: &'a OriginQueue,
    ticket: u64,
    granted: oneshot::Receiver<Result<OriginSlot, QueueError>>,
}

impl QueuePosition<'_> {
    async fn wait(mut self, wait_max: Duration) -> Result<OriginSlot, QueueError> {
        let result = match timeout(wait_max, &mut self.granted).await {
            Ok(result) => result,
            Err(_) => {
                let may_stay = self.queue.state().0.waits_in_place_of_origin(self.ticket);
                if !may_stay {
                    return Err(QueueError::Timeout);
                }
                let held = timeout(HOLD_MAX, &mut self.granted).await;
                held.map_err(|_| QueueError::Timeout)?
            }
        };
        // A closed channel means that the request was evicted in favour of another client's.
        result.unwrap_or(Err(QueueError::Full))
    }
}

impl Drop for QueuePosition<'_> {
    fn drop(&mut self) {
        let waker = self.queue.state().0.leave(self.ticket);
        // Drop the sender outside the lock: the channel may hold an `OriginSlot`, and dropping that takes the lock.
        drop(waker);
    }
}
