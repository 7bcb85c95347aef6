//! Runs the queues of several edges before a model origin, in simulated time.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::{
    meter::Seconds,
    shapes::SHAPES_MAX,
    standing::{Claim, Rank, Standing},
    state::{Arrival, Demand, Grant, Limits, QueueState},
    waiters::Waiter,
};

const STEP: Seconds = 0.004;
/// The time at which a scenario's surge begins, unless it starts cold, and its length.
const CALM: Seconds = 20.0;
const SURGE: Seconds = 60.0;
const LIMITS: Limits = Limits {
    slots: 1_024,
    queue: 4_096,
    wait: Duration::from_secs(5),
};

/// How the origin works on its requests.
#[derive(Clone, Copy, Debug)]
enum Server {
    /// This many at a time, in the order of arrival, each on a CPU of its own.
    Workers(usize),
    /// This many at a time, on one CPU.
    OneCpu(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Who {
    Reader,
    Member,
    Tool,
    Scraper,
    Poller,
}

/// The additional clients during the surge.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Surge {
    None,
    /// Scrapers that request commits from new addresses, and may solve challenges.
    Plain,
    Solving,
    /// Scrapers that request all pages, load their files, and reuse 3,000 addresses.
    Mimic,
    /// Scrapers that do not pose as browsers.
    Scripts,
    /// More readers.
    Readers,
    /// Long polls of 0.05 or 20 s, or of 20 s only.
    Polls,
    SilentPolls,
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    edges: usize,
    server: Server,
    surge: Surge,
    /// The arrivals per second of the surge, and its length.
    rate: f64,
    length: Seconds,
    is_cold: bool,
    /// The usual times of an article and of a commit page, and the spread of their logarithm.
    times: [Seconds; 2],
    spread: f64,
    /// The factor by which the origin becomes slower at the start of the surge.
    slowdown: f64,
    /// The arrivals per second of readers, members and tools each.
    people: f64,
    /// The number of URL shapes of articles, and of commit pages: 1 to 4.
    shapes: usize,
}

const MODEL: Scenario = Scenario {
    edges: 3,
    server: Server::Workers(4),
    surge: Surge::Plain,
    rate: 200.0,
    length: SURGE,
    is_cold: false,
    times: [0.04, 0.4],
    spread: 0.5,
    slowdown: 1.0,
    people: 1.0,
    shapes: 1,
};

#[derive(Clone, Copy, Debug)]
struct Request {
    who: Who,
    address: u64,
    target: &'static str,
    started_at: Seconds,
    has_solved: bool,
    pages_left: u32,
}

/// A request at the origin.
struct Work {
    request: Request,
    edge: usize,
    grant: Grant,
    left: Seconds,
}

#[derive(Debug, Default)]
struct Results {
    /// For each kind of client from the fifth second on, the requests and those that were served within 3 s.
    pages: BTreeMap<Who, (u32, u32)>,
    /// The challenges and refusals, and the longest wait in an edge's queue, for all but scrapers.
    turned_away: u32,
    wait_max: Seconds,
    busy: f64,
    is_saturated_at_end: bool,
}

impl Results {
    fn percent(&self, who: Who) -> f64 {
        let (all, good) = self.pages.get(&who).copied().unwrap_or((1, 1));
        100.0 * f64::from(good) / f64::from(all)
    }
}

struct World {
    scenario: Scenario,
    random: u64,
    now: Seconds,
    start: Seconds,
    queues: Vec<QueueState<Request>>,
    origin: VecDeque<Work>,
    /// The requests that will be sent later, by their time in steps and a unique number.
    planned: BTreeMap<(u64, u64), Request>,
    /// For each address, the time of its last response, and whether it has loaded a page's files.
    addresses: BTreeMap<u64, (Seconds, bool)>,
    results: Results,
}

impl World {
    fn run(scenario: Scenario, seed: u64) -> Results {
        let queue = || {
            let mut queue = QueueState::default();
            queue.limits = LIMITS;
            queue
        };
        let mut world = Self {
            scenario,
            random: seed,
            now: 0.0,
            start: if scenario.is_cold { 0.0 } else { CALM },
            queues: (0..scenario.edges).map(|_| queue()).collect(),
            origin: VecDeque::new(),
            planned: BTreeMap::new(),
            addresses: BTreeMap::new(),
            results: Results::default(),
        };
        while world.now < world.start + SURGE + 25.0 {
            world.now += STEP;
            world.arrivals();
            world.work();
            world.dispatch();
        }
        let mut queues = world.queues.iter();
        world.results.is_saturated_at_end = queues.any(|queue| queue.is_saturated(world.now));
        world.results
    }

    /// Returns a number from 0 to 1 (SplitMix64).
    fn uniform(&mut self) -> f64 {
        (self.number() >> 11) as f64 / (1_u64 << 53) as f64
    }

    fn number(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ self.random >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns the number of arrivals in one step.
    fn count(&mut self, rate: f64) -> u32 {
        (rate * STEP + self.uniform()) as u32
    }

    fn page(&mut self, commits: f64) -> &'static str {
        let shape = self.number() as usize % self.scenario.shapes;
        if self.uniform() < commits {
            ["/commit/1", "/commit/blame", "/commit/diff", "/commit/log"][shape]
        } else {
            ["/wiki/1", "/issues/1", "/issues", "/explore"][shape]
        }
    }

    fn arrivals(&mut self) {
        let Scenario { surge, people, .. } = self.scenario;
        let is_surge = (self.start..self.start + self.scenario.length).contains(&self.now);
        let surging = match surge {
            Surge::Readers => Who::Reader,
            Surge::Polls | Surge::SilentPolls => Who::Poller,
            _ => Who::Scraper,
        };
        let rate = self.scenario.rate * f64::from(is_surge && surge != Surge::None);
        let usual = [Who::Reader, Who::Member, Who::Tool].map(|who| (who, people));
        for (who, rate) in usual.into_iter().chain([(surging, rate)]) {
            for _ in 0..self.count(rate) {
                let (address, target) = match who {
                    Who::Reader => (self.number(), self.page(0.3)),
                    Who::Member => (self.number() % 10, self.page(0.5)),
                    Who::Tool => (10 + self.number() % 10, "/git"),
                    Who::Poller => (self.number(), "/poll"),
                    Who::Scraper if surge == Surge::Mimic => {
                        (100 + self.number() % 3_000, self.page(0.5))
                    }
                    Who::Scraper => (self.number(), self.page(1.0)),
                };
                self.send(Request {
                    who,
                    address,
                    target,
                    started_at: self.now,
                    has_solved: false,
                    pages_left: match who {
                        Who::Reader => 3,
                        Who::Tool => 2,
                        _ => 0,
                    },
                });
            }
        }
        while let Some(entry) = self.planned.first_entry()
            && entry.key().0 as f64 * STEP <= self.now
        {
            let request = entry.remove();
            self.send(request);
        }
    }

    fn claim(&self, request: Request) -> Claim {
        let known = self.addresses.get(&request.address);
        let is_script = request.who == Who::Scraper && self.scenario.surge == Surge::Scripts;
        let standing = match known {
            _ if request.who == Who::Member => Standing::Member,
            Some((_, true)) => Standing::Reader,
            _ if request.has_solved => Standing::Solved,
            _ => Standing::Newcomer,
        };
        let rank = Rank {
            idle_s: known.map_or(u8::MAX, |(at, _)| (self.now - at) as u8),
            ..Rank::default()
        };
        Claim {
            standing,
            is_page: !is_script && !matches!(request.who, Who::Tool | Who::Poller),
            is_first: known.is_none_or(|(at, _)| self.now - at > 10.0),
            rank,
        }
    }

    fn send(&mut self, request: Request) {
        // The shield of a URL is any of the edges.
        let edge = self.number() as usize % self.queues.len();
        let demand = Demand {
            target: request.target,
            claim: self.claim(request),
            has_body: false,
            shapes_max: SHAPES_MAX,
        };
        let first = request.address as usize % self.queues.len();
        if first != edge && self.queues[first].is_saturated(self.now) {
            self.queues[edge].capacity.record_report(self.now);
        }
        let queue = &mut self.queues[edge];
        let job = queue.job(demand, self.now);
        match queue.arrive(Waiter {
            client: None,
            job,
            arrived_at: self.now,
            waker: request,
        }) {
            Arrival::Admitted(grant) => self.begin(request, edge, grant),
            Arrival::Queued(_) => {}
            Arrival::Rejected => self.refuse(request),
        }
    }

    fn dispatch(&mut self) {
        for edge in 0..self.queues.len() {
            for request in self.queues[edge].advance(self.now) {
                self.refuse(request);
            }
            while let Some((grant, request)) = self.queues[edge].next(self.now) {
                self.begin(request, edge, grant);
            }
        }
    }

    fn begin(&mut self, request: Request, edge: usize, grant: Grant) {
        let Scenario { times, spread, .. } = self.scenario;
        let angle = std::f64::consts::TAU * self.uniform();
        let normal = (-2.0 * (1.0 - self.uniform()).ln()).sqrt() * angle.cos();
        let mut usual = match request.target {
            "/poll" if self.scenario.surge == Surge::Polls && self.uniform() < 0.3 => 0.05,
            "/poll" => 20.0,
            target if target.starts_with("/commit/") => times[1],
            _ => times[0],
        };
        if self.now >= self.start {
            usual *= self.scenario.slowdown;
        }
        if !matches!(request.who, Who::Scraper | Who::Tool) {
            self.results.wait_max = self.results.wait_max.max(self.now - request.started_at);
        }
        self.origin.push_back(Work {
            request,
            edge,
            grant,
            left: usual * (spread * normal - spread * spread / 2.0).exp(),
        });
    }

    fn work(&mut self) {
        let count = self.origin.len();
        let (working, speed, busy) = match self.scenario.server {
            Server::Workers(all) => (all, 1.0, count.min(all) as f64 / all as f64),
            Server::OneCpu(all) => (all, 1.0 / count.min(all) as f64, count.min(1) as f64),
        };
        if (self.start..self.start + SURGE).contains(&self.now) {
            self.results.busy += busy * STEP / SURGE;
        }
        for index in (0..working.min(count)).rev() {
            self.origin[index].left -= STEP * speed;
            if self.origin[index].left <= 0.0
                && let Some(work) = self.origin.remove(index)
            {
                let queue = &mut self.queues[work.edge];
                if let Some(number) = work.grant.flight {
                    queue.record_response(number, false, self.now);
                }
                queue.release(Grant::default());
                self.finish(work.request, true);
            }
        }
    }

    fn refuse(&mut self, request: Request) {
        let is_scraper = request.who == Who::Scraper;
        self.results.turned_away += u32::from(!is_scraper);
        let solves = !is_scraper || self.scenario.surge != Surge::Plain;
        if self.claim(request).may_be_challenged() && solves {
            let solved = Request {
                has_solved: true,
                ..request
            };
            self.plan(solved, 0.1);
        } else {
            self.finish(request, false);
        }
    }

    fn finish(&mut self, request: Request, is_served: bool) {
        // A fetch by git is three requests in a row.
        if request.who == Who::Tool && request.pages_left > 0 && is_served {
            let pages_left = request.pages_left - 1;
            return self.plan(
                Request {
                    pages_left,
                    ..request
                },
                0.0,
            );
        }
        if (self.start + 5.0..self.start + SURGE).contains(&request.started_at) {
            let (all, good) = self.results.pages.entry(request.who).or_default();
            *all += 1;
            *good += u32::from(is_served && self.now - request.started_at < 3.0);
        }
        let loads_files = request.who == Who::Reader
            || request.who == Who::Scraper && self.scenario.surge == Surge::Mimic;
        if request.who == Who::Scraper && request.has_solved && is_served {
            // It will not return the cookie, so the address no longer counts.
            self.addresses.remove(&request.address);
            return;
        }
        let known = self.addresses.entry(request.address).or_default();
        *known = (self.now, known.1 || is_served && loads_files);
        if request.who == Who::Reader && request.pages_left > 0 {
            let next = Request {
                target: self.page(0.5),
                started_at: self.now + 1.5,
                pages_left: request.pages_left - 1,
                ..request
            };
            self.plan(next, 1.5);
        }
    }

    fn plan(&mut self, request: Request, delay: Seconds) {
        let key = (((self.now + delay) / STEP) as u64, self.number());
        self.planned.insert(key, request);
    }
}

/// An origin that takes any number of requests at once, and many readers.
const ROOMY: Scenario = Scenario {
    server: Server::Workers(10_000),
    surge: Surge::Readers,
    rate: 20.0,
    length: 20.0,
    ..MODEL
};

/// An application whose requests share one CPU.
const ONE_CPU: Scenario = Scenario {
    server: Server::OneCpu(10_000),
    times: [0.03, 0.17],
    rate: 115.0,
    people: 0.5,
    shapes: 3,
    ..MODEL
};

#[test]
fn people_are_served_during_a_flood() {
    let flood = |surge, rate| Scenario {
        surge,
        rate,
        ..MODEL
    };
    let cold = Scenario {
        is_cold: true,
        ..MODEL
    };
    for (scenario, readers_min) in [
        (MODEL, 99.0),
        (Scenario { edges: 1, ..MODEL }, 99.0),
        (cold, 99.0),
        (ONE_CPU, 97.0),
        (flood(Surge::Scripts, 200.0), 99.0),
        (flood(Surge::Solving, 200.0), 88.0),
        (flood(Surge::Mimic, 72.0), 75.0),
    ] {
        let results = World::run(scenario, 1);
        let others = [Who::Member, Who::Tool].map(|who| results.percent(who));
        assert!(
            results.percent(Who::Reader) >= readers_min
                && others.iter().all(|percent| *percent >= 99.0)
                && results.busy >= 0.9
                && !results.is_saturated_at_end,
            "{scenario:?}: {results:?}"
        );
    }
}

#[test]
fn most_people_are_served_if_the_edges_start_during_a_flood_at_an_origin_with_one_cpu() {
    const SEEDS: u32 = 4;
    for server in [Server::OneCpu(10_000), Server::OneCpu(4)] {
        let scenario = Scenario {
            server,
            is_cold: true,
            ..ONE_CPU
        };
        let runs = (1..=SEEDS).map(|seed| World::run(scenario, seed.into()));
        let sum: f64 = runs.map(|results| results.percent(Who::Reader)).sum();
        assert!(sum / f64::from(SEEDS) >= 75.0, "{scenario:?}: {sum}");
    }
}

#[test]
fn nobody_is_turned_away_or_held_for_long_if_the_origin_has_capacity() {
    let always_slow = Scenario {
        times: [2.0, 2.0],
        is_cold: true,
        ..ROOMY
    };
    let burst = Scenario {
        rate: 3_000.0,
        length: 0.1,
        ..ROOMY
    };
    let suddenly_slow = Scenario {
        surge: Surge::None,
        people: 10.0,
        times: [0.1, 0.1],
        slowdown: 20.0,
        ..ROOMY
    };
    let unevenly_slow = Scenario {
        spread: 0.8,
        ..suddenly_slow
    };
    let very_slow = Scenario {
        people: 2.0,
        times: [0.04, 0.04],
        slowdown: 150.0,
        spread: 0.0,
        ..suddenly_slow
    };
    let polls = Scenario {
        surge: Surge::Polls,
        ..ROOMY
    };
    let nearly_full = Scenario {
        surge: Surge::Readers,
        rate: 2.0,
        ..MODEL
    };
    for (scenario, wait_max) in [
        (always_slow, 1.0),
        (burst, 0.6),
        (suddenly_slow, 0.0),
        (unevenly_slow, 0.0),
        (very_slow, 1.0),
        (polls, 0.5),
        (
            Scenario {
                surge: Surge::SilentPolls,
                ..polls
            },
            0.5,
        ),
        (nearly_full, 0.0),
    ] {
        let results = World::run(scenario, 1);
        assert!(
            results.turned_away == 0 && results.wait_max <= wait_max + 2.0 * STEP,
            "{scenario:?}: {results:?}"
        );
    }
}

#[test]
fn a_limit_ends_if_the_origin_is_just_as_slow_with_few_requests() {
    for slowdown in [10.0, 20.0] {
        let scenario = Scenario {
            times: [0.1, 0.1],
            slowdown,
            rate: 40.0,
            length: SURGE,
            spread: 0.1,
            ..ROOMY
        };
        let results = World::run(scenario, 1);
        let is_served = results.percent(Who::Reader) > 90.0;
        assert!(is_served && !results.is_saturated_at_end, "{results:?}");
    }
}
