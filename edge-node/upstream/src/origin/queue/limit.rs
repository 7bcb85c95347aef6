//! The number of concurrent requests that a saturated origin gets from this edge. Pure.
//!
//! The limit starts low, so that the origin works off its backlog. Then each response in time raises it, and each late
//! one lowers it. All edges see the same delay, so they need no coordination.

use super::{
    flights::{Load, Sample},
    meter::Seconds,
};

const REQUESTS_AT_START: f64 = 2.0;
/// The step by which a response changes the limit.
const STEP: f64 = 0.2;
/// While more than this share of recent responses is in time, a response raises the limit by the larger step.
const SPARE_CAPACITY_SHARE: f64 = 0.85;
const SPARE_CAPACITY_STEP: f64 = 0.6;
/// The weight of one response in that share.
const SHARE_WEIGHT: f64 = 0.1;
/// The number of requests by which flows with little traffic may exceed the limit.
pub(super) const HEADROOM: f64 = 2.0;
/// Maximum number of cheap requests that count as one typical request.
const CHEAP_REQUESTS_MAX: f64 = 3.0;
/// The time that counts as usual for a shape whose measured time may include a backlog.
const GUESS: Seconds = 0.25;
/// The number of responses that can show a limit to be useless. It doubles with each mistake, and for guessed times, up to
/// the number that is remembered. At most one in this many of them may have come in time.
const EVIDENCE_MIN: u32 = 6;
const EVIDENCE_MAX: u32 = 80;
const IN_TIME_ONE_IN: u32 = 6;
/// The least slowdown that more evidence can show. A busy origin with a short backlog has less.
const SLOWDOWN_MIN: f64 = 4.0;
/// A limit that leaves responses with this share of their time in the backlog has not relieved the origin.
const UNRELIEVED_SHARE: f64 = 0.75;

/// The limit.
#[derive(Debug)]
pub(super) struct Limit {
    /// The number of typical requests. A cheaper request counts as a part of one.
    requests: f64,
    /// The cost of a typical request: the mean cost, weighted by cost.
    unit: Seconds,
    /// The share of recent responses that came in time.
    in_time: f64,
    /// The number of earlier limits that were wrongly taken to be useless.
    mistakes: u32,
    /// The responses to the requests from before the limit.
    backlog: Responses,
    /// The recent responses to requests that had little company, and how many of them came in time.
    light: Responses,
    successes: u32,
    /// Whether the usual time of one of them was not established, so that it may only have seemed late.
    has_guessed: bool,
}

/// The number of responses, and the sums of their times and of their usual times.
#[derive(Clone, Copy, Debug, Default)]
struct Responses {
    count: u32,
    taken: Seconds,
    usual: Seconds,
    /// The time of the latest one.
    latest: Seconds,
}

impl Limit {
    pub(super) fn new(load: Load, mistakes: u32) -> Self {
        Self {
            requests: REQUESTS_AT_START,
            unit: load.work / load.requests as f64,
            in_time: 0.5,
            mistakes,
            successes: 0,
            has_guessed: false,
            backlog: Responses::default(),
            light: Responses::default(),
        }
    }

    /// Checks whether `load` leaves room for another request, with this `headroom`.
    pub(super) fn has_room(&self, load: Load, headroom: f64) -> bool {
        let typical = (load.work / self.unit).max(load.requests as f64 / CHEAP_REQUESTS_MAX);
        typical + 0.5 < self.requests + headroom
    }

    /// Learns from a response. `load` is that of the origin now.
    pub(super) fn adapt(&mut self, sample: &Sample, load: Load) {
        self.unit += (sample.cost - self.unit) * SHARE_WEIGHT * (sample.cost / self.unit).min(1.0);
        let weight = (sample.cost.min(sample.usual.seconds) / self.unit).min(1.0);
        let is_typical = weight > 0.5;
        if !sample.was_limited {
            if is_typical && !sample.load.is_light() {
                self.backlog.add(sample);
            }
            return;
        }
        // A request that waited behind the backlog says nothing about the limit.
        if !self.has_room(sample.load, HEADROOM + 2.0) {
            return;
        }
        let is_late = sample.taken > self.target(sample);
        if is_typical && sample.load.is_light() {
            self.record_light(sample, is_late);
        }
        if is_late {
            self.in_time -= weight * SHARE_WEIGHT * self.in_time;
            self.requests = (self.requests - weight * STEP).max(1.0);
            return;
        }
        self.in_time += weight * SHARE_WEIGHT * (1.0 - self.in_time);
        let step = if self.in_time > SPARE_CAPACITY_SHARE {
            SPARE_CAPACITY_STEP
        } else {
            STEP
        };
        if !self.has_room(load, -0.5) {
            self.requests += weight * step;
        }
    }

    /// Returns the factor by which the origin has become slower, if it is just as slow with few requests as with many.
    pub(super) fn slowdown(&self) -> Option<f64> {
        let doubts = self.mistakes.min(8) + u32::from(self.has_guessed);
        let evidence_min = (EVIDENCE_MIN << doubts).min(EVIDENCE_MAX);
        let count = self.light.count;
        let factor = self.light.taken / self.light.usual;
        let is_always_late = count >= evidence_min && self.successes * IN_TIME_ONE_IN <= count;
        // If the origin is only a few times slower, some responses come in time, so that takes more evidence.
        let is_mostly_late = count >= evidence_min * IN_TIME_ONE_IN && factor > SLOWDOWN_MIN;
        let is_useless = (is_always_late || is_mostly_late)
            && self.backlog.count > 0
            && self.light.mean().min(self.light.latest) > UNRELIEVED_SHARE * self.backlog.mean();
        is_useless.then_some(factor)
    }

    fn record_light(&mut self, sample: &Sample, is_late: bool) {
        if self.light.count == 2 * EVIDENCE_MAX {
            self.light.count /= 2;
            self.light.taken /= 2.0;
            self.light.usual /= 2.0;
            self.successes /= 2;
        }
        self.light.add(sample);
        self.has_guessed |= !sample.usual.is_established;
        self.successes += u32::from(!is_late);
    }

    /// Returns the response time at which the origin is busy, but has only a short backlog. An edge with a small limit
    /// tolerates more. Otherwise the edge that has measured the longest usual time would crowd out the others.
    fn target(&self, sample: &Sample) -> Seconds {
        let usual = if sample.usual.is_established {
            sample.usual.seconds
        } else {
            // After a mistake, the pages are evidently slow.
            GUESS.max(sample.usual.seconds * f64::from(self.mistakes.min(1)))
        };
        1.1 * usual + 0.02 + (0.8 * usual + 0.3) / (self.requests + 0.5)
    }
}

impl Responses {
    fn add(&mut self, sample: &Sample) {
        self.count = self.count.saturating_add(1);
        self.taken += sample.taken;
        self.usual += sample.usual.seconds;
        self.latest = sample.taken;
    }

    fn mean(self) -> Seconds {
        self.taken / f64::from(self.count.max(1))
    }
}
