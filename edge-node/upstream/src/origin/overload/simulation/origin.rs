//! A model origin. It serves in the order of arrival, and finishes requests whose clients have left.

use std::collections::VecDeque;

use super::Seconds;

/// The capacity of an origin for some time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Capacity {
    pub workers: usize,
    /// The number of requests that run at full speed at once. More share the CPUs.
    pub cpus: usize,
    pub speed: f64,
    /// The number of requests that may wait. Further ones get 502.
    pub backlog: usize,
}

impl Capacity {
    pub(super) const UNLIMITED: usize = 100_000;

    pub(super) const fn of(workers: usize) -> Self {
        Self {
            workers,
            cpus: Self::UNLIMITED,
            speed: 1.0,
            backlog: Self::UNLIMITED,
        }
    }
}

#[derive(Debug)]
pub(super) struct Origin {
    pub capacity: Capacity,
    /// The requests in progress, each with the `progress` at which it ends, the latest first.
    running: Vec<(Seconds, usize)>,
    waiting: VecDeque<(Seconds, usize)>,
    /// The work that a request would have got if it had been running from the start.
    progress: Seconds,
    now: Seconds,
}

impl Origin {
    pub(super) fn new(capacity: Capacity) -> Self {
        Self {
            capacity,
            running: Vec::new(),
            waiting: VecDeque::new(),
            progress: 0.0,
            now: 0.0,
        }
    }

    /// Accepts a request, unless the origin is full.
    pub(super) fn accept(&mut self, request: usize, work: Seconds) -> bool {
        let Capacity {
            workers, backlog, ..
        } = self.capacity;
        let has_room = self.running.len() + self.waiting.len() < workers + backlog;
        if has_room {
            self.waiting.push_back((work, request));
        }
        has_room
    }

    /// Works until the next response, which it returns with its time, or else until `end`.
    pub(super) fn work_until(&mut self, end: Seconds) -> Option<(Seconds, usize)> {
        while self.running.len() < self.capacity.workers
            && let Some((work, request)) = self.waiting.pop_front()
        {
            let done = self.progress + work;
            let index = self.running.partition_point(|(other, _)| *other > done);
            self.running.insert(index, (done, request));
        }
        let speed =
            self.capacity.speed * (self.capacity.cpus as f64 / self.running.len() as f64).min(1.0);
        let reached = self.progress + (end - self.now) * speed;
        let Some((done, request)) = self.running.pop_if(|(done, _)| *done <= reached) else {
            self.progress = reached;
            self.now = end;
            return None;
        };
        self.now += (done - self.progress) / speed;
        self.progress = done;
        Some((self.now, request))
    }
}
