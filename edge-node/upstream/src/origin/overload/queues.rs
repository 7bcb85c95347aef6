//! The queues that this edge owns. Each gives a [`Scheduler`] its clock, and wakes the waiters.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use object::key::Key;
use runtime::sync::locked;
use serde::{Deserialize, Serialize};
use site::origin::Origin;
use tokio::time::{Instant, sleep};
use wire::{Overload, ShapeShare};

use super::{
    episode::Episode,
    flights::Ticket,
    meter::Seconds,
    scheduler::{Demand, Ending, QueueVerdict, Scheduler, TICK},
    shapes::{SHAPES_MAX, split_site},
};

/// Maximum number of URL shapes of all origins: about 2 MiB.
const ALL_SHAPES_MAX: usize = 8_192;
/// How long an idle queue, and the report of an overload, are kept.
const MEMORY: Duration = Duration::from_secs(3_600);
/// The least percentage of the demand that a URL shape must have to be reported.
const REPORTED_PERCENT_MIN: u8 = 5;

/// The name of a queue. Sites share one if they have the same origin, and declare the same number of workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct QueueId {
    /// A hash of the origin's address.
    pub origin: u64,
    pub workers: Option<u32>,
}

impl QueueId {
    pub(super) fn new(origin: &Origin, workers: Option<u32>) -> Self {
        let parts = [
            Some(&origin.url),
            origin.tunnel.as_ref(),
            origin.socket.as_ref().or(origin.folder.as_ref()),
        ];
        let key = Key::of(&parts.map(|part| part.map_or(&[][..], String::as_bytes)));
        Self {
            origin: key.0 as u64,
            workers,
        }
    }
}

/// The overloads that an edge reports.
#[derive(Debug, Default)]
pub struct Overloads {
    /// Those that still last.
    pub current: Vec<Overload>,
    /// The recent ones of origins without declared workers.
    pub past: Vec<Overload>,
}

/// Receives a verdict, and whether the origin is saturated. It runs under the queue's lock.
pub(super) type Waker = Box<dyn FnOnce(QueueVerdict, bool) + Send>;

#[derive(Default)]
pub(super) struct Queues(Mutex<HashMap<QueueId, Queue>>);

/// The queue of one origin. Clones share it.
#[derive(Clone)]
pub(super) struct Queue(Arc<Mutex<State>>);

struct State {
    scheduler: Scheduler,
    /// The time from which the scheduler's times count.
    created: Instant,
    used_at: Instant,
    wakers: HashMap<Ticket, Waker>,
    /// Whether a task advances the scheduler for its waiters.
    is_ticking: bool,
    episode: Episode,
    /// The latest overload, and when it was last seen.
    report: Option<(Overload, Instant)>,
}

/// A request in a queue or at its origin. Dropping it removes the request.
pub(super) struct Entry {
    queue: Queue,
    ticket: Ticket,
    pub ending: Ending,
}

impl Queues {
    pub(super) fn of(&self, id: QueueId) -> Queue {
        let mut queues = locked(&self.0);
        queues.entry(id).or_insert_with(|| Queue::new(id)).clone()
    }

    pub(super) fn is_saturated(&self, id: QueueId) -> bool {
        locked(&self.0).get(&id).is_some_and(Queue::is_saturated)
    }

    pub(super) fn overloads(&self) -> Overloads {
        let mut overloads = Overloads::default();
        let queues = locked(&self.0);
        for (id, queue) in &*queues {
            let state = locked(&queue.0);
            let Some((report, seen_at)) = state.report.clone() else {
                continue;
            };
            let is_declared =
                |other: &QueueId| other.origin == id.origin && other.workers.is_some();
            if state.episode.lasted_s(Instant::now()).is_some() {
                overloads.current.push(report);
            } else if seen_at.elapsed() < MEMORY && !queues.keys().any(is_declared) {
                overloads.past.push(report);
            }
        }
        overloads
    }

    /// Forgets idle queues, and divides the memory for URL shapes among the others.
    pub(super) fn expire(&self) {
        let mut queues = locked(&self.0);
        let count = queues.len();
        queues.retain(|_, queue| {
            let mut state = locked(&queue.0);
            state.scheduler.shapes.capacity = ALL_SHAPES_MAX.div_ceil(count).min(SHAPES_MAX);
            state.used_at.elapsed() < MEMORY
        });
    }
}

impl Queue {
    fn new(id: QueueId) -> Self {
        Self(Arc::new(Mutex::new(State {
            scheduler: Scheduler::new(id.workers.map(|workers| workers as usize)),
            created: Instant::now(),
            used_at: Instant::now(),
            wakers: HashMap::new(),
            is_ticking: false,
            episode: Episode::default(),
            report: None,
        })))
    }

    /// Adds a request that waits for its verdict.
    pub(super) fn enter(&self, demand: &Demand, wake: Waker) -> Entry {
        let ticket = self.change(|state, now| {
            state.decide(now);
            let (ticket, verdict) = state.scheduler.arrive(demand, now);
            match verdict {
                Some(verdict) => wake(verdict, state.scheduler.is_overloaded(now)),
                None => _ = state.wakers.insert(ticket, wake),
            }
            ticket
        });
        self.entry(ticket)
    }

    /// Adds a request that is already on its way to the origin.
    pub(super) fn record_sent(&self, demand: &Demand) -> Entry {
        self.entry(self.change(|state, now| state.scheduler.record_sent(demand, now)))
    }

    pub(super) fn is_saturated(&self) -> bool {
        self.change(|state, now| {
            state.decide(now);
            state.scheduler.is_overloaded(now)
        })
    }

    fn entry(&self, ticket: Ticket) -> Entry {
        Entry {
            queue: self.clone(),
            ticket,
            ending: Ending::Failure,
        }
    }

    /// Applies `change`, and wakes the waiters whose verdict is due.
    fn change<T>(&self, change: impl FnOnce(&mut State, Seconds) -> T) -> T {
        let mut state = locked(&self.0);
        // The time is read under the lock, so it never goes back.
        state.used_at = Instant::now();
        let now = (state.used_at - state.created).as_secs_f64();
        let result = change(&mut state, now);
        state.decide(now);
        if !state.wakers.is_empty() && !std::mem::replace(&mut state.is_ticking, true) {
            self.tick_later();
        }
        result
    }

    fn tick_later(&self) {
        let queue = self.clone();
        runtime::spawn(async move {
            sleep(Duration::from_secs_f64(TICK)).await;
            queue.change(|state, _| state.is_ticking = false);
        });
    }
}

impl State {
    fn decide(&mut self, now: Seconds) {
        for (ticket, verdict) in self.scheduler.decide(now) {
            if let Some(wake) = self.wakers.remove(&ticket) {
                wake(verdict, self.scheduler.is_overloaded(now));
            }
        }
        if let Some(visitors) = self.scheduler.take_affected(now) {
            self.episode.record(visitors, self.used_at);
            if let Some(for_s) = self.episode.lasted_s(self.used_at)
                && self
                    .report
                    .as_ref()
                    .is_none_or(|(report, _)| report.for_s != for_s)
            {
                self.report = self
                    .describe(for_s, now)
                    .map(|report| (report, self.used_at));
            }
        }
    }

    /// Describes the overload, for the site with the URL shape that is most in demand.
    fn describe(&self, for_s: u64, now: Seconds) -> Option<Overload> {
        let demands = self.scheduler.shapes.by_demand(now);
        let all: Seconds = demands.iter().map(|(_, demand)| demand).sum();
        let (site, _) = split_site(demands.first()?.0);
        let shares = demands.iter().filter_map(|(shape, demand)| {
            let (own_site, shape) = split_site(shape);
            let percent = (100.0 * demand / all).round() as u8;
            (own_site == site && percent >= REPORTED_PERCENT_MIN).then(|| ShapeShare {
                shape: shape.to_owned(),
                percent,
            })
        });
        Some(Overload {
            site: site.to_owned(),
            for_s,
            shapes: shares.collect(),
            estimated_workers: self.scheduler.estimated_workers(now),
        })
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.queue.change(|state, now| {
            state.wakers.remove(&self.ticket);
            state.scheduler.end(self.ticket, self.ending, now);
        });
    }
}
