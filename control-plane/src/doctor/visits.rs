//! The check from the outside: connects to the addresses of the sites' hosts as a visitor would.
//!
//! [`plan`] chooses the visits of a round, and [`client`] makes each. A check of the cluster waits for a round only
//! briefly: the results of a slow one are used in the next check.

mod client;
mod plan;

use std::{
    collections::{BTreeSet, HashSet, VecDeque},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use futures_util::{StreamExt as _, stream};
use membership::outward_address;
use runtime::{task::spawn_blocking, timer::TimeLimit};
use tokio::{task::JoinSet, time::timeout};

pub(crate) use self::{
    client::{Client, Fault},
    plan::{Targets, Visit, is_public_address, visited_name},
};
use super::Trigger;

/// How long a check waits for a round.
const ROUND_WAIT: TimeLimit = TimeLimit::from_secs(4);
/// Maximum number of concurrent visits to different addresses or ports.
const FIRST_VISITS_MAX: usize = 128;
/// Maximum number of concurrent visits that may all go to one address.
const FURTHER_VISITS_MAX: usize = 8;
/// Number of pairs of a host and an edge that take their turn in a requested round, or while hosts are new.
const PAIRS_PER_ROUND: usize = 128;
/// The same in other rounds. Each pair costs both nodes about 0.5 GB a month.
const PAIRS_PER_IDLE_ROUND: usize = 6;
/// Maximum number of failing hosts that are visited in every round.
const SUSPECTS_MAX: usize = 32;

/// A visit and its result.
#[derive(Clone, Debug)]
pub(crate) struct VisitResult {
    pub visit: Visit,
    pub fault: Option<Fault>,
}

/// The rounds of visits. Dropping it cancels the running one.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    /// All hosts, in the order of their next turn.
    queue: VecDeque<String>,
    /// The number of hosts at the front of the queue that have not had a turn.
    unvisited: usize,
    running: JoinSet<Vec<VisitResult>>,
    last: Vec<VisitResult>,
    /// The visited addresses that have ever accepted a connection from this machine.
    reached: BTreeSet<IpAddr>,
}

impl Rounds {
    /// Returns the hosts to visit at all their addresses: one for each current fault, then new ones, then the others in
    /// rotation, then further failing ones.
    pub(crate) fn next_hosts(
        &mut self,
        hosts: &BTreeSet<String>,
        edges: usize,
        trigger: Trigger,
    ) -> Vec<String> {
        if let Some(Ok(outcomes)) = self.running.try_join_next() {
            self.record(outcomes);
        }
        let mut new: BTreeSet<_> = hosts.iter().collect();
        self.queue.retain(|host| new.remove(host));
        self.unvisited = hosts.len().min(self.unvisited + new.len());
        for host in new.into_iter().rev() {
            self.queue.push_front(host.clone());
        }
        let mut faults = HashSet::new();
        let failed = self.last.iter().filter(|one| one.fault.is_some());
        let suspects = failed
            .clone()
            .filter(|one| faults.insert((one.visit.address, one.fault)));
        let suspects = suspects.map(|one| &one.visit.host).take(SUSPECTS_MAX);
        let failing = failed.filter(|one| one.fault != Some(Fault::NoRoute));
        let failing: BTreeSet<_> = failing.map(|one| &one.visit.host).collect();
        let hosts_for = |pairs: usize| pairs.div_ceil(edges.max(1)).min(hosts.len());
        let wanted = match trigger {
            Trigger::Periodic => self.unvisited.max(hosts_for(PAIRS_PER_IDLE_ROUND)),
            Trigger::Requested => hosts.len(),
        };
        let turns = wanted.min(hosts_for(PAIRS_PER_ROUND));
        let further = failing.into_iter().take(hosts_for(PAIRS_PER_ROUND));
        let next = suspects.chain(self.queue.range(..turns)).chain(further);
        let next = next.cloned().collect();
        if self.running.is_empty() {
            self.queue.rotate_left(turns);
            self.unvisited = self.unvisited.saturating_sub(turns);
        }
        next
    }

    /// Starts a round unless one is running, and returns the results of the last finished one. `prepare` may block.
    pub(crate) async fn run(
        &mut self,
        prepare: impl FnOnce() -> (Client, Vec<Visit>) + Send + 'static,
    ) -> Vec<VisitResult> {
        if self.running.is_empty()
            && let Ok((client, visits)) = spawn_blocking(prepare).await
        {
            self.running.spawn(round(Arc::new(client), visits));
        }
        if let Ok(Some(Ok(outcomes))) = timeout(ROUND_WAIT.get(), self.running.join_next()).await {
            self.record(outcomes);
        }
        self.last.clone()
    }

    /// Stores the results of a round, and marks the failures that this machine's own network explains.
    fn record(&mut self, mut outcomes: Vec<VisitResult>) {
        let reached = outcomes.iter().filter(|one| {
            one.fault != Some(Fault::Connect) || self.reached.contains(&one.visit.address)
        });
        self.reached = reached.map(|one| one.visit.address).collect();
        let v4 = outward_address(Ipv4Addr::UNSPECIFIED.into()).ok();
        let v6 = outward_address(Ipv6Addr::UNSPECIFIED.into()).ok();
        for VisitResult { visit, fault } in &mut outcomes {
            let source = if visit.address.is_ipv4() { v4 } else { v6 };
            if !self.reached.contains(&visit.address) && visit.may_lack_route(source) {
                *fault = Some(Fault::NoRoute);
            }
        }
        self.last = outcomes;
    }
}

/// Makes the first visit to each address and port, and then the further ones wherever a server responds.
async fn round(client: Arc<Client>, visits: Vec<Visit>) -> Vec<VisitResult> {
    let visit_all = |visits: Vec<Visit>, concurrency| {
        let client = client.clone();
        let outcomes = stream::iter(visits).map(move |visit| {
            let client = client.clone();
            async move {
                let fault = client.visit(&visit).await.err();
                VisitResult { visit, fault }
            }
        });
        outcomes.buffered(concurrency).collect::<Vec<_>>()
    };
    let mut endpoints = HashSet::new();
    let (first, mut further): (Vec<_>, Vec<_>) = visits
        .into_iter()
        .filter(|visit| !client.is_uncovered_sample(visit))
        .partition(|visit| endpoints.insert(visit.endpoint()));
    let mut outcomes = visit_all(first, FIRST_VISITS_MAX).await;
    let mut skipped = Vec::new();
    for first in &outcomes {
        if let fault @ Some(Fault::Connect | Fault::NoResponse | Fault::LargePackets) = first.fault
        {
            let same = further.extract_if(.., |visit| visit.endpoint() == first.visit.endpoint());
            skipped.extend(same.map(|visit| VisitResult { visit, fault }));
        }
    }
    outcomes.extend(skipped);
    outcomes.extend(visit_all(further, FURTHER_VISITS_MAX).await);
    outcomes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_and_new_hosts_come_first_and_every_host_gets_its_turn() {
        let mut hosts: BTreeSet<_> = (0..1_000).map(|n| format!("{n}.test")).collect();
        let mut rounds = Rounds::default();
        let mut seen = BTreeSet::from_iter(rounds.next_hosts(&hosts, 2, Trigger::Periodic));
        assert_eq!(seen.len(), PAIRS_PER_ROUND / 2);
        let failed = |host| VisitResult {
            visit: Visit::to(host, "192.0.2.1", 80),
            fault: Some(Fault::UnknownSite),
        };
        rounds.last = vec![failed("7.test"), failed("8.test")];
        hosts.insert("new.test".to_owned());
        hosts.remove("999.test");
        let next = rounds.next_hosts(&hosts, 2, Trigger::Periodic);
        assert_eq!(next[..2], ["7.test", "new.test"]);
        seen.extend(next);
        for _ in 0..14 {
            seen.extend(rounds.next_hosts(&hosts, 2, Trigger::Periodic));
        }
        assert_eq!(seen, hosts);
    }

    #[test]
    fn periodic_rounds_visit_few_hosts_unless_they_are_new_or_failing() {
        use Trigger::{Periodic, Requested};
        let hosts: BTreeSet<_> = (0..40).map(|n| format!("{n}.test")).collect();
        let mut rounds = Rounds::default();
        for (case, trigger, fault, expected) in [
            ("new", Periodic, None, 40),
            ("working", Periodic, None, 2),
            ("requested", Requested, None, 40),
            ("failing", Periodic, Some(Fault::UnknownSite), 40),
            ("no IPv6 here", Periodic, Some(Fault::NoRoute), 3),
        ] {
            let visits = hosts.iter().map(|host| Visit::to(host, "192.0.2.1", 80));
            rounds.last = visits.map(|visit| VisitResult { visit, fault }).collect();
            let next = BTreeSet::from_iter(rounds.next_hosts(&hosts, 3, trigger));
            assert_eq!(next.len(), expected, "{case}");
        }
        rounds.last.clear();
        let rotation = (0..20).flat_map(|_| rounds.next_hosts(&hosts, 3, Periodic));
        assert_eq!(rotation.collect::<BTreeSet<_>>(), hosts);
    }
}
