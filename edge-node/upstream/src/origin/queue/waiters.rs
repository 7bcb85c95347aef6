//! The requests in the queue, and the order in which they get the origin's time. Pure.
//!
//! Requests with the same standing, kind and URL shape form a *flow*. Flows with little demand go first, whatever their
//! standing. Otherwise the flow that has recently had the least origin time for its weight goes next.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    flights::Job,
    meter::{Meter, Seconds},
    shapes::Shape,
    standing::{Rank, Standing},
};

/// The part of a standing's origin time that counts against each of its flows, so that many shapes earn little more
/// than one.
const SHARED_SPENDING: f64 = 0.125;
/// The share of the origin's time that a sparse flow asks for at most: for known people, for programs such as git, and
/// for new browsers.
const SPARSE_SHARE_OF_PEOPLE: f64 = 0.5;
const SPARSE_SHARE_OF_PROGRAMS: f64 = 0.5;
const SPARSE_SHARE_OF_BROWSERS: f64 = 0.08;
/// A flow without waiters is forgotten once its recent demand is below this.
const DEMAND_MIN: Seconds = 0.01;

/// A request in the queue. `W` wakes it.
#[derive(Debug)]
pub(super) struct Waiter<W> {
    pub client: Option<IpAddr>,
    /// `None` if the request's order does not depend on its client and URL.
    pub job: Option<Job>,
    pub arrived_at: Seconds,
    pub waker: W,
}

/// The waiters by ticket number, which rises in the order of arrival.
#[derive(Debug)]
pub(super) struct Waiters<W> {
    all: BTreeMap<u64, Waiter<W>>,
    tickets: u64,
    /// The tickets of the waiters without a job.
    exempt: BTreeSet<u64>,
    flows: BTreeMap<FlowKey, Flow>,
    /// The recent origin time of each standing.
    spent: [Meter<5>; Standing::ALL.len()],
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FlowKey {
    standing: Standing,
    is_page: bool,
    shape: Shape,
}

#[derive(Debug, Default)]
struct Flow {
    tickets: BTreeSet<(Rank, u64)>,
    /// The origin time that its requests have recently asked for, and that they have got.
    demand: Meter<5>,
    spent: Meter<5>,
    /// The cost of its latest request.
    cost: Seconds,
}

impl<W> Default for Waiters<W> {
    fn default() -> Self {
        Self {
            all: BTreeMap::new(),
            tickets: 0,
            exempt: BTreeSet::new(),
            flows: BTreeMap::new(),
            spent: Default::default(),
        }
    }
}

impl<W> Waiters<W> {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn get(&self, ticket: u64) -> Option<&Waiter<W>> {
        self.all.get(&ticket)
    }

    /// Returns the waiters with their tickets, the oldest first.
    pub(super) fn by_age(&self) -> impl DoubleEndedIterator<Item = (u64, &Waiter<W>)> {
        self.all.iter().map(|(ticket, waiter)| (*ticket, waiter))
    }

    /// Adds a waiter, and returns its ticket.
    pub(super) fn push(&mut self, waiter: Waiter<W>) -> u64 {
        self.tickets += 1;
        if let Some(job) = &waiter.job {
            let flow = self.flows.entry(flow_of(job)).or_default();
            flow.tickets.insert((job.claim.rank, self.tickets));
            flow.cost = job.cost;
        } else {
            self.exempt.insert(self.tickets);
        }
        self.all.insert(self.tickets, waiter);
        self.tickets
    }

    pub(super) fn remove(&mut self, ticket: u64) -> Option<Waiter<W>> {
        let waiter = self.all.remove(&ticket)?;
        self.exempt.remove(&ticket);
        if let Some(job) = &waiter.job
            && let Some(flow) = self.flows.get_mut(&flow_of(job))
        {
            flow.tickets.remove(&(job.claim.rank, ticket));
        }
        Some(waiter)
    }

    pub(super) fn record_demand(&mut self, job: &Job, now: Seconds) {
        let flow = self.flows.entry(flow_of(job)).or_default();
        flow.demand.add(job.cost, now);
    }

    /// Counts a request that goes to the origin against its flow and its standing.
    pub(super) fn charge(&mut self, job: &Job, now: Seconds) {
        self.spent[job.claim.standing as usize].add(job.cost, now);
        let flow = self.flows.entry(flow_of(job)).or_default();
        flow.spent.add(job.cost, now);
        flow.cost = job.cost;
    }

    /// Returns the ticket of the waiter whose turn it is, among those that `may_go` in the flows that are `is_open`.
    pub(super) fn next(
        &self,
        is_newest_first: bool,
        is_open: impl Fn(&Job) -> bool,
        may_go: impl Fn(&Waiter<W>) -> bool,
        now: Seconds,
    ) -> Option<u64> {
        let may_go = |ticket: &u64| self.all.get(ticket).is_some_and(&may_go);
        if let Some(ticket) = self.exempt.iter().copied().find(may_go) {
            return Some(ticket);
        }
        let first_of = |flow: &Flow| {
            let (rank, oldest) = flow.tickets.iter().find(|(_, ticket)| may_go(ticket))?;
            self.all
                .get(oldest)?
                .job
                .as_ref()
                .filter(|job| is_open(job))?;
            let same_rank = flow.tickets.range((*rank, *oldest)..=(*rank, u64::MAX));
            let mut same_rank = same_rank.map(|(_, ticket)| *ticket);
            // The next request of an active client would overtake its earlier ones for ever.
            if is_newest_first && !(rank.is_active() && rank.usage > 0) {
                same_rank.rfind(may_go)
            } else {
                same_rank.next()
            }
        };
        let candidates = self.flows.iter().filter_map(|(key, flow)| {
            let ticket = first_of(flow)?;
            let is_heavy = !self.is_sparse_flow(key, flow, now);
            Some((ticket, is_heavy, self.score(key.standing, flow, now)))
        });
        let (ticket, ..) = candidates.min_by(|a, b| a.1.cmp(&b.1).then(a.2.total_cmp(&b.2)))?;
        Some(ticket)
    }

    /// Checks whether the flow of `job` asks for so little of the origin's time that it need not wait for a free slot.
    pub(super) fn is_sparse(&self, job: &Job, now: Seconds) -> bool {
        let key = flow_of(job);
        let own = self.flows.get(&key);
        own.is_none_or(|flow| self.is_sparse_flow(&key, flow, now))
    }

    fn is_sparse_flow(&self, key: &FlowKey, flow: &Flow, now: Seconds) -> bool {
        let all: f64 = self.spent.iter().map(|spent| spent.sum(now)).sum();
        let share = if key.standing >= Standing::Reader {
            SPARSE_SHARE_OF_PEOPLE
        } else if key.is_page {
            SPARSE_SHARE_OF_BROWSERS
        } else {
            SPARSE_SHARE_OF_PROGRAMS
        };
        flow.demand.sum(now) - flow.cost <= share * all
    }

    /// Returns the ticket of the waiter that is least likely to get its turn: the last of the longest flow.
    pub(super) fn last(&self) -> Option<u64> {
        let flows = self.flows.values();
        let longest = flows.max_by_key(|flow| flow.tickets.len())?;
        let (rank, _) = longest.tickets.last()?;
        let (_, oldest) = longest.tickets.range((*rank, 0)..).next()?;
        Some(*oldest)
    }

    /// Forgets the flows that have been idle for long.
    pub(super) fn expire(&mut self, now: Seconds) {
        (self.flows)
            .retain(|_, flow| !flow.tickets.is_empty() || flow.demand.sum(now) > DEMAND_MIN);
    }

    /// Returns the recent origin time of a flow, divided by its weight. Cheap shapes weigh more, because the same time
    /// serves more people.
    fn score(&self, standing: Standing, flow: &Flow, now: Seconds) -> f64 {
        let shared = SHARED_SPENDING * self.spent[standing as usize].sum(now);
        (flow.spent.sum(now) + shared + flow.cost) * flow.cost / standing.weight()
    }
}

fn flow_of(job: &Job) -> FlowKey {
    FlowKey {
        standing: job.claim.standing,
        is_page: job.claim.is_page,
        shape: job.shape.clone(),
    }
}
