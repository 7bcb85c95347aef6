//! The events of a run, in virtual time. All decisions are made by the project's own code.

mod gossip;
mod steps;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use membership::node::{NodeId, NodeInfo};
use object::{digest::Digest, key::Key};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::time::Instant;
use upstream::{
    peers::health::{PeerHealth, Severity},
    shield::route::{Level, may_join},
};
use wire::timeouts;

use super::{
    demand::Demand,
    edge::{Edge, FetchId, State},
    outcome::{PlanetResult, Source},
    plan::{Plan, Strategy},
    world::{World, noisy},
};

/// Time before the first request, in which nodes find each other and measure round trips.
const WARM_UP_MS: f64 = 90e3;
/// Time before the first request of a cold cluster: nodes have found each other, but not measured.
const COLD_MS: f64 = 3e3;
/// How long requests come in.
const DEMAND_MS: f64 = 240e3;
/// How often gossip has reached every node, and digests are pulled.
const GOSSIP_EVERY_MS: f64 = 2e3;
const PROBE_EVERY_MS: f64 = 1e3;
/// By this time, every node has measured its round trip to the origin.
const ORIGIN_MEASURED_BY_MS: f64 = 1e3;
const RANK_EVERY_MS: f64 = 30e3;
/// Simulated downtime of a killed edge before it restarts.
const DEAD_MS: f64 = 60e3;
/// Service time of a cache hit, and the additional time on a slow edge.
const SERVICE_MS: f64 = 0.2;
const SLOW_MS: f64 = 300.0;
/// The origin's response time.
const ORIGIN_MS: f64 = 80.0;
/// Bytes in flight on one connection. They limit the rate of distant senders.
const WINDOW_BYTES: f64 = 1e6;
/// The name of the only simulated site.
const SITE: &str = "www";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    /// A client wants the next object.
    Request,
    /// A request has reached the node it was sent to.
    Reach(FetchId, Step),
    /// A request to another node has failed: a miss or a timeout.
    Failed(FetchId, usize, Fault),
    /// The first byte has arrived; with its source and the arrival time of the last byte (ms).
    Head(FetchId, Source, f64),
    /// The last byte has arrived.
    Done(FetchId),
    Gossip,
    Probe(usize),
    /// A node measures its round trip to the origin.
    Measure(usize),
    Rank(usize),
    Die(usize),
    Return(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Miss,
    Timeout,
    /// The shield declined, to avoid a wait cycle. This does not count against its health.
    Declined,
}

/// One step of a fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// A cache-only request to a peer.
    Hold(usize),
    /// A request to a shield, with its level.
    Fill(usize, Level),
    Origin,
}

#[derive(Clone, Copy, Debug)]
enum Waiter {
    /// A waiting client, with the time of its request in milliseconds.
    Client(f64),
    /// Another node's fetch.
    Fetch(FetchId),
}

struct Fetch {
    node: usize,
    object: u32,
    steps: VecDeque<Step>,
    /// The highest shield level that the fetch may contact.
    reach: Level,
    sent_ms: f64,
    waiters: Vec<Waiter>,
    /// Set once the first byte has arrived: its source, and the arrival time of the last byte in milliseconds.
    head: Option<(Source, f64)>,
}

/// An event with its time in microseconds and its number: a total order.
struct QueuedEvent(u64, u64, Event);

impl PartialEq for QueuedEvent {
    fn eq(&self, other: &Self) -> bool {
        (self.0, self.1) == (other.0, other.1)
    }
}
impl Eq for QueuedEvent {}
impl PartialOrd for QueuedEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for QueuedEvent {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}

struct Run {
    plan: Plan,
    world: World,
    demand: Demand,
    keys: Vec<Key>,
    rng: SmallRng,
    /// Random numbers for clients, the same for all strategies.
    clients: SmallRng,
    queue: BinaryHeap<Reverse<QueuedEvent>>,
    pushed: u64,
    now_ms: f64,
    epoch: Instant,
    edges: Vec<Edge>,
    /// When each dead node died.
    died_ms: BTreeMap<usize, f64>,
    fetches: Vec<Fetch>,
    requests_left: u64,
    wanted: HashSet<u32>,
    /// The last published description of each node.
    published: Vec<Option<Arc<NodeInfo>>>,
    regions: BTreeMap<String, Vec<Arc<NodeInfo>>>,
    near_origin: Vec<Arc<NodeInfo>>,
    ring: Vec<(u64, usize)>,
    /// The digest last pulled of each node.
    digests: Vec<Arc<Digest>>,
    outcome: PlanetResult,
}

/// Runs `plan` to its end.
///
/// # Errors
///
/// Fails if the plan's trace is invalid.
pub fn run(plan: Plan) -> Result<PlanetResult> {
    let mut places = SmallRng::seed_from_u64(plan.seed);
    let world = World::new(plan.nodes, plan.slow, &mut places);
    let regions = world.matrix.sites.iter().map(|site| site.region);
    let demand = match &plan.trace {
        Some(text) => Demand::trace(text)?,
        None => Demand::zipf(plan.objects, regions, &mut places),
    };
    let objects = u32::try_from(demand.sizes.len())?;
    let edge = |(number, machine): (usize, &super::world::Machine)| {
        let site = &world.matrix.sites[machine.site];
        Edge::new(number, site.region, site.point, plan.store_bytes)
    };
    let edges: Vec<Edge> = world.machines.iter().enumerate().map(edge).collect();
    let mut run = Run {
        keys: (0..objects).map(|o| Key::of(&[&o.to_le_bytes()])).collect(),
        rng: SmallRng::seed_from_u64(plan.seed ^ 1),
        clients: SmallRng::seed_from_u64(plan.seed ^ 2),
        queue: BinaryHeap::new(),
        pushed: 0,
        now_ms: 0.0,
        epoch: Instant::now(),
        published: vec![None; edges.len()],
        digests: vec![Arc::default(); edges.len()],
        died_ms: BTreeMap::new(),
        fetches: Vec::new(),
        requests_left: plan.requests,
        wanted: HashSet::new(),
        regions: BTreeMap::new(),
        near_origin: Vec::new(),
        ring: Vec::new(),
        outcome: PlanetResult::new(plan.strategy, plan.nodes),
        edges,
        plan,
        world,
        demand,
    };
    run.begin();
    while let Some(Reverse(QueuedEvent(at_us, _, event))) = run.queue.pop() {
        run.now_ms = at_us as f64 / 1e3;
        run.handle(event);
    }
    Ok(run.end())
}

impl Run {
    fn begin(&mut self) {
        self.gossip();
        for node in 0..self.edges.len() {
            let phase = node as f64 / self.edges.len() as f64;
            self.at(phase * ORIGIN_MEASURED_BY_MS, Event::Measure(node));
            if self.plan.strategy == Strategy::Measured {
                self.at(phase * PROBE_EVERY_MS, Event::Probe(node));
            }
            if self.has_digests() {
                // Rank by distance now, and by measurements later.
                self.rank(node);
                self.at((0.5 + phase) * RANK_EVERY_MS, Event::Rank(node));
            }
            if self.clients.random::<f64>() * 100.0 < self.plan.dying {
                let when = self.begin_ms() + self.clients.random::<f64>() * (DEMAND_MS - DEAD_MS);
                self.at(when, Event::Die(node));
            }
        }
        self.at(GOSSIP_EVERY_MS, Event::Gossip);
        self.at(self.begin_ms(), Event::Request);
    }

    fn end(mut self) -> PlanetResult {
        self.outcome.objects = self.wanted.len();
        self.outcome.sent_bytes = self.edges.iter().map(|edge| edge.sent_bytes).collect();
        let memory = |edge: &Edge| {
            let digests = edge.neighbours.iter().map(|&peer| &self.digests[peer]);
            digests.map(|digest| digest.memory_bytes()).sum::<usize>() as u64
        };
        self.outcome.digest_memory_bytes = self.edges.iter().map(memory).collect();
        self.outcome.demand_s = DEMAND_MS / 1e3;
        self.outcome
    }

    fn at(&mut self, at_ms: f64, event: Event) {
        self.pushed += 1;
        let at_us = (at_ms.max(self.now_ms) * 1e3) as u64;
        self.queue
            .push(Reverse(QueuedEvent(at_us, self.pushed, event)));
    }

    fn has_digests(&self) -> bool {
        matches!(self.plan.strategy, Strategy::Measured | Strategy::Nearest)
    }

    /// The time of the first client request.
    fn begin_ms(&self) -> f64 {
        if self.plan.cold { COLD_MS } else { WARM_UP_MS }
    }

    fn ended(&self) -> bool {
        self.now_ms > self.begin_ms() + DEMAND_MS
    }

    fn instant(&self) -> Instant {
        self.epoch + Duration::from_micros((self.now_ms * 1e3) as u64)
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Request => self.request(),
            Event::Reach(fetch, step) => self.reach(fetch, step),
            Event::Failed(fetch, peer, fault) => self.failed(fetch, peer, fault),
            Event::Head(fetch, source, last_ms) => self.head(fetch, source, last_ms),
            Event::Done(fetch) => self.done(fetch),
            Event::Die(node) => self.die(node),
            Event::Return(node) => {
                self.edges[node].restart(self.now_ms as u64);
                self.died_ms.remove(&node);
            }
            Event::Gossip if !self.ended() => {
                self.gossip();
                self.at(self.now_ms + GOSSIP_EVERY_MS, Event::Gossip);
            }
            Event::Probe(node) if !self.ended() => {
                self.probe(node);
                self.at(self.now_ms + PROBE_EVERY_MS, Event::Probe(node));
            }
            Event::Rank(node) if !self.ended() => {
                self.rank(node);
                self.at(self.now_ms + RANK_EVERY_MS, Event::Rank(node));
            }
            Event::Measure(node) => {
                let ms = noisy(self.world.origin_rtt_ms(node), &mut self.rng);
                self.edges[node].info.origins_ms.insert(SITE.to_owned(), ms);
            }
            Event::Gossip | Event::Probe(_) | Event::Rank(_) => {}
        }
    }

    /// Simulates a client request. Clients of dead edges would be redirected, so their requests are skipped.
    fn request(&mut self) {
        self.requests_left -= 1;
        if self.requests_left > 0 {
            let mean = DEMAND_MS / self.plan.requests as f64;
            let pause = -mean * (1.0 - self.clients.random::<f64>()).ln();
            self.at(self.now_ms + pause, Event::Request);
        }
        let node = self.clients.random_range(0..self.edges.len());
        let region = self.world.matrix.sites[self.world.machines[node].site].region;
        let object = self.demand.next(region, &mut self.clients);
        if !self.edges[node].alive {
            return;
        }
        self.wanted.insert(object);
        let since = Waiter::Client(self.now_ms);
        self.want(node, object, Level::Client, since);
    }

    /// Handles a request from `waiter` for an object at `node`.
    fn want(&mut self, node: usize, object: u32, level: Level, waiter: Waiter) {
        match self.edges[node].state(object) {
            Some(State::Cached) => self.serve(node, object, waiter, Source::Store, self.now_ms),
            Some(State::Filling(fetch)) if !self.joins(level, waiter, fetch) => {
                let Waiter::Fetch(requester) = waiter else {
                    return;
                };
                let delay = noisy(
                    self.world.rtt_ms(node, self.fetches[requester].node) / 2.0,
                    &mut self.rng,
                );
                self.at(
                    self.now_ms + delay,
                    Event::Failed(requester, node, Fault::Declined),
                );
            }
            Some(State::Filling(fetch)) => match self.fetches[fetch].head {
                Some((source, last_ms)) => self.serve(node, object, waiter, source, last_ms),
                None => self.fetches[fetch].waiters.push(waiter),
            },
            None => {
                let fetch = self.fetches.len();
                let steps = self.steps(node, object, level);
                let fills = steps.iter().filter_map(|step| match step {
                    Step::Fill(_, level) => Some(*level),
                    Step::Hold(_) | Step::Origin => None,
                });
                self.fetches.push(Fetch {
                    reach: fills.max().unwrap_or(Level::Origin),
                    node,
                    object,
                    steps,
                    sent_ms: self.now_ms,
                    waiters: vec![waiter],
                    head: None,
                });
                self.edges[node].begin(object, fetch);
                self.advance(fetch);
            }
        }
    }

    /// Whether `waiter` may join a fetch in progress. The node's own clients always may.
    fn joins(&self, level: Level, waiter: Waiter, fetch: FetchId) -> bool {
        matches!(waiter, Waiter::Client(_)) || may_join(level, self.fetches[fetch].reach as u8)
    }

    /// Serves `waiter` from `node`, which has the object's first byte and will have the last at `last_ms`.
    fn serve(&mut self, node: usize, object: u32, waiter: Waiter, source: Source, last_ms: f64) {
        match waiter {
            Waiter::Client(since_ms) => {
                let first = self.now_ms + SERVICE_MS - since_ms;
                let last = (last_ms - since_ms).max(first);
                let bytes = self.demand.sizes[object as usize];
                self.outcome.client(source, bytes, first, last);
            }
            Waiter::Fetch(fetch) => self.deliver(fetch, node, last_ms),
        }
    }

    /// Sends the object for `fetch` from node `from`, which has all of it at `last_ms`.
    fn deliver(&mut self, fetch: FetchId, from: usize, last_ms: f64) {
        let Fetch { node, object, .. } = self.fetches[fetch];
        let bytes = self.demand.sizes[object as usize];
        let machine = &self.world.machines[from];
        let (slow, factor) = if machine.slow {
            (SLOW_MS, 0.1)
        } else {
            (0.0, 1.0)
        };
        let uplink = machine.uplink * factor;
        let rtt_ms = self.world.rtt_ms(from, node);
        let delay_ms = noisy(rtt_ms / 2.0, &mut self.rng);
        let head_ms = self.now_ms + SERVICE_MS + slow + delay_ms;
        let rate = uplink.min(WINDOW_BYTES / rtt_ms);
        let edge = &mut self.edges[from];
        edge.uplink_free_ms = edge.uplink_free_ms.max(self.now_ms) + bytes as f64 / uplink;
        edge.sent_bytes += bytes;
        let all_ms = (head_ms + bytes as f64 / rate)
            .max(last_ms + delay_ms)
            .max(edge.uplink_free_ms + delay_ms);
        let source = match self.fetches[fetch].steps.front() {
            Some(Step::Hold(_)) => Source::Peer,
            _ => Source::Shield,
        };
        self.at(head_ms, Event::Head(fetch, source, all_ms));
    }

    /// Starts the next step. The current step stays at the front of the queue.
    fn advance(&mut self, fetch: FetchId) {
        let Fetch { node, object, .. } = self.fetches[fetch];
        self.fetches[fetch].sent_ms = self.now_ms;
        let now = self.instant();
        loop {
            match self.fetches[fetch].steps.front().copied() {
                Some(step @ (Step::Hold(peer) | Step::Fill(peer, ..))) => {
                    let measured = self.plan.strategy == Strategy::Measured;
                    if measured && !self.health(node, peer).admit(now) {
                        self.fetches[fetch].steps.pop_front();
                        continue;
                    }
                    let delay = noisy(self.world.rtt_ms(node, peer) / 2.0, &mut self.rng);
                    self.at(self.now_ms + delay, Event::Reach(fetch, step));
                }
                Some(Step::Origin) | None => {
                    let bytes = self.demand.sizes[object as usize];
                    let rtt_ms = self.world.origin_rtt_ms(node);
                    let took = noisy(rtt_ms, &mut self.rng) + ORIGIN_MS;
                    self.outcome.origin_requests += 1;
                    let head_ms = self.now_ms + took;
                    let last_ms = head_ms + bytes as f64 * rtt_ms / WINDOW_BYTES;
                    self.at(head_ms, Event::Head(fetch, Source::Origin, last_ms));
                }
            }
            return;
        }
    }

    fn reach(&mut self, fetch: FetchId, step: Step) {
        let Fetch {
            node,
            object,
            sent_ms,
            ..
        } = self.fetches[fetch];
        let (Step::Hold(peer) | Step::Fill(peer, ..)) = step else {
            return;
        };
        if !self.edges[peer].alive {
            let until = sent_ms + self.timeout_ms(node, peer);
            return self.at(until, Event::Failed(fetch, peer, Fault::Timeout));
        }
        match step {
            Step::Fill(_, level) => self.want(peer, object, level, Waiter::Fetch(fetch)),
            _ if self.edges[peer].state(object) == Some(State::Cached) => {
                self.deliver(fetch, peer, self.now_ms);
            }
            _ => {
                let delay = noisy(self.world.rtt_ms(node, peer) / 2.0, &mut self.rng);
                self.at(self.now_ms + delay, Event::Failed(fetch, peer, Fault::Miss));
            }
        }
    }

    fn failed(&mut self, fetch: FetchId, peer: usize, fault: Fault) {
        let node = self.fetches[fetch].node;
        let now = self.instant();
        let health = self.health(node, peer);
        match fault {
            Fault::Miss => {
                health.missed(now);
                self.outcome.false_hits += 1;
            }
            Fault::Timeout => {
                health.failed(Severity::Failed, "silent", now);
                self.outcome.timeouts += 1;
            }
            Fault::Declined => health.succeeded(now),
        }
        if self.edges[node].alive {
            self.fetches[fetch].steps.pop_front();
            self.advance(fetch);
        }
    }

    fn head(&mut self, fetch: FetchId, source: Source, last_ms: f64) {
        let Fetch {
            node,
            object,
            sent_ms,
            ..
        } = self.fetches[fetch];
        let in_progress = self.edges[node].state(object) == Some(State::Filling(fetch));
        if !in_progress || self.fetches[fetch].head.is_some() {
            return;
        }
        let now = self.instant();
        let step = self.fetches[fetch].steps.front().copied();
        if let Some(Step::Hold(peer)) = step {
            let took = self.now_ms - sent_ms;
            let health = self.health(node, peer);
            health.measured(took, now);
            health.succeeded(now);
        }
        if let Some(Step::Fill(peer, ..)) = step {
            self.health(node, peer).succeeded(now);
        }
        self.fetches[fetch].head = Some((source, last_ms));
        for waiter in std::mem::take(&mut self.fetches[fetch].waiters) {
            self.serve(node, object, waiter, source, last_ms);
        }
        self.at(last_ms, Event::Done(fetch));
    }

    fn done(&mut self, fetch: FetchId) {
        let Fetch { node, object, .. } = self.fetches[fetch];
        if self.edges[node].state(object) == Some(State::Filling(fetch)) {
            let bytes = self.demand.sizes[object as usize];
            self.edges[node].commit(object, self.keys[object as usize], bytes);
        }
    }

    /// Kills a node. Nodes waiting for it notice when they time out. Transfers that it had started continue, as if the
    /// next holder had taken over.
    fn die(&mut self, node: usize) {
        self.died_ms.insert(node, self.now_ms);
        for lost in self.edges[node].die() {
            for waiter in std::mem::take(&mut self.fetches[lost].waiters) {
                if let Waiter::Fetch(fetch) = waiter {
                    let requester = self.fetches[fetch].node;
                    let until = self.now_ms + self.timeout_ms(requester, node);
                    self.at(until, Event::Failed(fetch, node, Fault::Timeout));
                }
            }
        }
        self.at(self.now_ms + DEAD_MS, Event::Return(node));
    }

    /// Returns the timeout of `node` for reaching `peer`, computed by the edge's real code.
    fn timeout_ms(&self, node: usize, peer: usize) -> f64 {
        let measured = match self.plan.strategy {
            Strategy::Measured => self.edges[node].health.get(&peer),
            _ => None,
        };
        let within = timeouts::connect(measured.and_then(PeerHealth::round_trip_ms));
        within.as_secs_f64() * 1e3
    }

    fn health(&mut self, node: usize, peer: usize) -> &mut PeerHealth {
        self.edges[node].health.entry(peer).or_default()
    }
}

fn number(info: &NodeInfo) -> usize {
    number_of(&info.id)
}

/// Parses the number in a simulated node's ID.
fn number_of(id: &NodeId) -> usize {
    id.as_str()
        .trim_start_matches("edge-")
        .parse()
        .expect("edge ids end in a number")
}
