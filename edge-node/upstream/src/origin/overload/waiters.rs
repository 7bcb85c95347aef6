//! The requests in the queue, and the order in which they get the origin's time. Pure.
//!
//! Requests with the same standing, kind and URL shape form a *flow*. Flows with little demand go first, whatever their
//! standing. Otherwise the flow that has recently had the least origin time for its weight goes next. But about
//! half of the time goes to the oldest waiters, so that nobody starves.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    flights::{Job, Ticket},
    meter::{Meter, Seconds},
    shapes::Shape,
    standing::{Rank, Standing},
};

/// The part of a standing's origin time that counts against each of its flows, so that many shapes earn little more
/// than one.
const SHARED_SPENDING: f64 = 0.125;
/// The share of the origin's time that a sparse flow asks for at most, and the same for the pages of new browsers.
const SPARSE_SHARE: f64 = 0.5;
const SPARSE_SHARE_OF_BROWSERS: f64 = 0.08;
/// A flow without waiters is forgotten once its recent demand is below this.
const DEMAND_MIN: Seconds = 0.01;

/// A request in the queue.
#[derive(Debug)]
pub(super) struct Waiter {
    pub job: Job,
    pub arrived_at: Seconds,
    pub timeout: Seconds,
    /// The number of requests that the origin had got when it arrived.
    pub sent_before: u64,
}

/// The waiters of one origin.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    all: BTreeMap<Ticket, Waiter>,
    flows: BTreeMap<FlowKey, Flow>,
    /// The recent origin time of each standing.
    spent: [Meter<5>; Standing::ALL.len()],
    /// The cost of the requests that have overtaken the oldest waiter.
    overtaking: Seconds,
    /// The cost of the waiters whose clients have recently given up.
    given_up: Meter<5>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FlowKey {
    standing: Standing,
    is_page: bool,
    shape: Shape,
}

#[derive(Debug, Default)]
struct Flow {
    tickets: BTreeSet<(Rank, Ticket)>,
    /// The origin time that its requests have recently asked for, and that they have got.
    demand: Meter<5>,
    spent: Meter<5>,
    /// The cost of its latest request.
    cost: Seconds,
}

impl Waiters {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// Returns the waiters, the oldest first.
    pub(super) fn by_age(&self) -> impl Iterator<Item = &Waiter> {
        self.all.values()
    }

    pub(super) fn push(&mut self, waiter: Waiter) {
        let job = &waiter.job;
        let flow = self.flows.entry(flow_of(job)).or_default();
        flow.tickets.insert((job.claim.rank, job.ticket));
        flow.cost = job.cost();
        self.all.insert(job.ticket, waiter);
    }

    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<Waiter> {
        let waiter = self.all.remove(&ticket)?;
        if let Some(flow) = self.flows.get_mut(&flow_of(&waiter.job)) {
            flow.tickets.remove(&(waiter.job.claim.rank, ticket));
        }
        Some(waiter)
    }

    /// Removes a waiter whose client has left.
    pub(super) fn give_up(&mut self, ticket: Ticket, now: Seconds) {
        if let Some(waiter) = self.remove(ticket) {
            self.given_up.add(waiter.job.cost(), now);
        }
    }

    pub(super) fn record_demand(&mut self, job: &Job, now: Seconds) {
        let flow = self.flows.entry(flow_of(job)).or_default();
        flow.demand.add(job.cost(), now);
    }

    /// Counts a request that goes to the origin against its flow and its standing.
    pub(super) fn charge(&mut self, job: &Job, now: Seconds) {
        let overtakes = self
            .all
            .keys()
            .next()
            .is_some_and(|oldest| *oldest < job.ticket);
        self.overtaking = if overtakes {
            self.overtaking + job.cost()
        } else {
            0.0
        };
        self.spent[job.claim.standing as usize].add(job.cost(), now);
        let flow = self.flows.entry(flow_of(job)).or_default();
        flow.spent.add(job.cost(), now);
        flow.cost = job.cost();
    }

    /// Returns the waiter whose turn it is.
    pub(super) fn next(&self, now: Seconds) -> Option<Ticket> {
        let oldest = &self.by_age().next()?.job;
        // If most clients give up, those of the oldest waiters would not stay for their responses.
        let is_hopeless = self.given_up.sum(now) > self.all_spent(now);
        if self.overtaking >= oldest.cost() && !is_hopeless {
            return Some(oldest.ticket);
        }
        let candidates = self.flows.iter().filter_map(|(key, flow)| {
            let first = flow.tickets.first()?;
            let newest = || flow.tickets.range(..=(first.0, Ticket::MAX)).next_back();
            let (_, ticket) = if is_hopeless { newest()? } else { first };
            let is_heavy = !self.is_sparse(key, flow, now);
            Some((*ticket, is_heavy, self.score(key.standing, flow, now)))
        });
        let (ticket, ..) = candidates.min_by(|a, b| a.1.cmp(&b.1).then(a.2.total_cmp(&b.2)))?;
        Some(ticket)
    }

    fn is_sparse(&self, key: &FlowKey, flow: &Flow, now: Seconds) -> bool {
        let share = if key.is_page && key.standing < Standing::Reader {
            SPARSE_SHARE_OF_BROWSERS
        } else {
            SPARSE_SHARE
        };
        flow.demand.sum(now) - flow.cost <= share * self.all_spent(now)
    }

    fn all_spent(&self, now: Seconds) -> Seconds {
        self.spent.iter().map(|spent| spent.sum(now)).sum()
    }

    /// Returns the waiter with the lowest rank: the last of the flow that is longest for its weight.
    pub(super) fn last(&self) -> Option<Ticket> {
        let length =
            |(key, flow): &(&FlowKey, &Flow)| flow.tickets.len() as f64 / key.standing.weight();
        let (_, longest) = self
            .flows
            .iter()
            .max_by(|a, b| length(a).total_cmp(&length(b)))?;
        longest.tickets.last().map(|(_, ticket)| *ticket)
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
