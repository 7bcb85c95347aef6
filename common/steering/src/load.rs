//! The share of its visitors that an edge sheds to other edges. Pure, except for [`meter`].

pub mod allowance;
pub mod meter;

use std::{mem, time::Duration};

/// The interval at which [`Shedder::step`] is called.
pub const STEP_INTERVAL: Duration = Duration::from_secs(5);
/// The edge sheds more above this utilization.
const UTILIZATION_HIGH: f64 = 0.8;
/// The edge takes visitors back below this utilization. Between the two, nothing changes.
const UTILIZATION_LOW: f64 = 0.65;
/// From this utilization on a resource may be saturated, which hides the demand. A full port shows less than 1, because
/// packet headers are not counted.
const UTILIZATION_FULL: f64 = 0.93;
/// The demand that is assumed for a saturated resource.
const SATURATED_DEMAND: f64 = 1.5;
/// The part of the remaining visitors that follow a change per step, as cached DNS responses expire.
const FOLLOW_RATE: f64 = 0.3;
/// The part of the estimated spare capacity that is taken back per step.
const RETURN_GAIN: f64 = 1.0 / 45.0;
/// Maximum change of the share per step without overload: a tenth per [TTL](crate::TTL).
const STEP_MAX: f64 = 1.0 / 60.0;
/// Minimum share from which a return is computed, so that an edge that sheds everything can recover.
const KEPT_MIN: f64 = 0.05;

/// Sheds an overload at once, and takes visitors back slowly.
#[derive(Clone, Copy, Debug)]
pub struct Shedder {
    share: f64,
    /// The estimated share of visitors that have left so far.
    followed: f64,
    last_utilization: f64,
}

impl Shedder {
    /// Starts with the share of the last run.
    pub fn new(share: f64) -> Self {
        Self {
            share,
            followed: share,
            last_utilization: 0.0,
        }
    }

    /// Returns the next share to shed. `utilization` is that of the scarcest resource since the last step, and `floor`
    /// is the share that the [allowance] requires.
    pub fn step(&mut self, utilization: f64, floor: f64) -> f64 {
        let share = self.share;
        let aim = f64::midpoint(UTILIZATION_LOW, UTILIZATION_HIGH);
        self.followed += FOLLOW_RATE * (share - self.followed);
        // A single burst moves nobody.
        let demand = match mem::replace(&mut self.last_utilization, utilization).min(utilization) {
            sustained @ UTILIZATION_FULL.. => sustained.max(SATURATED_DEMAND),
            sustained => sustained,
        };
        let wanted = if demand > UTILIZATION_HIGH {
            share.max(1.0 - (1.0 - self.followed) * aim / demand)
        } else if utilization < UTILIZATION_LOW {
            let spare = (aim / utilization.max(0.01) - 1.0) * (1.0 - share).max(KEPT_MIN);
            share - (RETURN_GAIN * spare).min(STEP_MAX)
        } else {
            share
        };
        self.share = wanted.max(floor.min(share + STEP_MAX)).clamp(0.0, 1.0);
        self.share
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEPS_PER_MINUTE: usize = 12;

    /// Simulates an hour of an edge whose visitors keep a DNS response for `lag` steps. Returns each step's share and
    /// load.
    fn simulate(demand: impl Fn(usize) -> f64, lag: usize) -> Vec<(f64, f64)> {
        let mut shedder = Shedder::new(0.0);
        let mut cached = vec![0.0; lag];
        let step = |step| {
            let load = demand(step) * (1.0 - cached.iter().sum::<f64>() / lag as f64);
            cached[step % lag] = shedder.step(load.min(1.0), 0.0);
            (cached[step % lag], load)
        };
        (0..60 * STEPS_PER_MINUTE).map(step).collect()
    }

    #[test]
    fn an_overload_ends_within_a_minute() {
        for demand in [1.2, 2.0, 3.0, 5.0] {
            let run = simulate(|_| demand, STEPS_PER_MINUTE / 2);
            let last = run.iter().rposition(|(_, load)| *load > 1.0).unwrap();
            assert!(last < STEPS_PER_MINUTE, "step {last} at demand {demand}");
        }
    }

    #[test]
    fn shedding_settles_without_oscillating() {
        for demand in [0.5, 0.9, 1.2, 2.0, 5.0] {
            for lag in [1, 6, 12, 24] {
                let run = simulate(|_| demand, lag);
                let steps = run.windows(2).map(|pair| pair[1].0 - pair[0].0);
                let steps: Vec<_> = steps.filter(|step| *step != 0.0).collect();
                let turns = steps.windows(2).filter(|pair| pair[0] * pair[1] < 0.0);
                assert!(turns.count() <= 1, "demand {demand}, lag {lag}");
                let settled = &run[15 * STEPS_PER_MINUTE..];
                let (share, load) = settled[0];
                assert!(
                    settled.iter().all(|later| later.0 == share),
                    "{demand} {lag}"
                );
                assert!(
                    load <= UTILIZATION_HIGH && load >= UTILIZATION_LOW.min(demand),
                    "{load}"
                );
            }
        }
    }

    #[test]
    fn visitors_return_after_a_peak_and_a_burst_moves_none() {
        let run = simulate(|step| if step < 100 { 3.0 } else { 0.4 }, 6);
        assert!(run[99].0 > 0.7);
        assert_eq!(run[100 + 10 * STEPS_PER_MINUTE].0, 0.0);
        let run = simulate(|step| if step % 5 == 0 { 3.0 } else { 0.4 }, 6);
        assert!(run.iter().all(|(share, _)| *share == 0.0));
    }
}
