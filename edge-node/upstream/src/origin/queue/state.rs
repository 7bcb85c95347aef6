//! The decisions of an origin queue: which request gets a slot, and which is refused. Pure.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use super::{
    capacity::Capacity,
    cold_start::ColdStart,
    flights::{Flights, Job, Phase, Sample},
    limit::HEADROOM,
    meter::Seconds,
    shapes::{Shapes, Usual},
    standing::{Claim, Standing},
    waiters::{Waiter, Waiters},
};

/// One in this many slots is reserved for other clients. If a site has fewer slots, one client may use them all.
pub(super) const RESERVED_ONE_IN: usize = 4;
/// The cost of a request whose shape has no usual time yet, and the bounds of any cost.
const COST_UNKNOWN: Seconds = 0.2;
const COST_MIN: Seconds = 0.001;
const COST_MAX: Seconds = 5.0;
/// A request is sent at least this often, in case those at the origin are long polls.
const PAUSE_MAX: Seconds = 2.0;
/// The longest response time that widens the window. An origin that shares one CPU among all requests would never respond.
const SLOWNESS_MAX: Seconds = 2.0;
/// After the cold start, how long pages of an unknown shape may take before the window widens without evidence.
const UNKNOWN_WAIT: Seconds = 3.0;
/// Requests are refused only after the queue has been in use for this long. A burst is over by then.
const BURST_MAX: Seconds = 4.0;
/// The queue counts as in use, and requests are refused, until this long after the last reason for it.
const LINGERING: Seconds = 2.0;
/// A wait that shows a backlog.
const BACKLOG_WAIT: Seconds = 0.3;
/// How long a browser waits for a slot before it gets a challenge.
const CHALLENGE_WAIT: Seconds = 0.4;
/// How long another unknown browser waits. Known clients that request the same URL wait for it.
const PAGE_WAIT: Seconds = 2.0;
/// Maximum number of waiters while requests are refused. Most of them would time out anyway.
const OVERLOADED_WAITERS_MAX: usize = 256;
/// The interval at which [`QueueState::advance`] does its work.
pub(super) const TICK: Seconds = 0.05;

/// The settings of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::origin) struct Limits {
    /// Maximum concurrent requests to the origins.
    pub slots: usize,
    /// Maximum number of queued requests.
    pub queue: usize,
    /// Longest wait in the queue.
    pub wait: Duration,
}

/// The details of a request by which a saturated origin's time is shared.
#[derive(Clone, Copy, Debug)]
pub(in crate::origin) struct Demand<'a> {
    /// The path and query.
    pub target: &'a str,
    /// The client's claim.
    pub claim: Claim,
    /// Whether the request has a body.
    pub has_body: bool,
    /// The number of URL shapes that the site may have.
    pub shapes_max: usize,
}

/// A slot that a request has got.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Grant {
    /// The client whose per-client limit this slot counts towards.
    pub client: Option<IpAddr>,
    /// The request's number among the [`Flights`], until it has its response headers.
    pub flight: Option<u64>,
}

/// The result of a request's arrival.
pub(super) enum Arrival {
    Admitted(Grant),
    Queued(u64),
    Rejected,
}

/// The requests at the origins and in the queue. `W` wakes a waiter.
#[derive(Debug)]
pub(super) struct QueueState<W> {
    pub limits: Limits,
    pub shapes: Shapes,
    active: usize,
    /// The number of slots per client, for clients that hold any.
    pub shares: HashMap<IpAddr, usize>,
    waiters: Waiters<W>,
    flights: Flights,
    pub capacity: Capacity,
    /// The first and the latest time of the current backlog.
    backlog: Option<(Seconds, Seconds)>,
    /// The time until which requests are refused.
    overloaded_until: Seconds,
    advanced_at: Seconds,
    cold_start: ColdStart,
}

impl<W> Default for QueueState<W> {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            shapes: Shapes::default(),
            active: 0,
            shares: HashMap::new(),
            waiters: Waiters::default(),
            flights: Flights::default(),
            capacity: Capacity::default(),
            backlog: None,
            overloaded_until: 0.0,
            advanced_at: 0.0,
            cold_start: ColdStart::default(),
        }
    }
}

impl<W> QueueState<W> {
    /// Returns the numbers of requests with a slot, and in the queue.
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.active, self.waiters.len())
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.waiters.len() > 0
    }

    /// Checks whether the origin's time is shared by standing.
    pub(super) fn is_saturated(&self, now: Seconds) -> bool {
        self.capacity.limit.is_some() || self.is_overloaded(now)
    }

    /// Checks whether requests are refused, because they keep arriving faster than the origin completes them.
    pub(super) fn is_overloaded(&self, now: Seconds) -> bool {
        now < self.overloaded_until
    }

    /// Returns for how long a saturated origin has had a backlog, if that is longer than a burst.
    pub(super) fn backlog_age(&self, now: Seconds) -> Option<Seconds> {
        let (first, latest) = self.backlog?;
        let is_lasting = latest - first >= BURST_MAX && now - latest < LINGERING;
        (is_lasting && self.is_saturated(now)).then_some(now - first)
    }

    /// Records a request, and returns its job. A long poll has none, because it does not keep the origin busy.
    pub(super) fn job(&mut self, demand: Demand<'_>, now: Seconds) -> Option<Job> {
        let shape = self
            .shapes
            .classify(demand.target, demand.has_body, demand.shapes_max);
        let claim = demand.claim;
        let usual = self.shapes.usual(&shape);
        let is_poll = usual.is_some_and(|usual| usual.seconds > COST_MAX) && !claim.is_page;
        if is_poll && claim.rank.idle_s < u8::MAX && self.is_saturated(now) {
            return None;
        }
        let cost = match usual {
            Some(usual) if usual.is_measured && !is_poll => usual.seconds.min(COST_MAX),
            // Under load, responses take twice their usual time or more.
            Some(usual) => (usual.seconds / 2.0).min(COST_UNKNOWN),
            None => COST_UNKNOWN,
        };
        let cost = cost.max(COST_MIN);
        self.capacity.record_arrival(cost, now);
        self.shapes.record_demand(&shape, cost, now);
        if claim.is_new_browser() {
            let is_idle = || !self.flights.has_page();
            self.cold_start.record_new_browser(is_idle, now);
        }
        let job = Job {
            shape,
            claim,
            cost,
            is_timed: !demand.has_body,
            is_known: usual.is_some_and(|usual| usual.is_established),
        };
        if self.is_saturated(now) {
            self.waiters.record_demand(&job, now);
        }
        Some(job)
    }

    /// Takes a slot if one is free for this request and no waiter is entitled to it.
    pub(super) fn try_admit(
        &mut self,
        client: Option<IpAddr>,
        job: Option<&Job>,
        now: Seconds,
    ) -> Option<Grant> {
        let share = client.and_then(|client| self.shares.get(&client));
        let has_all = share.is_some_and(|share| *share >= self.share_max());
        let is_limited = job.is_some_and(|job| {
            let is_saturated = self.capacity.limit.is_some();
            self.is_held(job, now) || is_saturated && (self.has_waiters() || !self.has_room(0.0))
        });
        let is_admitted =
            self.active < self.limits.slots && !has_all && !is_limited && self.first(now).is_none();
        is_admitted.then(|| self.begin(client, job.cloned(), now))
    }

    /// Admits or queues a request. The caller must then take the [next](Self::next) waiters.
    pub(super) fn arrive(&mut self, waiter: Waiter<W>) -> Arrival {
        let now = waiter.arrived_at;
        if let Some(grant) = self.try_admit(waiter.client, waiter.job.as_ref(), now) {
            return Arrival::Admitted(grant);
        }
        let is_full = self.waiters.len() >= self.limits.queue;
        // With free slots, the request would not have been queued without the learned limit.
        let has_slot = waiter.job.is_some() && self.is_within_limits(waiter.client);
        if is_full && !has_slot && !self.is_overloaded(now) && !self.evict_for(waiter.client) {
            return Arrival::Rejected;
        }
        Arrival::Queued(self.waiters.push(waiter))
    }

    /// Takes a slot for the next waiter, if one is free for it, and returns the waiter.
    pub(super) fn next(&mut self, now: Seconds) -> Option<(Grant, W)> {
        let waiter = self.waiters.remove(self.first(now)?)?;
        Some((self.begin(waiter.client, waiter.job, now), waiter.waker))
    }

    /// Removes a waiter that has given up.
    pub(super) fn leave(&mut self, ticket: u64) -> Option<W> {
        Some(self.waiters.remove(ticket)?.waker)
    }

    /// Checks whether only the learned limit keeps a waiter from the origin, where it would wait as long.
    pub(super) fn waits_in_place_of_origin(&self, ticket: u64) -> bool {
        let waiter = self.waiters.get(ticket);
        // A waiter that is gone has just got its slot.
        waiter.is_none_or(|waiter| waiter.job.is_some() && self.is_within_limits(waiter.client))
    }

    /// Learns from the response headers of a request. An `is_error` may have cost the origin nothing.
    pub(super) fn record_response(&mut self, number: u64, is_error: bool, now: Seconds) {
        let load = self.flights.load();
        let Some(flight) = self.flights.remove(number).filter(|_| !is_error) else {
            return;
        };
        let job = &flight.job;
        self.capacity.record_completion(job.cost, now);
        let taken = now - flight.sent_at;
        let usual = self.shapes.usual(&job.shape);
        let is_calm = flight.phase == Phase::Calm && self.capacity.is_calm(load, now);
        if is_calm {
            self.cold_start.record_calm_response();
        }
        self.shapes.learn(&job.shape, |usual| {
            if is_calm {
                usual.record_calm(taken, now);
            } else {
                usual.record_loaded(taken);
            }
        });
        if !job.is_timed {
            return;
        }
        let sample = Sample {
            taken,
            usual: usual.unwrap_or(Usual {
                seconds: taken,
                is_established: false,
                is_measured: false,
            }),
            cost: job.cost,
            load: flight.load,
            was_limited: flight.phase == Phase::Saturated,
        };
        if sample.is_late() {
            self.flights.record_late(&sample);
        } else if usual.is_some() {
            self.flights
                .record_in_time(number, &sample, job.claim.is_page);
        }
        if let Some(slowdown) = self.capacity.record(&sample, load, now) {
            self.shapes.scale(slowdown);
            self.overloaded_until = now;
        }
    }

    /// Frees a slot.
    pub(super) fn release(&mut self, grant: Grant) {
        self.active -= 1;
        if let Some(number) = grant.flight {
            self.flights.abandon(number);
        }
        if let Some(client) = grant.client
            && let Some(share) = self.shares.get_mut(&client)
        {
            *share -= 1;
            if *share == 0 {
                self.shares.remove(&client);
            }
        }
    }

    /// Checks whether it is time to [advance](Self::advance).
    pub(super) fn is_due(&self, now: Seconds) -> bool {
        now - self.advanced_at >= TICK / 2.0
    }

    /// Updates what depends on time, and returns the waiters that are refused because of an overload.
    pub(super) fn advance(&mut self, now: Seconds) -> Vec<W> {
        if !self.is_due(now) {
            return Vec::new();
        }
        self.advanced_at = now;
        self.flights.expire(now);
        self.waiters.expire(now);
        let oldest = self.waiters.by_age().next();
        let has_backlog = oldest.is_some_and(|(_, waiter)| {
            waiter.job.is_some() && now - waiter.arrived_at > BACKLOG_WAIT
        });
        self.capacity.look_for_recovery(has_backlog, now);
        let is_late = || self.flights.is_late(&self.shapes, now);
        let load = self.flights.load();
        if let Some(correction) = self.capacity.look_for_saturation(load, is_late, now) {
            self.shapes.scale(correction);
        }
        self.backlog = self.backlog.filter(|(_, latest)| now - latest < LINGERING);
        if has_backlog {
            let arrived_at = oldest.map_or(now, |(_, waiter)| waiter.arrived_at);
            let first = self.backlog.map_or(arrived_at, |(first, _)| first);
            self.backlog = Some((first, now));
            let is_limited = self.capacity.limit.is_some() || self.active >= self.limits.slots;
            if is_limited && now - first >= BURST_MAX && self.capacity.is_exceeded(now) {
                self.overloaded_until = now + LINGERING;
            }
        }
        if self.is_overloaded(now) {
            self.shed(now)
        } else {
            Vec::new()
        }
    }

    /// Removes the waiters that have waited for too long, and those for which there is no room.
    fn shed(&mut self, now: Seconds) -> Vec<W> {
        let wait = self.limits.wait.as_secs_f64();
        let is_overdue = |(_, waiter): &(u64, &Waiter<W>)| {
            let patience = match waiter.job.as_ref().map(|job| job.claim) {
                Some(claim) if claim.may_be_challenged() => CHALLENGE_WAIT,
                // A client that sends each request after a response cannot make the queue grow.
                Some(claim)
                    if claim.rank.is_active() && (!claim.is_page || claim.rank.usage > 0) =>
                {
                    Seconds::INFINITY
                }
                Some(claim) if claim.is_page && claim.standing < Standing::Reader => {
                    wait.min(PAGE_WAIT)
                }
                _ => wait,
            };
            now - waiter.arrived_at >= patience
        };
        let overdue = self.waiters.by_age().filter(is_overdue);
        let overdue = Vec::from_iter(overdue.map(|(ticket, _)| ticket));
        let mut refused =
            Vec::from_iter(overdue.into_iter().filter_map(|ticket| self.leave(ticket)));
        while self.waiters.len() > OVERLOADED_WAITERS_MAX.min(self.limits.queue)
            && let Some(ticket) = self.waiters.last()
        {
            refused.extend(self.leave(ticket));
        }
        refused
    }

    fn begin(&mut self, client: Option<IpAddr>, job: Option<Job>, now: Seconds) -> Grant {
        self.active += 1;
        if let Some(client) = client {
            *self.shares.entry(client).or_default() += 1;
        }
        let flight = job.map(|job| {
            if self.is_saturated(now) {
                self.waiters.charge(&job, now);
            }
            let phase = if self.capacity.limit.is_some() {
                Phase::Saturated
            } else if self.capacity.is_calm(self.flights.load(), now) {
                Phase::Calm
            } else {
                Phase::Surge
            };
            self.flights.start(job, phase, now)
        });
        Grant { client, flight }
    }

    /// Returns the ticket of the waiter that may take a slot now.
    fn first(&self, now: Seconds) -> Option<u64> {
        if self.active >= self.limits.slots || !self.has_waiters() {
            return None;
        }
        let largest = self.client_at_limit();
        let has_share = |waiter: &Waiter<W>| waiter.client.is_none() || waiter.client != largest;
        let load = self.flights.load();
        if self.is_saturated(now) {
            let is_due = self.flights.pause(now) > PAUSE_MAX;
            let has_room = is_due || self.has_room(HEADROOM);
            let may_go = |job: &Job| has_room && (is_due || self.has_room(self.headroom(job, now)));
            let is_newest_first = self.backlog_age(now).is_some();
            self.waiters.next(is_newest_first, may_go, has_share, now)
        } else if self.capacity.holds_newcomers(load, 0.0, now) || self.is_measuring(now) {
            let may_go = |job: &Job| !self.is_held(job, now);
            self.waiters.next(false, may_go, has_share, now)
        } else {
            let first = self.waiters.by_age().find(|(_, waiter)| has_share(waiter));
            first.map(|(ticket, _)| ticket)
        }
    }

    /// Returns by how many requests `job` may exceed the limit, so that it need not wait for the end of another.
    fn headroom(&self, job: &Job, now: Seconds) -> f64 {
        if self.waiters.is_sparse(job, now) {
            HEADROOM
        } else if job.claim.is_continuation() {
            HEADROOM / 2.0
        } else {
            0.0
        }
    }

    /// Checks whether the origin has fewer requests than its learned limit plus `headroom`.
    fn has_room(&self, headroom: f64) -> bool {
        let limit = self.capacity.limit.as_ref();
        limit.is_none_or(|limit| limit.has_room(self.flights.load(), headroom))
    }

    /// Checks whether `job` is part of a surge that must wait for evidence of the origin's capacity.
    fn is_held(&self, job: &Job, now: Seconds) -> bool {
        let load = self.flights.load();
        let claim = job.claim;
        if claim.is_new_browser() && self.is_measuring(now) {
            return true;
        }
        if claim.standing >= Standing::Reader || !self.capacity.holds_newcomers(load, 0.0, now) {
            return false;
        }
        // An unknown request may be a long poll, or one of many parallel calls of a program.
        let is_suspect = job.is_timed && (job.is_known || claim.is_new_browser());
        is_suspect
            && self.flights.has_witnesses()
            && (self.capacity).holds_newcomers(load, self.slowness(job, now), now)
    }

    /// Checks whether a page is at the origin to measure it.
    fn is_measuring(&self, now: Seconds) -> bool {
        self.cold_start.is_measuring(now) && self.flights.has_page()
    }

    /// Returns how long the response to `job` would take without a backlog, as far as there is evidence for that.
    fn slowness(&self, job: &Job, now: Seconds) -> Seconds {
        let (age, is_overtaken) = self.flights.oldest_page(now);
        let is_warm = self.cold_start.is_over(now);
        let slowness = match self.shapes.usual(&job.shape) {
            Some(usual) if usual.is_measured || !is_warm => usual.seconds,
            _ if is_overtaken || !is_warm => age,
            // By then, the pages that are known would have shown a backlog.
            _ => age - UNKNOWN_WAIT,
        };
        slowness.clamp(0.0, SLOWNESS_MAX)
    }

    /// Checks whether the configured limits leave a slot for `client`.
    fn is_within_limits(&self, client: Option<IpAddr>) -> bool {
        self.active < self.limits.slots && (client.is_none() || client != self.client_at_limit())
    }

    /// Returns the maximum number of slots per client.
    fn share_max(&self) -> usize {
        self.limits.slots - self.limits.slots / RESERVED_ONE_IN
    }

    /// Returns the client that has reached its slot limit. While a slot is free, there is at most one.
    fn client_at_limit(&self) -> Option<IpAddr> {
        let most = self.share_max();
        let mut shares = self.shares.iter();
        let largest = shares.find(|(_, share)| **share >= most);
        largest.map(|(client, _)| *client)
    }

    /// Makes room for `client` in a full queue by evicting the newest waiter of another client that is at its slot
    /// limit.
    fn evict_for(&mut self, client: Option<IpAddr>) -> bool {
        let largest = self.client_at_limit();
        if largest.is_none() || largest == client {
            return false;
        }
        let newest = (self.waiters.by_age()).rfind(|(_, waiter)| waiter.client == largest);
        let newest = newest.map(|(ticket, _)| ticket);
        newest.is_some_and(|ticket| self.leave(ticket).is_some())
    }
}
