//! Finds out whether an origin without declared workers has a backlog, and how many requests keep it busy. Pure.
//!
//! Slow responses prove nothing: the origin may be just as slow with fewer requests. A backlog shows in a *series* of
//! responses that come without a pause, in the order of their requests, and take longer and longer.

use super::{
    flights::{JITTER, Sample},
    meter::{Meter, Seconds},
};

/// The number of responses in a series that shows a backlog, and the least time by which they must have become slower.
const SERIES_MIN: usize = 8;
const GROWTH_MIN: Seconds = 0.5;
/// The limit is this multiple of the requests that keep the origin busy. It grows by as much with each response time if
/// the origin can take more.
const HEADROOM_FACTOR: f64 = 2.0;
/// The limit ends if the origin completes less than this share of what it has shown that it can.
const THROUGHPUT_SHARE_MIN: f64 = 0.5;
/// A restriction ends if it has not been needed for this long.
pub(super) const RECOVERY: Seconds = 5.0;

/// An estimate of the origin's capacity, from its responses.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The usual times of the recent responses, and the same with their times in the network. By Little's law, their
    /// rates are numbers of concurrent requests.
    work: Meter<3>,
    turns: Meter<3>,
    /// The greatest recent rate of `work`.
    best: Meter<60>,
    /// The recent limits that have cost throughput. Each makes the next one higher.
    mistakes: Meter<60>,
    series: Series,
    limit: Option<Limit>,
}

#[derive(Debug, Default)]
struct Series {
    responses: usize,
    /// The time that the first response took.
    first: Seconds,
    began_at: Seconds,
    latest_at: Seconds,
    turns: Seconds,
}

#[derive(Debug, Default)]
struct Limit {
    /// The most requests that the origin has recently been seen to work on at once.
    parallel: Meter<10>,
    reached_at: Seconds,
    /// The greatest rate of work. It does not fade, so that a slow decline shows too.
    best: f64,
    /// The latest time with about that rate, and the greatest recent cost, for which that rate may drop.
    kept_up_at: Seconds,
    longest: Meter<10>,
}

impl Backlog {
    /// Returns the limit for concurrent requests, while the origin has a backlog.
    pub(super) fn limit(&self, now: Seconds) -> Option<f64> {
        let parallel = self.limit.as_ref()?.parallel.sum(now);
        let headroom = HEADROOM_FACTOR * (1.0 + self.mistakes.sum(now));
        Some(headroom * self.room(now).max(parallel))
    }

    /// Returns the number of concurrent requests that sustain the current rate of responses without a backlog.
    pub(super) fn room(&self, now: Seconds) -> f64 {
        self.turns.rate(now) + 1.0
    }

    pub(super) fn busy_workers(&self, now: Seconds) -> f64 {
        self.best.sum(now)
    }

    pub(super) fn record(&mut self, sample: &Sample, now: Seconds) {
        let Some(overtaken) = sample.overtaken else {
            return;
        };
        let turn = sample.job.cost() + sample.job.transit + JITTER;
        self.work.add(sample.job.cost(), now);
        self.turns.add(turn, now);
        self.best.raise(self.work.rate(now), now);
        if let Some(limit) = &mut self.limit {
            limit.parallel.raise(overtaken as f64 + 1.0, now);
            limit.longest.raise(sample.job.cost(), now);
            return;
        }
        let series = &mut self.series;
        let is_in_order = sample.is_in_order();
        let has_paused = now - series.latest_at > sample.taken / 2.0;
        if !is_in_order || has_paused || series.responses == 0 {
            *series = Series {
                responses: is_in_order.into(),
                first: sample.taken,
                began_at: now,
                latest_at: now,
                turns: 0.0,
            };
            return;
        }
        series.responses += 1;
        series.latest_at = now;
        series.turns += turn;
        let length = now - series.began_at;
        let has_grown =
            length > GROWTH_MIN && sample.taken - series.first > series.first.max(GROWTH_MIN);
        if series.responses >= SERIES_MIN && has_grown && !sample.is_prompt() {
            let limit = self.limit.insert(Limit::default());
            limit.reached_at = now;
            limit.kept_up_at = now;
            limit.longest.raise(sample.job.cost(), now);
            // The meters need some seconds to follow a sudden load.
            limit.parallel.raise(series.turns / length, now);
            *series = Series::default();
        }
    }

    /// Ends the limit if it is not needed, or may be leaving workers idle.
    pub(super) fn check(&mut self, is_reached: bool, now: Seconds) {
        let Some(limit) = &mut self.limit else {
            return;
        };
        if is_reached {
            limit.reached_at = now;
        }
        // The rate of many workers varies less by chance than that of a few.
        limit.best = limit.best.max(self.best.sum(now));
        let best = limit.best;
        if self.work.rate(now) >= (THROUGHPUT_SHARE_MIN * best).max(best - best.sqrt()) {
            limit.kept_up_at = now;
        }
        let has_slowed = now - limit.kept_up_at > limit.longest.sum(now);
        if has_slowed || now - limit.reached_at > RECOVERY {
            self.limit = None;
            self.mistakes.add(is_reached.into(), now);
        }
    }
}
