//! The share of its visitors that an edge sheds to other edges. Pure, except for [`meter`].

pub mod allowance;
pub mod meter;

/// Maximum change of the share per [TTL](crate::TTL). Visitors follow a change late, so larger steps would overshoot.
const STEP_MAX: f64 = 0.1;
/// The edge sheds more above this utilization.
const UTILIZATION_HIGH: f64 = 0.8;
/// The edge takes visitors back below this utilization. Between the two, nothing changes.
const UTILIZATION_LOW: f64 = 0.65;
/// The part of the estimated correction that is made in one step.
const GAIN: f64 = 0.2;
/// Above this utilization a resource is saturated, which hides how large the demand is. The edge then sheds this part of
/// its remaining visitors per step.
const UTILIZATION_FULL: f64 = 0.98;
const SATURATED_STEP: f64 = 0.1;
/// Minimum share from which a correction is computed, so that an edge that sheds everything can recover.
const KEPT_MIN: f64 = 0.05;

/// Returns the share to shed for the next TTL. `utilization` is that of the scarcest resource over the last TTL, from 0
/// to 1, and `floor` is the share that the [allowance] requires.
pub fn next_share(share: f64, utilization: f64, floor: f64) -> f64 {
    let aim = f64::midpoint(UTILIZATION_LOW, UTILIZATION_HIGH);
    let correction = match utilization {
        UTILIZATION_LOW..=UTILIZATION_HIGH => 0.0,
        UTILIZATION_FULL.. => SATURATED_STEP,
        _ => GAIN * (1.0 - aim / utilization.max(0.01)),
    };
    let wanted = (share + correction * (1.0 - share).max(KEPT_MIN)).max(floor);
    wanted
        .clamp(share - STEP_MAX, share + STEP_MAX)
        .clamp(0.0, 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates an edge whose visitors follow the share late: in each TTL, `follow` of the rest do.
    fn shares(demand: impl Fn(usize) -> f64, follow: f64) -> Vec<(f64, f64)> {
        let (mut share, mut followed) = (0.0, 0.0);
        let step = |ttl| {
            let load = demand(ttl) * (1.0 - followed);
            followed += (share - followed) * follow;
            share = next_share(share, load.min(1.0), 0.0);
            (share, load)
        };
        (0..400).map(step).collect()
    }

    #[test]
    fn shedding_settles_without_oscillating() {
        for demand in [0.5, 0.9, 1.2, 2.0, 5.0] {
            for follow in [1.0, 0.5, 0.25] {
                let run = shares(|_| demand, follow);
                let steps = run.windows(2).map(|pair| pair[1].0 - pair[0].0);
                let steps: Vec<_> = steps.filter(|step| *step != 0.0).collect();
                assert!(steps.iter().all(|step| step.abs() <= STEP_MAX + 1e-9));
                let turns = steps
                    .windows(2)
                    .filter(|pair| pair[0] * pair[1] < 0.0)
                    .count();
                assert!(
                    turns <= 1,
                    "{turns} turns at demand {demand}, follow {follow}"
                );
                let (share, load) = run[60];
                assert!(
                    run[60..].iter().all(|later| later.0 == share),
                    "{demand} {follow}"
                );
                assert!(
                    load <= UTILIZATION_HIGH && load >= UTILIZATION_LOW.min(demand),
                    "{load}"
                );
            }
        }
    }

    #[test]
    fn visitors_return_after_a_peak() {
        let run = shares(|ttl| if ttl < 100 { 3.0 } else { 0.4 }, 0.5);
        assert!(run[99].0 > 0.7);
        assert_eq!(run[120].0, 0.0);
    }
}
