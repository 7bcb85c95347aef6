//! Limits this edge's concurrent requests to a site's origins (`origin_concurrency`). Further requests wait in a queue
//! with a length limit and a timeout, in the order of arrival. An unknown browser soon leaves it with a challenge.
//!
//! No client gets all slots: one that sends its requests slowly, or requests slow resources, would lock all others out.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use runtime::{sync::locked, timer::TimeLimit};
use site::{ORIGIN_CONCURRENCY_DEFAULT, ORIGIN_QUEUE_DEFAULT, ORIGIN_QUEUE_TIMEOUT_DEFAULT, Site};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use super::overload::{
    episode::Episode,
    standing::{CHALLENGE_AFTER, Claim},
};

/// One in this many slots is reserved for other clients. If a site has fewer slots, one client may use them all.
const RESERVED_ONE_IN: usize = 4;

/// The limits for a site's long-lived responses, such as event streams. They are mostly idle, and cannot wait.
const LONG_LIVED: Limits = Limits {
    slots: 16_384,
    queue: 0,
    wait: Duration::ZERO,
};

/// The limits that protect a site's origins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    /// Maximum concurrent requests to the origins.
    pub slots: usize,
    /// Maximum number of queued requests.
    pub queue: usize,
    /// Longest wait in the queue.
    pub wait: Duration,
}

impl Limits {
    /// Returns the limits that `site` sets, or else the defaults.
    pub(super) fn of(site: &Site) -> Self {
        let count = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
        let wait = (site.origin_queue_timeout).unwrap_or(ORIGIN_QUEUE_TIMEOUT_DEFAULT);
        Self {
            slots: count(
                site.origin_concurrency
                    .unwrap_or(ORIGIN_CONCURRENCY_DEFAULT),
            ),
            queue: count(site.origin_queue.unwrap_or(ORIGIN_QUEUE_DEFAULT)),
            wait: TimeLimit(wait.0).get(),
        }
    }
}

/// Why a request got no slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueueError {
    /// The queue is full.
    #[error("the origin request queue is full")]
    Full,
    /// No slot became free in time.
    #[error("timed out in the origin request queue")]
    Timeout,
    /// No slot is free soon, and the client can be challenged.
    #[error("the origin is overloaded")]
    Overloaded,
}

/// The load of the origins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of requests in flight to the site's origins.
    pub active: usize,
    /// Requests in the queue.
    pub waiting: usize,
}

/// The slots and the queue for one site's origins. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct OriginQueue(Arc<Mutex<QueueState<oneshot::Sender<OriginSlot>>>>);

/// A slot for one request at the site's origins. Dropping it gives it to the next waiter.
#[derive(Debug)]
pub struct OriginSlot {
    queue: OriginQueue,
    /// The client whose per-client limit this slot counts towards.
    client: Option<IpAddr>,
}

impl OriginQueue {
    /// Waits for a slot, which counts towards the share of `client` if there is one. A site with overload protection
    /// passes a `claim`. Dropping the future leaves the queue, or frees a slot that was just assigned.
    ///
    /// The `slots` of `limits` apply to all requests from now on, because the site's configuration may have changed.
    ///
    /// # Errors
    ///
    /// No slot is free, and the queue is full or the wait timed out.
    pub(super) async fn acquire(
        &self,
        limits: Limits,
        client: Option<IpAddr>,
        claim: Option<Claim>,
    ) -> Result<OriginSlot, QueueError> {
        if let Some(slot) = self.take(limits, client) {
            return Ok(slot);
        }
        let Some(claim) = claim else {
            return self.wait(limits, client).await;
        };
        let result = if claim.may_be_challenged() {
            let wait = limits.wait.min(Duration::from_secs_f64(CHALLENGE_AFTER));
            let waiting = self.wait(Limits { wait, ..limits }, client);
            waiting.await.map_err(|_| QueueError::Overloaded)
        } else {
            self.wait(limits, client).await
        };
        result.inspect_err(|_| {
            self.state()
                .overload
                .record([claim.visitor], Instant::now())
        })
    }

    /// Returns for how many seconds requests have been refused or challenged, if that is worth a report.
    pub(super) fn overloaded_for_s(&self) -> Option<u64> {
        self.state().overload.lasted_s(Instant::now())
    }

    async fn wait(&self, limits: Limits, client: Option<IpAddr>) -> Result<OriginSlot, QueueError> {
        self.wake_waiters();
        let (sender, granted) = oneshot::channel();
        let arrival = self.state().arrive(limits.queue, client, sender);
        let ticket = match arrival {
            Arrival::Admitted => return Ok(self.new_slot(client)),
            Arrival::Queued(ticket) => ticket,
            Arrival::Rejected => return Err(QueueError::Full),
        };
        let mut position = QueuePosition {
            queue: self,
            ticket,
            granted,
        };
        match timeout(limits.wait, &mut position.granted).await {
            // The request was evicted from the queue in favour of another client's.
            Ok(slot) => slot.map_err(|_| QueueError::Full),
            Err(_) => Err(QueueError::Timeout),
        }
    }

    /// Takes a slot if one is free and no request waits for it. The slot counts towards no client's share.
    pub(super) fn try_acquire(&self, limits: Limits) -> Option<OriginSlot> {
        self.take(limits, None)
    }

    /// Takes a slot if one is free for `client`, and no request waits for it.
    pub(super) fn take(&self, limits: Limits, client: Option<IpAddr>) -> Option<OriginSlot> {
        let mut state = self.state();
        state.slots = limits.slots;
        state.try_admit(client).then(|| self.new_slot(client))
    }

    fn new_slot(&self, client: Option<IpAddr>) -> OriginSlot {
        let queue = self.clone();
        OriginSlot { queue, client }
    }

    /// Returns the current load.
    pub(super) fn traffic(&self) -> Traffic {
        let state = self.state();
        Traffic {
            active: state.active,
            waiting: state.waiting.len(),
        }
    }

    /// Like [`Self::traffic`], but requests that have a slot and wait for their turn count as waiting.
    pub(super) fn traffic_with_turns(&self) -> Traffic {
        let Traffic { active, waiting } = self.traffic();
        let turns = Arc::strong_count(&self.state().awaited_turns) - 1;
        Traffic {
            active: active.saturating_sub(turns),
            waiting: waiting + turns,
        }
    }

    /// Counts a request as waiting for its turn, until the result is dropped.
    pub(super) fn count_awaited_turn(&self) -> Arc<()> {
        self.state().awaited_turns.clone()
    }

    /// Gives free slots to the next waiters.
    fn wake_waiters(&self) {
        loop {
            let next = self.state().next();
            let Some((client, sender)) = next else { return };
            // If the waiter has just given up, the send fails and frees the slot again.
            let _ = sender.send(self.new_slot(client));
        }
    }

    fn state(&self) -> MutexGuard<'_, QueueState<oneshot::Sender<OriginSlot>>> {
        locked(&self.0)
    }
}

impl OriginSlot {
    /// Returns a slot that counts towards no limit here, for a request that holds a slot on another node.
    pub fn held_elsewhere(site: &Site) -> Option<Self> {
        OriginQueue::default().try_acquire(Limits::of(site))
    }

    /// Exchanges the slot for one of the site's long-lived responses. Returns `false` if none is free.
    pub(super) fn make_long_lived(&mut self) -> bool {
        let queue = (self.queue.state().long_lived.get_or_insert_default()).clone();
        let slot = queue.take(LONG_LIVED, self.client);
        slot.map(|slot| *self = slot).is_some()
    }
}

impl Drop for OriginSlot {
    fn drop(&mut self) {
        self.queue.state().release(self.client);
        self.queue.wake_waiters();
    }
}

/// A position in the queue. Dropping it removes the waiter from the queue before the channel closes, so every waiter in
/// the queue can receive a slot.
struct QueuePosition<'a> {
    queue: &'a OriginQueue,
    ticket: Ticket,
    granted: oneshot::Receiver<OriginSlot>,
}

impl Drop for QueuePosition<'_> {
    fn drop(&mut self) {
        let sender = self.queue.state().waiting.remove(&self.ticket);
        // Drop the sender outside the lock: the channel may hold an `OriginSlot`, and dropping that takes the lock.
        drop(sender);
    }
}

/// The number of a waiter. It rises in the order of arrival.
type Ticket = u64;

/// The number of requests at the origins, and the waiters, each with its client.
#[derive(Debug)]
struct QueueState<W> {
    slots: usize,
    active: usize,
    /// The number of slots per client, for clients that hold any.
    shares: HashMap<IpAddr, usize>,
    waiting: BTreeMap<Ticket, (Option<IpAddr>, W)>,
    tickets: u64,
    /// The refusals and challenges.
    overload: Episode,
    /// Each request that waits for its turn holds a clone.
    awaited_turns: Arc<()>,
    /// The separate slots of long-lived responses, once there has been one.
    long_lived: Option<OriginQueue>,
}

enum Arrival {
    Admitted,
    Queued(Ticket),
    Rejected,
}

impl<W> Default for QueueState<W> {
    fn default() -> Self {
        Self {
            slots: 0,
            active: 0,
            shares: HashMap::new(),
            waiting: BTreeMap::new(),
            tickets: 0,
            overload: Episode::default(),
            awaited_turns: Arc::default(),
            long_lived: None,
        }
    }
}

impl<W> QueueState<W> {
    /// Takes a slot if one is free for this client and no waiter is entitled to it.
    fn try_admit(&mut self, client: Option<IpAddr>) -> bool {
        let share = client.and_then(|client| self.shares.get(&client));
        let has_all = share.is_some_and(|share| *share >= self.share_max());
        let is_admitted = self.active < self.slots && !has_all && self.first().is_none();
        if is_admitted {
            self.begin(client);
        }
        is_admitted
    }

    fn arrive(&mut self, queue: usize, client: Option<IpAddr>, waiter: W) -> Arrival {
        if self.try_admit(client) {
            return Arrival::Admitted;
        }
        if self.waiting.len() >= queue && !self.evict_for(client) {
            return Arrival::Rejected;
        }
        self.tickets += 1;
        self.waiting.insert(self.tickets, (client, waiter));
        Arrival::Queued(self.tickets)
    }

    /// Takes a slot for the next waiter, if one is free for it, and returns the waiter.
    fn next(&mut self) -> Option<(Option<IpAddr>, W)> {
        let ticket = self.first()?;
        let (client, waiter) = self.waiting.remove(&ticket)?;
        self.begin(client);
        Some((client, waiter))
    }

    fn begin(&mut self, client: Option<IpAddr>) {
        self.active += 1;
        if let Some(client) = client {
            *self.shares.entry(client).or_default() += 1;
        }
    }

    fn release(&mut self, client: Option<IpAddr>) {
        self.active -= 1;
        if let Some(client) = client
            && let Some(share) = self.shares.get_mut(&client)
        {
            *share -= 1;
            if *share == 0 {
                self.shares.remove(&client);
            }
        }
    }

    /// Returns the maximum number of slots per client.
    fn share_max(&self) -> usize {
        self.slots - self.slots / RESERVED_ONE_IN
    }

    /// Returns the client that has reached its slot limit. While a slot is free, there is at most one.
    fn client_at_limit(&self) -> Option<IpAddr> {
        let most = self.share_max();
        let mut shares = self.shares.iter();
        let largest = shares.find(|(_, share)| **share >= most);
        largest.map(|(client, _)| *client)
    }

    /// Returns the ticket of the first waiter that may take a free slot.
    fn first(&self) -> Option<Ticket> {
        if self.active >= self.slots || self.waiting.is_empty() {
            return None;
        }
        let largest = self.client_at_limit();
        let mut waiting = self.waiting.iter();
        let first = waiting.find(|(_, (client, _))| client.is_none() || *client != largest);
        first.map(|(ticket, _)| *ticket)
    }

    /// Makes room for `client` in a full queue by evicting the newest waiter of another client that is at its slot
    /// limit.
    fn evict_for(&mut self, client: Option<IpAddr>) -> bool {
        let largest = self.client_at_limit();
        if largest.is_none() || largest == client {
            return false;
        }
        let mut waiting = self.waiting.iter().rev();
        let newest = waiting.find(|(_, (client, _))| *client == largest);
        let newest = newest.map(|(ticket, _)| *ticket);
        newest.is_some_and(|ticket| self.waiting.remove(&ticket).is_some())
    }
}
