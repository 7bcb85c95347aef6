//! How many requests an origin works on at once, estimated from its responses. Pure.

use super::{
    flights::{JITTER, Job},
    meter::{Meter, Seconds},
};

/// The recent responses of an origin.
#[derive(Debug, Default)]
pub(super) struct Throughput {
    /// Their usual times, and the same with their times in the network. By Little's law, the rates are numbers of
    /// concurrent requests.
    work: Meter<3>,
    turns: Meter<3>,
    /// The greatest recent rate of `work`.
    best: Meter<60>,
}

impl Throughput {
    pub(super) fn record(&mut self, job: &Job, now: Seconds) {
        self.work.add(job.cost(), now);
        self.turns.add(job.cost() + job.transit + JITTER, now);
        self.best.raise(self.work.rate(now), now);
    }

    /// Returns the number of concurrent requests that sustain the current rate of responses without a backlog.
    pub(super) fn room(&self, now: Seconds) -> f64 {
        self.turns.rate(now) + 1.0
    }

    /// Returns the most requests that the origin has recently worked on at once.
    pub(super) fn busy_workers(&self, now: Seconds) -> f64 {
        self.best.sum(now)
    }
}
