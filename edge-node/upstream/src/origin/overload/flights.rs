//! The requests that await their response headers, and which of them occupy the origin. Pure.

use std::collections::BTreeMap;

use super::{
    meter::Seconds,
    shapes::{Shape, Shapes},
    standing::Claim,
};

/// The cost of a request whose shape has no usual time yet, and the bounds of any cost.
const COST_UNKNOWN: Seconds = 0.25;
const COST_MIN: Seconds = 0.001;
const COST_MAX: Seconds = 5.0;
/// A response is prompt within this multiple of its usual time, plus the jitter.
const PROMPT_FACTOR: f64 = 1.25;
pub(super) const JITTER: Seconds = 0.1;
/// A response is in order if it overtakes at most one in this many pending requests.
const OVERTAKEN_ONE_IN: usize = 4;
/// The number of late pages, and the sum of their delays, from which on the origin counts as late.
const LATE_PAGES_MIN: usize = 4;
const DELAYS_MIN: Seconds = 3.0;
/// Pages are a surge from this multiple of the usual number of concurrent requests on.
const SURGE_FACTOR: f64 = 8.0;
/// A request stops counting as work after this multiple of its cost.
const LAPSE_FACTOR: f64 = 4.0;
/// The same time for requests that are probably work.
const WORK_MAX: Seconds = 2.0 * COST_MAX;

/// The number of a request. It rises in the order of arrival.
pub(super) type Ticket = u64;

/// A request for the origin's time.
#[derive(Debug)]
pub(super) struct Job {
    pub ticket: Ticket,
    pub shape: Shape,
    /// The usual time of its shape.
    pub usual: Option<Seconds>,
    pub claim: Claim,
    pub has_body: bool,
    /// The part of its turn that it spends in the network.
    pub transit: Seconds,
}

impl Job {
    /// Returns the origin time that the request is expected to take.
    pub(super) fn cost(&self) -> Seconds {
        self.usual.unwrap_or(COST_UNKNOWN).clamp(COST_MIN, COST_MAX)
    }

    /// Returns the longest response time that shows no wait. A new connection takes two more round trips.
    fn prompt_within(&self) -> Seconds {
        PROMPT_FACTOR * self.usual.unwrap_or(COST_MAX / 2.0) + JITTER + 2.0 * self.transit
    }

    /// Returns the time after which the request is more likely a long poll or a slow upload than work.
    fn lapse_after(&self) -> Seconds {
        if self.claim.is_page {
            WORK_MAX
        } else {
            (LAPSE_FACTOR * self.cost().max(COST_UNKNOWN)).min(COST_MAX / 2.0) + self.transit
        }
    }

    /// Returns the share of its turn in which the request occupies a worker. The transit counts twice, because requests
    /// do not arrive evenly.
    fn busy_share(&self) -> f64 {
        self.cost() / (self.cost() + 2.0 * self.transit)
    }
}

/// The timing of a response.
#[derive(Debug)]
pub(super) struct Sample {
    pub job: Job,
    /// The time at the origin.
    pub taken: Seconds,
    /// The number of other requests at the origin when it was sent, and now.
    pub load: usize,
    pending: usize,
    pub has_lapsed: bool,
    /// The number of earlier requests that are still at the origin. `None` for long polls, and for prompt files, which a
    /// web server delivers however busy the application is.
    pub overtaken: Option<usize>,
}

impl Sample {
    /// Checks whether the request was among the oldest of many, as it would be in a backlog.
    pub(super) fn is_in_order(&self) -> bool {
        self.overtaken
            .is_some_and(|overtaken| (overtaken + 1) * OVERTAKEN_ONE_IN <= self.pending)
    }

    pub(super) fn is_prompt(&self) -> bool {
        self.taken < self.job.prompt_within()
    }
}

#[derive(Debug)]
struct Flight {
    job: Job,
    sent_at: Seconds,
    load: usize,
    /// The time since which the request is known not to wait in the origin's backlog.
    started_at: Option<Seconds>,
    is_abandoned: bool,
    has_stalled: bool,
}

impl Flight {
    /// Returns by how much the response is late; negative if it is not.
    fn delay(&self, now: Seconds) -> Seconds {
        now - self.sent_at - self.job.transit - self.job.prompt_within()
    }

    /// Checks whether this is a page that takes far longer than it should.
    fn is_overdue_page(&self, now: Seconds) -> bool {
        let job = &self.job;
        let longest = (LAPSE_FACTOR * job.cost().max(COST_UNKNOWN)).max(job.prompt_within());
        job.claim.is_page && now - self.sent_at > longest + job.transit
    }
}

/// The requests at the origin, by a number that rises in the order of sending.
#[derive(Debug, Default)]
pub(super) struct Flights {
    /// The requests that count as work, and the others.
    working: BTreeMap<u64, Flight>,
    lapsed: BTreeMap<u64, Flight>,
    numbers: BTreeMap<Ticket, u64>,
    sent: u64,
    /// The greatest number to which the application has responded, and the same for prompt responses.
    answered: u64,
    answered_promptly: u64,
    /// For each shape with lapsed requests, how many of them evidently need no worker.
    idle: BTreeMap<Shape, usize>,
    workers: f64,
    /// The number of lapsed requests that count as work after all, since a page has had to wait behind them.
    suspects: Option<usize>,
}

impl Flights {
    /// Returns the number of requests that count as work.
    pub(super) fn load(&self) -> usize {
        self.working.len() + self.suspects.unwrap_or(0)
    }

    /// Returns how many workers they keep busy, given their time in the network.
    pub(super) fn busy_workers(&self) -> f64 {
        self.working
            .values()
            .map(|flight| flight.job.busy_share())
            .sum::<f64>()
            + self.suspects.unwrap_or(0) as f64
    }

    /// Returns the number of all requests so far.
    pub(super) fn sent(&self) -> u64 {
        self.sent
    }

    pub(super) fn is_long_poll(&self, job: &Job) -> bool {
        let idle = self.idle.get(&job.shape).copied().unwrap_or(0);
        !job.claim.is_page
            && self.suspects.is_none()
            && (job.usual > Some(COST_MAX) || idle as f64 > self.workers)
    }

    /// Checks whether several pages whose claim `counts` are late. Those of one visitor may just be slow pages.
    pub(super) fn is_late(&self, counts: fn(Claim) -> bool, now: Seconds) -> bool {
        let late = self.unproven(counts).filter(|page| page.delay(now) > 0.0);
        let mut visitors = late.clone().map(|page| page.job.claim.visitor);
        let first = visitors.next();
        visitors.any(|visitor| Some(visitor) != first)
            && late.clone().count() >= LATE_PAGES_MIN
            && late.map(|page| page.delay(now)).sum::<Seconds>() >= DELAYS_MIN
    }

    /// Returns the pages that are late.
    pub(super) fn late_pages(&self, now: Seconds) -> impl Iterator<Item = &Job> {
        let pages = self.unproven(|claim| claim.is_page);
        pages
            .filter(move |page| page.delay(now) > 0.0)
            .map(|page| &page.job)
    }

    /// Checks whether far more pages of new addresses are pending than the origin has shown `room` for.
    pub(super) fn has_surge(&self, room: f64) -> bool {
        let jobs = self
            .unproven(Claim::may_be_challenged)
            .map(|page| &page.job);
        let costs = jobs.filter(|job| job.claim.is_first).map(Job::cost);
        costs.clone().count() as f64 >= SURGE_FACTOR * (room + 1.0)
            && costs.sum::<Seconds>() >= DELAYS_MIN
    }

    /// Returns the requests whose claim `counts`, and after which no request has had a prompt response.
    fn unproven(&self, counts: fn(Claim) -> bool) -> impl Iterator<Item = &Flight> + Clone {
        let later = self.working.range(self.answered_promptly..);
        later
            .map(|(_, flight)| flight)
            .filter(move |flight| counts(flight.job.claim))
    }

    /// Adds a request. With `has_worker`, the origin is known to start on it at once.
    pub(super) fn start(&mut self, job: Job, has_worker: bool, now: Seconds) {
        self.sent += 1;
        self.numbers.insert(job.ticket, self.sent);
        let flight = Flight {
            job,
            sent_at: now,
            load: self.load(),
            started_at: has_worker.then_some(now),
            is_abandoned: false,
            has_stalled: false,
        };
        if self.is_long_poll(&flight.job) {
            self.lapsed.insert(self.sent, flight);
        } else {
            self.working.insert(self.sent, flight);
        }
    }

    /// Removes a request that has got its response.
    pub(super) fn finish(&mut self, ticket: Ticket, now: Seconds) -> Option<Sample> {
        let number = self.numbers.remove(&ticket)?;
        let working = self.working.remove(&number);
        let is_work = working.is_some();
        let flight = working.or_else(|| self.lapsed.remove(&number))?;
        let mut sample = Sample {
            taken: (now - flight.sent_at - flight.job.transit).max(COST_MIN),
            job: flight.job,
            load: flight.load,
            pending: self.load(),
            has_lapsed: !is_work || flight.has_stalled,
            overtaken: None,
        };
        let is_file = !sample.job.claim.is_page
            && !sample.job.has_body
            && sample.taken < JITTER
            && !self.idle.contains_key(&sample.job.shape);
        if !is_file {
            sample.overtaken = is_work.then(|| self.working.range(..number).count());
            self.answered = self.answered.max(number);
            if sample.is_prompt() && sample.job.usual.is_some() {
                self.answered_promptly = self.answered_promptly.max(number);
            }
        }
        Some(sample)
    }

    /// Removes a request, and returns the load at which it was sent.
    pub(super) fn forget(&mut self, ticket: Ticket) -> Option<usize> {
        let number = self.numbers.remove(&ticket)?;
        self.lapsed.remove(&number);
        Some(self.working.remove(&number)?.load)
    }

    /// Records that nobody will see the response to a request. It counts until its usual time is over.
    pub(super) fn abandon(&mut self, ticket: Ticket) {
        if let Some(number) = self.numbers.remove(&ticket) {
            self.lapsed.remove(&number);
            self.working
                .entry(number)
                .and_modify(|flight| flight.is_abandoned = true);
        }
    }

    /// Returns the number of pages at the origin if it has nothing else and all are overdue, or else 0. Their times
    /// then do not become usual.
    pub(super) fn mark_stalled_pages(&mut self, now: Seconds) -> usize {
        if !self
            .working
            .values()
            .all(|flight| flight.is_overdue_page(now))
        {
            return 0;
        }
        for flight in self.working.values_mut() {
            flight.has_stalled = true;
        }
        self.working.len()
    }

    /// Finds out whether the lapsed requests are slow work instead of long polls. The suspicion lasts while the origin
    /// `is_full`, unless it responds although they would occupy all its workers.
    pub(super) fn check_suspects(&mut self, is_full: bool, now: Seconds) {
        let is_blocking = self.lapsed.keys().next().is_some_and(|first| {
            let mut later = self.working.range(self.answered.max(*first)..);
            later.any(|(_, flight)| flight.is_overdue_page(now))
        });
        let overtaken = self
            .lapsed
            .range(..self.answered)
            .chain(self.working.range(..self.answered));
        let are_idle = overtaken.count() as f64 >= self.workers;
        let is_suspected = !are_idle && (is_blocking || is_full && self.suspects.is_some());
        let recent = self
            .lapsed
            .values()
            .filter(|flight| now - flight.sent_at < WORK_MAX);
        // One request more than the workers can end a wrong suspicion.
        self.suspects = is_suspected.then(|| recent.count().saturating_sub(1));
    }

    /// Stops counting the requests that no longer occupy one of the origin's `workers`.
    pub(super) fn check(&mut self, shapes: &Shapes, workers: f64, now: Seconds) {
        self.working.retain(|number, flight| {
            flight.job.usual = flight.job.usual.or_else(|| shapes.usual(&flight.job.shape));
            if *number < self.answered {
                flight.started_at.get_or_insert(now);
            }
            !flight.is_abandoned || now - flight.sent_at < flight.job.cost()
        });
        let has_lapsed = |flight: &Flight| {
            flight
                .started_at
                .is_some_and(|at| now - at > flight.job.lapse_after())
        };
        self.lapsed.extend(
            self.working
                .extract_if(.., |_, flight| !flight.is_abandoned && has_lapsed(flight)),
        );

        self.workers = workers;
        self.idle.clear();
        for (number, Flight { job, sent_at, .. }) in &self.lapsed {
            // Requests that are usually quick may only be waiting for an origin that has stalled.
            let is_idle = *number < self.answered || shapes.usual(&job.shape).is_none();
            let count = self.idle.entry(job.shape.clone()).or_default();
            *count += usize::from(is_idle && now - sent_at > job.lapse_after());
        }
    }
}
