//! Scrapers overload a model origin, with the traffic of `tests/bench/overload`.

use super::{
    Seconds,
    origin::Capacity,
    random::Random,
    world::{Browser, Edge, Kind, Protection, Scenario, Step, Visit},
};
use crate::origin::overload::standing::Standing;

/// The length of a flood, and the time within which a page should arrive.
const LENGTH: Seconds = 60.0;
const ON_TIME: Seconds = 3.0;
/// The time after its start that is not counted.
const SETTLING: Seconds = 5.0;
const GROUPS: [&str; 3] = ["readers", "members", "tools"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scraper {
    /// It poses as a browser, and runs no scripts.
    Plain,
    Solving,
    /// It solves challenges, also requests cheap pages, and half of its addresses count as readers.
    Imitating,
    /// It does not pose as a browser.
    Script,
}

#[derive(Clone, Copy, Debug)]
struct Flood {
    scraper: Scraper,
    /// Its rate, as a multiple of the capacity.
    factor: f64,
    capacity: Capacity,
    /// The mean time of an expensive page. Other requests take a tenth of it.
    page: Seconds,
    edges: usize,
    /// The round trip from each edge to the origin.
    distance: Seconds,
    /// The time of ordinary traffic before the flood.
    calm: Seconds,
}

const FLOOD: Flood = Flood {
    scraper: Scraper::Plain,
    factor: 20.0,
    capacity: Capacity::of(4),
    page: 0.4,
    edges: 3,
    distance: 0.002,
    calm: 20.0,
};

#[test]
fn with_declared_workers_people_are_served_from_the_start() {
    let without_backlog = Capacity {
        backlog: 0,
        ..FLOOD.capacity
    };
    let one_cpu = Capacity {
        cpus: 1,
        ..FLOOD.capacity
    };
    for flood in [
        FLOOD,
        Flood {
            calm: 0.0,
            edges: 6,
            ..FLOOD
        },
        Flood {
            factor: 1.1,
            page: 0.08,
            edges: 1,
            ..FLOOD
        },
        Flood {
            capacity: without_backlog,
            ..FLOOD
        },
        Flood {
            capacity: without_backlog,
            factor: 1.1,
            distance: 0.09,
            ..FLOOD
        },
        Flood {
            capacity: one_cpu,
            page: 0.3,
            ..FLOOD
        },
        Flood {
            scraper: Scraper::Script,
            factor: 4.0,
            ..FLOOD
        },
    ] {
        flood.check(Protection::Declared(4), [95.0, 99.0, 99.0]);
    }
    FLOOD.check(Protection::Declared(8), [95.0, 99.0, 99.0]);
    let solving = Flood {
        scraper: Scraper::Solving,
        factor: 4.0,
        ..FLOOD
    };
    solving.check(Protection::Declared(4), [88.0, 99.0, 99.0]);
    let imitating = Flood {
        scraper: Scraper::Imitating,
        factor: 7.0,
        ..FLOOD
    };
    imitating.check(Protection::Declared(4), [80.0, 99.0, 99.0]);
}

#[test]
fn without_declared_workers_people_are_served_within_seconds() {
    for factor in [1.1, 4.0, 20.0] {
        let flood = Flood { factor, ..FLOOD };
        flood.check(Protection::Default, [95.0, 99.0, 99.0]);
    }
}

#[test]
fn challenges_end_once_the_origin_is_prompt_although_nobody_solves_them() {
    let recovered = FLOOD.calm + LENGTH + 20.0;
    let large = Capacity::of(Capacity::UNLIMITED);
    for (protection, capacity, rate) in [
        (Protection::Default, FLOOD.capacity, 4.0),
        (Protection::Declared(4), FLOOD.capacity, 4.0),
        (Protection::Default, large, 100.0),
    ] {
        for seed in 0..5 {
            let mut random = Random(seed);
            let mut scenario = FLOOD.scenario(&mut random);
            scenario.capacities.push((FLOOD.calm + LENGTH, capacity));
            for at in random.arrivals(rate, FLOOD.calm + LENGTH, recovered + 30.0) {
                scenario
                    .visits
                    .push(FLOOD.visit("scraper", at, &mut random));
            }
            let outcomes = scenario.run(protection);
            let mut later = outcomes
                .iter()
                .flatten()
                .filter(|page| page.began_at > recovered);
            assert!(
                later.all(|page| page.is_served),
                "seed {seed}, {protection:?}, {rate} a second"
            );
        }
    }
}

#[test]
fn with_declared_workers_slow_calls_do_not_pass_for_long_polls() {
    let protection = Protection::Declared(4);
    for work in [3.5, 6.0] {
        let mut random = Random(1);
        let mut visits = Vec::new();
        for (group, start, rate, kind, path, work) in [
            ("members", 0.0, 1.0, Kind::Page, "/wiki", 0.1),
            ("scraper", 0.0, 1.0 / work, Kind::Call, "/api", work),
            ("scraper", LENGTH, 7.0 / work, Kind::Call, "/api", work),
        ] {
            for pause in random.arrivals(rate, start, 3.0 * LENGTH) {
                let work = random.around(work, 0.1);
                visits.push(Visit {
                    steps: vec![Step {
                        pause,
                        kind,
                        path,
                        work,
                    }],
                    patience: 25.0,
                    ..FLOOD.visit(group, pause, &mut random)
                });
            }
        }
        let scenario = Scenario {
            visits,
            ..FLOOD.scenario(&mut random)
        };
        for (visit, outcomes) in scenario.visits.iter().zip(scenario.run(protection)) {
            let page = outcomes[0];
            let is_on_time = page.is_served && page.ended_at - page.began_at < 2.0 * work;
            assert!(visit.group == "scraper" || is_on_time, "{work} s: {page:?}");
        }
    }
}

impl Flood {
    fn check(&self, protection: Protection, least: [f64; 3]) {
        let percentages = self.on_time(protection, 1);
        let is_enough = percentages
            .iter()
            .zip(least)
            .all(|(percent, least)| *percent >= least);
        assert!(is_enough, "{percentages:.1?} with {protection:?}: {self:?}");
    }

    /// Returns, for each of the [`GROUPS`], the percentage of pages that arrive on time in this many `runs`.
    fn on_time(&self, protection: Protection, runs: u64) -> [f64; 3] {
        let counted = self.calm + SETTLING..self.calm + LENGTH;
        let mut pages = Vec::new();
        for seed in 0..runs {
            let scenario = self.scenario(&mut Random(seed));
            for (visit, outcomes) in scenario.visits.iter().zip(scenario.run(protection)) {
                // A fetch by git is three requests in a row.
                let requests = if visit.group == "tools" { 3 } else { 1 };
                for page in outcomes
                    .chunks(requests)
                    .filter(|page| counted.contains(&page[0].began_at))
                {
                    let is_on_time = page
                        .iter()
                        .all(|part| part.is_served && part.ended_at - page[0].began_at < ON_TIME);
                    pages.push((visit.group, is_on_time));
                }
            }
        }
        GROUPS.map(|group| {
            let own = pages.iter().filter(|(other, _)| *other == group);
            100.0 * own.clone().filter(|(_, is_on_time)| *is_on_time).count() as f64
                / own.count() as f64
        })
    }

    fn scenario(&self, random: &mut Random) -> Scenario {
        let pages_per_s = self.capacity.workers.min(self.capacity.cpus) as f64 / self.page;
        let end = self.calm + LENGTH + ON_TIME;
        // People and tools use three tenths of the capacity.
        let people = GROUPS.map(|group| (group, 0.105, 0.0));
        let mut visits = Vec::new();
        for (group, share, start) in people
            .into_iter()
            .chain([("scraper", self.factor, self.calm)])
        {
            for at in random.arrivals(share * pages_per_s, start, end) {
                visits.push(self.visit(group, at, random));
            }
        }
        let edge = |index| Edge {
            to_scheduler: if index == 0 { 0.0 } else { 0.002 },
            to_origin: self.distance,
        };
        Scenario {
            edges: (0..self.edges).map(edge).collect(),
            capacities: vec![(0.0, self.capacity)],
            visits,
        }
    }

    fn visit(&self, group: &'static str, at: Seconds, random: &mut Random) -> Visit {
        let mut step = |pause, kind, expensive_share: f64| {
            let (path, mean) = if random.uniform() < expensive_share {
                ("/commit", self.page)
            } else {
                ("/wiki", self.page / 10.0)
            };
            let work = random.around(mean, 0.5);
            Step {
                pause,
                kind,
                path,
                work,
            }
        };
        let steps = match group {
            "readers" => [(at, 0.3), (1.5, 0.5), (1.5, 0.5), (1.5, 0.5)]
                .map(|(pause, share)| step(pause, Kind::Page, share))
                .to_vec(),
            "members" => vec![step(at, Kind::Page, 0.5)],
            "tools" => [at, 0.0, 0.0]
                .map(|pause| step(pause, Kind::Call, 0.0))
                .to_vec(),
            _ if self.scraper == Scraper::Imitating => vec![step(at, Kind::Page, 0.5)],
            _ if self.scraper == Scraper::Script => vec![step(at, Kind::Call, 1.0)],
            _ => vec![step(at, Kind::Page, 1.0)],
        };
        Visit {
            group,
            standing: if group == "members" {
                Standing::Member
            } else if group == "scraper"
                && self.scraper == Scraper::Imitating
                && random.uniform() < 0.5
            {
                Standing::Reader
            } else {
                Standing::Newcomer
            },
            browser: if group == "scraper" && self.scraper == Scraper::Plain {
                Browser::GivesUp
            } else {
                Browser::of_person(at)
            },
            patience: 10.0,
            steps,
        }
    }
}
