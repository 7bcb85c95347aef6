//! Carries the requests of visitors through edges to a model origin. The first edge runs the scheduler.

use std::collections::BTreeMap;

use super::{
    Seconds,
    origin::{Capacity, Origin},
};
use crate::origin::overload::{
    flights::Ticket,
    scheduler::{Demand, Ending, QueueVerdict, Scheduler, TICK},
    standing::{Claim, Rank, Standing},
};

/// The default `first_byte_timeout`.
const TIMEOUT: Seconds = 60.0;
/// The round trip from a visitor to the edge, and the time to solve a challenge.
const VISITOR_ROUND_TRIP: Seconds = 0.04;
const SOLVING: Seconds = 0.02;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protection {
    Off,
    Default,
    Declared(usize),
}

/// The round trips from an edge to the scheduler and to the origin.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Edge {
    pub to_scheduler: Seconds,
    pub to_origin: Seconds,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Page,
    Login,
    /// A call of a script or a tool, or a generated picture.
    Call,
    /// A static file or a long poll, which needs no worker.
    Idle,
}

/// One request of a visit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    /// The time since the previous response, or since the start of the simulation.
    pub pause: Seconds,
    pub kind: Kind,
    pub path: &'static str,
    pub work: Seconds,
}

/// A client's reaction to a challenge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Browser {
    /// It runs the script, whose cookie counts for its later pages too.
    Solves,
    /// It has no JavaScript, and follows `Refresh`.
    Reloads,
    GivesUp,
}

impl Browser {
    /// Returns the browser of a person who arrives at this time. One in three has no JavaScript.
    pub(super) fn of_person(at: Seconds) -> Self {
        if at.to_bits().is_multiple_of(3) {
            Self::Reloads
        } else {
            Self::Solves
        }
    }
}

/// A client that sends one request after the other.
#[derive(Clone, Debug)]
pub(super) struct Visit {
    pub group: &'static str,
    pub standing: Standing,
    pub browser: Browser,
    /// How long it stays in a queue.
    pub patience: Seconds,
    pub steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FinishedRequest {
    pub began_at: Seconds,
    pub ended_at: Seconds,
    pub is_served: bool,
}

#[derive(Debug)]
pub(super) struct Scenario {
    pub edges: Vec<Edge>,
    /// The origin's capacity from each time on.
    pub capacities: Vec<(Seconds, Capacity)>,
    pub visits: Vec<Visit>,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Tick,
    Capacity(Capacity),
    /// A visit's next request reaches its edge.
    Request(usize),
    /// The same after a challenge.
    Reload(usize),
    /// The following events name a request.
    AtScheduler(usize),
    Reply(usize, Option<QueueVerdict>, bool),
    AtOrigin(usize),
    Response(usize, Ending),
    Ended(usize, Ending),
    Impatient(usize),
}

#[derive(Clone, Copy, Debug)]
struct Request {
    visit: usize,
    edge: usize,
    step: Step,
    claim: Claim,
    waits: bool,
    ticket: Ticket,
    is_sent: bool,
    has_ended: bool,
}

struct World<'a> {
    scenario: &'a Scenario,
    protection: Protection,
    now: Seconds,
    /// The coming events, by the bits of their time and a unique number.
    events: BTreeMap<(u64, u64), Event>,
    planned: u64,
    origin: Origin,
    scheduler: Scheduler,
    /// For each edge, whether it has been told that the origin is overloaded.
    is_overloaded: Vec<bool>,
    requests: Vec<Request>,
    waiting: BTreeMap<Ticket, usize>,
    standings: Vec<Standing>,
    outcomes: Vec<Vec<FinishedRequest>>,
    steps_left: usize,
}

impl Scenario {
    /// Returns the outcome of each step of each visit.
    pub(super) fn run(&self, protection: Protection) -> Vec<Vec<FinishedRequest>> {
        let workers = match protection {
            Protection::Declared(workers) => Some(workers),
            Protection::Off | Protection::Default => None,
        };
        let mut world = World {
            scenario: self,
            protection,
            now: 0.0,
            events: BTreeMap::new(),
            planned: 0,
            origin: Origin::new(self.capacities[0].1),
            scheduler: Scheduler::new(workers),
            is_overloaded: vec![false; self.edges.len()],
            requests: Vec::new(),
            waiting: BTreeMap::new(),
            standings: self.visits.iter().map(|visit| visit.standing).collect(),
            outcomes: vec![Vec::new(); self.visits.len()],
            steps_left: self.visits.iter().map(|visit| visit.steps.len()).sum(),
        };
        world.plan(0.0, Event::Tick);
        for (at, capacity) in &self.capacities {
            world.plan(*at, Event::Capacity(*capacity));
        }
        (0..self.visits.len()).for_each(|visit| world.plan_step(visit));
        while world.steps_left > 0 {
            world.advance();
        }
        world.outcomes
    }
}

impl World<'_> {
    fn plan(&mut self, delay: Seconds, event: Event) {
        self.planned += 1;
        self.events
            .insert(((self.now + delay).to_bits(), self.planned), event);
    }

    fn plan_step(&mut self, visit: usize) {
        if let Some(step) = self.scenario.visits[visit]
            .steps
            .get(self.outcomes[visit].len())
        {
            self.plan(step.pause + VISITOR_ROUND_TRIP, Event::Request(visit));
        }
    }

    fn edge(&self, request: usize) -> Edge {
        self.scenario.edges[self.requests[request].edge]
    }

    fn advance(&mut self) {
        let next = self.events.first_entry().unwrap();
        self.now = f64::from_bits(next.key().0);
        if let Some((now, id)) = self.origin.work_until(self.now) {
            self.now = now;
            return self.plan(
                self.edge(id).to_origin / 2.0,
                Event::Response(id, Ending::Response),
            );
        }
        match next.remove() {
            Event::Tick => self.plan(TICK, Event::Tick),
            Event::Capacity(capacity) => self.origin.capacity = capacity,
            Event::Request(visit) => self.receive(visit, self.standings[visit]),
            Event::Reload(visit) => self.receive(visit, Standing::Solved),
            Event::AtScheduler(id) => self.schedule(id),
            Event::Reply(id, verdict, is_overloaded) => {
                self.is_overloaded[self.requests[id].edge] = is_overloaded;
                match verdict {
                    Some(QueueVerdict::Send) => self.send(id),
                    Some(QueueVerdict::Refuse) => self.refuse(id),
                    None => {}
                }
            }
            Event::AtOrigin(id) => {
                let step = self.requests[id].step;
                let back = self.edge(id).to_origin / 2.0;
                if step.kind == Kind::Idle {
                    self.plan(step.work + back, Event::Response(id, Ending::Response));
                } else if !self.origin.accept(id, step.work) {
                    self.plan(back, Event::Response(id, Ending::Rejected));
                }
            }
            Event::Response(id, ending) => self.finish(id, ending),
            Event::Ended(id, ending) => {
                self.scheduler
                    .end(self.requests[id].ticket, ending, self.now)
            }
            Event::Impatient(id) if self.requests[id].is_sent => {}
            Event::Impatient(id) => self.finish(id, Ending::Failure),
        }
        for (ticket, verdict) in self.scheduler.decide(self.now) {
            let id = self.waiting.remove(&ticket).unwrap();
            self.reply(id, Some(verdict));
        }
    }

    fn receive(&mut self, visit: usize, standing: Standing) {
        let done = self.outcomes[visit].len();
        let step = self.scenario.visits[visit].steps[done];
        let edge = visit % self.scenario.edges.len();
        let claim = Claim {
            standing,
            is_page: step.kind == Kind::Page,
            is_first: done == 0,
            visitor: wire::VisitorTag(visit as u8),
            rank: Rank {
                idle_s: if done == 0 { u8::MAX } else { step.pause as u8 },
                ..Rank::default()
            },
        };
        let waits = match self.protection {
            Protection::Off => false,
            Protection::Default => {
                edge == 0 || self.is_overloaded[edge] && claim.may_be_challenged()
            }
            Protection::Declared(_) => true,
        };
        let id = self.requests.len();
        self.requests.push(Request {
            visit,
            edge,
            step,
            claim,
            waits,
            ticket: 0,
            is_sent: false,
            has_ended: false,
        });
        if self.protection != Protection::Off {
            self.plan(self.edge(id).to_scheduler / 2.0, Event::AtScheduler(id));
        }
        if !waits {
            self.send(id);
        }
    }

    fn schedule(&mut self, id: usize) {
        let request = self.requests[id];
        let edge = self.edge(id);
        let is_declared = matches!(self.protection, Protection::Declared(_));
        let to_origin = if is_declared { edge.to_origin } else { 0.0 };
        let demand = Demand {
            site: String::new(),
            outline: request.step.path.to_owned(),
            claim: request.claim,
            has_body: request.step.kind == Kind::Login,
            transit: to_origin
                + if request.waits {
                    edge.to_scheduler
                } else {
                    0.0
                },
            timeout: TIMEOUT,
        };
        let (ticket, verdict) = if request.waits {
            self.scheduler.arrive(&demand, self.now)
        } else {
            (self.scheduler.record_sent(&demand, self.now), None)
        };
        self.requests[id].ticket = ticket;
        if request.waits && verdict.is_none() {
            self.waiting.insert(ticket, id);
            self.plan(
                self.scenario.visits[request.visit].patience,
                Event::Impatient(id),
            );
        } else {
            self.reply(id, verdict);
        }
    }

    fn reply(&mut self, id: usize, verdict: Option<QueueVerdict>) {
        let reply = Event::Reply(id, verdict, self.scheduler.is_overloaded(self.now));
        self.plan(self.edge(id).to_scheduler / 2.0, reply);
    }

    fn send(&mut self, id: usize) {
        if !self.requests[id].has_ended {
            self.requests[id].is_sent = true;
            self.plan(self.edge(id).to_origin / 2.0, Event::AtOrigin(id));
            self.plan(TIMEOUT, Event::Response(id, Ending::Failure));
        }
    }

    fn refuse(&mut self, id: usize) {
        let Request {
            visit,
            claim,
            has_ended,
            ..
        } = self.requests[id];
        let browser = self.scenario.visits[visit].browser;
        if has_ended || !claim.may_be_challenged() || browser == Browser::GivesUp {
            return self.finish(id, Ending::Failure);
        }
        self.requests[id].has_ended = true;
        if browser == Browser::Solves {
            self.standings[visit] = Standing::Solved;
        }
        self.plan(VISITOR_ROUND_TRIP + SOLVING, Event::Reload(visit));
    }

    fn finish(&mut self, id: usize, ending: Ending) {
        if std::mem::replace(&mut self.requests[id].has_ended, true) {
            return;
        }
        self.plan(self.edge(id).to_scheduler / 2.0, Event::Ended(id, ending));
        let Request { visit, step, .. } = self.requests[id];
        let is_served = ending == Ending::Response;
        // A browser without JavaScript may load no files either.
        let loads_files = self.scenario.visits[visit].browser != Browser::Reloads;
        let earned = match step.kind {
            Kind::Page if is_served && loads_files => Standing::Reader,
            Kind::Login if is_served => Standing::Member,
            _ => Standing::Newcomer,
        };
        self.standings[visit] = self.standings[visit].max(earned);
        let previous = self.outcomes[visit]
            .last()
            .map_or(0.0, |last| last.ended_at);
        self.outcomes[visit].push(FinishedRequest {
            began_at: previous + step.pause,
            ended_at: self.now,
            is_served,
        });
        self.steps_left -= 1;
        self.plan_step(visit);
    }
}
