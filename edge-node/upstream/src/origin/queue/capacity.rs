//! Finds out from response times whether an origin is saturated. Pure.
//!
//! *Work* is the sum of the usual times of requests. A flood of twenty times the capacity builds twenty seconds of
//! backlog at the origin in each second, which is before its first response is late. So, as in TCP's slow start, a
//! sudden surge of newcomers may have only a *window* of work at the origin. The window widens as soon as responses
//! come promptly.

use super::{
    flights::{CROWD_MIN, Load, Sample},
    limit::Limit,
    meter::{Meter, Seconds},
};

/// The window always has room for this many requests, and for this much work.
const WINDOW_REQUESTS_MIN: usize = CROWD_MIN;
const WINDOW_WORK_MIN: Seconds = 1.5;
/// The window is this many times the work that the origin has handled at once without delay.
const WINDOW_GROWTH: f64 = 3.0;
/// Slow pages would keep newcomers waiting for long, so the window has this many more requests, times the fourth power of the
/// response time.
const SLOW_PAGE_REQUESTS: f64 = 10.0;
/// Requests are a surge if they ask for this many times the greatest recent rate of work.
const SURGE_FACTOR: f64 = 2.0;
/// Requests exceed the capacity if they ask for this many times the current rate of work.
const EXCESS_FACTOR: f64 = 1.5;
/// Ending a limit as useless was a mistake if the origin is saturated again within this time.
const MISTAKE_WITHIN: Seconds = 60.0;
/// A period of lateness ends after this long without any.
const LATENESS_GAP_MAX: Seconds = 3.0;
/// The factor by which response times and the number of requests must grow in it, to show saturation without a surge.
const GROWTH_MIN: f64 = 1.5;
/// The number of standard deviations by which the number of requests may vary by chance.
const NOISE_MAX: f64 = 4.0;
/// The number of response times for which they grow at any origin that has become slower.
const SETTLING: f64 = 2.0;
/// How long another edge's report of saturation is valid.
const REPORT_VALID: Seconds = 3.0;
/// Saturation ends after this long without pressure.
const RECOVERY: Seconds = 10.0;

/// The knowledge about an origin's capacity.
#[derive(Debug, Default)]
pub(super) struct Capacity {
    /// The work per second that requests ask for, and that the origin completes.
    offered: Meter<2>,
    completed: Meter<3>,
    /// The greatest recent rate of `completed`.
    best_rate: Meter<60>,
    /// The most work that the origin has recently handled at once without delay.
    proven: Meter<600>,
    lateness: Option<Lateness>,
    /// The limit while the origin is saturated.
    pub limit: Option<Limit>,
    /// The last time at which the origin could not have taken all requests.
    pressed_at: Seconds,
    /// The factor by which the origin was last taken to have become slower, and when.
    slowdown: Option<(f64, Seconds)>,
    /// How often in a row that was a mistake.
    mistakes: u32,
    /// When another edge last reported that the origin is saturated.
    reported_at: Option<Seconds>,
    /// When this edge last had a limit.
    limited_at: Option<Seconds>,
}

/// A period in which the origin's responses are late, in rounds of responses.
#[derive(Clone, Copy, Debug, Default)]
struct Lateness {
    began_at: Seconds,
    seen_at: Seconds,
    /// The number of responses in the current round, and the sum of their times.
    responses: usize,
    taken: Seconds,
    /// Whether a round has ended.
    is_steady: bool,
    /// The number of rounds since the start, which has only the fastest responses.
    rounds: u32,
    /// The sums of their mean times, and of the numbers of requests at their ends.
    times: Seconds,
    requests: f64,
    keeps_growing: bool,
}

impl Lateness {
    fn record(&mut self, taken: Seconds, load: Load, now: Seconds) {
        self.responses += 1;
        self.taken += taken;
        if self.responses < WINDOW_REQUESTS_MIN.max(load.requests / 2) {
            return;
        }
        let time = std::mem::take(&mut self.taken) / std::mem::take(&mut self.responses) as f64;
        self.is_steady = true;
        if self.rounds == 0 && now - self.began_at < SETTLING * time {
            return;
        }
        let requests = load.requests as f64;
        if self.rounds > 0 {
            let earlier = self.requests / f64::from(self.rounds);
            self.keeps_growing = time > GROWTH_MIN * self.times / f64::from(self.rounds)
                && requests > GROWTH_MIN * earlier
                && requests > earlier + NOISE_MAX * earlier.sqrt();
        }
        self.rounds += 1;
        self.times += time;
        self.requests += requests;
    }
}

impl Capacity {
    /// Checks whether a newcomer's request must wait for evidence of more capacity. `slowness` is the time that its
    /// response will take at least.
    pub(super) fn holds_newcomers(&self, load: Load, slowness: Seconds, now: Seconds) -> bool {
        // A slowdown may have been a mistake, so its times are no reason for a wider window.
        let slowness = if self.slowdown.is_some() {
            0.0
        } else {
            slowness
        };
        let requests = WINDOW_REQUESTS_MIN as f64 + SLOW_PAGE_REQUESTS * slowness.powi(4);
        load.requests as f64 >= requests
            && load.work >= WINDOW_WORK_MIN.max(WINDOW_GROWTH * self.proven.sum(now))
            && self.is_surge(now)
    }

    /// Checks whether responses at this load show the usual times.
    pub(super) fn is_calm(&self, load: Load, now: Seconds) -> bool {
        self.limit.is_none() && !self.is_reported(now) && (load.is_light() || !self.is_surge(now))
    }

    /// Checks whether requests arrive faster than the origin completes them.
    pub(super) fn is_exceeded(&self, now: Seconds) -> bool {
        let completed = self.completed.rate(now);
        self.offered.rate(now) > EXCESS_FACTOR * completed && self.best_rate.sum(now) > 0.0
    }

    /// Checks whether another edge finds the origin saturated.
    pub(super) fn is_reported(&self, now: Seconds) -> bool {
        self.reported_at.is_some_and(|at| now - at < REPORT_VALID)
    }

    pub(super) fn record_report(&mut self, now: Seconds) {
        self.reported_at = Some(now);
    }

    pub(super) fn record_arrival(&mut self, cost: Seconds, now: Seconds) {
        self.offered.add(cost, now);
    }

    pub(super) fn record_completion(&mut self, cost: Seconds, now: Seconds) {
        self.completed.add(cost, now);
        self.best_rate.raise(self.completed.rate(now), now);
    }

    /// Learns from a response, at this `load`. If the limit does not help because the origin has become slower at any
    /// load, ends it and returns by which factor.
    pub(super) fn record(&mut self, sample: &Sample, load: Load, now: Seconds) -> Option<f64> {
        let Some(limit) = &mut self.limit else {
            if let Some(lateness) = self.lateness.as_mut().filter(|_| sample.is_late()) {
                lateness.record(sample.taken, load, now);
            }
            if sample.is_prompt() {
                self.proven
                    .raise(sample.load.work * sample.relevance(), now);
            }
            return None;
        };
        limit.adapt(sample, load);
        let factor = limit.slowdown()?;
        self.limit = None;
        self.slowdown = Some((factor, now));
        Some(factor)
    }

    /// Starts to limit the origin if it is saturated. `is_late` checks whether many of its requests are overdue.
    /// Returns the factor that undoes a slowdown, if that has turned out to be a mistake.
    ///
    /// Lateness alone is no proof: an origin may have become slower for other reasons. Then the requests do not come
    /// faster than before, and their times do not keep rising with their number.
    pub(super) fn look_for_saturation(
        &mut self,
        load: Load,
        is_late: impl FnOnce() -> bool,
        now: Seconds,
    ) -> Option<f64> {
        let is_suspect = self.limit.is_none() && load.requests >= WINDOW_REQUESTS_MIN;
        self.lateness = self
            .lateness
            .filter(|own| now - own.seen_at < LATENESS_GAP_MAX);
        self.slowdown = self.slowdown.filter(|(_, at)| now - at < MISTAKE_WITHIN);
        // Another edge may know the usual times better, unless it has yet to notice that the saturation has ended.
        let is_reported =
            self.is_reported(now) && self.limited_at.is_none_or(|at| now - at > 2.0 * RECOVERY);
        if !is_suspect || !(is_reported || is_late()) {
            return None;
        }
        let lateness = self.lateness.get_or_insert_with(|| Lateness {
            began_at: now,
            ..Lateness::default()
        });
        lateness.seen_at = now;
        let keeps_growing = lateness.keeps_growing;
        // An origin that has been steadily late was not made so by a surge.
        let is_sudden = !lateness.is_steady && self.holds_newcomers(load, 0.0, now);
        if !is_reported && !keeps_growing && !is_sudden {
            return None;
        }
        let mistake = self.slowdown.take();
        self.mistakes = mistake.map_or(0, |_| self.mistakes.saturating_add(1));
        self.limit = Some(Limit::new(load, self.mistakes));
        self.lateness = None;
        self.pressed_at = now;
        mistake.map(|(factor, _)| 1.0 / factor)
    }

    /// Ends the saturation if there has been no pressure for a while. `has_backlog` tells whether requests wait for long.
    pub(super) fn look_for_recovery(&mut self, has_backlog: bool, now: Seconds) {
        if self.limit.is_some() {
            self.limited_at = Some(now);
        }
        if now - self.pressed_at > RECOVERY {
            self.limit = None;
        }
        if has_backlog || self.is_surge(now) {
            self.pressed_at = now;
        }
    }

    fn is_surge(&self, now: Seconds) -> bool {
        self.offered.rate(now) > SURGE_FACTOR * self.best_rate.sum(now)
    }
}
