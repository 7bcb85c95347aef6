//! Decides which request goes to an origin, which waits, and which is refused. Pure.
//!
//! **Invariant:** without declared workers, no request waits. Only an unknown browser, which then gets a challenge, is
//! refused before its timeout or the queue's bound.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use wire::VisitorTag;

use super::{
    flights::{Flights, Job, Sample, Ticket},
    meter::Seconds,
    shapes::{Shapes, Timing},
    standing::{CHALLENGE_AFTER, Claim},
    throughput::Throughput,
    waiters::{Waiter, Waiters},
};

/// The interval of the checks that depend on time.
pub(super) const TICK: Seconds = 0.05;
/// Maximum number of waiters. Each holds a slot of `origin_concurrency`, whose default must leave some for higher ranks.
const WAITERS_MAX: usize = 8_192;
/// An overload ends after this long without a challenge, or without a delay.
pub(super) const RECOVERY: Seconds = 5.0;
/// More requests than declared workers are sent only if the distance would leave less than this share of them busy.
const BUSY_SHARE_MIN: f64 = 0.85;
/// For how long such further requests are not sent after the origin has rejected one.
const REJECTION_MEMORY: Seconds = 120.0;

/// A request, as far as the scheduler needs to know it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Demand {
    pub site: String,
    /// The [outline](super::shapes::outline) of its URL.
    pub outline: String,
    pub claim: Claim,
    pub has_body: bool,
    /// The part of its turn that it spends in the network.
    pub transit: Seconds,
    /// How long the origin would be given to respond.
    pub timeout: Seconds,
}

/// The decision about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum QueueVerdict {
    Send,
    Refuse,
}

/// The way in which a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Ending {
    Response,
    /// The origin has responded as it does when it is full.
    Rejected,
    /// It has failed or was never sent, so its time says nothing about the origin.
    Failure,
    /// The client has left. Many origins finish their work all the same.
    Abandoned,
}

/// The requests of all edges at one origin, and those that wait for it.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// The number of workers that the site declares.
    workers: Option<usize>,
    pub shapes: Shapes,
    waiters: Waiters,
    flights: Flights,
    throughput: Throughput,
    /// Whether requests are piling up: in the queue, or without declared workers, the pages of unknown browsers at the
    /// origin.
    has_backlog: bool,
    /// The times of the latest backlog or late page, and of the latest challenge.
    delayed_at: Option<Seconds>,
    challenged_at: Option<Seconds>,
    /// The latest time at which an unknown browser was challenged although pages of its shape had been prompt.
    filled_at: Option<Seconds>,
    /// Whether the pages of any browsers are late.
    has_late_pages: bool,
    /// The visitors that were delayed or challenged since the last [report](Self::take_affected).
    affected: BTreeSet<VisitorTag>,
    /// The load at which the origin has recently rejected a request beyond its declared workers, and when.
    rejected: Option<(usize, Seconds)>,
    tickets: Ticket,
    checked_at: Seconds,
}

impl Scheduler {
    pub(super) fn new(workers: Option<usize>) -> Self {
        Self {
            workers,
            ..Self::default()
        }
    }

    /// Adds a request. If it gets no verdict at once, [`Self::decide`] returns one later.
    pub(super) fn arrive(
        &mut self,
        demand: &Demand,
        now: Seconds,
    ) -> (Ticket, Option<QueueVerdict>) {
        let job = self.job(demand, now);
        let ticket = job.ticket;
        let is_free = self.waiters.len() == 0 && self.has_room();
        if job.claim.may_be_challenged()
            && self.is_overloaded(now)
            && !(is_free && self.has_spare_room(&job, now))
        {
            self.record_challenge(&job, now);
            return (ticket, Some(QueueVerdict::Refuse));
        }
        if is_free || self.flights.is_long_poll(&job) {
            self.start(job, now);
            return (ticket, Some(QueueVerdict::Send));
        }
        self.waiters.push(Waiter {
            job,
            arrived_at: now,
            timeout: demand.timeout,
            sent_before: self.flights.sent(),
        });
        (ticket, None)
    }

    /// Adds a request that an edge has sent without waiting for a verdict.
    pub(super) fn record_sent(&mut self, demand: &Demand, now: Seconds) -> Ticket {
        let job = self.job(demand, now);
        let ticket = job.ticket;
        self.start(job, now);
        ticket
    }

    /// Removes a request, whether it waits or is at the origin.
    pub(super) fn end(&mut self, ticket: Ticket, ending: Ending, now: Seconds) {
        self.waiters.give_up(ticket, now);
        match ending {
            Ending::Response => self.record_response(ticket, now),
            Ending::Rejected => self.record_rejection(ticket, now),
            Ending::Failure => _ = self.flights.forget(ticket),
            Ending::Abandoned => self.flights.abandon(ticket),
        }
    }

    /// Returns the verdicts that are due. Call it after each change, and at every [`TICK`] while requests wait.
    pub(super) fn decide(&mut self, now: Seconds) -> Vec<(Ticket, QueueVerdict)> {
        let mut verdicts = Vec::new();
        if now - self.checked_at >= TICK {
            self.check_origin(now);
            let all = self.waiters.by_age();
            verdicts.extend(
                all.filter_map(|waiter| Some((waiter.job.ticket, self.out_of_turn(waiter, now)?))),
            );
            for (ticket, verdict) in &verdicts {
                self.apply(*ticket, *verdict, now);
            }
            for ticket in self.inner_calls(now) {
                self.apply(ticket, QueueVerdict::Send, now);
                verdicts.push((ticket, QueueVerdict::Send));
            }
        }
        while let Some((ticket, verdict)) = self.next(now) {
            self.apply(ticket, verdict, now);
            verdicts.push((ticket, verdict));
        }
        verdicts
    }

    /// Returns the newly affected visitors if there is an overload, even one that the scheduler can do nothing about.
    pub(super) fn take_affected(&mut self, now: Seconds) -> Option<BTreeSet<VisitorTag>> {
        let affected = std::mem::take(&mut self.affected);
        (self.has_late_pages || self.is_overloaded(now)).then_some(affected)
    }

    /// Checks whether unknown browsers get only the origin's spare time. That outlasts the backlog while they use it up.
    pub(super) fn is_overloaded(&self, now: Seconds) -> bool {
        self.has_backlog || is_recent(self.delayed_at, now) && is_recent(self.challenged_at, now)
    }

    /// Returns the number of requests that the origin seems to work on at once, unless that is declared.
    pub(super) fn estimated_workers(&self, now: Seconds) -> Option<u32> {
        let estimate = self.throughput.busy_workers(now).ceil() as u32;
        self.workers.is_none().then_some(estimate.max(1))
    }

    fn job(&mut self, demand: &Demand, now: Seconds) -> Job {
        let shape = self.shapes.classify(&demand.site, &demand.outline);
        self.tickets += 1;
        let job = Job {
            ticket: self.tickets,
            usual: self.shapes.usual(&shape),
            shape,
            claim: demand.claim,
            has_body: demand.has_body,
            transit: demand.transit,
        };
        self.shapes.record_demand(&job.shape, job.cost(), now);
        if self.workers.is_some() {
            self.waiters.record_demand(&job, now);
        }
        job
    }

    fn start(&mut self, job: Job, now: Seconds) {
        if self.workers.is_some() {
            self.waiters.charge(&job, now);
        }
        self.flights.start(job, self.workers.is_some(), now);
    }

    fn record_challenge(&mut self, job: &Job, now: Seconds) {
        self.challenged_at = Some(now);
        if self.shapes.window(&job.shape) > 0 {
            self.filled_at = Some(now);
        }
        self.affected.insert(job.claim.visitor);
    }

    fn record_response(&mut self, ticket: Ticket, now: Seconds) {
        let Some(sample) = self.flights.finish(ticket, now) else {
            return;
        };
        let job = &sample.job;
        if sample.overtaken.is_some() {
            self.throughput.record(job, now);
        }
        if self.workers.is_none() && job.claim.is_page && job.usual.is_some() {
            self.shapes
                .update_window(&job.shape, sample.load, sample.is_prompt());
            if !sample.is_prompt() {
                self.delayed_at = Some(now);
            }
        }
        if let Some(timing) = self.timing(&sample, now) {
            self.shapes
                .record_time(&job.shape, sample.taken, timing, now);
        }
    }

    /// Returns how far the time of a response can be trusted; `None` if not at all.
    fn timing(&self, sample: &Sample, now: Seconds) -> Option<Timing> {
        let job = &sample.job;
        if sample.has_lapsed && job.usual.is_some() {
            return (sample.taken <= job.cost()).then_some(Timing::Exact);
        }
        Some(if self.workers.is_some() {
            Timing::Exact
        } else if is_recent(self.filled_at, now) && sample.load > 0 {
            // Windows grow until pages are slightly late. Learning from those would let both grow without end.
            Timing::Delayed
        } else if sample.is_in_order() {
            Timing::Doubtful
        } else {
            Timing::Ordinary
        })
    }

    fn record_rejection(&mut self, ticket: Ticket, now: Seconds) {
        if let Some((load, workers)) = self.flights.forget(ticket).zip(self.workers)
            && load >= workers
        {
            let lowest = self.rejected.map_or(load, |(earlier, _)| load.min(earlier));
            self.rejected = Some((lowest, now));
        }
    }

    fn check_origin(&mut self, now: Seconds) {
        self.checked_at = now;
        let workers = self
            .workers
            .map_or_else(|| self.throughput.room(now), |workers| workers as f64);
        self.flights.check(&self.shapes, workers, now);
        self.waiters.expire(now);
        self.rejected
            .take_if(|(_, at)| now - *at > REJECTION_MEMORY);
        self.has_backlog = if self.workers.is_some() {
            let oldest = self.waiters.by_age().next();
            oldest.is_some_and(|waiter| now - waiter.arrived_at > CHALLENGE_AFTER)
        } else {
            self.flights.is_late(Claim::may_be_challenged, now) || self.flights.has_surge(workers)
        };
        if self.has_backlog {
            self.delayed_at = Some(now);
        }
        let is_full = !self.has_room() || self.waiters.len() > 0;
        self.flights.check_suspects(is_full, now);
        self.has_late_pages = self.flights.is_late(|claim| claim.is_page, now);
        let delayed = self
            .waiters
            .by_age()
            .take_while(|waiter| now - waiter.arrived_at > CHALLENGE_AFTER);
        let jobs = delayed
            .map(|waiter| &waiter.job)
            .chain(self.flights.late_pages(now));
        self.affected.extend(jobs.map(|job| job.claim.visitor));
    }

    /// Returns the waiters for which stalled pages may be waiting, because the application calls its own site.
    fn inner_calls(&mut self, now: Seconds) -> Vec<Ticket> {
        let jobs = self.waiters.by_age().map(|waiter| &waiter.job);
        let mut calls = jobs.filter(|job| !job.claim.is_page).peekable();
        if calls.peek().is_none() || self.rejected.is_some() {
            return Vec::new();
        }
        let pages = self.flights.mark_stalled_pages(now);
        calls.take(pages).map(|job| job.ticket).collect()
    }

    /// Returns the verdict for a waiter that should not wait for its turn any longer.
    fn out_of_turn(&self, waiter: &Waiter, now: Seconds) -> Option<QueueVerdict> {
        if self.flights.is_long_poll(&waiter.job) {
            return Some(QueueVerdict::Send);
        }
        if waiter.job.claim.may_be_challenged() && self.is_overloaded(now) {
            return Some(QueueVerdict::Refuse);
        }
        if now - waiter.arrived_at < waiter.timeout {
            return None;
        }
        // Unless the queue is far longer than what the origin has taken meanwhile, it might have served this request.
        let had_chance =
            2 * (self.flights.sent() - waiter.sent_before) >= self.waiters.len() as u64;
        Some(if had_chance {
            QueueVerdict::Send
        } else {
            QueueVerdict::Refuse
        })
    }

    fn next(&self, now: Seconds) -> Option<(Ticket, QueueVerdict)> {
        if self.waiters.len() > 0 && self.has_room() {
            Some((self.waiters.next(now)?, QueueVerdict::Send))
        } else if self.waiters.len() > WAITERS_MAX {
            Some((self.waiters.last()?, QueueVerdict::Refuse))
        } else {
            None
        }
    }

    fn apply(&mut self, ticket: Ticket, verdict: QueueVerdict, now: Seconds) {
        let Some(Waiter { mut job, .. }) = self.waiters.remove(ticket) else {
            return;
        };
        if verdict == QueueVerdict::Send {
            job.usual = self.shapes.usual(&job.shape);
            self.start(job, now);
        } else if job.claim.may_be_challenged() {
            self.record_challenge(&job, now);
        }
    }

    /// Checks whether the origin can take another request.
    fn has_room(&self) -> bool {
        let Some(workers) = self.workers else {
            return true;
        };
        let load = self.flights.load();
        let may_exceed = self.rejected.is_none_or(|(full, _)| load < full);
        load < workers
            || may_exceed && self.flights.busy_workers() < BUSY_SHARE_MIN * workers as f64
    }

    /// Checks whether the origin can take `job`, and the request after it would still not have to wait.
    fn has_spare_room(&self, job: &Job, now: Seconds) -> bool {
        let load = self.flights.load();
        match self.workers {
            Some(workers) => load + 1 < workers,
            None => {
                load < self.shapes.window(&job.shape)
                    || (load + 1) as f64 <= self.throughput.room(now)
            }
        }
    }
}

fn is_recent(at: Option<Seconds>, now: Seconds) -> bool {
    at.is_some_and(|at| now - at < RECOVERY)
}

#[cfg(test)]
mod tests {
    use super::{super::standing::Standing, *};

    #[test]
    fn slow_pages_of_one_visitor_do_not_challenge_others() {
        let page = |visitor| Demand {
            site: "www".to_owned(),
            outline: "/report".to_owned(),
            claim: Claim {
                standing: Standing::Newcomer,
                is_page: true,
                visitor: VisitorTag(visitor),
                ..Claim::default()
            },
            has_body: false,
            transit: 0.0,
            timeout: 60.0,
        };
        for (visitors, expected) in [(1, QueueVerdict::Send), (2, QueueVerdict::Refuse)] {
            let mut scheduler = Scheduler::new(None);
            for number in 0..6 {
                scheduler.arrive(&page(number % visitors), 1.0);
            }
            scheduler.decide(8.0);
            assert_eq!(scheduler.arrive(&page(9), 8.0).1, Some(expected));
        }
    }
}
