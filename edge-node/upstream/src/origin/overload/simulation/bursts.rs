//! Compares the protection with its absence, for generated origins and bursts of real visitors.

use super::{
    Seconds,
    origin::Capacity,
    random::Random,
    world::{Browser, Edge, FinishedRequest, Kind, Protection, Scenario, Step, Visit},
};
use crate::origin::overload::standing::Standing;

/// The number of seeds, unless `SIM_RUNS` sets it.
const RUNS: u64 = 100;
const SLOWDOWN_MAX: f64 = 1.2;
/// A declared limit is always in force, so the first long polls hold a worker each until they lapse.
const SLOWDOWN_MAX_IF_DECLARED: f64 = 1.5;
/// If the origin alone has timeouts, the order of a queue changes which requests get them, and how many.
const FAILURES_FACTOR_MAX_IF_DECLARED: f64 = 1.05;

#[test]
#[expect(clippy::disallowed_methods, reason = "a setting of the test")]
fn a_burst_loses_no_request_and_ends_at_most_a_fifth_later() {
    let runs = std::env::var("SIM_RUNS").map_or(RUNS, |runs| runs.parse().unwrap());
    let faults = Vec::from_iter((0..runs).flat_map(compare));
    assert!(
        faults.is_empty(),
        "{} faults:\n{}",
        faults.len(),
        faults.join("\n")
    );
}

#[derive(Clone, Copy, Debug)]
enum Crowd {
    /// Browsers that open a page, sign in, and open another.
    Class,
    /// Browsers that read up to three pages with their files.
    Newsletter,
    /// The parallel requests of one signed-in user.
    Album,
    /// Programs without a standing.
    Tools,
    /// Browsers that open a page and then poll.
    Chat,
}

/// A change of the origin during the burst.
#[derive(Clone, Copy, Debug)]
enum Change {
    None,
    /// It accepts requests, but starts to work only after some time.
    Asleep,
    /// It is slower at first.
    WarmingUp,
    /// It becomes slower, and stays so.
    Slower,
    /// It gets more workers and CPUs.
    Autoscaling,
}

#[derive(Debug)]
struct Burst {
    crowd: Crowd,
    visitors: usize,
    /// The time of ordinary traffic before it, and the time within which its visitors arrive.
    start: Seconds,
    length: Seconds,
    capacity: Capacity,
    change: Change,
    change_after: Seconds,
    change_factor: usize,
    /// The mean time of a page, and the spread of its logarithm.
    page: Seconds,
    spread: f64,
    edges: usize,
    /// The longest round trip from an edge to the origin.
    distance: Seconds,
}

/// Returns a description of each way in which the protection is worse for this seed.
fn compare(seed: u64) -> Vec<String> {
    let mut random = Random(seed);
    let burst = Burst::new(&mut random);
    let scenario = burst.scenario(&mut random);
    let control = scenario.run(Protection::Off);
    let duration = |outcomes: &[Vec<FinishedRequest>]| {
        let ends = outcomes[..burst.visitors]
            .iter()
            .flatten()
            .map(|outcome| outcome.ended_at);
        ends.fold(0.0, f64::max) - burst.start
    };
    let workers = scenario
        .capacities
        .iter()
        .map(|(_, capacity)| capacity.workers)
        .max();
    // With declared workers, a distant edge pays a round trip for every request, which is not what this test is about.
    let declared = workers.filter(|_| burst.edges == 1 || burst.distance < burst.page / 10.0);
    let mut faults = Vec::new();
    for protection in [Protection::Default]
        .into_iter()
        .chain(declared.map(Protection::Declared))
    {
        let outcomes = scenario.run(protection);
        let without = duration(&control);
        let with = duration(&outcomes);
        let is_worse = if protection == Protection::Default {
            failures(&outcomes) > failures(&control) || with > SLOWDOWN_MAX * without
        } else {
            // A burst that ends in timeouts ends before its work is done.
            let is_complete = failures(&control) == 0;
            failures(&outcomes) as f64 > FAILURES_FACTOR_MAX_IF_DECLARED * failures(&control) as f64
                || is_complete && with > SLOWDOWN_MAX_IF_DECLARED * without
        };
        if is_worse {
            faults.push(format!("seed {seed}, {protection:?}: {} failures instead of {}, {with:.1} s instead of {without:.1}: {burst:.2?}", failures(&outcomes), failures(&control)));
        }
    }
    faults
}

fn failures(outcomes: &[Vec<FinishedRequest>]) -> usize {
    let all = outcomes.iter().flatten();
    all.filter(|outcome| !outcome.is_served).count()
}

impl Burst {
    fn new(random: &mut Random) -> Self {
        let capacity = Capacity {
            cpus: random.pick(&[1, 4, Capacity::UNLIMITED, Capacity::UNLIMITED]),
            ..Capacity::of(random.pick(&[1, 2, 4, 8, 32, Capacity::UNLIMITED]))
        };
        let page = random.between(0.02, 3.0);
        let pages_per_s = capacity.workers.min(capacity.cpus) as f64 / page;
        Self {
            crowd: random.pick(&[
                Crowd::Class,
                Crowd::Newsletter,
                Crowd::Album,
                Crowd::Tools,
                Crowd::Chat,
            ]),
            visitors: (pages_per_s * random.between(2.0, 40.0)).clamp(4.0, 500.0) as usize,
            start: random.pick(&[0.0, 30.0]),
            length: random.between(0.1, 30.0),
            capacity,
            change: random.pick(&[
                Change::None,
                Change::Asleep,
                Change::WarmingUp,
                Change::Slower,
                Change::Autoscaling,
            ]),
            change_after: random.between(0.5, 15.0),
            change_factor: random.pick(&[2, 3, 8]),
            page,
            spread: random.pick(&[0.0, 0.1, 0.4, 0.8]),
            edges: 1 + (random.number() % 12) as usize,
            distance: random.pick(&[0.001, 0.01, 0.2]),
        }
    }

    fn scenario(&self, random: &mut Random) -> Scenario {
        let mut distances =
            Vec::from_iter((0..self.edges).map(|_| self.distance * random.uniform()));
        distances.sort_by(f64::total_cmp);
        let edge = |(index, to_origin): (usize, Seconds)| Edge {
            to_scheduler: if index == 0 { 0.0 } else { to_origin },
            to_origin,
        };
        let mut visits = Vec::new();
        for _ in 0..self.visitors {
            let at = self.start + self.length * random.uniform();
            visits.push(self.visit(at, random));
        }
        for at in random.arrivals((0.1 / self.page).min(1.0), 0.0, self.start) {
            visits.push(self.visit(at, random));
        }
        Scenario {
            edges: distances.into_iter().enumerate().map(edge).collect(),
            capacities: self.capacities(),
            visits,
        }
    }

    fn capacities(&self) -> Vec<(Seconds, Capacity)> {
        let usual = self.capacity;
        let slow = Capacity {
            speed: 1.0 / self.change_factor as f64,
            ..usual
        };
        let large = Capacity {
            workers: usual.workers * self.change_factor,
            cpus: usual.cpus * self.change_factor,
            ..usual
        };
        let [first, later] = match self.change {
            Change::None => [usual, usual],
            Change::Asleep => [
                Capacity {
                    workers: 0,
                    ..usual
                },
                usual,
            ],
            Change::WarmingUp => [slow, usual],
            Change::Slower => [usual, slow],
            Change::Autoscaling => [usual, large],
        };
        vec![
            (0.0, usual),
            (self.start, first),
            (self.start + self.change_after, later),
        ]
    }

    fn visit(&self, at: Seconds, random: &mut Random) -> Visit {
        let count = random.pick(&[1, 2, 3]);
        let page = self.page;
        let steps = match self.crowd {
            Crowd::Class => vec![
                (0.0, Kind::Page, "/course", page),
                (2.0, Kind::Login, "/login", page),
                (0.0, Kind::Page, "/quiz", page),
            ],
            Crowd::Newsletter => {
                let (path, work) = random.pick(&[("/article", page), ("/about", page / 5.0)]);
                [
                    (1.5, Kind::Page, path, work),
                    (0.0, Kind::Idle, "/picture", 0.002),
                ]
                .repeat(count)
            }
            Crowd::Album => vec![(0.0, Kind::Call, "/thumbnail", page); 5],
            Crowd::Tools => vec![(0.0, Kind::Call, "/api", page); count],
            Crowd::Chat => {
                let mut poll = || (0.0, Kind::Idle, "/poll", random.pick(&[0.05, 10.0]));
                vec![(0.0, Kind::Page, "/room", page), poll(), poll()]
            }
        };
        let step = |(pause, kind, path, work)| Step {
            pause,
            kind,
            path,
            work: random.around(work, self.spread),
        };
        let mut steps = Vec::from_iter(steps.into_iter().map(step));
        steps[0].pause = at;
        Visit {
            group: "people",
            standing: if matches!(self.crowd, Crowd::Album) {
                Standing::Member
            } else {
                Standing::Newcomer
            },
            browser: Browser::of_person(at),
            patience: Seconds::INFINITY,
            steps,
        }
    }
}
