//! The requests that await their response headers, as far as they keep the origin busy. Pure.

use std::collections::BTreeMap;

use super::{
    meter::Seconds,
    shapes::{Shape, Shapes, Usual},
    standing::Claim,
};

/// The number of late requests, none of them overtaken, that shows a backlog at the origin.
const OVERDUE_MIN: usize = 4;
/// The number of requests at the origin from which on a backlog would delay any page.
pub(super) const CROWD_MIN: usize = 8;
/// The relevance from which on a response in time shows that earlier requests do not wait in a backlog.
const RELEVANCE_MIN: f64 = 0.25;
/// The time after which any page is late, unless it is known to take longer.
const UNKNOWN_PAGE_LATE_AFTER: Seconds = 8.0;
/// A request that has been overtaken, and is this much older than twice its usual time, is a long poll or an upload.
const LONG_LIVED_AFTER: Seconds = 3.0;
/// Maximum number of requests that are tracked, and the longest time for one whose client has left.
const FLIGHTS_MAX: usize = 4_096;
const ABANDONED_MAX: Seconds = 30.0;

/// A request for the origin's time.
#[derive(Clone, Debug)]
pub(super) struct Job {
    pub shape: Shape,
    pub claim: Claim,
    /// The origin time that it is expected to take.
    pub cost: Seconds,
    /// Whether the response time depends on the origin alone. That of a request with a body depends on the client.
    pub is_timed: bool,
    /// Whether the usual time of its shape was established when it arrived.
    pub is_known: bool,
}

/// The requests at the origin.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    pub requests: usize,
    pub work: Seconds,
}

impl Load {
    /// Checks whether these are too few requests to wait for each other for long.
    pub(super) fn is_light(self) -> bool {
        self.requests <= 3
    }
}

/// The timing of a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub taken: Seconds,
    pub usual: Usual,
    /// The request's expected cost, and the load when it was sent, including it.
    pub cost: Seconds,
    pub load: Load,
    /// Whether it was sent while the origin was saturated.
    pub was_limited: bool,
}

impl Sample {
    /// Checks whether the request has waited at the origin for long.
    pub(super) fn is_late(&self) -> bool {
        self.taken > self.usual.late_after()
    }

    /// Checks whether the request has not waited at all, as far as that can be told.
    pub(super) fn is_prompt(&self) -> bool {
        self.taken < 1.25 * self.usual.seconds + 0.05
    }

    /// Returns how much a response in time says about the other requests, from 0 to 1. A web server delivers static
    /// files at once, however busy the application is.
    pub(super) fn relevance(&self) -> f64 {
        let cost = self.cost.min(self.usual.seconds);
        (cost * self.load.requests as f64 / self.load.work).min(1.0)
    }
}

/// A request at the origin.
#[derive(Debug)]
pub(super) struct Flight {
    pub job: Job,
    pub sent_at: Seconds,
    /// The load when it was sent, including it.
    pub load: Load,
    pub phase: Phase,
    is_abandoned: bool,
}

/// The state of the origin when a request was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Calm,
    Surge,
    Saturated,
}

/// The requests at the origin, by a number that rises in the order of sending.
#[derive(Debug, Default)]
pub(super) struct Flights {
    all: BTreeMap<u64, Flight>,
    work: Seconds,
    sent: u64,
    last_sent_at: Seconds,
    /// The greatest number of a request whose response came in time. The earlier ones are *overtaken*.
    overtaking: u64,
    /// The same for responses that say much about the others.
    relevant_overtaking: u64,
    /// The same for known pages that were sent in a crowd.
    overtaking_page: u64,
    /// The weight of the late responses since the last one in time.
    late_responses: usize,
}

impl Flights {
    pub(super) fn load(&self) -> Load {
        Load {
            requests: self.all.len(),
            work: self.work,
        }
    }

    /// Returns how long ago the last request was sent.
    pub(super) fn pause(&self, now: Seconds) -> Seconds {
        now - self.last_sent_at
    }

    pub(super) fn has_page(&self) -> bool {
        self.all.values().any(|flight| flight.job.claim.is_page)
    }

    /// Returns the age of the oldest request for a page, and whether a later page has come in time.
    pub(super) fn oldest_page(&self, now: Seconds) -> (Seconds, bool) {
        let mut flights = self.all.iter();
        let oldest = flights.find(|(_, flight)| flight.job.claim.is_page);
        oldest.map_or((0.0, false), |(number, flight)| {
            (now - flight.sent_at, *number < self.overtaking_page)
        })
    }

    /// Checks whether enough pages and known requests are at the origin to show whether the others are long polls.
    pub(super) fn has_witnesses(&self) -> bool {
        let jobs = self.all.values().map(|flight| &flight.job);
        let mut witnesses = jobs.filter(|job| job.is_known || job.claim.is_page);
        witnesses.nth(OVERDUE_MIN / 2 - 1).is_some()
    }

    /// Adds a request, and returns its number.
    pub(super) fn start(&mut self, job: Job, phase: Phase, now: Seconds) -> u64 {
        if self.all.len() >= FLIGHTS_MAX
            && let Some(oldest) = self.all.keys().next().copied()
        {
            self.remove(oldest);
        }
        self.sent += 1;
        self.last_sent_at = now;
        self.work += job.cost;
        let flight = Flight {
            job,
            sent_at: now,
            load: Load {
                requests: self.all.len() + 1,
                work: self.work,
            },
            phase,
            is_abandoned: false,
        };
        self.all.insert(self.sent, flight);
        self.sent
    }

    /// Records that the response to a request came in time.
    pub(super) fn record_in_time(&mut self, number: u64, sample: &Sample, is_page: bool) {
        // A long time that is compared with a guess may include a backlog.
        if sample.usual.is_measured || sample.taken < LONG_LIVED_AFTER / 2.0 {
            self.overtaking = self.overtaking.max(number);
        }
        if sample.relevance() > RELEVANCE_MIN || is_page {
            self.late_responses = 0;
        }
        if sample.relevance() > RELEVANCE_MIN {
            self.relevant_overtaking = self.relevant_overtaking.max(number);
        }
        if is_page && sample.usual.is_measured && sample.load.requests >= CROWD_MIN {
            self.overtaking_page = self.overtaking_page.max(number);
        }
    }

    /// Records that the response to a request came late.
    pub(super) fn record_late(&mut self, sample: &Sample) {
        if sample.was_limited {
            self.late_responses = 0;
        } else if sample.usual.is_measured {
            self.late_responses += lateness(sample.taken, sample.usual);
        }
    }

    /// Checks whether several requests are late, or have been, and have not been overtaken.
    pub(super) fn is_late(&self, shapes: &Shapes, now: Seconds) -> bool {
        let flights = self.all.range(self.relevant_overtaking..);
        let weights = flights.map(|(number, Flight { job, sent_at, .. })| {
            let age = now - sent_at;
            // An unknown request may be a long poll, above all if it is not for a page, or a page has overtaken it.
            let is_suspect = job.is_known || job.claim.is_page && *number >= self.overtaking_page;
            match shapes.usual(&job.shape) {
                _ if !job.is_timed || !is_suspect => 0,
                _ if !job.is_known && age > UNKNOWN_PAGE_LATE_AFTER => 1,
                Some(usual) if job.claim.is_page => lateness(age, usual),
                usual => usual.is_some_and(|usual| age > usual.late_after()).into(),
            }
        });
        self.late_responses + weights.sum::<usize>() >= OVERDUE_MIN
    }

    /// Records that nobody will see the response to a request. It still counts, because many origins finish their work.
    pub(super) fn abandon(&mut self, number: u64) {
        if let Some(flight) = self.all.get_mut(&number) {
            flight.is_abandoned = true;
        }
    }

    /// Removes the requests that evidently do not occupy the origin any more.
    pub(super) fn expire(&mut self, now: Seconds) {
        let overtaking = self.overtaking;
        self.all.retain(|number, flight| {
            let age_max = match (flight.is_abandoned, *number < overtaking) {
                (true, true) => flight.job.cost,
                (true, false) => ABANDONED_MAX,
                (false, true) if flight.job.claim.is_page => {
                    2.0 * flight.job.cost + UNKNOWN_PAGE_LATE_AFTER
                }
                (false, true) => 2.0 * flight.job.cost + LONG_LIVED_AFTER,
                (false, false) => Seconds::INFINITY,
            };
            now - flight.sent_at < age_max
        });
        self.work = self.all.values().map(|flight| flight.job.cost).sum();
    }

    /// Removes a request. Returns `None` if it no longer counted.
    pub(super) fn remove(&mut self, number: u64) -> Option<Flight> {
        let flight = self.all.remove(&number)?;
        self.work = (self.work - flight.job.cost).max(0.0);
        Some(flight)
    }
}

/// Returns 1 for a late time, and 2 for one that is far too late for an established shape.
fn lateness(taken: Seconds, usual: Usual) -> usize {
    let late_after = usual.late_after();
    usize::from(taken > late_after) + usize::from(usual.is_established && taken > 2.0 * late_after)
}
